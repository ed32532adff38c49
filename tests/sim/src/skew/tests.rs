//! Tests of the nodes' measurements, and of balancing by load, without faults.

use std::collections::{BTreeMap, BTreeSet};

use annulus_client::{Consistency, KeyRange};
use annulus_types::NodeId;
use futures_util::TryStreamExt as _;

use super::*;
use crate::directed::{TIMEOUT, settle, until_solved};
use crate::growth_tests::simulate;
use crate::plan::Growth;
use crate::routes::{Size, client_addr};

fn plan() -> Plan {
    Plan { shards: 16, ..Plan::quiet(Size::DEFAULT, Growth::FromStart) }
}

fn leader_of(world: &World, tag: &str) -> Option<NodeId> {
    world.processes().iter().find_map(|process| {
        let shard = process.node()?.shards().find(token_of(tag.as_bytes()))?;
        process.group(shard.group)?.status().lease_valid.then_some(process.id)
    })
}

/// Asserts that `call` adds the `expected` requests to each tag's shard at its leader, and none anywhere else.
async fn assert_counts<T, E: std::fmt::Debug>(
    world: &World,
    name: &str,
    expected: &[(&str, u64)],
    call: impl IntoFuture<Output = Result<T, E>>,
) {
    let totals = || {
        let mut totals = BTreeMap::new();
        for process in world.processes() {
            let shards = process.node().unwrap().shards();
            for shard in shards.all() {
                totals.insert((process.id, shard.id), shards.leader_requests.total(&shard));
            }
        }
        totals
    };
    let before = totals();
    call.await.unwrap();
    let mut added = totals();
    added.retain(|place, total| {
        *total -= before[place];
        *total > 0
    });
    let expected = expected.iter().map(|(tag, requests)| {
        ((leader_of(world, tag).unwrap(), world.initial_route(tag.as_bytes()).id), *requests)
    });
    assert_eq!(added, expected.collect(), "{name}");
}

/// The tags `near` and `far` have different leaders.
async fn check_each_call(world: &World, client: &Library, near: &str, far: &str) {
    let key = |number: u32| format!("{near}/{number}");
    let far_key = |number: u32| format!("{far}/{number}");
    let keys = || [key(1), key(2), far_key(1)];
    // The first write also opens a writer.
    client.put(key(1), "v").await.unwrap();

    assert_counts(world, "put", &[(near, 1)], client.put(key(1), "v")).await;
    assert_counts(world, "increment", &[(near, 1)], client.incr(key(9), 1)).await;
    assert_counts(world, "delete", &[(near, 1)], client.delete(key(9))).await;
    let batch = client.batch().expect_present(key(1)).put(key(1), "v").put(key(2), "v");
    assert_counts(world, "batch", &[(near, 2)], batch).await;
    let txn = || client.txn().expect_absent(key(9)).put(key(1), "v").put(key(2), "v");
    assert_counts(world, "transaction on one tag", &[(near, 3)], txn()).await;
    let both = txn().expect_absent(far_key(2)).delete(far_key(2)).put(far_key(1), "v");
    assert_counts(world, "transaction on two tags", &[(near, 3), (far, 2)], both).await;

    assert_counts(world, "get", &[(near, 1)], client.get(key(1))).await;
    assert_counts(world, "multi-get", &[(near, 2), (far, 1)], client.multi_get(keys())).await;
    assert_counts(world, "atomic read", &[(near, 2)], client.txn_get([key(1), key(2)])).await;
    let read_twice = client.txn_get(keys());
    assert_counts(world, "atomic read of two tags", &[(near, 4), (far, 2)], read_twice).await;
    let scan = |mode| {
        let scan = client.scan(KeyRange::prefix(near.to_owned())).consistency(mode);
        scan.stream().try_collect::<Vec<_>>()
    };
    assert_counts(world, "scan", &[(near, 1)], scan(Consistency::Linearizable)).await;
    for mode in [Consistency::Any, Consistency::Bounded(TIMEOUT)] {
        assert_counts(world, "stale get", &[], client.get(key(1)).consistency(mode.clone())).await;
        let multi_get = client.multi_get(keys()).consistency(mode.clone());
        assert_counts(world, "stale multi-get", &[], multi_get).await;
        assert_counts(world, "stale scan", &[], scan(mode)).await;
    }

    let lease = client.grant_lease(TIMEOUT).near(near).await.unwrap();
    assert_counts(world, "keep-alive", &[(near, 1)], client.keep_alive(lease.id)).await;
}

#[test]
fn requests_count_only_at_their_leader_however_they_arrive() {
    simulate(plan(), async |world| {
        settle(&world).await;
        let tags = tags_by_group(world.initial_table.get().unwrap());
        let led_by = |node| tags.iter().find(|tag| leader_of(&world, tag) == Some(NodeId(node)));
        let near = led_by(1).unwrap();
        let far = led_by(2).unwrap();

        let pipelined = find_cluster(&world).await;
        Box::pin(check_each_call(&world, &pipelined, near, far)).await;
        // These clients send unary calls. Node 1 executes them, and the others forward them.
        for node in world.node_ids() {
            let builder = Library::builder().endpoints([client_addr(node)]).env(world.env());
            let unary = builder.forwarding().connect().await.unwrap();
            Box::pin(check_each_call(&world, &unary, near, far)).await;
        }

        let get_at = |node| pipelined.get(near.clone()).from_node(NodeId(node));
        assert_counts(&world, "strict get", &[(near, 1)], get_at(1).strict(true)).await;
        assert_counts(&world, "strict get at a follower", &[], get_at(2).strict(true)).await;
        let redirect = async { get_at(2).await.err().ok_or("the follower has answered") };
        assert_counts(&world, "redirect", &[], redirect).await;
    });
}

/// The load units that large reads have added on all nodes.
fn extra_units(world: &World) -> u64 {
    let mut units = 0;
    for process in world.processes() {
        let shards = process.node().unwrap().shards();
        units +=
            shards.all().iter().map(|shard| shards.leader_requests.extra_units(shard)).sum::<u64>();
    }
    units
}

#[test]
fn only_large_linearizable_reads_add_load_units() {
    simulate(plan(), async |world| {
        settle(&world).await;
        let client = find_cluster(&world).await;
        let key = "{large}/1";
        client.put(key, vec![7; 100 << 10]).await.unwrap();
        assert_eq!(extra_units(&world), 0, "put");
        for (mode, units) in [(Consistency::Any, 0), (Consistency::Linearizable, 2)] {
            client.get(key).consistency(mode.clone()).await.unwrap();
            assert_eq!(extra_units(&world), units, "get, {mode:?}");
            client.multi_get([key]).consistency(mode.clone()).await.unwrap();
            assert_eq!(extra_units(&world), 2 * units, "multi-get, {mode:?}");
            let scan = client.scan(KeyRange::prefix("{large}")).consistency(mode.clone());
            scan.stream().try_collect::<Vec<_>>().await.unwrap();
            assert_eq!(extra_units(&world), 3 * units, "scan, {mode:?}");
        }
        until_solved(&world, async || {
            client.get(key).await.unwrap();
            let status = Box::pin(client.admin().growth()).await.unwrap().balance.unwrap();
            let requests: u64 = status.shard_requests_per_second.iter().sum();
            let units: u64 = status.shard_load_per_second.iter().sum();
            (units <= requests).then(|| format!("the measurements are {status:?}"))
        })
        .await;
    });
}

/// Waits until the manager knows the rate of each hot tag within a tenth, and the size of its one value.
async fn await_measurements(world: &World, library: &Library, tags: &[String]) {
    until_solved(world, async || {
        let status = Box::pin(library.admin().growth()).await.unwrap().balance.unwrap();
        let is_measured = |tag: &String| {
            let shard = world.initial_route(tag.as_bytes()).id.0 as usize;
            (720..=880).contains(&status.shard_requests_per_second[shard])
                && (VALUE_BYTES..VALUE_BYTES + 100).contains(&status.shard_bytes[shard])
        };
        let is_complete = !status.shard_bytes.is_empty() && tags.iter().all(is_measured);
        (!is_complete).then(|| format!("the measurements are {status:?}"))
    })
    .await;
}

#[test]
fn three_hot_tags_of_one_group_get_three_leaders_without_a_copy_or_a_failed_request() {
    let counts = simulate(plan(), async |world| {
        settle(&world).await;
        let library = find_cluster(&world).await;
        let change = v1::BalanceChange { mode: None, after_ms: Some(5_000) };
        Box::pin(library.admin().change_balance(change, false)).await.unwrap();
        let tags = &tags_by_group(&library.routes().await.unwrap())[..HOT_TAGS];
        let leaders =
            || tags.iter().filter_map(|tag| leader_of(&world, tag)).collect::<BTreeSet<_>>();
        assert_eq!(leaders().len(), 1);
        for tag in tags {
            library.put(tag.clone(), body_of(0, VALUE_BYTES)).await.unwrap();
        }

        let balancing = async {
            await_rest(&world, || leaders().len() == HOT_TAGS).await.unwrap();
            await_measurements(&world, &library, tags).await;
        };
        let writing = async {
            for tag in tags.iter().cycle() {
                library.incr(format!("{tag}/count"), 1).deadline(OP_TIMEOUT).await.unwrap();
                sleep(READ_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            balanced = timeout(Duration::from_secs(60), Box::pin(balancing)) => {
                assert!(balanced.is_ok(), "{}", world.trace.lines().join("\n"));
            }
            _ = Box::pin(heat(&library, tags, |error| panic!("a read failed: {error}"))) => {}
            () = Box::pin(writing) => {}
        }
        assert_eq!(world.seen.lock().disruptions.move_samples, 0, "a replica has moved");
        for process in world.processes() {
            assert_eq!(process.host().unwrap().move_traffic().state_sent, 0);
        }
    });
    assert_eq!((counts.balance.sizes, counts.balance.loads), (0, 1));
}
