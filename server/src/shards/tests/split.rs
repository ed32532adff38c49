//! Tests of giving shards to another group (S6 to S8, H8).

use annulus_proto::v1;

use super::dedup::{open, with_id};
use super::*;

pub(super) const CHILD: GroupId = GroupId(10);

impl Fixture {
    /// Applies a split that gives [`SHARD`] away.
    pub(super) fn split(&mut self, to: Option<GroupId>) {
        let mut batch = Batch::default();
        self.machine.give(&[SHARD], to, &mut batch);
        self.engine.apply(batch).unwrap();
        self.machine.batch_visible(self.time_ms());
        self.has_split = true;
    }

    /// The same node, with the child's state machine.
    pub(super) fn child(&self) -> Self {
        let (engine, shards) = (Arc::clone(&self.engine), Arc::clone(&self.shards));
        let machine = ShardMachine::open(CHILD, Arc::clone(&shards)).unwrap();
        Self { engine, shards, machine, has_split: false, ..*self }
    }
}

#[test]
fn child_keeps_keys_revisions_and_writers() {
    let mut parent = Fixture::new();
    let mutation = with_id(open(&mut parent), 1, 1, &put("a", "1"));
    assert_eq!(version(&parent.one(mutation.clone())), 2);
    let before = parent.read("a");
    parent.split(Some(CHILD));
    assert_eq!((parent.one(put("a", "2")), parent.shards.sweep().unwrap()), (Outcome::NotHere, 0));

    let restarted = parent.restarted();
    assert_eq!((restarted.machine.hosted(), restarted.shards.sweep().unwrap()), (Vec::new(), 0));
    let mut child = restarted.child();
    assert_eq!(version(&child.one(mutation)), 2, "the retry takes no effect");
    let head = ShardHead { epoch: Epoch(2), ..before.head };
    assert_eq!(child.read("a"), KeyRead { head, ..before });
}

#[test]
fn dropped_shard_is_deleted_after_its_last_reader() {
    let mut parent = Fixture::new();
    parent.one(put("a", "1"));
    let reader = parent.shards.find(Token(0));
    parent.split(None);
    assert_eq!((parent.shards.find(Token(0)), parent.shards.sweep().unwrap()), (None, 0));
    drop(reader);
    assert_eq!(parent.shards.sweep().unwrap(), 1);
}

#[test]
fn s6_read_that_began_before_a_split_is_not_served_by_the_parent() {
    let is_served = |weakened| {
        let mut parent = Fixture::weakened(weakened);
        let shard = parent.shards.find(Token(0)).unwrap();
        parent.split(Some(CHILD));
        parent.child().one(put("a", "new"));
        parent.shards.read(&shard, DEFAULT, b"a").unwrap().is_some()
    };
    assert!(!is_served(Weakened::default()));
    assert!(is_served(Weakened::by(Weaken::CacheGivenShards)));
}

#[test]
fn s7_parent_does_not_create_a_given_shard_again() {
    let mut parent = Fixture::new();
    parent.split(Some(CHILD));
    let create = || Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) });
    assert_eq!(parent.one(create()), Outcome::NotHere);
    parent.has_split = false;
    assert_ne!(parent.one(create()), Outcome::NotHere);
}

#[test]
fn s8_parent_that_replays_its_log_does_not_displace_the_child() {
    let serving = |weakened| {
        let mut parent = Fixture::weakened(weakened);
        parent.split(Some(CHILD));
        parent.child();
        parent.has_split = false;
        parent.one(Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) }));
        let during = parent.shards.find(Token(0)).map(|shard| shard.group);
        parent.split(None);
        (during, parent.shards.find(Token(0)).map(|shard| shard.group))
    };
    assert_eq!(serving(Weakened::default()), (Some(CHILD), Some(CHILD)));
    assert_eq!(serving(Weakened::by(Weaken::LastGroupServes)), (Some(GroupId(9)), None));
}

pub(super) fn rebuild(shard: v1::RebuiltShard, highest_revision: u64) -> v1::RebuildGroup {
    let shards = vec![shard];
    v1::RebuildGroup { shards, shards_total: 1, highest_revision, ..Default::default() }
}

#[test]
fn recovery_keeps_keys_and_ends_writers_and_revisions_jump() {
    let mut frozen = Fixture::new();
    let mutation = with_id(open(&mut frozen), 1, 1, &put("a", "1"));
    frozen.one(mutation.clone());
    let wanted = |shard, epoch| rebuild(v1::RebuiltShard { shard, epoch, slice: 0 }, 0);
    let mut batch = Batch::default();
    assert!(frozen.machine.recover_into(CHILD, &wanted(4, 1 << 20), &mut batch).is_err());
    assert!(frozen.machine.recover_into(CHILD, &wanted(SHARD.0, 1), &mut batch).is_err());
    frozen.machine.recover_into(CHILD, &wanted(SHARD.0, 1 << 20), &mut batch).unwrap();
    frozen.engine.apply(batch).unwrap();
    frozen.machine.destroy(&mut Batch::default());
    assert_eq!(frozen.shards.sweep().unwrap(), 0);

    let mut rebuilt = frozen.child();
    assert_eq!(rebuilt.read("a").value.unwrap().value, "1");
    assert_eq!(rebuilt.one(mutation), Outcome::WriterExpired);
    assert_eq!(version(&rebuilt.one(put("a", "2"))), (1 << 40) + 3);
}

#[test]
fn shard_without_a_copy_is_recreated_empty_above_all_lost_revisions() {
    let node = Fixture::open(Arc::new(MemoryEngine::default()));
    let mut batch = Batch::default();
    let wanted = |slice| rebuild(v1::RebuiltShard { shard: SHARD.0, epoch: 2 << 20, slice }, 0);
    assert!(node.shards.recreate(CHILD, &wanted(1), &mut batch).is_err());
    node.shards.recreate(CHILD, &wanted(0), &mut batch).unwrap();
    node.engine.apply(batch).unwrap();
    assert_eq!(version(&node.child().one(put("a", "1"))), (2 << 40) + 1);
}

#[test]
fn rebuilt_shards_pass_a_revision_that_only_other_nodes_have_seen() {
    let wanted = rebuild(v1::RebuiltShard { shard: SHARD.0, epoch: 1 << 20, slice: 0 }, 7 << 40);
    for has_copy in [false, true] {
        let engine = Arc::new(MemoryEngine::default());
        let node = if has_copy { Fixture::new() } else { Fixture::open(engine) };
        let mut batch = Batch::default();
        if has_copy {
            node.machine.recover_into(CHILD, &wanted, &mut batch).unwrap();
        } else {
            node.shards.recreate(CHILD, &wanted, &mut batch).unwrap();
        }
        node.engine.apply(batch).unwrap();
        let mut rebuilt = node.child();
        assert_eq!(version(&rebuilt.one(put("a", "1"))), (8 << 40) + 1);
        assert_eq!(rebuilt.shards.highest_revision(), (8 << 40) + 1);
    }
}
