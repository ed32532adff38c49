//! Waits for leadership to settle. Shortly after a start, each group transfers it to its home (preferred leader).

use annulus_client::{Client, StatusReply};
use anyhow::Result;

use super::{Cluster, READY};
use crate::process::wait_until;

impl Cluster {
    /// Waits up to [`READY`] until every group is led by its home (preferred leader).
    pub async fn wait_homes(&self, watcher: &Client) -> Result<()> {
        wait_until("every group is led by its home node", READY, || async {
            watcher.status(false).await.is_ok_and(|status| homes_lead(&status))
        })
        .await
    }
}

/// Returns whether every group's home holds its leader lease.
pub(crate) fn homes_lead(status: &StatusReply) -> bool {
    let leads = |node: u32, group: u64| {
        status.nodes.iter().any(|known| {
            known.info.as_ref().is_some_and(|info| info.id == node)
                && known.replicas.iter().any(|held| held.group == group && held.gate_open)
        })
    };
    let groups = status.table.as_ref().map(|table| table.groups.as_slice()).unwrap_or_default();
    !groups.is_empty() && groups.iter().all(|group| leads(group.home, group.id))
}
