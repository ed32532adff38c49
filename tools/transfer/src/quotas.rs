//! Checks the quotas of the cluster that an operation writes to.
//!
//! Invariants:
//! - A caller without a role that may read the quotas does not ask for them, because the refusal would be audited.
//! - A cluster whose release has no quotas counts as one without any.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use annulus_auth::{ADMIN, MONITOR, OPERATOR};
use annulus_client::{Admin, Error, ErrorKind, MayHaveApplied};
use annulus_proto::v1::{Quota, QuotaUsage};
use annulus_text::table::commas;
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::connection::Connection;

/// A warning about quotas delays an operation by at most this time.
const WARNING_TIME: Duration = Duration::from_secs(2);
/// How often a mirror or a follower looks for new limits.
const WATCH_INTERVAL: Duration = Duration::from_secs(3);

/// Whether `error` is the refusal of a write under a full prefix.
pub fn is_refusal(error: &Error) -> bool {
    error.kind.is_prefix_full() && error.may_have_applied == MayHaveApplied::No
}

/// Marks a refusal that follows writes which are known to be applied.
pub fn refused_midway(error: Error) -> Error {
    Error { may_have_applied: MayHaveApplied::Yes, op: None, ..error }
}

/// The cluster's quotas with their usage, sorted by prefix. The caller must have a role that may read them.
pub async fn usage(admin: &Admin) -> Result<Vec<QuotaUsage>, Error> {
    match Box::pin(admin.quotas()).await {
        // With access control, an older node forbids the methods that it does not know.
        Err(Error { kind: ErrorKind::Unimplemented | ErrorKind::Forbidden, .. }) => Ok(Vec::new()),
        status => Ok(status?.quotas),
    }
}

/// Like [`usage`], but returns only the quotas.
pub async fn list(admin: &Admin) -> Result<Vec<Quota>, Error> {
    Ok(usage(admin).await?.into_iter().filter_map(|it| it.quota).collect())
}

/// Like [`usage`], but returns `None` if the caller may not read the quotas.
pub async fn read(connection: &Connection) -> Result<Option<Vec<QuotaUsage>>, Error> {
    let may_read = |role: &String| [ADMIN, OPERATOR, MONITOR].contains(&role.as_str());
    let caller = Box::pin(connection.caller()).await;
    if caller.is_some_and(|it| it.enabled && !it.roles.iter().any(may_read)) {
        return Ok(None);
    }
    usage(&connection.client.admin()).await.map(Some)
}

/// Fails if a quota has a limit, because a copy of a whole cluster must have every key.
pub fn refuse_limits(current: &[QuotaUsage]) -> Result<(), Error> {
    let quotas = current.iter().filter_map(|it| it.quota.as_ref());
    let Some(prefixes) = named(quotas.filter(|quota| quota.has_limit())) else {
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

/// The cluster's quotas, and which of them an operation writes to.
#[derive(Debug, Default)]
pub struct Limits {
    all: Vec<Quota>,
    /// The indexes in `all` of the quotas that are written to.
    written: BTreeSet<usize>,
    /// The prefixes that refuse writes.
    full: BTreeSet<Bytes>,
    /// The longest prefix that all written keys share, or `None` if there are none.
    common_prefix: Option<Vec<u8>>,
    /// Whether the manager did not answer.
    is_unknown: bool,
    /// Whether the caller may not read the quotas.
    is_hidden: bool,
}

impl Limits {
    /// Finds no quotas for a caller who may not read the quotas.
    pub async fn read(connection: &Connection) -> Self {
        let Ok(Ok(quotas)) = timeout(WARNING_TIME, Box::pin(read(connection))).await else {
            return Self { is_unknown: true, ..Self::default() };
        };
        let mut limits = Self { is_hidden: quotas.is_none(), ..Self::default() };
        for QuotaUsage { quota, is_full, .. } in quotas.into_iter().flatten() {
            let Some(quota) = quota else { continue };
            limits.full.extend(is_full.then(|| quota.prefix.clone()));
            limits.all.push(quota);
        }
        limits
    }

    /// Like [`Self::read`], for an operation that writes keys with `prefix`.
    pub async fn of_prefix(connection: &Connection, prefix: &[u8]) -> Self {
        let mut limits = Box::pin(Self::read(connection)).await;
        limits.add_prefix(prefix);
        limits
    }

    fn shorten_common_prefix(&mut self, key: &[u8]) {
        let common = self.common_prefix.get_or_insert_with(|| key.to_vec());
        let length = common.iter().zip(key).take_while(|(old, new)| old == new).count();
        common.truncate(length);
    }

    pub fn add_key(&mut self, key: &[u8]) {
        self.shorten_common_prefix(key);
        self.written.extend(annulus_auth::quota::position(&self.all, key));
    }

    pub fn add_prefix(&mut self, prefix: &[u8]) {
        self.shorten_common_prefix(prefix);
        for (index, quota) in self.all.iter().enumerate() {
            if quota.prefix.starts_with(prefix) || prefix.starts_with(&quota.prefix) {
                self.written.insert(index);
            }
        }
    }

    fn written(&self) -> impl Iterator<Item = &Quota> {
        self.written.iter().map(|index| &self.all[*index])
    }

    /// Names the caches that are written to.
    pub fn caches(&self) -> Option<String> {
        named(self.written().filter(|quota| quota.evict))
    }

    /// Reads the quotas again after the last write, and warns of the caches that were set or changed meanwhile.
    pub async fn late_warning(&self, connection: &Connection) -> Option<String> {
        let now = Self::of_prefix(connection, self.common_prefix.as_ref()?).await;
        self.new_cache_warning(&now)
    }

    fn new_cache_warning(&self, now: &Self) -> Option<String> {
        let prefixes =
            named(now.written().filter(|quota| quota.evict && !self.all.contains(quota)))?;
        Some(format!(
            "a cache was set on {prefixes} meanwhile, and may have evicted keys that were written there"
        ))
    }

    /// The warning for a mirror or a standby, whose copy must have every key, so that any limit matters.
    pub fn copy_warning(&self) -> Option<String> {
        if self.is_unknown || self.is_hidden {
            let why = if self.is_hidden { NEEDS_ROLE } else { "the manager did not send them" };
            return Some(format!(
                "the quotas of the copy are unknown, so a cache may evict its keys unnoticed: {why}"
            ));
        }
        let refusing = named(self.written().filter(|quota| quota.has_limit() && !quota.evict));
        let refusing = refusing.map(|prefixes| {
            format!(
                "the copy has a limit on {prefixes}, and falls behind while such a prefix is full"
            )
        });
        let caches = self.caches().map(|prefixes| {
            format!("the copy has a cache on {prefixes}, whose evicted keys are not copied again")
        });
        [refusing, caches]
            .into_iter()
            .flatten()
            .reduce(|refusing, caches| format!("{refusing}; {caches}"))
    }

    /// Says that writes are refused or their keys may be evicted, if that is so.
    pub fn warning(&self) -> Option<String> {
        if self.is_unknown {
            let text = "the manager did not send the quotas, so a cache may evict the written keys";
            return Some(text.to_owned());
        }
        let full = named(self.written().filter(|it| self.full.contains(&it.prefix))).map(|prefixes| {
            format!("writes under {prefixes} are refused while the prefix is full (see `kvctl quota list`)")
        });
        let caches = self.caches().map(|prefixes| {
            format!("keys under {prefixes} go into a cache, which evicts old and new keys alike at its limit")
        });
        [full, caches].into_iter().flatten().reduce(|full, caches| format!("{full}; {caches}"))
    }
}

/// Keeps passing the limits on `prefix` to `report`, whenever they can be read.
pub async fn watch(connection: &Connection, prefix: &[u8], report: impl Fn(&Limits)) -> Infallible {
    loop {
        sleep(WATCH_INTERVAL).await;
        let limits = Limits::of_prefix(connection, prefix).await;
        if !limits.is_unknown && !limits.is_hidden {
            report(&limits);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caches(prefixes: &[&'static str]) -> Limits {
        let cache = |prefix: &&'static str| Quota {
            prefix: Bytes::from(*prefix),
            max_bytes: None,
            max_keys: Some(1),
            evict: true,
        };
        Limits { all: prefixes.iter().map(cache).collect(), ..Limits::default() }
    }

    #[test]
    fn late_warning_names_only_new_caches_among_the_written_keys() {
        let mut before = caches(&["shop/old/"]);
        before.add_key(b"shop/old/1");
        before.add_key(b"shop/new/1");
        assert_eq!(before.new_cache_warning(&before), None);
        let mut after = caches(&["other/", "shop/new/", "shop/old/"]);
        after.add_prefix(before.common_prefix.as_ref().unwrap());
        let warning = before.new_cache_warning(&after).unwrap();
        assert!(warning.contains("on \"shop/new/\" meanwhile"), "{warning}");
    }
}
