//! A stateless gateway that serves Redis clients through the client library. `docs/redis.md` is its manual.
//!
//! A `connection` parses requests, and its `session` turns each into a local command or a `job`. `order` keeps the jobs
//! of a connection in order, and behind the `late` writes of closed connections. The data commands in `strings` and the
//! scripts run against a `view`, which is a local copy of their keys. `optimistic` fills the view and commits it, for a
//! batch of jobs that `queue` chooses. `native` has shortcuts for the commonest commands. `memory` bounds what all
//! connections hold together.
//!
//! Invariants:
//! - A reply that depends on data comes from one atomic read, which a commit then guards.
//! - A job runs again only if its last run changed nothing, never after an unknown outcome.
//! - `TRYAGAIN` means that nothing was changed.
//! - The gateway has no credentials of its own.

mod args;
mod buffers;
mod commands;
mod connection;
mod divided;
#[cfg(test)]
mod fuzz;
mod gateway;
mod glob;
mod http;
mod info;
mod job;
mod keyspace;
mod late;
mod limits;
mod local;
mod memory;
mod metrics;
mod native;
mod optimistic;
mod order;
mod queue;
mod quota;
mod reply;
mod request;
mod script;
mod server;
mod session;
mod strings;
mod view;

pub use server::{Options, Server, StartError};
