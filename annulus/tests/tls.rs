//! TLS on real processes: the easy start, wrong certificates, and reloading.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use annulus_client::{Client, ClientTls, Error, ErrorKind};
use annulus_harness::process::{PortBlock, WorkDir, wait_until};
use annulus_runtime::disk::{read_file, replace_file};
use annulus_runtime::{Env, RealDisk};
use annulus_tls::issue::{Authority, Issued, Validity};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::support::program;

const TIMEOUT: Duration = Duration::from_secs(60);
const ADMIN: &str = "--ca certs/ca.pem --cert certs/admin.pem --key certs/admin.key";

/// A working directory and ports.
struct Fixture {
    dir: WorkDir,
    ports: PortBlock,
}

impl Fixture {
    fn new(nodes: u16) -> Self {
        Self { dir: WorkDir::new("tls").unwrap(), ports: PortBlock::reserve(nodes).unwrap() }
    }

    fn certs(&self) -> PathBuf {
        self.dir.path().join("certs")
    }

    fn endpoint(&self, node: u16) -> String {
        format!("127.0.0.1:{}", self.ports.client(node))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(program());
        command.args(line.split_whitespace()).current_dir(self.dir.path()).env_clear();
        command.env("ANNULUS_ENDPOINTS", self.endpoint(1)).stdin(Stdio::null());
        command
    }

    /// Runs a command that must exit with `code`. Returns its stdout after a success, otherwise its stderr.
    async fn run(&self, line: &str, code: i32) -> String {
        let mut command = self.command(line);
        let output = timeout(TIMEOUT, command.kill_on_drop(true).output()).await.unwrap().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(if code == 0 { output.stdout } else { output.stderr }).unwrap()
    }

    fn anonymous(&self) -> ClientTls {
        ClientTls::from_ca_file(self.certs().join("ca.pem")).unwrap()
    }

    fn identity(&self, issued: Issued) -> ClientTls {
        self.anonymous().identity_pem(issued.cert_pem, issued.key_pem).unwrap()
    }

    async fn http_get(&self, tls: Option<&ClientTls>, path: &str) -> std::io::Result<String> {
        let mut network = Env::real()?.network;
        if let Some(tls) = tls {
            network = tls.wrap_http1(network);
        }
        let mut stream = network.connect(&format!("127.0.0.1:{}", self.ports.http(1))).await?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        stream.flush().await?;
        let mut page = String::new();
        timeout(TIMEOUT, stream.read_to_string(&mut page)).await??;
        Ok(page)
    }

    /// Starts `annulus dev`, and returns its instructions once the cluster is ready.
    async fn start_dev(&self, options: &str) -> (Running, String) {
        let mut command =
            self.command(&format!("dev --dir . --port-base {} {options}", self.ports.base()));
        let mut dev = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(dev.0.stdout.take().unwrap()).lines();
        let mut text = String::new();
        while !text.contains("Ctrl-C") {
            let line = timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap();
            text += &(line.expect("annulus dev exited") + "\n");
        }
        (dev, text)
    }
}

/// A process that gets SIGTERM on drop, so that a supervisor also stops its nodes.
struct Running(Child);

impl Running {
    fn send(&self, signal: Signal) {
        if let Some(pid) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process(pid, signal);
        }
    }

    async fn stop(mut self) {
        self.send(Signal::TERM);
        assert!(timeout(TIMEOUT, self.0.wait()).await.unwrap().unwrap().success());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.send(Signal::TERM);
    }
}

fn read(path: &Path) -> String {
    String::from_utf8(read_file(&RealDisk, path, 1 << 24).unwrap()).unwrap()
}

async fn connect(endpoint: String, tls: Option<ClientTls>) -> Result<Client, Error> {
    let builder = Client::builder().endpoints([endpoint]);
    let builder = match tls {
        Some(tls) => builder.tls(tls),
        None => builder,
    };
    Box::pin(builder.connect()).await
}

async fn assert_wrong_certificates_are_refused(fixture: &Fixture, ca: &Authority) {
    let day = Validity::days(1);
    let other = Authority::new("other", day).unwrap();
    let distrusting = ClientTls::from_ca_pem(other.issued().cert_pem.clone()).unwrap();
    let expired = ca.client("admin", Validity::between(1, 2)).unwrap();
    let (client, peer) = (fixture.ports.client(1), fixture.ports.peer(1));
    for (tls, port, cause) in [
        (None, client, "requires TLS"),
        (Some(distrusting), client, "unknown CA"),
        (Some(fixture.anonymous().server_name("db.test").unwrap()), client, "name db.test"),
        (Some(fixture.identity(other.client("admin", day).unwrap())), client, "unknown CA"),
        (Some(fixture.identity(expired)), client, "expired"),
        (Some(fixture.identity(ca.client("admin", day).unwrap())), peer, "node certificate"),
        (Some(fixture.anonymous()), peer, "node certificate"),
    ] {
        let error = connect(format!("127.0.0.1:{port}"), tls).await.expect_err(cause);
        let is_named = matches!(&error.kind, ErrorKind::BadRequest { field, message }
            if field == "tls" && message.contains(cause));
        assert!(is_named, "expected {cause:?}: {error:?}");
    }
}

#[tokio::test]
async fn node_refuses_wrong_certificates_and_reloads_its_own() {
    let fixture = Fixture::new(1);
    let (ports, certs) = (&fixture.ports, fixture.certs());
    fixture.run("certs ca", 0).await;
    let tls_flags = fixture.run("certs node 127.0.0.1 --name node", 0).await;
    assert_eq!(fixture.run("certs client admin", 0).await.trim(), ADMIN);
    let (client, peer, http) = (ports.client(1), ports.peer(1), ports.http(1));
    let flags = format!(
        "--node-id 1 --data-dir data --listen 127.0.0.1:{client} --peer-listen 127.0.0.1:{peer} \
            --http-listen 127.0.0.1:{http} --join 127.0.0.1:{peer} {tls_flags}"
    );
    let wrong_key = format!("config check {}", flags.replace("node.key", "admin.key"));
    assert!(fixture.run(&wrong_key, 2).await.contains("admin.key is not the key of"));
    let log = fixture.dir.path().join("node.log");
    let mut command = fixture.command(&format!("start {flags}"));
    let node = Running(command.stderr(std::fs::File::create_new(&log).unwrap()).spawn().unwrap());
    let logged = |text: &'static str| {
        let log = &log;
        wait_until(text, TIMEOUT, move || async move { read(log).contains(text) })
    };

    assert!(fixture.run("init", 5).await.contains("requires TLS"));
    fixture.run("init --ca certs/ca.pem", 5).await;
    fixture.run(&format!("init --shards 4 {ADMIN}"), 0).await;
    let ca = Authority::open(&certs.join("ca.pem"), &certs.join("ca.key")).unwrap();
    Box::pin(assert_wrong_certificates_are_refused(&fixture, &ca)).await;
    let health = fixture.http_get(Some(&fixture.anonymous()), "/healthz").await.unwrap();
    assert!(health.ends_with("alive\n"), "{health}");
    let day = Validity::days(1);
    let stray =
        fixture.identity(Authority::new("office", day).unwrap().client("admin", day).unwrap());
    assert!(fixture.http_get(Some(&stray), "/").await.unwrap().contains(" 200 OK"));
    logged("ignoring a client certificate").await.unwrap();
    assert!(fixture.http_get(None, "/healthz").await.unwrap().contains("requires TLS"));

    let open = connect(fixture.endpoint(1), Some(fixture.anonymous())).await.unwrap();
    replace_file(&RealDisk, &certs, "node.pem", b"half written").unwrap();
    node.send(Signal::HUP);
    logged("SIGHUP").await.unwrap();
    logged("node.pem has no PEM certificate").await.unwrap();
    connect(fixture.endpoint(1), Some(fixture.anonymous())).await.unwrap();

    fixture.run("certs node db.test --name node --force", 0).await;
    logged("is not valid for the name 127.0.0.1").await.unwrap();
    connect(fixture.endpoint(1), Some(fixture.anonymous())).await.unwrap();

    fixture.run("certs node 127.0.0.1 db.test --name node --force", 0).await;
    logged("reloaded the TLS files").await.unwrap();
    let renamed = fixture.anonymous().server_name("db.test").unwrap();
    connect(fixture.endpoint(1), Some(renamed)).await.unwrap();
    open.put("k", "v").deadline(TIMEOUT).await.unwrap();
    Box::pin(assert_watch_ends_with_its_certificate(&fixture)).await;
    node.stop().await;
}

async fn assert_watch_ends_with_its_certificate(fixture: &Fixture) {
    let (day, certs) = (Validity::days(1), fixture.certs());
    let (old, trusted) = (Authority::new("old", day).unwrap(), read(&certs.join("ca.pem")));
    let both = trusted.clone() + &old.issued().cert_pem;
    replace_file(&RealDisk, &certs, "ca.pem", both.as_bytes()).unwrap();
    let issued = old.client("admin", day).unwrap();
    issued.write(&certs, "old").unwrap();
    let tls = fixture.identity(issued);
    let is_trusted = || async { connect(fixture.endpoint(1), Some(tls.clone())).await.is_ok() };
    wait_until("the node trusts both CAs", TIMEOUT, is_trusted).await.unwrap();
    let client = connect(fixture.endpoint(1), Some(tls)).await.unwrap();
    let mut watcher = client.watch("k").deadline(TIMEOUT).await.unwrap();
    let line = "kvctl watch k --initial --ca certs/ca.pem --cert certs/old.pem --key certs/old.key";
    let mut kvctl = fixture.command(line);
    kvctl.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut kvctl = kvctl.spawn().unwrap();
    timeout(TIMEOUT, kvctl.stdout.as_mut().unwrap().read_u8()).await.unwrap().unwrap();
    replace_file(&RealDisk, &certs, "ca.pem", trusted.as_bytes()).unwrap();
    let ended = timeout(TIMEOUT, kvctl.wait_with_output()).await.unwrap().unwrap();
    let warning = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.code() == Some(5) && warning.contains("unknown CA"), "{ended:?}");
    let error = timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unauthenticated);
}

#[tokio::test]
async fn dev_cluster_has_tls_and_authentication_also_after_growing_and_resuming() {
    let fixture = Fixture::new(2);
    let (dev, instructions) = fixture.start_dev("--tls --nodes 1 --shards 4").await;
    let suggested = instructions.lines().find(|line| line.contains(" --cert ")).unwrap();
    fixture.run(&suggested[suggested.find(" kvctl ").unwrap()..], 0).await;
    fixture.run("dev add-node --dir .", 0).await;
    dev.stop().await;

    let (dev, _) = fixture.start_dev("").await;
    fixture.run("dev stop-node 2 --dir .", 0).await;
    fixture.run("dev start-node 2 --dir .", 0).await;
    let get = format!("kvctl --endpoints {} --timeout 30s get hello -o value", fixture.endpoint(2));
    assert_eq!(fixture.run(&format!("{get} {ADMIN}"), 0).await.trim(), "world");
    fixture.run(&format!("{get} --ca certs/ca.pem"), 5).await;
    dev.stop().await;
}
