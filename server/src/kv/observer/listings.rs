//! Recognises the calls of short listings without a tag, and groups them by prefix. Pure.
//!
//! Such a listing seeks in every micro-slice for few keys, which a tag would avoid. A scan of many keys makes the same
//! calls, but its time goes into the keys that it returns.

use annulus_proto::v1;

use crate::operation::scan_slices::SliceScan;

/// A call that returns this many entries per micro-slice is worth its seeks.
const MANY_ENTRIES_PER_SLICE: u64 = 16;
const MAX_GROUP_BYTES: usize = 64;

/// Whether a call belongs to a short listing without a tag.
pub(super) fn is_costly(scan: &SliceScan, reply: &v1::ScanSlicesReply) -> bool {
    let many = MANY_ENTRIES_PER_SLICE * u64::from(scan.slices);
    let entries = reply.entries.len() as u64;
    if scan.count_only || entries >= many || scan.range.token().is_some() {
        return false;
    }
    // A long scan also gets few entries from a reply that is full, and from the last call for some slices. That call
    // starts exactly at the entry that the previous reply had no room for.
    let is_full = !reply.next_key.is_empty() && entries < scan.limit;
    let is_continued = scan.limit >= many
        && reply.entries.first().is_some_and(|first| {
            scan.range.clone().starting_at(&first.key, first.is_prefix, scan.reverse) == scan.range
        });
    !is_full && !is_continued
}

/// The start of a prefix, up to and including its first separator, so that `user:1:` and `user:2:` count together.
pub(super) fn group_of(prefix: &[u8]) -> &[u8] {
    let start = &prefix[..prefix.len().min(MAX_GROUP_BYTES)];
    let separator = start.iter().position(|byte| matches!(byte, b'/' | b':'));
    separator.map_or(start, |position| &start[..=position])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_ends_at_the_first_separator_or_after_64_bytes() {
        let long = format!("{}/", "x".repeat(64));
        for (prefix, group) in [
            ("user:1:", "user:"),
            ("services/web:80/", "services/"),
            ("plain", "plain"),
            ("", ""),
            (&long, &long[..64]),
        ] {
            assert_eq!(group_of(prefix.as_bytes()), group.as_bytes(), "{prefix}");
        }
    }
}
