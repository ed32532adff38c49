//! Readiness for load balancers, exposed through `/readyz` and gRPC health.
//!
//! A node is ready once it has [started](super::startup), unless its certificate has expired or all of its replicas are
//! out of service. One failed replica does not make it unready: the others keep serving while the manager replaces that
//! one. Frozen replicas never serve again (H8), so they do not count.
//!
//! Invariant: another node's failure never makes a ready node unready. Only the [serving check](serving), which is
//! `/readyz?serving` and the health name `serving`, also depends on other nodes.

mod serving;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_auth::Authority;
use annulus_proto::v1::kv_server::SERVICE_NAME;
use annulus_raft::Host;
use annulus_types::GroupId;
use parking_lot::Mutex;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use self::serving::ServingWindow;
use super::startup::StartupCheck;
use crate::local::Local;
use crate::state::startup::Startup;
use crate::store::Store;
use crate::view::ClusterView;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The gRPC health names that report readiness: the whole server and the `Kv` service.
const READY_NAMES: &[&str] = &["", SERVICE_NAME];
/// Selects the serving check, as a gRPC health name and as a parameter of `/readyz`.
pub(crate) const SERVING: &str = "serving";

pub(crate) struct Readiness {
    local: Arc<Local>,
    view: Arc<ClusterView>,
    authority: Arc<Authority>,
    health: HealthReporter,
    /// The reasons for which a starting node is not ready yet.
    pub(crate) startup: Startup,
    /// Whether a graceful shutdown has started.
    is_leaving: AtomicBool,
    serving: Mutex<ServingWindow>,
}

impl Readiness {
    /// Blocking.
    pub(crate) fn open(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        authority: Arc<Authority>,
        health: HealthReporter,
    ) -> Self {
        let startup = Startup::open(&*local.env.disk, &local.options.data_dir);
        Self {
            local,
            view,
            authority,
            health,
            startup,
            is_leaving: AtomicBool::new(false),
            serving: Mutex::default(),
        }
    }

    /// Reports the node as not ready from now on.
    pub(crate) async fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.publish().await;
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Returns the reason why the node is not ready, or `None` if it is ready.
    pub(crate) fn not_ready(&self) -> Option<String> {
        if self.is_leaving() || self.local.env.tasks.is_stopping() {
            return Some("is stopping".to_owned());
        }
        if let Some(tls) = &self.local.options.tls
            && tls.is_expired(self.local.env.clock.wall_ms())
        {
            return Some("its certificate chain has expired; renew it".to_owned());
        }
        if let Some(reason) = self.startup.rebuilding() {
            return Some(reason);
        }
        let Some(host) = self.view.opening_host() else {
            let reason = if self.view.serving.knows_cluster() {
                "is starting"
            } else {
                "is starting, or belongs to no cluster yet"
            };
            return Some(self.startup.explain(reason));
        };
        if self.startup.0.lock().is_refused {
            return Some(self.startup.explain("the manager does not admit it"));
        }
        if self.view.tables.current().is_none() {
            return Some(self.startup.explain("has not received a routing table yet"));
        }
        if self.authority.is_waiting() {
            return Some(self.startup.explain("has not received the access policy yet"));
        }
        if let Some(reason) = self.startup.waiting_for() {
            return Some(reason);
        }
        is_out_of_service(&host).then(|| "all of its replicas are closed or halted".to_owned())
    }

    /// Returns the reason why the node fails the serving check, or `None` if it passes.
    pub(crate) fn not_serving(&self) -> Option<String> {
        if let Some(reason) = self.not_ready() {
            return Some(reason);
        }
        let reason = "has no contact with most leaders: it is cut off, or too many nodes are down";
        (!self.serving.lock().passes()).then(|| reason.to_owned())
    }

    /// Updates the status of every gRPC health name.
    pub(crate) async fn publish(&self) {
        self.set_status(READY_NAMES, self.not_ready().is_none()).await;
        self.set_status(&[SERVING], self.not_serving().is_none()).await;
    }

    async fn set_status(&self, names: &[&str], passes: bool) {
        let status = if passes { ServingStatus::Serving } else { ServingStatus::NotServing };
        for name in names {
            self.health.set_service_status(*name, status).await;
        }
    }

    /// Keeps the health status up to date until the node stops.
    pub(crate) async fn watch(self: Arc<Self>, store: Store) {
        let mut was_ready = None;
        let mut was_serving = None;
        let mut startup = StartupCheck::default();
        let mut ticker = self.local.env.clock.interval(CHECK_INTERVAL);
        while !self.local.env.tasks.is_stopping() {
            startup.run(&self.startup, &self.view, &store);
            if let (Some(host), Some(table)) = (self.view.host(), self.view.tables.current()) {
                self.serving.lock().sample(&host, &table);
            }
            let is_ready = self.not_ready().is_none();
            // Publish only changes, because health watchers are notified of every update.
            if was_ready.replace(is_ready) != Some(is_ready) {
                self.set_status(READY_NAMES, is_ready).await;
            }
            let is_serving = is_ready && self.serving.lock().passes();
            if was_serving.replace(is_serving) != Some(is_serving) {
                self.set_status(&[SERVING], is_serving).await;
            }
            ticker.tick().await;
        }
    }
}

/// Returns whether the node has replicas, and all of them are closed or halted.
fn is_out_of_service(host: &Host) -> bool {
    let open = host.groups().into_iter().map(|it| (it.id(), it.status().halted.is_none()));
    let closed =
        host.absent().into_iter().filter(|(group, id, _)| !host.recovery().is_frozen(*group, *id));
    let mut replicas: Vec<_> = open.chain(closed.map(|(group, ..)| (group, false))).collect();
    if replicas.iter().any(|(group, _)| *group != GroupId::MANAGER) {
        // The manager group serves no client data.
        replicas.retain(|(group, _)| *group != GroupId::MANAGER);
    }
    !replicas.is_empty() && !replicas.iter().any(|(_, is_running)| *is_running)
}
