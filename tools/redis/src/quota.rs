//! Confines the refusals of a full prefix to the jobs that add data under it.
//!
//! A node refuses a batch as a whole. The gateway then asks which prefixes are full (`known`), and [`screen`] keeps their
//! writes out of the following batches, so that the other jobs still commit together.
//!
//! A transaction can change a TTL only by putting the value again, which a full prefix refuses. The call `Expire` is
//! never refused, but it guards only its own key.
//!
//! Invariant: a refused commit is replaced only by one call with the same effect and the same guards.

mod known;

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, TxnError};
use bytes::Bytes;

pub use self::known::{KnownQuotas, Quota};
use crate::reply::quota_refusal;
use crate::view::{Entry, Reads, View};

const TTL_ADVICE: &str = "; to change a TTL meanwhile, use no other key in its block or script";

/// Returns the error reply for the job that has just run against `view`, if a node would refuse its writes.
pub fn screen(quotas: &[Quota], view: &View, job_keys: usize) -> Option<String> {
    let puts = || view.own_writes.iter().filter(|key| view.writes[*key].value.is_some());
    let message = quotas.iter().find_map(|quota| {
        let message = quota.refusal.as_ref()?;
        puts().any(|key| key.starts_with(&quota.prefix)).then_some(message)
    })?;
    // Only the values are compared, because an earlier job of the batch may have changed the TTL.
    let keeps_value = |key: &Bytes| {
        view.reads.get(key).is_some_and(|found| found.value == view.writes[key].value)
    };
    if !puts().all(keeps_value) {
        return Some(format!("OOM {message}"));
    }
    // `commit_ttl` can change the TTL of a single key.
    (job_keys > 1).then(|| format!("OOM {message}{TTL_ADVICE}"))
}

/// Whether a prefix is full `now` that was not `before`.
pub fn has_filled(before: &[Quota], now: &[Quota]) -> bool {
    let was_full =
        |prefix: &Bytes| before.iter().any(|old| old.prefix == *prefix && old.refusal.is_some());
    now.iter().any(|quota| quota.refusal.is_some() && !was_full(&quota.prefix))
}

/// Handles the `error` of a commit of `writes`. It commits them in another way if they only change one key's TTL.
pub async fn commit_ttl(
    client: &Client,
    reads: &Reads,
    writes: &[(Bytes, Entry)],
    error: Error,
) -> Result<(), TxnError> {
    let adds_data = |(key, entry): &(Bytes, Entry)| {
        entry.value.is_some() && !changes_only_ttl(reads, key, entry)
    };
    let Some(message) = quota_refusal(&error).filter(|_| !writes.iter().any(adds_data)) else {
        return Err(error.into());
    };
    let (key, entry, version) = match (writes, reads.values().next()) {
        ([(key, entry)], Some(found)) if reads.len() == 1 && entry.value.is_some() => {
            (key, entry, found.version)
        }
        _ => return Err(Error::bad_request("quota", format!("{message}{TTL_ADVICE}")).into()),
    };
    let change = match entry.ttl_ms {
        Some(ms) => client.expire(key.clone(), Duration::from_millis(ms)),
        None => client.persist(key.clone()),
    };
    match change.if_version(version).await {
        Err(conflict @ Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => {
            // Only a failed guard makes the job run again. This one fails, because a version never returns.
            client.txn().expect_version(key.clone(), version).await?;
            Err(conflict.into())
        }
        result => result.map(drop).map_err(TxnError::from),
    }
}

fn changes_only_ttl(reads: &Reads, key: &Bytes, entry: &Entry) -> bool {
    reads.get(key).is_some_and(|found| {
        let has_ttl = entry.ttl_ms.is_some() || found.expires_in.is_some();
        has_ttl && !entry.keeps_ttl && found.value == entry.value
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_job_that_puts_under_a_full_prefix_is_screened_out() {
        let quotas = [
            Quota {
                prefix: "redis/0/full:".into(),
                refusal: Some("is full".into()),
                ..Quota::default()
            },
            Quota { prefix: "redis/0/open:".into(), ..Quota::default() },
        ];
        let mut view = View::default();
        view.set(b"open:a", "1".into(), None).unwrap();
        view.delete(b"full:a").unwrap();
        assert_eq!(screen(&quotas, &view, 2), None);
        view.set(b"full:a", "1".into(), None).unwrap();
        assert_eq!(screen(&quotas, &view, 2).unwrap(), "OOM is full");
        view.own_writes.clear();
        assert_eq!(screen(&quotas, &view, 2), None, "the write belongs to an earlier job");

        assert!(has_filled(&quotas[1..], &quotas));
        assert!(!has_filled(&quotas, &quotas));
    }
}
