//! The calls that need state machine version 4: refused before `kvctl upgrade finish`, and working afterwards.
//!
//! A routed client and a forwarding client of each node make every call, on a key of each group. The calls therefore
//! reach old and new nodes, both as leaders and as forwarders.

use std::time::Duration;

use annulus_client::{Client, Error, Fence, MayHaveApplied};
use anyhow::{Context as _, Result, ensure};

use super::DEADLINE;
use crate::cluster::Cluster;

const COMMAND: &str = "kvctl upgrade finish";
const LOCK: &str = "{new-calls}/lock";
const OTHER: &str = "new-calls-other";
const TTL: Duration = Duration::from_secs(3_600);

/// Checks that the calls work if the upgrade `is_finished`, and otherwise name the command and change nothing.
pub(super) async fn check(cluster: &Cluster, is_finished: bool) -> Result<()> {
    let routed = cluster.client().await?;
    let table = routed.routes().await?;
    let mut clients = vec![("the routed client".to_owned(), routed)];
    for node in cluster.nodes() {
        let builder = Client::builder().endpoints([cluster.endpoint(node)]).deadline(DEADLINE);
        clients.push((format!("node {node}"), Box::pin(builder.forwarding().connect()).await?));
    }
    for (name, client) in clients {
        for group in &table.groups {
            let key = table.key_in("new-calls", |shard| shard.group == group.id);
            let key = key.context("a group has no shard")?;
            let checked = Box::pin(check_key(&client, &key, is_finished)).await;
            checked.with_context(|| format!("{key} through {name}"))?;
        }
        Box::pin(client.close()).await;
    }
    let verdict = if is_finished { "work".to_owned() } else { format!("ask for `{COMMAND}`") };
    println!("Txn, TxnGet, Expire and a fence across tags {verdict} at every node");
    Ok(())
}

async fn check_key(client: &Client, key: &str, is_finished: bool) -> Result<()> {
    let key = || key.to_owned();
    let keys = [key(), OTHER.to_owned()];
    let fence = Fence::new(LOCK, client.put(LOCK, "").await?.version);
    for key in keys.clone() {
        client.put(key, "0").await?;
    }
    let fenced = client.put(key(), "10").fence(fence).await.err();
    let txn = client.txn().incr(key(), -3).incr(OTHER, 3).await.err().map(Error::from);
    let expire = client.expire(key(), TTL).await.err();
    let (found, txn_get) = match client.txn_get(keys.clone()).await {
        Ok(found) => (found, None),
        Err(error) => (client.multi_get(keys).await?, Some(error)),
    };
    for (call, error) in
        [("a fence across tags", fenced), ("Txn", txn), ("Expire", expire), ("TxnGet", txn_get)]
    {
        let Some(error) = error else {
            ensure!(is_finished, "{call} succeeded before `{COMMAND}`");
            continue;
        };
        ensure!(!is_finished, "{call} failed after `{COMMAND}`: {error}");
        ensure!(
            error.may_have_applied == MayHaveApplied::No && error.to_string().contains(COMMAND),
            "{call} should be refused with an error that names `{COMMAND}`, got: {error}"
        );
    }
    let expected = if is_finished { ["7", "3"] } else { ["0", "0"] };
    let has_values = found.iter().map(|it| it.value.clone()).eq(expected.map(|it| Some(it.into())));
    ensure!(
        has_values && found[0].expires_in.is_some() == is_finished,
        "expected the values {expected:?}, and a TTL only after the upgrade; got {found:?}"
    );
    Ok(())
}
