//! Tests that a read of several keys sees one consistent state (R3).

use std::fmt;
use std::ops::Range;

use annulus_engine::{EngineStats, Reader, View};

use super::*;

/// Encodes a group's state row as a replica does.
pub(super) fn group_row(group_time_ms: u64) -> Vec<u8> {
    let mut row = vec![1, 1];
    row.extend_from_slice(&group_time_ms.to_be_bytes());
    row
}

fn read(
    fixture: &Fixture,
    shard: &Shard,
    keys: &[&[u8]],
    max_bytes: usize,
) -> Result<Option<KeysRead>, EngineError> {
    read_from(&fixture.shards, shard, keys, max_bytes)
}

fn read_from(
    shards: &Shards,
    shard: &Shard,
    keys: &[&[u8]],
    max_bytes: usize,
) -> Result<Option<KeysRead>, EngineError> {
    Ok(match shards.read_keys(shard, DEFAULT, keys, max_bytes, ReadFrom::Disk)? {
        ReadResult::Found(seen) => Some(seen),
        ReadResult::Replaced => None,
        ReadResult::NotCached => panic!("a disk read cannot miss the cache"),
    })
}

fn texts(seen: &KeysRead) -> Vec<Option<&[u8]>> {
    seen.values.iter().map(|value| value.as_ref().map(|value| &value.value[..])).collect()
}

#[test]
fn read_takes_its_values_revision_and_time_from_one_state() {
    let mut fixture = Fixture::new();
    fixture.apply(vec![(SHARD, put("a", "1")), (SHARD, put("b", "22"))]);
    let shard = fixture.shards.find(Token(0)).unwrap();
    let keys: [&[u8]; 3] = [b"b", b"gone", b"a"];
    let seen = read(&fixture, &shard, &keys, usize::MAX).unwrap().unwrap();
    assert_eq!(texts(&seen), [Some(&b"22"[..]), None, Some(&b"1"[..])]);
    assert_eq!((seen.head.revision, seen.shard_time_ms, seen.bytes()), (Revision(2), 20, 3));

    // Apply the next log entry step by step. Its data, revision and time must become visible together.
    let at = fixture.next_entry();
    let mut batch = Batch::default();
    let operation = Operation { shard: SHARD, body: put("a", "new").encode() };
    fixture.machine.apply(&at, vec![operation], &mut batch).unwrap();
    batch.put(state_key(GroupId(9)), group_row(at.group_time_ms));
    assert_eq!(read(&fixture, &shard, &keys, usize::MAX).unwrap().unwrap(), seen);
    fixture.engine.apply(batch).unwrap();
    let newer = read(&fixture, &shard, &keys, usize::MAX).unwrap().unwrap();
    assert_eq!(texts(&newer)[2], Some(&b"new"[..]));
    assert_eq!((newer.head.revision, newer.shard_time_ms), (Revision(3), 30));
    fixture.machine.batch_visible(at.group_time_ms);
    assert_eq!(read(&fixture, &shard, &keys, usize::MAX).unwrap().unwrap(), newer);

    // A log entry without operations still advances the clock.
    fixture.machine.batch_visible(5_000);
    let seen = read(&fixture, &shard, &[], 1).unwrap().unwrap();
    assert_eq!((seen.shard_time_ms, seen.values.len()), (5_000, 0));
}

type Event = Box<dyn FnOnce() + Send>;

/// An engine that runs a callback right before the next read.
#[derive(Default)]
pub(super) struct RacingEngine {
    engine: MemoryEngine,
    pub(super) event: Mutex<Option<Event>>,
}

impl fmt::Debug for RacingEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.engine.fmt(f)
    }
}

impl Engine for RacingEngine {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        self.engine.apply(batch)
    }
    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        let event = self.event.lock().take();
        event.into_iter().for_each(|event| event());
        self.engine.get(keys)
    }
    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        self.engine.rows(range, limit)
    }
    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        self.engine.reader(ranges)
    }
    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        self.engine.view(range)
    }
    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        self.engine.delete_range(range)
    }
    fn make_durable(&self) -> Result<(), EngineError> {
        self.engine.make_durable()
    }
    fn stats(&self) -> EngineStats {
        self.engine.stats()
    }
}

#[test]
fn read_that_races_with_applying_a_log_entry_sees_one_consistent_state() {
    let engine = Arc::new(RacingEngine::default());
    let mut fixture = Fixture::over(Arc::clone(&engine) as Arc<dyn Engine>, Weakened::default());
    let create = Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) });
    fixture.apply(vec![(SHARD, create), (SHARD, put("a", "1"))]);
    let (shards, shard) = (Arc::clone(&fixture.shards), fixture.shards.find(Token(0)).unwrap());
    // The log entry is applied after the reader has taken the cached metadata and before it reads the data.
    *engine.event.lock() = Some(Box::new(move || {
        fixture.one(put("a", "2"));
    }));
    let seen = read_from(&shards, &shard, &[b"a"], usize::MAX).unwrap().unwrap();
    assert_eq!((texts(&seen), seen.head.revision), (vec![Some(&b"2"[..])], Revision(2)));
    assert!(engine.event.lock().is_none());
}

#[test]
fn read_stops_at_the_size_limit() {
    let mut fixture = Fixture::new();
    for key in ["a", "b", "c", "d"] {
        fixture.apply(vec![(SHARD, put(key, "ten bytes."))]);
    }
    let shard = fixture.shards.find(Token(0)).unwrap();
    let keys: [&[u8]; 5] = [b"a", b"gone", b"b", b"c", b"d"];
    let count = |max_bytes| {
        let seen = read(&fixture, &shard, &keys, max_bytes).unwrap().unwrap();
        (seen.values.len(), seen.bytes())
    };
    assert_eq!(count(1), (1, 10), "the first key is always read");
    assert_eq!(count(40), (3, 20), "missing keys do not count against the size limit");
    assert_eq!(count(usize::MAX), (5, 40));
}

#[test]
fn read_with_keys_of_another_shard_is_rejected() {
    let fixture = two_shards();
    let shards = fixture.shards.all();
    let keys: Vec<Bytes> = (0..20).map(|number| Bytes::from(format!("key {number}"))).collect();
    for shard in &shards {
        let (own, other): (Vec<&Bytes>, Vec<&Bytes>) =
            keys.iter().partition(|key| shard.owns(token_of(key)));
        assert!(!own.is_empty() && !other.is_empty());
        let own: Vec<&[u8]> = own.into_iter().map(AsRef::as_ref).collect();
        let seen = read(&fixture, shard, &own, usize::MAX).unwrap().unwrap();
        assert_eq!(seen.values.len(), own.len());
        let both: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
        assert_eq!(read(&fixture, shard, &both, usize::MAX).unwrap(), None);
    }
}

#[test]
fn one_corrupt_value_fails_the_whole_read() {
    let mut fixture = Fixture::new();
    fixture.apply(vec![(SHARD, put("a", "1")), (SHARD, put("b", "2"))]);
    let shard = fixture.shards.find(Token(0)).unwrap();
    let corrupt = Value { value: Bytes::from_static(b"3"), ..fixture.read("b").value.unwrap() };
    let mut batch = Batch::default();
    batch.put(key::data(shard.prefix, DEFAULT, token_of(b"b"), b"b"), corrupt.encode());
    fixture.engine.apply(batch).unwrap();
    assert!(read(&fixture, &shard, &[b"a"], usize::MAX).is_ok());
    assert!(read(&fixture, &shard, &[b"a", b"b"], usize::MAX).is_err());
}
