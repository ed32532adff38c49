//! Node startup and shutdown.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_peers::{AddressBook, OnDead};
use annulus_raft::Host;
use annulus_runtime::{Env, OnEnd};
use annulus_server::kv::{Observer, Serving, ServingCell};
use annulus_server::leases::{self, Leases};
use annulus_server::{Shards, Tables};
use annulus_types::{ClusterId, NodeId, NodeInfo, RoutingTable};
use anyhow::Context as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::bootstrap::{self, adoption};
use crate::connections::Connections;
use crate::control::fences::Fences;
use crate::control::replicas::{create_shards, watch_children};
use crate::control::{manager_epoch, policy};
use crate::data_dir::identity::IdentityError;
use crate::data_dir::last_backup::LastBackup;
use crate::data_dir::stores;
use crate::forward::Forwarder;
use crate::machines::Machines;
use crate::node::Node;
use crate::report::{health, heartbeat, history, scrub};
use crate::sizes::Sizes;
use crate::state::setup::Setup;
use crate::state::startup::Startup;
use crate::{DataDir, Options, space};

/// The time that a stopping node allows for transferring its leaderships.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_millis(800);
const MAX_LOCK_RETRIES: u32 = 25;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The time that a stopping node waits for its tasks, which include connections that clients keep open.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces `SHUTDOWN_TIMEOUT` after a component has failed, when nothing can be served any more.
const SHUTDOWN_TIMEOUT_AFTER_FAILURE: Duration = Duration::from_millis(200);
/// The interval between sweeps for unreferenced data.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

impl Node {
    /// Opens the data directory and starts serving, until [`Node::stop`] is called or a critical task exits.
    ///
    /// # Errors
    /// Fails if the directory, a listen address, the log or the engine is unusable.
    pub fn start(env: Env, options: Options) -> BoxFuture<'static, anyhow::Result<Arc<Self>>> {
        Self::start_with_commit(env, options, "unknown")
    }

    /// Like [`Node::start`], for a binary that knows the commit from which it was built.
    ///
    /// # Errors
    /// The same as for [`Node::start`].
    pub fn start_with_commit(
        env: Env,
        options: Options,
        commit: &'static str,
    ) -> BoxFuture<'static, anyhow::Result<Arc<Self>>> {
        // Boxed because an `async fn` would compile the whole node again in every crate that awaits it.
        Box::pin(Self::open(env, options, commit))
    }

    async fn open(env: Env, options: Options, commit: &'static str) -> anyhow::Result<Arc<Self>> {
        let env = with_tls(env, &options);
        let started_us = env.clock.monotonic_us();
        let mut since_us = started_us;
        let clock = env.clock.clone();
        let mut lap_ms = move || {
            let before_us = std::mem::replace(&mut since_us, clock.monotonic_us());
            (since_us - before_us) / 1_000
        };
        let dir = options.data_dir.clone();
        let id = options.node_id;
        let data_dir = open_data_dir(&env, &dir, id).await?;
        warn_if_public(&env, &dir);
        let identity = data_dir.identity();
        let listen = |addr: SocketAddr| {
            let network = Arc::clone(&env.network);
            async move { network.listen(addr).await.with_context(|| format!("cannot listen on {addr}")) }
        };
        let client = listen(options.listen).await?;
        let peer = listen(options.peer_listen).await?;
        let http = listen(options.http_listen).await?;
        let info = node_info(&options, [&client, &peer, &http].map(|it| it.local_addr()));
        let authority = policy::open(&env, &options)?;
        let data_dir_ms = lap_ms();
        let log = stores::open_log(&env, &options)?;
        let log_ms = lap_ms();
        let tables = Arc::new(Tables::open(&env, &dir)?);
        let is_only_copy = stores::is_only_copy(&tables, &log.0);
        let engine = stores::open_engine(&env, &options, is_only_copy)?;
        let engine_ms = lap_ms();
        let shards = Shards::open(Arc::clone(&engine), options.memory.key_cache)?;
        let shards_ms = lap_ms();
        let fences = Arc::new(Fences::open(Arc::clone(&env.disk), &dir)?);
        let book = Arc::new(AddressBook::default());
        if let Some(table) = tables.current() {
            if may_be_clone(&table, &info, &options.join) {
                book.distrust(&table.nodes);
            }
            book.record_from_table(&table.nodes);
        }
        book.record_self_reported(info.clone());
        let (health, health_service) = tonic_health::server::health_reporter();
        let (serving, registry) = (Arc::<ServingCell>::default(), prometheus::Registry::new());
        let observer = Observer::register(Arc::clone(&serving), options.observer, &registry)?;
        let node = Arc::new(Self {
            last_backup: LastBackup::open(&env, &dir),
            startup: Startup::open(&*env.disk, &dir),
            setup: Setup::new(env.clock.clone()),
            env,
            options,
            commit,
            info,
            data_dir: Mutex::new(data_dir),
            tables,
            shards,
            engine,
            book,
            serving,
            backups: Arc::default(),
            history: Mutex::default(),
            authority,
            health,
            log: Mutex::new(Some(log)),
            change_lock: tokio::sync::Mutex::new(()),
            fences,
            running: Arc::default(),
            sizes: Sizes::default(),
            observer: Arc::new(observer),
            client_connections: Connections::default(),
            peer_connections: Connections::default(),
            started_us,
            last_manager_leader: Mutex::new(None),
            machines: Machines::default(),
            monitor: crate::state::monitor::Monitor::default(),
            has_opened_replicas: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            has_slow_disk: AtomicBool::new(false),
        });
        health::publish(&node).await;
        node.serve(client, peer, http, health_service, registry)?;
        if !identity.cluster.is_unset() {
            let _change_guard = node.change_lock.lock().await;
            node.start_host(identity.cluster).await?;
        }
        tracing::info!(
            folder_ms = data_dir_ms,
            log_ms,
            engine_ms,
            shards_ms,
            replicas_ms = lap_ms(),
            "opened"
        );
        node.env.tasks.spawn("discovery", OnEnd::StopNode, bootstrap::discover(Arc::clone(&node)));
        node.env.tasks.spawn("heartbeat", OnEnd::StopNode, heartbeat::run(Arc::clone(&node)));
        node.env.tasks.spawn_until_stop("history", history::run(Arc::clone(&node)));
        if let Some(interval) = node.options.verify_interval {
            node.env.tasks.spawn_until_stop("scrubber", scrub::run(Arc::clone(&node), interval));
        }
        Ok(node)
    }

    /// Starts the Raft host as a member of `cluster`. The caller must hold `change_lock`. Idempotent.
    pub(crate) async fn start_host(self: &Arc<Self>, cluster: ClusterId) -> anyhow::Result<()> {
        let Some((wal, writer)) = self.log.lock().take() else { return Ok(()) };
        let identity = self.data_dir.lock().identity();
        let node = Arc::downgrade(self);
        let on_dead = OnDead::new(move |reason| {
            if let Some(node) = node.upgrade() {
                node.mark_dead_and_stop(reason);
            }
        });
        let own = annulus_peers::Options::new(
            cluster,
            self.info.clone(),
            identity.incarnation,
            (identity.boot_counter, identity.boot_id),
            self.options.timing,
            self.options.data_dir.clone(),
            on_dead,
        )
        .with_manager_epoch(self.fences.epoch());
        let options = annulus_raft::Options {
            own,
            slow_apply: self.options.slow_apply,
            machine_goal: self.options.target_machine_version,
            log_budget: self.options.log_budget,
            snapshot_rate: self.options.snapshot_rate,
            backlog_bytes: self.options.memory.backlog,
            queue_bytes: self.options.memory.queues,
        };
        self.options.log_driver.drive(&self.env, &wal, writer)?;
        let host =
            Host::start(&self.env, options, Arc::clone(&self.engine), wal, Arc::clone(&self.book))?;
        // The host has deleted the shard records of any replica whose destruction a crash interrupted.
        self.shards.find_orphans()?;
        if let Err(error) = Box::pin(self.remove_previous_managers(&host)).await {
            tracing::error!(%error, "failed to remove a replica of a previous manager; it stays closed");
        }
        self.backups.inherit(&self.env.tasks, &host).await;
        // Start serving before any replica opens, so that an elected leader can always serve its group.
        let serving = Arc::new(Serving {
            env: self.env.clone(),
            host: Arc::clone(&host),
            shards: Arc::clone(&self.shards),
            tables: Arc::clone(&self.tables),
            node: self.info.id,
            forward: Arc::new(Forwarder::new(
                &self.env,
                &host,
                &self.tables,
                self.options.memory.queues,
            )),
            authority: Arc::clone(&self.authority),
            leases: Leases::default(),
        });
        self.serving.set(Arc::clone(&serving));
        self.env.tasks.spawn_until_stop("leases", leases::run(serving));
        self.env.tasks.spawn("health", OnEnd::StopNode, health::watch(Arc::clone(self)));
        let monitor = space::watch(Arc::clone(self), Arc::clone(&host));
        self.env.tasks.spawn("disk space monitor", OnEnd::StopNode, monitor);
        self.open_stored_replicas(&host).await?;
        self.open_children(&host).await;
        self.has_opened_replicas.store(true, Ordering::Relaxed);
        let children = watch_children(Arc::clone(self), Arc::clone(&host));
        self.env.tasks.spawn_until_stop("child opener", children);
        let watching = manager_epoch::watch(Arc::clone(self), host);
        self.env.tasks.spawn("eras", OnEnd::StopNode, watching);
        self.env.tasks.spawn("shard creator", OnEnd::StopNode, create_shards(Arc::clone(self)));
        let sweeping = sweep(self.env.clone(), Arc::clone(&self.shards));
        self.env.tasks.spawn("prefix sweeper", OnEnd::StopNode, sweeping);
        bootstrap::resume(self).await?;
        adoption::resume(self);
        Ok(())
    }

    /// Shuts down gracefully: reports the node as not ready, transfers leaderships, rejects new requests, revokes
    /// leader leases, stops the groups and flushes the log.
    pub async fn stop(&self, reason: &str) {
        let has_failed = self.env.tasks.is_stopping();
        self.is_leaving.store(true, Ordering::Relaxed);
        health::publish(self).await;
        if let Some(host) = self.opening_host().filter(|_| !has_failed) {
            host.transfer_leaderships(self.with_latency(LEADER_TRANSFER_TIMEOUT)).await;
        }
        self.env.tasks.request_stop(reason);
        if let Some(host) = self.opening_host() {
            host.shut_down().await;
        }
        let limit = if has_failed { SHUTDOWN_TIMEOUT_AFTER_FAILURE } else { SHUTDOWN_TIMEOUT };
        self.env.tasks.wind_down(limit).await;
    }
}

/// Makes every connection that the node opens use its certificates, and reloads them when their files change.
fn with_tls(mut env: Env, options: &Options) -> Env {
    if let Some(tls) = &options.tls {
        env.network = tls.wrap(Arc::clone(&env.network));
        env.tasks.spawn_until_stop("certificate reloader", tls.watch_files());
    }
    env
}

/// Describes this node to the cluster, given the addresses that its listeners are bound to.
fn node_info(options: &Options, [client, peer, http]: [SocketAddr; 3]) -> NodeInfo {
    let addr = advertised_addr(&options.advertise, client);
    NodeInfo {
        id: options.node_id,
        http_addr: sibling_addr(&addr, http),
        addr,
        peer_addr: advertised_addr(&options.peer_advertise, peer),
        zone: options.zone.clone(),
        weight: options.weight,
        storage: options.is_storage,
        manager: options.is_manager,
    }
}

/// Returns whether the data directory may be a clone from a cluster that is still running. That cluster must not be
/// contacted, because it permanently rejects a duplicated node (N1). A clone is assumed if this node's address differs
/// from the stored routing table, and the join list contains only addresses that are not in that table.
fn may_be_clone(table: &RoutingTable, own: &NodeInfo, join: &[String]) -> bool {
    let has_moved = |known: &NodeInfo| known.id == own.id && known.peer_addr != own.peer_addr;
    let is_known = |addr: &String| table.nodes.iter().any(|known| known.peer_addr == *addr);
    table.nodes.iter().any(has_moved) && !join.is_empty() && !join.iter().any(is_known)
}

/// Opens the data directory, retrying briefly because a killed process may still hold the lock.
async fn open_data_dir(env: &Env, dir: &Path, id: NodeId) -> anyhow::Result<DataDir> {
    let mut tries = 0;
    loop {
        match DataDir::open(env, dir, id) {
            Err(IdentityError::InUse(_)) if tries < MAX_LOCK_RETRIES => {
                tries += 1;
                tokio::time::sleep(LOCK_RETRY_DELAY).await;
            }
            Err(IdentityError::Io(error)) => {
                let what = format!("the data directory {} cannot be used", dir.display());
                return Err(anyhow::Error::new(error).context(what));
            }
            opened => return Ok(opened?),
        }
    }
}

/// Only warns, because the directory may belong to another user, or hold files that other programs need.
fn warn_if_public(env: &Env, dir: &Path) {
    if env.disk.is_public(dir) {
        tracing::warn!(
            dir = %dir.display(),
            "every user of this machine can enter the data directory and may read its data; run `chmod o-rwx` on it"
        );
    }
}

/// Returns the configured address to advertise, or the listen address if there is none.
fn advertised_addr(advertised: &str, bound: SocketAddr) -> String {
    if !advertised.is_empty() {
        return advertised.to_owned();
    }
    if bound.ip().is_unspecified() {
        tracing::warn!(
            addr = %bound,
            "advertising a wildcard address that others cannot connect to; set advertise and peer-advertise"
        );
    }
    bound.to_string()
}

/// Returns the address to advertise for `bound`, replacing a wildcard IP with the host of `advertised_addr`.
fn sibling_addr(advertised_addr: &str, bound: SocketAddr) -> String {
    match advertised_addr.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
        _ => bound.to_string(),
    }
}

/// Periodically deletes data left behind by replaced shard copies and interrupted snapshot installations (E3, E6).
async fn sweep(env: Env, shards: Arc<Shards>) {
    let mut ticker = env.clock.interval(SWEEP_INTERVAL);
    while !env.tasks.is_stopping() {
        ticker.tick().await;
        let shards = Arc::clone(&shards);
        match env.blocking.run(move || shards.sweep()).await {
            Ok(Ok(0)) => {}
            Ok(Ok(prefixes)) => tracing::info!(prefixes, "deleted unreferenced data"),
            Ok(Err(error)) => tracing::warn!(%error, "failed to delete unreferenced data"),
            Err(error) => {
                tracing::warn!(%error, "the deletion of unreferenced data was interrupted")
            }
        }
    }
}
