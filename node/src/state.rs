//! What a node remembers about its own condition and the cluster's. The tasks in `report` keep it current.

pub(crate) mod history;
mod manager_clock;
pub(crate) mod monitor;
pub(crate) mod plain_text;
pub(crate) mod setup;
pub(crate) mod startup;
