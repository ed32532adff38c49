//! Background scrubbing: verifies the log, the engine's tables and checkpoint files, and compares the replicas of the
//! groups that this node leads (E5).
//!
//! A comparison reads every row from the engines, including cold data, so corruption is found while the other copies
//! are still intact. A replica that differs from the majority is no longer trusted, and the manager replaces it.
//!
//! After each file or group, the scrubber sleeps 20 times as long as the check took. That limits it to about 5% of the
//! disk's time. Merges can write tables faster than that, so a pass covers only the tables that exist when it checks
//! the first. A table that is merged before its turn has its blocks checked by that merge.

use std::sync::Arc;
use std::time::Duration;

use annulus_raft::Group;
use annulus_runtime::Env;
use annulus_types::limits::MAX_VERIFY_DEADLINE;

use crate::view::ClusterView;

/// The sleep after each check, as a multiple of its duration.
const SLEEP_FACTOR: u32 = 20;

/// Scrubs the log and all groups, waiting `interval` before each pass, until the node stops.
pub(crate) async fn run(env: Env, view: Arc<ClusterView>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(host) = view.host() else { continue };
        for number in host.wal().full_segments() {
            let log = host.wal().clone();
            drop(throttled(&env, env.blocking.run(move || log.scrub(number))).await);
        }
        let mut next = Some(0..u64::MAX);
        while let Some(files) = next {
            let engine = Arc::clone(host.engine());
            let verified = env.blocking.run(move || engine.scrub(files));
            next = throttled(&env, verified).await.ok().flatten();
        }
        if !host.engine().is_crash_safe() {
            for group in host.groups() {
                throttled(&env, host.verify_checkpoint(&group)).await;
            }
        }
        for group in host.groups().into_iter().filter(|group| group.status().lease_valid) {
            throttled(&env, compare(&group)).await;
        }
    }
}

/// Runs `work`, which logs its own outcome, and then sleeps in proportion to its duration.
async fn throttled<T>(env: &Env, work: impl Future<Output = T>) -> T {
    let started_us = env.clock.monotonic_us();
    let result = work.await;
    let took_us = env.clock.monotonic_us().saturating_sub(started_us);
    tokio::time::sleep(Duration::from_micros(took_us) * SLEEP_FACTOR).await;
    result
}

async fn compare(group: &Group) {
    // The digest of a large group may take hours. A comparison that makes no progress ends much sooner.
    match Box::pin(group.verify_voters(MAX_VERIFY_DEADLINE)).await {
        Ok(comparison) => Box::pin(group.distrust_outvoted(&comparison)).await,
        // Leadership has moved, or the node is busy with other comparisons.
        Err(error) => tracing::info!(group = %group.id(), %error, "skipped a replica comparison"),
    }
}
