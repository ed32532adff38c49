//! Looks at shards: what is in memory is read in the task that asks, the rest in one job on another thread.

use std::sync::Arc;

use annulus_engine::EngineError;
use annulus_proto::convert::Header;
use annulus_types::limits::VALUE_BYTES;
use annulus_types::{Error, NamespaceId, Revision};
use bytes::Bytes;
use tokio::time::Instant;

use super::decide;
use super::readers::Readers;
use crate::shards::{Looked, Reach, Shard, Shards};
use crate::weaken::Weakened;

/// The keys of one shard that a message asks for.
pub(super) struct Share {
    pub(super) shard: Arc<Shard>,
    keys: Vec<Bytes>,
    /// The revision below which a session must not see the shard; 0 in other modes.
    pub(super) seen: Revision,
}

/// Reads shares: from memory at once, from the disk on another thread.
#[derive(Clone, Copy)]
pub(super) struct ShareReader<'a> {
    pub(super) readers: &'a Readers,
    pub(super) shards: &'a Arc<Shards>,
    pub(super) namespace: NamespaceId,
    pub(super) deadline: Instant,
}

impl Share {
    pub(super) fn new(shard: Arc<Shard>, keys: Vec<Bytes>, header: &Header) -> Self {
        let seen = header.session.as_ref().map(|token| token.get(shard.id)).unwrap_or_default();
        Self { shard, keys, seen }
    }

    /// Looks at the shard.
    fn look(
        &self,
        shards: &Shards,
        namespace: NamespaceId,
        room: usize,
        reach: Reach,
    ) -> Result<Looked, EngineError> {
        let keys: Vec<&[u8]> = self.keys.iter().map(AsRef::as_ref).collect();
        let keys: &[&[u8]] = if room == 0 { &[] } else { &keys[..] };
        let mut looked = shards.look(&self.shard, namespace, keys, room, reach)?;
        if let Looked::Seen(found) = &mut looked
            && !decide::holds(found.head.revision, self.seen, Weakened::default())
        {
            // It is not shown to this session, and takes no room.
            found.values.clear();
        }
        Ok(looked)
    }
}

/// Looks at shares one after another, while `room` lasts.
fn look_at(
    shares: &[Arc<Share>],
    shards: &Shards,
    namespace: NamespaceId,
    room: &mut usize,
    reach: Reach,
) -> Vec<Result<Looked, EngineError>> {
    let look = |share: &Arc<Share>| {
        let looked = share.look(shards, namespace, *room, reach);
        if let Ok(Looked::Seen(seen)) = &looked {
            *room = room.saturating_sub(seen.bytes());
        }
        looked
    };
    shares.iter().map(look).collect()
}

impl ShareReader<'_> {
    /// Looks at shares in this task, and at those that are not in memory in one job on another thread.
    pub(super) async fn look(
        &self,
        shares: Vec<Arc<Share>>,
        room: &mut usize,
    ) -> Vec<Result<Result<Looked, EngineError>, Error>> {
        let Self { shards, namespace, .. } = *self;
        let near = look_at(&shares, shards, namespace, room, Reach::Memory);
        let is_far = |look: &Result<Looked, EngineError>| matches!(look, Ok(Looked::OutOfReach));
        let far = shares.into_iter().zip(&near).filter(|(_, look)| is_far(look));
        let far: Vec<Arc<Share>> = far.map(|(share, _)| share).collect();
        if far.is_empty() {
            return near.into_iter().map(Ok).collect();
        }
        let (shards, mut left) = (Arc::clone(shards), *room);
        let max_bytes = left.min(far.iter().map(|share| share.keys.len() * VALUE_BYTES).sum());
        let job = move || {
            let looks = look_at(&far, &shards, namespace, &mut left, Reach::Disk);
            (looks.into_iter(), left)
        };
        let mut read = self.readers.run(self.deadline, max_bytes, job).await;
        if let Ok((_, left)) = &read {
            *room = *left;
        }
        let whole = near.into_iter().map(|look| match &mut read {
            _ if !is_far(&look) => Ok(look),
            Ok((far, _)) => Ok(far.next().unwrap_or(look)),
            Err(error) => Err(error.clone()),
        });
        whole.collect()
    }
}

#[cfg(test)]
mod tests;
