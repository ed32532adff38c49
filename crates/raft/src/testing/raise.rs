//! A group goes over to another state machine version (W8), with programs that know it and one that does not.

use std::path::Path;

use annulus_runtime::{Disk, Open};
use annulus_types::{Error, ErrorKind, NodeId, ReplicaId, ShardId};
use annulus_wal::StreamId;
use futures_util::future::join_all;

use super::cluster::{LONG, TestCluster, until};
use super::node::{End, GROUP, Rows, replica_of};
use super::registers;
use crate::entry::Decoded;
use crate::weaken::Weakened;

/// The versions of our entries in a node's log, and where the raise stands among them.
fn versions(cluster: &TestCluster, node: u32) -> (Vec<u16>, usize) {
    let stream = StreamId { group: GROUP, replica: replica_of(node) };
    let log = cluster.host(node).wal().log(stream).expect("a replica that was born");
    let entries = log.entries(0..u64::MAX, usize::MAX).expect("an undamaged log").into_iter();
    // The first byte tells our entries from those of openraft.
    let ours = entries.filter(|entry| entry.payload[0] == 1);
    let read = |entry: annulus_wal::Entry| Decoded::read(entry.payload.slice(1..));
    let ours: Vec<Decoded> = ours.map(|entry| read(entry).expect("one of ours")).collect();
    let raise = ours.iter().position(|entry| matches!(entry, Decoded::Raise(_)));
    (ours.iter().map(Decoded::version).collect(), raise.expect("it is there"))
}

/// The format versions of the files of a node's log, in their order.
fn log_formats(cluster: &TestCluster, node: u32) -> Vec<u8> {
    let (disk, folder) = (cluster.disk(node), Path::new("/log"));
    let mut names = disk.list(folder).expect("a folder");
    names.retain(|name| name.ends_with(".wal"));
    let format = |name: &String| {
        let mut head = [0; 9];
        let file = disk.open(&folder.join(name), Open::Read).expect("a file");
        file.read_exact_at(&mut head, 0).expect("a header");
        head[8]
    };
    names.iter().map(format).collect()
}

#[tokio::test(start_paused = true)]
async fn what_follows_a_raise_is_of_its_version_on_every_replica_and_after_restarts() {
    let mut cluster = Box::pin(TestCluster::new(3, 401, Weakened::default())).await;
    cluster.propose(1, "x", 1, LONG).await.expect("the cluster works");
    let group = cluster.group(1);
    assert_eq!(log_formats(&cluster, 2), [1]);

    // Writes and digests are under way when the raise comes, and come behind it.
    let writes = (0..40).map(|value| {
        let group = &group;
        async move {
            tokio::task::yield_now().await;
            group.propose(ShardId(1), registers::set(&format!("n{value}"), value), LONG).await
        }
    });
    let digests = join_all((0..3).map(|_| group.verify_voters(LONG)));
    let raise = group.raise(2, || Ok(()));
    let (written, _, raised) = tokio::join!(join_all(writes), digests, raise);
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    raised.expect("every program knows it");
    cluster.propose(1, "x", 2, LONG).await.expect("the cluster works");
    until("all have applied it", || cluster.everyone_holds("x", 2)).await;
    for node in 1..=3 {
        let (versions, raise) = versions(&cluster, node);
        assert!(versions[..raise].iter().all(|version| *version == 1), "{versions:?}");
        assert!(versions[raise..].iter().all(|version| *version == 2), "{versions:?}");
        assert_eq!(cluster.group(node).machine_version(), 2);
        assert_eq!(log_formats(&cluster, node), [1, 2], "older programs are kept out");
    }
    group.raise(2, || panic!("there is nothing to ask")).await.expect("nothing is left to do");
    let equal = group.verify_voters(LONG).await.expect("the cluster works");
    assert!(equal.others.iter().all(|other| other.verdict == crate::Verdict::Equal), "{equal:?}");

    drop(group);
    for node in 1..=3 {
        cluster.end(node, End::PowerCut).await;
    }
    for node in 1..=3 {
        cluster.restart(node, Rows::Kept).await.expect("it opens again");
        assert_eq!(cluster.group(node).machine_version(), 2);
    }
    let leader = cluster.leader_among(&[1, 2, 3]).await;
    cluster.propose(leader, "x", 3, LONG).await.expect("the cluster works");
    assert_eq!(versions(&cluster, leader).0.last(), Some(&2));
}

#[tokio::test(start_paused = true)]
async fn whoever_has_the_last_word_can_refuse_and_nothing_has_changed() {
    let cluster = Box::pin(TestCluster::new(3, 402, Weakened::default())).await;
    let group = cluster.group(1);
    let last = group.status().last_index;
    let refused = group.raise(2, || Err(Error::refused(ErrorKind::Overloaded))).await;
    assert!(matches!(refused, Err(Error { kind: ErrorKind::Overloaded, .. })), "{refused:?}");
    let unknown = group.raise(9, || Ok(())).await;
    assert!(
        matches!(unknown, Err(Error { kind: ErrorKind::BadRequest { .. }, .. })),
        "{unknown:?}"
    );
    let elsewhere = cluster.group(2).raise(2, || Ok(())).await;
    let elsewhere = elsewhere.expect_err("it does not lead").kind;
    assert!(matches!(elsewhere, ErrorKind::NotLeader { .. }), "{elsewhere:?}");
    assert_eq!((group.status().last_index, group.machine_version()), (last, 1));
    cluster.propose(1, "x", 1, LONG).await.expect("nothing is held back any more");
}

#[tokio::test(start_paused = true)]
async fn a_replica_of_an_older_program_stops_at_the_raise_and_says_why() {
    let mut cluster = Box::pin(TestCluster::new(3, 403, Weakened::default())).await;
    cluster.propose(1, "x", 1, LONG).await.expect("the cluster works");
    until("all have applied it", || cluster.everyone_holds("x", 1)).await;
    cluster.end(3, End::Kill).await;
    cluster.set_machine_version(3, 1);
    cluster.restart(3, Rows::Kept).await.expect("it opens again");
    until("its link tells what it knows", || {
        cluster.host(1).abilities(NodeId(3)).is_some_and(|told| told.machine_version == 1)
    })
    .await;
    cluster.group(1).raise(2, || Ok(())).await.expect("two of three are enough for Raft");
    cluster.propose(1, "x", 2, LONG).await.expect("the cluster works");
    until("the older one has stopped", || cluster.group(3).status().halted.is_some()).await;
    let reason = cluster.group(3).status().halted.expect("just now");
    assert!(reason.contains("state machine version 2") && reason.contains("above 1"), "{reason}");
    assert_eq!(
        cluster.register(3, "x"),
        Some(1),
        "it applies nothing by rules that it does not know"
    );
    assert!(log_formats(&cluster, 3).iter().all(|format| *format == 1));
}

/// What becomes of a state that is sent to a node whose program knows this version.
async fn seeded(machine_version: u16) -> Result<u64, Error> {
    let mut cluster = Box::pin(TestCluster::founded(4, 3, 404, Weakened::default())).await;
    for value in 0..200 {
        cluster.propose(1, "x", value, LONG).await.expect("the cluster works");
    }
    cluster.group(1).raise(2, || Ok(())).await.expect("all members know it");
    cluster.end(4, End::Kill).await;
    until("its link is down", || cluster.host(1).abilities(NodeId(4)).is_none()).await;
    cluster.set_machine_version(4, machine_version);
    cluster.start(4).await;
    until("the link is up again", || cluster.host(1).abilities(NodeId(4)).is_some()).await;
    let newcomer = ReplicaId(99);
    cluster.open_replica(4, newcomer).await.expect("a new replica opens");
    let sent = cluster.group(1).seed((newcomer, NodeId(4)), LONG).await;
    if sent.is_ok() {
        assert_eq!(cluster.group(4).machine_version(), 2);
        assert_eq!(log_formats(&cluster, 4).last(), Some(&2), "older programs are kept out");
    } else {
        let files = cluster.disk(1).list(Path::new("/snapshots")).unwrap_or_default();
        assert!(files.is_empty(), "{files:?}");
    }
    sent
}

#[tokio::test(start_paused = true)]
async fn no_state_is_sent_to_a_program_that_does_not_know_its_version() {
    let sent = Box::pin(seeded(2)).await;
    assert!(sent.as_ref().is_ok_and(|bytes| *bytes > 0), "{sent:?}");
    let refused = Box::pin(seeded(1)).await.expect_err("it would misunderstand the state");
    let ErrorKind::NotReady { reason } = &refused.kind else { panic!("{refused:?}") };
    assert!(reason.contains("above 1, and the group has 2"), "{reason}");
}
