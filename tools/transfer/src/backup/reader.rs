//! Reads the keys and values of a backup, and verifies its whole chain on the way.
//!
//! All backups list their records in the same order, so one merge pass resolves every omitted value, with one file per
//! backup in memory. A file is checked against its manifest before any of its records is used. Counts and digests are
//! checked at the end, so a backup is valid only once [`Reader::next`] has returned `None`.
//!
//! Damage is recorded in the destination, if that is writable, for the commands that read no data.

use std::sync::Arc;

use annulus_client::Error;
use annulus_types::reserved::RESTORE_MARKER;
use bytes::{Buf, Bytes};
use futures_util::{TryStreamExt, stream};

use super::catalog::Chain;
use super::dest::{Dest, damage};
use super::manifest::{BackupId, DAMAGE_MARK, DataFile, MANIFEST, Manifest};
use super::packing::Identities;
use super::record::{Contents, Hash, Position, Record};
use crate::observer::{Meter, Stage};

const CONCURRENT_CHECKS: usize = 4;

/// Like [`verify_records`], but also reads the configurations, and removes the marks of a chain that passes.
pub async fn verify(dest: &Dest, chain: &Chain) -> Result<Vec<BackupId>, Error> {
    for manifest in chain.manifests() {
        if let Some(file) = &manifest.configuration {
            let read = read_unpacked(dest, manifest, file, &chain.identities).await;
            mark_if_damaged(dest, &manifest.id, read).await?;
        }
    }
    let restorable = verify_records(dest, chain).await?;
    for id in &chain.marked {
        // In a read-only destination the mark stays, which errs on the safe side.
        dest.remove_unused(id, |file| file == DAMAGE_MARK).await;
    }
    Ok(restorable)
}

/// Reads every data file of `chain`, and fails unless its newest backup can be restored. Returns all that can be.
pub async fn verify_records(dest: &Dest, chain: &Chain) -> Result<Vec<BackupId>, Error> {
    let mut reader = Reader::open(dest, chain, Stage::Verifying).await?;
    while reader.next().await?.is_some() {}
    // A backup that an older `kvctl` took during a restore is still a valid base, so it gets no mark.
    let whole = reader.cursors.iter().filter(|cursor| !cursor.has_restore_marker);
    let restorable: Vec<_> = whole.map(|cursor| cursor.manifest.id.clone()).collect();
    let id = &chain.backup.id;
    if !restorable.contains(id) {
        let problem = "was taken during a restore, so it lacks keys; choose another with --id";
        return Err(Error::bad_request("file", format!("backup {id} {problem}")));
    }
    Ok(restorable)
}

/// Compares every file of `chain` with its checksum. It needs no secret key.
pub async fn verify_checksums(dest: &Dest, chain: &Chain) -> Result<(), Error> {
    let progress =
        &dest.meter(Stage::CheckingFiles, chain.manifests().map(Manifest::stored_bytes).sum());
    for manifest in chain.manifests() {
        let files = stream::iter(manifest.all_files().map(Ok));
        let read = files.try_for_each_concurrent(CONCURRENT_CHECKS, |file| async move {
            read_stored(dest, &manifest.id, file).await.map(|_| progress.advance(file.bytes))
        });
        mark_if_damaged(dest, &manifest.id, read.await).await?;
    }
    Ok(())
}

/// Reads the users, roles and settings of the newest backup. Returns `None` for a backup without them.
pub async fn configuration(dest: &Dest, chain: &Chain) -> Result<Option<Bytes>, Error> {
    let Some(file) = &chain.backup.configuration else { return Ok(None) };
    let read = read_unpacked(dest, &chain.backup, file, &chain.identities).await;
    mark_if_damaged(dest, &chain.backup.id, read).await.map(Some)
}

async fn mark_if_damaged<T>(
    dest: &Dest,
    id: &BackupId,
    read: Result<T, Error>,
) -> Result<T, Error> {
    if let Some(reason) = read.as_ref().err().and_then(damage)
        && let Ok(files) = dest.files(id).await
        // Without a manifest, the backup is still being written, or is being deleted.
        && files.contains_key(MANIFEST)
        && !files.contains_key(DAMAGE_MARK)
    {
        // The caller reports the damage, also if the destination is read-only.
        let _ = dest.write(id, DAMAGE_MARK, format!("{reason}\n").into_bytes()).await;
    }
    read
}

async fn read_stored(dest: &Dest, id: &BackupId, file: &DataFile) -> Result<Bytes, Error> {
    let problem = match dest.read(id, &file.name, file.bytes).await? {
        Some(data) if Hash::of(&data) == file.xxh3 => return Ok(data),
        Some(_) => "is corrupt: its checksum does not match the manifest",
        None => "is missing",
    };
    Err(dest.damaged(id, &file.name, problem))
}

async fn read_unpacked(
    dest: &Dest,
    manifest: &Manifest,
    file: &DataFile,
    identities: &Identities,
) -> Result<Bytes, Error> {
    let id = &manifest.id;
    match manifest.packing.unpack(read_stored(dest, id, file).await?, identities) {
        Ok(Some(data)) => Ok(data),
        Ok(None) => Err(Error::bad_request(
            "identity",
            format!(
                "no such key decrypts backup {id}; `kvctl backup list -o json` shows its recipients, and --identity may be repeated"
            ),
        )),
        Err(error) => Err(dest.damaged(id, &file.name, format!("is corrupt: {error}"))),
    }
}

pub struct Reader<'a> {
    /// One cursor per backup, oldest first.
    cursors: Vec<Cursor<'a>>,
}

impl<'a> Reader<'a> {
    /// Starts reading, and reports the progress as `stage`.
    pub async fn open(dest: &'a Dest, chain: &'a Chain, stage: Stage) -> Result<Self, Error> {
        let progress = dest.meter(stage, chain.manifests().map(Manifest::stored_bytes).sum());
        let mut cursors = Vec::new();
        for manifest in chain.manifests() {
            let mut cursor = Cursor {
                dest,
                manifest,
                identities: &chain.identities,
                progress: progress.clone(),
                files: manifest.files.iter(),
                file: MANIFEST,
                unread: Bytes::new(),
                head: None,
                seen: Contents::default(),
                has_restore_marker: false,
            };
            mark_if_damaged(dest, &manifest.id, cursor.advance(None).await).await?;
            cursors.push(cursor);
        }
        Ok(Self { cursors })
    }

    /// Returns the next record of the newest backup. Its value is always present.
    pub async fn next(&mut self) -> Result<Option<Record>, Error> {
        while let Some(position) = self.cursors.iter().filter_map(Cursor::position).min().cloned() {
            let mut record = None;
            for cursor in &mut self.cursors {
                let taken = cursor.take(&position, record).await;
                record = mark_if_damaged(cursor.dest, &cursor.manifest.id, taken).await?;
            }
            if record.is_some() {
                return Ok(record);
            }
        }
        Ok(None)
    }
}

/// A position in the records of one backup.
struct Cursor<'a> {
    dest: &'a Dest,
    manifest: &'a Manifest,
    identities: &'a Identities,
    progress: Arc<dyn Meter>,
    files: std::slice::Iter<'a, DataFile>,
    /// The name of the file that `head` and `unread` come from.
    file: &'a str,
    unread: Bytes,
    /// The next record, or `None` at the end.
    head: Option<(Position, Record)>,
    seen: Contents,
    has_restore_marker: bool,
}

impl Cursor<'_> {
    fn position(&self) -> Option<&Position> {
        self.head.as_ref().map(|(position, _)| position)
    }

    /// Returns the record at `position`, if this backup has one. `base` is the same key's record in the base backup.
    async fn take(
        &mut self,
        position: &Position,
        base: Option<Record>,
    ) -> Result<Option<Record>, Error> {
        let Some((_, mut record)) = self.head.take_if(|(head, _)| head == position) else {
            return Ok(None);
        };
        if record.value.is_none() {
            let is_same = |base: &Record| {
                (base.version, base.value_crc32) == (record.version, record.value_crc32)
            };
            let Some(base) = base.filter(is_same) else {
                // The message goes into the damage mark, which is never encrypted.
                let key = match self.manifest.packing.is_encrypted() {
                    true => "a key".to_owned(),
                    false => format!("key \"{}\"", record.key.escape_ascii()),
                };
                return Err(self.damaged(format!(
                    "omits the value of {key}, but its base backup does not have that value"
                )));
            };
            record.value = base.value;
        }
        self.advance(Some(position)).await?;
        Ok(Some(record))
    }

    /// Reads the record after `previous` into `head`.
    async fn advance(&mut self, previous: Option<&Position>) -> Result<(), Error> {
        if self.unread.is_empty() {
            let Some(file) = self.files.next() else { return self.check_contents() };
            self.file = &file.name;
            // Free the previous file first.
            self.unread = Bytes::new();
            self.unread = read_unpacked(self.dest, self.manifest, file, self.identities).await?;
            self.progress.advance(file.bytes);
        }
        let mut rest = &self.unread[..];
        let record =
            Record::read(&mut rest).map_err(|why| self.damaged(format!("is corrupt: {why}")))?;
        let length = self.unread.len() - rest.len();
        self.unread.advance(length);
        let position = record.position();
        if previous.is_some_and(|previous| *previous >= position) {
            return Err(self.damaged("is corrupt: its keys are out of order"));
        }
        self.seen.add(&record.key, record.value_crc32, record.ttl_ms > 0);
        self.has_restore_marker |= record.key == RESTORE_MARKER;
        self.head = Some((position, record));
        Ok(())
    }

    fn check_contents(&self) -> Result<(), Error> {
        if self.seen == self.manifest.contents {
            return Ok(());
        }
        let Contents { keys, digest, .. } = self.seen;
        let problem =
            format!("does not match its data files, which hold {keys} keys with digest {digest}");
        Err(self.dest.damaged(&self.manifest.id, MANIFEST, problem))
    }

    fn damaged(&self, problem: impl std::fmt::Display) -> Error {
        self.dest.damaged(&self.manifest.id, self.file, problem)
    }
}
