//! Tests of merges: `seals` covers M1 to M7, `remains` covers M8 and M9, and `clock` covers W5.
//!
//! The first source has shard 1 and the second has shard 2. A replica's id is its group's id plus its node's.

mod clock;
mod remains;
mod seals;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::features::MERGE_VERSION;
use annulus_types::{Error, GroupId, NodeId, ReplicaId, ShardId};
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::entry::SealEntry;
use crate::error::HostError;
use crate::group::Group;
use crate::host::open::GroupSpec;
use crate::membership::Change;
use crate::testing::support::cells::Cells;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, GROUP, Rows};
use crate::weaken::{Weaken, Weakened};

const FIRST: GroupId = GroupId(100);
const SECOND: GroupId = GroupId(200);
const CHILD: GroupId = GroupId(300);
/// The child's values right after a merge.
const BOTH: [(u64, u8); 2] = [(1, 1), (2, 1)];

fn replica(group: GroupId, node: u32) -> ReplicaId {
    ReplicaId(group.0 + u64::from(node))
}

async fn set(group: &Group, shard: u64, value: u8) {
    group.propose(ShardId(shard), Bytes::from(vec![value]), TIMEOUT).await.unwrap();
}

struct Sources(TestCluster);

impl Sources {
    /// Two groups with value 1 in their shards, which node 1 leads and all nodes have applied.
    async fn new(nodes: u32, weaken: Weakened) -> Self {
        Box::pin(Self::at_version(nodes, MERGE_VERSION, weaken)).await
    }

    async fn at_version(nodes: u32, version: u16, weaken: Weakened) -> Self {
        let sources = Self(TestCluster::new(nodes, 600, weaken).await);
        for (group, shard) in [(FIRST, 1), (SECOND, 2)] {
            for node in 2..=nodes {
                sources.open(node, group).await.unwrap();
            }
            let initial_members =
                (1..=nodes).map(|node| (replica(group, node), NodeId(node))).collect();
            let spec = GroupSpec { group, replica: replica(group, 1), initial_members };
            sources.0.host(1).open_group(spec, sources.cells(1, group)).await.unwrap();
            let leader = sources.leader(group, &[1]).await;
            leader.upgrade_version(version, || Ok(())).await.unwrap();
            set(&leader, shard, 1).await;
            until("all nodes have the shard", || {
                (1..=nodes).all(|node| sources.values(node, group) == [(shard, 1)])
            })
            .await;
        }
        pass(ms(50)).await;
        sources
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

    /// The groups of which a node has a replica, without the one that every test cluster has.
    fn stored(&self, node: u32) -> Vec<GroupId> {
        let stored = self.0.host(node).stored_replicas().into_iter();
        stored.map(|(group, _)| group).filter(|group| *group != GROUP).collect()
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

    /// Does the background work of `nodes` until `holds`, or for at most `limit`. Returns whether it holds.
    async fn run(&self, nodes: &[u32], limit: Duration, holds: impl Fn() -> bool) -> bool {
        let deadline = Instant::now() + limit;
        let everyone = |_: GroupId| -> Vec<NodeId> { (1..=3).map(NodeId).collect() };
        while !holds() && Instant::now() < deadline {
            for &node in nodes {
                self.0.host(node).remains().resolve(&everyone).await;
                for (group, _) in self.0.host(node).claim_children() {
                    self.open(node, group).await.unwrap();
                }
            }
            pass(ms(500)).await;
        }
        holds()
    }

    async fn leader(&self, group: GroupId, nodes: &[u32]) -> Arc<Group> {
        let find =
            || nodes.iter().map(|node| self.group(*node, group)).find(|it| it.status().lease_valid);
        until("the group has a leader", || find().is_some()).await;
        find().expect("a leader was just found")
    }

    fn pairs(&self, parent: GroupId, child: GroupId) -> Vec<v1::ReplicaPair> {
        let pair = |node: NodeId| v1::ReplicaPair {
            parent: replica(parent, node.0).0,
            child: replica(child, node.0).0,
            node: node.0,
        };
        self.group(1, parent).membership().members.iter().map(|member| pair(member.node)).collect()
    }

    fn command(&self) -> v1::MergeGroups {
        let source = |group: GroupId, shard: u64| v1::MergeSource {
            group: group.0,
            membership_index: self.group(1, group).membership().index,
            replicas: self.pairs(group, CHILD),
            shards: vec![shard],
        };
        let (first, second) = (Some(source(FIRST, 1)), Some(source(SECOND, 2)));
        v1::MergeGroups { child: CHILD.0, first, second, second_generation: 0 }
    }

    async fn merge(&self) -> Result<(), Error> {
        self.0.host(1).merge(self.command()).await
    }

    /// Proposes only the first seal, like a leader that then stalls. Its index is too low by `behind`.
    async fn seal_first(&self, behind: u64) {
        let first = self.group(1, FIRST);
        let seal = SealEntry {
            header: first.handover_header(MERGE_VERSION),
            after: first.applied_index() - behind,
            second_after: self.group(1, SECOND).applied_index(),
            command: self.command(),
        };
        first.propose_control(seal.encode()).await.unwrap();
    }

    async fn remove_node_3(&self, group: GroupId) -> Result<(), Error> {
        let leader = self.leader(group, &[1, 2]).await;
        let change = Change { remove: Some(replica(group, 3)), ..Change::default() };
        leader.change_membership(leader.membership().index, change, TIMEOUT).await.map(drop)
    }

    /// Blocks the first source's apply on a node until the returned sender is dropped.
    async fn hold_apply(&self, node: u32) -> oneshot::Sender<()> {
        let (release, released) = oneshot::channel::<()>();
        let group = self.group(node, FIRST);
        let hold =
            group.raft.external_state_machine_request(|_| Box::pin(async { drop(released.await) }));
        hold.await.expect("the Raft core is running");
        release
    }

    /// Restarts a stopped node, and opens those of its replicas that still have a state.
    async fn restart(&mut self, node: u32, rows: Rows) {
        self.0.restart(node, rows).await.unwrap();
        for group in self.stored(node) {
            let opened = self.open(node, group).await;
            assert!(matches!(opened, Ok(()) | Err(HostError::StateLost { .. })), "{opened:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn child_takes_both_shards_without_a_snapshot_and_the_sources_go() {
    for nodes in [&[1][..], &[1, 2, 3]] {
        let sources = Sources::new(nodes.len() as u32, Weakened::default()).await;
        let started = Instant::now();
        sources.merge().await.unwrap();
        sources.open_children(nodes).await;
        let child = sources.leader(CHILD, &[1]).await;
        set(&child, 2, 7).await;
        assert!(started.elapsed() < ms(300), "{:?}", started.elapsed());
        assert_eq!((child.machine_version(), child.membership().index), (MERGE_VERSION, 1));
        assert!(child.origin().is_some_and(|origin| !origin.is_aborted));

        let last = || [FIRST, SECOND].map(|group| sources.group(1, group).applied_index());
        let before = last();
        sources.merge().await.unwrap();
        assert_eq!(last(), before, "a retry logs nothing");

        let are_gone = || nodes.iter().all(|node| sources.stored(*node) == [CHILD]);
        assert!(sources.run(nodes, TIMEOUT, are_gone).await);
        for &node in nodes {
            assert_eq!(sources.values(node, CHILD), [(1, 1), (2, 7)]);
            assert_eq!(sources.group(node, CHILD).origin(), child.origin());
            assert_eq!(sources.group(node, CHILD).log.state().purged.map(|id| id.index), Some(1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn child_that_never_opened_is_built_again_after_a_restart() {
    let mut sources = Sources::new(3, Weakened::default()).await;
    sources.merge().await.unwrap();
    sources.0.host(1).wait_for_children().await;
    // One node keeps its base state, and the others replay the seals.
    for (node, rows) in [(1, Rows::Kept), (2, Rows::SyncedOnly), (3, Rows::Lost)] {
        sources.0.stop(node, Crash::PowerCut).await;
        sources.restart(node, rows).await;
    }
    sources.open_children(&[1, 2, 3]).await;
    let child = sources.leader(CHILD, &[1, 2, 3]).await;
    for node in 1..=3 {
        assert_eq!(sources.values(node, CHILD), BOTH);
        assert_eq!(sources.group(node, CHILD).origin(), child.origin());
    }
}

#[tokio::test(start_paused = true)]
async fn merge_needs_version_5_and_an_engine_with_checkpoints() {
    let older = Box::pin(Sources::at_version(1, 4, Weakened::default())).await;
    let mut unsafe_engine = Sources::new(1, Weakened::default()).await;
    unsafe_engine.0.stop(1, Crash::Kill).await;
    unsafe_engine.0.distrust_engine(1);
    unsafe_engine.restart(1, Rows::Kept).await;
    for (sources, reason) in [(older, "versions 4 and 4"), (unsafe_engine, "cannot merge groups")] {
        let error = sources.merge().await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(sources.values(1, FIRST), [(1, 1)]);
    }
}

#[tokio::test(start_paused = true)]
async fn command_with_other_members_or_shards_seals_nothing() {
    let changes: [fn(&mut v1::MergeSource); 5] = [
        |source| source.membership_index += 1,
        |source| source.replicas[2].parent += 1,
        |source| source.replicas[2].child += 1,
        |source| source.shards.push(3),
        |source| source.group = CHILD.0,
    ];
    let sources = Sources::new(3, Weakened::default()).await;
    for change in changes {
        let (mut one, mut other) = (sources.command(), sources.command());
        change(one.first.as_mut().unwrap());
        change(other.second.as_mut().unwrap());
        for command in [one, other] {
            sources.0.host(1).merge(command).await.unwrap_err();
        }
    }
    assert!([FIRST, SECOND].iter().all(|group| sources.group(1, *group).seal().is_none()));
}

#[tokio::test(start_paused = true)]
async fn merge_waits_until_every_voter_has_applied_the_splits_of_its_sources() {
    const SPLIT_OFF: GroupId = GroupId(400);
    let sources = Sources::new(3, Weakened::default()).await;
    let first = sources.group(1, FIRST);
    set(&first, 3, 1).await;
    pass(ms(50)).await;
    let held = sources.hold_apply(3).await;
    let split = v1::SplitGroup {
        child: SPLIT_OFF.0,
        membership_index: first.membership().index,
        replicas: sources.pairs(FIRST, SPLIT_OFF),
        keep: vec![1],
        give: vec![3],
    };
    sources.0.host(1).split(Arc::clone(&first), split).await.unwrap();
    let is_durable = |node| first.replica.checkpoint_of(replica(FIRST, node)) >= first.last_split();
    until("a majority has the split", || is_durable(1) && is_durable(2)).await;
    sources.merge().await.unwrap_err();
    drop(held);
    until("node 3 has the split", || is_durable(3)).await;
    sources.merge().await.unwrap();
}
