//! The state that a dev cluster's processes share, in one small file in its directory.
//!
//! ```text
//! D/dev.json       the nodes and their processes (State)
//! D/LOCK           held by the supervising `annulus dev` while it runs
//! D/control/LOCK   held while dev.json is updated
//! D/lifeline       locked by the supervisor, so that the nodes notice its end
//! D/certs/         with TLS: the CA, and the certificates of the nodes and the admin
//! D/node-ID/       a node's data directory
//! D/redis.log      with --redis: the gateway's log
//! ```
//!
//! Invariants:
//! - dev.json is replaced atomically, so readers need no lock.
//! - Updates read, modify and write it under the control lock.
//! - A recorded pid may be stale, so it is verified before use ([`Process`]).

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_engine::EngineKind;
use annulus_runtime::disk::{read_file, replace_file};
use annulus_runtime::{DiskLock, Env};
use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};

use crate::cluster::{Hosts, Layout, Owner, Process, UsageError, Variables};

const FILE: &str = "dev.json";
const CONTROL: &str = "control";
const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// How long to wait for the lock on dev.json. An update holds it for milliseconds, unless it starts a process.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeRecord {
    pub(super) id: u32,
    /// The last known pid.
    pub(super) pid: Option<u32>,
    /// The command line, without the program name.
    pub(super) args: Vec<String>,
}

impl NodeRecord {
    /// The recorded process, if it is running.
    pub(super) fn running(&self) -> Option<Process> {
        let process = Process { pid: self.pid?, args: self.args.clone() };
        process.is_running().then_some(process)
    }
}

/// The content of dev.json.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    /// The pid of the supervisor. `None` if there is none, or it is shutting down.
    pub(super) pid: Option<u32>,
    #[serde(default)]
    has_lifeline: bool,
    pub(super) port_base: u16,
    #[serde(default)]
    pub(super) hosts: Hosts,
    pub(super) engine: String,
    pub(super) zones: Vec<String>,
    #[serde(default)]
    pub(super) tls: bool,
    #[serde(default)]
    pub(super) variables: Variables,
    /// Whether the cluster is still starting, which needs every node.
    #[serde(default)]
    pub(super) starting: bool,
    /// Sorted by node id.
    pub(super) nodes: Vec<NodeRecord>,
    /// The nodes that `scale` has stopped. They are down when they are removed, so they never learn of it.
    #[serde(default)]
    pub(super) retired: BTreeSet<u32>,
    /// The last known pid and command line of the Redis gateway.
    #[serde(default)]
    pub(super) gateway: Option<(u32, Vec<String>)>,
}

impl State {
    /// The state of a cluster before any node has started.
    pub(super) fn new(layout: &Layout) -> Self {
        let record = |id| NodeRecord { id, pid: None, args: layout.args(id) };
        Self {
            pid: Some(std::process::id()),
            has_lifeline: true,
            port_base: layout.port_base,
            hosts: layout.hosts.clone(),
            engine: layout.engine.to_string(),
            zones: layout.zones.clone(),
            tls: layout.tls,
            variables: layout.variables.clone(),
            starting: true,
            nodes: layout.ids().map(record).collect(),
            retired: BTreeSet::new(),
            gateway: None,
        }
    }

    /// The owner of a node that another command starts.
    pub(super) fn owner(&self) -> Owner {
        if self.has_lifeline { Owner::Supervisor } else { Owner::OldSupervisor }
    }

    /// Clears all pids if the directory is a copy, because they belong to the original cluster.
    fn clear_pids_if_copied(&mut self, layout: &Layout) {
        let place = |path: &Path| path.metadata().ok().map(|at| (at.dev(), at.ino()));
        let is_own = |node: &NodeRecord| {
            let data_dir = layout.data_dir(node.id);
            // Different paths may refer to the same directory.
            let is_same = |other: &Path| {
                other == data_dir || place(other).is_some_and(|at| place(&data_dir) == Some(at))
            };
            node.args.iter().any(|arg| is_same(Path::new(arg)))
        };
        if !self.nodes.iter().all(is_own) {
            (self.pid, self.starting, self.gateway) = (None, false, None);
            self.nodes.iter_mut().for_each(|node| node.pid = None);
        }
    }

    /// Rebuilds the cluster's layout (paths, ports and options) from this state.
    pub(super) fn layout(&self, dir: &Path) -> anyhow::Result<Layout> {
        let engine: EngineKind = self.engine.parse()?;
        Ok(Layout {
            program: std::env::current_exe().context("cannot locate the current executable")?,
            dir: dir.to_owned(),
            port_base: self.port_base,
            hosts: self.hosts.clone(),
            nodes: u32::try_from(self.nodes.len())?,
            engine,
            zones: self.zones.clone(),
            tls: self.tls,
            variables: self.variables.clone(),
        })
    }

    pub(super) fn node(&self, id: u32) -> Result<&NodeRecord, UsageError> {
        let found = self.nodes.iter().find(|node| node.id == id);
        found.ok_or_else(|| {
            let ids: Vec<String> = self.nodes.iter().map(|node| node.id.to_string()).collect();
            UsageError(format!("unknown node {id}; the nodes are {}", ids.join(", ")))
        })
    }

    /// Returns an unused node id. Ids are never reused, because nodes are never removed from dev.json.
    pub(super) fn next_id(&self) -> u32 {
        self.nodes.iter().map(|node| node.id).max().unwrap_or(0) + 1
    }

    pub(super) fn set_pid(&mut self, id: u32, pid: Option<u32>) {
        if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
            node.pid = pid;
        }
    }

    /// The nodes' last known processes, which may have ended.
    pub(super) fn recorded(&self) -> impl Iterator<Item = Process> {
        self.nodes
            .iter()
            .filter_map(|node| Some(Process { pid: node.pid?, args: node.args.clone() }))
    }

    /// All recorded processes that are running.
    pub(super) fn running(&self) -> Vec<(u32, Process)> {
        self.nodes.iter().filter_map(|node| Some((node.id, node.running()?))).collect()
    }
}

/// The directory of a dev cluster.
#[derive(Debug)]
pub(super) struct DevDir {
    env: Env,
    dir: PathBuf,
}

impl DevDir {
    /// Makes `dir` absolute, without creating or reading the directory.
    pub(super) fn new(env: &Env, dir: &Path) -> anyhow::Result<Self> {
        let dir = std::path::absolute(dir)
            .with_context(|| format!("cannot resolve {}", dir.display()))?;
        Ok(Self { env: env.clone(), dir })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Creates any missing directories.
    pub(super) fn create(&self) -> anyhow::Result<()> {
        let control = self.dir.join(CONTROL);
        let disk = &self.env.disk;
        let made = disk.create_private_dir(&self.dir).and_then(|()| disk.create_dir_all(&control));
        made.with_context(|| format!("cannot create {}", control.display()))
    }

    /// Tries to take the supervisor lock. Returns `None` if another process holds it.
    pub(super) fn claim(&self) -> anyhow::Result<Option<Box<dyn DiskLock>>> {
        match self.env.disk.lock_dir(&self.dir) {
            Ok(lock) => Ok(Some(lock)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot lock {}", self.dir.display())),
        }
    }

    /// Reads dev.json. Returns `None` if it does not exist.
    pub(super) fn load(&self) -> anyhow::Result<Option<State>> {
        let path = self.dir.join(FILE);
        let place = || format!("cannot read {}", path.display());
        if !self.env.disk.exists(&path).with_context(place)? {
            return Ok(None);
        }
        let bytes = read_file(self.env.disk.as_ref(), &path, MAX_FILE_BYTES).with_context(place)?;
        let mut state: State = serde_json::from_slice(&bytes).with_context(place)?;
        let layout = state.layout(&self.dir)?;
        state.clear_pids_if_copied(&layout);
        Ok(Some(state))
    }

    /// Takes the control lock, which is required to change dev.json.
    pub(super) async fn exclusive(&self) -> anyhow::Result<Control<'_>> {
        let control = self.dir.join(CONTROL);
        let locked = async {
            loop {
                match self.env.disk.lock_dir(&control) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
                    }
                    other => return other,
                }
            }
        };
        let place = || format!("cannot lock {}", control.display());
        match tokio::time::timeout(LOCK_TIMEOUT, locked).await {
            Ok(lock) => Ok(Control { dev_dir: self, _lock: lock.with_context(place)? }),
            Err(_) => {
                bail!("timed out waiting for another command to unlock {}", control.display())
            }
        }
    }

    /// Updates dev.json and returns the new state, or `None` if the file does not exist.
    pub(super) async fn update(
        &self,
        change: impl FnOnce(&mut State),
    ) -> anyhow::Result<Option<State>> {
        let control = self.exclusive().await?;
        let Some(mut state) = self.load()? else { return Ok(None) };
        change(&mut state);
        control.store(&state)?;
        Ok(Some(state))
    }
}

/// Holds the control lock until it is dropped.
#[derive(Debug)]
pub(super) struct Control<'a> {
    dev_dir: &'a DevDir,
    _lock: Box<dyn DiskLock>,
}

impl Control<'_> {
    /// Replaces dev.json.
    pub(super) fn store(&self, state: &State) -> anyhow::Result<()> {
        let DevDir { env, dir } = self.dev_dir;
        let text = serde_json::to_vec_pretty(state)?;
        let stored = replace_file(env.disk.as_ref(), dir, FILE, &text);
        stored.with_context(|| format!("cannot write {}", dir.join(FILE).display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(dir: &Path) -> Layout {
        Layout {
            program: PathBuf::from("annulus"),
            dir: dir.to_owned(),
            port_base: 7400,
            hosts: Hosts { listen: None, advertise: Some("localhost".to_owned()) },
            nodes: 2,
            engine: EngineKind::Sled,
            zones: vec!["a".to_owned()],
            tls: true,
            variables: [("ANNULUS_MEMORY".to_owned(), "64MiB".to_owned())].into(),
        }
    }

    #[tokio::test]
    async fn updates_apply_to_the_current_file_contents() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let dev_dir = DevDir::new(&env, dir.path()).unwrap();
        dev_dir.create().unwrap();
        assert_eq!(dev_dir.load().unwrap(), None);
        assert_eq!(dev_dir.update(|_| ()).await.unwrap(), None);
        let first = State::new(&layout(dir.path()));
        dev_dir.exclusive().await.unwrap().store(&first).unwrap();
        let second = DevDir::new(&env, dir.path()).unwrap();
        second.update(|state| state.set_pid(2, Some(7))).await.unwrap();
        let merged = dev_dir.update(|state| state.set_pid(1, Some(8))).await.unwrap().unwrap();
        let pids: Vec<_> = merged.nodes.iter().map(|node| node.pid).collect();
        assert_eq!(pids, [Some(8), Some(7)]);
        assert_eq!(second.load().unwrap(), Some(merged.clone()));
        let again =
            Layout { program: PathBuf::from("annulus"), ..merged.layout(dir.path()).unwrap() };
        assert_eq!(again, layout(dir.path()));
        assert!(merged.node(3).unwrap_err().to_string().contains("the nodes are 1, 2"));
        assert_eq!(merged.next_id(), 3);
        let mut old = serde_json::to_value(&merged).unwrap();
        old.as_object_mut().unwrap().remove("has_lifeline");
        let old: State = serde_json::from_value(old).unwrap();
        assert_eq!((merged.owner(), old.owner()), (Owner::Supervisor, Owner::OldSupervisor));
        // A copied directory does not inherit the pids of the original cluster.
        let copy = tempfile::tempdir().unwrap();
        std::fs::copy(dir.path().join(FILE), copy.path().join(FILE)).unwrap();
        let copied = DevDir::new(&env, copy.path()).unwrap().load().unwrap().unwrap();
        assert!(copied.pid.is_none() && copied.nodes.iter().all(|node| node.pid.is_none()));
        // Any process that has one of these pids has a different command line, so it is not a node.
        assert_eq!(merged.running(), Vec::new());
    }

    #[tokio::test]
    async fn supervisor_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let dev_dir = DevDir::new(&env, dir.path()).unwrap();
        let claim = dev_dir.claim().unwrap();
        assert!(claim.is_some());
        assert!(dev_dir.claim().unwrap().is_none());
        drop(claim);
        assert!(dev_dir.claim().unwrap().is_some());
    }
}
