//! The step after the rolling restart: `kvctl upgrade finish`, and a range delete.

use std::collections::BTreeSet;

use annulus_client::{Client, KeyRange};
use anyhow::{Result, bail, ensure};
use futures_util::future::try_join_all;

use super::{DEADLINE, NODES};
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;
use crate::secure::Operator;

/// The state machine version of the new binary.
pub(super) const NEW_VERSION: u64 = 8;
/// The state machine version that a range delete needs.
const DELETE_VERSION: u64 = 3;
const PREFIX: &str = "obsolete/";
const KEYS: u64 = 500;
const DELETE: &str = "delete --prefix obsolete/ --yes";
pub(super) const FINISH: &str = "upgrade finish --yes";

/// Writes the keys that the range delete removes.
pub(super) async fn write_keys(client: &Client) -> Result<()> {
    let put = |number| client.put(format!("{PREFIX}{number}"), "v").deadline(READY).into_future();
    try_join_all((0..KEYS).map(put)).await?;
    Ok(())
}

/// Checks that the cluster still has version `old`. `has_old_node` means that the last node runs the old binary.
pub(super) async fn check_unfinished(
    cluster: &Cluster,
    kvctl: &Operator,
    old: u64,
    has_old_node: bool,
) -> Result<()> {
    if has_old_node {
        expect_error(kvctl, FINISH, &format!("node {NODES} runs an older release")).await?;
    }
    if old < DELETE_VERSION {
        expect_error(kvctl, DELETE, "kvctl upgrade finish").await?;
    } else {
        kvctl.json(DEADLINE, "delete --prefix absent/ --yes").await?;
    }
    let versions = cluster.machine_versions().await?;
    ensure!(versions == BTreeSet::from([old]), "groups upgraded too early: versions {versions:?}");
    Ok(())
}

pub(super) async fn finish_and_delete(
    cluster: &Cluster,
    client: &Client,
    kvctl: &Operator,
) -> Result<()> {
    let status = kvctl.json(DEADLINE, FINISH).await?;
    ensure!(status["finished"] == true, "kvctl upgrade finish returned early: {status}");
    let deleted = kvctl.json(DEADLINE, DELETE).await?;
    ensure!(deleted["deleted"] == KEYS, "expected {KEYS} deleted keys, got {deleted}");
    let left = client.count(KeyRange::prefix(PREFIX)).await?.count;
    ensure!(left == 0, "{left} keys survived the range delete");
    wait_until("every replica has the new state machine version", READY, || async {
        cluster.machine_versions().await.is_ok_and(|found| found == BTreeSet::from([NEW_VERSION]))
    })
    .await?;
    println!(
        "every group has state machine version {NEW_VERSION}; a range delete removed {KEYS} keys"
    );
    Ok(())
}

async fn expect_error(kvctl: &Operator, arguments: &str, text: &str) -> Result<()> {
    match kvctl.json(DEADLINE, arguments).await {
        Err(error) if error.to_string().contains(text) => Ok(()),
        other => bail!("kvctl {arguments} should fail with {text:?}, got {other:?}"),
    }
}
