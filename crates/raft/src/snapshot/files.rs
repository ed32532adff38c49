//! The on-disk snapshot format: one file per part of the machine's state, plus a manifest (E2).
//!
//! ```text
//! <group>-<index>-<n>/        n distinguishes snapshots of one entry; `retained` renames those that stay
//!   manifest                  version u8 = 1 | crc32 of the rest u32 | group u64
//!                             | bytes u32 | state of the group as in the engine
//!                             | files u32 | per file, by id: id u64 | bytes u64 | crc32 u32
//!   <id>.rows                 version u8 = 1 | per row: name bytes u16 | value bytes u32 | name | value
//! ```
//!
//! Numbers are big-endian, and each CRC-32 in the manifest covers a whole file. The machine defines the names and
//! values, which are the same on every node. The manifest is also sent in the header of a transfer.
//!
//! # Failure
//!
//! A file that differs from the manifest fails with `InvalidData`, at the latest when its last chunk is read.

use std::io;
use std::path::Path;
use std::sync::Arc;

use annulus_engine::Row;
use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk, DiskFile, Open};
use annulus_types::GroupId;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::type_config::alias::SnapshotMetaOf;

use super::store::partial::FileSet;
use super::store::{SnapshotDir, SnapshotStore};
use crate::types::group_state::GroupState;
use crate::types::{LogId, Malformed, TypeConfig};

const VERSION: u8 = 1;
pub(super) const MANIFEST: &str = "manifest";
/// A sanity limit, far above the manifest size of a group that hosts every shard.
const MAX_MANIFEST_BYTES: u64 = 16 * 1024 * 1024;
/// The approximate size of each file read or write.
pub(crate) const CHUNK_BYTES: usize = 1024 * 1024;
/// A throttled step syncs each chunk of at least this size. Many short files would otherwise add up to one long sync.
pub(crate) const MIN_SYNCED_BYTES: usize = 64 * 1024;
/// The size of the two length fields before each row.
const ROW_HEAD: usize = 6;
/// Far above any value that a machine stores, but keeps a corrupt length from making a reader buffer 4 GiB.
const MAX_VALUE_BYTES: usize = 64 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileEntry {
    pub(crate) id: u64,
    pub(crate) bytes: u64,
    pub(crate) crc: u32,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Manifest {
    pub(crate) group: GroupId,
    pub(crate) state: GroupState,
    pub(crate) files: Vec<FileEntry>,
}

impl Manifest {
    pub(crate) fn encode(&self) -> Bytes {
        let state = self.state.encode();
        let mut body = BytesMut::new();
        body.put_u64(self.group.0);
        body.put_u32(u32::try_from(state.len()).unwrap_or(u32::MAX));
        body.put_slice(&state);
        body.put_u32(u32::try_from(self.files.len()).unwrap_or(u32::MAX));
        for file in &self.files {
            body.put_u64(file.id);
            body.put_u64(file.bytes);
            body.put_u32(file.crc);
        }
        let mut out = BytesMut::with_capacity(5 + body.len());
        out.put_u8(VERSION);
        out.put_u32(crc32fast::hash(&body));
        out.put_slice(&body);
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        let short = |_| Malformed("truncated snapshot manifest");
        if bytes.try_get_u8().map_err(short)? != VERSION {
            return Err(Malformed("unknown snapshot manifest version"));
        }
        if bytes.try_get_u32().map_err(short)? != crc32fast::hash(&bytes) {
            return Err(Malformed("snapshot manifest checksum mismatch"));
        }
        let group = GroupId(bytes.try_get_u64().map_err(short)?);
        let state_bytes = bytes.try_get_u32().map_err(short)? as usize;
        if state_bytes > bytes.len() {
            return Err(Malformed("truncated snapshot manifest"));
        }
        let state = GroupState::decode(bytes.split_to(state_bytes))?;
        let mut files: Vec<FileEntry> = Vec::new();
        for _ in 0..bytes.try_get_u32().map_err(short)? {
            let id = bytes.try_get_u64().map_err(short)?;
            if files.last().is_some_and(|last| last.id >= id) {
                return Err(Malformed("snapshot files out of order"));
            }
            let length = bytes.try_get_u64().map_err(short)?;
            let crc = bytes.try_get_u32().map_err(short)?;
            files.push(FileEntry { id, bytes: length, crc });
        }
        if !bytes.is_empty() {
            return Err(Malformed("snapshot manifest has trailing bytes"));
        }
        Ok(Self { group, state, files })
    }

    /// Reads the manifest in `dir`. Blocks on the disk.
    pub(crate) fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let bytes = read_file(disk, &dir.join(MANIFEST), MAX_MANIFEST_BYTES)?;
        Self::decode(Bytes::from(bytes)).map_err(|Malformed(what)| invalid(what))
    }

    /// The last entry that the snapshot includes.
    pub(crate) fn last(&self) -> Result<LogId, Malformed> {
        self.state.applied.ok_or(Malformed("the snapshot names no last applied log entry"))
    }

    /// The snapshot's metadata for openraft.
    pub(crate) fn meta(&self) -> SnapshotMetaOf<TypeConfig> {
        SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.state.applied,
            last_membership: self.state.membership.clone(),
        }
    }

    /// The total size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().fold(0, |sum, file| sum.saturating_add(file.bytes))
    }

    /// The files with their positions, by which a transfer names them.
    pub(crate) fn positions(&self) -> impl Iterator<Item = (u32, FileEntry)> {
        (0..).zip(self.files.iter().copied())
    }

    /// The total size of some files.
    pub(crate) fn bytes_of(&self, files: &FileSet) -> u64 {
        let chosen = self.positions().filter(|(position, _)| files.contains(position));
        chosen.fold(0, |sum, (_, file)| sum.saturating_add(file.bytes))
    }
}

pub(super) fn file_name(id: u64) -> String {
    format!("{id}.rows")
}

/// The first bytes of every file.
pub(crate) fn file_head() -> [u8; 1] {
    [VERSION]
}

/// Appends a row in file format.
pub(crate) fn put_row(out: &mut BytesMut, name: &[u8], value: &[u8]) -> io::Result<()> {
    if value.len() > MAX_VALUE_BYTES {
        let message = format!("a row of {} bytes does not fit into a snapshot", value.len());
        return Err(io::Error::other(message));
    }
    out.put_u16(u16::try_from(name.len()).map_err(io::Error::other)?);
    out.put_u32(u32::try_from(value.len()).map_err(io::Error::other)?);
    out.put_slice(name);
    out.put_slice(value);
    Ok(())
}

/// Removes the first row from `rows`, without copying it. Only for the output of [`put_row`], never for input.
pub(super) fn take_row(rows: &mut Bytes) -> Row {
    let name_bytes = usize::from(rows.get_u16());
    let value_bytes = rows.get_u32() as usize;
    (rows.split_to(name_bytes), rows.split_to(value_bytes))
}

/// The lengths of the name and the value of the row at the start of `bytes`, if those fields are complete.
fn row_lengths(mut bytes: &[u8]) -> Result<Option<(usize, usize)>, Malformed> {
    if bytes.len() < ROW_HEAD {
        return Ok(None);
    }
    let (name_bytes, value_bytes) = (usize::from(bytes.get_u16()), bytes.get_u32() as usize);
    if value_bytes > MAX_VALUE_BYTES {
        return Err(Malformed("snapshot row is too long"));
    }
    Ok(Some((name_bytes, value_bytes)))
}

/// An incremental parser for the rows of a snapshot file.
#[derive(Debug, Default)]
pub(crate) struct RowReader {
    buffer: BytesMut,
    begun: bool,
}

impl RowReader {
    /// Consumes the next chunk and returns the rows that it completes.
    pub(crate) fn feed(&mut self, piece: &[u8]) -> Result<Vec<Row>, Malformed> {
        self.buffer.extend_from_slice(piece);
        if !self.begun && !self.buffer.is_empty() {
            if self.buffer.get_u8() != VERSION {
                return Err(Malformed("unknown snapshot file version"));
            }
            self.begun = true;
        }
        let mut rows = Vec::new();
        while let Some((name_bytes, value_bytes)) = row_lengths(&self.buffer)?
            && self.buffer.len() >= ROW_HEAD + name_bytes + value_bytes
        {
            self.buffer.advance(ROW_HEAD);
            // Copy, because a retained slice would pin the whole chunk.
            let name = Bytes::copy_from_slice(&self.buffer[..name_bytes]);
            self.buffer.advance(name_bytes);
            let value = Bytes::copy_from_slice(&self.buffer[..value_bytes]);
            self.buffer.advance(value_bytes);
            rows.push((name, value));
        }
        Ok(rows)
    }

    /// Checks that the file ended on a row boundary.
    pub(crate) fn finish(&self) -> Result<(), Malformed> {
        if self.begun && self.buffer.is_empty() {
            Ok(())
        } else {
            Err(Malformed("truncated snapshot file"))
        }
    }
}

/// Writes a snapshot file, tracking its length and checksum.
pub(crate) struct FileWriter {
    file: Arc<dyn DiskFile>,
    bytes: u64,
    crc: crc32fast::Hasher,
}

impl FileWriter {
    pub(crate) fn create(disk: &dyn Disk, dir: &Path, id: u64) -> io::Result<Self> {
        let file = disk.open(&dir.join(file_name(id)), Open::CreateNew)?;
        Ok(Self { file, bytes: 0, crc: crc32fast::Hasher::new() })
    }

    pub(crate) fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, self.bytes)?;
        self.crc.update(data);
        self.bytes += data.len() as u64;
        Ok(())
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn finish(self, id: u64) -> FileEntry {
        FileEntry { id, bytes: self.bytes, crc: self.crc.finalize() }
    }
}

/// Reads a file and checks it against the manifest.
pub(crate) struct FileReader {
    file: Arc<dyn DiskFile>,
    entry: FileEntry,
    at: u64,
    crc: crc32fast::Hasher,
}

impl FileReader {
    pub(crate) fn open(disk: &dyn Disk, dir: &Path, entry: FileEntry) -> io::Result<Self> {
        let file = disk.open(&dir.join(file_name(entry.id)), Open::Read)?;
        if file.len()? != entry.bytes {
            return Err(invalid("snapshot file length differs from the manifest"));
        }
        Ok(Self { file, entry, at: 0, crc: crc32fast::Hasher::new() })
    }

    /// Reads up to [`CHUNK_BYTES`]. Returns an empty chunk at the end of the file.
    pub(crate) fn chunk(&mut self) -> io::Result<Bytes> {
        let left = self.entry.bytes - self.at;
        let bytes = usize::try_from(left).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES));
        if bytes == 0 {
            return Ok(Bytes::new());
        }
        let mut data = vec![0; bytes];
        self.file.read_exact_at(&mut data, self.at)?;
        self.crc.update(&data);
        self.at += bytes as u64;
        if self.is_finished() && self.crc.clone().finalize() != self.entry.crc {
            return Err(invalid("snapshot file checksum mismatch"));
        }
        Ok(Bytes::from(data))
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.at == self.entry.bytes
    }

    /// Reads the rows that end in the chunk at `at`, or else one longer row. They share one buffer. Also returns the
    /// next position, unless the file has ended.
    pub(crate) fn rows(&self, at: FileCursor) -> io::Result<(Vec<Row>, Option<FileCursor>)> {
        let left = self.entry.bytes.checked_sub(at.offset).filter(|&left| left > 0);
        let left = left.ok_or_else(|| invalid("position outside of the snapshot file"))?;
        let read = |bytes: usize| {
            let mut data = vec![0; usize::try_from(left).map_or(bytes, |left| left.min(bytes))];
            self.file.read_exact_at(&mut data, at.offset).map(|()| Bytes::from(data))
        };
        let lengths = |bytes: &[u8]| row_lengths(bytes).map_err(|Malformed(what)| invalid(what));
        let (mut chunk, mut end) = (read(CHUNK_BYTES)?, usize::from(at.offset == 0));
        if at.offset == 0 && chunk[0] != VERSION {
            return Err(invalid("unknown snapshot file version"));
        }
        let first = lengths(&chunk[end..])?;
        let first_end = first.map_or(0, |(name, value)| end + ROW_HEAD + name + value);
        if first_end > chunk.len() {
            chunk = read(first_end)?;
        }
        let mut rows = Vec::new();
        while let Some((name_bytes, value_bytes)) = lengths(&chunk[end..])?
            && end + ROW_HEAD + name_bytes + value_bytes <= chunk.len()
        {
            let (name, value) = (end + ROW_HEAD, end + ROW_HEAD + name_bytes);
            end = value + value_bytes;
            rows.push((chunk.slice(name..value), chunk.slice(value..end)));
        }
        // An incomplete row at the end of the chunk is read again for the next page.
        let mut crc = crc32fast::Hasher::new_with_initial(at.crc);
        crc.update(&chunk[..end]);
        let next = FileCursor { offset: at.offset + end as u64, crc: crc.finalize() };
        match (next.offset == self.entry.bytes, next.crc == self.entry.crc) {
            (true, true) => Ok((rows, None)),
            (true, false) => Err(invalid("snapshot file checksum mismatch")),
            (false, _) if rows.is_empty() => Err(invalid("truncated snapshot file")),
            (false, _) => Ok((rows, Some(next))),
        }
    }
}

/// An `InvalidData` error, for corrupt data on disk or from a peer.
pub(crate) fn invalid(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// A row boundary in a snapshot file. The default is the start of the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileCursor {
    pub offset: u64,
    /// The CRC-32 of the bytes before `offset`, so that a file that is read in pages is still checked.
    pub crc: u32,
}

/// A complete snapshot on disk. Dropping it drops its [`SnapshotDir`].
pub(crate) struct StoredSnapshot {
    snapshot_dir: SnapshotDir,
    manifest: Manifest,
}

impl StoredSnapshot {
    /// `snapshot_dir` must hold the manifest and all of its files.
    pub(crate) fn new(snapshot_dir: SnapshotDir, manifest: Manifest) -> Self {
        Self { snapshot_dir, manifest }
    }

    /// Completes a snapshot by writing its manifest.
    pub(crate) async fn seal(snapshot_dir: SnapshotDir, manifest: Manifest) -> io::Result<Self> {
        let (disk, path) = (snapshot_dir.store().disk(), snapshot_dir.path().join(MANIFEST));
        let encoded = manifest.encode();
        let write = move || disk.open(&path, Open::CreateNew)?.write_all_at(&encoded, 0);
        snapshot_dir.store().run(write).await?;
        Ok(Self { snapshot_dir, manifest })
    }

    pub(crate) fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub(crate) fn snapshot_dir(&self) -> &SnapshotDir {
        &self.snapshot_dir
    }

    /// Opens one file for reading. Blocks on the disk.
    pub(crate) fn read(&self, entry: FileEntry) -> io::Result<FileReader> {
        FileReader::open(self.snapshot_dir.store().disk().as_ref(), self.snapshot_dir.path(), entry)
    }

    /// Reads all files back and checks them against the manifest.
    #[cfg(test)]
    pub(crate) async fn verify(&self) -> io::Result<()> {
        verify(self.snapshot_dir.store(), self.snapshot_dir.path(), &self.manifest).await
    }
}

/// Checks the length and checksum of every file in `dir` against the manifest.
pub(super) async fn verify(
    store: &SnapshotStore,
    dir: &Path,
    manifest: &Manifest,
) -> io::Result<()> {
    for entry in manifest.files.iter().copied() {
        verify_file(store, dir, entry, || store.activity.copied(manifest.group, 0)).await?;
    }
    Ok(())
}

/// Checks the length and checksum of one file, and calls `on_progress` after each chunk.
pub(crate) async fn verify_file(
    store: &SnapshotStore,
    dir: &Path,
    entry: FileEntry,
    on_progress: impl Fn(),
) -> io::Result<()> {
    let (disk, dir) = (store.disk(), dir.to_owned());
    let mut reader = store.run(move || FileReader::open(disk.as_ref(), &dir, entry)).await?;
    while !reader.is_finished() {
        reader = store.run(move || reader.chunk().map(|_| reader)).await?;
        on_progress();
    }
    Ok(())
}

#[cfg(test)]
mod tests;
