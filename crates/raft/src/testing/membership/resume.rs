//! Tests that a broken snapshot transfer continues where it broke, and never mixes two states.

use std::path::{Path, PathBuf};

use annulus_runtime::{Disk as _, Open};
use annulus_types::{NodeId, ReplicaId};
use tokio::time::Instant;

use crate::membership::Change;
use crate::replica::FailedAt;
use crate::snapshot::store::kept::{KEEP_PERIOD, KeptExport};
use crate::testing::membership::changes::{change, member_of};
use crate::testing::membership::seed::node_4_is_new;
use crate::testing::storage::snapshot::node_3_is_left_behind;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, GROUP, Rows};
use crate::weaken::Weakened;

/// About the size of a snapshot's first file. The second file is tiny.
const FILE_BYTES: u64 = 40_000;
/// At this rate the second file follows four seconds after the first.
const RATE: u64 = FILE_BYTES / 4;
const DISK_BYTES: u64 = 1 << 30;
const RESERVE_BYTES: u64 = 10 << 20;

#[derive(Clone, Copy, Debug)]
enum Break {
    Connection,
    /// A partition that outlasts the receiver's patience.
    Pause,
    Restart(Crash),
}

const BREAKS: [Break; 3] = [Break::Connection, Break::Pause, Break::Restart(Crash::Kill)];

async fn inject(cluster: &mut TestCluster, how: Break, leader: u32, receiver: u32) {
    match how {
        Break::Connection => cluster.reset_connections(leader, receiver),
        Break::Pause => {
            // A leader would hand over to a voter that still reaches the receiver.
            let others = || (1..=3).filter(|node| *node != receiver);
            others().for_each(|node| cluster.partition(node, receiver));
            pass(ms(15_000)).await;
            others().for_each(|node| cluster.heal(node, receiver));
        }
        Break::Restart(crash) => {
            cluster.stop(receiver, crash).await;
            cluster.restart(receiver, Rows::Kept).await.expect("the log is intact");
        }
    }
}

/// Writes a register that fills the first file, and one that goes into the second.
async fn write(cluster: &TestCluster, leader: u32, value: u64) {
    for name in ["a".repeat(FILE_BYTES as usize), "z".to_owned()] {
        cluster.propose(leader, &name, value, TIMEOUT).await.expect("a majority is up");
    }
}

fn dirs(cluster: &TestCluster, node: u32) -> Vec<PathBuf> {
    let root = Path::new("/snapshots");
    let names = cluster.disk(node).list(root).unwrap_or_default();
    names.iter().map(|name| root.join(name)).collect()
}

fn first_file(cluster: &TestCluster, node: u32) -> Option<PathBuf> {
    let mut files = dirs(cluster, node).into_iter().map(|dir| dir.join("1.rows"));
    files.find(|file| cluster.disk(node).exists(file).unwrap())
}

async fn until_first_file_arrives(cluster: &TestCluster, node: u32) {
    until("the first file has arrived", || first_file(cluster, node).is_some()).await;
    pass(ms(10)).await;
}

fn damage_first_file(cluster: &TestCluster, node: u32) {
    let file = cluster.disk(node).open(&first_file(cluster, node).unwrap(), Open::Write).unwrap();
    file.write_all_at(b"b", FILE_BYTES / 2).unwrap();
}

/// How many exports `node` has made, and how often it has sent the first file.
fn effort(cluster: &TestCluster, node: u32) -> (u64, u64) {
    let host = cluster.host(node);
    (host.stores.snapshots.started(), host.move_traffic().state_sent / FILE_BYTES)
}

/// Node 4 is new, and has the first file of a transfer that was then cancelled. The group has changed since.
async fn with_broken_seed(seed: u64) -> TestCluster {
    let cluster = Box::pin(node_4_is_new(seed, Weakened::default())).await;
    write(&cluster, 1, 1).await;
    cluster.host(1).stores.snapshots.throttle.set_rate(RATE);
    let group = cluster.group(1);
    tokio::select! {
        sent = group.seed(member_of(4), TIMEOUT, true) => panic!("{sent:?}"),
        () = until_first_file_arrives(&cluster, 4) => {}
    }
    write(&cluster, 1, 2).await;
    cluster
}

/// Retries as the manager does.
async fn seed(cluster: &TestCluster, leader: u32, to: (ReplicaId, NodeId)) {
    let (group, started) = (cluster.group(leader), Instant::now());
    while let Err(error) = group.seed(to, TIMEOUT, true).await {
        assert!(started.elapsed() < TIMEOUT, "{error}");
        pass(ms(100)).await;
    }
}

/// Checks that node 4 has the state of one export, and then catches up from the log.
async fn joins_from(cluster: &TestCluster, leader: u32, to: (ReplicaId, NodeId), value: u64) {
    let mut registers = cluster.registers(4);
    registers.remove("x");
    assert_eq!(Vec::from_iter(registers.into_values()), [value, value]);
    change(cluster, leader, Change { add_learner: Some(to), ..Change::default() }).await;
    assert_eq!(cluster.group(leader).verify(to, TIMEOUT).await, Ok(true));
    assert_eq!(dirs(cluster, 4).len(), 1, "only the retained snapshot stays");
    assert_eq!(dirs(cluster, leader), [] as [PathBuf; 0]);
}

/// Leaves `node` room for this many files, beyond twice its reserve. Staging them early takes eight.
fn leave_room(cluster: &TestCluster, node: u32, files: u64) {
    cluster.host(node).set_disk_reserve(RESERVE_BYTES);
    cluster.disk(node).set_space(2 * RESERVE_BYTES + files * FILE_BYTES, DISK_BYTES);
}

#[tokio::test(start_paused = true)]
async fn files_are_staged_once_and_during_the_transfer_if_two_attempts_fit() {
    for (room, early_files) in [(10, 1), (6, 0)] {
        let cluster = Box::pin(node_4_is_new(616, Weakened::default())).await;
        write(&cluster, 1, 1).await;
        cluster.host(1).stores.snapshots.throttle.set_rate(RATE);
        leave_room(&cluster, 4, room);
        let activity = &cluster.host(4).stores.snapshots.activity;
        let staged_files = || activity.of(GROUP).copied_bytes / FILE_BYTES;
        tokio::join!(seed(&cluster, 1, member_of(4)), async {
            until_first_file_arrives(&cluster, 4).await;
            assert_eq!(staged_files(), early_files, "with room for {room} files");
        });
        assert_eq!(staged_files(), 1, "with room for {room} files");
        joins_from(&cluster, 1, member_of(4), 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn staged_rows_need_no_space_a_second_time() {
    let cluster = Box::pin(node_4_is_new(617, Weakened::default())).await;
    write(&cluster, 1, 1).await;
    cluster.host(1).stores.snapshots.throttle.set_rate(RATE);
    leave_room(&cluster, 4, 10);
    let group = cluster.group(1);
    let (sent, ()) = tokio::join!(group.seed(member_of(4), TIMEOUT, true), async {
        until_first_file_arrives(&cluster, 4).await;
        // Of the four files' worth that the copy needs, one has arrived and one is staged.
        cluster.disk(4).set_space(RESERVE_BYTES + 5 * FILE_BYTES / 2, DISK_BYTES);
    });
    sent.expect("the rest of the copy fits");
}

#[tokio::test(start_paused = true)]
async fn new_replica_gets_each_file_once() {
    for how in BREAKS {
        let mut cluster = Box::pin(with_broken_seed(601)).await;
        Box::pin(inject(&mut cluster, how, 1, 4)).await;
        seed(&cluster, 1, member_of(4)).await;
        assert_eq!(effort(&cluster, 1), (1, 1), "{how:?}");
        joins_from(&cluster, 1, member_of(4), 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lagging_member_gets_each_file_once_and_then_the_log() {
    for how in BREAKS {
        let (mut cluster, leader, _) = Box::pin(node_3_is_left_behind(602)).await;
        write(&cluster, leader, 1).await;
        cluster.host(leader).stores.snapshots.throttle.set_rate(RATE);
        cluster.restart(3, Rows::Kept).await.expect("the log is intact");
        until_first_file_arrives(&cluster, 3).await;
        write(&cluster, leader, 2).await;
        Box::pin(inject(&mut cluster, how, leader, 3)).await;
        let group = cluster.group(leader);
        let matched = || group.membership().members[2].matched;
        until("the leader counts the snapshot", || matched() > 0).await;
        let last = cluster.log_state(3).last.expect("the snapshot is installed").index;
        assert!(matched() <= last, "{how:?}: the leader counts entries that node 3 lacks");
        until("node 3 has the later write", || cluster.register(3, "z") == Some(2)).await;
        assert_eq!(group.verify(member_of(3), TIMEOUT).await, Ok(true), "{how:?}");
        assert_eq!(effort(&cluster, leader), (1, 1), "{how:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_again_after_a_break_during_the_installation() {
    for how in BREAKS {
        let (mut cluster, leader, _) = Box::pin(node_3_is_left_behind(603)).await;
        write(&cluster, leader, 1).await;
        cluster.restart(3, Rows::Kept).await.expect("the log is intact");
        leave_room(&cluster, 3, 6);
        cluster.host(3).stores.snapshots.throttle.set_rate(RATE / 4);
        let activity = &cluster.host(3).stores.snapshots.activity;
        until("the installation has begun", || activity.of(GROUP).copied_bytes > 0).await;
        write(&cluster, leader, 2).await;
        Box::pin(inject(&mut cluster, how, leader, 3)).await;
        until("node 3 has the later write", || cluster.register(3, "z") == Some(2)).await;
        assert_eq!(cluster.group(leader).verify(member_of(3), TIMEOUT).await, Ok(true), "{how:?}");
        assert_eq!(effort(&cluster, leader), (1, 1), "{how:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn copy_continues_under_a_new_replica_id() {
    let cluster = Box::pin(with_broken_seed(604)).await;
    Box::pin(cluster.host(4).retirement().cancel(GROUP, member_of(4).0)).await.unwrap();
    let successor = (ReplicaId(99), NodeId(4));
    cluster.open_replica(4, successor.0).await.expect("a new replica opens");
    seed(&cluster, 1, successor).await;
    assert_eq!(effort(&cluster, 1), (1, 1));
    joins_from(&cluster, 1, successor, 1).await;
}

#[tokio::test(start_paused = true)]
async fn new_leader_sends_its_own_state_whole() {
    let cluster = Box::pin(with_broken_seed(605)).await;
    cluster.group(1).transfer(NodeId(2), TIMEOUT).await.expect("node 2 is up to date");
    cluster.leader_among(&[2]).await;
    seed(&cluster, 2, member_of(4)).await;
    assert_eq!(effort(&cluster, 2), (1, 1));
    joins_from(&cluster, 2, member_of(4), 2).await;
    until("the old leader has deleted its export", || dirs(&cluster, 1).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn held_file_that_was_damaged_is_sent_again() {
    for crash in [Crash::Kill, Crash::PowerCut] {
        let mut cluster = Box::pin(with_broken_seed(606)).await;
        damage_first_file(&cluster, 4);
        Box::pin(inject(&mut cluster, Break::Restart(crash), 1, 4)).await;
        seed(&cluster, 1, member_of(4)).await;
        assert_eq!(effort(&cluster, 1).0, 1, "{crash:?}");
        joins_from(&cluster, 1, member_of(4), 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn kept_export_that_was_damaged_is_made_again() {
    let mut cluster = Box::pin(with_broken_seed(607)).await;
    damage_first_file(&cluster, 1);
    cluster.stop(4, Crash::Kill).await;
    cluster.disk(4).remove_dir_all(&dirs(&cluster, 4)[0]).unwrap();
    cluster.restart(4, Rows::Kept).await.expect("the log is intact");
    seed(&cluster, 1, member_of(4)).await;
    assert_eq!(effort(&cluster, 1), (2, 2));
    joins_from(&cluster, 1, member_of(4), 2).await;
}

#[tokio::test(start_paused = true)]
async fn export_is_given_up_before_the_log_after_it_is_purged() {
    let cluster = Box::pin(with_broken_seed(608)).await;
    let replica = &cluster.group(1).replica;
    let kept = replica.kept_export().expect("the transfer broke");
    replica.export_slot.before_purge(kept.last_index());
    assert!(replica.kept_export().is_some());
    replica.export_slot.before_purge(kept.last_index() + 1);
    assert!(replica.kept_export().is_none());
    replica.export_slot.keep(kept);
    assert!(replica.kept_export().is_none(), "a transfer that breaks later keeps nothing either");
}

#[tokio::test(start_paused = true)]
async fn files_expire_on_both_nodes() {
    let cluster = Box::pin(with_broken_seed(609)).await;
    pass(KEEP_PERIOD - ms(5_000)).await;
    assert_eq!([1, 4].map(|node| dirs(&cluster, node).len()), [1, 1]);
    let replica = &cluster.group(1).replica;
    assert!(replica.receivers.needs(replica.clock.boot()).contains_key(&member_of(4).0));
    until("the files are gone", || [1, 4].iter().all(|node| dirs(&cluster, *node).is_empty()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn files_go_first_on_a_tight_disk() {
    for node in [1, 4] {
        let cluster = Box::pin(with_broken_seed(610)).await;
        cluster.host(node).set_disk_reserve(RESERVE_BYTES);
        cluster.disk(node).set_space(25 << 20, DISK_BYTES);
        pass(ms(3_000)).await;
        assert_eq!(dirs(&cluster, node).len(), 1, "node {node} has room");
        cluster.disk(node).set_space(19 << 20, DISK_BYTES);
        until("the files are gone", || dirs(&cluster, node).is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn received_files_stay_while_a_rebalance_fits_beside_them() {
    let cluster = Box::pin(with_broken_seed(618)).await;
    // A rebalance needs twice the reserve, and twice the snapshot's size.
    leave_room(&cluster, 4, 3);
    pass(ms(3_000)).await;
    assert_eq!(dirs(&cluster, 4).len(), 1);
    leave_room(&cluster, 4, 1);
    until("the files are gone", || dirs(&cluster, 4).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn files_make_room_for_other_work_only_if_that_suffices() {
    for node in [1, 4] {
        let cluster = Box::pin(with_broken_seed(611)).await;
        let store = &cluster.host(node).stores.snapshots;
        cluster.disk(node).set_space(DISK_BYTES / 2, DISK_BYTES);
        let spare_bytes = store.check_export_space(0).await.unwrap();
        assert!(store.check_export_space(spare_bytes + 2 * FILE_BYTES).await.is_err());
        assert_eq!(dirs(&cluster, node).len(), 1, "node {node}");
        store.check_export_space(spare_bytes + FILE_BYTES / 2).await.expect("the files give way");
        assert!(dirs(&cluster, node).is_empty(), "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn receiver_that_lacks_space_ends_only_an_export_that_was_kept_for_it() {
    for (kept_for, stays) in [(member_of(4), false), ((ReplicaId(9), NodeId(9)), true)] {
        let cluster = Box::pin(with_broken_seed(612)).await;
        let replica = &cluster.group(1).replica;
        let kept = replica.kept_export().expect("the transfer broke");
        replica.export_slot.keep(KeptExport { target: kept_for, ..kept });
        cluster.host(4).set_disk_reserve(1 << 20);
        cluster.disk(4).set_space(1 << 20, DISK_BYTES);
        let refused = cluster.group(1).seed(member_of(4), TIMEOUT, true).await.unwrap_err();
        assert!(refused.to_string().contains("free bytes on the receiver"), "{refused}");
        assert_eq!(replica.kept_export().is_some(), stays, "kept for {kept_for:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn broken_transfer_prolongs_an_export_that_was_kept_for_another_receiver() {
    let mut cluster = Box::pin(with_broken_seed(614)).await;
    cluster.stop(4, Crash::Kill).await;
    cluster.disk(4).remove_dir_all(&dirs(&cluster, 4)[0]).unwrap();
    cluster.restart(4, Rows::Kept).await.expect("the log is intact");
    let (replica, other) = (&cluster.group(1).replica, (ReplicaId(9), NodeId(9)));
    let kept = replica.kept_export().expect("the transfer broke");
    let until = Instant::now() + ms(30_000);
    replica.export_slot.keep(KeptExport { target: other, until, ..kept });
    tokio::select! {
        () = seed(&cluster, 1, member_of(4)) => panic!("the transfer has not been broken"),
        () = until_first_file_arrives(&cluster, 4) => {}
    }
    pass(ms(60_000)).await;
    assert_eq!(replica.kept_export().map(|kept| kept.target), Some(other));
}

#[tokio::test(start_paused = true)]
async fn exhausted_backoff_does_not_discard_a_snapshot_that_is_being_installed() {
    let (mut cluster, leader, _) = Box::pin(node_3_is_left_behind(615)).await;
    write(&cluster, leader, 1).await;
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    leave_room(&cluster, 3, 6);
    cluster.host(3).stores.snapshots.throttle.set_rate(RATE / 4);
    let activity = &cluster.host(3).stores.snapshots.activity;
    until("the installation has begun", || activity.of(GROUP).copied_bytes > 0).await;
    let retries = &cluster.group(leader).replica.snapshot_retries;
    retries.resumed(NodeId(3), usize::MAX);
    (0..9).for_each(|_| retries.failed(NodeId(3), FailedAt::Export));
    cluster.reset_connections(leader, 3);
    write(&cluster, leader, 2).await;
    pass(ms(60_000)).await;
    until("node 3 has the later write", || cluster.register(3, "z") == Some(2)).await;
    assert_eq!(effort(&cluster, leader), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn export_is_made_again_only_if_many_attempts_have_gained_no_file() {
    for (known_files, exports, value) in [(0, 1, 1), (1, 2, 2)] {
        let cluster = Box::pin(with_broken_seed(613)).await;
        Box::pin(cluster.host(4).retirement().cancel(GROUP, member_of(4).0)).await.unwrap();
        let retries = &cluster.group(1).replica.snapshot_retries;
        retries.resumed(NodeId(4), known_files);
        (0..9).for_each(|_| retries.failed(NodeId(4), FailedAt::Export));
        pass(ms(60_000)).await;
        let successor = (ReplicaId(99), NodeId(4));
        cluster.open_replica(4, successor.0).await.expect("a new replica opens");
        seed(&cluster, 1, successor).await;
        assert_eq!(effort(&cluster, 1).0, exports, "{known_files} files were known");
        assert_eq!(cluster.register(4, "z"), Some(value), "{known_files} files were known");
    }
}
