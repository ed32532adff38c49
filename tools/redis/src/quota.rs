//! Lets TTL changes pass while their prefix is at its quota.
//!
//! A transaction can change a TTL only by putting the value again, which a full prefix refuses. The call `Expire` is
//! never refused, but it guards only its own key.
//!
//! Invariant: a refused commit is replaced only by one call with the same effect and the same guards.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, MayHaveApplied, TxnError};
use bytes::Bytes;

use crate::view::{Entry, Reads};

const TTL_ADVICE: &str = "; to change a TTL meanwhile, use no other key in its block or script";

/// The node's message, if `error` is the refusal of a full prefix.
pub fn refusal(error: &Error) -> Option<&str> {
    let ErrorKind::BadRequest { message, .. } = &error.kind else { return None };
    (error.kind.is_prefix_full() && error.may_have_applied == MayHaveApplied::No).then_some(message)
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
    let Some(message) = refusal(&error).filter(|_| !writes.iter().any(adds_data)) else {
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
