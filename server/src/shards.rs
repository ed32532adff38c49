//! The shards of this node: the replicated state machine that changes them, and local reads (`read`).
//!
//! Each group has one [`ShardMachine`]. All of them share one [`Shards`], in which readers look up a shard by token.
//! `apply` applies log entries to each shard's `state`, with the keys that `load` fetches, and `dedup` recognises
//! repeats. `records` stores shard metadata in the engine, `head_cache` caches it for readers, and `key_cache`
//! caches the metadata of keys for writes. `hints` lets the leader look that up for all replicas. `live` lets watches
//! and leases follow a shard. `snapshot` exports and imports shards, `split` gives them to another group, `merge` keeps
//! them for the child of a merge, `gc` deletes unreferenced data, `damage` sets corrupt replicas aside, `prefix_keys`
//! counts keys for quotas, and `requests` counts the load.
//!
//! # Invariants
//!
//! - An operation is rejected at apply time if its shard is not in the group or does not own its key, regardless of
//!   routing (W8).
//! - An operation takes one revision of its shard if it changes anything, and none otherwise (W1).
//! - A mutation with an operation id takes effect once (W3). The writer table is part of the shard's record, so it is
//!   written in the same batch as the data and included in snapshots.
//! - The data, revision, epoch and shard time of a read come from one state (R3).
//! - A reader pins its [`Shard`] until it finishes, and pinned data is not deleted (E6). If the shard's prefix has
//!   changed, a snapshot replaced the shard during the read, and the read must start over.
//! - If several local groups have a shard, the one with the highest epoch serves it (S8). The others have yet to apply
//!   a split or a seal.
//! - Only applied entries expire keys (W5). Reads never check the time, so a key past its deadline stays visible until
//!   the same entry on every replica.

mod agenda;
mod apply;
mod cut;
pub mod damage;
mod dedup;
mod gc;
mod head_cache;
mod hints;
mod key_cache;
mod leased_keys;
mod live;
mod load;
mod merge;
mod phantoms;
mod prefix_keys;
mod read;
mod records;
mod requests;
mod scan;
mod scan_pacer;
mod sequence;
pub(crate) mod snapshot;
mod split;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Engine, EngineError, Row};
use annulus_raft::machine::{HintLookup, group_time_of, state_key};
use annulus_raft::{ApplyContext, FileSpec, Import, Machine, Operation};
use annulus_types::limits::MAX_EXPIRIES_PER_ENTRY;
use annulus_types::{Epoch, GroupId, Revision, ShardId, Token};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use self::agenda::Agenda;
pub(crate) use self::cut::CutShard;
use self::gc::PendingDeletions;
use self::head_cache::HeadCache;
use self::key_cache::KeyCache;
pub use self::live::HistoryFeed;
use self::live::LiveShards;
use self::merge::Parts;
pub use self::prefix_keys::{Sample, SampledKey};
pub use self::read::{KeyRead, KeysRead, ReadFrom, ReadResult};
pub use self::requests::LeaderRequests;
pub(crate) use self::scan::Scanned;
use self::scan_pacer::ScanPacer;
use self::state::ShardState;
pub use crate::history::HistoryRead;
pub use crate::lease_table::ShardLeases;
use crate::outcome::BLOCKED;
use crate::removals::Removals;
use crate::stored::{ShardHead, Value, unreadable};
use crate::weaken::{Weaken, Weakened};

/// An immutable handle to a shard on this node. Installing a snapshot creates a new handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    pub id: ShardId,
    pub group: GroupId,
    pub epoch: Epoch,
    prefix: Prefix,
    first: u16,
    count: u16,
}

impl Shard {
    /// The lowest key hash of the shard.
    #[must_use]
    pub fn first_token(&self) -> Token {
        Token::of_micro_slice(self.first)
    }

    /// The lowest key hash of the next shard, or `None` for the last shard.
    pub(crate) fn next_token(&self) -> Option<Token> {
        let next = self.first + self.count;
        (u32::from(next) < annulus_types::token::MICRO_SLICES).then(|| Token::of_micro_slice(next))
    }

    /// Whether the key hash `token` is in the shard's range. Reads check this again against the stored metadata.
    #[must_use]
    pub fn owns(&self, token: Token) -> bool {
        let micro = token.micro_slice();
        micro >= self.first && micro - self.first < self.count
    }
}

/// All shards of this node, indexed by the start of their hash range.
pub struct Shards {
    engine: Arc<dyn Engine>,
    by_first: RwLock<BTreeMap<(u16, Epoch, GroupId), Arc<Shard>>>,
    parts: Parts,
    cache: RwLock<BTreeMap<GroupId, Arc<HeadCache>>>,
    keys: KeyCache,
    live: LiveShards,
    next_prefix: Mutex<u64>,
    deletions: PendingDeletions,
    pub(crate) scan_pacer: ScanPacer,
    /// How often a read or write has waited for a transaction.
    pub(crate) lock_waits: AtomicU64,
    /// The token and revision of each intent whose coordinator is not responding.
    pub(crate) slow_intents: Mutex<BTreeSet<(Token, u64)>>,
    pub(crate) removals: Removals,
    pub leader_requests: LeaderRequests,
    weakened: Weakened,
}

const NEXT_PREFIX: &str = "next-prefix";

impl Shards {
    /// Opens the node-wide state. Shards are added later, as their groups are opened. Data that a crash left
    /// unreferenced is queued for [`Shards::sweep`].
    pub fn open(engine: Arc<dyn Engine>, key_cache_bytes: usize) -> Result<Arc<Self>, EngineError> {
        Self::open_weakened(engine, key_cache_bytes, Weakened::default())
    }

    pub(crate) fn open_weakened(
        engine: Arc<dyn Engine>,
        key_cache_bytes: usize,
        weakened: Weakened,
    ) -> Result<Arc<Self>, EngineError> {
        let stored = engine.get(&[&key::node(NEXT_PREFIX)])?.into_iter().next().flatten();
        let next = match stored {
            None => 1,
            Some(bytes) => {
                let bytes: [u8; 8] = bytes.as_ref().try_into().map_err(unreadable)?;
                u64::from_be_bytes(bytes)
            }
        };
        let scan = gc::scan_prefixes(engine.as_ref())?;
        let next_prefix = Mutex::new(next.max(scan.next));
        let deletions = PendingDeletions::new(scan.orphans);
        let (by_first, cache) = (RwLock::default(), RwLock::default());
        let (keys, live) = (KeyCache::new(key_cache_bytes), LiveShards::default());
        Ok(Arc::new(Self {
            engine,
            by_first,
            parts: Parts::default(),
            cache,
            keys,
            live,
            next_prefix,
            deletions,
            scan_pacer: ScanPacer::default(),
            lock_waits: AtomicU64::new(0),
            slow_intents: Mutex::default(),
            removals: Removals::default(),
            leader_requests: LeaderRequests::default(),
            weakened,
        }))
    }

    pub(crate) fn weakened(&self) -> Weakened {
        self.weakened
    }

    /// The shard that owns `token`, if this node hosts it.
    #[must_use]
    pub fn find(&self, token: Token) -> Option<Arc<Shard>> {
        let by_first = self.by_first.read();
        let last = (token.micro_slice(), Epoch(u64::MAX), GroupId(u64::MAX));
        by_first.range(..=last).next_back().map(|(_, shard)| Arc::clone(shard))
    }

    /// The shards of all groups, in order of their hash ranges, then of their epochs.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Shard>> {
        self.by_first.read().values().cloned().collect()
    }

    /// Reads a shard's metadata from the engine.
    pub fn head(&self, shard: &Shard) -> Result<Option<ShardHead>, EngineError> {
        let head_key = records::head_key(shard.group, shard.id);
        let found = self.engine.get(&[&head_key])?.into_iter().next().flatten();
        found.map(ShardHead::decode).transpose().map_err(unreadable)
    }

    /// Allocates an engine key prefix that was never used on this node. The counter is written first, in its own batch,
    /// so a crash may skip prefixes but never reuses one.
    fn allocate_prefix(&self) -> Result<Prefix, EngineError> {
        let mut next = self.next_prefix.lock();
        let taken = *next;
        let mut batch = Batch::default();
        batch.put(key::node(NEXT_PREFIX), (taken + 1).to_be_bytes().to_vec());
        self.engine.apply(batch)?;
        *next = taken + 1;
        Ok(Prefix(taken))
    }

    /// The metadata of an empty shard under a new engine key prefix.
    fn new_head(&self, first: u16, count: u16, epoch: Epoch) -> Result<ShardHead, EngineError> {
        let (prefix, revision) = (self.allocate_prefix()?, Revision(0));
        Ok(ShardHead {
            prefix,
            first,
            count,
            revision,
            epoch,
            time_offset_ms: 0,
            keys: 0,
            bytes: 0,
        })
    }

    /// Makes shards visible to readers.
    fn add(&self, shards: impl IntoIterator<Item = Shard>) {
        self.by_first.write().extend(shards.into_iter().map(|shard| self.entry_of(shard)));
        self.signal_leases();
    }

    fn entry_of(&self, shard: Shard) -> ((u16, Epoch, GroupId), Arc<Shard>) {
        let Shard { first, epoch, group, .. } = shard;
        let one_per_slice = self.weakened.is(Weaken::LastGroupServes);
        (
            if one_per_slice { (first, Epoch(0), GroupId(0)) } else { (first, epoch, group) },
            Arc::new(shard),
        )
    }

    /// Replaces the shards of a group for new readers, and drops its part. The old data is kept until its last reader
    /// has finished.
    fn switch(&self, group: GroupId, shards: Vec<Shard>) {
        for old in self.parts.remove(group, |_| true) {
            self.deletions.add(old.prefix, Arc::downgrade(&old));
        }
        let mut by_first = self.by_first.write();
        by_first.retain(|_, old| {
            if old.group == group {
                self.deletions.add(old.prefix, Arc::downgrade(old));
            }
            old.group != group
        });
        by_first.extend(shards.into_iter().map(|shard| self.entry_of(shard)));
        self.signal_leases();
    }
}

/// Decodes a stored value and verifies its checksum.
fn decode_value(stored: Option<Bytes>) -> Result<Option<Value>, EngineError> {
    let value = stored.map(Value::decode).transpose().map_err(unreadable)?;
    if let Some(value) = &value
        && crc32fast::hash(&value.value) != value.crc
    {
        return Err(unreadable("a value does not match its checksum"));
    }
    Ok(value)
}

/// The replicated state machine for the shards of one group.
pub struct ShardMachine {
    group: GroupId,
    shards: Arc<Shards>,
    cache: Arc<HeadCache>,
    applied: Mutex<MachineState>,
}

#[derive(Default)]
struct MachineState {
    states: BTreeMap<ShardId, ShardState>,
    agenda: Agenda,
    /// The shards that the pending engine batch creates.
    created: Vec<Shard>,
    /// The shard metadata that the pending engine batch changes.
    changed: Vec<(ShardId, ShardHead)>,
    /// The shards whose data is unreferenced after the pending engine batch.
    dropped: Vec<Arc<Shard>>,
    /// The minimum number of expirations allowed per log entry (W5): [`MAX_EXPIRIES_PER_ENTRY`], except in tests.
    min_expiry_limit: usize,
    misses: hints::MissRate,
}

impl ShardMachine {
    /// Loads the metadata of the group's shards and makes the shards visible to readers.
    pub fn open(group: GroupId, shards: Arc<Shards>) -> Result<Arc<Self>, EngineError> {
        let states = records::load(shards.engine.as_ref(), group)?;
        shards.load_part(group, !states.is_empty())?;
        shards.register(group, states.values());
        shards.add(states.iter().map(|(shard, state)| shard_of(group, *shard, &state.head)));
        let state = shards.engine.get(&[&state_key(group)])?.into_iter().next().flatten();
        let heads = states.iter().map(|(shard, shard_state)| (*shard, shard_state.head));
        let cache = Arc::new(HeadCache::new(group_time_of(state.as_deref())?, heads));
        // The cache of a destroyed replica is empty, and no state machine holds it.
        shards.cache.write().retain(|_, it| Arc::strong_count(it) > 1 || it.highest_revision() > 0);
        let old = shards.cache.write().insert(group, Arc::clone(&cache));
        if let Some(old) = old {
            // The old cache gets no more updates, but a reader may still hold it.
            old.invalidate();
        }
        let (agenda, min_expiry_limit) = (Agenda::of(&states), MAX_EXPIRIES_PER_ENTRY);
        let applied = MachineState { states, agenda, min_expiry_limit, ..Default::default() };
        Ok(Arc::new(Self { group, shards, cache, applied: Mutex::new(applied) }))
    }
}

fn shard_of(group: GroupId, id: ShardId, head: &ShardHead) -> Shard {
    Shard {
        id,
        group,
        epoch: head.epoch,
        prefix: head.prefix,
        first: head.first,
        count: head.count,
    }
}

impl Machine for ShardMachine {
    fn apply(
        &self,
        at: &ApplyContext,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError> {
        if !operations.is_empty() {
            self.shards.scan_pacer.note_request();
        }
        let replies = self.apply_entry(at, operations, batch);
        self.cache.invalidate();
        replies
    }

    fn look_up_hints(&self, operations: &[Operation]) -> Option<HintLookup> {
        self.start_lookup(operations)
    }

    fn batch_visible(&self, group_time_ms: u64) {
        let (created, changed) = {
            let mut applied = self.applied.lock();
            for shard in applied.dropped.drain(..) {
                self.shards.deletions.add(shard.prefix, Arc::downgrade(&shard));
            }
            let MachineState { states, agenda, .. } = &mut *applied;
            self.shards.publish(states, agenda.take_news(), group_time_ms);
            (std::mem::take(&mut applied.created), std::mem::take(&mut applied.changed))
        };
        self.cache.publish(group_time_ms, changed);
        if !created.is_empty() {
            self.shards.add(created);
        }
    }

    fn parks(&self, reply: &[u8]) -> bool {
        if reply.first() != Some(&BLOCKED) {
            return false;
        }
        self.shards.lock_waits.fetch_add(1, Ordering::Relaxed);
        self.shards.awaited_token(Bytes::copy_from_slice(reply)).is_some()
    }

    fn still_blocks(&self, shard: ShardId, reply: &Bytes) -> bool {
        let Some(token) = self.shards.awaited_token(reply.clone()) else { return false };
        self.applied.lock().states.get(&shard).is_some_and(|state| state.intents.is_locked(token))
    }

    fn has_partial_commit(&self) -> bool {
        self.applied.lock().states.values().any(|state| state.intents.has_records())
    }

    fn hosted(&self) -> Vec<ShardId> {
        self.applied.lock().states.keys().copied().collect()
    }

    fn give(&self, shards: &[ShardId], to: Option<GroupId>, batch: &mut Batch) {
        self.split_off(shards, to, batch);
    }

    fn seal(&self, batch: &mut Batch) {
        self.make_part(batch);
    }

    fn has_part(&self) -> bool {
        !self.shards.part(self.group).is_empty()
    }

    fn move_part(&self, to: GroupId, ahead_ms: u64, batch: &mut Batch) -> Result<u32, EngineError> {
        merge::move_part(self.shards.engine.as_ref(), self.group, to, ahead_ms, batch)
    }

    fn release_part(&self) {
        self.shards.parts.remove(self.group, |_| true);
    }

    fn next_expiry_ms(&self) -> Option<u64> {
        let applied = self.applied.lock();
        let next_ms = applied.agenda.next_expiry_ms();
        debug_assert_eq!(
            next_ms,
            applied.states.values().filter_map(ShardState::next_group_expiry_ms).min()
        );
        next_ms
    }

    fn files(&self) -> Vec<FileSpec> {
        snapshot::files(self.group, &self.applied.lock().states)
    }

    fn first_rows(&self) -> Vec<(u64, Row)> {
        snapshot::first_rows(&self.applied.lock().states)
    }

    fn min_snapshot_bytes(&self) -> u64 {
        snapshot::min_bytes(&self.applied.lock().states)
    }

    fn export(&self, file: u64, row: Row) -> Result<Row, EngineError> {
        snapshot::export(self.group, ShardId(file), row)
    }

    fn thin(&self, row: Row, omit_up_to: u64) -> Result<Option<Row>, EngineError> {
        snapshot::thin(row, omit_up_to)
    }

    fn min_thinned_bytes(&self, omit_up_to: &BTreeMap<u64, u64>) -> u64 {
        snapshot::min_thinned_bytes(&self.applied.lock().states, omit_up_to)
    }

    fn import(self: Arc<Self>) -> Box<dyn Import> {
        Box::new(snapshot::SnapshotImport::new(self))
    }

    /// Clears only the in-memory state. The stored shard metadata is deleted with the other rows of the group.
    fn destroy(&self, _batch: &mut Batch) {
        let mut applied = self.applied.lock();
        applied.states.clear();
        applied.agenda = Agenda::default();
        applied.created.clear();
        applied.changed.clear();
        self.cache.replace([]);
        // Hide the shards from new readers. Their data is deleted after the last reader has finished (E6).
        self.shards.switch(self.group, Vec::new());
    }
}

#[cfg(test)]
mod tests;
