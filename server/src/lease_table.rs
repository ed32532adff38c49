//! A shard's leases, and its index of the keys that are attached to a lease.
//!
//! A lease is stored in its home shard, but its keys can be in any shard. The log records only that a lease exists and
//! its *limit*, the shard time at which it ends at the latest. The leader renews leases in memory and ends them through
//! the log. Both tables are rows in the shard's data range (`annulus_engine::key::Table`):
//!
//! ```text
//! table        key                                             value
//! leases       lease                                           version u8 = 1 | ttl ms u64 | limit ms u64 | [owner]
//! leased keys  lease | namespace u32 | micro-slice u16 | key   version u8 = 1
//! lease        token u32 | revision u64
//! owner        16 bytes
//! ```
//!
//! # Invariants
//!
//! - A key has an index row if and only if its value names that lease.
//! - A limit never decreases, and a lease that has ended never returns, unless a recovery loses writes (H8).
//! - Readers see the in-memory tables while an entry is being applied. The entry is committed, so that state is final.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use annulus_engine::key::{self, PREFIX_BYTES, Prefix, TABLE_HEADER, Table};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_runtime::blocking::in_place;
use annulus_types::Owner;
use annulus_types::limits::SHARD_LEASES;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;

use crate::outcome::Undecodable;
pub use crate::stored::LeaseKey;
use crate::stored::{ShardHead, for_each_table_row, may_use, take_owner};

/// How far a grant or an extension puts the limit beyond the lease's TTL.
pub const LIMIT_SLACK_MS: u64 = 60_000;
/// Changes are no longer tracked once this many have not been taken.
const MAX_TRACKED_CHANGES: usize = 65_536;
const ROW_VERSION: u8 = 1;

/// The stored state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    pub ttl_ms: u64,
    /// When the lease ends at the latest, on the shard's replicated clock.
    pub limit_ms: u64,
    /// `None` if the lease was granted without authentication.
    pub owner: Option<Owner>,
}

impl Lease {
    /// A lease that is granted or extended at `now_ms`.
    pub(crate) fn starting(now_ms: u64, ttl_ms: u64, owner: Option<Owner>) -> Self {
        Self {
            ttl_ms,
            limit_ms: now_ms.saturating_add(ttl_ms).saturating_add(LIMIT_SLACK_MS),
            owner,
        }
    }

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(33);
        out.put_u8(ROW_VERSION);
        out.put_u64(self.ttl_ms);
        out.put_u64(self.limit_ms);
        if let Some(owner) = self.owner {
            out.put_slice(&owner.0);
        }
        out.freeze()
    }

    fn decode(mut row: Bytes) -> Result<Self, Undecodable> {
        if !matches!(row.len(), 17 | 33) || row.get_u8() != ROW_VERSION {
            return Err(Undecodable("lease"));
        }
        let (ttl_ms, limit_ms) = (row.get_u64(), row.get_u64());
        let owner = row.has_remaining().then(|| take_owner(&mut row)).transpose()?;
        Ok(Self { ttl_ms, limit_ms, owner })
    }
}

/// The result of [`ShardLeases::take_changes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseChanges {
    /// Whether the lists are complete, so that leases that are missing from them are gone.
    pub is_all: bool,
    /// Leases of this shard with their current state, which is `None` if they have ended.
    pub leases: Vec<(LeaseKey, Option<Lease>)>,
    /// Leases of any shard, and whether keys of this shard are attached to them.
    pub used: Vec<(LeaseKey, bool)>,
}

#[derive(Debug, Default)]
struct Changed {
    leases: BTreeSet<LeaseKey>,
    used: BTreeSet<LeaseKey>,
}

/// The state that the state machine shares with readers.
#[derive(Debug, Default)]
struct Tables {
    leases: BTreeMap<LeaseKey, Lease>,
    /// The number of attached keys, which is never 0.
    used: BTreeMap<LeaseKey, u64>,
    /// `None` while changes are not tracked.
    changed: Option<Changed>,
}

impl Tables {
    fn track(&mut self, note: impl FnOnce(&mut Changed) -> bool) {
        if let Some(changed) = &mut self.changed {
            note(changed);
        }
        self.changed.take_if(|it| it.leases.len() + it.used.len() > MAX_TRACKED_CHANGES);
    }
}

/// The state machine's side of a shard's leases.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    tables: Arc<Mutex<Tables>>,
    by_limit: BTreeSet<(u64, LeaseKey)>,
    has_news: bool,
}

impl LeaseTable {
    /// Reads a shard's leases and counts its leased keys.
    pub(crate) fn load(engine: &dyn Engine, prefix: Prefix) -> Result<Self, EngineError> {
        let mut tables = Tables::default();
        for_each_table_row(engine, prefix, Table::Leases, |mut name, row| {
            let lease = LeaseKey::decode(&mut name)?;
            tables.leases.insert(lease, Lease::decode(row)?);
            Ok(())
        })?;
        for_each_table_row(engine, prefix, Table::LeasedKeys, |mut name, row| {
            let lease = LeaseKey::decode(&mut name)?;
            *tables.used.entry(lease).or_default() += 1;
            (row[..] == [ROW_VERSION]).then_some(()).ok_or(Undecodable("lease index row"))
        })?;
        let by_limit = tables.leases.iter().map(|(id, lease)| (lease.limit_ms, *id)).collect();
        Ok(Self { tables: Arc::new(Mutex::new(tables)), by_limit, has_news: false })
    }

    pub(crate) fn reader(&self, head: &ShardHead) -> ShardLeases {
        ShardLeases { tables: Arc::downgrade(&self.tables), time_offset_ms: head.time_offset_ms }
    }

    pub(crate) fn get(&self, id: LeaseKey) -> Option<Lease> {
        self.tables.lock().leases.get(&id).copied()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.by_limit.len() >= SHARD_LEASES
    }

    /// The earliest limit, on the shard's replicated clock.
    pub(crate) fn next_expiry_ms(&self) -> Option<u64> {
        self.by_limit.first().map(|(limit_ms, _)| *limit_ms)
    }

    /// Whether readers have anything new to see since the last call.
    pub(crate) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// Stores a lease, or ends it if `lease` is `None`.
    pub(crate) fn set(
        &mut self,
        prefix: Prefix,
        id: LeaseKey,
        lease: Option<Lease>,
        batch: &mut Batch,
    ) {
        let row = key::table_row(prefix, Table::Leases, &id.encode());
        let mut tables = self.tables.lock();
        if let Some(old) = tables.leases.remove(&id) {
            self.by_limit.remove(&(old.limit_ms, id));
        }
        match lease {
            Some(lease) => {
                tables.leases.insert(id, lease);
                self.by_limit.insert((lease.limit_ms, id));
                batch.put(row, lease.encode());
            }
            None => batch.delete(row),
        }
        tables.track(|changed| changed.leases.insert(id));
        self.has_news = true;
    }

    /// Ends up to `max_leases` leases that have reached their limit, and returns their number.
    pub(crate) fn expire(
        &mut self,
        prefix: Prefix,
        now_ms: u64,
        max_leases: usize,
        batch: &mut Batch,
    ) -> usize {
        let mut ended = 0;
        while ended < max_leases
            && let Some(&(limit_ms, id)) = self.by_limit.first()
            && limit_ms <= now_ms
        {
            self.set(prefix, id, None, batch);
            ended += 1;
        }
        ended
    }

    /// Moves a key from one lease to another. `None` stands for no lease.
    pub(crate) fn reattach(
        &mut self,
        prefix: Prefix,
        row_key: &[u8],
        from: Option<LeaseKey>,
        to: Option<LeaseKey>,
        batch: &mut Batch,
    ) {
        if from == to {
            return;
        }
        let index_row = |id: LeaseKey| {
            let rest = [&id.encode()[..], &row_key[PREFIX_BYTES..]].concat();
            key::table_row(prefix, Table::LeasedKeys, &rest)
        };
        let mut tables = self.tables.lock();
        if let Some(id) = from {
            batch.delete(index_row(id));
            match tables.used.get_mut(&id) {
                Some(keys) if *keys > 1 => *keys -= 1,
                _ => {
                    tables.used.remove(&id);
                    self.has_news = true;
                    tables.track(|changed| changed.used.insert(id));
                }
            }
        }
        if let Some(id) = to {
            batch.put(index_row(id), Bytes::from_static(&[ROW_VERSION]));
            let keys = tables.used.entry(id).or_default();
            *keys += 1;
            if *keys == 1 {
                self.has_news = true;
                tables.track(|changed| changed.used.insert(id));
            }
        }
    }

    /// The engine keys of up to `max_keys` keys that were attached to a lease before the current log entry.
    pub(crate) fn attached(
        &self,
        engine: &dyn Engine,
        prefix: Prefix,
        id: LeaseKey,
        max_keys: usize,
    ) -> Result<Vec<Bytes>, EngineError> {
        if max_keys == 0 || !self.tables.lock().used.contains_key(&id) {
            return Ok(Vec::new());
        }
        let range = key::table_range(prefix, Table::LeasedKeys, &id.encode());
        // A reader skips the tombstones that earlier calls have crossed, so a large lease ends in linear time.
        let rows = in_place(|| {
            let reader = engine.reader(std::slice::from_ref(&range));
            reader.rows(range, false).take(max_keys).collect::<Result<Vec<_>, _>>()
        })?;
        let data_key =
            |row: &[u8]| [&row[..PREFIX_BYTES], &row[TABLE_HEADER + LeaseKey::BYTES..]].concat();
        Ok(rows.iter().map(|(row, _)| data_key(row).into()).collect())
    }
}

/// Reads a shard's leases from memory. A result of `None` means that the shard was replaced or has left its group.
#[derive(Clone, Debug)]
pub struct ShardLeases {
    tables: Weak<Mutex<Tables>>,
    time_offset_ms: i64,
}

impl ShardLeases {
    fn read<T>(&self, read: impl FnOnce(&mut Tables) -> T) -> Option<T> {
        self.tables.upgrade().map(|tables| read(&mut tables.lock()))
    }

    /// The state of a lease whose home is this shard; `Some(None)` if it has ended.
    #[must_use]
    pub fn get(&self, lease: LeaseKey) -> Option<Option<Lease>> {
        self.read(|tables| tables.leases.get(&lease).copied())
    }

    /// The first `limit` leases after `after` that `caller` may use.
    pub(crate) fn page(
        &self,
        after: LeaseKey,
        caller: Option<Owner>,
        limit: usize,
    ) -> Option<Vec<(LeaseKey, Lease)>> {
        self.read(|tables| {
            let rest = tables.leases.range((Bound::Excluded(after), Bound::Unbounded));
            let visible = rest.filter(|(_, lease)| may_use(lease.owner, caller));
            visible.take(limit).map(|(id, lease)| (*id, *lease)).collect()
        })
    }

    /// Whether keys of this shard are attached to the lease.
    #[must_use]
    #[cfg(test)]
    pub fn uses(&self, lease: LeaseKey) -> Option<bool> {
        self.read(|tables| tables.used.contains_key(&lease))
    }

    /// Whether the shard has neither leases nor leased keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.read(|tables| tables.leases.is_empty() && tables.used.is_empty()).unwrap_or(true)
    }

    /// Converts a time on the group's replicated clock to the shard's clock.
    #[must_use]
    pub fn shard_time_ms(&self, group_time_ms: u64) -> u64 {
        group_time_ms.saturating_add_signed(self.time_offset_ms)
    }

    /// Returns the changes since the last call, so a shard can have only one consumer. Returns everything instead if
    /// `all` is set, on the first call, and after too many changes.
    #[must_use]
    pub fn take_changes(&self, all: bool) -> Option<LeaseChanges> {
        self.read(|Tables { leases, used, changed }| {
            match changed.replace(Changed::default()).filter(|_| !all) {
                Some(changed) => LeaseChanges {
                    is_all: false,
                    leases: changed
                        .leases
                        .iter()
                        .map(|id| (*id, leases.get(id).copied()))
                        .collect(),
                    used: changed.used.iter().map(|id| (*id, used.contains_key(id))).collect(),
                },
                None => LeaseChanges {
                    is_all: true,
                    leases: leases.iter().map(|(id, lease)| (*id, Some(*lease))).collect(),
                    used: used.keys().map(|id| (*id, true)).collect(),
                },
            }
        })
    }
}
