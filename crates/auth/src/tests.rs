//! Tests through the crate's public interface, and their fixtures.

mod audit;
mod changes;
mod checks;
mod files;
mod quotas;

use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_runtime::Clock;
use annulus_types::Error;
use proptest::test_runner::{Config, RngSeed};

use crate::{Authority, Caller, Connection, Options, apply};

/// The wall time at which each test starts.
const START_S: u64 = 1_000;

fn seeded() -> Config {
    Config { rng_seed: RngSeed::Fixed(1), ..Config::default() }
}

fn user(name: &str, roles: &[&str]) -> Change {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    Change::AddUserRoles(v1::UserRoles { user: name.to_owned(), roles })
}

fn grant(role: &str, prefix: impl AsRef<[u8]>, read: bool, write: bool) -> Change {
    let grant = v1::PrefixGrant { prefix: prefix.as_ref().to_vec().into(), read, write };
    Change::SetGrant(v1::RoleGrant { role: role.to_owned(), grant: Some(grant) })
}

fn limit(user: &str, rate_limit: u32) -> Change {
    Change::SetRateLimit(v1::UserRateLimit { user: user.to_owned(), rate_limit })
}

/// An enabled policy with the admin `root`, after `changes`.
fn policy(changes: &[Change]) -> v1::AuthPolicy {
    let mut policy = v1::AuthPolicy::default();
    for change in [user("root", &["admin"]), Change::Enable(true)].iter().chain(changes) {
        apply(&mut policy, change).unwrap();
    }
    policy
}

fn options() -> Options {
    Options { requires_tls: true, admin_names: vec!["rescue".to_owned()], ..Options::default() }
}

fn clock() -> Clock {
    Clock::simulated(1_000, START_S * 1_000)
}

fn enforcing(changes: &[Change]) -> Arc<Authority> {
    let authority = Authority::new(clock(), options());
    authority.install(policy(changes));
    authority
}

fn change(authority: &Authority, change: &Change) {
    let mut policy = v1::AuthPolicy::clone(&authority.policy().unwrap());
    apply(&mut policy, change).unwrap();
    authority.install(policy);
}

fn certificate(name: &str) -> Connection {
    Connection { common_name: Some(name.to_owned()), ..Connection::default() }
}

fn named(authority: &Arc<Authority>, name: &str) -> Caller {
    authority.caller(&certificate(name), None)
}

fn bearer(authority: &Arc<Authority>, token: &str) -> Caller {
    authority.caller(&Connection::default(), Some(format!("Bearer {token}").as_bytes()))
}

fn outcome<T>(result: Result<T, Error>) -> &'static str {
    result.map_or_else(|error| error.kind.name(), |_| "ok")
}
