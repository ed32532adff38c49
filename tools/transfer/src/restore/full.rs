//! Replaces all keys of a cluster with those of a backup.
//!
//! Invariants:
//! - The restore marker exists from before the first delete until after the final check, so `backup` can tell that the
//!   cluster is incomplete.
//! - The marker is written and removed by version. A restore that another one has taken over stops, and fails.
//! - Revisions are advanced before the first put, so a version from before the restore never matches a restored key.
//! - The restore succeeds only if a scan of the cluster has the backup's digest, apart from the keys that it leaves
//!   out. Steps of the log are replayed after that check, because their marks have no digest.

use std::time::Duration;

use annulus_client::{Error, ErrorKind, KeyCount, KeyRange, Revision};
use annulus_runtime::Clock;
use annulus_types::limits::MAX_ADVANCE_REVISION;
use annulus_types::reserved::{RESTORE_MARKER, standby_as_of_ms};
use futures_util::TryStreamExt;

use super::job::Job;
use super::pace::{self, retry};
use super::point::Tail;
use super::quotas::refuse_caches;
use super::standby::take_mark;
use crate::backup::manifest::{Manifest, REVISION_JUMP, time_text};
use crate::backup::reader::Reader;
use crate::backup::record::Contents;
use crate::connection::Connection;
use crate::errors::{nothing_applied, partly_applied};
use crate::observer::Stage;
use crate::quotas::Limits;
use crate::standby;

/// How many recoveries and restores another cluster may have gone through since its backup, plus one.
const UNSEEN_JUMPS: u64 = 16;
const MARKER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the cluster before the restore.
pub struct Target {
    counted: KeyCount,
    /// The version of an earlier restore's marker.
    marker: Option<Revision>,
    pub is_standby: bool,
}

impl Target {
    /// Fails if the cluster has keys, unless they may be deleted.
    pub async fn inspect(job: &Job<'_>, may_delete: bool) -> Result<Self, Error> {
        let (client, limit) = (&job.connection.client, job.connection.timeout);
        // Not repeated after other errors, so that an unavailable cluster is reported within --timeout.
        let counted = match client.count(KeyRange::all()).await {
            Err(error) if error.kind == ErrorKind::Overloaded => {
                retry(limit, |deadline| client.count(KeyRange::all()).deadline(deadline)).await
            }
            counted => counted,
        };
        let counted = counted.map_err(nothing_applied)?;
        let found = retry(limit, |_| client.get(RESTORE_MARKER)).await?;
        let is_standby = found.value.as_deref().and_then(standby_as_of_ms).is_some();
        let marker = found.value.map(|_| found.version);
        if counted.count == 0 || may_delete {
            return Ok(Self { counted, marker, is_standby });
        }
        if is_standby {
            return Err(standby::cannot("take other writes"));
        }
        let message = match marker {
            Some(_) => {
                "another restore is running or was interrupted; once it has stopped, pass --force \
                        to delete all keys and start again"
                    .to_owned()
            }
            None => format!(
                "the cluster is not empty (key count: {}); pass --force to delete all its keys first, \
                 or --missing to restore only the keys that it lacks",
                counted.count
            ),
        };
        Err(Error::bad_request("force", message))
    }

    /// Inspects the cluster again. The user has not agreed to take over a restore that has started in the meantime.
    pub async fn refresh(self, job: &Job<'_>, may_delete: bool) -> Result<Self, Error> {
        let now = Self::inspect(job, may_delete).await?;
        // A follower keeps rewriting its marker.
        let marker = if self.is_standby && now.is_standby { now.marker } else { self.marker };
        Ok(Self { marker, ..now })
    }

    pub fn has_marker(&self) -> bool {
        self.marker.is_some()
    }

    pub fn keys(&self) -> u64 {
        self.counted.count
    }

    /// Fails if the cluster would refuse the restore. Advancing to 0 changes nothing, but needs write access to all
    /// keys, a finished upgrade and a majority in every group.
    pub async fn check(&self, job: &Job<'_>) -> Result<(), Error> {
        self.first_revision(job)?;
        advance(job.connection, Revision(0)).await
    }

    fn first_revision(&self, job: &Job<'_>) -> Result<Revision, Error> {
        let backup = &job.chain.backup;
        revision_above(backup, &self.counted, backup.cluster == job.cluster)
    }

    /// Writes the marker, and returns its version.
    pub async fn mark(&mut self, job: &Job<'_>) -> Result<Revision, Error> {
        let version = write_marker(job, self.marker).await?;
        if !self.is_standby {
            return Ok(version);
        }
        // A mark waits for the follower's last transactions. Without one, the final check finds their keys.
        let _ = Box::pin(take_mark(job.connection)).await;
        // A follower could write until now. The marker is then written again, so that it is newer than the count.
        let (client, limit) = (&job.connection.client, job.connection.timeout);
        let count = |deadline| client.count(KeyRange::all()).deadline(deadline);
        self.counted = retry(limit, count).await.map_err(partly_applied)?;
        write_marker(job, Some(version)).await.map_err(partly_applied)
    }

    /// Replaces the keys, and removes the marker with the version `marker`. Returns the number of keys left out,
    /// and that of the writes from `tail`.
    pub async fn replace(
        &self,
        job: &Job<'_>,
        marker: Revision,
        tail: &Tail<'_>,
    ) -> Result<(u64, u64), Error> {
        let (client, limit) = (&job.connection.client, job.connection.timeout);
        let replace = async {
            advance(job.connection, self.first_revision(job)?).await?;
            if self.keys() > 0 {
                // The marker is newer than the count, so it survives, and repeating the delete is safe.
                let delete = |deadline| async move {
                    let delete = client.delete_range(KeyRange::all()).as_of(&self.counted);
                    delete.deadline(deadline).await.map_err(nothing_applied)
                };
                retry(limit, delete).await?;
            }
            let left_out = load(job, tail).await?;
            retry(limit, |deadline| check(job, left_out, deadline)).await?;
            Box::pin(tail.replay(job)).await.map(|changes| (left_out.keys, changes))
        };
        let taken_over = async {
            // An error here means nothing: the removal below decides.
            while !client
                .get(RESTORE_MARKER)
                .await
                .is_ok_and(|it| it.value.is_none() || it.version != marker)
            {
                tokio::time::sleep(MARKER_CHECK_INTERVAL).await;
            }
        };
        let counts = tokio::select! {
            replaced = Box::pin(replace) => replaced?,
            () = Box::pin(taken_over) => return Err(conflict()),
        };
        refuse_caches(&Limits::of_prefix(job.connection, b"").await)?;
        let remove = |_| client.delete(RESTORE_MARKER).if_version(marker);
        retry(limit, remove).await.map(|_| counts).map_err(explain_conflict)
    }
}

async fn write_marker(job: &Job<'_>, replaced: Option<Revision>) -> Result<Revision, Error> {
    let started = time_text(Clock::real().wall_ms());
    let text = format!("restore of backup {}, started at {started}", job.chain.backup.id);
    let write = |_| job.connection.client.cas(RESTORE_MARKER, replaced, text.clone());
    Ok(retry(job.connection.timeout, write).await.map_err(explain_conflict)?.version)
}

fn conflict() -> Error {
    let message = "another restore has started in this cluster, or the restore marker was changed; \
                   run one restore at a time";
    Error::bad_request("cluster", message)
}

fn explain_conflict(error: Error) -> Error {
    if matches!(error.kind, ErrorKind::PreconditionFailed { .. }) { conflict() } else { error }
}

/// The revision from which the cluster that has `counted` its keys can take those of `backup`, and later ones.
pub fn revision_above(
    backup: &Manifest,
    counted: &KeyCount,
    is_same_cluster: bool,
) -> Result<Revision, Error> {
    // A shard uses less than one revision per microsecond.
    let age_us = Clock::real().wall_ms().saturating_sub(backup.created_ms).saturating_mul(1_000);
    let source = backup.highest_revision().saturating_add(age_us);
    let target = counted.receipts.iter().map(|receipt| receipt.revision.0).max();
    first_revision(source, target.unwrap_or(0), is_same_cluster)
}

/// A revision above any that the backed-up cluster or the `target` has used. `source` is the highest that writes alone
/// can have reached in the backed-up cluster. The allowance for its jumps ends once half of all revisions are used.
fn first_revision(source: u64, target: u64, is_same_cluster: bool) -> Result<Revision, Error> {
    let jumps = if is_same_cluster || source > MAX_ADVANCE_REVISION / 2 { 1 } else { UNSEEN_JUMPS };
    let first =
        source.saturating_add(jumps * REVISION_JUMP).max(target.saturating_add(REVISION_JUMP));
    if first > MAX_ADVANCE_REVISION {
        let message = format!(
            "the restore needs revision {first}, over the limit of {MAX_ADVANCE_REVISION}; use a new \
             cluster, and --prefix if that is not enough"
        );
        return Err(Error::bad_request("cluster", message));
    }
    Ok(Revision(first))
}

pub async fn advance(connection: &Connection, min: Revision) -> Result<(), Error> {
    let advance =
        |_| async { connection.client.advance_revisions(min).await.map_err(nothing_applied) };
    retry(connection.timeout, advance).await
}

/// Returns the keys that it has left out.
async fn load(job: &Job<'_>, tail: &Tail<'_>) -> Result<Contents, Error> {
    let (reader, limit) =
        (Reader::open(job.dest, &job.chain, Stage::Restoring).await?, job.connection.timeout);
    pace::for_each(reader, limit, |record| async move {
        let ttl_ms = tail.ttl_ms(&record);
        let put = job.connection.client.put(record.key, record.value.unwrap_or_default());
        let put = match ttl_ms {
            0 => put,
            ttl_ms => put.ttl(Duration::from_millis(ttl_ms)),
        };
        pace::write(&job.connection.client, limit, || put.clone()).await
    })
    .await
}

/// Scans the cluster and compares it with the backup. Keys with a TTL may already have expired.
async fn check(job: &Job<'_>, left_out: Contents, deadline: Duration) -> Result<(), Error> {
    let expected = job.chain.backup.contents;
    let progress = job.dest.meter(Stage::CheckingKeys, expected.keys);
    let mut found = left_out;
    let scan = job.connection.client.scan(KeyRange::all()).unordered().keys_only();
    let mut pages = scan.deadline(deadline).pages();
    while let Some(page) = pages.try_next().await? {
        for entry in page.entries.iter().filter(|entry| entry.key != RESTORE_MARKER) {
            found.add(&entry.key, entry.value_crc32, entry.expires_in.is_some());
        }
        progress.set_position(found.keys);
    }
    if found.digest == expected.digest && found.keys_with_ttl <= expected.keys_with_ttl {
        return Ok(());
    }
    let message = format!(
        "the restored cluster has {} keys with digest {}, but the backup has {} with digest {}; \
         stop all clients that write to the cluster; it cannot be backed up until a restore succeeds",
        found.keys, found.digest, expected.keys, expected.digest
    );
    Err(Error::bad_request("cluster", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_revision_allows_for_unseen_recoveries_within_the_limit() {
        let first =
            |source, target, is_same| first_revision(source, target, is_same).map(|it| it.0);
        assert!(first(7, 0, false).unwrap() > 7 + 15 * REVISION_JUMP);
        assert_eq!(first(7, 3 * REVISION_JUMP, true).unwrap(), 4 * REVISION_JUMP);
        // Each cluster of this series is restored from the backup of the one before it.
        let series = std::iter::successors(Some(0), |&source| first(source, 0, false).ok());
        assert!(series.count() > 2_000);
        assert!(first(0, MAX_ADVANCE_REVISION, true).is_err());
    }
}
