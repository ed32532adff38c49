//! The changes of one revision, as a row under that revision or as an item of a pack. Integers are big-endian. Pure.
//!
//! ```text
//! row     version u8 = 1 | shard time ms u64 | event...
//! event   key length u16 | key | change
//! change  1 u8: put | deadline ms u64 (0: none) | value crc u32 | value length u32 | value
//!         2 u8: delete
//!         3 u8: expire
//!         4 u8: put with a lease | as for a put
//! ```

use annulus_engine::key::{self, Prefix, TABLE_HEADER, Table};
use annulus_types::Revision;
use bytes::{Buf, BufMut as _, Bytes, BytesMut};

use crate::outcome::Undecodable;

const VERSION: u8 = 1;
const PUT: u8 = 1;
const DELETE: u8 = 2;
const EXPIRE: u8 = 3;
const LEASED_PUT: u8 = 4;
const ROW_HEADER_BYTES: usize = 9;
/// The encoded size of a put without its key and value.
const EVENT_OVERHEAD_BYTES: usize = 19;

/// The watched changes of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    pub revision: Revision,
    /// The time of the changes on the shard's replicated clock.
    pub time_ms: u64,
    pub events: Vec<Event>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub key: Bytes,
    pub change: Change,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Put {
        value: Bytes,
        crc: u32,
        /// When the key expires on the shard's replicated clock, or 0 for never.
        deadline_ms: u64,
        has_lease: bool,
    },
    Delete,
    /// The key's TTL has passed, or its lease has ended.
    Expire,
}

impl Change {
    fn value_bytes(&self) -> usize {
        if let Self::Put { value, .. } = self { value.len() } else { 0 }
    }
}

impl Commit {
    /// The size in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let size =
            |event: &Event| size_of::<Event>() + event.key.len() + event.change.value_bytes();
        size_of::<Self>() + self.events.iter().map(size).sum::<usize>()
    }

    /// Decodes a stored commit and verifies the checksums of its values.
    pub(crate) fn read(revision: Revision, row: Bytes) -> Result<Self, Undecodable> {
        let commit = Self::decode(revision, row)?;
        let is_corrupt = |event: &Event| match &event.change {
            Change::Put { value, crc, .. } => crc32fast::hash(value) != *crc,
            Change::Delete | Change::Expire => false,
        };
        if commit.events.iter().any(is_corrupt) {
            return Err(Undecodable("a history value that does not match its checksum"));
        }
        Ok(commit)
    }

    /// Keys and values share the row's buffer.
    pub(crate) fn decode(revision: Revision, mut row: Bytes) -> Result<Self, Undecodable> {
        let time_ms = take_time_ms(&mut row)?;
        let mut events = Vec::with_capacity(1);
        while row.has_remaining() {
            let length = row.try_get_u16()?;
            let key = take(&mut row, length.into())?;
            let change = match row.try_get_u8()? {
                kind @ (PUT | LEASED_PUT) => {
                    let (deadline_ms, crc) = (row.try_get_u64()?, row.try_get_u32()?);
                    let length = row.try_get_u32()?;
                    let value = take(&mut row, length as usize)?;
                    Change::Put { value, crc, deadline_ms, has_lease: kind == LEASED_PUT }
                }
                DELETE => Change::Delete,
                EXPIRE => Change::Expire,
                _ => return Err(Undecodable("history event")),
            };
            events.push(Event { key, change });
        }
        Ok(Self { revision, time_ms, events })
    }
}

pub(super) fn take(row: &mut Bytes, length: usize) -> Result<Bytes, Undecodable> {
    if row.len() < length { Err(Undecodable("history row")) } else { Ok(row.split_to(length)) }
}

pub(super) fn row_key(prefix: Prefix, revision: Revision) -> Bytes {
    key::table_row(prefix, Table::History, &revision.0.to_be_bytes())
}

pub(super) fn revision_of(name: &[u8]) -> Result<Revision, Undecodable> {
    Ok(Revision(name.get(TABLE_HEADER..).unwrap_or_default().try_get_u64()?))
}

/// Reads the fields before the events.
pub(super) fn take_time_ms(row: &mut impl Buf) -> Result<u64, Undecodable> {
    if row.try_get_u8()? != VERSION {
        return Err(Undecodable("history row version"));
    }
    Ok(row.try_get_u64()?)
}

/// Appends an event to a row, which may still be empty.
pub(super) fn push_event(row: &mut BytesMut, time_ms: u64, user_key: &[u8], change: &Change) {
    row.reserve(ROW_HEADER_BYTES + EVENT_OVERHEAD_BYTES + user_key.len() + change.value_bytes());
    if row.is_empty() {
        row.put_u8(VERSION);
        row.put_u64(time_ms);
    }
    // Keys have at most 4 KiB, and values at most 1 MiB.
    row.put_u16(u16::try_from(user_key.len()).unwrap_or(u16::MAX));
    row.put_slice(user_key);
    match change {
        Change::Put { value, crc, deadline_ms, has_lease } => {
            row.put_u8(if *has_lease { LEASED_PUT } else { PUT });
            row.put_u64(*deadline_ms);
            row.put_u32(*crc);
            row.put_u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
            row.put_slice(value);
        }
        Change::Delete => row.put_u8(DELETE),
        Change::Expire => row.put_u8(EXPIRE),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn event() -> impl Strategy<Value = Event> {
        let bytes = || vec(any::<u8>(), 0..9).prop_map(Bytes::from);
        let put = (bytes(), any::<u32>(), any::<u64>(), any::<bool>()).prop_map(
            |(value, crc, deadline_ms, has_lease)| Change::Put {
                value,
                crc,
                deadline_ms,
                has_lease,
            },
        );
        let change = prop_oneof![put, Just(Change::Delete), Just(Change::Expire)];
        (bytes(), change).prop_map(|(key, change)| Event { key, change })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn rows_round_trip(time_ms in any::<u64>(), events in vec(event(), 1..5)) {
            let (mut row, revision) = (BytesMut::new(), Revision(1));
            events.iter().for_each(|event| push_event(&mut row, time_ms, &event.key, &event.change));
            prop_assert_eq!(Commit::decode(revision, row.freeze()), Ok(Commit { revision, time_ms, events }));
        }
    }
}
