//! Kills the shop example with SIGKILL at every step, and checks its books each time.
//!
//! Cargo does not build another package's example for a test. The example is therefore compiled into this binary, which
//! starts itself as the shop's process.

#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../client/examples/shop.rs"]
mod example;

use std::collections::BTreeSet;
use std::process::Stdio;

use annulus_client::{Client, KeyRange};
use annulus_harness::cluster::{Cluster, Layout, READY};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use self::example::key;
use crate::support::{connect, start_with_shards};

/// Makes the test run the shop with these arguments.
const SHOP_ARGS: &str = "SHOP_EXAMPLE_ARGS";
const BOOKS: &str =
    "stock till accounts/alice accounts/bob orders/1 orders/2 orders/3 orders/4 orders/5";
const REPORT: &str = "report/shipped report/refunded report/rejected";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_a_kill_at_every_step() {
    if let Ok(args) = std::env::var(SHOP_ARGS) {
        return Box::pin(example::run(args.split(' ').map(str::to_owned).collect())).await.unwrap();
    }
    let cluster = start_with_shards("shop", &Layout::default(), 8).await;
    let client = connect(&cluster).await;
    // The second pass rebuilds the report, and is killed in the middle of the listing.
    for (deleted, steps) in [("", 25), ("report/", 5)] {
        client.delete_range(KeyRange::prefix(key(deleted))).await.unwrap();
        let mut seen = BTreeSet::new();
        while kill_at_new_step(&cluster, &mut seen).await {
            assert_books_match_orders(&client).await;
        }
        assert_eq!(seen.len(), steps, "{seen:#?}");
        assert_final_state(&client).await;
    }

    // A restarted shop can overlap with the old one.
    client.delete_range(KeyRange::prefix(key(""))).await.unwrap();
    let shop = || Box::pin(example::run(cluster.endpoints()));
    tokio::try_join!(shop(), shop()).unwrap();
    assert_final_state(&client).await;
}

/// Starts the shop, and kills it after the first step that is not in `seen`. Returns false if it finishes instead.
async fn kill_at_new_step(cluster: &Cluster, seen: &mut BTreeSet<String>) -> bool {
    let mut shop = Command::new(std::env::current_exe().unwrap())
        .args(["shop::survives_a_kill_at_every_step", "--exact", "--nocapture"])
        .env(SHOP_ARGS, format!("--step {}", cluster.endpoints().join(" ")))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut stdin = shop.stdin.take().unwrap();
    let mut lines = BufReader::new(shop.stdout.take().unwrap()).lines();
    while let Some(line) = tokio::time::timeout(READY, lines.next_line()).await.unwrap().unwrap() {
        let Some((_, step)) = line.split_once("step: ") else { continue };
        if seen.insert(step.to_owned()) {
            shop.kill().await.unwrap();
            return true;
        }
        assert!(step.contains("courier"), "only an external call may be repeated: {step}");
        stdin.write_all(b"\n").await.unwrap();
    }
    assert!(shop.wait().await.unwrap().success());
    false
}

/// Reads the keys at one instant. A missing key is "0".
async fn read(client: &Client, names: &str) -> Vec<String> {
    let found = client.txn_get(names.split(' ').map(key)).await.unwrap();
    found
        .iter()
        .map(|it| String::from_utf8_lossy(it.value.as_deref().unwrap_or(b"0")).into_owned())
        .collect()
}

async fn assert_books_match_orders(client: &Client) {
    let books = read(client, BOOKS).await;
    let (numbers, states) = books.split_at(4);
    let paid =
        |id: usize| i64::from(!matches!(states[id - 1].as_str(), "0" | "rejected" | "refunded"));
    let (alice, bob) = (2 * paid(1) + 4 * paid(4), paid(2) + 2 * paid(3) + paid(5));
    let expected = [5 - alice - bob, 30 * (alice + bob), 200 - 30 * alice, 50 - 30 * bob];
    assert_eq!(numbers, expected.map(|number| number.to_string()), "{states:?}");
}

async fn assert_final_state(client: &Client) {
    assert_eq!(
        read(client, BOOKS).await.join(" "),
        "2 90 140 20 shipped refunded rejected rejected shipped"
    );
    assert_eq!(read(client, REPORT).await, ["2", "1", "2"]);
    let courier = "courier/1/collect courier/1/cancel courier/2/cancel courier/3/book";
    assert_eq!(read(client, courier).await, ["accepted", "0", "accepted", "0"]);
}
