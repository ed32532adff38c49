//! The format of Annulus's own log entries (W5, W8, W9).
//!
//! An entry is a header followed by operations on any shards of the group. *Control entries* have no operations: a
//! digest entry (E5), a version upgrade, a split (S1) or a seal (M1). An entry with zero operations is a *time entry*,
//! which only advances group time.
//!
//! ```text
//! kind and version u16 | group time ms u64 | wall time ms u64 |
//!     kind 0 or 2, operations: count u32 | per operation: shard u64 | length u32 | bytes
//!                              from version 5, optionally: index of the preceding entry u64 | hints
//!     kind 1 or 3, digest:     nothing
//!     kind 4, upgrade:         nothing
//!     kind 5, split:           index of the preceding entry u64 | `SplitGroup` (protobuf)
//!     kind 6, seal:            index of the preceding entry u64 | the same in the second group u64 | `MergeGroups`
//! ```
//!
//! Numbers are big-endian. The upper four bits of the first field are the kind. The other twelve are the *state
//! machine* version under which every replica applies the entry (W8); only hints depend on it.
//! An upgrade entry carries its target version. Wall time is informational. Operations and hints are opaque here; the
//! machine interprets them.
//!
//! Version 1 uses kinds 0 and 1, and later versions use the others. Release 0.1.1 checks only the kind, so an
//! unknown kind is what makes it halt its replica.

use annulus_peers::MIN_MACHINE_VERSION;
use annulus_proto::v1;
use annulus_types::ShardId;
use annulus_types::features::{HINT_VERSION, MERGE_VERSION, SPLIT_VERSION};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;

use crate::types::Malformed;

/// Mask for the version in the first field.
const VERSION_BITS: u16 = 0x0fff;
/// The entry kinds of state machine version 1, shifted into the upper four bits of the first field.
const OPERATIONS: u16 = 0;
const DIGEST: u16 = 1 << 12;
/// Added to the entry kind if the state machine version is above 1.
const LATER_VERSION: u16 = 2 << 12;
const UPGRADE: u16 = 4 << 12;
const SPLIT: u16 = 5 << 12;
const SEAL: u16 = 6 << 12;

pub const HEADER_BYTES: usize = 22;
/// Encoding overhead per operation, in bytes.
pub const OPERATION_OVERHEAD: usize = 12;

fn kind_and_version(kind: u16, version: u16) -> u16 {
    let later = if version > MIN_MACHINE_VERSION { LATER_VERSION } else { 0 };
    kind | later | (version & VERSION_BITS)
}

/// Splits the first field into the kind (normalized to its version 1 value) and the version.
fn parse_kind(first: u16) -> Result<(u16, u16), Malformed> {
    let (kind, version) = (first & !VERSION_BITS, first & VERSION_BITS);
    match kind {
        UPGRADE => Ok((UPGRADE, version)),
        SPLIT if version >= SPLIT_VERSION => Ok((SPLIT, version)),
        SEAL if version >= MERGE_VERSION => Ok((SEAL, version)),
        OPERATIONS | DIGEST if version == MIN_MACHINE_VERSION => Ok((kind, version)),
        _ if version > MIN_MACHINE_VERSION
            && matches!(kind ^ LATER_VERSION, OPERATIONS | DIGEST) =>
        {
            Ok((kind ^ LATER_VERSION, version))
        }
        _ => Err(Malformed("unknown log entry kind")),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The target shard. Apply rejects the operation if the group does not host it (W8).
    pub shard: ShardId,
    /// The operation, encoded by the state machine.
    pub body: Bytes,
}

/// State that the leader has looked up for the operations of an entry, so that replicas need not read it (W9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hints {
    /// The index of the entry whose state the hints describe.
    pub after: u64,
    /// The hints, encoded by the state machine.
    pub data: Bytes,
}

impl Hints {
    /// The hints, unless they are stale for an entry at `index`.
    #[must_use]
    pub fn valid_at(self, index: u64) -> Option<Bytes> {
        (self.after.checked_add(1) == Some(index)).then_some(self.data)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryBody {
    /// The state machine version under which the entry was proposed.
    pub version: u16,
    pub group_time_ms: u64,
    /// The proposer's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The operations in apply order; empty if the entry only advances the group's replicated clock.
    pub operations: Vec<Operation>,
    pub hints: Option<Hints>,
}

impl EntryBody {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let bodies: usize = self.operations.iter().map(|op| op.body.len()).sum();
        let hints = self.hints.as_ref().map_or(0, |hints| size_of::<u64>() + hints.data.len());
        let size = HEADER_BYTES + self.operations.len() * OPERATION_OVERHEAD + bodies + hints;
        let mut out = BytesMut::with_capacity(size);
        out.put_u16(kind_and_version(OPERATIONS, self.version));
        out.put_u64(self.group_time_ms);
        out.put_u64(self.wall_ms);
        out.put_u32(u32::try_from(self.operations.len()).unwrap_or(u32::MAX));
        for operation in &self.operations {
            out.put_u64(operation.shard.0);
            out.put_u32(u32::try_from(operation.body.len()).unwrap_or(u32::MAX));
            out.put_slice(&operation.body);
        }
        if let Some(Hints { after, data }) = &self.hints {
            out.put_u64(*after);
            out.put_slice(data);
        }
        out.freeze()
    }

    /// Decodes an entry without copying its operations.
    ///
    /// # Errors
    /// If the input is truncated, has trailing bytes, or is another kind of entry.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        let short = |_| Malformed("truncated log entry");
        let (OPERATIONS, version) = parse_kind(bytes.try_get_u16().map_err(short)?)? else {
            return Err(Malformed("unexpected log entry kind"));
        };
        let group_time_ms = bytes.try_get_u64().map_err(short)?;
        let wall_ms = bytes.try_get_u64().map_err(short)?;
        let count = bytes.try_get_u32().map_err(short)?;
        // A corrupt count must not reserve more than the entry can hold.
        let mut operations =
            Vec::with_capacity((count as usize).min(bytes.len() / OPERATION_OVERHEAD));
        for _ in 0..count {
            let shard = ShardId(bytes.try_get_u64().map_err(short)?);
            let length = bytes.try_get_u32().map_err(short)? as usize;
            if bytes.len() < length {
                return Err(Malformed("truncated log entry"));
            }
            operations.push(Operation { shard, body: bytes.split_to(length) });
        }
        let hints = if bytes.is_empty() {
            None
        } else if version >= HINT_VERSION {
            Some(Hints { after: bytes.try_get_u64().map_err(short)?, data: bytes })
        } else {
            return Err(Malformed("log entry has trailing bytes"));
        };
        Ok(Self { version, group_time_ms, wall_ms, operations, hints })
    }
}

/// The header of a control entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ControlEntry {
    /// The state machine version under which the entry was proposed, or the target version of an upgrade.
    pub version: u16,
    pub group_time_ms: u64,
    /// The proposer's wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

impl ControlEntry {
    #[must_use]
    pub fn encode_digest(&self) -> Bytes {
        self.encode(kind_and_version(DIGEST, self.version))
    }

    #[must_use]
    pub fn encode_upgrade(&self) -> Bytes {
        self.encode(UPGRADE | (self.version & VERSION_BITS))
    }

    fn encode(&self, first: u16) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES);
        out.put_u16(first);
        out.put_u64(self.group_time_ms);
        out.put_u64(self.wall_ms);
        out.freeze()
    }

    fn decode(version: u16, mut rest: Bytes) -> Result<Self, Malformed> {
        let short = |_| Malformed("truncated log entry");
        let group_time_ms = rest.try_get_u64().map_err(short)?;
        let wall_ms = rest.try_get_u64().map_err(short)?;
        if rest.has_remaining() {
            return Err(Malformed("log entry has trailing bytes"));
        }
        Ok(Self { version, group_time_ms, wall_ms })
    }
}

/// Gives some of the group's shards to a new group.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitEntry {
    pub header: ControlEntry,
    /// The last entry that every voter had when the split was proposed. The split must directly follow it (S1).
    pub after: u64,
    pub command: v1::SplitGroup,
}

impl SplitEntry {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let header = self.header.encode(SPLIT | (self.header.version & VERSION_BITS));
        [&header[..], &self.after.to_be_bytes(), &self.command.encode_to_vec()].concat().into()
    }

    fn decode(version: u16, mut rest: Bytes) -> Result<Self, Malformed> {
        if rest.len() < 24 {
            return Err(Malformed("truncated log entry"));
        }
        let header = ControlEntry::decode(version, rest.split_to(16))?;
        let after = rest.get_u64();
        let command = v1::SplitGroup::decode(rest).map_err(|_| Malformed("invalid split entry"))?;
        Ok(Self { header, after, command })
    }
}

/// Ends one of the two groups of a merge.
#[derive(Clone, Debug, PartialEq)]
pub struct SealEntry {
    pub header: ControlEntry,
    /// The last entry that every voter had when the merge began. The seal must directly follow it (M1).
    pub after: u64,
    /// The same index in the log of the second group (M4).
    pub second_after: u64,
    pub command: v1::MergeGroups,
}

impl SealEntry {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let header = self.header.encode(SEAL | (self.header.version & VERSION_BITS));
        let (after, second_after) = (self.after.to_be_bytes(), self.second_after.to_be_bytes());
        [&header[..], &after, &second_after, &self.command.encode_to_vec()].concat().into()
    }

    fn decode(version: u16, mut rest: Bytes) -> Result<Self, Malformed> {
        if rest.len() < 32 {
            return Err(Malformed("truncated log entry"));
        }
        let header = ControlEntry::decode(version, rest.split_to(16))?;
        let (after, second_after) = (rest.get_u64(), rest.get_u64());
        let command = v1::MergeGroups::decode(rest).map_err(|_| Malformed("invalid seal entry"))?;
        Ok(Self { header, after, second_after, command })
    }
}

/// Whether an encoded entry gives shards to a new group.
pub(crate) fn is_split_or_seal(bytes: &[u8]) -> bool {
    let first = bytes.first_chunk().copied().map(u16::from_be_bytes);
    matches!(first.map(parse_kind), Some(Ok((SPLIT | SEAL, _))))
}

#[derive(Clone, Debug, PartialEq)]
pub enum Decoded {
    Operations(EntryBody),
    /// Makes every replica compute a digest of its state (E5). Changes no data.
    Digest(ControlEntry),
    /// Upgrades the group to the entry's version (W8). Changes no data.
    Upgrade(ControlEntry),
    Split(SplitEntry),
    Seal(SealEntry),
}

impl Decoded {
    /// Decodes an entry of any kind.
    ///
    /// # Errors
    /// If the input is truncated, has trailing bytes, or has an unknown kind.
    pub fn read(bytes: Bytes) -> Result<Self, Malformed> {
        let Some(first) = bytes.first_chunk().copied().map(u16::from_be_bytes) else {
            return Err(Malformed("truncated log entry"));
        };
        match parse_kind(first)? {
            (OPERATIONS, _) => EntryBody::decode(bytes).map(Self::Operations),
            (DIGEST, version) => ControlEntry::decode(version, bytes.slice(2..)).map(Self::Digest),
            (SPLIT, version) => SplitEntry::decode(version, bytes.slice(2..)).map(Self::Split),
            (SEAL, version) => SealEntry::decode(version, bytes.slice(2..)).map(Self::Seal),
            (_, version) => ControlEntry::decode(version, bytes.slice(2..)).map(Self::Upgrade),
        }
    }

    /// The state machine version under which the entry is applied.
    #[must_use]
    pub fn version(&self) -> u16 {
        match self {
            Self::Operations(body) => body.version,
            Self::Digest(control) | Self::Upgrade(control) => control.version,
            Self::Split(split) => split.header.version,
            Self::Seal(seal) => seal.header.version,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_entry_round_trips_and_is_rejected_if_truncated() {
        let body = EntryBody {
            version: MIN_MACHINE_VERSION,
            group_time_ms: 5,
            wall_ms: 6,
            operations: vec![
                Operation { shard: ShardId(1), body: Bytes::from_static(b"one") },
                Operation { shard: ShardId(2), body: Bytes::new() },
            ],
            hints: None,
        };
        let bytes = body.encode();
        assert_eq!(
            bytes.as_ref(),
            b"\0\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\x02\
              \0\0\0\0\0\0\0\x01\0\0\0\x03one\0\0\0\0\0\0\0\x02\0\0\0\0"
        );
        for end in 0..bytes.len() {
            assert!(EntryBody::decode(bytes.slice(..end)).is_err(), "{end}");
        }
        let mut longer = BytesMut::from(bytes.as_ref());
        longer.put_u8(0);
        assert!(EntryBody::decode(longer.freeze()).is_err());
        assert_eq!(EntryBody::decode(bytes.clone()).unwrap(), body);
        assert_eq!(Decoded::read(bytes).unwrap(), Decoded::Operations(body));
    }

    #[test]
    fn encoding_of_an_entry_without_operations_is_stable() {
        let (version, operations) = (MIN_MACHINE_VERSION, Vec::new());
        let body = EntryBody { version, group_time_ms: 5, wall_ms: 6, operations, hints: None };
        let bytes = body.encode();
        assert_eq!(bytes.as_ref(), b"\0\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0");
        for end in 0..bytes.len() {
            assert!(Decoded::read(bytes.slice(..end)).is_err(), "{end}");
        }
        assert_eq!(Decoded::read(bytes).unwrap(), Decoded::Operations(body));
    }

    #[test]
    fn hints_follow_the_operations_from_version_5_and_hold_only_for_the_next_index() {
        let hints = Hints { after: 7, data: Bytes::from_static(b"old") };
        assert_eq!(
            [7, 8, 9].map(|index| hints.clone().valid_at(index).is_some()),
            [false, true, false]
        );
        let (operations, hints) = (Vec::new(), Some(hints));
        let body = EntryBody { version: 5, group_time_ms: 5, wall_ms: 6, operations, hints };
        let bytes = body.encode();
        assert_eq!(&bytes[HEADER_BYTES..], b"\0\0\0\0\0\0\0\x07old");
        assert!(EntryBody::decode(bytes.slice(..HEADER_BYTES + 7)).is_err());
        assert_eq!(EntryBody::decode(bytes).unwrap(), body);
        assert!(EntryBody::decode(EntryBody { version: 4, ..body }.encode()).is_err());
    }

    /// Checks that a control entry decodes, and is rejected if truncated or extended.
    fn check_control_entry(bytes: &Bytes, decoded: &Decoded) {
        assert_eq!(Decoded::read(bytes.clone()).as_ref(), Ok(decoded));
        assert!(EntryBody::decode(bytes.clone()).is_err());
        for end in 0..bytes.len() {
            assert!(Decoded::read(bytes.slice(..end)).is_err(), "{end}");
        }
        let mut longer = BytesMut::from(bytes.as_ref());
        longer.put_u8(0);
        assert!(Decoded::read(longer.freeze()).is_err());
    }

    #[test]
    fn encoding_of_a_digest_entry_is_stable() {
        let control = ControlEntry { version: MIN_MACHINE_VERSION, group_time_ms: 5, wall_ms: 6 };
        let bytes = control.encode_digest();
        assert_eq!(bytes.as_ref(), b"\x10\x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06");
        check_control_entry(&bytes, &Decoded::Digest(control));
    }

    #[test]
    fn entries_of_later_versions_use_kinds_that_the_first_release_rejects() {
        let control = ControlEntry { version: 2, group_time_ms: 5, wall_ms: 6 };
        let upgrade = control.encode_upgrade();
        assert_eq!(upgrade.as_ref(), b"\x40\x02\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06");
        check_control_entry(&upgrade, &Decoded::Upgrade(control));
        let digest = control.encode_digest();
        assert_eq!(digest.as_ref(), b"\x30\x02\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06");
        check_control_entry(&digest, &Decoded::Digest(control));
        let operations = vec![Operation { shard: ShardId(1), body: Bytes::from_static(b"one") }];
        let body = EntryBody { version: 2, group_time_ms: 5, wall_ms: 6, operations, hints: None };
        let bytes = body.encode();
        assert_eq!(
            bytes.as_ref(),
            b"\x20\x02\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\x01\
              \0\0\0\0\0\0\0\x01\0\0\0\x03one"
        );
        assert_eq!(Decoded::read(bytes), Ok(Decoded::Operations(body)));
    }

    #[test]
    fn encoding_of_a_split_entry_is_stable() {
        let header = ControlEntry { version: 3, group_time_ms: 5, wall_ms: 6 };
        let replicas = vec![v1::ReplicaPair { parent: 1, child: 2, node: 3 }];
        let (keep, give) = (vec![10], vec![11]);
        let command = v1::SplitGroup { child: 8, membership_index: 9, replicas, keep, give };
        let split = SplitEntry { header, after: 7, command };
        let bytes = split.encode();
        assert_eq!(
            bytes.as_ref(),
            b"\x50\x03\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\
              \x08\x08\x10\x09\x1a\x06\x08\x01\x10\x02\x18\x03\x22\x01\x0a\x2a\x01\x0b"
        );
        assert!((0..26).all(|end| Decoded::read(bytes.slice(..end)).is_err()));
        assert_eq!(Decoded::read(bytes), Ok(Decoded::Split(split)));
    }

    #[test]
    fn encoding_of_a_seal_entry_is_stable_and_needs_version_5() {
        let header = ControlEntry { version: 5, group_time_ms: 5, wall_ms: 6 };
        let source = |group| Some(v1::MergeSource { group, ..Default::default() });
        let (first, second) = (source(1), source(2));
        let command = v1::MergeGroups { child: 8, first, second, second_generation: 0 };
        let seal = SealEntry { header, after: 7, second_after: 9, command };
        let bytes = seal.encode();
        assert_eq!(
            bytes.as_ref(),
            b"\x60\x05\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x09\
              \x08\x08\x12\x02\x08\x01\x1a\x02\x08\x02"
        );
        assert!((0..34).all(|end| Decoded::read(bytes.slice(..end)).is_err()));
        assert_eq!(Decoded::read(bytes), Ok(Decoded::Seal(seal.clone())));
        let older = SealEntry { header: ControlEntry { version: 4, ..header }, ..seal };
        assert!(Decoded::read(older.encode()).is_err());
    }

    #[test]
    fn entry_whose_kind_contradicts_its_version_is_rejected() {
        let rest = [0; 20];
        for (first, is_read) in [
            (0x0001, true),
            (0x0002, false),
            (0x2002, true),
            (0x2001, false),
            (0x2fff, true),
            (0x5002, false),
            (0x6002, false),
            (0xf001, false),
        ] {
            let bytes = [&u16::to_be_bytes(first)[..], &rest].concat();
            assert_eq!(Decoded::read(Bytes::from(bytes)).is_ok(), is_read, "{first:04x}");
        }
    }
}
