//! The records of actions, and the outputs of the audit log.

use std::fs::{self, OpenOptions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use annulus_runtime::{Disk as _, RealDisk};
use serde_json::{Value, json};

use super::files::Fixture;
use super::*;
use crate::audit::output::Output;
use crate::audit::{MAX_RECORDS_PER_SECOND, QUEUE_RECORDS};

fn open() -> (Fixture, Arc<Authority>) {
    let fixture = Fixture::new();
    fixture.publish(&[]);
    let authority = fixture.open().unwrap();
    change(&authority, &user("app", &["monitor"]));
    (fixture, authority)
}

fn declare(caller: &Caller, action: &str) -> &'static str {
    outcome(caller.declare(v1::Declaration { action: action.into(), detail: "a\nb".into() }))
}

#[tokio::test(start_paused = true)]
async fn new_file_is_private_also_after_rotation() {
    let (fixture, authority) = open();
    let path = fixture.dir.path().join("audit");
    let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o600);
    RealDisk.rename(&path, &path.with_extension("1")).unwrap();
    drop(named(&authority, "root").action("change", String::new()));
    assert_eq!(fixture.audit_log().await[0]["result"], "Cancelled");
    assert_eq!(mode(), 0o600);
}

#[tokio::test(start_paused = true)]
async fn flood_of_declarations_is_summarised_and_hides_no_other_user() {
    let (fixture, authority) = open();
    let app = named(&authority, "app");
    assert_eq!(declare(&app, "/annulus.v1.Admin/ChangeAuth"), "BadRequest");
    for _ in 0..MAX_RECORDS_PER_SECOND + 300 {
        assert_eq!(declare(&app, "export"), "ok");
    }
    assert_eq!(declare(&named(&authority, "stranger"), "export"), "Forbidden");
    declare(&named(&authority, "root"), "restore");

    let records = fixture.audit_log().await;
    let [flood @ .., refusal, other, skipped] = &records[..] else { panic!("{records:?}") };
    assert_eq!(refusal["user"], "stranger");
    assert_eq!(flood.len(), MAX_RECORDS_PER_SECOND as usize);
    let fields = ["event", "user", "call", "result", "detail"].map(|name| &other[name]);
    assert_eq!(fields, ["declared", "root", "restore", "started", "a\nb"]);
    assert_eq!((&skipped["event"], &skipped["users"]), (&json!("skipped"), &json!({ "app": 300 })));
}

#[tokio::test(start_paused = true)]
async fn series_gets_one_record_per_user_and_minute() {
    let (fixture, authority) = open();
    for expected in [2, 4] {
        for user in ["app", "root", "app", "root"] {
            named(&authority, user)
                .data_action("purge", String::new())
                .in_series("a".into())
                .end(None);
        }
        named(&authority, "app").data_action("redirected", String::new()).discard();
        assert_eq!(fixture.audit_log().await.len(), expected);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
}

#[test]
fn dash_is_standard_output() {
    assert!(matches!(Output::open("-".as_ref()), Ok(Output::Stream(..))));
}

#[tokio::test]
async fn pipe_that_stalls_or_closes_loses_only_counted_records() {
    let fixture = Fixture::new();
    let path = fixture.dir.path().join("audit");
    let make_pipe = || {
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
    };
    let read_line = |index: usize| {
        let path = path.clone();
        tokio::task::spawn_blocking(move || {
            let mut lines =
                BufReader::new(OpenOptions::new().read(true).open(path).unwrap()).lines();
            lines.nth(index).unwrap().unwrap().parse::<Value>().unwrap()
        })
    };
    make_pipe();
    fixture.publish(&[]);
    let authority = fixture.open().unwrap();
    let act = || named(&authority, "root").action("change", String::new()).end(None);

    // The pipe has no reader yet.
    (0..QUEUE_RECORDS + 7).for_each(|_| act());
    assert_eq!(authority.lost_audit_records(), 7);
    let last = read_line(QUEUE_RECORDS).await.unwrap();
    assert_eq!((&last["event"], &last["count"]), (&json!("lost"), &json!(7)));

    let is_counted = async {
        while authority.lost_audit_records() == 7 {
            act();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), is_counted).await.unwrap();

    RealDisk.remove_file(&path).unwrap();
    make_pipe();
    act();
    let next = tokio::time::timeout(Duration::from_secs(30), read_line(0)).await.unwrap().unwrap();
    assert_eq!(next["call"], "change");
}
