//! The state of every backup in a destination, as far as it is known without reading data.
//!
//! A backup that is damaged or cannot be read is an entry with a problem. Only a failure of the whole destination is an
//! error.

use annulus_client::Error;
use futures_util::{StreamExt, TryStreamExt, future, stream};

use super::catalog;
use super::dest::{Dest, damage};
use super::manifest::{BackupId, Manifest, Summary};

pub const CONCURRENT_LOOKUPS: usize = 8;

/// A backup in any state.
#[derive(Debug)]
#[non_exhaustive]
pub struct Entry {
    pub id: BackupId,
    /// `None` if the backup is incomplete or unreadable.
    pub(crate) manifest: Option<Manifest>,
    /// Why the backup cannot be restored, unless it is just incomplete.
    pub problem: Option<String>,
    /// Whether the problem is only that the backup or a base cannot be read now, so that it may be intact.
    pub(crate) is_inaccessible: bool,
}

impl Entry {
    /// `None` if the backup is incomplete or unreadable.
    pub fn summary(&self) -> Option<Summary> {
        self.manifest.as_ref().map(Summary::of)
    }

    pub fn state(&self) -> &'static str {
        match (&self.manifest, &self.problem) {
            _ if self.is_inaccessible => "unreadable",
            (Some(_), None) => "complete",
            (Some(_), Some(_)) => "damaged",
            (None, None) => "incomplete",
            (None, Some(_)) => "unreadable",
        }
    }

    /// The manifest, if neither the backup nor its bases have a known problem.
    pub(crate) fn complete(&self) -> Option<&Manifest> {
        self.manifest.as_ref().filter(|_| self.problem.is_none())
    }

    /// Records the damage or the obstacle that `checked` reports. Other errors are returned.
    pub(crate) fn note<T>(
        &mut self,
        dest: &Dest,
        checked: Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let Err(error) = &checked else { return checked.map(Some) };
        let obstacle = dest.obstacle(error);
        let Some(problem) = obstacle.or_else(|| damage(error)) else { return checked.map(Some) };
        (self.problem, self.is_inaccessible) = (Some(problem.to_owned()), obstacle.is_some());
        Ok(None)
    }
}

/// Describes all backups, oldest first.
pub async fn list(dest: &Dest) -> Result<Vec<Entry>, Error> {
    let entries = stream::iter(dest.ids().await?).map(|id| Box::pin(inspect(dest, id)));
    let entries = entries.buffered(CONCURRENT_LOOKUPS).try_filter_map(future::ok);
    let mut entries: Vec<Entry> = entries.try_collect().await?;
    for index in 0..entries.len() {
        let Some(manifest) = entries[index].complete() else { continue };
        let Some(base) = &manifest.base else { continue };
        match entries.binary_search_by_key(&base, |entry| &entry.id).map(|at| &entries[at]) {
            Ok(found) if found.complete().is_some() => {}
            Ok(found) => {
                let problem = Some(format!("its base {base} is {}", found.state()));
                let is_inaccessible = found.is_inaccessible;
                entries[index].problem = problem;
                entries[index].is_inaccessible = is_inaccessible;
            }
            // The base of a single backup can be outside the destination.
            Err(_) => {
                let chain = catalog::Chain::of(dest, manifest.clone()).await;
                entries[index].note(dest, chain)?;
            }
        }
    }
    confirm_access(dest, entries).await
}

/// Returns `entries`, unless the cause of an inaccessible one affects the whole destination.
pub async fn confirm_access(dest: &Dest, entries: Vec<Entry>) -> Result<Vec<Entry>, Error> {
    if entries.iter().any(|entry| entry.is_inaccessible) {
        dest.check_access().await?;
    }
    Ok(entries)
}

async fn inspect(dest: &Dest, id: BackupId) -> Result<Option<Entry>, Error> {
    let loaded = catalog::load(dest, &id).await;
    if matches!(loaded, Ok(None)) && dest.is_unrelated(&id).await? {
        return Ok(None);
    }
    let mut entry = Entry { id, manifest: None, problem: None, is_inaccessible: false };
    let Some(manifest) = entry.note(dest, loaded)?.flatten() else { return Ok(Some(entry)) };
    if entry.note(dest, catalog::check_sizes(dest, &manifest).await)? == Some(true) {
        entry.problem = Some("it failed its last verification".to_owned());
    }
    Ok(Some(Entry { manifest: Some(manifest), ..entry }))
}
