//! Creates, recycles, reads and removes segment files. Their contents are defined in `format`.
//!
//! Invariants (L2):
//! - Both copies of a segment's header are durable before its first batch is written.
//! - Unwritten sectors hold zeros or the tags of the file's previous use. Before a file is renamed for recycling, the
//!   part that its last use did not write is durably zeroed.
//! - The rename is durable before the header changes.
//!
//! After a failure the caller stops permanently. The next recovery treats a half-created file as uninitialised.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk, DiskFile, Open};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::format::record::{Change, Decoded};
use crate::format::segment_index::{self, SegmentIndex};
use crate::format::{
    BLOCK, HEADER_BYTES, Header, Location, Salt, content, file_name, parse_file_name, record,
    sectors_of,
};
use crate::recovery::Files;
use crate::spare::{self, Spare};
use crate::weaken::{Weaken, Weakened};
use crate::{EntryId, StreamId, WalError};

const ZEROS: usize = 1 << 20;
/// A larger segment index is ignored. An index is always smaller than its segment.
const MAX_INDEX_BYTES: u64 = 128 << 20;

pub(crate) fn failed(action: &'static str) -> impl Fn(io::Error) -> WalError {
    move |error| WalError::Failed { action, reason: error.to_string() }
}

/// Whether a read error may indicate bad media. That is assumed unless the error kind names another cause.
fn is_media_error(error: &io::Error) -> bool {
    !matches!(
        error.kind(),
        ErrorKind::OutOfMemory
            | ErrorKind::TimedOut
            | ErrorKind::WouldBlock
            | ErrorKind::NotConnected
            | ErrorKind::ConnectionAborted
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkDown
            | ErrorKind::NetworkUnreachable
            | ErrorKind::PermissionDenied
            | ErrorKind::StaleNetworkFileHandle
    )
}

/// A segment file. It is kept open only while it is active, because a log has many segments.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) header: Header,
    pub(crate) len: u64,
    directory: Arc<Directory>,
    written: Mutex<Option<Arc<dyn DiskFile>>>,
    /// The end offset of the content, set when the segment is closed.
    end: OnceLock<u64>,
}

#[derive(Debug)]
struct Directory {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{0}")]
    Disk(io::Error),
    #[error("the stored record does not match the expected entry")]
    Wrong,
}

impl Directory {
    fn load(&self, number: u64) -> Result<Vec<u8>, WalError> {
        let path = self.dir.join(file_name(number));
        let file = self.disk.open(&path, Open::Read).map_err(failed("open a segment"))?;
        let len = file.len().map_err(failed("get a segment's length"))?;
        let mut data = vec![0; len as usize];
        if file.read_exact_at(&mut data, 0).is_err() {
            // Fill unreadable blocks with 0xff, which fails every check and does not look unwritten.
            for (nth, block) in data.chunks_mut(BLOCK as usize).enumerate() {
                match file.read_exact_at(block, nth as u64 * BLOCK) {
                    Err(error) if is_media_error(&error) => block.fill(0xff),
                    read => read.map_err(failed("read a segment"))?,
                }
            }
        }
        Ok(data)
    }
}

impl Segment {
    pub(crate) fn name(&self) -> String {
        file_name(self.header.number)
    }

    /// Returns the active segment's open file, or opens a closed segment for reading.
    pub(crate) fn file(&self) -> io::Result<Arc<dyn DiskFile>> {
        match &*self.written.lock() {
            Some(file) => Ok(Arc::clone(file)),
            None => self.directory.disk.open(&self.directory.dir.join(self.name()), Open::Read),
        }
    }

    pub(crate) fn close(&self, end: u64) {
        *self.written.lock() = None;
        self.end.get_or_init(|| end);
    }

    /// The end offset of the content, or of the header while the segment is active.
    pub(crate) fn end(&self) -> u64 {
        self.end.get().copied().unwrap_or(HEADER_BYTES)
    }

    pub(crate) fn read(
        &self,
        stream: StreamId,
        id: EntryId,
        location: Location,
    ) -> Result<Bytes, ReadError> {
        let sectors = sectors_of(location.at, u64::from(location.len));
        let mut bytes = vec![0; (sectors.end - sectors.start) as usize];
        let file = self.file().map_err(|error| match error.kind() {
            // The segment was removed or recycled concurrently, or deleted externally.
            ErrorKind::NotFound => ReadError::Wrong,
            _ => ReadError::Disk(error),
        })?;
        // Retry once. Sectors that are still unreadable count as corrupt, as in `Directory::load`.
        let mut read = || file.read_exact_at(&mut bytes, sectors.start);
        read().or_else(|_| read()).map_err(|error| {
            if is_media_error(&error) { ReadError::Wrong } else { ReadError::Disk(error) }
        })?;
        self.payload(&bytes, stream, id, location)
    }

    /// Reads the whole file from the device, bypassing the page cache.
    pub(crate) fn load(&self) -> Result<Vec<u8>, WalError> {
        self.directory.disk.drop_cached(&self.directory.dir.join(self.name()));
        self.directory.load(self.header.number)
    }

    /// Extracts and verifies an entry's payload from the sectors that contain it.
    fn payload(
        &self,
        sectors: &[u8],
        stream: StreamId,
        id: EntryId,
        location: Location,
    ) -> Result<Bytes, ReadError> {
        let Header { number, salt, .. } = self.header;
        let content = content(sectors, location.at, u64::from(location.len), salt);
        let content = content.ok_or(ReadError::Wrong)?;
        match record::decode(&content, number, salt) {
            Some(Decoded {
                stream: of,
                change: Change::Entry { id: found, .. },
                payload_at,
                len,
            }) if of == stream && found == id && len == content.len() => {
                Ok(Bytes::from(content).slice(payload_at..))
            }
            _ => Err(ReadError::Wrong),
        }
    }
}

pub(crate) struct Store {
    directory: Arc<Directory>,
    salt: Box<dyn FnMut() -> u64 + Send>,
    weakened: Weakened,
    /// Preallocates the next file when the writer runs on its own thread.
    spare: Option<Spare>,
    pub(crate) syncs: u64,
}

impl Store {
    /// Opens the directory, creating it if needed.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        salt: Box<dyn FnMut() -> u64 + Send>,
        weakened: Weakened,
    ) -> Result<Self, WalError> {
        if !disk.exists(dir).map_err(failed("check whether its directory exists"))? {
            disk.create_dir_all(dir).map_err(failed("create its directory"))?;
            if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                disk.sync_dir(parent).map_err(failed("sync its directory"))?;
            }
        }
        spare::remove(disk.as_ref(), dir).map_err(failed("remove a leftover file"))?;
        let directory = Arc::new(Directory { disk, dir: dir.to_owned() });
        Ok(Self { directory, salt, weakened, spare: None, syncs: 0 })
    }

    pub(crate) fn start_preallocating(&mut self) {
        match Spare::start(Arc::clone(&self.directory.disk), &self.directory.dir) {
            Ok(spare) => self.spare = Some(spare),
            Err(error) => {
                tracing::warn!(%error, "could not start preallocating log segments; creating them on demand")
            }
        }
    }

    pub(crate) fn preallocate(&mut self, len: u64) {
        if let Some(spare) = &mut self.spare {
            spare.request(len);
        }
    }

    /// The free space on the log's disk, or `u64::MAX` if it is unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.directory.disk.space(&self.directory.dir).map_or(u64::MAX, |space| space.free)
    }

    /// The numbers of all segment files, newest first.
    pub(crate) fn numbers(&self) -> Result<Vec<u64>, WalError> {
        let names =
            self.directory.disk.list(&self.directory.dir).map_err(failed("list its directory"))?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| parse_file_name(name)).collect();
        numbers.sort_unstable();
        numbers.reverse();
        Ok(numbers)
    }

    /// Returns a handle for an existing, inactive segment.
    pub(crate) fn found(&self, header: Header, len: u64) -> Segment {
        Segment {
            header,
            len,
            directory: Arc::clone(&self.directory),
            written: Mutex::default(),
            end: OnceLock::new(),
        }
    }

    /// Removes segment indexes that have no segment, and prefetches the others along with their segments' headers. Done
    /// sequentially, these small reads would take seconds on a busy disk.
    pub(crate) fn prefetch_indexes(&self) -> Result<(), WalError> {
        let Directory { disk, dir } = &*self.directory;
        let names = disk.list(dir).map_err(failed("list its directory"))?;
        for number in names.iter().rev().filter_map(|name| segment_index::parse_file_name(name)) {
            if names.binary_search(&file_name(number)).is_ok() {
                disk.read_ahead(&dir.join(file_name(number)), HEADER_BYTES);
                disk.read_ahead(&self.index_path(number), MAX_INDEX_BYTES);
            } else {
                self.remove_index(number);
            }
        }
        Ok(())
    }

    /// Writes the index of a full segment. A failure only makes the next start slower.
    pub(crate) fn write_index(&self, header: &Header, segment_index: SegmentIndex) {
        let path = self.index_path(header.number);
        let file = self.directory.disk.open(&path, Open::CreateNew);
        if let Err(error) =
            file.and_then(|file| file.write_all_at(&segment_index.finish(header), 0))
        {
            tracing::warn!(file = %path.display(), %error, "could not write a segment index");
        }
    }

    fn remove_index(&self, number: u64) {
        // Ignore errors: not every segment has an index, and the next start removes any leftover one.
        let _ = self.directory.disk.remove_file(&self.index_path(number));
    }

    fn index_path(&self, number: u64) -> PathBuf {
        self.directory.dir.join(segment_index::file_name(number))
    }

    /// Creates a zero-filled segment with the given format version and number.
    pub(crate) fn create(
        &mut self,
        version: u8,
        number: u64,
        len: u64,
    ) -> Result<Segment, WalError> {
        let path = self.directory.dir.join(file_name(number));
        let disk = &self.directory.disk;
        let file = match self.spare.as_mut().and_then(|spare| spare.take(len)) {
            Some(spare) => {
                disk.rename(spare, &path).map_err(failed("rename a segment"))?;
                disk.open(&path, Open::Write).map_err(failed("open a segment"))?
            }
            None => {
                let file = disk.open(&path, Open::CreateNew).map_err(failed("create a segment"))?;
                self.zero(&*file, 0, len)?;
                file
            }
        };
        self.directory.disk.sync_dir(&self.directory.dir).map_err(failed("sync its directory"))?;
        let salt = self.new_salt(None);
        self.begin(Header { version, number, salt, previous_salt: None }, file, len)
    }

    /// Reuses the file of an obsolete segment for a new segment.
    pub(crate) fn recycle(
        &mut self,
        old: &Segment,
        version: u8,
        number: u64,
    ) -> Result<Segment, WalError> {
        let (from, to) =
            (self.directory.dir.join(old.name()), self.directory.dir.join(file_name(number)));
        if old.end() < old.len {
            let file =
                self.directory.disk.open(&from, Open::Write).map_err(failed("open a segment"))?;
            self.zero(&*file, old.end(), old.len)?;
        }
        self.remove_index(old.header.number);
        self.directory.disk.rename(&from, &to).map_err(failed("rename a segment"))?;
        self.directory.disk.sync_dir(&self.directory.dir).map_err(failed("sync its directory"))?;
        let file = self.directory.disk.open(&to, Open::Write).map_err(failed("open a segment"))?;
        let previous_salt = Some(old.header.salt);
        let salt = self.new_salt(previous_salt);
        self.begin(Header { version, number, salt, previous_salt }, file, old.len)
    }

    /// Removes a segment and syncs the directory, so that removals become durable in order.
    pub(crate) fn remove(&self, number: u64) -> Result<(), WalError> {
        let path = self.directory.dir.join(file_name(number));
        self.remove_index(number);
        self.directory.disk.remove_file(&path).map_err(failed("remove a segment"))?;
        self.directory.disk.sync_dir(&self.directory.dir).map_err(failed("sync its directory"))
    }

    /// Takes a corrupt segment out of the log, but keeps the file for inspection.
    pub(crate) fn quarantine(&self, number: u64) -> Result<(), WalError> {
        let path = self.directory.dir.join(file_name(number));
        let target = self.directory.dir.join(format!("{}.damaged", file_name(number)));
        self.directory.disk.rename(&path, &target).map_err(failed("quarantine a segment"))?;
        self.directory.disk.sync_dir(&self.directory.dir).map_err(failed("sync its directory"))
    }

    pub(crate) fn sync(&mut self, file: &dyn DiskFile) -> Result<(), WalError> {
        self.syncs += 1;
        file.sync_data().map_err(failed("sync a segment"))
    }

    fn begin(
        &mut self,
        header: Header,
        file: Arc<dyn DiskFile>,
        len: u64,
    ) -> Result<Segment, WalError> {
        let block = header.encode();
        for copy in 0..HEADER_BYTES / BLOCK {
            file.write_all_at(&block, copy * BLOCK).map_err(failed("write a segment's header"))?;
        }
        self.sync(&*file)?;
        let written = Mutex::new(Some(file));
        Ok(Segment {
            header,
            len,
            directory: Arc::clone(&self.directory),
            written,
            end: OnceLock::new(),
        })
    }

    fn zero(&mut self, file: &dyn DiskFile, from: u64, to: u64) -> Result<(), WalError> {
        zero(file, from, to).map_err(failed("zero a segment"))?;
        self.sync(file)
    }

    fn new_salt(&mut self, previous_salt: Option<Salt>) -> Salt {
        if self.weakened.is(Weaken::OneSalt) {
            return Salt::from_random(0, None);
        }
        Salt::from_random((self.salt)(), previous_salt)
    }
}

impl Files for Store {
    fn segment(&self, number: u64) -> Result<Vec<u8>, WalError> {
        self.directory.load(number)
    }

    fn header(&self, number: u64) -> Option<(Vec<u8>, u64)> {
        let path = self.directory.dir.join(file_name(number));
        let file = self.directory.disk.open(&path, Open::Read).ok()?;
        let mut blocks = vec![0; HEADER_BYTES as usize];
        file.read_exact_at(&mut blocks, 0).ok()?;
        Some((blocks, file.len().ok()?))
    }

    fn segment_index(&self, number: u64) -> Option<Vec<u8>> {
        read_file(&*self.directory.disk, &self.index_path(number), MAX_INDEX_BYTES).ok()
    }
}

pub(crate) fn zero(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; ZEROS.min((to - from) as usize)];
    for at in (from..to).step_by(ZEROS) {
        file.write_all_at(&zeros[..ZEROS.min((to - at) as usize)], at)?;
    }
    Ok(())
}
