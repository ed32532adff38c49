//! Fetches from an engine that has only some of its rows cached.

use std::ops::Range;
use std::time::Duration;

use annulus_engine::{Batch, Engine, EngineStats, MemoryEngine, Reader, Row, View};
use annulus_raft::{ApplyContext, EntryId, Machine as _, Operation};
use annulus_runtime::Blocking;
use annulus_types::{Epoch, ErrorKind, GroupId, ReplicaId, ShardId, Token};

use super::*;
use crate::operation::{self as op, Op};
use crate::shards::ShardMachine;

const DEFAULT: NamespaceId = NamespaceId(0);

/// An engine in which rows are cached unless their key contains `far`.
#[derive(Debug, Default)]
struct PartlyCached(MemoryEngine);

impl Engine for PartlyCached {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        self.0.apply(batch)
    }
    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.0.get(keys)
    }
    fn get_cached(
        &self,
        always: &[&[u8]],
        keys: &[&[u8]],
        max_bytes: usize,
    ) -> Result<Option<Vec<Option<Bytes>>>, EngineError> {
        let is_far = |key: &&[u8]| key.windows(3).any(|part| part == b"far");
        if keys.iter().any(is_far) {
            return Ok(None);
        }
        self.0.get_cached(always, keys, max_bytes)
    }
    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        self.0.rows(range, limit)
    }
    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        self.0.reader(ranges)
    }
    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        self.0.view(range)
    }
    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        self.0.delete_range(range)
    }
    fn make_durable(&self) -> Result<(), EngineError> {
        self.0.make_durable()
    }
    fn stats(&self) -> EngineStats {
        self.0.stats()
    }
}

/// Creates one shard in which each key has itself as its value.
fn shards(keys: &[&'static str]) -> Arc<Shards> {
    let engine = Arc::new(PartlyCached::default());
    let shards = Shards::open(Arc::clone(&engine) as Arc<dyn Engine>, 0).unwrap();
    let machine = ShardMachine::open(GroupId(9), Arc::clone(&shards)).unwrap();
    let create = Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) });
    let put = |key: &&'static str| {
        let value = Bytes::from_static(key.as_bytes());
        let crc = crc32fast::hash(&value);
        Op::Put(op::Put { namespace: DEFAULT, key: value.clone(), value, crc, ttl_ms: None })
    };
    let ops = std::iter::once(create).chain(keys.iter().map(put));
    let operations = ops.map(|op| Operation { shard: ShardId(3), body: op.encode() }).collect();
    let id = EntryId { term: 1, leader: ReplicaId(1), index: 1 };
    let at = ApplyContext {
        group: GroupId(9),
        id,
        version: 1,
        group_time_ms: 10,
        wall_ms: 0,
        has_split: false,
        needs_replies: true,
        hints: None,
    };
    let mut batch = Batch::default();
    machine.apply(&at, operations, &mut batch).unwrap();
    engine.apply(batch).unwrap();
    machine.batch_visible(10);
    shards
}

/// Fetches each key as a separate `ShardKeys`. Returns the values and the remaining room.
async fn fetch(
    shards: &Arc<Shards>,
    readers: &Readers,
    keys: &[&'static str],
    mut room: usize,
) -> (Vec<Result<Vec<Bytes>, Error>>, usize) {
    let shard = shards.find(Token(0)).unwrap();
    let shard_keys = |key: &&'static str| {
        let keys = vec![Bytes::from_static(key.as_bytes())];
        Arc::new(ShardKeys::new(Arc::clone(&shard), keys, &Header::default()))
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    let reader = Fetcher { readers, shards, namespace: DEFAULT, deadline };
    let results = reader.fetch(keys.iter().map(shard_keys).collect(), &mut room).await;
    let values = |result: Result<Result<ReadResult, EngineError>, Error>| {
        result.map(|result| match result.unwrap() {
            ReadResult::Found(seen) => {
                seen.values.into_iter().flatten().map(|it| it.value).collect()
            }
            other => panic!("{other:?}"),
        })
    };
    (results.into_iter().map(values).collect(), room)
}

#[tokio::test]
async fn results_from_the_cache_and_from_disk_are_returned_in_request_order() {
    let keys = ["far 1", "near 1", "far 2", "far 3", "near 2"];
    let shards = shards(&keys);
    let (results, room) = fetch(&shards, &Readers::new(Blocking::Aside, 0), &keys, 100).await;
    let expected: Vec<_> =
        keys.iter().map(|key| Ok(vec![Bytes::from_static(key.as_bytes())])).collect();
    assert_eq!((results, room), (expected, 100 - 27));

    // Cached rows take priority when not all values fit.
    let (results, room) = fetch(&shards, &Readers::new(Blocking::Aside, 0), &keys, 13).await;
    let read: Vec<usize> = results.into_iter().map(|result| result.unwrap().len()).collect();
    assert_eq!((read, room), (vec![1, 1, 0, 0, 1], 0));
}

#[tokio::test]
async fn rejected_disk_read_does_not_fail_cached_reads() {
    let keys = ["near 1", "far 1"];
    let (results, room) =
        fetch(&shards(&keys), &Readers::bounded(Blocking::Aside, 0, 0), &keys, 100).await;
    assert_eq!(results[0], Ok(vec![Bytes::from_static(b"near 1")]));
    assert_eq!(results[1].clone().unwrap_err().kind, ErrorKind::Overloaded);
    assert_eq!(room, 94);
}
