//! Tests of holds and cuts (R6). A coordinator knows only that its instant lies between the hold and the cut, so a cut
//! must have every write acknowledged until then, and none requested since the hold.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_runtime::{Disk as _, Open};
use annulus_types::{Error, ErrorKind, NodeId, ShardId};
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::time::Instant;

use crate::cut::{CutFiles, FileCursor, HeldGroups, Hold};
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, GROUP, Rows};
use crate::testing::support::registers::COMMIT_RECORD;
use crate::weaken::{Weaken, Weakened};

async fn cluster_with_a_write(seed: u64, weaken: Weakened) -> TestCluster {
    let cluster = Box::pin(TestCluster::new(3, seed, weaken)).await;
    cluster.propose(1, "before", 1, TIMEOUT).await.expect("the cluster works");
    cluster
}

fn hold(cluster: &TestCluster, limit: Duration) -> Hold {
    cluster.host(1).cuts().hold(&[GROUP], limit).expect("node 1 leads")
}

async fn export(hold: Hold) -> Result<CutFiles, Error> {
    let cut = hold.cut().await?;
    let files = cut.files(7, BTreeMap::from([(1, 99)]), BTreeMap::new());
    cut.export(&files).await.expect("the disk works");
    Ok(files)
}

/// Cuts, and returns the names of the registers in the first file.
async fn names(hold: Hold) -> Result<Vec<Bytes>, Error> {
    let (rows, next) = export(hold).await?.rows(1, FileCursor::default()).expect("the disk works");
    assert_eq!(next, None);
    Ok(rows.into_iter().map(|(name, _)| name).collect())
}

fn snapshot_dirs(cluster: &TestCluster) -> usize {
    cluster
        .disk(1)
        .list(cluster.host(1).stores.snapshots.dir())
        .expect("the directory exists")
        .len()
}

async fn write_is_requested_during_the_hold(weaken: Weakened) -> Vec<Bytes> {
    let cluster = cluster_with_a_write(301, weaken).await;
    let (hold, started) = (hold(&cluster, ms(250)), Instant::now());
    let cutting = async {
        pass(ms(100)).await;
        names(hold).await.expect("the hold is intact")
    };
    let (written, names) = tokio::join!(cluster.propose(1, "during", 2, TIMEOUT), cutting);
    written.expect("the write is only delayed");
    assert!(started.elapsed() < ms(250), "the cut must end the hold");
    names
}

#[tokio::test(start_paused = true)]
async fn cut_excludes_a_write_requested_during_the_hold() {
    assert_eq!(write_is_requested_during_the_hold(Weakened::default()).await, ["before"]);
    let weakened = write_is_requested_during_the_hold(Weakened::by(Weaken::CutWithoutHold)).await;
    assert_eq!(weakened, ["before", "during"]);
}

#[tokio::test(start_paused = true)]
async fn cut_includes_an_entry_in_flight_that_is_acknowledged_during_the_hold() {
    let cluster = cluster_with_a_write(302, Weakened::default()).await;
    let last = cluster.group(1).status().last_index;
    let stall = |is_stalled| [2, 3].map(|node| cluster.stall_disk(node, is_stalled));
    stall(true);
    let holding = async {
        until("the entry is in flight", || cluster.group(1).status().last_index > last).await;
        let hold = hold(&cluster, ms(250));
        stall(false);
        hold
    };
    let (written, hold) = tokio::join!(cluster.propose(1, "in flight", 2, TIMEOUT), holding);
    written.expect("the entry commits");
    assert_eq!(names(hold).await.unwrap(), ["before", "in flight"]);
}

/// Returns whether an entry was applied after the hold had been confirmed, when readers could still miss it.
async fn entry_is_applied_after_the_confirmation(weaken: Weakened) -> bool {
    let cluster = cluster_with_a_write(312, weaken).await;
    let last = cluster.group(1).status().last_index;
    let stall = |is_stalled| [2, 3].map(|node| cluster.stall_disk(node, is_stalled));
    stall(true);
    let holding = async {
        until("the entry is in flight", || cluster.group(1).status().last_index > last).await;
        let held = cluster.host(1).cuts().hold_for_mark(&[GROUP], ms(250)).expect("node 1 leads");
        stall(false);
        held.settle().await.expect("the hold is intact");
        (held, cluster.group(1).applied_index())
    };
    let (written, (_held, confirmed)) =
        tokio::join!(cluster.propose(1, "in flight", 2, TIMEOUT), holding);
    written.expect("the entry commits");
    cluster.group(1).applied_index() > confirmed
}

#[tokio::test(start_paused = true)]
async fn hold_of_a_snapshot_is_confirmed_only_after_its_entry_in_flight() {
    assert!(!entry_is_applied_after_the_confirmation(Weakened::default()).await);
    let weakened = Weakened::by(Weaken::HoldWithEntryInFlight);
    assert!(entry_is_applied_after_the_confirmation(weakened).await);
}

async fn coordinator_is_slow(weaken: Weakened) -> Result<Vec<Bytes>, Error> {
    let cluster = cluster_with_a_write(303, weaken).await;
    let (hold, started) = (hold(&cluster, ms(250)), Instant::now());
    cluster.propose(1, "during", 2, TIMEOUT).await.expect("the hold lapses");
    assert!((ms(200)..ms(400)).contains(&started.elapsed()), "{:?}", started.elapsed());
    names(hold).await
}

#[tokio::test(start_paused = true)]
async fn hold_lapses_by_itself_and_then_its_cut_fails() {
    let error = coordinator_is_slow(Weakened::default()).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::DeadlineExceeded { .. }), "{error}");
    let weakened = coordinator_is_slow(Weakened::by(Weaken::CutAfterLapse)).await;
    assert_eq!(weakened.unwrap(), ["before", "during"]);
}

async fn held_leader_is_deposed_unaware(weaken: Weakened) -> Result<Vec<Bytes>, Error> {
    let cluster = cluster_with_a_write(304, weaken).await;
    let hold = hold(&cluster, TIMEOUT);
    cluster.partition(1, 2);
    cluster.partition(1, 3);
    let leader = cluster.leader_among(&[2, 3]).await;
    cluster.propose(leader, "acknowledged", 2, TIMEOUT).await.expect("the new leader works");
    names(hold).await
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_cannot_cut() {
    held_leader_is_deposed_unaware(Weakened::default()).await.unwrap_err();
    let weakened = held_leader_is_deposed_unaware(Weakened::by(Weaken::CutWithoutGrant)).await;
    assert_eq!(weakened.unwrap(), ["before"], "the acknowledged write is missing");
}

async fn leadership_leaves_and_returns(weaken: Weakened) -> Result<Vec<Bytes>, Error> {
    let cluster = cluster_with_a_write(305, weaken).await;
    let hold = hold(&cluster, TIMEOUT);
    cluster.group(1).transfer(NodeId(2), TIMEOUT).await.expect("node 2 is up to date");
    cluster.leader_among(&[2]).await;
    cluster.propose(2, "during", 2, TIMEOUT).await.expect("node 2 is not held");
    cluster.group(2).transfer(NodeId(1), TIMEOUT).await.expect("node 1 is up to date");
    cluster.leader_among(&[1]).await;
    names(hold).await
}

#[tokio::test(start_paused = true)]
async fn cut_fails_if_another_node_led_during_the_hold() {
    let error = leadership_leaves_and_returns(Weakened::default()).await.unwrap_err();
    assert!(error.to_string().contains("has changed"), "{error}");
    let weakened = leadership_leaves_and_returns(Weakened::by(Weaken::CutUnderAnyLeader)).await;
    assert_eq!(weakened.unwrap(), ["before", "during"]);
}

#[tokio::test(start_paused = true)]
async fn holds_exclude_each_other_and_a_lapsed_one_does_not_end_the_next() {
    let cluster = cluster_with_a_write(306, Weakened::default()).await;
    assert!(cluster.host(2).cuts().hold(&[GROUP], ms(250)).is_err(), "a follower cannot hold");
    let first = hold(&cluster, ms(250));
    assert!(cluster.host(1).cuts().hold(&[GROUP], ms(250)).is_err());
    pass(ms(400)).await;
    let second = hold(&cluster, TIMEOUT);
    drop(first);
    let error = cluster.propose(1, "during", 2, ms(100)).await.unwrap_err();
    assert_eq!(error, Error::overloaded(annulus_types::Limit::WriteQueue, 20));
    drop(second);
    cluster.propose(1, "later", 3, ms(100)).await.expect("dropping a hold ends it");
}

#[tokio::test(start_paused = true)]
async fn at_most_two_cuts_have_views_and_exported_cuts_have_none() {
    let cluster = cluster_with_a_write(307, Weakened::default()).await;
    let first = hold(&cluster, ms(250)).cut().await.unwrap();
    let _second = hold(&cluster, ms(250)).cut().await.unwrap();
    assert!(cluster.host(1).cuts().prepare(&BTreeMap::new()).await.is_err());
    assert!(cluster.host(1).cuts().hold(&[GROUP], ms(250)).is_err());
    let files = first.files(7, BTreeMap::new(), BTreeMap::new());
    first.export(&files).await.unwrap();
    assert_eq!(cluster.host(1).cuts().prepare(&BTreeMap::new()).await, Ok(vec![GROUP]));
    assert_eq!(cluster.host(2).cuts().prepare(&BTreeMap::new()).await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_prepare_a_cut_that_would_use_its_disk_reserve() {
    let cluster = cluster_with_a_write(310, Weakened::default()).await;
    // The reserve is 256 MiB, and its margin 64 MiB.
    cluster.disk(1).set_space(300 << 20, 1 << 30);
    let error = cluster.host(1).cuts().prepare(&BTreeMap::new()).await.unwrap_err();
    assert!(error.to_string().contains("the backup needs"), "{error}");
    cluster.disk(1).set_space(340 << 20, 1 << 30);
    assert_eq!(cluster.host(1).cuts().prepare(&BTreeMap::new()).await, Ok(vec![GROUP]));
}

#[tokio::test(start_paused = true)]
async fn restart_keeps_complete_files_until_they_are_dropped_and_detects_damage() {
    let mut cluster = cluster_with_a_write(308, Weakened::default()).await;
    let mut cuts = Vec::new();
    for _ in 0..4 {
        cuts.push(export(hold(&cluster, ms(250))).await.unwrap());
    }
    let rows = cuts.pop().unwrap().rows(1, FileCursor::default()).unwrap();
    let (disk, root) = (cluster.disk(1), cluster.host(1).stores.snapshots.dir().to_owned());
    let dirs: Vec<_> = disk.list(&root).unwrap().iter().map(|name| root.join(name)).collect();
    assert_eq!(dirs.len(), 3);
    disk.open(&dirs[0].join("1.rows"), Open::Write).unwrap().write_all_at(b"\xff", 8).unwrap();
    disk.remove_file(&dirs[1].join("index")).unwrap();
    assert!(cuts.drain(..).all(|files| files.keep_for_restart()));
    cluster.stop(1, Crash::Kill).await;
    cluster.restart(1, Rows::Kept).await.unwrap();

    let [torn, intact] = cluster.host(1).cuts().inherit().await.try_into().ok().unwrap();
    assert_eq!(snapshot_dirs(&cluster), 2);
    assert_eq!(torn.await_file(1).now_or_never(), None);
    assert!(torn.verify().await.is_err() && torn.rows(1, FileCursor::default()).is_err());
    tokio::join!(intact.verify(), intact.await_file(1)).0.unwrap();
    assert_eq!((intact.id(), intact.time_ms(1)), (7, Some(99)));
    assert_eq!(intact.rows(1, FileCursor::default()).unwrap(), rows);
    drop((torn, intact));
    assert_eq!(snapshot_dirs(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn requested_file_is_exported_first_and_can_be_read_before_the_others() {
    let cluster = Box::pin(TestCluster::new(1, 311, Weakened::default())).await;
    for name in ["a", "z"] {
        let body = Bytes::from(format!("{name}={}", "1".repeat(1 << 20)));
        cluster.group(1).propose(ShardId(1), body, TIMEOUT).await.unwrap();
    }
    let cut = hold(&cluster, ms(250)).cut().await.unwrap();
    let files = cut.files(7, BTreeMap::new(), BTreeMap::new());
    let read = async {
        files.await_file(2).await;
        assert_eq!(files.rows(2, FileCursor::default()).unwrap().0.len(), 1);
        assert!(files.rows(1, FileCursor::default()).is_err() && !files.keep_for_restart());
    };
    tokio::join!(biased; read, cut.export(&files)).1.unwrap();
    assert_eq!(files.rows(1, FileCursor::default()).unwrap().0.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn pages_return_every_row_once_and_are_checked_against_the_file_checksum() {
    let cluster = Box::pin(TestCluster::new(1, 309, Weakened::default())).await;
    let sizes = [10, 1_200_000, 400_000, 400_000, 400_000, 0, 1_048_576, 7];
    for (number, size) in sizes.into_iter().enumerate() {
        let body = Bytes::from(format!("a{number}={}", "1".repeat(size)));
        cluster.group(1).propose(ShardId(1), body, TIMEOUT).await.unwrap();
    }
    let files = export(hold(&cluster, ms(250))).await.unwrap();
    let (mut found, mut last, mut next) = (Vec::new(), None, Some(FileCursor::default()));
    while let Some(at) = next {
        let rows;
        (rows, next) = files.rows(1, at).unwrap();
        found.extend(rows.iter().map(|(_, value)| value.len()));
        last = Some(at);
    }
    assert_eq!(found, sizes);
    let last = last.unwrap();
    assert!(last.offset > 0);
    assert!(files.rows(1, FileCursor { crc: !last.crc, ..last }).is_err());
    assert!(files.rows(1, FileCursor { offset: u64::MAX, ..last }).is_err());
    assert!(files.rows(9, FileCursor::default()).is_err());
}

/// Has 2 MiB in the registers `a` and `z`, at revision 1 and in different files, and `b` at revision 2.
async fn cluster_with_old_values(seed: u64) -> TestCluster {
    let cluster = Box::pin(TestCluster::new(1, seed, Weakened::default())).await;
    for name in ["a", "z"] {
        let body = Bytes::from(format!("{name}={}1", "0".repeat(1 << 20)));
        cluster.group(1).propose(ShardId(1), body, TIMEOUT).await.expect("the cluster works");
    }
    cluster.propose(1, "b", 2, TIMEOUT).await.expect("the cluster works");
    cluster
}

#[tokio::test(start_paused = true)]
async fn thinned_file_lacks_old_values_and_keeps_its_revision_through_a_restart() {
    let mut cluster = cluster_with_old_values(315).await;
    let cut = hold(&cluster, ms(250)).cut().await.unwrap();
    let files = cut.files(7, BTreeMap::from([(1, 99), (2, 99)]), BTreeMap::from([(1, 1)]));
    cut.export(&files).await.unwrap();
    assert!(files.keep_for_restart());
    drop(files);
    cluster.stop(1, Crash::Kill).await;
    cluster.restart(1, Rows::Kept).await.unwrap();

    let [files] = cluster.host(1).cuts().inherit().await.try_into().ok().unwrap();
    assert_eq!((files.omit_up_to(1), files.omit_up_to(2)), (Some(1), None));
    tokio::join!(files.verify(), files.await_file(1), files.await_file(2)).0.unwrap();
    let (thinned, next) = files.rows(1, FileCursor::default()).unwrap();
    assert_eq!(thinned, [("a".into(), "".into()), ("b".into(), "2".into())]);
    assert_eq!(next, None);
    let (whole, _) = files.rows(2, FileCursor::default()).unwrap();
    assert_eq!(whole[0].1.len(), (1 << 20) + 1);
}

#[tokio::test(start_paused = true)]
async fn thinned_cut_needs_no_room_for_old_values_but_stops_before_the_reserve() {
    let cluster = cluster_with_old_values(316).await;
    let (cuts, omit_up_to) = (cluster.host(1).cuts(), BTreeMap::from([(1, 1), (2, 1)]));
    let mut free_mib = 200;
    cluster.disk(1).set_space(free_mib << 20, 1 << 30);
    while cuts.prepare(&omit_up_to).await.is_err() {
        free_mib += 1;
        assert!(free_mib < 1_024, "a thinned cut must fit on an empty disk");
        cluster.disk(1).set_space(free_mib << 20, 1 << 30);
    }
    assert!(cuts.prepare(&BTreeMap::new()).await.is_err(), "a whole copy must not fit");

    for (free_mib, fits) in [(free_mib + 2, true), (free_mib - 1, false)] {
        cluster.disk(1).set_space(free_mib << 20, 1 << 30);
        let cut = hold(&cluster, ms(250)).cut().await.unwrap();
        let files = cut.files(7, BTreeMap::new(), omit_up_to.clone());
        let failure = cut.export(&files).await.err().map(|error| error.kind());
        assert_eq!(failure, (!fits).then_some(std::io::ErrorKind::StorageFull), "{free_mib} MiB");
    }
}

fn hold_for_mark(cluster: &TestCluster) -> Result<HeldGroups, Error> {
    cluster.host(1).cuts().hold_for_mark(&[GROUP], ms(250))
}

#[tokio::test(start_paused = true)]
async fn mark_needs_neither_disk_space_nor_a_permit_and_excludes_later_writes() {
    let cluster = cluster_with_a_write(312, Weakened::default()).await;
    let first = hold(&cluster, ms(250)).cut().await.unwrap();
    let _second = hold(&cluster, ms(250)).cut().await.unwrap();
    cluster.disk(1).set_space(200 << 20, 1 << 30);
    assert_eq!(cluster.host(1).cuts().prepare_mark(), [GROUP]);
    assert_eq!(cluster.host(2).cuts().prepare_mark(), []);

    let held = hold_for_mark(&cluster).unwrap();
    let marking = async {
        pass(ms(100)).await;
        held.mark().await.unwrap()
    };
    let (written, (starts, pause)) =
        tokio::join!(cluster.propose(1, "before", 2, TIMEOUT), marking);
    written.expect("the write is only delayed");
    assert!((ms(50)..ms(250)).contains(&pause), "{pause:?}");
    assert_eq!(starts[0].first_row, ("before".into(), "1".into()));
    assert!(starts[0].group_time_ms > first.starts().await.unwrap()[0].group_time_ms);
    let (starts, _) = hold_for_mark(&cluster).unwrap().mark().await.unwrap();
    assert_eq!(starts[0].first_row.1, "2");
}

#[tokio::test(start_paused = true)]
async fn marks_and_cuts_exclude_each_other_only_while_they_hold() {
    let cluster = cluster_with_a_write(313, Weakened::default()).await;
    let held = hold_for_mark(&cluster).unwrap();
    assert!(hold_for_mark(&cluster).is_err());
    assert!(cluster.host(1).cuts().hold(&[GROUP], ms(250)).is_err());
    held.mark().await.unwrap();
    let held = hold(&cluster, ms(250));
    assert!(hold_for_mark(&cluster).is_err());
    assert_eq!(names(held).await.unwrap(), ["before"]);
}

#[tokio::test(start_paused = true)]
async fn mark_fails_with_a_stuck_transaction_and_resumes_writes() {
    let cluster = cluster_with_a_write(314, Weakened::default()).await;
    cluster.propose(1, COMMIT_RECORD, 1, TIMEOUT).await.unwrap();
    let error = hold_for_mark(&cluster).unwrap().mark().await.unwrap_err();
    assert!(error.to_string().contains("still being applied"), "{error}");
    cluster.propose(1, "later", 2, ms(100)).await.expect("the failure ends the hold");
}
