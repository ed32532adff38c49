//! A program that uses what release 0.1.5 added to the client library. It compiles and works unchanged with every later
//! release.

use std::time::Duration;

use annulus_client::{Client, Error, KeyRange, TxnError, TxnScan};
use annulus_proto::v1;
use annulus_proto::v1::quota_change::Change;

const LONG: Duration = Duration::from_secs(30);

/// Needs a cluster with state machine version 5 and a replication factor of 3.
pub async fn program(endpoints: Vec<String>) -> Result<(), Error> {
    let client = Client::builder().endpoints(endpoints).deadline(LONG).connect().await?;
    Box::pin(ranges(&client)).await?;
    Box::pin(administration(&client)).await?;
    Box::pin(client.backup_reporting(|reason: &str| eprintln!("{reason}"))).await?;
    Ok(())
}

async fn ranges(client: &Client) -> Result<(), Error> {
    let if_empty = || client.txn().expect_no_other_keys(KeyRange::prefix("{lib}/"));
    if_empty().put("{lib}/a", "1").put("{lib}/b", "2").await?;
    let refused = if_empty().await.unwrap_err();
    assert!(matches!(refused, TxnError::Guard { index: 0, .. }), "{refused}");
    assert_eq!(Error::from(refused).limit_name(), None);

    let last = client.transact(|tx| async move {
        let scan: TxnScan = tx.scan(KeyRange::prefix("{lib}/"));
        scan.reverse().limit(1).await
    });
    let last = last.await?;
    assert_eq!(last.len(), 1);
    assert_eq!(last[0].0, "{lib}/b");
    Ok(())
}

/// The arguments name every field, so this compiles only while they have exactly those of the release.
async fn administration(client: &Client) -> Result<(), Error> {
    let admin = client.admin().deadline(LONG);
    assert_eq!(admin.placement().await?.replication, 3);
    let leader_zones = Some(v1::LeaderZones { zones: Vec::new() });
    let change = v1::PlacementChange { replication: Some(2), leader_zones };
    assert_eq!(admin.change_placement(change, true).await?.after.unwrap().replication, 2);
    admin.set_merge_after(Duration::from_secs(3_600), true).await?;

    let quota =
        v1::Quota { prefix: "lib:".into(), max_bytes: None, max_keys: Some(9), evict: false };
    admin.change_quota(Change::Set(quota.clone()), false).await?;
    let quotas = admin.quotas().await?.quotas;
    assert!(quotas.iter().any(|usage| usage.quota.as_ref() == Some(&quota)), "{quotas:?}");
    admin.change_quota(Change::Remove(quota.prefix), false).await?;
    Ok(())
}
