//! The quotas of a policy: an administrator's changes, the lookup of a key, and the rule for a full prefix.
//!
//! Every replica of the manager runs [`apply`], so it is pure, and its results and limits can change only with a new
//! state machine version (W8).
//!
//! Invariants: quotas are sorted, and no prefix starts with another, so a key has at most one quota. The keys of our
//! own tools have none, so they are never refused or evicted.

use annulus_proto::v1::quota_change::Change;
use annulus_proto::{printable, v1};
use annulus_types::Error;
use annulus_types::reserved::RESERVED_PREFIX;

/// Every shard stores a row per quota, and its leader reports them in every heartbeat.
pub const MAX_QUOTAS: usize = 64;
pub const MAX_PREFIX_BYTES: usize = 256;
/// A cache is not full below this percentage of a limit.
const CACHE_CEILING_PERCENT: u128 = 125;

/// Applies a change, and increments the version unless the policy stays the same. Returns whether it changed.
///
/// # Errors
/// `BadRequest` if the change is invalid. The policy is then unchanged. The field is never `quota`, which tells clients
/// that a prefix is full.
pub fn apply(policy: &mut v1::AuthPolicy, change: &Change) -> Result<bool, Error> {
    let (quotas, prefix) = (&mut policy.quotas, prefix_of(change));
    if !(1..=MAX_PREFIX_BYTES).contains(&prefix.len()) {
        let message = format!("must have 1 to {MAX_PREFIX_BYTES} bytes, got {}", prefix.len());
        return Err(Error::bad_request("prefix", message));
    }
    match (change, quotas.binary_search_by(|quota| quota.prefix[..].cmp(prefix))) {
        (Change::Remove(_), Err(_)) => return Ok(false),
        (Change::Remove(_), Ok(index)) => drop(quotas.remove(index)),
        (Change::Set(quota), Ok(index)) if quotas[index] == *quota => return Ok(false),
        (Change::Set(quota), Ok(index)) => {
            check_limits(quota)?;
            quotas[index].clone_from(quota);
        }
        (Change::Set(quota), Err(index)) => {
            check_limits(quota)?;
            check_room(quotas, quota)?;
            quotas.insert(index, quota.clone());
        }
    }
    policy.version += 1;
    Ok(true)
}

fn prefix_of(change: &Change) -> &[u8] {
    match change {
        Change::Set(quota) => &quota.prefix,
        Change::Remove(prefix) => prefix,
    }
}

fn check_limits(quota: &v1::Quota) -> Result<(), Error> {
    for (field, limit) in [("max_bytes", quota.max_bytes), ("max_keys", quota.max_keys)] {
        if limit == Some(0) {
            return Err(Error::bad_request(field, "must be at least 1; omit it for no limit"));
        }
    }
    if quota.evict && !quota.has_limit() {
        return Err(Error::bad_request("evict", "needs a limit on bytes or keys"));
    }
    Ok(())
}

/// Checks that a quota with a new prefix fits next to the existing ones.
fn check_room(quotas: &[v1::Quota], new: &v1::Quota) -> Result<(), Error> {
    let overlaps = |other: &[u8]| other.starts_with(&new.prefix) || new.prefix.starts_with(other);
    let message = if overlaps(RESERVED_PREFIX.as_bytes()) {
        format!(
            "\"{}\" overlaps with \"{RESERVED_PREFIX}\", which holds the state of restores, mirrors and the \
                autoscaler; choose another prefix",
            new.label()
        )
    } else if let Some(other) = quotas.iter().find(|other| overlaps(&other.prefix)) {
        format!(
            "\"{}\" overlaps with the quota of \"{}\", and a key can have only one; choose another prefix, or remove \
                that quota first",
            new.label(),
            other.label()
        )
    } else if quotas.len() >= MAX_QUOTAS {
        format!("a cluster can have at most {MAX_QUOTAS} quotas; remove one first")
    } else {
        return Ok(());
    };
    Err(Error::bad_request("prefix", message))
}

/// Describes a change in one line of bounded length, even if the change is invalid.
#[must_use]
pub fn describe(change: &Change) -> String {
    let prefix = prefix_of(change);
    let prefix = printable(&prefix[..prefix.len().min(MAX_PREFIX_BYTES)]);
    let Change::Set(quota) = change else {
        return format!("remove the quota of prefix \"{prefix}\"");
    };
    let limits = match (quota.max_bytes, quota.max_keys) {
        (Some(bytes), Some(keys)) => format!("{bytes} bytes and {keys} keys"),
        (Some(bytes), None) => format!("{bytes} bytes"),
        (None, Some(keys)) => format!("{keys} keys"),
        (None, None) => "no limit".to_owned(),
    };
    let eviction = if quota.evict { " with eviction" } else { "" };
    format!("set the quota of prefix \"{prefix}\" to {limits}{eviction}")
}

/// Finds the quota that covers `key` among the quotas of a policy.
#[must_use]
pub fn position(quotas: &[v1::Quota], key: &[u8]) -> Option<usize> {
    let last = quotas.partition_point(|quota| quota.prefix[..] <= *key).checked_sub(1)?;
    key.starts_with(&quotas[last].prefix).then_some(last)
}

/// Whether writes under the prefix must be refused. A total that is incomplete counts too.
#[must_use]
pub fn is_full(quota: &v1::Quota, total: &v1::QuotaTotal) -> bool {
    let percent = if quota.evict { CACHE_CEILING_PERCENT } else { 100 };
    let reaches = |used: u64, limit: Option<u64>| {
        limit.is_some_and(|limit| u128::from(used) * 100 >= u128::from(limit) * percent)
    };
    (total.is_behind || !quota.evict)
        && (reaches(total.bytes, quota.max_bytes) || reaches(total.keys, quota.max_keys))
}

/// Combines a quota with its total. Without a total, the usage is zero and incomplete.
#[must_use]
pub fn usage(quota: &v1::Quota, total: Option<&v1::QuotaTotal>) -> v1::QuotaUsage {
    v1::QuotaUsage {
        quota: Some(quota.clone()),
        keys: total.map_or(0, |total| total.keys),
        bytes: total.map_or(0, |total| total.bytes),
        is_complete: total.is_some_and(|total| total.is_complete),
        is_full: total.is_some_and(|total| is_full(quota, total)),
    }
}
