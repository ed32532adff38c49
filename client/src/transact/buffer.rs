//! The reads and writes of one run. Pure: it uses neither the clock nor the network.
//!
//! A commit may change each key only once, so the writes of a key are combined. An increment of an unknown value cannot
//! be computed: later writes queue behind it until the key has been read, so that every bound is checked in order.
//!
//! The first failure is final, and nothing is buffered after it.

mod ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_proto::v1::{TxnItem, TxnKind};
use annulus_types::counter::{parse_number, sum_within};
use annulus_types::limits::{TXN_BYTES, TXN_GET_BYTES, TXN_KEYS};
use annulus_types::{KeyRange, Revision};
use bytes::Bytes;

pub(super) use self::ranges::{RangePage, RangeQuery, ScanStep};
use crate::calls::{Found, Txn, TxnError, txn_item};
use crate::error::Error;

/// A key as a [`Transaction`](crate::Transaction) sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnValue {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The key's version, or 0 if the key does not exist or this run has written it.
    pub version: Revision,
    /// The remaining TTL when the key was read or written, or `None` if it does not expire.
    pub expires_in: Option<Duration>,
}

impl TxnValue {
    pub(super) fn of(found: Found) -> Self {
        Self { value: found.value, version: found.version, expires_in: found.expires_in }
    }
}

pub(super) type Snapshot = BTreeMap<Bytes, TxnValue>;

#[derive(Debug, Default)]
pub(super) struct Buffer {
    snapshot: Snapshot,
    has_used_snapshot: bool,
    /// The number of replies that the reads came from. Each shows one instant.
    fetches: usize,
    reads: BTreeMap<Bytes, TxnValue>,
    /// The known ranges, whose stored keys are all in `reads`.
    ranges: Vec<KeyRange>,
    read_bytes: usize,
    /// The writes of each key: one put or delete, or an increment of an unknown value and the writes behind it. Keys
    /// are in the order of their first write, which selects the coordinator.
    writes: Vec<Vec<TxnItem>>,
    /// The position of each key in `writes`.
    positions: BTreeMap<Bytes, usize>,
    write_count: usize,
    write_bytes: usize,
    failure: Option<TxnError>,
    has_ended: bool,
}

impl Buffer {
    pub(super) fn new(snapshot: Snapshot) -> Self {
        Self { snapshot, ..Self::default() }
    }

    /// Fails if the run has failed or ended.
    pub(super) fn check(&self) -> Result<(), TxnError> {
        if self.has_ended {
            let message = "this run has ended; use the transaction only inside its closure";
            return Err(Error::bad_request("transaction", message).into());
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Takes the contents, and rejects any further use.
    pub(super) fn end(&mut self) -> Self {
        std::mem::replace(self, Self { has_ended: true, ..Self::default() })
    }

    /// Prepares [`Self::value`] for `key`. Returns false if the key must be fetched first.
    pub(super) fn try_load(&mut self, key: &Bytes) -> bool {
        let replaces_all = |item: &TxnItem| item.kind() != TxnKind::Incr && !item.keep_ttl;
        if self.check().is_err()
            || self.reads.contains_key(key)
            || self.first_write(key).is_some_and(replaces_all)
        {
            return true;
        }
        let value = if self.is_in_known_range(key) {
            TxnValue::default()
        } else {
            let Some(value) = self.snapshot.remove(key) else { return false };
            self.has_used_snapshot = true;
            value
        };
        self.failure = self.add_read(key.clone(), value).err();
        true
    }

    /// Records the result of a get. Of concurrent gets and scans of one key, the first counts.
    pub(super) fn fetched(&mut self, key: Bytes, result: Result<TxnValue, Error>) {
        if self.check().is_ok() && !self.reads.contains_key(&key) {
            let is_absent = self.is_in_known_range(&key);
            let result = result.map(|value| if is_absent { TxnValue::default() } else { value });
            self.fetches += usize::from(result.is_ok());
            self.failure =
                result.map_err(TxnError::from).and_then(|value| self.add_read(key, value)).err();
        }
    }

    /// The value of a loaded key after the writes so far.
    pub(super) fn value(&self, key: &Bytes) -> Result<TxnValue, TxnError> {
        self.check()?;
        let read = self.reads.get(key).cloned().unwrap_or_default();
        let Some(item) = self.first_write(key) else { return Ok(read) };
        Ok(TxnValue {
            value: (item.kind() == TxnKind::Put).then(|| item.value.clone()),
            version: Revision(0),
            expires_in: if item.keep_ttl {
                read.expires_in
            } else {
                item.ttl_ms.map(Duration::from_millis)
            },
        })
    }

    pub(super) fn write(&mut self, item: TxnItem) {
        if !self.has_ended && self.failure.is_none() {
            self.failure = self.add_write(item).err();
        }
    }

    /// The keys that must be read before their writes can be combined.
    pub(super) fn uncombined(&self) -> BTreeSet<Bytes> {
        self.writes.iter().filter_map(|items| Some(items.get(1)?.key.clone())).collect()
    }

    /// The keys that were both read and written, and the prefixes of the ranges that were.
    pub(super) fn updated(&self) -> BTreeSet<Bytes> {
        let keys = self.reads.keys().filter(|key| self.positions.contains_key(*key));
        let ranges =
            self.ranges.iter().filter(|it| self.positions.keys().any(|key| it.contains(key)));
        keys.chain(ranges.map(KeyRange::key_prefix)).cloned().collect()
    }

    pub(super) fn has_ranges(&self) -> bool {
        !self.ranges.is_empty()
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Whether all reads are known to come from one instant.
    pub(super) fn is_consistent(&self) -> bool {
        self.fetches + usize::from(self.has_used_snapshot) <= 1
    }

    pub(super) fn reads(&self) -> impl Iterator<Item = (&Bytes, Revision)> {
        self.reads.iter().map(|(key, read)| (key, read.version))
    }

    /// Adds the writes to `txn`, with a guard for each read.
    pub(super) fn add_to(self, txn: Txn) -> Txn {
        let txn = self.add_guards_to(txn);
        self.writes.into_iter().flatten().fold(txn, Txn::item)
    }

    pub(super) fn add_guards_to(&self, txn: Txn) -> Txn {
        let txn =
            self.reads().fold(txn, |txn, (key, version)| txn.expect_version(key.clone(), version));
        self.ranges.iter().cloned().fold(txn, Txn::expect_no_other_keys)
    }

    fn first_write(&self, key: &Bytes) -> Option<&TxnItem> {
        self.writes[*self.positions.get(key)?].first()
    }

    fn add_read(&mut self, key: Bytes, read: TxnValue) -> Result<(), TxnError> {
        self.read_bytes += read.value.as_ref().map_or(0, Bytes::len);
        let guards = self.reads.len() + self.ranges.len() + 1;
        check_size("reads", guards, self.read_bytes, TXN_GET_BYTES)?;
        let position = self.positions.get(&key).copied();
        self.reads.insert(key, read);
        let queued = position.map(|index| self.take_writes(index)).unwrap_or_default();
        queued.into_iter().try_for_each(|item| self.add_write(item))
    }

    fn add_write(&mut self, mut item: TxnItem) -> Result<(), TxnError> {
        txn_item::check(&item).map_err(Error::from)?;
        let index = *self.positions.entry(item.key.clone()).or_insert_with(|| {
            self.writes.push(Vec::with_capacity(1));
            self.writes.len() - 1
        });
        match self.writes[index].as_mut_slice() {
            [] if !self.reads.contains_key(&item.key) => {}
            [only] if is_plain_incr(only) && is_plain_incr(&item) => {
                if let Some(delta) = only.delta.checked_add(item.delta) {
                    only.delta = delta;
                    return Ok(());
                }
            }
            [first, ..] if first.kind() == TxnKind::Incr => {}
            _ => {
                if item.kind() == TxnKind::Incr {
                    let sum = sum(&item, index, &self.value(&item.key)?)?;
                    item = txn_item::put_keep_ttl(item.key, sum.to_string().into());
                }
                if let Some(earlier) = self.take_writes(index).pop().filter(|_| item.keep_ttl) {
                    (item.ttl_ms, item.keep_ttl) = (earlier.ttl_ms, earlier.keep_ttl);
                }
            }
        }
        self.write_count += 1;
        self.write_bytes += txn_item::size_bytes(&item);
        self.writes[index].push(item);
        Ok(check_size("writes", self.write_count, self.write_bytes, TXN_BYTES)?)
    }

    fn take_writes(&mut self, index: usize) -> Vec<TxnItem> {
        let items = std::mem::take(&mut self.writes[index]);
        self.write_count -= items.len();
        self.write_bytes -= items.iter().map(txn_item::size_bytes).sum::<usize>();
        items
    }
}

fn is_plain_incr(item: &TxnItem) -> bool {
    item.kind() == TxnKind::Incr && item.min.is_none() && item.max.is_none()
}

/// Computes an increment as a node would.
fn sum(incr: &TxnItem, index: usize, before: &TxnValue) -> Result<i64, TxnError> {
    let (key, version) = (incr.key.clone(), before.version);
    let Some(value) = before.value.as_deref().map_or(Some(0), parse_number) else {
        return Err(TxnError::NotANumber { key, index, version });
    };
    let sum = sum_within(value, incr.delta, incr.min, incr.max);
    sum.ok_or(TxnError::OutOfBounds { key, index, version, value })
}

fn check_size(field: &str, count: usize, bytes: usize, max_bytes: usize) -> Result<(), Error> {
    if count <= TXN_KEYS && bytes <= max_bytes {
        return Ok(());
    }
    let other_remedy = if field == "reads" { ", or use a snapshot if it only reads" } else { "" };
    let message = format!(
        "a transaction may have at most {TXN_KEYS} {field} of {max_bytes} bytes in total, but reached {count} of \
         {bytes} bytes; split it into smaller ones{other_remedy}"
    );
    Err(Error::bad_request(field, message))
}
