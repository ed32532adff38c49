//! Deletes the steps that end before a cluster's oldest backup, and the files of abandoned steps.
//!
//! Invariants:
//! - A cluster keeps all its steps if it has no backup yet, or if its oldest backup may be one of unknown place.
//! - A step's manifest is deleted before its other files, so an interruption leaves only an abandoned step.

use std::collections::BTreeMap;

use annulus_client::Error;
use annulus_types::ClusterId;
use futures_util::{TryStreamExt, stream};

use super::listing::{File, Listing, folders};
use super::mark::{Mark, Moment};
use super::names::StepId;
use crate::backup::dest::{ABANDONED_AFTER_MS, Dest};
use crate::backup::manifest::BackupId;
use crate::backup::survey::{CONCURRENT_LOOKUPS, Entry};

/// The moment of each cluster's oldest backup, or the backup that hides it.
pub struct Floors(BTreeMap<ClusterId, Result<Moment, BackupId>>);

#[derive(Debug, Default)]
pub struct Pruned {
    pub steps: u64,
    pub bytes: u64,
    pub warnings: Vec<String>,
}

impl Floors {
    /// `kept` are the backups that stay, oldest first.
    pub fn of<'a>(kept: impl Iterator<Item = &'a Entry>) -> Self {
        let (mut floors, mut unknown) = (BTreeMap::new(), None::<BackupId>);
        for entry in kept {
            let Some(moment) = entry.manifest.as_ref().map(|it| Mark::of(it).moment()) else {
                unknown.get_or_insert_with(|| entry.id.clone());
                continue;
            };
            let first = unknown.clone().map_or(Ok(moment), Err);
            if let Ok(floor) = floors.entry(moment.history.cluster).or_insert(first) {
                *floor = moment.min(*floor);
            }
        }
        Self(floors)
    }

    /// It holds one folder's listing in memory at a time.
    pub async fn prune(&self, dest: &Dest, now_ms: u64, is_dry_run: bool) -> Result<Pruned, Error> {
        let mut pruned = Pruned::default();
        for folder in folders(dest).await? {
            let history = folder.history;
            let floor = match self.0.get(&history.cluster) {
                Some(Ok(floor)) => Some(*floor),
                Some(Err(id)) => {
                    let warning =
                        format!("all steps of the log stay, because backup {id} may need them");
                    if !pruned.warnings.contains(&warning) {
                        pruned.warnings.push(warning);
                    }
                    None
                }
                None => None,
            };
            let listing = Listing::of(dest, folder).await?;
            let mut doomed: Vec<(Option<String>, &[File])> = Vec::new();
            for step in listing.steps.iter().filter(|step| Some(step.moment()) < floor) {
                let files = listing.files.get(&(step.from, step.token));
                doomed.push((Some(step.name()), files.map_or(&[][..], Vec::as_slice)));
                pruned.steps += 1;
            }
            let end = listing.steps.iter().map(StepId::moment).chain(floor).max();
            for (from, files) in listing.unfinished() {
                // A step at the end of the log may still be finished, or may have lost its manifest.
                let is_passed = end.is_some_and(|end| (history, from) < end.state());
                let is_old =
                    |file: &File| now_ms.saturating_sub(file.modified_ms) >= ABANDONED_AFTER_MS;
                if is_passed && files.iter().all(is_old) {
                    doomed.push((None, files));
                }
            }
            pruned.bytes +=
                doomed.iter().flat_map(|(_, files)| *files).map(|file| file.bytes).sum::<u64>();
            if !is_dry_run {
                let dir = &listing.folder.dir(dest);
                let remove = async |(manifest, files): (Option<String>, &[File])| {
                    let rest = files
                        .iter()
                        .map(|file| &file.name)
                        .filter(|it| Some(*it) != manifest.as_ref());
                    for name in manifest.iter().chain(rest) {
                        dir.join(name).remove().await?;
                    }
                    Ok::<(), Error>(())
                };
                let doomed = stream::iter(doomed.into_iter().map(Ok));
                doomed
                    .try_for_each_concurrent(CONCURRENT_LOOKUPS, |it| Box::pin(remove(it)))
                    .await?;
                // A logger may be creating a file there.
                let _ = dir.remove_if_empty().await;
            }
        }
        Ok(pruned)
    }
}
