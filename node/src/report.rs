//! Reports on this node and its replicas: to the manager, to operators, and for comparisons of replicas.

mod catch_up;
pub(crate) mod findings;
pub(crate) mod health;
pub(crate) mod heartbeat;
pub(crate) mod scrub;
pub(crate) mod status;
pub(crate) mod verify;
