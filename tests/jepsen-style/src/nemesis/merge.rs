//! The merge nemesis. It has a group split first, so that the cluster has one to spare, and then lowers `merge_after`
//! until the manager has merged two groups.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::moves::MOVES_TIMEOUT;
use super::{Step, StepContext, split};
use crate::cluster::READY;
use crate::faults::{admin, waits};
use crate::process::wait_for;

const MERGE_AFTER: Duration = Duration::from_secs(1);

pub(super) async fn step(context: &mut StepContext<'_>) -> Result<Step> {
    let client = context.cluster.client().await?;
    let Some(original_ms) = client.admin().deadline(READY).growth().await?.merge_after_ms else {
        return Ok(Step::Skipped("this release does not merge groups".to_owned()));
    };
    Box::pin(split::step(context)).await?;
    let before = client.routes().await?.groups.len();
    admin::set_merge_after(&client, MERGE_AFTER).await?;
    wait_for("two groups are merged", MOVES_TIMEOUT, || async {
        ensure!(client.routes().await?.groups.len() < before, "there are still {before} groups");
        Ok(())
    })
    .await?;
    admin::set_merge_after(&client, Duration::from_millis(original_ms)).await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    Ok(Step::Installed(format!("from {before} to {} groups", client.routes().await?.groups.len())))
}
