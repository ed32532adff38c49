//! The supervisor behind `annulus dev`. It starts the nodes, bootstraps or resumes the cluster, and watches the nodes
//! until it receives a signal.
//!
//! It polls dev.json and the operating system five times a second. It therefore handles crashed, stopped, restarted and
//! added nodes in the same way, and stops them all at shutdown, whichever command started them.
//!
//! A node that exits stays down, because a restart would hide what the user wants to see. A node that was removed from
//! the cluster is not started when the cluster resumes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_kvctl::output::notice;
use annulus_proto::v1::UserRoles;
use annulus_proto::v1::auth_change::Change;
use annulus_runtime::Env;
use annulus_runtime::shutdown::StopSignals;
use anyhow::{Context as _, anyhow, bail};
use rustix::process::Signal;
use tokio::sync::oneshot;

use super::ClusterOptions;
use super::gateway::{self, Gateway};
use super::ready::{self, Started};
use super::state::{DevDir, State};
use crate::certs;
use crate::cluster::{
    Hosts, Layout, LocalCluster, Process, STOP_TIMEOUT, UsageError, connect, gone_within,
    report_ignored, shared_settings, stop_processes, wait_ready,
};
use crate::config::DEFAULT_ADMIN;
use crate::init::{self, STARTUP_TIMEOUT, Settings};

const NODES: u32 = 3;
const PORT_BASE: u16 = 7400;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Chosen ports leave room for this many added nodes.
const SPARE_NODES: u32 = 4;
/// How long the nodes of a supervisor that was killed may take to end.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(2);

/// The reasons to stop the cluster.
struct Stops {
    signals: StopSignals,
    end_of_input: Option<oneshot::Receiver<()>>,
}

impl Stops {
    fn new(until_eof: bool) -> std::io::Result<Self> {
        let mut stops = Self { signals: StopSignals::of_command()?, end_of_input: None };
        if until_eof {
            let (ended, end) = oneshot::channel();
            stops.end_of_input = Some(end);
            // The runtime would wait for a blocking task at its shutdown.
            annulus_runtime::threads::spawn("stdin", move || {
                // An error ends the input too.
                drop(std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
                drop(ended);
            })?;
        }
        Ok(stops)
    }

    /// Waits for a reason, and names it. Cancel-safe. Must not be called again after it has returned.
    async fn next(&mut self) -> &'static str {
        let Some(end) = &mut self.end_of_input else { return self.signals.next().await };
        tokio::select! {
            name = self.signals.next() => name,
            _ = end => "end of input",
        }
    }
}

pub(super) async fn run(dir: Option<PathBuf>, options: ClusterOptions) -> anyhow::Result<()> {
    let mut signals = Stops::new(options.until_eof)?;
    let env = Env::real()?;
    let (chosen, temporary) = match dir {
        Some(dir) => (dir, None),
        None => {
            let temporary = tempfile::Builder::new().prefix("annulus-dev-").tempdir();
            let temporary = temporary
                .context("cannot create a temporary directory; pass --dir, or set TMPDIR")?;
            (temporary.path().to_owned(), Some(temporary))
        }
    };
    let dev_dir = DevDir::new(&env, &chosen)?;
    dev_dir.create()?;
    let place = dev_dir.dir().display().to_string();
    let Some(claim) = dev_dir.claim()? else {
        bail!("a dev cluster is already running in {place}; stop it, or choose another --dir");
    };
    let former = dev_dir.load()?;
    // A killed supervisor of 0.1.6 or older leaves its gateway running, and no other command can stop it.
    if let Some((pid, args)) = former.as_ref().and_then(|state| state.gateway.clone()) {
        gateway::stop(&Process { pid, args }).await;
    }
    let orphans: Vec<Process> = former.iter().flat_map(State::recorded).collect();
    gone_within(&orphans, ORPHAN_TIMEOUT).await;
    if let Some((id, process)) = former.as_ref().and_then(|state| state.running().pop()) {
        bail!(
            "node {id} from an earlier run is still running (process {}); stop it with `annulus dev stop-node {id} \
                --dir {place}`",
            process.pid
        );
    }
    let mut layout = resolve_layout(&options, former.as_ref(), dev_dir.dir())?;
    let _ports = match options.port_base {
        Some(0) => layout.choose_ports(&env, layout.nodes + SPARE_NODES).await?,
        _ => Vec::new(),
    };
    if layout.hosts.is_exposed() && !layout.tls {
        notice("anyone who reaches the ports of --listen can read and write all data");
    }
    report_variables(&layout);
    if let Some(size) = layout.auto_memory()? {
        notice(&format!("memory auto is {size} for each node"));
    }
    layout
        .check_ports(env.network.as_ref())
        .await
        .context("choose other ports with --port-base, or stop the process that uses them")?;
    if let Some(addr) = options.redis {
        gateway::check_port(env.network.as_ref(), addr).await?;
    }
    if layout.tls {
        certs::ensure_local(&layout.certs_dir())?;
    }
    let mut dev = Dev {
        cluster: LocalCluster::new(&env, layout),
        env,
        dev_dir,
        gateway: None,
        seen: BTreeMap::new(),
        is_unwritable: false,
    };
    let outcome = Box::pin(dev.serve(&options, temporary.is_some(), &mut signals)).await;
    let stopped = Box::pin(dev.stop()).await;
    drop(claim);
    if let Some(temporary) = temporary {
        let removed = temporary.close();
        removed.context("cannot remove the temporary directory")?;
    }
    outcome.and(stopped)
}

fn report_variables(layout: &Layout) {
    if !layout.variables.is_empty() {
        let names: Vec<&str> = layout.variables.keys().map(String::as_str).collect();
        notice(&format!("passing {} to every node", names.join(", ")));
    }
    let why = "the dev cluster sets these itself; see `annulus dev --help`, or use `annulus start`";
    report_ignored(&layout.variables, why);
}

/// Builds the layout. Flags override the existing cluster's options (except its addresses), which override the defaults.
fn resolve_layout(
    options: &ClusterOptions,
    former: Option<&State>,
    dir: &Path,
) -> anyhow::Result<Layout> {
    let former = former.map(|state| state.layout(dir)).transpose()?;
    let nodes = match (options.nodes, former.as_ref().map(|former| former.nodes)) {
        (Some(requested), Some(held)) if requested != held => {
            let why = format!(
                "{} contains a cluster of {held} nodes, not {requested}; omit --nodes",
                dir.display()
            );
            return Err(UsageError(why).into());
        }
        (requested, held) => requested.or(held).unwrap_or(NODES),
    };
    let held_engine = former.as_ref().map(|former| former.engine);
    let tls = options.tls || former.as_ref().is_some_and(|former| former.tls);
    let held_zones = former.map(|former| former.zones);
    let layout = Layout {
        program: std::env::current_exe().context("cannot locate the current executable")?,
        dir: dir.to_owned(),
        port_base: options.port_base.filter(|base| *base != 0).unwrap_or(PORT_BASE),
        hosts: Hosts { listen: options.listen, advertise: options.advertise.clone() },
        nodes,
        engine: options.engine.or(held_engine).unwrap_or_default(),
        zones: options.zones.clone().or(held_zones).unwrap_or_default(),
        tls,
        variables: shared_settings(),
    };
    layout.check()?;
    Ok(layout)
}

struct Dev {
    env: Env,
    dev_dir: DevDir,
    cluster: LocalCluster,
    gateway: Option<Gateway>,
    /// Each node's pid at the last poll, or `None` if the node was down.
    seen: BTreeMap<u32, Option<u32>>,
    /// Whether the last update of dev.json failed and the failure was reported.
    is_unwritable: bool,
}

impl Dev {
    /// Runs until a signal arrives. The caller must then call [`Dev::stop`].
    async fn serve(
        &mut self,
        options: &ClusterOptions,
        is_temporary: bool,
        signals: &mut Stops,
    ) -> anyhow::Result<()> {
        let began_us = self.env.clock.monotonic_us();
        let layout = self.cluster.layout().clone();
        notice(&format!("starting {} nodes in {}", layout.nodes, layout.dir.display()));
        self.spawn_all().await?;
        let started = tokio::select! {
            started = Box::pin(become_ready(&self.env, &layout, options)) => started?,
            failure = self.cluster.first_exit() => return Err(failure),
            name = signals.next() => {
                notice(&format!("{name}: stopping"));
                return Ok(());
            }
        };
        if let Some(addr) = options.redis {
            tokio::select! {
                served = Box::pin(self.start_gateway(&layout, addr)) => served?,
                name = signals.next() => {
                    notice(&format!("{name}: stopping"));
                    return Ok(());
                }
            }
        }
        ready::print(&layout, &started, options, began_us, is_temporary);
        self.update_state(|state| state.starting = false).await;
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                name = signals.next() => {
                    notice(&format!("{name}: stopping all nodes"));
                    return Ok(());
                }
                _ = ticker.tick() => {}
            }
            // Poll outside the `select!`, so that an update of dev.json is not cancelled halfway.
            self.poll().await?;
        }
    }

    /// Starts the gateway and waits until it serves. If this is cancelled or fails, [`Dev::stop`] still stops it.
    async fn start_gateway(&mut self, layout: &Layout, addr: SocketAddr) -> anyhow::Result<()> {
        // A node or another process may have taken the port since the first check.
        gateway::check_port(self.env.network.as_ref(), addr).await?;
        let control = self.dev_dir.exclusive().await?;
        let gateway = self.gateway.insert(Gateway::spawn(layout, addr)?);
        if let Some(mut state) = self.dev_dir.load()? {
            state.gateway = Some((gateway.process.pid, gateway.process.args.clone()));
            control.store(&state)?;
        }
        drop(control);
        gateway.wait_ready(&self.env, layout).await
    }

    /// Updates dev.json. A failure is only reported: the nodes share this disk and should keep running if it is full.
    async fn update_state(&mut self, change: impl FnOnce(&mut State)) {
        match self.dev_dir.update(change).await {
            Ok(_) => self.is_unwritable = false,
            Err(error) if !self.is_unwritable => {
                notice(&format!("failed to update dev.json: {error:#}"));
                self.is_unwritable = true;
            }
            Err(_) => {}
        }
    }

    /// Starts all nodes and records their pids, even if one fails to start.
    async fn spawn_all(&mut self) -> anyhow::Result<()> {
        let control = self.dev_dir.exclusive().await?;
        let mut state = State::new(self.cluster.layout());
        state.retired = self.dev_dir.load()?.map(|former| former.retired).unwrap_or_default();
        let mut outcome = Ok(());
        for id in self.cluster.layout().ids() {
            if state.retired.contains(&id) {
                notice(&format!("not starting node {id}: `annulus dev scale` has stopped it"));
                self.seen.insert(id, None);
                continue;
            }
            if self.cluster.layout().is_dead(self.env.disk.as_ref(), id) {
                notice(&format!(
                    "not starting node {id}: the cluster has permanently rejected its data directory"
                ));
                self.seen.insert(id, None);
                continue;
            }
            match self.cluster.spawn(id) {
                Ok(process) => {
                    state.set_pid(id, Some(process.pid));
                    self.seen.insert(id, Some(process.pid));
                }
                Err(error) => {
                    outcome = Err(error);
                    break;
                }
            }
        }
        control.store(&state)?;
        outcome
    }

    /// Reports changes since the last poll, and clears the pids of exited nodes.
    async fn poll(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.gateway.as_mut().and_then(Gateway::exit_status) {
            let log = gateway::log(self.cluster.layout());
            notice(&format!("the Redis gateway exited ({status}); see {}", log.display()));
            self.gateway = None;
        }
        let Some(state) = self.dev_dir.load()? else {
            bail!("dev.json is missing from {}", self.dev_dir.dir().display());
        };
        // Reap after checking what is running, so that the exit status of a stopped child is available.
        let now: Vec<(u32, Option<u32>)> = state
            .nodes
            .iter()
            .map(|node| (node.id, node.running().map(|process| process.pid)))
            .collect();
        let ended: BTreeMap<u32, ExitStatus> =
            self.cluster.exited().into_iter().map(|(id, _, status)| (id, status)).collect();
        let dir = self.dev_dir.dir().display().to_string();
        for (id, pid) in &now {
            let before = self.seen.insert(*id, *pid);
            if before == Some(*pid) {
                continue;
            }
            match (pid, ended.get(id)) {
                (Some(pid), _) if before.is_none() => {
                    notice(&format!("node {id} was added (process {pid})"));
                }
                (Some(pid), _) => notice(&format!("node {id} is running again (process {pid})")),
                (None, _) if state.retired.contains(id) => {
                    notice(&format!("node {id} was scaled in"));
                }
                (None, status) => {
                    let how = status.map(|status| format!(" ({status})")).unwrap_or_default();
                    notice(&format!(
                        "node {id} exited{how}; restart it with `annulus dev start-node {id} --dir {dir}`"
                    ));
                }
            }
        }
        let gone: Vec<(u32, u32)> = state
            .nodes
            .iter()
            .filter(|node| now.contains(&(node.id, None)))
            .filter_map(|node| Some((node.id, node.pid?)))
            .collect();
        if gone.is_empty() {
            return Ok(());
        }
        let forget = |state: &mut State| {
            for (id, pid) in &gone {
                // The node may have been restarted in the meantime.
                if state.nodes.iter().any(|node| node.id == *id && node.pid == Some(*pid)) {
                    state.set_pid(*id, None);
                }
            }
        };
        self.update_state(forget).await;
        Ok(())
    }

    /// Stops the gateway and all running nodes, including those that other commands started.
    async fn stop(&mut self) -> anyhow::Result<()> {
        // From here on `start-node` fails. Nodes that it started earlier are in dev.json.
        let retired = self.dev_dir.update(|state| state.pid = None).await;
        // The gateway needs the nodes to finish its commands.
        if let Some(running) = self.gateway.take() {
            gateway::stop(&running.process).await;
        }
        let mut ended = self.cluster.stop_all().await;
        if let Ok(Some(state)) = &retired {
            let others: Vec<Process> =
                state.running().into_iter().map(|(_, process)| process).collect();
            let more = stop_processes(&others, Signal::TERM, STOP_TIMEOUT).await;
            ended.killed += more.killed;
            ended.left += more.left;
        }
        let forget = |state: &mut State| state.nodes.iter_mut().for_each(|node| node.pid = None);
        if ended.killed > 0 {
            notice(&format!("{} nodes did not stop in time and were killed", ended.killed));
        }
        if ended.left > 0 {
            return Err(anyhow!("failed to stop {} nodes", ended.left));
        }
        retired?;
        self.dev_dir.update(forget).await?;
        notice("all nodes have stopped");
        Ok(())
    }
}

async fn become_ready(
    env: &Env,
    layout: &Layout,
    options: &ClusterOptions,
) -> anyhow::Result<Started> {
    let env = &layout.admin_env(env)?;
    // The first endpoint bootstraps a new cluster. Any endpoint can report an existing one.
    let endpoints = layout.endpoints();
    let settings = Settings {
        shards: options.shards.unwrap_or(128),
        lanes: options.lanes.unwrap_or(0),
        replication: 3,
        auth: layout.tls,
    };
    let create =
        |settings| Box::pin(init::create(env, &endpoints, settings, STARTUP_TIMEOUT, |_| ()));
    let mut created = create(settings).await;
    // A resumed cluster is open if it first ran without TLS, or if its user disabled access control.
    let is_open = created.as_ref().is_err_and(init::is_open);
    if is_open {
        created = create(Settings { auth: false, ..settings }).await;
    }
    let created = created.context("cannot bootstrap the cluster")?;
    let client = connect(env, &endpoints, STARTUP_TIMEOUT).await.context("cannot connect")?;
    let ready =
        wait_ready(env, &client, STARTUP_TIMEOUT).await.context("not every shard got a leader")?;
    if is_open && options.tls {
        Box::pin(enable_auth(env, &client)).await.context("cannot enable authentication")?;
    } else if is_open {
        notice("access control is off in this cluster; --tls turns it on");
    }
    let status = client.status(false).await.context("cannot fetch the cluster status")?;
    Ok(Started { created, ready, answering: status.nodes.len() })
}

/// Makes the admin certificate's user an admin, and turns authentication on.
async fn enable_auth(env: &Env, client: &Client) -> Result<(), Error> {
    let roles = vec![annulus_auth::ADMIN.to_owned()];
    let add_admin = Change::AddUserRoles(UserRoles { user: DEFAULT_ADMIN.to_owned(), roles });
    let end = env.clock.boot().plus(STARTUP_TIMEOUT);
    for change in [add_admin, Change::Enable(true)] {
        while let Err(error) = client.admin().change_auth(change.clone(), false).await {
            // The manager refuses until the first heartbeat of each node has shown that it requires TLS.
            let is_early =
                matches!(&error.kind, ErrorKind::BadRequest { field, .. } if field == "enable");
            if !(is_early || error.is_retryable()) || env.clock.boot() >= end {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_engine::EngineKind;

    use super::*;

    #[test]
    fn resumed_cluster_keeps_its_layout_except_for_ports() {
        let dir = Path::new("/d");
        let options = ClusterOptions {
            nodes: Some(5),
            engine: Some(EngineKind::Sled),
            zones: Some(vec!["a".to_owned()]),
            tls: true,
            ..ClusterOptions::default()
        };
        let first = resolve_layout(&options, None, dir).unwrap();
        assert_eq!((first.nodes, first.port_base, first.engine), (5, 7400, EngineKind::Sled));
        let state = State::new(&first);
        assert_eq!(resolve_layout(&ClusterOptions::default(), Some(&state), dir).unwrap(), first);
        let moved = ClusterOptions { port_base: Some(9000), ..ClusterOptions::default() };
        let again = resolve_layout(&moved, Some(&state), dir).unwrap();
        assert_eq!(again, Layout { port_base: 9000, ..first });
        let fewer = ClusterOptions { nodes: Some(3), ..ClusterOptions::default() };
        let refused = resolve_layout(&fewer, Some(&state), dir).unwrap_err();
        assert!(refused.is::<UsageError>() && refused.to_string().contains("5 nodes"), "{refused}");
        let default_layout = resolve_layout(&ClusterOptions::default(), None, dir).unwrap();
        assert_eq!((default_layout.nodes, default_layout.engine), (3, EngineKind::Fjall));
    }

    #[test]
    fn only_auto_memory_is_divided_among_the_nodes() {
        let share = |memory: &str, nodes| {
            let layout = resolve_layout(&ClusterOptions::default(), None, Path::new("/d")).unwrap();
            let variables = [("ANNULUS_MEMORY".to_owned(), memory.to_owned())].into();
            Layout { nodes, variables, ..layout }.auto_memory()
        };
        assert_eq!(share("1GiB", 3).unwrap(), None);
        let total_bytes = 3 * share("auto", 3).unwrap().unwrap().0;
        assert!(total_bytes < annulus_node::memory_limit_bytes().unwrap() / 2);
        assert!(share("auto", u32::MAX).is_err());
    }
}
