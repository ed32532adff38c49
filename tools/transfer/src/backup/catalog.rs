//! Finds a backup in a destination, together with the earlier backups that it depends on.
//!
//! Invariant: the search for the latest backup skips only backups that were never completed. A damaged backup is an
//! error, so old data is never restored in its place.

use annulus_client::Error;

use super::dest::{Dest, with_remark};
use super::manifest::{
    BackupId, DAMAGE_MARK, DATA_SUFFIX, MANIFEST, MARKER, MAX_MANIFEST_BYTES, Manifest, Summary,
};
use super::packing::Identities;

/// The maximum number of backups in a chain. A reader holds one data file of each in memory.
pub const MAX_CHAIN: usize = 32;

/// A backup and its bases.
#[derive(Debug)]
#[non_exhaustive]
pub struct Chain {
    pub(crate) backup: Manifest,
    /// Oldest first, starting with a full backup.
    pub(crate) bases: Vec<Manifest>,
    /// Newer backups that were skipped because they are incomplete.
    pub(crate) skipped: Vec<BackupId>,
    /// The backups of the chain that failed their last verification. They may have been repaired since.
    pub(crate) marked: Vec<BackupId>,
    pub(crate) identities: Identities,
    /// Whether the caller named the backup, instead of taking the latest.
    pub(crate) is_named: bool,
}

impl Chain {
    /// Loads the backup with the id or number `wanted`, or else the latest complete one.
    pub async fn find(dest: &Dest, wanted: Option<&str>) -> Result<Self, Error> {
        let mut ids = dest.ids().await?;
        let name = &dest.name;
        if let Some(wanted) = wanted {
            ids.retain(|id| id.to_string() == wanted || wanted.parse() == Ok(id.number));
            if ids.len() != 1 {
                let count = if ids.is_empty() { "no" } else { "more than one" };
                let message = format!(
                    "{name} has {count} backup {wanted:?}; `kvctl backup list` shows the ids"
                );
                return Err(Error::bad_request("id", message));
            }
        }
        let latest = Self::latest(dest, &ids).await.map_err(|error| {
            if ids.len() > 1 && dest.obstacle(&error).is_some() {
                return with_remark(error, "to use an earlier backup, pass --id");
            }
            error
        });
        match (latest?, ids.last()) {
            (Some(chain), _) => Ok(Self { is_named: wanted.is_some(), ..chain }),
            (None, Some(id)) => {
                Err(dest.damaged(id, MANIFEST, "is missing: the backup is interrupted or running"))
            }
            (None, None) => Err(dest.no_backup().await),
        }
    }

    /// Loads the latest complete backup among `ids`.
    pub(crate) async fn latest(dest: &Dest, ids: &[BackupId]) -> Result<Option<Self>, Error> {
        let mut skipped = Vec::new();
        for id in ids.iter().rev() {
            let Some(backup) = load(dest, id).await? else {
                skipped.push(id.clone());
                continue;
            };
            return Ok(Some(Self { skipped, ..Self::of(dest, backup).await? }));
        }
        Ok(None)
    }

    /// Loads the bases of `backup`, and checks that all files of the chain have the right sizes.
    pub(crate) async fn of(dest: &Dest, backup: Manifest) -> Result<Self, Error> {
        let bases = load_bases(dest, &backup).await?;
        let mut marked = Vec::new();
        for manifest in bases.iter().chain([&backup]) {
            if check_sizes(dest, manifest).await? {
                marked.push(manifest.id.clone());
            }
        }
        let identities = Identities::default();
        Ok(Self { backup, bases, skipped: Vec::new(), marked, identities, is_named: false })
    }

    /// Adds the secret keys, and fails if the backup needs one but there is none.
    pub fn unlock(self, identities: &Identities) -> Result<Self, Error> {
        self.unlock_or(identities, "")
    }

    /// Like [`Self::unlock`]. `alternative` ends the error.
    pub(crate) fn unlock_or(
        self,
        identities: &Identities,
        alternative: &str,
    ) -> Result<Self, Error> {
        if identities.is_empty() && self.backup.packing.is_encrypted() {
            let id = &self.backup.id;
            let message = format!("backup {id} is encrypted; pass --identity FILE{alternative}");
            return Err(Error::bad_request("identity", message));
        }
        Ok(Self { identities: identities.clone(), ..self })
    }

    /// All manifests, oldest first.
    pub(crate) fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.bases.iter().chain([&self.backup])
    }

    pub fn summary(&self) -> Summary {
        Summary::of(&self.backup)
    }

    /// A line for each newer backup that was skipped.
    pub fn warnings(&self) -> Vec<String> {
        let warning = |id| format!("warning: skipped backup {id}, which is incomplete");
        self.skipped.iter().map(warning).collect()
    }
}

/// Reads the manifest of a backup. Returns `None` if the backup was interrupted or is still running.
pub async fn load(dest: &Dest, id: &BackupId) -> Result<Option<Manifest>, Error> {
    if let Some(manifest) = read_manifest(dest, id).await? {
        return Ok(Some(manifest));
    }
    let files = dest.files(id).await?;
    if files.contains_key(MARKER) || !files.keys().any(|name| name.ends_with(DATA_SUFFIX)) {
        return Ok(None);
    }
    // A running backup may have finished since the first read.
    let manifest = read_manifest(dest, id).await?;
    manifest.map(Some).ok_or_else(|| dest.damaged(id, MANIFEST, "is missing"))
}

async fn read_manifest(dest: &Dest, id: &BackupId) -> Result<Option<Manifest>, Error> {
    let bytes = dest.read(id, MANIFEST, MAX_MANIFEST_BYTES).await?;
    let decoded = bytes.map(|bytes| Manifest::decode(id, &bytes)).transpose();
    decoded.map_err(|problem| dest.damaged(id, MANIFEST, problem))
}

async fn load_bases(dest: &Dest, backup: &Manifest) -> Result<Vec<Manifest>, Error> {
    let mut bases: Vec<Manifest> = Vec::new();
    while let Some(id) = &bases.last().unwrap_or(backup).base {
        if bases.len() + 1 == MAX_CHAIN {
            let problem = format!("is invalid: its chain has more than {MAX_CHAIN} backups");
            return Err(dest.damaged(&backup.id, MANIFEST, problem));
        }
        let Some(base) = read_manifest(dest, id).await? else {
            let problem = format!("is missing, and backup {} depends on it", backup.id);
            return Err(dest.damaged(id, MANIFEST, problem));
        };
        bases.push(base);
    }
    bases.reverse();
    Ok(bases)
}

/// Checks the sizes of a backup's own files. Returns whether it has a [`DAMAGE_MARK`].
pub async fn check_sizes(dest: &Dest, manifest: &Manifest) -> Result<bool, Error> {
    let sizes = dest.files(&manifest.id).await?;
    for file in manifest.all_files() {
        let problem = match sizes.get(&file.name) {
            Some(&size) if size == file.bytes => continue,
            Some(&size) => {
                let state = if size < file.bytes { "truncated" } else { "corrupt" };
                format!("is {state}: it has {size} bytes instead of {}", file.bytes)
            }
            None => "is missing".to_owned(),
        };
        return Err(dest.damaged(&manifest.id, &file.name, problem));
    }
    Ok(sizes.contains_key(DAMAGE_MARK))
}
