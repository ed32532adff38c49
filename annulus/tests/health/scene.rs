//! A cluster, and the steps that plant and repair bad states in it.

use std::path::Path;
use std::process::Command;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_harness::proxy::Cut;
use annulus_runtime::disk::replace_file;
use annulus_runtime::{Disk as _, RealDisk};

use super::observer::Observer;
use super::setup::Setup;
use crate::support::{Finished, program, run, start_with_shards};

const SHARDS: u32 = 16;
const SMALL_DISK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/health/small_disk.sh");

#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Runs a command of `annulus` at node 1 until it succeeds.
    Run(&'static str),
    Lead {
        manager: u16,
        data: u16,
    },
    CutLink(u16, u16),
    Heal,
    Hang(u16),
    /// Kills a node and takes its data directory away.
    Lose(u16),
    /// Stops a node and leaves it only its log.
    LoseEngine(u16),
    Start(u16),
    Ready(u16),
    StartAndFillDisk(u16),
    RestartWithTls,
    /// Restarts the node with too much memory and an admin of its own.
    MisconfigureNode2,
    BreakJwks(u16),
    EmptyJwks(u16),
    Corrupt(u16, &'static str),
    UsePlainText(u16),
    ScrapeInPlainText(u16),
    IssueForAnotherHost(u16),
}

pub struct Scene {
    pub cluster: Cluster,
    pub observer: Observer,
    pub setup: Setup,
    plain_client: Option<Client>,
}

impl Scene {
    /// Without a proxy, so the steps cannot cut links.
    pub async fn new() -> Self {
        let variables = vec![("TESTED_PROGRAM".to_owned(), program().display().to_string())];
        let layout = Layout { lanes: 1, variables, ..Layout::default() };
        Self::of(start_with_shards("health", &layout, SHARDS).await)
    }

    /// The proxy reads `/proc` for each connection, which is costly while nodes keep dialing a peer that is down.
    pub async fn proxied() -> Self {
        let layout = Layout { lanes: 1, proxied: true, ..Layout::default() };
        Self::of(Cluster::start_with_layout(program(), "health-link", &layout).await.unwrap())
    }

    fn of(cluster: Cluster) -> Self {
        let (observer, setup) = (Observer::of(&cluster, 1), Setup::new(cluster.path()));
        Self { cluster, observer, setup, plain_client: None }
    }

    /// A small disk needs a mount namespace.
    pub fn can_take(&self, step: Step) -> bool {
        let mut probe = Command::new(SMALL_DISK);
        probe.env("TESTED_PROGRAM", "true").args(["-"; 4]).arg(self.cluster.path().join("probe"));
        !matches!(step, Step::StartAndFillDisk(_)) || probe.status().is_ok_and(|it| it.success())
    }

    pub async fn take(&mut self, step: Step) {
        let cluster = &mut self.cluster;
        match step {
            Step::Run(line) => {
                let succeeds = || async { annulus(cluster, line).await.code == 0 };
                wait_until(line, READY, succeeds).await.unwrap();
            }
            Step::Lead { manager, data } => {
                let leads = || lead(cluster, manager, data);
                wait_until("the leaderships have moved", READY, leads).await.unwrap();
            }
            Step::CutLink(one, other) => cluster.proxy().unwrap().cut(&[(one, other)], Cut::Reset),
            Step::Heal => cluster.proxy().unwrap().heal(),
            Step::Hang(node) => cluster.pause(node).unwrap(),
            Step::Lose(node) => {
                cluster.kill(node).unwrap();
                cluster.set_program(node, program(), &[]);
                RealDisk.remove_dir_all(&cluster.data_dir(node)).unwrap();
            }
            Step::LoseEngine(node) => {
                cluster.stop(node).await.unwrap();
                for name in ["engine-fjall", "snapshots"] {
                    RealDisk.remove_dir_all(&cluster.data_dir(node).join(name)).unwrap();
                }
            }
            Step::Start(node) => cluster.start_node(node).unwrap(),
            Step::Ready(node) => ready(cluster, node).await,
            Step::StartAndFillDisk(node) => {
                cluster.set_program(node, Path::new(SMALL_DISK), &[]);
                cluster.start_node(node).unwrap();
                ready(cluster, node).await;
                let (id, dir) = (cluster.process_id(node).unwrap(), cluster.data_dir(node));
                let dir = format!("/proc/{id}/root{}", dir.display());
                // The reserve is 128 MiB, and the node keeps up with its groups until 32 MiB are left.
                let bytes = RealDisk.space(Path::new(&dir)).unwrap().free - (100 << 20);
                let mut fill = Command::new("fallocate");
                fill.args(["--length", &bytes.to_string(), &format!("{dir}/other")]);
                run(fill, READY).await.assert(0, "");
            }
            Step::RestartWithTls => {
                cluster.kill_all().unwrap();
                cluster.nodes().for_each(|node| self.setup.start(cluster, node, false));
                self.observer = self.setup.observer(cluster);
                // These probes use plain text, and must not count as clients.
                for node in cluster.nodes() {
                    ready(cluster, node).await;
                }
            }
            Step::MisconfigureNode2 => {
                cluster.kill(2).unwrap();
                self.setup.start(cluster, 2, true);
                ready(cluster, 2).await;
            }
            Step::BreakJwks(node) => self.setup.write_jwks(node, "<html>502 Bad Gateway</html>"),
            Step::EmptyJwks(node) => self.setup.write_jwks(node, r#"{"keys": []}"#),
            Step::Corrupt(node, name) => {
                replace_file(&RealDisk, &cluster.data_dir(node), name, b"damaged").unwrap();
            }
            Step::UsePlainText(node) => {
                let client = Client::builder().endpoints([cluster.endpoint(node)]).deadline(READY);
                let client = Box::pin(client.connect()).await.unwrap();
                let admin = self.plain_client.insert(client).admin();
                let diagnostics = admin.diagnostics(false).await.unwrap();
                let compared = &diagnostics.nodes[0].setup.as_ref().unwrap().security;
                assert_eq!(
                    compared.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(" "),
                    "tls-mode tls-ca audit-log tls-admin-names tls-node-names jwt-issuer jwt-audience \
                        jwt-roles-claim jwks-file"
                );
            }
            Step::ScrapeInPlainText(node) => {
                Observer::of(cluster, node).get("/metrics").await;
            }
            Step::IssueForAnotherHost(node) => self.setup.issue_for_another_host(node),
        }
    }
}

async fn annulus(cluster: &Cluster, line: &str) -> Finished {
    let mut command = Command::new(program());
    command.args(line.split(' ')).args(["--endpoints", &cluster.endpoint(1)]);
    run(command, 2 * READY).await
}

async fn ready(cluster: &Cluster, node: u16) {
    wait_until("the node is ready", 3 * READY, || cluster.is_ready(node)).await.unwrap();
}

/// Asks for the leaderships, and returns whether they are in place.
async fn lead(cluster: &Cluster, manager: u16, data: u16) -> bool {
    for (group, node) in [("manager", manager), ("1/0", data), ("2/0", data), ("3/0", data)] {
        if annulus(cluster, &format!("kvctl leader move {group} {node} --yes")).await.code != 0 {
            return false;
        }
    }
    let status = annulus(cluster, "kvctl status").await.printed();
    status["manager"]["leader"] == manager
        && status["nodes"][usize::from(data) - 1]["leaders"] == status["shards"]["total"]
}
