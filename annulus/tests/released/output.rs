//! The JSON of commands and the HTTP answers of nodes, gathered from a cluster that works.
//!
//! A field has a line with its path and the type of its value. A field that is null when the list is made has
//! none, so the cluster is first brought to where every field says something.

use std::collections::BTreeSet;
use std::future::ready;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_client::{Client, NodeChange, NodeChangeKind, OpIdText, Revision};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::{Process, wait_until};
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_runtime::{Env, UNOPTIMISED_NOTE};
use annulus_types::token_of;
use serde_json::Value;

use crate::data::kvctl;
use crate::offers;

const LONG: Duration = Duration::from_secs(30);
/// Of the node that shall get more than it has.
const WEIGHT: u32 = 300;

/// A line for each field below `path`. Fields that are called by a number are entries of a map.
fn fields(path: &str, value: &Value, lines: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Object(object) => {
            for (name, value) in object {
                let name = if name.parse::<u64>().is_ok() { "*" } else { name };
                fields(&format!("{path}.{name}"), value, lines);
            }
            return;
        }
        Value::Array(items) => {
            items.iter().for_each(|item| fields(&format!("{path}[]"), item, lines));
            return;
        }
        // No release prints this note.
        Value::String(text) if Some(text.as_str()) == UNOPTIMISED_NOTE => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    lines.insert(format!("{path}: {kind}"));
}

/// Runs a command and notes what it prints, as that of `name`; returns the last document.
fn ask(cluster: &Cluster, lines: &mut BTreeSet<String>, name: &str, words: &str) -> Value {
    let words: Vec<&str> = name.split(' ').chain(words.split_whitespace()).collect();
    let output = kvctl(cluster, &words);
    let (path, printed) = if output.stdout.is_empty() {
        ("kvctl error".to_owned(), &output.stderr)
    } else {
        (format!("kvctl {name} "), &output.stdout)
    };
    let documents = serde_json::Deserializer::from_slice(printed).into_iter();
    let documents = documents.map(|it| it.unwrap_or_else(|error| panic!("{error}: {output:?}")));
    documents.inspect(|value| fields(&path, value, lines)).last().unwrap()
}

/// Repeats a command until it has a number at `pointer`. Some figures are null until the nodes have reported them.
async fn ask_until(
    cluster: &Cluster,
    lines: &mut BTreeSet<String>,
    (name, words): (&str, &str),
    pointer: &str,
) {
    let has_figure =
        || ready(ask(cluster, lines, name, words).pointer(pointer).is_some_and(Value::is_number));
    wait_until(&format!("kvctl {name} prints {pointer}"), LONG, has_figure).await.unwrap();
}

/// An addition that was applied, by its id, which the client library tells only when it is in doubt.
async fn applied(cluster: &Cluster, client: &Client, key: &str) -> OpIdText {
    let env = Env::real().unwrap();
    let token = token_of(key.as_bytes());
    let found = client.get(key.to_owned()).deadline(LONG).await.unwrap();
    let at = cluster.endpoint(u16::try_from(found.receipt.node.0).unwrap());
    let mut kv = KvClient::new(annulus_peers::channel(&env, &at).await.unwrap());
    let opening = v1::OpenWriterRequest { header: None, token: token.0 };
    let writer = kv.open_writer(opening).await.unwrap().into_inner().writer;
    let op = v1::OpId { writer, seq: 1, ..Default::default() };
    let header = Some(v1::RequestHeader { op: Some(op), ..Default::default() });
    let incr =
        v1::IncrRequest { header, key: key.to_owned().into(), delta: 1, ..Default::default() };
    kv.incr(incr).await.unwrap();
    let (cluster, shard) = (client.routes().await.unwrap().cluster, found.receipt.shard);
    OpIdText { cluster, shard, writer: Revision(writer), seq: 1, token }
}

/// Waits until homes lead, then has the manager want moves that it may not begin.
async fn settle(cluster: &Cluster, client: &Client) {
    wait_until("every group is led by its home", LONG, || async {
        let groups = kvctl(cluster, &["groups"]);
        let groups: Vec<Value> = serde_json::from_slice(&groups.stdout).unwrap_or_default();
        !groups.is_empty() && groups.iter().all(|group| group["leader"] == group["home"])
    })
    .await
    .unwrap();
    let admin = client.admin().deadline(LONG);
    admin.pause_rebalance(true, false).await.unwrap();
    let change = NodeChange { node: 4, change: Some(NodeChangeKind::Weight(WEIGHT)) };
    admin.change_node(change, false).await.unwrap();
}

/// Finishes the upgrade, and runs the commands that 0.1.3 added.
fn commands_of_0_1_3(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    let dir = cluster.path().display();
    let mut ask = |name: &str, words: &str| ask(cluster, lines, name, words);
    for (name, words) in [
        ("upgrade finish", "--dry-run"),
        ("upgrade finish", "--yes"),
        ("upgrade status", ""),
        ("settings get", ""),
        ("moves", "--wait"),
        ("append", "{out}/ one --ttl 5m"),
        ("scan", "{out} --receipt"),
        ("scan", "{out} --delimiter /"),
        ("count", "{out} --receipt"),
        ("watch", "--prefix {out}/ --initial --limit 1 --show-position"),
        ("elect", "{out}"),
        ("export", &format!("{dir}/out.jsonl --prefix {{out}}")),
        ("import", &format!("{dir}/out.jsonl")),
        ("delete", "--prefix {out} --dry-run"),
        ("delete", "--prefix {out} --yes"),
        ("backup", &format!("{dir}/backups")),
        ("backup", &format!("{dir}/backups --incremental")),
        ("backup list", &format!("{dir}/backups")),
        ("backup verify", &format!("{dir}/backups")),
        ("restore", &format!("{dir}/backups --force --dry-run")),
        ("what-if", "--add-nodes 1"),
        ("what-if", "--lose-node 2,3"),
        ("auth role grant", "reader read --prefix out: --yes"),
        ("auth user add", "ada reader --yes"),
        ("auth user limit", "ada 100 --yes"),
        ("auth token create", "ada --ttl 1h --yes"),
        ("auth role list", ""),
        ("auth user list", ""),
        ("auth token list", ""),
        ("auth status", ""),
        ("auth whoami", ""),
    ] {
        ask(name, words);
    }
    let lease = ask("lease grant", "--ttl 5m")["lease"].as_str().unwrap().to_owned();
    ask("lease keep-alive", &format!("{lease} --once"));
    ask("lease inspect", &lease);
    ask("lease revoke", &lease);
}

#[expect(clippy::disallowed_methods, reason = "the folder of a test")]
fn write_file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.path().join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Runs the commands and flags that 0.1.4 added. They use the files of [`commands_of_0_1_3`].
fn commands_of_0_1_4(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    const RECIPIENT: &str = "age1u8h9xz5zensqcznen532ez5c9wntw9ktpesqvf6hf5nmye30xgfq3w7dca";

    let dir = cluster.path().display();
    let incr = r#"{"op": "incr", "key": "out:txn", "by": 1, "max": 1}"#;
    let txn = write_file(cluster, "txn.jsonl", incr);
    for (name, words) in [
        ("txn", format!("-f {txn} --results").as_str()),
        // This time the sum is out of bounds.
        ("txn", &format!("-f {txn}")),
        ("expire", "out:txn 5m"),
        ("get", "--atomic out:txn fix:count"),
        ("persist", "out:txn"),
        ("put", "out:txn 1 --explain"),
        ("get", "out:txn --explain"),
        ("import", &format!("{dir}/out.jsonl --if-absent")),
        ("backup", &format!("{dir}/packed --compress --encrypt-to {RECIPIENT}")),
        ("backup", &format!("{dir}/packed --compress --encrypt-to {RECIPIENT}")),
        ("backup list", &format!("{dir}/packed")),
        ("backup prune", &format!("{dir}/packed --keep 1 --dry-run")),
        ("backup verify", &format!("{dir}/backups --all")),
        ("restore", &format!("{dir}/backups --missing --dry-run")),
    ] {
        ask(cluster, lines, name, words);
    }
}

/// Starts a command that runs until the result is dropped.
fn spawn(cluster: &Cluster, name: &str, words: &str) -> Process {
    let endpoints = cluster.endpoints().join(",");
    let args = ["kvctl", "--endpoints", &endpoints, "--timeout", "30s", "-o", "json", name];
    let args = args.into_iter().chain(words.split(' '));
    Process::spawn(name, Path::new(env!("CARGO_BIN_EXE_annulus")), args, cluster.path()).unwrap()
}

/// Waits until a running command prints a document that has `field`, and notes that document.
async fn follow(process: &Process, field: &str, lines: &mut BTreeSet<String>) {
    let printed = || {
        let log = std::fs::read_to_string(process.log()).unwrap();
        let mut documents = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        documents.find(|document| !document[field].is_null())
    };
    let what = format!("kvctl {} prints {field}", process.name());
    wait_until(&what, LONG, || async { printed().is_some() }).await.unwrap();
    fields(&format!("kvctl {} ", process.name()), &printed().unwrap(), lines);
}

/// Runs the commands of 0.1.4 that do not end by themselves, or that inspect such a command.
async fn lasting_commands_of_0_1_4(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    let candidates = ["a", "b"].map(|value| spawn(cluster, "elect", &format!("out:lock {value}")));
    wait_until("one candidate leads and the other waits", LONG, || async {
        let status = kvctl(cluster, &["lock", "out:lock", "--status"]).stdout;
        let status: Value = serde_json::from_slice(&status).unwrap_or_default();
        status["holder"].is_object() && status["queue"][0].is_object()
    })
    .await
    .unwrap();
    let status = ask(cluster, lines, "lock", "out:lock --status");
    let lease = status["holder"]["lease"].as_str().unwrap();
    ask(cluster, lines, "lease list", "");
    ask(cluster, lines, "lease inspect", &format!("{lease} --keys"));
    ask(cluster, lines, "scan", "out:lock");
    ask(cluster, lines, "unlock", "out:lock --yes");
    drop(candidates);

    let policy = write_file(cluster, "policy.toml", "max-nodes = 4\ninterval = \"1s\"\n");
    follow(&spawn(cluster, "autoscale", &format!("--policy {policy}")), "target", lines).await;

    let target = single_node("released-mirror").await;
    let words = format!("--to {} --prefix {{out}}", target.endpoint(1));
    follow(&spawn(cluster, "mirror", &words), "lag_ms", lines).await;
    ask(cluster, lines, "mirror", &format!("{words} --reset"));
}

/// Starts an empty cluster with one node and one shard.
async fn single_node(name: &str) -> Cluster {
    let layout = Layout { nodes: 1, ..Layout::default() };
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let mut target = Cluster::prepare(program, name, &layout).unwrap();
    target.start_node(1).unwrap();
    let client = target.client().await.unwrap();
    let init = || async { client.init(1, 0, 1).await.is_ok() };
    wait_until("the target is initialized", LONG, init).await.unwrap();
    target.wait_ready().await.unwrap();
    target
}

/// Runs the commands and flags that 0.1.5 added.
async fn commands_of_0_1_5(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    let dir = cluster.path().display();
    for (name, words) in [
        ("quota set", "out: --keys 1000 --bytes 1MiB --yes"),
        ("quota list", ""),
        ("quota remove", "out: --yes"),
        ("quota set", "cache: --keys 1000 --bytes 1MiB --evict --yes"),
        ("settings set", "replication 2 --dry-run"),
        ("export", &format!("{dir}/snapshot.jsonl --snapshot --prefix {{out}}")),
    ] {
        ask(cluster, lines, name, words);
    }
    let usage = r#"annulus_quota_used_keys{prefix="cache:"}"#;
    let has_usage = || async { http(&cluster.http(1), "metrics").contains(usage) };
    wait_until("node 1 exports the cache's usage", LONG, has_usage).await.unwrap();
    metrics(cluster, lines);

    let log = format!("{dir}/logged");
    let logger = spawn(cluster, "backup", &format!("{log} --follow"));
    follow(&logger, "restorable_to", lines).await;
    for name in ["status", "doctor"] {
        ask_until(cluster, lines, (name, ""), "/backup_log/age_ms").await;
    }
    drop(logger);
    let standby = single_node("released-standby").await;
    ask(&standby, lines, "restore", &format!("{log} --at latest --dry-run"));
    follow(&spawn(&standby, "restore", &format!("{log} --follow")), "as_of", lines).await;
    ask(&standby, lines, "restore", &format!("{log} --promote --yes"));
}

/// Runs the commands and flags that 0.1.6 added. They use the backup log of [`commands_of_0_1_5`].
async fn commands_of_0_1_6(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    let log = format!("{}/logged", cluster.path().display());
    ask(cluster, lines, "settings set", "balance load --dry-run");
    ask(cluster, lines, "backup list", &format!("{log} --log"));
    ask(cluster, lines, "restore", &format!("{log} --at latest --missing --dry-run"));
    let group = ask(cluster, lines, "groups", "")[0]["id"].to_string();
    for (name, words, pointer) in [
        ("explain group", group.as_str(), "/measured/bytes"),
        ("explain node", "4", "/measured/bytes"),
        ("rebalance plan", "", "/before/1/bytes"),
        ("what-if", "--add-nodes 1", "/before/load"),
        ("settings set", "replication 2 --dry-run", "/plan/nodes/0/requests_per_second_before"),
    ] {
        ask_until(cluster, lines, (name, words), pointer).await;
    }
}

/// Runs the commands and flags that 0.1.7 added, and waits for its new figures.
async fn commands_of_0_1_7(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    for (name, words, pointer) in [
        ("shards", "", "/0/history_bytes"),
        ("what-if", "--add-nodes 1", "/history_bytes_to_move"),
        ("settings set", "replication 2 --dry-run", "/plan/history_bytes_to_move"),
        // From here on, node 1 also exports this estimate as a metric.
        ("doctor", "", "/storage/0/dead_bytes"),
    ] {
        ask_until(cluster, lines, (name, words), pointer).await;
    }

    let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
    command.args("dev --nodes 1 --port-base 0 --until-eof -o json".split(' '));
    let mut dev = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut ready = String::new();
    BufReader::new(dev.stdout.as_mut().unwrap()).read_line(&mut ready).unwrap();
    // Waiting closes the standard input, which stops that cluster.
    assert!(dev.wait().unwrap().success());
    fields("annulus dev ", &serde_json::from_str(&ready).unwrap(), lines);
}

/// Runs the commands that have more to report while nodes 1 and 4 are down.
async fn commands_in_an_outage(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    let can_recover =
        || async { kvctl(cluster, &["recover", "--lost", "1,4", "--dry-run"]).status.success() };
    wait_until("the manager misses both nodes", LONG, can_recover).await.unwrap();
    for (name, words) in [
        ("recover", "--lost 1,4 --dry-run"),
        ("node can-stop", "2"),
        ("doctor", ""),
        ("status", ""),
    ] {
        ask(cluster, lines, name, words);
    }
}

/// Runs `annulus debug` on the data of node 1, which must be stopped. Notes the report, and returns it.
fn debug(cluster: &Cluster, lines: &mut BTreeSet<String>, name: &str, words: &str) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
    command.args(["debug", name]).args(words.split(' ')).arg("--data-dir").arg(cluster.data_dir(1));
    let report = serde_json::from_slice(&command.output().unwrap().stdout).unwrap();
    fields(&format!("annulus debug {name} "), &report, lines);
    report
}

/// Notes the type of each metric of node 1, and the names of its labels.
fn metrics(cluster: &Cluster, lines: &mut BTreeSet<String>) {
    for line in http(&cluster.http(1), "metrics").lines() {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            lines.insert(format!("metric {kind}"));
        } else if let Some((name, labels)) = line.split_once('{') {
            let labels = labels.split("\",").filter_map(|label| label.split_once('='));
            lines.extend(labels.map(|(label, _)| format!("metric {name} label {label}")));
        }
    }
}

/// Starts node 1 with a certificate, which adds metrics. It still accepts plain text.
async fn start_with_tls(cluster: &mut Cluster) {
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let dir = cluster.path().join("certs").display().to_string();
    let issued = Command::new(program).args(["certs", "dev", "--dir", &dir]).output().unwrap();
    assert!(issued.status.success(), "{issued:?}");
    let files = [("ca", "ca.pem"), ("cert", "node.pem"), ("key", "node.key")];
    let files = files.map(|(flag, file)| format!("--tls-{flag}={dir}/{file}"));
    let mut flags = vec!["--tls-mode=accept", "--tls-node-names=annulus-node"];
    flags.extend(files.iter().map(String::as_str));
    cluster.set_program(1, program, &flags);
    cluster.start_node(1).unwrap();
    wait_until("node 1 is ready", LONG, || cluster.is_ready(1)).await.unwrap();
}

/// Compares everything. Upgrades the cluster and restarts nodes 1 and 4.
pub async fn check(cluster: &mut Cluster) {
    let client = cluster.client().await.unwrap();
    settle(cluster, &client).await;
    let op = applied(cluster, &client, "out:op").await;
    let folder = cluster.path().display().to_string();
    let put = r#"{"op": "put", "key": "out:3", "value": "1"}"#;
    let batch = write_file(cluster, "batch.jsonl", put);

    let mut lines = BTreeSet::new();
    let mut ask = |name: &str, words: &str| ask(cluster, &mut lines, name, words);
    for (name, words) in [
        ("put", "out:1 one --ttl 5m"),
        ("put", "out:1 one --if-absent"),
        ("put", "00ff 00ff --hex"),
        ("get", "out:1"),
        ("get", "00ff --hex"),
        ("get", "out:1 fix:count"),
        ("get", "out:1 --consistency strong"),
        ("delete", "out:1"),
        ("delete", "00ff --hex"),
        ("incr", "out:2"),
        ("batch", &format!("-f {batch}")),
        ("op status", &op.to_string()),
        ("status", ""),
        ("nodes", ""),
        ("groups", ""),
        ("shards", ""),
        ("ring show", ""),
        ("node drain", "2 --dry-run"),
        ("leader balance", "--dry-run"),
        ("settings get", ""),
        ("settings set", "rebalance auto --dry-run"),
        ("manager export", &format!("{folder}/manager.state")),
        ("explain key", "out:1"),
        ("explain key", "00ff --hex"),
        ("explain node", "4"),
        ("verify", "--shard 1"),
        ("bench", "--workload c --keys 20 --seconds 2 --in-flight 2"),
        ("hot", ""),
        ("version", ""),
    ] {
        ask(name, words);
    }
    let plan = ask("rebalance plan", "")["plan"].to_string();
    ask("rebalance apply", &format!("{plan} --yes"));
    let moves = ask("moves", "");
    let (id, group) = (&moves[0]["id"], &moves[0]["group"]);
    ask("explain move", &id.to_string());
    ask("explain group", &group.to_string());
    ask("moves cancel", &format!("{id} --dry-run"));
    commands_of_0_1_3(cluster, &mut lines);
    commands_of_0_1_4(cluster, &mut lines);
    Box::pin(lasting_commands_of_0_1_4(cluster, &mut lines)).await;
    Box::pin(commands_of_0_1_5(cluster, &mut lines)).await;
    Box::pin(commands_of_0_1_6(cluster, &mut lines)).await;
    Box::pin(commands_of_0_1_7(cluster, &mut lines)).await;

    wait_until("node 1 is ready", LONG, || cluster.is_ready(1)).await.unwrap();
    for path in ["healthz", "readyz"] {
        let said = http(&cluster.http(1), path);
        assert!(said.starts_with("HTTP/1.1 200"), "{path}: {said}");
    }
    // The counter of errors appears with the first one.
    let channel =
        annulus_peers::channel(&Env::real().unwrap(), &cluster.endpoint(1)).await.unwrap();
    KvClient::new(channel).get(v1::GetRequest::default()).await.unwrap_err();
    metrics(cluster, &mut lines);

    // A stopped node guarantees a finding, but the first scrape need not wait for the assessment.
    cluster.stop(4).await.unwrap();
    let has_findings =
        || async { http(&cluster.http(1), "metrics").contains("annulus_health_findings{") };
    wait_until("node 1 exports a finding", LONG, has_findings).await.unwrap();
    metrics(cluster, &mut lines);

    cluster.stop(1).await.unwrap();
    let found = debug(cluster, &mut lines, "find", "fix:count -o json");
    let words = format!("{folder}/salvaged.jsonl --group {}", found[0]["group"]);
    debug(cluster, &mut lines, "salvage", &words);
    commands_in_an_outage(cluster, &mut lines).await;
    cluster.start_node(4).unwrap();
    start_with_tls(cluster).await;
    metrics(cluster, &mut lines);
    offers::check("output.txt", &lines);
}

pub fn http(addr: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(addr).unwrap();
    write!(stream, "GET /{path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}
