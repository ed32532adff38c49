//! Tests of the exit code and output for every error kind.

use annulus_client::OpIdText;
use annulus_types::{ClusterId, NodeId, Revision, RoutingTable, ShardId, TableVersion, Token};
use serde_json::{Value, json};

use super::*;

const KEY: &str = "read the key";

/// Every error kind, with its exit code when nothing was applied and its specific JSON fields.
fn table() -> Vec<(ErrorKind, u8, Value)> {
    let routes =
        Some(Box::new(RoutingTable { version: TableVersion(9), ..RoutingTable::default() }));
    let text = || "here".to_owned();
    vec![
        (ErrorKind::NotLeader { leader: Some(NodeId(2)) }, 3, json!({"leader": 2})),
        (ErrorKind::NotLeader { leader: None }, 3, json!({"leader": null})),
        (ErrorKind::StaleRoute { routes }, 3, json!({"table_version": 9})),
        (ErrorKind::StaleRoute { routes: None }, 3, json!({"table_version": null})),
        (ErrorKind::Moving { to: Some(NodeId(3)) }, 3, json!({"to": 3})),
        (ErrorKind::NoQuorum, 3, json!({})),
        (ErrorKind::OutcomeUnknown, 4, json!({})),
        (ErrorKind::Overloaded, 3, json!({})),
        (
            ErrorKind::TooStale { limit_us: 5, actual_us: Some(6) },
            3,
            json!({"limit_us": 5, "actual_us": 6}),
        ),
        (ErrorKind::TooStale { limit_us: 5, actual_us: None }, 3, json!({"limit_us": 5})),
        (ErrorKind::PreconditionFailed { current: Some(Revision(7)) }, 1, json!({"current": 7})),
        (ErrorKind::PreconditionFailed { current: None }, 1, json!({"current": null})),
        (ErrorKind::Fenced { current: None }, 1, json!({"current": null})),
        (ErrorKind::WriterExpired, 3, json!({})),
        (ErrorKind::OpIdReused, 3, json!({})),
        (ErrorKind::HistoryLost, 3, json!({})),
        (ErrorKind::Compacted { oldest: Revision(8) }, 3, json!({"oldest": 8})),
        (ErrorKind::Lagged { resume: text() }, 3, json!({"resume": "here"})),
        (ErrorKind::NotReady { reason: text() }, 3, json!({"reason": "here"})),
        (
            ErrorKind::ShardHalted { file: text(), offset: 512 },
            3,
            json!({"file": "here", "offset": 512}),
        ),
        (ErrorKind::DiskFull, 3, json!({})),
        (
            ErrorKind::BadRequest { field: text(), message: "too long".to_owned() },
            2,
            json!({"field": "here"}),
        ),
        (
            ErrorKind::WrongCluster { actual: ClusterId([1; 16]) },
            2,
            json!({"actual": "01010101010101010101010101010101"}),
        ),
        (ErrorKind::UnsupportedVersion, 3, json!({})),
        (ErrorKind::DeadlineExceeded { stage: text() }, 3, json!({"stage": "here"})),
        (ErrorKind::Cancelled, 3, json!({})),
        (ErrorKind::Unauthenticated, 5, json!({})),
        (ErrorKind::Forbidden, 5, json!({})),
        (ErrorKind::Unimplemented, 2, json!({})),
        (ErrorKind::Internal { id: text() }, 3, json!({"id": "here"})),
    ]
}

#[test]
fn every_error_kind_maps_to_the_expected_exit_code() {
    for (kind, code, _) in table() {
        assert_eq!(exit_code(&Error::refused(kind.clone())), code, "{kind:?}");
    }
}

#[test]
fn error_exits_with_4_if_the_change_may_have_been_applied() {
    for (kind, _, _) in table() {
        assert_eq!(exit_code(&Error::unknown(kind.clone())), 4, "{kind:?}");
        let applied = Error { may_have_applied: MayHaveApplied::Yes, ..Error::refused(kind) };
        assert_eq!(exit_code(&applied), 4, "{applied:?}");
    }
}

#[test]
fn full_prefix_exits_like_a_full_disk() {
    let full = Error::bad_request("quota", "prefix \"a/\" is full");
    let Answer { err, code, .. } = answer(&full, Format::Table, &[], "read the key");
    assert_eq!(code, 3);
    assert!(err.starts_with("error: prefix \"a/\" is full (BadRequest); nothing was"), "{err}");
    assert!(err.contains("`kvctl quota list`") && !err.contains("--help"), "{err}");
    let midway = Error { may_have_applied: MayHaveApplied::Yes, ..full };
    let Answer { err, code, .. } = answer(&midway, Format::Table, &[], "read the key");
    assert_eq!(code, 4);
    assert!(err.contains("only a part was applied; run it again once `kvctl quota list`"), "{err}");
}

#[test]
fn reads_never_have_an_unknown_outcome() {
    let error = nothing_applied(Error::unknown(ErrorKind::Internal { id: "x".to_owned() }));
    assert_eq!(exit_code(&error), 3);
    let broken = nothing_applied(Error::unknown(ErrorKind::OutcomeUnknown));
    assert_eq!(exit_code(&broken), 3, "{broken:?}");
}

#[test]
fn error_advice_says_how_to_check_the_effect_of_the_failed_command() {
    let unknown = Error::unknown(ErrorKind::OutcomeUnknown);
    let text = answer(&unknown, Format::Table, &[], "check `kvctl nodes`").err;
    assert!(text.ends_with("; check `kvctl nodes` before retrying\n"), "{text}");
    assert!(!text.contains("key"), "{text}");
}

#[test]
fn every_error_kind_prints_as_one_json_document_with_its_own_fields() {
    for (kind, code, own) in table() {
        let mut error = Error::refused(kind);
        error.retry_after_ms = 40;
        let answer = answer(&error, Format::Json, &[], "");
        assert_eq!((answer.out.len(), answer.code), (0, code));
        assert_eq!(answer.err.matches('\n').count(), 1, "{}", answer.err);
        let message = match &error.kind {
            ErrorKind::BadRequest { message, .. } => message.clone(),
            kind => kind.to_string(),
        };
        let mut expected = json!({
            "kind": error.kind.name(),
            "message": message,
            "may_have_applied": "no",
            "retry_after_ms": 40,
        });
        for (name, value) in own.as_object().unwrap() {
            expected[name] = value.clone();
        }
        assert_eq!(serde_json::from_str::<Value>(&answer.err).unwrap(), expected);
    }
}

#[test]
fn every_error_kind_prints_as_one_line_with_endpoints_outcome_and_advice() {
    let endpoints = ["a:1".to_owned(), "b:2".to_owned()];
    for (kind, _, _) in table() {
        let refused = Error::refused(kind.clone());
        let answer = answer(&refused, Format::Table, &endpoints, KEY);
        let parts: Vec<&str> = answer.err.trim_end().rsplitn(3, "; ").collect();
        assert_eq!(parts.len(), 3, "{}", answer.err);
        assert_eq!(parts[1], "nothing was applied", "{}", answer.err);
        assert!(answer.err.ends_with('\n') && answer.err.matches('\n').count() == 1);
        assert!(parts[2].contains(kind.name()), "{}", answer.err);
        if !matches!(kind, ErrorKind::BadRequest { .. }) {
            assert!(parts[2].contains("endpoints a:1, b:2"), "{}", answer.err);
        }
    }
}

#[test]
fn message_states_whether_the_change_was_applied() {
    let printed = |error: &Error| answer(error, Format::Table, &["n:1".to_owned()], KEY).err;
    assert_eq!(
        printed(&Error::unknown(ErrorKind::NoQuorum)),
        "error: no leader could be reached, or its replicas did not answer in time (NoQuorum, endpoints n:1); the \
         change may have been applied; read the key before retrying, and see `kvctl status` for the cause\n"
    );
    let overloaded = Error::from(annulus_types::Error::overloaded(Limit::WriteQueue, 20));
    assert_eq!(
        printed(&overloaded),
        "error: the group has more writes queued than it can finish in time, or is at its limit of 8192 operations, \
         32 MiB, or its share of 1/8 of `memory`; keep fewer writes in flight, or add nodes (Overloaded, endpoints \
         n:1); nothing was applied; wait 22 ms, then try again\n"
    );
    let json = document(&overloaded);
    assert!(
        json.contains(r#""limit":"write_queue""#) && json.contains("8192 operations"),
        "{json}"
    );
    let two_lines = Error::bad_request("key", "first\r\nsecond");
    assert_eq!(
        printed(&two_lines),
        "error: key: first second (BadRequest); nothing was applied; fix the command (see \
         --help)\n"
    );
}

#[test]
fn advice_names_the_remedy_if_a_plain_retry_cannot_help() {
    for (error, remedy) in [
        (Error::refused(ErrorKind::NoQuorum), "; run `kvctl status`"),
        (Error::refused(ErrorKind::NotLeader { leader: None }), "; run `kvctl status`"),
        (Error::bad_request("force", "the cluster is not empty"), "; add --force"),
    ] {
        let text = answer(&error, Format::Table, &[], KEY).err;
        assert!(text.contains(remedy) && !text.contains("try again"), "{text}");
    }
}

#[test]
fn error_for_an_unknown_outcome_suggests_the_op_status_command() {
    let op = OpIdText {
        cluster: ClusterId([7; 16]),
        shard: ShardId(5),
        writer: Revision(40),
        seq: 3,
        token: Token(9),
    };
    let unknown = Error { op: Some(op), ..Error::unknown(ErrorKind::OutcomeUnknown) };
    let table = answer(&unknown, Format::Table, &["n:1".to_owned()], KEY);
    assert_eq!(
        table.err,
        format!(
            "error: the outcome is not known (OutcomeUnknown, endpoints n:1); the change may have been \
             applied; run `kvctl op status {op}` before retrying\n"
        )
    );
    let json = answer(&unknown, Format::Json, &[], KEY);
    let document: Value = serde_json::from_str(&json.err).unwrap();
    assert_eq!((document["op"].as_str(), json.code), (Some(op.to_string().as_str()), 4));

    let applied = Error { may_have_applied: MayHaveApplied::Yes, ..unknown.clone() };
    let table = answer(&applied, Format::Table, &[], KEY);
    assert!(table.err.contains(&format!("kvctl op status {op}")), "{}", table.err);
    assert_eq!((nothing_applied(unknown).op, table.code), (None, 4));
}

#[test]
fn failed_handshake_and_ended_lease_are_not_usage_errors() {
    for (error, code, advice) in [
        (Error::bad_request("tls", "unknown CA"), exit::DENIED, "check --ca"),
        (Error::refused(ErrorKind::Forbidden), exit::DENIED, "kvctl auth whoami"),
        (annulus_types::Error::lease_ended().into(), exit::NO, "kvctl lease grant"),
        // An earlier attempt may have been applied before the refusal.
        (Error::unknown(ErrorKind::Unauthenticated), exit::UNKNOWN, "before retrying"),
    ] {
        let answer = answer(&error, Format::Table, &[], KEY);
        assert_eq!((answer.code, answer.err.contains(advice)), (code, true), "{}", answer.err);
    }
}
