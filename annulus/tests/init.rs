//! `annulus init` and `annulus dev` on real processes: access control from the first request, private data directories,
//! what the commands say about missing nodes and ignored settings, and the dev cluster's Redis gateway.

#![expect(clippy::disallowed_methods, reason = "the tests prepare real data directories")]

mod starting;

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_client::{Client, ErrorKind};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{PortBlock, WorkDir, wait_until};
use annulus_proto::v1::auth_change::Change;
use annulus_runtime::{Disk as _, RealDisk};
use annulus_tls::ClientTls;
use annulus_tls::issue::{Authority, NODE_NAME, Validity};
use annulus_types::KeyRange;
use rustix::process::Signal;

use crate::support::{Finished, Supervisor, program, read_until, run, signal};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Prepares nodes and certificates, with `ann` as the name of the admin.
fn prepare(name: &str, nodes: u16) -> Cluster {
    let layout = Layout { nodes, ..Layout::default() };
    let cluster = Cluster::prepare(program(), name, &layout).unwrap();
    let (day, dir) = (Validity::days(1), cluster.path());
    let ca = Authority::new(name, day).unwrap();
    ca.issued().write(dir, "ca").unwrap();
    ca.node(&["127.0.0.1"], day).unwrap().write(dir, "node").unwrap();
    for user in ["ann", "bob"] {
        ca.client(user, day).unwrap().write(dir, user).unwrap();
    }
    cluster
}

fn start(cluster: &mut Cluster, node: u16, mode: &str) {
    let file = |name: &str| cluster.path().join(name).display().to_string();
    let (cert, key, ca) = (file("node.pem"), file("node.key"), file("ca.pem"));
    let mut flags = vec!["--tls-cert", &cert, "--tls-key", &key, "--tls-ca", &ca];
    flags.extend(["--tls-node-names", NODE_NAME, "--tls-admin-names", "ann", "--tls-mode", mode]);
    cluster.set_program(node, program(), &flags);
    cluster.start_node(node).unwrap();
}

fn init_command(cluster: &Cluster, user: &str, more: &str) -> Command {
    let at = cluster.endpoint(1);
    let line = format!(
        "init --shards 4 --endpoints {at} --ca ca.pem --cert {user}.pem --key {user}.key {more}"
    );
    let mut command = Command::new(program());
    command.args(line.split_whitespace()).current_dir(cluster.path());
    command
}

async fn init(cluster: &Cluster, user: &str, more: &str) -> Finished {
    run(init_command(cluster, user, more), TIMEOUT).await
}

/// Checks that a running node turns a client without a credential away.
async fn assert_closed(cluster: &Cluster, node: u16) {
    let tls = ClientTls::from_ca_file(cluster.path().join("ca.pem")).unwrap();
    let builder = Client::builder().endpoints([cluster.endpoint(node)]).tls(tls).deadline(READY);
    let refusal = Box::pin(builder.connect()).await.err().map(|error| error.kind);
    assert_eq!(refusal, Some(ErrorKind::Unauthenticated), "node {node}");
}

/// Connects to one node with a user's certificate.
async fn connect(dir: &Path, endpoint: &str, user: &str) -> Client {
    let file = |suffix| dir.join(format!("{user}.{suffix}"));
    let tls = ClientTls::from_ca_file(dir.join("ca.pem")).unwrap();
    let tls = tls.identity_files(file("pem"), file("key")).unwrap();
    let builder = Client::builder().endpoints([endpoint]).tls(tls).deadline(READY);
    Box::pin(builder.connect()).await.unwrap()
}

/// Waits until a log contains `text`, and returns the log.
async fn wait_for_log(path: &Path, text: &str) -> String {
    let read = || fs::read_to_string(path).unwrap();
    wait_until(text, READY, || async { read().contains(text) }).await.unwrap();
    read()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

#[tokio::test]
async fn init_with_auth_never_leaves_a_new_cluster_open() {
    let mut cluster = prepare("init-auth", 3);
    let dir = cluster.path().to_owned();
    start(&mut cluster, 1, "require");
    let mut command = tokio::process::Command::from(init_command(&cluster, "ann", "--auth"));
    let mut waiting = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    // The peer port follows the client port.
    let peers = [2, 3].map(|node| {
        let port: u16 = cluster.endpoint(node).rsplit(':').next().unwrap().parse().unwrap();
        format!("127.0.0.1:{}: Connection refused", port + 1)
    });
    read_until(waiting.stderr.as_mut().unwrap(), &["waiting", &peers[0], &peers[1]]).await;
    waiting.kill().await.unwrap();

    start(&mut cluster, 2, "require");
    start(&mut cluster, 3, "dial");
    init(&cluster, "ann", "--auth").await.assert(2, "node 3 accepts plain text");
    cluster.kill(3).unwrap();
    start(&mut cluster, 3, "require");
    init(&cluster, "bob", "--auth").await.assert(5, "nothing was created");
    init(&cluster, "node", "--auth").await.assert(2, "use an admin's client certificate");

    // Node 2 cannot store the policy, which interrupts the bootstrap halfway. Then every node crashes.
    let obstacle = cluster.data_dir(2).join("policy.new");
    fs::create_dir(&obstacle).unwrap();
    let admin = connect(&dir, &cluster.endpoint(1), "ann").await;
    wait_until("the bootstrap stops at node 2", READY, || async {
        let answer = admin.init_with_auth(4, 0, 0).await;
        answer.unwrap_err().to_string().contains("node 2 cannot store the access policy")
    })
    .await
    .unwrap();
    assert_closed(&cluster, 1).await;
    cluster.kill_all().unwrap();
    fs::remove_dir(&obstacle).unwrap();
    cluster.nodes().for_each(|node| start(&mut cluster, node, "require"));
    init(&cluster, "ann", "").await.assert(0, "already exists");
    init(&cluster, "ann", "--auth").await.assert(0, "already exists, and access control is on");

    let admin = connect(&dir, &cluster.endpoint(1), "ann").await;
    admin.put("k", "v").await.unwrap();
    let policy = admin.admin().auth().await.unwrap().policy.unwrap();
    let users: Vec<_> = policy.users.iter().map(|user| (&*user.name, &*user.roles[0])).collect();
    assert_eq!((policy.enabled, users), (true, vec![("ann", "admin")]));
    for node in cluster.nodes() {
        assert_closed(&cluster, node).await;
    }

    let opens = || async { admin.admin().change_auth(Change::Enable(false), false).await.is_ok() };
    wait_until("access control is turned off", READY, opens).await.unwrap();
    init(&cluster, "ann", "--auth").await.assert(1, "access control is off");
    wait_until("the RPC reports the open cluster", READY, || async {
        admin.init_with_auth(4, 0, 0).await.is_err_and(|it| it.to_string().contains("is off"))
    })
    .await
    .unwrap();
    assert!(!admin.admin().auth().await.unwrap().policy.unwrap().enabled);

    // An open cluster ignores an invalid token, also in an action that is declared to the audit log.
    let tls = ClientTls::from_ca_file(dir.join("ca.pem")).unwrap();
    let builder = Client::builder().endpoints([cluster.endpoint(1)]).tls(tls).token("expired");
    let client = Box::pin(builder.deadline(READY).connect()).await.unwrap();
    let is_deleted = || async { client.delete_range(KeyRange::prefix("k")).await.is_ok() };
    Box::pin(wait_until("the range is deleted", READY, is_deleted)).await.unwrap();
}

#[tokio::test]
async fn init_with_auth_does_not_finish_a_bootstrap_without_it() {
    let mut cluster = prepare("init-open", 2);
    let dir = cluster.path().to_owned();
    // An empty directory becomes private. One with contents keeps its permissions.
    for (node, below) in [(1, ""), (2, "notes")] {
        fs::create_dir_all(cluster.data_dir(node).join(below)).unwrap();
        fs::set_permissions(cluster.data_dir(node), Permissions::from_mode(0o755)).unwrap();
        start(&mut cluster, node, "require");
    }
    let admin = connect(&dir, &cluster.endpoint(1), "ann").await;
    connect(&dir, &cluster.endpoint(2), "ann").await;
    assert_eq!([1, 2].map(|node| mode(&cluster.data_dir(node))), [0o700, 0o755]);
    assert_eq!(mode(&cluster.data_dir(2).join("identity.0")) & 0o007, 0);
    for node in cluster.nodes() {
        let log = wait_for_log(&dir.join(format!("node-{node}.log")), "opened").await;
        // A private directory above it protects node 2's too.
        let is_public = node == 2 && RealDisk.is_public(&dir);
        assert_eq!(log.contains("chmod o-rwx"), is_public, "{log}");
    }

    let obstacle = cluster.data_dir(2).join("identity.0.new");
    fs::create_dir(&obstacle).unwrap();
    wait_until("the bootstrap stops at node 2", READY, || async {
        admin.init(4, 0, 0).await.unwrap_err();
        cluster.data_dir(1).join("birth").exists()
    })
    .await
    .unwrap();
    init(&cluster, "ann", "--auth").await.assert(1, "without access control");
}

#[tokio::test]
async fn dev_cluster_starts_closed_and_accounts_for_every_setting() {
    // This cluster only reserves the ports and a directory.
    let layout = Layout { nodes: 1, ..Layout::default() };
    let reserved = Cluster::prepare(program(), "dev", &layout).unwrap();
    let (dir, endpoint) = (reserved.path().join("dev"), reserved.endpoint(1));
    let dev = |args: &[&str]| {
        let mut command = Command::new(program());
        command.arg("dev").args(args).arg("--dir").arg(&dir);
        command
    };
    let port = endpoint.rsplit(':').next().unwrap();
    let mut command = dev(&["--tls", "--nodes", "1", "--shards", "4", "--port-base", port]);
    command
        .env("ANNULUS_WEIGHT", "2.5")
        .env("ANNULUS_ZONE", "a")
        .env("ANNULUS_ENDPOINTS", &endpoint);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut supervisor = Supervisor(tokio::process::Command::from(command).spawn().unwrap());
    let said = read_until(supervisor.0.stderr.as_mut().unwrap(), &["starting"]).await;
    assert!(
        said.contains("passing ANNULUS_WEIGHT to") && said.contains("ignoring ANNULUS_ZONE:"),
        "{said}"
    );
    assert!(!said.contains("ANNULUS_ENDPOINTS"), "{said}");
    read_until(supervisor.0.stdout.as_mut().unwrap(), &["Ctrl-C"]).await;
    assert_eq!([mode(&dir), mode(&dir.join("node-1"))], [0o700; 2]);

    let admin = connect(&dir.join("certs"), &endpoint, "admin").await;
    assert!(admin.admin().auth().await.unwrap().policy.unwrap().enabled);
    // The log has the audit records. Enabling the policy later would have needed `ChangeAuth`.
    let log = wait_for_log(&dir.join("node-1/node.log"), "InitWithAuth").await;
    assert!(!log.contains("ChangeAuth"), "{log}");

    run(dev(&["stop-node", "1", "--kill"]), TIMEOUT).await.assert(0, "was killed");
    let mut restart = dev(&["start-node", "1"]);
    restart.env("ANNULUS_WEIGHT", "7");
    run(restart, TIMEOUT).await.assert(0, "ignoring ANNULUS_WEIGHT:");
    let admin = connect(&dir.join("certs"), &endpoint, "admin").await;
    let is_open = || async { admin.status(true).await.is_ok() };
    wait_until("the node has opened its replicas", READY, is_open).await.unwrap();
    let status = admin.status(true).await.unwrap();
    assert_eq!(status.nodes[0].info.as_ref().unwrap().weight, 250);
    signal(&supervisor.0, Signal::TERM);
    assert!(tokio::time::timeout(TIMEOUT, supervisor.0.wait()).await.unwrap().unwrap().success());
}

/// Sends an inline command to a Redis gateway, and returns the first line of the reply.
fn redis(addr: &str, command: &str) -> String {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(format!("{command}\r\n").as_bytes()).unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()
}

#[tokio::test]
async fn dev_cluster_runs_a_redis_gateway_and_stops_it() {
    let (dir, ports) = (WorkDir::new("dev-redis").unwrap(), PortBlock::reserve(1).unwrap());
    let addr = format!("127.0.0.1:{}", ports.proxy(1));
    let dev = |line: &str| {
        let mut command = Command::new(program());
        command.arg("dev").args(line.split_whitespace()).arg("--dir").arg(dir.path());
        command.env("ANNULUS_CA", "missing.pem").stdout(Stdio::piped());
        command
    };
    let options = format!("--nodes 1 --shards 4 --port-base {} --redis {addr}", ports.base());
    let start = async |more: &str| {
        let mut command = tokio::process::Command::from(dev(&format!("{options} {more}")));
        let mut supervisor = Supervisor(command.spawn().unwrap());
        let said = read_until(supervisor.0.stdout.as_mut().unwrap(), &["Ctrl-C"]).await;
        assert!(said.contains(&format!("redis: {addr}")), "{said}");
        supervisor
    };
    let stop = async |mut supervisor: Supervisor| {
        signal(&supervisor.0, Signal::TERM);
        let status = tokio::time::timeout(TIMEOUT, supervisor.0.wait()).await.unwrap().unwrap();
        assert!(status.success());
        assert!(TcpStream::connect(&addr).is_err(), "the gateway is still running");
    };

    let other_server = TcpListener::bind(&addr).unwrap();
    run(dev(&options), TIMEOUT).await.assert(3, "another address with --redis");
    assert!(!dir.path().join("node-1").exists(), "a node was started");
    drop(other_server);

    let mut supervisor = start("").await;
    assert_eq!(redis(&addr, "PING"), "+PONG");
    assert_eq!(redis(&addr, "SET greeting hello"), "+OK");
    assert!(dir.path().join("redis.log").exists());

    // The node and the gateway of a killed supervisor end in time for the next run.
    supervisor.0.kill().await.unwrap();
    let supervisor = start("").await;
    assert_eq!(redis(&addr, "STRLEN greeting"), ":5");
    stop(supervisor).await;

    // The supervisor prints the address only after a reply over TLS.
    stop(start("--tls").await).await;
}
