//! Tests of growth and recovery without random faults. The observer checks its invariants throughout.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_proto::v1;
use tokio::time::sleep;

use crate::clients::{find_cluster, key_name};
use crate::directed::{TIMEOUT, adopt_at, join_and_settle, lose, recover, settle};
use crate::plan::{Growth, Plan, Span};
use crate::routes::Size;
use crate::scans::Scans;
use crate::trace::Trace;
use crate::world::World;
use crate::{Counts, final_checks, leftovers, operator, run_on_thread};

fn growing(initial_nodes: u32, nodes: u32) -> Plan {
    Plan::quiet(Size { voters: 3, initial_nodes, nodes }, Growth::FromStart)
}

/// Runs `test` on a new cluster, and asserts that no invariant was violated.
pub(crate) fn simulate<Fut: Future<Output = ()>>(
    plan: Plan,
    test: impl FnOnce(Arc<World>) -> Fut + Send + 'static,
) -> Counts {
    let run = move || async move {
        let world = World::new(1, Trace::new(false), |_| plan);
        if Box::pin(world.bootstrap()).await {
            Box::pin(test(Arc::clone(&world))).await;
        }
        world.end().await;
        let seen = world.seen.lock();
        assert!(seen.violations.is_empty(), "{:#?}", seen.violations);
        seen.counts
    };
    run_on_thread(1, run).unwrap()
}

#[test]
fn cluster_grows_from_one_to_six_nodes_without_a_failed_request() {
    let think_ms = Span { min: 20, max: 120 };
    let plan = Plan { clients: 2, keys: 20, think_ms, ..growing(1, 6) };
    let counts = simulate(plan, |world| async move {
        let scans = Scans::prepare(&world).await.unwrap();
        let grow = async {
            join_and_settle(&world, &[2, 3]).await;
            join_and_settle(&world, &[4, 5, 6]).await;
        };
        Box::pin(world.run_fault_phase(scans, Box::pin(grow))).await;
        Box::pin(final_checks::check(&world)).await;
        for process in world.processes() {
            assert!(!process.node().unwrap().shards().all().is_empty(), "node {}", process.id);
        }
    });
    assert_eq!((counts.failed, counts.unknown, counts.scans.retried_pages), (0, 0, 0));
    assert!(counts.splits.total >= 3, "{counts:?}");
}

#[test]
fn large_group_splits_without_sending_a_snapshot() {
    const VALUE_BYTES: usize = 64 << 10;
    simulate(growing(3, 3), |world| async move {
        settle(&world).await;
        let library = find_cluster(&world).await;
        let change = v1::GrowthChange { max_group_bytes: Some(1 << 20), ..Default::default() };
        Box::pin(library.admin().change_growth(change, false)).await.unwrap();
        let group_of = |key: &String| world.initial_route(key.as_bytes()).group;
        let parent = group_of(&key_name(0));
        // The size that the manager stores may be an eighth too low.
        let keys: Vec<_> =
            (0..).map(key_name).filter(|it| group_of(it) == parent).take(20).collect();
        for key in &keys {
            library.put(key.clone(), vec![b'x'; VALUE_BYTES]).await.unwrap();
        }
        let has_split = || world.seen.lock().counts.splits.total > 0;
        assert!(world.wait_until(TIMEOUT, has_split).await, "the group did not split");
        settle(&world).await;
        leftovers::check(&world).await;
        for key in keys {
            assert_eq!(library.get(key).await.unwrap().value.unwrap().len(), VALUE_BYTES);
        }
        for process in world.processes() {
            assert_eq!(process.host().unwrap().move_traffic().state_sent, 0);
        }
    });
}

/// Two of five copies survive, and a recovery rebuilds each group on node 1 or 2. Repair is paused.
async fn recover_two_of_five(world: &Arc<World>) -> Library {
    settle(world).await;
    let library = find_cluster(world).await;
    for key in (0..20).map(key_name) {
        library.put(key.clone(), key).await.unwrap();
    }
    Box::pin(library.admin().pause_rebalance(true, false)).await.unwrap();
    lose(world, &[3, 4, 5]);
    recover(world, &library, &[3, 4, 5]).await;
    library
}

fn five_voters() -> Plan {
    Plan::quiet(Size { voters: 5, initial_nodes: 5, nodes: 5 }, Growth::FromStart)
}

#[test]
fn second_survivor_recovers_again_if_the_first_is_lost_before_the_repair() {
    simulate(five_voters(), |world| async move {
        let library = Box::pin(recover_two_of_five(&world)).await;
        let mut versions = Vec::new();
        for key in (20..40).map(key_name) {
            versions.push((key.clone(), library.put(key, "first").await.unwrap().version));
        }
        sleep(Duration::from_secs(5)).await;
        lose(&world, &[1]);
        adopt_at(&world, 2).await;
        recover(&world, &library, &[1]).await;
        for key in (0..20).map(key_name) {
            assert_eq!(library.get(key.clone()).await.unwrap().value.unwrap(), key);
        }
        let mut lost = 0;
        for (key, first) in versions {
            lost += usize::from(library.get(key.clone()).await.unwrap().value.is_none());
            assert!(library.put(key, "second").await.unwrap().version > first);
        }
        assert!(lost > 0, "no spare copy was used");
    });
}

#[test]
fn spare_copies_are_destroyed_after_the_repair_on_their_own_node() {
    simulate(five_voters(), |world| async move {
        let library = Box::pin(recover_two_of_five(&world)).await;
        let has_frozen =
            || world.processes().iter().any(|it| !it.host().unwrap().absent().is_empty());
        sleep(Duration::from_secs(5)).await;
        assert!(has_frozen());
        Box::pin(library.admin().pause_rebalance(false, false)).await.unwrap();
        assert!(world.wait_until(TIMEOUT, || !has_frozen()).await, "a frozen replica stays");
        settle(&world).await;

        lose(&world, &[1]);
        adopt_at(&world, 2).await;
        recover(&world, &library, &[1]).await;
        for key in (0..20).map(key_name) {
            assert_eq!(library.get(key.clone()).await.unwrap().value.unwrap(), key);
        }
    });
}

#[test]
fn survivor_of_three_nodes_recovers_its_data_and_returns_to_three_copies() {
    simulate(growing(3, 5), |world| async move {
        settle(&world).await;
        let library = find_cluster(&world).await;
        for key in (0..20).map(key_name) {
            library.put(key.clone(), key).await.unwrap();
        }
        // All links are equally fast, so node 1 has logged every write, but may not know that it is committed.
        lose(&world, &[2, 3]);
        adopt_at(&world, 1).await;
        recover(&world, &library, &[2, 3]).await;
        for key in (0..20).map(key_name) {
            assert_eq!(library.get(key.clone()).await.unwrap().value.unwrap(), key);
        }
        library.put("after", "recovery").await.unwrap();

        join_and_settle(&world, &[4, 5]).await;
        assert!(operator::is_fully_replicated(&world));
        leftovers::check(&world).await;
    });
}
