//! The queue from parts and broadcasts to their session.
//!
//! Invariant: every item has one of the session's few slots, or is charged to the node's memory. A broadcast uses only
//! memory, up to a limit per session, so it never waits for a session.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use annulus_proto::v1;
use annulus_types::Error;
use bytes::Bytes;
use prometheus::IntCounter;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::memory::{Memory, guarded};
use super::stopping;

const SLOTS: usize = 128;
const MAX_ITEMS: usize = 64 * 1024;
const ITEM_OVERHEAD_BYTES: usize = 256;
/// Keeps the list of an update's parts within 40 KiB.
const MAX_PARTS_PER_UPDATE: usize = 4_096;
/// The field number of `WatchShardsReply.updates`.
const UPDATES_FIELD: u32 = 1;

/// An item in a session's queue. The permits are for its place there.
pub(super) enum Queued {
    /// An encoded `WatchShardsReply` with one update. Such messages can be concatenated.
    Update(Bytes, OwnedSemaphorePermit),
    Shared(Copies),
    /// The end of a part.
    Failure(u64, Box<Error>, OwnedSemaphorePermit),
}

/// An encoded `WatchUpdate` that names no part.
pub(super) struct Body {
    pub(super) bytes: Bytes,
    events: usize,
}

impl Body {
    pub(super) fn new(update: &v1::WatchUpdate) -> Self {
        Self { bytes: update.encode_to_vec().into(), events: count_events(update) }
    }
}

pub(super) fn count_events(update: &v1::WatchUpdate) -> usize {
    update.batches.iter().map(|batch| batch.events.len()).sum()
}

/// Addresses a [`Body`] to some parts. Each item is an encoded `WatchShardsReply` in two pieces.
#[derive(Default)]
pub(super) struct Copies {
    body: Bytes,
    parts: VecDeque<u64>,
    parts_per_copy: usize,
}

impl Copies {
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }
}

impl Iterator for Copies {
    type Item = [Bytes; 2];

    fn next(&mut self) -> Option<Self::Item> {
        let part = self.parts.pop_front()?;
        let others = self.parts.len().min(self.parts_per_copy - 1);
        let other_parts = self.parts.drain(..others).collect();
        let address = v1::WatchUpdate { part, other_parts, ..Default::default() }.encode_to_vec();
        let mut head = Vec::new();
        encode_key(UPDATES_FIELD, WireType::LengthDelimited, &mut head);
        encode_varint((address.len() + self.body.len()) as u64, &mut head);
        head.extend(address);
        // The last copy takes the memory with it.
        let body =
            if self.parts.is_empty() { std::mem::take(self).body } else { self.body.clone() };
        Some([head.into(), body])
    }
}

pub(super) struct Mailbox {
    /// Unique within the node.
    pub(super) session: u64,
    pub(super) memory: Arc<Memory>,
    pub(super) events: IntCounter,
    /// Whether the client understands `WatchUpdate.other_parts`.
    pub(super) shares_updates: AtomicBool,
    slots: Arc<Semaphore>,
    /// The bytes that broadcasts may still queue.
    backlog: Arc<Semaphore>,
    queue: mpsc::Sender<Queued>,
}

impl Mailbox {
    pub(super) fn new(
        session: u64,
        memory: Arc<Memory>,
        events: IntCounter,
    ) -> (Arc<Self>, mpsc::Receiver<Queued>) {
        let (queue, receiver) = mpsc::channel(MAX_ITEMS);
        let (slots, shares_updates) = (Arc::new(Semaphore::new(SLOTS)), AtomicBool::new(false));
        let backlog = Arc::new(Semaphore::new(memory.backlog_bytes()));
        let mailbox = Self { session, memory, events, shares_updates, slots, backlog, queue };
        (Arc::new(mailbox), receiver)
    }

    /// Queues a part's own update, of which `charged_bytes` already count against the memory. It avoids waiting for a
    /// slot, because the part would then be too far behind to join a broadcast.
    pub(super) async fn send(&self, reply: Bytes, charged_bytes: usize) -> Result<(), Error> {
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok();
        let uncharged_bytes = reply.len().saturating_sub(charged_bytes);
        let place = match slot.or_else(|| try_charge(&self.memory.local, uncharged_bytes)) {
            Some(place) => place,
            None => self.slot().await?,
        };
        self.queue.send(Queued::Update(reply, place)).await.map_err(|_| stopping())
    }

    pub(super) async fn fail(&self, part: u64, error: Error) -> Result<(), Error> {
        let failure = Queued::Failure(part, Box::new(error), self.slot().await?);
        self.queue.send(failure).await.map_err(|_| stopping())
    }

    /// Whether the backlog is at most half full. Otherwise a part that joins a broadcast would soon be dismissed again.
    pub(super) fn accepts_members(&self) -> bool {
        self.backlog.available_permits() >= self.memory.backlog_bytes() / 2
    }

    /// Queues an update for several parts, and returns whether there was room.
    pub(super) fn offer(&self, body: &Body, parts: VecDeque<u64>) -> bool {
        let parts_per_copy =
            if self.shares_updates.load(Relaxed) { MAX_PARTS_PER_UPDATE } else { 1 };
        // Charging every copy also bounds the backlog behind which the session's other parts wait.
        let bytes = parts.len().div_ceil(parts_per_copy) * body.bytes.len()
            + parts.len() * size_of::<u64>();
        let Some(backlog) = try_charge(&self.backlog, bytes) else { return false };
        let charge = try_charge(&self.memory.local, bytes);
        let (Some(charge), Ok(place)) = (charge, self.queue.try_reserve()) else { return false };
        self.events.inc_by((body.events * parts.len()) as u64);
        let body = guarded(body.bytes.clone(), (charge, backlog));
        place.send(Queued::Shared(Copies { body, parts, parts_per_copy }));
        true
    }

    async fn slot(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.slots).acquire_owned().await.map_err(|_| stopping())
    }
}

fn try_charge(budget: &Arc<Semaphore>, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let permits = u32::try_from(bytes + ITEM_OVERHEAD_BYTES).ok()?;
    Arc::clone(budget).try_acquire_many_owned(permits).ok()
}
