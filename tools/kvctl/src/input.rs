//! Reads standard input, and reads and replaces the small files that options name.
//!
//! A command's input is read before the timeout starts: `--timeout` limits time spent on the cluster, not on slow
//! input. Every failure is a `BadRequest`.

use std::io::{self, BufRead, IsTerminal, Read};
use std::path::Path;

use annulus_client::Error;
use annulus_runtime::{RealDisk, disk};
use annulus_transfer::files::{read_file, run_blocking};
use bytes::Bytes;

/// The largest value size that a cluster can be configured for. Reading stops there.
const MAX_VALUE_BYTES: u64 = 8 * 1024 * 1024;

/// Four times the batch size limit, so that the largest batch fits in any encoding.
const MAX_BATCH_FILE_BYTES: u64 = 32 * 1024 * 1024;

/// Maximum length of a reply to a prompt.
const MAX_LINE_BYTES: u64 = 1024;

/// The source of a command's input.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// A value on standard input.
    Value,
    /// A batch file; `-` means standard input.
    File(&'a Path),
}

/// Reads the command's input, if it takes any. Fails with `BadRequest` if the input is unreadable or too large.
pub async fn read(input: Option<Input<'_>>) -> Result<Option<Bytes>, Error> {
    let (field, max_bytes) = match input {
        Some(Input::Value) => ("value", MAX_VALUE_BYTES),
        Some(Input::File(path)) if path == Path::new("-") => ("file", MAX_BATCH_FILE_BYTES),
        Some(Input::File(path)) => {
            return read_file("file", path, MAX_BATCH_FILE_BYTES).await.map(Some);
        }
        None => return Ok(None),
    };
    if std::io::stdin().is_terminal() {
        eprintln!("reading the {field} from the terminal; press Ctrl-D on an empty line to finish");
    }
    read_stdin(field, max_bytes).await.map(Some)
}

/// Reads all of standard input verbatim, and fails if it exceeds `max_bytes`. `field` names the argument in errors.
async fn read_stdin(field: &str, max_bytes: u64) -> Result<Bytes, Error> {
    let read = run_blocking(move || {
        let mut bytes = Vec::new();
        // Read one extra byte to detect oversized input.
        std::io::stdin().lock().take(max_bytes + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    });
    let failed = |why: String| Error::bad_request(field, format!("standard input: {why}"));
    match read.await {
        Ok(bytes) if bytes.len() as u64 > max_bytes => {
            Err(failed(format!("more than {max_bytes} bytes")))
        }
        Ok(bytes) => Ok(bytes),
        Err(why) => Err(failed(why)),
    }
}

/// Reads the reply to a prompt from standard input. Returns an empty string at end of input.
pub async fn read_line() -> Result<String, Error> {
    let read = run_blocking(|| {
        let mut line = Vec::new();
        std::io::stdin().lock().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
        Ok(line)
    });
    let failed =
        |why: String| Error::bad_request("yes", format!("could not read the confirmation: {why}"));
    let line = read.await.map_err(failed)?;
    String::from_utf8(line.to_vec()).map_err(|_| failed("invalid UTF-8".to_owned()))
}

/// Like [`disk::read_input`], but returns no bytes if the file does not exist.
pub async fn read_file_if_any(field: &str, path: &Path, max_bytes: u64) -> Result<Bytes, Error> {
    let owned = path.to_owned();
    let read = run_blocking(move || match disk::read_input(&RealDisk, &owned, max_bytes) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    });
    read.await.map_err(|why| Error::bad_request(field, format!("{}: {why}", path.display())))
}

/// Atomically replaces or creates a file. `field` names the argument in errors.
pub async fn replace_file(field: &str, path: &Path, content: Bytes) -> Result<(), Error> {
    let owned = path.to_owned();
    let written = run_blocking(move || {
        let Some(name) = owned.file_name().and_then(|name| name.to_str()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a valid file name"));
        };
        // A bare file name refers to the current directory.
        let dir = owned.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or_else(|| Path::new("."));
        disk::replace_file(&RealDisk, dir, name, &content)?;
        Ok(Vec::new())
    });
    let failed = |why: String| Error::bad_request(field, format!("{}: {why}", path.display()));
    written.await.map(|_| ()).map_err(failed)
}

#[cfg(test)]
mod tests {
    use annulus_types::ErrorKind;

    use super::*;

    #[tokio::test]
    async fn replaced_file_reads_back_and_a_missing_file_reads_as_empty() {
        use annulus_runtime::Disk;

        let dir = std::env::temp_dir().join(format!("annulus-values-{}", std::process::id()));
        RealDisk.create_dir_all(&dir).unwrap();
        let path = dir.join("kept");
        let none = read_file_if_any("session", &path, 8).await;
        for content in ["first", "second"] {
            let written = replace_file("session", &path, Bytes::from(content)).await;
            assert_eq!(written, Ok(()));
            assert_eq!(read_file_if_any("session", &path, 8).await, Ok(Bytes::from(content)));
        }
        let names = RealDisk.list(&dir).unwrap();
        let too_long = read_file_if_any("session", &path, 5).await;
        let nowhere = replace_file("session", &path.join("below"), Bytes::new()).await;
        RealDisk.remove_dir_all(&dir).unwrap();
        assert_eq!(none, Ok(Bytes::new()));
        assert_eq!(names, ["kept"]);
        for error in [too_long.unwrap_err(), nowhere.unwrap_err()] {
            let ErrorKind::BadRequest { field, message } = &error.kind else { panic!("{error:?}") };
            assert_eq!(field, "session");
            assert!(message.contains("kept"), "{message}");
        }
    }

    #[tokio::test]
    async fn file_is_read_whole_up_to_the_limit() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        let text = include_bytes!("../Cargo.toml");
        let read = read_file("file", &path, text.len() as u64).await;
        assert_eq!(read.as_deref(), Ok(&text[..]));
        for (path, limit) in [(path.clone(), text.len() as u64 - 1), (path.join("none"), 1_000)] {
            let error = read_file("file", &path, limit).await.unwrap_err();
            let ErrorKind::BadRequest { field, message } = &error.kind else { panic!("{error:?}") };
            assert_eq!(field, "file");
            assert!(message.contains("Cargo.toml"), "{message}");
        }
    }
}
