//! The key in which a mirror keeps its state in the target: [`MIRROR_MARKERS`] and the mirrored prefix. Its value is
//! JSON.

use std::collections::BTreeMap;

use annulus_client::{Client, Error, KeyRange, Revision};
use annulus_types::reserved::{LOCAL_PREFIXES, MIRROR_MARKERS};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};

use super::{Failure, at_target};
use crate::backup::boots::NodeBoots;

const MAX_PREFIX_BYTES: usize = 1_024;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent fields of a stored format")]
pub struct Marker {
    /// The ids of the two clusters. A restored backup has a marker with another `target`.
    pub source: String,
    pub target: String,
    /// The clusters that the keys have passed through.
    pub upstream: Vec<String>,
    /// The run that wrote it last.
    pub owner: u64,
    /// The watch's position, or `None` to copy everything.
    pub position: Option<String>,
    /// Whether the watch has listed all keys.
    pub is_listed: bool,
    /// Whether the source has lost mirrored writes. Once it has reused their revisions, a watch could not tell.
    pub is_source_behind: bool,
    /// The revision of each target shard, by its id, before the copy. A key that is no newer after the copy is stale.
    /// Empty once none is left.
    pub stale_up_to: BTreeMap<u64, u64>,
    /// Whether the source is itself an unfinished copy, or was one and its last changes have not arrived yet.
    #[serde(default)]
    pub is_source_copying: bool,
    /// A number that rises with every recovery of the source's shards. An older mirror does not store it.
    pub source_recoveries: Option<u64>,
    pub target_recoveries: Option<u64>,
    /// The Unix time, by the mirror's clock, before which all writes of the source have arrived. Only for display.
    pub as_of_ms: Option<u64>,
    /// The boots of the source's nodes at the last check, which reveal a rollback.
    #[serde(default)]
    pub source_boots: Vec<NodeBoots>,
    /// Whether a cache may have evicted keys, or writes from after a rollback may have arrived. A reset clears it.
    #[serde(default)]
    pub may_differ: bool,
}

impl Marker {
    pub fn encode(&self) -> String {
        serde_json::json!(self).to_string()
    }

    pub fn connects_like(&self, other: &Self) -> bool {
        self.source == other.source && self.target == other.target
    }

    pub fn is_copying(&self) -> bool {
        !self.is_listed || !self.stale_up_to.is_empty()
    }

    /// Whether the target has all keys of some moment.
    pub fn is_whole(&self) -> bool {
        !self.is_copying() && !self.is_source_copying
    }
}

pub fn key(prefix: &[u8]) -> Bytes {
    [MIRROR_MARKERS, prefix].concat().into()
}

/// The marker's key, as an argument of `kvctl delete`.
pub fn name(prefix: &[u8]) -> String {
    match str::from_utf8(&key(prefix)) {
        Ok(text) if !text.contains(|it: char| it.is_control() || it == '\'') => format!("'{text}'"),
        _ => format!("--hex {}", hex::encode(key(prefix))),
    }
}

/// Whether a key is neither copied from the source nor changed in the target.
pub fn is_local(key: &[u8]) -> bool {
    LOCAL_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

pub fn check_prefix(prefix: &[u8]) -> Result<(), Error> {
    if prefix.len() > MAX_PREFIX_BYTES {
        let message = format!("must have at most {MAX_PREFIX_BYTES} bytes, got {}", prefix.len());
        return Err(Error::bad_request("prefix", message));
    }
    if is_local(prefix) {
        return Err(Error::bad_request("prefix", "these keys belong to their own cluster"));
    }
    Ok(())
}

pub fn refusal(why: impl ToString) -> Failure {
    at_target(Error::bad_request("target", why.to_string()))
}

/// The mirrors that write to keys under `prefix` in the cluster, each with its own prefix and its marker's version.
pub async fn overlapping(
    client: &Client,
    prefix: &[u8],
) -> Result<Vec<(Bytes, Marker, Revision)>, Error> {
    let (mut entries, mut found) =
        (client.scan(KeyRange::prefix(MIRROR_MARKERS)).stream(), Vec::new());
    while let Some(entry) = entries.try_next().await? {
        let other = entry.key.slice(MIRROR_MARKERS.len()..);
        if other.starts_with(prefix) || prefix.starts_with(&other) {
            let marker = serde_json::from_slice(&entry.value).map_err(|_| {
                let why = format!("the key {} is damaged; delete it", name(&other));
                Error::bad_request("marker", why)
            })?;
            found.push((other, marker, entry.version));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_of_an_older_mirror_is_read() {
        let json = r#"{"source":"a","target":"b","upstream":["a"],"owner":1,"position":"w1","is_listed":true,
            "is_source_behind":false,"stale_up_to":{}}"#;
        let marker: Marker = serde_json::from_str(json).unwrap();
        assert!(marker.is_whole() && marker.source_recoveries.is_none());
    }

    #[test]
    fn name_can_be_pasted_into_a_shell() {
        assert_eq!(name("größe/$x".as_bytes()), "'annulus/{mirror}/größe/$x'");
        for (prefix, digits) in [(b"\xff", "ff"), (b"'", "27"), (b"\n", "0a")] {
            assert_eq!(name(prefix), format!("--hex {}{digits}", hex::encode(MIRROR_MARKERS)));
        }
    }
}
