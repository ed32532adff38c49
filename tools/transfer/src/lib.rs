//! Moves data into and out of an Annulus cluster, through the client library.
//!
//! | module | entry points |
//! | --- | --- |
//! | [`backup`] | [`backup::take`], [`backup::list`], [`backup::verify()`], [`backup::PrunePlan`], [`backup::Logger`] |
//! | [`restore`] | [`restore::Plan`], [`restore::Follower`] and [`restore::Promotion`] |
//! | [`import`] | [`import::run`] and [`import::redis::run`] |
//! | [`export`] | [`export::run`] |
//! | [`mirror`] | [`mirror::Mirror`] |
//! | [`usage`] | [`usage::measure`] |
//!
//! Every operation starts from a value that has checked the local side, such as a [`backup::Dest`], so a wrong path
//! fails before a [`Connection`] is needed. Operations that delete data are plans, which the caller can show to a user
//! before it runs them.
//!
//! The library prints no messages and handles no signals. It returns its results as data, and an [`Observer`] receives
//! progress and requests cancellation. Errors and notes name each option by its `kvctl` flag.
//!
//! ```no_run
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use annulus_client::{Client, Error};
//! use annulus_transfer::backup::{self, Dest, Location};
//! use annulus_transfer::{Connection, Silent};
//!
//! # async fn example(client: Client) -> Result<(), Error> {
//! let timeout = Duration::from_secs(5);
//! let dest = Dest::create(&Location::new("backups"), timeout, Arc::new(Silent)).await?;
//! let connection = Connection::new(client, timeout);
//! let taken = backup::take(&connection, &dest, &backup::Options::default()).await?;
//! println!("backup {} has {} keys", taken.summary.id, taken.summary.contents.keys);
//! # Ok(())
//! # }
//! ```

pub mod backup;
mod connection;
mod errors;
pub mod export;
mod fenced;
pub mod files;
#[cfg(test)]
#[path = "../../../tests/fuzz/driver.rs"]
mod fuzzing;
pub mod import;
pub mod mirror;
mod observer;
mod quotas;
mod record;
pub mod restore;
mod standby;
pub mod usage;

pub use self::connection::Connection;
pub use self::errors::{CopyError, StorageFailure, nothing_applied};
pub use self::observer::{Meter, Observer, Silent, Stage};
pub use self::standby::{check_standby, is_standby};
