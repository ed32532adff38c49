//! The two keys in which a standby keeps its state: the restore marker, and the key that replaces it at the promotion.
//!
//! The marker's first line is `standby AS_OF_MS`, which the nodes read. JSON follows. Both keys are stored data that
//! later releases must read.

use annulus_client::{Error, Revision};
use annulus_text::json::json_line;
use annulus_types::reserved::{PROMOTED_KEY, RESTORE_MARKER, STANDBY_PREFIX, standby_as_of_ms};
use serde::{Deserialize, Serialize};

use super::pace::retry;
use super::setup::Parts;
use crate::backup::log::{History, Mark, time_text};
use crate::connection::Connection;
use crate::errors::nothing_applied;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyMarker {
    /// The run that wrote it last.
    pub owner: u64,
    pub source: History,
    /// The revision that all shards are advanced to. The source must stay below it.
    pub floor: u64,
    /// A number that rises with every recovery of the standby itself.
    pub recoveries: u64,
    /// The last state that was applied completely, or `None` during the first copy.
    pub state: Option<Mark>,
    /// The furthest place from which keys may have been written since. The standby is whole only without one.
    pub applying: Option<u128>,
    /// Keeps a restarted follower from taking over from a promotion.
    pub is_promoting: bool,
}

impl StandbyMarker {
    pub fn encode(&self) -> String {
        let as_of_ms = self.state.as_ref().map_or(0, |state| state.time_ms.max(1));
        format!("{STANDBY_PREFIX}{as_of_ms}\n{}", json_line(self))
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let json = value.splitn(2, |byte| *byte == b'\n').nth(1)?;
        serde_json::from_slice(json).ok()
    }

    /// Whether any key has been written.
    pub fn has_begun(&self) -> bool {
        self.state.is_some() || self.applying.is_some()
    }

    /// Records that keys of the state at `place` are about to be written. The standby's state has all earlier ones.
    pub fn begin(&mut self, place: u128) {
        if self.state.as_ref().is_none_or(|state| place > state.place()) {
            self.applying = self.applying.max(Some(place));
        }
    }

    /// Fails if the standby's own cluster was recovered. That loses keys, and can undo both keys of a promotion.
    pub fn check_recoveries(&self, recoveries: u64) -> Result<(), Error> {
        if recoveries == self.recoveries {
            return Ok(());
        }
        Err(refusal(format!(
            "it has been recovered, so it may lack keys; if this cluster was promoted, run \
             `kvctl delete --prefix {} --yes`; otherwise delete all its keys and follow again, or fail over \
             with `kvctl restore DEST --at latest --force`",
            RESTORE_MARKER.escape_ascii()
        )))
    }

    /// Records that steps have led to `state`. Those of another logger may have been applied in part beyond it.
    pub fn reach(&mut self, state: Mark) {
        self.applying = self.applying.filter(|place| *place > state.place());
        (self.source, self.state) = (state.history, Some(state));
    }
}

/// The value of [`PROMOTED_KEY`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Promoted {
    pub moment_ms: u64,
    /// The source.
    pub cluster: String,
    /// The history and place of the promoted state. An older promotion does not store them.
    pub state: Option<(History, u128)>,
    /// The parts that a repeated promotion may still apply.
    #[serde(default)]
    pub unapplied: Parts,
}

impl Promoted {
    pub fn describe(&self) -> String {
        format!("it was promoted at the state of {}", time_text(self.moment_ms))
    }
}

/// The role of a cluster, according to the restore marker and the promoted key.
pub enum Role {
    Ordinary,
    Restoring,
    Standby(Box<StandbyMarker>, Revision),
    /// With whether a standby's marker is left over.
    Promoted(Promoted, bool),
}

impl Role {
    /// A promotion replaces the marker in one transaction, so reading the marker first never misses both keys.
    /// The promoted key outranks a standby's marker, which a recovery can bring back.
    pub async fn read(connection: &Connection) -> Result<Self, Error> {
        let get = |key: &'static [u8]| async move {
            retry(connection.timeout, |_| connection.client.get(key)).await.map_err(nothing_applied)
        };
        let unreadable = |key: &[u8]| {
            refusal(format!(
                "its key {} was changed by hand, or by a newer kvctl",
                key.escape_ascii()
            ))
        };
        let found = Box::pin(get(RESTORE_MARKER)).await?;
        if found.value.as_deref().is_some_and(|value| standby_as_of_ms(value).is_none()) {
            return Ok(Self::Restoring);
        }
        if let Some(value) = Box::pin(get(PROMOTED_KEY)).await?.value {
            let promoted = serde_json::from_slice(&value).map_err(|_| unreadable(PROMOTED_KEY))?;
            // A promotion may have removed the marker since the first read.
            let has_marker =
                found.value.is_some() && Box::pin(get(RESTORE_MARKER)).await?.value.is_some();
            return Ok(Self::Promoted(promoted, has_marker));
        }
        let Some(value) = found.value else { return Ok(Self::Ordinary) };
        let marker = StandbyMarker::decode(&value).ok_or_else(|| unreadable(RESTORE_MARKER))?;
        Ok(Self::Standby(Box::new(marker), found.version))
    }
}

/// A permanent error about the cluster.
pub fn refusal(why: impl Into<String>) -> Error {
    Error::bad_request("cluster", why)
}

#[cfg(test)]
mod tests {
    use annulus_types::ClusterId;

    use super::*;

    fn mark(revision: u64) -> Mark {
        let history = History { cluster: ClusterId::default(), epochs: 0 };
        Mark {
            history,
            time_ms: 77,
            revisions: vec![revision],
            shard_times_ms: vec![3],
            boots: Vec::new(),
        }
    }

    fn stored() -> StandbyMarker {
        let json = r#"{"owner":1,"source":{"cluster":"00000000000000000000000000000000","epochs":0},"floor":9,
            "recoveries":0,"state":null,"applying":null,"is_promoting":false,"later":1}"#;
        StandbyMarker::decode(format!("standby 0\n{json}").as_bytes()).unwrap()
    }

    #[test]
    fn marker_is_read_back_and_tells_the_nodes_its_age() {
        let mut marker = stored();
        assert_eq!(standby_as_of_ms(marker.encode().as_bytes()), Some(0));
        marker.reach(mark(5));
        marker.begin(u128::MAX);
        let text = marker.encode();
        assert_eq!(standby_as_of_ms(text.as_bytes()), Some(77));
        assert_eq!(StandbyMarker::decode(text.as_bytes()), Some(marker));
        for length in 0..text.trim_end().len() {
            assert_eq!(StandbyMarker::decode(&text.as_bytes()[..length]), None);
        }
    }

    #[test]
    fn older_promotion_counts_as_finished() {
        let promoted: Promoted = serde_json::from_str(r#"{"moment_ms":7,"cluster":"a"}"#).unwrap();
        assert!(promoted.state.is_none() && promoted.unapplied.is_empty(), "{promoted:?}");
    }

    #[test]
    fn shorter_step_of_another_logger_does_not_make_the_standby_whole() {
        let mut marker = stored();
        marker.begin(120);
        marker.begin(100);
        marker.reach(mark(100));
        assert_eq!(marker.applying, Some(120));
        marker.reach(mark(120));
        assert_eq!(marker.applying, None);
        marker.begin(120);
        assert_eq!(marker.applying, None, "a step that ends at the state writes nothing");
    }
}
