//! The console's history and key browser on real processes. `tests/interop/console.py` tests the page in a browser.

use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_runtime::Env;
use annulus_tls::ClientTls;
use annulus_tls::issue::{Authority, NODE_NAME, Validity};
use futures_util::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::http_kv::Curl;
use crate::support::{connect, program, start_with_shards};

const HOUR: Duration = Duration::from_secs(3_600);

/// A user of one node's console.
#[derive(Clone)]
struct Viewer {
    addr: String,
    headers: String,
    tls: Option<ClientTls>,
}

impl Viewer {
    fn of(cluster: &Cluster, node: u16) -> Self {
        Self { addr: cluster.http(node), headers: "host: localhost\r\n".to_owned(), tls: None }
    }

    /// Repeats a request while the cluster is unavailable, and returns the status and the body.
    async fn get(&self, path: &str) -> (u16, String) {
        let mut network = Env::real().unwrap().network;
        if let Some(tls) = &self.tls {
            network = tls.wrap_http1(network);
        }
        let request = format!("GET /api/{path} HTTP/1.0\r\n{}\r\n", self.headers);
        let attempts = async {
            loop {
                let (mut stream, mut reply) =
                    (network.connect(&self.addr).await.unwrap(), String::new());
                stream.write_all(request.as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
                stream.read_to_string(&mut reply).await.unwrap();
                let status = reply.split(' ').nth(1).unwrap().parse().unwrap();
                if status != 503 {
                    return (status, reply.split_once("\r\n\r\n").unwrap().1.to_owned());
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(READY, Box::pin(attempts)).await.expect(path)
    }

    async fn json(&self, path: &str) -> Value {
        let (status, body) = self.get(path).await;
        assert_eq!(status, 200, "{path}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    /// Returns the first reply for which `condition` holds.
    async fn wait_for(&self, path: &str, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let last = std::sync::Mutex::new(Value::Null);
        let holds = || async {
            let reply = self.json(path).await;
            let holds = condition(&reply);
            *last.lock().unwrap() = reply;
            holds
        };
        let result = Box::pin(wait_until(what, READY, holds)).await;
        let last = last.into_inner().unwrap();
        assert!(result.is_ok(), "{result:?}: {last}");
        last
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

fn has_event(history: &Value, kind: &str, text: &str) -> bool {
    let mut events = list(&history["events"]).iter();
    events.any(|it| it["kind"] == kind && it["what"].as_str().unwrap().contains(text))
}

#[tokio::test]
async fn console_shows_keys_and_what_happened_while_nobody_watched() {
    let variables = vec![("ANNULUS_CONSOLE_KEYS".to_owned(), "on".to_owned())];
    let layout = Layout { variables, ..Layout::default() };
    let mut cluster = start_with_shards("console", &layout, 4).await;
    let (client, viewer) = (connect(&cluster).await, Viewer::of(&cluster, 1));
    Box::pin(pages_list_every_key_once(&client, &viewer)).await;
    Box::pin(values_are_escaped_and_bounded(&client, &viewer)).await;
    Box::pin(lock_shows_its_holder_and_queue(&client, &viewer)).await;
    client.backup().await.unwrap().finish().await;
    let is_whole = |it: &Value| list(&it["nodes"]).len() == 3 && has_event(it, "backup", "stored");
    let history = viewer.wait_for("history", "all nodes report", is_whole).await;
    let writes = list(&history["steps"]).iter().map(|it| &it["traffic"]["writes"]["per_second"]);
    assert!(writes.filter_map(Value::as_f64).sum::<f64>() > 0.0, "{history}");
    assert!(history["steps"][359].is_null(), "the time before the start is a gap");

    // Node 3 hands its group over and gets it back, but node 2 just disappears.
    cluster.wait_homes(&client).await.unwrap();
    cluster.stop(3).await.unwrap();
    cluster.set_program(3, program(), &["--console-keys=auto"]);
    cluster.start_node(3).unwrap();
    viewer
        .wait_for("history", "a transfer appears", |it| has_event(it, "transfer", "node 3"))
        .await;
    cluster.wait_homes(&client).await.unwrap();
    cluster.kill(2).unwrap();
    let has_failure = |it: &Value| {
        has_event(it, "failover", "from node 2")
            && has_event(it, "node_down", "node 2 is down")
            && it["omissions"]["silent"] == json!([2])
    };
    let history = viewer.wait_for("history", "the failure appears", has_failure).await;
    let [first, restarted] = list(&history["nodes"]) else { panic!("{history}") };
    assert!(restarted["recorded_ms"].as_u64() < first["recorded_ms"].as_u64());
    assert!(first["resident_mib"][0].as_u64() > Some(0) && first["cpu_percent"][0].is_f64());

    let has_disk_use = |reply: &Value| {
        let nodes = &reply["cluster"]["storage"];
        nodes[0]["live_bytes"].as_u64() > Some(0)
            && nodes[1].get("live_bytes") == Some(&Value::Null)
    };
    viewer.wait_for("cluster", "only the dead node's disk use is unknown", has_disk_use).await;

    let (status, reason) = Viewer::of(&cluster, 3).get("keys").await;
    assert!(status == 404 && reason.contains("console-keys"), "{status} {reason}");
    let rebound = Viewer { headers: "host: rebound.example\r\n".to_owned(), ..viewer };
    for path in ["keys", "key?key=a", "history"] {
        assert_eq!(rebound.get(path).await.0, 421, "{path}");
    }
}

async fn pages_list_every_key_once(client: &Client, viewer: &Viewer) {
    let keys: Vec<_> = (0..120).map(|n| format!("page/{n:03}")).collect();
    let all = keys.iter().cloned().chain(["pagf".to_owned()]);
    try_join_all(all.map(|key| client.put(key, "v").into_future())).await.unwrap();
    let (mut listed, mut next) = (Vec::new(), Some(String::new()));
    while let Some(token) = next {
        let page = viewer.json(&format!("keys?prefix=page/&page={token}")).await;
        assert!(list(&page["keys"]).len() <= 50);
        listed.extend(list(&page["keys"]).iter().map(|it| it["key"].clone()));
        next = page["next"].as_str().map(str::to_owned);
    }
    assert_eq!(listed, keys);
    let too_long = format!("keys?prefix={}", "a".repeat(4_097));
    for path in ["keys?page=nonsense", "key", &too_long] {
        assert_eq!(viewer.get(path).await.0, 400, "{path}");
    }
}

async fn values_are_escaped_and_bounded(client: &Client, viewer: &Viewer) {
    let value = ["<b>\n\u{202e}\u{3164}".as_bytes(), &vec![0xff; 1_000_000]].concat();
    client.put(&b"odd\xff +&"[..], value).ttl(HOUR).await.unwrap();
    let entry = viewer.json("keys?prefix=odd").await["keys"][0].take();
    let key = viewer.json(&format!("key?key={}", entry["encoded"].as_str().unwrap())).await;
    assert_eq!([&entry["key"], &key["key"]], [r"odd\xff +&"; 2]);
    assert_eq!((&key["version"], &key["bytes"]), (&entry["version"], &json!(1_000_010)));
    assert_eq!(key["preview"], format!(r"<b>\n\u{{202e}}\u{{3164}}{}", r"\xff".repeat(4_086)));
    assert!(
        (3_000_000..=3_600_001).contains(&key["ttl_ms"].as_u64().unwrap()),
        "{}",
        key["ttl_ms"]
    );
    assert_eq!(viewer.json("key?key=absent").await["found"], false);
}

async fn lock_shows_its_holder_and_queue(client: &Client, viewer: &Viewer) {
    let _lock = client.lock("job").value("ann").ttl(HOUR).await.unwrap();
    let waiters = join_all([(); 3].map(|()| client.lock("job").ttl(HOUR).into_future()));
    let check = async {
        let key = viewer.wait_for("key?key=job", "all wait", |it| it["queue"]["length"] == 3).await;
        (key, client.inspect_lock("job").await.unwrap())
    };
    let (key, status) = tokio::select! {
        _ = waiters => panic!("the lock is held"),
        seen = Box::pin(check) => seen,
    };
    let holder = status.holder.unwrap();
    assert_eq!((&key["preview"], &key["version"]), (&json!("ann"), &json!(holder.token.0)));
    assert_eq!(key["lease"]["id"], holder.lease.to_string());
    assert_eq!(key["lease"]["ttl_ms"], 3_600_000);
    let queue: Vec<_> = status.queue.iter().map(|it| it.lease.unwrap().to_string()).collect();
    assert_eq!(key["queue"]["waiters"], json!(queue));
}

#[tokio::test]
async fn key_browser_and_http_api_have_exactly_the_rights_of_their_user() {
    let (certificates, validity) = (TempDir::new().unwrap(), Validity::days(1));
    let file = |name: &str| certificates.path().join(name);
    let ca = Authority::new("test", validity).unwrap();
    ca.issued().write(certificates.path(), "ca").unwrap();
    ca.node(&["127.0.0.1"], validity).unwrap().write(certificates.path(), "node").unwrap();
    ca.client("admin", validity).unwrap().write(certificates.path(), "admin").unwrap();
    let files = [
        ("tls-cert", "node.pem"),
        ("tls-key", "node.key"),
        ("tls-ca", "ca.pem"),
        ("audit-log", "audit"),
    ];
    let flags = files.map(|(flag, name)| format!("--{flag}={}", file(name).display()));
    let others = [format!("--tls-node-names={NODE_NAME}"), "--http-kv".to_owned()];
    let flags = flags.into_iter().chain(others).collect();
    let tls = ClientTls::from_ca_file(file("ca.pem")).unwrap();
    let admin_tls = tls.clone().identity_files(file("admin.pem"), file("admin.key")).unwrap();
    let layout = Layout { flags, client_tls: Some(admin_tls), ..Layout::default() };
    let cluster = start_with_shards("console-access", &layout, 4).await;
    let admin = cluster.client().await.unwrap();
    for key in ["shop/cart", "payroll"] {
        admin.put(key, "secret").deadline(READY).await.unwrap();
    }
    let _lock = admin.lock("shop/lock").ttl(HOUR).await.unwrap();
    let [monitor, reader] = Box::pin(add_users(&admin)).await;

    // The calls of at least two nodes are forwarded.
    for node in cluster.nodes() {
        let anonymous = Viewer { tls: Some(tls.clone()), ..Viewer::of(&cluster, node) };
        let is_enforced = || async { anonymous.get("keys").await.0 == 401 };
        Box::pin(wait_until("the node has the policy", READY, is_enforced)).await.unwrap();
        let [monitor, reader] = [&monitor, &reader].map(|token| Viewer {
            headers: format!("authorization: Bearer {token}\r\n"),
            ..anonymous.clone()
        });
        for (path, expected) in [
            ("history", [401, 200, 403]),
            ("keys", [401, 403, 403]),
            ("keys?prefix=shop", [401, 403, 403]),
            ("keys?prefix=shop/", [401, 403, 200]),
            ("key?key=shop/cart", [401, 403, 200]),
            ("key?key=payroll", [401, 403, 403]),
            ("key?key=absent", [401, 403, 403]),
        ] {
            let replies = join_all([&anonymous, &monitor, &reader].map(|it| it.get(path))).await;
            assert_eq!(replies.iter().map(|it| it.0).collect::<Vec<_>>(), expected, "{path}");
            let leaks =
                |text: &str| ["cart", "payroll", "secret"].iter().any(|it| text.contains(it));
            assert!(!leaks(&replies[1].1) && !replies[2].1.contains("payroll"), "{replies:?}");
        }
        let lock = reader.json("key?key=shop/lock").await;
        assert!(lock["lease"]["remaining_ms"].is_null(), "another user owns the lease: {lock}");
        Box::pin(http_api_checks_rights([&anonymous, &monitor, &reader])).await;
    }
    let is_audited = || async {
        let log = std::fs::read_to_string(file("audit")).unwrap_or_default();
        log.lines()
            .any(|it| ["refusal", "\"shop\"", "'payroll'"].iter().all(|part| it.contains(part)))
    };
    wait_until("the refusal is audited", READY, is_audited).await.unwrap();
}

async fn http_api_checks_rights(users: [&Viewer; 3]) {
    for (method, path, body, expected) in [
        ("GET", "kv/shop/cart", "", [401, 403, 200]),
        ("GET", "kv/payroll", "", [401, 403, 403]),
        ("GET", "kv?prefix=shop/", "", [401, 403, 200]),
        ("GET", "kv?prefix=", "", [401, 403, 403]),
        ("PUT", "kv/shop/cart", "", [401, 403, 403]),
        ("PATCH", "kv/shop/cart?ttl=1s", "", [401, 403, 403]),
        ("DELETE", "kv/shop/cart", "", [401, 403, 403]),
        ("POST", "txn", r#"{"op": "delete", "key": "shop/cart"}"#, [401, 403, 403]),
        ("POST", "watch", r#"{"prefix": "shop/"}"#, [401, 403, 200]),
        ("POST", "watch", r#"{"key": "payroll"}"#, [401, 403, 403]),
        ("POST", "lock/shop/lock?ttl=1s", "", [401, 403, 403]),
    ] {
        for (user, status) in users.iter().zip(expected) {
            let curl = Curl { addr: user.addr.clone(), tls: user.tls.clone() };
            let reply = curl.call(method, path, &user.headers, body.as_bytes()).await;
            assert_eq!(reply.status, status, "{method} {path}: {reply:?}");
        }
    }
}

/// Enables access control, and returns the tokens of a monitor and of a user who may only read `shop/`.
async fn add_users(admin: &Client) -> [String; 2] {
    let grant = Some(v1::PrefixGrant { prefix: "shop/".into(), read: true, write: false });
    let mut changes = vec![
        Change::SetGrant(v1::RoleGrant { role: "shop".into(), grant }),
        Change::AddUserRoles(v1::UserRoles { user: "boss".into(), roles: vec!["admin".into()] }),
    ];
    let secrets = ["monitor", "shop"].map(|user| {
        let (secret, token) = annulus_auth::generate_token(user, 0).unwrap();
        let roles = v1::UserRoles { user: user.into(), roles: vec![user.into()] };
        changes.extend([Change::AddUserRoles(roles), Change::AddToken(token)]);
        secret
    });
    for change in changes.into_iter().chain([Change::Enable(true)]) {
        let is_accepted =
            || async { Box::pin(admin.admin().change_auth(change.clone(), false)).await.is_ok() };
        wait_until("the manager accepts the change", READY, is_accepted).await.unwrap();
    }
    secrets
}
