//! Makes the node a member of a cluster: persists the cluster id, starts the Raft host and opens the replicas.
//!
//! The host starts once: at startup if the data directory already belongs to a cluster, and otherwise when a bootstrap
//! or the manager admits the node.

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Authority;
use annulus_peers::OnDead;
use annulus_ports::forwarding::Forwarder;
use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_runtime::{Env, OnEnd};
use annulus_server::Shards;
use annulus_server::backup::Copies;
use annulus_server::kv::Serving;
use annulus_server::leases::{self, Leases};
use annulus_server::quotas::{self, Quotas};
use annulus_server::snapshots::{MAX_CUTS, Snapshots};
use annulus_server::transactions::Transactions;
use annulus_types::{ClusterId, Error, ErrorKind};
use annulus_wal::{Wal, Writer};
use parking_lot::Mutex;

use crate::bootstrap::adoption::Adopter;
use crate::bootstrap::{Bootstrapper, access};
use crate::control::replicas::Replicas;
use crate::local::Local;
use crate::report::health::Readiness;
use crate::space;
use crate::store::Store;
use crate::view::ClusterView;

/// The interval between sweeps for unreferenced data.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the Raft host and the tasks that need it.
pub(crate) struct HostStarter {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) store: Store,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) backups: Arc<Copies>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) bootstrap: Arc<Bootstrapper>,
    pub(crate) adoption: Arc<Adopter>,
    /// Holds the write-ahead log until the Raft host starts and takes it.
    pub(crate) log: Mutex<Option<(Wal, Writer)>>,
}

impl HostStarter {
    /// Handles the coordinator's `Adopt` call, which assigns this node to its cluster.
    pub(crate) async fn adopt(&self, request: &v1::AdoptRequest) -> Result<(), Error> {
        let cluster = cluster_of(&request.cluster_id)?;
        let Some(policy) = &request.policy else { return self.join(cluster).await };
        // The node may have restarted with other settings since it was planned.
        access::check_node(self.local.info.id.0, Some(self.local.options.auth.requires_tls))?;
        // A policy belongs to a cluster, so it is stored only after the node has joined.
        self.join(cluster).await?;
        let _change_guard = self.replicas.change_lock.lock().await;
        access::install(&self.local, &self.authority, policy).await
    }

    /// Persists the cluster id and starts the Raft host. Idempotent.
    pub(crate) async fn join(&self, cluster: ClusterId) -> Result<(), Error> {
        let _change_guard = self.replicas.change_lock.lock().await;
        let joined = self.local.data_dir.lock().join(cluster);
        match joined {
            Ok(()) => {}
            Err(crate::IdentityError::OtherCluster(actual)) => {
                return Err(Error::refused(ErrorKind::WrongCluster { actual }));
            }
            Err(error) => return Err(Error::not_ready(error.to_string())),
        }
        self.mark_cluster_known();
        self.start_host(cluster).await.map_err(|error| Error::not_ready(format!("{error:#}")))
    }

    /// Withdraws the advice to create a cluster, because the node has joined one or found one to join.
    pub(crate) fn mark_cluster_known(&self) {
        if !self.view.serving.knows_cluster() {
            self.view.serving.mark_cluster_known();
            self.readiness.startup.set_obstacle("");
        }
    }

    /// Starts the Raft host for the cluster that the data directory already belongs to.
    pub(crate) async fn rejoin(&self, cluster: ClusterId) -> anyhow::Result<()> {
        let _change_guard = self.replicas.change_lock.lock().await;
        self.start_host(cluster).await
    }

    /// Creates the node's view of the quotas from its stored policy, and starts their task.
    fn start_quotas(&self, host: &Arc<Host>) -> Arc<Quotas> {
        let Local { env, options, .. } = &*self.local;
        let quotas = Arc::new(Quotas::new(env.clock.clone()));
        if let Some(policy) = self.authority.policy() {
            quotas.set_policy(&policy);
        }
        let driver = quotas::Driver {
            env: env.clone(),
            host: Arc::clone(host),
            shards: Arc::clone(&self.store.shards),
            tables: Arc::clone(&self.view.tables),
            quotas: Arc::clone(&quotas),
            read_times_bytes: options.memory.read_times,
        };
        env.tasks.spawn_until_stop("quotas", driver.run());
        quotas
    }

    /// Starts the Raft host as a member of `cluster`. The caller must hold `change_lock`. Idempotent.
    async fn start_host(&self, cluster: ClusterId) -> anyhow::Result<()> {
        let Some((wal, writer)) = self.log.lock().take() else { return Ok(()) };
        let Local { env, options, info, .. } = &*self.local;
        let identity = self.local.data_dir.lock().identity();
        let local = Arc::downgrade(&self.local);
        let on_dead = OnDead::new(move |reason| {
            if let Some(local) = local.upgrade() {
                local.mark_dead_and_stop(reason);
            }
        });
        let mut own = annulus_peers::Options::new(
            cluster,
            info.clone(),
            identity.incarnation,
            (identity.boot_counter, identity.boot_id),
            options.timing,
            options.data_dir.clone(),
            on_dead,
        )
        .with_manager_epoch(self.replicas.fences.epoch());
        own.ignores_broken_links = options.ignores_broken_links;
        let raft = annulus_raft::Options {
            own,
            slow_apply: options.slow_apply,
            machine_goal: options.target_machine_version,
            log_budget: options.log_budget,
            // The log's index takes 24 bytes per entry.
            max_log_entries: options.memory.total / 64,
            snapshot_rate: options.snapshot_rate,
            backlog_bytes: options.memory.backlog,
            queue_bytes: options.memory.queues,
        };
        options.log_driver.drive(env, &wal, writer)?;
        let host = Host::start(
            env,
            raft,
            Arc::clone(&self.store.engine),
            wal,
            Arc::clone(&self.view.book),
        )?;
        let linking = link_all_nodes(Arc::clone(&host), Arc::clone(&self.view));
        env.tasks.spawn_until_stop("table links", linking);
        // The host has deleted the shard records of any replica whose destruction a crash interrupted.
        self.store.shards.find_orphans()?;
        if let Err(error) = Box::pin(self.replicas.remove_previous_managers(&host)).await {
            tracing::error!(%error, "failed to remove a replica of a previous manager; it stays closed");
        }
        self.backups.inherit(&env.tasks, &host).await;
        let forwarder = || Forwarder::boxed(env, &host, &self.view.tables, options.memory.queues);
        // Every write to sled feeds the undo log of each view.
        let max_cuts =
            if options.engine == annulus_engine::EngineKind::Sled { 2 } else { MAX_CUTS };
        // Start serving before any replica opens, so that an elected leader can always serve its group.
        let serving = Arc::new(Serving {
            env: env.clone(),
            host: Arc::clone(&host),
            shards: Arc::clone(&self.store.shards),
            tables: Arc::clone(&self.view.tables),
            node: info.id,
            forward: forwarder(),
            authority: Arc::clone(&self.authority),
            leases: Leases::default(),
            quotas: self.start_quotas(&host),
            snapshots: Snapshots::new(max_cuts, options.memory.total / 8),
            transactions: Transactions::new(
                Arc::clone(&self.store.shards),
                options.memory.queues,
                forwarder,
            ),
        });
        self.view.serving.set(Arc::clone(&serving));
        env.tasks.spawn_until_stop(
            "transactions",
            annulus_server::kv::resolve_transactions(Arc::clone(&serving)),
        );
        let keeper = Arc::clone(&serving);
        let supervising = async move { keeper.snapshots.supervise(&keeper.host).await };
        env.tasks.spawn_until_stop("snapshots", supervising);
        env.tasks.spawn_until_stop("leases", leases::run(serving));
        env.tasks.spawn(
            "health",
            OnEnd::StopNode,
            Arc::clone(&self.readiness).watch(self.store.clone()),
        );
        let monitor = space::watch(Arc::clone(&self.local), self.store.clone(), Arc::clone(&host));
        env.tasks.spawn("disk space monitor", OnEnd::StopNode, monitor);
        self.replicas.open_stored_replicas(&host).await?;
        self.replicas.open_children(&host).await;
        self.view.mark_replicas_opened();
        let children = Arc::clone(&self.replicas).watch_children(Arc::clone(&host));
        env.tasks.spawn_until_stop("child opener", children);
        let remains = Arc::clone(&self.replicas).watch_remains(Arc::clone(&host));
        env.tasks.spawn_until_stop("merge remains", remains);
        let watching = Arc::clone(&self.replicas).watch_epoch(Arc::clone(&host));
        env.tasks.spawn("eras", OnEnd::StopNode, watching);
        env.tasks.spawn(
            "shard creator",
            OnEnd::StopNode,
            Arc::clone(&self.replicas).create_shards(),
        );
        let sweeping = sweep(env.clone(), Arc::clone(&self.store.shards), host);
        env.tasks.spawn("prefix sweeper", OnEnd::StopNode, sweeping);
        self.bootstrap.resume();
        self.adoption.resume();
        Ok(())
    }
}

/// Periodically deletes data left behind by replaced shard copies and interrupted snapshot installations (E3, E6).
async fn sweep(env: Env, shards: Arc<Shards>, host: Arc<Host>) {
    let mut ticker = env.clock.interval(SWEEP_INTERVAL);
    while !env.tasks.is_stopping() {
        ticker.tick().await;
        let (shards, host) = (Arc::clone(&shards), Arc::clone(&host));
        let sweep = move || shards.sweep_paced(&mut host.pacer().meter(None));
        match env.blocking.run(sweep).await {
            Ok(Ok(0)) => {}
            Ok(Ok(prefixes)) => tracing::info!(prefixes, "deleted unreferenced data"),
            Ok(Err(error)) => tracing::warn!(%error, "failed to delete unreferenced data"),
            Err(error) => {
                tracing::warn!(%error, "the deletion of unreferenced data was interrupted")
            }
        }
    }
}

/// Keeps a link to every node of the current routing table.
async fn link_all_nodes(host: Arc<Host>, view: Arc<ClusterView>) {
    let mut tables = view.tables.watch();
    loop {
        let table = tables.borrow_and_update().clone();
        host.set_nodes(table.iter().flat_map(|table| &table.nodes).map(|info| info.id).collect());
        if tables.changed().await.is_err() {
            return;
        }
    }
}
