//! Tests of the parts that need no cluster. `annulus/tests/http_kv.rs` tests the API on real processes.

use annulus_proto::convert::standard_status_of;
use annulus_text::encoding::Encoding;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::*;

fn parse(method: &str, uri: &str, headers: &[(&str, &str)]) -> Result<Action, Failure> {
    let mut request = Request::builder().method(method).uri(uri).header("content-length", 0);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let (head, ()) = request.body(()).unwrap().into_parts();
    input::parse(&head, false).map(|(_, action)| action)
}

#[test]
fn any_key_survives_the_path_and_the_query() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..1_000 {
        let key: Bytes = (0..rng.usize(1..20)).map(|_| rng.u8(..)).collect();
        let encoded = percent_encode(&key, NON_ALPHANUMERIC);
        for uri in [format!("/v1/kv/{encoded}"), format!("/v1/kv?key={encoded}")] {
            assert_eq!(
                parse("GET", &uri, &[]).unwrap(),
                Action::Get(key.clone(), Condition::default())
            );
        }
        let noise: String = (0..12)
            .map(|_| rng.choice("%+&=/?aF0é".chars().collect::<Vec<_>>()).unwrap())
            .collect();
        drop(parse("GET", &format!("/v1/kv/{noise}"), &[]));
    }
    for (uri, key) in [("/v1/kv/a+b//../c/", "a+b//../c/"), ("/v1/kv?key=a+b%2B", "a b+")] {
        assert_eq!(parse("GET", uri, &[]).unwrap(), Action::Get(key.into(), Condition::default()));
    }
}

#[test]
fn input_that_cannot_be_obeyed_is_refused_by_name() {
    let long_id = "k".repeat(256);
    for (method, uri, headers, expected) in [
        ("POST", "/v1/kv/a", &[][..], "method"),
        ("GET", "/v1/kv/", &[], "key"),
        ("GET", "/v1/kv/100%", &[], "key"),
        ("GET", "/v1/kv/a?key=b", &[], "query"),
        ("GET", "/v1/kv/a?consistency=ca", &[], "consistency"),
        ("GET", "/v1/kv/a?timeout=2m", &[], "timeout"),
        ("GET", "/v1/kv/a", &[(SESSION, "old")], SESSION),
        ("GET", "/v1/kv?prefix=&limit=0", &[], "limit"),
        ("GET", "/v1/kv?reverse", &[], "key"),
        ("GET", "/v1/kv?prefix=a&reverse=desc", &[], "reverse"),
        ("GET", "/v1/kv?prefix=a&to=", &[], "to"),
        ("GET", "/v1/kv?from=b&to=a&reverse", &[], "to"),
        ("GET", "/v1/kv/a?from=a", &[], "query"),
        ("PUT", "/v1/kv/a?tll=1s", &[], "query"),
        ("PUT", "/v1/kv/a?ttl=1", &[], "ttl"),
        ("PUT", "/v1/kv/a?ttl=1s&ttl=2s", &[], "query"),
        ("PUT", "/v1/kv/a", &[("if-match", "")], "if-match"),
        ("PUT", "/v1/kv/a", &[("if-none-match", "\"*\"")], "if-none-match"),
        ("PUT", "/v1/kv/a", &[(REQUEST_ID, "\"\"")], REQUEST_ID),
        ("PUT", "/v1/kv/a", &[(REQUEST_ID, &long_id)], REQUEST_ID),
        ("DELETE", "/v1/kv/a", &[(REQUEST_ID, "a"), (REQUEST_ID, "b")], REQUEST_ID),
        ("PUT", "/v1/kv/a", &[("content-encoding", "gzip")], "content-encoding"),
        ("PUT", "/v1/kv/a", &[("if-unmodified-since", "now")], "if-unmodified-since"),
        ("GET", "/v1/kv?prefix=a", &[("if-none-match", "*")], "prefix"),
        ("DELETE", "/v1/kv?prefix=a", &[], "key"),
        ("PATCH", "/v1/kv/a", &[], "ttl"),
        ("PUT", "/v1/txn", &[], "method"),
        ("POST", "/v1/txn", &[("if-match", "1")], "if-match"),
        ("POST", "/v1/txn?results=yes", &[], "results"),
        ("POST", "/v1/watch?consistency=ap", &[], "query"),
        ("POST", "/v1/watch", &[("content-encoding", "gzip")], "content-encoding"),
        ("GET", "/v1/lock/a", &[], "method"),
        ("POST", "/v1/lock/?ttl=1s", &[], "key"),
        ("POST", "/v1/lock/a", &[], "ttl"),
        ("POST", "/v1/lock/a?ttl=1s", &[(REQUEST_ID, "a")], REQUEST_ID),
        ("POST", "/v1/lock/a?lease=00000001-00000001-1&ttl=1s", &[], "query"),
        ("PUT", "/v1/lock/a?lease=undefined", &[], "lease"),
        ("DELETE", "/v1/lock/a", &[], "lease"),
    ] {
        let kind = parse(method, uri, headers).unwrap_err().error.kind;
        let is_named = matches!(&kind, ErrorKind::BadRequest { field, .. } if field == expected);
        assert!(is_named, "{method} {uri} {headers:?}: {kind}");
    }
}

#[test]
fn a_watch_needs_one_target_and_no_unknown_field() {
    let parse = |body: &str| watch::parse(body.as_bytes(), Encoding::Text);
    let request = parse("\u{feff}{\"prefix\": \"\", \"position\": null}\r\n").unwrap();
    assert!(request.prefix && request.position.is_empty());
    assert_eq!(watch::parse(br#"{"key": "/w=="}"#, Encoding::Base64).unwrap().key, [0xff][..]);
    assert!(parse(r#"{"key": "a", "position": ""}"#).unwrap_err().to_string().contains("is empty"));
    for body in ["", "{}", r#"{"key": "a", "prefix": "a"}"#, r#"{"key": "a", "from": "w1"}"#] {
        assert!(parse(body).unwrap_err().to_string().contains("send JSON such as"), "{body}");
    }
}

#[test]
fn a_put_without_a_length_does_not_store_an_empty_value() {
    let (head, ()) = Request::put("/v1/kv/a").body(()).unwrap().into_parts();
    assert_eq!(input::parse(&head, false).unwrap_err().status, Some(StatusCode::LENGTH_REQUIRED));
}

#[test]
fn only_names_that_no_web_site_can_own_are_private() {
    for host in ["annulus:7402", "annulus.db.svc", "a.db.svc.cluster.local.:1", "db.INTERNAL"] {
        assert!(is_private_host(host.as_bytes()), "{host}");
    }
    for host in ["example.com", "ai.", "svc.example.com:7402", "laptop.local", ""] {
        assert!(!is_private_host(host.as_bytes()), "{host}");
    }
}

#[test]
fn an_unknown_outcome_never_gets_the_status_of_a_refusal() {
    let status = |error: Error| Failure::from(error).into_response().status().as_u16();
    assert_eq!(status(Error::refused(ErrorKind::NoQuorum)), 503);
    assert_eq!(status(Error::unknown(ErrorKind::NoQuorum)), 504);
    assert_eq!(status(Error::unknown(ErrorKind::Overloaded)), 504);
}

#[tokio::test]
async fn overload_says_that_nothing_was_applied_and_how_long_to_wait() {
    let error = Error::overloaded(annulus_types::Limit::WriteQueue, 2_502);
    let (head, body) = Failure::from(error).into_response().into_parts();
    assert_eq!(head.status.as_u16(), 429);
    assert_eq!(head.headers["retry-after"], "3");
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    let json: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(json["kind"], "Overloaded");
    assert_eq!(json["limit"], "write_queue");
    assert_eq!(json["may_have_applied"], "no");
    assert_eq!(json["retry_after_ms"], 2_502);
}

#[tokio::test]
async fn with_a_request_id_only_a_stored_outcome_or_invalid_input_is_not_applied() {
    for (error, status, applied) in [
        (Error::refused(ErrorKind::NoQuorum), 503, "unknown"),
        (Error::refused(ErrorKind::Overloaded), 429, "unknown"),
        (Error::refused(ErrorKind::Forbidden), 403, "unknown"),
        (Error::bad_request("body", body::INCOMPLETE), 400, "unknown"),
        (Error::bad_request("file", "is empty"), 400, "no"),
        (Error::refused(ErrorKind::OpIdReused), 422, "unknown"),
        (Error::bad_request("ttl", "is too long"), 400, "no"),
    ] {
        let (head, body) = Failure::from(error).respond(true).into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        let json: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!((head.status.as_u16(), &json["may_have_applied"]), (status, &json!(applied)));
    }
}

#[tokio::test]
async fn a_repeat_from_before_a_restore_is_a_conflict_with_an_unknown_outcome() {
    for error in [Error::unknown(ErrorKind::HistoryLost), Error::refused(ErrorKind::HistoryLost)] {
        let (head, body) = Failure::from(standard_status_of(&error)).respond(true).into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        let json: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(head.status, StatusCode::CONFLICT);
        assert_eq!(json["kind"], "HistoryLost");
        assert_eq!(json["may_have_applied"], "unknown");
        assert!(json["message"].as_str().unwrap().contains("before a restore"), "{json}");
    }
}
