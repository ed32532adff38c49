//! A write is synced to the logs of a majority of real nodes before it is acknowledged.
//!
//! The nodes run with `majority/trace_syncs.c`, which lists a value in the node's trace before the sync that covers it
//! returns. A correct cluster therefore passes at any speed. Slow syncs only make an early reply visible.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::WorkDir;
use annulus_runtime::{Disk as _, Open, RealDisk};
use futures_util::future::join_all;

use crate::support::{connect, start_with_shards};

/// The prefix of all keys. Its tag puts them into one shard, so they have the same leader.
const PREFIX: &str = "{majority}:";
const MAJORITY: usize = 2;
const CONCURRENT_WRITERS: u32 = 8;
const PUTS_PER_WRITER: u32 = 5;

/// A file through which the test and the preloaded library of a node communicate.
fn shared_file(cluster: &Cluster, node: u16, extension: &str) -> PathBuf {
    cluster.data_dir(node).with_extension(extension)
}

/// Switches `fault` on for `nodes`, and off for all others.
fn inject(cluster: &Cluster, fault: &str, nodes: &[u16]) {
    for node in cluster.nodes() {
        let path = shared_file(cluster, node, fault);
        match (nodes.contains(&node), path.exists()) {
            (true, false) => drop(RealDisk.open(&path, Open::CreateNew).unwrap()),
            (false, true) => RealDisk.remove_file(&path).unwrap(),
            _ => {}
        }
    }
}

fn has_synced(cluster: &Cluster, node: u16, mark: &str) -> bool {
    match std::fs::read_to_string(shared_file(cluster, node, "synced")) {
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        trace => trace.unwrap().contains(mark),
    }
}

/// Puts one value per number, one after the other. Describes each put that only a minority had synced at its reply.
async fn early_replies(cluster: &Cluster, client: &Client, numbers: Range<u32>) -> Vec<String> {
    let mut early = Vec::new();
    for number in numbers {
        let mark = format!("<mark:{number:06}>");
        // A sector tag of the log can split one copy of the mark, but not both.
        client.put(format!("{PREFIX}{number}"), mark.repeat(2)).await.unwrap();
        let synced: Vec<u16> =
            cluster.nodes().filter(|node| has_synced(cluster, *node, &mark)).collect();
        if synced.len() < MAJORITY {
            early.push(format!("{mark} was synced only on nodes {synced:?}"));
        }
    }
    early
}

#[tokio::test]
async fn a_write_is_synced_on_a_majority_before_it_is_acknowledged() {
    let dir = WorkDir::new("majority-library").unwrap();
    let library = dir.path().join("trace_syncs.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/majority/trace_syncs.c");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-pthread", source, "-o"]).arg(&library);
    assert!(cc.status().unwrap().success());
    let variables = vec![("LD_PRELOAD".to_owned(), library.display().to_string())];
    let layout = Layout { variables, ..Layout::default() };
    let cluster = Box::pin(start_with_shards("majority", &layout, 4)).await;
    let client = Box::pin(connect(&cluster)).await;

    let mut next = 0;
    let mut writer = || {
        let numbers = next..next + PUTS_PER_WRITER;
        next = numbers.end;
        Box::pin(early_replies(&cluster, &client, numbers))
    };
    // The slow nodes, as distances from the leader. With two, the test notices if either counts before its sync.
    let cases: [&[u16]; 4] = [&[0], &[0, 1], &[1, 2], &[0, 1, 2]];
    for distances in cases {
        let leader = Box::pin(cluster.leader_of(&client, PREFIX)).await.unwrap();
        let slow: Vec<u16> = distances.iter().map(|by| (leader - 1 + by) % 3 + 1).collect();
        inject(&cluster, "slow", &slow);
        for writers in [1, CONCURRENT_WRITERS] {
            let early = join_all((0..writers).map(|_| writer())).await.concat();
            assert!(
                early.is_empty(),
                "leader {leader}, slow {slow:?}, {writers} writers: {early:?}"
            );
        }
    }

    // The check itself must fail for every put if two nodes only pretend to sync.
    inject(&cluster, "slow", &[]);
    inject(&cluster, "drop", &[1, 2]);
    let early = writer().await;
    assert_eq!(early.len(), PUTS_PER_WRITER as usize, "{early:?}");
}
