//! TLS for Annulus nodes and clients. It wraps the byte streams of [`annulus_runtime::Network`], so gRPC and HTTP run
//! on it unchanged.
//!
//! - [`ClientTls`] verifies nodes, and may present a client certificate.
//! - [`NodeTls`] accepts connections on the three ports, dials other nodes, and reloads its files.
//! - [`ServerTls`] accepts connections for a server that is not a node.
//! - `issue`, behind the default feature of that name, creates a CA and certificates.
//!
//! Invariants:
//! - A client certificate never passes as a node's.
//! - A failed handshake never falls back to plain text.
//! - A node's connection stops working once the remote certificate expires or is no longer trusted.
//! - A certificate that fails verification never gives an identity.
//! - Files that fail to load, or have a new flaw, leave the previous ones in use.

mod chain;
mod client;
mod dial;
mod error;
#[cfg(feature = "issue")]
pub mod issue;
mod node;
mod pem;
mod refuse;
mod server;
mod stream;
mod trust;

pub use chain::Expiry;
pub use client::ClientTls;
pub use error::{TlsError, handshake_failure};
pub use node::{NodeTls, NodeTlsOptions, Port, RejectedFiles, TlsMode};
pub use refuse::{TLS_REQUIRED, TLS_REQUIRED_HEADER};
pub use server::ServerTls;
pub use trust::{Remote, matches_name};

#[cfg(test)]
mod tests;
