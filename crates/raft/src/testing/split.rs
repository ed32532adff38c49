//! Tests of splits (S1 to S5) and of a node's part in a recovery (H8).
//!
//! The parent has the shards 1 and 2, and gives 2 to the child. A replica's id is its group's id plus its node's.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_types::{Error, GroupId, NodeId, ReplicaId, ShardId};
use annulus_wal::{Entry, EntryId};
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::HostError;
use crate::group::Group;
use crate::host::open::GroupSpec;
use crate::machine::Machine as _;
use crate::membership::Change;
use crate::testing::support::cells::Cells;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows};
use crate::weaken::{Weaken, Weakened};

const PARENT: GroupId = GroupId(100);
const CHILD: GroupId = GroupId(200);

fn replica(group: GroupId, node: u32) -> ReplicaId {
    ReplicaId(group.0 + u64::from(node))
}

struct Family(TestCluster);

impl Family {
    /// A parent with value 1 in both shards, which node 1 leads and all nodes have applied.
    async fn new(nodes: u32, weaken: Weakened) -> Self {
        let family = Self(TestCluster::new(nodes, 500, weaken).await);
        for node in 2..=nodes {
            family.open(node, PARENT).await.unwrap();
        }
        let initial_members =
            (1..=nodes).map(|node| (replica(PARENT, node), NodeId(node))).collect();
        let spec = GroupSpec { group: PARENT, replica: replica(PARENT, 1), initial_members };
        family.0.host(1).open_group(spec, family.cells(1, PARENT)).await.unwrap();
        let parent = family.leader(PARENT, &[1]).await;
        parent.upgrade_version(3, || Ok(())).await.unwrap();
        set(&parent, 1, 1).await;
        set(&parent, 2, 1).await;
        until("all nodes have both shards", || {
            (1..=nodes).all(|node| family.values(node, PARENT).len() == 2)
        })
        .await;
        pass(ms(50)).await;
        family
    }

    fn cells(&self, node: u32, group: GroupId) -> Arc<Cells> {
        Arc::new(Cells(Arc::clone(self.0.host(node).engine()), group))
    }

    fn values(&self, node: u32, group: GroupId) -> Vec<(u64, u8)> {
        self.cells(node, group).values().into_iter().collect()
    }

    fn group(&self, node: u32, group: GroupId) -> Arc<Group> {
        self.0.host(node).group(group).expect("the replica is open")
    }

    async fn open(&self, node: u32, group: GroupId) -> Result<(), HostError> {
        let spec =
            GroupSpec { group, replica: replica(group, node), initial_members: BTreeMap::new() };
        self.0.host(node).open_group(spec, self.cells(node, group)).await.map(drop)
    }

    async fn open_children(&self, nodes: &[u32]) {
        for &node in nodes {
            let host = self.0.host(node);
            tokio::time::timeout(TIMEOUT, host.wait_for_children())
                .await
                .expect("a child is pending");
            assert_eq!(host.claim_children(), [(CHILD, replica(CHILD, node))]);
            self.open(node, CHILD).await.unwrap();
        }
    }

    async fn leader(&self, group: GroupId, nodes: &[u32]) -> Arc<Group> {
        let find =
            || nodes.iter().map(|node| self.group(*node, group)).find(|it| it.status().lease_valid);
        until("the group has a leader", || find().is_some()).await;
        find().expect("a leader was just found")
    }

    fn command(&self) -> v1::SplitGroup {
        let membership = self.group(1, PARENT).membership();
        let pair = |node: NodeId| v1::ReplicaPair {
            parent: replica(PARENT, node.0).0,
            child: replica(CHILD, node.0).0,
            node: node.0,
        };
        let replicas = membership.members.iter().map(|member| pair(member.node)).collect();
        let (keep, give) = (vec![1], vec![2]);
        v1::SplitGroup { child: CHILD.0, membership_index: membership.index, replicas, keep, give }
    }

    async fn split(&self, command: v1::SplitGroup) -> Result<(), Error> {
        self.0.host(1).split(self.group(1, PARENT), command).await
    }

    async fn remove_node_3(&self) -> Result<(), Error> {
        let parent = self.group(1, PARENT);
        let change = Change { remove: Some(replica(PARENT, 3)), ..Change::default() };
        parent.change_membership(parent.membership().index, change, TIMEOUT).await.map(drop)
    }

    /// Blocks the parent's apply on a node until the returned sender is dropped.
    async fn hold_apply(&self, node: u32) -> oneshot::Sender<()> {
        let (release, released) = oneshot::channel::<()>();
        let group = self.group(node, PARENT);
        let hold =
            group.raft.external_state_machine_request(|_| Box::pin(async { drop(released.await) }));
        hold.await.expect("the Raft core is running");
        release
    }

    async fn restart(&mut self, node: u32, rows: Rows) {
        self.0.restart(node, rows).await.unwrap();
        self.open(node, PARENT).await.unwrap();
    }
}

async fn set(group: &Group, shard: u64, value: u8) {
    group.propose(ShardId(shard), Bytes::from(vec![value]), TIMEOUT).await.unwrap();
}

/// Drops the log up to the last split without waiting for checkpoints, as a power cut can (L7).
async fn purge_split(parent: &Group) {
    parent.raft.trigger().snapshot().await.unwrap();
    while parent.log.state().purged.is_none() {
        parent.raft.trigger().purge_log(parent.last_split()).await.unwrap();
        pass(ms(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn child_elects_a_leader_from_its_base_state_without_a_snapshot() {
    for nodes in [&[1][..], &[1, 2, 3]] {
        let family = Box::pin(Family::new(nodes.len() as u32, Weakened::default())).await;
        let started = Instant::now();
        family.split(family.command()).await.unwrap();
        family.open_children(nodes).await;
        let child = family.leader(CHILD, &[1]).await;
        set(&child, 2, 7).await;
        assert!(started.elapsed() < ms(150), "{:?}", started.elapsed());
        assert_eq!((child.machine_version(), child.membership().index), (3, 1));

        let last = family.group(1, PARENT).applied_index();
        family.split(family.command()).await.unwrap();
        assert_eq!(family.group(1, PARENT).applied_index(), last, "a retry logs nothing");
        for &node in nodes {
            until("the child has replicated", || family.values(node, CHILD) == [(2, 7)]).await;
            assert_eq!(family.values(node, PARENT), [(1, 1)]);
            assert_eq!(family.group(node, CHILD).log.state().purged.map(|id| id.index), Some(1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn child_that_never_opened_is_found_after_a_restart() {
    let mut family = Box::pin(Family::new(3, Weakened::default())).await;
    family.split(family.command()).await.unwrap();
    // One node keeps its base state, and the others replay the split.
    for (node, rows) in [(1, Rows::Kept), (2, Rows::SyncedOnly), (3, Rows::Lost)] {
        family.0.stop(node, Crash::PowerCut).await;
        family.restart(node, rows).await;
    }
    family.open_children(&[1, 2, 3]).await;
    family.leader(CHILD, &[1, 2, 3]).await;
    assert!((1..=3).all(|node| family.values(node, CHILD) == [(2, 1)]));
}

/// How many of four invalid commands split the group.
async fn invalid_splits(weaken: Weakened) -> usize {
    let changes: [fn(&mut v1::SplitGroup); 4] = [
        |command| command.membership_index += 1,
        |command| command.replicas[2].parent += 1,
        |command| command.replicas.truncate(2),
        |command| command.keep.push(3),
    ];
    let mut accepted = 0;
    for change in changes {
        let family = Box::pin(Family::new(3, weaken)).await;
        let mut command = family.command();
        change(&mut command);
        let is_split = family.split(command).await.is_ok();
        assert_eq!(family.values(1, PARENT).len() == 1, is_split);
        accepted += usize::from(is_split);
    }
    accepted
}

#[tokio::test(start_paused = true)]
async fn s1_split_with_other_members_or_shards_changes_nothing() {
    assert_eq!(Box::pin(invalid_splits(Weakened::default())).await, 0);
    assert_eq!(Box::pin(invalid_splits(Weakened::by(Weaken::SplitUnchecked))).await, 4);
}

/// Whether the child's shard survives a power cut of all nodes right after the child has opened.
async fn survives_power_cut(weaken: Weakened) -> bool {
    let mut family = Box::pin(Family::new(3, weaken)).await;
    family.split(family.command()).await.unwrap();
    family.open_children(&[1, 2, 3]).await;
    for node in 1..=3 {
        family.0.stop(node, Crash::PowerCut).await;
    }
    for node in 1..=3 {
        family.restart(node, Rows::SyncedOnly).await;
    }
    family.leader(PARENT, &[1, 2, 3]).await;
    (1..=3).any(|node| family.values(node, CHILD) == [(2, 1)])
}

#[tokio::test(start_paused = true)]
async fn s2_base_state_is_durable_before_the_childs_log_exists() {
    assert!(Box::pin(survives_power_cut(Weakened::default())).await);
    assert!(!Box::pin(survives_power_cut(Weakened::by(Weaken::ChildBeforeDurable))).await);
}

/// The child's value on a node that applies the split after its child has caught up by snapshot.
async fn value_after_a_late_split(weaken: Weakened) -> Vec<(u64, u8)> {
    let family = Box::pin(Family::new(3, weaken)).await;
    let held = family.hold_apply(3).await;
    family.split(family.command()).await.unwrap();
    family.open_children(&[1, 2]).await;
    family.open(3, CHILD).await.unwrap();
    set(&*family.leader(CHILD, &[1, 2]).await, 2, 7).await;
    until("node 3 has the write", || family.values(3, CHILD) == [(2, 7)]).await;
    drop(held);
    until("node 3 has applied the split", || family.group(3, PARENT).last_split() > 0).await;
    assert_eq!(family.values(3, PARENT), [(1, 1)]);
    family.values(3, CHILD)
}

#[tokio::test(start_paused = true)]
async fn s3_child_is_created_once_per_node() {
    assert_eq!(Box::pin(value_after_a_late_split(Weakened::default())).await, [(2, 7)]);
    let again = Weakened::by(Weaken::ChildCreatedAgain);
    assert_eq!(Box::pin(value_after_a_late_split(again)).await, [(2, 1)]);
}

async fn splits_with_a_lagging_voter(weaken: Weakened) -> bool {
    let mut family = Box::pin(Family::new(3, weaken)).await;
    family.0.stop(3, Crash::Kill).await;
    set(&family.group(1, PARENT), 1, 2).await;
    let is_split = family.split(family.command()).await.is_ok();
    set(&family.group(1, PARENT), 1, 3).await;
    is_split
}

/// Whether a voter is removed while only the leader has applied the split.
async fn changes_members_after_an_unapplied_split(weaken: Weakened) -> bool {
    let family = Box::pin(Family::new(3, weaken)).await;
    let held = (family.hold_apply(2).await, family.hold_apply(3).await);
    family.split(family.command()).await.unwrap();
    let is_changed = family.remove_node_3().await.is_ok();
    drop(held);
    family.remove_node_3().await.unwrap();
    is_changed
}

#[tokio::test(start_paused = true)]
async fn s4_no_voter_can_skip_a_split_before_a_majority_has_applied_it() {
    assert!(!Box::pin(splits_with_a_lagging_voter(Weakened::default())).await);
    assert!(
        Box::pin(splits_with_a_lagging_voter(Weakened::by(Weaken::SplitWithoutAllVoters))).await
    );
    assert!(!Box::pin(changes_members_after_an_unapplied_split(Weakened::default())).await);
    let early = Weakened::by(Weaken::ChangeBeforeCheckpoint);
    assert!(Box::pin(changes_members_after_an_unapplied_split(early)).await);
}

/// Of five voters, only the leader applies the split, and two skip it. Returns whether these two claim a checkpoint
/// after the split, and whether the leader would believe them, as it must not if they run release 0.1.3.
async fn counts_voters_that_skipped_a_split(weaken: Weakened) -> (bool, bool) {
    let mut family = Box::pin(Family::new(5, weaken)).await;
    let _held = (family.hold_apply(2).await, family.hold_apply(3).await);
    for node in [4, 5] {
        family.0.stop(node, Crash::Kill).await;
    }
    family.split(family.command()).await.unwrap();
    let parent = family.group(1, PARENT);
    let (split, checkpoints) = (parent.last_split(), &parent.replica.checkpoints);
    purge_split(&parent).await;
    for node in [4, 5] {
        family.restart(node, Rows::Kept).await;
        until("the node has the snapshot", || family.group(node, PARENT).last_split() > 0).await;
    }
    pass(ms(3_000)).await;
    let claims = |node| family.group(node, PARENT).replica.checkpoints.counted() >= split;
    let has_claimed = claims(4) || claims(5);
    for node in [4, 5] {
        checkpoints.record_report(replica(PARENT, node), split);
    }
    parent.replica.update_majority_checkpoint();
    let has_believed = checkpoints.majority() >= split;

    family.open_children(&[1, 4, 5]).await;
    until("they count once the child has reached them", || {
        claims(4) && claims(5) && checkpoints.majority() >= split
    })
    .await;
    (has_claimed, has_believed)
}

#[tokio::test(start_paused = true)]
async fn s4_voter_that_skipped_a_split_does_not_count_towards_a_purge() {
    let counts = |weaken| Box::pin(counts_voters_that_skipped_a_split(weaken));
    assert_eq!(counts(Weakened::default()).await, (false, false));
    assert_eq!(counts(Weakened::by(Weaken::SkippedSplitCounts)).await, (true, true));
}

#[tokio::test(start_paused = true)]
async fn voter_that_skipped_a_split_may_purge_its_own_log_and_does_not_keep_syncing() {
    let mut family = Box::pin(Family::new(3, Weakened::default())).await;
    family.0.stop(3, Crash::Kill).await;
    family.split(family.command()).await.unwrap();
    let parent = family.group(1, PARENT);
    let split = parent.last_split();
    purge_split(&parent).await;
    // The second start finds the snapshot installed.
    for _ in 0..2 {
        family.restart(3, Rows::Kept).await;
        let group = family.group(3, PARENT);
        let checkpoints = &group.replica.checkpoints;
        until("the log may be purged", || checkpoints.max_purge_index() >= split).await;
        let taken = checkpoints.own();
        set(&parent, 1, 2).await;
        pass(ms(3_000)).await;
        assert_eq!((checkpoints.own(), checkpoints.counted()), (taken, split - 1));
        drop(group);
        family.0.stop(3, Crash::Kill).await;
    }
}

/// Node 3 misses the split, and is then removed from the parent or sent a snapshot. Node 1 dies for good. Returns
/// whether the child still has a majority.
async fn child_survives_a_skipped_split(is_removed: bool, weaken: Weakened) -> bool {
    let mut family = Box::pin(Family::new(3, weaken)).await;
    family.0.stop(3, Crash::Kill).await;
    family.split(family.command()).await.unwrap();
    family.open_children(&[1, 2]).await;
    set(&*family.leader(CHILD, &[1, 2]).await, 2, 7).await;
    let parent = family.group(1, PARENT);
    if is_removed {
        family.remove_node_3().await.unwrap();
        family.restart(3, Rows::Kept).await;
        let retired =
            family.0.host(3).retirement().retire(PARENT, replica(PARENT, 3), &[], 0, TIMEOUT).await;
        assert_eq!(retired.is_ok(), family.0.host(3).pending_children().is_empty(), "{retired:?}");
    } else {
        purge_split(&parent).await;
        family.restart(3, Rows::Kept).await;
        until("node 3 has the snapshot", || family.group(3, PARENT).last_split() > 0).await;
    }
    assert_eq!(family.values(3, CHILD), []);
    family.0.stop(1, Crash::Kill).await;
    if family.0.host(3).pending_children().is_empty() {
        return false;
    }
    family.open_children(&[3]).await;
    set(&*family.leader(CHILD, &[2]).await, 2, 8).await;
    until("node 3 has the write", || family.values(3, CHILD) == [(2, 8)]).await;
    true
}

#[tokio::test(start_paused = true)]
async fn s5_node_that_skips_a_split_gets_an_empty_child() {
    for is_removed in [false, true] {
        assert!(Box::pin(child_survives_a_skipped_split(is_removed, Weakened::default())).await);
        let forgetful = Weakened::by(Weaken::ForgetSkippedChild);
        assert!(!Box::pin(child_survives_a_skipped_split(is_removed, forgetful)).await);
    }
}

#[tokio::test(start_paused = true)]
async fn frozen_replica_applies_its_whole_log_and_seeds_a_new_group() {
    let mut family = Box::pin(Family::new(3, Weakened::default())).await;
    // Node 2 gets an entry, and never learns that it is committed.
    family.0.stop(3, Crash::Kill).await;
    family.0.silence(2, 1);
    let parent = family.group(1, PARENT);
    parent.propose(ShardId(2), Bytes::from_static(&[7]), ms(100)).await.unwrap_err();
    family.0.stop(1, Crash::Kill).await;
    assert_eq!(family.values(2, PARENT), [(1, 1), (2, 1)]);

    let frozen = replica(PARENT, 2);
    assert!(!family.0.host(2).recovery().freeze(PARENT, replica(PARENT, 9)).await.unwrap());
    family.0.host(2).retirement().discard(PARENT, frozen).await.unwrap();
    assert!(
        family.0.host(2).recovery().freeze(PARENT, frozen).await.unwrap(),
        "it was not discarded"
    );
    family.0.stop(2, Crash::PowerCut).await;
    family.0.restart(2, Rows::SyncedOnly).await.unwrap();
    assert!(matches!(family.open(2, PARENT).await, Err(HostError::StateLost { .. })));

    let (host, cells) = (family.0.host(2), family.cells(2, PARENT));
    let last = host.recovery().apply_frozen(PARENT, Arc::clone(&cells) as _).await.unwrap();
    assert_eq!(last.index, parent.applied_index() + 1);
    for _ in 0..2 {
        let fill = |batch: &mut _| {
            cells.give(&[ShardId(1), ShardId(2)], Some(CHILD), batch);
            Ok(())
        };
        host.recovery().rebuild((CHILD, replica(CHILD, 2)), Some(PARENT), fill).unwrap();
    }
    family.open_children(&[2]).await;
    set(&*family.leader(CHILD, &[2]).await, 1, 8).await;
    host.retirement().discard(PARENT, frozen).await.unwrap();
    assert_eq!(family.values(2, CHILD), [(1, 8), (2, 7)]);
    assert!(matches!(family.open(2, PARENT).await, Err(HostError::Tombstone(_))));
}

#[tokio::test(start_paused = true)]
async fn frozen_replica_frees_the_log_and_remembers_rebuilds_across_a_power_cut() {
    const EPOCH: u64 = 1 << 20;
    let mut family = Box::pin(Family::new(1, Weakened::default())).await;
    family.0.stop(1, Crash::Kill).await;
    family.0.set_log_budget(1, 1 << 20);
    family.restart(1, Rows::Kept).await;
    let (host, frozen) = (family.0.host(1), replica(PARENT, 1));
    assert!(host.recovery().freeze(PARENT, frozen).await.unwrap());
    let last = host.recovery().apply_frozen(PARENT, family.cells(1, PARENT)).await.unwrap();
    let noted = host.recovery().note_rebuild(PARENT, EPOCH, 50).await.unwrap();
    assert!(noted.last_write_ms > 0);
    assert_eq!(host.recovery().note_rebuild(PARENT, EPOCH, 40).await.unwrap(), noted);

    family.0.leader_among(&[1]).await;
    for number in 0..1_000 {
        family.0.propose(1, "register", number, TIMEOUT).await.unwrap();
    }
    until("the log is purged", || host.wal().stats().bytes_on_disk <= 2 << 20).await;

    family.0.stop(1, Crash::PowerCut).await;
    family.0.restart(1, Rows::SyncedOnly).await.unwrap();
    let host = family.0.host(1);
    assert!(host.recovery().freeze(PARENT, frozen).await.unwrap());
    assert_eq!(host.recovery().apply_frozen(PARENT, family.cells(1, PARENT)).await.unwrap(), last);
    assert_eq!(family.values(1, PARENT), [(1, 1), (2, 1)]);
    assert_eq!(host.recovery().frozen_record(PARENT, frozen).unwrap(), Some(noted));
    let next = host.recovery().note_rebuild(PARENT, 2 * EPOCH, 0).await.unwrap();
    assert_eq!((next.rebuild_epoch, next.highest_revision), (2 * EPOCH, 50 + (1 << 40)));
}

#[tokio::test(start_paused = true)]
async fn frozen_replica_with_a_corrupt_log_keeps_its_applied_state() {
    let family = Box::pin(Family::new(1, Weakened::default())).await;
    let (host, parent) = (family.0.host(1), family.group(1, PARENT));
    let applied = parent.replica.progress.applied().id;
    assert!(host.recovery().freeze(PARENT, parent.replica()).await.unwrap());
    let id = EntryId { index: applied.index + 1, ..applied };
    let garbage = Entry { id, membership: false, payload: Bytes::from_static(b"garbage") };
    parent.log.append(vec![garbage], Box::new(drop));
    assert_eq!(
        host.recovery().apply_frozen(PARENT, family.cells(1, PARENT)).await.unwrap(),
        applied
    );
    assert_eq!(family.values(1, PARENT), [(1, 1), (2, 1)]);
}
