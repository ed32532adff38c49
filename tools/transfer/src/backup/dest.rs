//! The destination of backups: a local directory or a path in an S3 bucket, with one subdirectory per backup.
//!
//! The directory of a single backup also serves as a destination for reading, under any name (`open`).
//!
//! Invariants:
//! - A successful write is atomic and durable.
//! - Only files with the names of a backup's or the log's files are listed or deleted.
//! - [`damage`] means that the store has answered, and that a backup's file is missing or damaged. Every other error is
//!   a `StorageFailure`, a `BadRequest` for the field `dest`, or one for which [`is_archived`] holds. All of them name
//!   the path.
//!
//! An outage is reported only after [`retry`] has given up.

mod bucket;
mod local;
mod open;
mod place;
mod retry;
mod s3;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;

use annulus_client::{Error, ErrorKind};
use annulus_runtime::Clock;
use bytes::Bytes;

use self::local::{Claim, Writer};
use self::place::{Address, Entry};
pub(crate) use self::place::{Content, Place};
use super::manifest::{BackupId, MANIFEST, MARKER, is_backup_file, is_number};
use crate::errors::{StorageFailure, is_denied};
use crate::observer::{Meter, Observer, Stage};

/// An unfinished backup counts as abandoned once none of its files has changed for this long.
pub(crate) const ABANDONED_AFTER_MS: u64 = 6 * 3_600_000;
/// No count of backups reaches this number.
const IMPLAUSIBLE_NUMBER: u64 = 1_000_000_000;

/// Where backups are stored. The `AWS_*` environment variables configure a bucket.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Location {
    /// A directory, or `s3://BUCKET/PATH`.
    pub dest: PathBuf,
    /// Gets S3 credentials from the IAM role of this instance, container or pod.
    pub s3_role: bool,
}

impl Location {
    pub fn new(dest: impl Into<PathBuf>) -> Self {
        Self { dest: dest.into(), s3_role: false }
    }
}

/// An open [`Location`], with the observer of all operations on it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Dest {
    root: Place,
    /// The destination as the user wrote it.
    pub name: String,
    /// The backup whose own directory is `root`. Its bases are looked up next to it.
    single: Option<BackupId>,
}

impl Dest {
    #[must_use]
    pub fn observer(&self) -> &dyn Observer {
        &*self.root.retries.observer
    }

    /// The directory of the log, which may be missing.
    pub(crate) fn log(&self) -> Place {
        self.root.join("log")
    }

    /// Starts a stage with a known total.
    pub(crate) fn meter(&self, stage: Stage, total: u64) -> Arc<dyn Meter> {
        let meter = self.observer().start(stage, 0);
        meter.set_total(total);
        meter
    }

    /// From now on, retries an outage for an hour, and tells the observer.
    pub(crate) fn be_patient(&self) {
        self.root.retries.be_patient();
    }

    /// Whether a deleted file still takes space. A bucket reveals this only once a file has been read or written.
    pub(crate) fn keeps_versions(&self) -> bool {
        matches!(&self.root.address, Address::S3(bucket, _) if bucket.keeps_versions())
    }

    /// Returns the message of `error` if it may concern only one backup, which may well be intact: a missing
    /// permission, an archived object, or an I/O error in a directory. [`Self::check_access`] rules out a wider cause.
    pub(crate) fn obstacle<'a>(&self, error: &'a Error) -> Option<&'a str> {
        let ErrorKind::BadRequest { field, message } = &error.kind else { return None };
        let is_local = matches!(self.root.address, Address::Local { .. });
        let is_io = is_local && (field == "dest" || StorageFailure::of(error).is_some());
        (is_io || is_denied(error) || is_archived(error)).then_some(message.as_str())
    }

    /// Fails if the destination as a whole can no longer be read, as after its credentials have expired.
    pub(crate) async fn check_access(&self) -> Result<(), Error> {
        self.root.list().await.map(drop)
    }

    /// Lists the backups, complete or not, oldest first. Other files and directories are ignored.
    pub(crate) async fn ids(&self) -> Result<Vec<BackupId>, Error> {
        if let Some(id) = &self.single {
            return Ok(vec![id.clone()]);
        }
        let mut ids = Vec::new();
        for id in self.root.list().await?.iter().filter_map(id_of) {
            // A stray directory must not use up the sequence numbers.
            if id.number < IMPLAUSIBLE_NUMBER || !self.files(&id).await?.is_empty() {
                ids.push(id);
            }
        }
        ids.sort();
        Ok(ids)
    }

    /// Lists the files of a backup with their sizes.
    pub(crate) async fn files(&self, id: &BackupId) -> Result<BTreeMap<String, u64>, Error> {
        let entries = self.dir(id).list().await?.into_iter();
        let files = entries.filter(|entry| !entry.is_dir && is_backup_file(&entry.name));
        Ok(files.map(|file| (file.name, file.bytes)).collect())
    }

    /// Reads a whole file. Returns `None` if it does not exist.
    pub(crate) async fn read(
        &self,
        id: &BackupId,
        file: &str,
        max_bytes: u64,
    ) -> Result<Option<Bytes>, Error> {
        match self.dir(id).join(file).read(max_bytes).await? {
            Content::Missing => Ok(None),
            Content::Whole(data) => Ok(Some(data)),
            Content::TooLarge { bytes } => {
                let problem = format!("is corrupt: it has {bytes} bytes, more than {max_bytes}");
                Err(self.damaged(id, file, problem))
            }
        }
    }

    pub(crate) async fn write(
        &self,
        id: &BackupId,
        file: &str,
        data: Vec<u8>,
    ) -> Result<(), Error> {
        self.dir(id).join(file).write(data.into()).await
    }

    /// Marks a backup as incomplete. It counts as running while the claim lives.
    pub(crate) async fn begin(&self, id: &BackupId) -> Result<Claim, Error> {
        if BackupId::try_from(id.to_string()).is_err() {
            let problem =
                "has a directory with the highest possible backup number; move it elsewhere";
            return Err(Error::bad_request("dest", format!("{} {problem}", self.name)));
        }
        self.dir(id).join(MARKER).claim().await
    }

    /// Whether a directory is only what remains of a deleted backup: unrelated files, or an empty prefix that some S3
    /// servers keep. An empty local directory may be about to get its marker.
    pub(crate) async fn is_unrelated(&self, id: &BackupId) -> Result<bool, Error> {
        let entries = self.dir(id).list().await?;
        let is_bucket = matches!(self.root.address, Address::S3(..));
        Ok((is_bucket || !entries.is_empty()) && !entries.iter().any(is_own))
    }

    /// Whether a backup has no manifest and will never get one. A link may lead to a volume that is not mounted.
    pub(crate) async fn is_abandoned(&self, id: &BackupId) -> Result<bool, Error> {
        let dir = self.dir(id);
        if dir.is_link().await? || self.is_unrelated(id).await? {
            return Ok(false);
        }
        // The listing comes second, so that it includes the manifest of a writer that has just finished.
        let writer = dir.join(MARKER).writer().await?;
        let entries = dir.list().await?;
        if writer == Writer::Running || entries.iter().any(|entry| entry.name == MANIFEST) {
            return Ok(false);
        }
        let changes = entries.iter().filter(|entry| is_own(entry)).map(|file| file.modified_ms);
        let changed_ms = match changes.max() {
            Some(changed_ms) => changed_ms,
            None => match dir.modified_ms().await? {
                // Another process has just deleted the backup.
                0 => return Ok(false),
                changed_ms => changed_ms,
            },
        };
        let idle_ms = Clock::real().wall_ms().saturating_sub(changed_ms);
        Ok(writer == Writer::Gone || idle_ms >= ABANDONED_AFTER_MS)
    }

    /// Deletes the files of a backup, and its directory if that leaves it empty. Returns the names of the unrelated
    /// files that remain. Of a symbolic link, only the link is deleted.
    pub(crate) async fn remove_rest(&self, id: &BackupId) -> Result<Vec<String>, Error> {
        let dir = self.dir(id);
        if dir.is_link().await? {
            return dir.remove().await.map(|()| Vec::new());
        }
        let foreign = self.remove_files(id, |_| true).await?;
        dir.remove_if_empty().await?;
        Ok(foreign)
    }

    /// Deletes the files of a backup that `is_unused` selects. It stops at the first failure: unused files are
    /// harmless, and a bucket may forbid deletes.
    pub(crate) async fn remove_unused(&self, id: &BackupId, is_unused: impl Fn(&str) -> bool) {
        let _ = self.remove_files(id, is_unused).await;
        // An empty directory would count as a running backup.
        let _ = self.dir(id).remove_if_empty().await;
    }

    /// Deletes the manifest first and the marker last, so that an interruption leaves no backup that looks complete.
    /// Returns the names of the unrelated files.
    async fn remove_files(
        &self,
        id: &BackupId,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, Error> {
        let dir = self.dir(id);
        let (mut own, foreign): (Vec<_>, Vec<_>) = dir.list().await?.into_iter().partition(is_own);
        own.retain(|file| is_selected(&file.name));
        own.sort_by_key(|file| (file.name != MANIFEST, file.name == MARKER));
        for file in own {
            dir.join(&file.name).remove().await?;
        }
        Ok(foreign.into_iter().map(|entry| entry.name).collect())
    }

    /// The error for a damaged file. `problem` continues a sentence whose subject is the file.
    pub(crate) fn damaged(&self, id: &BackupId, file: &str, problem: impl Display) -> Error {
        let remedy = if self.single.as_ref().is_some_and(|single| single != id) {
            "; an incremental backup needs its bases next to it, in directories named by their ids"
        } else {
            ""
        };
        Error::bad_request("file", format!("{}/{file} {problem}{remedy}", self.dir(id).name))
    }

    fn dir(&self, id: &BackupId) -> Place {
        match &self.single {
            Some(single) if single == id => self.root.clone(),
            Some(_) => self.root.parent().join(&id.to_string()),
            None => self.root.join(&id.to_string()),
        }
    }
}

/// Returns the id of `entry` if it is named like the directory of a backup.
fn id_of(entry: &Entry) -> Option<BackupId> {
    let time = entry.name.split('-').nth(1)?.replace(|c: char| c.is_ascii_digit(), "0");
    let id = entry.name.clone().try_into().ok();
    id.filter(|_| entry.is_dir && time == "00000000T000000Z")
}

/// Whether `entry` is a file of a backup, or `NAME#NUMBER`, which is left by an interrupted write of one.
fn is_own(entry: &Entry) -> bool {
    let staged = entry.name.split_once('#').filter(|(_, number)| is_number(number));
    !entry.is_dir && is_backup_file(staged.map_or(&entry.name, |(name, _)| name))
}

/// Returns the message of `error` if it reports a missing or damaged file.
pub fn damage(error: &Error) -> Option<&str> {
    match &error.kind {
        ErrorKind::BadRequest { field, message } if field == "file" => Some(message),
        _ => None,
    }
}

/// Whether `error` reports an object in an archive's storage class, which S3 must restore before it can be read.
pub fn is_archived(error: &Error) -> bool {
    matches!(&error.kind, ErrorKind::BadRequest { field, .. } if field == bucket::ARCHIVED_FIELD)
}

/// Continues the message of an error of the destination.
pub(crate) fn with_remark(mut error: Error, remark: &str) -> Error {
    if let ErrorKind::BadRequest { message, .. } = &mut error.kind {
        *message = format!("{message}; {remark}");
    }
    error
}

#[cfg(test)]
mod tests;
