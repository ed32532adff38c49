//! The scans of one run. A scan is answered from the buffer, after the missing part of its range has been fetched.
//!
//! # Invariants
//!
//! - Every stored key of a *known* range is among the reads, even if a buffered write hides it. Any other key of that
//!   range is absent for the rest of the run, and one guard per range checks that.
//! - A fetch that contradicts an earlier read fails the run with a conflict.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::limits::{TXN_GET_BYTES, TXN_KEYS, TXN_RANGES};
use annulus_types::{KeyRange, Revision};
use bytes::Bytes;

use super::{Buffer, TxnValue, check_size};
use crate::calls::{TxnError, check_range};
use crate::error::Error;

/// A scan of the closure, or one request for it.
#[derive(Clone, Debug)]
pub(in crate::transact) struct RangeQuery {
    pub(in crate::transact) range: KeyRange,
    pub(in crate::transact) limit: u64,
    pub(in crate::transact) reverse: bool,
}

/// The reply to a [`RangeQuery`], which shows its keys at one instant.
pub(in crate::transact) struct RangePage {
    pub(in crate::transact) entries: Vec<(Bytes, TxnValue)>,
    /// The part of the range that the node has not read.
    pub(in crate::transact) remaining: Option<KeyRange>,
}

pub(in crate::transact) enum ScanStep {
    Done(Vec<(Bytes, TxnValue)>),
    Fetch(RangeQuery),
}

impl Buffer {
    /// Answers a scan, or says what to fetch first.
    pub(in crate::transact) fn scan(&mut self, query: &RangeQuery) -> Result<ScanStep, TxnError> {
        self.check()?;
        let RangeQuery { range, limit, reverse } = query;
        if let Err(error) = check_query(query) {
            self.failure = Some(error.clone().into());
            return Err(error.into());
        }
        let rest = self.skip_known(range.clone(), *reverse);
        let keys = self.reads.keys().chain(self.positions.keys());
        let mut keys: BTreeSet<Bytes> =
            keys.filter(|key| range.contains(key) && !rest.contains(key)).cloned().collect();
        let mut entries = Vec::new();
        while (entries.len() as u64) < *limit
            && let Some(key) = if *reverse { keys.pop_last() } else { keys.pop_first() }
        {
            // This cannot need a fetch, because the key is in a known range.
            self.try_load(&key);
            let value = self.value(&key)?;
            if value.value.is_some() {
                entries.push((key, value));
            }
        }
        let missing = limit - entries.len() as u64;
        if missing == 0 || rest.is_empty() {
            return Ok(ScanStep::Done(entries));
        }
        let limit = missing.min(TXN_KEYS as u64);
        Ok(ScanStep::Fetch(RangeQuery { range: rest, limit, reverse: *reverse }))
    }

    /// Records the result of a [`ScanStep::Fetch`].
    pub(in crate::transact) fn scanned(
        &mut self,
        query: RangeQuery,
        result: Result<RangePage, Error>,
    ) {
        if self.check().is_ok() {
            self.failure =
                result.map_err(TxnError::from).and_then(|page| self.add_page(query, page)).err();
        }
    }

    pub(super) fn is_in_known_range(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    /// The part of `rest` from the first position, in the order of the scan, that is not in a known range.
    fn skip_known(&self, mut rest: KeyRange, reverse: bool) -> KeyRange {
        let covers_front = |known: &KeyRange, rest: &KeyRange| {
            if reverse {
                *known.start() < end(rest) && end(rest) <= end(known)
            } else {
                known.contains(rest.start())
            }
        };
        while !rest.is_empty()
            && let Some(known) = self.ranges.iter().find(|known| covers_front(known, &rest))
        {
            rest = if reverse { rest.to(known.start().clone()) } else { rest.from(end(known)) };
        }
        rest
    }

    fn add_page(&mut self, query: RangeQuery, page: RangePage) -> Result<(), TxnError> {
        let RangeQuery { range, limit, reverse } = query;
        let last = page.entries.last().filter(|_| page.entries.len() as u64 >= limit);
        let rest = last.map(|(key, _)| range.clone().after(key, false, reverse));
        let range = match rest.or(page.remaining) {
            Some(rest) if reverse => range.from(end(&rest)),
            Some(rest) => range.to(rest.start().clone()),
            None => range,
        };
        let stored: BTreeMap<Bytes, TxnValue> = page.entries.into_iter().collect();
        self.check_agreement(&range, &stored)?;
        self.fetches += 1;
        for (key, value) in stored {
            if !self.reads.contains_key(&key) {
                self.add_read(key, value)?;
            }
        }
        Ok(self.add_range(range)?)
    }

    fn check_agreement(
        &self,
        range: &KeyRange,
        stored: &BTreeMap<Bytes, TxnValue>,
    ) -> Result<(), TxnError> {
        let conflict =
            |key: &Bytes, index, version| TxnError::Guard { key: key.clone(), index, version };
        for (index, (key, seen)) in self.reads().enumerate() {
            let version = stored.get(key).map_or(Revision(0), |it| it.version);
            if range.contains(key) && version != seen {
                return Err(conflict(key, index, version));
            }
        }
        for (index, known) in self.ranges.iter().enumerate() {
            if stored.keys().any(|key| known.contains(key) && !self.reads.contains_key(key)) {
                return Err(conflict(known.key_prefix(), self.reads.len() + index, Revision(0)));
            }
        }
        Ok(())
    }

    /// Ranges with one prefix that touch become one. Others stay apart, because access is granted by prefix.
    fn add_range(&mut self, mut range: KeyRange) -> Result<(), Error> {
        let mut ranges = self.ranges.clone();
        ranges.retain(|known| {
            let touches = known.key_prefix() == range.key_prefix()
                && *known.start() <= end(&range)
                && *range.start() <= end(known);
            if touches {
                range = KeyRange::prefix(known.key_prefix().clone())
                    .from(known.start().min(range.start()).clone())
                    .to(end(known).max(end(&range)));
            }
            !touches
        });
        ranges.push(range);
        if ranges.len() > TXN_RANGES {
            let message = format!(
                "a transaction may scan at most {TXN_RANGES} separate ranges; scan fewer and wider ones"
            );
            return Err(Error::bad_request("ranges", message));
        }
        check_size("reads", self.reads.len() + ranges.len(), self.read_bytes, TXN_GET_BYTES)?;
        // The guards of a failed run are still checked, so they must stay within the limits.
        self.ranges = ranges;
        Ok(())
    }
}

fn check_query(query: &RangeQuery) -> Result<(), Error> {
    if query.limit == 0 {
        return Err(Error::bad_request("limit", "must be at least 1"));
    }
    Ok(check_range(&query.range)?)
}

/// A range within a `{tag}` always has an upper bound.
fn end(range: &KeyRange) -> Bytes {
    range.end().cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::txn_item;

    type Store = BTreeMap<Bytes, i64>;

    fn key(number: u32) -> Bytes {
        format!("{{t}}{number:02}").into()
    }

    fn query(from: u32, to: u32) -> RangeQuery {
        let range = KeyRange::prefix("{t}").from(key(from)).to(key(to));
        RangeQuery { range, limit: u64::MAX, reverse: false }
    }

    fn stored(number: i64) -> TxnValue {
        let (value, version) = (Some(number.to_string().into()), Revision(number as u64));
        TxnValue { value, version, expires_in: None }
    }

    fn list(store: &Store, query: &RangeQuery) -> Vec<(Bytes, TxnValue)> {
        let inside = store.iter().filter(|(key, _)| query.range.contains(key));
        let mut entries: Vec<_> = inside.map(|(key, it)| (key.clone(), stored(*it))).collect();
        if query.reverse {
            entries.reverse();
        }
        entries.truncate(query.limit as usize);
        entries
    }

    /// Scans at a node that replies with at most two entries.
    fn scan(
        buffer: &mut Buffer,
        store: &Store,
        query: &RangeQuery,
    ) -> Result<Vec<(Bytes, TxnValue)>, TxnError> {
        loop {
            let fetch = match buffer.scan(query)? {
                ScanStep::Done(entries) => return Ok(entries),
                ScanStep::Fetch(fetch) => fetch,
            };
            let mut entries = list(store, &fetch);
            let next = entries.get(2).map(|(key, _)| key);
            let remaining =
                next.map(|key| fetch.range.clone().starting_at(key, false, fetch.reverse));
            entries.truncate(2);
            buffer.scanned(fetch, Ok(RangePage { entries, remaining }));
        }
    }

    fn guards_hold(buffer: &Buffer, store: &Store) -> bool {
        let version = |key: &Bytes| store.get(key).map_or(0, |it| *it as u64);
        let is_phantom =
            |key: &Bytes| buffer.is_in_known_range(key) && !buffer.reads.contains_key(key);
        buffer.reads().all(|(key, seen)| seen.0 == version(key)) && !store.keys().any(is_phantom)
    }

    /// Runs random steps while another client changes `store`. If the guards hold at the end, every scan must have
    /// shown the final store with the run's earlier writes.
    #[test]
    fn scans_match_a_serial_run_whenever_the_guards_hold() {
        let mut commits = 0;
        for seed in 0..2_000_u32 {
            let mut draws = 0;
            let mut below = |bound: u32| {
                draws += 1;
                annulus_types::token_of(format!("{seed}/{draws}").as_bytes()).0 % bound
            };
            let mut store: Store = (0..6).map(|_| (key(below(12)), 1)).collect();
            let (mut buffer, mut writes, mut scans) = (Buffer::default(), Vec::new(), Vec::new());
            for step in 2..12 {
                let target = key(below(12));
                match below(9) {
                    kind @ 0..=2 => {
                        buffer.write(match kind {
                            0 => txn_item::put(target.clone(), "50".into(), None),
                            1 => txn_item::incr(target.clone(), 100, None, None),
                            _ => txn_item::delete(target.clone()),
                        });
                        writes.push((kind, target));
                    }
                    3 => {
                        let value = store.get(&target).map(|it| stored(*it)).unwrap_or_default();
                        buffer.fetched(target, Ok(value));
                    }
                    4 if seed % 3 == 1 => _ = store.insert(target, step),
                    4 if seed % 3 == 2 => _ = store.remove(&target),
                    _ => {
                        let limit = [1, 3, u64::MAX][below(3) as usize];
                        let query = RangeQuery {
                            limit,
                            reverse: below(2) == 0,
                            ..query(below(8), below(14))
                        };
                        let seen = scan(&mut buffer, &store, &query);
                        scans.push((query, writes.len(), seen));
                    }
                }
            }
            if buffer.check().is_err() || !guards_hold(&buffer, &store) {
                assert_ne!(seed % 3, 0, "nobody else writes in run {seed}");
                continue;
            }
            commits += 1;
            for (query, written, seen) in scans {
                let mut model = store.clone();
                for (kind, target) in writes[..written].iter().cloned() {
                    match kind {
                        0 => _ = model.insert(target, 50),
                        1 => *model.entry(target).or_default() += 100,
                        _ => _ = model.remove(&target),
                    }
                }
                let values = |entries: Vec<(Bytes, TxnValue)>| -> Vec<_> {
                    entries.into_iter().map(|(key, it)| (key, it.value)).collect()
                };
                assert_eq!(values(seen.unwrap()), values(list(&model, &query)), "run {seed}");
            }
        }
        assert!(commits > 1_000, "{commits}");
    }

    #[test]
    fn limit_ends_the_guard_at_the_last_key_fetched() {
        let store: Store = [2, 4, 6].map(|number| (key(number), 1)).into();
        for (reverse, free, guarded) in [(false, 3, 1), (true, 5, 7)] {
            let mut buffer = Buffer::default();
            scan(&mut buffer, &store, &RangeQuery { limit: 1, reverse, ..query(0, 9) }).unwrap();
            assert!(
                !buffer.is_in_known_range(&key(free)) && buffer.is_in_known_range(&key(guarded))
            );
            assert!(buffer.is_consistent());
        }
    }

    #[test]
    fn only_separate_ranges_count_against_the_limit() {
        for (width, is_allowed) in [(2, true), (1, false)] {
            let mut buffer = Buffer::default();
            let fits = (0..=TXN_RANGES as u32)
                .all(|it| scan(&mut buffer, &Store::new(), &query(2 * it, 2 * it + width)).is_ok());
            assert_eq!(fits, is_allowed);
            assert!(buffer.ranges.len() <= TXN_RANGES);
        }
    }
}
