//! `add-node`, `stop-node` and `start-node`, which control a dev cluster from a second terminal.
//!
//! They act on processes directly. `stop-node` signals the recorded process and waits until it is gone. `start-node`
//! runs the recorded command line again and records the new pid. `add-node` does the same for a new node, and waits
//! until the cluster has admitted it. The supervising `annulus dev` process reports when any recorded node exits, and
//! stops them all at shutdown.
//!
//! `stop-node` and `start-node` are idempotent. An added node that is not admitted in time stays recorded and keeps
//! trying. It can be stopped and started like any other.

use std::path::Path;
use std::time::Duration;

use annulus_client::{Client, StatusReply};
use annulus_proto::v1;
use annulus_runtime::Env;
use anyhow::{Context as _, anyhow, bail};
use rustix::process::Signal;
use tokio::process::Child;

use super::state::{DevDir, NodeRecord, State};
use crate::cluster::{Layout, Port, STOP_TIMEOUT, log_tail, report_ignored, stop_processes};
use crate::init::STARTUP_TIMEOUT;

/// How long a started node may take to respond, including the replay of its log.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WHY_IGNORED: &str = "the node gets the settings with which `annulus dev` was started";

pub(super) fn open(dir: &Path) -> anyhow::Result<(Env, DevDir)> {
    let env = Env::real()?;
    let dev_dir = DevDir::new(&env, dir)?;
    Ok((env, dev_dir))
}

fn state_of(dev_dir: &DevDir) -> anyhow::Result<State> {
    let state = dev_dir.load()?;
    state.with_context(|| format!("{} does not contain a dev cluster", dev_dir.dir().display()))
}

/// Waits until the cluster has finished starting, which needs every node, and returns its state.
pub(super) async fn started(dev_dir: &DevDir) -> anyhow::Result<State> {
    let state = state_of(dev_dir)?;
    if !state.starting || dev_dir.claim()?.is_some() {
        return Ok(state);
    }
    eprintln!("waiting for the cluster to finish starting, which needs every node");
    let waiting = async {
        loop {
            let state = state_of(dev_dir)?;
            if !state.starting || dev_dir.claim()?.is_some() {
                return Ok(state);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let waited = tokio::time::timeout(STARTUP_TIMEOUT, waiting).await;
    waited.unwrap_or_else(|_| bail!("the cluster is still starting; try again later"))
}

pub(super) async fn stop_node(dir: &Path, id: u32, kill: bool) -> anyhow::Result<()> {
    let (_, dev_dir) = open(dir)?;
    state_of(&dev_dir)?.node(id)?;
    let state = started(&dev_dir).await?;
    let Some(process) = state.node(id)?.running() else {
        eprintln!("node {id} is not running");
        return Ok(());
    };
    let first = if kill { Signal::KILL } else { Signal::TERM };
    let stopped = stop_processes(std::slice::from_ref(&process), first, STOP_TIMEOUT).await;
    if stopped.left > 0 {
        bail!("failed to stop node {id} (process {})", process.pid);
    }
    let how = match (kill, stopped.killed) {
        (true, _) => "was killed",
        (false, 0) => "has stopped",
        (false, _) => "did not stop in time and was killed",
    };
    eprintln!("node {id} (process {}) {how}", process.pid);
    Ok(())
}

/// Fails if no `annulus dev` process supervises the cluster, because nothing would stop a new node.
pub(super) fn ensure_supervised(dev_dir: &DevDir, state: &State) -> anyhow::Result<()> {
    // The lock can be acquired only if no supervisor holds it.
    if state.pid.is_none() || dev_dir.claim()?.is_some() {
        let dir = dev_dir.dir().display();
        bail!("no dev cluster is running in {dir}; start it with `annulus dev --dir {dir}`");
    }
    Ok(())
}

pub(super) async fn start_node(dir: &Path, id: u32) -> anyhow::Result<()> {
    let (env, dev_dir) = open(dir)?;
    state_of(&dev_dir)?.node(id)?;
    let control = dev_dir.exclusive().await?;
    // Reload the state under the lock.
    let mut state = state_of(&dev_dir)?;
    if let Some(process) = state.node(id)?.running() {
        eprintln!("node {id} is already running (process {})", process.pid);
        return Ok(());
    }
    ensure_supervised(&dev_dir, &state)?;
    let layout = state.layout(dev_dir.dir())?;
    let admin = layout.admin_env(&env)?;
    let log = layout.log(id);
    let args = state.node(id)?.args.clone();
    let disk = env.disk.as_ref();
    report_ignored(&layout.variables, WHY_IGNORED);
    let (mut child, process) = layout.start(disk, id, args, state.owner())?;
    state.set_pid(id, Some(process.pid));
    state.retired.remove(&id);
    control.store(&state)?;
    drop(control);

    let addr = layout.endpoint(id, Port::Client);
    let answers = Client::builder().endpoints([&*addr]).deadline(START_TIMEOUT).env(admin);
    let failure = tokio::select! {
        connected = answers.connect() => match connected {
            Ok(_) => {
                println!("node {id} is running (process {}), client address {addr}", process.pid);
                return Ok(());
            }
            Err(error) => anyhow!("node {id} does not respond at {addr}: {error}"),
        },
        failure = wait_for_exit(id, &mut child) => failure,
    };
    Err(anyhow!("{failure}; last lines of {}:\n{}", log.display(), log_tail(disk, &log)))
}

/// Adds a node in `zone`, or else in the next of the cluster's zones.
pub(super) async fn add_node(dir: &Path, zone: Option<&str>) -> anyhow::Result<()> {
    let (env, dev_dir) = open(dir)?;
    state_of(&dev_dir)?;
    let control = dev_dir.exclusive().await?;
    // Reload the state under the lock.
    let mut state = state_of(&dev_dir)?;
    ensure_supervised(&dev_dir, &state)?;
    let id = state.next_id();
    let before = state.layout(dev_dir.dir())?;
    let zones = zone.map_or_else(|| before.zones.clone(), |zone| vec![zone.to_owned()]);
    let layout = Layout { nodes: id, zones, ..before.clone() };
    layout.check()?;
    let admin = layout.admin_env(&env)?;
    for port in Port::ALL {
        let addr = layout.addr(id, port);
        // Drop the listener at once, so that the child can bind the port.
        let free = env.network.listen(addr).await.map(drop);
        free.with_context(|| format!("port {} of node {id} is not free", addr.port()))?;
    }
    let disk = env.disk.as_ref();
    report_ignored(&layout.variables, WHY_IGNORED);
    if let Some(size) = layout.auto_memory()? {
        eprintln!(
            "memory auto is now {size} for each node; the others keep more until they restart"
        );
    }
    let (log, args) = (layout.log(id), layout.args(id));
    let (mut child, process) = layout.start(disk, id, args.clone(), state.owner())?;
    state.nodes.push(NodeRecord { id, pid: Some(process.pid), args });
    control.store(&state)?;
    drop(control);

    let addr = layout.endpoint(id, Port::Client);
    let coming = tokio::time::timeout(START_TIMEOUT, until_up(&admin, &before, id));
    let failure = tokio::select! {
        came = coming => match came {
            Ok(()) => {
                println!("node {id} is up (process {}), client address {addr}", process.pid);
                return Ok(());
            }
            Err(_) => anyhow!("node {id} is not up after {} s", START_TIMEOUT.as_secs()),
        },
        failure = wait_for_exit(id, &mut child) => failure,
    };
    Err(anyhow!("{failure}; last lines of {}:\n{}", log.display(), log_tail(disk, &log)))
}

/// Waits until the child exits, and returns that as an error. Cancel-safe.
async fn wait_for_exit(id: u32, child: &mut Child) -> anyhow::Error {
    loop {
        match child.try_wait() {
            Ok(Some(status)) => return anyhow!("node {id} exited ({status})"),
            Ok(None) => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => return anyhow!("cannot check the process of node {id}: {error}"),
        }
    }
}

/// Waits until the manager reports the node as up. Cancel-safe.
async fn until_up(env: &Env, layout: &Layout, id: u32) {
    loop {
        let builder = Client::builder().endpoints(layout.endpoints()).env(env.clone());
        if let Ok(client) = builder.deadline(START_TIMEOUT).connect().await
            && let Ok(status) = client.status(false).await
            && is_up(&status, id)
        {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_up(status: &StatusReply, id: u32) -> bool {
    let nodes_reported = status.overview.iter().flat_map(|overview| &overview.nodes);
    let mut nodes = nodes_reported.filter(|node| node.node == id && !node.draining);
    nodes.any(|node| node.state() == v1::NodeState::Up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_counts_as_up_only_if_the_manager_reports_it_as_up() {
        let node = |node: u32, state: v1::NodeState| v1::NodeOverview {
            node,
            state: state.into(),
            ..Default::default()
        };
        let nodes = vec![node(1, v1::NodeState::Up), node(2, v1::NodeState::Down)];
        let overview = Some(v1::OverviewReply { nodes, ..Default::default() });
        let status = StatusReply { overview, ..StatusReply::default() };
        assert!(is_up(&status, 1));
        assert!(!is_up(&status, 2), "down");
        assert!(!is_up(&status, 3), "the manager does not know node 3");
        assert!(!is_up(&StatusReply::default(), 1), "the manager did not respond");
    }
}
