//! The encodings of a shard's rows in the engine: its head (metadata), its values and its expiry index. Pure.
//!
//! ```text
//! head    version u8 = 1 | prefix u64 | first micro-slice u16 | micro-slices u16 | revision u64
//!         | epoch u64 | time offset ms i64 | keys u64 | bytes u64
//! value   version u8 = 1 | revision u64 | deadline ms u64 (0: none) | crc u32 | value
//!         version u8 = 2 | revision u64 | lease token u32 | lease revision u64 | crc u32 | value
//! expiry  version u8 = 1 | value length u64
//! ```
//!
//! Integers are big-endian. A value's revision is the key's version. Its CRC-32 comes from the client, covers only the
//! value, and is verified whenever the value is read. Reads report the deadline but do not enforce it: a key exists
//! until an entry expires it (W5).

use annulus_engine::key::{self, Prefix, TABLE_HEADER, Table};
use annulus_engine::{Engine, EngineError};
use annulus_types::{ClusterId, Epoch, LeaseId, Owner, Revision, Token};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::outcome::Undecodable;

/// Turns a decoding failure into an engine error, which stops the replica.
pub(crate) fn unreadable(error: impl std::fmt::Display) -> EngineError {
    EngineError::Failed { action: "read a shard", reason: error.to_string() }
}

const HEAD_VERSION: u8 = 1;
const VALUE_VERSION: u8 = 1;
const LEASED_VALUE_VERSION: u8 = 2;
const EXPIRY_ROW_VERSION: u8 = 1;

/// A shard's metadata, stored as the first row of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardHead {
    /// The prefix of all engine keys of the shard's data. It differs between nodes (E3).
    pub prefix: Prefix,
    /// The start of the shard's hash range, in micro-slices (1/1024 of the hash space each).
    pub first: u16,
    /// The length of the shard's hash range, in micro-slices.
    pub count: u16,
    /// The number of changes so far (W1).
    pub revision: Revision,
    /// Increases when the shard moves to another group.
    pub epoch: Epoch,
    /// The offset of the shard's clock from the group's replicated clock (W5).
    pub time_offset_ms: i64,
    /// The number of live keys.
    pub keys: u64,
    /// The total size of live keys and values.
    pub bytes: u64,
}

impl ShardHead {
    /// Whether the key hash `token` is in the shard's range.
    #[must_use]
    pub fn owns(&self, token: Token) -> bool {
        let micro = token.micro_slice();
        micro >= self.first && micro - self.first < self.count
    }

    /// Converts a time on the group's replicated clock to the shard's clock.
    #[must_use]
    pub fn shard_time_ms(&self, group_time_ms: u64) -> u64 {
        group_time_ms.saturating_add_signed(self.time_offset_ms)
    }

    /// Converts a time on the shard's clock to the group's replicated clock.
    #[must_use]
    pub fn group_time_ms(&self, shard_time_ms: u64) -> u64 {
        shard_time_ms.saturating_add_signed(self.time_offset_ms.saturating_neg())
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(53);
        out.put_u8(HEAD_VERSION);
        out.put_u64(self.prefix.0);
        out.put_u16(self.first);
        out.put_u16(self.count);
        out.put_u64(self.revision.0);
        out.put_u64(self.epoch.0);
        out.put_i64(self.time_offset_ms);
        out.put_u64(self.keys);
        out.put_u64(self.bytes);
        out.freeze()
    }

    /// Fails on a wrong length or an unknown version.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Undecodable> {
        if bytes.len() != 53 || bytes.get_u8() != HEAD_VERSION {
            return Err(Undecodable("shard record"));
        }
        Ok(Self {
            prefix: Prefix(bytes.get_u64()),
            first: bytes.get_u16(),
            count: bytes.get_u16(),
            revision: Revision(bytes.get_u64()),
            epoch: Epoch(bytes.get_u64()),
            time_offset_ms: bytes.get_i64(),
            keys: bytes.get_u64(),
            bytes: bytes.get_u64(),
        })
    }
}

/// A lease id without its cluster, as the log and the engine store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseKey {
    /// Selects the lease's home shard.
    pub token: Token,
    /// The revision of that shard at which the lease was granted.
    pub revision: Revision,
}

impl From<LeaseId> for LeaseKey {
    fn from(id: LeaseId) -> Self {
        Self { token: id.token(), revision: id.revision() }
    }
}

impl LeaseKey {
    pub(crate) const BYTES: usize = 12;

    #[must_use]
    pub fn id(self, cluster: ClusterId) -> LeaseId {
        LeaseId::new(cluster, self.token, self.revision)
    }

    pub(crate) fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let mut out = &mut bytes[..];
        out.put_u32(self.token.0);
        out.put_u64(self.revision.0);
        bytes
    }

    pub(crate) fn decode(input: &mut impl Buf) -> Result<Self, Undecodable> {
        Ok(Self { token: Token(input.try_get_u32()?), revision: Revision(input.try_get_u64()?) })
    }
}

pub(crate) fn take_owner(input: &mut Bytes) -> Result<Owner, Undecodable> {
    Ok(Owner(input.try_get_u128()?.to_be_bytes()))
}

/// Whether `caller` may use a writer or lease of `owner`. Both are `None` while authentication is off.
pub(crate) fn may_use(owner: Option<Owner>, caller: Option<Owner>) -> bool {
    owner.zip(caller).is_none_or(|(owner, caller)| owner == caller)
}

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The revision that wrote the value, which is the key's version.
    pub revision: Revision,
    /// When the key expires on the shard's replicated clock, or 0 for never.
    pub deadline_ms: u64,
    /// The lease that the key is attached to. Such a key has no deadline.
    pub lease: Option<LeaseKey>,
    /// The client's CRC-32 of `value`.
    pub crc: u32,
    pub value: Bytes,
}

/// The size of the fields before a value without a lease.
pub const VALUE_HEADER_BYTES: usize = 21;

impl Value {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        // A lease takes the place of the deadline.
        let extra_bytes = self.lease.map_or(0, |_| LeaseKey::BYTES - size_of::<u64>());
        let mut out = BytesMut::with_capacity(VALUE_HEADER_BYTES + extra_bytes + self.value.len());
        out.put_u8(if self.lease.is_some() { LEASED_VALUE_VERSION } else { VALUE_VERSION });
        out.put_u64(self.revision.0);
        match self.lease {
            Some(lease) => out.put_slice(&lease.encode()),
            None => out.put_u64(self.deadline_ms),
        }
        out.put_u32(self.crc);
        out.put_slice(&self.value);
        out.freeze()
    }

    /// The TTL that remains at `shard_time_ms`, or 0 if the key does not expire. It is at least 1 ms, because a key exists
    /// until an entry expires it (W5).
    #[must_use]
    pub fn ttl_ms(&self, shard_time_ms: u64) -> u64 {
        // A deadline is 1 ms later than its TTL requires, which an import or restore would add again.
        let left_ms = self.deadline_ms.saturating_sub(shard_time_ms + 1).max(1);
        if self.deadline_ms == 0 { 0 } else { left_ms }
    }

    /// Decodes without copying the value or verifying its CRC. Fails on truncated input or an unknown version.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Undecodable> {
        if bytes.len() < VALUE_HEADER_BYTES {
            return Err(Undecodable("stored value"));
        }
        let (version, revision) = (bytes.get_u8(), Revision(bytes.get_u64()));
        let (deadline_ms, lease) = match version {
            VALUE_VERSION => (bytes.get_u64(), None),
            LEASED_VALUE_VERSION => (0, Some(LeaseKey::decode(&mut bytes)?)),
            _ => return Err(Undecodable("stored value")),
        };
        Ok(Self { revision, deadline_ms, lease, crc: bytes.try_get_u32()?, value: bytes })
    }
}

/// The value of an expiry index row. It allows updating the shard's size on expiry without reading the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryRow {
    /// The size of the key's value.
    pub bytes: u64,
}

impl ExpiryRow {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(9);
        out.put_u8(EXPIRY_ROW_VERSION);
        out.put_u64(self.bytes);
        out.freeze()
    }

    /// Fails on a wrong length or an unknown version.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Undecodable> {
        if bytes.len() != 9 || bytes.get_u8() != EXPIRY_ROW_VERSION {
            return Err(Undecodable("expiry index row"));
        }
        Ok(Self { bytes: bytes.get_u64() })
    }
}

/// Visits the rows of one of a shard's tables, each with the rest of its key.
pub(crate) fn for_each_table_row(
    engine: &dyn Engine,
    prefix: Prefix,
    table: Table,
    mut visit: impl FnMut(&[u8], Bytes) -> Result<(), Undecodable>,
) -> Result<(), EngineError> {
    const PAGE: usize = 1_024;
    let mut rest = key::table_range(prefix, table, &[]);
    loop {
        let page = engine.rows(rest.clone(), PAGE)?;
        let next = page.get(PAGE - 1).map(|(last, _)| key::after(last));
        for (name, row) in page {
            visit(&name[TABLE_HEADER..], row).map_err(unreadable)?;
        }
        let Some(next) = next else { return Ok(()) };
        rest.start = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_encodings_are_stable() {
        let head = ShardHead {
            prefix: Prefix(1),
            first: 8,
            count: 8,
            revision: Revision(2),
            epoch: Epoch(3),
            time_offset_ms: -4,
            keys: 5,
            bytes: 6,
        };
        let bytes = head.encode();
        assert_eq!(
            bytes.as_ref(),
            b"\x01\0\0\0\0\0\0\0\x01\0\x08\0\x08\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\
              \xff\xff\xff\xff\xff\xff\xff\xfc\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06"
        );
        assert_eq!(ShardHead::decode(bytes.clone()), Ok(head));
        assert!(ShardHead::decode(bytes.slice(..52)).is_err());
        let value = Value {
            revision: Revision(1),
            deadline_ms: 2,
            lease: None,
            crc: 3,
            value: Bytes::from_static(b"v"),
        };
        assert_eq!(value.encode().as_ref(), b"\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\x03v");
        assert_eq!(Value::decode(value.encode()), Ok(value.clone()));
        let lease = Some(LeaseKey { token: Token(4), revision: Revision(5) });
        let leased = Value { deadline_ms: 0, lease, ..value };
        let bytes = leased.encode();
        assert_eq!(
            bytes.as_ref(),
            b"\x02\0\0\0\0\0\0\0\x01\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\x03v"
        );
        assert!(Value::decode(bytes.slice(..24)).is_err());
        assert_eq!(Value::decode(bytes), Ok(leased));
        let row = ExpiryRow { bytes: 5 };
        assert_eq!(row.encode().as_ref(), b"\x01\0\0\0\0\0\0\0\x05");
        assert_eq!(ExpiryRow::decode(row.encode()), Ok(row));
        assert!(ExpiryRow::decode(row.encode().slice(..8)).is_err());
    }

    #[test]
    fn shard_clock_is_the_group_clock_plus_an_offset() {
        for (offset, group_ms, shard_ms) in [(0, 7, 7), (5, 7, 12), (-5, 7, 2)] {
            let head = ShardHead {
                prefix: Prefix(0),
                first: 0,
                count: 1,
                revision: Revision(0),
                epoch: Epoch(1),
                time_offset_ms: offset,
                keys: 0,
                bytes: 0,
            };
            assert_eq!(head.shard_time_ms(group_ms), shard_ms);
            assert_eq!(head.group_time_ms(shard_ms), group_ms);
        }
    }

    #[test]
    fn shard_owns_only_the_key_hashes_in_its_range() {
        let head = ShardHead {
            prefix: Prefix(0),
            first: 8,
            count: 8,
            revision: Revision(0),
            epoch: Epoch(1),
            time_offset_ms: 0,
            keys: 0,
            bytes: 0,
        };
        let token = |micro: u32| Token(micro << 22);
        assert!(head.owns(token(8)) && head.owns(Token((16 << 22) - 1)));
        assert!(!head.owns(token(7)) && !head.owns(token(16)));
    }
}
