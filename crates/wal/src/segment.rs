//! Segment files: made, recycled, read and removed here; what is in them is `format`'s business.
//!
//! Invariants (L2):
//! - a segment's header is durable, in both copies, before its first batch is written;
//! - whatever a header does not vouch for holds zeros, or the tags of the one life before: the rest
//!   of a recycled file that this life did not write is zeroed, durably, before its name changes;
//! - the name changes, durably, before the header does.
//!
//! On failure the caller stops for good; a half-made file is unborn for the next recovery.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk, DiskFile, Open};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::format::outline::{self, Outline};
use crate::format::record::{Change, Decoded};
use crate::format::{
    BLOCK, HEADER_BYTES, Header, Place, Salt, content, file_name, parse_file_name, record,
    sectors_of,
};
use crate::recovery::Files;
use crate::spare::{self, Spare};
use crate::weaken::{Weaken, Weakened};
use crate::{EntryId, StreamId, WalError};

/// Zeros are written in pieces of this many bytes.
const ZEROS: usize = 1 << 20;
/// An outline is shorter than its segment. A longer one than this is not read.
const OUTLINE_BYTES_MOST: u64 = 128 << 20;

/// Says what could not be done, as an error.
pub(crate) fn failed(action: &'static str) -> impl Fn(io::Error) -> WalError {
    move |error| WalError::Failed { action, reason: error.to_string() }
}

/// Whether a failed read may tell of the stored bytes: all do that name no other cause.
fn is_of_medium(error: &io::Error) -> bool {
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

/// A segment. Its file is held open only while it is written: a log has many.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) header: Header,
    /// The length of the file, bytes.
    pub(crate) len: u64,
    folder: Arc<Folder>,
    written: Mutex<Option<Arc<dyn DiskFile>>>,
    /// The end of its content, once it is written no more.
    end: OnceLock<u64>,
}

/// Where segments lie.
#[derive(Debug)]
struct Folder {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

/// Why an entry could not be read back.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{0}")]
    Disk(io::Error),
    #[error("what lies there is not this entry")]
    Wrong,
}

impl Folder {
    fn load(&self, number: u64) -> Result<Vec<u8>, WalError> {
        let path = self.dir.join(file_name(number));
        let file = self.disk.open(&path, Open::Read).map_err(failed("open a segment"))?;
        let len = file.len().map_err(failed("measure a segment"))?;
        let mut data = vec![0; len as usize];
        if file.read_exact_at(&mut data, 0).is_err() {
            // A block that the device refuses to read fails every check and proves nothing.
            for (nth, block) in data.chunks_mut(BLOCK as usize).enumerate() {
                match file.read_exact_at(block, nth as u64 * BLOCK) {
                    Err(error) if is_of_medium(&error) => block.fill(0xff),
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

    /// Its file, opened for this if it is not written.
    pub(crate) fn file(&self) -> io::Result<Arc<dyn DiskFile>> {
        match &*self.written.lock() {
            Some(file) => Ok(Arc::clone(file)),
            None => self.folder.disk.open(&self.folder.dir.join(self.name()), Open::Read),
        }
    }

    /// It is written no more, and its content ends at `end`.
    pub(crate) fn close(&self, end: u64) {
        *self.written.lock() = None;
        self.end.get_or_init(|| end);
    }

    /// The end of its content; that of its header until it is closed.
    pub(crate) fn end(&self) -> u64 {
        self.end.get().copied().unwrap_or(HEADER_BYTES)
    }

    /// The payload of an entry.
    pub(crate) fn read(
        &self,
        stream: StreamId,
        id: EntryId,
        place: Place,
    ) -> Result<Bytes, ReadError> {
        let sectors = sectors_of(place.at, u64::from(place.len));
        let mut bytes = vec![0; (sectors.end - sectors.start) as usize];
        let file = self.file().map_err(|error| match error.kind() {
            // Removed or recycled meanwhile, or it was taken away.
            ErrorKind::NotFound => ReadError::Wrong,
            _ => ReadError::Disk(error),
        })?;
        // Sectors that the device refuses twice fail their check, as in `Folder::load`.
        let mut read = || file.read_exact_at(&mut bytes, sectors.start);
        read().or_else(|_| read()).map_err(|error| {
            if is_of_medium(&error) { ReadError::Wrong } else { ReadError::Disk(error) }
        })?;
        self.payload(&bytes, stream, id, place)
    }

    /// All bytes of its file, from the device.
    pub(crate) fn load(&self) -> Result<Vec<u8>, WalError> {
        self.folder.disk.drop_cached(&self.folder.dir.join(self.name()));
        self.folder.load(self.header.number)
    }

    /// The payload of an entry, out of the sectors that it lies in.
    fn payload(
        &self,
        sectors: &[u8],
        stream: StreamId,
        id: EntryId,
        place: Place,
    ) -> Result<Bytes, ReadError> {
        let Header { number, salt, .. } = self.header;
        let content = content(sectors, place.at, u64::from(place.len), salt);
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

/// The folder of the segments.
pub(crate) struct Store {
    folder: Arc<Folder>,
    salt: Box<dyn FnMut() -> u64 + Send>,
    weakened: Weakened,
    /// Made ahead of time, where a thread can do that.
    spare: Option<Spare>,
    /// Syncs of files so far.
    pub(crate) syncs: u64,
}

impl Store {
    /// Opens the folder, made when missing.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        salt: Box<dyn FnMut() -> u64 + Send>,
        weakened: Weakened,
    ) -> Result<Self, WalError> {
        if !disk.exists(dir).map_err(failed("look for the folder"))? {
            disk.create_dir_all(dir).map_err(failed("make the folder"))?;
            if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                disk.sync_dir(parent).map_err(failed("sync the folder"))?;
            }
        }
        spare::remove(disk.as_ref(), dir).map_err(failed("remove an unused file"))?;
        let folder = Arc::new(Folder { disk, dir: dir.to_owned() });
        Ok(Self { folder, salt, weakened, spare: None, syncs: 0 })
    }

    /// From now on the file of the next segment is made ahead of time.
    pub(crate) fn prepare_ahead(&mut self) {
        match Spare::start(Arc::clone(&self.folder.disk), &self.folder.dir) {
            Ok(spare) => self.spare = Some(spare),
            Err(error) => tracing::warn!(%error, "files of the log are made when they are needed"),
        }
    }

    /// A segment of this length will be created next.
    pub(crate) fn expect(&mut self, len: u64) {
        if let Some(spare) = &mut self.spare {
            spare.ask_for(len);
        }
    }

    /// The numbers of all segment files, newest first.
    pub(crate) fn numbers(&self) -> Result<Vec<u64>, WalError> {
        let names = self.folder.disk.list(&self.folder.dir).map_err(failed("list the folder"))?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| parse_file_name(name)).collect();
        numbers.sort_unstable();
        numbers.reverse();
        Ok(numbers)
    }

    /// A segment that is there and written no more.
    pub(crate) fn found(&self, header: Header, len: u64) -> Segment {
        Segment {
            header,
            len,
            folder: Arc::clone(&self.folder),
            written: Mutex::default(),
            end: OnceLock::new(),
        }
    }

    /// Removes outlines whose segments are gone, and has the disk fetch the others with their segments' headers. One
    /// after another, these small reads would take seconds on a busy disk.
    pub(crate) fn prepare_outlines(&self) -> Result<(), WalError> {
        let Folder { disk, dir } = &*self.folder;
        let names = disk.list(dir).map_err(failed("list the folder"))?;
        for number in names.iter().rev().filter_map(|name| outline::parse_file_name(name)) {
            if names.binary_search(&file_name(number)).is_ok() {
                disk.read_ahead(&dir.join(file_name(number)), HEADER_BYTES);
                disk.read_ahead(&self.outline_path(number), OUTLINE_BYTES_MOST);
            } else {
                self.remove_outline(number);
            }
        }
        Ok(())
    }

    /// Stores the outline of a full segment. A failure only makes starts slower.
    pub(crate) fn write_outline(&self, header: &Header, outline: Outline) {
        let path = self.outline_path(header.number);
        let file = self.folder.disk.open(&path, Open::CreateNew);
        if let Err(error) = file.and_then(|file| file.write_all_at(&outline.finish(header), 0)) {
            tracing::warn!(file = %path.display(), %error, "the outline of a log file is not written");
        }
    }

    fn remove_outline(&self, number: u64) {
        // Not every segment has one, and the next start removes one that stays.
        let _ = self.folder.disk.remove_file(&self.outline_path(number));
    }

    fn outline_path(&self, number: u64) -> PathBuf {
        self.folder.dir.join(outline::file_name(number))
    }

    /// A segment of zeros under a new number, of this version of the format.
    pub(crate) fn create(
        &mut self,
        version: u8,
        number: u64,
        len: u64,
    ) -> Result<Segment, WalError> {
        let path = self.folder.dir.join(file_name(number));
        let disk = &self.folder.disk;
        let file = match self.spare.as_mut().and_then(|spare| spare.take(len)) {
            Some(spare) => {
                disk.rename(spare, &path).map_err(failed("rename a segment"))?;
                disk.open(&path, Open::Write).map_err(failed("open a segment"))?
            }
            None => {
                let file = disk.open(&path, Open::CreateNew).map_err(failed("make a segment"))?;
                self.zero(&*file, 0, len)?;
                file
            }
        };
        self.folder.disk.sync_dir(&self.folder.dir).map_err(failed("sync the folder"))?;
        let salt = self.draw_salt(None);
        self.begin(Header { version, number, salt, former: None }, file, len)
    }

    /// A new life for the file of a segment that nothing needs.
    pub(crate) fn recycle(
        &mut self,
        old: &Segment,
        version: u8,
        number: u64,
    ) -> Result<Segment, WalError> {
        let (from, to) =
            (self.folder.dir.join(old.name()), self.folder.dir.join(file_name(number)));
        if old.end() < old.len {
            let file =
                self.folder.disk.open(&from, Open::Write).map_err(failed("open a segment"))?;
            self.zero(&*file, old.end(), old.len)?;
        }
        self.remove_outline(old.header.number);
        self.folder.disk.rename(&from, &to).map_err(failed("rename a segment"))?;
        self.folder.disk.sync_dir(&self.folder.dir).map_err(failed("sync the folder"))?;
        let file = self.folder.disk.open(&to, Open::Write).map_err(failed("open a segment"))?;
        let former = Some(old.header.salt);
        let salt = self.draw_salt(former);
        self.begin(Header { version, number, salt, former }, file, old.len)
    }

    /// Removes a segment, durably, so that segments vanish in the order of their removal.
    pub(crate) fn remove(&self, number: u64) -> Result<(), WalError> {
        let path = self.folder.dir.join(file_name(number));
        self.remove_outline(number);
        self.folder.disk.remove_file(&path).map_err(failed("remove a segment"))?;
        self.folder.disk.sync_dir(&self.folder.dir).map_err(failed("sync the folder"))
    }

    /// Takes a segment out of the log but keeps it, for whoever looks into the damage in it.
    pub(crate) fn set_aside(&self, number: u64) -> Result<(), WalError> {
        let path = self.folder.dir.join(file_name(number));
        let aside = self.folder.dir.join(format!("{}.damaged", file_name(number)));
        self.folder.disk.rename(&path, &aside).map_err(failed("set a segment aside"))?;
        self.folder.disk.sync_dir(&self.folder.dir).map_err(failed("sync the folder"))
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
        Ok(Segment { header, len, folder: Arc::clone(&self.folder), written, end: OnceLock::new() })
    }

    fn zero(&mut self, file: &dyn DiskFile, from: u64, to: u64) -> Result<(), WalError> {
        zero(file, from, to).map_err(failed("zero a segment"))?;
        self.sync(file)
    }

    fn draw_salt(&mut self, former: Option<Salt>) -> Salt {
        if self.weakened.is(Weaken::OneSalt) {
            return Salt::draw(0, None);
        }
        Salt::draw((self.salt)(), former)
    }
}

impl Files for Store {
    fn segment(&self, number: u64) -> Result<Vec<u8>, WalError> {
        self.folder.load(number)
    }

    fn header(&self, number: u64) -> Option<(Vec<u8>, u64)> {
        let path = self.folder.dir.join(file_name(number));
        let file = self.folder.disk.open(&path, Open::Read).ok()?;
        let mut blocks = vec![0; HEADER_BYTES as usize];
        file.read_exact_at(&mut blocks, 0).ok()?;
        Some((blocks, file.len().ok()?))
    }

    fn outline(&self, number: u64) -> Option<Vec<u8>> {
        read_file(&*self.folder.disk, &self.outline_path(number), OUTLINE_BYTES_MOST).ok()
    }
}

/// Fills a part of a file with zeros.
pub(crate) fn zero(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; ZEROS.min((to - from) as usize)];
    for at in (from..to).step_by(ZEROS) {
        file.write_all_at(&zeros[..ZEROS.min((to - at) as usize)], at)?;
    }
    Ok(())
}
