//! Reads the keys and values of a backup, and verifies its whole chain on the way.
//!
//! All backups list their records in the same order, so one merge pass resolves every omitted value, with one file per
//! backup in memory. A file is checked against its manifest before any of its records is used. Counts and digests are
//! checked at the end, so a backup is valid only once [`Reader::next`] has returned `None`.

use annulus_client::Error;
use bytes::{Buf, Bytes};
use indicatif::ProgressBar;

use super::catalog::Chain;
use super::dest::Dest;
use super::manifest::{DataFile, MANIFEST, Manifest};
use super::record::{Contents, Hash, Position, Record};
use crate::output::progress_line;

/// Creates a progress bar that counts bytes.
pub fn progress_bar(label: &'static str, total_bytes: u64) -> ProgressBar {
    let bar = progress_line("{msg} {wide_bar} {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left");
    bar.set_length(total_bytes);
    bar.with_message(label).with_finish(indicatif::ProgressFinish::AndClear)
}

/// Reads every file of `chain`, and fails at the first one that is damaged.
pub async fn verify(dest: &Dest, chain: &Chain) -> Result<(), Error> {
    let mut reader = Reader::open(dest, chain, "verifying").await?;
    while reader.next().await?.is_some() {}
    Ok(())
}

pub struct Reader<'a> {
    /// One cursor per backup, oldest first.
    cursors: Vec<Cursor<'a>>,
}

impl<'a> Reader<'a> {
    /// Starts reading, with a progress bar named `label`.
    pub async fn open(
        dest: &'a Dest,
        chain: &'a Chain,
        label: &'static str,
    ) -> Result<Self, Error> {
        let progress = progress_bar(label, chain.manifests().map(Manifest::stored_bytes).sum());
        let mut cursors = Vec::new();
        for manifest in chain.manifests() {
            let mut cursor = Cursor {
                dest,
                manifest,
                progress: progress.clone(),
                files: manifest.files.iter(),
                file: MANIFEST,
                unread: Bytes::new(),
                head: None,
                seen: Contents::default(),
            };
            cursor.advance(None).await?;
            cursors.push(cursor);
        }
        Ok(Self { cursors })
    }

    /// Returns the next record of the newest backup. Its value is always present.
    pub async fn next(&mut self) -> Result<Option<Record>, Error> {
        while let Some(position) = self.cursors.iter().filter_map(Cursor::position).min().cloned() {
            let mut record = None;
            for cursor in &mut self.cursors {
                record = cursor.take(&position, record).await?;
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
    progress: ProgressBar,
    files: std::slice::Iter<'a, DataFile>,
    /// The name of the file that `head` and `unread` come from.
    file: &'a str,
    unread: Bytes,
    /// The next record, or `None` at the end.
    head: Option<(Position, Record)>,
    seen: Contents,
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
                let key = record.key.escape_ascii();
                return Err(self.damaged(format!(
                    "omits the value of key \"{key}\", but its base backup does not have that value"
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
            let data = self.dest.read(&self.manifest.id, &file.name, file.bytes).await?;
            self.unread = data.ok_or_else(|| self.damaged("is missing"))?;
            if Hash::of(&self.unread) != file.xxh3 {
                return Err(self.damaged("is corrupt: its checksum does not match the manifest"));
            }
            self.progress.inc(file.bytes);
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
