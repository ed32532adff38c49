//! End-to-end tests of replacing a member under writes (H2, H3, H4, E5).
//!
//! Node 4 replaces node 1, the initial leader. The test acts like the manager: it retries each step on the current
//! leader until it succeeds, and keeps no state between steps. The leader may be killed between any two steps.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_types::{Error, NodeId};
use annulus_wal::StreamId;
use tokio::time::Instant;

use crate::error::HostError;
use crate::membership::Change;
use crate::testing::membership::changes::member_of;
use crate::testing::support::cluster::{TIMEOUT, TestCluster, ms, pass, until};
use crate::testing::support::node::{Crash, GROUP, Rows, replica_of};
use crate::weaken::Weakened;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    Seed,
    Learn,
    CatchUp,
    Verify,
    Lead,
    Swap,
    Retire,
}

const STEPS: [Step; 8] = [
    Step::Create,
    Step::Seed,
    Step::Learn,
    Step::CatchUp,
    Step::Verify,
    Step::Lead,
    Step::Swap,
    Step::Retire,
];

/// The node with a valid lease, if any.
fn find_leader(cluster: &TestCluster) -> Option<u32> {
    (1..=4).find(|node| {
        let group = cluster.try_group(*node);
        group.is_some_and(|group| group.replica.lease.is_valid(group.env.clock.boot()))
    })
}

async fn leader(cluster: &TestCluster) -> u32 {
    until("a node has a valid lease", || find_leader(cluster).is_some()).await;
    find_leader(cluster).expect("a leader was just found")
}

/// Applies a change to the current leader's membership.
async fn change(cluster: &TestCluster, change: Change) -> Result<(), Error> {
    let group = cluster.group(leader(cluster).await);
    let index = group.membership().index;
    group.change_membership(index, change, ATTEMPT_TIMEOUT).await.map(drop)
}

async fn attempt(cluster: &TestCluster, step: Step) -> Result<(), String> {
    let describe = |error: Error| format!("{error:?}");
    match step {
        Step::Create => cluster.open_again(4).await.map_err(|error| error.to_string()),
        Step::Seed => {
            let group = cluster.group(leader(cluster).await);
            group.seed(member_of(4), ATTEMPT_TIMEOUT, true).await.map(drop).map_err(describe)
        }
        Step::Learn => {
            let learn = Change { add_learner: Some(member_of(4)), ..Change::default() };
            change(cluster, learn).await.map_err(describe)
        }
        Step::CatchUp => {
            let status = cluster.group(leader(cluster).await).status();
            let new = status.members.iter().find(|member| member.replica == replica_of(4));
            match new {
                Some(new) if status.last_index < new.matched + 20 => Ok(()),
                other => Err(format!("{other:?} of {}", status.last_index)),
            }
        }
        Step::Verify => {
            let group = cluster.group(leader(cluster).await);
            let equal = group.verify(member_of(4), ATTEMPT_TIMEOUT).await.map_err(describe)?;
            assert!(equal, "the new replica differs from the leader");
            Ok(())
        }
        Step::Lead => move_leadership(cluster).await,
        Step::Swap => {
            let (joins, leaves) = (replica_of(4), replica_of(1));
            let swap = Change { promote: Some(joins), remove: Some(leaves), ..Change::default() };
            // Killing a leader may have moved leadership back to node 1.
            move_leadership(cluster).await?;
            change(cluster, swap).await.map_err(describe)
        }
        Step::Retire => {
            let host = cluster.host(1);
            host.retirement()
                .retire(GROUP, replica_of(1), &[NodeId(4)], 0, ATTEMPT_TIMEOUT)
                .await
                .map_err(describe)
        }
    }
}

/// Moves leadership off node 1. Fails if node 1 was the leader, so that the caller checks again.
async fn move_leadership(cluster: &TestCluster) -> Result<(), String> {
    if leader(cluster).await != 1 {
        return Ok(());
    }
    cluster.host(1).leadership.transfer(&cluster.group(1), ms(500)).await;
    Err("node 1 leads".to_owned())
}

async fn take(cluster: &TestCluster, step: Step) {
    let began = Instant::now();
    while let Err(why) = Box::pin(attempt(cluster, step)).await {
        assert!(began.elapsed() < TIMEOUT, "{step:?}: {why}");
        pass(ms(20)).await;
    }
}

/// Sets several registers on the current leader, retrying each until it is acknowledged. Returns them.
async fn write(cluster: &TestCluster, round: usize) -> BTreeMap<String, u64> {
    let mut acknowledged = BTreeMap::new();
    for value in 0..8 {
        let name = format!("{round}-{value}");
        let began = Instant::now();
        loop {
            let node = leader(cluster).await;
            match cluster.propose(node, &name, value, ms(1000)).await {
                Ok(_) => break,
                // The write is idempotent, so retry whatever its outcome.
                Err(error) => assert!(began.elapsed() < TIMEOUT, "{name}: {error:?}"),
            }
            pass(ms(5)).await;
        }
        acknowledged.insert(name, value);
    }
    acknowledged
}

/// Runs all steps. Before step number `kill_before`, the leader is killed, then restarted once a successor is elected.
async fn replace_node_1_with_node_4(seed: u64, kill_before: Option<usize>) {
    let mut cluster = Box::pin(TestCluster::with_members(4, 3, seed, Weakened::default())).await;
    let mut acknowledged = BTreeMap::new();
    for value in 0..40 {
        cluster.propose(1, "hot", value, TIMEOUT).await.expect("the cluster works");
        acknowledged.insert("hot".to_owned(), value);
    }
    for (number, step) in STEPS.into_iter().enumerate() {
        if kill_before == Some(number) {
            let killed = leader(&cluster).await;
            cluster.stop(killed, Crash::Kill).await;
            leader(&cluster).await;
            cluster.restart(killed, Rows::Kept).await.expect("the log is intact");
        }
        let (written, ()) = tokio::join!(write(&cluster, number), take(&cluster, step));
        acknowledged.extend(written);
    }

    for node in [2, 3, 4] {
        let holds = || cluster.registers(node) == acknowledged;
        until("the node holds exactly the acknowledged writes", holds).await;
    }
    let view = cluster.group(leader(&cluster).await).membership();
    let members: Vec<(u32, bool)> = view.members.iter().map(|it| (it.node.0, it.voter)).collect();
    assert_eq!((members, view.joint), (vec![(2, true), (3, true), (4, true)], false));

    assert!(cluster.registers(1).is_empty());
    cluster.stop(1, Crash::PowerCut).await;
    let opened = cluster.restart(1, Rows::Kept).await;
    assert!(matches!(opened, Err(HostError::Tombstone(_))), "{opened:?}");
    let stream = StreamId { group: GROUP, replica: replica_of(1) };
    assert_eq!(cluster.host(1).wal().tombstones(), [stream]);
    assert!(cluster.try_group(1).is_none());
}

#[tokio::test(start_paused = true)]
async fn member_is_replaced_while_writes_continue() {
    Box::pin(replace_node_1_with_node_4(121, None)).await;
}

#[tokio::test(start_paused = true)]
async fn replacement_completes_if_the_leader_is_killed_before_any_of_its_steps() {
    for kill_before in 0..STEPS.len() {
        Box::pin(replace_node_1_with_node_4(122, Some(kill_before))).await;
    }
}
