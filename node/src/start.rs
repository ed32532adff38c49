//! Node startup and shutdown.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::AddressBook;
use annulus_runtime::{Env, OnEnd};
use annulus_server::{Shards, Tables};
use annulus_types::{NodeId, NodeInfo, RoutingTable};
use anyhow::Context as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::bootstrap::discovery::discover;
use crate::control::fences::Fences;
use crate::control::policy;
use crate::data_dir::crashes::{self, Crashes};
use crate::data_dir::identity::IdentityError;
use crate::data_dir::stores;
use crate::local::Local;
use crate::node::Node;
use crate::report::scrub;
use crate::store::Store;
use crate::wiring::{Components, Opened, wire};
use crate::{DataDir, Options};

/// The time that a stopping node allows for transferring its leaderships.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_millis(800);
/// The least time that a stopping node serves after it has reported itself as not ready. A proxy may have just sent it a
/// write, and cannot repeat that if the connection closes.
const NOT_READY_NOTICE: Duration = Duration::from_millis(250);
const MAX_LOCK_RETRIES: u32 = 25;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The time that a stopping node waits for its tasks, which include connections that clients keep open.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces `SHUTDOWN_TIMEOUT` after a component has failed, when nothing can be served any more.
const SHUTDOWN_TIMEOUT_AFTER_FAILURE: Duration = Duration::from_millis(200);
/// The time that a failed node waits for its replicas. A replica that is syncing a vote to a hung disk never stops.
const REPLICA_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The same in a graceful shutdown, where the disk may be only slow.
const GRACEFUL_REPLICA_STOP_TIMEOUT: Duration = Duration::from_secs(30);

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
        let crashes = Crashes::open(&*env.disk, &dir, identity.boot_counter, env.clock.wall_ms());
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
        let engine = stores::open_engine(&env, &options, &log.0, is_only_copy)?;
        stores::contain_damage(&env, &dir, &*engine, &log.0)?;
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
        let registry = prometheus::Registry::new();
        let data_dir = Mutex::new(data_dir);
        let space = Mutex::new(crate::space::measure(&env, &options));
        let local =
            Arc::new(Local { env, options, info, data_dir, commit, started_us, crashes, space });
        let opened =
            Opened { store: Store { engine, shards }, log, tables, book, fences, authority };
        let Components { node, servers, monitor, heartbeat, recorder, forecaster, containment } =
            wire(&local, opened, health, &registry)?;
        let tasks = &local.env.tasks;
        node.readiness.publish().await;
        servers.serve(client, peer, http, health_service, registry)?;
        tasks.spawn_until_stop("health monitor", monitor.run());
        if !identity.cluster.is_unset() {
            node.starter.rejoin(identity.cluster).await?;
        }
        tracing::info!(
            folder_ms = data_dir_ms,
            log_ms,
            engine_ms,
            shards_ms,
            replicas_ms = lap_ms(),
            "opened"
        );
        let discovery = discover(Arc::clone(&local), Arc::clone(&node.view));
        tasks.spawn("discovery", OnEnd::StopNode, discovery);
        tasks.spawn("heartbeat", OnEnd::StopNode, heartbeat.run());
        tasks.spawn_until_stop("history", recorder.run());
        tasks.spawn_until_stop("disk forecast", forecaster.run());
        tasks.spawn_until_stop("containment", Box::pin(containment.run()));
        if let Some(interval) = local.options.verify_interval {
            let scrubber = scrub::run(local.env.clone(), Arc::clone(&node.view), interval);
            tasks.spawn_until_stop("scrubber", scrubber);
        }
        // This comes last, because a start that fails or is interrupted never reaches `stop`.
        crashes::mark_running(&*local.env.disk, &dir, identity.boot_counter);
        Ok(Arc::new(node))
    }

    /// Shuts down gracefully: reports the node as not ready, transfers leaderships, rejects new requests, revokes
    /// leader leases, stops the groups and flushes the log.
    pub async fn stop(&self, reason: &str) {
        let has_failed = self.local.env.tasks.is_stopping();
        self.readiness.leave().await;
        let notice = tokio::time::sleep(NOT_READY_NOTICE);
        if let Some(host) = self.view.opening_host().filter(|_| !has_failed) {
            host.transfer_leaderships(self.view.with_latency(LEADER_TRANSFER_TIMEOUT)).await;
        }
        if !has_failed {
            notice.await;
        }
        self.local.env.tasks.request_stop(reason);
        let patience =
            if has_failed { REPLICA_STOP_TIMEOUT } else { GRACEFUL_REPLICA_STOP_TIMEOUT };
        if let Some(host) = self.view.opening_host()
            && tokio::time::timeout(patience, host.shut_down()).await.is_err()
        {
            tracing::warn!("exiting although some replicas did not stop in time");
        }
        if !has_failed {
            let local = Arc::clone(&self.local);
            let mark = move || crashes::mark_stopped(&*local.env.disk, &local.options.data_dir);
            // A hung disk must not prevent the exit.
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.local.env.blocking.run(mark)).await;
        }
        let limit = if has_failed { SHUTDOWN_TIMEOUT_AFTER_FAILURE } else { SHUTDOWN_TIMEOUT };
        self.local.env.tasks.wind_down(limit).await;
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
