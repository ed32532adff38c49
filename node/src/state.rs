//! A node's record of its own condition. The tasks in `report` keep it current.

pub(crate) mod history;
mod manager_clock;
pub(crate) mod startup;
