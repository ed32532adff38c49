//! `kvctl mirror` between single nodes. `tests/interop/mirror.py` has the long checks, with faults and credentials.
//!
//! The tests wait for the reported lag and then compare the clusters once, so they also check that bound.

#![expect(clippy::disallowed_methods, reason = "the test reads the mirror's metrics from a socket")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use annulus_client::{Client, KeyRange, Revision, ScanEntry};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{PortBlock, wait_until};
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_runtime::{Disk as _, RealDisk};
use annulus_types::token_of;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use crate::recover::adopt;
use crate::support::{
    Finished, KVCTL, channel, connect, decline_at_a_terminal, kvctl, kvctl_command, program,
    signal, start_with_shards, with_default_signals,
};

const MIB: usize = 1024 * 1024;
const HOUR: Duration = Duration::from_secs(3_600);

struct Site {
    cluster: Cluster,
    client: Client,
}

impl Site {
    async fn start(shards: u32) -> Self {
        let layout = Layout { nodes: 1, lanes: 2, ..Layout::default() };
        let cluster = Box::pin(start_with_shards("mirror", &layout, shards)).await;
        Self { client: connect(&cluster).await, cluster }
    }

    async fn fill(&self, prefix: &str, count: u32) {
        let put = |n| self.client.put(format!("{prefix}{n}"), format!("v{n}")).into_future();
        try_join_all((0..count).map(put)).await.unwrap();
    }

    async fn entries(&self, prefix: &str) -> Vec<ScanEntry> {
        let scan = self.client.scan(KeyRange::prefix(prefix.to_owned())).keys_only();
        scan.stream().try_collect().await.unwrap()
    }

    async fn versions(&self, prefix: &str) -> BTreeMap<Bytes, Revision> {
        self.entries(prefix).await.into_iter().map(|it| (it.key, it.version)).collect()
    }

    /// The only mirror that `kvctl status` shows.
    async fn inbound(&self) -> serde_json::Value {
        let status = kvctl(&self.cluster, "status").await.json();
        assert_eq!(status["mirrors"].as_array().map(Vec::len), Some(1), "{status}");
        status["mirrors"][0].clone()
    }

    /// Runs a `kvctl mirror` that must exit by itself.
    async fn run_mirror(&self, target: &Self, options: &str) -> Finished {
        kvctl(&self.cluster, &format!("mirror --to {} {options}", target.cluster.endpoint(1))).await
    }
}

struct Mirror<'a> {
    source: &'a Site,
    target: &'a Site,
    prefix: &'a str,
    child: Child,
    ports: PortBlock,
}

impl<'a> Mirror<'a> {
    /// Starts a mirror, and checks its copy.
    async fn start(source: &'a Site, target: &'a Site, prefix: &'a str) -> Self {
        let mut mirror = Self::spawn(source, target, prefix, Stdio::piped());
        mirror.assert_equal().await;
        mirror
    }

    fn spawn(source: &'a Site, target: &'a Site, prefix: &'a str, stdout: Stdio) -> Self {
        let (to, ports) = (target.cluster.endpoint(1), PortBlock::reserve(1).unwrap());
        let port = ports.http(1);
        let line = format!("mirror --to {to} --prefix={prefix} --http-listen 127.0.0.1:{port}");
        let command = kvctl_command(&source.cluster.endpoints(), line.split(' '));
        let mut command = Command::from(with_default_signals(&command));
        command.stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true);
        Self { source, target, prefix, child: command.spawn().unwrap(), ports }
    }

    async fn wait_for_metric(&self, name: &str, is_wanted: impl Fn(f64) -> bool) {
        let is_reached = || async { self.metric(name).await.is_some_and(&is_wanted) };
        wait_until(name, READY, is_reached).await.unwrap();
    }

    async fn metric(&self, name: &str) -> Option<f64> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports.http(1))).await.ok()?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n").await.ok()?;
        let (mut page, series) = (String::new(), format!("annulus_mirror_{name} "));
        stream.read_to_string(&mut page).await.ok()?;
        page.lines().find_map(|line| line.strip_prefix(&series))?.parse().ok()
    }

    /// Waits until the mirror claims to have all earlier writes, and compares keys, checksums and TTLs.
    async fn assert_equal(&mut self) {
        let started = Instant::now();
        let is_current = || async {
            let elapsed = started.elapsed().as_secs_f64();
            self.metric("lag_seconds").await.is_some_and(|lag| lag < elapsed)
        };
        if let Err(error) = wait_until("the mirror has caught up", READY, is_current).await {
            let _ = self.child.start_kill();
            panic!("{error}: {:?}", self.exit().await);
        }
        let summary = |it: &ScanEntry| {
            let hours = it.expires_in.map(|ttl| (ttl + HOUR / 2).as_secs() / HOUR.as_secs());
            (it.key.clone(), it.value_crc32, hours)
        };
        let is_data = |it: &&ScanEntry| !it.key.starts_with(b"annulus/{mirror}/");
        let copy = self.target.entries(self.prefix).await;
        let copy: BTreeSet<_> = copy.iter().filter(is_data).map(summary).collect();
        let all = self.source.entries(self.prefix).await;
        let wanted = all.iter().filter(is_data).filter(|it| !it.has_lease).map(summary).collect();
        let (missing, extra): (BTreeSet<_>, BTreeSet<_>) = (&wanted - &copy, &copy - &wanted);
        assert!(missing.is_empty() && extra.is_empty(), "missing {missing:?}, extra {extra:?}");
    }

    /// Waits for the process to end. The code is -1 if it was killed.
    async fn exit(&mut self) -> Finished {
        let status = timeout(READY, self.child.wait()).await.unwrap().unwrap();
        let (mut stdout, mut stderr) = (String::new(), String::new());
        self.child.stdout.take().unwrap().read_to_string(&mut stdout).await.unwrap();
        self.child.stderr.take().unwrap().read_to_string(&mut stderr).await.unwrap();
        Finished { code: status.code().unwrap_or(-1), stdout, stderr }
    }

    async fn stop(mut self, with: Signal) -> Finished {
        signal(&self.child, with);
        self.exit().await
    }
}

#[track_caller]
fn assert_advises_failover_first(ended: &Finished) {
    let (first, _) = ended.stderr.split_once("--reset").unwrap();
    assert!(first.contains("fail over"), "{ended:?}");
}

/// Returns a pipe that has no room, and its reading end.
fn full_pipe() -> (std::io::PipeReader, std::io::PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while std::io::Write::write(&mut writer, &[b'\n'; 512]).is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    (reader, writer)
}

#[tokio::test]
async fn copies_ttls_and_whole_batches_but_no_leased_keys() {
    let (source, target) = tokio::join!(Site::start(4), Site::start(8));
    let client = &source.client;
    let lease = client.grant_lease(HOUR).await.unwrap().id;
    source.fill("k", 50).await;
    client.put("k0", "listed").ttl(HOUR).await.unwrap();
    client.put("k1", "listed").ttl(HOUR * 2).await.unwrap();
    client.put("lock", "listed").lease(lease).await.unwrap();
    client.put("loses", "listed").lease(lease).await.unwrap();
    let mut mirror = Mirror::start(&source, &target, "").await;
    assert_eq!(target.entries("k").await.len(), 50);
    assert_eq!(target.entries("lo").await, []);

    client.persist("k0").await.unwrap();
    client.put("k1", "keeps its TTL").keep_ttl().await.unwrap();
    client.expire("k2", HOUR * 3).await.unwrap();
    client.put("k3", "gains a TTL").ttl(HOUR * 4).await.unwrap();
    client.put("k4", "gains a lease").lease(lease).await.unwrap();
    client.delete("k5").await.unwrap();
    client.put("lock", "keeps its lease").keep_ttl().await.unwrap();
    client.put("lock2", "new").lease(lease).await.unwrap();
    client.put("loses", "its lease").await.unwrap();
    mirror.assert_equal().await;
    assert_eq!(target.entries("k").await.len(), 48);
    assert_eq!(Vec::from_iter(target.versions("lo").await.into_keys()), ["loses"]);

    // The pause builds a backlog that exceeds a transaction's limits, as do the largest batches by themselves.
    let batches = [(600, 1), (600, 1), (999, 1), (1_000, 1), (2, MIB), (2, MIB), (7, MIB), (2, 1)];
    signal(&mirror.child, Signal::STOP);
    for (tag, (keys, bytes)) in batches.into_iter().enumerate() {
        let value = Bytes::from(vec![b'v'; bytes]);
        let keys = (0..keys).map(|n| format!("{{{tag}}}{n}"));
        keys.fold(client.batch(), |batch, key| batch.put(key, value.clone())).await.unwrap();
    }
    signal(&mirror.child, Signal::CONT);
    mirror.assert_equal().await;
    for tag in 0..batches.len() {
        // Keys of one tag share a version only if they became visible together.
        let versions =
            BTreeSet::from_iter(target.versions(&format!("{{{tag}}}")).await.into_values());
        assert_eq!(versions.len(), 1, "batch {tag}: {versions:?}");
    }
    mirror.stop(Signal::TERM).await.assert(0, "");
}

#[tokio::test]
async fn replaces_keys_after_a_reset_resumes_and_yields_to_its_successor() {
    let (source, target) = tokio::join!(Site::start(8), Site::start(2));
    let lease = source.client.grant_lease(HOUR).await.unwrap().id;
    source.fill("p/k", 30).await;
    source.fill("private", 1).await;
    source.client.put("p/k30", "leased").lease(lease).await.unwrap();
    target.fill("p/k", 1_100).await;
    target.fill("p", 3).await;
    target.client.put("p/k0", "outdated").ttl(HOUR).await.unwrap();
    let before = target.versions("p").await;
    let preview = source.run_mirror(&target, "--prefix p/ --reset --dry-run").await;
    preview.assert(0, "deletes at least 1069 keys");
    assert!(preview.json()["keys"] == 1_100 && preview.json()["source_keys"] == 31, "{preview:?}");
    let (from, to) = (source.cluster.endpoint(1), target.cluster.endpoint(1));
    let reset = format!("{KVCTL} mirror --endpoints {from} --to {to} --prefix p/ --reset");
    let asked = decline_at_a_terminal(&reset).await;
    assert!(
        asked.contains("1100 keys in the target with the 31 keys in the source? [y/N]"),
        "{asked}"
    );
    // Neither has written a marker.
    let refused = source.run_mirror(&target, "--prefix p/").await;
    refused.assert(2, "1100 keys");
    assert_advises_failover_first(&refused);
    assert_eq!(source.run_mirror(&target, "--prefix p/ --reset").await.json()["keys"], 1_100);
    assert_eq!(target.versions("p").await, before);
    let killed = Mirror::start(&source, &target, "p/").await;
    let mut outside = target.versions("p").await;
    outside.retain(|key, _| !key.starts_with(b"p/"));
    assert!(outside.len() == 3 && outside.iter().all(|(key, version)| before[key] == *version));

    let copied = target.versions("p/k1").await;
    killed.stop(Signal::KILL).await;
    source.client.delete("p/k0").await.unwrap();
    source.fill("p/new", 5).await;
    let mut paused = Mirror::start(&source, &target, "p/").await;
    assert_eq!(target.versions("p/k1").await, copied, "the keys were copied again");

    // The paused mirror receives a value that is outdated when it continues.
    signal(&paused.child, Signal::STOP);
    source.client.put("p/k2", "outdated").await.unwrap();
    let mut successor = Mirror::start(&source, &target, "p/").await;
    source.client.put("p/k2", "current").await.unwrap();
    successor.assert_equal().await;
    let current = target.versions("p").await;
    signal(&paused.child, Signal::CONT);
    paused.exit().await.assert(2, "has taken over");
    assert_eq!(target.versions("p").await, current);

    // Advancing a shard discards its history, and with it this delete.
    successor.stop(Signal::INT).await.assert(0, "");
    source.client.delete("p/k3").await.unwrap();
    let advance =
        v1::AdvanceRequest { header: None, token: token_of(b"p/k3").0, min_revision: 1 << 30 };
    KvClient::new(channel(&source.cluster.endpoint(1)).await).advance(advance).await.unwrap();
    let mut last = Mirror::start(&source, &target, "p/").await;
    assert_eq!(last.metric("resyncs_total").await, Some(1.0));

    target.client.delete("annulus/{mirror}/p/").await.unwrap();
    source.client.put("p/late", "after the failover").await.unwrap();
    last.exit().await.assert(2, "was deleted");
    source.run_mirror(&target, "--prefix p/").await.assert(2, "--reset");
    assert_eq!(target.entries("p/late").await, []);
}

#[tokio::test]
async fn refuses_itself_loops_and_overlaps() {
    let (a, b, c) = tokio::join!(Site::start(2), Site::start(4), Site::start(2));
    a.fill("p/", 5).await;
    b.fill("q/", 5).await;
    a.run_mirror(&a, "--prefix p/").await.assert(2, "the source cluster itself");
    let mut first = Mirror::start(&a, &b, "p/").await;
    let mut second = Mirror::start(&b, &c, "p/").await;
    let before = a.versions("").await;
    for options in ["--prefix p/", "--prefix p/1 --reset", "--reset"] {
        b.run_mirror(&a, options).await.assert(2, "a loop");
        c.run_mirror(&a, options).await.assert(2, "'annulus/{mirror}/p/' there (at the source");
    }
    assert_eq!(a.versions("").await, before);
    for options in ["--prefix p/new", "--prefix p --reset"] {
        a.run_mirror(&b, options).await.assert(2, "delete the key 'annulus/{mirror}/p/'");
    }
    let refused = a.run_mirror(&c, "--prefix p/").await;
    refused.assert(2, "that of a mirror from cluster");
    assert_advises_failover_first(&refused);

    // A separate prefix may flow the other way, and the refusals have not disturbed the chain.
    Mirror::start(&b, &a, "q/").await;
    a.fill("p/more", 5).await;
    first.assert_equal().await;
    second.assert_equal().await;
    assert_eq!(c.entries("p/").await.len(), 10);

    // The end of the chain is not whole while its middle waits for a copy.
    first.stop(Signal::TERM).await.assert(0, "");
    a.run_mirror(&b, "--prefix p/ --reset").await.assert(0, "deletes every key that only the");
    second.wait_for_metric("copying", |it| it > 0.0).await;
    assert!(second.metric("lag_seconds").await.unwrap().is_infinite());
    assert_eq!(c.inbound().await["is_whole"], false);
    let backups = c.cluster.path().join("backups").display().to_string();
    for line in [format!("backup {backups}"), "export - -o table --prefix p/1".to_owned()] {
        kvctl(&c.cluster, &line).await.assert(0, "copy in this cluster is not whole");
    }
    c.client.delete("p/0").await.unwrap();
    let restored = kvctl(&c.cluster, &format!("restore {backups} --prefix p/")).await;
    restored.assert(0, "a mirror writes to these keys");
    let _first = Mirror::start(&a, &b, "p/").await;
    second.assert_equal().await;
    let shown = c.inbound().await;
    assert!(shown["is_whole"] == true && shown["age_ms"].is_u64(), "{shown}");
}

#[tokio::test]
async fn restore_does_not_revive_the_marker_and_a_full_pipe_stops_nothing() {
    let (source, target) = tokio::join!(Site::start(2), Site::start(2));
    source.fill("p/", 5).await;
    let (_unread, full) = full_pipe();
    let also_full = full.try_clone().unwrap();
    let mut mirror = Mirror::spawn(&source, &target, "p/", full.try_clone().unwrap().into());
    mirror.assert_equal().await;
    let dir = tempfile::tempdir().unwrap();
    let position = dir.path().join("position");
    let line = format!("watch --prefix p/ --initial --position-file {}", position.display());
    let mut watch = Command::from(kvctl_command(&source.cluster.endpoints(), line.split(' ')));
    watch.stdout(full.try_clone().unwrap()).stderr(full).kill_on_drop(true);
    let mut watch = watch.spawn().unwrap();
    wait_until("the watch runs", READY, || std::future::ready(position.exists())).await.unwrap();
    [&mirror.child, &watch].into_iter().for_each(|child| signal(child, Signal::TERM));
    for child in [&mut mirror.child, &mut watch] {
        assert!(timeout(READY, child.wait()).await.unwrap().unwrap().success());
    }
    let lease = source.client.grant_lease(Duration::from_secs(6)).await.unwrap().id.to_string();
    let mut keep_alive =
        kvctl_command(&source.cluster.endpoints(), ["lease", "keep-alive", &lease]);
    keep_alive.stdout(also_full.try_clone().unwrap()).stderr(also_full);
    let mut keep_alive = Command::from(keep_alive).kill_on_drop(true).spawn().unwrap();
    let witness = source.client.grant_lease(Duration::from_secs(7)).await.unwrap().id;
    let has_expired = || async { !source.client.inspect_lease(witness).await.unwrap().alive };
    wait_until("a later lease expires", READY, has_expired).await.unwrap();
    assert!(source.client.inspect_lease(lease.parse().unwrap()).await.unwrap().alive);
    source.client.revoke_lease(lease.parse().unwrap()).await.unwrap();
    assert_eq!(timeout(READY, keep_alive.wait()).await.unwrap().unwrap().code(), Some(4));
    // The position has not moved past the lines that nobody read.
    let resumed = kvctl(&source.cluster, &format!("{line} --limit 5")).await;
    assert_eq!(resumed.stdout.matches("p/").count(), 5, "{resumed:?}");

    let backups = dir.path().join("backups").display().to_string();
    target.client.put("annulus/{autoscale}/step", "{}").await.unwrap();
    kvctl(&target.cluster, &format!("backup {backups}")).await.json();
    target.client.delete("annulus/{autoscale}/step").await.unwrap();
    target.client.delete("annulus/{mirror}/p/").await.unwrap();
    target.client.delete("p/0").await.unwrap();
    for (flags, warning) in [("--missing", ""), ("--force --yes", "if a mirror reads")] {
        let restored = kvctl(&target.cluster, &format!("restore {backups} {flags}")).await;
        restored.assert(0, "left out 2 keys");
        restored.assert(0, warning);
        assert_eq!(target.entries("").await.len(), 5);
    }
}

#[tokio::test]
async fn source_that_returns_empty_costs_the_copy_nothing() {
    let (mut source, target) = tokio::join!(Site::start(2), Site::start(2));
    source.fill("p/", 5).await;
    let Mirror { child, ports, .. } = Mirror::start(&source, &target, "p/").await;
    source.cluster.kill(1).unwrap();
    RealDisk.remove_dir_all(&source.cluster.data_dir(1)).unwrap();
    source.cluster.start_node(1).unwrap();
    let empty = connect(&source.cluster).await;
    let init = || async { empty.init(2, 1, 0).await.is_ok() };
    wait_until("the cluster is initialized", READY, init).await.unwrap();
    let ended =
        Mirror { source: &source, target: &target, prefix: "p/", child, ports }.exit().await;
    assert_advises_failover_first(&ended);
    assert_advises_failover_first(&source.run_mirror(&target, "--prefix p/").await);
    let preview = source.run_mirror(&target, "--prefix p/ --reset --dry-run").await;
    preview.assert(0, "deletes at least 5 keys");
    assert_eq!(target.entries("p/").await.len(), 5);
}

#[tokio::test]
async fn stops_after_a_recovery_of_either_cluster() {
    let (cluster, a, c) = tokio::join!(
        Box::pin(Cluster::start(program(), 3, "mirror")),
        Site::start(2),
        Site::start(2)
    );
    let cluster = cluster.unwrap();
    let mut b = Site { client: connect(&cluster).await, cluster };
    a.fill("p/", 20).await;
    // The mirrors keep running while `b` changes.
    let Mirror { child: into, ports: _into_ports, .. } = Mirror::start(&a, &b, "p/").await;
    let Mirror { child: out, ports: _out_ports, .. } = Mirror::start(&b, &c, "p/").await;
    let copy = c.versions("p/").await;
    (2..=3).for_each(|node| b.cluster.kill(node).unwrap());
    let has_no_manager = || async {
        kvctl(&b.cluster, "status").await.printed()["lost_majority"]["has_manager"] == false
    };
    wait_until("the manager has no leader", READY, has_no_manager).await.unwrap();
    adopt(&b.cluster);
    let recovers = || async { kvctl(&b.cluster, "recover --lost 2,3 --yes").await.code == 0 };
    wait_until("the recovery succeeds", READY, recovers).await.unwrap();

    let cases = [(into, &a, &b, 2, "has been recovered"), (out, &b, &c, 3, "has lost writes")];
    for (child, source, target, code, why) in cases {
        let ports = PortBlock::reserve(1).unwrap();
        let ended = Mirror { source, target, prefix: "p/", child, ports }.exit().await;
        for ended in [ended, source.run_mirror(target, "--prefix p/").await] {
            ended.assert(code, why);
            assert_advises_failover_first(&ended);
        }
        let shown = target.inbound().await;
        assert!(shown["needs_reset"] == true && shown["is_whole"] == (code == 3), "{shown}");
    }
    assert_eq!(c.versions("p/").await, copy);
}

#[tokio::test]
async fn stops_at_a_rolled_back_source_that_has_overtaken_it() {
    let (mut source, target) = tokio::join!(Site::start(4), Site::start(4));
    source.cluster.kill(1).unwrap();
    let disk = source.cluster.data_dir(1);
    let snapshot = disk.with_extension("snapshot");
    assert!(
        Command::new("cp").arg("-a").args([&disk, &snapshot]).status().await.unwrap().success()
    );
    source.cluster.start_node(1).unwrap();
    source.cluster.wait_ready().await.unwrap();
    source.fill("{t}lost", 1).await;
    Mirror::start(&source, &target, "{t}").await.stop(Signal::KILL).await;
    let before = target.versions("{t}").await;

    source.cluster.kill(1).unwrap();
    std::fs::remove_dir_all(&disk).unwrap();
    std::fs::rename(&snapshot, &disk).unwrap();
    source.cluster.start_node(1).unwrap();
    source.cluster.wait_ready().await.unwrap();
    source.fill("{t}new", 20).await;
    source.run_mirror(&target, "--prefix {t}").await.assert(3, "has lost writes");
    assert_eq!(target.versions("{t}").await, before);
    let shown = target.inbound().await;
    assert!(shown["needs_reset"] == true && shown["is_whole"] == true, "{shown}");
}
