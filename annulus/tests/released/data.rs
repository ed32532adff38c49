//! Data folders of released versions open, whole.
//!
//! An archive in `testdata/released` is what a cluster of four nodes left behind when it was stopped or killed,
//! and `want.json`: every key that was ever written with its value, or null when it was deleted. It is a
//! compressed tar file: `tar -cS --format=gnu … | zstd --ultra -22 --long=26`.

use std::collections::BTreeMap;
use std::io::{BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use annulus_harness::cluster::{Cluster, Layout};
use ruzstd::decoding::StreamingDecoder;
use serde_json::Value;

use crate::{library, output};

const LONG: Duration = Duration::from_secs(30);
const NODES: u16 = 4;
const WANT: &str = "want.json";
/// What `fix:count` holds after one more.
const COUNT: u64 = 436;
/// Longest run of zeros that is written.
const BLOCK: usize = 64 * 1024;

/// Runs one cluster at a time: eight unoptimized nodes starve each other on two cores.
static ONE_CLUSTER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Unpacks an archive. Files keep their length and get holes where they are empty: a log and a journal are
/// mostly room for what comes.
#[expect(clippy::disallowed_methods, reason = "the folder of a test")]
fn unpack(archive: &[u8], to: &Path) {
    let decoder = StreamingDecoder::new(BufReader::new(archive)).unwrap();
    let mut archive = tar::Archive::new(decoder);
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = to.join(entry.path().unwrap());
        if entry.header().entry_type().is_dir() {
            std::fs::create_dir_all(&path).unwrap();
            continue;
        }
        let mut file = std::fs::File::create(&path).unwrap();
        let (mut block, mut length) = (Vec::with_capacity(BLOCK), 0);
        let empty = vec![0; BLOCK];
        while entry.by_ref().take(BLOCK as u64).read_to_end(&mut block).unwrap() > 0 {
            if block[..] != empty[..block.len()] {
                file.seek(SeekFrom::Start(length)).unwrap();
                file.write_all(&block).unwrap();
            }
            length += block.len() as u64;
            block.clear();
        }
        file.set_len(length).unwrap();
    }
}

/// Runs `kvctl` against a cluster. Blocks the thread: nothing else runs here.
pub fn kvctl(cluster: &Cluster, words: &[&str]) -> Output {
    let endpoints = cluster.endpoints().join(",");
    let to_cluster = ["kvctl", "--endpoints", &endpoints, "--timeout", "30s", "-o", "json"];
    Command::new(env!("CARGO_BIN_EXE_annulus")).args(to_cluster).args(words).output().unwrap()
}

/// Starts the nodes of an archive and compares all that they hold.
async fn open(archive: &[u8]) -> Cluster {
    let layout = Layout { nodes: NODES, ..Layout::default() };
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let mut cluster = Cluster::prepare(program, "released", &layout).unwrap();
    unpack(archive, cluster.path());
    for node in cluster.nodes() {
        cluster.start_node(node).unwrap();
    }
    cluster.wait_ready().await.unwrap();

    let want = std::fs::read_to_string(cluster.path().join(WANT)).unwrap();
    let want: BTreeMap<String, Option<String>> = serde_json::from_str(&want).unwrap();
    let client = cluster.client().await.unwrap();
    let found = client.multi_get(want.keys().cloned()).deadline(LONG).await.unwrap();
    for ((key, want), found) in want.iter().zip(&found) {
        let value = found.value.as_ref().map(|value| String::from_utf8(value.to_vec()).unwrap());
        assert_eq!(value, *want, "{key}");
    }
    let shards = kvctl(&cluster, &["shards"]);
    let shards: Vec<Value> = serde_json::from_slice(&shards.stdout).unwrap();
    let keys: u64 = shards.iter().map(|shard| shard["keys"].as_u64().unwrap()).sum();
    assert_eq!(keys, want.values().flatten().count() as u64, "keys that nobody wrote");

    let verified = kvctl(&cluster, &["verify"]);
    assert!(verified.status.success(), "{verified:?}");
    let counted = kvctl(&cluster, &["incr", "fix:count", "1"]);
    let counted: Value = serde_json::from_slice(&counted.stdout).unwrap();
    assert_eq!(counted["value"], COUNT);
    cluster
}

#[tokio::test]
async fn the_data_of_killed_nodes_open() {
    let _turn = ONE_CLUSTER.lock().await;
    open(include_bytes!("../../testdata/released/760b2e2-killed.tar.zst")).await;
    open(include_bytes!("../../testdata/released/57dcebf-killed.tar.zst")).await;
}

#[tokio::test]
async fn the_data_of_stopped_nodes_open_and_programs_go_on_with_them() {
    let _turn = ONE_CLUSTER.lock().await;
    let archive = include_bytes!("../../testdata/released/760b2e2-stopped.tar.zst");
    let mut cluster = open(archive).await;
    // It reads at one node, which refuses that while it hands its leadership over.
    cluster.wait_homes(&cluster.client().await.unwrap()).await.unwrap();
    library::first_program(cluster.endpoints()).await.unwrap();
    output::check(&mut cluster).await;
}
