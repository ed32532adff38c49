//! Checks the quotas of the cluster that an operation writes to.
//!
//! Invariants:
//! - A caller without a role that may read the quotas does not ask for them, because the refusal would be audited.
//! - A cluster whose release has no quotas counts as one without any.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_auth::{ADMIN, MONITOR, OPERATOR};
use annulus_client::{Admin, Error, ErrorKind, MayHaveApplied};
use annulus_proto::v1::Quota;
use annulus_text::table::commas;
use tokio::time::timeout;

use crate::connection::Connection;

/// A warning about caches delays an operation by at most this time.
const WARNING_TIME: Duration = Duration::from_secs(2);

/// Whether `error` is the refusal of a write under a full prefix.
pub fn is_refusal(error: &Error) -> bool {
    error.kind.is_prefix_full() && error.may_have_applied == MayHaveApplied::No
}

/// The cluster's quotas, sorted by prefix. The caller must have a role that may read them.
pub async fn list(admin: &Admin) -> Result<Vec<Quota>, Error> {
    match Box::pin(admin.quotas()).await {
        // With access control, an older node forbids the methods that it does not know.
        Err(Error { kind: ErrorKind::Unimplemented | ErrorKind::Forbidden, .. }) => Ok(Vec::new()),
        status => Ok(status?.quotas.into_iter().filter_map(|usage| usage.quota).collect()),
    }
}

/// Like [`list`], but returns `None` if the caller may not read the quotas.
pub async fn read(connection: &Connection) -> Result<Option<Vec<Quota>>, Error> {
    let may_read = |role: &String| [ADMIN, OPERATOR, MONITOR].contains(&role.as_str());
    let caller = Box::pin(connection.caller()).await;
    if caller.is_some_and(|it| it.enabled && !it.roles.iter().any(may_read)) {
        return Ok(None);
    }
    list(&connection.client.admin()).await.map(Some)
}

/// Fails if a quota has a limit, because a copy of a whole cluster must have every key.
pub fn refuse_limits(quotas: &[Quota]) -> Result<(), Error> {
    let Some(prefixes) = named(quotas.iter().filter(|quota| quota.has_limit())) else {
        return Ok(());
    };
    let message = format!(
        "it has limits on {prefixes}, which could refuse or evict restored keys; note them with \
         `kvctl quota list`, and lift each with `kvctl quota remove PREFIX`; --settings applies the \
         backup's quotas after the keys"
    );
    Err(Error::bad_request("cluster", message))
}

/// Why [`read`] returns `None`.
pub const NEEDS_ROLE: &str = "reading them needs the monitor role";

/// The warning for a copy of a whole cluster that cannot check for limits.
pub fn unknown_warning(why: &str) -> String {
    format!(
        "warning: the cluster's quotas are unknown, so a limit may refuse restored keys, and a cache may \
         evict them: {why}"
    )
}

/// The prefixes of `quotas` in quotes, or `None` if there are none.
pub fn named<'a>(quotas: impl Iterator<Item = &'a Quota>) -> Option<String> {
    let names: Vec<_> = quotas.map(|quota| format!("\"{}\"", quota.label())).collect();
    (!names.is_empty()).then(|| commas(names))
}

/// The cluster's caches, and which of them an operation writes to.
#[derive(Debug, Default)]
pub struct Caches {
    all: Vec<Quota>,
    /// The indexes in `all` of the caches that are written to.
    written: BTreeSet<usize>,
    is_unknown: bool,
}

impl Caches {
    /// Finds no caches for a caller who may not read the quotas.
    pub async fn read(connection: &Connection) -> Self {
        let Ok(Ok(quotas)) = timeout(WARNING_TIME, Box::pin(read(connection))).await else {
            return Self { is_unknown: true, ..Self::default() };
        };
        let all = quotas.into_iter().flatten().filter(|quota| quota.evict).collect();
        Self { all, ..Self::default() }
    }

    pub fn add_key(&mut self, key: &[u8]) {
        self.written.extend(annulus_auth::quota::position(&self.all, key));
    }

    pub fn add_prefix(&mut self, prefix: &[u8]) {
        for (index, cache) in self.all.iter().enumerate() {
            if cache.prefix.starts_with(prefix) || prefix.starts_with(&cache.prefix) {
                self.written.insert(index);
            }
        }
    }

    /// Says that written keys may be evicted, if that is so.
    pub fn warning(&self) -> Option<String> {
        if self.is_unknown {
            let text = "the manager did not send the quotas, so a cache may evict the written keys";
            return Some(text.to_owned());
        }
        let prefixes = named(self.written.iter().map(|index| &self.all[*index]))?;
        Some(format!(
            "keys under {prefixes} go into a cache, which evicts old and new keys alike at its limit"
        ))
    }
}

/// The warning for an operation that writes keys with `prefix`.
pub async fn cache_warning(connection: &Connection, prefix: &[u8]) -> Option<String> {
    let mut caches = Caches::read(connection).await;
    caches.add_prefix(prefix);
    caches.warning()
}
