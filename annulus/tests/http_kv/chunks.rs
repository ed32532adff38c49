//! Chunked bodies, which must behave like the same bytes with a length.

use annulus_runtime::Env;
use futures_util::future::join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Curl, Reply};

const CHUNKED: &str = "transfer-encoding: chunked\r\n";
const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

pub(super) async fn check(curl: &Curl) {
    Box::pin(every_route_answers_as_with_a_length(curl)).await;
    Box::pin(a_lock_takes_empty_chunked_bodies(curl)).await;
    Box::pin(an_empty_body_keeps_the_connection_open(curl)).await;
    Box::pin(concurrent_transactions_are_admitted(curl)).await;
}

async fn send_chunked(curl: &Curl, method: &str, path: &str, body: &[u8]) -> Reply {
    let mut encoded = Vec::new();
    for chunk in body.chunks(8_000) {
        encoded.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
        encoded.extend_from_slice(chunk);
        encoded.extend_from_slice(b"\r\n");
    }
    encoded.extend_from_slice(LAST_CHUNK);
    curl.exchange(method, path, CHUNKED, &encoded).await
}

async fn every_route_answers_as_with_a_length(curl: &Curl) {
    let oversized = "x".repeat((1 << 20) + 1);
    assert_eq!(send_chunked(curl, "PUT", "kv/chunked", b"").await.status, 200);
    for (method, path, body, status) in [
        ("GET", "kv/chunked", "", 200),
        ("HEAD", "kv/chunked", "", 200),
        ("GET", "kv?prefix=chunked", "", 200),
        ("PATCH", "kv/absent?ttl=1h", "", 404),
        ("DELETE", "kv/absent", "", 200),
        ("GET", "kv/chunked", "x", 400),
        ("DELETE", "kv/chunked", "x", 400),
        ("POST", "kv/chunked", "x", 405),
        ("PUT", "kv/chunked", &oversized, 413),
        ("POST", "txn", "", 400),
        ("POST", "txn", r#"{"op": "incr", "key": "absent", "by": 2, "max": 1}"#, 412),
        ("POST", "watch", "", 400),
        ("POST", "watch", &oversized, 413),
        ("POST", "lock/chunked?ttl=1s", "x", 400),
    ] {
        let plain = curl.call(method, path, "", body.as_bytes()).await;
        let chunked = send_chunked(curl, method, path, body.as_bytes()).await;
        assert_eq!((plain.status, chunked.status), (status, status), "{method} {path}");
        assert_eq!(chunked.body, plain.body, "{method} {path}");
    }
}

async fn a_lock_takes_empty_chunked_bodies(curl: &Curl) {
    let held = send_chunked(curl, "POST", "lock/chunked-lock?ttl=1h", b"").await;
    assert_eq!(held.status, 200, "{}", held.json());
    let path = format!("lock/chunked-lock?lease={}", held.json()["lease"].as_str().unwrap());
    for method in ["POST", "PUT", "DELETE"] {
        assert_eq!(send_chunked(curl, method, &path, b"").await.status, 200, "{method}");
    }
}

/// The last chunk is sent only when the node asks for it, so it cannot arrive together with the header.
async fn an_empty_body_keeps_the_connection_open(curl: &Curl) {
    const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";
    for path in ["/healthz", "/", "/unknown", "/v1/kv/absent"] {
        let mut stream = Env::real().unwrap().network.connect(&curl.addr).await.unwrap();
        let head = format!("GET {path} HTTP/1.1\r\n{CHUNKED}expect: 100-continue\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut interim = [0; CONTINUE.len()];
        stream.read_exact(&mut interim).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&interim), CONTINUE, "{path}");
        stream.write_all(LAST_CHUNK).await.unwrap();
        stream.write_all(b"GET /healthz HTTP/1.1\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies.matches("HTTP/1.1 ").count(), 2, "{path}: {replies}");
    }
}

async fn concurrent_transactions_are_admitted(curl: &Curl) {
    let transactions = (0..32).map(|number| async move {
        let step =
            json!({"op": "put", "key": format!("chunked/{number}"), "value": "x".repeat(20_000)});
        let reply = send_chunked(curl, "POST", "txn", step.to_string().as_bytes()).await;
        assert_eq!(reply.status, 200, "{}", reply.json());
    });
    join_all(transactions).await;
}
