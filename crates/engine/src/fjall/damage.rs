//! Finds corrupt tables while the engine runs, and mends them before it opens again (E7).
//!
//! A read that meets a bad block fails, and the engine keeps running. A compaction that meets it would fail all writes,
//! after every restart. Mending therefore replaces the table with a copy of its readable rows. Reads in a hole then
//! succeed with missing or outdated rows, so the caller must give up the data there before it uses the engine.
//!
//! Invariant: the holes are in the file `damaged` before a copy replaces its table, and until the caller has dealt
//! with them. Earlier releases quarantine a directory with that file. They write it empty.
//!
//! ```text
//! damaged   (table id u64 | start length u32 | start | end length u32 | end)* | xxh3 of the rest u64
//! ```

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use ::fjall::config::PinningPolicy;
use annulus_runtime::disk::{read_file, replace_file};
use annulus_runtime::{Disk as _, RealDisk};
use bytes::{Buf as _, BufMut as _, Bytes};
use lsm_tree::{AbstractTree as _, AnyTree, Config, SequenceNumberCounter, Table, TableId};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::control::WriterControl;
use super::{Bounds, check, table_file};
use crate::Damage;

const FILE: &str = "damaged";
const MAX_FILE_BYTES: u64 = 1 << 30;
/// The copy of the table that is being mended.
const COPY: &str = "mending";
/// The tree of the engine's only keyspace.
const TREE: &str = "keyspaces/1";

/// A table and one of its holes, or an empty range if it has none.
type Hole = (TableId, Range<Bytes>);

/// The corruption that the engine knows of.
pub(super) struct Findings {
    dir: PathBuf,
    known: Mutex<Vec<Damage>>,
    is_searching: AtomicBool,
}

impl Findings {
    /// Mends the tables if the engine is suspect. The caller holds the directory's lock.
    pub(super) fn open(dir: &Path) -> lsm_tree::Result<Arc<Self>> {
        let stored = load(dir)?;
        let is_suspect = check::is_suspect(dir)?;
        let must_mend = is_suspect || stored.is_some();
        let mut holes = stored.unwrap_or_default();
        if must_mend && RealDisk.exists(&dir.join(TREE).join("current"))? {
            mend(dir, &mut holes)?;
        }
        if is_suspect {
            check::clear_suspect(dir)?;
        }
        let known = holes.into_iter().map(|hole| damage(dir, hole, true)).collect();
        let (known, is_searching) = (Mutex::new(known), AtomicBool::new(false));
        let findings = Self { dir: dir.to_owned(), known, is_searching };
        if must_mend && findings.all().is_empty() {
            findings.forget_mended()?;
        }
        Ok(Arc::new(findings))
    }

    pub(super) fn all(&self) -> Vec<Damage> {
        self.known.lock().clone()
    }

    /// Whether a full compaction would meet a bad block.
    pub(super) fn has_bad_table(&self) -> bool {
        self.known.lock().iter().any(|damage| !damage.is_mended)
    }

    pub(super) fn forget_mended(&self) -> io::Result<()> {
        if RealDisk.exists(&self.dir.join(FILE))? {
            RealDisk.remove_file(&self.dir.join(FILE))?;
            RealDisk.sync_dir(&self.dir)?;
        }
        self.known.lock().retain(|damage| !damage.is_mended);
        Ok(())
    }

    /// Verifies the tables that overlap a failed read, on a thread of its own. Does nothing if corruption is already
    /// known, because the next start verifies all tables.
    ///
    /// If they are intact, the engine fails. The read has taken a replica out of service, and a restart brings it back.
    pub(super) fn search(
        self: &Arc<Self>,
        tree: &AnyTree,
        bounds: Bounds<'_>,
        control: &Arc<WriterControl>,
    ) {
        if self.has_bad_table() || self.is_searching.swap(true, Ordering::AcqRel) {
            return;
        }
        check::mark_suspect(&self.dir);
        let version = tree.current_version();
        let overlaps = |table: &&Table| table.metadata.key_range.overlaps_with_bounds(&bounds);
        let tables: Vec<Table> = version.iter_tables().filter(overlaps).cloned().collect();
        let (findings, control) = (Arc::clone(self), Arc::clone(control));
        let searching = thread::Builder::new().name("engine verify".to_owned()).spawn(move || {
            tables.iter().for_each(|table| findings.verify(table));
            if !findings.has_bad_table() {
                control.fail("a read failed, although the tables are intact");
            }
            findings.is_searching.store(false, Ordering::Release);
        });
        if let Err(error) = searching {
            tracing::warn!(%error, "could not spawn a thread to verify the engine's tables");
            self.is_searching.store(false, Ordering::Release);
        }
    }

    pub(super) fn verify(&self, table: &Table) {
        let file = table.path.display();
        match table_file::verify(table) {
            Ok(None) => {}
            Ok(Some(holes)) => {
                tracing::error!(%file, holes = holes.len(), "a table is corrupt");
                check::mark_suspect(&self.dir);
                let mut known = self.known.lock();
                for found in of_table(table.id(), holes).map(|hole| damage(&self.dir, hole, false))
                {
                    if !known.contains(&found) {
                        known.push(found);
                    }
                }
            }
            Err(error) => tracing::warn!(%file, %error, "could not verify a table"),
        }
    }
}

fn damage(dir: &Path, (table, hole): Hole, is_mended: bool) -> Damage {
    Damage { file: dir.join(TREE).join("tables").join(table.to_string()), hole, is_mended }
}

fn of_table(id: TableId, mut holes: Vec<Range<Bytes>>) -> impl Iterator<Item = Hole> {
    if holes.is_empty() {
        holes.push(Range::default());
    }
    holes.into_iter().map(move |hole| (id, hole))
}

/// Replaces each corrupt table, and adds its holes to `holes` and to the file. Can be repeated after a crash.
fn mend(dir: &Path, holes: &mut Vec<Hole>) -> lsm_tree::Result<()> {
    let (copy, tables) = (dir.join(COPY), dir.join(TREE).join("tables"));
    let mut replace = |id: TableId, found: Vec<Range<Bytes>>| {
        let path = tables.join(id.to_string());
        tracing::warn!(file = %path.display(), holes = found.len(), "mending a corrupt table");
        holes.extend(of_table(id, found));
        store(dir, holes)?;
        keep_original(dir, id, &path);
        RealDisk.rename(&copy, &path)?;
        RealDisk.sync_dir(&tables)
    };
    let tree = open_tree(dir).or_else(|_| {
        for id in RealDisk.list(&tables)?.iter().filter_map(|name| name.parse::<TableId>().ok()) {
            if table_file::copy_unopenable(&tables.join(id.to_string()), id, &copy)? {
                replace(id, Vec::new())?;
            }
        }
        open_tree(dir)
    })?;
    for table in tree.current_version().iter_tables() {
        if table_file::verify(table)?.is_some() {
            replace(table.id(), table_file::copy(table, &copy)?)?;
        }
    }
    Ok(())
}

/// Opens the tree without fjall, which removes the output of interrupted compactions.
pub(super) fn open_tree(dir: &Path) -> lsm_tree::Result<AnyTree> {
    // A pinned filter or index would be read now, and a bad one would keep the tree from opening.
    Config::new(dir.join(TREE), SequenceNumberCounter::default(), SequenceNumberCounter::default())
        .filter_block_pinning_policy(PinningPolicy::all(false))
        .index_block_pinning_policy(PinningPolicy::all(false))
        .open()
}

/// Keeps the corrupt file beside the engine's directory, in case the disk returns its data after all.
fn keep_original(dir: &Path, id: TableId, path: &Path) {
    let mut name = dir.as_os_str().to_owned();
    name.push(format!(".damaged-table-{id}"));
    match std::fs::hard_link(path, &name) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            tracing::warn!(%error, "could not keep the original of a corrupt table");
        }
        _ => {}
    }
}

fn store(dir: &Path, holes: &[Hole]) -> io::Result<()> {
    let mut out = Vec::new();
    for (table, Range { start, end }) in holes {
        out.put_u64(*table);
        for key in [start, end] {
            out.put_u32(key.len() as u32);
            out.put_slice(key);
        }
    }
    out.put_u64(xxh3_64(&out));
    replace_file(&RealDisk, dir, FILE, &out)
}

/// Returns `None` if the file does not exist, and fails with `InvalidData` if it is corrupt.
fn load(dir: &Path) -> io::Result<Option<Vec<Hole>>> {
    let bytes = match read_file(&RealDisk, &dir.join(FILE), MAX_FILE_BYTES) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let holes = if bytes.is_empty() { Some(Vec::new()) } else { decode(&bytes) };
    let corrupt = || io::Error::new(ErrorKind::InvalidData, format!("the file {FILE} is corrupt"));
    holes.ok_or_else(corrupt).map(Some)
}

fn decode(bytes: &[u8]) -> Option<Vec<Hole>> {
    let (mut rest, sum) = bytes.split_last_chunk()?;
    (xxh3_64(rest) == u64::from_be_bytes(*sum)).then_some(())?;
    let key = |rest: &mut &[u8]| {
        let len = rest.try_get_u32().ok()?;
        rest.split_off(..len as usize).map(Bytes::copy_from_slice)
    };
    let mut holes = Vec::new();
    while let Ok(table) = rest.try_get_u64() {
        holes.push((table, key(&mut rest)?..key(&mut rest)?));
    }
    Some(holes)
}

#[cfg(test)]
mod tests {
    use std::ops::Bound::Unbounded;
    use std::sync::mpsc;
    use std::time::Duration;

    use crate::fjall::read_failed;
    use crate::{Engine as _, FjallEngine, FjallOptions};

    #[test]
    fn read_error_without_corruption_fails_the_engine() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
        let (failed, failure) = mpsc::sync_channel(1);
        engine.on_failure(Box::new(move |reason| failed.send(reason.to_owned()).unwrap()));
        let error = std::io::Error::other("the disk timed out");
        drop(read_failed(&engine.shared, (Unbounded, Unbounded), error.into()));
        assert!(failure.recv_timeout(Duration::from_secs(60)).unwrap().contains("intact"));
        assert_eq!(engine.damage(), []);
    }
}
