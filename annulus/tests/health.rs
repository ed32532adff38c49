//! `status`, `doctor`, the console and the findings metric agree on real processes, in bad states and in good ones.

mod load;
mod observer;
mod scene;
mod setup;

use std::future::ready;

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_harness::proxy::Cut;
use annulus_runtime::{Disk as _, RealDisk};
use futures_util::future::join_all;

use self::observer::{Observer, Source, agree};
use self::scene::{Scene, Step};
use crate::support::{connect, kvctl_at, program};

const RESTORE_MARKER: &str = "annulus/restore-in-progress";

/// The steps that lead to a state from the one before, and the state's findings and verdict.
type State = (&'static [Step], &'static [(&'static str, u64)], &'static str);

const PAUSE: Step = Step::Run("kvctl rebalance pause --yes");
const RESUME: Step = Step::Run("kvctl rebalance resume --yes");

/// A finding that the next state lacks has been repaired.
const STATES: [State; 11] = {
    use Step::*;
    [
        (
            &[
                Run("kvctl leader move manager 1 --yes"),
                Run("kvctl put a 1"),
                Run("kvctl put b 1"),
                PAUSE,
            ],
            &[("moves-paused", 0)],
            "healthy",
        ),
        (&[Lose(3), Start(3)], &[("moves-paused", 0), ("replica-missing", 3)], "degraded"),
        (
            &[RESUME, Ready(3), Run("kvctl put annulus/restore-in-progress 1")],
            &[("restore-incomplete", 0)],
            "degraded",
        ),
        (
            &[Run("kvctl delete annulus/restore-in-progress"), PAUSE, LoseEngine(3), Start(3)],
            &[("moves-paused", 0), ("replica-halted", 3)],
            "degraded",
        ),
        (&[RESUME, Lose(3), StartAndFillDisk(3)], &[("disk-full", 3)], "degraded"),
        (&[RESUME, Hang(3)], &[("node-down", 3)], "degraded"),
        (
            &[Lose(2), Lose(3)],
            &[("no-leader", 0), ("no-manager", 0), ("node-down", 2), ("node-down", 3)],
            "unavailable",
        ),
        (
            &[Run("init --adopt --force --yes"), Run("kvctl recover --lost 2,3 --yes")],
            &[("under-replicated", 0)],
            "degraded",
        ),
        (&[Start(2), Start(3), Ready(2), Ready(3)], &[], "healthy"),
        // Node 3 has a valid certificate from a CA that expires soon.
        (&[RestartWithTls], &[("certificate-expiry", 3)], "healthy"),
        (
            &[
                MisconfigureNode2,
                BreakJwks(2),
                EmptyJwks(3),
                Corrupt(2, "adoption"),
                Corrupt(3, "birth"),
                UsePlainText(1),
                ScrapeInPlainText(2),
                IssueForAnotherHost(1),
            ],
            &[
                ("cannot-restart", 2),
                ("certificate-expiry", 3),
                ("empty-jwks", 3),
                ("ignored-file", 1),
                ("ignored-file", 2),
                ("ignored-file", 3),
                ("memory-limit", 2),
                ("plain-text-clients", 1),
                ("plain-text-clients", 2),
                ("security-mismatch", 0),
            ],
            "healthy",
        ),
    ]
};

/// The proxy between the nodes runs in this process, so it needs a thread that no step blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_sources_agree_on_a_cut_link_and_on_its_repair() {
    let mut scene = Box::pin(Scene::proxied()).await;
    Box::pin(scene.take(Step::Lead { manager: 1, data: 2 })).await;
    Box::pin(scene.take(Step::CutLink(2, 3))).await;
    let end = Observer::of(&scene.cluster, 2);
    tokio::join!(
        agree(&scene.observer, &[("link-down", 2)], "degraded"),
        agree(&end, &[("link-down", 2), ("node-unreachable", 3)], "degraded"),
    );
    // No node can vouch for another now, so `kvctl` has to ask each of them.
    scene.cluster.proxy().unwrap().cut(&[(1, 2), (1, 3)], Cut::Reset);
    wait_until("status has a report from each of the separated nodes", READY, || async {
        let status = kvctl_at(&scene.cluster, 3, "status").await.printed();
        let nodes = status["nodes"].as_array().unwrap();
        status["verdict"] == "unavailable"
            && status["lost_majority"].is_null()
            && nodes.iter().all(|node| node["state"] == "up")
    })
    .await
    .unwrap();
    Box::pin(scene.take(Step::Heal)).await;
    agree(&scene.observer, &[], "healthy").await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn hung_disk_of_an_idle_node_is_noticed() {
    let dir = annulus_harness::process::WorkDir::new("hung-disk").unwrap();
    let data = dir.path().join("data");
    let disk = annulus_harness::unsynced::Unsynced::begin(dir.path()).unwrap();
    let mut layout = Layout { lanes: 1, variables: disk.variables(&data), ..Layout::default() };
    layout.data_dirs.insert(1, data);
    let cluster = crate::support::start_with_shards("hung-idle", &layout, 4).await;
    assert_eq!(kvctl_at(&cluster, 2, "node can-stop 2 --wait").await.code, 0);

    disk.set_fault("stall", true).unwrap();
    // A node that has synced within the last second does not probe its disk.
    wait_until("can-stop names the disk", READY, || async {
        let answer = kvctl_at(&cluster, 2, "node can-stop 2").await;
        answer.code == 1 && answer.printed()["blockers"][0]["reason"] == "node 1 has a hung disk"
    })
    .await
    .unwrap();
    assert_eq!(kvctl_at(&cluster, 2, "status").await.printed()["verdict"], "degraded");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_sources_agree_on_each_bad_state_and_on_its_repair() {
    let mut scene = Box::pin(Scene::new()).await;
    Box::pin(check_states(&mut scene, &STATES)).await;
    Box::pin(scene.setup.check_and_repair_node_2(&scene.cluster, &scene.observer)).await;
    Box::pin(scene.setup.expire_and_renew_node_3(&scene.cluster)).await;
}

async fn check_states(scene: &mut Scene, states: &[State]) {
    for &(steps, findings, verdict) in states {
        println!("{steps:?}");
        if !steps.iter().all(|step| scene.can_take(*step)) {
            eprintln!("not checked: this system does not allow {steps:?}");
            continue;
        }
        for step in steps {
            Box::pin(scene.take(*step)).await;
        }
        agree(&scene.observer, findings, verdict).await;
        if findings == [("under-replicated", 0)] {
            wait_until("status counts all shards as under-replicated", READY, || async {
                let shards = &scene.observer.kvctl("status").await["shards"];
                shards["total"].is_u64() && shards["under_replicated"] == shards["total"]
            })
            .await
            .unwrap();
            let waited = kvctl_at(&scene.cluster, 1, "moves --wait").await;
            assert!(waited.stdout.contains("shards have too few working copies"), "{waited:?}");
        } else if findings == [("node-down", 3)] {
            wait_until("status does not wait for the node that hangs", READY, || async {
                kvctl_at(&scene.cluster, 1, "status --timeout 1s").await.code == 0
            })
            .await
            .unwrap();
            wait_until("the manager's leader exports the node that is down", READY, || async {
                let pages = [1, 2].map(|node| Observer::of(&scene.cluster, node));
                let pages = join_all(pages.iter().map(|it| it.get("/metrics"))).await;
                pages.concat().contains("annulus_manager_node_down{node=\"3\"} 1")
            })
            .await
            .unwrap();
        }
    }
}

#[tokio::test]
async fn single_node_keeps_the_metric_current_and_stops_without_its_data_directory() {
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

    let (data, moved) = (cluster.data_dir(1), cluster.path().join("moved"));
    for path in [data.join("log"), data] {
        cluster.wait_ready().await.unwrap();
        RealDisk.rename(&path, &moved).unwrap();
        let has_failed =
            || ready(cluster.exit_status(1).unwrap().is_some_and(|it| it.code() == Some(1)));
        wait_until("the node has exited with 1", READY, has_failed).await.unwrap();
        RealDisk.rename(&moved, &path).unwrap();
        cluster.start_node(1).unwrap();
    }
}
