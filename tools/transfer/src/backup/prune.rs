//! Deletes old and abandoned backups, and the steps of the log that precede the others.
//!
//! Invariants:
//! - Each cluster's backups are counted separately, so those of a replacement never push out the original's.
//! - A cluster keeps its newest complete backup, and the newest from before each sharp drop in keys. These are read
//!   before anything is deleted. Once the cluster has grown again, only the latest such drop counts.
//! - It keeps its last complete backup before each rollback, which has writes that the cluster has lost.
//! - A cluster with a log also keeps its newest complete backup from before `keep_within`, because the first moments
//!   of that period are restored from it. It too is read first.
//! - A backup that cannot be read does not count. If its bases are unknown, all that it may depend on stay.
//! - A backup is deleted only after all that depend on it, so an interrupted prune breaks no chain.
//! - The steps of the log are deleted after the backups, and only if they end before the oldest remaining backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::Clock;
use annulus_text::units::{counted, human_bytes};
use futures_util::{StreamExt, stream};

use super::catalog::{self, Chain};
use super::dest::{Dest, damage, with_remark};
use super::log::{Floors, folders};
use super::manifest::{BackupId, Manifest, NEWER_FORMAT};
use super::reader;
use super::survey::{CONCURRENT_LOOKUPS, Entry, list};

/// A new backup looks for abandoned ones among this many of the latest.
const MAX_LOOK_BACK: usize = 64;
/// An incremental backup builds on the latest backup before it, or on the one before that if the latest was still
/// running at the time.
const POSSIBLE_BASES: u32 = 2;

/// The backups to keep. A backup stays if either limit keeps it, and so does each cluster's newest one.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// Keeps this many of the newest complete backups.
    pub keep: Option<u32>,
    /// Keeps every moment of this period restorable.
    pub keep_within: Option<Duration>,
    /// Does not protect the backups from before a sharp drop in keys or a rollback.
    pub accept_deletions: bool,
}

/// The backups that a prune deletes and keeps.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PrunePlan {
    /// Newest first.
    pub deleted: Vec<BackupId>,
    pub kept: Vec<BackupId>,
    /// The space that the prune frees, which is none in a bucket that keeps versions.
    pub deleted_bytes: u64,
    /// The number and the size of the log's steps that end before the kept backups.
    pub deleted_steps: u64,
    pub deleted_log_bytes: u64,
    /// Messages for the user, which [`Self::run`] adds.
    pub notes: Vec<String>,
    /// Says which backups or bytes stay against the retention, and why. [`Self::run`] may add more.
    pub warnings: Vec<String>,
    /// The backups that take the place of the deleted ones.
    replacements: Vec<Manifest>,
    inventory: Inventory,
}

impl PrunePlan {
    /// Chooses the backups, and changes nothing.
    pub async fn new(dest: &Dest, retention: &Retention) -> Result<Self, Error> {
        if retention.keep.is_none() && retention.keep_within.is_none() {
            return Err(Error::bad_request("retention", "set keep, keep_within or both"));
        }
        let mut entries = list(dest).await?;
        if entries.is_empty() {
            return Err(dest.no_backup().await);
        }
        let mut running = BTreeSet::new();
        for entry in entries.iter_mut().filter(|it| it.manifest.is_none() && it.problem.is_none()) {
            let is_abandoned = dest.is_abandoned(&entry.id).await;
            if entry.note(dest, is_abandoned)? == Some(false) {
                running.insert(entry.id.clone());
            }
        }
        let (retention, now_ms) = (*retention, Clock::real().wall_ms());
        let logged = match folders(dest).await {
            Ok(folders) => {
                folders.iter().map(|folder| folder.history.cluster.to_string()).collect()
            }
            // Any cluster may have steps in a log that cannot be listed.
            Err(error) if dest.obstacle(&error).is_some() => entries
                .iter()
                .filter_map(Entry::complete)
                .map(|backup| backup.cluster.clone())
                .collect(),
            Err(error) => return Err(error),
        };
        let inventory =
            Inventory { entries, running, logged, retention, now_ms, spared: BTreeSet::new() };
        let mut plan = Self::of(dest, inventory);
        plan.prune_log(dest, true).await?;
        Ok(plan)
    }

    /// Deletes the steps that the kept backups do not need, or only counts them.
    async fn prune_log(&mut self, dest: &Dest, is_dry_run: bool) -> Result<(), Error> {
        let kept = self.inventory.entries.iter().filter(|entry| self.kept.contains(&entry.id));
        let floors = Floors::of(kept);
        let warnings = match Box::pin(floors.prune(dest, self.inventory.now_ms, is_dry_run)).await {
            Ok(pruned) => {
                self.deleted_steps = pruned.steps;
                self.deleted_log_bytes = if dest.keeps_versions() { 0 } else { pruned.bytes };
                pruned.warnings
            }
            // An unrelated directory of that name must not stop the deletion of backups.
            Err(error) if is_dry_run || self.deleted_steps == 0 => match dest.obstacle(&error) {
                Some(problem) => vec![format!("the log is not pruned: {problem}")],
                None => return Err(error),
            },
            Err(error) => return Err(with_remark(error, "some old steps of the log remain")),
        };
        for warning in warnings {
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
        Ok(())
    }

    fn of(dest: &Dest, inventory: Inventory) -> Self {
        let mut plan = inventory.choose();
        plan.allow_for_versions(dest);
        Self { inventory, ..plan }
    }

    fn allow_for_versions(&mut self, dest: &Dest) {
        if dest.keeps_versions() && self.deleted_bytes > 0 {
            let size = human_bytes(std::mem::take(&mut self.deleted_bytes));
            self.warnings.push(format!(
                "the bucket keeps versions, so the {size} of the deleted backups stay until a lifecycle rule \
                 expires noncurrent versions"
            ));
        }
    }

    /// Checks the newest backups, and then deletes the chosen ones. If one of the newest cannot be read, it deletes
    /// fewer.
    pub async fn run(&mut self, dest: &Dest) -> Result<(), Error> {
        let mut intact = BTreeSet::new();
        while let Some(manifest) = self.replacements.pop() {
            let id = manifest.id.clone();
            if intact.contains(&id) {
                continue;
            }
            let checked =
                async { reader::verify_checksums(dest, &Chain::of(dest, manifest).await?).await };
            match checked.await {
                Ok(()) => drop(intact.insert(id)),
                Err(error) => self.do_without(dest, &id, error).await?,
            }
        }
        self.delete(dest).await?;
        self.prune_log(dest, false).await?;
        // If all backups are older than the bucket's versioning, only the prune's own writes reveal it.
        self.allow_for_versions(dest);
        Ok(())
    }

    /// Chooses again, without counting the backup `id`, whose check has failed with `error`.
    async fn do_without(&mut self, dest: &Dest, id: &BackupId, error: Error) -> Result<(), Error> {
        if let Some(problem) = damage(&error) {
            let message = format!(
                "{problem}, so no backup was deleted; run `kvctl backup verify --all`, which takes damaged \
                 backups out of the count, and take a new backup"
            );
            return Err(Error::bad_request("file", message));
        }
        if let Some(entry) = self.inventory.entries.iter_mut().find(|entry| entry.id == *id) {
            entry.note::<()>(dest, Err(error))?;
        }
        dest.check_access().await?;
        self.inventory.spared.extend(self.kept.iter().cloned());
        *self = Self::of(dest, std::mem::take(&mut self.inventory));
        Ok(())
    }

    /// A backup that cannot be deleted keeps its bases, and fails the prune after the others are gone.
    async fn delete(&mut self, dest: &Dest) -> Result<(), Error> {
        let (mut needed, mut first_error, mut removed) = (BTreeSet::new(), None, 0);
        for entry in self.inventory.entries.iter().rev().filter(|it| self.deleted.contains(&it.id))
        {
            let id = &entry.id;
            if !needed.contains(id) {
                // With the marker, what an interruption leaves is an abandoned backup. A full disk must not stop this.
                let _claim = dest.begin(id).await;
                match dest.remove_rest(id).await {
                    Ok(foreign) => {
                        let note = |file| format!("left the unknown file {id}/{file}");
                        self.notes.extend(foreign.iter().map(note));
                        removed += 1;
                        continue;
                    }
                    Err(error) if dest.obstacle(&error).is_some() => {
                        first_error = first_error.or(Some(error))
                    }
                    Err(error) => return Err(error),
                }
            }
            needed.extend(entry.manifest.iter().flat_map(|manifest| &manifest.base));
        }
        let remark = format!("deleted only {removed} of {} old backups", self.deleted.len());
        first_error.map_or(Ok(()), |error| Err(with_remark(error, &remark)))
    }
}

/// Everything that the choice of backups depends on.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// Oldest first.
    pub entries: Vec<Entry>,
    pub running: BTreeSet<BackupId>,
    /// The clusters that have a log.
    pub logged: BTreeSet<String>,
    pub retention: Retention,
    pub now_ms: u64,
    /// The backups that an earlier plan kept. The user may have confirmed that plan.
    pub spared: BTreeSet<BackupId>,
}

impl Inventory {
    pub fn choose(&self) -> PrunePlan {
        let mut plan = PrunePlan::default();
        let mut clusters: BTreeMap<&str, Newer> = BTreeMap::new();
        let mut needed = BTreeSet::new();
        let mut possible_bases = 0_u32;
        for entry in self.entries.iter().rev() {
            let id = &entry.id;
            let is_kept = if let Some(manifest) = &entry.manifest {
                let (cluster, keys) = (&manifest.cluster, manifest.contents.keys);
                let newer = clusters.entry(cluster).or_insert_with(|| Newer {
                    hidden_drop: self.hidden_drop(cluster),
                    ..Newer::default()
                });
                let age = Duration::from_millis(self.now_ms.saturating_sub(manifest.created_ms));
                let is_recent = self.retention.keep_within.is_some_and(|limit| age < limit);
                let starts_period = self.retention.keep_within.is_some()
                    && self.logged.contains(cluster)
                    && !is_recent
                    && !newer.covers_period;
                // A damaged backup does not count, but stays as long as a complete one would. It may be repaired.
                let is_retained = newer.count == 0
                    || self.retention.keep.is_some_and(|keep| newer.count < keep)
                    || is_recent
                    || starts_period
                    || possible_bases > 0
                    || needed.contains(id);
                let is_protected = !self.retention.accept_deletions;
                let precedes_drop = is_protected && newer.dropped_from(keys);
                let shows_drop = is_protected && newer.hidden_drop == Some(id);
                let precedes_rollback = is_protected && manifest.rollbacks < newer.rollbacks;
                let is_kept = is_retained
                    || precedes_rollback
                    || precedes_drop
                    || shows_drop
                    || self.spared.contains(id);
                possible_bases = possible_bases.saturating_sub(1);
                if precedes_drop && !is_retained {
                    plan.warnings.push(drop_warning(id, keys, newer.keys));
                } else if precedes_rollback && !is_retained {
                    plan.warnings.push(format!(
                        "backup {id} stays, because the cluster was rolled back after it; if you do not need the lost \
                         writes, prune once with --accept-deletions"
                    ));
                } else if shows_drop && !is_retained {
                    plan.warnings.push(format!(
                        "backup {id} stays with its bases, because it shows a drop to {}; without it, a prune \
                         deletes the backups from before that drop",
                        counted(keys, "key")
                    ));
                }
                match &entry.problem {
                    None => {
                        if newer.count == 0 || precedes_drop || precedes_rollback || starts_period {
                            plan.replacements.push(manifest.clone());
                        }
                        newer.covers_period |= starts_period;
                        newer.rollbacks = manifest.rollbacks;
                        newer.add(keys);
                    }
                    Some(problem) if is_kept && entry.is_inaccessible => {
                        plan.warnings
                            .push(format!("backup {id} stays, but does not count: {problem}"));
                    }
                    Some(_) => {}
                }
                if shows_drop {
                    newer.keys = keys;
                }
                if is_kept {
                    needed.extend(&manifest.base);
                } else {
                    plan.deleted_bytes += manifest.stored_bytes();
                }
                is_kept
            } else if let Some(problem) = &entry.problem {
                let (bases, warning) = unreadable(entry, problem);
                possible_bases = possible_bases.max(bases);
                plan.warnings.push(warning);
                true
            } else {
                if self.running.contains(id) {
                    possible_bases = possible_bases.max(POSSIBLE_BASES);
                }
                self.running.contains(id) || needed.contains(id)
            };
            if is_kept { &mut plan.kept } else { &mut plan.deleted }.push(id.clone());
        }
        let loses_backups = |cluster: &String| {
            let manifests = self.entries.iter().filter_map(|entry| entry.manifest.as_ref());
            manifests.filter(|m| m.cluster == *cluster).any(|m| plan.deleted.contains(&m.id))
        };
        plan.replacements.retain(|manifest| loses_backups(&manifest.cluster));
        plan
    }

    /// The smallest backup after the latest sharp drop from which `cluster` has grown again. New keys do not replace the
    /// deleted ones, so earlier backups are compared with this one. It stays, or no later prune would see the drop.
    fn hidden_drop(&self, cluster: &str) -> Option<&BackupId> {
        let (mut newer, mut lowest) = (Newer::default(), None::<&Manifest>);
        for entry in self.entries.iter().rev() {
            let Some(manifest) = entry.manifest.as_ref().filter(|it| it.cluster == cluster) else {
                continue;
            };
            let keys = manifest.contents.keys;
            let precedes_drop = newer.dropped_from(keys);
            match lowest.filter(|low| !precedes_drop && low.contents.keys <= keys) {
                Some(low) if keys > 0 && low.contents.keys <= keys / 2 => return Some(&low.id),
                Some(_) => {}
                None => lowest = Some(manifest),
            }
            if entry.problem.is_none() {
                newer.add(keys);
            }
        }
        None
    }
}

/// The complete backups of a cluster that are newer than the one being judged.
#[derive(Default)]
struct Newer<'a> {
    count: u32,
    /// The keys of the last one that precedes a drop, or else of the newest.
    keys: u64,
    /// Whether the last one precedes a drop.
    is_in_drop: bool,
    /// Whether one of them is older than `keep_within`.
    covers_period: bool,
    /// The rollbacks before the last one.
    rollbacks: u16,
    /// See [`Inventory::hidden_drop`].
    hidden_drop: Option<&'a BackupId>,
}

impl Newer<'_> {
    /// Whether a backup with `keys` precedes a drop to half or less. A deletion can span several backups, so the drop
    /// extends back for as long as each backup has over a tenth more keys than the next.
    fn dropped_from(&self, keys: u64) -> bool {
        let lost = keys.saturating_sub(self.keys);
        self.count > 0
            && lost > 0
            && (lost >= self.keys || (self.is_in_drop && lost > self.keys / 10))
    }

    fn add(&mut self, keys: u64) {
        self.is_in_drop = self.dropped_from(keys);
        if self.count == 0 || self.is_in_drop {
            self.keys = keys;
        }
        self.count += 1;
    }
}

fn drop_warning(id: &BackupId, before: u64, after: u64) -> String {
    format!(
        "backup {id} stays, because it has {} and a later one has only {after}; it may be the only copy of the \
         others, and it keeps all later steps of a log; if they were deleted on purpose, prune once with \
         --accept-deletions",
        counted(before, "key")
    )
}

/// For a backup without a readable manifest, returns the number of earlier backups that stay with it, and a warning.
fn unreadable(entry: &Entry, problem: &str) -> (u32, String) {
    let stays = |others| {
        format!("backup {} stays, and so do {others}, which it may need: {problem}", entry.id)
    };
    if entry.is_inaccessible {
        (POSSIBLE_BASES, stays("up to two before it"))
    } else if problem.ends_with(NEWER_FORMAT) {
        // A later release may choose its base differently.
        (u32::MAX, stays("all before it"))
    } else {
        let advice =
            "its other files may be the only copy, so repair it or move it elsewhere with them";
        (POSSIBLE_BASES, format!("{}; {advice}", stays("up to two before it")))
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
