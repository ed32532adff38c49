//! Tests of the nodes that cannot build the child, and of the destruction of the sources (M8, M9).

use std::path::Path;

use annulus_engine::Batch;
use annulus_runtime::{Disk as _, Open};
use annulus_wal::StreamId;

use super::*;
use crate::storage::ownership;

/// Long enough for a node to ask the others, or to stop waiting for a slow voter.
const ASK_TIME: Duration = Duration::from_secs(8);

impl Sources {
    /// Merges while node 3 is down, and returns once the others have a settled child.
    async fn merged_without_node_3(weaken: Weakened) -> Self {
        let mut sources = Self::new(3, weaken).await;
        sources.0.stop(3, Crash::Kill).await;
        sources.merge().await.unwrap();
        sources.open_children(&[1, 2]).await;
        set(&*sources.leader(CHILD, &[1, 2]).await, 2, 7).await;
        sources
    }

    async fn destroys_sources(&self, nodes: &[u32], limit: Duration) -> bool {
        self.run(nodes, limit, || nodes.iter().all(|node| !self.stored(*node).contains(&FIRST)))
            .await
    }
}

/// Node 3 sleeps until the sources are gone, and node 1 then dies for good. Returns whether the child has a majority.
async fn child_survives_a_sleeping_voter(weaken: Weakened) -> bool {
    let mut sources = Box::pin(Sources::merged_without_node_3(weaken)).await;
    assert!(!sources.destroys_sources(&[1, 2], ms(2_000)).await, "they wait for node 3");
    assert!(sources.destroys_sources(&[1, 2], ASK_TIME).await);
    sources.0.stop(1, Crash::Kill).await;
    sources.restart(3, Rows::Kept).await;
    if !sources.destroys_sources(&[3], ASK_TIME * 3).await {
        return false;
    }
    assert_eq!(sources.stored(3), [CHILD]);
    set(&*sources.leader(CHILD, &[2, 3]).await, 1, 8).await;
    until("node 3 has both writes", || sources.values(3, CHILD) == [(1, 8), (2, 7)]).await;
    true
}

/// Whether node 2 opens an empty replica while only node 1 has the child.
async fn joins_a_lone_child(has_lost_a_source: bool, weaken: Weakened) -> bool {
    let sources = Sources::new(3, weaken).await;
    let _held = (sources.hold_apply(2).await, sources.hold_apply(3).await);
    sources.merge().await.unwrap();
    sources.open_children(&[1]).await;
    if has_lost_a_source {
        sources.group(2, FIRST).distrust("a test");
    }
    let has_joined = sources.run(&[2], ASK_TIME, || sources.stored(2).contains(&CHILD)).await;
    if has_joined {
        until("node 2 has the snapshot", || sources.values(2, CHILD) == BOTH).await;
    }
    has_joined
}

#[tokio::test(start_paused = true)]
async fn m8_voter_that_missed_the_merge_opens_an_empty_child_once_it_is_settled() {
    assert!(Box::pin(child_survives_a_sleeping_voter(Weakened::default())).await);
    assert!(!Box::pin(child_survives_a_sleeping_voter(Weakened::by(Weaken::NoEmptyChild))).await);
}

#[tokio::test(start_paused = true)]
async fn m8_only_a_node_that_lost_a_source_joins_an_unsettled_child() {
    assert!(Box::pin(joins_a_lone_child(true, Weakened::default())).await);
    assert!(!Box::pin(joins_a_lone_child(false, Weakened::default())).await);
    assert!(Box::pin(joins_a_lone_child(false, Weakened::by(Weaken::EmptyChildTooEarly))).await);
}

/// Whether node 3 opens an empty child although its log was corrupt once, and the `lost` sources are closed.
async fn joins_after_corruption(lost: &[GroupId]) -> bool {
    let mut sources = Box::pin(Sources::merged_without_node_3(Weakened::default())).await;
    assert!(sources.destroys_sources(&[1, 2], ASK_TIME).await);
    // This unreadable segment is older than all replicas, so it closes none of them.
    let path = Path::new("/log/00000000000000000000.wal");
    let segment = sources.0.disk(3).process().open(path, Open::CreateNew).unwrap();
    segment.write_all_at(b"garbage", 0).unwrap();
    sources.restart(3, Rows::Kept).await;
    let host = sources.0.host(3);
    assert!(host.wal().damage(StreamId { group: CHILD, replica: replica(CHILD, 3) }).is_some());
    for &group in lost {
        sources.group(3, group).distrust("a test");
        host.close_failed_replica(group, ReplicaId(1), false).await.unwrap();
    }
    // The node reports a replica as missing once it can no longer create it.
    assert!(sources.run(&[3], ASK_TIME * 3, || !host.can_create_child(CHILD)).await);
    sources.stored(3).contains(&CHILD)
}

#[tokio::test(start_paused = true)]
async fn m8_empty_child_needs_any_open_source_if_corruption_may_hide_its_votes() {
    assert!(Box::pin(joins_after_corruption(&[FIRST])).await);
    assert!(!Box::pin(joins_after_corruption(&[FIRST, SECOND])).await);
}

async fn destroys_the_sources_of_a_lone_child(weaken: Weakened) -> bool {
    let sources = Sources::new(3, weaken).await;
    sources.merge().await.unwrap();
    sources.open_children(&[1]).await;
    sources.destroys_sources(&[1], ASK_TIME).await
}

#[tokio::test(start_paused = true)]
async fn m9_sources_stay_until_the_child_is_settled() {
    assert!(!Box::pin(destroys_the_sources_of_a_lone_child(Weakened::default())).await);
    let early = Weakened::by(Weaken::RetireBeforeSettled);
    assert!(Box::pin(destroys_the_sources_of_a_lone_child(early)).await);
}

#[tokio::test(start_paused = true)]
async fn m9_sources_that_keep_the_log_above_its_budget_do_not_wait_for_a_dead_voter() {
    let mut sources = Box::pin(Sources::merged_without_node_3(Weakened::default())).await;
    until("node 2 has the write", || sources.values(2, CHILD) == [(1, 1), (2, 7)]).await;
    sources.0.stop(2, Crash::Kill).await;
    sources.0.set_log_budget(2, 1 << 20);
    sources.restart(2, Rows::Kept).await;
    // Each write takes at least 4 KiB of log.
    for number in 0..500 {
        sources.0.write_unguarded_at(&[1, 2], "register", number).await;
    }
    let nobody = |_: GroupId| -> Vec<NodeId> { Vec::new() };
    assert!(sources.0.host(1).remains().resolve(&nobody).await.is_empty(), "it has no budget");
    assert_eq!(sources.0.host(2).remains().resolve(&nobody).await, [FIRST, SECOND]);
}

#[tokio::test(start_paused = true)]
async fn m9_second_source_stays_while_the_first_cannot_be_examined() {
    let sources = Sources::new(1, Weakened::default()).await;
    sources.merge().await.unwrap();
    sources.open_children(&[1]).await;
    set(&*sources.leader(CHILD, &[1]).await, 2, 7).await;
    let (mut corrupt, mut mend) = (Batch::default(), Batch::default());
    corrupt.put(ownership::frozen_key(FIRST), "garbage");
    mend.delete(ownership::frozen_key(FIRST));

    sources.0.host(1).engine().apply(corrupt).unwrap();
    assert!(!sources.run(&[1], ASK_TIME, || sources.stored(1) != [FIRST, SECOND, CHILD]).await);
    sources.0.host(1).engine().apply(mend).unwrap();
    assert!(sources.run(&[1], ASK_TIME, || sources.stored(1) == [CHILD]).await);
}

#[tokio::test(start_paused = true)]
async fn m9_voter_that_the_child_has_removed_destroys_its_sources() {
    let mut sources = Box::pin(Sources::merged_without_node_3(Weakened::default())).await;
    sources.remove_node_3(CHILD).await.unwrap();
    assert!(sources.destroys_sources(&[1, 2], ASK_TIME).await);
    sources.restart(3, Rows::Kept).await;
    assert!(sources.destroys_sources(&[3], ASK_TIME).await);
    assert_eq!(sources.stored(3), []);
}

#[tokio::test(start_paused = true)]
async fn frozen_source_keeps_its_part_and_an_aborted_merge_keeps_the_second_group() {
    let sources = Sources::new(3, Weakened::default()).await;
    sources.seal_first(0).await;
    until("node 2 has applied the seal", || sources.group(2, FIRST).seal().is_some()).await;
    let (host, frozen) = (sources.0.host(2), replica(FIRST, 2));
    assert!(host.recovery().freeze(FIRST, frozen).await.unwrap());
    set(&sources.group(1, SECOND), 2, 5).await;
    sources.open_children(&[1, 3]).await;
    assert!(!sources.run(&[2], ASK_TIME, || sources.stored(2).contains(&CHILD)).await);

    // A repair may give the node a replica of the child.
    sources.open(2, CHILD).await.unwrap();
    until("node 2 has the snapshot", || sources.values(2, CHILD) == [(1, 1)]).await;
    assert!(sources.destroys_sources(&[1, 3], ASK_TIME).await);
    assert!(!sources.destroys_sources(&[2], ASK_TIME).await);
    assert_eq!(sources.stored(1), [SECOND, CHILD]);
    assert_eq!(sources.cells(2, FIRST).part(), BTreeMap::from([(1, 1)]));
    assert!(host.stored_merges(FIRST, frozen).1.is_some());
}
