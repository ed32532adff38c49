//! Tests of the seals, the outcome and the base state (M1 to M7).

use futures_util::future::join;

use super::*;

/// Long enough for a node to build a child that is due.
const BUILD_TIME: Duration = Duration::from_secs(2);

async fn merges_with_a_lagging_voter(weaken: Weakened) -> bool {
    let mut sources = Sources::new(3, weaken).await;
    sources.0.stop(3, Crash::Kill).await;
    set(&sources.group(1, SECOND), 2, 2).await;
    let is_merged = sources.merge().await.is_ok();
    assert_eq!(sources.group(1, FIRST).seal().is_some(), is_merged);
    is_merged
}

async fn accepts_a_late_seal(weaken: Weakened) -> bool {
    let sources = Sources::new(1, weaken).await;
    sources.seal_first(1).await;
    sources.values(1, FIRST).is_empty()
}

#[tokio::test(start_paused = true)]
async fn m1_seal_directly_follows_a_log_that_every_voter_has() {
    assert!(!Box::pin(merges_with_a_lagging_voter(Weakened::default())).await);
    let early = Weakened::by(Weaken::MergeWithoutAllVoters);
    assert!(Box::pin(merges_with_a_lagging_voter(early)).await);
    assert!(!Box::pin(accepts_a_late_seal(Weakened::default())).await);
    assert!(Box::pin(accepts_a_late_seal(Weakened::by(Weaken::SealUnchecked))).await);
}

async fn values_after_a_late_write(weaken: Weakened) -> Vec<(u64, u8)> {
    let sources = Sources::new(1, weaken).await;
    sources.merge().await.unwrap();
    set(&sources.group(1, FIRST), 1, 9).await;
    sources.values(1, FIRST)
}

#[tokio::test(start_paused = true)]
async fn m2_sealed_group_has_no_shards_and_creates_none() {
    assert_eq!(Box::pin(values_after_a_late_write(Weakened::default())).await, []);
    let creating = Weakened::by(Weaken::SealedCreatesShards);
    assert_eq!(Box::pin(values_after_a_late_write(creating)).await, [(1, 9)]);
}

/// The child's values on all nodes, after a write has taken the index of the second seal.
async fn child_after_an_abort(weaken: Weakened) -> [Vec<(u64, u8)>; 3] {
    let sources = Sources::new(3, weaken).await;
    sources.seal_first(0).await;
    pass(BUILD_TIME).await;
    assert_eq!(sources.values(1, CHILD), [], "the outcome is not known yet");
    set(&sources.group(1, SECOND), 2, 5).await;
    sources.merge().await.unwrap();
    pass(BUILD_TIME).await;
    assert_eq!(sources.values(1, SECOND), [(2, 5)], "a repeated command does not seal it");
    [1, 2, 3].map(|node| sources.values(node, CHILD))
}

#[tokio::test(start_paused = true)]
async fn m3_first_source_ends_in_the_child_even_if_the_second_does_not_join() {
    assert_eq!(Box::pin(child_after_an_abort(Weakened::default())).await, [[(1, 1)]; 3]);
    let stuck = Box::pin(child_after_an_abort(Weakened::by(Weaken::NoChildAfterAbort))).await;
    assert!(stuck.iter().all(Vec::is_empty));
}

/// The child's values after the leader has given up waiting for the first seal, with an idle second source.
async fn child_after_a_slow_seal(weaken: Weakened) -> Vec<(u64, u8)> {
    let sources = Sources::new(3, weaken).await;
    let held = sources.hold_apply(1).await;
    let release = async {
        let second = sources.group(1, SECOND);
        until("the second source is paused", || second.batcher.is_paused()).await;
        until("the second source resumes", || !second.batcher.is_paused()).await;
        drop(held);
    };
    join(sources.merge(), release).await.0.unwrap();
    pass(BUILD_TIME).await;
    assert_eq!(sources.values(1, SECOND), [(2, 1)]);
    sources.values(1, CHILD)
}

#[tokio::test(start_paused = true)]
async fn m4_leader_that_gives_up_decides_the_outcome() {
    assert_eq!(Box::pin(child_after_a_slow_seal(Weakened::default())).await, [(1, 1)]);
    assert_eq!(Box::pin(child_after_a_slow_seal(Weakened::by(Weaken::NoBlankEntry))).await, []);
}

async fn child_on_a_node_that_lost_the_second_source(weaken: Weakened) -> Vec<(u64, u8)> {
    let sources = Sources::new(3, weaken).await;
    sources.group(3, SECOND).distrust("a test");
    sources.merge().await.unwrap();
    pass(BUILD_TIME).await;
    assert_eq!(sources.values(2, CHILD), BOTH);
    sources.values(3, CHILD)
}

#[tokio::test(start_paused = true)]
async fn m5_lost_replica_decides_nothing() {
    let child = |weaken| Box::pin(child_on_a_node_that_lost_the_second_source(weaken));
    assert_eq!(child(Weakened::default()).await, []);
    assert_eq!(child(Weakened::by(Weaken::LossAborts)).await, [(1, 1)]);
}

#[tokio::test(start_paused = true)]
async fn m5_removal_from_the_second_source_proves_an_abort() {
    let sources = Sources::new(3, Weakened::default()).await;
    let held = sources.hold_apply(3).await;
    sources.seal_first(0).await;
    sources.remove_node_3(SECOND).await.unwrap();
    let retirement = sources.0.host(3).retirement();
    retirement.retire(SECOND, replica(SECOND, 3), &[], 0, TIMEOUT).await.unwrap();
    drop(held);
    until("node 3 has built the child", || sources.values(3, CHILD) == [(1, 1)]).await;
}

#[tokio::test(start_paused = true)]
async fn m5_discarded_replica_decides_nothing() {
    let sources = Sources::new(3, Weakened::default()).await;
    let held = sources.hold_apply(3).await;
    sources.merge().await.unwrap();
    let host = sources.0.host(3);
    assert!(host.recovery().freeze(SECOND, replica(SECOND, 3)).await.unwrap());
    host.retirement().discard(SECOND, replica(SECOND, 3)).await.unwrap();
    drop(held);
    until("node 3 has applied the seal", || sources.group(3, FIRST).seal().is_some()).await;
    pass(BUILD_TIME).await;
    assert_eq!(sources.values(3, CHILD), []);
}

async fn changes_members_after_a_seal(weaken: Weakened) -> bool {
    let sources = Sources::new(3, weaken).await;
    sources.merge().await.unwrap();
    sources.remove_node_3(SECOND).await.is_ok()
}

async fn purges_a_seal(weaken: Weakened) -> bool {
    let mut sources = Sources::new(1, weaken).await;
    sources.0.stop(1, Crash::Kill).await;
    sources.0.set_log_budget(1, 1 << 20);
    sources.restart(1, Rows::Kept).await;
    let first = sources.leader(FIRST, &[1]).await;
    sources.leader(SECOND, &[1]).await;
    sources.merge().await.unwrap();
    sources.0.leader_among(&[1]).await;
    for number in 0..1_000 {
        sources.0.propose(1, "register", number, TIMEOUT).await.unwrap();
    }
    let seal = first.seal().unwrap().index;
    let purged = || first.log.state().purged.map_or(0, |id| id.index);
    until("the log is purged", || purged() >= seal - 1).await;
    pass(ms(3_000)).await;
    purged() >= seal
}

#[tokio::test(start_paused = true)]
async fn m6_sealed_group_keeps_its_voters_and_its_seal() {
    assert!(!Box::pin(changes_members_after_a_seal(Weakened::default())).await);
    let moving = Weakened::by(Weaken::SealedChangesMembers);
    assert!(Box::pin(changes_members_after_a_seal(moving)).await);
    assert!(!Box::pin(purges_a_seal(Weakened::default())).await);
    assert!(Box::pin(purges_a_seal(Weakened::by(Weaken::PurgeSeal))).await);
}

#[tokio::test(start_paused = true)]
async fn m6_sealed_group_sends_no_snapshot() {
    let mut sources = Sources::new(3, Weakened::default()).await;
    sources.0.stop(3, Crash::Kill).await;
    sources.merge().await.unwrap();
    // A power cut can drop the log of one voter (L7).
    let first = sources.group(1, FIRST);
    let seal = first.seal().unwrap().index;
    first.raft.trigger().snapshot().await.unwrap();
    while first.log.state().purged.is_none() {
        first.raft.trigger().purge_log(seal).await.unwrap();
        pass(ms(10)).await;
    }
    sources.restart(3, Rows::Kept).await;
    until("node 3 has the other seal", || sources.group(3, SECOND).seal().is_some()).await;
    pass(ms(3_000)).await;
    assert_eq!((sources.values(3, FIRST), first.status().halted), (vec![(1, 1)], None));
}

/// The child's values on a node that applies the first seal after its child has caught up by snapshot.
async fn values_after_late_parts(weaken: Weakened) -> Vec<(u64, u8)> {
    let sources = Sources::new(3, weaken).await;
    let held = sources.hold_apply(3).await;
    sources.merge().await.unwrap();
    sources.open_children(&[1, 2]).await;
    sources.open(3, CHILD).await.unwrap();
    set(&*sources.leader(CHILD, &[1, 2]).await, 2, 7).await;
    until("node 3 has the write", || sources.values(3, CHILD) == [(1, 1), (2, 7)]).await;
    drop(held);
    until("node 3 has applied the seal", || sources.group(3, FIRST).seal().is_some()).await;
    pass(BUILD_TIME).await;
    sources.values(3, CHILD)
}

/// Whether the child's shards survive a power cut of all nodes right after the child has opened.
async fn survives_power_cut(weaken: Weakened) -> bool {
    let mut sources = Sources::new(3, weaken).await;
    sources.merge().await.unwrap();
    sources.open_children(&[1, 2, 3]).await;
    for node in 1..=3 {
        sources.0.stop(node, Crash::PowerCut).await;
    }
    for node in 1..=3 {
        sources.restart(node, Rows::SyncedOnly).await;
    }
    sources.leader(FIRST, &[1, 2, 3]).await;
    pass(BUILD_TIME).await;
    (1..=3).any(|node| sources.values(node, CHILD) == BOTH)
}

#[tokio::test(start_paused = true)]
async fn m7_base_state_is_written_once_and_synced_before_the_childs_log_exists() {
    assert_eq!(Box::pin(values_after_late_parts(Weakened::default())).await, [(1, 1), (2, 7)]);
    let again = Weakened::by(Weaken::ChildCreatedAgain);
    assert_eq!(Box::pin(values_after_late_parts(again)).await, BOTH);
    assert!(Box::pin(survives_power_cut(Weakened::default())).await);
    assert!(!Box::pin(survives_power_cut(Weakened::by(Weaken::ChildBeforeDurable))).await);
}
