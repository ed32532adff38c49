//! Leases, locks and elections on real processes, through the client library, `kvctl` and plain gRPC stubs.

#[cfg(target_os = "linux")]
mod command;
mod queue;

use std::process::{Output, Stdio};
use std::time::Duration;

use annulus_client::{Client, ErrorKind, Fence, KeyRange, LeaseId, LeaseLoss, Revision};
use annulus_harness::cluster::{Cluster, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use futures_util::future::{join_all, try_join_all};
use futures_util::{FutureExt as _, TryStreamExt as _};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use crate::support::{KVCTL, channel, connect, program, signal};

const SECOND: Duration = Duration::from_secs(1);
/// Longer than any test, so that nothing with this TTL ends by expiry.
const HOUR: Duration = Duration::from_secs(3_600);
/// Half the interval of the regular polls, which would hide a lost revocation. `bench leases` measures the real delay.
const PURGE_LIMIT: Duration = Duration::from_secs(30);

async fn start(name: &str) -> (Cluster, Client) {
    let cluster = Cluster::start(program(), 3, name).await.unwrap();
    let client = connect(&cluster).await;
    (cluster, client)
}

/// Attaches keys in many shards to a lease.
async fn attach(client: &Client, prefix: &str, lease: LeaseId) {
    let put = |n| client.put(format!("{prefix}{n}"), "v").lease(lease).into_future();
    try_join_all((0..20).map(put)).await.unwrap();
}

async fn count(client: &Client, prefix: &str) -> usize {
    let keys = client.scan(KeyRange::prefix(prefix.to_owned())).stream();
    keys.try_collect::<Vec<_>>().await.unwrap().len()
}

async fn wait_for_count(client: &Client, prefix: &str, keys: usize, limit: Duration) {
    let reached = || count(client, prefix).map(|count| count == keys);
    wait_until(&format!("{prefix} has {keys} keys"), limit, reached).await.unwrap();
}

#[tokio::test]
async fn keys_live_as_long_as_their_lease_even_if_its_leader_is_killed() {
    let (mut cluster, client) = start("leases").await;
    let revoked = client.lease(HOUR).await.unwrap();
    let id = revoked.id();
    attach(&client, "revoked/", id).await;
    client.put("revoked/0", "detached").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("keys.jsonl");
    let export = command(&cluster, "export --prefix revoked/", None).arg(&file).status().await;
    assert!(export.unwrap().success());
    let exported = std::fs::read_to_string(file).unwrap();
    assert!(exported.contains("detached") && exported.lines().count() == 1, "{exported}");
    revoked.revoke().await.unwrap();
    assert!(client.put("late", "v").lease(id).await.unwrap_err().is_lease_ended());
    wait_for_count(&client, "revoked/", 1, PURGE_LIMIT).await;

    let dead = client.lease(3 * SECOND).await.unwrap();
    attach(&client, "dead/", dead.id()).await;
    let (id, renewed) = (dead.id(), Instant::now());
    assert!(client.keep_alive(id).await.unwrap().alive);
    dead.detach();
    wait_for_count(&client, "dead/", 0, 3 * SECOND + PURGE_LIMIT).await;
    assert!(renewed.elapsed() >= 3 * SECOND);
    assert!(!client.keep_alive(id).await.unwrap().alive);

    stock_stubs_work_at_a_follower(&cluster, &client).await;

    let (ttl, granted) = (8 * SECOND, Instant::now());
    let held = client.grant_lease(ttl).near("home").await.unwrap();
    let held = client.hold_lease(held.id).await.unwrap();
    let unrenewed = client.grant_lease(ttl).near("home").await.unwrap().id;
    attach(&client, "held/", held.id()).await;
    attach(&client, "unrenewed/", unrenewed).await;
    cluster.kill(cluster.leader_of(&client, "home").await.unwrap()).unwrap();
    let is_shrinking = || count(&client, "unrenewed/").map(|count| count < 20);
    wait_until("the unrenewed lease ends", READY, is_shrinking).await.unwrap();
    assert!(granted.elapsed() >= ttl, "it ended after {:?}", granted.elapsed());
    assert_eq!((held.is_lost(), count(&client, "held/").await), (false, 20));
    client.revoke_lease(held.id()).await.unwrap();
    assert_eq!(held.lost().await, LeaseLoss::Ended);
}

async fn stock_stubs_work_at_a_follower(cluster: &Cluster, client: &Client) {
    let follower = cluster.leader_of(client, "{stock}").await.unwrap() % 3 + 1;
    let channel = channel(&cluster.endpoint(follower)).await;
    let mut kv = KvClient::new(channel);
    let token = annulus_types::token_of(b"{stock}").0;
    let grant = v1::GrantLeaseRequest { header: None, ttl_ms: 60_000, token };
    let lease = kv.grant_lease(grant).await.unwrap().into_inner().lease;
    let cas = v1::CasRequest { key: "{stock}".into(), lease: lease.clone(), ..Default::default() };
    kv.cas(cas).await.unwrap();
    assert!(client.lock("{stock}").try_acquire().await.unwrap().is_none());
    let keep_alive = v1::KeepAliveRequest { header: None, lease: lease.clone() };
    let renewed = kv.keep_alive(keep_alive.clone()).await.unwrap().into_inner();
    assert_eq!((renewed.alive, renewed.remaining_ms), (true, 60_000));
    kv.revoke_lease(v1::RevokeLeaseRequest { lease, ..Default::default() }).await.unwrap();
    assert!(!kv.keep_alive(keep_alive).await.unwrap().into_inner().alive);
    assert_eq!(client.get("{stock}").await.unwrap().value, None);
}

#[tokio::test]
async fn locks_are_fair_fenced_and_usable_from_kvctl() {
    let (cluster, client) = start("locks").await;
    waiters_take_turns(&client).await;
    observer_sees_every_leader(&client).await;
    #[cfg(target_os = "linux")]
    observer_reports_lost_output(&cluster).await;
    kvctl_runs_a_command_under_the_lock(&cluster, &client).await;
    paused_holder_is_fenced_and_stops_its_command(&cluster, &client).await;
}

async fn waiters_take_turns(client: &Client) {
    let (lock, tickets) = (|| client.lock("job").ttl(HOUR), "job/waiters{job}/");
    let first = lock().await.unwrap();
    let (first_token, again) = (first.token(), first.reenter());
    first.release().await.unwrap();
    assert!(lock().try_acquire().await.unwrap().is_none(), "one handle still holds it");
    assert!(lock().acquire_within(SECOND / 5).await.unwrap().is_none());
    assert_eq!(count(client, tickets).await, 0);
    tokio::select! {
        _ = lock().into_future() => panic!("the lock is taken"),
        () = wait_for_count(client, tickets, 1, READY) => {}
    }
    // The cancelled waiter leaves the line.
    wait_for_count(client, tickets, 0, READY).await;

    let waiter = |place| async move {
        let has_predecessors = || count(client, tickets).map(move |count| count >= place);
        wait_until("the earlier waiters are in line", READY, has_predecessors).await.unwrap();
        lock().await.unwrap().token()
    };
    let release = async {
        wait_for_count(client, tickets, 4, READY).await;
        again.release().await.unwrap();
    };
    let (tokens, ()) = tokio::join!(join_all((0..4).map(waiter)), release);
    assert!(first_token < tokens[0] && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

async fn observer_sees_every_leader(client: &Client) {
    let election = client.election("{vote}/leader");
    let mut observer = election.observe();
    assert_eq!(observer.next().await.unwrap(), None);
    for name in ["ada", "bob"] {
        let leadership = election.campaign(name).await.unwrap();
        let leader = election.leader().await.unwrap().unwrap();
        assert_eq!((&leader.value[..], leader.token), (name.as_bytes(), leadership.token()));
        leadership.resign().await.unwrap();
        assert_eq!(observer.next().await.unwrap(), Some(leader));
        assert_eq!(observer.next().await.unwrap(), None);
    }
}

#[cfg(target_os = "linux")]
async fn observer_reports_lost_output(cluster: &Cluster) {
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut observer = command(cluster, "elect vote --observe", None);
    let ended = timeout(READY, observer.stdout(full).status()).await.unwrap().unwrap();
    assert_eq!(ended.code(), Some(3));
}

/// A `kvctl` command line, followed by `-- sh -c SCRIPT` if there is a script. Scripts can call `kv`.
fn command(cluster: &Cluster, line: &str, script: Option<&str>) -> Command {
    let endpoints = cluster.endpoints().join(",");
    let mut command = Command::new(KVCTL);
    command.args(["--endpoints", &endpoints]).args(line.split(' '));
    if let Some(script) = script {
        let script = format!("kv() {{ \"$0\" --endpoints {endpoints} \"$@\"; }}; {script}");
        command.args(["--", "sh", "-c", &script, KVCTL]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    command
}

async fn run(cluster: &Cluster, line: &str, script: Option<&str>) -> (i32, String) {
    let output = timeout(READY, command(cluster, line, script).output()).await;
    let Output { status, stdout, .. } = output.unwrap().unwrap();
    (status.code().unwrap(), String::from_utf8(stdout).unwrap().trim().to_owned())
}

/// Starts `kvctl` and returns the first line of its output.
async fn spawn(cluster: &Cluster, line: &str, script: Option<&str>) -> (Child, String) {
    let mut child = command(cluster, line, script).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    let first = timeout(READY, lines.next_line()).await.unwrap().unwrap().unwrap();
    (child, first)
}

/// Returns the exit code once no process has the output pipe open any more.
async fn exit_of_all(child: Child) -> i32 {
    timeout(READY, child.wait_with_output()).await.unwrap().unwrap().status.code().unwrap()
}

async fn kvctl_runs_a_command_under_the_lock(cluster: &Cluster, client: &Client) {
    let (_, lease) = run(cluster, "lease grant --ttl 1h -o value", None).await;
    let (code, renewed) = run(cluster, &format!("lease keep-alive {lease} --once"), None).await;
    let renewed: Value = serde_json::from_str(&renewed).unwrap();
    assert_eq!((code, &renewed["ttl_ms"]), (0, &Value::from(3_600_000)));
    assert_eq!(run(cluster, &format!("lease revoke {lease}"), None).await.0, 0);
    assert_eq!(run(cluster, &format!("lease inspect {lease}"), None).await.0, 1);

    // The inner command re-enters the lock, and the outer one outlasts `--timeout`.
    let script = r#"kv put '{k}/n' 1 --fence "$ANNULUS_FENCE" >/dev/null &&
        echo $ANNULUS_LOCK_TOKEN && kv lock '{k}' -- printenv ANNULUS_LOCK_TOKEN && sleep 2; exit 7"#;
    let (code, tokens) = run(cluster, "--timeout 2s lock {k} --ttl 1h", Some(script)).await;
    let (outer, inner) = tokens.split_once('\n').unwrap();
    assert_eq!((code, outer), (7, inner));
    assert_eq!(run(cluster, "lock {k} --try -- /no/such/command", None).await.0, 127);

    let script = "echo started; exec sleep 3600";
    let (holder, _) = spawn(cluster, "lock {k} --ttl 1h", Some(script)).await;
    assert_eq!(run(cluster, "lock {k} --try -- true", None).await.0, 1);
    assert_eq!(run(cluster, "lock {k} --wait 200ms -- true", None).await.0, 1);
    signal(&holder, Signal::TERM);
    assert_eq!(exit_of_all(holder).await, 128 + Signal::TERM.as_raw());
    assert_eq!(client.get("{k}").await.unwrap().value, None);

    let (leader, _) = spawn(cluster, "elect {k} ada", None).await;
    assert_eq!(run(cluster, "elect {k} -o value", None).await, (0, "ada".to_owned()));
    signal(&leader, Signal::TERM);
    assert_eq!(exit_of_all(leader).await, 0);
    assert_eq!(run(cluster, "elect {k}", None).await.0, 1);
}

async fn paused_holder_is_fenced_and_stops_its_command(cluster: &Cluster, client: &Client) {
    // The child of the command ignores SIGTERM, and holds the output pipe.
    let script = "trap '' TERM; sleep 120 & echo $ANNULUS_LOCK_TOKEN; wait";
    let (holder, token) = spawn(cluster, "lock {sale}/lock --ttl 2s", Some(script)).await;
    let stale = Fence::new("{sale}/lock", Revision(token.parse().unwrap()));
    signal(&holder, Signal::STOP);
    let successor = client.lock("{sale}/lock").acquire_within(READY).await.unwrap().unwrap();
    let refused = client.put("{sale}/seat", "stale").fence(stale).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::Fenced { .. }), "{refused}");
    signal(&holder, Signal::CONT);
    assert_eq!(exit_of_all(holder).await, 4);
    client.put("{sale}/seat", "sold").fence(successor.fence()).await.unwrap();
}
