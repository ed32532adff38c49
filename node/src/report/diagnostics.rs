//! A node's measurements of itself, and their collection from all nodes.
//!
//! The receiving node asks the others concurrently, with its own rights. It names those that are too slow or too old to
//! answer, and needs no manager.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_peers::{MAX_MACHINE_VERSION, MIN_MACHINE_VERSION};
use annulus_ports::Connections;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_runtime::blocking::in_place;
use annulus_server::kv::Observer;
use annulus_types::Error;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::forecast::Forecaster;
use super::lookups;
use super::setup::Setup;
use crate::data_dir::corruption::CorruptionLog;
use crate::data_dir::last_backup::LastBackup;
use crate::data_dir::log_report::LastLogReport;
use crate::forwarding::Collected;
use crate::local::Local;
use crate::view::ClusterView;
use crate::{cgroup, process};

/// A probe that takes longer is reported as a pending sync.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Diagnostics {
    local: Arc<Local>,
    pub(super) view: Arc<ClusterView>,
    pub(super) observer: Arc<Observer>,
    setup: Arc<Setup>,
    last_backup: Arc<LastBackup>,
    log_report: Arc<LastLogReport>,
    corruption: Arc<CorruptionLog>,
    forecaster: Arc<Forecaster>,
    client_connections: Connections,
    /// Whether the node asks not to lead groups, because its disk is slow.
    has_slow_disk: AtomicBool,
    slowness: Mutex<Option<v1::Slowness>>,
}

impl Diagnostics {
    pub(crate) fn new(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        observer: Arc<Observer>,
        setup: Arc<Setup>,
        (last_backup, log_report, corruption): (
            Arc<LastBackup>,
            Arc<LastLogReport>,
            Arc<CorruptionLog>,
        ),
        forecaster: Arc<Forecaster>,
        client_connections: Connections,
    ) -> Self {
        Self {
            local,
            view,
            observer,
            setup,
            last_backup,
            log_report,
            corruption,
            forecaster,
            client_connections,
            has_slow_disk: AtomicBool::new(false),
            slowness: Mutex::default(),
        }
    }

    pub(crate) fn set_slow_disk(&self, is_slow: bool) {
        self.has_slow_disk.store(is_slow, Ordering::Relaxed);
    }

    pub(crate) fn set_slowness(&self, slowness: Option<v1::Slowness>) {
        *self.slowness.lock() = slowness;
    }

    /// Handles the `Diagnostics` call.
    pub(crate) async fn collect(
        &self,
        request: &v1::DiagnosticsRequest,
    ) -> Result<v1::DiagnosticsReply, Error> {
        self.view.check_in_cluster()?;
        let probe_disk = request.probe_disk;
        let own = async {
            if probe_disk {
                let lookups = timeout(PROBE_TIMEOUT, Box::pin(lookups::probe(&self.view)));
                // A lookup that takes longer is reported as slow.
                let _ = tokio::join!(self.probe_disk(), lookups);
            }
            in_place(|| self.own())
        };
        let others = self.view.collect(request.local, |mut admin| async move {
            admin
                .diagnostics(v1::DiagnosticsRequest { header: None, local: true, probe_disk })
                .await
        });
        let (own, Collected { replies, silent, outdated }) = tokio::join!(own, others);
        let mut nodes: Vec<_> =
            replies.into_iter().flat_map(|reply| reply.nodes).chain([own]).collect();
        nodes.sort_by_key(|node| node.info.as_ref().map(|info| info.id));
        Ok(v1::DiagnosticsReply { nodes, silent, outdated, quotas: self.quotas() })
    }

    fn quotas(&self) -> Vec<v1::QuotaUsage> {
        let prefixes = self.view.serving.peek().into_iter().flat_map(|it| it.quotas.usage());
        let usage = prefixes.map(|prefix| {
            let total = prefix.total.as_ref();
            v1::QuotaUsage {
                keys: total.map_or(0, |total| total.keys),
                bytes: total.map_or(0, |total| total.bytes),
                is_complete: total.is_some_and(|total| total.is_complete),
                is_full: prefix.is_full,
                quota: Some(prefix.quota),
            }
        });
        usage.collect()
    }

    /// Measures the disk if it is idle, so that [`Host::sync_latency`] is current.
    pub(crate) async fn probe_disk(&self) {
        if let Some(host) = self.view.opening_host()
            && let Ok(Err(error)) = timeout(PROBE_TIMEOUT, host.probe_disk()).await
        {
            tracing::debug!(%error, "failed to measure the disk");
        }
    }

    /// Blocking.
    pub(crate) fn own(&self) -> v1::NodeDiagnostics {
        let (host, clock) = (self.view.opening_host(), &self.local.env.clock);
        let space = self.local.env.disk.space(&self.local.options.data_dir).ok();
        let reserve = crate::space::reserve(&self.local.options);
        let has_metrics = self.local.options.observer.has_metrics;
        let [reads, writes] = self.observer.totals().map(|totals| has_metrics.then_some(totals));
        let slowness = *self.slowness.lock();
        v1::NodeDiagnostics {
            info: Some((&self.local.info).into()),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            commit: self.local.commit.to_owned(),
            min_machine_version: MIN_MACHINE_VERSION.into(),
            max_machine_version: MAX_MACHINE_VERSION.into(),
            uptime_ms: self.local.uptime_ms(),
            wall_ms: clock.wall_ms(),
            sync: host.as_deref().map(Host::sync_latency),
            peers: host.as_deref().map(Host::peer_links).unwrap_or_default(),
            max_open_files: process::max_open_files(),
            open_files: process::open_files(),
            client_connections: self.client_connections.count(),
            max_client_connections: process::max_clients() as u64,
            resident_bytes: process::resident_bytes(),
            cpu_us: process::cpu_us(),
            cores: process::cores(),
            millicores: cgroup::millicores(&cgroup::read).unwrap_or(0),
            disk_free_bytes: space.map_or(0, |space| space.free),
            disk_total_bytes: space.map_or(0, |space| space.total),
            disk_reserve_bytes: space.map_or(0, |space| reserve.on(space.total).bytes()),
            replicas: host.as_deref().map(lags).unwrap_or_default(),
            reads,
            writes,
            certificate_expires_at_ms: self
                .local
                .options
                .tls
                .as_ref()
                .map(|tls| tls.expires_at_ms()),
            last_backup_at_ms: self.last_backup.at_ms(),
            backup_log: Some(self.log_report.get()),
            has_slow_disk: self.has_slow_disk.load(Ordering::Relaxed),
            slowness,
            crashes_at_ms: self.local.crashes.recent(clock.wall_ms()),
            setup: Some(self.setup.facts()),
            oldest_transaction: self.oldest_transaction(),
            forecast: self.forecaster.forecast(),
            corruptions: self.corruption.recent(),
            damaged_copies: self.corruption.copies(),
            compaction_wait_percent: host
                .as_deref()
                .map_or(0, |host| host.overload().compaction.recent_percent(clock.monotonic_us())),
        }
    }

    fn oldest_transaction(&self) -> Option<v1::UnfinishedTransaction> {
        let oldest = self.view.serving.peek()?.transactions.stats().oldest?;
        Some(v1::UnfinishedTransaction {
            age_ms: oldest.age.as_millis() as u64,
            shard: oldest.shard.0,
            waits_for_token: oldest.waits_for.0,
        })
    }
}

fn lags(host: &Host) -> Vec<v1::ReplicaLag> {
    let lags = host.groups().into_iter().map(|group| {
        let status = group.status();
        v1::ReplicaLag {
            group: status.group.0,
            role: v1::Role::from(status.role).into(),
            applied_index: status.applied_index,
            staleness_us: group.staleness_bound_us(),
            queued_operations: group.queued().0 as u64,
            rejects_entries: group.has_full_disk(),
            missing_snapshot_bytes: group.missing_snapshot_bytes(),
        }
    });
    lags.collect()
}
