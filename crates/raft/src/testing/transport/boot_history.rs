//! Tests of nodes whose boot history contradicts what their peers remember (N1).
//!
//! A rolled-back or copied data directory lacks votes and entries that its node has acknowledged. Only the peers can
//! detect that. They reject the node and tell it that its directory is dead (permanently unusable).

use annulus_peers::Timing;
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::Disk as _;
use annulus_simulated::SimDisk;
use annulus_types::NodeId;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::fake_client::FakeClient;
use crate::testing::support::node::{Crash, GROUP, Rows, replica_of};
use crate::weaken::Weaken;
use crate::weaken::Weakened;

fn without_boot_history() -> Weakened {
    Weakened::by(Weaken::ForgetBootHistory)
}

/// Whether any link is up between the peers and the process on `machine`, which runs as node 3.
fn is_accepted(cluster: &TestCluster, machine: u32) -> bool {
    let answers = |peer: &u32| cluster.host(machine).is_linked(NodeId(*peer));
    let calls = |peer: &u32| machine == 3 && cluster.host(*peer).is_linked(NodeId(3));
    [1, 2].iter().any(|peer| answers(peer) || calls(peer))
}

async fn until_accepted_or_rejected(cluster: &TestCluster, machine: u32) {
    let is_linked = |peer: &u32| cluster.host(machine).is_linked(NodeId(*peer));
    let is_decided = || !cluster.dead_reasons(machine).is_empty() || [1, 2].iter().all(is_linked);
    until("the peers have accepted or rejected the node", is_decided).await;
    // Leave time for any further effects.
    pass(Timing::default().lease * 2).await;
}

async fn until_linked(cluster: &TestCluster) {
    let is_linked = |from: u32, to: u32| cluster.host(from).is_linked(NodeId(to));
    let holds = || [1, 2].iter().all(|peer| is_linked(3, *peer) && is_linked(*peer, 3));
    until("node 3 is linked both ways", holds).await;
}

/// Returns a cluster in which node 3 is down after its third boot, and a copy of its directory from the first boot.
/// Both hold the same entries, so only the boot history differs.
async fn node_3_with_old_image(seed: u64, weaken: Weakened) -> (TestCluster, SimDisk) {
    let mut cluster = TestCluster::new(3, seed, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    // Let the log sync finish.
    pass(ms(20)).await;
    cluster.stop(3, Crash::Kill).await;
    assert_eq!(cluster.boots(3), 1);
    let image = cluster.image(3);
    for _ in 0..2 {
        cluster.restart(3, Rows::Kept).await.expect("the log is intact");
        until_linked(&cluster).await;
        cluster.stop(3, Crash::Kill).await;
    }
    (cluster, image)
}

/// The outcome for a node that returned with a rolled-back directory.
#[derive(Debug, PartialEq, Eq)]
struct Observed {
    /// The reasons that peers gave for permanently rejecting the node's data directory.
    dead: Vec<String>,
    /// Whether a peer accepts the node's connections.
    is_accepted: bool,
    /// Whether the leader counts the node's acknowledgements.
    is_counted: bool,
}

/// Node 3 restarts with an old copy of its data directory, whose boot count is set to `boots`.
async fn roll_back_node_3(boots: u64, weaken: Weakened) -> Observed {
    let (mut cluster, image) = node_3_with_old_image(81, weaken).await;
    cluster.replace_data_dir(3, image, boots);
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    until_accepted_or_rejected(&cluster, 3).await;
    let is_accepted = is_accepted(&cluster, 3);
    // Without node 2 a write needs node 3.
    assert!(cluster.has_lease(1));
    cluster.stop(2, Crash::Kill).await;
    let is_counted = cluster.propose(1, "y", 2, ms(2000)).await.is_ok();
    Observed { dead: cluster.dead_reasons(3), is_accepted, is_counted }
}

async fn is_refused_for(boots: u64, why: &str) {
    let observed = Box::pin(roll_back_node_3(boots, Weakened::default())).await;
    // Both peers reject the node, but it is notified only once.
    assert!(matches!(&observed.dead[..], [reason] if reason.contains(why)), "{observed:?}");
    assert!(!observed.is_accepted && !observed.is_counted, "{observed:?}");

    let observed = Box::pin(roll_back_node_3(boots, without_boot_history())).await;
    assert_eq!(
        observed,
        Observed { dead: Vec::new(), is_accepted: true, is_counted: true },
        "without the rule the rollback goes \
        unnoticed"
    );
}

#[tokio::test(start_paused = true)]
async fn data_directory_with_a_lower_boot_count_is_rejected_permanently() {
    is_refused_for(1, "this is boot 2 of the data directory, but boot 3 was already seen").await;
}

#[tokio::test(start_paused = true)]
async fn data_directory_that_reuses_a_boot_count_is_rejected_permanently() {
    is_refused_for(2, "another process already reported boot 3").await;
}

#[tokio::test(start_paused = true)]
async fn data_directory_with_an_older_log_is_rejected_despite_a_higher_boot_count() {
    is_refused_for(3, "boot 4 of the data directory recovered a log that ends at segment 1").await;
}

/// Node 3 restarts with a copy of its data directory from the middle of its last run, with the same segments but fewer
/// entries. Returns whether it is accepted, and the reasons for any permanent rejection.
async fn roll_back_node_3_within_boot(weaken: Weakened) -> (bool, Vec<String>) {
    let mut cluster = TestCluster::new(3, 87, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    pass(ms(20)).await;
    let (image, boots) = (cluster.image(3), cluster.boots(3));
    let before = cluster.host(3).wal().durable_position();
    cluster.propose(1, "y", 2, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("y", 2)).await;
    // The next ping reports the position, and the peers persist it within another second.
    pass(ms(1500)).await;
    let after = cluster.host(3).wal().durable_position();
    assert!(before.segment == after.segment && before < after, "{before:?}, {after:?}");
    cluster.stop(3, Crash::Kill).await;
    // Force a new election, because the old leader would notice the missing entries.
    cluster.stop(1, Crash::Kill).await;
    cluster.restart(1, Rows::Kept).await.expect("the log is intact");
    cluster.leader_among(&[1, 2]).await;

    cluster.replace_data_dir(3, image, boots);
    cluster.restart(3, Rows::Lost).await.expect("the log is intact");
    assert_eq!(cluster.host(3).wal().recovered_end(), before);
    until_accepted_or_rejected(&cluster, 3).await;
    (is_accepted(&cluster, 3), cluster.dead_reasons(3))
}

#[tokio::test(start_paused = true)]
async fn data_directory_rolled_back_to_the_middle_of_its_last_run_is_rejected() {
    let scenario = roll_back_node_3_within_boot(Weakened::default());
    let (is_accepted, dead) = Box::pin(scenario).await;
    assert!(!is_accepted);
    assert!(matches!(&dead[..], [why] if why.contains("recovered a log")), "{dead:?}");

    let (is_accepted, dead) = Box::pin(roll_back_node_3_within_boot(without_boot_history())).await;
    assert_eq!(
        (is_accepted, dead),
        (true, Vec::new()),
        "without the rule the loss of y goes unnoticed"
    );
}

/// Starts a copy of node 3's data directory next to node 3, with the same boot count. Returns whether the copy is
/// accepted, and the reasons for any permanent rejection.
async fn a_copy_is_started_beside_it(weaken: Weakened) -> (bool, Vec<String>) {
    let mut cluster = TestCluster::new(3, 82, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    pass(ms(20)).await;
    cluster.stop(3, Crash::Kill).await;
    cluster.copy_data_dir(3, 4);
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    until_linked(&cluster).await;

    cluster.restart(4, Rows::Kept).await.expect("the log is intact");
    assert_eq!((cluster.boots(4), cluster.boots(3)), (2, 2));
    until_accepted_or_rejected(&cluster, 4).await;
    let is_accepted = is_accepted(&cluster, 4);
    // The original keeps working.
    until_linked(&cluster).await;
    assert_eq!(cluster.dead_reasons(3), Vec::<String>::new());
    (is_accepted, cluster.dead_reasons(4))
}

#[tokio::test(start_paused = true)]
async fn copy_of_a_data_directory_is_rejected_while_the_original_runs() {
    let (is_accepted, dead) = Box::pin(a_copy_is_started_beside_it(Weakened::default())).await;
    assert!(!is_accepted);
    assert!(
        matches!(&dead[..], [why] if why.contains("another process already reported")),
        "{dead:?}"
    );

    let (is_accepted, dead) = Box::pin(a_copy_is_started_beside_it(without_boot_history())).await;
    assert_eq!(
        (is_accepted, dead),
        (true, Vec::new()),
        "without the rule two processes act as one node"
    );
}

/// Copies node 3's data directory while it runs, and starts the copy after further writes. Returns whether the copy is
/// accepted, and the reasons for any permanent rejection.
async fn a_copy_of_a_running_node_is_started(weaken: Weakened) -> (bool, Vec<String>) {
    let mut cluster = TestCluster::new(3, 88, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    pass(ms(20)).await;
    cluster.copy_data_dir(3, 4);
    cluster.propose(1, "y", 2, TIMEOUT).await.expect("the cluster works");
    until("node 3 has the write", || cluster.register(3, "y") == Some(2)).await;
    // The next ping reports the new log position.
    pass(ms(300)).await;

    cluster.restart(4, Rows::Kept).await.expect("the log is intact");
    assert_eq!((cluster.boots(4), cluster.boots(3)), (2, 1));
    until_accepted_or_rejected(&cluster, 4).await;
    let is_accepted = is_accepted(&cluster, 4);
    (is_accepted, cluster.dead_reasons(4))
}

#[tokio::test(start_paused = true)]
async fn outdated_copy_of_a_running_node_is_rejected_permanently() {
    let (is_accepted, dead) =
        Box::pin(a_copy_of_a_running_node_is_started(Weakened::default())).await;
    assert!(!is_accepted);
    assert!(matches!(&dead[..], [why] if why.contains("recovered a log")), "{dead:?}");

    let (is_accepted, dead) =
        Box::pin(a_copy_of_a_running_node_is_started(without_boot_history())).await;
    assert_eq!(
        (is_accepted, dead),
        (true, Vec::new()),
        "without the rule two processes act as one node"
    );
}

/// Node 3 restarts with an empty data directory. Returns whether it is accepted, and any permanent rejections.
async fn node_3_is_wiped(weaken: Weakened) -> (bool, Vec<String>) {
    let mut cluster = TestCluster::new(3, 83, weaken).await;
    cluster.stop(3, Crash::Kill).await;
    cluster.wipe(3);
    cluster.restart(3, Rows::Kept).await.expect("a new replica opens");
    pass(Timing::default().lease * 2).await;
    let is_accepted = is_accepted(&cluster, 3);
    (is_accepted, cluster.dead_reasons(3))
}

#[tokio::test(start_paused = true)]
async fn wiped_node_is_rejected_but_not_permanently() {
    let observed = Box::pin(node_3_is_wiped(Weakened::default())).await;
    assert_eq!(observed, (false, Vec::new()), "only the manager picks the valid directory");
    let observed = Box::pin(node_3_is_wiped(without_boot_history())).await;
    assert_eq!(observed, (true, Vec::new()), "without the rule an empty voter is accepted");
}

/// Makes node 3's peers admit the data directory on `machine`, as the manager would.
async fn admit(cluster: &TestCluster, machine: u32) {
    let incarnation = cluster.host(machine).options().own.incarnation;
    for peer in [1, 2] {
        let admitted = cluster.host(peer).admit(&[(NodeId(3), incarnation)]).await;
        admitted.expect("the disk works");
    }
}

/// The outcome for a node's old and new data directories.
#[derive(Debug, PartialEq, Eq)]
struct Replaced {
    /// Whether the new directory was accepted before and after its admission.
    accepted: [bool; 2],
    /// Whether the old directory is accepted when it returns, and the reasons for any permanent rejection.
    previous: (bool, Vec<String>),
}

/// Node 3 loses its directory, the manager admits a new one, and the old one returns on another machine.
async fn replace_node_3_directory(weaken: Weakened) -> Replaced {
    let mut cluster = TestCluster::new(3, 89, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    pass(ms(20)).await;
    admit(&cluster, 3).await;
    until_linked(&cluster).await;
    cluster.stop(3, Crash::Kill).await;
    cluster.copy_data_dir(3, 4);
    cluster.wipe(3);
    // No replica is opened, because the replicas were lost with the old directory.
    cluster.start(3).await;
    pass(Timing::default().lease * 2).await;
    let before = is_accepted(&cluster, 3);
    admit(&cluster, 3).await;
    until_linked(&cluster).await;
    let after = is_accepted(&cluster, 3);
    assert_eq!(cluster.dead_reasons(3), Vec::<String>::new());

    cluster.restart(4, Rows::Kept).await.expect("the log is intact");
    until_accepted_or_rejected(&cluster, 4).await;
    let previous = (is_accepted(&cluster, 4), cluster.dead_reasons(4));
    // The node with the new data directory keeps working.
    until_linked(&cluster).await;
    assert_eq!(cluster.dead_reasons(3), Vec::<String>::new());
    Replaced { accepted: [before, after], previous }
}

#[tokio::test(start_paused = true)]
async fn peers_accept_a_newly_admitted_data_directory_and_reject_the_old_one() {
    let observed = Box::pin(replace_node_3_directory(Weakened::default())).await;
    assert_eq!(observed.accepted, [false, true], "{observed:?}");
    let (is_accepted, dead) = &observed.previous;
    assert!(!is_accepted);
    let why = "of node 3 has been replaced by another one";
    assert!(matches!(&dead[..], [dead_reason] if dead_reason.contains(why)), "{dead:?}");

    let observed = Box::pin(replace_node_3_directory(without_boot_history())).await;
    let both = Replaced { accepted: [true, true], previous: (true, Vec::new()) };
    assert_eq!(observed, both, "without the rule two directories act as one node");
}

/// The manager admits another data directory for node 3 while its links are up. Returns whether they stay up.
async fn replace_linked_incarnation(weaken: Weakened) -> bool {
    let cluster = TestCluster::new(3, 90, weaken).await;
    admit(&cluster, 3).await;
    until_linked(&cluster).await;
    for peer in [1, 2] {
        cluster.host(peer).admit(&[(NodeId(3), 2003)]).await.expect("the disk works");
    }
    until_accepted_or_rejected(&cluster, 3).await;
    let is_accepted = is_accepted(&cluster, 3);
    assert_eq!(is_accepted, cluster.dead_reasons(3).is_empty());
    is_accepted
}

#[tokio::test(start_paused = true)]
async fn links_to_a_node_close_when_the_manager_admits_another_data_directory() {
    assert!(!Box::pin(replace_linked_incarnation(Weakened::default())).await);
    assert!(
        Box::pin(replace_linked_incarnation(without_boot_history())).await,
        "the peers have no boot history"
    );
}

/// Node 3's peers lose power, and also their `peers` files if `loses` is set. Then node 3 is rolled back. Returns
/// whether it is accepted.
async fn its_peers_start_again(loses: bool) -> bool {
    let (mut cluster, image) = node_3_with_old_image(84, Weakened::default()).await;
    for peer in [1, 2] {
        cluster.stop(peer, Crash::PowerCut).await;
        if loses {
            let disk = cluster.disk(peer);
            disk.remove_file("/peers".as_ref()).expect("the file exists");
        }
    }
    for peer in [1, 2] {
        cluster.restart(peer, Rows::Kept).await.expect("the log is intact");
    }
    cluster.leader_among(&[1, 2]).await;
    cluster.replace_data_dir(3, image, 1);
    cluster.restart(3, Rows::Kept).await.expect("the log is intact");
    until_accepted_or_rejected(&cluster, 3).await;
    let is_accepted = is_accepted(&cluster, 3);
    assert_eq!(is_accepted, cluster.dead_reasons(3).is_empty());
    is_accepted
}

#[tokio::test(start_paused = true)]
async fn peers_still_detect_a_rollback_after_they_restart() {
    assert!(!Box::pin(its_peers_start_again(false)).await);
    assert!(Box::pin(its_peers_start_again(true)).await, "the peers have no boot history");
}

/// A read index request to node 2 from an unknown replica.
fn request() -> v1::Envelope {
    let body = Some(Body::ReadIndex(v1::ReadIndexRequest {}));
    v1::Envelope { group: GROUP.0, from: 99, to: replica_of(2).0, call: 2, body }
}

/// Returns node 2's replies after the sender on a link changes its data directory id, and its node id.
async fn the_sender_changes(weaken: Weakened) -> [Option<Body>; 2] {
    let cluster = TestCluster::new(3, 85, weaken).await;
    let mut answers = [None, None];
    for (nth, answer) in answers.iter_mut().enumerate() {
        let mut caller = FakeClient::new(&cluster, 2, 99).await;
        let greeted = caller.ask(caller.ping(1, 1, 1)).await;
        assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
        let asked = caller.ask(request()).await;
        assert!(matches!(asked, Some(Body::ReadIndexReply(_))), "{asked:?}");
        if nth == 0 {
            caller.incarnation = 2;
        } else {
            caller.node = 98;
        }
        *answer = caller.ask(request()).await;
    }
    answers
}

#[tokio::test(start_paused = true)]
async fn link_closes_if_its_sender_changes() {
    let answers = Box::pin(the_sender_changes(Weakened::default())).await;
    assert_eq!(answers, [None, None]);
    let weaken = Weakened::by(Weaken::TrustEveryFrame);
    let answers = Box::pin(the_sender_changes(weaken)).await;
    let is_answered = |answer: &Option<Body>| matches!(answer, Some(Body::ReadIndexReply(_)));
    assert!(answers.iter().all(is_answered), "{answers:?}");
}

async fn a_refused_ping_is_answered() {
    let cluster = TestCluster::new(3, 86, Weakened::default()).await;
    let mut first = FakeClient::new(&cluster, 2, 99).await;
    for segment in [5, 6, 5] {
        // The last ping reports an older log segment from the same process. That means a late ping, not a rollback.
        let greeted = first.ask(first.ping(4, 1, segment)).await;
        assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    }
    for (ping, incarnation, is_dead) in
        [((3, 1, 9), 1, true), ((4, 2, 9), 1, true), ((5, 3, 6), 1, true), ((9, 9, 9), 2, false)]
    {
        let mut other = FakeClient::new(&cluster, 2, 99).await;
        other.incarnation = incarnation;
        let (start, id, segment) = ping;
        let answer = other.ask(other.ping(start, id, segment)).await;
        let Some(Body::Refused(refused)) = answer else { panic!("{ping:?}: {answer:?}") };
        assert_eq!(refused.dead, is_dead, "{ping:?}: {}", refused.reason);
        assert_eq!(other.ask(request()).await, None, "the link must be closed");
    }
    // The first link is not affected by invalid pings on other links, only by its own.
    let greeted = first.ask(first.ping(4, 1, 7)).await;
    assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    let refused = first.ask(first.ping(3, 1, 7)).await;
    assert!(matches!(refused, Some(Body::Refused(_))), "{refused:?}");
    assert_eq!(first.answer().await, None, "the link must be closed");

    // A ping must name the same node as its frame.
    let mut liar = FakeClient::new(&cluster, 2, 99).await;
    let ping = liar.ping(9, 9, 9);
    liar.node = 97;
    assert_eq!(liar.ask(ping).await, None);
}

#[tokio::test(start_paused = true)]
async fn node_replies_to_a_rejected_ping_and_closes_the_link() {
    Box::pin(a_refused_ping_is_answered()).await;
}
