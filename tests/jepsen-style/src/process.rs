//! Guards for child processes, temporary directories and ports, and polling with a timeout.
//!
//! On drop, including during a panic, a [`Process`] is killed and reaped, a [`WorkDir`] is removed and a [`PortBlock`]
//! is released. Declare the directory before the processes that write to it, so that it outlives them.
//!
//! Invariants:
//! - A guard signals only its own child, and only before reaping it. The kernel does not reuse the process id until
//!   then, so no other process can be hit.
//! - Every wait has a timeout, except for the exit of a killed process.
//! - After [`Process::kill9`] or [`Process::stop`], the process has exited and its ports are free.
//!
//! If the harness itself gets SIGKILL, no guard runs. Nodes and gateways then end by their [`Lifeline`], unless they are
//! paused, or of release 0.1.6 or older.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use annulus_runtime::shutdown::Lifeline;
use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// How often [`wait_until`] checks its condition. Much shorter than a startup or an election.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    /// Set once the child has been reaped. Its process id is invalid from then on.
    status: Option<ExitStatus>,
    log: PathBuf,
    _lifeline: Lifeline,
}

impl Process {
    /// Starts `program` without stdin, and appends its output to `<name>.log` in the existing directory `log_dir`.
    pub fn spawn<I, A>(name: &str, program: &Path, args: I, log_dir: &Path) -> Result<Self>
    where
        I: IntoIterator<Item = A>,
        A: AsRef<OsStr>,
    {
        Self::spawn_with(name, program, args, Vec::new(), log_dir)
    }

    /// Like [`Process::spawn`], with extra environment variables.
    pub fn spawn_with<I, A>(
        name: &str,
        program: &Path,
        args: I,
        variables: Vec<(String, String)>,
        log_dir: &Path,
    ) -> Result<Self>
    where
        I: IntoIterator<Item = A>,
        A: AsRef<OsStr>,
    {
        let log = log_dir.join(format!("{name}.log"));
        let output = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| format!("cannot open {}", log.display()))?;
        let errors = output.try_clone().context("cannot duplicate the log file handle")?;
        let _lifeline = Lifeline::hold(&log).context("cannot lock the log file")?;
        let child = Command::new(program)
            .args(args)
            .env(Lifeline::VARIABLE, &log)
            .env_remove("ANNULUS_LOG_LEVEL")
            .envs(variables)
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .spawn()
            .with_context(|| format!("cannot start {name} from {}", program.display()))?;
        Ok(Self { name: name.to_owned(), child, status: None, log, _lifeline })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The process id. Use it only for display, and for reading `/proc` while the process is running.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    #[must_use]
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Returns `true` until the process exits, including while it is paused.
    pub fn is_running(&mut self) -> bool {
        matches!(self.reap(), Ok(None))
    }

    /// Kills the process with SIGKILL and briefly blocks the thread until it exits. If it has already exited, returns
    /// the existing status.
    pub fn kill9(&mut self) -> Result<ExitStatus> {
        if let Some(status) = self.reap()? {
            return Ok(status);
        }
        self.send(Signal::KILL)?;
        let status = self.child.wait().with_context(|| format!("cannot reap {}", self.name))?;
        self.status = Some(status);
        Ok(status)
    }

    /// Sends SIGKILL without waiting, so that several processes can be killed at once. Call [`Process::kill9`]
    /// afterwards to reap it. Fails if the process has exited.
    pub fn send_kill(&mut self) -> Result<()> {
        self.ensure_running()?;
        self.send(Signal::KILL)
    }

    /// Sends SIGTERM, waits up to `limit`, then falls back to SIGKILL, which shows as signal 9 in the status.
    ///
    /// A paused process is resumed so that it can handle the signal. If the future is dropped, SIGTERM has been sent
    /// and the guard still owns the process.
    pub async fn stop(&mut self, limit: Duration) -> Result<ExitStatus> {
        if let Some(status) = self.reap()? {
            return Ok(status);
        }
        self.send(Signal::TERM)?;
        self.send(Signal::CONT)?;
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.reap()? {
                return Ok(status);
            }
            let now = Instant::now();
            if now >= deadline {
                return self.kill9();
            }
            tokio::time::sleep_until(deadline.min(now + POLL_INTERVAL)).await;
        }
    }

    /// Pauses the process with SIGSTOP, which may take a moment. Its ports and connections stay open. Fails if the
    /// process has exited.
    pub fn pause(&mut self) -> Result<()> {
        self.ensure_running()?;
        self.send(Signal::STOP)
    }

    /// Resumes the process after [`Process::pause`]. Fails if it has exited.
    pub fn resume(&mut self) -> Result<()> {
        self.ensure_running()?;
        self.send(Signal::CONT)
    }

    fn ensure_running(&mut self) -> Result<()> {
        match self.reap()? {
            None => Ok(()),
            Some(status) => bail!("{} (process {}) has exited: {status}", self.name, self.id()),
        }
    }

    /// Signals the child, if it is still alive. Call it only right after [`Self::reap`] returned `None`.
    fn send(&self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.child), signal)
            .with_context(|| format!("cannot signal {} (process {})", self.name, self.id()))
    }

    fn reap(&mut self) -> Result<Option<ExitStatus>> {
        if self.status.is_none() {
            self.status = self
                .child
                .try_wait()
                .with_context(|| format!("cannot check the status of {}", self.name))?;
        }
        Ok(self.status)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill9() {
            eprintln!("{error:#}");
        }
    }
}

/// A temporary directory that is removed on drop. If the thread is panicking or [`WorkDir::keep`] was called, the
/// directory is kept and its path is printed.
#[derive(Debug)]
pub struct WorkDir {
    dir: TempDir,
    is_kept: bool,
}

impl WorkDir {
    /// Creates a directory in the system's temporary directory, with `name` as part of its name.
    pub fn new(name: &str) -> Result<Self> {
        Self::new_in(&std::env::temp_dir(), name)
    }

    /// Like [`WorkDir::new`], but inside `parent`.
    pub fn new_in(parent: &Path, name: &str) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix(&format!("annulus-{name}-"))
            .tempdir_in(parent)
            .with_context(|| format!("cannot create a directory in {}", parent.display()))?;
        Ok(Self { dir, is_kept: false })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Keeps the directory after drop. Use it for failures that are not panics.
    pub fn keep(&mut self) {
        self.is_kept = true;
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if self.is_kept || std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("kept the working directory {}", self.path().display());
        }
    }
}

/// The pause before the next poll of a wait. It grows, because polls of a cluster take the CPU time that the cluster
/// needs to make progress. It makes a measured wait at most 10 ms or 5% longer.
fn poll_interval(started: Instant) -> Duration {
    (started.elapsed() / 20).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Polls `condition` until it holds. The future is dropped at the deadline, so it must be cancel-safe.
///
/// # Errors
/// Fails after `limit`, with `what` as the description of the condition.
pub async fn wait_until<F, L>(what: &str, limit: Duration, mut condition: F) -> Result<()>
where
    F: FnMut() -> L,
    L: Future<Output = bool>,
{
    let started = Instant::now();
    let deadline = started + limit;
    loop {
        if let Ok(true) = tokio::time::timeout_at(deadline, condition()).await {
            return Ok(());
        }
        let now = Instant::now();
        if now >= deadline {
            bail!("timed out after {limit:?} waiting until {what}");
        }
        tokio::time::sleep_until(deadline.min(now + poll_interval(started))).await;
    }
}

/// Like [`wait_until`], but repeats `attempt` until it succeeds. A timeout includes the last attempt's error.
pub(crate) async fn wait_for<T, L>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> L,
) -> Result<T>
where
    L: Future<Output = Result<T>>,
{
    let (started, mut reason) = (Instant::now(), anyhow!("no attempt completed"));
    let attempts = Box::pin(async {
        loop {
            match attempt().await {
                Ok(found) => return found,
                Err(error) => reason = error,
            }
            tokio::time::sleep(poll_interval(started)).await;
        }
    });
    let result = tokio::time::timeout(limit, attempts).await;
    result.map_err(|_| reason.context(format!("timed out after {limit:?} waiting until {what}")))
}

/// An interval that does not catch up on missed ticks.
pub(crate) fn ticker(period: Duration) -> Interval {
    let mut ticker = tokio::time::interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

/// Ports per node, as in a development cluster: client, peer, HTTP and proxy. The rest are unused.
const PORTS_PER_NODE: u16 = 10;
/// Stays below the ephemeral port range, because an outgoing connection could otherwise take a node's port while the
/// node is down.
const PORTS: std::ops::Range<u16> = 10_000..32_000;
/// Maximum number of nodes in a port block, which is more than one machine can run.
const MAX_NODES: u16 = 50;

/// A block of loopback ports for the nodes of one cluster, all free at the time of reservation. Node *k* (starting at
/// 1) has the client port `base + 10 (k - 1)`, followed by its peer and HTTP ports.
///
/// The guard keeps the last, unused port of every ten bound. Blocks start at multiples of ten, so live blocks never
/// overlap, even across harness processes.
#[derive(Debug)]
pub struct PortBlock {
    base: u16,
    /// Listeners that hold the reservation, one per node.
    claims: Vec<TcpListener>,
}

impl PortBlock {
    /// Reserves a free block for 1 to 50 nodes, starting the search at a random port.
    pub fn reserve(nodes: u16) -> Result<Self> {
        ensure!((1..=MAX_NODES).contains(&nodes), "a port block must have 1 to {MAX_NODES} nodes");
        let length = nodes * PORTS_PER_NODE;
        let candidates = (PORTS.end - PORTS.start - length) / PORTS_PER_NODE + 1;
        let first = fastrand::u16(..candidates);
        for step in 0..candidates {
            let base = PORTS.start + (first + step) % candidates * PORTS_PER_NODE;
            if let Some(claims) = claim(base, length) {
                return Ok(Self { base, claims });
            }
        }
        bail!("no {length} consecutive ports are free on {}", Ipv4Addr::LOCALHOST)
    }

    #[must_use]
    pub fn base(&self) -> u16 {
        self.base
    }

    #[must_use]
    pub fn nodes(&self) -> u16 {
        u16::try_from(self.claims.len()).unwrap_or(u16::MAX)
    }

    /// The client port of a node.
    ///
    /// # Panics
    /// Panics if the block has no such node, as do the other port accessors. Nodes are numbered from 1.
    #[must_use]
    pub fn client(&self, node: u16) -> u16 {
        let nodes = self.nodes();
        assert!((1..=nodes).contains(&node), "no node {node} in a port block of {nodes} nodes");
        self.base + (node - 1) * PORTS_PER_NODE
    }

    #[must_use]
    pub fn peer(&self, node: u16) -> u16 {
        self.client(node) + 1
    }

    #[must_use]
    pub fn http(&self, node: u16) -> u16 {
        self.client(node) + 2
    }

    /// The port on which the proxy listens on behalf of the node's peer port.
    #[must_use]
    pub fn proxy(&self, node: u16) -> u16 {
        self.client(node) + 3
    }
}

/// Reserves a port range by binding every tenth port, then checks that the others are free. In this order, an overlap
/// with another reservation is detected without touching a port that a node is about to bind.
fn claim(base: u16, length: u16) -> Option<Vec<TcpListener>> {
    let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
    let is_unused = |port: &u16| port % PORTS_PER_NODE == PORTS_PER_NODE - 1;
    let ports = base..base + length;
    let claims: Option<Vec<TcpListener>> = ports.clone().filter(is_unused).map(bind).collect();
    let claims = claims?;
    let are_others_free = ports.filter(|port| !is_unused(port)).all(|port| bind(port).is_some());
    are_others_free.then_some(claims)
}

#[cfg(test)]
mod tests;
