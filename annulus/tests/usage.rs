//! Runs what the documentation tells users to run: the client's examples, and `kvctl` under access control.

#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../client/examples/job_queue.rs"]
pub(crate) mod job_queue;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../client/examples/leader_election.rs"]
mod leader_election;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../client/examples/rate_limiter.rs"]
mod rate_limiter;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../client/examples/room_booking.rs"]
mod room_booking;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../client/examples/service_discovery.rs"]
mod service_discovery;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../client/examples/ticket_sale.rs"]
mod ticket_sale;

use std::process::Command;
use std::time::Duration;

use annulus_client::{Client, ClientTls};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_tls::issue::{Authority, NODE_NAME, Validity};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{connect, program};

const ADMIN: &str = "--ca ca.pem --cert admin.pem --key admin.key";
const SHOP: &str = "--ca ca.pem --token-file shop.token";

#[tokio::test]
async fn examples_produce_the_results_that_they_assert() {
    let cluster = Cluster::start(program(), 3, "examples").await.unwrap();
    let client = connect(&cluster).await;
    let examples = async {
        tokio::try_join!(
            Box::pin(job_queue::run(&client)),
            Box::pin(leader_election::run(&client)),
            Box::pin(rate_limiter::run(&client)),
            Box::pin(room_booking::run(&client)),
            Box::pin(service_discovery::run(&client)),
            Box::pin(ticket_sale::run(&client)),
        )
    };
    tokio::time::timeout(READY, examples).await.unwrap().unwrap();
}

/// A node that requires TLS, and a directory with its certificates in which `kvctl` runs.
struct Secured {
    cluster: Cluster,
    dir: TempDir,
    admin: Client,
}

impl Secured {
    async fn start() -> Self {
        let (dir, validity) = (tempfile::tempdir().unwrap(), Validity::days(1));
        let ca = Authority::new("test", validity).unwrap();
        ca.issued().write(dir.path(), "ca").unwrap();
        ca.node(&["127.0.0.1"], validity).unwrap().write(dir.path(), "node").unwrap();
        ca.client("admin", validity).unwrap().write(dir.path(), "admin").unwrap();
        Authority::new("other", validity).unwrap().issued().write(dir.path(), "other").unwrap();

        let path = |name| dir.path().join(name).display().to_string();
        let flags = vec![
            format!("--tls-cert={}", path("node.pem")),
            format!("--tls-key={}", path("node.key")),
            format!("--tls-ca={}", path("ca.pem")),
            format!("--tls-node-names={NODE_NAME}"),
        ];
        let layout = Layout { nodes: 1, flags, ..Layout::default() };
        let mut cluster = Cluster::prepare(program(), "kvctl-auth", &layout).unwrap();
        cluster.start_node(1).unwrap();

        let tls = ClientTls::from_ca_file(path("ca.pem")).unwrap();
        let tls = tls.identity_files(path("admin.pem"), path("admin.key")).unwrap();
        let admin = Client::builder().endpoints(cluster.endpoints()).tls(tls).deadline(READY);
        let admin = admin.connect().await.unwrap();
        let initialized = || async { admin.init(8, 1, 0).await.is_ok() };
        wait_until("the cluster is initialized", READY, initialized).await.unwrap();
        Self { cluster, dir, admin }
    }

    /// Returns the exit code and the JSON output, or null if there is none.
    fn run(&self, credentials: &str, line: &str) -> (i32, Value) {
        let output = Command::new(program())
            .current_dir(self.dir.path())
            .args(["kvctl", "--timeout", "30s", "--endpoints", &self.cluster.endpoint(1)])
            .args(credentials.split_whitespace().chain(line.split(' ')))
            .output()
            .unwrap();
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        (output.status.code().unwrap(), serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    fn ok(&self, credentials: &str, line: &str) -> Value {
        let (code, output) = self.run(credentials, line);
        assert_eq!(code, 0, "{line}");
        output
    }

    #[expect(clippy::disallowed_methods, reason = "the file is input for a real process")]
    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_gives_a_token_access_to_one_prefix() {
    let node = Box::pin(Secured::start()).await;
    let works = |line: &'static str| std::future::ready(node.run(ADMIN, line).0 == 0);
    wait_until("the manager accepts changes", READY, || works("auth user add admin admin --yes"))
        .await
        .unwrap();
    node.ok(ADMIN, "auth role grant shop readwrite --prefix shop/ --yes");
    node.ok(ADMIN, "auth user add checkout shop --yes");
    let token = node.ok(ADMIN, "auth token create checkout --ttl 1h --yes");
    node.write("shop.token", &format!("\u{feff}{}\r\n", token["token"].as_str().unwrap()));
    wait_until("access control is enabled", READY, || works("auth enable --yes")).await.unwrap();

    assert_eq!(node.ok(SHOP, "auth whoami")["user"], "checkout");
    assert_eq!(node.ok(SHOP, "append shop/{q}/ job")["key"], "shop/{q}/00000000000000000001");
    node.ok(SHOP, "incr shop/calls --ttl 1h");
    assert!(node.ok(SHOP, "get shop/calls")["expires_in_ms"].is_u64());
    node.write("in.jsonl", "{\"key\": \"a\", \"value\": \"1\"}\n");
    node.ok(SHOP, "import in.jsonl --prefix shop/in/");
    node.write("mixed.csv", "key,value\nshop/in/b,1\nother,2\n");
    assert_eq!(node.run(SHOP, "import mixed.csv").0, 5);
    node.ok(SHOP, "export out.jsonl --prefix shop/");
    assert_eq!(node.ok(SHOP, "delete --prefix shop/in/ --yes")["deleted"], 1);

    let lease = node.ok(SHOP, "lease grant --ttl 1h");
    node.ok(SHOP, &format!("put shop/owned v --lease {}", lease["lease"].as_str().unwrap()));
    let lock = node.admin.lock("shop/{t}:lock").ttl(Duration::from_secs(600)).await.unwrap();
    let fenced = format!("put shop/{{t}}:seat ada --fence shop/{{t}}:lock@{}", lock.token());
    node.ok(SHOP, &fenced);
    lock.release().await.unwrap();
    assert_eq!(node.run(SHOP, &fenced).0, 1);

    for (credentials, line) in [
        (SHOP, "put other v"),
        (SHOP, "import in.jsonl --prefix other/"),
        (SHOP, "status"),
        (SHOP, "verify"),
        (SHOP, "bench --seconds 1"),
        (SHOP, "auth user list"),
        ("--ca ca.pem", "get shop/calls"),
        ("--ca other.pem", "get shop/calls"),
        ("", "get shop/calls"),
    ] {
        assert_eq!(node.run(credentials, line).0, 5, "{credentials} {line}");
    }
    let revoke = format!("auth token revoke {} --yes", token["id"].as_str().unwrap());
    node.ok(ADMIN, &revoke);
    assert_eq!(node.run(SHOP, "get shop/calls").0, 5);
    assert_eq!(node.run(ADMIN, &revoke).0, 1);
}
