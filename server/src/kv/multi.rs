//! Reads of several keys. Items are sorted by group and shard. Groups whose gates grant the read at once are
//! looked at together, the others each by itself and at the same time, so that one without a leader costs the
//! others nothing. Each shard answers by itself, or fails for all of its items.
//!
//! Invariants: an item is never silently missing. It is found, absent, failed with a reason, or left out
//! because the reply was full, and at least one item is something else than left out. A shard's items
//! are read at one point, that of its one receipt (R3); two shards have no common point.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::convert::{Header, Item, Items};
use annulus_proto::v1;
use annulus_raft::Group;
use annulus_types::limits::MULTI_GET_BYTES;
use annulus_types::{Consistency, Error, ErrorKind, GroupId, Mode, ShardId, token_of};
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::sync::Mutex;

use super::admit::Context;
use super::budget::Charge;
use super::look::Share;
use super::read::{Answer, Message, NoAnswer, Reading, Vouched, Voucher};
use super::{KvService, Serving};
use crate::operation::get;
use crate::shards::Shard;
use crate::stored::Value;

/// The items of one group: per shard their places in the request.
pub(super) struct Lot {
    group: Arc<Group>,
    shards: BTreeMap<ShardId, (Arc<Shard>, Vec<usize>)>,
}

/// Places that have no shard here, and why.
pub(super) type Misplaced = (Vec<usize>, Error);

/// What is read together.
pub(super) enum Part {
    /// Their gates have granted the read.
    Granted(Vec<(Lot, Voucher)>),
    /// Has to be asked.
    Asked(Lot),
}

/// What a shard says about the items at these places: about the leading ones, as far as there was room.
pub(super) type Told = (Vec<usize>, Result<Answer, Error>);

/// What is known of the items so far.
struct Gathered(Items);

impl KvService {
    pub(super) async fn read_one(
        &self,
        serving: &Serving,
        context: &Context,
        key: Bytes,
        charge: &Charge<'_>,
    ) -> Result<v1::GetReply, Error> {
        let missing = || serving.defect("read failed", &NoAnswer);
        let shard = self.read_keys(serving, context, &[key], usize::MAX, charge).await.pop();
        let Answer { receipt, mut values } = shard.ok_or_else(missing)?.1?;
        Ok(get::reply(&receipt, values.pop().ok_or_else(missing)?))
    }

    pub(super) async fn read_many(
        &self,
        serving: &Serving,
        context: &Context,
        request: &v1::MultiGetRequest,
        charge: &Charge<'_>,
    ) -> Items {
        let mut gathered = Gathered::of(request.keys.len());
        let room = value_room(request);
        for (places, answer) in self.read_keys(serving, context, &request.keys, room, charge).await
        {
            match answer {
                Ok(answer) => gathered.answered(&places, answer),
                Err(error) => gathered.failed(&places, error),
            }
        }
        gathered.0
    }

    /// Reads all parts concurrently, until the values fill `room` bytes.
    async fn read_keys(
        &self,
        serving: &Serving,
        context: &Context,
        keys: &[Bytes],
        room: usize,
        charge: &Charge<'_>,
    ) -> Vec<Told> {
        let room = &Mutex::new(room);
        let message = Message { readers: &self.readers, serving, context, room, charge };
        let (parts, misplaced) = plan(serving, &context.header, keys);
        let answers = join_all(parts.iter().map(|part| read_part(message, part, keys))).await;
        let read = parts.into_iter().flat_map(Part::into_places).zip(answers.into_iter().flatten());
        misplaced.into_iter().map(|(places, error)| (places, Err(error))).chain(read).collect()
    }
}

/// Groups keys by group and shard into parts that can be read independently.
pub(super) fn plan(
    serving: &Serving,
    header: &Header,
    keys: &[Bytes],
) -> (Vec<Part>, Vec<Misplaced>) {
    let mut lots: BTreeMap<GroupId, Lot> = BTreeMap::new();
    let (mut misplaced, mut elsewhere) = (Vec::new(), Vec::new());
    for (place, key) in keys.iter().enumerate() {
        let token = token_of(key);
        if let Some((shard, group)) = serving.find(token) {
            let empty = || Lot { group: Arc::clone(&group), shards: BTreeMap::new() };
            let lot = lots.entry(group.id()).or_insert_with(empty);
            let id = shard.id;
            lot.shards.entry(id).or_insert_with(|| (shard, Vec::new())).1.push(place);
        } else if let Some(error) = serving.coming(token) {
            misplaced.push((vec![place], error));
        } else {
            elsewhere.push(place);
        }
    }
    if !elsewhere.is_empty() {
        misplaced.push((elsewhere, serving.stale_route()));
    }
    (parted(serving, header, lots.into_values()), misplaced)
}

/// Parts groups that grant the read at once from those that have to be asked.
fn parted(serving: &Serving, header: &Header, lots: impl Iterator<Item = Lot>) -> Vec<Part> {
    let is_gated = header.consistency == Consistency::Linearizable && !header.strict;
    let (mut granted, mut parts) = (Vec::new(), Vec::new());
    for lot in lots {
        match Some(&lot.group).filter(|_| is_gated).and_then(|it| Voucher::at_once(serving, it)) {
            Some(voucher) => granted.push((lot, voucher)),
            None => parts.push(Part::Asked(lot)),
        }
    }
    if !granted.is_empty() {
        parts.push(Part::Granted(granted));
    }
    parts
}

/// Reads a part. Returns one answer per shard, in the order of [`Part::into_places`].
pub(super) async fn read_part(
    message: Message<'_>,
    part: &Part,
    keys: &[Bytes],
) -> Vec<Result<Answer, Error>> {
    let shares_of = |lot: &Lot| {
        let shares = lot.shards.values().map(|(shard, items)| {
            let asked = items.iter().filter_map(|place| keys.get(*place).cloned()).collect();
            Arc::new(Share::new(Arc::clone(shard), asked, &message.context.header))
        });
        shares.collect::<Vec<_>>()
    };
    match part {
        Part::Asked(lot) => {
            Reading { message, group: Arc::clone(&lot.group) }.answer(&shares_of(lot)).await
        }
        Part::Granted(lots) => {
            let lots: Vec<Vouched> = lots
                .iter()
                .map(|(lot, voucher)| Vouched {
                    group: Arc::clone(&lot.group),
                    shares: shares_of(lot),
                    voucher: *voucher,
                })
                .collect();
            message.look(&lots, Mode::Linearizable).await
        }
    }
}

impl Part {
    /// For each shard, the positions of its keys in the request.
    pub(super) fn into_places(self) -> impl Iterator<Item = Vec<usize>> {
        let lots = match self {
            Self::Asked(lot) => vec![lot],
            Self::Granted(lots) => lots.into_iter().map(|(lot, _)| lot).collect(),
        };
        lots.into_iter().flat_map(|lot| lot.shards.into_values()).map(|(_, places)| places)
    }
}

/// The bytes of values after which a multi-get stops reading.
pub(super) fn value_room(request: &v1::MultiGetRequest) -> usize {
    match request.max_reply_bytes {
        0 => MULTI_GET_BYTES,
        max => MULTI_GET_BYTES.min(max as usize),
    }
}

/// Builds the reply, leaving out values from the end until it fits `max_reply_bytes`. The first value always stays.
pub(super) fn reply_within(mut items: Items, max_reply_bytes: u32) -> v1::MultiGetReply {
    if max_reply_bytes > 0 {
        let size = v1::MultiGetReply::from(items.clone()).encoded_len();
        let mut excess = size.saturating_sub(max_reply_bytes as usize);
        let mut found = items.items.iter_mut().filter(|item| value_bytes(item) > 0);
        found.next();
        while excess > 0
            && let Some(item) = found.next_back()
        {
            excess = excess.saturating_sub(value_bytes(item));
            *item = Item::LeftOut;
        }
    }
    items.into()
}

pub(super) fn value_bytes(item: &Item) -> usize {
    if let Item::Found { value, .. } = item { value.len() } else { 0 }
}

impl Gathered {
    /// Nothing is known of so many items.
    fn of(items: usize) -> Self {
        Self(Items { items: vec![Item::LeftOut; items], ..Items::default() })
    }

    fn set(&mut self, place: usize, item: Item) {
        if let Some(slot) = self.0.items.get_mut(place) {
            *slot = item;
        }
    }

    /// A shard has answered for its items, or for the first of them.
    fn answered(&mut self, places: &[usize], Answer { receipt, values }: Answer) {
        if values.is_empty() {
            return;
        }
        let here = self.0.receipts.len();
        self.0.receipts.push(receipt);
        for (place, value) in places.iter().zip(values) {
            let item = match value {
                Some(Value { revision: version, deadline_ms, crc, value }) => {
                    Item::Found { receipt: here, version, crc, value, deadline_ms }
                }
                None => Item::Absent { receipt: here },
            };
            self.set(*place, item);
        }
    }

    fn failed(&mut self, places: &[usize], error: Error) {
        let is_stale = |error: &Error| matches!(error.kind, ErrorKind::StaleRoute { .. });
        // One table is enough, whichever shards it is about.
        let same = |known: &Error| *known == error || is_stale(known) && is_stale(&error);
        let known = self.0.errors.iter().position(same);
        let here = known.unwrap_or(self.0.errors.len());
        if known.is_none() {
            self.0.errors.push(error);
        }
        for place in places {
            self.set(*place, Item::Failed { error: here });
        }
    }
}

#[cfg(test)]
mod tests;
