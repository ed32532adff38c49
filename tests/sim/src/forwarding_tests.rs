//! Tests of the client that the workloads use to exercise the nodes' forwarding.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Client, ErrorKind, KeyRange, WatchEvent, Watcher};
use annulus_simulated::Cut;
use annulus_types::NodeId;
use futures_util::TryStreamExt as _;

use crate::clients::{find_cluster, key_name};
use crate::growth_tests::simulate;
use crate::plan::{Growth, Plan};
use crate::routes::{Size, client_addr, client_host, host_of};
use crate::world::World;

const TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: u64 = 12;

fn plan() -> Plan {
    Plan { captures_traffic: true, ..Plan::quiet(Size::DEFAULT, Growth::Off) }
}

async fn connect(world: &World, endpoints: [u32; 3]) -> Client {
    let builder = Client::builder().endpoints(endpoints.map(NodeId).map(client_addr));
    builder.env(world.env()).deadline(TIMEOUT).forwarding().connect().await.unwrap()
}

async fn next(watcher: &mut Watcher) -> WatchEvent {
    tokio::time::timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap()
}

async fn next_key(watcher: &mut Watcher) -> String {
    let WatchEvent::Change(change) = next(watcher).await else { panic!("expected a change") };
    String::from_utf8(change.key.to_vec()).unwrap()
}

#[test]
fn first_endpoint_gets_every_call_as_a_stock_stub_would_send_it() {
    simulate(plan(), async |world| {
        let client = connect(&world, [2, 1, 3]).await;
        let keys: Vec<String> = (0..KEYS).map(key_name).collect();
        let mut leaders = BTreeSet::new();
        for key in &keys {
            leaders.insert(client.put(key.clone(), "v").await.unwrap().receipt.node);
        }
        assert!(leaders.len() > 1, "node 2 must have forwarded writes");
        let found = client.multi_get(keys.clone()).await.unwrap();
        assert!(found.iter().all(|it| it.value.is_some() && it.attempts == 1), "{found:?}");
        let range = KeyRange::prefix("key-");
        let scan = client.scan(range.clone()).reverse().limit(2).stream();
        let scanned: Vec<_> = scan.map_ok(|entry| entry.key).try_collect().await.unwrap();
        assert_eq!(scanned, ["key-11", "key-10"]);
        assert_eq!(client.count(range).await.unwrap().count, KEYS);
        let mut watcher = client.watch("key-00").initial().await.unwrap();
        assert_eq!(next_key(&mut watcher).await, "key-00");
        assert_eq!(next(&mut watcher).await, WatchEvent::Synced);
        let id = watcher.request_progress();
        assert_eq!(next(&mut watcher).await, WatchEvent::Progress(id));
        let refused = client.watch("other").resume(watcher.position()).await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::BadRequest { .. }), "{refused}");

        let mut calls = world.tap.as_ref().unwrap().calls_from(client_host());
        // Bootstrapping and handshakes use other services.
        calls.retain(|(_, method)| method.starts_with("Kv/") || method.starts_with("Watch/"));
        assert!(calls.iter().all(|(to, _)| *to == host_of(NodeId(2))), "{calls:?}");
        let methods: Vec<&str> = calls.iter().map(|(_, method)| method.as_str()).collect();
        let reads: Vec<_> = methods.rsplit(|it| *it == "Kv/Put").next().unwrap().to_vec();
        assert_eq!(reads, ["Kv/MultiGet", "Kv/Scan", "Kv/Count", "Watch/Watch", "Watch/Watch"]);
    });
}

#[test]
fn calls_and_watches_move_to_the_next_endpoint_without_repeating_anything() {
    simulate(plan(), async |world| {
        // Node 4 has not started.
        let (client, direct) = (connect(&world, [4, 2, 3]).await, find_cluster(&world).await);
        let mut watcher = client.watch_prefix("").await.unwrap();
        client.incr("{t}n", 1).await.unwrap();
        assert_eq!(next_key(&mut watcher).await, "{t}n");

        // The node executes the increment, but its reply never arrives.
        world.net.cut_one_way(host_of(NodeId(2)), client_host(), Cut::Hold);
        let second = client.incr("{t}n", 1).await.unwrap();
        assert!(second.value == 2 && second.attempts > 1, "{second:?}");
        direct.batch().put("{t}a", "v").put("{t}b", "v").deadline(TIMEOUT).await.unwrap();
        assert_eq!(next_key(&mut watcher).await, "{t}n");
        assert_eq!(next_key(&mut watcher).await, "{t}a");
        let mut resumed = client.watch_prefix("").resume(watcher.position()).await.unwrap();
        assert_eq!(next_key(&mut resumed).await, "{t}b", "a position is exact within a reply");
    });
}
