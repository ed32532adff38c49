//! The life of an access policy on real processes: enabling, revocation, a lost manager, restarts, adoption and a join.

use std::time::Duration;

use annulus_auth::generate_token;
use annulus_client::{Client, ClientTls, Error};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_proto::v1::kv_client::KvClient;
use annulus_runtime::disk::{read_file, replace_file};
use annulus_runtime::{Disk as _, Env, RealDisk};
use annulus_tls::issue::{Authority, NODE_NAME, Validity};
use serde_json::Value;

use crate::support::program;

const TIMEOUT: Duration = Duration::from_secs(30);
const STORAGE: &str = "--roles storage";
const BOTH_ROLES: &str = "--roles storage,manager";
const VALUE: &str = "a confidential value";

struct Fixture {
    cluster: Cluster,
    ca: Authority,
}

impl Fixture {
    /// Starts three nodes that require TLS. Only the first has the manager role.
    fn new() -> Self {
        let layout = Layout { nodes: 3, ..Layout::default() };
        let cluster = Cluster::prepare(program(), "policy", &layout).unwrap();
        let (day, dir) = (Validity::days(1), cluster.path());
        let ca = Authority::new("policy", day).unwrap();
        ca.issued().write(dir, "ca").unwrap();
        ca.node(&["127.0.0.1"], day).unwrap().write(dir, "node").unwrap();
        for user in ["admin", "ann"] {
            ca.client(user, day).unwrap().write(dir, user).unwrap();
        }
        let mut fixture = Self { cluster, ca };
        for (node, roles) in [(1, BOTH_ROLES), (2, STORAGE), (3, STORAGE)] {
            fixture.start(node, roles);
        }
        fixture
    }

    fn start(&mut self, node: u16, more: &str) {
        let file = |name: &str| self.cluster.path().join(name).display().to_string();
        let (cert, key, ca) = (file("node.pem"), file("node.key"), file("ca.pem"));
        let audit = file(&format!("audit-{node}.log"));
        let mut flags = vec!["--tls-cert", &cert, "--tls-key", &key, "--tls-ca", &ca];
        flags.extend(["--tls-node-names", NODE_NAME, "--audit-log", &audit]);
        flags.extend(more.split(' '));
        self.cluster.set_program(node, program(), &flags);
        self.cluster.start_node(node).unwrap();
    }

    /// Runs `annulus init` at one node with a user's certificate, and returns whether it succeeded.
    async fn init(&self, node: u16, user: &str, more: &str) -> bool {
        let endpoint = self.cluster.endpoint(node);
        let line = format!(
            "init --endpoints {endpoint} --ca ca.pem --cert {user}.pem --key {user}.key {more}"
        );
        let mut command = tokio::process::Command::new(program());
        command.args(line.split(' ')).current_dir(self.cluster.path()).kill_on_drop(true);
        tokio::time::timeout(TIMEOUT, command.output()).await.unwrap().unwrap().status.success()
    }

    fn anonymous(&self) -> ClientTls {
        ClientTls::from_ca_pem(self.ca.issued().cert_pem.clone()).unwrap()
    }

    async fn client(&self, node: u16, user: &str) -> Client {
        let issued = self.ca.client(user, Validity::days(1)).unwrap();
        let tls = self.anonymous().identity_pem(issued.cert_pem, issued.key_pem).unwrap();
        let builder = Client::builder().endpoints([self.cluster.endpoint(node)]).tls(tls);
        Box::pin(builder.deadline(TIMEOUT).connect()).await.unwrap()
    }

    /// Reads a key at exactly one node, and returns `ok`, `down` or the kind of error.
    async fn get(&self, node: u16, token: &str, key: &'static str) -> &'static str {
        let mut env = Env::real().unwrap();
        env.network = self.anonymous().wrap(env.network);
        let Ok(channel) = annulus_peers::channel(&env, &self.cluster.endpoint(node)).await else {
            return "down";
        };
        let mut request =
            tonic::Request::new(v1::GetRequest { key: key.into(), ..Default::default() });
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        let reply = Box::pin(KvClient::new(channel).get(request)).await;
        reply.map_or_else(|status| error_of(&status).kind.name(), |_| "ok")
    }

    /// Waits until the node enforces the policy. It must not serve a forbidden key meanwhile.
    async fn wait_enforcing(&self, node: u16, token: &str) {
        let is_enforcing = || async {
            let outcome = self.get(node, token, "other").await;
            assert_ne!(outcome, "ok");
            outcome == "Forbidden" && self.get(node, token, "shop/1").await == "ok"
        };
        wait_until("the node enforces the policy", TIMEOUT, is_enforcing).await.unwrap();
    }

    fn read(&self, name: &str) -> String {
        let bytes = read_file(&RealDisk, &self.cluster.path().join(name), 1 << 26).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    async fn wait_logged(&self, name: &str, text: &str) {
        wait_until(text, TIMEOUT, || async { self.read(name).contains(text) }).await.unwrap();
    }

    /// Starts a node that must exit with `text` in its log.
    async fn fail_to_start(&mut self, node: u16, flags: &str, text: &str) {
        self.start(node, flags);
        self.wait_logged(&format!("node-{node}.log"), text).await;
        let has_exited = || std::future::ready(self.cluster.exit_status(node).unwrap().is_some());
        wait_until("the node exits", TIMEOUT, has_exited).await.unwrap();
    }
}

fn give(user: &str, role: &str) -> Change {
    Change::AddUserRoles(v1::UserRoles { user: user.into(), roles: vec![role.into()] })
}

/// Makes a change, and repeats it while a busy machine keeps a node from reporting in time.
async fn change(client: &Client, change: Change) -> Result<v1::AuthStatus, Error> {
    let attempts = async {
        loop {
            let result = Box::pin(client.admin().change_auth(change.clone(), false)).await;
            let is_late = match &result {
                Ok(status) => {
                    let version = status.policy.as_ref().map(|policy| policy.version);
                    status.nodes.iter().any(|node| node.policy_version != version)
                }
                Err(error) => error.to_string().contains("does not respond"),
            };
            if !is_late {
                return result;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.unwrap()
}

/// Enables a policy through a node that forwards to the manager. Returns a valid and a revoked token for `shop/`.
async fn enable_and_revoke(fixture: &Fixture) -> (String, String) {
    let is_up = || async {
        let mut outcomes = Vec::new();
        for node in 1..=3 {
            outcomes.push(fixture.get(node, "none", "shop/1").await);
        }
        outcomes == ["NotReady"; 3]
    };
    wait_until("the nodes wait for a cluster", TIMEOUT, is_up).await.unwrap();
    assert!(!fixture.init(1, "ann", "--shards 4").await, "init needs an admin certificate");
    assert!(fixture.init(1, "admin", "--shards 4").await);

    let (admin, ann) = (fixture.client(2, "admin").await, fixture.client(2, "ann").await);
    let error = change(&admin, Change::Enable(true)).await.unwrap_err();
    assert!(error.to_string().contains("no user has the admin role"), "{error}");
    let grant = Some(v1::PrefixGrant { prefix: "shop/".into(), read: true, write: true });
    let ((valid, kept), (revoked, removed)) =
        (generate_token("ann", 0).unwrap(), generate_token("ann", 0).unwrap());
    for step in [
        give("lost", "admin"),
        Change::SetGrant(v1::RoleGrant { role: "shop".into(), grant }),
        give("ann", "shop"),
        Change::AddToken(kept),
        Change::AddToken(removed.clone()),
    ] {
        change(&admin, step).await.unwrap();
    }
    let error = change(&ann, Change::Enable(true)).await.unwrap_err();
    assert!(error.to_string().contains("lock yourself out"), "{error}");
    change(&admin, Change::Enable(true)).await.unwrap();
    ann.put("shop/1", VALUE).await.unwrap();
    assert_eq!(ann.put("other", VALUE).await.unwrap_err().kind.name(), "Forbidden");
    assert_eq!(change(&ann, give("ann", "admin")).await.unwrap_err().kind.name(), "Forbidden");
    fixture.wait_enforcing(3, &revoked).await;

    let status = change(&admin, Change::RemoveToken(removed.id)).await.unwrap();
    let policy = status.policy.unwrap();
    assert!(policy.tokens.len() == 1 && policy.tokens[0].sha256.is_empty());
    for node in 1..=3 {
        assert_eq!(fixture.get(node, &revoked, "shop/1").await, "Unauthenticated");
    }
    (valid, revoked)
}

async fn check_audit_logs(fixture: &Fixture, tokens: [&str; 2]) {
    for (node, method) in [(1, "forwarded"), (2, "certificate")] {
        let name = format!("audit-{node}.log");
        fixture.wait_logged(&name, "revoke token").await;
        let log = fixture.read(&name);
        let line = log.lines().find(|line| line.contains("revoke token")).unwrap();
        let record: Value = line.parse().unwrap();
        let fields =
            ["event", "user", "method", "result"].map(|name| record[name].as_str().unwrap());
        assert_eq!(fields, ["action", "admin", method, "ok"]);
    }
    fixture.wait_logged("audit-3.log", "needs read access to the key 'other'").await;
    for node in 1..=3 {
        let logs =
            fixture.read(&format!("audit-{node}.log")) + &fixture.read(&format!("node-{node}.log"));
        assert!(!tokens.iter().chain([&VALUE]).any(|secret| logs.contains(secret)));
    }
}

#[tokio::test]
async fn policy_outlives_the_manager_restarts_and_adoption() {
    let mut fixture = Fixture::new();
    let (valid, revoked) = Box::pin(enable_and_revoke(&fixture)).await;
    check_audit_logs(&fixture, [&valid, &revoked]).await;

    // Without the manager, a restarted node enforces its stored policy, and cannot go back to plain text.
    fixture.cluster.kill(1).unwrap();
    fixture.cluster.kill(2).unwrap();
    fixture.fail_to_start(2, "--tls-mode accept", "--tls-mode require").await;
    fixture.start(2, BOTH_ROLES);
    fixture.wait_enforcing(2, &valid).await;

    // A node whose copy is corrupt serves nothing until a manager has replaced it.
    fixture.cluster.kill(3).unwrap();
    let dir = fixture.cluster.data_dir(3);
    replace_file(&RealDisk, &dir, "policy", b"\x01corrupt").unwrap();
    fixture.fail_to_start(3, STORAGE, "delete that file").await;
    RealDisk.remove_file(&dir.join("policy")).unwrap();
    fixture.start(3, STORAGE);
    let is_up = || async { fixture.get(3, &valid, "shop/1").await != "down" };
    wait_until("node 3 listens", TIMEOUT, is_up).await.unwrap();
    assert_eq!(fixture.get(3, &valid, "shop/1").await, "NotReady");

    assert!(!fixture.init(2, "ann", "--adopt --yes").await);
    assert!(fixture.init(2, "admin", "--adopt --yes").await);
    fixture.wait_enforcing(3, &valid).await;
    assert_eq!(fixture.get(3, &revoked, "shop/1").await, "Unauthenticated");

    // The policy's only admin has no credential, but an admin certificate still gets in.
    let admin = fixture.client(3, "admin").await;
    Box::pin(admin.admin().change_auth(give("ann", "monitor"), false)).await.unwrap();
    let ann = fixture.client(3, "ann").await;
    let is_monitor = || async { ann.admin().overview().await.is_ok() };
    wait_until("the new role applies", TIMEOUT, is_monitor).await.unwrap();
    assert_eq!(ann.who_am_i().await.unwrap().roles, ["monitor", "shop"]);

    // A wiped node joins only if it requires TLS.
    RealDisk.remove_dir_all(&fixture.cluster.data_dir(1)).unwrap();
    fixture.start(1, "--tls-mode dial");
    fixture.wait_logged("node-1.log", "must run with --tls-mode require").await;
    fixture.cluster.kill(1).unwrap();
    fixture.start(1, BOTH_ROLES);
    fixture.wait_enforcing(1, &valid).await;
}
