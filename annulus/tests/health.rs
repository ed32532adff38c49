//! `status`, `doctor`, the console and the findings metric agree on real processes, in bad states and in good ones.

mod observer;
mod setup;

use std::cell::Cell;
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use self::observer::{Observer, Source, agree};
use crate::recover::adopt;
use crate::support::{connect, kvctl_at, program};

const RESTORE_MARKER: &str = "annulus/restore-in-progress";

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Runs a command until it succeeds.
    Kvctl(&'static str),
    MarkRestore,
    UnmarkRestore,
    Hang(u16),
    /// Kills a node and takes its data directory away.
    Lose(u16),
    Start(u16),
    Adopt,
}

/// The steps that lead to a state from the one before, and the state's findings and verdict.
type State = (&'static [Step], &'static [(&'static str, u64)], &'static str);

/// A finding that the next state lacks has been repaired.
const STATES: [State; 7] = {
    use Step::{Adopt, Hang, Kvctl, Lose, MarkRestore, Start, UnmarkRestore};
    [
        (&[Kvctl("rebalance pause --yes")], &[("moves-paused", 0)], "healthy"),
        (&[Lose(3), Start(3)], &[("moves-paused", 0), ("replica-missing", 3)], "degraded"),
        (&[Kvctl("rebalance resume --yes"), MarkRestore], &[("restore-incomplete", 0)], "degraded"),
        (&[UnmarkRestore, Hang(3)], &[("node-down", 3)], "degraded"),
        (
            &[Lose(2), Lose(3)],
            &[("no-leader", 0), ("no-manager", 0), ("node-down", 2), ("node-down", 3)],
            "unavailable",
        ),
        (&[Adopt, Kvctl("recover --lost 2,3 --yes")], &[("under-replicated", 0)], "degraded"),
        (&[Start(2), Start(3)], &[], "healthy"),
    ]
};

async fn take(step: Step, cluster: &mut Cluster, client: &Client, state: usize) {
    match step {
        Step::Kvctl(line) => {
            let succeeds = || async { kvctl_at(cluster, 1, line).await.code == 0 };
            wait_until(line, READY, succeeds).await.unwrap();
        }
        Step::MarkRestore => drop(client.put(RESTORE_MARKER, "").await.unwrap()),
        Step::UnmarkRestore => drop(client.delete(RESTORE_MARKER).await.unwrap()),
        Step::Hang(node) => cluster.pause(node).unwrap(),
        Step::Lose(node) => {
            cluster.kill(node).unwrap();
            cluster.stash_data_dir(node, &format!("lost-{state}")).unwrap();
        }
        Step::Start(node) => cluster.start_node(node).unwrap(),
        Step::Adopt => adopt(cluster),
    }
}

#[tokio::test]
async fn all_sources_agree_on_each_bad_state_and_on_its_repair() {
    let mut cluster = Cluster::start_with_lanes(program(), 3, "health", 1).await.unwrap();
    let (client, observer) = (connect(&cluster).await, Observer::of(&cluster, 1));
    for (state, (steps, findings, verdict)) in STATES.into_iter().enumerate() {
        println!("{steps:?}");
        for step in steps {
            Box::pin(take(*step, &mut cluster, &client, state)).await;
        }
        agree(&observer, findings, verdict).await;
        if findings == [("under-replicated", 0)] {
            let shards = &observer.kvctl("status").await["shards"];
            assert_eq!(shards["under_replicated"], shards["total"]);
        } else if findings == [("node-down", 3)] {
            wait_until("the manager's leader exports the node that is down", READY, || async {
                let pages = [1, 2].map(|node| Observer::of(&cluster, node));
                let pages = join_all(pages.iter().map(|it| it.get("/metrics"))).await;
                pages.concat().contains("annulus_manager_node_down{node=\"3\"} 1")
            })
            .await
            .unwrap();
        }
    }
}

#[tokio::test]
async fn single_node_is_healthy_and_scrapes_alone_keep_the_metric_current() {
    let layout = Layout { nodes: 1, ..Layout::default() };
    let mut cluster = Cluster::prepare(program(), "health-single", &layout).unwrap();
    cluster.start_node(1).unwrap();
    let observer = Observer::of(&cluster, 1);
    let serves = || async { observer.get("/metrics").await.contains("annulus_node_ready 0") };
    wait_until("the node serves metrics", READY, serves).await.unwrap();
    assert!(!observer.get("/metrics").await.contains("annulus_health"), "there is no cluster yet");

    let client = connect(&cluster).await;
    let init = || async { client.init(0, 0, 0).await.is_ok() };
    wait_until("the cluster is initialized", READY, init).await.unwrap();
    cluster.wait_ready().await.unwrap();
    agree(&observer, &[], "healthy").await;
    client.put(RESTORE_MARKER, "").await.unwrap();
    observer.expect(Source::Metric, &[("restore-incomplete", 0)], "degraded").await;
}

/// The checks that a stall of the whole machine makes true for a moment.
const STALL_CHECKS: [&str; 8] = [
    "failing-requests",
    "link-down",
    "no-leader",
    "no-manager",
    "node-down",
    "replica-imbalance",
    "replica-lag",
    "replica-missing",
];

/// Polls all sources for as long as one run of `doctor` takes. Returns what they found.
async fn watch(observer: &Observer) -> Vec<String> {
    let is_done = Cell::new(false);
    let poll = async |source| {
        let mut found = Vec::new();
        while !is_done.get() {
            let health = Box::pin(observer.read(source, &[])).await;
            is_done.set(is_done.get() || matches!(source, Source::Doctor));
            for (check, ..) in &health.findings {
                assert!(STALL_CHECKS.contains(&check.as_str()), "{source:?}: {health:?}");
            }
            if health.verdict != "healthy" || !health.findings.is_empty() {
                found.push(format!("{source:?}: {health:?}"));
            }
            sleep(Duration::from_millis(250)).await;
        }
        found
    };
    let sources = [Source::Status, Source::Console, Source::Metric, Source::Doctor];
    join_all(sources.map(poll)).await.concat()
}

#[tokio::test]
async fn healthy_cluster_under_load_raises_nothing_while_groups_split() {
    let cluster = Cluster::start(program(), 3, "health-load").await.unwrap();
    let (client, observer) = (connect(&cluster).await, Observer::of(&cluster, 1));
    let limits = || async {
        kvctl_at(&cluster, 1, "settings set max_group_bytes 1MiB --yes").await.code == 0
    };
    wait_until("groups split at 1 MiB", READY, limits).await.unwrap();
    // The data grows by at most 1.25 MiB a second, and only up to 64 MiB.
    let writer = async |writer| {
        for n in (0..256).cycle() {
            let _ = client.put(format!("key-{writer}-{n}"), vec![7; 32 << 10]).await;
            sleep(Duration::from_millis(200)).await;
        }
    };
    let load = join_all((0..8).map(writer));
    let groups = async || observer.kvctl("status").await["groups"]["total"].as_u64();
    // A starved machine has real problems, so one quiet period with a split is enough.
    let quiet_split = async {
        let deadline = Instant::now() + 3 * READY;
        loop {
            let (before, found) = (groups().await, watch(&observer).await);
            let after = groups().await;
            println!("{before:?} to {after:?} groups: {found:?}");
            if found.is_empty() && before.is_some() && after > before {
                return;
            }
            assert!(Instant::now() < deadline, "no split without findings");
        }
    };
    tokio::select! { _ = load => unreachable!(), () = Box::pin(quiet_split) => {} }
}
