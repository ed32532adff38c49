//! Fetches keys from shards. Cached rows are read in the calling task, and all others in one job on a blocking thread.

use std::sync::Arc;

use annulus_engine::EngineError;
use annulus_proto::convert::Header;
use annulus_types::limits::VALUE_BYTES;
use annulus_types::{Error, NamespaceId, Revision};
use bytes::Bytes;
use tokio::time::Instant;

use super::freshness;
use super::readers::Readers;
use crate::shards::{ReadFrom, ReadResult, Shard, Shards};
use crate::weaken::Weakened;

/// The requested keys of one shard.
pub(super) struct ShardKeys {
    pub(super) shard: Arc<Shard>,
    pub(super) keys: Vec<Bytes>,
    /// The minimum revision for a session read, or 0 in other modes.
    pub(super) seen: Revision,
}

/// Reads the keys of several shards from memory or disk.
#[derive(Clone, Copy)]
pub(super) struct Fetcher<'a> {
    pub(super) readers: &'a Readers,
    pub(super) shards: &'a Arc<Shards>,
    pub(super) namespace: NamespaceId,
    pub(super) deadline: Instant,
}

impl ShardKeys {
    pub(super) fn new(shard: Arc<Shard>, keys: Vec<Bytes>, header: &Header) -> Self {
        let seen = header.session.as_ref().map(|token| token.get(shard.id)).unwrap_or_default();
        Self { shard, keys, seen }
    }

    fn read(
        &self,
        shards: &Shards,
        namespace: NamespaceId,
        room: usize,
        source: ReadFrom,
    ) -> Result<ReadResult, EngineError> {
        let keys: Vec<&[u8]> = self.keys.iter().map(AsRef::as_ref).collect();
        let keys: &[&[u8]] = if room == 0 { &[] } else { &keys[..] };
        shards.read_keys(&self.shard, namespace, keys, room, source)
    }

    /// Keeps the values for which the reply has room, and subtracts their size from it.
    fn fit(&self, mut fetched: ReadResult, room: &mut usize) -> ReadResult {
        if let ReadResult::Found(found) = &mut fetched {
            if !freshness::satisfies_session(found.head.revision, self.seen, Weakened::default()) {
                // The state is too old for the session, so drop its values to leave room in the reply.
                found.values.clear();
            }
            let mut kept = 0;
            while *room > 0
                && let Some(value) = found.values.get(kept)
            {
                *room = room.saturating_sub(value.as_ref().map_or(0, |value| value.value.len()));
                kept += 1;
            }
            found.values.truncate(kept);
        }
        fetched
    }
}

/// Reads the shards in order until their values fill `room` bytes.
fn read_shards(
    requests: &[Arc<ShardKeys>],
    shards: &Shards,
    namespace: NamespaceId,
    room: &mut usize,
    source: ReadFrom,
) -> Vec<Result<ReadResult, EngineError>> {
    if source == ReadFrom::Disk && *room > 0 {
        let keys: Vec<_> =
            requests.iter().map(|request| (&*request.shard, &request.keys[..])).collect();
        match shards.read_together(&keys, namespace, *room) {
            Ok(fetched) => {
                let fetched = requests.iter().zip(fetched);
                return fetched.map(|(request, fetched)| Ok(request.fit(fetched, room))).collect();
            }
            // Only the replica that is corrupt must be distrusted (E7).
            Err(error) => tracing::warn!(%error, "a read failed; reading each of its shards again"),
        }
    }
    let read = |request: &Arc<ShardKeys>| {
        let fetched = request.read(shards, namespace, *room, source)?;
        Ok(request.fit(fetched, room))
    };
    requests.iter().map(read).collect()
}

impl Fetcher<'_> {
    /// Returns one result per shard, in order, and subtracts the size of the values from `room`.
    pub(super) async fn fetch(
        &self,
        requests: Vec<Arc<ShardKeys>>,
        room: &mut usize,
    ) -> Vec<Result<Result<ReadResult, EngineError>, Error>> {
        let Self { shards, namespace, .. } = *self;
        let cached = read_shards(&requests, shards, namespace, room, ReadFrom::Memory);
        let is_uncached =
            |result: &Result<ReadResult, EngineError>| matches!(result, Ok(ReadResult::NotCached));
        let uncached = requests.into_iter().zip(&cached).filter(|(_, result)| is_uncached(result));
        let uncached: Vec<Arc<ShardKeys>> = uncached.map(|(shard_keys, _)| shard_keys).collect();
        if uncached.is_empty() {
            return cached.into_iter().map(Ok).collect();
        }
        let (shards, mut left) = (Arc::clone(shards), *room);
        let max_bytes =
            left.min(uncached.iter().map(|shard_keys| shard_keys.keys.len() * VALUE_BYTES).sum());
        let job = move || {
            let results = read_shards(&uncached, &shards, namespace, &mut left, ReadFrom::Disk);
            (results.into_iter(), left)
        };
        let mut read = Box::pin(self.readers.run(self.deadline, max_bytes, job)).await;
        if let Ok((_, left)) = &read {
            *room = *left;
        }
        let merged = cached.into_iter().map(|result| match &mut read {
            _ if !is_uncached(&result) => Ok(result),
            Ok((uncached, _)) => Ok(uncached.next().unwrap_or(result)),
            Err(error) => Err(error.clone()),
        });
        merged.collect()
    }
}

#[cfg(test)]
mod tests;
