//! Puts the missing keys of one prefix back into a live cluster.
//!
//! They come from a backup, or from a moment of the log. A first pass verifies that state and compares it with the
//! cluster, and a second one writes.
//!
//! Invariants:
//! - Every write is conditional, and no key is deleted.
//! - A key is written at most once, so the cluster never shows a value from before the chosen state.
//! - `--force` overwrites a key only if it has no lease, and has not been written since the first pass began.
//! - A key expires when it would have expired had it never been deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use annulus_client::{Error, ErrorKind, KeyRange, Revision};
use annulus_runtime::Clock;
use annulus_types::ShardId;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use tokio::sync::{RwLock, mpsc};

use super::job::Job;
use super::pace::{self, retry};
use super::replay::is_reserved;
use super::state::{Item, PastState};
use crate::backup::log::StepId;
use crate::connection::may_write;
use crate::errors::{nothing_applied, partly_applied};
use crate::observer::Stage;
use crate::quotas::{is_refusal, refused_midway};
use crate::standby;

/// The keys that are read ahead. Each may have a value of the largest size.
const QUEUED_KEYS: usize = 16;

/// The backup's keys with the prefix, by outcome. The fields are part of the JSON output of `kvctl`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Counts {
    /// Keys that were missing.
    pub restored: u64,
    pub overwritten: u64,
    pub equal: u64,
    /// Keys that differ from the backup and were not overwritten.
    pub kept: u64,
    /// Keys whose TTL has run out since the backup.
    pub expired: u64,
}

/// The result of the first pass.
pub struct Comparison {
    state: PastState,
    replaceable: Replaceable,
    pub counts: Counts,
    /// The number of the cluster's own keys in the range.
    pub left_out: u64,
}

impl Comparison {
    /// Fails if the backup has no key after `steps` in `range`, which `text` names.
    pub async fn read(
        job: &Job<'_>,
        range: KeyRange,
        text: &str,
        steps: &[StepId],
        has_later_log: bool,
    ) -> Result<Self, Error> {
        check_access(job, range.key_prefix()).await?;
        standby::refuse_writes(job.connection).await?;
        let mut replaceable = Replaceable::default();
        if job.options.force {
            let read = |deadline| Replaceable::read(job, &range, deadline);
            replaceable = retry(job.connection.timeout, read).await.map_err(nothing_applied)?;
        }
        let state = PastState::verify(job, range.key_prefix().clone(), steps)
            .await
            .map_err(nothing_applied)?;
        let (counts, left_out) =
            Box::pin(pass(job, &state, &replaceable, false)).await.map_err(nothing_applied)?;
        if counts == Counts::default() && left_out > 0 {
            let message = format!(
                "the keys with prefix {text:?} in {} belong to a mirror or the autoscaler, or record a \
                 promotion, and are never restored",
                job.description
            );
            return Err(Error::bad_request("prefix", message));
        }
        if counts == Counts::default() {
            let pattern = if text.ends_with('*') { " (a prefix is not a pattern)" } else { "" };
            let remedy = if job.is_to_moment {
                "pass --at a time before the keys were deleted"
            } else if has_later_log {
                "if the keys are newer, the log may have them, so pass --at latest or --at TIME; if the backup was \
                 taken after the keys were deleted, choose an earlier one with --id"
            } else {
                "if the backup was taken after the keys were deleted, choose an earlier one with --id"
            };
            let message =
                format!("{} has no key with prefix {text:?}{pattern}; {remedy}", job.description);
            return Err(Error::bad_request("prefix", message));
        }
        Ok(Self { state, replaceable, counts, left_out })
    }

    /// Runs the second pass, if there is anything to write.
    pub async fn apply(self, job: &Job<'_>) -> Result<Counts, Error> {
        let Self { state, replaceable, counts, .. } = self;
        if job.options.dry_run || counts.restored + counts.overwritten == 0 {
            return Ok(counts);
        }
        let write = pass(job, &state, &replaceable, true);
        job.change("run it again", Box::pin(write)).await.map(|(counts, _)| counts)
    }
}

/// Fails before the backup is read, and in a dry run too, if the caller may not read and write the whole prefix.
async fn check_access(job: &Job<'_>, prefix: &[u8]) -> Result<(), Error> {
    let caller = super::setup::caller(job).await?;
    if caller.enabled && !may_write(&caller.grants, prefix, true) {
        return Err(Error::refused(ErrorKind::Forbidden));
    }
    Ok(())
}

/// The existing keys that may be overwritten. The default has none.
#[derive(Default)]
struct Replaceable {
    /// The revision of each shard before `leased` was read. A later write may have attached a lease.
    position: BTreeMap<ShardId, Revision>,
    leased: BTreeSet<Bytes>,
}

impl Replaceable {
    async fn read(job: &Job<'_>, range: &KeyRange, deadline: Duration) -> Result<Self, Error> {
        let receipts =
            job.connection.client.count(range.clone()).deadline(deadline).await?.receipts;
        let position = receipts.iter().map(|receipt| (receipt.shard, receipt.revision)).collect();
        let entries = job
            .connection
            .client
            .scan(range.clone())
            .unordered()
            .keys_only()
            .deadline(deadline)
            .stream();
        let leased = entries.try_filter_map(|entry| {
            // A copy, because the key shares the memory of its whole page.
            std::future::ready(Ok(entry.has_lease.then(|| Bytes::copy_from_slice(&entry.key))))
        });
        Ok(Self { position, leased: leased.try_collect().await? })
    }
}

/// Counts the outcome of each key of `state`. Changes the cluster only if `writes` is set.
/// Also returns the number of keys left out.
async fn pass(
    job: &Job<'_>,
    state: &PastState,
    replaceable: &Replaceable,
    writes: bool,
) -> Result<(Counts, u64), Error> {
    let limit = job.connection.timeout;
    let (counts, clock) = (<[AtomicU64; 5]>::default(), Clock::real());
    let [restored, overwritten, equal, kept, expired] = &counts;
    let stage = if writes { Stage::Restoring } else { Stage::Verifying };
    let left_out = &AtomicU64::new(0);
    // Each write holds this lock for reading.
    let in_flight = &RwLock::new(());
    let visit = |Item { key, value, ttl_ms }| {
        let age_ms = clock.wall_ms().saturating_sub(state.time_ms());
        let ttl = (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms.saturating_sub(age_ms)));
        async move {
            let count = loop {
                if is_reserved(&key) {
                    break left_out;
                }
                if ttl == Some(Duration::ZERO) {
                    break expired;
                }
                let found = retry(limit, |_| job.connection.client.get(key.clone())).await?;
                let is_older =
                    replaceable.position.get(&found.receipt.shard) >= Some(&found.version);
                let (expected, count) = match found.value {
                    None => (None, restored),
                    Some(live) if live == value && found.expires_in.is_some() == ttl.is_some() => {
                        break equal;
                    }
                    Some(_) if is_older && !replaceable.leased.contains(&key) => {
                        (Some(found.version), overwritten)
                    }
                    Some(_) => break kept,
                };
                if !writes {
                    break count;
                }
                let cas = job.connection.client.cas(key.clone(), expected, value.clone());
                let cas = if let Some(ttl) = ttl { cas.ttl(ttl) } else { cas };
                let writing = in_flight.read().await;
                let result = pace::write(&job.connection.client, limit, || cas.clone()).await;
                drop(writing);
                match result {
                    Ok(()) => break count,
                    Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => {}
                    Err(error) if is_refusal(&error) => {
                        // The counts are exact once the other writes have ended.
                        drop(in_flight.write().await);
                        return Err(error);
                    }
                    Err(error) => return Err(error),
                }
            };
            count.fetch_add(1, Relaxed);
            Ok(())
        }
    };
    let (sender, mut receiver) = mpsc::channel(QUEUED_KEYS);
    let items = stream::poll_fn(move |context| receiver.poll_recv(context)).map(|item: Item| {
        let size_bytes = item.key.len() + item.value.len();
        Ok((item, size_bytes))
    });
    let reading = Box::pin(state.send(job, stage, sender));
    let visiting = Box::pin(pace::run(items.boxed(), limit, visit));
    tokio::try_join!(reading, visiting).map_err(|error| {
        match (is_refusal(&error), restored.load(Relaxed) + overwritten.load(Relaxed)) {
            (true, 0) => nothing_applied(error),
            (true, _) => refused_midway(error),
            (false, _) => partly_applied(error),
        }
    })?;
    let [restored, overwritten, equal, kept, expired] = counts.map(AtomicU64::into_inner);
    Ok((Counts { restored, overwritten, equal, kept, expired }, left_out.load(Relaxed)))
}
