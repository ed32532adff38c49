//! The certificates and security settings of a cluster, and the checks that follow the findings about them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use annulus_harness::cluster::{Cluster, READY};
use annulus_harness::process::wait_until;
use annulus_runtime::disk::replace_file;
use annulus_runtime::{Clock, Disk as _, RealDisk};
use annulus_tls::issue::{Authority, NODE_NAME, Validity};

use super::observer::Observer;
use crate::support::{program, run};

const JWKS: &str = r#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "WGZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmY"}]}"#;

pub struct Setup {
    dir: PathBuf,
    ca: Authority,
}

impl Setup {
    /// All nodes trust two CAs. Only node 3 depends on the one that expires in five days.
    pub fn new(dir: &Path) -> Self {
        let year = Validity::days(365);
        let (ca, old) = (Authority::new("new", year), Authority::new("old", Validity::days(5)));
        let (setup, old) = (Self { dir: dir.to_owned(), ca: ca.unwrap() }, old.unwrap());
        let both = [&setup.ca, &old].map(|ca| ca.issued().cert_pem.as_str()).concat();
        replace_file(&RealDisk, dir, "ca.pem", both.as_bytes()).unwrap();
        setup.ca.client("admin", year).unwrap().write(dir, "admin").unwrap();
        for (node, ca) in [(1, &setup.ca), (2, &setup.ca), (3, &old)] {
            setup.issue(ca, node, year);
            setup.write_jwks(node, JWKS);
        }
        setup
    }

    fn issue(&self, ca: &Authority, node: u16, validity: Validity) {
        ca.node(&["127.0.0.1"], validity).unwrap().write(&self.dir, &node.to_string()).unwrap();
    }

    pub fn issue_for_another_host(&self, node: u16) {
        let issued = self.ca.node(&["other.test"], Validity::days(365)).unwrap();
        issued.write(&self.dir, &node.to_string()).unwrap();
    }

    pub fn write_jwks(&self, node: u16, text: &str) {
        replace_file(&RealDisk, &self.dir, &format!("{node}.jwks"), text.as_bytes()).unwrap();
    }

    fn flags(&self, node: u16, is_misconfigured: bool) -> String {
        let at = self.dir.display();
        let too_much = (annulus_node::memory_limit_bytes().unwrap() >> 20).min(1 << 20);
        let wrong = format!("--memory={too_much}MiB --tls-admin-names=admin,former");
        format!(
            "--tls-mode=dial --tls-node-names={NODE_NAME} --tls-ca={at}/ca.pem --tls-cert={at}/{node}.pem \
                --tls-key={at}/{node}.key --jwks-file={at}/{node}.jwks --jwt-issuer=i --jwt-audience=a {}",
            if is_misconfigured { &wrong } else { "" }
        )
    }

    pub fn start(&self, cluster: &mut Cluster, node: u16, is_misconfigured: bool) {
        let flags = self.flags(node, is_misconfigured);
        cluster.set_program(node, program(), &flags.split_whitespace().collect::<Vec<_>>());
        cluster.start_node(node).unwrap();
    }

    pub fn observer(&self, cluster: &Cluster) -> Observer {
        let [ca, cert, key] = ["ca.pem", "admin.pem", "admin.key"].map(|name| self.dir.join(name));
        Observer::of(cluster, 1).with_tls(&ca, &cert, &key)
    }

    /// `config check` finds the same problems as the running node, and the findings end with the repair.
    pub async fn check_and_repair_node_2(&self, cluster: &Cluster, observer: &Observer) {
        let check = async || {
            let mut command = Command::new(program());
            command.args(["config", "check", "--node-id=2", "--data-dir"]);
            command.arg(cluster.data_dir(2)).args(self.flags(2, true).split_whitespace());
            run(command, READY).await
        };
        let refused = check().await;
        for text in ["annulus: jwks-file", "adoption is corrupt", "warning: a memory budget"] {
            refused.assert(2, text);
        }
        self.write_jwks(2, JWKS);
        check().await.assert(0, "adoption is corrupt");
        RealDisk.remove_file(&cluster.data_dir(2).join("adoption")).unwrap();
        let is_repaired = || async {
            let status = observer.kvctl("status").await["findings"].to_string();
            status.contains("Node 2 may be killed")
                && !status.contains("cannot-restart")
                && !status.contains("adoption")
        };
        wait_until("the repaired files are no longer reported", READY, is_repaired).await.unwrap();
    }

    /// The node is unready while its certificate has expired.
    pub async fn expire_and_renew_node_3(&self, cluster: &Cluster) {
        // A node refuses a certificate that expires before it is loaded, so a slow machine needs a longer life.
        let is_expired = || async { cluster.readiness(3).await.contains("has expired") };
        for life_s in [3, 10, 40] {
            let now_s = Clock::real().wall_ms() / 1_000;
            self.issue(&self.ca, 3, Validity::between(now_s - 60, now_s + life_s));
            let limit = Duration::from_secs(life_s + 3);
            if wait_until("the certificate has expired", limit, is_expired).await.is_ok() {
                break;
            }
        }
        wait_until("node 3 is unready", READY, is_expired).await.unwrap();
        self.issue(&self.ca, 3, Validity::days(365));
        wait_until("node 3 is ready again", READY, || cluster.is_ready(3)).await.unwrap();
    }
}
