//! Tests an append that pairs a leader's vote with the commit index of its next leadership (L10).
//!
//! Leaders of 0.1.3 and older send such a request in a race between two threads, so the tests build it themselves. A
//! follower of those releases then applies entries of the old term that were never committed. The current openraft
//! accepts the request but ignores its commit index.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_types::NodeId;
use annulus_wal::EntryId;
use futures_util::{StreamExt as _, stream};
use openraft::network::{NetStreamAppend as _, RPCOption, RaftNetworkFactory as _};

use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::fake_client::FakeClient;
use crate::testing::support::node::{GROUP, replica_of};
use crate::transport::client::NetworkFactory;
use crate::types::{AppendRequest, MemberNode, append_to_wire, log_id, vote};
use crate::weaken::{Weaken, Weakened};

/// A stream number that the cluster's own streams do not reach.
const STREAM: u64 = 1000;

/// Leaves node 2 with an uncommitted write of `x = 2`. Returns the request that node 1 would build for node 2 if, two
/// terms later, it had replaced that write and committed the next entry.
async fn uncommitted_write(weaken: Weakened) -> (TestCluster, AppendRequest) {
    let cluster = TestCluster::new(3, 82, weaken).await;
    cluster.propose(1, "x", 1, TIMEOUT).await.expect("the cluster works");
    until("all replicas have the write", || cluster.everyone_holds("x", 1)).await;
    cluster.partition(1, 3);
    cluster.stall_disk(1, true);
    cluster.propose(1, "x", 2, ms(100)).await.expect_err("only node 2 has synced the write");

    let log = cluster.log_state(2);
    let last = log.last.expect("the log has entries");
    assert!(cluster.applied(2).index < last.index);
    let later = EntryId { term: last.term + 2, index: last.index + 1, ..last };
    let request = AppendRequest {
        vote: vote(log.vote.expect("node 2 follows node 1")),
        prev_log_id: Some(log_id(last)),
        entries: Vec::new(),
        leader_commit: Some(log_id(later)),
    };
    (cluster, request)
}

async fn is_write_applied(cluster: &TestCluster) -> bool {
    pass(ms(20)).await;
    cluster.register(2, "x") == Some(2)
}

/// Hands the request to node 1's client. Returns whether it was sent, and whether node 2 applied the write.
async fn leader_is_given_the_request(weaken: Weakened) -> (bool, bool) {
    let (cluster, request) = Box::pin(uncommitted_write(weaken)).await;
    let commit = request.leader_commit.expect("the request has a commit index").index;
    let group = cluster.group(1);
    let mut factory = NetworkFactory {
        snapshots: Arc::clone(&group.snapshots),
        links: Arc::clone(&group.links),
        replica: Arc::clone(&group.replica),
        streams: Arc::new(AtomicU64::new(STREAM)),
        weaken,
    };
    let mut client = factory.new_client(replica_of(2).0, &MemberNode { node: NodeId(2) }).await;
    let replies = client.stream_append(stream::iter([request]), RPCOption::new(TIMEOUT)).await;
    let reply = replies.expect("a stream always opens").next().await;
    // Every commit index is published before it is sent (R2).
    let is_sent = group.replica.lease.published() == commit;
    assert_eq!(reply.expect("every request has a result").is_ok(), is_sent);
    (is_sent, is_write_applied(&cluster).await)
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_send_the_commit_index_of_a_later_term() {
    assert_eq!(Box::pin(leader_is_given_the_request(Weakened::default())).await, (false, false));
    let observed = Box::pin(leader_is_given_the_request(Weakened::by(Weaken::AnyCommit))).await;
    assert_eq!(observed, (true, false), "without the rule the request is sent");
}

/// Sends the request to node 2 unchecked, like a leader of an older release. Returns whether node 2 accepted it,
/// and whether it applied the write.
async fn follower_is_sent_the_request(weaken: Weakened, stream: u64) -> (bool, bool) {
    let (cluster, request) = Box::pin(uncommitted_write(weaken)).await;
    let mut caller = FakeClient::new(&cluster, 2, 99).await;
    let greeted = caller.ask(caller.ping(1, 1, 1)).await;
    assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    let body = Some(Body::Append(append_to_wire(request, stream)));
    let envelope = v1::Envelope { group: GROUP.0, from: 99, to: replica_of(2).0, call: 2, body };
    let reply = caller.ask(envelope).await;
    let Some(Body::AppendReply(reply)) = reply else { panic!("{reply:?}") };
    let is_accepted = matches!(reply.result, Some(v1::append_reply::Result::Ok(_)));
    (is_accepted, is_write_applied(&cluster).await)
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_the_commit_index_of_a_later_term() {
    // Heartbeats have stream 0, and take another path through the server.
    for stream in [0, STREAM] {
        let observed = Box::pin(follower_is_sent_the_request(Weakened::default(), stream)).await;
        assert_eq!(observed, (false, false));
        let weaken = Weakened::by(Weaken::AnyCommit);
        let observed = Box::pin(follower_is_sent_the_request(weaken, stream)).await;
        assert_eq!(observed, (true, false), "without the rule the request is accepted");
    }
}
