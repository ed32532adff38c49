//! Findings about files, certificates, security settings, memory and plain-text clients.

use std::process::Command;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_runtime::disk::replace_file;
use annulus_runtime::{Clock, Disk, RealDisk};
use annulus_tls::ClientTls;
use annulus_tls::issue::{Authority, NODE_NAME, Validity};

use super::observer::{Observer, agree};
use crate::support::{program, run};

const JWKS: &[u8] = br#"{"keys": []}"#;

#[tokio::test]
async fn all_sources_report_a_bad_setup_and_an_expired_certificate_makes_a_node_unready() {
    let files = tempfile::tempdir().unwrap();
    let (dir, year) = (files.path(), Validity::days(365));
    let ca = Authority::new("test", year).unwrap();
    ca.issued().write(dir, "ca").unwrap();
    ca.client("admin", year).unwrap().write(dir, "admin").unwrap();
    let issue = |node: u16, validity| {
        ca.node(&["127.0.0.1"], validity).unwrap().write(dir, &node.to_string()).unwrap();
    };
    let flags = |node: u16| {
        let at = dir.display();
        format!(
            "--tls-mode=dial --tls-node-names={NODE_NAME} --tls-ca={at}/ca.pem --tls-cert={at}/{node}.pem \
                --tls-key={at}/{node}.key --jwks-file={at}/{node}.jwks --jwt-issuer=i --jwt-audience=a"
        )
    };
    let [ca_file, cert, key] = ["ca.pem", "admin.pem", "admin.key"].map(|name| dir.join(name));
    let client_tls = Some(ClientTls::from_ca_file(&ca_file).unwrap());
    let layout = Layout { client_tls, ..Layout::default() };
    let mut cluster = Cluster::prepare(program(), "health-setup", &layout).unwrap();
    let too_much =
        format!("--memory={}MiB", (annulus_node::memory_limit_bytes().unwrap() >> 20).min(1 << 20));
    for node in cluster.nodes() {
        issue(node, if node == 3 { Validity::days(5) } else { year });
        replace_file(&RealDisk, dir, &format!("{node}.jwks"), JWKS).unwrap();
        let flags = flags(node);
        let own = [too_much.as_str(), "--tls-admin-names=admin,former"];
        let flags: Vec<&str> =
            flags.split(' ').chain(own.into_iter().filter(|_| node == 2)).collect();
        cluster.set_program(node, program(), &flags);
        cluster.start_node(node).unwrap();
    }
    let client = cluster.client().await.unwrap();
    let init = || async { client.init(4, 1, 0).await.is_ok() };
    wait_until("the cluster is initialized", READY, init).await.unwrap();
    // These probes use plain text, and must not count as clients.
    for node in cluster.nodes() {
        wait_until("the node is ready", READY, || cluster.is_ready(node)).await.unwrap();
    }

    replace_file(&RealDisk, dir, "2.jwks", b"<html>502 Bad Gateway</html>").unwrap();
    replace_file(&RealDisk, &cluster.data_dir(2), "adoption", b"damaged").unwrap();
    let plain = Client::connect([cluster.endpoint(1)]).await.unwrap();
    plain.status(true).await.unwrap();
    let observer = Observer::of(&cluster, 1).with_tls(&ca_file, &cert, &key);
    let expected = [
        ("cannot-restart", 2),
        ("certificate-expiry", 3),
        ("ignored-file", 2),
        ("memory-limit", 2),
        ("plain-text-clients", 1),
        ("security-mismatch", 0),
    ];
    agree(&observer, &expected, "healthy").await;

    let check = async || {
        let mut command = Command::new(program());
        command.args(["config", "check", "--node-id=2", &too_much, "--data-dir"]);
        command.arg(cluster.data_dir(2)).args(flags(2).split(' '));
        run(command, READY).await
    };
    let refused = check().await;
    for text in ["annulus: jwks-file", "adoption is corrupt", "warning: a memory budget"] {
        refused.assert(2, text);
    }
    replace_file(&RealDisk, dir, "2.jwks", JWKS).unwrap();
    check().await.assert(0, "adoption is corrupt");
    RealDisk.remove_file(&cluster.data_dir(2).join("adoption")).unwrap();
    let is_repaired = || async {
        let status = observer.kvctl("status").await["findings"].to_string();
        status.contains("memory-limit")
            && !status.contains("cannot-restart")
            && !status.contains("ignored-file")
    };
    wait_until("the repaired files are no longer reported", READY, is_repaired).await.unwrap();

    // A node refuses a certificate that expires before it is loaded, so a slow machine needs a longer life.
    let is_expired = || async { cluster.readiness(3).await.contains("has expired") };
    for life_s in [3, 10, 40] {
        let now_s = Clock::real().wall_ms() / 1_000;
        issue(3, Validity::between(now_s - 60, now_s + life_s));
        let limit = std::time::Duration::from_secs(life_s + 3);
        if wait_until("the certificate has expired", limit, is_expired).await.is_ok() {
            break;
        }
    }
    wait_until("node 3 is unready", READY, is_expired).await.unwrap();
    issue(3, year);
    wait_until("node 3 is ready again", READY, || cluster.is_ready(3)).await.unwrap();
}
