//! Writes audit records to a file, or to a stream such as standard output.
//!
//! A file is opened for each batch, so that it can be rotated by renaming. A stream can block for ever, so it is
//! written by a thread that nobody joins: a stalled reader delays neither requests nor the node's exit.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_runtime::{Env, threads};
use parking_lot::Mutex;
use rustix::fs::{Access, OFlags, access, fcntl_getfl};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use super::{Audit, QUEUE_RECORDS};

/// How long a stopping node waits for a stream.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How often an idle output is offered the number of lost records.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const FULL_STREAM_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(crate) enum Output {
    File(PathBuf),
    /// A named pipe is opened by the first write, because that waits for a reader.
    Stream(PathBuf, Arc<Mutex<Option<File>>>),
}

impl Output {
    /// Creates a missing file. `-` is standard output.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let stream = |file| Ok(Self::Stream(path.to_owned(), Arc::new(Mutex::new(file))));
        let duplicate = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(File::from);
        if path == Path::new("-") {
            return stream(Some(duplicate(io::stdout().as_fd())?));
        }
        let file = || open_for_append(path).map(|_| Self::File(path.to_owned()));
        let Ok(target) = fs::metadata(path) else { return file() };
        // `/dev/stdout` cannot be opened if it is a socket, or a pipe that another user has created. If it is a file,
        // the node's log would overwrite what another descriptor appends, unless it appends too.
        let can_rotate =
            target.is_file() && !["/dev", "/proc"].iter().any(|it| path.starts_with(it));
        for own in [duplicate(io::stdout().as_fd())?, duplicate(io::stderr().as_fd())?] {
            if is_same_file(&own, &target)
                && !(can_rotate && fcntl_getfl(&own)?.contains(OFlags::APPEND))
            {
                return stream(Some(own));
            }
        }
        if target.is_file() {
            return file();
        }
        stream(if target.file_type().is_fifo() { None } else { Some(open_for_append(path)?) })
    }

    /// Fails if [`Output::open`] would. It creates no file, and opens no stream, because its reader would notice.
    pub(crate) fn check(path: &Path) -> io::Result<()> {
        match fs::metadata(path) {
            _ if path == Path::new("-") => Ok(()),
            Ok(target) if target.is_file() || target.is_dir() => {
                OpenOptions::new().append(true).open(path).map(drop)
            }
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(access(path.with_file_name("."), Access::WRITE_OK)?)
            }
            Err(error) => Err(error),
        }
    }

    /// Blocks until `lines` are written, and counts them in `written`.
    fn write(&self, lines: &[String], written: &AtomicUsize) -> io::Result<()> {
        match self {
            Self::File(path) => {
                let mut file = open_for_append(path)?;
                file.write_all((lines.join("\n") + "\n").as_bytes())?;
                file.sync_data()?;
                written.store(lines.len(), Ordering::Relaxed);
            }
            Self::Stream(path, file) => {
                let file = &mut *file.lock();
                // A log shipper may create its pipe anew when it starts.
                let pipe = fs::metadata(path).ok().filter(|it| it.file_type().is_fifo());
                file.take_if(|open| pipe.is_some_and(|pipe| !is_same_file(open, &pipe)));
                let file = match file {
                    Some(file) => file,
                    None => file.insert(OpenOptions::new().write(true).open(path)?),
                };
                // One write per line keeps lines whole in a pipe that also carries the node's log.
                for line in lines {
                    write_patiently(file, format!("{line}\n").as_bytes())?;
                    written.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    }

    /// Returns the number of lines that were written, and why not all were.
    async fn write_aside(&self, env: &Env, lines: Arc<[String]>) -> (usize, io::Result<()>) {
        let written = Arc::new(AtomicUsize::new(0));
        let (output, count) = (self.clone(), Arc::clone(&written));
        let write = move || output.write(&lines, &count);
        let result = match self {
            Self::File(_) => env.blocking.run_io(write).await,
            Self::Stream(..) => on_own_thread(env, write).await,
        };
        (written.load(Ordering::Relaxed), result)
    }
}

fn is_same_file(file: &File, other: &fs::Metadata) -> bool {
    file.metadata().is_ok_and(|it| (it.dev(), it.ino()) == (other.dev(), other.ino()))
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// Like `write_all`, but also waits for a stream that the parent process has made non-blocking.
fn write_patiently(mut stream: &File, mut data: &[u8]) -> io::Result<()> {
    while !data.is_empty() {
        match stream.write(data) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(bytes) => data = &data[bytes..],
            Err(error) => match error.kind() {
                io::ErrorKind::WouldBlock => std::thread::sleep(FULL_STREAM_PAUSE),
                io::ErrorKind::Interrupted => {}
                _ => return Err(error),
            },
        }
    }
    Ok(())
}

/// Abandons `write` shortly after the node begins to stop.
async fn on_own_thread(
    env: &Env,
    write: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let (done, result) = oneshot::channel();
    threads::spawn_detached("audit", move || drop(done.send(write())));
    let stopped = async {
        drop(env.tasks.stop_requested().await);
        tokio::time::sleep(FLUSH_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        result = result => result.map_err(io::Error::other).flatten(),
        () = stopped => Err(io::ErrorKind::TimedOut.into()),
    }
}

impl Audit {
    /// Writes queued records until the node stops and the queue is empty.
    pub(crate) async fn drain(&self, env: Env, output: Output, mut queue: mpsc::Receiver<String>) {
        let (mut reported, mut is_failing) = (0, false);
        loop {
            let mut lines = Vec::new();
            let has_lost = self.lost.load(Ordering::Relaxed) > reported;
            tokio::select! {
                biased;
                _ = queue.recv_many(&mut lines, QUEUE_RECORDS) => {}
                _ = env.tasks.stop_requested() => return,
                () = tokio::time::sleep(REPORT_INTERVAL), if has_lost => {}
            }
            let (records, lost) = (lines.len(), self.lost.load(Ordering::Relaxed));
            if lost > reported {
                lines.push(self.line("lost", json!({ "count": lost - reported })));
            }
            let lines: Arc<[String]> = lines.into();
            let (written, result) = output.write_aside(&env, Arc::clone(&lines)).await;
            match &result {
                Ok(()) => reported = lost,
                Err(_) if is_failing => {}
                Err(error) => {
                    let (Output::File(path) | Output::Stream(path, _)) = &output;
                    let file = path.display();
                    tracing::error!(%file, %error, "cannot write the audit log; its records follow here");
                }
            }
            is_failing = result.is_err();
            lines.iter().take(records).skip(written).for_each(|line| self.lose(line));
            if result.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
                std::iter::from_fn(|| queue.try_recv().ok()).for_each(|line| self.lose(&line));
            }
        }
    }
}
