//! A test cluster of real processes that can be killed, paused and restarted.
//!
//! Each node keeps its data directory for the lifetime of the [`Cluster`], unless the directory is swapped while the
//! node is down ([`Cluster::stash_data_dir`]). Between restarts, all ports can change together
//! ([`Cluster::reassign_ports`]) and a node can switch binaries ([`Cluster::set_program`]). Nodes can be added
//! ([`Cluster::add_node`]), and peer traffic can be routed through a proxy (`cluster/proxied.rs`).
//!
//! Dropping the cluster kills every process and removes the working directory. The directory is kept if the thread is
//! panicking or [`Cluster::keep`] was called.

mod clients;
mod gauges;
mod proxied;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use annulus_client::{Client, ClientTls};
use annulus_runtime::{Disk as _, RealDisk};
use anyhow::{Context as _, Result, ensure};

use crate::faults::status;
use crate::owners::Owners;
use crate::process::{PortBlock, Process, WorkDir, wait_until};
use crate::proxy::Proxy;

/// Time allowed for every group of a new or restarted cluster to start serving.
pub const READY: Duration = Duration::from_secs(60);
/// Time allowed for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub struct Layout {
    /// Initial number of nodes.
    pub nodes: u16,
    pub engine: String,
    /// The number of shards, or 0 for the default.
    pub shards: u32,
    /// A fixed number of Raft groups per initial node, or 0 for the default: one per node, split as the cluster grows.
    pub lanes: u32,
    /// The initial replication factor, or 0 for the default.
    pub replication: u32,
    pub flags: Vec<String>,
    pub variables: Vec<(String, String)>,
    /// The value of `annulus start --roles` for nodes 1, 2, ... Nodes beyond the list get the default roles.
    pub roles: Vec<String>,
    /// The zones of nodes 1, 2, ... Nodes beyond the list have none.
    pub zones: Vec<String>,
    /// Whether peer traffic goes through a proxy ([`Cluster::proxy`]).
    pub proxied: bool,
    /// Data directories of nodes that store their data outside the cluster's working directory.
    pub data_dirs: BTreeMap<u16, PathBuf>,
    /// The TLS settings of [`Cluster::client`].
    pub client_tls: Option<ClientTls>,
}

impl Default for Layout {
    fn default() -> Self {
        let engine = "fjall".to_owned();
        Self {
            nodes: 3,
            engine,
            shards: 0,
            lanes: 0,
            replication: 0,
            flags: Vec::new(),
            variables: Vec::new(),
            roles: Vec::new(),
            zones: Vec::new(),
            proxied: false,
            data_dirs: BTreeMap::new(),
            client_tls: None,
        }
    }
}

impl Layout {
    /// The default layout with a custom WAL segment size and WAL budget.
    #[must_use]
    pub fn with_log(segment_mib: u64, budget_mib: u64) -> Self {
        let setting = |name: &str, mib: u64| (format!("ANNULUS_WAL_{name}"), format!("{mib}MiB"));
        let variables = vec![setting("SEGMENT_BYTES", segment_mib), setting("BUDGET", budget_mib)];
        Self { variables, ..Self::default() }
    }
}

#[derive(Debug)]
pub struct Cluster {
    program: PathBuf,
    /// Per-node overrides of the binary, with extra flags.
    programs: BTreeMap<u16, (PathBuf, Vec<String>)>,
    nodes: u16,
    layout: Layout,
    /// Ports of the initial nodes.
    ports: PortBlock,
    /// Ports of nodes added later, one block per node.
    added: Vec<PortBlock>,
    running: Vec<Option<Process>>,
    owners: Owners,
    proxy: Option<Proxy>,
    // Declared last, so that the processes are killed before their directory is removed.
    dir: WorkDir,
}

impl Cluster {
    /// Starts `nodes` processes of `program`, initializes the cluster and waits until it is ready.
    pub async fn start(program: &Path, nodes: u16, name: &str) -> Result<Self> {
        Self::start_with_layout(program, name, &Layout { nodes, ..Layout::default() }).await
    }

    /// Like [`Cluster::start`], with `lanes` groups per node, which are never split.
    pub async fn start_with_lanes(
        program: &Path,
        nodes: u16,
        name: &str,
        lanes: u32,
    ) -> Result<Self> {
        Self::start_with_layout(program, name, &Layout { nodes, lanes, ..Layout::default() }).await
    }

    /// Like [`Cluster::start`], with a custom layout.
    pub async fn start_with_layout(program: &Path, name: &str, layout: &Layout) -> Result<Self> {
        let mut cluster = Self::prepare(program, name, layout)?;
        if layout.proxied {
            cluster.start_proxy().await?;
        }
        for node in cluster.nodes() {
            cluster.start_node(node)?;
        }
        let client = cluster.client().await?;
        let initialized = wait_until("the cluster is initialized", READY, || async {
            client.init(layout.shards, layout.lanes, layout.replication).await.is_ok()
        });
        cluster.keep_on_error(initialized.await)?;
        let ready = cluster.wait_ready().await;
        cluster.keep_on_error(ready)?;
        Ok(cluster)
    }

    /// Reserves the working directory and ports without starting any node, so that the caller can populate the data
    /// directories first ([`Cluster::data_dir`]).
    pub fn prepare(program: &Path, name: &str, layout: &Layout) -> Result<Self> {
        let nodes = layout.nodes;
        Ok(Self {
            program: program.to_owned(),
            programs: BTreeMap::new(),
            nodes,
            layout: layout.clone(),
            ports: PortBlock::reserve(nodes)?,
            added: Vec::new(),
            running: (0..nodes).map(|_| None).collect(),
            owners: Owners::default(),
            proxy: None,
            dir: WorkDir::new(name)?,
        })
    }

    /// Keeps the working directory if a startup step failed, so that the logs can be inspected.
    fn keep_on_error(&mut self, step: Result<()>) -> Result<()> {
        if step.is_err() {
            self.keep();
        }
        step
    }

    #[must_use]
    pub fn nodes(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.nodes
    }

    /// The binary of the nodes that have no other.
    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// Keeps the working directory, with its data and logs, after the cluster is dropped.
    pub fn keep(&mut self) {
        self.dir.keep();
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    #[must_use]
    pub fn data_dir(&self, node: u16) -> PathBuf {
        let elsewhere = self.layout.data_dirs.get(&node).cloned();
        elsewhere.unwrap_or_else(|| self.dir.path().join(format!("node-{node}")))
    }

    /// Returns a node's port block and its position in that block.
    fn block(&self, node: u16) -> (&PortBlock, u16) {
        let added = node.checked_sub(self.ports.nodes() + 1).map(usize::from);
        match added.and_then(|added| self.added.get(added)) {
            Some(block) => (block, 1),
            None => (&self.ports, node),
        }
    }

    #[must_use]
    pub fn endpoint(&self, node: u16) -> String {
        let (block, at) = self.block(node);
        format!("127.0.0.1:{}", block.client(at))
    }

    #[must_use]
    pub fn http(&self, node: u16) -> String {
        let (block, at) = self.block(node);
        format!("127.0.0.1:{}", block.http(at))
    }

    fn peer(&self, node: u16) -> String {
        let (block, at) = self.block(node);
        format!("127.0.0.1:{}", block.peer(at))
    }

    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes().map(|node| self.endpoint(node)).collect()
    }

    #[must_use]
    pub fn process_id(&self, node: u16) -> Option<u32> {
        self.running.get(usize::from(node) - 1)?.as_ref().map(Process::id)
    }

    /// The process ids of the running nodes.
    #[must_use]
    pub fn process_ids(&self) -> Vec<u32> {
        self.running.iter().flatten().map(Process::id).collect()
    }

    /// Makes further clients use TLS.
    pub fn set_client_tls(&mut self, tls: ClientTls) {
        self.layout.client_tls = Some(tls);
    }

    fn slot(&mut self, node: u16) -> Result<&mut Option<Process>> {
        self.running
            .get_mut(usize::from(node).wrapping_sub(1))
            .with_context(|| format!("there is no node {node}"))
    }

    /// Starts a node. Fails if it is already running.
    pub fn start_node(&mut self, node: u16) -> Result<()> {
        let join: Vec<String> = self.nodes().map(|node| self.advertised_peer(node)).collect();
        let mut args = vec![
            "start".to_owned(),
            "--node-id".to_owned(),
            node.to_string(),
            "--data-dir".to_owned(),
            self.data_dir(node).display().to_string(),
            "--listen".to_owned(),
            self.endpoint(node),
            "--peer-listen".to_owned(),
            self.peer(node),
            "--http-listen".to_owned(),
            self.http(node),
            "--join".to_owned(),
            join.join(","),
            "--engine".to_owned(),
            self.layout.engine.clone(),
        ];
        args.extend(self.layout.flags.iter().cloned());
        for (flag, values) in [("--roles", &self.layout.roles), ("--zone", &self.layout.zones)] {
            if let Some(value) = values.get(usize::from(node).wrapping_sub(1)) {
                args.extend([flag.to_owned(), value.clone()]);
            }
        }
        if self.proxy.is_some() {
            args.extend(["--peer-advertise".to_owned(), self.advertised_peer(node)]);
        }
        let program = match self.programs.get(&node) {
            Some((program, flags)) => {
                args.extend(flags.iter().cloned());
                program.clone()
            }
            None => self.program.clone(),
        };
        let (logs, variables) = (self.dir.path().to_owned(), self.layout.variables.clone());
        let slot = self.slot(node)?;
        ensure!(slot.is_none(), "node {node} is already running");
        let name = format!("node-{node}");
        let process = Process::spawn_with(&name, &program, args, variables, &logs)?;
        let id = process.id();
        *slot = Some(process);
        self.owners.set(node, id);
        Ok(())
    }

    /// Sets the binary and extra flags that a node uses from its next start.
    pub fn set_program(&mut self, node: u16, program: &Path, flags: &[&str]) {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        self.programs.insert(node, (program.to_owned(), flags));
    }

    /// Starts a new node with an empty data directory and returns its id. Does not wait until the cluster admits it.
    ///
    /// Fails if the cluster has a proxy; use [`Cluster::add_proxied_node`] in that case.
    pub fn add_node(&mut self) -> Result<u16> {
        ensure!(self.proxy.is_none(), "this cluster has a proxy; use `add_proxied_node`");
        let node = self.allocate_node()?;
        self.start_node(node)?;
        Ok(node)
    }

    /// Allocates an id and ports for one more node.
    fn allocate_node(&mut self) -> Result<u16> {
        self.added.push(PortBlock::reserve(1)?);
        self.running.push(None);
        self.nodes += 1;
        Ok(self.nodes)
    }

    /// Kills a running node with SIGKILL.
    pub fn kill(&mut self, node: u16) -> Result<()> {
        let mut process =
            self.slot(node)?.take().with_context(|| format!("node {node} is not running"))?;
        process.kill9()?;
        Ok(())
    }

    /// Kills all running nodes, sending every SIGKILL before waiting for any process.
    pub fn kill_all(&mut self) -> Result<()> {
        for process in self.running.iter_mut().flatten() {
            process.send_kill()?;
        }
        for slot in &mut self.running {
            if let Some(mut process) = slot.take() {
                process.kill9()?;
            }
        }
        Ok(())
    }

    /// Stops a running node with SIGTERM. Fails unless it exits in time with code 0.
    pub async fn stop(&mut self, node: u16) -> Result<()> {
        let mut process =
            self.slot(node)?.take().with_context(|| format!("node {node} is not running"))?;
        let status = process.stop(STOP_TIMEOUT).await?;
        ensure!(status.success(), "node {node} exited with {status}");
        Ok(())
    }

    /// Returns the exit status of a node that has exited on its own, or `None` if it is still running. An exited node
    /// can then be restarted. Fails if the node was not started.
    pub fn exit_status(&mut self, node: u16) -> Result<Option<ExitStatus>> {
        let slot = self.slot(node)?;
        let process = slot.as_mut().with_context(|| format!("node {node} is not running"))?;
        if process.is_running() {
            return Ok(None);
        }
        // The process has already exited, so this only collects its status.
        let status = process.kill9()?;
        *slot = None;
        Ok(Some(status))
    }

    fn stash_path(&self, node: u16, name: &str) -> PathBuf {
        self.dir.path().join(format!("node-{node}-{name}"))
    }

    /// Moves the data directory of a stopped node away and saves it as `name`. The node's next start finds no data.
    pub fn stash_data_dir(&mut self, node: u16, name: &str) -> Result<()> {
        ensure!(self.slot(node)?.is_none(), "node {node} is still running");
        let renamed = RealDisk.rename(&self.data_dir(node), &self.stash_path(node, name));
        renamed.with_context(|| format!("cannot stash the data directory of node {node}"))
    }

    /// Restores the data directory that was saved as `name`. The node must be stopped and have no data directory.
    pub fn restore_data_dir(&mut self, node: u16, name: &str) -> Result<()> {
        ensure!(self.slot(node)?.is_none(), "node {node} is still running");
        let renamed = RealDisk.rename(&self.stash_path(node, name), &self.data_dir(node));
        renamed.with_context(|| format!("cannot restore the data directory of node {node}"))
    }

    /// Pauses a running node with SIGSTOP.
    pub fn pause(&mut self, node: u16) -> Result<()> {
        let slot = self.slot(node)?;
        slot.as_mut().with_context(|| format!("node {node} is not running"))?.pause()
    }

    pub fn resume(&mut self, node: u16) -> Result<()> {
        let slot = self.slot(node)?;
        slot.as_mut().with_context(|| format!("node {node} is not running"))?.resume()
    }

    /// Assigns new ports to all nodes. Fails if a node is running or the cluster has a proxy.
    pub fn reassign_ports(&mut self) -> Result<()> {
        ensure!(self.proxy.is_none(), "cannot change the ports of a cluster with a proxy");
        ensure!(
            self.running.iter().all(Option::is_none),
            "cannot change ports while a node is running"
        );
        self.ports = PortBlock::reserve(self.nodes)?;
        self.added.clear();
        Ok(())
    }

    /// Waits up to [`READY`] until every shard has been created and its group has a leader with a valid lease.
    pub async fn wait_ready(&self) -> Result<()> {
        let client = self.client().await?;
        wait_until("every group has a leader and every shard exists", READY, || async {
            client.status(false).await.is_ok_and(|status| status::is_ready(&status))
        })
        .await
    }

    /// Waits up to [`READY`] until every group is led by its home (preferred leader).
    pub async fn wait_homes(&self, watcher: &Client) -> Result<()> {
        wait_until("every group is led by its home node", READY, || async {
            watcher.status(false).await.is_ok_and(|status| status::homes_lead(&status))
        })
        .await
    }

    /// Returns the current leader of the group that hosts `key`.
    pub async fn leader_of(&self, client: &Client, key: &str) -> Result<u16> {
        let found = client.get(key.to_owned()).deadline(READY).await?;
        Ok(u16::try_from(found.receipt.node.0)?)
    }
}
