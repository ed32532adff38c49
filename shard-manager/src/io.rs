//! The manager's I/O: it serves requests, runs the [`policy`](crate::policy) and performs the resulting actions.
//!
//! - [`manager`] is the handle that a node's services use. `operators`, `auth` and `upgrade` add the methods behind the
//!   `Admin` service to it.
//! - [`driver`] is the leader's background task. It reaches the nodes through `dispatcher` and `channels`.

mod auth;
mod channels;
mod dispatcher;
pub mod driver;
pub mod manager;
mod operators;
mod upgrade;
