//! Tests of staleness bounds (R4).
//!
//! A bound is correct if the replica holds every write acknowledged before `now - bound`. Only a leader with a valid
//! lease may provide one: a new leader may not know what is committed, and a deposed leader does not know what has been
//! acknowledged since.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_types::{ErrorKind, NodeId};
use tokio::time::Instant;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::fake_client::FakeClient;
use crate::testing::support::node::{Crash, GROUP, Rows, replica_of};
use crate::types::MemberNode;
use crate::weaken::Weaken;
use crate::weaken::Weakened;

/// An upper bound on staleness in a healthy cluster: polls and heartbeats every 100 ms, up to 3 ms of latency.
const FRESH: Duration = Duration::from_millis(200);

/// The staleness bound that a node's replica reports.
fn age(cluster: &TestCluster, node: u32) -> Option<Duration> {
    cluster.group(node).staleness_bound_us().map(Duration::from_micros)
}

fn is_fresh(cluster: &TestCluster, node: u32) -> bool {
    age(cluster, node).is_some_and(|age| age < FRESH)
}

/// Whether a node's staleness bound implies that it holds a write acknowledged at that time.
fn claims(cluster: &TestCluster, node: u32, acknowledged: Instant) -> bool {
    age(cluster, node).is_some_and(|age| age < acknowledged.elapsed())
}

/// The acknowledgement time of each value of register `x`, starting with 1.
#[derive(Default)]
struct Acknowledged(RefCell<Vec<Instant>>);

impl Acknowledged {
    fn count(&self) -> u64 {
        self.0.borrow().len() as u64
    }

    /// Writes the next value, following leader hints. Returns the node that accepted it.
    async fn write(&self, cluster: &TestCluster, mut node: u32) -> u32 {
        let next = self.count() + 1;
        while let Err(error) = cluster.propose(node, "x", next, TIMEOUT).await {
            match error.kind {
                ErrorKind::NotLeader { leader: Some(other) } => node = other.0,
                // The new leader is not known yet.
                ErrorKind::NotLeader { leader: None } => pass(ms(5)).await,
                kind => panic!("a majority is always available: {kind:?}"),
            }
        }
        self.0.borrow_mut().push(Instant::now());
        node
    }

    /// Asserts that a node's staleness bound is at least the age of the oldest write that it lacks.
    fn check(&self, cluster: &TestCluster, node: u32) {
        // Get the staleness bound before the data, as a reader does (R3).
        let age = age(cluster, node);
        let value = cluster.register(node, "x").unwrap_or(0);
        let acknowledged = self.0.borrow();
        let lacked = acknowledged.get(usize::try_from(value).expect("the value fits into a usize"));
        if let (Some(age), Some(lacked)) = (age, lacked) {
            let lacked = lacked.elapsed();
            assert!(
                age >= lacked,
                "node {node} reports a bound of {age:?} but lacks a write from {lacked:?} ago"
            );
        }
    }
}

/// Checks for one second that every replica has a low and correct staleness bound.
async fn all_stay_fresh(cluster: &TestCluster, acknowledged: &Acknowledged) {
    for _ in 0..1000 {
        pass(ms(1)).await;
        for node in 1..=3 {
            acknowledged.check(cluster, node);
            assert!(is_fresh(cluster, node), "node {node}: {:?}", age(cluster, node));
        }
    }
}

async fn a_cluster_is_healthy() {
    let cluster = TestCluster::new(3, 90, Weakened::default()).await;
    let acknowledged = Acknowledged::default();
    until("all replicas are fresh", || (1..=3).all(|node| is_fresh(&cluster, node))).await;
    all_stay_fresh(&cluster, &acknowledged).await;
    let writing = async {
        for _ in 0..200 {
            acknowledged.write(&cluster, 1).await;
        }
    };
    tokio::join!(writing, all_stay_fresh(&cluster, &acknowledged));
}

#[tokio::test(start_paused = true)]
async fn healthy_replicas_keep_a_low_staleness_bound_with_and_without_writes() {
    Box::pin(a_cluster_is_healthy()).await;
}

async fn the_first_bounded_read_arrives() {
    let cluster = TestCluster::new(3, 98, Weakened::default()).await;
    let (group, limit) = (cluster.group(3), ms(70));
    until("node 3 is fresh", || is_fresh(&cluster, 3)).await;
    let is_within = || age(&cluster, 3).is_some_and(|age| age <= limit);
    for _ in 0..2 {
        // Idle polls are too rare for this limit.
        pass(ms(11_000)).await;
        for _ in 0..100 {
            pass(ms(1)).await;
            if !is_within() {
                break;
            }
        }
        assert!(!is_within());
        assert!(group.needs_refresh(limit));
        group.refresh_staleness(TIMEOUT).await;
        assert!(!group.needs_refresh(limit));
        for _ in 0..1000 {
            assert!(is_within(), "{:?}", age(&cluster, 3));
            pass(ms(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stale_read_gets_a_fresh_bound_at_once_and_raises_the_rate_of_polls_for_a_while() {
    Box::pin(the_first_bounded_read_arrives()).await;
}

async fn a_follower_is_cut_off() {
    let cluster = TestCluster::new(3, 91, Weakened::default()).await;
    let acknowledged = Acknowledged::default();
    acknowledged.write(&cluster, 1).await;
    until("node 3 has the write", || cluster.register(3, "x") == Some(1)).await;
    until("node 3 is fresh", || is_fresh(&cluster, 3)).await;

    cluster.partition(1, 3);
    cluster.partition(2, 3);
    pass(ms(10)).await;
    let (group, frozen_at) = (cluster.group(3), cluster.group(3).current_as_of());
    assert!(frozen_at.is_some());
    for _ in 0..10 {
        let (began, before) =
            (group.env.clock.boot(), age(&cluster, 3).expect("the bound is known"));
        acknowledged.write(&cluster, 1).await;
        pass(ms(1000)).await;
        let after = age(&cluster, 3).expect("the bound is known");
        assert_eq!(after - before, group.env.clock.boot().since(began));
        assert_eq!(group.current_as_of(), frozen_at);
        acknowledged.check(&cluster, 3);
    }
    assert_eq!(cluster.register(3, "x"), Some(1));
    assert!(is_fresh(&cluster, 2), "the majority stays fresh");

    cluster.heal(1, 3);
    cluster.heal(2, 3);
    until("node 3 is fresh again", || {
        acknowledged.check(&cluster, 3);
        is_fresh(&cluster, 3)
    })
    .await;
    assert_eq!(cluster.register(3, "x"), Some(11));
}

#[tokio::test(start_paused = true)]
async fn staleness_bound_of_a_partitioned_follower_grows() {
    Box::pin(a_follower_is_cut_off()).await;
}

async fn apply_is_held_back() {
    let cluster = TestCluster::new(3, 92, Weakened::default()).await;
    let acknowledged = Acknowledged::default();
    acknowledged.write(&cluster, 1).await;
    until("node 3 has the write", || cluster.register(3, "x") == Some(1)).await;
    until("node 3 is fresh", || is_fresh(&cluster, 3)).await;

    let apply_guard = cluster.hold_apply(3).await;
    acknowledged.write(&cluster, 1).await;
    for _ in 0..2000 {
        pass(ms(1)).await;
        acknowledged.check(&cluster, 3);
    }
    assert!(age(&cluster, 3).is_some_and(|age| age >= ms(2000)));
    assert!(is_fresh(&cluster, 2));
    drop(apply_guard);
    until("node 3 has applied the write", || cluster.register(3, "x") == Some(2)).await;
    assert!(is_fresh(&cluster, 3), "polls kept succeeding while apply was blocked");
}

#[tokio::test(start_paused = true)]
async fn poll_reply_does_not_lower_the_staleness_bound_until_its_index_is_applied() {
    Box::pin(apply_is_held_back()).await;
}

async fn a_follower_starts_again() {
    let mut cluster = TestCluster::new(3, 93, Weakened::default()).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    until("node 3 is fresh", || is_fresh(&cluster, 3)).await;
    cluster.stop(3, Crash::Kill).await;

    cluster.partition(1, 3);
    cluster.partition(2, 3);
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    assert_eq!(cluster.register(3, "x"), Some(1));
    for _ in 0..20 {
        assert_eq!(age(&cluster, 3), None, "no poll has succeeded since the restart");
        pass(ms(100)).await;
    }
    cluster.heal(1, 3);
    cluster.heal(2, 3);
    until("node 3 is fresh again", || is_fresh(&cluster, 3)).await;
}

#[tokio::test(start_paused = true)]
async fn staleness_is_unknown_after_a_restart_until_the_leader_replies() {
    Box::pin(a_follower_starts_again()).await;
}

/// Returns whether any survivor's staleness bound wrongly covers a write that only the dead leader has applied.
async fn a_new_leader_has_applied_nothing_of_its_term(weaken: Weakened) -> bool {
    let mut cluster = TestCluster::new(3, 94, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    pass(ms(100)).await;
    let apply_guard = [cluster.hold_apply(2).await, cluster.hold_apply(3).await];
    cluster.propose(1, "x", 2, TIMEOUT).await.expect("only apply is blocked");
    let acknowledged = Instant::now();
    cluster.stop(1, Crash::Kill).await;

    let survivors = [2, 3];
    until("another leader is elected", || survivors.iter().any(|node| cluster.leads(*node))).await;
    let mut claimed = false;
    for _ in 0..500 {
        pass(ms(1)).await;
        claimed |= survivors.iter().any(|node| claims(&cluster, *node, acknowledged));
    }
    assert!(survivors.iter().all(|node| cluster.register(*node, "x") == Some(1)));
    drop(apply_guard);
    if !claimed {
        let all_claim = || survivors.iter().all(|node| claims(&cluster, *node, acknowledged));
        until("both staleness bounds cover the write", all_claim).await;
        assert!(survivors.iter().all(|node| cluster.register(*node, "x") == Some(2)));
    }
    claimed
}

fn polls_without_lease() -> Weakened {
    Weakened::by(Weaken::PollWithoutLease)
}

#[tokio::test(start_paused = true)]
async fn new_leader_ignores_polls_until_it_applies_an_entry_of_its_term() {
    let scenario = a_new_leader_has_applied_nothing_of_its_term(Weakened::default());
    assert!(!Box::pin(scenario).await);
    let scenario = a_new_leader_has_applied_nothing_of_its_term(polls_without_lease());
    assert!(Box::pin(scenario).await, "without the rule the staleness bound is too low");
}

/// Returns whether a staleness bound in the minority partition wrongly covers a write that the majority acknowledged.
async fn a_follower_asks_a_deposed_leader(weaken: Weakened) -> bool {
    let cluster = TestCluster::new(5, 95, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    pass(ms(100)).await;
    for other in [2, 3, 4] {
        cluster.partition(1, other);
        cluster.partition(5, other);
    }
    let leader = cluster.leader_among(&[2, 3, 4]).await;
    cluster.propose(leader, "x", 2, TIMEOUT).await.expect("three of five are a majority");
    let acknowledged = Instant::now();

    let believed = || cluster.group(5).replica.presumed_leader();
    assert_eq!(believed(), Some((replica_of(1), NodeId(1))), "node 5 still polls the old leader");
    let mut claimed = false;
    until("node 5 knows no leader", || {
        claimed |= [1, 5].iter().any(|node| claims(&cluster, *node, acknowledged));
        believed().is_none()
    })
    .await;
    assert!([1, 5].iter().all(|node| cluster.register(*node, "x") == Some(1)));
    claimed
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_does_not_refresh_the_staleness_bound_of_its_followers() {
    assert!(!Box::pin(a_follower_asks_a_deposed_leader(Weakened::default())).await);
    let claimed = Box::pin(a_follower_asks_a_deposed_leader(polls_without_lease())).await;
    assert!(claimed, "without the rule the staleness bound is too low");
}

fn request(from: u64, to: u64) -> v1::Envelope {
    let items = vec![v1::PollItem { group: GROUP.0, from, to, checkpoint: 0 }];
    v1::Envelope { call: 2, body: Some(Body::Poll(v1::Poll { items })), ..Default::default() }
}

async fn poll_items(caller: &mut FakeClient, from: u64, to: u64) -> Vec<v1::PolledItem> {
    match caller.ask(request(from, to)).await {
        Some(Body::Polled(polled)) => polled.items,
        other => panic!("{other:?}"),
    }
}

async fn greeted(cluster: &TestCluster, to: u32, node: u32) -> FakeClient {
    let mut caller = FakeClient::new(cluster, to, node).await;
    let nameless = caller.ask(request(14, replica_of(to).0)).await;
    assert!(matches!(nameless, Some(Body::Undeliverable(_))), "{nameless:?}");
    let greeted = caller.ask(caller.ping(1, 1, 1)).await;
    assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    caller
}

async fn poll_from_various_senders() {
    let cluster = TestCluster::new(3, 96, Weakened::default()).await;
    let mut caller = greeted(&cluster, 1, 4).await;
    let leader = replica_of(1).0;
    assert!(poll_items(&mut caller, 14, leader).await.is_empty(), "the sender is not a member");

    let group = cluster.group(1);
    let learner = group.raft.add_learner(14, MemberNode { node: NodeId(4) }, false);
    Box::pin(learner).await.expect("the cluster works");
    let (applied, (_, term)) = (group.applied_index(), group.role());
    let items = poll_items(&mut caller, 14, leader).await;
    let [item] = items.as_slice() else { panic!("{items:?}") };
    assert_eq!((item.group, item.to, item.term), (GROUP.0, 14, term));
    assert!(item.index >= applied, "{item:?}, and {applied} is applied");

    assert!(poll_items(&mut caller, 14, 9).await.is_empty(), "the target replica does not exist");
    let elsewhere = poll_items(&mut caller, replica_of(2).0, leader).await;
    assert!(elsewhere.is_empty(), "the sender is a member on another node: {elsewhere:?}");
    let mut follower = greeted(&cluster, 2, 4).await;
    until("the follower knows the learner", || {
        cluster.group(2).replica.members.all().contains_key(&replica_of(4))
    })
    .await;
    let items = poll_items(&mut follower, 14, replica_of(2).0).await;
    assert!(items.is_empty(), "node 2 is not the leader: {items:?}");
}

#[tokio::test(start_paused = true)]
async fn leader_answers_polls_only_from_members_on_their_registered_nodes() {
    Box::pin(poll_from_various_senders()).await;
}

async fn run_mixed_faults() {
    let cluster = TestCluster::new(3, 97, Weakened::default()).await;
    let (acknowledged, is_over) = (Acknowledged::default(), Cell::new(false));
    let writing = async {
        let mut leader = 1;
        while !is_over.get() {
            leader = acknowledged.write(&cluster, leader).await;
        }
    };
    let watching = async {
        while !is_over.get() {
            (1..=3).for_each(|node| acknowledged.check(&cluster, node));
            pass(ms(1)).await;
        }
    };
    let faults = async {
        pass(ms(300)).await;
        cluster.partition(1, 3);
        cluster.partition(2, 3);
        pass(ms(700)).await;
        cluster.heal(1, 3);
        cluster.heal(2, 3);
        pass(ms(300)).await;
        cluster.group(1).transfer(NodeId(2), TIMEOUT).await.expect("node 2 is a voter with a link");
        pass(ms(300)).await;
        let apply_guard = cluster.hold_apply(3).await;
        pass(ms(500)).await;
        drop(apply_guard);
        pass(ms(300)).await;
        is_over.set(true);
    };
    tokio::join!(writing, watching, faults);
    assert!(acknowledged.count() > 50, "{}", acknowledged.count());
    until("all replicas are fresh", || (1..=3).all(|node| is_fresh(&cluster, node))).await;
    until("all replicas have the last write", || cluster.everyone_holds("x", acknowledged.count()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn staleness_bounds_stay_correct_through_partitions_transfers_and_stalls() {
    Box::pin(run_mixed_faults()).await;
}
