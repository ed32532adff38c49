//! `kvctl export` and copies through `kvctl scan` against a real node: streams, failures, leases, queues and snapshots.

use std::cell::Cell;
use std::fs;
use std::process::{Command, Stdio};

use annulus_client::{Client, KeyRange};
use annulus_harness::cluster::{Cluster, READY};
use annulus_harness::process::wait_until;
use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Finished, KVCTL, connect, kvctl_command, program, run, signal};

/// With values of 256 KiB, these keys fill several pages.
const LARGE_KEYS: usize = 24;

struct Fixture {
    cluster: Cluster,
    client: Client,
    dir: TempDir,
}

impl Fixture {
    /// Runs a shell script in which `kvctl` talks to the cluster.
    async fn shell(&self, script: &str) -> Finished {
        let endpoint = self.cluster.endpoint(1);
        let kvctl = format!("kvctl() {{ '{KVCTL}' --timeout 30s --endpoints {endpoint} \"$@\"; }}");
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("{kvctl}\n{script}"));
        command.current_dir(&self.dir).env("XDG_STATE_HOME", self.dir.path());
        run(command, READY).await
    }

    /// The names in the directory that start with `prefix`.
    fn names(&self, prefix: &str) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with(prefix)).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_are_complete_or_fail_and_say_what_they_leave_out() {
    let cluster = Cluster::start_with_lanes(program(), 1, "export", 2).await.unwrap();
    let client = connect(&cluster).await;
    for number in 0..LARGE_KEYS {
        client.put(format!("{{large}}{number}"), vec![b'v'; 256 * 1024]).await.unwrap();
    }
    client.put("small/a", "1").await.unwrap();
    let fixture = Fixture { cluster, client, dir: tempfile::tempdir().unwrap() };
    Box::pin(streams_hold_only_rows(&fixture)).await;
    Box::pin(dry_run_writes_nothing(&fixture)).await;
    Box::pin(full_disk_keeps_the_previous_export(&fixture)).await;
    Box::pin(stopped_export_with_force_leaves_nothing(&fixture)).await;
    Box::pin(leased_keys_are_counted_or_marked(&fixture)).await;
    Box::pin(append_works_in_a_copy_of_a_queue(&fixture)).await;
    Box::pin(snapshot_has_the_same_rows_and_never_resumes(&fixture)).await;
    Box::pin(snapshots_keep_the_total_during_transfers(&fixture)).await;
}

async fn streams_hold_only_rows(fixture: &Fixture) {
    for (script, rows) in [
        ("kvctl export - --prefix small/", "{\"key\":\"small/a\",\"value\":\"1\"}\n"),
        ("kvctl export /dev/stdout --prefix small/ --format csv --no-header", "small/a,1,,,\n"),
        (
            "mkfifo pipe.csv; kvctl export pipe.csv --prefix small/ & cat pipe.csv; wait $!",
            "key,value,ttl,key_base64,value_base64\nsmall/a,1,,,\n",
        ),
    ] {
        let finished = fixture.shell(script).await;
        finished.assert(0, "\"exported\":1,");
        assert_eq!(finished.stdout, rows);
    }
    let closed = fixture.shell("(kvctl export -; echo \"exit $?\" >&2) | true").await;
    closed.assert(0, "standard output");
    closed.assert(0, "exit 3");

    // An export that cannot connect must not pass for the export of no keys.
    let unconnected = "kvctl export - --ca missing.pem 2>/dev/null | kvctl import -";
    fixture.shell(unconnected).await.assert(2, "kvctl export failed");

    // Without a header, the first key must not be taken for JSON or a byte order mark.
    for key in ["{tag}a", "\u{feff}a"] {
        fixture.client.put(key, "1").await.unwrap();
        let export = format!("kvctl export - --format csv --no-header --prefix '{key}'");
        let script = format!("{export} | kvctl import - --no-header --prefix copy:");
        fixture.shell(&script).await.assert(0, "");
        for key in [key.to_owned(), format!("copy:{key}")] {
            assert!(fixture.client.get(key.clone()).await.unwrap().value.is_some(), "{key:?}");
            fixture.client.delete(key).await.unwrap();
        }
    }
}

async fn dry_run_writes_nothing(fixture: &Fixture) {
    for path in ["dry.csv", "dry/deep/"] {
        let view = fixture.shell(&format!("kvctl export {path} --dry-run")).await.json();
        assert_eq!((&view["exported"], &view["dry_run"]), (&json!(LARGE_KEYS + 1), &json!(true)));
    }
    assert!(fixture.names("dry").is_empty());
    fixture.shell("touch taken.csv; kvctl export taken.csv --dry-run").await.assert(2, "--force");
    for path in ["taken.csv/", "taken.csv/a.csv"] {
        fixture.shell(&format!("kvctl export {path} --dry-run")).await.assert(2, "not a directory");
    }
}

async fn full_disk_keeps_the_previous_export(fixture: &Fixture) {
    // The limit lies between the first page and the total, whether the shell's blocks have 512 or 1,024 bytes.
    let full = "trap '' XFSZ; ulimit -f 5632; kvctl";
    fixture.shell("echo previous > full.csv").await.assert(0, "");
    for command in ["export full.csv --force", "export - > cut", "scan -o jsonl > cut"] {
        fixture.shell(&format!("{full} {command}")).await.assert(3, "DiskFull");
    }
    assert_eq!(fixture.names("full"), ["full.csv"]);
    assert_eq!(fixture.shell("cat full.csv").await.stdout, "previous\n");

    for (flags, note) in [("", "resumed an export that started"), ("--force", "started afresh")] {
        let failed =
            fixture.shell(&format!("rm -f again.jsonl; {full} export again.jsonl -o table")).await;
        failed.assert(3, "run the command again to resume");
        let view = fixture.shell(&format!("kvctl export again.jsonl {flags}")).await.json();
        assert_eq!(view["exported"], LARGE_KEYS + 1);
        assert_eq!(view["resumed"] == 0, flags == "--force");
        assert!(view["notes"][0].as_str().unwrap().contains(note), "{view}");
        assert_eq!(fixture.names("again"), ["again.jsonl"]);
    }
}

async fn stopped_export_with_force_leaves_nothing(fixture: &Fixture) {
    let partial = fixture.dir.path().join("stopped.jsonl.kvctl/partial");
    let command =
        kvctl_command(&fixture.cluster.endpoints(), ["export", "stopped.jsonl", "--force"]);
    let mut command = tokio::process::Command::from(command);
    command
        .current_dir(&fixture.dir)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    wait_until("the export has written rows", READY, || async {
        partial.metadata().is_ok_and(|it| it.len() > 0)
            || fixture.names("stopped") == ["stopped.jsonl"]
    })
    .await
    .unwrap();
    signal(&child, Signal::TERM);
    // The export may finish before the signal arrives.
    let code = child.wait().await.unwrap().code();
    let expected = if code == Some(0) { vec!["stopped.jsonl"] } else { vec![] };
    assert_eq!(fixture.names("stopped"), expected, "{code:?}");
}

async fn leased_keys_are_counted_or_marked(fixture: &Fixture) {
    let lock = fixture.client.lock("small/lock").ttl(READY).try_acquire().await.unwrap().unwrap();
    let view = fixture.shell("kvctl export leased.jsonl --prefix small/").await.json();
    assert_eq!((&view["exported"], &view["leased"]), (&json!(1), &json!(1)));
    let rows = fixture.shell("kvctl scan --prefix small/ -o json").await.json();
    assert_eq!((&rows[0]["lease"], &rows[1]["lease"]), (&Value::Null, &json!(true)));
    lock.release().await.unwrap();

    // In another cluster, the marker of a restore would block all backups.
    fixture.client.put("annulus/restore-in-progress", "x").await.unwrap();
    let view = fixture.shell("kvctl export half.jsonl --prefix annulus/").await.json();
    assert!(view["exported"] == 0 && view["notes"].to_string().contains("restore"), "{view}");
    let copy = "kvctl scan --prefix annulus/ -o jsonl | kvctl import -";
    assert_eq!(fixture.shell(copy).await.json()["skipped"], 1);
    fixture.client.delete("annulus/restore-in-progress").await.unwrap();

    fixture.client.put("annulus/{standby}/promoted", "x").await.unwrap();
    let view = fixture.shell("kvctl export own.jsonl --prefix annulus/").await.json();
    assert!(view["exported"] == 0 && view["notes"].to_string().contains("promotion: 1"), "{view}");
    fixture.client.delete("annulus/{standby}/promoted").await.unwrap();
}

async fn append_works_in_a_copy_of_a_queue(fixture: &Fixture) {
    let client = &fixture.client;
    let first = client.append("{jobs}/", "1").await.unwrap().key;
    client.append("{jobs}/", "2").await.unwrap();
    client.delete(first).await.unwrap();
    let view = fixture.shell("kvctl export jobs.csv --prefix '{jobs}/'").await.json();
    assert!(view["notes"][0].as_str().unwrap().contains("counter"), "{view}");
    fixture.shell("kvctl import jobs.csv --prefix copy:").await.assert(0, "");
    assert_eq!(client.append("copy:{jobs}/", "3").await.unwrap().number, 3);
    assert_eq!(client.count(KeyRange::prefix("copy:{jobs}/")).await.unwrap().count, 2);
}

async fn snapshot_has_the_same_rows_and_never_resumes(fixture: &Fixture) {
    for flags in ["", "--prefix '{jobs}/' --strip-prefix --format csv", "--prefix none/"] {
        let plain = fixture.shell(&format!("kvctl export - {flags} | sort")).await;
        let snapshot = fixture.shell(&format!("kvctl export - {flags} --snapshot | sort")).await;
        snapshot.assert(0, "\"exported\":");
        assert!(snapshot.stdout == plain.stdout, "{flags}: {}", snapshot.stderr);
    }
    let lock = fixture.client.lock("small/lock").ttl(READY).try_acquire().await.unwrap().unwrap();
    let export = "kvctl export tree --prefix small/ --snapshot";
    let view = fixture.shell(export).await.json();
    assert!(view["exported"] == 1 && view["leased"].as_u64().unwrap() >= 1, "{view}");
    assert_eq!(fixture.shell("cat tree/a").await.stdout, "1");
    fixture.shell(export).await.assert(2, "--snapshot never resumes");
    lock.release().await.unwrap();

    let full = "trap '' XFSZ; ulimit -f 5632; kvctl export lost.jsonl --snapshot";
    fixture.shell(full).await.assert(3, "DiskFull");
    assert!(fixture.names("lost").is_empty());
}

async fn snapshots_keep_the_total_during_transfers(fixture: &Fixture) {
    const PAIRS: usize = 8;
    let (transfers, is_done) = (Cell::new(0_i64), Cell::new(false));
    let transfer = async |pair: usize| {
        while !is_done.get() {
            let (from, to) = (format!("account:from-{pair}"), format!("account:to-{pair}"));
            fixture.client.txn().incr(from, -1).incr(to, 1).await.unwrap();
            transfers.set(transfers.get() + 1);
        }
    };
    let audits = async {
        for _ in 0..8 {
            let before = transfers.get();
            wait_until("transfers run", READY, || async { transfers.get() > before })
                .await
                .unwrap();
            let export = fixture.shell("kvctl export - --prefix account: --snapshot").await;
            export.assert(0, "");
            let balance = |line: &str| {
                let row: Value = serde_json::from_str(line).unwrap();
                row["value"].as_str().unwrap().parse::<i64>().unwrap()
            };
            let balances: Vec<i64> = export.stdout.lines().map(balance).collect();
            assert_eq!(balances.iter().sum::<i64>(), 0, "{}", export.stdout);
            assert!(balances.iter().filter(|it| **it > 0).sum::<i64>() > before);
        }
        is_done.set(true);
    };
    tokio::join!(join_all((0..PAIRS).map(|pair| Box::pin(transfer(pair)))), Box::pin(audits));
}
