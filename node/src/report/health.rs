//! Readiness for load balancers, exposed through `/readyz` and gRPC health.
//!
//! A node is ready once it has [started](super::startup), unless its certificate has expired or all of its replicas are
//! out of service. One failed replica does not make it unready: the others keep serving while the manager replaces that
//! one. Frozen replicas never serve again (H8), so they do not count.
//!
//! Invariant: another node's failure never makes a ready node unready.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_proto::v1::kv_server::SERVICE_NAME;
use annulus_raft::Host;
use annulus_types::GroupId;
use tonic_health::ServingStatus;

use super::startup::StartupCheck;
use crate::Node;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the reason why the node is not ready, or `None` if it is ready.
pub(crate) fn not_ready(node: &Node) -> Option<String> {
    if node.is_leaving.load(Ordering::Relaxed) || node.env.tasks.is_stopping() {
        return Some("is stopping".to_owned());
    }
    if let Some(tls) = &node.options.tls
        && tls.is_expired(node.env.clock.wall_ms())
    {
        return Some("its certificate chain has expired; renew it".to_owned());
    }
    if let Some(reason) = node.startup.rebuilding() {
        return Some(reason);
    }
    let Some(host) = node.opening_host() else {
        return Some(node.startup.explain("belongs to no cluster yet"));
    };
    if node.startup.0.lock().is_refused {
        return Some(node.startup.explain("the manager does not admit it"));
    }
    if node.tables.current().is_none() {
        return Some(node.startup.explain("has not received a routing table yet"));
    }
    if node.authority.is_waiting() {
        return Some(node.startup.explain("has not received the access policy yet"));
    }
    if let Some(reason) = node.startup.waiting_for() {
        return Some(reason);
    }
    is_out_of_service(&host).then(|| "all of its replicas are closed or halted".to_owned())
}

/// Returns whether the node has replicas, and all of them are closed or halted.
fn is_out_of_service(host: &Host) -> bool {
    let open = host.groups().into_iter().map(|it| (it.id(), it.status().halted.is_none()));
    let closed = host.absent().into_iter().filter(|(group, id, _)| !host.is_frozen(*group, *id));
    let mut replicas: Vec<_> = open.chain(closed.map(|(group, ..)| (group, false))).collect();
    if replicas.iter().any(|(group, _)| *group != GroupId::MANAGER) {
        // The manager group serves no client data.
        replicas.retain(|(group, _)| *group != GroupId::MANAGER);
    }
    !replicas.is_empty() && !replicas.iter().any(|(_, is_running)| *is_running)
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
    let mut startup = StartupCheck::default();
    let mut ticker = node.env.clock.interval(CHECK_INTERVAL);
    while !node.env.tasks.is_stopping() {
        startup.run(&node);
        let is_ready = not_ready(&node).is_none();
        // Publish only changes, because health watchers are notified of every update.
        if published.replace(is_ready) != Some(is_ready) {
            set_status(&node, is_ready).await;
        }
        ticker.tick().await;
    }
}
