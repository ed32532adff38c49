//! A local cluster with one child process per node, by default all on loopback.
//!
//! This module assigns each node's directory, log and ports, and starts and stops the processes. `dev` and `demo`
//! decide when to do so.
//!
//! Each child is this binary, run as `annulus start …` in its own process group. Ctrl-C therefore reaches only the
//! parent, which shuts the children down cleanly. Children get no `ANNULUS_*` variables other than those of
//! the [`Layout`].
//!
//! Invariants:
//! - Ports follow one formula ([`Layout::addr`]).
//! - A signal is sent only to a process whose command line matches the recorded one ([`Process`]).
//! - No node outlives its [`LocalCluster`], even if the parent is killed or another command has started the node.
//!
//! If a child exits early, the error includes the tail of its log.

mod process;
mod ready;
mod variables;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::EngineKind;
use annulus_runtime::shutdown::Lifeline;
use annulus_runtime::{Disk, Env, Listener, Network};
use annulus_tls::issue::NODE_NAME;
use annulus_tls::{ClientTls, TlsError};
use anyhow::{Context as _, anyhow, bail};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::process::Child;

use crate::config::{ByteSize, Memory};
use process::start_child;
pub use process::{Process, StopOutcome, gone_within, log_tail, stop_processes};
pub use ready::{Ready, connect, wait_ready};
pub use variables::{Variables, report_ignored, shared_settings};

const MEMORY_VARIABLE: &str = "ANNULUS_MEMORY";
/// Time after SIGTERM for a child to transfer its leaderships, flush its log and exit.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The name of a child's log file in its data directory.
const LOG_FILE: &str = "node.log";
/// The marker file of a data directory that must never be used again (see `docs/formats.md`).
const DEAD_MARKER: &str = "dead";
const PORTS_PER_NODE: u16 = 10;
/// Chosen ports lie below the ephemeral range, so that outgoing connections cannot take those of a killed node.
const CHOSEN_PORTS: std::ops::Range<u16> = 17_000..29_000;

/// An invalid command line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);

/// Maps an error to an exit code: 2 for [`UsageError`], otherwise 3.
#[must_use]
pub fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<UsageError>() { 2 } else { 3 }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Client,
    Peer,
    /// The port for health checks and metrics.
    Http,
}

impl Port {
    /// All ports, in ascending order.
    pub const ALL: [Self; 3] = [Self::Client, Self::Peer, Self::Http];

    fn offset(self) -> u32 {
        match self {
            Self::Client => 0,
            Self::Peer => 1,
            Self::Http => 2,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
            Self::Http => "HTTP",
        }
    }
}

/// The process with which a node ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    ThisProcess,
    Supervisor,
    /// A supervisor of 0.1.6 or older, which holds no [`Lifeline`].
    OldSupervisor,
}

/// Where clients reach the nodes. The peer ports are always on loopback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hosts {
    /// The default is loopback.
    pub listen: Option<IpAddr>,
    /// The default is `listen`, or loopback if that stands for all addresses.
    pub advertise: Option<String>,
}

impl Hosts {
    #[must_use]
    pub fn is_exposed(&self) -> bool {
        self.listen.is_some_and(|ip| !ip.is_loopback())
    }
}

/// The paths, ports and options of a local cluster. Node ids are 1 to `nodes`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The `annulus` binary.
    pub program: PathBuf,
    /// An absolute path that holds one data directory per node.
    pub dir: PathBuf,
    /// The client port of node 1.
    pub port_base: u16,
    pub hosts: Hosts,
    pub nodes: u32,
    pub engine: EngineKind,
    /// Zone names, assigned to the nodes round-robin. May be empty.
    pub zones: Vec<String>,
    /// Whether the nodes require TLS, with the certificates in [`Layout::certs_dir`].
    pub tls: bool,
    /// The settings that every node gets as environment variables.
    pub variables: Variables,
}

impl Layout {
    /// Validates the layout and returns the first problem.
    pub fn check(&self) -> Result<(), UsageError> {
        let refused = |why: String| Err(UsageError(why));
        if self.nodes == 0 {
            return refused("a cluster needs at least one node".to_owned());
        }
        let last = self.port_number(self.nodes, Port::Http);
        if self.port_base == 0 || last > u32::from(u16::MAX) {
            return refused(format!(
                "{} nodes starting at port {} need ports up to {last}; valid ports are 1 to {}",
                self.nodes,
                self.port_base,
                u16::MAX
            ));
        }
        if self.dir.to_str().is_none() {
            return refused(format!("the path {} is not UTF-8", self.dir.display()));
        }
        if self.zones.iter().any(String::is_empty) {
            return refused("zone names must not be empty".to_owned());
        }
        let host = self.endpoint(1, Port::Client);
        let (name, _) = host.rsplit_once(':').expect("an endpoint has a port");
        if self.tls && !matches!(name, "localhost" | "127.0.0.1" | "[::1]") {
            return refused(format!(
                "the cluster's certificate covers only localhost, not {host}; use --listen 0.0.0.0 without --advertise"
            ));
        }
        self.auto_memory().map(drop)
    }

    /// The budget of each node if `memory` is `auto`. Left to itself, each would take half of the machine.
    pub(crate) fn auto_memory(&self) -> Result<Option<ByteSize>, UsageError> {
        let setting = self.variables.get(MEMORY_VARIABLE).and_then(|text| text.parse().ok());
        let Some(auto @ Memory::Auto(_)) = setting else { return Ok(None) };
        let refused =
            |why| UsageError(format!("{MEMORY_VARIABLE} for {} nodes: {why}", self.nodes));
        auto.per_node(self.nodes).map(Some).map_err(refused)
    }

    fn port_number(&self, id: u32, port: Port) -> u32 {
        let steps = id.saturating_sub(1).saturating_mul(PORTS_PER_NODE.into());
        u32::from(self.port_base).saturating_add(steps).saturating_add(port.offset())
    }

    /// Returns an address on which node `id` listens. Its client port is `base + 10 * (id - 1)`, followed by peer and HTTP.
    #[must_use]
    pub fn addr(&self, id: u32, port: Port) -> SocketAddr {
        // `check` rejects layouts whose ports do not fit.
        let number = u16::try_from(self.port_number(id, port)).unwrap_or(u16::MAX);
        match (self.hosts.listen, port) {
            (Some(ip), Port::Client | Port::Http) => SocketAddr::new(ip, number),
            _ => SocketAddr::from((Ipv4Addr::LOCALHOST, number)),
        }
    }

    /// Returns the `host:port` at which clients reach a port of node `id`.
    #[must_use]
    pub fn endpoint(&self, id: u32, port: Port) -> String {
        let addr = self.addr(id, port);
        match &self.hosts.advertise {
            Some(host) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{}", addr.port()),
            Some(host) => format!("{host}:{}", addr.port()),
            None if !addr.ip().is_unspecified() => addr.to_string(),
            None if addr.is_ipv4() => format!("127.0.0.1:{}", addr.port()),
            None => format!("[::1]:{}", addr.port()),
        }
    }

    /// The file that the owner of the nodes keeps locked.
    #[must_use]
    pub fn lifeline(&self) -> PathBuf {
        self.dir.join("lifeline")
    }

    pub fn ids(&self) -> impl Iterator<Item = u32> + use<> {
        1..=self.nodes
    }

    /// The client addresses of all nodes.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.ids().map(|id| self.endpoint(id, Port::Client)).collect()
    }

    #[must_use]
    pub fn data_dir(&self, id: u32) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    #[must_use]
    pub fn certs_dir(&self) -> PathBuf {
        self.dir.join("certs")
    }

    /// Returns an environment whose connections use the admin certificate, if the cluster has TLS.
    pub fn admin_env(&self, env: &Env) -> Result<Env, TlsError> {
        if !self.tls {
            return Ok(env.clone());
        }
        let dir = self.certs_dir();
        let tls = ClientTls::from_ca_file(dir.join("ca.pem"))?
            .identity_files(dir.join("admin.pem"), dir.join("admin.key"))?;
        Ok(Env { network: tls.wrap(env.network.clone()), ..env.clone() })
    }

    /// The file that receives a node's stdout and stderr.
    #[must_use]
    pub fn log(&self, id: u32) -> PathBuf {
        self.data_dir(id).join(LOG_FILE)
    }

    /// Whether a node's data directory is permanently unusable, because its peers rejected it or the node was removed.
    /// A process started on it would exit at once. I/O errors are left for that process to report.
    #[must_use]
    pub fn is_dead(&self, disk: &dyn Disk, id: u32) -> bool {
        disk.exists(&self.data_dir(id).join(DEAD_MARKER)).unwrap_or(false)
    }

    /// The command line of a node, without the program name.
    #[must_use]
    pub fn args(&self, id: u32) -> Vec<String> {
        let peers: Vec<String> =
            self.ids().map(|peer| self.addr(peer, Port::Peer).to_string()).collect();
        let mut args = vec!["start".to_owned()];
        let mut flag = |name: &str, value: String| args.extend([name.to_owned(), value]);
        flag("--node-id", id.to_string());
        flag("--data-dir", self.data_dir(id).display().to_string());
        flag("--listen", self.addr(id, Port::Client).to_string());
        flag("--peer-listen", self.addr(id, Port::Peer).to_string());
        flag("--http-listen", self.addr(id, Port::Http).to_string());
        flag("--join", peers.join(","));
        flag("--engine", self.engine.to_string());
        if !self.zones.is_empty() {
            let turn = id.saturating_sub(1) as usize % self.zones.len();
            flag("--zone", self.zones[turn].clone());
        }
        if self.tls {
            let file = |name: &str| self.certs_dir().join(name).display().to_string();
            flag("--tls-cert", file("node.pem"));
            flag("--tls-key", file("node.key"));
            flag("--tls-ca", file("ca.pem"));
            flag("--tls-node-names", NODE_NAME.to_owned());
        }
        if self.hosts != Hosts::default() {
            flag("--advertise", self.endpoint(id, Port::Client));
        }
        if self.hosts.is_exposed() && !self.tls {
            args.push("--insecure".to_owned());
        }
        args
    }

    /// Starts a node with the command line `args`. Creates its data directory if that is new or was deleted.
    pub fn start(
        &self,
        disk: &dyn Disk,
        id: u32,
        args: Vec<String>,
        owner: Owner,
    ) -> anyhow::Result<(Child, Process)> {
        let dir = self.data_dir(id);
        disk.create_private_dir(&dir).context("cannot create the node's data directory")?;
        if disk.is_public(&dir) {
            let dir = dir.display();
            eprintln!(
                "every user of this machine can enter {dir} and may read its data; run `chmod o-rwx` on it"
            );
        }
        let mut variables = self.variables.clone();
        if let Some(size) = self.auto_memory()? {
            variables.insert(MEMORY_VARIABLE.to_owned(), size.to_string());
        }
        // Anyone who reaches the HTTP port of a local cluster also reaches its client port.
        variables.entry("ANNULUS_CONSOLE_KEYS".to_owned()).or_insert_with(|| "on".to_owned());
        variables.entry("ANNULUS_HTTP_KV".to_owned()).or_insert_with(|| "true".to_owned());
        if owner != Owner::OldSupervisor {
            variables.insert(Lifeline::VARIABLE.to_owned(), self.lifeline().display().to_string());
        }
        let kill_on_drop = owner == Owner::ThisProcess;
        start_child(disk, &self.program, &self.log(id), args, &variables, kill_on_drop)
            .with_context(|| format!("cannot start node {id}"))
    }

    /// Checks that all ports are free. The error names the first one that is not.
    pub async fn check_ports(&self, network: &dyn Network) -> anyhow::Result<()> {
        for id in self.ids() {
            for port in Port::ALL {
                let addr = self.addr(id, port);
                // Drop the listener at once, so that a child can bind the port.
                network.listen(addr).await.map(drop).with_context(|| {
                    let (number, name) = (addr.port(), port.name());
                    format!("port {number} ({name} port of node {id}) is not free")
                })?;
            }
        }
        Ok(())
    }

    /// Picks a port base with free ports for `nodes` nodes, which may be more than there are yet.
    ///
    /// The returned listeners hold each node's last port, which is otherwise unused. While they exist, no other
    /// cluster chooses the same ports, even if a node is down.
    pub async fn choose_ports(
        &mut self,
        env: &Env,
        nodes: u32,
    ) -> anyhow::Result<Vec<Arc<dyn Listener>>> {
        const MAX_ATTEMPTS: u32 = 100;
        let places = CHOSEN_PORTS.len() as u64 / u64::from(PORTS_PER_NODE) - u64::from(nodes);
        for _ in 0..MAX_ATTEMPTS {
            self.port_base = CHOSEN_PORTS.start + PORTS_PER_NODE * env.random.below(places) as u16;
            let widest = Self { nodes, ..self.clone() };
            let claims = widest.ids().map(|id| {
                let last = widest.addr(id, Port::Client).port() + PORTS_PER_NODE - 1;
                env.network.listen((Ipv4Addr::LOCALHOST, last).into())
            });
            if let Ok(claims) = futures_util::future::try_join_all(claims).await
                && widest.check_ports(env.network.as_ref()).await.is_ok()
            {
                return Ok(claims);
            }
        }
        // The cause may be an address that this machine does not have.
        self.check_ports(env.network.as_ref()).await?;
        bail!("found no free ports in {CHOSEN_PORTS:?} in {MAX_ATTEMPTS} attempts")
    }
}

#[derive(Debug)]
struct ChildProcess {
    child: Child,
    process: Process,
}

/// Owns the running child processes.
#[derive(Debug)]
pub struct LocalCluster {
    env: Env,
    layout: Layout,
    children: BTreeMap<u32, ChildProcess>,
    /// Held from the start of the first node.
    lifeline: Option<Lifeline>,
}

impl LocalCluster {
    /// Creates the cluster without starting any node.
    #[must_use]
    pub fn new(env: &Env, layout: Layout) -> Self {
        Self { env: env.clone(), layout, children: BTreeMap::new(), lifeline: None }
    }

    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Starts or restarts a node. Fails if the node is already running.
    pub fn spawn(&mut self, id: u32) -> anyhow::Result<Process> {
        if self.children.contains_key(&id) {
            bail!("node {id} is already running");
        }
        if self.lifeline.is_none() {
            let path = self.layout.lifeline();
            let held = Lifeline::hold(&path);
            self.lifeline = Some(held.with_context(|| format!("cannot lock {}", path.display()))?);
        }
        let (child, process) =
            self.layout.start(&*self.env.disk, id, self.layout.args(id), Owner::ThisProcess)?;
        self.children.insert(id, ChildProcess { child, process: process.clone() });
        Ok(process)
    }

    /// Starts a new node with the next id, and returns the id. The other nodes keep their command lines until they
    /// restart. Fails if the new ports would be out of range.
    pub fn grow(&mut self) -> anyhow::Result<u32> {
        let id = self.layout.nodes.saturating_add(1);
        let wider = Layout { nodes: id, ..self.layout.clone() };
        wider.check()?;
        self.layout = wider;
        self.spawn(id)?;
        Ok(id)
    }

    /// Kills a running node with SIGKILL, to simulate a crash.
    pub async fn kill9(&mut self, id: u32) -> anyhow::Result<()> {
        let owned = self.children.remove(&id);
        let mut owned = owned.with_context(|| format!("node {id} is not running"))?;
        owned.child.kill().await.with_context(|| format!("cannot kill node {id}"))
    }

    /// Returns the children that have exited since the last call.
    pub fn exited(&mut self) -> Vec<(u32, Process, ExitStatus)> {
        let mut exited = Vec::new();
        self.children.retain(|id, owned| match owned.child.try_wait() {
            Ok(Some(status)) => {
                exited.push((*id, owned.process.clone(), status));
                false
            }
            Ok(None) | Err(_) => true,
        });
        exited
    }

    /// Waits until any child exits, and returns an error with the tail of its log. Cancel-safe.
    pub async fn first_exit(&mut self) -> anyhow::Error {
        loop {
            if let Some((id, _, status)) = self.exited().into_iter().next() {
                let log = self.layout.log(id);
                let tail = log_tail(self.env.disk.as_ref(), &log);
                return anyhow!(
                    "node {id} exited ({status}); last lines of {}:\n{tail}",
                    log.display()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops all children with SIGTERM, and with SIGKILL after [`STOP_TIMEOUT`].
    pub async fn stop_all(&mut self) -> StopOutcome {
        let processes: Vec<Process> =
            self.children.values().map(|owned| owned.process.clone()).collect();
        let outcome = stop_processes(&processes, Signal::TERM, STOP_TIMEOUT).await;
        for (_, mut owned) in std::mem::take(&mut self.children) {
            // Reap the child. If it has not exited yet, dropping it kills and reaps it.
            let _ = owned.child.try_wait();
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Random;
    use annulus_simulated::SimWorld;

    use super::*;

    fn layout(port_base: u16, zones: &[&str]) -> Layout {
        Layout {
            program: PathBuf::from("annulus"),
            dir: PathBuf::from("/d"),
            port_base,
            hosts: Hosts::default(),
            nodes: 3,
            engine: EngineKind::Fjall,
            zones: zones.iter().map(|zone| (*zone).to_owned()).collect(),
            tls: false,
            variables: Variables::new(),
        }
    }

    #[test]
    fn node_ports_are_derived_from_the_base_port_and_must_be_in_range() {
        let default_layout = layout(7400, &[]);
        assert_eq!(default_layout.addr(3, Port::Http).to_string(), "127.0.0.1:7422");
        assert_eq!(
            default_layout.endpoints(),
            ["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"]
        );
        assert_eq!(default_layout.check(), Ok(()));
        assert_eq!(layout(65_513, &[]).check(), Ok(()));
        for wrong in [layout(65_514, &[]), layout(0, &[]), layout(7400, &["a", ""])] {
            assert!(wrong.check().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn clients_get_an_address_that_they_can_use() {
        for (listen, advertise, expected, allows_tls) in [
            ("0.0.0.0", None, "127.0.0.1:7400", true),
            ("::", Some("::1"), "[::1]:7400", true),
            ("10.0.0.5", None, "10.0.0.5:7400", false),
            ("0.0.0.0", Some("db"), "db:7400", false),
        ] {
            let hosts =
                Hosts { listen: listen.parse().ok(), advertise: advertise.map(str::to_owned) };
            let layout = Layout { hosts, tls: true, ..layout(7400, &[]) };
            assert_eq!((&*layout.endpoints()[0], layout.check().is_ok()), (expected, allows_tls));
            assert!(layout.addr(1, Port::Peer).ip().is_loopback());
        }
    }

    #[test]
    fn node_command_line_has_id_directory_and_peers() {
        let args = layout(7400, &["a", "b"]).args(3).join(" ");
        let expected = "start --node-id 3 --data-dir /d/node-3 --listen 127.0.0.1:7420 \
                        --peer-listen 127.0.0.1:7421 --http-listen 127.0.0.1:7422 \
                        --join 127.0.0.1:7401,127.0.0.1:7411,127.0.0.1:7421 \
                        --engine fjall --zone a";
        assert_eq!(args, expected);
        assert!(!layout(7400, &[]).args(1).contains(&"--zone".to_owned()));
    }

    #[tokio::test]
    async fn chosen_ports_are_reserved_and_one_in_use_is_named() {
        // Use a simulated network. A child forked by another test holds all listeners of this process until its exec,
        // even those dropped in the meantime.
        let world = SimWorld::new(Random::seeded(1));
        let network = Arc::new(world.network(IpAddr::V4(Ipv4Addr::LOCALHOST)));
        let env = Env { network, ..Env::real().unwrap() };
        let mut free = layout(1, &[]);
        let _claims = free.choose_ports(&env, 3).await.unwrap();
        let mut others = Vec::new();
        for _ in 0..200 {
            let mut other = layout(1, &[]);
            others.push(other.choose_ports(&env, 1).await.unwrap());
            assert!(!(free.port_base..free.port_base + 30).contains(&other.port_base));
        }
        let _taken = env.network.listen(free.addr(2, Port::Peer)).await.unwrap();
        let error = free.check_ports(env.network.as_ref()).await.unwrap_err();
        let named = format!("port {} (peer port of node 2)", free.port_base + 11);
        assert!(error.to_string().contains(&named), "{error:#}");
    }

    #[test]
    fn adding_a_node_fails_if_its_ports_would_be_out_of_range() {
        let env = Env::real().unwrap();
        let mut cluster = LocalCluster::new(&env, layout(65_513, &[]));
        let refused = cluster.grow().unwrap_err();
        assert!(refused.is::<UsageError>(), "{refused:#}");
        assert_eq!(cluster.layout().nodes, 3);
    }

    #[test]
    fn only_usage_errors_exit_with_code_2() {
        assert_eq!(exit_code(&UsageError("x".to_owned()).into()), 2);
        assert_eq!(exit_code(&anyhow!("x")), 3);
    }
}
