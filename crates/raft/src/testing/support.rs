//! The simulated cluster, its fake peers and the test state machine.

pub(crate) mod cells;
pub(crate) mod cluster;
pub(crate) mod disk;
pub(crate) mod fake_client;
pub(crate) mod fake_server;
pub(crate) mod node;
pub(crate) mod process_engine;
pub(crate) mod registers;
pub(crate) mod server;
