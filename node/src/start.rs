//! How a node begins and ends.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_peers::{AddressBook, OnDead};
use annulus_raft::Host;
use annulus_runtime::{Env, OnEnd};
use annulus_server::kv::ServingCell;
use annulus_server::{Shards, Tables};
use annulus_types::{ClusterId, NodeId, NodeInfo, RoutingTable};
use anyhow::Context as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::birth::{self, adoption};
use crate::folder::identity::IdentityError;
use crate::folder::stores;
use crate::forward::Forwarder;
use crate::machines::Machines;
use crate::node::Node;
use crate::obey::eras;
use crate::obey::fences::Fences;
use crate::obey::replicas::create_shards;
use crate::report::{health, heartbeat, scrub};
use crate::sizes::Sizes;
use crate::{Folder, Options, space};

/// How long a stopping node tries to hand a leadership over.
const HAND_OVER: Duration = Duration::from_millis(800);
/// For a data folder that is in use.
const LOCK_TRIES: u32 = 25;
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// How long a stopping node waits for its tasks: connections that nobody closes are among them.
const WIND_DOWN: Duration = Duration::from_secs(2);
/// The same, when a part of it has failed and nothing can be served any more.
const WIND_DOWN_FAILED: Duration = Duration::from_millis(200);
/// Between two looks for data that nothing names any more.
const SWEEP: Duration = Duration::from_millis(500);

impl Node {
    /// Opens the folder, listens, and serves until [`Node::stop`] or the end of a vital part.
    ///
    /// # Errors
    /// When the folder, an address, the log or the engine cannot be used.
    pub fn start(env: Env, options: Options) -> BoxFuture<'static, anyhow::Result<Arc<Self>>> {
        // An `async fn` is compiled again in each package that awaits it, here with the whole node.
        Box::pin(Self::open(env, options))
    }

    async fn open(env: Env, options: Options) -> anyhow::Result<Arc<Self>> {
        let mut since_us = env.clock.monotonic_us();
        let clock = env.clock.clone();
        let mut lap_ms = move || {
            let began_us = std::mem::replace(&mut since_us, clock.monotonic_us());
            (since_us - began_us) / 1_000
        };
        let dir = options.data_dir.clone();
        let id = options.node_id;
        let folder = open_folder(&env, &dir, id).await?;
        let identity = folder.identity();
        let listen = |addr: SocketAddr| {
            let network = Arc::clone(&env.network);
            async move { network.listen(addr).await.with_context(|| format!("cannot listen on {addr}")) }
        };
        let client = listen(options.listen).await?;
        let peer = listen(options.peer_listen).await?;
        let http = listen(options.http_listen).await?;
        let addr = told(&options.advertise, client.local_addr());
        let info = NodeInfo {
            id,
            http_addr: beside(&addr, http.local_addr()),
            addr,
            peer_addr: told(&options.peer_advertise, peer.local_addr()),
            zone: options.zone.clone(),
            weight: options.weight,
            storage: options.is_storage,
            manager: options.is_manager,
        };
        let folder_ms = lap_ms();
        let log = stores::open_log(&env, &options)?;
        let log_ms = lap_ms();
        let tables = Arc::new(Tables::open(&env, &dir)?);
        let is_only = stores::is_only_copy(&tables, &log.0);
        let engine = stores::open_engine(&env, &options, is_only)?;
        let engine_ms = lap_ms();
        let shards = Shards::open(Arc::clone(&engine))?;
        let shards_ms = lap_ms();
        let fences = Arc::new(Fences::open(Arc::clone(&env.disk), &dir)?);
        let book = Arc::new(AddressBook::default());
        if let Some(table) = tables.current() {
            if is_copied(&table, &info, &options.join) {
                book.distrust(&table.nodes);
            }
            book.from_table(&table.nodes);
        }
        book.told(info.clone());
        let (health, health_service) = tonic_health::server::health_reporter();
        let node = Arc::new(Self {
            env,
            options,
            info,
            folder: Mutex::new(folder),
            tables,
            shards,
            engine,
            book,
            serving: Arc::new(ServingCell::default()),
            health,
            log: Mutex::new(Some(log)),
            changing: tokio::sync::Mutex::new(()),
            fences,
            running: Arc::default(),
            sizes: Sizes::default(),
            heard: Mutex::new(None),
            machines: Machines::default(),
            is_whole: AtomicBool::new(false),
            is_catching_up: AtomicBool::new(!identity.cluster.is_unborn()),
            is_leaving: AtomicBool::new(false),
        });
        health::tell(&node).await;
        node.serve(client, peer, http, health_service)?;
        if !identity.cluster.is_unborn() {
            let _changing = node.changing.lock().await;
            node.begin(identity.cluster).await?;
        }
        tracing::info!(folder_ms, log_ms, engine_ms, shards_ms, replicas_ms = lap_ms(), "opened");
        node.env.tasks.spawn("discovery", OnEnd::StopNode, birth::discover(Arc::clone(&node)));
        node.env.tasks.spawn("heartbeat", OnEnd::StopNode, heartbeat::run(Arc::clone(&node)));
        if let Some(every) = node.options.verify_every {
            node.env.tasks.spawn_until_stop("scrubber", scrub::run(Arc::clone(&node), every));
        }
        Ok(node)
    }

    /// Starts the host: the node belongs to `cluster` now. Called under `changing`; a second call
    /// changes nothing.
    pub(crate) async fn begin(self: &Arc<Self>, cluster: ClusterId) -> anyhow::Result<()> {
        let Some((wal, writer)) = self.log.lock().take() else { return Ok(()) };
        let identity = self.folder.lock().identity();
        let node = Arc::downgrade(self);
        let on_dead = OnDead::new(move |reason| {
            if let Some(node) = node.upgrade() {
                node.die(reason);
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
        .in_reign(self.fences.reign());
        let options = annulus_raft::Options {
            own,
            slow_apply: self.options.slow_apply,
            machine_goal: self.options.machine_goal,
            log_budget: self.options.log_budget,
            snapshot_rate: self.options.snapshot_rate,
            backlog_bytes: self.options.memory.backlog,
            queue_bytes: self.options.memory.queues,
        };
        self.options.log_driver.drive(&self.env, &wal, writer)?;
        let host =
            Host::start(&self.env, options, Arc::clone(&self.engine), wal, Arc::clone(&self.book))?;
        if let Err(error) = Box::pin(self.put_aside(&host)).await {
            tracing::error!(%error, "a replica of a former manager stays closed and is not ended yet");
        }
        // Before any replica is open: whoever may be elected answers for its group.
        self.serving.set(Arc::new(annulus_server::kv::Serving {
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
        }));
        self.env.tasks.spawn("health", OnEnd::StopNode, health::watch(Arc::clone(self)));
        let looking = space::watch(Arc::clone(self), Arc::clone(&host));
        self.env.tasks.spawn("disk room", OnEnd::StopNode, looking);
        self.open_held(&host).await?;
        self.is_whole.store(true, Ordering::Relaxed);
        let watching = eras::watch(Arc::clone(self), host);
        self.env.tasks.spawn("eras", OnEnd::StopNode, watching);
        self.env.tasks.spawn("shard keeper", OnEnd::StopNode, create_shards(Arc::clone(self)));
        let sweeping = sweep(self.env.clone(), Arc::clone(&self.shards));
        self.env.tasks.spawn("prefix sweeper", OnEnd::StopNode, sweeping);
        birth::resume(self).await?;
        adoption::resume(self);
        Ok(())
    }

    /// Stops: whoever asks is told so, leaderships handed over, no new requests, gates shut, groups ended, log flushed.
    pub async fn stop(&self, reason: &str) {
        let has_failed = self.env.tasks.is_stopping();
        self.is_leaving.store(true, Ordering::Relaxed);
        health::tell(self).await;
        if let Some(host) = self.opening_host().filter(|_| !has_failed) {
            host.hand_over(self.with_latency(HAND_OVER)).await;
        }
        self.env.tasks.request_stop(reason);
        if let Some(host) = self.opening_host() {
            host.shut_down().await;
        }
        let limit = if has_failed { WIND_DOWN_FAILED } else { WIND_DOWN };
        self.env.tasks.wind_down(limit).await;
    }
}

/// Whether the folder may be a copy of one whose node still runs, with all the others that the table names. Then they
/// must not be called: a node that is there twice is refused for good (N1). That is thought of a node that is elsewhere
/// than its table says, and is told to look for the others where none of them was.
fn is_copied(table: &RoutingTable, own: &NodeInfo, join: &[String]) -> bool {
    let has_moved = |known: &NodeInfo| known.id == own.id && known.peer_addr != own.peer_addr;
    let is_known = |addr: &String| table.nodes.iter().any(|known| known.peer_addr == *addr);
    table.nodes.iter().any(has_moved) && !join.is_empty() && !join.iter().any(is_known)
}

/// Opens the data folder. A process that was killed may hold it for a moment yet.
async fn open_folder(env: &Env, dir: &Path, id: NodeId) -> anyhow::Result<Folder> {
    let mut tries = 0;
    loop {
        match Folder::open(env, dir, id) {
            Err(IdentityError::InUse(_)) if tries < LOCK_TRIES => {
                tries += 1;
                tokio::time::sleep(LOCK_PAUSE).await;
            }
            Err(IdentityError::Io(error)) => {
                let what = format!("the data folder {} cannot be used", dir.display());
                return Err(anyhow::Error::new(error).context(what));
            }
            opened => return Ok(opened?),
        }
    }
}

/// The address that others are told: the one to advertise, if there is one, else that of the listener.
fn told(advertised: &str, listened: SocketAddr) -> String {
    if !advertised.is_empty() {
        return advertised.to_owned();
    }
    if listened.ip().is_unspecified() {
        tracing::warn!(
            addr = %listened,
            "others are told an address that they cannot connect to; set advertise and peer-advertise"
        );
    }
    listened.to_string()
}

/// The address of another port: where the node listens on all addresses, it has the host that others are told.
fn beside(told: &str, listened: SocketAddr) -> String {
    match told.rsplit_once(':') {
        Some((host, _)) if listened.ip().is_unspecified() => format!("{host}:{}", listened.port()),
        _ => listened.to_string(),
    }
}

/// Deletes, in the background, what switched shards and crashed installations have left (E3, E6).
async fn sweep(env: Env, shards: Arc<Shards>) {
    let mut ticker = tokio::time::interval(SWEEP);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !env.tasks.is_stopping() {
        ticker.tick().await;
        let shards = Arc::clone(&shards);
        match env.blocking.run(move || shards.sweep()).await {
            Ok(Ok(0)) => {}
            Ok(Ok(prefixes)) => tracing::info!(prefixes, "data that nothing names are deleted"),
            Ok(Err(error)) => tracing::warn!(%error, "data that nothing names are still there"),
            Err(error) => tracing::warn!(%error, "the deletion of data ended early"),
        }
    }
}
