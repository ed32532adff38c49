//! The calls that need state machine version 4 or 5: refused below that version, and working from then on.
//!
//! A routed client and a forwarding client of each node make every call, on a key of each group. The calls therefore
//! reach old and new nodes, both as leaders and as forwarders.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, Fence, KeyRange, MayHaveApplied};
use anyhow::{Context as _, Result, ensure};

use super::DEADLINE;
use crate::cluster::Cluster;

const COMMAND: &str = "kvctl upgrade finish";
const LOCK: &str = "{new-calls}/lock";
const OTHER: &str = "new-calls-other";
const RANGE: &str = "{new-calls}/range/";
const TXN_VERSION: u64 = 4;
const SCAN_VERSION: u64 = 5;
const TTL: Duration = Duration::from_secs(3_600);

/// Checks that the calls of the cluster's `version` work, and that the newer ones are refused and change nothing.
pub(super) async fn check(cluster: &Cluster, version: u64) -> Result<()> {
    let (has_txns, has_scans) = (version >= TXN_VERSION, version >= SCAN_VERSION);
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
            let checked = Box::pin(check_key(&client, &key, has_txns)).await;
            checked.with_context(|| format!("{key} through {name}"))?;
            if has_txns {
                let checked = Box::pin(check_scan(&client, &key, has_scans)).await;
                checked.with_context(|| format!("a scan and {key} through {name}"))?;
            }
        }
        Box::pin(client.close()).await;
    }
    let verdict = if has_txns { "work".to_owned() } else { format!("ask for `{COMMAND}`") };
    println!("Txn, TxnGet, Expire and a fence across tags {verdict} at every node");
    Ok(())
}

/// Checks that a transaction that scans a range and writes `key` commits if and only if the cluster `has_scans`.
async fn check_scan(client: &Client, key: &str, has_scans: bool) -> Result<()> {
    let scanning = client.transact(|tx| async move {
        tx.scan(KeyRange::prefix(RANGE)).await?;
        tx.put(key.to_owned(), "scanned");
        Ok::<_, Error>(())
    });
    if let Err(error) = scanning.await {
        let is_refused = error.kind == ErrorKind::Unimplemented;
        ensure!(is_refused && !has_scans, "the transaction failed: {error}");
    }
    let value = client.get(key.to_owned()).await?.value;
    let has_committed = value.as_deref() == Some(b"scanned".as_slice());
    ensure!(has_committed == has_scans, "expected a commit only after `{COMMAND}`; got {value:?}");
    Ok(())
}

async fn check_key(client: &Client, key: &str, has_txns: bool) -> Result<()> {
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
            ensure!(has_txns, "{call} succeeded before `{COMMAND}`");
            continue;
        };
        ensure!(!has_txns, "{call} failed although the cluster supports it: {error}");
        ensure!(
            error.may_have_applied == MayHaveApplied::No && error.to_string().contains(COMMAND),
            "{call} should be refused with an error that names `{COMMAND}`, got: {error}"
        );
    }
    let expected = if has_txns { ["7", "3"] } else { ["0", "0"] };
    let has_values = found.iter().map(|it| it.value.clone()).eq(expected.map(|it| Some(it.into())));
    ensure!(
        has_values && found[0].expires_in.is_some() == has_txns,
        "expected the values {expected:?}, and a TTL only after the upgrade; got {found:?}"
    );
    Ok(())
}
