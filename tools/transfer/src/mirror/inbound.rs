//! Describes the mirrors that write to a cluster, from their markers alone.

use std::time::Duration;

use annulus_client::{Error, ErrorKind};
use annulus_proto::v1::Quota;
use annulus_runtime::Clock;
use annulus_types::reserved::MIRROR_MARKERS;
use bytes::Bytes;

use super::marker;
use super::recoveries;
use crate::connection::{Connection, may_read};

const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// A mirror as its target sees it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Inbound {
    pub prefix: Bytes,
    /// The id of the source cluster.
    pub source: String,
    /// Whether the copy has all keys of some moment.
    pub is_whole: bool,
    /// Whether the mirror refuses to run, because one of the clusters has lost writes.
    pub needs_reset: bool,
    /// The age of a whole copy, if it is known. It compares the mirror's wall clock with this machine's.
    pub age_ms: Option<u64>,
}

/// Lists the mirrors that write to the cluster, whether they run or not.
pub async fn inbound(connection: &Connection) -> Result<Vec<Inbound>, Error> {
    if connection
        .caller()
        .await
        .is_some_and(|it| it.enabled && !may_read(&it.grants, MIRROR_MARKERS))
    {
        return Err(Error::refused(ErrorKind::Forbidden));
    }
    let (client, mut all) = (&connection.client, Vec::new());
    let cluster = client.routes().await?.cluster.to_string();
    for (prefix, marker, _) in marker::overlapping(client, b"").await? {
        if marker.target != cluster {
            continue;
        }
        let now = recoveries::of_target(client, &prefix).await?;
        let was_recovered = recoveries::has_risen(marker.target_recoveries, Some(now));
        let is_whole = marker.is_whole() && !was_recovered && !marker.may_differ;
        let as_of_ms = marker.as_of_ms.filter(|_| is_whole);
        all.push(Inbound {
            prefix,
            is_whole,
            needs_reset: was_recovered || marker.is_source_behind,
            age_ms: as_of_ms.map(|time| Clock::real().wall_ms().saturating_sub(time)),
            source: marker.source,
        });
    }
    Ok(all)
}

/// The mirrors that write to keys with `prefix`, as far as the caller can find out quickly. It is only for notes.
pub(crate) async fn writing_to(connection: &Connection, prefix: &[u8]) -> Vec<Inbound> {
    try_writing_to(connection, prefix).await.unwrap_or_default()
}

/// Like [`writing_to`], but returns `None` if the mirrors are unknown.
async fn try_writing_to(connection: &Connection, prefix: &[u8]) -> Option<Vec<Inbound>> {
    let listed = Box::pin(inbound(connection));
    let listed = tokio::time::timeout(connection.timeout.min(NOTE_TIMEOUT), listed).await;
    let mut all = listed.ok()?.ok()?;
    all.retain(|mirror| mirror.prefix.starts_with(prefix) || prefix.starts_with(&mirror.prefix));
    Some(all)
}

/// The warning for setting `quota`, if it limits keys that a mirror writes to this cluster.
pub async fn limit_warning(connection: &Connection, quota: &Quota) -> Option<String> {
    if !quota.has_limit() {
        return None;
    }
    let Some(mirrors) = try_writing_to(connection, &quota.prefix).await else {
        return Some(
            "a limit would harm the copy of a mirror, and the check for mirrors failed".to_owned(),
        );
    };
    let source = &mirrors.first()?.source;
    let effect = if quota.evict {
        "evicted keys are not copied again, so a failover would lack them"
    } else {
        "the whole mirror stops while the prefix is full"
    };
    Some(format!(
        "a mirror copies keys under \"{}\" from cluster {source}, and {effect}; set the limit in the source, or after \
         the failover",
        quota.label()
    ))
}

/// The note for an export or backup of the keys with `prefix`, if a mirror has not copied all of them.
pub(crate) async fn incomplete_note(connection: &Connection, prefix: &[u8]) -> Option<String> {
    let is_incomplete = writing_to(connection, prefix).await.iter().any(|it| !it.is_whole);
    let note =
        "a mirror's copy in this cluster is not whole, so keys may be missing; see `kvctl status`";
    is_incomplete.then(|| note.to_owned())
}
