//! Takes, lists, verifies and prunes backups.
//!
//! A destination ([`Dest`]) holds any number of backups. Each consists of data files (`record`), a `configuration` and
//! a `manifest`. `writer` creates a backup, `catalog` finds one, and `reader` reads it for a verification or a restore.
//! A [`Logger`] adds a [`log`] of the changes between the backups. `docs/backup-format.md` specifies the files.

pub(crate) mod boots;
pub(crate) mod catalog;
pub(crate) mod configuration;
mod copy;
pub(crate) mod dest;
pub mod log;
mod logger;
pub(crate) mod manifest;
mod packing;
mod prune;
pub(crate) mod reader;
pub(crate) mod record;
mod survey;
#[cfg(test)]
mod tests;
mod verify;
mod writer;

pub use self::catalog::Chain;
pub use self::dest::{Dest, Location, damage, is_archived};
pub use self::logger::{Logger, LoggerStatus};
pub use self::manifest::{BackupId, Summary};
pub use self::packing::{Identities, Packing};
pub use self::prune::{PrunePlan, Retention};
pub use self::record::{Contents, Hash};
pub use self::survey::{Entry, list};
pub use self::verify::{Check, verify, verify_all};
pub use self::writer::{Options, Taken, take};
