//! The pages of `SCAN`.
//!
//! A cursor must be a small integer that any gateway understands. It is a *position*: a micro-slice, followed by 32
//! bits of a hash of the key. A call returns all keys from its cursor up to the next one.
//!
//! Nodes do not store keys in that order, so a page takes a read of its whole slice, which holds all keys of a `{tag}`.
//! The gateway keeps the rest of that *listing* for the next page. Losing it only costs another read.
//!
//! A listing must not serve an iteration that began after it was read. The cursor under which it is kept is therefore
//! chosen at random among the millions of positions at which the page can end, and is good for one call.

use std::collections::{BTreeSet, VecDeque};

use annulus_types::limits::TXN_KEYS;
use annulus_types::token::{MICRO_SLICES, token_of};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use super::Search;
use crate::gateway::Gateway;
use crate::limits::{KEPT_LISTING_BYTES, LISTING_BYTES};
use crate::reply::{Outcome, Reply, failure};

/// A `SCAN` that finds few matches returns once it has read this many keys.
const MAX_SCANNED_KEYS: usize = 10_000;
const MAX_KEPT_LISTINGS: usize = 256;
/// An estimate of the memory that a listed key takes besides its name.
const ENTRY_BYTES: usize = 64;

/// The database, pattern and cursor of a call.
type Query = (u8, Vec<u8>, u64);

/// All matches from a cursor up to the position `end`.
#[derive(Debug)]
struct Listing {
    names: BTreeSet<(u64, Bytes)>,
    end: u64,
    bytes: usize,
}

/// The listings of unfinished iterations, oldest first.
#[derive(Debug, Default)]
pub struct Listings(Mutex<VecDeque<(Query, Listing)>>);

impl Listings {
    fn take(&self, query: &Query) -> Option<Listing> {
        let mut kept = self.0.lock();
        let index = kept.iter().position(|(other, _)| other == query)?;
        kept.remove(index).map(|(_, listing)| listing)
    }

    fn keep(&self, query: Query, listing: Listing) {
        let mut kept = self.0.lock();
        kept.push_back((query, listing));
        while kept.len() > MAX_KEPT_LISTINGS
            || kept.iter().map(|(_, listing)| listing.bytes).sum::<usize>() > KEPT_LISTING_BYTES
        {
            kept.pop_front();
        }
    }
}

/// Returns the next cursor, and few enough keys for one transaction.
pub(super) async fn page(
    gateway: &Gateway,
    search: &Search<'_>,
    cursor: u64,
    count: usize,
) -> Outcome<(u64, Vec<Reply>)> {
    let listings = &gateway.memory.listings;
    let mut listing = match listings.take(&(search.db, search.pattern.to_vec(), cursor)) {
        Some(listing) => {
            // A node must still check that this caller may read the range.
            let slice = (cursor >> 32) as u32;
            let mut probe = search.candidates.clone().slices(slice..slice + 1).limit(1).stream();
            probe.try_next().await.map_err(failure)?;
            listing
        }
        None => Listing::read(search, cursor, count).await?,
    };
    let (next, names) = listing.split_page(gateway.env.random.u64());
    if next < listing.end {
        listings.keep((search.db, search.pattern.to_vec(), next), listing);
    }
    Ok((if next >> 32 < u64::from(MICRO_SLICES) { next } else { 0 }, names))
}

fn position(stored_key: &[u8]) -> u64 {
    let slice = u64::from(token_of(stored_key).micro_slice());
    digest(&SHA256, stored_key).as_ref()[..4]
        .iter()
        .fold(slice, |all, byte| all << 8 | u64::from(*byte))
}

impl Listing {
    /// Reads ever more slices, until they have `count` matches.
    async fn read(search: &Search<'_>, cursor: u64, count: usize) -> Outcome<Self> {
        let mut listing = Self { names: BTreeSet::new(), end: u64::MAX, bytes: 0 };
        let (mut slice, mut step, mut scanned) = ((cursor >> 32) as u32, 1, 0);
        while slice < MICRO_SLICES
            && listing.names.len() < count.min(TXN_KEYS)
            && scanned < MAX_SCANNED_KEYS
        {
            let mut entries = search.candidates.clone().slices(slice..slice + step).stream();
            while let Some(entry) = entries.try_next().await.map_err(failure)? {
                scanned += 1;
                let Some(name) = search.name_if_match(&entry.key).await else { continue };
                let at = position(&entry.key);
                if (cursor..listing.end).contains(&at) {
                    listing.insert(at, name);
                }
            }
            (slice, step) = (slice + step, step * 2);
        }
        listing.end = listing.end.min(u64::from(slice) << 32);
        Ok(listing)
    }

    /// Adds a name, and lowers `end` if the listing is full.
    fn insert(&mut self, at: u64, name: Bytes) {
        self.bytes += ENTRY_BYTES + name.len();
        self.names.insert((at, name));
        while self.bytes > LISTING_BYTES {
            let Some((last, name)) = self.names.pop_last() else { break };
            self.bytes -= ENTRY_BYTES + name.len();
            self.end = last;
        }
    }

    /// Removes the first page. Returns the position at which it ends, and its names.
    fn split_page(&mut self, random: u64) -> (u64, Vec<Reply>) {
        let position_of = |index| self.names.iter().nth(index).map(|(at, _)| *at);
        let next = match (position_of(TXN_KEYS / 2), position_of(TXN_KEYS)) {
            (Some(low), Some(high)) => low + random % (high - low + 1),
            _ => self.end,
        };
        let rest = self.names.split_off(&(next, Bytes::new()));
        let page = std::mem::replace(&mut self.names, rest);
        self.bytes -= page.iter().map(|(_, name)| ENTRY_BYTES + name.len()).sum::<usize>();
        (next, page.into_iter().map(|(_, name)| Reply::Bulk(name)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_listing_pages_through_exactly_the_positions_before_its_end() {
        let mut listing = Listing { names: BTreeSet::new(), end: u64::MAX, bytes: 0 };
        let name = Bytes::from(vec![0; 1_024 - ENTRY_BYTES]);
        (0..10_000).rev().for_each(|index| listing.insert(index * 10, name.clone()));
        assert_eq!((listing.end, listing.bytes), (81_920, LISTING_BYTES));

        let (mut cursor, mut total) = (0, 0);
        while cursor < listing.end {
            let (next, names) = listing.split_page(cursor + 4_321);
            total += names.len() as u64;
            assert!(names.len() <= TXN_KEYS && next > cursor);
            assert_eq!(total, next.div_ceil(10));
            cursor = next;
        }
        assert_eq!((total, listing.bytes), (8_192, 0));
    }
}
