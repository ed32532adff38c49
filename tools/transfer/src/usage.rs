//! Measures a prefix, and describes what a quota would do to it, for `kvctl quota set` and for restores.
//!
//! Invariants:
//! - The loss of a cache is based on figures from after the measurement began.
//! - A partial measurement is never presented as the whole loss.

use std::fmt;
use std::time::Duration;

use annulus_client::{Client, Error, KeyRange};
use annulus_proto::v1;
use annulus_text::units::{ByteSize, counted, human_bytes};
use futures_util::TryStreamExt as _;
use serde::Serialize;

use crate::errors::nothing_applied;
use crate::quotas;

/// Every leader reports its usage twice within this time.
const REPORT_DELAY: Duration = Duration::from_millis(1_200);

/// A number of keys, and the size of these keys and their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Amount {
    pub keys: u64,
    pub bytes: u64,
    pub is_lower_bound: bool,
}

impl Amount {
    pub const UNKNOWN: Self = Self { keys: 0, bytes: 0, is_lower_bound: true };

    pub(crate) fn include(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.is_lower_bound |= other.is_lower_bound;
    }

    pub fn reaches(self, quota: &v1::Quota) -> bool {
        quota.max_keys.is_some_and(|max| self.keys >= max)
            || quota.max_bytes.is_some_and(|max| self.bytes >= max)
    }

    /// The part that is above the limits, if the evicted keys are of average size.
    #[must_use]
    pub fn excess(self, quota: &v1::Quota) -> Self {
        let over = |used: u64, max: Option<u64>| max.map_or(0, |max| used.saturating_sub(max));
        let (keys, bytes) = (over(self.keys, quota.max_keys), over(self.bytes, quota.max_bytes));
        let scaled = |amount: u64, part: u64, whole: u64| {
            (u128::from(amount) * u128::from(part)).div_ceil(whole.max(1).into()) as u64
        };
        Self {
            keys: keys.max(scaled(self.keys, bytes, self.bytes)),
            bytes: bytes.max(scaled(self.bytes, keys, self.keys)),
            ..self
        }
    }
}

impl From<&v1::QuotaUsage> for Amount {
    fn from(usage: &v1::QuotaUsage) -> Self {
        Self { keys: usage.keys, bytes: usage.bytes, is_lower_bound: !usage.is_complete }
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", counted(self.keys, "key"), human_bytes(self.bytes))
    }
}

/// For example `10GiB and 5000 keys with eviction`.
pub fn limits_text(quota: &v1::Quota) -> String {
    let bytes = quota.max_bytes.map(|max| ByteSize(max).legible());
    let keys = quota.max_keys.map(|max| counted(max, "key"));
    match Vec::from_iter(bytes.into_iter().chain(keys)).join(" and ") {
        limits if limits.is_empty() => "counting only".to_owned(),
        limits if quota.evict => limits + " with eviction",
        limits => limits,
    }
}

/// Continues the description of a change that deletes `loss` out of `used`.
pub fn loss_text(loss: Amount, used: Amount) -> String {
    match (loss.keys, loss.is_lower_bound) {
        (0, false) => ", which deletes no keys yet".to_owned(),
        (0, true) => ", which may delete an unknown number of keys".to_owned(),
        (_, false) => format!(", which deletes about {loss} of {used}"),
        (_, true) => format!(", which deletes at least {loss}"),
    }
}

/// Finds out what the prefix of `quota` holds. `reported` is its usage, if it has a quota already. A prefix that is not
/// counted is scanned for at most `limit`, and a warning is returned if that does not finish.
pub async fn measure(
    client: &Client,
    limit: Duration,
    quota: &v1::Quota,
    reported: Option<&v1::QuotaUsage>,
) -> (Amount, Option<String>) {
    let mut used = reported.map_or(Amount::UNKNOWN, Amount::from);
    if quota.evict && reported.is_some() {
        // The reported usage may lack the writes and deletes of the last second.
        tokio::time::sleep(REPORT_DELAY).await;
        let current = quotas::usage(&client.admin()).await.unwrap_or_default();
        used = find(&current, &quota.prefix).map_or(Amount::UNKNOWN, Amount::from);
    }
    if !used.is_lower_bound {
        return (used, None);
    }
    let warning = Box::pin(scan(client, limit, quota, &mut used)).await;
    (used, warning)
}

/// The usage of the quota that has exactly this prefix.
pub fn find<'a>(all: &'a [v1::QuotaUsage], prefix: &[u8]) -> Option<&'a v1::QuotaUsage> {
    all.iter().find(|it| it.quota.as_ref().is_some_and(|it| it.prefix == *prefix))
}

/// Updates `used`, and returns a warning if the scan does not finish.
async fn scan(
    client: &Client,
    limit: Duration,
    quota: &v1::Quota,
    used: &mut Amount,
) -> Option<String> {
    let scan = client.scan(KeyRange::prefix(quota.prefix.clone())).unordered();
    let needs_values = quota.evict || quota.max_bytes.is_some();
    let mut pages = if needs_values { scan } else { scan.keys_only() }.pages();
    let mut seen = Amount::UNKNOWN;
    let scanning = async {
        while let Some(page) = pages.try_next().await? {
            for entry in &page.entries {
                seen.keys += 1;
                seen.bytes += (entry.key.len() + entry.value.len()) as u64;
            }
            // Without eviction, it matters only whether a limit is reached.
            if !quota.evict && seen.reaches(quota) {
                return Ok(());
            }
        }
        seen.is_lower_bound = false;
        Ok::<(), Error>(())
    };
    let why = match tokio::time::timeout(limit, scanning).await {
        Ok(Ok(())) => {
            *used = seen;
            return None;
        }
        Ok(Err(error)) => format!("the scan failed: {}", nothing_applied(error).kind),
        Err(_) => "a longer --timeout measures more".to_owned(),
    };
    (used.keys, used.bytes) = (used.keys.max(seen.keys), used.bytes.max(seen.bytes));
    Some(format!("the prefix may hold far more than the {} keys found so far; {why}", used.keys))
}
