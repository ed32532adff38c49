//! Cuts one of three nodes off from its peers, and reads a key in every consistency mode during the partition.
//!
//! It starts its own cluster, with a proxy between the nodes, and needs Linux:
//!
//! ```text
//! cargo build -p annulus
//! cargo run -p annulus --example partition -- target/debug/annulus
//! ```

use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Client, Consistency, Error, Found, NodeId};
use annulus_harness::cluster::{Cluster, READY};
use annulus_harness::process::wait_until;
use annulus_harness::proxy::Cut;
use anyhow::{Context as _, Result, ensure};

const KEY: &str = "example:partition";
const TIGHT_BOUND: Duration = Duration::from_millis(500);
const LOOSE_BOUND: Duration = Duration::from_secs(300);
/// How long the isolated node gets for a read that it cannot serve.
const SHORT_DEADLINE: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result<()> {
    let program = std::env::args_os().nth(1).context("usage: partition PATH_TO_ANNULUS")?;
    let program = PathBuf::from(program);
    let cluster = Box::pin(Cluster::start_proxied(&program, 3, "partition")).await?;
    Box::pin(run(&cluster)).await
}

pub async fn run(cluster: &Cluster) -> Result<()> {
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(READY).connect().await?;
    let session = client.session();
    let leader = session.put(KEY, "old").await?.receipt.node;
    let isolated = NodeId(leader.0 % 3 + 1);
    // A strict read returns once the follower has the value. It then learns its staleness by polling the leader.
    client.get(KEY).strict(true).from_node(isolated).await?;
    wait_until("the follower knows its staleness", READY, || async {
        let read = client.get(KEY).consistency(Consistency::Bounded(LOOSE_BOUND));
        read.from_node(isolated).await.is_ok()
    })
    .await?;

    let (proxy, node) = (cluster.proxy().context("no proxy")?, u16::try_from(isolated.0)?);
    let others = cluster.nodes().filter(|other| *other != node);
    let links: Vec<_> = others.flat_map(|other| [(node, other), (other, node)]).collect();
    proxy.cut(&links, Cut::Hold);
    session.put(KEY, "new").await?;
    println!(
        "Node {isolated} is cut off. The majority has changed the key from \"old\" to \"new\".\n"
    );
    // Until the write is this old, a bounded read is allowed to miss it.
    tokio::time::sleep(TIGHT_BOUND).await;

    println!("{:<16}{:<20}only at node {isolated}", "mode", "at any node");
    for (name, mode, expected) in [
        ("linearizable", Consistency::Linearizable, None),
        ("session", Consistency::Session, None),
        ("bounded 500 ms", Consistency::Bounded(TIGHT_BOUND), None),
        ("bounded 5 min", Consistency::Bounded(LOOSE_BOUND), Some("old")),
        ("any", Consistency::Any, Some("old")),
    ] {
        let read = session.get(KEY).consistency(mode);
        let anywhere = read.clone().await;
        let deadline = if expected.is_some() { READY } else { SHORT_DEADLINE };
        let pinned = read.from_node(isolated).deadline(deadline).await;
        println!("{name:<16}{:<20}{}", describe(&anywhere), describe(&pinned));
        ensure!(pinned.ok().and_then(|found| found.value) == expected.map(Into::into), "{name}");
        // If the mode allows the old value, either value may come back.
        ensure!(anywhere?.value == Some("new".into()) || expected.is_some(), "{name}");
    }

    proxy.heal();
    let healed = session.get(KEY).from_node(isolated);
    wait_until("the node has caught up", READY, || async {
        healed.clone().await.is_ok_and(|found| found.value == Some("new".into()))
    })
    .await?;
    println!("\nThe partition has healed, and node {isolated} returns \"new\".");
    Ok(())
}

fn describe(result: &Result<Found, Error>) -> String {
    match result {
        Ok(Found { value, receipt, .. }) => {
            let value = String::from_utf8_lossy(value.as_deref().unwrap_or_default());
            format!("{value:?} from node {}", receipt.node)
        }
        Err(error) => format!("fails with {}", error.kind.name()),
    }
}
