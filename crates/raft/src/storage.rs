//! openraft's log store and state machine, implemented on the node's shared log and engine.

pub(crate) mod children;
pub(crate) mod log_store;
pub(crate) mod long_work;
pub(crate) mod ownership;
pub(crate) mod state_machine;
pub(crate) mod stores;
