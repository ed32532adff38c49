//! Leaders must leave a node that is slower than its peers, and no other. These runs are shorter than those of a seed.

use annulus_types::GroupId;

use super::*;
use crate::clients::find_cluster;
use crate::lasting::quiet_plan;
use crate::routes::{Size, host_of};
use crate::run_on_thread;
use crate::trace::Trace;

const WINDOW: Duration = Duration::from_secs(4);
/// The first node leads the manager of a new cluster.
const MANAGER: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(3);

/// Runs `test` on a cluster at rest. `distances` has pairs of nodes with the milliseconds that their round trip gains.
fn on_cluster(
    nodes: u32,
    distances: &'static [(u32, u32, u64)],
    test: impl AsyncFnOnce(&Arc<World>) + Send + 'static,
) {
    let plan = quiet_plan(Size { voters: 3, initial_nodes: nodes, nodes });
    let plan = Plan { latency_ms: plan.latency_ms, ..adapt(plan) };
    let run = move || async move {
        let world = World::new(1, Trace::new(false), |_| plan);
        for &(one, other, added_ms) in distances {
            let [one, other] = [one, other].map(NodeId).map(host_of);
            world.net.set_delay(one, other, Duration::from_millis(added_ms / 2));
            world.net.set_delay(other, one, Duration::from_millis(added_ms / 2));
        }
        assert!(Box::pin(world.bootstrap()).await);
        await_rest(&world).await.unwrap();
        Box::pin(test(&world)).await;
        world.end().await;
        assert_eq!(world.seen.lock().violations, []);
    };
    run_on_thread(1, run).unwrap();
}

fn fault_at(world: &World, kind: Kind, node: NodeId) -> LastingFault {
    let mut fault = LastingFault::draw(world, kind);
    fault.node = node;
    fault
}

async fn compare_briefly(world: &Arc<World>, kind: Kind, node: NodeId) -> Comparison {
    assert_eq!(leaders(world)[&GroupId::MANAGER].0, MANAGER);
    let fault = fault_at(world, kind, node);
    let comparison = Box::pin(compare(world, fault, PROMISE, WINDOW)).await.unwrap();
    println!("{fault}: {comparison}");
    comparison
}

async fn assert_relieved(world: &Arc<World>, kind: Kind, node: NodeId) {
    let comparison = compare_briefly(world, kind, node).await;
    assert!(!comparison.is_acceptable(comparison.onset), "the fault must hurt until leaders move");
    assert_eq!(comparison.violations(), []);
}

async fn pause_moves(world: &World) {
    let client = Box::pin(find_cluster(world)).await;
    Box::pin(client.admin().pause_rebalance(true, false)).await.unwrap();
}

async fn assert_leaders_stay(world: &World, caller: &Caller) {
    let (speed, changed_after) =
        tokio::join!(caller.run(world, PROMISE), last_leader_change(world, PROMISE));
    assert_eq!(changed_after, None, "leaders are now {:?}", leaders(world));
    assert!((50..1_000).contains(&speed.p99.as_millis()), "calls must be slow, but work: {speed}");
}

#[test]
fn leaders_leave_a_starved_node_that_leads_the_manager_of_five() {
    on_cluster(5, &[], async |world| assert_relieved(world, Kind::StarvedNode, MANAGER).await);
}

#[test]
fn leaders_leave_a_delayed_node_that_leads_the_manager() {
    on_cluster(3, &[], async |world| assert_relieved(world, Kind::DelayedLink, MANAGER).await);
}

#[test]
fn leaders_leave_a_node_that_loses_packets() {
    on_cluster(3, &[], async |world| assert_relieved(world, Kind::LossyLink, OTHER).await);
}

#[test]
fn leaders_leave_a_node_that_reads_slowly() {
    on_cluster(3, &[], async |world| assert_relieved(world, Kind::SlowReads, OTHER).await);
}

#[test]
fn leaders_leave_hung_reads_although_moves_are_paused() {
    on_cluster(3, &[], async |world| {
        pause_moves(world).await;
        assert_relieved(world, Kind::HungReads, MANAGER).await;
    });
}

#[test]
fn comparison_fails_if_a_pause_keeps_the_leaders() {
    on_cluster(3, &[], async |world| {
        pause_moves(world).await;
        let violations = compare_briefly(world, Kind::DelayedLink, MANAGER).await.violations();
        let rules = Vec::from_iter(violations.iter().map(|violation| violation.rule));
        assert_eq!(rules, [SPEED_RULE, STABILITY_RULE]);
    });
}

#[test]
fn no_leader_moves_with_steady_round_trips_of_2_80_and_150_ms() {
    on_cluster(3, &[(1, 3, 78), (2, 3, 148)], async |world| {
        let caller = Box::pin(Caller::connect(world, &[])).await.unwrap();
        assert_leaders_stay(world, &caller).await;
    });
}

#[test]
fn no_leader_moves_when_all_nodes_are_equally_slow() {
    for kind in [Kind::StarvedNode, Kind::DelayedLink, Kind::SlowReads] {
        on_cluster(3, &[], async move |world| {
            println!("{kind:?}");
            let caller = Box::pin(Caller::connect(world, &[])).await.unwrap();
            for node in world.node_ids() {
                // The CPU limits of different machines are out of phase.
                sleep(Duration::from_millis(30)).await;
                fault_at(world, kind, node).start(world, PROMISE);
            }
            assert_leaders_stay(world, &caller).await;
        });
    }
}
