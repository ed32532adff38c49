//! Helpers for the commands that read and write the user's files: path checks, error classes and permissions.
//!
//! Invariant: new files and directories are private to their owner, unless they are created in a set-group-id
//! directory. Its group may then read them too, as far as the umask allows.

use std::fmt::Display;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use annulus_client::Error;
use annulus_runtime::disk::{Disk, RealDisk, create_dir_durably};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::commands::lock::Signals;
use crate::errors::StorageFailure;

const SET_GROUP_ID: u32 = 0o2000;

/// The error `cannot ACTION PATH: CAUSE`. A full disk and an I/O failure exit with 3, a missing permission with 5, and
/// a wrong path with 2.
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
pub fn create_private_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    let mode = if is_shared(path) { 0o750 } else { 0o700 };
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    create_dir_durably(&RealDisk, path)
}

/// Options for writing a private file at `path`. Add `create` or `create_new`.
pub fn private_options_for(path: impl AsRef<Path>) -> OpenOptions {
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
pub fn sync_parent(path: &Path) -> io::Result<()> {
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

/// Resolves on SIGINT, SIGTERM or SIGHUP, unless the signal is ignored, as under `nohup`. Once this has been polled,
/// these signals no longer end the process.
pub async fn stop_signal() {
    match Signals::listen_to(&[Signal::INT, Signal::TERM, Signal::HUP]).await {
        Ok(mut signals) => _ = signals.next().await,
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::errors::answer;
    use crate::output::Format;

    #[test]
    fn io_errors_differ_in_exit_code_kind_and_advice() {
        for (errno, code, kind, advice) in [
            (Errno::NOSPC, 3, "DiskFull", "free space"),
            (Errno::DQUOT, 3, "DiskFull", "free space"),
            (Errno::FBIG, 3, "DiskFull", "free space"),
            (Errno::IO, 3, "NotReady", "try again"),
            (Errno::STALE, 3, "NotReady", "try again"),
            (Errno::ACCESS, 5, "Forbidden", "permissions"),
            (Errno::ROFS, 5, "Forbidden", "permissions"),
            (Errno::NOENT, 2, "BadRequest", "check the path"),
            (Errno::LOOP, 2, "BadRequest", "check the path"),
        ] {
            let error = io_error("write", "out/a", &errno.into());
            assert!(!error.is_retryable());
            let line = answer(&error, Format::Table, &["node:1".to_owned()], "");
            assert_eq!(line.code, code, "{}", line.err);
            for expected in ["cannot write out/a: ", kind, advice] {
                assert!(line.err.contains(expected), "{}", line.err);
            }
            for about_the_cluster in ["endpoints", "deletes", "whoami", "replica"] {
                assert!(!line.err.contains(about_the_cluster), "{}", line.err);
            }
            let json = answer(&error, Format::Json, &[], "").err;
            let json: serde_json::Value = serde_json::from_str(&json).unwrap();
            assert_eq!(json["kind"], kind);
            assert_eq!(json["source"] == "storage", code != 2, "{json}");
            assert!(json["message"].as_str().unwrap().starts_with("cannot write out/a: "));
        }
    }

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
