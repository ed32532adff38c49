//! Readiness for load balancers, exposed through `/readyz` and gRPC health.
//!
//! A node is ready if at least one of its replicas can serve, or if it has no replicas but can route requests. One
//! failed replica does not make it unready: the others keep serving while the manager replaces that one. After a start,
//! readiness also waits for the replicas to [catch up](super::catch_up). Frozen replicas never serve again (H8), so
//! they do not count.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_proto::v1::kv_server::SERVICE_NAME;
use annulus_types::GroupId;
use tonic_health::ServingStatus;

use super::catch_up::CatchUp;
use crate::Node;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the reason why the node is not ready, or `None` if it is ready.
pub(crate) fn not_ready(node: &Node) -> Option<String> {
    if node.is_leaving.load(Ordering::Relaxed) || node.env.tasks.is_stopping() {
        return Some("is stopping".to_owned());
    }
    let Some(host) = node.opening_host() else {
        return Some("belongs to no cluster yet".to_owned());
    };
    if node.tables.current().is_none() {
        return Some("has not received a routing table yet".to_owned());
    }
    if node.authority.is_waiting() {
        return Some("has not received the access policy yet".to_owned());
    }
    if node.is_catching_up.load(Ordering::Relaxed) {
        return Some("its replicas are catching up".to_owned());
    }
    let mut groups = host.groups();
    let mut stored = host.stored_replicas();
    stored.retain(|&(group, replica)| !host.is_frozen(group, replica));
    if groups.len() > 1 || stored.len() > 1 {
        // Ignore the manager group, which serves no client data.
        groups.retain(|group| group.id() != GroupId::MANAGER);
    }
    if groups.is_empty() {
        // A node without replicas is ready. A node whose replicas are all closed is not.
        return (!stored.is_empty()).then(|| "none of its replicas is open".to_owned());
    }
    let mut reasons = Vec::new();
    for group in groups {
        match group.check_caught_up() {
            Ok(()) => return None,
            Err(error) => reasons.push(format!("group {}: {error}", group.id())),
        }
    }
    reasons.into_iter().next()
}

/// Updates the gRPC health status of the whole server and of the `Kv` service.
pub(crate) async fn publish(node: &Node) {
    set_status(node, not_ready(node).is_none()).await;
}

async fn set_status(node: &Node, is_ready: bool) {
    let status = if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in ["", SERVICE_NAME] {
        node.health.set_service_status(service, status).await;
    }
}

/// Keeps the health status up to date until the node stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut published = None;
    let is_restart = node.is_catching_up.load(Ordering::Relaxed);
    let mut catch_up = None;
    let mut ticker = node.env.clock.interval(CHECK_INTERVAL);
    while !node.env.tasks.is_stopping() {
        if is_restart && let Some(host) = node.host() {
            let is_pending = catch_up.get_or_insert_with(|| CatchUp::new(&host)).is_pending(&host);
            node.is_catching_up.store(is_pending, Ordering::Relaxed);
        }
        let is_ready = not_ready(&node).is_none();
        // Publish only changes, because health watchers are notified of every update.
        if published.replace(is_ready) != Some(is_ready) {
            set_status(&node, is_ready).await;
        }
        ticker.tick().await;
    }
}
