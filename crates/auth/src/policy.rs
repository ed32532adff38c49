//! A policy compiled for fast checks: users by name, tokens by hash, and each role's prefixes in sorted order.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::Clock;
use annulus_types::{KeyRange, Owner};
use bytes::Bytes;
use governor::clock::Clock as _;
use governor::middleware::NoOpMiddleware;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};

use crate::methods::Requirement;
use crate::token::{Sha256, sha256};

/// The built-in role that may do everything, including reading and writing all keys.
pub const ADMIN: &str = "admin";
/// The built-in role that may inspect and reconfigure the cluster, but has no access to keys or the policy.
pub const OPERATOR: &str = "operator";
/// The built-in role that may read the cluster's status and metrics.
pub const MONITOR: &str = "monitor";

/// The kind of access to a key. Write access does not include read access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
    ReadWrite,
}

impl Access {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::ReadWrite => "read and write",
        }
    }
}

/// A user's highest role. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    #[default]
    NoRole,
    Custom,
    Monitor,
    Operator,
    Admin,
}

/// Sorted prefixes, none of which starts with another.
struct Prefixes(Vec<Bytes>);

impl Prefixes {
    fn new(role: &v1::AuthRole, is_selected: fn(&v1::PrefixGrant) -> bool) -> Self {
        let selected = role.grants.iter().filter(|grant| is_selected(grant));
        let mut prefixes: Vec<Bytes> = selected.map(|grant| grant.prefix.clone()).collect();
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        Self(prefixes)
    }

    fn covering(&self, key: &[u8]) -> Option<&Bytes> {
        let last = self.0.partition_point(|prefix| prefix.as_ref() <= key).checked_sub(1)?;
        self.0.get(last).filter(|prefix| key.starts_with(prefix))
    }
}

/// The prefixes of a user's custom roles, for one kind of access.
#[derive(Default)]
struct Grants(Vec<Arc<Prefixes>>);

impl Grants {
    fn covering(&self, key: &[u8]) -> Option<&Bytes> {
        self.0.iter().find_map(|prefixes| prefixes.covering(key))
    }

    /// Walks through the range from grant to grant, and fails at the first gap.
    fn covers(&self, range: &KeyRange) -> bool {
        let mut rest = range.clone();
        while !rest.is_empty() {
            let Some(prefix) = self.covering(rest.start()) else { return false };
            let Some(end) = KeyRange::prefix(prefix.clone()).end().cloned() else { return true };
            rest = rest.from(end);
        }
        true
    }
}

/// The combined permissions of a user's roles.
#[derive(Default)]
pub(crate) struct Rights {
    level: Level,
    read: Grants,
    write: Grants,
}

pub(crate) static NO_RIGHTS: Rights = Rights::of(Level::NoRole);
pub(crate) static ALL_RIGHTS: Rights = Rights::of(Level::Admin);

impl Rights {
    const fn of(level: Level) -> Self {
        Self { level, read: Grants(Vec::new()), write: Grants(Vec::new()) }
    }

    /// Combines the rights of several users. A role that many of them have is included once.
    pub(crate) fn union<'a>(users: impl Iterator<Item = &'a User>) -> Self {
        let mut all = Self::default();
        for User { rights, .. } in users {
            all.level = all.level.max(rights.level);
            all.read.0.extend_from_slice(&rights.read.0);
            all.write.0.extend_from_slice(&rights.write.0);
        }
        for Grants(roles) in [&mut all.read, &mut all.write] {
            roles.sort_by_key(Arc::as_ptr);
            roles.dedup_by(|a, b| Arc::ptr_eq(a, b));
        }
        all
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.level == Level::Admin
    }

    /// Whether the roles meet a requirement. The kind of credential is not considered.
    pub(crate) fn meets(&self, requirement: Requirement) -> bool {
        match requirement {
            Requirement::Public => true,
            Requirement::User | Requirement::Keys => self.level >= Level::Custom,
            Requirement::AnyRead => {
                self.is_admin() || self.read.0.iter().any(|prefixes| !prefixes.0.is_empty())
            }
            Requirement::AnyWrite => {
                self.is_admin() || self.write.0.iter().any(|prefixes| !prefixes.0.is_empty())
            }
            Requirement::ReadAll => self.allows_key(Access::Read, b""),
            Requirement::WriteAll => self.allows_key(Access::Write, b""),
            Requirement::Monitor => self.level >= Level::Monitor,
            Requirement::Operator => self.level >= Level::Operator,
            Requirement::Admin | Requirement::AdminCertificate => self.is_admin(),
            Requirement::Node => false,
        }
    }

    pub(crate) fn allows_key(&self, access: Access, key: &[u8]) -> bool {
        self.allows(access, |grants| grants.covering(key).is_some())
    }

    pub(crate) fn allows_range(&self, access: Access, range: &KeyRange) -> bool {
        self.level >= Level::Custom && self.allows(access, |grants| grants.covers(range))
    }

    fn allows(&self, access: Access, is_covered: impl Fn(&Grants) -> bool) -> bool {
        self.is_admin()
            || ((access == Access::Write || is_covered(&self.read))
                && (access == Access::Read || is_covered(&self.write)))
    }
}

/// Lets the rate limiter use the node's clock.
struct LimiterClock(Clock);

impl governor::clock::Clock for LimiterClock {
    type Instant = Duration;

    fn now(&self) -> Duration {
        Duration::from_micros(self.0.monotonic_us())
    }
}

/// A user's rate limit. The burst is one second's worth of calls.
pub(crate) struct Limiter {
    pub(crate) per_second: NonZeroU32,
    state: RateLimiter<NotKeyed, InMemoryState, LimiterClock, NoOpMiddleware<Duration>>,
}

impl Limiter {
    /// Counts `calls`, or returns how long to wait until they fit.
    pub(crate) fn take(&self, calls: u32) -> Result<(), Duration> {
        // A request that exceeds the burst could never pass, so it takes the whole burst instead.
        let Some(calls) = NonZeroU32::new(calls.min(self.per_second.get())) else { return Ok(()) };
        match self.state.check_n(calls) {
            Ok(Err(not_until)) => Err(not_until.wait_time_from(self.state.clock().now())),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }
}

pub(crate) struct User {
    pub(crate) rights: Rights,
    pub(crate) owner: Owner,
    pub(crate) limiter: Option<Arc<Limiter>>,
}

#[derive(Default)]
pub(crate) struct Policy {
    /// `None` until the node has received a policy.
    pub(crate) source: Option<Arc<v1::AuthPolicy>>,
    pub(crate) users: BTreeMap<String, User>,
    /// A lookup by hash may take variable time, because that reveals nothing about a secret.
    pub(crate) tokens: BTreeMap<Sha256, v1::ApiToken>,
}

impl Policy {
    /// Compiles `source`. Rate limits that are the same as in `previous` keep their state.
    pub(crate) fn new(source: v1::AuthPolicy, previous: &Self, clock: &Clock) -> Self {
        let mut roles = BTreeMap::new();
        for role in &source.roles {
            let read = Arc::new(Prefixes::new(role, |grant| grant.read));
            let write = Arc::new(Prefixes::new(role, |grant| grant.write));
            roles.insert(role.name.as_str(), (read, write));
        }
        let mut users = BTreeMap::new();
        for user in &source.users {
            let mut rights = Rights::default();
            for role in &user.roles {
                rights.level = rights.level.max(match role.as_str() {
                    ADMIN => Level::Admin,
                    OPERATOR => Level::Operator,
                    MONITOR => Level::Monitor,
                    _ => Level::Custom,
                });
                if let Some((read, write)) = roles.get(role.as_str()) {
                    rights.read.0.push(Arc::clone(read));
                    rights.write.0.push(Arc::clone(write));
                }
            }
            let limiter = NonZeroU32::new(user.rate_limit).map(|per_second| {
                let old = previous.users.get(&user.name).and_then(|user| user.limiter.clone());
                old.filter(|old| old.per_second == per_second).unwrap_or_else(|| {
                    let (quota, clock) =
                        (Quota::per_second(per_second), LimiterClock(clock.clone()));
                    Arc::new(Limiter {
                        per_second,
                        state: RateLimiter::direct_with_clock(quota, clock),
                    })
                })
            });
            users.insert(user.name.clone(), User { rights, owner: owner_of(&user.name), limiter });
        }
        let by_hash =
            |token: &v1::ApiToken| Some((token.sha256.as_ref().try_into().ok()?, token.clone()));
        let tokens = source.tokens.iter().filter_map(by_hash).collect();
        Self { source: Some(Arc::new(source)), users, tokens }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.enabled)
    }
}

pub(crate) fn owner_of(name: &str) -> Owner {
    let hash = sha256(name.as_bytes());
    Owner(std::array::from_fn(|index| hash[index]))
}
