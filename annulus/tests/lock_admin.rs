//! The operator's view of leases and locks on real processes: listings, `lock --status` and `unlock`.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Client, ErrorKind, Fence, LeaseId, Lock, Revision};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use futures_util::future::{select_ok, try_join_all};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Code;

use crate::support::{channel, connect, kvctl, kvctl_command, run, start_with_shards};

/// Longer than any test, so that nothing with this TTL ends by expiry.
const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn operators_see_leases_and_locks_and_can_end_an_acquisition() {
    // Without two of four nodes, some shards are still available.
    let layout = Layout { nodes: 4, ..Layout::default() };
    let mut cluster = start_with_shards("lock-admin", &layout, 4).await;
    let client = connect(&cluster).await;
    Box::pin(listings_cover_all_pages_and_shards(&cluster, &client)).await;
    Box::pin(unlock_fences_the_holder_and_spares_its_successor(&cluster, &client)).await;
    Box::pin(unlock_clears_the_ticket_of_a_deleted_lock(&cluster, &client)).await;
    Box::pin(unlock_refuses_other_keys(&cluster, &client)).await;

    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    // A leader can serve reads for a moment longer.
    let fails = || async {
        let listed = kvctl(&cluster, "lease list --timeout 1s").await;
        listed.code == 3 && listed.stdout.is_empty()
    };
    wait_until("an incomplete listing fails", READY, fails).await.unwrap();

    let locks = (0..20).map(|n| client.lock(format!("k{n}")).ttl(HOUR).into_future());
    let (lock, _) = select_ok(locks).await.unwrap();
    let line = format!("unlock {} --timeout 6s", str::from_utf8(lock.key()).unwrap());
    let asked = format!("{line} -o table");
    let confirmed = format!("{line} --yes");
    kvctl(&cluster, &asked).await.assert(2, "other keys with it, which are unknown");
    let unlocked = kvctl(&cluster, &confirmed).await.json();
    assert!(unlocked["other_keys"].is_null() && unlocked["other_keys_unknown"].is_string());
    assert_fenced(&client, lock.fence()).await;
}

async fn listings_cover_all_pages_and_shards(cluster: &Cluster, client: &Client) {
    assert_eq!(kvctl(cluster, "lease list").await.json(), json!([]));
    let crowded = (0..1_001).map(|_| client.grant_lease(HOUR).near("{one}"));
    let grants = crowded.chain((0..20).map(|_| client.grant_lease(HOUR)));
    let granted = try_join_all(grants.map(IntoFuture::into_future)).await.unwrap();
    let listed = kvctl(cluster, "lease list").await.json();
    let listed = listed.as_array().unwrap();
    let ids: BTreeSet<LeaseId> =
        listed.iter().map(|it| it["lease"].as_str().unwrap().parse().unwrap()).collect();
    assert_eq!((listed.len(), ids), (1_021, granted.iter().map(|it| it.id).collect()));
    assert_eq!((&listed[0]["ttl_ms"], &listed[0]["owner"]), (&json!(3_600_000), &Value::Null));
    assert!((1..=3_600_000).contains(&listed[0]["remaining_ms"].as_u64().unwrap()));
    for (format, lines) in [("table", 1_022), ("jsonl", 1_021), ("value", 1_021)] {
        let printed = kvctl(cluster, &format!("lease list -o {format}")).await;
        assert_eq!(printed.stdout.lines().count(), lines, "{format}");
    }

    let lease = granted[0].id;
    let crowded = (0..257).map(|n| format!("{{one}}/{n}"));
    let mut keys: Vec<_> = crowded.chain((0..20).map(|n| format!("spread/{n}"))).collect();
    let puts = keys.iter().map(|key| client.put(key.clone(), "").lease(lease).into_future());
    try_join_all(puts).await.unwrap();
    client.put("{one}/other", "").lease(granted[1].id).await.unwrap();
    keys.sort();
    let printed = kvctl(cluster, &format!("lease inspect {lease} --keys -o value")).await;
    assert_eq!(printed.stdout.lines().collect::<Vec<_>>(), keys);

    let odd = granted[2].id;
    for key in [&b"\x1b[2J"[..], b"a\nb", b"\xff"] {
        client.put(key, "").lease(odd).await.unwrap();
    }
    let inspected = kvctl(cluster, &format!("lease inspect {odd} --keys")).await.json();
    let expected = json!([{"key": "\x1b[2J"}, {"key": "a\nb"}, {"key_base64": "/w=="}]);
    assert_eq!(inspected["keys"], expected);
    let table = kvctl(cluster, &format!("lease inspect {odd} --keys -o table")).await.stdout;
    let rows: Vec<_> = table.lines().skip(4).map(str::trim).collect();
    assert_eq!(rows, ["base64:G1sySg==", "a\\nb", "base64:/w=="]);

    for node in cluster.nodes() {
        stock_stubs_are_served(&cluster.endpoint(node), lease, keys.len()).await;
    }
}

async fn stock_stubs_are_served(endpoint: &str, lease: LeaseId, key_count: usize) {
    let mut kv = KvClient::new(channel(endpoint).await);
    let request =
        |cursor| v1::ListLeasesRequest { header: None, cursor, keys_of: lease.to_string() };
    let (mut next, mut count) = (Some(v1::LeaseCursor::default()), 0);
    while next.is_some() {
        let page = kv.list_leases(request(next)).await.unwrap().into_inner();
        assert!(page.keys.len() <= 256);
        (next, count) = (page.next, count + page.keys.len());
    }
    assert_eq!(count, key_count);
    let invented = Some(v1::LeaseCursor { token: 7, after: "x".into() });
    assert_eq!(kv.list_leases(request(invented)).await.unwrap_err().code(), Code::InvalidArgument);
    let get = v1::GetKeyLeaseRequest { header: None, key: "spread/0".into() };
    assert_eq!(kv.get_key_lease(get).await.unwrap().into_inner().lease, lease.to_string());
}

/// Starts a waiter, and returns once it has this place in the queue.
async fn enqueue(client: &Client, key: &'static str, place: usize) -> JoinSet<Lock> {
    let acquire = client.lock(key).ttl(HOUR).value(format!("waiter {place}"));
    let waiter = JoinSet::from_iter([async { acquire.await.unwrap() }]);
    let is_queued = || async { client.inspect_lock(key).await.unwrap().queue.len() == place };
    wait_until("the waiter has a ticket", READY, is_queued).await.unwrap();
    waiter
}

async fn acquired(mut waiter: JoinSet<Lock>) -> Lock {
    timeout(READY, waiter.join_next()).await.unwrap().unwrap().unwrap()
}

async fn assert_fenced(client: &Client, fence: Fence) {
    let refused = client.put(fence.key.clone(), "").fence(fence).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::Fenced { .. }), "{refused}");
}

async fn unlock_fences_the_holder_and_spares_its_successor(cluster: &Cluster, client: &Client) {
    let first = client.lock("{job}").ttl(HOUR).value("first").await.unwrap();
    client.put("scratch", "").lease(first.lease()).await.unwrap();
    let (second, third) = (enqueue(client, "{job}", 1).await, enqueue(client, "{job}", 2).await);
    let (token, lease) = (first.token().0, first.lease().to_string());
    let status = kvctl(cluster, "lock {job} --status").await.json();
    let holder = &status["holder"];
    assert_eq!(
        json!([holder["value"], holder["token"], holder["lease"]]),
        json!(["first", token, lease])
    );
    assert!(holder["remaining_ms"].as_u64().unwrap() > 0);

    kvctl(cluster, "unlock {job} -o table").await.assert(2, r#"1 other key with it ("scratch")"#);
    kvctl(cluster, "unlock {job} --token 0 --yes").await.assert(1, &format!("token {token}"));
    assert_eq!(kvctl(cluster, "unlock {job} --dry-run").await.json()["dry_run"], true);
    let seen = client.inspect_lock("{job}").await.unwrap();
    let unlocked = kvctl(cluster, &format!("unlock {{job}} --token {token} --yes")).await.json();
    let others = json!([{"key": "scratch"}]);
    assert_eq!(
        unlocked,
        json!({"token": token, "lease": lease, "other_keys": others, "dry_run": false})
    );
    assert_fenced(client, first.fence()).await;
    assert!(!client.keep_alive(first.lease()).await.unwrap().alive);

    let second = acquired(second).await;
    assert!(!client.force_unlock(&seen).await.unwrap(), "the lock has changed hands");
    let now = kvctl(cluster, "lock {job} --status").await.json();
    assert_eq!(now["holder"]["token"], second.token().0);
    assert_eq!(now["holder"]["lease"], status["queue"][0]["lease"]);
    assert_eq!(now["queue"], json!([status["queue"][1]]), "the holder's ticket is not a waiter");
    assert_eq!(kvctl(cluster, "unlock {job} --yes").await.json()["other_keys"], json!([]));
    acquired(third).await.release().await.unwrap();
    kvctl(cluster, "unlock {job} --yes").await.assert(1, "is free");
    let free = kvctl(cluster, "lock {job} --status").await;
    assert_eq!((free.code, free.printed()), (1, json!({"holder": null, "queue": []})));

    let line = ["lock", "status", "--", "sh", "-c", "echo $ANNULUS_LOCK_KEY"];
    assert_eq!(run(kvctl_command(&cluster.endpoints(), line), READY).await.stdout, "status\n");
}

async fn unlock_clears_the_ticket_of_a_deleted_lock(cluster: &Cluster, client: &Client) {
    // This is what a holder leaves behind if it does not notice that its key was deleted.
    let stuck = client.grant_lease(HOUR).near("{gone}").await.unwrap().id;
    client.put(format!("{{gone}}/waiters/{stuck}"), "").lease(stuck).await.unwrap();
    let waiter = enqueue(client, "{gone}", 2).await;
    let blocked = client.inspect_lock("{gone}").await.unwrap();
    kvctl(cluster, "unlock {gone} --token 1 --yes").await.assert(1, "has no holder");
    let unlocked = kvctl(cluster, "unlock {gone} --yes").await.json();
    assert_eq!(json!([unlocked["token"], unlocked["lease"]]), json!([null, stuck.to_string()]));
    let holder = acquired(waiter).await;

    // A first waiter that takes the lock in time is left alone.
    let mut handover = blocked;
    handover.queue.remove(0);
    assert_eq!(handover.blocker().unwrap().0, holder.lease());
    assert!(!client.force_unlock(&handover).await.unwrap());
    assert!(client.keep_alive(holder.lease()).await.unwrap().alive);
}

async fn unlock_refuses_other_keys(cluster: &Cluster, client: &Client) {
    client.put("plain", "v").await.unwrap();
    kvctl(cluster, "unlock plain --yes").await.assert(2, "is not a lock");
    kvctl(cluster, "lock plain --status").await.assert(2, "is not a lock");
    client.put("{junk}/waiters/x", "").await.unwrap();
    kvctl(cluster, "unlock {junk} --yes").await.assert(1, "which has no lease");
    client.put("{junk}", "v").await.unwrap();
    for line in ["unlock {junk} --yes", "lock {junk} --status"] {
        kvctl(cluster, line).await.assert(2, "overwritten, and blocks 1 waiter; delete the key");
    }

    let shard_of = async |key: String| client.get(key).await.unwrap().receipt.shard;
    let mut far = String::from("far");
    while shard_of(far.clone()).await == shard_of("{remote}".into()).await {
        far.push('r');
    }
    let lease = client.grant_lease(HOUR).near(far).await.unwrap().id;
    let token = client.put("{remote}", "v").lease(lease).await.unwrap().version;
    kvctl(cluster, "unlock {remote} --yes").await.assert(2, &format!("add --token {token}"));
    // The key goes at once, although its shard learns of the revocation only later.
    kvctl(cluster, &format!("unlock {{remote}} --token {token} --yes")).await.json();
    assert_eq!(client.get("{remote}").await.unwrap().version, Revision(0));
}
