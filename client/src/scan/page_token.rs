//! Page tokens. A token names the last entry of a page, so it needs no state at any node.
//!
//! ```text
//! version u8 = 1 | is prefix u8 | key | CRC-32 of all before, seeded with the query hash, u32
//! ```
//!
//! A token can only narrow the range of the scan that it is passed to.

use annulus_proto::v1;
use annulus_types::KeyRange;
use annulus_types::limits::KEY_BYTES;
use bytes::Bytes;
use crc32fast::Hasher;

use super::Partition;
use super::merge::Order;
use crate::error::Error;

const VERSION: u8 = 1;

/// A hash of everything that determines the sequence of entries.
pub(super) fn query_hash(
    range: &KeyRange,
    order: Order,
    delimiter: &[u8],
    partitions: &[Partition],
) -> u32 {
    let v1::KeyRange { prefix, from, to } = range.into();
    let partitions = if order == Order::ByPartition { partitions.len() as u32 } else { 0 };
    let mut hasher = Hasher::new();
    for field in [&prefix, &from, &to, delimiter, &[order as u8], &partitions.to_be_bytes()] {
        hasher.update(&(field.len() as u32).to_be_bytes());
        hasher.update(field);
    }
    hasher.finalize()
}

pub(super) fn encode(last: &v1::ScanEntry, query: u32) -> Bytes {
    let mut token = [&[VERSION, u8::from(last.is_prefix)][..], &last.key].concat();
    let mut hasher = Hasher::new_with_initial(query);
    hasher.update(&token);
    token.extend(hasher.finalize().to_be_bytes());
    token.into()
}

/// Returns the entry that the scan continues after, or `None` for an empty token.
pub(super) fn decode(token: &Bytes, query: u32) -> Result<Option<v1::ScanEntry>, Error> {
    if token.is_empty() {
        return Ok(None);
    }
    if let [VERSION, is_prefix, key @ .., _, _, _, _] = &token[..]
        && key.len() <= KEY_BYTES
    {
        let (key, is_prefix) = (token.slice_ref(key), *is_prefix != 0);
        let last = v1::ScanEntry { key, is_prefix, ..Default::default() };
        if encode(&last, query) == token {
            return Ok(Some(last));
        }
    }
    let message = "is incomplete or belongs to another scan; keep the range, order, delimiter and snapshot of the first page";
    Err(Error::bad_request("page_token", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_accepted_only_intact_and_by_the_same_query() {
        let query = |prefix, order| query_hash(&KeyRange::prefix(prefix), order, b"/", &[]);
        let own = query("a", Order::Ascending);
        let last = v1::ScanEntry { key: "ab/".into(), is_prefix: true, ..Default::default() };
        let token = encode(&last, own);
        assert_eq!(decode(&token, own), Ok(Some(last)));
        for other in [query("", Order::Ascending), query("a", Order::Descending)] {
            assert!(decode(&token, other).is_err());
        }
        for position in 1..token.len() {
            assert!(decode(&token.slice(..position), own).is_err(), "{position}");
        }
        for bit in 0..8 * token.len() {
            let mut flipped = token.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&flipped.into(), own).is_err(), "{bit}");
        }
    }
}
