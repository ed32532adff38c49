//! Identities, roles, rate limits and the audit log.
//!
//! Each node has one [`Authority`], which holds the current policy. It turns a [`Connection`] and a bearer token into a
//! [`Caller`], and request handlers ask the caller for permission. [`requirement`] lists the permission that each
//! method needs. The manager changes the policy with [`apply`]. The policy also carries the cluster's [`quota`]s,
//! which apply even while it is not enabled.
//!
//! Invariants:
//!
//! - A caller keeps no rights beyond one version of the policy. Every check uses the current policy and time, so
//!   revocation and expiry reach streams that are already open.
//! - An enabled policy denies everything that it does not allow, including unknown methods.
//! - A node that requires TLS and has no policy serves only other nodes and admin certificates.
//! - A refusal is "not applied". It does not tell the caller why a credential is invalid; the audit log does.
//! - No secret is stored or logged.

mod audit;
mod authority;
mod caller;
mod change;
mod identity;
mod jwt;
mod methods;
mod policy;
pub mod quota;
#[cfg(test)]
mod tests;
mod token;

pub use authority::{Authority, OpenError, Options};
pub use caller::{Action, Caller};
pub use change::{apply, describe};
pub use identity::{Connection, MAX_TOKEN_BYTES};
pub use jwt::{GROUP_PREFIX, JwtOptions};
pub use methods::{Requirement, requirement};
pub use policy::{ADMIN, Access, MONITOR, OPERATOR};
pub use token::generate_token;
