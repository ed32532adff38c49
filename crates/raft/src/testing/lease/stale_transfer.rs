//! Tests the race between a transfer's delayed vote request and a newer leader's heartbeat (R1 e).
//!
//! The request cannot elect its candidate, but a voter that grants it drops its promise. If that voter also confirms
//! the heartbeat, it counts both for the leader's lease and for the election of a third replica. openraft also rejects
//! such a request, so the test without the rule checks whether the heartbeat is confirmed.

use annulus_peers::Timing;
use annulus_proto::v1;
use annulus_proto::v1::append_reply::Result as WireAppend;
use annulus_proto::v1::envelope::Body;
use annulus_types::NodeId;
use annulus_wal::Vote;

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::replica_of;
use crate::transport::requests::{answer_heartbeat, answer_vote};
use crate::types::{log_id, log_id_to_wire, vote, vote_to_wire};
use crate::weaken::{Weaken, Weakened};

/// The first leader, which starts the transfer.
const FORMER: u32 = 1;
/// The leader elected while the transfer is stalled.
const LEADER: u32 = 2;
/// The replica that has `LEADER`'s entries and is elected after it.
const RIVAL: u32 = 3;
/// The voter that misses `LEADER`'s entries, then receives both messages at once.
const VOTER: u32 = 4;
/// The target of the leadership transfer. Its id is higher than `LEADER`'s, so it wins a tie within one term.
const TARGET: u32 = 5;

fn wire(saved: Vote) -> Option<v1::Vote> {
    Some(vote_to_wire(&vote(saved)))
}

fn leading(cluster: &TestCluster, node: u32) -> Vote {
    cluster.group(node).replica.lease.view().leading.expect("the node leads")
}

/// Runs elections with pre-vote, which respect all vote promises, until `node` wins one.
async fn elect(cluster: &TestCluster, node: u32) {
    let campaign = async {
        while !cluster.leads(node) {
            cluster.group(node).raft.trigger().elect(true).await.expect("the replica runs");
            pass(ms(40)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, campaign).await.expect("the node can reach a majority");
}

/// Elects `LEADER` during a transfer to `TARGET`, and returns the vote request that `VOTER` has yet to receive.
async fn overtake_transfer(cluster: &TestCluster) -> v1::VoteRequest {
    cluster.propose(FORMER, "x", 0, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 0)).await;
    // Let the acknowledgements arrive.
    pass(ms(20)).await;
    for node in [FORMER, LEADER, RIVAL] {
        cluster.partition(VOTER, node);
        cluster.silence(TARGET, node);
    }
    cluster.partition(VOTER, TARGET);
    let from = leading(cluster, FORMER);
    cluster
        .group(FORMER)
        .transfer(NodeId(TARGET), TIMEOUT)
        .await
        .expect("the target is up to date");
    let candidate = Vote { term: from.term + 1, leader: replica_of(TARGET), committed: false };
    until("the target campaigns", || cluster.log_state(TARGET).vote == Some(candidate)).await;
    elect(cluster, LEADER).await;
    assert_eq!(leading(cluster, LEADER).term, candidate.term);
    v1::VoteRequest {
        vote: wire(candidate),
        last: Some(log_id_to_wire(&log_id(cluster.applied(TARGET)))),
        transfer: true,
        pre: false,
        transfer_from: wire(from),
    }
}

/// Delivers a heartbeat of `LEADER` and `request` to `VOTER` back to back, and any confirmation to the leader's lease.
/// This bypasses the links, which cannot order the messages of two senders that precisely.
async fn race(cluster: &TestCluster, request: v1::VoteRequest) {
    let (leader, voter) = (cluster.group(LEADER), cluster.group(VOTER));
    let (vote, sent) = (leading(cluster, LEADER), leader.env.clock.boot());
    let confirm = || {
        let now = leader.env.clock.boot();
        leader.replica.lease.change(|state| state.promised(vote, replica_of(VOTER), sent, now));
    };
    let heartbeat = v1::AppendRequest { vote: wire(vote), ..Default::default() };
    let heartbeat = answer_heartbeat(&voter, heartbeat, async { confirm() });
    let (reply, _) = tokio::join!(biased; heartbeat, answer_vote(&voter, request));
    if matches!(reply, Body::AppendReply(v1::AppendReply { result: Some(WireAppend::Ok(_)) })) {
        confirm();
    }
}

/// Returns the value that `LEADER` serves after `RIVAL` has overwritten 1 with 9.
async fn read_at_deposed_leader(weaken: Weakened) -> Option<u64> {
    let cluster = Box::pin(TestCluster::new(5, 74, weaken)).await;
    let request = Box::pin(overtake_transfer(&cluster)).await;
    cluster.propose(LEADER, "x", 1, TIMEOUT).await.expect("three of five are a majority");

    // The rival's vote promise expires, which leaves the leader one confirmation short of a majority.
    cluster.partition(RIVAL, LEADER);
    cluster.partition(RIVAL, FORMER);
    pass(Timing::default().lease).await;
    assert!(!cluster.has_lease(LEADER));
    Box::pin(race(&cluster, request)).await;

    cluster.heal(RIVAL, VOTER);
    cluster.heal(RIVAL, TARGET);
    elect(&cluster, RIVAL).await;
    cluster.propose(RIVAL, "x", 9, TIMEOUT).await.expect("three of five are a majority");
    cluster.read(LEADER, "x", false, ms(20)).await.ok().flatten()
}

#[tokio::test(start_paused = true)]
async fn delayed_leadership_transfer_causes_no_stale_read_with_five_voters() {
    assert_eq!(Box::pin(read_at_deposed_leader(Weakened::default())).await, None);

    let weaken = Weakened::by(Weaken::ConfirmDuringTransfer);
    let answer = Box::pin(read_at_deposed_leader(weaken)).await;
    assert_eq!(answer, None, "openraft also rejects the transfer of an earlier leader");
}

#[tokio::test(start_paused = true)]
async fn voter_confirms_heartbeats_again_after_rejecting_a_leadership_transfer() {
    let cluster = Box::pin(TestCluster::new(2, 75, Weakened::default())).await;
    let from = leading(&cluster, 1);
    let candidate = Vote { term: from.term + 1, leader: replica_of(3), committed: false };
    // The candidate's log is empty.
    let request = v1::VoteRequest {
        vote: wire(candidate),
        transfer: true,
        transfer_from: wire(from),
        ..Default::default()
    };
    let reply = answer_vote(&cluster.group(2), request).await;
    assert!(matches!(reply, Body::VoteReply(reply) if !reply.granted && reply.failed.is_empty()));
    cluster.read(1, "x", true, ms(500)).await.expect("node 2 confirms a heartbeat");
}

/// Returns whether a voter confirms its leader's heartbeat while it is handling a transfer's vote request.
async fn confirms_during_a_transfer(weaken: Weakened) -> bool {
    let cluster = Box::pin(TestCluster::new(2, 75, weaken)).await;
    let (from, voter) = (leading(&cluster, 1), cluster.group(2));
    let candidate = Vote { term: from.term + 1, leader: replica_of(3), committed: false };
    let _pending = voter.replica.promises.admit_transfer(candidate, from).expect("node 1 leads");
    let heartbeat = v1::AppendRequest { vote: wire(from), ..Default::default() };
    let reply = answer_heartbeat(&voter, heartbeat, async {}).await;
    matches!(reply, Body::AppendReply(v1::AppendReply { result: Some(WireAppend::Ok(_)) }))
}

#[tokio::test(start_paused = true)]
async fn voter_confirms_no_heartbeat_while_it_may_vote_in_a_transfer() {
    assert!(!Box::pin(confirms_during_a_transfer(Weakened::default())).await);
    assert!(
        Box::pin(confirms_during_a_transfer(Weakened::by(Weaken::ConfirmDuringTransfer))).await
    );
}
