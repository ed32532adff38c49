//! An update that a link has received. It is measured and checked once, however many parts it is for.

use std::sync::Arc;

use annulus_proto::v1;
use bytes::Bytes;
use prost::Message as _;

#[derive(Clone)]
pub(super) struct Received {
    pub(super) update: Arc<v1::WatchUpdate>,
    pub(super) memory_bytes: usize,
    /// The encoded size without `part`.
    body_bytes: usize,
    max_index: Option<u32>,
    is_intact: bool,
    is_detached: bool,
}

impl Received {
    pub(super) fn new(update: v1::WatchUpdate) -> Self {
        let is_intact = |batch: &v1::WatchBatch| {
            batch.cursor.as_ref().is_some_and(|cursor| cursor.revision.is_some())
                && batch.events.iter().all(|it| crc32fast::hash(&it.value) == it.value_crc32)
        };
        let events: usize = update.batches.iter().map(|batch| batch.events.len()).sum();
        let bytes = update.encoded_len();
        Self {
            memory_bytes: size_of_val(&update) + bytes + events * size_of::<v1::WatchEvent>(),
            body_bytes: bytes - part_bytes(update.part),
            max_index: update.batches.iter().map(|batch| batch.index).max(),
            is_intact: update.batches.iter().all(is_intact),
            is_detached: false,
            update: Arc::new(update),
        }
    }

    /// Whether the cursors and checksums are right for a part with this many shards.
    pub(super) fn is_valid(&self, shards: usize) -> bool {
        self.is_intact && self.max_index.is_none_or(|index| (index as usize) < shards)
    }

    /// The size that the update would have if it were sent to `part` alone.
    pub(super) fn encoded_bytes(&self, part: u64) -> usize {
        self.body_bytes + part_bytes(part)
    }

    /// Copies the update out of its message's buffer.
    pub(super) fn detach(&mut self) {
        if !std::mem::replace(&mut self.is_detached, true)
            && let Ok(mut copy) = v1::WatchUpdate::decode(Bytes::from(self.update.encode_to_vec()))
        {
            // A cursor outlives its update, and must not keep the update's buffer alive.
            let cursors = copy.batches.iter_mut().filter_map(|batch| batch.cursor.as_mut());
            for listing in cursors.filter_map(|cursor| cursor.listing.as_mut()) {
                listing.after = Bytes::copy_from_slice(&listing.after);
            }
            self.update = Arc::new(copy);
        }
    }
}

fn part_bytes(part: u64) -> usize {
    v1::WatchUpdate { part, ..Default::default() }.encoded_len()
}
