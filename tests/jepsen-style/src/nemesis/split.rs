//! The split nemesis. No command splits a group, so it lowers `max_group_bytes` and fills one group beyond that size.
//! After the first split it undoes both, and waits for the moves that follow.

use annulus_client::Client;
use anyhow::{Context as _, Result, ensure};

use super::moves::MOVES_TIMEOUT;
use super::{Step, StepContext};
use crate::cluster::{Cluster, READY};
use crate::faults::waits;
use crate::process::wait_for;
use crate::secure::Operator;

/// The lowest `max_group_bytes` that the manager accepts.
const GROUP_BYTES: u64 = 1 << 20;
const FILLER_KEYS: usize = 12;
const FILLER_VALUE_BYTES: usize = 128 << 10;
/// A run is too short for groups to merge, and all of them run on this machine.
const MAX_GROUPS: usize = 32;

pub(super) async fn step(context: &mut StepContext<'_>) -> Result<Step> {
    let client = context.cluster.client().await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    let before = client.routes().await?.groups.len();
    if before >= MAX_GROUPS {
        return Ok(Step::Skipped(format!("the cluster already has {before} groups")));
    }
    Box::pin(split_largest(context.cluster, &client)).await?;
    Ok(Step::Installed(format!("from {before} to {} groups", client.routes().await?.groups.len())))
}

/// Makes the manager of an idle cluster split its largest group, and waits until it is idle again.
pub(crate) async fn split_largest(cluster: &Cluster, client: &Client) -> Result<()> {
    let table = client.routes().await?;
    let before = table.groups.len();
    let shards_of = |group: &_| table.shards.iter().filter(|it| it.group == *group).count();
    let largest = table.groups.iter().map(|group| group.id).max_by_key(shards_of);
    let mut keys = Vec::new();
    for number in 0..FILLER_KEYS {
        let key = table.key_in(&format!("filler-{number}"), |it| Some(it.group) == largest);
        let key = key.context("the routing table is empty")?;
        client.put(key.clone(), vec![0; FILLER_VALUE_BYTES]).deadline(READY).await?;
        keys.push(key);
    }
    let kvctl = Operator::new(cluster.program(), cluster, Vec::new());
    let original_bytes = client.admin().deadline(READY).growth().await?.max_group_bytes;
    kvctl.set("max_group_bytes", GROUP_BYTES).await?;
    wait_for("a group is split", MOVES_TIMEOUT, || async {
        ensure!(client.routes().await?.groups.len() > before, "there are still {before} groups");
        Ok(())
    })
    .await?;
    kvctl.set("max_group_bytes", original_bytes).await?;
    for key in keys {
        client.delete(key).deadline(READY).await?;
    }
    waits::idle(client, MOVES_TIMEOUT).await.map(drop)
}
