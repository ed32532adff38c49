//! A node's measurements of itself, and their collection from all nodes.
//!
//! The receiving node asks the others concurrently, with its own rights. It names those that are too slow or too old to
//! answer, and needs no manager.

use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_peers::{MAX_MACHINE_VERSION, MIN_MACHINE_VERSION};
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_raft::Host;
use annulus_runtime::blocking::in_place;
use annulus_types::{Error, NodeId};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::{Node, process};

/// The timeout for another node's reply, excluding network latency.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// A probe that takes longer is reported as a pending sync.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The replies of the other nodes, and the ids of those without one. All are sorted by node id.
pub(crate) struct Collected<R> {
    pub(crate) replies: Vec<R>,
    pub(crate) silent: Vec<u32>,
    pub(crate) outdated: Vec<u32>,
}

impl Node {
    /// Handles the `Diagnostics` call.
    pub(crate) async fn diagnostics(
        &self,
        request: &v1::DiagnosticsRequest,
    ) -> Result<v1::DiagnosticsReply, Error> {
        self.check_in_cluster()?;
        let probe_disk = request.probe_disk;
        let own = async {
            if probe_disk {
                self.probe_disk().await;
            }
            in_place(|| self.own_diagnostics())
        };
        let others = self.collect(request.local, |mut admin| async move {
            admin
                .diagnostics(v1::DiagnosticsRequest { header: None, local: true, probe_disk })
                .await
        });
        let (own, Collected { replies, silent, outdated }) = tokio::join!(own, others);
        let mut nodes: Vec<_> =
            replies.into_iter().flat_map(|reply| reply.nodes).chain([own]).collect();
        nodes.sort_by_key(|node| node.info.as_ref().map(|info| info.id));
        Ok(v1::DiagnosticsReply { nodes, silent, outdated })
    }

    /// Measures the disk if it is idle, so that [`Host::sync_latency`] is current.
    pub(crate) async fn probe_disk(&self) {
        if let Some(host) = self.opening_host()
            && let Ok(Err(error)) = timeout(PROBE_TIMEOUT, host.probe_disk()).await
        {
            tracing::debug!(%error, "failed to measure the disk");
        }
    }

    pub(super) fn check_in_cluster(&self) -> Result<(), Error> {
        self.opening_host()
            .map(drop)
            .ok_or_else(|| Error::not_ready("this node belongs to no cluster yet"))
    }

    /// Runs `ask` against every other node, unless `is_local` is set.
    pub(super) async fn collect<R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        is_local: bool,
        ask: impl Fn(AdminClient<Channel>) -> F,
    ) -> Collected<R> {
        let table = self.tables.current().filter(|_| !is_local);
        let nodes = table.iter().flat_map(|table| &table.nodes).map(|info| info.id);
        let mut others: Vec<NodeId> = nodes.filter(|id| *id != self.info.id).collect();
        others.sort_unstable();
        let (ask, limit) = (&ask, self.with_latency(REPLY_TIMEOUT));
        let fetch = |node: NodeId| async move {
            let asking = async { Some(ask(self.connect_admin(node).await?).await) };
            (node.0, timeout(limit, Box::pin(asking)).await.ok().flatten())
        };
        let mut all = Collected { replies: Vec::new(), silent: Vec::new(), outdated: Vec::new() };
        for (node, reply) in join_all(others.into_iter().map(fetch)).await {
            match reply {
                Some(Ok(reply)) => all.replies.push(reply.into_inner()),
                Some(Err(status)) if status.code() == Code::Unimplemented => {
                    all.outdated.push(node)
                }
                Some(Err(_)) | None => all.silent.push(node),
            }
        }
        all
    }

    /// Blocking.
    pub(crate) fn own_diagnostics(&self) -> v1::NodeDiagnostics {
        let (host, clock) = (self.opening_host(), &self.env.clock);
        let space = self.env.disk.space(&self.options.data_dir).ok();
        let [reads, writes] = self.observer.totals().map(Some);
        v1::NodeDiagnostics {
            info: Some((&self.info).into()),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            commit: self.commit.to_owned(),
            min_machine_version: MIN_MACHINE_VERSION.into(),
            max_machine_version: MAX_MACHINE_VERSION.into(),
            uptime_ms: clock.monotonic_us().saturating_sub(self.started_us) / 1_000,
            wall_ms: clock.wall_ms(),
            sync: host.as_deref().map(Host::sync_latency),
            peers: host.as_deref().map(|host| self.peer_links(host)).unwrap_or_default(),
            max_open_files: process::max_open_files(),
            open_files: process::open_files(),
            client_connections: self.client_connections.count(),
            max_client_connections: process::max_clients() as u64,
            resident_bytes: process::resident_bytes(),
            cpu_us: process::cpu_us(),
            cores: process::cores(),
            disk_free_bytes: space.map_or(0, |space| space.free),
            disk_total_bytes: space.map_or(0, |space| space.total),
            replicas: host.as_deref().map(lags).unwrap_or_default(),
            reads,
            writes,
            certificate_expires_at_ms: self.options.tls.as_ref().map(|tls| tls.expires_at_ms()),
            last_backup_at_ms: self.last_backup.at_ms(),
            has_slow_disk: self.has_slow_disk.load(Ordering::Relaxed),
            setup: Some(self.setup_facts()),
        }
    }

    /// Omits links to nodes that have been removed.
    fn peer_links(&self, host: &Host) -> Vec<v1::PeerLink> {
        let table = self.tables.current();
        let is_member = |node| table.as_ref().is_some_and(|table| table.node(node).is_some());
        let links = host.round_trips().into_iter().filter(|(node, _)| is_member(*node));
        let link = |(node, round_trip): (NodeId, Option<Duration>)| v1::PeerLink {
            node: node.0,
            round_trip_us: round_trip.map(|span| span.as_micros() as u64),
        };
        links.map(link).collect()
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
        }
    });
    lags.collect()
}
