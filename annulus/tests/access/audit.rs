//! The audit records of actions that use data calls, and the audit log on standard output.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{PortBlock, wait_until};
use annulus_proto::v1;
use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk as _, RealDisk};
use annulus_types::{KeyRange, token_of};
use prost::Message as _;
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::fixture::{Fixture, KEY, Role};
use super::{grant, range};
use crate::support::{connect, program, signal};

const VALUE: &str = "confidential";

/// The employee's actions on all nodes, each as `CALL RESULT DETAIL`. Calls of the manager are left out.
fn actions(fixture: &Fixture) -> Vec<String> {
    let read = |node| {
        let path = fixture.cluster.path().join(format!("audit-{node}"));
        String::from_utf8_lossy(&read_file(&RealDisk, &path, 1 << 26).unwrap()).into_owned()
    };
    let log: String = fixture.cluster.nodes().map(read).collect();
    assert!(!log.contains(VALUE) && fixture.tokens.values().all(|token| !log.contains(token)));
    let records = log.lines().filter_map(|line| line.parse::<Value>().ok());
    let own = records.filter(|record| record["user"] == "jwt:ann" && record["event"] != "refusal");
    own.map(|record| ["call", "result", "detail"].map(|it| record[it].as_str().unwrap()).join(" "))
        .filter(|action| !action.starts_with('/'))
        .collect()
}

/// Acts through a stock stub at a node that must forward. Returns the expected records.
async fn act_with_stubs(fixture: &Fixture) -> Vec<String> {
    let node = fixture.leader().await % 3 + 1;
    let employee = fixture.stub(Role::Employee, node).await;
    fixture.admin.put("stub/1", VALUE).await.unwrap();
    let keys = range(&KeyRange::prefix("stub/"));
    let delete = v1::DeleteRangeRequest { range: keys, ..Default::default() };
    employee.kv::<()>("DeleteRange", delete).await.unwrap();
    let purge = v1::PurgeRequest { keys: vec![KEY.into()], max_version: 1, ..Default::default() };
    employee.kv::<()>("Purge", purge).await.unwrap();
    let advance = v1::AdvanceRequest { header: None, token: 1, min_revision: 7 };
    employee.kv::<()>("Advance", advance).await.unwrap();
    for key in ["stub/", "{tag}/"] {
        let watch = v1::WatchRequest { key: key.into(), prefix: true, ..Default::default() };
        let watch = employee.open("/annulus.v1.Watch/Watch", watch.encode_to_vec(), true).await;
        watch.unwrap().message().await.unwrap();
    }
    let foreign = grant(&fixture.stub(Role::Writer, fixture.leader().await).await).await;
    for lease in [grant(&employee).await, foreign.clone()] {
        let revoke = v1::RevokeLeaseRequest { lease, ..Default::default() };
        employee.kv::<()>("RevokeLease", revoke).await.unwrap();
    }
    vec![
        "delete_range ok all keys from 'stub/' to 'stub0'".to_owned(),
        format!("purge ok 1 keys, starting with '{KEY}'"),
        "advance ok to revision 7".to_owned(),
        "watch ok prefix 'stub/'".to_owned(),
        format!("revoke_lease ok lease {foreign} of user writer"),
    ]
}

/// Like [`act_with_stubs`], but returns only the start of each record.
async fn act_with_kvctl(fixture: &Fixture) -> Vec<String> {
    let ttl = std::time::Duration::from_secs(600);
    let lease = fixture.admin.grant_lease(ttl).near("job").await.unwrap().id;
    assert_eq!(lease.token(), token_of(b"job"));
    fixture.admin.put("job", "").lease(lease).await.unwrap();
    let unused = fixture.admin.grant_lease(ttl).await.unwrap().id;
    for line in [
        &format!("put cli/1 {VALUE}"),
        "unlock job --yes",
        &format!("lease revoke {unused}"),
        "export out.jsonl --prefix cli/",
        "import out.jsonl --dry-run",
        "import out.jsonl",
        "backup backups",
        "delete --prefix cli/ --yes",
        "restore backups --prefix cli/ --force --yes",
    ] {
        fixture.kvctl(Role::Employee, line).await.json();
    }
    vec![
        // A call that is sent again no longer finds the lease's owner.
        format!("revoke_lease ok lease {lease}"),
        format!("revoke_lease ok lease {unused}"),
        "export started prefix 'cli/'".to_owned(),
        "import started 1 keys".to_owned(),
        "backup ok".to_owned(),
        "delete_range started all keys from 'cli/' to 'cli0'".to_owned(),
        "restore started force=true".to_owned(),
    ]
}

pub async fn check(fixture: &Fixture) {
    let sent_once = Box::pin(act_with_stubs(fixture)).await;
    let retried = Box::pin(act_with_kvctl(fixture)).await;
    let expected = || sent_once.iter().chain(&retried);
    let is_complete = || {
        let actions = actions(fixture);
        let is_recorded = |start| actions.iter().any(|action| action.starts_with(start));
        std::future::ready(expected().all(is_recorded))
    };
    let waited = wait_until("every action is recorded", READY, is_complete).await;
    let mut actions = actions(fixture);
    assert!(waited.is_ok(), "{actions:#?}");
    for purpose in [": unlock 'job'", ": kvctl lease revoke"] {
        assert!(actions.iter().any(|it| it.ends_with(purpose)), "{actions:#?}");
    }
    for record in &sent_once {
        assert_eq!(actions.iter().filter(|it| *it == record).count(), 1, "{actions:#?}");
    }
    // On a busy machine, `kvctl` may send a call again.
    actions.retain(|action| matches!(action.split(' ').nth(1), Some("ok" | "started")));
    let distinct: BTreeSet<_> = actions.iter().collect();
    assert_eq!(distinct.len(), expected().count(), "{actions:#?}");
}

#[tokio::test]
async fn records_survive_in_the_file_that_also_takes_the_log() {
    Box::pin(share_file("/dev/stdout >log", false)).await;
    Box::pin(share_file("log >>log", true)).await;
}

async fn share_file(output: &str, rotate: bool) {
    let layout = Layout { nodes: 1, ..Layout::default() };
    let cluster = Cluster::prepare(program(), "audit-shared", &layout).unwrap();
    let (listen, http, ports) =
        (cluster.endpoint(1), cluster.http(1), PortBlock::reserve(1).unwrap());
    let peer = format!("127.0.0.1:{}", ports.peer(1));
    let line = format!(
        "exec \"$0\" start --node-id 1 --data-dir data --listen {listen} --peer-listen {peer} --join {peer} \
            --http-listen {http} --audit-log {output} 2>&1"
    );
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", &line]).arg(program()).current_dir(cluster.path()).kill_on_drop(true);
    let (mut node, client) = (command.spawn().unwrap(), connect(&cluster).await);
    let init = || async { client.init(1, 0, 0).await.is_ok() };
    if rotate {
        Box::pin(wait_until("the node has opened its files", READY, init)).await.unwrap();
        RealDisk.rename(&cluster.path().join("log"), &cluster.path().join("log.1")).unwrap();
    }
    Box::pin(wait_until("the cluster is initialized", READY, init)).await.unwrap();
    let has_record = || {
        let log = read_file(&RealDisk, &cluster.path().join("log"), 1 << 26).unwrap_or_default();
        String::from_utf8_lossy(&log).contains(r#""call":"/annulus.v1.Admin/Init""#)
    };
    wait_until("the record is written", READY, || std::future::ready(has_record())).await.unwrap();
    signal(&node, Signal::TERM);
    tokio::time::timeout(READY, node.wait()).await.unwrap().unwrap();
    assert!(has_record(), "the last lines of the log have overwritten the record");
}

/// Standard output is a socket, as under systemd.
#[tokio::test]
async fn stalled_standard_output_blocks_neither_calls_nor_the_exit() {
    let layout = Layout { nodes: 1, ..Layout::default() };
    let cluster = Cluster::prepare(program(), "audit-stdout", &layout).unwrap();
    let (reader, writer) = UnixStream::pair().unwrap();
    let mut filler = writer.try_clone().unwrap();
    let (listen, http) = (cluster.endpoint(1), cluster.http(1));
    let ports = PortBlock::reserve(1).unwrap();
    let peer = format!("127.0.0.1:{}", ports.peer(1));
    let line = format!(
        "start --node-id 1 --data-dir data --listen {listen} --peer-listen {peer} --join {peer} \
            --http-listen {http} --audit-log /dev/stdout"
    );
    let mut command = tokio::process::Command::new(program());
    command.args(line.split(' ')).current_dir(cluster.path()).kill_on_drop(true);
    let mut node = command.stdout(OwnedFd::from(writer)).stderr(Stdio::null()).spawn().unwrap();
    let client = connect(&cluster).await;
    let init = || async { client.init(1, 0, 0).await.is_ok() };
    Box::pin(wait_until("the cluster is initialized", READY, init)).await.unwrap();

    reader.set_nonblocking(true).unwrap();
    let mut lines = BufReader::new(tokio::net::UnixStream::from_std(reader).unwrap()).lines();
    let first = tokio::time::timeout(READY, lines.next_line()).await.unwrap().unwrap().unwrap();
    assert_eq!(first.parse::<Value>().unwrap()["call"], "/annulus.v1.Admin/Init");
    filler.set_nonblocking(true).unwrap();
    while filler.write(&[0; 64]).is_ok() {}
    filler.set_nonblocking(false).unwrap();
    assert!(client.admin().declare("export", "").await.unwrap());
    client.put("key", "value").await.unwrap();
    signal(&node, Signal::TERM);
    assert!(tokio::time::timeout(READY, node.wait()).await.unwrap().unwrap().success());
}
