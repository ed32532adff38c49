//! A backup is one consistent cut across all shards (R6), on real processes.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use annulus_client::{Backup, BackupEntry, Client, Error, ErrorKind};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{PortBlock, wait_until};
use annulus_proto::v1::backup_client::BackupClient;
use annulus_proto::v1::{self, BackupAction};
use annulus_runtime::{Disk as _, Open, RealDisk};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;

use crate::support::{KVCTL, channel, read_until, start_with_shards};

const SHARDS: u32 = 16;

/// Starts a cluster with one group per node, and a client whose only endpoint is the last node.
async fn start(name: &str, layout: Layout) -> (Cluster, Client) {
    let layout = Layout { lanes: 1, ..layout };
    let cluster = start_with_shards(name, &layout, SHARDS).await;
    let client = Client::connect([cluster.endpoint(layout.nodes)]).await.unwrap();
    (cluster, client)
}

/// Reads all shards, omitting the values that `base` already has.
async fn read_all(backup: &Backup, base: Option<&Backup>) -> Result<Vec<BackupEntry>, Error> {
    let shards = stream::iter(backup.shards().iter().enumerate());
    let pages = shards.flat_map_unordered(8, |(place, shard)| {
        backup.read(shard, base.map(|base| base.shards()[place].revision))
    });
    pages.map_ok(|page| page.entries).try_concat().await
}

/// The directories of a node's copies.
fn copies(cluster: &Cluster, node: u16) -> Vec<PathBuf> {
    let root = cluster.data_dir(node).join("snapshots");
    let names = RealDisk.list(&root).unwrap_or_default();
    names.iter().filter(|name| name.starts_with("backup-")).map(|name| root.join(name)).collect()
}

fn has_copies(cluster: &Cluster) -> bool {
    cluster.nodes().any(|node| !copies(cluster, node).is_empty())
}

/// Writes the keys 1, 2, 3, ..., each after the previous one is acknowledged. They hash to different shards.
async fn count(client: &Client, acknowledged: &Cell<u64>) {
    for number in 1..u64::MAX {
        client.put(number.to_string(), "").deadline(READY).await.unwrap();
        acknowledged.set(number);
    }
}

async fn wait_for_writes(acknowledged: &Cell<u64>, writes: u64) {
    let goal = acknowledged.get() + writes;
    wait_until("writes continue", READY, || async { acknowledged.get() >= goal }).await.unwrap();
}

/// The number of keys, if they are exactly 1 to that number.
fn prefix_length<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Option<u64> {
    let mut numbers: Vec<u64> =
        keys.map(|key| str::from_utf8(key).unwrap().parse().unwrap()).collect();
    numbers.sort_unstable();
    let length = numbers.len() as u64;
    numbers.into_iter().eq(1..=length).then_some(length)
}

#[tokio::test]
async fn twenty_cuts_hold_gapless_prefixes_through_leader_transfers_a_freeze_and_a_kill() {
    let (mut cluster, client) = start("cut", Layout::default()).await;
    let groups = client.routes().await.unwrap().groups.clone();
    let acknowledged = Cell::new(0);
    let cuts = async {
        let mut pauses = Vec::new();
        for round in 0..20_u32 {
            wait_for_writes(&acknowledged, 3).await;
            match round {
                2..5 => {
                    let group = &groups[round as usize % groups.len()];
                    let (admin, to) = (client.admin().deadline(READY), group.members[1].node);
                    admin.move_leader(group.id.0, to.0, false).await.unwrap();
                }
                8 => cluster.pause(2).unwrap(),
                9 => cluster.resume(2).unwrap(),
                14 => cluster.kill(1).unwrap(),
                17 => cluster.start_node(1).unwrap(),
                _ => {}
            }
            let before = acknowledged.get();
            let backup = client.backup().await.unwrap();
            let requested = acknowledged.get() + 1;
            let entries = read_all(&backup, None).await.unwrap();
            let length = prefix_length(entries.iter().map(|entry| &entry.key[..]));
            let length = length.unwrap_or_else(|| panic!("cut {round} has a gap"));
            assert!((before..=requested).contains(&length), "{length} of {before}..={requested}");
            pauses.push((backup.write_pause(), backup.attempts()));
            backup.release().await;
        }
        pauses
    };
    let pauses = tokio::select! {
        pauses = Box::pin(cuts) => pauses,
        () = Box::pin(count(&client, &acknowledged)) => unreachable!(),
    };
    println!("{} writes; pause and attempts of each cut: {pauses:.1?}", acknowledged.get());
    wait_until("the copies are deleted", READY, || async { !has_copies(&cluster) }).await.unwrap();
}

/// Acts as a slow coordinator that lets a few writes pass between the cuts of two nodes. Returns `None` for a gap.
async fn staggered_cut(
    cluster: &Cluster,
    acknowledged: &Cell<u64>,
    holds_all: bool,
) -> Option<u64> {
    let channel = channel(&cluster.endpoint(1)).await;
    let (mut stub, backup_id) = (BackupClient::new(channel.clone()), u64::from(holds_all));
    let control = |node: u32, action: BackupAction, groups: Vec<u64>| {
        let (action, hold_ms) = (action.into(), 1_000);
        let request = v1::ControlBackupRequest {
            backup_id,
            node,
            action,
            groups,
            hold_ms,
            ..Default::default()
        };
        let mut stub = BackupClient::new(channel.clone());
        async move { stub.control(request).await.unwrap().into_inner() }
    };
    let mut groups = BTreeMap::new();
    for node in 1..=3 {
        groups.insert(node, control(node, BackupAction::Prepare, Vec::new()).await.groups);
    }
    for node in (1..=3).filter(|_| holds_all) {
        control(node, BackupAction::Hold, groups[&node].clone()).await;
    }
    let mut shards = Vec::new();
    for node in 1..=3 {
        if !holds_all {
            wait_for_writes(acknowledged, 20).await;
            control(node, BackupAction::Hold, groups[&node].clone()).await;
        }
        shards.extend(control(node, BackupAction::Cut, Vec::new()).await.shards);
        // The writer stops at the first key of a node that is still held.
        let _ = timeout(Duration::from_millis(100), wait_for_writes(acknowledged, 20)).await;
    }
    assert_eq!(shards.len(), SHARDS as usize);
    let mut keys = Vec::new();
    for v1::BackupShard { id: shard, node, .. } in shards {
        let mut cursor = Some(v1::BackupCursor::default());
        while cursor.is_some() {
            let request =
                v1::ReadBackupRequest { backup_id, node, shard, cursor, ..Default::default() };
            let page = stub.read(request).await.unwrap().into_inner();
            keys.extend(page.entries.into_iter().map(|entry| entry.key));
            cursor = page.next;
        }
    }
    prefix_length(keys.iter().map(|key| &key[..]))
}

#[tokio::test]
async fn staggered_cuts_are_gapless_only_if_all_nodes_are_held_first() {
    let (cluster, client) = start("cut-staggered", Layout::default()).await;
    cluster.wait_homes(&client).await.unwrap();
    let acknowledged = Cell::new(0);
    let cuts = async {
        wait_for_writes(&acknowledged, 20).await;
        assert!(Box::pin(staggered_cut(&cluster, &acknowledged, true)).await >= Some(20));
        assert_eq!(Box::pin(staggered_cut(&cluster, &acknowledged, false)).await, None);
    };
    tokio::select! {
        () = Box::pin(cuts) => {}
        () = Box::pin(count(&client, &acknowledged)) => unreachable!(),
    }
}

#[tokio::test]
async fn single_node_backs_up_values_versions_and_ttls_on_every_engine() {
    for engine in ["fjall", "sled", "memory"] {
        let layout = Layout { nodes: 1, engine: engine.to_owned(), ..Layout::default() };
        let (_cluster, client) = start("cut-engines", layout).await;
        let (ttl, large) = (Duration::from_secs(600), vec![7; 1 << 20]);
        let put = |key: &'static str, value: &[u8]| client.put(key, value.to_vec()).deadline(READY);
        put("{a}1", &large).await.unwrap();
        put("{a}2", &large).await.unwrap();
        put("{a}empty", b"").await.unwrap();
        let written = put("{a}ttl", b"soon").ttl(ttl).await.unwrap();
        let full = client.backup().await.unwrap();
        client.delete("{a}1").await.unwrap();
        put("{a}2", b"new").await.unwrap();
        let later = client.backup().await.unwrap();

        let entries = read_all(&full, None).await.unwrap();
        let keys: Vec<_> = entries.iter().map(|entry| entry.key.clone()).collect();
        assert_eq!(keys, ["{a}1", "{a}2", "{a}empty", "{a}ttl"], "{engine}");
        let values = entries.iter().map(|entry| entry.value.as_deref().unwrap());
        assert!(values.eq([&large[..], &large, b"", b"soon"]), "{engine}");
        assert_eq!((entries[2].expires_in, entries[3].version), (None, written.version));
        assert!((ttl - READY..=ttl).contains(&entries[3].expires_in.unwrap()));
        let shard = full.shards().iter().find(|shard| shard.keys > 0).unwrap();
        assert_eq!(full.recovery_epoch(shard), Some(0));
        assert_eq!((shard.keys, shard.bytes, shard.revision), (4, (2 << 20) + 26, written.version));

        let changes = read_all(&later, Some(&full)).await.unwrap();
        let values: Vec<_> = changes.iter().map(|entry| entry.value.as_deref()).collect();
        assert_eq!(values, [Some(&b"new"[..]), None, None], "{engine}");
        assert_eq!(changes[2].value_crc32, crc32fast::hash(b"soon"));
    }
}

#[tokio::test]
async fn cut_with_a_base_copies_only_changed_values_and_refuses_earlier_revisions() {
    let (mut cluster, client) = start("cut-thinned", Layout::default()).await;
    cluster.wait_homes(&client).await.unwrap();
    for number in 1..=60 {
        client.put(number.to_string(), vec![7; 16_000]).deadline(READY).await.unwrap();
    }
    let full = client.backup().await.unwrap();
    let base: Vec<_> = full.shards().iter().map(|shard| (shard.id, shard.revision)).collect();
    full.release().await;
    wait_until("the copies are deleted", READY, || async { !has_copies(&cluster) }).await.unwrap();
    client.put("1", "new").deadline(READY).await.unwrap();
    client.delete("2").deadline(READY).await.unwrap();

    let backup = client.backup_since(&base, |_| {}).await.unwrap();
    let holders: BTreeSet<u16> = backup.shards().iter().map(|shard| shard.node.0 as u16).collect();
    let has_index = |dir: &PathBuf| RealDisk.exists(&dir.join("index")).unwrap();
    let finished =
        || async { holders.iter().all(|&node| copies(&cluster, node).iter().any(has_index)) };
    wait_until("every leader has a finished copy", READY, finished).await.unwrap();
    let mut copied_bytes = 0;
    for dir in holders.iter().flat_map(|&node| copies(&cluster, node)) {
        for name in RealDisk.list(&dir).unwrap() {
            copied_bytes += RealDisk.open(&dir.join(name), Open::Read).unwrap().len().unwrap();
        }
    }
    assert!(copied_bytes < 16_000, "the copies have {copied_bytes} bytes");

    let restarted = *holders.first().unwrap();
    cluster.kill(restarted).unwrap();
    cluster.start_node(restarted).unwrap();
    let mut entries = Vec::new();
    for (shard, &(_, revision)) in backup.shards().iter().zip(&base) {
        let pages = backup.read(shard, Some(revision));
        entries.extend(pages.map_ok(|page| page.entries).try_concat().await.unwrap());
        if revision.0 > 0 {
            let error = backup.read(shard, None).try_next().await.unwrap_err();
            let is_refused =
                matches!(&error.kind, ErrorKind::BadRequest { field, .. } if field == "omit_up_to");
            assert!(is_refused, "{error}");
        }
    }
    assert_eq!(entries.len(), 59);
    let values: Vec<_> = entries.iter().filter_map(|entry| entry.value.clone()).collect();
    assert_eq!(values, ["new"]);
}

/// Runs `kvctl` with `line` at node 3, until it says on standard error that it is waiting for a cut.
async fn says_that_it_waits(cluster: &Cluster, line: &str) {
    let mut command = tokio::process::Command::new(KVCTL);
    command.args(["--endpoints", &cluster.endpoint(3)]).args(line.split(' '));
    command.current_dir(cluster.path()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    read_until(child.stderr.take().unwrap(), &["cannot take a consistent cut yet: "]).await;
    child.kill().await.unwrap();
}

#[tokio::test]
async fn backup_needs_neither_advertised_addresses_nor_the_manager_and_names_missing_nodes() {
    let unused = PortBlock::reserve(1).unwrap();
    let advertise = ("ANNULUS_ADVERTISE".to_owned(), format!("127.0.0.1:{}", unused.client(1)));
    let roles = ["storage,manager", "storage", "storage"].map(str::to_owned).to_vec();
    let layout = Layout { variables: vec![advertise], roles, ..Layout::default() };
    let (mut cluster, client) = start("cut-relayed", layout).await;
    for number in 1..=20 {
        client.put(number.to_string(), "").deadline(READY).await.unwrap();
    }
    // This client waits only 12 s for a missing node.
    let impatient = Client::builder().endpoints([cluster.endpoint(3)]);
    let impatient = Box::pin(impatient.deadline(Duration::from_secs(1)).connect()).await.unwrap();
    let first = impatient.backup().await.unwrap();
    let nodes: BTreeSet<u32> = first.shards().iter().map(|shard| shard.node.0).collect();
    assert!(nodes.len() > 1, "some reads must be relayed");
    assert_eq!(read_all(&first, None).await.unwrap().len(), 20);

    cluster.kill(1).unwrap();
    let second = client.backup().await.unwrap();
    assert_eq!(read_all(&second, None).await.unwrap().len(), 20);

    cluster.kill(2).unwrap();
    let (read, taken, (), ()) = tokio::join!(
        read_all(&first, None),
        impatient.backup(),
        Box::pin(says_that_it_waits(&cluster, "backup waiting")),
        Box::pin(says_that_it_waits(&cluster, "export waiting.jsonl --snapshot")),
    );
    let error = read.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("from node"), "{error}");
    let ErrorKind::NotReady { reason } = taken.unwrap_err().kind else {
        panic!("must be NotReady")
    };
    println!("{error}\n{reason}");
    assert!(reason.contains("node 1: ") && reason.contains("node 2: "), "{reason}");
}

#[tokio::test]
async fn reads_and_cuts_wait_for_restarting_nodes_which_keep_their_finished_copies() {
    let (mut cluster, client) = start("cut-restart", Layout::default()).await;
    cluster.wait_homes(&client).await.unwrap();
    for number in 1..=60 {
        client.put(number.to_string(), "v").ttl(READY * 100).deadline(READY).await.unwrap();
    }
    let backup = client.backup().await.unwrap();
    let read = || async {
        let mut entries = read_all(&backup, None).await?;
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        Ok::<_, Error>(entries)
    };
    let before = read().await.unwrap();
    let has_index = |dir: &PathBuf| RealDisk.exists(&dir.join("index")).unwrap();
    let finished =
        || async { cluster.nodes().all(|it| copies(&cluster, it).iter().any(has_index)) };
    wait_until("every node has a finished copy", READY, finished).await.unwrap();

    cluster.stop(1).await.unwrap();
    cluster.kill(2).unwrap();
    let mut waiting = Box::pin(async { tokio::try_join!(read(), client.backup()) });
    // This is longer than the client's deadline, and than ten attempts to take a cut.
    let early = timeout(Duration::from_secs(13), &mut waiting).await;
    assert!(early.is_err(), "{early:?}");
    (1..=2).for_each(|node| cluster.start_node(node).unwrap());
    let (after, second) = waiting.await.unwrap();
    assert_eq!((after.len(), &after), (60, &before));
    second.release().await;

    // A power failure may tear the files.
    cluster.kill(2).unwrap();
    for dir in copies(&cluster, 2) {
        for name in RealDisk.list(&dir).unwrap().iter().filter(|name| *name != "index") {
            let file = RealDisk.open(&dir.join(name), Open::Write).unwrap();
            file.write_all_at(&[0; 8], 1).unwrap();
        }
    }
    cluster.start_node(2).unwrap();
    let error = read().await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("node 2 has lost"), "{error}");
    backup.release().await;
    wait_until("the copies are deleted", READY * 3, || async { !has_copies(&cluster) })
        .await
        .unwrap();
}
