//! Reads input that has no known length: a pipe, such as `<(…)` in a shell, a device, or a file in `/proc`.
//!
//! A pipe delivers its contents only once, but settings are read many times: to check them, to use them and to reload
//! them. The process therefore remembers what each pipe has delivered, and later reads return the same.
//!
//! # Failure
//!
//! - A pipe that delivers nothing is an error, because the command that should have filled it has probably failed.
//! - An error after the first byte is remembered too, so that the rest of a pipe is never taken for the whole.

use std::collections::VecDeque;
use std::fs::{Metadata, OpenOptions};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustix::fs::OFlags;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a named pipe may lack a writer.
const WRITER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a writer may take. It may have to ask for a passphrase.
const END_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_REMEMBERED_STREAMS: usize = 256;

/// The device, inode and creation time. Paths do not identify a pipe, because descriptors are reused.
type StreamIdentity = (u64, u64, Option<SystemTime>);
/// The result of reading a stream, once any of it has been consumed. It is locked during the read.
type Delivery = Arc<Mutex<Option<Result<Vec<u8>, String>>>>;

/// The least recently read stream comes first.
static DELIVERIES: Mutex<VecDeque<(StreamIdentity, Delivery)>> = Mutex::new(VecDeque::new());

/// Implements [`Disk::read_stream`](super::Disk::read_stream) for the real disk.
pub(super) fn read_stream(path: &Path, limit_bytes: u64) -> io::Result<Option<Vec<u8>>> {
    let metadata = path.metadata()?;
    if metadata.is_file() && metadata.len() > 0 {
        return Ok(None);
    }
    // A regular file can be read again, and may have changed.
    let delivery = if metadata.is_file() { Delivery::default() } else { delivery_of(&metadata) };
    let mut delivery = delivery.lock();
    if let Some(earlier) = delivery.clone() {
        return earlier.map(Some).map_err(io::Error::other);
    }
    let mut bytes = Vec::new();
    let result = drain(path, metadata.file_type().is_fifo(), limit_bytes, &mut bytes);
    if !bytes.is_empty() {
        *delivery = Some(match &result {
            Ok(()) => Ok(bytes.clone()),
            Err(error) => Err(error.to_string()),
        });
    }
    result.map(|()| Some(bytes))
}

fn delivery_of(metadata: &Metadata) -> Delivery {
    let identity = (metadata.dev(), metadata.ino(), metadata.created().ok());
    let mut deliveries = DELIVERIES.lock();
    let position = deliveries.iter().position(|(known, _)| *known == identity);
    let (_, delivery) = position.and_then(|index| deliveries.remove(index)).unwrap_or_default();
    if deliveries.len() == MAX_REMEMBERED_STREAMS {
        deliveries.pop_front();
    }
    deliveries.push_back((identity, Arc::clone(&delivery)));
    delivery
}

/// Reads to the end of the input. It polls, because neither a blocking open nor a blocking read has a timeout.
fn drain(path: &Path, is_pipe: bool, limit_bytes: u64, bytes: &mut Vec<u8>) -> io::Result<()> {
    let flags = (OFlags::NONBLOCK | OFlags::NOCTTY).bits().cast_signed();
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let mut input = file.take(limit_bytes.saturating_add(1));
    let mut had_writer = false;
    let mut waited = Duration::ZERO;
    while waited < END_TIMEOUT {
        match input.read_to_end(bytes) {
            Ok(_) if bytes.len() as u64 > limit_bytes => {
                let message = format!("the input is over the limit of {limit_bytes} bytes");
                return Err(io::Error::new(ErrorKind::InvalidData, message));
            }
            Ok(_) if !is_pipe || !bytes.is_empty() => return Ok(()),
            Ok(_) if had_writer || waited >= WRITER_TIMEOUT => {
                let message = "the pipe delivered no data; check the command that writes to it";
                let kind =
                    if had_writer { ErrorKind::UnexpectedEof } else { ErrorKind::NotConnected };
                return Err(io::Error::new(kind, message));
            }
            // A named pipe also reports its end while no writer has opened it yet.
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => had_writer = true,
            Err(error) => return Err(error),
        }
        std::thread::sleep(POLL_INTERVAL);
        waited += POLL_INTERVAL;
    }
    let message = format!("the input did not end within {END_TIMEOUT:?}; its writer must close it");
    Err(io::Error::new(ErrorKind::TimedOut, message))
}

#[cfg(test)]
mod tests {
    use std::io::{PipeReader, Write as _};
    use std::os::fd::AsRawFd as _;

    use super::*;
    use crate::disk::{RealDisk, read_input};

    fn read_pipe(pipe: &PipeReader, limit_bytes: u64) -> io::Result<Vec<u8>> {
        read_input(&RealDisk, Path::new(&format!("/dev/fd/{}", pipe.as_raw_fd())), limit_bytes)
    }

    fn pipe_with(contents: &[u8]) -> PipeReader {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(contents).unwrap();
        reader
    }

    #[test]
    fn each_pipe_gives_its_own_contents_at_every_read() {
        for contents in [b"one", b"two"] {
            let pipe = pipe_with(contents);
            assert_eq!(read_pipe(&pipe, 3).unwrap(), contents);
            assert_eq!(read_pipe(&pipe, 3).unwrap(), contents);
        }
    }

    #[test]
    fn named_pipe_is_read_until_its_writer_closes_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
        // This is more than a pipe can buffer.
        let contents = vec![b'x'; 200_000];
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut writer = OpenOptions::new().write(true).open(&path).unwrap();
                writer.write_all(&contents).unwrap();
            });
            assert!(read_input(&RealDisk, &path, 1 << 20).unwrap() == contents);
        });
        assert!(read_input(&RealDisk, &path, 1 << 20).unwrap() == contents);
    }

    #[test]
    fn rest_of_an_oversized_pipe_is_not_taken_for_the_whole() {
        let pipe = pipe_with(b"123456");
        for _ in 0..2 {
            let error = read_pipe(&pipe, 3).unwrap_err().to_string();
            assert!(error.contains("over the limit of 3 bytes"), "{error}");
        }
    }

    #[test]
    fn null_device_is_empty_and_a_directory_is_an_error() {
        assert_eq!(read_input(&RealDisk, Path::new("/dev/null"), 3).unwrap(), b"");
        let dir = tempfile::tempdir().unwrap();
        let error = read_input(&RealDisk, dir.path(), 3).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::IsADirectory);
    }
}
