//! The files of a cut, which outlive a restart of the node.
//!
//! ```text
//! backup-<id>-<n>/      among the snapshots; n as for those
//!   <file>.rows         as in a snapshot, or thinned
//!   index               version u8 | crc32 of the rest u32 | id u64
//!                       | per file: file u64 | bytes u64 | crc32 u32 | time_ms u64 | in version 2: omit_up_to u64
//! ```
//!
//! `omit_up_to` is 0 for a whole file. Only a cut with a thinned file has version 2. Releases up to 0.1.7 delete such a
//! cut at startup, so they never take its files for whole ones.
//!
//! A file can be read as soon as it is *ready*: written, or verified after a restart. Files that readers wait for go
//! first. The index is written last.
//!
//! # Failure
//!
//! Nothing is durable. A start deletes a directory without a valid index, and a file that a power failure has torn
//! never becomes ready. Releases up to 0.1.3 delete these directories at startup, like any temporary snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_engine::Row;
use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk, Open};
use bytes::{Buf as _, BufMut as _};
use tokio::sync::watch;

use crate::snapshot::files::{FileCursor, FileEntry, FileReader, invalid, verify_file};
use crate::snapshot::store::{SnapshotDir, SnapshotStore};

const INDEX: &str = "index";
const WHOLE_VERSION: u8 = 1;
const THINNED_VERSION: u8 = 2;
/// A sanity limit, far above the index size of a node that leads every shard.
const MAX_INDEX_BYTES: u64 = 1024 * 1024;

/// The files of a cut. Dropping it deletes them, unless [`Self::keep_for_restart`] has succeeded.
pub struct CutFiles {
    pub(super) dir: SnapshotDir,
    index: Index,
    is_complete: AtomicBool,
    ready: watch::Sender<BTreeMap<u64, FileEntry>>,
    /// The files that readers have asked for and that are not ready, oldest first.
    wanted: watch::Sender<VecDeque<u64>>,
}

#[derive(Debug, Default, PartialEq)]
struct Index {
    id: u64,
    times_ms: BTreeMap<u64, u64>,
    /// The revision of each thinned file.
    omit_up_to: BTreeMap<u64, u64>,
    /// The files that an earlier process has written.
    inherited: BTreeMap<u64, FileEntry>,
}

impl CutFiles {
    pub(super) fn new(
        store: &Arc<SnapshotStore>,
        id: u64,
        times_ms: BTreeMap<u64, u64>,
        omit_up_to: BTreeMap<u64, u64>,
    ) -> Self {
        assert!(omit_up_to.values().all(|&revision| revision > 0), "0 stands for a whole file");
        let index = Index { id, times_ms, omit_up_to, inherited: BTreeMap::new() };
        Self::with(store.reserve_cut_dir(id), index, false)
    }

    pub(super) async fn inherit(snapshots: &Arc<SnapshotStore>) -> Vec<Self> {
        let store = Arc::clone(snapshots);
        let load = move || {
            let load = |dir: SnapshotDir| {
                let index = Index::load(store.disk().as_ref(), dir.path()).ok()?;
                Some(Self::with(dir, index, true))
            };
            Ok(store.cut_dirs()?.into_iter().filter_map(load).collect())
        };
        // The directory is missing on a new node. `SnapshotStore::open` has logged any other failure to list it.
        snapshots.run(load).await.unwrap_or_default()
    }

    fn with(dir: SnapshotDir, index: Index, is_complete: bool) -> Self {
        let (ready, wanted) = Default::default();
        Self { dir, index, is_complete: is_complete.into(), ready, wanted }
    }

    /// The id that the caller gave to the cut.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.index.id
    }

    /// The time that the caller noted for `file`, or `None` if the cut has no such file.
    #[must_use]
    pub fn time_ms(&self, file: u64) -> Option<u64> {
        self.index.times_ms.get(&file).copied()
    }

    /// The revision up to which `file` lacks its values, or `None` if it is whole.
    #[must_use]
    pub fn omit_up_to(&self, file: u64) -> Option<u64> {
        self.index.omit_up_to.get(&file).copied()
    }

    /// Asks for one of the cut's files and waits until it is ready. Cancel-safe. It never resolves after a failure.
    pub async fn await_file(&self, file: u64) {
        if !self.ready.borrow().contains_key(&file) && !self.wanted.borrow().contains(&file) {
            self.wanted.send_modify(|wanted| wanted.push_back(file));
        }
        // This cannot fail, because `self` has the sender.
        let _ = self.ready.subscribe().wait_for(|ready| ready.contains_key(&file)).await;
    }

    /// Reads about 1 MiB of rows, and returns the next position unless the file has ended. Blocks on the disk.
    ///
    /// # Errors
    /// If the file is not ready or is corrupt. A wrong checksum is detected with the last rows.
    pub fn rows(&self, file: u64, at: FileCursor) -> io::Result<(Vec<Row>, Option<FileCursor>)> {
        let entry = self.ready.borrow().get(&file).copied().ok_or(io::ErrorKind::NotFound)?;
        FileReader::open(self.dir.store().disk().as_ref(), self.dir.path(), entry)?.rows(at)
    }

    /// Makes the files of an inherited cut ready as readers ask for them.
    ///
    /// # Errors
    /// If a file differs from the index.
    pub async fn verify(&self) -> io::Result<()> {
        let mut pending = self.index.inherited.clone();
        while !pending.is_empty() {
            // This cannot fail, because `self` has the sender.
            let _ = self.wanted.subscribe().wait_for(|wanted| !wanted.is_empty()).await;
            if let Some(entry) = self.next_wanted().and_then(|file| pending.remove(&file)) {
                verify_file(self.dir.store(), self.dir.path(), entry, || ()).await?;
                self.set_ready(entry);
            }
        }
        Ok(())
    }

    /// Leaves the files to the next process if they are complete, and returns whether they are.
    pub fn keep_for_restart(&self) -> bool {
        let is_complete = self.is_complete.load(Ordering::Relaxed);
        if is_complete {
            self.dir.keep();
        }
        is_complete
    }

    pub(super) fn next_wanted(&self) -> Option<u64> {
        let mut file = None;
        self.wanted.send_modify(|wanted| file = wanted.pop_front());
        file
    }

    pub(super) fn set_ready(&self, entry: FileEntry) {
        self.ready.send_modify(|ready| ready.extend([(entry.id, entry)]));
    }

    /// Writes the index, after all files.
    pub(super) async fn seal(&self) -> io::Result<()> {
        let (disk, path) = (self.dir.store().disk(), self.dir.path().join(INDEX));
        let encoded = self.index.encode(&self.ready.borrow());
        let write = move || disk.open(&path, Open::CreateNew)?.write_all_at(&encoded, 0);
        self.dir.store().run(write).await?;
        self.is_complete.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Index {
    fn encode(&self, files: &BTreeMap<u64, FileEntry>) -> Vec<u8> {
        let version = if self.omit_up_to.is_empty() { WHOLE_VERSION } else { THINNED_VERSION };
        let mut body = self.id.to_be_bytes().to_vec();
        for (file, time_ms) in
            files.values().filter_map(|it| Some((it, self.times_ms.get(&it.id)?)))
        {
            body.put_u64(file.id);
            body.put_u64(file.bytes);
            body.put_u32(file.crc);
            body.put_u64(*time_ms);
            if version == THINNED_VERSION {
                body.put_u64(self.omit_up_to.get(&file.id).copied().unwrap_or(0));
            }
        }
        [&[version], &crc32fast::hash(&body).to_be_bytes()[..], &body].concat()
    }

    fn decode(mut bytes: &[u8]) -> io::Result<Self> {
        let version = bytes.try_get_u8()?;
        if !matches!(version, WHOLE_VERSION | THINNED_VERSION)
            || bytes.try_get_u32()? != crc32fast::hash(bytes)
        {
            return Err(invalid("unknown version or wrong checksum"));
        }
        let id = bytes.try_get_u64()?;
        let mut index = Self { id, ..Self::default() };
        while !bytes.is_empty() {
            let id = bytes.try_get_u64()?;
            let entry = FileEntry { id, bytes: bytes.try_get_u64()?, crc: bytes.try_get_u32()? };
            index.inherited.insert(id, entry);
            index.times_ms.insert(id, bytes.try_get_u64()?);
            if version == THINNED_VERSION
                && let revision @ 1.. = bytes.try_get_u64()?
            {
                index.omit_up_to.insert(id, revision);
            }
        }
        Ok(index)
    }

    /// Blocks on the disk.
    fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        Self::decode(&read_file(disk, &dir.join(INDEX), MAX_INDEX_BYTES)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_has_a_fixed_layout_and_rejects_any_damage() {
        let inherited = BTreeMap::from([(2, FileEntry { id: 2, bytes: 3, crc: 4 })]);
        let times_ms = BTreeMap::from([(2, 5)]);
        let mut index = Index { id: 1, times_ms, omit_up_to: BTreeMap::new(), inherited };
        let body =
            b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0\x05";
        check_layout(&index, 1, body);
        index.omit_up_to.insert(2, 6);
        check_layout(&index, 2, &[&body[..], b"\0\0\0\0\0\0\0\x06"].concat());
    }

    fn check_layout(index: &Index, version: u8, body: &[u8]) {
        let encoded = index.encode(&index.inherited);
        assert_eq!(encoded, [&[version], &crc32fast::hash(body).to_be_bytes()[..], body].concat());
        assert_eq!(&Index::decode(&encoded).unwrap(), index);
        for at in 0..encoded.len() {
            let mut flipped = encoded.clone();
            flipped[at] ^= 1;
            assert!(Index::decode(&flipped).is_err() && Index::decode(&encoded[..at]).is_err());
        }
    }
}
