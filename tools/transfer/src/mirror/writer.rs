//! Collects writes, and commits them to the target in one transaction with the marker.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Fence, Position, Revision};
use annulus_runtime::BootTime;
use annulus_types::limits::{TXN_BYTES, TXN_KEYS, VALUE_BYTES};
use bytes::Bytes;

use super::marker::{self, Marker};
use super::{Failure, Mirror, at_target};

/// A longer position is not saved, so a restart repeats the copy. During a copy, a position holds a key per shard.
const MAX_POSITION_BYTES: usize = VALUE_BYTES - 128 * 1024;
const MAX_BYTES: usize = TXN_BYTES - VALUE_BYTES;
const DEADLINE: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct Write {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    pub expiry: Option<BootTime>,
}

impl Write {
    /// The value and TTL to put at `now`.
    fn at(&self, now: BootTime) -> Option<(Bytes, Option<Duration>)> {
        let ttl = self.expiry.map(|expiry| expiry.since(now));
        let is_live = ttl.is_none_or(|ttl| ttl >= Duration::from_millis(1));
        self.value.clone().filter(|_| is_live).map(|value| (value, ttl))
    }
}

pub struct Writer<'a> {
    mirror: &'a Mirror,
    pub marker: Marker,
    version: Revision,
    /// The last write of each key.
    writes: BTreeMap<Bytes, Write>,
    changes: u64,
    bytes: usize,
}

impl<'a> Writer<'a> {
    /// Stores `marker` in place of `version`, which fences off all earlier writes.
    pub async fn claim(
        mirror: &'a Mirror,
        marker: Marker,
        version: Revision,
    ) -> Result<Self, Failure> {
        let mut writer =
            Self { mirror, marker, version, writes: BTreeMap::new(), changes: 0, bytes: 0 };
        writer.commit(None).await?;
        Ok(writer)
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Adds writes that must take effect together. If they do not fit, it first commits the others with the position
    /// `before` them.
    pub async fn add(&mut self, unit: Vec<Write>, before: &Position) -> Result<(), Failure> {
        let size = |it: &Write| it.key.len() + it.value.as_ref().map_or(0, Bytes::len);
        let bytes: usize = unit.iter().map(size).sum();
        if self.writes.len() + unit.len() >= TXN_KEYS || self.bytes + bytes > MAX_BYTES {
            self.commit(Some(before)).await?;
        }
        self.changes += unit.len() as u64;
        if unit.len() >= TXN_KEYS || bytes > MAX_BYTES {
            return self.write_batch(unit).await;
        }
        self.bytes += bytes;
        self.writes.extend(unit.into_iter().map(|write| (write.key.clone(), write)));
        Ok(())
    }

    /// Only a batch of the source can be too large for a transaction. A restart may repeat it, but nothing before it.
    async fn write_batch(&self, unit: Vec<Write>) -> Result<(), Failure> {
        let Mirror { target, prefix, clock, .. } = self.mirror;
        let batch = target.batch().fence(Fence::new(marker::key(prefix), self.version));
        let batch = unit.into_iter().fold(batch, |batch, write| match write.at(clock.boot()) {
            None => batch.delete(write.key),
            Some((value, None)) => batch.put(write.key, value),
            Some((value, Some(ttl))) => batch.put_with_ttl(write.key, value, ttl),
        });
        batch.deadline(DEADLINE).await.map(drop).map_err(at_target)
    }

    /// Commits the writes, which must be all those before `position`.
    pub async fn commit(&mut self, position: Option<&Position>) -> Result<(), Failure> {
        let Mirror { target, prefix, clock, status, upstream, .. } = self.mirror;
        if let Some(position) = position {
            let text = position.clone().before_partial_revisions().to_string();
            self.marker.position = Some(text).filter(|text| text.len() <= MAX_POSITION_BYTES);
        }
        self.marker.upstream = upstream.borrow().clusters.clone();
        self.marker.is_source_copying |= upstream.borrow().is_copying;
        let is_whole = self.marker.is_whole();
        self.marker.as_of_ms = self.marker.as_of_ms.filter(|_| is_whole);
        let key = marker::key(prefix);
        let txn =
            target.txn().put(key.clone(), self.marker.encode()).expect_version(key, self.version);
        let writes = std::mem::take(&mut self.writes).into_values();
        let txn = writes.fold(txn, |txn, write| match write.at(clock.boot()) {
            None => txn.delete(write.key),
            Some((value, None)) => txn.put(write.key, value),
            Some((value, Some(ttl))) => txn.put_with_ttl(write.key, value, ttl),
        });
        self.version = txn.deadline(DEADLINE).await.map_err(at_target)?.receipt.revision;
        status.send_modify(|status| {
            status.changes += self.changes;
            status.is_copying = Some(!is_whole);
            status.as_of = status.as_of.filter(|_| is_whole);
        });
        (self.changes, self.bytes) = (0, 0);
        Ok(())
    }
}
