//! Tests that a new group is reported as open only once its first membership is durable (L9).

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_types::NodeId;

use crate::host::open::GroupSpec;
use crate::testing::support::cluster::{TestCluster, ms};
use crate::testing::support::node::{Crash, GROUP, replica_of};
use crate::weaken::Weakened;

#[tokio::test(start_paused = true)]
async fn bootstrap_returns_only_after_the_first_membership_is_synced() {
    let mut cluster = Box::pin(TestCluster::with_members(2, 1, 84, Weakened::default())).await;
    // Create the log first, so that only the membership waits for the disk.
    cluster.open_again(2).await.expect("a new replica opens");
    cluster.stall_disk(2, true);
    let initial_members = BTreeMap::from([(replica_of(2), NodeId(2))]);
    let spec = GroupSpec { group: GROUP, replica: replica_of(2), initial_members };
    let machine = Arc::clone(&cluster.group(2).machine);
    let mut opened = Box::pin(cluster.host(2).open_group(spec, machine));
    assert!(tokio::time::timeout(ms(500), &mut opened).await.is_err(), "the disk is stalled");
    cluster.stall_disk(2, false);
    opened.await.expect("the group is bootstrapped");

    cluster.stop(2, Crash::PowerCut).await;
    cluster.start(2).await;
    assert!(cluster.log_state(2).membership.is_some());
}
