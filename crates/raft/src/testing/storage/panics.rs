//! Tests that a panic halts its replica visibly, and nothing else.

use std::sync::Arc;

use annulus_types::halt::{PANICKED, PANICKED_OPENING};
use annulus_types::{ErrorKind, NodeId, ReplicaId, ShardId};
use bytes::Bytes;

use crate::error::HostError;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, Rows};
use crate::testing::support::registers::Registers;
use crate::weaken::Weakened;

#[tokio::test(start_paused = true)]
async fn leader_that_panics_halts_and_works_again_after_a_restart() {
    for is_in_core in [false, true] {
        let mut cluster = Box::pin(TestCluster::new(3, 501, Weakened::default())).await;
        let raft = cluster.group(1).raft.clone();
        if is_in_core {
            let _ = raft.external_request(|_| panic!("on purpose")).await;
        } else {
            let _ = raft.external_state_machine_request(|_| panic!("on purpose")).await;
        }
        until("the panic is reported", || !cluster.host(1).panicked().is_empty()).await;
        assert_eq!(cluster.group(1).status().halted.as_deref(), Some(PANICKED));
        assert!(!cluster.group(1).is_leader(), "it would draw requests away from its successor");
        assert_ne!(cluster.group(1).status().leader, Some(NodeId(1)));
        let refused = cluster.group(1).transfer(NodeId(2), ms(100)).await.unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::NotLeader { .. }), "{refused}");
        let closed =
            cluster.host(1).close_failed_replica(cluster.group(1).id(), ReplicaId(9), false).await;
        assert!(matches!(closed, Err(HostError::Occupied(_))), "{closed:?}");
        let leader = cluster.leader_among(&[2, 3]).await;
        cluster.propose(leader, "x", 1, TIMEOUT).await.expect("the majority works");

        cluster.stop(1, Crash::Kill).await;
        cluster.restart(1, Rows::Kept).await.expect("the replica reopens");
        until("the replica has caught up", || cluster.everyone_holds("x", 1)).await;
        assert!(cluster.host(1).panicked().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn entry_that_always_panics_keeps_only_its_replica_closed() {
    let mut cluster = Box::pin(TestCluster::new(3, 502, Weakened::default())).await;
    let held = cluster.hold_apply(1).await;
    let leader = cluster.group(1);
    let malformed = Bytes::from_static(b"no assignment");
    assert!(leader.propose(ShardId(1), malformed, ms(300)).await.is_err());
    // The commit index reaches the disk with the next entry.
    let next = tokio::time::timeout(ms(100), cluster.write_unguarded_at(&[1], "x", 1));
    assert!(next.await.is_err());
    drop((held, leader));
    for node in 1..=3 {
        until("the replica has halted", || !cluster.host(node).panicked().is_empty()).await;
    }
    pass(ms(2_000)).await;

    cluster.stop(1, Crash::Kill).await;
    let opened = cluster.restart(1, Rows::Kept).await;
    assert!(matches!(opened, Err(HostError::StateLost { .. })), "{opened:?}");
    assert_eq!(cluster.host(1).absent()[0].2, PANICKED_OPENING);
    assert_eq!(cluster.host(1).panicked().len(), 1);

    let host = cluster.host(1);
    let stream = host.panicked()[0];
    assert!(host.recovery().freeze(stream.group, stream.replica).await.unwrap());
    let machine = Arc::new(Registers(Arc::clone(host.engine())));
    host.recovery()
        .apply_frozen(stream.group, machine)
        .await
        .expect("a recovery ends before the entry");
}
