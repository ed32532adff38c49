//! The part of a node that every request passes through on its way to the storage role.
//!
//! This package accepts connections, authenticates and bounds their requests, serves `Kv` and `Watch`, and forwards the
//! calls that another node must serve. It knows nothing of the control plane or the console: `annulus-node` hands it
//! the other services as finished routes.
//!
//! It is a package of its own so that only this code needs full optimisation. Generic and async functions are compiled
//! in the package that calls them, so the functions that the node calls to start the request path must be neither.

mod connections;
mod date;
pub mod forwarding;
mod grpc;
mod guard;
mod handshakes;
mod incoming;
mod plain_text;

pub use connections::Connections;
pub use grpc::{GrpcPort, GrpcServers};
pub use guard::authenticate;
pub use incoming::{Accepted, Acceptor, ClientSlots};
pub use plain_text::PlainTextClients;
