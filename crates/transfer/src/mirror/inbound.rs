//! Describes the mirrors that write to a cluster, from their markers alone.

use annulus_client::{Error, ErrorKind};
use annulus_runtime::Clock;
use bytes::Bytes;

use super::marker::{self, MARKERS};
use super::recoveries;
use crate::connection::{Connection, may_read};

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
    if connection.caller().await.is_some_and(|it| it.enabled && !may_read(&it.grants, MARKERS)) {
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
        let is_whole = marker.is_whole() && !was_recovered;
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
