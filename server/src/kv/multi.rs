//! Reads several keys, grouped by Raft group and shard.
//!
//! Groups with a valid leader lease are read together. Every other group is read separately and concurrently, so a
//! group without a leader does not delay the others. A shard either succeeds or fails for all of its keys.
//!
//! # Invariants
//!
//! - Every key has an item: found, absent, failed, or left out because the reply was full. At least one item is not
//!   left out.
//! - The keys of a shard are read from one state, which its receipt describes (R3). Different shards are not read
//!   atomically.
//! - A full reply leaves out whole shards, so that the caller's next request reads each from one state too. A shard
//!   that does not fit by itself is cut between tokens, and a token that does not fit between keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::convert::Header;
use annulus_proto::convert::multi::{Item, Items};
use annulus_proto::v1;
use annulus_raft::Group;
use annulus_types::limits::{MULTI_GET_BYTES, VALUE_BYTES};
use annulus_types::{Consistency, Error, GroupId, Mode, RoutingTable, ShardId, Token, token_of};
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::sync::Mutex;

use super::KvService;
use super::admit::Context;
use super::budget::Charge;
use super::fetch::ShardKeys;
use super::read::{GroupRead, MissingResult, Proof, ProvenKeys, ReadScope, ShardValues, get_reply};
use crate::serving::Serving;
use crate::shards::Shard;
use crate::stored::Value;

/// A reply never exceeds a `max_reply_bytes` of at least this.
const MIN_STRICT_BYTES: usize = 2 * VALUE_BYTES;

/// The requested keys of one group: for each shard, their positions in the request.
pub(super) struct GroupKeys {
    group: Arc<Group>,
    shards: BTreeMap<ShardId, (Arc<Shard>, Vec<usize>)>,
}

/// The positions of keys whose shard is not available on this node, and the error for them.
pub(super) type Unroutable = (Vec<usize>, Error);

/// A set of keys that is read as a unit.
pub(super) enum Part {
    /// Groups whose leader lease already allows the read.
    Leased(Vec<(GroupKeys, Proof)>),
    /// One group whose replica must first check that it is fresh enough for the read.
    Single(GroupKeys),
    /// Keys of one shard that must wait for a transaction (T4).
    Locked(GroupKeys),
}

/// The keys of a read that wait when a transaction is writing one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Key,
    Shard,
}

/// The positions of a shard's keys in the request, and the result of reading them.
pub(super) type ShardResult = (Vec<usize>, Result<ShardValues, Error>);

/// Collects the results of shards into a multi-get reply.
struct ItemsBuilder(Items);

impl KvService {
    pub(super) async fn read_one(
        &self,
        serving: &Serving,
        context: &Context,
        key: Bytes,
        charge: &Charge<'_>,
    ) -> Result<v1::GetReply, Error> {
        let missing = || serving.internal_error("read failed", &MissingResult);
        let (shard, group) = serving.locate(token_of(&key))?;
        let request = Arc::new(ShardKeys::new(shard, vec![key], &context.header));
        let room = &Mutex::new(usize::MAX);
        let scope = ReadScope { readers: &self.readers, serving, context, room, charge };
        let read = GroupRead { scope, group }.run(&[request]).await.pop();
        let ShardValues { receipt, mut values, stages } = read.ok_or_else(missing)??;
        Ok(get_reply(&receipt, values.pop().ok_or_else(missing)?, stages))
    }

    pub(super) async fn read_many(
        &self,
        serving: &Serving,
        context: &Context,
        request: &v1::MultiGetRequest,
        charge: &Charge<'_>,
    ) -> Items {
        let mut builder = ItemsBuilder::new(request.keys.len());
        let room = value_room(request);
        for (positions, answer) in
            self.read_keys(serving, context, &request.keys, room, charge).await
        {
            match answer {
                Ok(answer) => builder.add_values(&positions, answer),
                Err(error) => positions.iter().for_each(|it| builder.0.fail(*it, &error)),
            }
        }
        for (item, key) in builder.0.items.iter_mut().zip(&request.keys) {
            if let Item::Absent { since, .. } = item {
                *since = serving.shards.removals.absent_since(key, *since);
            }
        }
        builder.0
    }

    /// Reads all parts concurrently, until the values fill `room` bytes.
    async fn read_keys(
        &self,
        serving: &Serving,
        context: &Context,
        keys: &[Bytes],
        room: usize,
        charge: &Charge<'_>,
    ) -> Vec<ShardResult> {
        let room = &Mutex::new(room);
        let scope = ReadScope { readers: &self.readers, serving, context, room, charge };
        let (parts, unroutable) = plan(serving, &context.header, keys, Unit::Shard);
        let answers = join_all(parts.iter().map(|part| read_part(scope, part, keys))).await;
        let read =
            parts.into_iter().flat_map(Part::into_positions).zip(answers.into_iter().flatten());
        unroutable
            .into_iter()
            .map(|(positions, error)| (positions, Err(error)))
            .chain(read)
            .collect()
    }
}

/// Groups keys by group and shard into parts that can be read independently.
pub(super) fn plan(
    serving: &Serving,
    header: &Header,
    keys: &[Bytes],
    unit: Unit,
) -> (Vec<Part>, Vec<Unroutable>) {
    let mut groups: BTreeMap<GroupId, GroupKeys> = BTreeMap::new();
    let mut unroutable = Vec::new();
    let homes = homes_of(serving.tables.current().as_deref(), keys);
    let same_shard = |a: &usize, b: &usize| {
        homes[*a] == homes[*b] || homes[*a].0.is_some_and(|it| Some(it) == homes[*b].0)
    };
    // Locate each shard once, so that its keys stay together even if it arrives or leaves meanwhile.
    for positions in in_token_order(&homes).chunk_by(same_shard) {
        match serving.locate(homes[positions[0]].1) {
            Ok((shard, group)) => {
                let empty = || GroupKeys { group: Arc::clone(&group), shards: BTreeMap::new() };
                let group_keys = groups.entry(group.id()).or_insert_with(empty);
                let id = shard.id;
                group_keys
                    .shards
                    .entry(id)
                    .or_insert_with(|| (shard, Vec::new()))
                    .1
                    .extend(positions);
            }
            Err(error) => unroutable.push((positions.to_vec(), error)),
        }
    }
    (partition(serving, header, groups.into_values(), keys, unit), unroutable)
}

/// The shard and token of each key.
fn homes_of(table: Option<&RoutingTable>, keys: &[Bytes]) -> Vec<(Option<ShardId>, Token)> {
    let home = |token| (table.and_then(|it| it.shard_of(token)).map(|route| route.id), token);
    keys.iter().map(|key| home(token_of(key))).collect()
}

/// The positions of the keys, ordered so that those of each shard and of each token are adjacent.
fn in_token_order(homes: &[(Option<ShardId>, Token)]) -> Vec<usize> {
    let mut positions: Vec<usize> = (0..homes.len()).collect();
    positions.sort_by_key(|position| homes[*position].1);
    positions
}

/// Combines the groups with a valid leader lease into one part. Every other group gets its own part.
fn partition(
    serving: &Serving,
    header: &Header,
    groups: impl Iterator<Item = GroupKeys>,
    keys: &[Bytes],
    unit: Unit,
) -> Vec<Part> {
    let may_use_lease = header.consistency == Consistency::Linearizable && !header.strict;
    let (mut leased, mut parts) = (Vec::new(), Vec::new());
    for mut group_keys in groups {
        let proof = may_use_lease.then(|| Proof::from_lease(serving, &group_keys.group)).flatten();
        // This must follow the proof, because a leased part is not checked again.
        if header.consistency == Consistency::Linearizable {
            group_keys.split_off_locked(serving, keys, unit, &mut parts);
        }
        match proof {
            _ if group_keys.shards.is_empty() => {}
            Some(proof) => leased.push((group_keys, proof)),
            None => parts.push(Part::Single(group_keys)),
        }
    }
    if !leased.is_empty() {
        parts.push(Part::Leased(leased));
    }
    parts
}

impl GroupKeys {
    /// Moves the keys that must wait for a transaction to parts of their own.
    fn split_off_locked(
        &mut self,
        serving: &Serving,
        keys: &[Bytes],
        unit: Unit,
        parts: &mut Vec<Part>,
    ) {
        self.shards.retain(|id, (shard, positions)| {
            let locked = serving.shards.with_intents(shard, |feed| {
                let in_progress = feed.borrow();
                let is_written =
                    |position: &usize| in_progress.writer_of(&keys[*position]).is_some();
                match unit {
                    Unit::Key => {
                        positions.extract_if(.., |it| is_written(it)).map(|it| vec![it]).collect()
                    }
                    Unit::Shard if positions.iter().any(is_written) => {
                        vec![std::mem::take(positions)]
                    }
                    Unit::Shard => Vec::new(),
                }
            });
            for positions in locked.unwrap_or_else(|| vec![std::mem::take(positions)]) {
                let shards = BTreeMap::from([(*id, (Arc::clone(shard), positions))]);
                parts.push(Part::Locked(Self { group: Arc::clone(&self.group), shards }));
            }
            !positions.is_empty()
        });
    }
}

/// Reads a part. Returns one result per shard, in the order of [`Part::into_positions`].
pub(super) async fn read_part(
    scope: ReadScope<'_>,
    part: &Part,
    keys: &[Bytes],
) -> Vec<Result<ShardValues, Error>> {
    let requests_of = |group_keys: &GroupKeys| {
        let requests = group_keys.shards.values().map(|(shard, items)| {
            let shard_keys =
                items.iter().filter_map(|position| keys.get(*position).cloned()).collect();
            Arc::new(ShardKeys::new(Arc::clone(shard), shard_keys, &scope.context.header))
        });
        requests.collect::<Vec<_>>()
    };
    match part {
        Part::Single(group_keys) | Part::Locked(group_keys) => {
            GroupRead { scope, group: Arc::clone(&group_keys.group) }
                .run(&requests_of(group_keys))
                .await
        }
        Part::Leased(groups) => {
            let groups: Vec<ProvenKeys> = groups
                .iter()
                .map(|(group_keys, proof)| ProvenKeys {
                    group: Arc::clone(&group_keys.group),
                    requests: requests_of(group_keys),
                    proof: *proof,
                })
                .collect();
            scope.fetch(&groups, Mode::Linearizable).await
        }
    }
}

impl Part {
    /// For each shard, the positions of its keys in the request.
    pub(super) fn into_positions(self) -> impl Iterator<Item = Vec<usize>> {
        let groups = match self {
            Self::Single(group_keys) | Self::Locked(group_keys) => vec![group_keys],
            Self::Leased(groups) => groups.into_iter().map(|(group_keys, _)| group_keys).collect(),
        };
        groups
            .into_iter()
            .flat_map(|group_keys| group_keys.shards.into_values())
            .map(|(_, positions)| positions)
    }
}

/// The total size of values at which a multi-get stops reading.
pub(super) fn value_room(request: &v1::MultiGetRequest) -> usize {
    match request.max_reply_bytes {
        0 => MULTI_GET_BYTES,
        max => MULTI_GET_BYTES.min(max as usize),
    }
}

/// Builds the reply, leaving out keys until it fits its limits. At least one key keeps its result.
pub(super) fn reply_within(
    mut items: Items,
    request: &v1::MultiGetRequest,
    table: Option<&RoutingTable>,
) -> v1::MultiGetReply {
    let explains = request.header.as_ref().is_some_and(|header| header.explain);
    let reserved = if explains { super::explain::MAX_BYTES } else { 0 };
    let excess_of = |items: &Items| {
        let size = || v1::MultiGetReply::from(items.clone()).encoded_len() + reserved;
        let max = request.max_reply_bytes as usize;
        let excess = if max == 0 { 0 } else { size().saturating_sub(max) };
        // Only the values of several nodes together can exceed this.
        excess.max(items.value_bytes().saturating_sub(MULTI_GET_BYTES + VALUE_BYTES))
    };
    if items.items.contains(&Item::LeftOut) || excess_of(&items) > 0 {
        let homes = homes_of(table, &request.keys);
        items = complete(items, &homes);
        let (mut excess, order) = (excess_of(&items), in_token_order(&homes));
        let bytes_at = |position: &usize| items.items[*position].value_bytes();
        let first = order.iter().position(|it| bytes_at(it) > 0).unwrap_or(order.len());
        let token =
            order[first..].chunk_by(|a, b| homes[*a].1 == homes[*b].1).next().unwrap_or(&[]);
        // Keys that are left out take space too, which can exceed a small limit whatever is cut.
        let room = value_room(request);
        let is_whole = room < MIN_STRICT_BYTES && token.iter().map(bytes_at).sum::<usize>() <= room;
        for position in order.iter().skip(first + if is_whole { token.len() } else { 1 }).rev() {
            let item = &mut items.items[*position];
            if excess > 0 && item.is_read() {
                excess = excess.saturating_sub(item.value_bytes());
                *item = Item::LeftOut;
            }
        }
        items = complete(items, &homes);
    }
    items.into()
}

/// Leaves out incomplete shards and tokens, and drops the receipts that no key refers to.
fn complete(mut items: Items, homes: &[(Option<ShardId>, Token)]) -> Items {
    items.keep_complete(homes);
    let mut kept = Items::left_out(homes.len());
    (0..homes.len()).for_each(|position| kept.copy(position, &items, position));
    kept
}

impl ItemsBuilder {
    /// Creates a reply in which every key is marked as left out until it gets a result.
    fn new(items: usize) -> Self {
        Self(Items::left_out(items))
    }

    fn set(&mut self, position: usize, item: Item) {
        if let Some(slot) = self.0.items.get_mut(position) {
            *slot = item;
        }
    }

    /// Records the values of a shard. There may be fewer values than positions if the reply is full.
    fn add_values(
        &mut self,
        positions: &[usize],
        ShardValues { receipt, values, .. }: ShardValues,
    ) {
        if values.is_empty() {
            return;
        }
        let (here, since) = (self.0.receipts.len(), receipt.revision);
        self.0.receipts.push(receipt);
        for (position, value) in positions.iter().zip(values) {
            let item = match value {
                Some(Value { revision: version, deadline_ms, crc, value, .. }) => {
                    Item::Found { receipt: here, version, crc, value, deadline_ms }
                }
                None => Item::Absent { receipt: here, since },
            };
            self.set(*position, item);
        }
    }
}

#[cfg(test)]
mod tests;
