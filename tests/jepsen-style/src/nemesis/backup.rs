//! The backup nemesis: takes and reads backups while clients are running, and checks the transfer workload's bank in
//! each (R6). The cluster has no other fault meanwhile, so a backup that fails also fails the run.

use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;

use super::{Step, StepContext};
use crate::workloads::transfer;

const BACKUPS_PER_STEP: u32 = 3;

pub(super) async fn step(context: &mut StepContext<'_>) -> Result<Step> {
    let (client, mut transfers) = (context.cluster.client().await?, Vec::new());
    for _ in 0..BACKUPS_PER_STEP {
        let backup = Box::pin(client.backup()).await.context("cannot take a backup")?;
        let mut entries = Vec::new();
        for shard in backup.shards() {
            let pages = backup.read(shard, None).map_ok(|page| page.entries);
            entries.extend(pages.try_concat().await.context("cannot read a backup")?);
        }
        Box::pin(backup.release()).await;
        transfers.push(transfer::check_backup(&entries)?);
    }
    Ok(Step::Installed(format!("{BACKUPS_PER_STEP} cuts with {transfers:?} transfers")))
}
