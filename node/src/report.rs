//! Reports the state of this node and its replicas to the manager and to operators, and compares replicas.

mod catch_up;
pub(crate) mod diagnostics;
pub(crate) mod forecast;
pub(crate) mod health;
pub(crate) mod history;
mod hot;
mod led_shards;
mod lookups;
pub(crate) mod monitor;
pub(crate) mod replicas;
pub(crate) mod scrub;
pub(crate) mod setup;
pub(crate) mod startup;
pub(crate) mod status;
pub(crate) mod verify;
