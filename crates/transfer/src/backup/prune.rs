//! Deletes old and abandoned backups.
//!
//! Invariants:
//! - Each cluster's backups are counted separately, so those of a replacement never push out the original's.
//! - A cluster keeps its newest complete backup and its newest one with keys. Both are read before anything is deleted.
//! - A backup is deleted only after all that depend on it, so an interrupted prune breaks no chain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::Clock;
use futures_util::{StreamExt, stream};

use super::catalog::{self, Chain};
use super::dest::{Dest, damage};
use super::manifest::{BackupId, Manifest, NEWER_FORMAT};
use super::reader;
use super::survey::{CONCURRENT_LOOKUPS, Entry, list};

/// A new backup looks for abandoned ones among this many of the latest.
const MAX_LOOK_BACK: usize = 64;

/// The backups to keep. A backup stays if either field keeps it, and so does each cluster's newest one.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// Keeps this many of the newest complete backups.
    pub keep: Option<u32>,
    /// Keeps the backups that are younger than this.
    pub keep_within: Option<Duration>,
}

/// The backups that a prune deletes and keeps.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PrunePlan {
    /// Newest first.
    pub deleted: Vec<BackupId>,
    pub kept: Vec<BackupId>,
    pub deleted_bytes: u64,
    /// Messages for the user. [`Self::run`] adds more.
    pub notes: Vec<String>,
    /// The backups that take the place of the deleted ones.
    replacements: Vec<Manifest>,
}

impl PrunePlan {
    /// Chooses the backups, and changes nothing.
    pub async fn new(dest: &Dest, retention: &Retention) -> Result<Self, Error> {
        if retention.keep.is_none() && retention.keep_within.is_none() {
            return Err(Error::bad_request("retention", "set keep, keep_within or both"));
        }
        let entries = list(dest).await?;
        if entries.is_empty() {
            return Err(dest.no_backup().await);
        }
        let mut running = BTreeSet::new();
        for entry in entries.iter().filter(|entry| entry.manifest.is_none()) {
            match &entry.problem {
                // Its bases are unknown.
                Some(problem) if problem.ends_with(NEWER_FORMAT) => {
                    return Err(Error::bad_request("dest", problem.clone()));
                }
                None if !dest.is_abandoned(&entry.id).await? => drop(running.insert(&entry.id)),
                _ => {}
            }
        }
        Ok(Self::choose(&entries, &running, retention, Clock::real().wall_ms()))
    }

    pub(super) fn choose(
        entries: &[Entry],
        running: &BTreeSet<&BackupId>,
        retention: &Retention,
        now_ms: u64,
    ) -> Self {
        let mut plan = Self::default();
        // For each cluster: the number of newer complete backups, and whether one of them has keys.
        let mut newer: BTreeMap<&str, (u32, bool)> = BTreeMap::new();
        let mut needed = BTreeSet::new();
        let mut possible_bases = 0_u32;
        for entry in entries.iter().rev() {
            let id = &entry.id;
            let is_kept = if let Some(manifest) = &entry.manifest {
                let (count, has_keys) = newer.entry(&manifest.cluster).or_default();
                let age = Duration::from_millis(now_ms.saturating_sub(manifest.created_ms));
                let is_newest = *count == 0 || (!*has_keys && manifest.contents.keys > 0);
                // A damaged backup does not count, but stays as long as a complete one would. It may be repaired.
                let is_kept = is_newest
                    || retention.keep.is_some_and(|keep| *count < keep)
                    || retention.keep_within.is_some_and(|limit| age < limit)
                    || possible_bases > 0
                    || needed.contains(id);
                possible_bases = possible_bases.saturating_sub(1);
                if entry.problem.is_none() {
                    plan.replacements.extend(is_newest.then(|| manifest.clone()));
                    (*count, *has_keys) = (*count + 1, *has_keys || manifest.contents.keys > 0);
                }
                if is_kept {
                    needed.extend(&manifest.base);
                } else {
                    plan.deleted_bytes += manifest.stored_bytes();
                }
                is_kept
            } else if let Some(problem) = &entry.problem {
                plan.notes
                    .push(format!("{problem}; remove its directory unless you can repair it"));
                true
            } else {
                // A running incremental backup builds on the latest backup before it, or on the one before that if the
                // latest was still running at the time.
                if running.contains(id) {
                    possible_bases = 2;
                }
                running.contains(id) || needed.contains(id)
            };
            if is_kept { &mut plan.kept } else { &mut plan.deleted }.push(id.clone());
        }
        let loses_backups = |cluster: &String| {
            let manifests = entries.iter().filter_map(|entry| entry.manifest.as_ref());
            manifests.filter(|m| m.cluster == *cluster).any(|m| plan.deleted.contains(&m.id))
        };
        plan.replacements.retain(|manifest| loses_backups(&manifest.cluster));
        plan
    }

    /// Checks the newest backups, and then deletes the chosen ones.
    pub async fn run(&mut self, dest: &Dest) -> Result<(), Error> {
        for manifest in std::mem::take(&mut self.replacements) {
            let checked =
                async { reader::verify_checksums(dest, &Chain::of(dest, manifest).await?).await };
            checked.await.map_err(|error| match damage(&error) {
                Some(problem) => Error::bad_request(
                    "file",
                    format!("{problem}, so no backup was deleted; take a new backup first"),
                ),
                None => error,
            })?;
        }
        for id in &self.deleted {
            // With the marker, what an interruption leaves is an abandoned backup. A full disk must not stop a prune.
            let _claim = dest.begin(id).await;
            let foreign = dest.remove_rest(id).await?;
            self.notes
                .extend(foreign.iter().map(|file| format!("left the unknown file {id}/{file}")));
        }
        Ok(())
    }
}

/// Removes the backups whose writer is gone, and returns notes for the user. It never fails, because a backup must not
/// need the right to delete.
pub async fn remove_abandoned(dest: &Dest, ids: &[BackupId]) -> Vec<String> {
    let remove = async |id: &BackupId| {
        let is_incomplete = async || matches!(catalog::load(dest, id).await, Ok(None));
        // The second look excludes a writer that has just finished.
        if !(is_incomplete().await && dest.is_abandoned(id).await.ok()? && is_incomplete().await) {
            return None;
        }
        Some(match dest.remove_rest(id).await {
            Ok(_) => format!("removed the interrupted backup {id}"),
            Err(error) => format!("cannot remove the interrupted backup {id}: {}", error.kind),
        })
    };
    let latest = stream::iter(ids.iter().rev().take(MAX_LOOK_BACK));
    let notes = latest.map(|id| Box::pin(remove(id))).buffered(CONCURRENT_LOOKUPS);
    notes.filter_map(std::future::ready).collect().await
}
