//! The engine row that holds a replica's Raft state, next to the machine's rows (L7, W5, W8).
//!
//! ```text
//! version u8 = 1 | caught up u8 | group time ms u64 | applied log id | membership, as `codec` stores them
//! version u8 = 2 | caught up u8 | group time ms u64 | state machine version u16 | applied log id | membership
//! version u8 = 3 | as in 2 | count u16 | per split: `AppliedSplit` (length-delimited protobuf)
//! version u8 = 4 | as in 3 | has origin u8 [| `AppliedMerge`] | has seal u8 [| `AppliedSeal`] (both length-delimited)
//! ```
//!
//! Numbers are big-endian. Layout 2 is used once the group's state machine version is above 1; release 0.1.1
//! rejects it. Layout 3 is used once the group has split, and layout 4 if a merge has created or ended it. Snapshot
//! manifests embed the same encoding.

use std::sync::Arc;

use annulus_engine::{Engine, EngineError, key};
use annulus_peers::MIN_MACHINE_VERSION;
use annulus_proto::v1;
use annulus_types::GroupId;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use crate::types::codec;
use crate::types::{LogId, Malformed, StoredMembership};

/// The key suffix of the [`GroupState`] row.
const STATE: u8 = 0;
/// The layout without a version field, which implies state machine version 1.
const OLDEST_LAYOUT: u8 = 1;
const LAYOUT_WITH_VERSION: u8 = 2;
const LAYOUT_WITH_SPLITS: u8 = 3;
const NEWEST_LAYOUT: u8 = 4;

/// The engine key of a group's state row. Every log entry updates the row, so reading it atomically with data gives the
/// replicated clock's time for exactly that data (R3).
#[must_use]
pub fn state_key(group: GroupId) -> Bytes {
    GroupState::key(group)
}

/// Extracts the group's replicated clock, in milliseconds, from a state row; 0 if there is no row.
///
/// # Errors
/// If the row is malformed.
pub fn group_time_of(row: Option<&[u8]>) -> Result<u64, EngineError> {
    let Some(mut row) = row else { return Ok(0) };
    match (row.try_get_u8(), row.try_get_u8(), row.try_get_u64()) {
        (Ok(OLDEST_LAYOUT..=NEWEST_LAYOUT), Ok(_), Ok(group_time_ms)) => Ok(group_time_ms),
        _ => Err(EngineError::Failed {
            action: "read a group's time",
            reason: "the state row is malformed".to_owned(),
        }),
    }
}

/// Reads the index of the last applied entry from a group's state row. A missing row gives 0.
///
/// # Errors
/// If the row is malformed.
pub fn applied_index_of(row: Option<Bytes>) -> Result<u64, EngineError> {
    Ok(GroupState::of_row(row)?.applied.map_or(0, |id| id.index))
}

/// The Raft state of a replica at its last applied entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GroupState {
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) group_time_ms: u64,
    /// Whether the replica has ever applied up to a leader's read index (E6).
    pub(crate) caught_up: bool,
    /// The state machine version that the last upgrade entry set (W8).
    pub(crate) machine_version: u16,
    /// All splits of this group, oldest first (S5).
    pub(crate) splits: Vec<v1::AppliedSplit>,
    /// The merge that has created this group (M8, M9).
    pub(crate) origin: Option<Arc<v1::AppliedMerge>>,
    /// The seal that has ended this group (M2).
    pub(crate) seal: Option<Arc<v1::AppliedSeal>>,
}

impl Default for GroupState {
    fn default() -> Self {
        Self {
            applied: None,
            membership: StoredMembership::default(),
            group_time_ms: 0,
            caught_up: false,
            machine_version: MIN_MACHINE_VERSION,
            splits: Vec::new(),
            origin: None,
            seal: None,
        }
    }
}

impl GroupState {
    pub(crate) fn key(group: GroupId) -> Bytes {
        key::group(group, STATE, &[])
    }

    /// Whether the version is above 1, so that release 0.1.1 must not read this state.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.machine_version > MIN_MACHINE_VERSION
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let layout = match (self.is_upgraded(), self.splits.is_empty()) {
            (false, _) => OLDEST_LAYOUT,
            _ if self.origin.is_some() || self.seal.is_some() => NEWEST_LAYOUT,
            (true, true) => LAYOUT_WITH_VERSION,
            (true, false) => LAYOUT_WITH_SPLITS,
        };
        out.put_u8(layout);
        out.put_u8(u8::from(self.caught_up));
        out.put_u64(self.group_time_ms);
        if self.is_upgraded() {
            out.put_u16(self.machine_version);
        }
        codec::encode_log_id(self.applied.as_ref(), &mut out);
        codec::encode_stored(&self.membership, &mut out);
        if layout >= LAYOUT_WITH_SPLITS {
            // Each split gives away at least one of at most 1,024 shards.
            out.put_u16(u16::try_from(self.splits.len()).unwrap_or(u16::MAX));
            for split in &self.splits {
                out.put_slice(&split.encode_length_delimited_to_vec());
            }
        }
        if layout == NEWEST_LAYOUT {
            encode_optional(self.origin.as_deref(), &mut out);
            encode_optional(self.seal.as_deref(), &mut out);
        }
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        let short = |_| Malformed("truncated group state");
        let layout = bytes.try_get_u8().map_err(short)?;
        if !(OLDEST_LAYOUT..=NEWEST_LAYOUT).contains(&layout) {
            return Err(Malformed("unknown group state version"));
        }
        let caught_up = bytes.try_get_u8().map_err(short)? == 1;
        let group_time_ms = bytes.try_get_u64().map_err(short)?;
        let machine_version = match layout {
            OLDEST_LAYOUT => MIN_MACHINE_VERSION,
            _ => bytes.try_get_u16().map_err(short)?,
        };
        let applied = codec::decode_log_id(&mut bytes)?;
        let membership = codec::decode_stored(&mut bytes)?;
        let count =
            if layout >= LAYOUT_WITH_SPLITS { bytes.try_get_u16().map_err(short)? } else { 0 };
        let splits = (0..count).map(|_| v1::AppliedSplit::decode_length_delimited(&mut bytes));
        let splits = splits.collect::<Result<_, _>>().map_err(|_| Malformed("invalid split"))?;
        let (origin, seal) = match layout {
            NEWEST_LAYOUT => (decode_optional(&mut bytes)?, decode_optional(&mut bytes)?),
            _ => (None, None),
        };
        Ok(Self {
            applied,
            membership,
            group_time_ms,
            caught_up,
            machine_version,
            splits,
            origin,
            seal,
        })
    }

    pub(crate) fn load(engine: &dyn Engine, group: GroupId) -> Result<Self, EngineError> {
        Self::of_row(engine.get(&[&Self::key(group)])?.into_iter().next().flatten())
    }

    fn of_row(row: Option<Bytes>) -> Result<Self, EngineError> {
        let Some(bytes) = row else { return Ok(Self::default()) };
        Self::decode(bytes).map_err(|error| EngineError::Failed {
            action: "read a group's state",
            reason: error.to_string(),
        })
    }
}

fn encode_optional(message: Option<&impl Message>, out: &mut BytesMut) {
    out.put_u8(u8::from(message.is_some()));
    if let Some(message) = message {
        out.put_slice(&message.encode_length_delimited_to_vec());
    }
}

fn decode_optional<M: Message + Default>(bytes: &mut Bytes) -> Result<Option<Arc<M>>, Malformed> {
    if bytes.try_get_u8().map_err(|_| Malformed("truncated group state"))? == 0 {
        return Ok(None);
    }
    let message = M::decode_length_delimited(bytes).map_err(|_| Malformed("invalid merge"))?;
    Ok(Some(Arc::new(message)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    /// A caught-up state without a membership, at time 77 and entry 40 of term 2 and leader 3.
    fn state(machine_version: u16) -> GroupState {
        let applied = Some(LogId::new(LeaderId { term: 2, node_id: 3 }, 40));
        let (group_time_ms, caught_up) = (77, true);
        GroupState { applied, group_time_ms, caught_up, machine_version, ..GroupState::default() }
    }

    #[test]
    fn replicated_clock_is_read_from_the_state_row() {
        for version in [1, 2] {
            let row = state(version).encode();
            assert_eq!(group_time_of(Some(&row[..])).unwrap(), 77);
            assert!(group_time_of(Some(&row[..9])).is_err());
            let later = [&[NEWEST_LAYOUT + 1][..], &row[1..]].concat();
            assert!(group_time_of(Some(&later[..])).is_err());
            assert!(GroupState::decode(Bytes::from(later)).is_err());
        }
        assert_eq!(group_time_of(None).unwrap(), 0);
    }

    #[test]
    fn splits_are_appended_to_the_state_row() {
        let replicas = vec![v1::ReplicaPair { parent: 1, child: 2, node: 3 }];
        let splits = vec![v1::AppliedSplit { child: 8, index: 9, replicas }];
        let split = GroupState { splits, ..state(3) };
        let tail = b"\0\x01\x0c\x08\x08\x10\x09\x1a\x06\x08\x01\x10\x02\x18\x03";
        let row = split.encode();
        assert_eq!(row, [b"\x03", &state(3).encode()[1..], tail].concat());
        assert!((0..row.len()).all(|end| GroupState::decode(row.slice(..end)).is_err()));
        assert_eq!(group_time_of(Some(&row[..])).unwrap(), 77);
        assert_eq!(GroupState::decode(row).unwrap(), split);
    }

    #[test]
    fn origin_and_seal_follow_the_splits() {
        let origin = Some(Arc::new(v1::AppliedMerge { child: 8, ..Default::default() }));
        let seal = Some(Arc::new(v1::AppliedSeal { index: 9, ..Default::default() }));
        for (merged, tail) in [
            (GroupState { origin, ..state(5) }, b"\0\0\x01\x02\x08\x08\0"),
            (GroupState { seal, ..state(5) }, b"\0\0\0\x01\x02\x10\x09"),
        ] {
            let row = merged.encode();
            assert_eq!(row, [b"\x04", &state(5).encode()[1..], tail].concat());
            assert!((0..row.len()).all(|end| GroupState::decode(row.slice(..end)).is_err()));
            assert_eq!(GroupState::decode(row).unwrap(), merged);
        }
    }

    #[test]
    fn both_encodings_of_the_state_row_are_stable() {
        let head = b"\x01\0\0\0\0\0\0\0\x4d";
        // The applied log id, then an empty membership without a log id.
        let applied = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x28";
        let rest = [&applied[..], &[0; 25], &[0; 3]].concat();
        for (version, layout) in [(1, &b"\x01"[..]), (2, b"\x02"), (0x0102, b"\x02")] {
            let state = state(version);
            let told = if version > 1 { &version.to_be_bytes()[..] } else { &[] };
            let pinned = [layout, head, told, &rest].concat();
            assert_eq!(state.encode(), pinned, "{version}");
            assert_eq!(GroupState::decode(Bytes::from(pinned)).unwrap(), state);
        }
    }
}
