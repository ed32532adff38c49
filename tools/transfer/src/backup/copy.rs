//! Copies the shards of a cut into data files, several at a time.
//!
//! Consecutive shards form a [`Part`], which has its own files. The parts in token order therefore list all records in
//! the order that the format requires. A part that was copied from an earlier cut is kept if its shards have not
//! changed since.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_client::{Backup, BackupEntry, BackupShard, Error, ErrorKind, Revision};
use annulus_types::reserved::{RESTORE_MARKER, standby_as_of_ms};
use futures_util::{TryStreamExt, stream};
use prost::Message;

use super::dest::Dest;
use super::manifest::{BackupId, DATA_SUFFIX, DataFile, Manifest, Shard};
use super::packing::Packing;
use super::record::{Contents, Record};
use crate::errors::internal;
use crate::observer::{Meter, Stage};

const FULL_FILE_BYTES: usize = 8 << 20;
/// Smaller, because a reader holds one file of every backup in the chain.
const INCREMENTAL_FILE_BYTES: usize = 2 << 20;
/// A part ends with the shard that brings it to this size, so that small shards share a file.
const MIN_PART_BYTES: u64 = 4 << 20;
/// Each part in progress holds a file in memory, twice while it is packed.
const CONCURRENT_PARTS: usize = 4;

/// Writes the files of one backup. It never uses a file name twice.
pub struct Files<'a> {
    dest: &'a Dest,
    id: &'a BackupId,
    packing: &'a Packing,
    next_number: AtomicU64,
    /// Set if the cut was taken during a restore.
    pub saw_restore: AtomicBool,
}

/// Consecutive shards, and their copy once it is complete.
pub struct Part {
    range: Range<usize>,
    copied: Option<Copied>,
}

struct Copied {
    shards: Vec<Shard>,
    files: Vec<DataFile>,
    contents: Contents,
}

impl Part {
    pub fn divide(shards: &[BackupShard]) -> Vec<Self> {
        let (mut parts, mut start, mut bytes) = (Vec::new(), 0, 0);
        for (end, shard) in (1..).zip(shards) {
            bytes += shard.bytes;
            if bytes >= MIN_PART_BYTES || end == shards.len() {
                parts.push(Self { range: start..end, copied: None });
                (start, bytes) = (end, 0);
            }
        }
        parts
    }

    pub fn is_copied(&self) -> bool {
        self.copied.is_some()
    }
}

impl<'a> Files<'a> {
    pub fn new(dest: &'a Dest, id: &'a BackupId, packing: &'a Packing) -> Self {
        Self { dest, id, packing, next_number: 0.into(), saw_restore: false.into() }
    }

    /// Whether the write of a data file has begun.
    pub fn has_data(&self) -> bool {
        self.next_number.load(Ordering::Relaxed) > 0
    }

    /// Copies the `parts` of `cut` that have no valid copy, and adds the files and contents of all to `manifest`.
    pub async fn copy(
        &self,
        cut: &Backup,
        base: Option<&Manifest>,
        parts: &mut [Part],
        manifest: &mut Manifest,
    ) -> Result<(), Error> {
        let shards = &manifest.shards;
        for Part { range, copied } in &mut *parts {
            // A record has the TTL that remained at its own cut. Without TTLs, the shard's time does not matter.
            let timeless = |shard: &Shard| Shard { time_ms: None, ..*shard };
            copied.take_if(|old| {
                !old.shards.iter().map(timeless).eq(shards[range.clone()].iter().map(timeless))
                    || old.contents.keys_with_ttl > 0
            });
        }
        let missing: Vec<&mut Part> = parts.iter_mut().filter(|part| !part.is_copied()).collect();
        let unread = missing.iter().flat_map(|part| &cut.shards()[part.range.clone()]);
        let progress = &*self.dest.meter(Stage::BackingUp, unread.map(|shard| shard.bytes).sum());
        let copy = async |part: &mut Part| {
            let (files, contents) = self.copy_part(cut, base, part.range.clone(), progress).await?;
            let shards = shards[part.range.clone()].to_vec();
            part.copied = Some(Copied { shards, files, contents });
            Ok::<_, Error>(())
        };
        let missing = stream::iter(missing.into_iter().map(Ok));
        missing.try_for_each_concurrent(CONCURRENT_PARTS, |part| Box::pin(copy(part))).await?;
        for copied in parts.iter().filter_map(|part| part.copied.as_ref()) {
            manifest.files.extend_from_slice(&copied.files);
            manifest.contents.merge(copied.contents);
        }
        Ok(())
    }

    async fn copy_part(
        &self,
        cut: &Backup,
        base: Option<&Manifest>,
        range: Range<usize>,
        progress: &dyn Meter,
    ) -> Result<(Vec<DataFile>, Contents), Error> {
        let limit = if base.is_some() { INCREMENTAL_FILE_BYTES } else { FULL_FILE_BYTES };
        let (mut files, mut contents) = (Vec::new(), Contents::default());
        let mut data = Vec::with_capacity(limit);
        for index in range {
            let shard = &cut.shards()[index];
            let mut pages = cut.read(shard, base.map(|base| Revision(base.shards[index].revision)));
            while let Some(page) = pages.try_next().await? {
                progress.advance(shard.bytes * page.entries.len() as u64 / shard.keys.max(1));
                for record in page.entries.into_iter().map(record_of) {
                    if record.key == RESTORE_MARKER {
                        self.saw_restore.store(true, Ordering::Relaxed);
                        return Err(restore_in_progress(&record.value.unwrap_or_default()));
                    }
                    contents.add(&record.key, record.value_crc32, record.ttl_ms > 0);
                    let length = record.encoded_len();
                    if data.len() + prost::length_delimiter_len(length) + length > limit {
                        files.push(self.store_data(data).await?);
                        data = Vec::with_capacity(limit);
                    }
                    record.encode_length_delimited(&mut data).map_err(internal)?;
                }
            }
        }
        if !data.is_empty() {
            files.push(self.store_data(data).await?);
        }
        Ok((files, contents))
    }

    async fn store_data(&self, data: Vec<u8>) -> Result<DataFile, Error> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.store(format!("{number:06}{DATA_SUFFIX}"), data).await
    }

    pub async fn store(&self, name: String, data: Vec<u8>) -> Result<DataFile, Error> {
        let (xxh3, data) = self.packing.pack_and_hash(data).await?;
        let file = DataFile { name, bytes: data.len() as u64, xxh3 };
        self.dest.write(self.id, &file.name, data).await.map(|()| file)
    }
}

fn restore_in_progress(marker: &[u8]) -> Error {
    if standby_as_of_ms(marker).is_some() {
        let message = "the cluster is a standby, and cannot be backed up until `kvctl restore DEST --promote` \
                       has finished";
        return Error::bad_request("cluster", message);
    }
    let reason = format!(
        "a restore is running or was interrupted, so the cluster has only a part of its data; let it \
         finish, run it again with --force (which deletes all keys first), or accept the data with \
         `kvctl delete {}`",
        RESTORE_MARKER.escape_ascii()
    );
    Error::refused(ErrorKind::NotReady { reason })
}

fn record_of(entry: BackupEntry) -> Record {
    Record {
        key: entry.key,
        version: entry.version.0,
        value_crc32: entry.value_crc32,
        ttl_ms: entry.expires_in.map_or(0, |ttl| (ttl.as_millis() as u64).max(1)),
        value: entry.value,
    }
}
