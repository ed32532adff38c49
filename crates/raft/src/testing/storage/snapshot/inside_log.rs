//! Tests a snapshot that ends inside the follower's log, at an entry that the follower does not know to be committed.
//!
//! openraft installs it, and must remember that the later entries are in the log. Otherwise it never applies them.

use annulus_proto::v1;

use super::{answer, cluster_with_a_write, header_from_leader};
use crate::snapshot::files::Manifest;
use crate::testing::support::cluster::{ms, until};
use crate::testing::support::node::GROUP;
use crate::types::group_state::GroupState;
use crate::types::log_id;
use crate::weaken::Weakened;

#[tokio::test(start_paused = true)]
async fn entries_after_a_snapshot_inside_the_log_are_applied() {
    let cluster = Box::pin(cluster_with_a_write(85, Weakened::default())).await;
    // Node 2 gets two entries that cannot commit yet.
    cluster.partition(1, 3);
    cluster.stall_disk(1, true);
    for name in ["covered", "later"] {
        let write = tokio::time::timeout(ms(50), cluster.write_unguarded_at(&[1], name, 1));
        write.await.expect_err("only node 2 has synced the write");
    }
    let covered = cluster.group(2).log.id_at(cluster.applied(2).index + 1).expect("it has arrived");
    assert_eq!(cluster.log_state(2).last.map(|last| last.index), Some(covered.index + 1));

    let mut state =
        GroupState::load(cluster.host(2).engine().as_ref(), GROUP).expect("the row is readable");
    state.applied = Some(log_id(covered));
    let manifest = Manifest { group: GROUP, state, files: Vec::new() }.encode();
    let header = v1::SnapshotHeader { manifest, ..header_from_leader(&cluster) };
    assert_eq!(answer(&cluster, header).await, "accepted");
    assert_eq!(cluster.applied(2), covered);

    cluster.stall_disk(1, false);
    until("node 2 has applied the later entry", || cluster.register(2, "later") == Some(1)).await;
}
