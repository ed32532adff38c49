//! The checks that request handlers make. Each one uses the current policy and time, and audits its refusal.
//!
//! The `call` parameter of a check names the operation in the audit log.

mod actions;
mod describe;

use std::borrow::Cow;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, KeyRange, Limit, Owner};
use arc_swap::ArcSwapOption;

pub use self::actions::Action;
use crate::audit::Record;
use crate::authority::{Authority, Refusal};
use crate::identity::{ADMIN_SUFFIX, ANONYMOUS, Connection, Identity, NODE};
use crate::methods::{Requirement, requirement};
use crate::policy::{ALL_RIGHTS, Access, Limiter, NO_RIGHTS, Policy, Rights, owner_of};

/// Timers do not follow the wall clock, so a stream checks its credential's expiry at least this often.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(60);

impl Authority {
    /// Identifies a caller by its connection and the value of its `authorization` header. An invalid credential is not
    /// an error here, but fails every check while the policy is enforced.
    #[must_use]
    pub fn caller(
        self: &Arc<Self>,
        connection: &Connection,
        authorization: Option<&[u8]>,
    ) -> Caller {
        let identity = match authorization {
            _ if connection.is_node => Identity::Node,
            Some(header) => Identity::of_header(
                header,
                self.jwks.load().as_deref(),
                self.clock.wall_ms() / 1_000,
            ),
            None => Identity::of_certificate(connection, &self.options.admin_names),
        };
        Caller::new(self, identity, connection.remote)
    }

    /// This node itself, which may do everything.
    #[must_use]
    pub fn node(self: &Arc<Self>) -> Caller {
        Caller::new(self, Identity::Node, None)
    }
}

/// The origin of a request or stream. Cheap to clone.
#[derive(Clone)]
pub struct Caller(Arc<Inner>);

struct Inner {
    authority: Arc<Authority>,
    identity: Identity,
    remote: Option<SocketAddr>,
    /// Saves a stream from looking up hundreds of groups for each key.
    membership: ArcSwapOption<Membership>,
    /// Whether the request that these calls serve has already been counted against the rate limit.
    is_counted: bool,
}

/// What one version of the policy gives a user together with its groups.
struct Membership {
    source: Arc<v1::AuthPolicy>,
    /// The caller's groups that the policy names.
    groups: Vec<String>,
    rights: Rights,
    /// The lowest rate limit among these groups, which all members share.
    limiter: Option<Arc<Limiter>>,
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policy = self.0.authority.policy.load();
        f.debug_tuple("Caller").field(&self.name(&policy)).finish()
    }
}

impl Caller {
    fn new(authority: &Arc<Authority>, identity: Identity, remote: Option<SocketAddr>) -> Self {
        let (authority, membership) = (Arc::clone(authority), ArcSwapOption::empty());
        Self(Arc::new(Inner { authority, identity, remote, membership, is_counted: false }))
    }

    /// The address of the other end of the caller's connection.
    #[must_use]
    pub fn remote(&self) -> Option<SocketAddr> {
        self.0.remote
    }

    /// Whether key checks can fail.
    #[inline]
    #[must_use]
    pub fn is_enforced(&self) -> bool {
        self.0.authority.is_enforced.load(Ordering::Acquire)
    }

    /// Checks the [`requirement`] of a gRPC method or HTTP path.
    pub fn check_method(&self, path: &str) -> Result<(), Error> {
        if !self.is_enforced() && !self.0.authority.options.requires_tls {
            return Ok(());
        }
        match requirement(path) {
            Some(requirement) => self.check(path, requirement),
            None if self.is_enforced() => {
                Err(self.refuse(Refusal::Forbidden, path, || "the method is unknown".to_owned()))
            }
            None => Ok(()),
        }
    }

    pub fn check(&self, call: &str, requirement: Requirement) -> Result<(), Error> {
        let needs = || requirement.describe().to_owned();
        match requirement {
            Requirement::Public => Ok(()),
            Requirement::AdminCertificate | Requirement::Node
                if self.0.authority.options.requires_tls || self.is_enforced() =>
            {
                // The node that forwards a call has checked the kind of credential.
                let is_token = matches!(self.0.identity, Identity::Token(_) | Identity::Jwt(_));
                let allows = |rights: &Rights| !is_token && rights.meets(requirement);
                self.decide(&self.0.authority.policy.load(), call, allows, needs)
            }
            _ => self.enforce(call, |rights| rights.meets(requirement), needs),
        }
    }

    #[inline]
    pub fn check_key(&self, call: &str, access: Access, key: &[u8]) -> Result<(), Error> {
        let needs = || format!("{} access to the key '{}'", access.describe(), key.escape_ascii());
        self.enforce(call, |rights| rights.allows_key(access, key), needs)
    }

    /// Whether the caller may read `key`. Unlike [`Self::check_key`], a negative answer is not audited.
    #[must_use]
    pub fn may_read(&self, key: &[u8]) -> bool {
        let policy = self.0.authority.policy.load();
        let allows = |rights: &Rights| rights.allows_key(Access::Read, key);
        !self.is_enforced() || self.is_node() || self.has_rights(&policy, allows) == Ok(true)
    }

    /// Succeeds only if the caller's grants cover the whole range.
    pub fn check_range(&self, call: &str, access: Access, range: &KeyRange) -> Result<(), Error> {
        let needs = || {
            let end = range.end().map(|end| format!(" to '{}'", end.escape_ascii()));
            let (start, end) = (range.start().escape_ascii(), end.unwrap_or_default());
            format!("{} access to all keys from '{start}'{end}", access.describe())
        };
        self.enforce(call, |rights| rights.allows_range(access, range), needs)
    }

    /// Records that a call was refused because another user owns its writer, lease or snapshot.
    #[must_use]
    pub fn refuse_ownership(&self, call: &str) -> Error {
        self.refuse(Refusal::Forbidden, call, || {
            "needs ownership of the writer, lease or snapshot".to_owned()
        })
    }

    /// Counts calls against the user's rate limit. Forwarded calls are counted by the node that the user contacted.
    pub fn throttle(&self, call: &str, calls: u32) -> Result<(), Error> {
        let is_forwarded = matches!(self.0.identity, Identity::Forwarded { .. });
        if !self.is_enforced() || is_forwarded || self.0.is_counted {
            return Ok(());
        }
        let policy = self.0.authority.policy.load();
        // An expired or revoked credential must not use up its user's limit.
        let Ok(name) = self.authenticate(&policy) else { return Ok(()) };
        let own = policy.users.get(name).and_then(|user| user.limiter.as_ref());
        let membership = self.membership(&policy, name);
        let shared = membership.as_ref().and_then(|membership| membership.limiter.as_ref());
        let Some(limiter) = own.or(shared) else { return Ok(()) };
        limiter.take(calls).map_err(|wait| {
            let why = || format!("over the limit of {} calls per second", limiter.per_second);
            let retry_after_ms = u32::try_from(wait.as_millis() + 1).unwrap_or(u32::MAX);
            self.refuse(Refusal::RateLimited, call, why);
            Error::overloaded(Limit::Rate, retry_after_ms)
        })
    }

    /// Counts a request as one call, and returns the caller for the calls that serve it, which are not counted.
    pub fn throttle_once(&self, call: &str) -> Result<Self, Error> {
        self.throttle(call, 1)?;
        let (authority, identity) = (Arc::clone(&self.0.authority), self.0.identity.clone());
        let (remote, membership) = (self.0.remote, ArcSwapOption::empty());
        Ok(Self(Arc::new(Inner { authority, identity, remote, membership, is_counted: true })))
    }

    /// The owner of the writers and leases that this caller creates, or `None` while access control is off. All nodes
    /// share one owner.
    #[must_use]
    pub fn owner(&self) -> Option<Owner> {
        if !self.is_enforced() {
            return None;
        }
        let policy = self.0.authority.policy.load();
        let name = self.name(&policy).unwrap_or(ANONYMOUS);
        let owner = || policy.users.get(name).map_or_else(|| owner_of(name), |user| user.owner);
        policy.is_enabled().then(owner)
    }

    /// The name of the user behind `owner`, if that is the caller, a user of the policy or an admin certificate.
    #[must_use]
    pub fn name_of(&self, owner: Owner) -> Option<String> {
        let policy = self.0.authority.policy.load();
        if let Some((name, _)) = policy.users.iter().find(|(_, user)| user.owner == owner) {
            return Some(name.clone());
        }
        let admins = self.0.authority.options.admin_names.iter().map(String::as_str);
        let name = admins.chain(self.name(&policy)).find(|name| owner_of(name) == owner)?;
        Some(name.trim_ascii().to_owned())
    }

    /// Whether the caller is a node or has the admin role, even if access control is off.
    #[must_use]
    pub fn is_admin(&self) -> bool {
        self.has_rights(&self.0.authority.policy.load(), Rights::is_admin) == Ok(true)
    }

    /// Whether the caller is a node that acts for itself.
    #[must_use]
    pub fn is_node(&self) -> bool {
        matches!(self.0.identity, Identity::Node)
    }

    /// The value of `RequestHeader.on_behalf_of` for forwarding this caller's requests. It is empty for a node, and if
    /// access control cannot be in use.
    #[must_use]
    pub fn forwarded_as(&self) -> String {
        if self.is_node() || !(self.0.authority.options.requires_tls || self.is_enforced()) {
            return String::new();
        }
        let policy = self.0.authority.policy.load();
        match self.authenticate(&policy) {
            Ok(name) if self.0.identity.is_always_admin() => format!("{name}{ADMIN_SUFFIX}"),
            Ok(name) => match self.membership(&policy, name) {
                Some(it) if !it.groups.is_empty() => format!("{name}\t{}", it.groups.join("\t")),
                _ => name.to_owned(),
            },
            Err(_) => ANONYMOUS.to_owned(),
        }
    }

    /// The caller whose rights apply to a request with this value of `RequestHeader.on_behalf_of`.
    ///
    /// # Errors
    /// `Forbidden` if the value is not empty and this caller is not a node.
    #[inline]
    pub fn on_behalf_of(&self, name: &str) -> Result<Cow<'_, Self>, Error> {
        if name.is_empty() {
            return Ok(Cow::Borrowed(self));
        }
        if !self.is_node() {
            let why = || "only a node may act for another user".to_owned();
            return Err(self.refuse(Refusal::Forbidden, "on_behalf_of", why));
        }
        Ok(Cow::Owned(Self::new(&self.0.authority, Identity::of_forwarded(name), self.0.remote)))
    }

    /// Waits until `check` fails. It runs now, after each change of the policy or the JWT keys, and when the credential
    /// expires. Cancel-safe.
    pub async fn revoked(&self, check: impl Fn(&Self) -> Result<(), Error>) -> Error {
        let authority = &self.0.authority;
        let mut changed = authority.changed.subscribe();
        loop {
            // Read the time first, so that an expiry just after the check still gets a timer.
            let now_ms = authority.clock.wall_ms();
            if let Err(error) = check(self) {
                return error;
            }
            let expiry_ms =
                self.expires_at_s(&authority.policy.load()).map(|at| at.saturating_mul(1_000));
            // `changed` cannot fail, because the authority owns the sender.
            match expiry_ms.filter(|at_ms| *at_ms > now_ms) {
                Some(at_ms) => {
                    let wait = Duration::from_millis(at_ms - now_ms).min(MAX_EXPIRY_WAIT);
                    let _ = tokio::time::timeout(wait, changed.changed()).await;
                }
                None => {
                    let _ = changed.changed().await;
                }
            }
        }
    }

    /// The user whom the credential names, whether or not it is still valid.
    fn name<'a>(&'a self, policy: &'a Policy) -> Option<&'a str> {
        match &self.0.identity {
            Identity::Node => Some(NODE),
            Identity::Anonymous | Identity::Invalid(_) => None,
            Identity::Certificate { name, .. } | Identity::Forwarded { name, .. } => Some(name),
            Identity::Token(hash) => policy.tokens.get(hash).map(|token| token.user.as_str()),
            Identity::Jwt(token) => Some(&token.user),
        }
    }

    fn expires_at_s(&self, policy: &Policy) -> Option<u64> {
        match &self.0.identity {
            Identity::Certificate { expires_at_s, .. } => *expires_at_s,
            Identity::Token(hash) => {
                Some(policy.tokens.get(hash)?.expires_at_s).filter(|at| *at > 0)
            }
            Identity::Jwt(token) => Some(token.expires_at_s),
            _ => None,
        }
    }

    /// Returns the user's name, or the reason why the credential is not valid now.
    fn authenticate<'a>(&'a self, policy: &'a Policy) -> Result<&'a str, &'static str> {
        let authority = &self.0.authority;
        match &self.0.identity {
            Identity::Anonymous => return Err("the caller has no certificate or token"),
            Identity::Invalid(reason) => return Err(reason),
            Identity::Jwt(token) if !authority.jwks.load().iter().any(|it| it.trusts(token)) => {
                return Err("the JWT's key was removed from the JWKS file");
            }
            _ => {}
        }
        if self.expires_at_s(policy).is_some_and(|at_s| at_s <= authority.clock.wall_ms() / 1_000) {
            return Err("the credential has expired");
        }
        self.name(policy).ok_or("the API token is unknown or was revoked")
    }

    /// Applies `allows` to the caller's rights, or returns the reason why the credential is not valid now.
    fn has_rights(
        &self,
        policy: &Policy,
        allows: impl FnOnce(&Rights) -> bool,
    ) -> Result<bool, &'static str> {
        let name = self.authenticate(policy)?;
        if self.0.identity.is_always_admin() {
            return Ok(allows(&ALL_RIGHTS));
        }
        Ok(match self.membership(policy, name) {
            Some(membership) => allows(&membership.rights),
            None => allows(policy.users.get(name).map_or(&NO_RIGHTS, |user| &user.rights)),
        })
    }

    /// `None` if the credential has no groups.
    fn membership(&self, policy: &Policy, name: &str) -> Option<Arc<Membership>> {
        let claimed = self.0.identity.groups();
        let source = policy.source.as_ref().filter(|_| !claimed.is_empty())?;
        let cached = self.0.membership.load_full().filter(|it| Arc::ptr_eq(&it.source, source));
        cached.or_else(|| {
            let known = claimed.iter().filter(|group| policy.users.contains_key(*group));
            let groups: Vec<String> = known.cloned().collect();
            let users = || groups.iter().map(|group| &policy.users[group]);
            let rights = Rights::union(users().chain(policy.users.get(name)));
            let limiters = users().filter_map(|user| user.limiter.clone());
            let limiter = limiters.min_by_key(|limiter| limiter.per_second);
            let new = Arc::new(Membership { source: Arc::clone(source), groups, rights, limiter });
            self.0.membership.store(Some(Arc::clone(&new)));
            Some(new)
        })
    }

    fn check_has_policy(&self, policy: &Policy) -> Result<(), Error> {
        let is_waiting = policy.source.is_none() && self.0.authority.options.requires_tls;
        if is_waiting && !self.0.identity.is_always_admin() {
            return Err(Error::not_ready(
                "this node has not received the cluster's access policy yet",
            ));
        }
        Ok(())
    }

    /// Like `decide`, but allows everything while access control is off.
    #[inline]
    fn enforce(
        &self,
        call: &str,
        allows: impl FnOnce(&Rights) -> bool,
        needs: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        if !self.is_enforced() {
            return Ok(());
        }
        let policy = self.0.authority.policy.load();
        self.check_has_policy(&policy)?;
        // The policy may have been disabled since the flag was read.
        if policy.source.as_ref().is_some_and(|source| !source.enabled) {
            return Ok(());
        }
        self.decide(&policy, call, allows, needs)
    }

    fn decide(
        &self,
        policy: &Policy,
        call: &str,
        allows: impl FnOnce(&Rights) -> bool,
        needs: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        match self.has_rights(policy, |rights| self.is_node() || allows(rights)) {
            Ok(true) => Ok(()),
            Ok(false) => {
                Err(self.refuse(Refusal::Forbidden, call, || format!("needs {}", needs())))
            }
            Err(why) => Err(self.refuse(Refusal::Unauthenticated, call, || why.to_owned())),
        }
    }

    #[cold]
    fn refuse(&self, refusal: Refusal, call: &str, why: impl FnOnce() -> String) -> Error {
        let authority = &self.0.authority;
        authority.refusals[refusal as usize].fetch_add(1, Ordering::Relaxed);
        let kind = match refusal {
            Refusal::Unauthenticated => ErrorKind::Unauthenticated,
            Refusal::Forbidden => ErrorKind::Forbidden,
            Refusal::RateLimited => ErrorKind::Overloaded,
        };
        let policy = authority.policy.load();
        if authority.audit.admits_refusal(self.name(&policy).unwrap_or_default()) {
            self.record(&policy, "refusal", call, kind.name(), &why());
        }
        Error::refused(kind)
    }

    fn record(
        &self,
        policy: &Policy,
        event: &'static str,
        call: &str,
        result: &'static str,
        detail: &str,
    ) {
        let Inner { authority, identity, remote, .. } = &*self.0;
        let (user, method) = match identity {
            Identity::Node => ("", "node"),
            _ => (self.name(policy).unwrap_or_default(), identity.method()),
        };
        let token = match identity {
            Identity::Token(hash) => policy.tokens.get(hash).map(|token| token.id.as_str()),
            _ => None,
        };
        let record = Record { user, method, token, remote: *remote, call, result, detail };
        authority.audit.record(event, record);
    }
}
