//! A simulated in-memory disk that loses the same data on power loss as a real disk may.
//!
//! This is the fault model behind the log's rules L2 and L3:
//! - A 512-byte *sector* is written atomically. Any subset of a file's unsynced sectors survives a crash, each in its
//!   latest or an earlier version. Unsynced growth of a file survives entirely, not at all, or up to a sector boundary;
//!   lost sectors within it read as zeros.
//! - Unsynced directory changes survive independently of each other. Renames are atomic.
//! - After a failed sync, the affected data stays readable, but later syncs succeed without persisting it, and the next
//!   crash decides whether it survives. Data that is rewritten can be synced again.
//! - A failed write applies a prefix of its data that ends at a sector boundary, because kernels copy page by page and
//!   can stop between pages.
//!
//! All choices are drawn from the seed in call order, so the same seed and calls give the same disk. Not simulated: a
//! disk that loses an acknowledged flush (outside the model, L3), and disk latency (the simulation decides when to make
//! each call).
//!
//! A *process* lasts from one [`SimDisk::crash`] or [`SimDisk::kill`] to the next. Its open files and locks then become
//! invalid, and every call on them fails without effect.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use self::content::{Content, SECTOR};
use self::tree::{Change, Dir, Node, Tree};
use annulus_runtime::disk::{Disk, DiskFile, DiskLock, Open, Space};
use annulus_runtime::random::Random;

mod content;
#[cfg(test)]
mod tests;
mod tree;

/// The capacity of a disk, unless [`SimDisk::set_space`] overrides it.
const DEFAULT_BYTES: u64 = 1 << 40;

/// An in-memory disk. Clones are cheap and share the same disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    /// The process that owns this handle. With `None`, the handle outlives every process.
    process: Option<u64>,
}

/// Counts of successful operations since the disk was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    pub writes: u64,
    pub bytes: u64,
    /// File and directory syncs.
    pub syncs: u64,
    /// Directory entries created, renamed or removed.
    pub names: u64,
}

impl DiskCounters {
    /// The total number of mutating operations, each of which is a possible crash point.
    #[must_use]
    pub fn changes(self) -> u64 {
        self.writes + self.syncs + self.names
    }
}

/// The space of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// The least free space since the last [`SimDisk::set_space`].
    pub min_free_bytes: u64,
}

struct State {
    random: Random,
    /// The current process number, incremented by each crash or kill.
    process: u64,
    tree: Tree,
    locks: BTreeSet<Dir>,
    faults: Faults,
    counters: DiskCounters,
    /// Total size of the visible files and of `external`, updated incrementally on writes.
    used: u64,
    /// See [`SimDisk::set_external_bytes`].
    external: u64,
    min_free: u64,
    /// The maximum total size of the files, in bytes.
    capacity: u64,
    total: u64,
}

/// Injected faults, cleared when the process ends.
#[derive(Default)]
struct Faults {
    failing_syncs: u64,
    changes_left: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Write,
    Sync,
    Name,
}

impl State {
    /// Returns whether the disk operation succeeds under the injected faults, and counts it if so.
    fn passes(&mut self, step: Step) -> bool {
        let mut passes = take(&mut self.faults.changes_left);
        if step == Step::Sync && self.faults.failing_syncs > 0 {
            self.faults.failing_syncs -= 1;
            passes = false;
        }
        if passes {
            match step {
                Step::Write => self.counters.writes += 1,
                Step::Sync => self.counters.syncs += 1,
                Step::Name => self.counters.names += 1,
            }
        }
        passes
    }

    fn change(&mut self, change: Change) -> io::Result<()> {
        if !self.passes(Step::Name) {
            return Err(Errno::IO.into());
        }
        self.tree.make(change);
        Ok(())
    }

    fn count_used(&mut self) {
        let files: u64 = self.tree.files().map(|content| content.lock().len()).sum();
        self.set_used(files + self.external);
    }

    fn set_used(&mut self, used: u64) {
        self.used = used;
        self.min_free = self.min_free.min(self.free());
    }

    fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.used)
    }

    fn end_process(&mut self) {
        self.process += 1;
        self.locks.clear();
        self.faults = Faults::default();
    }
}

/// Decrements a budget and returns false if it is exhausted. `None` is unlimited.
fn take(left: &mut Option<u64>) -> bool {
    match left {
        None => true,
        Some(0) => false,
        Some(left) => {
            *left -= 1;
            true
        }
    }
}

impl SimDisk {
    /// Creates a disk with an empty root directory. The disk has its own generator, seeded from `random`.
    #[must_use]
    pub fn new(random: Random) -> Self {
        let state = State {
            random: Random::seeded(random.u64()),
            process: 0,
            tree: Tree::new(),
            locks: BTreeSet::new(),
            faults: Faults::default(),
            counters: DiskCounters::default(),
            used: 0,
            external: 0,
            min_free: DEFAULT_BYTES,
            capacity: DEFAULT_BYTES,
            total: DEFAULT_BYTES,
        };
        Self { state: Arc::new(Mutex::new(state)), process: None }
    }

    /// Returns a handle bound to the current process, which becomes invalid at the next [`Self::crash`] or
    /// [`Self::kill`]. Give it to a node's tasks, which may keep running briefly after a kill and must not interfere
    /// with the next process.
    #[must_use]
    pub fn process(&self) -> Self {
        let process = self.state.lock().process;
        self.with_process(process)
    }

    /// Simulates a power loss: ends the process, clears injected faults, and loses a random part of the unsynced data.
    pub fn crash(&self) {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.end_process();
        state.tree.crash(&state.random);
        for content in state.tree.files() {
            content.lock().crash(&state.random);
        }
        state.count_used();
    }

    /// Simulates `kill -9`: ends the process and clears injected faults. No data is lost, and none becomes durable.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.end_process();
        state.count_used();
    }

    /// Makes the next `count` file or directory syncs fail.
    pub fn fail_next_syncs(&self, count: u64) {
        self.state.lock().faults.failing_syncs = count;
    }

    /// Lets `count` more mutating operations succeed, then fails all of them until the process ends. Followed by
    /// [`Self::crash`], this simulates a power loss at that point.
    pub fn fail_after_changes(&self, count: u64) {
        self.state.lock().faults.changes_left = Some(count);
    }

    /// Corrupts one durable byte by inverting its bits. An unsynced version of the sector masks the corruption.
    ///
    /// # Errors
    /// If the file does not exist or `offset` is beyond its durable length.
    pub fn flip_byte(&self, path: &Path, offset: u64) -> io::Result<()> {
        match self.state.lock().tree.find(path)? {
            Node::File(content) => content.lock().flip(offset),
            Node::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    /// Sets the free and total space in bytes. Growing files consume free space, and removed files return it.
    pub fn set_space(&self, free: u64, total: u64) {
        let mut state = self.state.lock();
        state.count_used();
        state.capacity = state.used.saturating_add(free);
        state.total = total;
        state.min_free = free;
    }

    /// Sets the space that is used by data outside the files, such as the rows of a simulated engine.
    ///
    /// # Errors
    /// If the data would grow by more than the free space.
    pub fn set_external_bytes(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        if bytes.saturating_sub(state.external) > state.free() {
            return Err(Errno::NOSPC.into());
        }
        let used = state.used - state.external + bytes;
        state.external = bytes;
        state.set_used(used);
        Ok(())
    }

    #[must_use]
    pub fn usage(&self) -> DiskUsage {
        let state = self.state.lock();
        DiskUsage {
            used_bytes: state.used,
            free_bytes: state.free(),
            min_free_bytes: state.min_free,
        }
    }

    #[must_use]
    pub fn counters(&self) -> DiskCounters {
        self.state.lock().counters
    }

    fn with_process(&self, process: u64) -> Self {
        Self { state: Arc::clone(&self.state), process: Some(process) }
    }

    fn enter(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state.lock();
        match self.process {
            Some(process) if process != state.process => {
                Err(io::Error::other("the process that owned this handle has exited"))
            }
            _ => Ok(state),
        }
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").field("process", &self.process).finish_non_exhaustive()
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.enter()?;
        let content = match (how, state.tree.find(path)) {
            (Open::CreateNew, Ok(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Open::CreateNew, Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                let slot = state.tree.slot(path)?;
                let content: Arc<Mutex<Content>> = Arc::default();
                state.change(Change::link(slot, Node::File(Arc::clone(&content))))?;
                content
            }
            (_, Ok(Node::File(content))) => content,
            (_, Ok(Node::Dir(_))) => return Err(io::ErrorKind::IsADirectory.into()),
            (_, Err(error)) => return Err(error),
        };
        let disk = self.with_process(state.process);
        Ok(Arc::new(SimFile { disk, content, writable: how != Open::Read }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.enter()?;
        for change in state.tree.missing_dirs(path)? {
            state.change(change)?;
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.enter()?;
        let dir_id = state.tree.find_dir(dir)?;
        Ok(state.tree.list(dir_id))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.enter()?.tree.find(path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.enter()?;
        if let Some(change) = state.tree.renaming(from, to)? {
            state.change(change)?;
            state.count_used();
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.enter()?;
        if let Node::Dir(_) = state.tree.find(path)? {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let slot = state.tree.slot(path)?;
        state.change(Change::unlink(slot))?;
        state.count_used();
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.enter()?;
        for change in state.tree.removing(path)? {
            state.change(change)?;
        }
        state.count_used();
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.enter()?;
        let dir_id = state.tree.find_dir(dir)?;
        if !state.passes(Step::Sync) {
            state.tree.fail_sync(dir_id);
            return Err(Errno::IO.into());
        }
        state.tree.sync(dir_id);
        Ok(())
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DiskLock>> {
        let mut state = self.enter()?;
        let dir_id = state.tree.find_dir(dir)?;
        // Like the real lock, this creates a lock file that is never removed.
        let path = dir.join("LOCK");
        match state.tree.find(&path) {
            Ok(Node::File(_)) => {}
            Ok(Node::Dir(_)) => return Err(io::ErrorKind::IsADirectory.into()),
            Err(_) => {
                let slot = state.tree.slot(&path)?;
                state.change(Change::link(slot, Node::File(Arc::default())))?;
            }
        }
        if !state.locks.insert(dir_id) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(SimLock { disk: self.with_process(state.process), dir_id }))
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        let state = self.enter()?;
        state.tree.find(dir)?;
        Ok(Space { free: state.free(), total: state.total })
    }
}

struct SimFile {
    disk: SimDisk,
    /// Lock order: take the disk's lock before this one.
    content: Arc<Mutex<Content>>,
    writable: bool,
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimFile").field("writable", &self.writable).finish_non_exhaustive()
    }
}

impl DiskFile for SimFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let _state = self.disk.enter()?;
        self.content.lock().read(buf, offset)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut guard = self.disk.enter()?;
        let state = &mut *guard;
        if !self.writable {
            return Err(Errno::BADF.into());
        }
        if data.is_empty() {
            return Ok(());
        }
        let count = u64::try_from(data.len()).map_err(io::Error::other)?;
        let Some(end) = offset.checked_add(count) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let mut content = self.content.lock();
        let before = content.len();
        let available = before.saturating_add(state.free()).saturating_sub(offset);
        let (kept, outcome): (u64, io::Result<()>) = if !state.passes(Step::Write) {
            let kept = (offset + state.random.below(count)) / SECTOR * SECTOR;
            (kept.saturating_sub(offset).min(available), Err(Errno::IO.into()))
        } else if end > before && available < count {
            (available, Err(Errno::NOSPC.into()))
        } else {
            (count, Ok(()))
        };
        let kept = usize::try_from(kept).map_err(io::Error::other)?;
        content.write(&data[..kept], offset, &state.random);
        state.set_used(state.used + content.len() - before);
        if outcome.is_ok() {
            state.counters.bytes += count;
        }
        outcome
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.enter()?;
        let mut content = self.content.lock();
        if !state.passes(Step::Sync) {
            content.fail_sync();
            return Err(Errno::IO.into());
        }
        content.sync();
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let _state = self.disk.enter()?;
        Ok(self.content.lock().len())
    }
}

#[derive(Debug)]
struct SimLock {
    disk: SimDisk,
    dir_id: Dir,
}

impl DiskLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        // If the process has ended, another process may hold the lock by now.
        if let Ok(mut state) = self.disk.enter() {
            state.locks.remove(&self.dir_id);
        }
    }
}
