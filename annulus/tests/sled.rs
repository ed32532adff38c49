//! A single node on sled purges its log, and loses nothing if sled restarts with stale, empty or corrupt files.

use std::path::Path;

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_runtime::{Disk as _, Open, RealDisk};

use crate::support::program;

/// The log's size limit, in segments of 1 MiB.
const BUDGET: usize = 4;

fn segments(dir: &Path) -> usize {
    RealDisk.list(&dir.join("log")).unwrap().iter().filter(|name| name.ends_with(".wal")).count()
}

#[tokio::test]
async fn node_purges_its_log_and_rebuilds_an_empty_stale_or_corrupt_sled_engine() {
    let variables = [("SEGMENT_BYTES", 1), ("BUDGET", BUDGET)]
        .map(|(name, mib)| (format!("ANNULUS_WAL_{name}"), format!("{mib}MiB")))
        .to_vec();
    let layout = Layout { nodes: 1, engine: "sled".to_owned(), variables, ..Layout::default() };
    let mut cluster = Cluster::start_with_layout(program(), "sled", &layout).await.unwrap();
    let dir = cluster.data_dir(1);
    let (engine, old) = (dir.join("engine-sled"), dir.join("old"));
    let empty = || RealDisk.rename(&engine, &old).unwrap();
    let roll_back = || {
        RealDisk.remove_dir_all(&engine).unwrap();
        RealDisk.rename(&old, &engine).unwrap();
    };
    let corrupt = || {
        let file = RealDisk.open(&engine.join("db"), Open::Write).unwrap();
        file.write_all_at(&[0x55; 4096], file.len().unwrap() / 2).unwrap();
        RealDisk.remove_dir_all(&engine.join("blobs")).unwrap();
    };
    let faults: [&dyn Fn(); 3] = [&empty, &roll_back, &corrupt];
    let client = cluster.client().await.unwrap();
    for (round, fault) in (1_u8..).zip(faults) {
        let count = round * 50;
        for number in count - 50..count {
            client.put(format!("key-{number}"), vec![number]).deadline(READY).await.unwrap();
            client.put("large", vec![number; 200_000]).deadline(READY).await.unwrap();
        }
        wait_until("the log is purged", READY, || async { segments(&dir) <= 2 * BUDGET })
            .await
            .unwrap();
        cluster.kill(1).unwrap();
        fault();
        cluster.start_node(1).unwrap();
        cluster.wait_ready().await.unwrap();
        for number in 0..count {
            let found = client.get(format!("key-{number}")).deadline(READY).await.unwrap();
            assert_eq!(found.value.as_deref(), Some(&[number][..]), "round {round}");
        }
        let found = client.get("large").deadline(READY).await.unwrap();
        assert!(found.value.unwrap() == vec![count - 1; 200_000], "round {round}");
    }
}
