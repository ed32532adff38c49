//! Reads and writes the user's files: path checks, error classes and permissions.
//!
//! Invariant: new files and directories are private to their owner, unless they are created in a set-group-id
//! directory. Its group may then read them too, as far as the umask allows.

use std::fmt::Display;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use annulus_client::Error;
use annulus_runtime::disk::{Disk, RealDisk, create_dir_durably, read_input};
use annulus_runtime::threads;
use bytes::Bytes;
use rustix::io::Errno;

use crate::errors::StorageFailure;

const SET_GROUP_ID: u32 = 0o2000;

/// The error `cannot ACTION PATH: CAUSE`. It is a [`StorageFailure`] unless the path is wrong.
pub fn io_error(action: &str, path: impl Display, error: &io::Error) -> Error {
    let message = format!("cannot {action} {path}: {error}");
    let failure = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            StorageFailure::Full
        }
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => StorageFailure::Denied,
        ErrorKind::NotFound
        | ErrorKind::AlreadyExists
        | ErrorKind::NotADirectory
        | ErrorKind::IsADirectory
        | ErrorKind::DirectoryNotEmpty
        | ErrorKind::InvalidFilename
        | ErrorKind::InvalidInput
        | ErrorKind::InvalidData => return Error::bad_request("path", message),
        _ if Errno::from_io_error(error) == Some(Errno::LOOP) => {
            return Error::bad_request("path", message);
        }
        _ => StorageFailure::Unavailable,
    };
    failure.error(message)
}

/// Refuses an argument that is probably not meant as a local path. A command that accepts `-` or a URL must handle it
/// first. `field` names the argument in the error.
pub fn check_local(field: &str, path: &Path) -> Result<(), Error> {
    let text = path.to_string_lossy();
    let first = text.split('/').next().unwrap_or_default();
    let is_new = || !Path::new(first).exists();
    let is_remote = first.split_once(':').is_some_and(|(before, after)| {
        after.is_empty() || after.starts_with('\\') || before.contains('@')
    });
    let problem = if text.trim().is_empty() {
        return Err(Error::bad_request(field, "the path is empty; is a shell variable unset?"));
    } else if text.contains("://") || first.to_ascii_lowercase().starts_with("s3:") {
        let message =
            format!("{} is a URL, but a local path is needed here", without_secrets(&text));
        return Err(Error::bad_request(field, message));
    } else if text == "-" {
        "stands for standard input or output, which cannot be used here; give a path"
    } else if first == "~" || (first.starts_with(['~', '$']) && is_new()) {
        "was not expanded by a shell; give the full path"
    } else if is_remote && is_new() {
        "looks like a path on another machine; mount it, or give a local path"
    } else {
        return Ok(());
    };
    let message = format!("{text} {problem}, or write ./{text} if that is really its name");
    Err(Error::bad_request(field, message))
}

/// Cuts a URL down to its scheme if it may contain a password or a signature.
pub fn without_secrets(url: &str) -> String {
    match url.split_once(':') {
        Some((scheme, rest)) if rest.contains(['@', '?']) => format!("{scheme}://..."),
        _ => url.to_owned(),
    }
}

/// Durably creates a private directory and its missing parents. An existing directory keeps its permissions.
pub(crate) fn create_private_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let mode = if is_shared(path) { 0o750 } else { 0o700 };
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    create_dir_durably(&RealDisk, path)
}

/// Options for writing a private file at `path`. Add `create` or `create_new`.
pub(crate) fn private_options_for(path: impl AsRef<Path>) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(if is_shared(path.as_ref()) { 0o640 } else { 0o600 });
    options
}

/// Atomically and durably creates or replaces a private file. A crash may leave `PATH#NUMBER` behind.
#[expect(
    clippy::disallowed_methods,
    reason = "these are the user's files, which are not simulated"
)]
pub fn write_private(path: &Path, data: &[u8]) -> io::Result<()> {
    let mut number = 0;
    let (staged, mut file) = loop {
        number += 1;
        let mut staged = path.as_os_str().to_owned();
        staged.push(format!("#{number}"));
        match private_options_for(path).create_new(true).open(&staged) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            file => break (staged, file?),
        }
    };
    let written = file.write_all(data).and_then(|()| file.sync_all());
    // Some network file systems cannot rename an open file.
    drop(file);
    written
        .and_then(|()| fs::rename(&staged, path))
        .inspect_err(|_| _ = fs::remove_file(&staged))?;
    sync_parent(path)
}

/// Makes the creation, renaming or deletion of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let path = Path::new(".").join(path);
    match path.parent().map_or(Ok(()), |dir| RealDisk.sync_dir(dir)) {
        // Some file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            Ok(())
        }
        synced => synced,
    }
}

/// Whether the nearest existing directory above `path` is set-group-id.
fn is_shared(path: &Path) -> bool {
    let path = Path::new(".").join(path);
    let parent = path.ancestors().skip(1).find_map(|dir| dir.metadata().ok());
    parent.is_some_and(|parent| parent.permissions().mode() & SET_GROUP_ID != 0)
}

/// Reads a whole file or pipe, and fails if it exceeds `max_bytes`. `field` names the argument in errors.
pub async fn read_file(field: &str, path: &Path, max_bytes: u64) -> Result<Bytes, Error> {
    let owned = path.to_owned();
    let failed = |why: String| Error::bad_request(field, format!("{}: {why}", path.display()));
    match run_blocking(move || read_to_end(&owned, max_bytes)).await {
        Ok(bytes) if bytes.len() as u64 > max_bytes => {
            Err(failed(format!("more than {max_bytes} bytes")))
        }
        Ok(bytes) => Ok(bytes),
        Err(why) => Err(failed(why)),
    }
}

/// Like [`read_file`], for a token, key or certificate, which a command may read several times even from a pipe.
pub async fn read_credential(field: &str, path: &Path, max_bytes: u64) -> Result<Bytes, Error> {
    let owned = path.to_owned();
    let read = run_blocking(move || {
        loop {
            match read_input(&RealDisk, &owned, max_bytes) {
                // The writer of a named pipe may ask for a passphrase before it opens the pipe.
                Err(error) if error.kind() == ErrorKind::NotConnected && is_named_pipe(&owned) => {}
                read => return read,
            }
        }
    })
    .await;
    read.map_err(|why| Error::bad_request(field, format!("{}: {why}", path.display())))
}

/// Whether a pipe has a name in the file system, so that a writer can still open it.
fn is_named_pipe(pipe: &Path) -> bool {
    pipe.canonicalize().is_ok_and(|path| !path.starts_with("/dev/fd"))
}

/// Reads up to one byte more than `max_bytes`, so that the caller can detect oversized input.
#[expect(
    clippy::disallowed_methods,
    reason = "the path may be a pipe, as with <(…) in a shell, which has no known length"
)]
fn read_to_end(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Runs blocking I/O on its own thread. The I/O cannot be cancelled, so a caller that times out abandons the thread
/// instead of waiting for it.
pub async fn run_blocking(
    read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> Result<Bytes, String> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    threads::spawn_detached("input", move || {
        // The receiver is gone if the caller timed out.
        let _ = sender.send(read());
    });
    match receiver.await {
        Ok(Ok(bytes)) => Ok(Bytes::from(bytes)),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the I/O thread exited unexpectedly".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_that_are_not_meant_as_local_paths_are_refused() {
        let check = |text: &str| check_local("dest", Path::new(text));
        for text in [
            "",
            " ",
            "-",
            "~",
            "~/a",
            "~ada/a",
            "$HOME/a",
            "$(DEST)",
            "gs://b/a",
            "s3:/b",
            "S3:b",
            "file:/a",
            "host:/a",
            "ada@host:a",
            "C:\\a",
        ] {
            assert!(check(text).is_err(), "{text}");
        }
        for text in ["./-", "./~", "./s3:/b", "/a/~", "a~", "a-b", "2027-01-31T02:00:00", ".", "/"]
        {
            assert_eq!(check(text), Ok(()), "{text}");
        }
        assert!(!check("ftp://ada:secret@host/a").unwrap_err().to_string().contains("secret"));
    }

    #[test]
    fn only_a_set_group_id_directory_shares_new_files() {
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        for (parent_mode, dir_mode, file_mode) in [(0o777, 0o700, 0o600), (0o2777, 0o750, 0o640)] {
            let top = tempfile::tempdir().unwrap();
            std::fs::set_permissions(&top, PermissionsExt::from_mode(parent_mode)).unwrap();
            let [plain, dir, file] = ["plain", "a/b", "file"].map(|name| top.path().join(name));
            std::fs::create_dir(&plain).unwrap();
            let allowed_by_umask = mode(&plain);
            create_private_dir(&dir).unwrap();
            write_private(&file, b"").unwrap();
            assert_eq!(mode(&dir), dir_mode & allowed_by_umask);
            assert_eq!(mode(&file), file_mode & allowed_by_umask);
        }
    }
}
