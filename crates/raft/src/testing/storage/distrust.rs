//! Tests that only an intact leader acknowledges writes (E7).

use annulus_types::{Error, ErrorKind, NodeId};

use crate::replica::disk_space::DiskSpace;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, until};
use crate::testing::support::node::Crash;
use crate::weaken::{Weaken, Weakened};

const REASON: &str = "a table is corrupt";

/// The errors of three writes to a majority that becomes distrusted: one in flight, one queued and one sent later.
async fn errors_of_a_distrusted_majority(weaken: Weakened) -> [Option<Error>; 3] {
    let mut cluster = Box::pin(TestCluster::new(3, 97, weaken)).await;
    cluster.stop(3, Crash::Kill).await;
    let held = cluster.hold_apply(1).await;
    let leader = cluster.group(1);
    let last_index = leader.status().last_index;
    let in_flight = cluster.propose(1, "x", 1, TIMEOUT);
    let queued = async {
        until("the first write is in the log", || leader.status().last_index > last_index).await;
        cluster.propose(1, "x", 2, TIMEOUT).await
    };
    let later = async {
        let is_queued = || leader.status().last_index > last_index && leader.queued().0 == 1;
        until("the second write is queued", is_queued).await;
        leader.distrust(REASON);
        cluster.group(2).distrust(REASON);
        drop(held);
        cluster.propose(1, "x", 3, TIMEOUT).await
    };
    let (in_flight, queued, later) = tokio::join!(in_flight, queued, later);
    [in_flight.err(), queued.err(), later.err()]
}

#[tokio::test(start_paused = true)]
async fn e7_distrusted_leader_acknowledges_no_write() {
    let errors = |weaken| Box::pin(errors_of_a_distrusted_majority(weaken));
    let [in_flight, queued, later] = errors(Weakened::default()).await;
    assert_eq!(in_flight, Some(Error::unknown(ErrorKind::OutcomeUnknown)));
    assert_eq!(queued, Some(Error::refused(ErrorKind::NotLeader { leader: None })));
    assert_eq!(later, Some(Error::not_ready(REASON)));
    assert_eq!(errors(Weakened::by(Weaken::DistrustedWrites)).await, [None, None, None]);
}

#[tokio::test(start_paused = true)]
async fn intact_voter_takes_over_the_writes_even_if_it_is_short_of_disk() {
    for is_short in [false, true] {
        let cluster = Box::pin(TestCluster::new(3, 98, Weakened::default())).await;
        if is_short {
            for node in [2, 3] {
                cluster.host(node).set_disk_space(DiskSpace::Reserve);
                let is_known = || cluster.host(1).links.is_short_of_disk(NodeId(node));
                until("the leader knows of the shortage", is_known).await;
            }
        }
        cluster.group(1).distrust(REASON);
        let leader = cluster.leader_among(&[2, 3]).await;
        cluster.propose(leader, "x", 1, TIMEOUT).await.expect("the new leader is intact");
        until("every replica has the write", || cluster.everyone_holds("x", 1)).await;
        let redirect = Error::refused(ErrorKind::NotLeader { leader: Some(NodeId(leader)) });
        assert_eq!(cluster.read(1, "x", false, TIMEOUT).await, Err(redirect.clone()));
        assert_eq!(cluster.propose(1, "x", 2, TIMEOUT).await.err(), Some(redirect));
    }
}
