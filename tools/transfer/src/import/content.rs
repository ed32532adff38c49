//! The bytes of a file or pipe, which can be read any number of times. Gzip is recognized by its content and unpacked.
//!
//! A pipe is first copied to a [`Spool`]: a private temporary file without a name, which vanishes with the process.

use std::env;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;
use std::sync::Arc;

use annulus_client::Error;
use flate2::read::MultiGzDecoder;
use xxhash_rust::xxh3::Xxh3;

use super::failure::Failure;
use crate::backup::manifest::MAGIC;
use crate::files::{check_local, io_error};
use crate::observer::Observer;

const BUFFER_BYTES: usize = 64 * 1024;
/// Enough to recognize a file's type. A tar archive has its signature at byte 257.
const START_BYTES: u64 = 512;

/// The name of an input in messages.
pub fn display_name(path: &Path) -> String {
    if is_stdin(path) { "standard input".to_owned() } else { path.display().to_string() }
}

pub fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-" || path == Path::new("/dev/stdin")
}

/// A copy of all that a pipe delivered.
#[derive(Debug)]
pub struct Spool {
    file: Arc<File>,
    pub hash: u128,
}

impl Spool {
    /// Checks the argument `field`, and copies its content if it is standard input or a pipe.
    pub fn if_needed(
        field: &str,
        path: &Path,
        observer: &dyn Observer,
    ) -> Result<Option<Self>, Error> {
        let name = display_name(path);
        if is_stdin(path) {
            if io::stdin().is_terminal() {
                observer
                    .notice("reading from the terminal; press Ctrl-D on an empty line to finish");
            }
            return Self::copy(io::stdin().lock(), &name).map(Some);
        }
        check_local(field, path).map_err(|error| with_url_remedy(error, path))?;
        let unreadable = |error| io_error("read", &name, &error);
        let kind = path.metadata().map_err(unreadable)?.file_type();
        if kind.is_file() || kind.is_dir() {
            Ok(None)
        } else if kind.is_fifo() {
            Self::copy(File::open(path).map_err(unreadable)?, &name).map(Some)
        } else {
            let why = format!("{name} is a device or socket; give a file, a directory or a pipe");
            Err(Error::bad_request(field, why))
        }
    }

    fn copy(pipe: impl Read, name: &str) -> Result<Self, Error> {
        let action = format!("copy {name} to the temporary directory (TMPDIR)");
        let unwritable = |error| io_error(&action, env::temp_dir().display(), &error);
        let mut file = tempfile::tempfile().map_err(unwritable)?;
        let (mut pipe, mut hash) = (BufReader::with_capacity(BUFFER_BYTES, pipe), Xxh3::new());
        loop {
            let chunk = match pipe.fill_buf() {
                Ok([]) => return Ok(Self { file: Arc::new(file), hash: hash.digest128() }),
                Ok(chunk) => chunk,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(io_error("read", name, &error)),
            };
            hash.update(chunk);
            file.write_all(chunk).map_err(unwritable)?;
            let length = chunk.len();
            pipe.consume(length);
        }
    }
}

fn with_url_remedy(mut error: Error, path: &Path) -> Error {
    if let annulus_client::ErrorKind::BadRequest { message, .. } = &mut error.kind
        && path.to_string_lossy().contains("://")
    {
        message.push_str("; download it, or pipe it into `kvctl import -`");
    }
    error
}

pub struct Content {
    pub name: String,
    file: Arc<File>,
    is_gzip: bool,
}

impl Content {
    /// Opens `spool`, or else `path`.
    pub fn open(path: &Path, spool: Option<&Spool>) -> Result<Self, Failure> {
        let name = display_name(path);
        let file = match spool {
            Some(spool) => Arc::clone(&spool.file),
            None => Arc::new(File::open(path).map_err(|error| Failure::read(&name, &error))?),
        };
        let raw = Self { name, file, is_gzip: false };
        let is_gzip = match raw.start()?[..] {
            [0x1f, 0x8b, ..] | [0x1f] => true,
            [] => path.extension().is_some_and(|it| it.eq_ignore_ascii_case("gz")),
            _ => false,
        };
        Ok(Self { is_gzip, ..raw })
    }

    /// Reads from the first byte.
    pub fn reader(&self) -> BufReader<Box<dyn Read>> {
        let raw = FileReader { file: Arc::clone(&self.file), offset: 0 };
        let reader: Box<dyn Read> =
            if self.is_gzip { Box::new(Gzip(MultiGzDecoder::new(raw))) } else { Box::new(raw) };
        BufReader::with_capacity(BUFFER_BYTES, reader)
    }

    /// The first bytes.
    pub fn start(&self) -> Result<Vec<u8>, Failure> {
        let mut start = Vec::new();
        let read = self.reader().take(START_BYTES).read_to_end(&mut start);
        read.map(|_| start).map_err(|error| Failure::read(&self.name, &error))
    }
}

/// Describes a file that starts with the signature of another format, with the remedy.
pub fn foreign_format(start: &[u8]) -> Option<&'static str> {
    let has = |offset, bytes: &[u8]| start.get(offset..).is_some_and(|it| it.starts_with(bytes));
    let starts = |signatures: &[&[u8]]| signatures.iter().any(|signature| has(0, signature));
    Some(
        if has(257, b"ustar\0") || has(257, b"ustar  \0") || starts(&[b"7z\xbc\xaf", b"Rar!\x1a"]) {
            "an archive; unpack it, and import the result"
        } else if starts(&[b"PK\x03\x04", b"PK\x05\x06", b"\xd0\xcf\x11\xe0"]) {
            "a workbook or an archive; save it as CSV, or unpack it"
        } else if has(0, b"\x1f\x8b") {
            "compressed twice; pipe it through `gzip -dc` into `kvctl import -`"
        } else if starts(&[b"\x28\xb5\x2f\xfd", b"\xfd7zXZ\0", b"\x04\x22\x4d\x18", b"\x1f\x9d"])
            || (has(0, b"BZh") && has(4, b"1AY&SY"))
        {
            "compressed, but not with gzip; unpack it into `kvctl import -`, as with `zstd -dc` or `xz -dc`"
        } else if starts(&[b"age-encryption.org/v1\n", b"-----BEGIN AGE ENCRYPTED FILE-----"]) {
            "encrypted; pipe it through `age -d` into `kvctl import -`"
        } else if starts(&[b"SQLite format 3\0", b"PAR1\x15", b"REDIS00", b"%PDF-"]) {
            "in another program's binary format; convert it to CSV or JSON lines"
        } else if is_backup_manifest(start) {
            "part of a backup; pass its directory to `kvctl restore`"
        } else {
            return None;
        },
    )
}

pub fn is_backup_manifest(start: &[u8]) -> bool {
    start.strip_prefix(MAGIC.as_bytes()).and_then(<[u8]>::first).is_some_and(u8::is_ascii_digit)
}

/// Has its own position, so that readers of one file do not disturb each other.
struct FileReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

/// Explains the decoder's errors.
struct Gzip(MultiGzDecoder<FileReader>);

impl Read for Gzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => io::Error::other(format!(
                "the gzip data is truncated or corrupt ({error}); get a complete copy"
            )),
        })
    }
}
