//! Tests of a sealed group's part, and of its way into the child of a merge (M2, M7).

use std::num::NonZeroU64;

use annulus_proto::v1;

use super::dedup::{open, with_id};
use super::split::{CHILD, rebuild};
use super::*;
use crate::shards::damage::DamagedCopy;
use crate::shards::snapshot::exported_head;

const SOURCE: GroupId = GroupId(9);

impl Fixture {
    pub(super) fn seal(&mut self) {
        let mut batch = Batch::default();
        self.machine.seal(&mut batch);
        self.engine.apply(batch).unwrap();
        self.machine.batch_visible(self.time_ms());
        self.has_split = true;
    }

    /// Moves the part to a child whose clock is `ahead_ms` ahead. Returns the child, and the part's checksum.
    pub(super) fn build_child(&self, ahead_ms: u64) -> (Self, u32) {
        let mut batch = Batch::default();
        let checksum = self.machine.move_part(CHILD, ahead_ms, &mut batch).unwrap();
        self.machine.release_part();
        self.engine.apply(batch).unwrap();
        (Self { later_ms: self.later_ms + ahead_ms, ..self.child() }, checksum)
    }
}

#[test]
fn part_survives_a_restart_and_the_child_keeps_keys_revisions_and_writers() {
    let mut source = Fixture::new();
    let mutation = with_id(open(&mut source), 1, 1, &put("a", "1"));
    assert_eq!(version(&source.one(mutation.clone())), 2);
    let before = source.read("a");
    source.seal();
    assert_eq!(source.one(put("a", "2")), Outcome::NotHere);

    let restarted = source.restarted();
    assert_eq!((restarted.machine.hosted(), restarted.machine.files()), (Vec::new(), Vec::new()));
    assert_eq!((restarted.shards.find(Token(0)), restarted.shards.sweep().unwrap()), (None, 0));
    assert_eq!((restarted.machine.has_part(), restarted.shards.highest_revision()), (true, 2));
    let (mut child, _) = restarted.build_child(0);
    assert!(!restarted.machine.has_part());
    restarted.machine.destroy(&mut Batch::default());
    assert_eq!(restarted.shards.sweep().unwrap(), 0, "the data is the child's");
    assert_eq!(version(&child.one(mutation)), 2, "the retry takes no effect");
    let head = ShardHead { epoch: Epoch(2), ..before.head };
    assert_eq!(child.read("a"), KeyRead { head, ..before });
}

#[test]
fn m2_read_that_began_before_a_seal_is_not_served_by_the_source() {
    let is_served = |weakened| {
        let mut source = Fixture::weakened(weakened);
        let shard = source.shard();
        source.seal();
        source.shards.read(&shard, DEFAULT, b"a").unwrap().is_some()
    };
    assert!(!is_served(Weakened::default()));
    assert!(is_served(Weakened::by(Weaken::CacheGivenShards)));
}

#[test]
fn ttl_continues_in_a_child_whose_clock_is_hours_ahead() {
    let mut source = Fixture::new();
    let Op::Put(plain) = put("a", "1") else { unreachable!() };
    source.one(Op::Put(op::Put { ttl_ms: NonZeroU64::new(5_000), ..plain }));
    source.seal();
    let (mut child, _) = source.build_child(3 * 3_600_000);
    child.idle_for(4_900);
    assert!(child.read("a").value.is_some());
    let due_in_ms = child.machine.next_expiry_ms().unwrap() - child.time_ms();
    assert!(due_in_ms <= 100, "{due_in_ms}");
    child.idle_for(100);
    assert_eq!(child.read("a").value, None);
}

#[test]
fn mark_has_the_same_revision_and_clock_after_a_merge() {
    let mark = |it: &Fixture| {
        let head = exported_head(it.machine.first_rows().remove(0).1).unwrap();
        assert_eq!(head, ShardHead { prefix: Prefix(0), ..it.read("a").head });
        (head.revision, head.shard_time_ms(it.time_ms()))
    };
    let mut source = Fixture::new();
    source.one(put("a", "1"));
    let before = mark(&source);
    source.seal();
    assert!(source.machine.first_rows().is_empty());
    assert_eq!(mark(&source.build_child(3 * 3_600_000).0), before);
}

#[test]
fn checksum_of_a_part_depends_on_its_records_but_not_on_its_prefix() {
    let checksum = |skipped_prefixes: u64, puts: u64| {
        let mut source = Fixture::open(Arc::new(MemoryEngine::default()));
        *source.shards.next_prefix.lock() += skipped_prefixes;
        source.one(Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) }));
        source.all((0..puts).map(|_| put("a", "1")));
        source.seal();
        source.build_child(0).1
    };
    assert_eq!(checksum(0, 1), checksum(5, 1));
    assert_ne!(checksum(0, 1), checksum(0, 2));
}

#[test]
fn unused_part_is_deleted_with_its_source_after_its_last_reader() {
    let mut source = Fixture::new();
    source.one(put("a", "1"));
    let reader = source.shard();
    source.seal();
    source.machine.destroy(&mut Batch::default());
    assert_eq!((source.machine.has_part(), source.shards.sweep().unwrap()), (false, 0));
    drop(reader);
    assert_eq!(source.shards.sweep().unwrap(), 1);
}

#[test]
fn corrupt_source_drops_its_part_but_keeps_the_data_for_a_salvage() {
    let mut source = Fixture::new();
    source.one(put("a", "1"));
    source.seal();
    // The fixture's state row holds only a time.
    let mut batch = Batch::default();
    batch.delete(state_key(SOURCE));
    source.engine.apply(batch).unwrap();
    source.shards.condemn(SOURCE).unwrap();
    source.shards.set_aside_if_condemned(SOURCE).unwrap();
    let copy = DamagedCopy::stored(source.engine.as_ref(), SOURCE).unwrap().unwrap();
    assert_eq!((copy.heads().unwrap().len(), source.shards.sweep().unwrap()), (1, 0));
    assert!(!source.machine.has_part() && !source.restarted().machine.has_part());
}

#[test]
fn recovery_takes_its_shards_from_the_part_of_a_frozen_source() {
    let mut frozen = Fixture::new();
    let mutation = with_id(open(&mut frozen), 1, 1, &put("a", "1"));
    frozen.one(mutation.clone());
    frozen.seal();
    let wanted = rebuild(v1::RebuiltShard { shard: SHARD.0, epoch: 1 << 20, slice: 0 }, 0);
    let mut batch = Batch::default();
    frozen.machine.recover_into(CHILD, &wanted, &mut batch).unwrap();
    frozen.engine.apply(batch).unwrap();
    assert_eq!(frozen.engine.rows(key::records_range(SOURCE), 1).unwrap(), []);
    frozen.machine.destroy(&mut Batch::default());
    assert_eq!(frozen.shards.sweep().unwrap(), 0);

    let mut rebuilt = frozen.child();
    assert_eq!(rebuilt.read("a").value.unwrap().value, "1");
    assert_eq!(rebuilt.one(mutation), Outcome::WriterExpired);
    assert_eq!(version(&rebuilt.one(put("a", "2"))), (1 << 40) + 3);
}

#[test]
fn head_cache_is_dropped_only_once_its_replica_is_both_destroyed_and_closed() {
    let is_kept = |is_destroyed: bool, is_closed: bool| {
        let mut source = Fixture::new();
        source.one(put("a", "1"));
        if is_destroyed {
            source.machine.destroy(&mut Batch::default());
        }
        let shards = Arc::clone(&source.shards);
        let _open = (!is_closed).then_some(source);
        ShardMachine::open(CHILD, Arc::clone(&shards)).unwrap();
        shards.cache.read().contains_key(&SOURCE)
    };
    assert!(is_kept(true, false), "a new replica destroys the old state, and keeps the machine");
    assert!(is_kept(false, true), "a recovery needs the revisions");
    assert!(!is_kept(true, true));
}
