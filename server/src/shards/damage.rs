//! Sets aside the replicas whose rows overlap a hole in the engine (E7).
//!
//! A replica that is set aside loses its state row and its shard records, so to all other code, and to earlier
//! releases, the engine has lost its state (E1). It is rebuilt if its log is complete. Otherwise it stays closed until
//! it is replaced, and a recovery finds no shards in it.
//!
//! Its data stays for `annulus debug salvage`. A [`DamagedCopy`] in the group's rows lists that data, and keeps it from
//! being swept. The copy is released once the group has a state on this node again, or when the replica is replaced or
//! destroyed, which deletes all rows of the group.

use std::collections::BTreeSet;
use std::ops::Range;

use annulus_engine::key::{self, Prefix};
use annulus_engine::{Batch, Damage, Engine, EngineError};
use annulus_raft::machine::{applied_index_of, group_time_of, state_key};
use annulus_types::{Epoch, GroupId, Revision};
use bytes::Bytes;
use prost::Message as _;

use super::records::{self, HEAD, SEALED_HEAD};
use super::{Shards, gc, unreadable};
use crate::stored::ShardHead;

/// The part of the group's rows that holds its [`DamagedCopy`]. `crates/raft` owns the lower ones.
const COPY: u8 = 4;
/// The part whose row says that the replica must be set aside once it has stopped.
const CONDEMNED: u8 = 5;

/// The shard heads, holes and log position of a replica that was set aside.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DamagedCopy {
    #[prost(uint64, tag = "1")]
    pub applied_index: u64,
    #[prost(uint64, tag = "2")]
    pub group_time_ms: u64,
    /// Encoded [`ShardHead`]s. One without micro-slices stands for data whose record may have been in a hole.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    heads: Vec<Bytes>,
    /// The start and the end of each hole.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    hole_bounds: Vec<Bytes>,
}

impl DamagedCopy {
    /// The copy that the group would leave now. A group without a state has the one that it left earlier, if any.
    pub fn of(engine: &dyn Engine, group: GroupId) -> Result<Self, EngineError> {
        if let Some(copy) = Self::stored(engine, group)? {
            return Ok(copy);
        }
        let state = engine.get(&[&state_key(group)])?.pop().flatten();
        let mut heads = Vec::new();
        records::for_each_row(engine, group, |record, value| {
            let part = records::parse_key(&record).map(|key| key.part);
            let is_head = matches!(part, Some(HEAD | SEALED_HEAD));
            heads.extend((is_head && group != GroupId::MANAGER).then_some(value));
            Ok(())
        })?;
        let (applied_index, group_time_ms) =
            (applied_index_of(state.clone())?, group_time_of(state.as_deref())?);
        Ok(Self { applied_index, group_time_ms, heads, hole_bounds: Vec::new() })
    }

    /// The copy of a group that is set aside, unless it has been released.
    pub fn stored(engine: &dyn Engine, group: GroupId) -> Result<Option<Self>, EngineError> {
        match &engine.get(&[&key::group(group, COPY, &[]), &state_key(group)])?[..] {
            [Some(copy), None] => Self::decode(copy.clone()).map(Some).map_err(unreadable),
            _ => Ok(None),
        }
    }

    pub fn heads(&self) -> Result<Vec<ShardHead>, EngineError> {
        self.heads.iter().map(|head| ShardHead::decode(head.clone()).map_err(unreadable)).collect()
    }

    pub fn holes(&self) -> impl Iterator<Item = Range<Bytes>> {
        self.hole_bounds.as_chunks().0.iter().map(|[start, end]| start.clone()..end.clone())
    }
}

/// Sets aside every replica that overlaps a hole of a mended table, and returns each such hole with its groups. `logs`
/// lists the groups that have a log on this node. Call this before any other use of the engine.
pub fn contain(
    engine: &dyn Engine,
    logs: &BTreeSet<GroupId>,
) -> Result<Vec<(Damage, Vec<GroupId>)>, EngineError> {
    let mended = engine.damage().into_iter().filter(|damage| damage.is_mended);
    let mut found: Vec<(Damage, Vec<GroupId>)> = mended.map(|it| (it, Vec::new())).collect();
    if found.is_empty() {
        return Ok(found);
    }
    let mut copies = Vec::new();
    let mut unclaimed: BTreeSet<Prefix> = gc::all_prefixes(engine)?.into_iter().collect();
    for group in groups(engine)?.union(logs) {
        let copy = DamagedCopy::of(engine, *group)?;
        let prefixes: Vec<Prefix> = copy.heads()?.iter().map(|head| head.prefix).collect();
        unclaimed.retain(|prefix| !prefixes.contains(prefix));
        copies.push((*group, copy, prefixes));
    }
    let mut batch = Batch::default();
    for (group, mut copy, prefixes) in copies {
        let hits = |range: Range<Bytes>| found.iter().any(|(damage, _)| damage.overlaps(&range));
        let (lacks_records, lacks_owner) =
            (hits(key::records_range(group)), hits(key::group_range(group)));
        let mut is_hit = false;
        for (damage, groups) in &mut found {
            if is_affected(damage, group, prefixes.iter().copied()) {
                groups.extend(logs.get(&group));
                is_hit = true;
            }
        }
        if !is_hit {
            continue;
        }
        let holes = found.iter().map(|(damage, _)| damage.hole.clone());
        copy.hole_bounds.extend(holes.flat_map(|hole| [hole.start, hole.end]));
        if (lacks_records || lacks_owner) && group != GroupId::MANAGER {
            copy.heads.extend(unclaimed.iter().map(|prefix| head_without_slices(*prefix).encode()));
        }
        let rows = engine.rows(key::group_range(group), usize::MAX)?;
        // A hole can bring back the rows of a replica that was destroyed long ago. A pending child has no log yet.
        let exists = logs.contains(&group) || !(lacks_owner || rows.is_empty());
        if !exists {
            rows.into_iter().for_each(|(row, _)| batch.delete(row));
        }
        add_to_batch(engine, group, exists.then_some(&copy), &mut batch)?;
    }
    engine.apply(batch)?;
    engine.make_durable()?;
    engine.forget_mended()?;
    Ok(found)
}

fn is_affected(damage: &Damage, group: GroupId, prefixes: impl Iterator<Item = Prefix>) -> bool {
    let metadata = [key::records_range(group), key::group_range(group)];
    prefixes.map(key::data_range).chain(metadata).any(|range| damage.overlaps(&range))
}

fn head_without_slices(prefix: Prefix) -> ShardHead {
    let (revision, epoch) = (Revision(0), Epoch(0));
    ShardHead { prefix, first: 0, count: 0, revision, epoch, time_offset_ms: 0, keys: 0, bytes: 0 }
}

/// Replaces the group's state and records with `copy`.
fn add_to_batch(
    engine: &dyn Engine,
    group: GroupId,
    copy: Option<&DamagedCopy>,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    batch.delete(state_key(group));
    batch.delete(key::group(group, CONDEMNED, &[]));
    if let Some(copy) = copy {
        batch.put(key::group(group, COPY, &[]), copy.encode_to_vec());
    }
    records::for_each_row(engine, group, |record, _| {
        batch.delete(record);
        Ok(())
    })
}

/// The groups that have any row in the engine.
pub fn groups(engine: &dyn Engine) -> Result<BTreeSet<GroupId>, EngineError> {
    let mut found = BTreeSet::new();
    for range_of in [key::records_range, key::group_range] {
        let mut rest = range_of(GroupId::MANAGER).start..range_of(GroupId(u64::MAX)).end;
        while let Some((row, _)) = engine.rows(rest.clone(), 1)?.pop() {
            let id = row.get(1..).and_then(<[u8]>::first_chunk).ok_or("truncated group key");
            let group = GroupId(u64::from_be_bytes(*id.map_err(unreadable)?));
            found.insert(group);
            rest.start = range_of(group).end;
        }
    }
    Ok(found)
}

/// The key prefixes that damaged copies keep from being swept.
pub(super) fn kept_prefixes(engine: &dyn Engine) -> Result<BTreeSet<Prefix>, EngineError> {
    let mut kept = BTreeSet::new();
    for group in groups(engine)? {
        let heads = DamagedCopy::stored(engine, group)?.unwrap_or_default().heads()?;
        kept.extend(heads.iter().map(|head| head.prefix));
    }
    Ok(kept)
}

impl Shards {
    /// Whether the hole overlaps the rows of a group whose state machine is loaded. Does no I/O.
    #[must_use]
    pub fn is_affected(&self, damage: &Damage, group: GroupId) -> bool {
        let own = self.all().into_iter().filter(|shard| shard.group == group);
        is_affected(damage, group, own.chain(self.part(group)).map(|shard| shard.prefix))
    }

    /// Notes that the replica is corrupt, for [`Shards::set_aside_if_condemned`].
    pub fn condemn(&self, group: GroupId) -> Result<(), EngineError> {
        let mut batch = Batch::default();
        batch.put(key::group(group, CONDEMNED, &[]), "");
        self.engine.apply(batch)
    }

    /// Durably sets aside a replica that has stopped for good, and hides its shards. Its state machine must be dropped.
    pub fn set_aside_if_condemned(&self, group: GroupId) -> Result<(), EngineError> {
        let (engine, mut batch) = (self.engine.as_ref(), Batch::default());
        if engine.get(&[&key::group(group, CONDEMNED, &[])])? == [None] {
            return Ok(());
        }
        add_to_batch(engine, group, Some(&DamagedCopy::of(engine, group)?), &mut batch)?;
        engine.apply(batch)?;
        self.switch(group, Vec::new());
        engine.make_durable()
    }
}
