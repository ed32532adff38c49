//! Transfers this node's leaderships before shutdown, and logs leadership changes.

use std::sync::Arc;
use std::time::Duration;

use crate::group::Group;
use crate::host::Host;

impl Host {
    /// Tries to transfer every leadership to a reachable voter, allowing `limit` per group.
    pub async fn transfer_leaderships(&self, limit: Duration) {
        let transferred = self
            .groups()
            .into_iter()
            .map(|group| async move { self.transfer_leadership(&group, limit).await });
        futures_util::future::join_all(transferred).await;
        let over = self.groups().into_iter().map(|group| async move {
            let mut view = group.replica.lease.watch();
            // Wait until this replica learns of a successor and steps down, or until the timeout.
            let led = view.wait_for(|view| view.leading.is_none() || !view.revoked);
            let _ = tokio::time::timeout(limit, led).await;
        });
        futures_util::future::join_all(over).await;
    }

    /// Transfers the leadership of one group to the eligible voter with the longest log.
    pub(crate) async fn transfer_leadership(&self, group: &Group, limit: Duration) {
        if group.replica.lease.view().leading.is_none() {
            return;
        }
        let can_lead = |node| {
            let is_other = node != self.options.own.info.id;
            is_other && self.links.is_up(node) && !self.links.is_short_of_disk(node)
        };
        let members = group.status().members.into_iter();
        let voters = members.filter(|member| member.voter && can_lead(member.node));
        // Proposals are paused until the target has caught up.
        let Some(target) = voters.max_by_key(|member| member.matched) else { return };
        let target = target.node;
        match group.transfer(target, limit).await {
            Ok(()) => {
                tracing::info!(group = %group.id(), to = %target, "leadership transferred");
            }
            Err(error) => tracing::info!(group = %group.id(), %error, "leadership transfer failed"),
        }
    }
}

pub(crate) async fn log_leadership_changes(group: Arc<Group>) {
    let (replica, id) = (group.replica(), group.id());
    let mut lease = group.replica.lease.watch();
    let mut led = None;
    loop {
        let leading = lease.borrow_and_update().leading.map(|vote| vote.term);
        if leading != led {
            match (led, leading) {
                (_, Some(term)) => tracing::info!(group = %id, %replica, term, "became leader"),
                (Some(term), None) => {
                    tracing::info!(group = %id, %replica, term, "lost leadership")
                }
                (None, None) => {}
            }
            led = leading;
        }
        if lease.changed().await.is_err() {
            return;
        }
    }
}
