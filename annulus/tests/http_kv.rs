//! Keys over HTTP on real processes. `tests/interop/http_kv.py` adds stock clients, a browser and the OpenAPI file.

mod chunks;
mod coordination;
mod listings;

use annulus_harness::cluster::{Layout, READY};
use annulus_harness::process::wait_until;
use annulus_runtime::Env;
use annulus_tls::ClientTls;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::support::{connect, kvctl, program, start_with_shards};

/// A user of one node's HTTP port.
pub struct Curl {
    pub addr: String,
    pub tls: Option<ClientTls>,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    head: String,
    body: Vec<u8>,
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        let value = self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.unwrap_or_default()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

impl Curl {
    /// Sends the whole request before it reads, as Python's `urllib` does. Each header must end with CRLF.
    pub async fn call(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Reply {
        let headers = format!("content-length: {}\r\n{headers}", body.len());
        self.exchange(method, path, &headers, body).await
    }

    /// The `headers` must say how the body is framed.
    async fn exchange(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Reply {
        let mut network = Env::real().unwrap().network;
        if let Some(tls) = &self.tls {
            network = tls.wrap_http1(network);
        }
        let separator = if path.contains('?') { '&' } else { '?' };
        let timeout = if path.contains("timeout=") {
            String::new()
        } else {
            format!("{separator}timeout=60s")
        };
        let head =
            format!("{method} /v1/{path}{timeout} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n");
        let mut stream = network.connect(&self.addr).await.unwrap();
        stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await.unwrap();
        let end = reply.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap();
        let head = String::from_utf8(reply[..end].to_vec()).unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Reply { status, head, body: reply.split_off(end + 4) }
    }

    async fn send(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Reply {
        self.call(method, &format!("kv{path}"), headers, body).await
    }

    async fn get(&self, path: &str, headers: &str) -> Reply {
        self.send("GET", path, headers, b"").await
    }
}

#[tokio::test]
async fn every_node_serves_keys_over_http_if_it_is_told_to() {
    let variables = [("ANNULUS_HTTP_KV", "true"), ("ANNULUS_HTTP_HOSTS", "Annulus.db")];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let layout = Layout { variables, ..Layout::default() };
    let mut cluster = start_with_shards("http-kv", &layout, 8).await;
    let client = connect(&cluster).await;
    // The calls of two nodes are forwarded.
    for node in cluster.nodes() {
        Box::pin(conditions_hold(&Curl { addr: cluster.http(node), tls: None })).await;
    }
    let curl = Curl { addr: cluster.http(1), tls: None };
    Box::pin(lists_of_etags_are_evaluated(&curl)).await;
    Box::pin(repeats_get_the_first_result(&curl, &Curl { addr: cluster.http(2), tls: None })).await;
    let largest = vec![0xfe; 1 << 20];
    assert_eq!(curl.send("PUT", "/odd/%25+%FF?ttl=1h", "", &largest).await.status, 200);
    let stored = client.get(&b"odd/%+\xff"[..]).await.unwrap();
    assert!(stored.value.is_some_and(|value| value == largest));
    let found = curl.get("?key=odd/%25%2B%ff", "").await;
    assert!(found.body == largest, "{}", found.head);
    assert!(found.header("annulus-expires-in-ms").parse::<u64>().unwrap() > 3_000_000);
    Box::pin(pages_list_every_key_once(&curl)).await;
    Box::pin(listings::check(&curl)).await;
    Box::pin(a_session_reads_its_writes(&curl, &Curl { addr: cluster.http(2), tls: None })).await;
    Box::pin(pages_and_oversized_values_are_refused(&curl)).await;
    Box::pin(chunks::check(&curl)).await;
    Box::pin(coordination::check(&cluster, &client)).await;

    let before_quota = async || curl.send("PUT", "/page/1", "idempotency-key: 1\r\n", b"v").await;
    let first = before_quota().await;
    kvctl(&cluster, "quota set page/ --keys 1 --yes").await.json();
    // Each leader learns of the quota at its own time, so this asks the one that must refuse below.
    let is_full = || async { curl.send("PUT", "/page/1", "", b"v").await.status == 507 };
    Box::pin(wait_until("the quota applies", READY, is_full)).await.unwrap();
    assert_eq!(before_quota().await.json(), first.json());
    let refused = curl.send("PUT", "/page/1", "idempotency-key: 2\r\n", b"v").await;
    assert_eq!((refused.status, &refused.json()["may_have_applied"]), (507, &json!("unknown")));

    cluster.stop(1).await.unwrap();
    cluster.set_program(1, program(), &["--http-kv=false"]);
    cluster.start_node(1).unwrap();
    wait_until("node 1 is ready again", READY, || cluster.is_ready(1)).await.unwrap();
    let off = curl.get("/page/0", "").await;
    assert!(off.status == 501 && off.json()["message"].as_str().unwrap().contains("http-kv"));

    cluster.kill(1).unwrap();
    cluster.kill(3).unwrap();
    let survivor = Curl { addr: cluster.http(2), tls: None };
    for listing in ["?prefix=page/", "?prefix=%7Btag%7D/"] {
        Box::pin(ap_listings_do_not_wait_for_others(&survivor, listing)).await;
    }
}

#[tokio::test]
async fn a_request_id_is_echoed_only_once_the_upgrade_is_finished() {
    let cluster = crate::upgrade::start(6).await;
    for node in cluster.nodes() {
        let curl = Curl { addr: cluster.http(node), tls: None };
        let written = curl.send("PUT", "/a", "idempotency-key: 1\r\n", &node.to_be_bytes()).await;
        assert_eq!((written.status, written.header("idempotency-key")), (200, ""), "{written:?}");
        assert_eq!(curl.get("/a", "").await.body, node.to_be_bytes());
        for (method, path, body) in [
            ("PATCH", "kv/a?ttl=1h", ""),
            ("POST", "txn", r#"{"op": "put", "key": "a", "value": ""}"#),
        ] {
            let refused = curl.call(method, path, "idempotency-key: 2\r\n", body.as_bytes()).await;
            assert!(refused.status == 501 && refused.json().to_string().contains("upgrade finish"));
            assert_eq!(curl.call(method, path, "", body.as_bytes()).await.status, 200, "{path}");
        }
    }
    kvctl(&cluster, "upgrade finish --yes").await.json();
    let curl = Curl { addr: cluster.http(1), tls: None };
    let written = curl.send("PUT", "/a", "idempotency-key: 1\r\n", b"").await;
    assert_eq!((written.status, written.header("idempotency-key")), (200, "1"), "{written:?}");
}

async fn ap_listings_do_not_wait_for_others(survivor: &Curl, listing: &str) {
    // A leader serves linearizable listings until its lease ends. A stream runs at most 32 at a time.
    let wait = || async { while survivor.get(listing, "").await.status == 200 {} };
    let waiting = join_all((0..40).map(|_| wait()));
    let served = async {
        for _ in 0..10 {
            let page = survivor.get(&format!("{listing}&consistency=ap"), "").await;
            assert_eq!(page.status, 200, "{}", page.json());
            assert_eq!(page.header("annulus-node"), "2");
            let staleness = page.header("annulus-staleness-ms");
            assert!(staleness == "unknown" || staleness.parse::<u64>().is_ok(), "{}", page.head);
        }
    };
    tokio::select! {
        biased;
        _ = waiting => panic!("the linearizable listings of {listing} ended first"),
        () = served => {}
    }
}

async fn conditions_hold(curl: &Curl) {
    let missing = curl.get("/a", "").await;
    assert_eq!((missing.status, &missing.json()["kind"]), (404, &json!("NotFound")));
    assert_eq!(curl.send("PUT", "/a", "if-match: *\r\n", b"0").await.status, 412);
    let first = curl.send("PUT", "/a", "if-none-match: *\r\n", b"1").await;
    let at_first = format!("if-match: {}\r\n", first.header("etag"));
    let taken = curl.send("PUT", "/a", "if-none-match: *\r\n", b"0").await;
    assert_eq!((taken.status, &taken.json()["may_have_applied"]), (412, &json!("no")));
    assert_eq!(taken.json()["current"], first.json()["version"]);
    assert_eq!(curl.send("PUT", "/a", &at_first, b"2").await.status, 200);
    for method in ["GET", "PUT", "DELETE"] {
        assert_eq!(curl.send(method, "/a", &at_first, b"").await.status, 412, "{method}");
    }
    let last = curl.send("PUT", "/a?ttl=1h", "if-match: *\r\n", b"3").await;
    let found = curl.get("/a", "").await;
    assert_eq!((&*found.body, found.header("etag")), (&b"3"[..], last.header("etag")));
    let unchanged = format!("if-none-match: {}\r\n", last.header("etag"));
    assert_eq!(curl.get("/a", &unchanged).await.status, 304);
    for (condition, status) in [("if-match: *\r\n", 200), ("if-match: *\r\n", 412), ("", 200)] {
        assert_eq!(curl.send("DELETE", "/a", condition, b"").await.status, status);
    }
}

async fn lists_of_etags_are_evaluated(curl: &Curl) {
    for (method, condition, status) in [
        ("PUT", "if-match: \"abc\"", 412),
        ("PUT", "if-match: \"abc\", \"999\"\r\nif-match: NOW", 200),
        ("PUT", "if-none-match: \"999\", NOW", 412),
        ("PUT", "if-none-match: \"999\"", 200),
        ("PUT", "if-match: *\r\nif-none-match: NOW", 412),
        ("PUT", "if-match: *\r\nif-none-match: \"999\"", 200),
        ("GET", "if-none-match: \"abc\", W/NOW", 304),
        ("GET", "if-none-match: \"abc\"", 200),
        ("GET", "if-match: \"abc\"\r\nif-none-match: NOW", 412),
        ("DELETE", "if-none-match: *", 412),
        ("DELETE", "if-none-match: \"999\"", 200),
    ] {
        let before = curl.send("PUT", "/listed", "", b"old").await;
        let headers = condition.replace("NOW", before.header("etag")) + "\r\n";
        assert_eq!(curl.send(method, "/listed", &headers, b"").await.status, status, "{condition}");
        let is_changed = curl.get("/listed", "").await.body != b"old";
        assert_eq!(is_changed, method != "GET" && status == 200, "{method} {condition}");
    }
    assert_eq!(curl.send("DELETE", "/listed", "if-none-match: *\r\n", b"").await.status, 200);
}

async fn repeats_get_the_first_result(curl: &Curl, other: &Curl) {
    let cases = [
        ("PUT", "", 200),
        ("PUT", "if-match: NOW\r\n", 200),
        ("PUT", "if-match: *\r\n", 200),
        ("PUT", "if-match: \"999\", NOW\r\n", 200),
        ("PUT", "if-none-match: *\r\n", 412),
        ("DELETE", "if-match: NOW\r\n", 200),
    ];
    for (id, (method, condition, status)) in cases.into_iter().enumerate() {
        let before = curl.send("PUT", "/once", "", b"before").await;
        let condition = condition.replace("NOW", before.header("etag"));
        let headers = format!("idempotency-key: {id}\r\n{condition}");
        let first = curl.send(method, "/once", &headers, b"").await;
        assert_eq!((first.status, first.header("idempotency-key")), (status, &*id.to_string()));
        curl.send("PUT", "/once", "", b"later").await;
        let quoted = format!("idempotency-key: \"{id}\"\r\n{condition}");
        let again = other.send(method, "/once", &quoted, b"").await;
        assert_eq!((again.status, again.json()), (status, first.json()), "{method} {condition}");
        assert_eq!(other.send("PUT", "/once", &headers, b"another").await.status, 422);
        assert_eq!(curl.get("/once", "").await.body, b"later");
    }
}

async fn pages_list_every_key_once(curl: &Curl) {
    let keys: Vec<_> = (0..5).map(|number| format!("page/{number}")).collect();
    for key in &keys {
        assert_eq!(curl.send("PUT", &format!("/{key}"), "", b"\0").await.status, 200);
    }
    let (mut listed, mut next) = (Vec::new(), Some(String::new()));
    while let Some(token) = next {
        let page = curl.get(&format!("?prefix=page/&limit=2&page={token}"), "").await.json();
        let entries = page["entries"].as_array().unwrap();
        assert!(entries.len() <= 2 && entries.iter().all(|entry| entry["value_base64"] == "AA=="));
        listed.extend(entries.iter().map(|entry| entry["key"].clone()));
        next = page["next_page"].as_str().map(str::to_owned);
    }
    assert_eq!(listed, keys);
}

async fn a_session_reads_its_writes(writer: &Curl, reader: &Curl) {
    let written = writer.send("PUT", "/mine", "annulus-session: new\r\n", b"1").await;
    let session = format!("annulus-session: {}\r\n", written.header("annulus-session"));
    let found = reader.get("/mine", &session).await;
    assert_eq!(found.body, b"1");
    assert!(!found.header("annulus-session").is_empty());
}

async fn pages_and_oversized_values_are_refused(curl: &Curl) {
    for header in ["origin: null\r\n", "sec-fetch-site: none\r\n", "host: rebound.example\r\n"] {
        assert_eq!(curl.get("/mine", header).await.status, 403, "{header}");
        assert_eq!(curl.send("PUT", "/mine", header, b"2").await.status, 403, "{header}");
    }
    let refused = curl.send("PUT", "/mine", "", &vec![0; 20 << 20]).await;
    assert_eq!((refused.status, &refused.json()["field"]), (413, &json!("value")));
    assert_eq!(curl.get("/mine", "host: annulus.db:80\r\n").await.status, 200);
    let found = curl.get("/mine", "host: localhost:1\r\n").await;
    assert_eq!(
        (&*found.body, found.header("content-type")),
        (&b"1"[..], "application/octet-stream")
    );
}
