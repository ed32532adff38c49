//! `kvctl import` and `kvctl export` against a real node, including resumption after `kill -9`.
//!
//! `ANNULUS_TEST_KEYS` sets the number of keys in the round trip. Run it with `--nocapture` to see the time and the
//! peak memory of each command.

#![expect(clippy::disallowed_methods, reason = "the test works with real files and processes")]

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use annulus_client::{Client, KeyRange};
use annulus_harness::cluster::{Cluster, READY};
use futures_util::StreamExt as _;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{KVCTL, program};

const DEFAULT_KEYS: u64 = 1_500;
/// From this many keys on, every command runs long enough to be killed halfway. Below it, the first checkpoint counts.
const LARGE_RUN_KEYS: u64 = 500_000;
const MAX_PEAK_MIB: u64 = 150;
const TTL: Duration = Duration::from_secs(24 * 3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

struct Fixture {
    cluster: Cluster,
    client: Client,
    dir: TempDir,
}

impl Fixture {
    async fn start(name: &str) -> Self {
        let cluster = Cluster::start_with_lanes(program(), 1, name, 2).await.unwrap();
        let client = cluster.client().await.unwrap();
        Self { cluster, client, dir: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `kvctl` until it exits or `should_kill` holds. Returns its exit code and JSON output, or `None` if killed.
    /// `line` may end in `< FILE`.
    fn run_until(&self, line: &str, should_kill: impl Fn() -> bool) -> Option<(i32, Value)> {
        let started = Instant::now();
        let (line, input) = line.split_once(" < ").unwrap_or((line, "/dev/null"));
        let mut child = Command::new(KVCTL)
            .args(["--timeout", "60s", "--endpoints", &self.cluster.endpoint(1)])
            .args(line.split(' '))
            .current_dir(self.dir.path())
            .env("XDG_STATE_HOME", self.path("state"))
            .stdin(File::open(self.path(input)).unwrap())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut peak_mib = 0;
        while child.try_wait().unwrap().is_none() {
            peak_mib = peak_mib.max(peak_rss_mib(child.id()).unwrap_or(0));
            if should_kill() {
                child.kill().unwrap();
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let (status, elapsed) = (output.status, started.elapsed());
        println!("kvctl {line}: {status}, {elapsed:.1?}, peak RSS {peak_mib} MiB {}", text.trim());
        assert!(peak_mib < MAX_PEAK_MIB);
        Some((status.code()?, serde_json::from_str(&text).unwrap()))
    }

    fn run(&self, line: &str, expected_code: i32) -> Value {
        let (code, output) = self.run_until(line, || false).unwrap();
        assert_eq!(code, expected_code, "{line}: {output}");
        output
    }

    /// Kills an import or export once its checkpoint covers `keys`. Tries again if the command finishes first.
    fn interrupt(&self, line: &str, keys: u64) {
        let words: Vec<&str> = line.split(' ').collect();
        let output = self.path(words[1]);
        let saved = || {
            let (dir, field) = match (words[0], output.extension()) {
                ("import", _) => (self.path("state/annulus"), "written"),
                (_, Some(_)) => (self.path(&format!("{}.kvctl", words[1])), "keys"),
                (_, None) => (output.join(".kvctl"), "keys"),
            };
            let mut paths = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
            let checkpoint = paths.find(|path| {
                let name = path.file_name().unwrap().to_str().unwrap();
                name == "checkpoint" || (name.starts_with("kvctl-") && !name.ends_with(".new"))
            })?;
            serde_json::from_slice::<Value>(&fs::read(checkpoint).ok()?).ok()?[field].as_u64()
        };
        for _ in 0..5 {
            match self.run_until(line, || saved() >= Some(keys)) {
                None if saved().is_some() => return,
                Some((code, answer)) => assert_eq!(code, 0, "{line}: {answer}"),
                None => {}
            }
            if words[0] == "export" {
                fs::remove_file(&output).or_else(|_| fs::remove_dir_all(&output)).unwrap();
            }
        }
        panic!("`{line}` always finished before it could be killed");
    }

    async fn value(&self, key: &'static str) -> Option<String> {
        let found = self.client.get(key).deadline(READY).await.unwrap();
        found.value.map(|value| String::from_utf8(value.to_vec()).unwrap())
    }

    /// Checks that the keys under `prefix` are exactly the first `keys` of [`entry`].
    async fn assert_entries(&self, prefix: &str, keys: u64, has_ttls: bool) {
        let range = KeyRange::prefix(prefix.to_owned());
        let (mut entries, mut count) =
            (self.client.scan(range).unordered().deadline(READY).stream(), 0);
        while let Some(found) = entries.next().await {
            let found = found.unwrap();
            let name = &found.key[prefix.len()..];
            let number = std::str::from_utf8(&name[name.len() - 8..]).unwrap().parse().unwrap();
            let (key, value, ttl) = entry(number);
            assert!(number < keys && name == key && found.value == value, "{prefix}{number}");
            let is_kept = |left| left > TTL / 2 && left <= TTL + Duration::from_secs(60);
            assert_eq!(
                found.expires_in.map(is_kept),
                (ttl && has_ttls).then_some(true),
                "{prefix}{number}"
            );
            count += 1;
        }
        assert_eq!(count, keys, "{prefix}");
    }
}

/// The high-water mark of a running process. Linux only.
fn peak_rss_mib(process: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(kib.trim_end_matches("kB").trim().parse::<u64>().ok()? / 1024)
}

/// A key, its value, and whether it has a TTL. The first values are large, so that an export takes several pages.
fn entry(number: u64) -> (Vec<u8>, Vec<u8>, bool) {
    let starts: [&[u8]; 6] = [b"../", b"/", b"=", b"\xff\0", b"a,\"\n", b"deep/er/"];
    let start = starts.get(number as usize % 100).copied().unwrap_or(b"key:");
    let mut random = fastrand::Rng::with_seed(number);
    let value = match number {
        0..5 => format!("{number:08}").repeat(128 * 1024).into_bytes(),
        _ if number.is_multiple_of(2) => (0..100).map(|_| random.u8(..)).collect(),
        _ => (0..100).map(|_| random.u8(b' '..=b'~')).collect(),
    };
    ([start, format!("{number:08}").as_bytes()].concat(), value, number % 97 == 7)
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let group = |chunk: &[u8]| {
        let bits = chunk.iter().zip([16, 8, 0]).map(|(&byte, shift)| usize::from(byte) << shift);
        let bits: usize = bits.sum();
        [0, 1, 2, 3].map(|n| if n > chunk.len() { b'=' } else { DIGITS[bits >> (18 - 6 * n) & 63] })
    };
    bytes.chunks(3).flat_map(group).map(char::from).collect()
}

/// Writes the entries as an etcd dump, which is a single line and has no TTLs.
fn write_etcd_dump(path: &Path, keys: u64) {
    let mut file = BufWriter::new(File::create(path).unwrap());
    write!(file, r#"{{"header":{{"revision":1}},"kvs":["#).unwrap();
    for number in 0..keys {
        let ((key, value, _), comma) = (entry(number), if number == 0 { "" } else { "," });
        write!(file, r#"{comma}{{"key":"{}","value":"{}"}}"#, base64(&key), base64(&value))
            .unwrap();
    }
    write!(file, r#"],"count":{keys}}}"#).unwrap();
    file.flush().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_survive_a_round_trip_through_every_format_with_each_command_killed() {
    let keys = std::env::var("ANNULUS_TEST_KEYS").map_or(DEFAULT_KEYS, |it| it.parse().unwrap());
    let halfway = if keys >= LARGE_RUN_KEYS { keys / 2 } else { 1 };
    let fixture = Fixture::start("round-trip").await;
    let kill_and_resume = |line: &str, total: &str| {
        fixture.interrupt(line, halfway);
        let output = fixture.run(line, 0);
        assert_eq!(output[total], keys, "{line}");
        assert!(output["resumed"].as_u64().unwrap() >= halfway, "{line}: {output}");
    };

    write_etcd_dump(&fixture.path("etcd.json"), keys);
    kill_and_resume("import etcd.json --prefix source/", "imported");
    fixture.assert_entries("source/", keys, false).await;
    let timed = (0..keys).map(entry).filter(|entry| entry.2).map(|(key, value, _)| {
        let put = fixture.client.put([b"source/", &key[..]].concat(), value);
        put.ttl(TTL).deadline(READY).into_future()
    });
    assert!(futures_util::stream::iter(timed).buffered(64).all(async |put| put.is_ok()).await);

    for output in ["out.jsonl", "out.csv", "out"] {
        kill_and_resume(&format!("export {output} --prefix source/ --strip-prefix"), "exported");
        kill_and_resume(&format!("import {output} --prefix {output}:"), "imported");
        fixture.assert_entries(&format!("{output}:"), keys, true).await;
    }
    let mut names: Vec<_> =
        fs::read_dir(fixture.path("")).unwrap().map(|it| it.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["etcd.json", "out", "out.csv", "out.jsonl", "state"]);
    assert_eq!(fs::read_dir(fixture.path("state/annulus")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn import_validates_first_keeps_the_last_duplicate_and_never_resumes_wrongly() {
    let fixture = Fixture::start("import").await;
    let write = |label: &str, end: &str| {
        let mut text = format!("key,value\nfirst,{label}\n");
        for number in 0..700 {
            writeln!(text, "k{number},{label}\nrepeated,{label}{number}").unwrap();
        }
        fs::write(fixture.path("in.csv"), text + end).unwrap();
    };
    let assert_started_over = |line: &str| assert_eq!(fixture.run(line, 0)["resumed"], 0, "{line}");

    write("a", "k,1,2\n");
    let error = fixture.run("import in.csv", 2);
    assert!(error["message"].as_str().unwrap().starts_with("in.csv: line 1403: "), "{error}");
    assert_eq!(fixture.value("first").await, None);

    // The input changes, but keeps its size.
    write("a", "");
    fixture.interrupt("import in.csv", 1);
    write("b", "");
    assert_started_over("import in.csv");
    assert_eq!(fixture.value("first").await.unwrap(), "b");
    assert_eq!(fixture.value("repeated").await.unwrap(), "b699");

    // The options change, and then the keys of the interrupted run are deleted.
    fixture.interrupt("import in.csv", 1);
    assert_started_over("import in.csv --prefix p:");
    assert_eq!(fixture.value("p:first").await.unwrap(), "b");
    fixture.client.delete("first").deadline(READY).await.unwrap();
    assert_started_over("import in.csv");
    assert_eq!(fixture.value("first").await.unwrap(), "b");

    let export = "export out.jsonl --prefix p:first";
    let exported =
        || serde_json::from_slice::<Value>(&fs::read(fixture.path("out.jsonl")).unwrap());
    fixture.run(export, 0);
    assert!(fixture.run(&format!("{export} --strip-prefix"), 2).to_string().contains("--force"));
    assert_eq!(exported().unwrap(), json!({"key": "p:first", "value": "b"}));
    fixture.run(&format!("{export} --strip-prefix --force"), 0);
    assert_eq!(exported().unwrap(), json!({"key": "", "value": "b"}));
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_input_is_validated_first_and_if_absent_resumes_without_overwriting() {
    let fixture = Fixture::start("import-stdin").await;
    let mut rows = "kept,new\n".to_owned();
    for number in 0..700 {
        writeln!(rows, "k{number},v\nrepeated,{number}").unwrap();
    }
    fs::write(fixture.path("rows"), &rows).unwrap();
    fs::write(fixture.path("cut"), rows + "k,\"v").unwrap();
    fixture.client.put("kept", "old").deadline(READY).await.unwrap();

    let error = fixture.run("import - --no-header < cut", 2);
    assert!(error["message"].as_str().unwrap().starts_with("standard input: line 1402"), "{error}");
    let checked = fixture.run("import /dev/stdin --no-header --skip-lines 1 --dry-run < rows", 0);
    assert_eq!(checked["imported"], 1400);
    assert!(checked["notes"].to_string().contains(": 699; the last record wins"), "{checked}");
    assert_eq!(fixture.value("kept").await.unwrap(), "old");
    assert!(fixture.value("k0").await.is_none() && !fixture.path("state").exists());

    let counts = |output: Value| [output["imported"].clone(), output["existing"].clone()];
    assert_eq!(counts(fixture.run("import - --no-header --if-absent < rows", 0)), [701, 700]);
    assert_eq!(fixture.value("kept").await.unwrap(), "old");

    let line = "import - --no-header --if-absent --prefix p: < rows";
    fixture.client.put("p:kept", "old").deadline(READY).await.unwrap();
    fixture.interrupt(line, 1);
    assert!(fixture.run(line, 0)["resumed"].as_u64() > Some(0));
    for (key, value) in [("p:kept", "old"), ("p:repeated", "0"), ("p:k699", "v")] {
        assert_eq!(fixture.value(key).await.unwrap(), value);
    }
}
