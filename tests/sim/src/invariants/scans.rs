//! A scan returns every key that existed throughout exactly once, in order, and no key that cannot have existed.
//!
//! A scan is not a snapshot, so each key is checked separately. Its *possible states* are the result of its last write
//! that was acknowledged before the scan, of every later write, and of every write with an unknown outcome. A key must
//! appear if it exists in all of them, and its entry must match one of them. A common prefix must appear if one of its
//! keys must, and may appear if one of its keys may.
//!
//! A weaker read mode only moves the start of the scan into the past.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use annulus_types::Revision;
use bytes::Bytes;

use super::Violation;

const RULE: &str = "scans are complete and ordered";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
    Unordered,
}

/// The parameters that determine a scan's result. The checker does not use the product's `KeyRange`.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) prefix: Bytes,
    pub(crate) from: Bytes,
    pub(crate) to: Option<Bytes>,
    pub(crate) order: Order,
    pub(crate) delimiter: Option<u8>,
    pub(crate) keys_only: bool,
}

/// An entry that a scan returned.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) version: Revision,
    pub(crate) is_prefix: bool,
}

#[derive(Clone, Debug)]
struct Write {
    /// `None` for a delete.
    value: Option<Bytes>,
    /// The time of the acknowledgement and the key's new version. `None` while the outcome is unknown.
    acknowledged: Option<(u64, Revision)>,
}

/// The writes that may have been applied, by key. A key has at most one write in flight.
#[derive(Default)]
pub(crate) struct Writes(BTreeMap<Bytes, Vec<Write>>);

impl Writes {
    /// Records a write before it is sent. `None` is a delete.
    pub(crate) fn sent(&mut self, key: &Bytes, value: Option<Bytes>) {
        self.0.entry(key.clone()).or_default().push(Write { value, acknowledged: None });
    }

    /// Records that the key's latest write succeeded.
    pub(crate) fn acknowledged(&mut self, key: &Bytes, at_us: u64, version: Revision) {
        if let Some(write) = self.0.get_mut(key).and_then(|writes| writes.last_mut()) {
            write.acknowledged = Some((at_us, version));
        }
    }

    /// Forgets the key's latest write, which was not applied.
    pub(crate) fn rejected(&mut self, key: &Bytes) {
        self.0.get_mut(key).and_then(Vec::pop);
    }

    /// Checks a scan that has just completed. It had to see every write that was acknowledged before `since_us`.
    pub(crate) fn check(
        &self,
        query: &Query,
        since_us: u64,
        entries: &[Entry],
    ) -> Option<Violation> {
        let violation = |key: &Bytes, problem| {
            Some(Violation::new(RULE, format!("{} {problem} in {query}", key.escape_ascii())))
        };
        let mut required = BTreeSet::new();
        let mut possible: BTreeMap<(Bytes, bool), Vec<&Write>> = BTreeMap::new();
        for (key, writes) in self.0.iter().filter(|(key, _)| query.contains(key)) {
            let (always_exists, puts) = possible_states(writes, since_us);
            required.extend(always_exists.then(|| query.fold(key).0));
            possible.entry(query.fold(key)).or_default().extend(puts);
        }
        let mut returned = BTreeSet::new();
        for entry in entries {
            let Entry { key, is_prefix, .. } = entry;
            let puts = possible.get(&(key.clone(), *is_prefix)).map_or(&[][..], Vec::as_slice);
            let is_in_order = match query.order {
                Order::Ascending => returned.last() < Some(&key),
                Order::Descending => returned.first().is_none_or(|last| key < *last),
                Order::Unordered => true,
            };
            if !returned.insert(key) {
                return violation(key, "appears twice");
            } else if !is_in_order {
                return violation(key, "is out of order");
            } else if puts.is_empty() {
                return violation(key, "should not appear");
            } else if !is_prefix && !puts.iter().any(|put| put.produced(entry, query.keys_only)) {
                return violation(key, "has a wrong value or version");
            }
        }
        violation(required.iter().find(|key| !returned.contains(key))?, "is missing")
    }
}

/// Returns whether a key has certainly existed since `since_us`, and the puts that may have been visible meanwhile.
fn possible_states(writes: &[Write], since_us: u64) -> (bool, Vec<&Write>) {
    let is_earlier = |write: &Write| write.acknowledged.is_some_and(|(at_us, _)| at_us < since_us);
    let base = writes.iter().rposition(is_earlier);
    let (old, current) = writes.split_at(base.unwrap_or(0));
    // A write with an unknown outcome may be applied after later ones.
    let visible = old.iter().filter(|write| write.acknowledged.is_none()).chain(current);
    let (puts, deletes): (Vec<_>, Vec<_>) = visible.partition(|write| write.value.is_some());
    (base.is_some() && deletes.is_empty(), puts)
}

impl Write {
    fn produced(&self, entry: &Entry, keys_only: bool) -> bool {
        let value = if keys_only { Some(&[][..]) } else { self.value.as_deref() };
        value == Some(&entry.value[..])
            && self.acknowledged.is_none_or(|(_, version)| version == entry.version)
    }
}

impl Query {
    fn contains(&self, key: &Bytes) -> bool {
        key.starts_with(&self.prefix)
            && *key >= self.from
            && self.to.as_ref().is_none_or(|to| key < to)
    }

    /// Returns the entry that stands for `key`, and whether it is a common prefix.
    fn fold(&self, key: &Bytes) -> (Bytes, bool) {
        match (self.prefix.len()..key.len()).find(|at| Some(key[*at]) == self.delimiter) {
            Some(at) => (key.slice(..=at), true),
            None => (key.clone(), false),
        }
    }
}

impl fmt::Display for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} scan of {}", self.order, self.prefix.escape_ascii())?;
        if !self.from.is_empty() {
            write!(f, " from {}", self.from.escape_ascii())?;
        }
        if let Some(to) = &self.to {
            write!(f, " to {}", to.escape_ascii())?;
        }
        if let Some(delimiter) = self.delimiter {
            write!(f, ", delimiter {}", delimiter.escape_ascii())?;
        }
        f.write_str(if self.keys_only { ", keys only" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every key is written at 1 µs. At 5 µs, `c` is deleted. The delete of `d/2` has an unknown outcome.
    fn writes() -> Writes {
        let mut writes = Writes::default();
        for key in ["a", "b", "c", "d/1", "d/2", "z"].map(Bytes::from) {
            writes.sent(&key, Some("v".into()));
            writes.acknowledged(&key, 1, Revision(1));
        }
        writes.sent(&"c".into(), None);
        writes.acknowledged(&"c".into(), 5, Revision(0));
        writes.sent(&"d/2".into(), None);
        writes.sent(&"e".into(), Some("v".into()));
        writes.rejected(&"e".into());
        writes
    }

    fn query(order: Order, delimiter: Option<u8>) -> Query {
        let (prefix, from, to) = (Bytes::new(), Bytes::new(), Some("z".into()));
        Query { prefix, from, to, order, delimiter, keys_only: false }
    }

    fn entries(keys: &'static str) -> Vec<Entry> {
        let entry = |key: &'static str| {
            let is_prefix = key.ends_with('/');
            Entry { key: key.into(), value: "v".into(), version: Revision(1), is_prefix }
        };
        keys.split(' ').map(entry).collect()
    }

    fn problem(query: &Query, since_us: u64, entries: &[Entry]) -> String {
        let detail = writes().check(query, since_us, entries).map(|violation| violation.detail);
        detail.unwrap_or_default().split(" in ").next().unwrap().to_owned()
    }

    #[test]
    fn scan_must_return_exactly_the_keys_that_may_exist() {
        use Order::{Ascending, Descending, Unordered};
        for (order, delimiter, since_us, keys, expected) in [
            (Ascending, None, 9, "a b d/1", ""),
            (Ascending, None, 9, "a b d/1 d/2", ""),
            (Ascending, None, 3, "a b c d/1", ""),
            (Ascending, None, 3, "a b d/1", ""),
            (Ascending, None, 0, "b", ""),
            (Descending, None, 9, "d/1 b a", ""),
            (Unordered, None, 9, "b d/1 a", ""),
            (Ascending, Some(b'/'), 9, "a b d/", ""),
            (Ascending, None, 9, "a d/1", "b is missing"),
            (Ascending, Some(b'/'), 9, "a b", "d/ is missing"),
            (Unordered, None, 9, "a b d/1 a", "a appears twice"),
            (Ascending, None, 9, "b a d/1", "a is out of order"),
            (Descending, None, 9, "d/1 a b", "b is out of order"),
            (Ascending, None, 9, "a b c d/1", "c should not appear"),
            (Ascending, None, 0, "a b d/1 e", "e should not appear"),
            (Ascending, None, 9, "a b d/1 z", "z should not appear"),
            (Ascending, Some(b'/'), 9, "a b d/1", "d/1 should not appear"),
        ] {
            let found = problem(&query(order, delimiter), since_us, &entries(keys));
            assert_eq!(found, expected, "{order:?} since {since_us}: {keys}");
        }
    }

    #[test]
    fn entry_must_have_the_value_and_version_of_a_possible_write() {
        let (query, valid) = (query(Order::Ascending, None), entries("a").remove(0));
        let keys_only = Query { keys_only: true, ..query.clone() };
        for (query, entry) in [
            (&query, Entry { value: "other".into(), ..valid.clone() }),
            (&query, Entry { version: Revision(2), ..valid.clone() }),
            (&keys_only, valid),
        ] {
            assert_eq!(problem(query, 9, &[entry]), "a has a wrong value or version");
        }
    }
}
