//! The layout of physical keys (E3, E4). All numbers are big-endian, so that byte order is key order.
//!
//! ```text
//! data     0x01 | prefix u64 | namespace u32 | micro-slice u16 | key
//! deadline 0x01 | prefix u64 | 0xffffffff | shard time ms u64 | namespace u32 | micro-slice u16 | key
//! table    0x01 | prefix u64 | 0xfffffff5 to 0xfffffffe | rest      see `Table`
//! record   0x02 | group u64 | shard u64 | part u8 [| rest]     part 0 is the head
//! group    0x03 | group u64 | part u8 [| rest]                 applied id, membership, group time
//! node     0x04 | name                                         node metadata, such as the next prefix
//! engine   eight times 0xff | rest                             reserved for the engine's internal use
//! ```
//!
//! The first byte separates the four key families. A prefix is a node-local number that is never reused. A shard's
//! record names its prefix and its range of micro-slices. Deadline rows index a shard's keys by expiry time (W5). They
//! and the tables use reserved namespaces at the end of the shard's data range, so they are copied and deleted with the
//! data.

use std::ops::Range;

use annulus_types::{GroupId, KeyRange, NamespaceId, ShardId, Token};
use bytes::{BufMut, Bytes, BytesMut};

const DATA: u8 = 1;
const RECORD: u8 = 2;
const GROUP: u8 = 3;
const NODE: u8 = 4;

/// The reserved namespace of deadline rows, which index keys by expiry time.
const DEADLINES: u32 = u32::MAX;
/// Length of the part of a data key before its namespace.
pub const PREFIX_BYTES: usize = 9;
/// Length of the part of an expiry index key before the namespace of the key that expires.
const DEADLINE_HEADER: usize = 21;

/// The reserved namespaces for a shard's ids, usage, transactions, leases and history. The server defines their rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Table {
    LastWriter = 0xffff_fff5,
    RequestIds = 0xffff_fff6,
    Usage = 0xffff_fff7,
    Intents = 0xffff_fff8,
    CommitRecords = 0xffff_fff9,
    LeasedKeys = 0xffff_fffa,
    Leases = 0xffff_fffb,
    HistoryHead = 0xffff_fffc,
    Subscriptions = 0xffff_fffd,
    History = 0xffff_fffe,
}

/// Identifies the key range of one copy of a shard on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix(pub u64);

#[must_use]
pub fn data(prefix: Prefix, namespace: NamespaceId, token: Token, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(15 + key.len());
    out.put_u8(DATA);
    out.put_u64(prefix.0);
    out.put_u32(namespace.0);
    out.put_u16(token.micro_slice());
    out.put_slice(key);
    out.freeze()
}

/// The data keys of one micro-slice whose user keys are in `range`.
#[must_use]
pub fn slice(prefix: Prefix, namespace: NamespaceId, slice: u16, range: &KeyRange) -> Range<Bytes> {
    let bound = |key: &[u8]| data(prefix, namespace, Token::of_micro_slice(slice), key);
    let end = range.end().map_or_else(|| successor_range(bound(b"").into()).end, |end| bound(end));
    bound(range.start())..end
}

/// Length of the part of a data key before the user's key.
pub const DATA_HEADER: usize = 15;

/// Extracts the user's key from a data key. Returns `None` for all other keys.
#[must_use]
pub fn user_key(physical: &[u8]) -> Option<&[u8]> {
    let is_data = physical.first() == Some(&DATA) && !is_reserved(physical);
    if is_data { physical.get(DATA_HEADER..) } else { None }
}

/// Whether `row` belongs to a shard's expiry index or to one of its [tables](Table).
#[must_use]
pub fn is_reserved(row: &[u8]) -> bool {
    let lowest = (Table::LastWriter as u32).to_be_bytes();
    let namespace = row.get(PREFIX_BYTES..TABLE_HEADER);
    row.first() == Some(&DATA) && namespace >= Some(&lowest[..])
}

/// Length of the part of a table's key before `rest`.
pub const TABLE_HEADER: usize = 13;

#[must_use]
pub fn table_row(prefix: Prefix, table: Table, rest: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(TABLE_HEADER + rest.len());
    out.put_u8(DATA);
    out.put_u64(prefix.0);
    out.put_u32(table as u32);
    out.put_slice(rest);
    out.freeze()
}

/// The rows of a table whose `rest` begins with `start`.
#[must_use]
pub fn table_range(prefix: Prefix, table: Table, start: &[u8]) -> Range<Bytes> {
    let start = table_row(prefix, table, start);
    // Trailing 0xff bytes would carry, and leave zeros that extend the range to the next shorter key.
    let kept = start.iter().rposition(|byte| *byte != 0xff).map_or(0, |last| last + 1);
    let end = successor_range(start[..kept].into()).end;
    start..end
}

fn is_deadline(row: &[u8]) -> bool {
    let marker = row.get(PREFIX_BYTES..PREFIX_BYTES + 4);
    row.first() == Some(&DATA) && marker == Some(&DEADLINES.to_be_bytes()[..])
}

/// The expiry index key that schedules `data_key` to expire at `deadline_ms` on the shard's replicated clock.
///
/// # Panics
/// If `data_key` is too short to be a data key.
#[must_use]
pub fn deadline(data_key: &[u8], deadline_ms: u64) -> Bytes {
    let (prefix, rest) = data_key.split_at(PREFIX_BYTES);
    let mut out = BytesMut::with_capacity(DEADLINE_HEADER + rest.len());
    out.put_slice(prefix);
    out.put_u32(DEADLINES);
    out.put_u64(deadline_ms);
    out.put_slice(rest);
    out.freeze()
}

/// Decodes an expiry index key into its time (ms on the shard's replicated clock) and data key; `None` for other keys.
#[must_use]
pub fn deadline_of(row: &[u8]) -> Option<(u64, Bytes)> {
    if !is_deadline(row) {
        return None;
    }
    let time = <[u8; 8]>::try_from(row.get(PREFIX_BYTES + 4..DEADLINE_HEADER)?).ok()?;
    let (prefix, rest) = (row.get(..PREFIX_BYTES)?, row.get(DEADLINE_HEADER..)?);
    if rest.len() < DATA_HEADER - PREFIX_BYTES {
        return None;
    }
    let mut data_key = BytesMut::with_capacity(prefix.len() + rest.len());
    data_key.put_slice(prefix);
    data_key.put_slice(rest);
    Some((u64::from_be_bytes(time), data_key.freeze()))
}

/// The lower bound of a shard's expiry index keys at or after `deadline_ms` on the shard's replicated clock.
#[must_use]
pub fn deadlines_from(prefix: Prefix, deadline_ms: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(DEADLINE_HEADER);
    out.put_u8(DATA);
    out.put_u64(prefix.0);
    out.put_u32(DEADLINES);
    out.put_u64(deadline_ms);
    out.freeze()
}

/// The range of a shard's expiry index, which is ordered by expiry time.
#[must_use]
pub fn deadlines_range(prefix: Prefix) -> Range<Bytes> {
    deadlines_from(prefix, 0)..data_range(prefix).end
}

#[must_use]
pub fn data_range(prefix: Prefix) -> Range<Bytes> {
    let mut start = BytesMut::with_capacity(9);
    start.put_u8(DATA);
    start.put_u64(prefix.0);
    successor_range(start)
}

/// The prefix of a key in a [`data_range`].
#[must_use]
pub fn prefix_of(row: &[u8]) -> Option<Prefix> {
    Some(Prefix(u64::from_be_bytes(*row.strip_prefix(&[DATA])?.first_chunk()?)))
}

/// The key of one part of a shard's metadata record. Part 0 is the main row.
#[must_use]
pub fn record(group: GroupId, shard: ShardId, part: u8, rest: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(18 + rest.len());
    out.put_u8(RECORD);
    out.put_u64(group.0);
    out.put_u64(shard.0);
    out.put_u8(part);
    out.put_slice(rest);
    out.freeze()
}

#[must_use]
pub fn records_range(group: GroupId) -> Range<Bytes> {
    let mut start = BytesMut::with_capacity(9);
    start.put_u8(RECORD);
    start.put_u64(group.0);
    successor_range(start)
}

#[must_use]
pub fn record_range(group: GroupId, shard: ShardId) -> Range<Bytes> {
    let mut start = BytesMut::with_capacity(17);
    start.put_u8(RECORD);
    start.put_u64(group.0);
    start.put_u64(shard.0);
    successor_range(start)
}

#[must_use]
pub fn group(group: GroupId, part: u8, rest: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(10 + rest.len());
    out.put_u8(GROUP);
    out.put_u64(group.0);
    out.put_u8(part);
    out.put_slice(rest);
    out.freeze()
}

#[must_use]
pub fn group_range(group: GroupId) -> Range<Bytes> {
    let mut start = BytesMut::with_capacity(9);
    start.put_u8(GROUP);
    start.put_u64(group.0);
    successor_range(start)
}

#[must_use]
pub fn node(name: &str) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + name.len());
    out.put_u8(NODE);
    out.put_slice(name.as_bytes());
    out.freeze()
}

/// The smallest key greater than `key`.
#[must_use]
pub fn after(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// The range of all keys that have `start` as a prefix.
fn successor_range(start: BytesMut) -> Range<Bytes> {
    let mut end = start.clone();
    // The first byte is a key type below 255, so the carry cannot overflow.
    for byte in end.iter_mut().rev() {
        let (next, overflow) = byte.overflowing_add(1);
        *byte = next;
        if !overflow {
            break;
        }
    }
    start.freeze()..end.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_layout_does_not_change() {
        let key = data(Prefix(7), NamespaceId(1), Token(0xffc0_0000), b"k");
        assert_eq!(key.as_ref(), b"\x01\0\0\0\0\0\0\0\x07\0\0\0\x01\x03\xffk");
        assert_eq!(user_key(&key), Some(&b"k"[..]));
        let head = record(GroupId(2), ShardId(3), 0, &[]);
        assert_eq!(head.as_ref(), b"\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0");
        assert_eq!(group(GroupId(2), 1, b"x").as_ref(), b"\x03\0\0\0\0\0\0\0\x02\x01x");
        assert_eq!(node("prefix").as_ref(), b"\x04prefix");
        assert_eq!(after(b"k").as_ref(), b"k\0");
    }

    #[test]
    fn expiry_index_keys_sort_after_data_keys_and_by_expiry_time() {
        let key = data(Prefix(7), NamespaceId(1), Token(0xffc0_0000), b"k");
        let row = deadline(&key, 258);
        assert_eq!(
            row.as_ref(),
            b"\x01\0\0\0\0\0\0\0\x07\xff\xff\xff\xff\0\0\0\0\0\0\x01\x02\
              \0\0\0\x01\x03\xffk"
        );
        assert_eq!(deadline_of(&row), Some((258, key.clone())));
        assert_eq!((user_key(&row), deadline_of(&key)), (None, None));
        for length in 0..row.len() - 1 {
            assert_eq!(deadline_of(&row[..length]), None, "{length}");
        }
        let later = deadline(&data(Prefix(7), NamespaceId(0), Token(0), b""), 259);
        assert!(key < row && row < later);
        assert!(data_range(Prefix(7)).contains(&later));
        let all = deadlines_range(Prefix(7));
        assert!(all.contains(&row) && all.contains(&later) && !all.contains(&key));
        assert!(!all.contains(&deadline(&data(Prefix(8), NamespaceId(0), Token(0), b"k"), 0)));
        let until = all.start..deadlines_from(Prefix(7), 259);
        assert!(until.contains(&row) && !until.contains(&later));
    }

    #[test]
    fn tables_lie_between_the_keys_and_the_expiry_index() {
        let row = table_row(Prefix(7), Table::History, b"r");
        assert_eq!(row.as_ref(), b"\x01\0\0\0\0\0\0\0\x07\xff\xff\xff\xfer");
        let key = data(Prefix(7), NamespaceId(0), Token(u32::MAX), b"k");
        for table in [Table::LastWriter, Table::LeasedKeys, Table::History] {
            let row = table_row(Prefix(7), table, &[1, 255, 255]);
            assert!(key < row && row < deadlines_range(Prefix(7)).start);
            assert!(is_reserved(&row) && !is_reserved(&key) && user_key(&row).is_none());
            let range = table_range(Prefix(7), table, &[1, 255]);
            assert!(range.contains(&row) && !range.contains(&table_row(Prefix(7), table, &[2])));
        }
    }

    #[test]
    fn data_range_contains_only_the_keys_of_its_own_prefix() {
        for prefix in [0, 255, u64::MAX] {
            let range = data_range(Prefix(prefix));
            let key = data(Prefix(prefix), NamespaceId(u32::MAX), Token(u32::MAX), &[255; 40]);
            assert!(range.contains(&key), "{prefix}");
            assert!(!range.contains(&data(Prefix(prefix ^ 1), NamespaceId(0), Token(0), b"")));
        }
    }
}
