//! A program that uses what release 0.1.4 added to the client library. It compiles and works unchanged with every later
//! release.

use std::time::Duration;

use annulus_client::{
    Client, Committed, Error, Explainer, Explanation, Limit, ListedLease, LockHolder, LockStatus,
    MayHaveApplied, Stage, Transaction, TxnError, TxnResult, TxnValue,
};
use annulus_proto::v1;
use futures_util::TryStreamExt as _;

const LONG: Duration = Duration::from_secs(30);
const TTL: Duration = Duration::from_secs(300);

/// Needs a cluster with state machine version 4.
pub async fn program(endpoints: Vec<String>) -> Result<(), Error> {
    let builder = Client::builder().endpoints(endpoints).deadline(LONG);
    let client = builder.forwarding().connect().await?;
    Box::pin(transactions(&client)).await?;
    Box::pin(closures(&client)).await?;
    Box::pin(ttls(&client)).await?;
    Box::pin(locks(&client)).await?;
    Box::pin(stage_times(&client)).await
}

async fn transactions(client: &Client) -> Result<(), Error> {
    let txn = client.txn().expect_absent("lib:a").incr("lib:a", 5).put("lib:b", "1");
    let txn = txn.put_with_ttl("lib:c", "1", TTL).put_keep_ttl("lib:d", "1").delete("lib:e");
    let Committed { receipt, receipts, results, attempts, .. } =
        txn.results().deadline(LONG).await?;
    assert!(attempts >= 1 && receipts.iter().any(|it| it.shard == receipt.shard));
    assert!(matches!(results[0], TxnResult { existed: false, value: Some(5), .. }));

    let found = client.txn_get(["lib:a", "lib:b"]).deadline(LONG).await?;
    let txn = client.txn().expect_present("lib:b").expect_version("lib:a", found[0].version);
    let txn = txn.incr_min("lib:b", 1, 0).incr_within("lib:d", 1, Some(0), None);
    let refused = txn.incr_max("lib:a", 1, 5).await.unwrap_err();
    assert_eq!(refused.key().unwrap(), "lib:a");
    assert_eq!(refused.may_have_applied(), MayHaveApplied::No);
    assert!(matches!(refused, TxnError::OutOfBounds { value: 5, .. }), "{refused}");
    let limit: Option<Limit> = Error::from(refused).limit();
    assert!(limit.is_none());

    let session = client.session();
    let refused = session.txn().expect_absent("lib:a").delete("lib:b").await.unwrap_err();
    assert!(matches!(refused, TxnError::Guard { index: 0, .. }), "{refused}");
    assert!(session.txn_get(["lib:b"]).await?[0].value.is_some());
    Ok(())
}

async fn closures(client: &Client) -> Result<(), Error> {
    let moved = client.transact(|tx: Transaction| async move {
        let TxnValue { value, version, expires_in, .. } = tx.get("lib:c").await?;
        assert!(version.0 > 0 && expires_in.is_some());
        assert_eq!(tx.get_many(["lib:a", "lib:b"]).await?.len(), 2);
        tx.delete("lib:c");
        tx.put("lib:e", value.unwrap());
        tx.put_with_ttl("lib:f", "1", TTL);
        tx.put_keep_ttl("lib:d", "1");
        tx.incr("lib:g", 1);
        tx.incr_min("lib:h", 1, 0);
        tx.incr_max("lib:i", 1, 9);
        tx.incr_within("lib:j", 1, None, Some(9));
        Ok::<_, TxnError>(())
    });
    moved.deadline(LONG).await?;
    assert_eq!(client.get("lib:e").await?.value.unwrap(), "1");
    Ok(())
}

async fn ttls(client: &Client) -> Result<(), Error> {
    let version = client.put("lib:ttl", "1").await?.version;
    client.expire("lib:ttl", TTL).if_version(version).deadline(LONG).await?;
    client.put("lib:ttl", "2").keep_ttl().await?;
    assert!(client.get("lib:ttl").await?.expires_in.is_some());
    client.persist("lib:ttl").await?;
    assert_eq!(client.get("lib:ttl").await?.expires_in, None);
    Ok(())
}

async fn locks(client: &Client) -> Result<(), Error> {
    let lock = client.lock("lib:lock").await?;
    client.txn().put("lib:fenced", "1").fence(lock.fence()).await?;
    let status = client.inspect_lock("lib:lock").await?;
    let LockStatus { key, holder: Some(LockHolder { token, lease, .. }), queue, .. } = &status
    else {
        panic!("{status:?}")
    };
    assert!(*token == lock.token() && queue.is_empty());

    let leases: Vec<ListedLease> = client.list_leases().try_collect().await?;
    let ListedLease { ttl, remaining, owner, .. } =
        leases.iter().find(|it| it.id == *lease).unwrap();
    assert!(remaining <= ttl && owner.is_none());
    assert!(client.lease_keys(*lease).try_collect::<Vec<_>>().await?.contains(key));
    assert!(client.force_unlock(&status).await?);
    Ok(())
}

async fn stage_times(client: &Client) -> Result<(), Error> {
    let explainer = Explainer::default();
    client.explained(&explainer).get("lib:a").await?;
    let Explanation { operation, took, attempts, stages, missing, .. } = explainer.take().remove(0);
    assert_eq!((operation, missing, explainer.dropped()), ("get", None, 0));
    let Stage { name, node, took: part, .. } = &stages[0];
    assert!(attempts >= 1 && *name == "client" && node.is_none() && *part <= took);
    let traced = client.traced("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")?;
    traced.get("lib:a").await?;
    Ok(())
}

/// Compiles only while these arguments of `Admin`, which callers must build, have exactly the fields of the release.
#[expect(dead_code, clippy::unneeded_field_pattern, reason = "the compiler makes the check")]
fn arguments(growth: v1::GrowthChange, settings: v1::SettingsChange, node: v1::NodeChange) {
    let v1::GrowthChange { enabled: _, max_group_bytes: _ } = growth;
    let v1::SettingsChange { down_after_ms: _, rebalance_manual: _, paused: _ } = settings;
    let v1::NodeChange { node: _, change: _ } = node;
    let v1::WhatIfRequest { header: _, add_nodes: _, lose_nodes: _, lose_zones: _ } =
        v1::WhatIfRequest::default();
    let v1::RecoverRequest { header: _, lost: _, allow_empty: _, dry_run: _ } =
        v1::RecoverRequest::default();
}
