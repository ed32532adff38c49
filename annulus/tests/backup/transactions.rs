//! Backups have each transaction completely or not at all, and a stuck transaction is reported.

use std::cell::Cell;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::backup_client::BackupClient;
use annulus_proto::v1::{self, BackupAction};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{TTL, kvctl, start};
use crate::support::{channel, connect, kvctl_at, program};

const PAIRS: usize = 8;
const BACKUPS: usize = 6;

/// Returns accounts that node 1 leads, each paired with one that node 2 leads.
async fn pairs(cluster: &Cluster, client: &Client) -> Vec<(String, String)> {
    cluster.wait_homes(client).await.unwrap();
    let mut led = [const { Vec::new() }; 3];
    for key in (0..PAIRS * 8).map(|number| format!("account:{number}")) {
        led[usize::from(cluster.leader_of(client, &key).await.unwrap()) - 1].push(key);
    }
    let [first, second, _] = led;
    first.into_iter().zip(second).take(PAIRS).collect()
}

async fn transfer(client: &Client, (from, to): &(String, String)) {
    client.txn().incr(from.clone(), -1).incr(to.clone(), 1).await.unwrap();
}

/// Transfers within each pair for as long as `work` runs. Returns the number of transfers.
pub async fn during_transfers(
    client: &Client,
    pairs: &[(String, String)],
    work: impl Future<Output = ()>,
) -> i64 {
    let (count, is_done) = (Cell::new(0), Cell::new(false));
    let load = join_all(pairs.iter().map(|pair| async {
        while !is_done.get() {
            transfer(client, pair).await;
            count.set(count.get() + 1);
        }
    }));
    tokio::join!(load, async {
        wait_until("transfers run", READY, || async { count.get() > 20 }).await.unwrap();
        work.await;
        is_done.set(true);
    });
    count.get()
}

/// Checks that each pair adds up to zero, and returns the amount that was transferred.
pub async fn audit(client: &Client, pairs: &[(String, String)]) -> i64 {
    let balance = async |key: &String| {
        let value = client.get(key.clone()).await.unwrap().value;
        value.map_or(0, |value| str::from_utf8(&value).unwrap().parse::<i64>().unwrap())
    };
    let mut moved = 0;
    for (from, to) in pairs {
        let credited = balance(to).await;
        assert_eq!(balance(from).await, -credited, "{from} and {to}");
        moved += credited;
    }
    moved
}

/// Acts as the coordinator of a backup towards node 1.
async fn control(
    cluster: &Cluster,
    action: BackupAction,
    groups: &[u64],
) -> Result<v1::ControlBackupReply, Error> {
    let hold_ms = if action == BackupAction::Drain { 100 } else { 1_000 };
    let (action, groups) = (action.into(), groups.to_vec());
    let request =
        v1::ControlBackupRequest { node: 1, action, groups, hold_ms, ..Default::default() };
    let reply = BackupClient::new(channel(&cluster.endpoint(1)).await).control(request).await;
    Ok(reply.map_err(|status| error_of(&status))?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_during_transfers_restore_to_the_right_total_and_ttl() {
    let (source, dir) = (start(3, 16).await, tempfile::tempdir().unwrap());
    let (client, dest) = (connect(&source).await, dir.path().to_str().unwrap());
    let pairs = pairs(&source, &client).await;
    client.put("offer", "unchanged").await.unwrap();
    let backups = async {
        for number in 0..BACKUPS {
            let change: &[&str] =
                if number % 2 == 0 { &["persist", "offer"] } else { &["expire", "offer", "1h"] };
            kvctl(&source, change).await.json();
            let is_full = number % 3 == 0;
            let args = &["backup", dest, "--incremental"][..3 - usize::from(is_full)];
            assert_eq!(kvctl(&source, args).await.json()["base"].is_null(), is_full);
        }
    };
    during_transfers(&client, &pairs, Box::pin(backups)).await;
    drop(source);

    let target = start(1, 4).await;
    let (client, mut moved) = (connect(&target).await, Vec::new());
    for number in 0..BACKUPS {
        let id = (number + 1).to_string();
        kvctl(&target, &["restore", dest, "--id", &id, "--force", "--yes"]).await.assert(0, "");
        moved.push(audit(&client, &pairs).await);
        let offer = client.get("offer").await.unwrap();
        assert_eq!(offer.expires_in.is_some_and(|left| left < TTL), number % 2 == 1);
        assert_eq!(offer.value.unwrap(), "unchanged");
    }
    assert!(moved.is_sorted() && moved[0] < moved[BACKUPS - 1], "{moved:?}");
}

#[tokio::test]
async fn drain_lapses_by_itself_and_a_later_leader_change_fails_the_cut() {
    let cluster = start(3, 16).await;
    let client = connect(&cluster).await;
    let pair = &pairs(&cluster, &client).await[0];
    let prepared = control(&cluster, BackupAction::Prepare, &[]).await.unwrap();
    assert!(prepared.needs_drain);
    let drained = Instant::now();
    control(&cluster, BackupAction::Drain, &[]).await.unwrap();
    transfer(&client, pair).await;
    assert!(drained.elapsed() >= Duration::from_millis(350), "the transfer must wait");

    let drains = || async { control(&cluster, BackupAction::Drain, &[]).await.is_ok() };
    wait_until("the node is drained", READY, drains).await.unwrap();
    control(&cluster, BackupAction::Hold, &prepared.groups).await.unwrap();
    client.admin().move_leader(prepared.groups[0], 3, false).await.unwrap();
    transfer(&client, pair).await;
    control(&cluster, BackupAction::Cut, &[]).await.unwrap_err();
}

/// Freezes node 2 between the `Prepare` and the `Finish` of a transfer, so that node 1 keeps a commit record.
async fn freeze_participant(cluster: &mut Cluster) {
    let admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
    let has_record = async |age_ms| {
        let request = v1::DiagnosticsRequest { local: true, ..Default::default() };
        let reply = admin.clone().diagnostics(request).await.unwrap().into_inner();
        reply.nodes[0].oldest_transaction.is_some_and(|it| it.age_ms >= age_ms)
    };
    for _ in 0..20 {
        wait_until("a transfer commits", READY, || has_record(0)).await.unwrap();
        cluster.pause(2).unwrap();
        let stays = wait_until("its record stays", Duration::from_secs(3), || has_record(2_000));
        if stays.await.is_ok() {
            return;
        }
        cluster.resume(2).unwrap();
    }
    panic!("no transfer was interrupted");
}

#[tokio::test(flavor = "multi_thread")]
async fn half_applied_transaction_fails_a_cut_and_is_reported_until_its_participant_returns() {
    let mut cluster = Cluster::prepare(program(), "backup-stuck", &Layout::default()).unwrap();
    cluster.nodes().for_each(|node| cluster.start_node(node).unwrap());
    let client = connect(&cluster).await;
    let init = || async { client.init(16, 1, 1).await.is_ok() };
    wait_until("the cluster has one replica per group", READY, init).await.unwrap();
    cluster.wait_ready().await.unwrap();
    let pairs = pairs(&cluster, &client).await;
    let status =
        async |cluster: &Cluster| kvctl_at(cluster, 1, "status").await.printed().to_string();
    let outage = async {
        freeze_participant(&mut cluster).await;
        let groups = control(&cluster, BackupAction::Prepare, &[]).await.unwrap().groups;
        let error = control(&cluster, BackupAction::Drain, &[]).await.unwrap_err();
        assert!(matches!(error.kind, ErrorKind::DeadlineExceeded { .. }), "{error}");
        control(&cluster, BackupAction::Hold, &groups).await.unwrap();
        let error = control(&cluster, BackupAction::Cut, &[]).await.unwrap_err();
        assert!(matches!(error.kind, ErrorKind::NotReady { .. }), "{error}");
        assert!(error.to_string().contains("still being applied"), "{error}");

        let is_reported = || async {
            let status = status(&cluster).await;
            status.contains("stuck-transaction") && status.contains("on node 2). Its keys")
        };
        wait_until("a finding names the awaited node", READY, is_reported).await.unwrap();
        cluster.resume(2).unwrap();
    };
    let transfers = during_transfers(&client, &pairs, Box::pin(outage)).await;
    assert_eq!(audit(&client, &pairs).await, transfers);
    client.backup().await.unwrap().release().await;
    let has_cleared = || async { !status(&cluster).await.contains("stuck-transaction") };
    wait_until("the finding is gone", READY, has_cleared).await.unwrap();
    assert!(cluster.metric(1, "annulus_txn_commits_total").await.unwrap() > 20);
}
