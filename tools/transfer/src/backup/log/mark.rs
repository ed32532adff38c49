//! The states of a cluster that the log can name.
//!
//! Invariant: the cuts of one history are ordered in all shards alike, so the sum of a cut's revisions, its *place*,
//! identifies it.

use std::time::{Duration, UNIX_EPOCH};

use annulus_types::{ClusterId, token_of};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::backup::boots::{self, NodeBoots};
use crate::backup::manifest::{MAX_TIME_MS, Manifest, REVISION_JUMP};

const ROLLBACK_SHIFT: u32 = 48;

/// The life of a cluster between two recoveries or rollbacks. Only the revisions of one history are comparable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct History {
    #[serde(serialize_with = "write_cluster", deserialize_with = "read_cluster")]
    pub cluster: ClusterId,
    /// The sum of the shards' recovery epochs, with the number of rollbacks in the upper 16 bits.
    pub epochs: u64,
}

impl History {
    pub(crate) fn rollbacks(self) -> u16 {
        (self.epochs >> ROLLBACK_SHIFT) as u16
    }

    pub(crate) fn after_rollbacks(self, count: u16) -> Self {
        Self { epochs: self.epochs.saturating_add(u64::from(count) << ROLLBACK_SHIFT), ..self }
    }
}

fn write_cluster<S: Serializer>(cluster: &ClusterId, output: S) -> Result<S::Ok, S::Error> {
    output.collect_str(cluster)
}

fn read_cluster<'de, D: Deserializer<'de>>(input: D) -> Result<ClusterId, D::Error> {
    String::deserialize(input)?.parse().map_err(serde::de::Error::custom)
}

/// A mark without its shards. A cluster's later moments are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    pub history: History,
    pub place: u128,
    /// The Unix time, by the clock of the machine that took the mark.
    pub time_ms: u64,
}

impl Moment {
    /// Identifies the keys and values, which an idle cluster keeps while its time passes.
    pub fn state(&self) -> (History, u128) {
        (self.history, self.place)
    }
}

/// A consistent cut across all shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub history: History,
    /// The Unix time just after the cut.
    pub time_ms: u64,
    /// The revision of each shard, in token order.
    pub revisions: Vec<u64>,
    /// The clock of each shard. Empty for a backup that lacks them.
    pub shard_times_ms: Vec<u64>,
    /// Empty if the nodes or the writer ran release 0.1.5 or earlier.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) boots: Vec<NodeBoots>,
}

impl Mark {
    pub(crate) fn of(backup: &Manifest) -> Self {
        let epochs = backup.shards.iter().filter_map(|shard| shard.recovery_epoch);
        let times: Option<Vec<u64>> = backup.shards.iter().map(|shard| shard.time_ms).collect();
        Self {
            history: History {
                // Decoding has validated it.
                cluster: backup.cluster.parse().unwrap_or_default(),
                epochs: epochs.fold(0, u64::saturating_add),
            }
            .after_rollbacks(backup.rollbacks),
            time_ms: backup.created_ms,
            revisions: backup.shards.iter().map(|shard| shard.revision).collect(),
            shard_times_ms: times.unwrap_or_default(),
            boots: backup.boots.clone(),
        }
    }

    pub fn place(&self) -> u128 {
        place_of(&self.revisions)
    }

    pub fn moment(&self) -> Moment {
        Moment { history: self.history, place: self.place(), time_ms: self.time_ms }
    }

    /// The index of the shard of `key`. All shards have the same number of tokens.
    pub fn shard_of(&self, key: &[u8]) -> usize {
        ((u64::from(token_of(key).0) * self.revisions.len() as u64) >> 32) as usize
    }

    /// Whether the change of `key` at `version` precedes this mark.
    pub fn includes(&self, key: &[u8], version: u64) -> bool {
        self.revisions.get(self.shard_of(key)).is_some_and(|revision| version <= *revision)
    }

    /// The clock of the shard of `key`.
    pub fn shard_time_ms(&self, key: &[u8]) -> Option<u64> {
        self.shard_times_ms.get(self.shard_of(key)).copied()
    }

    /// Fails with the reason unless ordinary writes lead from `earlier` to this mark.
    pub fn continues(&self, earlier: &Self) -> Result<(), &'static str> {
        let mut pairs = earlier.revisions.iter().zip(&self.revisions);
        if self.history.cluster != earlier.history.cluster {
            Err("the source is another cluster")
        } else if self.history.rollbacks() != earlier.history.rollbacks()
            || self.is_rolled_back_from(earlier)
        {
            Err("the source was rolled back")
        } else if self.history != earlier.history {
            Err("the source was recovered")
        } else if pairs.any(|(old, new)| new - old >= REVISION_JUMP) {
            Err("the source was restored")
        } else {
            Ok(())
        }
    }

    /// Whether the cluster has lost writes since `earlier`, without a recovery that would show it.
    pub(crate) fn is_rolled_back_from(&self, earlier: &Self) -> bool {
        self.history < earlier.history
            || (self.history == earlier.history
                && (!precedes(&earlier.revisions, &self.revisions)
                    || boots::contradict(&earlier.boots, &self.boots)))
    }
}

pub fn place_of(revisions: &[u64]) -> u128 {
    revisions.iter().map(|revision| u128::from(*revision)).sum()
}

/// Whether `earlier` is at or below `later` in every shard.
pub fn precedes(earlier: &[u64], later: &[u64]) -> bool {
    earlier.len() == later.len() && earlier.iter().zip(later).all(|(old, new)| old <= new)
}

/// Formats a Unix time as `2027-01-31T02:00:00.123Z`.
pub fn time_text(unix_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_TIME_MS));
    humantime::format_rfc3339_millis(time).to_string()
}
