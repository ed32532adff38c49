//! Tests of the manager's group across manager epochs (H6).
//!
//! The group id never changes, so replicas of a previous manager could contact the current ones, or return and elect a
//! leader among themselves. A node that has entered a later epoch neither hosts nor accepts such replicas, and its
//! pings spread the epoch.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_peers::{ManagerEpoch, UNKNOWN_INCARNATION};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_types::ids::allocated_id;
use annulus_types::{GroupId, ReplicaId};
use annulus_wal::StreamId;

use crate::error::HostError;
use crate::host::open::GroupSpec;
use crate::testing::support::cluster::{TestCluster, until};
use crate::testing::support::fake_client::FakeClient;
use crate::testing::support::registers::Registers;
use crate::weaken::Weaken;
use crate::weaken::Weakened;

const FORMER: ManagerEpoch = ManagerEpoch { era: 1, incarnation: 7 };
const CURRENT: ManagerEpoch = ManagerEpoch { era: 2, incarnation: 9 };
/// A node that is in no membership.
const STRANGER: u32 = 99;

fn replica_in(epoch: ManagerEpoch, counter: u32) -> ReplicaId {
    ReplicaId(allocated_id(epoch.incarnation, counter))
}

/// Opens a replica of the manager's group on node 2.
async fn open(cluster: &TestCluster, replica: ReplicaId) -> Result<(), HostError> {
    let host = cluster.host(2);
    let machine = Arc::new(Registers(Arc::clone(host.engine())));
    let spec = GroupSpec { group: GroupId::MANAGER, replica, initial_members: BTreeMap::new() };
    Box::pin(host.open_group(spec, machine)).await.map(drop)
}

/// The reply of replica `to` on node 2 to an append from leader `from`.
async fn lead(cluster: &TestCluster, from: ReplicaId, to: ReplicaId) -> Option<Body> {
    let mut caller = FakeClient::new(cluster, 2, STRANGER).await;
    let greeted = caller.ask(caller.ping(1, 1, 1)).await;
    assert!(matches!(greeted, Some(Body::Pong(_))), "{greeted:?}");
    let vote = Some(v1::Vote { term: 5, leader: from.0, committed: true });
    let body = Some(Body::Append(v1::AppendRequest { vote, ..Default::default() }));
    let (group, from, to) = (GroupId::MANAGER.0, from.0, to.0);
    caller.ask(v1::Envelope { group, from, to, call: 2, body }).await
}

#[tokio::test(start_paused = true)]
async fn pings_spread_a_newer_manager_epoch_and_the_epoch_never_decreases() {
    let cluster = Box::pin(TestCluster::new(3, 131, Weakened::default())).await;
    cluster.host(1).enter_manager_epoch(CURRENT);
    let knows_current = |node: u32| {
        let peer_epoch = cluster.host(node).options().own.watch_peer_epoch();
        let reported = *peer_epoch.borrow();
        reported == CURRENT
    };
    until("the other nodes have learned the epoch", || knows_current(2) && knows_current(3)).await;
    assert_eq!(
        cluster.host(2).manager_epoch(),
        ManagerEpoch::default(),
        "a ping alone does not switch a node to a new manager epoch"
    );
    cluster.host(1).enter_manager_epoch(FORMER);
    assert_eq!(cluster.host(1).manager_epoch(), CURRENT);
}

#[test]
fn manager_epoch_without_a_known_manager_id_admits_any_replica() {
    let unknown = ManagerEpoch { era: 1, incarnation: UNKNOWN_INCARNATION };
    assert!(
        unknown.admits(replica_in(FORMER, 1))
            && ManagerEpoch::default().admits(replica_in(FORMER, 1))
    );
    assert!(FORMER.admits(replica_in(FORMER, 1)) && !FORMER.admits(replica_in(CURRENT, 1)));
    assert!(ManagerEpoch::default() < unknown && unknown < FORMER && FORMER < CURRENT);
}

#[tokio::test(start_paused = true)]
async fn manager_with_the_higher_id_wins_between_rivals_of_the_same_era() {
    let cluster = Box::pin(TestCluster::new(3, 134, Weakened::default())).await;
    let rival = ManagerEpoch { incarnation: CURRENT.incarnation + 2, ..CURRENT };
    let host = cluster.host(2);
    host.enter_manager_epoch(CURRENT);
    let own = replica_in(CURRENT, 2);
    open(&cluster, own).await.expect("the rival manager is not known yet");
    cluster.host(1).enter_manager_epoch(rival);
    let knows_epoch = |node: u32, epoch: ManagerEpoch| {
        let peer_epoch = cluster.host(node).options().own.watch_peer_epoch();
        let reported = *peer_epoch.borrow();
        reported == epoch
    };
    // Node 3 learns of both managers, in either order.
    until("all nodes have learned the rival's epoch", || {
        knows_epoch(2, rival) && knows_epoch(3, rival)
    })
    .await;
    host.enter_manager_epoch(rival);
    assert_eq!(host.deposed(), [own]);
    host.enter_manager_epoch(CURRENT);
    cluster.host(1).enter_manager_epoch(CURRENT);
    assert_eq!((host.manager_epoch(), cluster.host(1).manager_epoch()), (rival, rival));
    assert_eq!(host.retirement().depose(own).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn replica_of_a_previous_manager_is_destroyed_at_once_and_cannot_be_reopened() {
    let cluster = Box::pin(TestCluster::new(3, 132, Weakened::default())).await;
    let host = cluster.host(2);
    let previous = replica_in(FORMER, 2);
    open(&cluster, previous).await.expect("no later manager is known");
    host.enter_manager_epoch(FORMER);
    assert!(host.deposed().is_empty());
    assert!(
        host.retirement().depose(previous).await.is_err(),
        "the replica belongs to the current manager"
    );

    host.enter_manager_epoch(CURRENT);
    assert_eq!(host.deposed(), [previous]);
    let other = open(&cluster, replica_in(FORMER, 3)).await;
    assert!(matches!(other, Err(HostError::Deposed(_))), "{other:?}");
    assert_eq!(host.retirement().depose(previous).await, Ok(()));
    assert!(host.deposed().is_empty() && host.group(GroupId::MANAGER).is_none());
    let stream = StreamId { group: GroupId::MANAGER, replica: previous };
    assert!(host.wal().tombstones().contains(&stream));
    open(&cluster, replica_in(CURRENT, 2)).await.expect("the old replica is gone");
}

/// Returns whether a replica of the current manager follows a leader of a previous one.
async fn accepts_previous_manager_leader(weaken: Weakened) -> bool {
    let cluster = Box::pin(TestCluster::new(3, 133, weaken)).await;
    cluster.host(2).enter_manager_epoch(CURRENT);
    let own = replica_in(CURRENT, 2);
    open(&cluster, own).await.expect("a new replica opens");
    let answer = lead(&cluster, replica_in(FORMER, 1), own).await;
    let accepted = matches!(answer, Some(Body::AppendReply(_)));
    assert_eq!(accepted, !matches!(answer, Some(Body::Undeliverable(_))), "{answer:?}");
    if !accepted {
        let present = lead(&cluster, replica_in(CURRENT, 1), own).await;
        assert!(matches!(present, Some(Body::AppendReply(_))), "{present:?}");
    }
    accepted
}

#[tokio::test(start_paused = true)]
async fn append_from_the_leader_of_a_previous_manager_is_rejected() {
    assert!(!Box::pin(accepts_previous_manager_leader(Weakened::default())).await);
    let trusting = Weakened::by(Weaken::TrustEveryFrame);
    assert!(Box::pin(accepts_previous_manager_leader(trusting)).await);
}
