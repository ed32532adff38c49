//! Tests the state machine on the memory engine: operations, revisions, counts, recovery and snapshots.

mod damage;
mod dedup;
mod dedup_model;
mod eviction;
mod expiry;
mod expiry_model;
mod fences_and_appends;
mod hints;
mod history;
mod incr_and_batch;
mod leases;
mod merge;
mod owners;
mod purge_and_advance;
mod reads;
mod request_ids;
mod split;
mod thinning;
mod transactions;
mod ttl_changes;
mod usage;

use annulus_engine::MemoryEngine;
use annulus_types::{Epoch, NamespaceId, Owner, ReplicaId, Revision, token_of};

use super::*;
use crate::operation::{self as op, Expect, Op};
use crate::outcome::Outcome;

const SHARD: ShardId = ShardId(3);
const DEFAULT: NamespaceId = NamespaceId(0);

struct Fixture {
    engine: Arc<dyn Engine>,
    shards: Arc<Shards>,
    machine: Arc<ShardMachine>,
    index: u64,
    /// Added to the group's replicated clock, which otherwise advances by 10 ms per log entry.
    later_ms: u64,
    /// The state machine version of the next log entry.
    version: u16,
    has_split: bool,
}

impl Fixture {
    fn new() -> Self {
        Self::weakened(Weakened::default())
    }

    fn weakened(weakened: Weakened) -> Self {
        let mut fixture = Self::over(Arc::new(MemoryEngine::default()), weakened);
        let create = Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) });
        fixture.apply(vec![(SHARD, create)]);
        fixture
    }

    fn open(engine: Arc<dyn Engine>) -> Self {
        Self::over(engine, Weakened::default())
    }

    fn over(engine: Arc<dyn Engine>, weakened: Weakened) -> Self {
        let shards = Shards::open_weakened(Arc::clone(&engine), 1 << 20, weakened).unwrap();
        let machine = ShardMachine::open(GroupId(9), Arc::clone(&shards)).unwrap();
        Self { engine, shards, machine, index: 0, later_ms: 0, version: 3, has_split: false }
    }

    /// Simulates a restart on the same engine.
    fn restarted(&self) -> Self {
        let again = Self::over(Arc::clone(&self.engine), self.shards.weakened);
        Self { index: self.index, later_ms: self.later_ms, ..again }
    }

    /// Advances to the next log entry.
    fn next_entry(&mut self) -> ApplyContext {
        self.index += 1;
        let id = annulus_raft::EntryId { term: 1, leader: ReplicaId(1), index: self.index };
        let group_time_ms = self.time_ms();
        ApplyContext {
            group: GroupId(9),
            id,
            version: self.version,
            group_time_ms,
            wall_ms: 0,
            has_split: self.has_split,
            needs_replies: true,
            hints: None,
        }
    }

    /// The group's replicated clock at the last log entry.
    fn time_ms(&self) -> u64 {
        self.index * 10 + self.later_ms
    }

    fn apply(&mut self, ops: Vec<(ShardId, Op)>) -> Vec<Outcome> {
        self.apply_hinted(ops, None)
    }

    fn apply_hinted(&mut self, ops: Vec<(ShardId, Op)>, hints: Option<Bytes>) -> Vec<Outcome> {
        let at = ApplyContext { hints, ..self.next_entry() };
        let mut batch = Batch::default();
        let operations =
            ops.into_iter().map(|(shard, op)| Operation { shard, body: op.encode() }).collect();
        let replies = self.machine.apply(&at, operations, &mut batch).unwrap();
        batch.put(state_key(GroupId(9)), reads::group_row(at.group_time_ms));
        self.engine.apply(batch).unwrap();
        self.machine.batch_visible(at.group_time_ms);
        replies.into_iter().map(|reply| Outcome::decode(reply).unwrap()).collect()
    }

    /// Applies one operation to [`SHARD`] in its own log entry.
    fn one(&mut self, op: Op) -> Outcome {
        self.apply(vec![(SHARD, op)]).remove(0)
    }

    /// Applies operations to [`SHARD`] in one log entry.
    fn all(&mut self, ops: impl IntoIterator<Item = Op>) -> Vec<Outcome> {
        self.apply(ops.into_iter().map(|op| (SHARD, op)).collect())
    }

    /// Applies an entry without operations after `span_ms`.
    fn idle_for(&mut self, span_ms: u64) {
        self.later_ms += span_ms;
        self.apply(Vec::new());
    }

    /// The handle of [`SHARD`].
    fn shard(&self) -> Arc<Shard> {
        self.shards.find(Token(0)).unwrap()
    }

    fn revision(&self) -> u64 {
        self.machine.applied.lock().states[&SHARD].head.revision.0
    }

    fn read(&self, key: &str) -> KeyRead {
        let shard = self.shards.find(token_of(key.as_bytes())).unwrap();
        self.shards.read(&shard, DEFAULT, key.as_bytes()).unwrap().unwrap()
    }
}

fn put(key: &str, value: &str) -> Op {
    let value = Bytes::copy_from_slice(value.as_bytes());
    Op::Put(op::Put {
        namespace: DEFAULT,
        key: Bytes::copy_from_slice(key.as_bytes()),
        crc: crc32fast::hash(&value),
        value,
        ttl_ms: None,
    })
}

fn delete(key: &str) -> Op {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Op::Delete(op::Delete { namespace: DEFAULT, key, expect: Expect::Anything })
}

fn cas(key: &str, expect: Expect, value: &str) -> Op {
    let Op::Put(op::Put { namespace, key, crc, value, ttl_ms }) = put(key, value) else {
        unreachable!()
    };
    Op::Cas(op::Cas { namespace, key, expect, crc, value, ttl_ms })
}

/// Wraps an operation with one of several users.
fn by(user: u8, op: &Op) -> Op {
    Op::Owned(op::Owned { owner: Owner([user; 16]), body: op.encode() })
}

fn version(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Done { version, .. } => version.0,
        other => panic!("{other:?}"),
    }
}

#[test]
fn operations_in_a_log_entry_see_earlier_ones_and_fail_independently() {
    let mut fixture = Fixture::new();
    let outcomes = fixture.apply(vec![
        (SHARD, put("a", "1")),
        (SHARD, cas("a", Expect::Absent, "2")),
        (SHARD, cas("a", Expect::Version(Revision(1)), "3")),
        (ShardId(4), put("a", "4")),
        (SHARD, delete("a")),
        (SHARD, delete("a")),
        (SHARD, put("b", "5")),
    ]);
    assert_eq!(version(&outcomes[0]), 1);
    assert_eq!(outcomes[1], Outcome::PreconditionFailed { current: Some(Revision(1)) });
    assert_eq!(version(&outcomes[2]), 2);
    assert_eq!(outcomes[3], Outcome::NotHere);
    assert_eq!((version(&outcomes[4]), version(&outcomes[5])), (0, 0));
    assert_eq!(version(&outcomes[6]), 4, "a no-op delete does not advance the revision");
    assert_eq!(fixture.read("a").value, None);
    let seen = fixture.read("b");
    assert_eq!(seen.value.unwrap().value.as_ref(), b"5");
    assert_eq!((seen.head.revision, seen.head.keys, seen.head.bytes), (Revision(4), 1, 2));
}

#[test]
fn key_and_byte_counts_stay_exact_after_overwrites_and_deletes() {
    let mut fixture = Fixture::new();
    fixture.apply(vec![(SHARD, put("key", "long value"))]);
    fixture.apply(vec![(SHARD, put("key", "v")), (SHARD, put("other", ""))]);
    let head = fixture.read("key").head;
    assert_eq!((head.keys, head.bytes), (2, 9));
    fixture.apply(vec![(SHARD, delete("key")), (SHARD, delete("other"))]);
    let head = fixture.read("key").head;
    assert_eq!((head.keys, head.bytes), (0, 0));
}

#[test]
fn shard_is_created_only_once_and_rejects_keys_outside_its_range() {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let mut fixture = Fixture::open(engine);
    let create = |epoch| Op::Create(op::Create { first: 8, count: 8, epoch: Epoch(epoch) });
    fixture.apply(vec![(SHARD, create(1))]);
    assert_eq!(fixture.apply(vec![(SHARD, create(2))]), [Outcome::NotHere]);
    let micro = u32::from(token_of(b"hello").micro_slice());
    assert!(!(8..16).contains(&micro));
    assert_eq!(fixture.apply(vec![(SHARD, put("hello", "x"))]), [Outcome::NotHere]);
}

#[test]
fn restart_restores_the_shards_and_never_reuses_a_key_prefix() {
    let mut fixture = Fixture::new();
    fixture.apply(vec![(SHARD, put("a", "1"))]);
    let prefix = fixture.read("a").head.prefix;
    let mut again = Fixture::open(Arc::clone(&fixture.engine));
    assert_eq!(again.machine.hosted(), [SHARD]);
    assert_eq!(version(&again.apply(vec![(SHARD, put("a", "2"))])[0]), 2);
    assert!(again.shards.allocate_prefix().unwrap().0 > prefix.0);
}

#[test]
fn reading_a_corrupt_value_fails() {
    let mut fixture = Fixture::new();
    fixture.apply(vec![(SHARD, put("a", "1"))]);
    let seen = fixture.read("a");
    let row_key = key::data(seen.head.prefix, DEFAULT, token_of(b"a"), b"a");
    let mut value = seen.value.unwrap();
    value.value = Bytes::from_static(b"2");
    let mut batch = Batch::default();
    batch.put(row_key, value.encode());
    fixture.engine.apply(batch).unwrap();
    let shard = fixture.shards.find(token_of(b"a")).unwrap();
    assert!(fixture.shards.read(&shard, DEFAULT, b"a").is_err());
}

/// The rows of every file of a snapshot.
type Files = Vec<(u64, Vec<Row>)>;

fn files_of(fixture: &Fixture) -> Files {
    let machine = &fixture.machine;
    let copied = machine.files().into_iter().map(|FileSpec { id, ranges }| {
        let rows = ranges.into_iter().flat_map(|range| fixture.engine.rows(range, 99_999).unwrap());
        (id, rows.map(|row| machine.export(id, row).unwrap()).collect())
    });
    copied.collect()
}

/// Imports the rows one by one, but does not switch to the new shards yet.
fn fill(fixture: &Fixture, files: Files) -> Box<dyn Import> {
    let mut import = Arc::clone(&fixture.machine).import();
    for (file, rows) in files {
        for row in rows {
            let mut batch = Batch::default();
            import.rows(file, vec![row], &mut batch).unwrap();
            fixture.engine.apply(batch).unwrap();
        }
    }
    import
}

fn install(fixture: &Fixture, files: Files) {
    switch_to(fixture, fill(fixture, files));
}

fn switch_to(fixture: &Fixture, mut import: Box<dyn Import>) {
    let mut batch = Batch::default();
    import.switch(&mut batch).unwrap();
    fixture.engine.apply(batch).unwrap();
    import.switched();
}

/// Two shards with overwritten and deleted keys.
fn two_shards() -> Fixture {
    let mut fixture = Fixture::open(Arc::new(MemoryEngine::default()));
    let create = |first| Op::Create(op::Create { first, count: 512, epoch: Epoch(1) });
    fixture.apply(vec![(SHARD, create(0)), (ShardId(4), create(512))]);
    for number in 0..20 {
        let key = format!("key {number}");
        let shard = fixture.shards.find(token_of(key.as_bytes())).unwrap().id;
        fixture.apply(vec![(shard, put(&key, "first")), (shard, put(&key, "second"))]);
        if number % 5 == 0 {
            fixture.apply(vec![(shard, delete(&key))]);
        }
    }
    fixture
}

#[test]
fn installing_a_snapshot_recreates_the_shards_under_new_key_prefixes() {
    let source = two_shards();
    let mut target = Fixture::new();
    target.apply(vec![(SHARD, put("only here", "1"))]);
    let old = target.read("only here").head.prefix;
    install(&target, files_of(&source));

    for node in [&target, &Fixture::open(Arc::clone(&target.engine))] {
        assert_eq!(node.machine.hosted(), [SHARD, ShardId(4)]);
        for shard in source.shards.all() {
            let token = Token(u32::from(shard.first) << 22);
            let there = node.shards.find(token).unwrap();
            let head = source.shards.head(&shard).unwrap().unwrap();
            let found = node.shards.head(&there).unwrap().unwrap();
            assert_eq!(
                ShardHead { prefix: head.prefix, ..found },
                head,
                "only the key prefix differs"
            );
            assert!(head.keys > 0 && found.prefix > old);
            let reported = node.shards.cached_head(there.group, there.id);
            assert_eq!(reported, Some(found), "the size is current before any entry is applied");
        }
        for number in 0..20 {
            let key = format!("key {number}");
            let value = node.read(&key).value;
            assert_eq!(value.is_some(), number % 5 != 0, "{key}");
            assert_eq!(value, source.read(&key).value);
        }
        assert_eq!(node.read("only here").value, None);
        assert_eq!(files_of(node), files_of(&source), "equal states produce equal snapshot files");
    }
    let shard = target.shards.find(token_of(b"key 1")).unwrap().id;
    let version = source.read("key 1").value.unwrap().revision;
    let outcome = target.apply(vec![(shard, cas("key 1", Expect::Version(version), "third"))]);
    assert!(matches!(outcome[0], Outcome::Done { .. }), "{outcome:?}");
}

#[test]
fn entries_that_are_applied_while_a_snapshot_is_staged_do_not_mix_with_it() {
    let (source, mut target) = (two_shards(), Fixture::new());
    let import = fill(&target, files_of(&source));
    target.apply(vec![(SHARD, put("key 1", "only here"))]);
    assert_eq!(target.shards.sweep().unwrap(), 0);
    assert_eq!(target.read("key 1").value.unwrap().value.as_ref(), b"only here");
    assert_eq!(target.read("key 2").value, None);
    switch_to(&target, import);
    assert_eq!(files_of(&target), files_of(&source));
}

#[test]
fn data_replaced_by_a_snapshot_is_kept_until_its_reader_finishes() {
    let mut target = Fixture::new();
    target.apply(vec![(SHARD, put("a", "1"))]);
    let pinned = target.shards.find(token_of(b"a")).unwrap();
    let data = key::data_range(pinned.prefix);
    install(&target, files_of(&Fixture::new()));

    assert_eq!(target.read("a").value, None);
    let seen = target.shards.read(&pinned, DEFAULT, b"a").unwrap();
    assert_eq!(seen, None, "a read of a replaced shard must not report that the key is missing");
    assert_eq!(target.shards.sweep().unwrap(), 0);
    let rows = target.engine.rows(data.clone(), 9).unwrap();
    assert_eq!(key::user_key(&rows[0].0), Some(&b"a"[..]), "the old data still exists");
    drop(pinned);
    assert_eq!(target.shards.sweep().unwrap(), 1);
    assert!(target.engine.rows(data, 9).unwrap().is_empty());
    assert_eq!(target.shards.sweep().unwrap(), 0);
}

#[test]
fn interrupted_snapshot_install_changes_nothing_and_is_cleaned_up() {
    let mut target = Fixture::new();
    target.apply(vec![(SHARD, put("a", "1"))]);
    let rows_of_all = |fixture: &Fixture| {
        let all = key::data_range(Prefix(0)).start..key::data_range(Prefix(u64::MAX)).end;
        fixture.engine.rows(all, 99).unwrap().len()
    };
    let import = fill(&target, files_of(&two_shards()));
    assert_eq!(rows_of_all(&target), 17);

    // After a crash, the startup scan finds the partly imported data.
    let again = Fixture::open(Arc::clone(&target.engine));
    assert_eq!(again.read("a").value.unwrap().value.as_ref(), b"1");
    assert_eq!((again.shards.sweep().unwrap(), rows_of_all(&again)), (2, 1));
    assert!(again.shards.allocate_prefix().unwrap().0 > again.read("a").head.prefix.0 + 2);

    // Without a crash, dropping the import queues its data for deletion.
    drop(import);
    let import = fill(&target, files_of(&two_shards()));
    drop(import);
    assert_eq!((target.shards.sweep().unwrap(), rows_of_all(&target)), (4, 1));
    assert_eq!(target.read("a").value.unwrap().value.as_ref(), b"1");
}

#[test]
fn snapshot_rows_omit_the_local_key_prefix_and_are_validated_on_import() {
    let source = two_shards();
    let (_, rows) = files_of(&source).remove(0);
    let (name, head) = rows[0].clone();
    assert_eq!(name.as_ref(), [2, 0]);
    assert_eq!(ShardHead::decode(head).unwrap().prefix, Prefix(0));

    let target = Fixture::new();
    let mut import = Arc::clone(&target.machine).import();
    let mut batch = Batch::default();
    import.rows(3, rows[1..].to_vec(), &mut batch).unwrap();
    assert!(import.switch(&mut batch).is_err(), "the shard's metadata row is missing");
    let later = vec![(Bytes::from_static(b"\x02\x07"), Bytes::new())];
    assert!(import.rows(3, later, &mut batch).is_err(), "the kind of metadata row is unknown");
    let foreign = key::record(GroupId(8), SHARD, 0, &[]);
    assert!(target.machine.export(3, (foreign, Bytes::new())).is_err());
}

#[test]
fn data_of_records_that_startup_deletes_is_swept_without_another_restart() {
    let mut fixture = Fixture::new();
    fixture.one(put("a", "1"));
    let shards = fixture.restarted().shards;
    let mut batch = Batch::default();
    batch.delete(records::head_key(GroupId(9), SHARD));
    fixture.engine.apply(batch).unwrap();
    shards.find_orphans().unwrap();
    assert_eq!(shards.sweep().unwrap(), 1);
}
