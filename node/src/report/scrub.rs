//! Reads the log and the checkpoint files back, and compares the replicas of the groups that this node leads (E5).
//!
//! All rows are read back from the engines for it, also those that nobody asks for: a table that has rotted is found
//! before it is needed, and before the other copies rot. A replica that differs from a majority is not trusted any
//! more, and the manager replaces it.
//!
//! Each file and group is followed by a rest of twenty times as long, so that it takes a twentieth of a disk at most.

use std::sync::Arc;
use std::time::Duration;

use annulus_raft::Group;

use crate::Node;

/// A comparison that takes longer is given up.
const LIMIT: Duration = Duration::from_secs(60 * 60);
/// Of the time that a file or a comparison took.
const REST: u32 = 20;

/// Checks the log and every group once in `every`, if the rests allow it, until the node stops.
pub(crate) async fn run(node: Arc<Node>, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        let Some(host) = node.host() else { continue };
        for number in host.wal().full_segments() {
            let log = host.wal().clone();
            with_rest(&node, node.env.blocking.run(move || log.scrub(number))).await;
        }
        if !host.engine().keeps_what_is_durable() {
            for group in host.groups() {
                with_rest(&node, host.verify_checkpoint(&group)).await;
            }
        }
        for group in host.groups().into_iter().filter(|group| group.status().gate_open) {
            with_rest(&node, compare(&group)).await;
        }
    }
}

/// Does work that logs its own outcome, and rests.
async fn with_rest(node: &Node, work: impl Future) {
    let began_us = node.env.clock.monotonic_us();
    work.await;
    let took_us = node.env.clock.monotonic_us().saturating_sub(began_us);
    tokio::time::sleep(Duration::from_micros(took_us) * REST).await;
}

async fn compare(group: &Group) {
    match Box::pin(group.verify_voters(LIMIT)).await {
        Ok(comparison) => Box::pin(group.judge(&comparison)).await,
        // Leadership has moved on, or the node is busy with other digests.
        Err(error) => tracing::debug!(group = %group.id(), %error, "replicas are not compared"),
    }
}
