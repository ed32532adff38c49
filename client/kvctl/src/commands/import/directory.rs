//! Reads a directory: each regular file is a value, and its relative path is the key.
//!
//! File names are never decoded. If an export could not use a key as a path, or the key has a TTL, it describes the
//! file `PATH` in `.kvctl/meta/PATH`, and that metadata takes precedence. Symbolic links are skipped.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use annulus_types::limits::VALUE_BYTES;
use bytes::Bytes;
use walkdir::{DirEntry, WalkDir};

use super::record::{Emit, Fields, Notes, Record, quoted};

/// The subdirectory that belongs to `kvctl export`.
pub const WORK_DIR: &str = ".kvctl";
/// The metadata tree in [`WORK_DIR`].
pub const META_DIR: &str = "meta";
/// This file exists in [`WORK_DIR`] while an export is incomplete.
pub const CHECKPOINT_FILE: &str = "checkpoint";
/// Beyond this depth, `walkdir` reads whole directories into memory.
const MAX_OPEN_DIRS: usize = 128;

/// Reads the files named in the file `list`, or else all files.
pub fn read(
    root: &Path,
    list: Option<&Path>,
    notes: &mut Notes,
    emit: Emit<'_>,
) -> Result<(), String> {
    if root.join(WORK_DIR).join(CHECKPOINT_FILE).exists() {
        return Err("the directory holds an unfinished export; run the export again".to_owned());
    }
    let meta = Some(root.join(WORK_DIR).join(META_DIR)).filter(|meta| meta.is_dir());
    let mut visit = |relative: &Path, kind: fs::FileType| {
        if kind.is_file() {
            let record = read_record(root, meta.as_deref(), relative);
            let emitted = record.map_err(|error| error.to_string()).and_then(&mut *emit);
            return emitted.map_err(|why| format!("{}: {why}", quoted_path(relative)));
        }
        if !kind.is_dir() {
            notes.count("skipped symbolic links and special files");
        }
        Ok(())
    };
    if let Some(list) = list {
        return read_list(root, list, &mut visit);
    }
    for entry in walk(root) {
        let entry = entry.map_err(|error| {
            let why = error.io_error().map(ToString::to_string).unwrap_or_default();
            format!("{}: {why}", quoted_path(error.path().unwrap_or(root)))
        })?;
        visit(entry.path().strip_prefix(root).unwrap_or(entry.path()), entry.file_type())?;
    }
    Ok(())
}

/// Lists everything below `root` except [`WORK_DIR`]. The entries are not sorted, because that would hold a whole
/// directory in memory.
pub fn walk(root: &Path) -> impl Iterator<Item = walkdir::Result<DirEntry>> {
    let entries = WalkDir::new(root).min_depth(1).max_open(MAX_OPEN_DIRS).into_iter();
    entries.filter_entry(|it| it.depth() > 1 || it.file_name() != WORK_DIR || !it.path().is_dir())
}

fn read_list(
    root: &Path,
    list: &Path,
    visit: &mut impl FnMut(&Path, fs::FileType) -> Result<(), String>,
) -> Result<(), String> {
    let unreadable = |error: io::Error| format!("--files-from {}: {error}", list.display());
    let mut reader = BufReader::new(File::open(list).map_err(unreadable)?);
    let separator = if reader.fill_buf().map_err(unreadable)?.contains(&0) { 0 } else { b'\n' };
    for (index, line) in reader.split(separator).enumerate() {
        let line = line.map_err(unreadable)?;
        let name = line.strip_suffix(b"\r").filter(|_| separator != 0).unwrap_or(&line);
        let path = Path::new(OsStr::from_bytes(name));
        let invalid =
            |why: String| format!("--files-from, line {}: {}: {why}", index + 1, quoted_path(path));
        let relative: PathBuf = path.components().filter(|it| *it != Component::CurDir).collect();
        if !relative.components().all(|it| matches!(it, Component::Normal(_))) {
            return Err(invalid("expected a relative path without `..`".to_owned()));
        }
        if !relative.as_os_str().is_empty() && !relative.starts_with(WORK_DIR) {
            let metadata = fs::symlink_metadata(root.join(&relative));
            visit(&relative, metadata.map_err(|error| invalid(error.to_string()))?.file_type())?;
        }
    }
    Ok(())
}

fn read_record(root: &Path, meta: Option<&Path>, relative: &Path) -> io::Result<Record> {
    let value = read_limited(&root.join(relative))?.into();
    let described = meta.map(|meta| read_metadata(&meta.join(relative))).transpose()?.flatten();
    Ok(match described {
        Some(record) => Record { value, ..record },
        None => Record {
            key: Bytes::copy_from_slice(relative.as_os_str().as_bytes()),
            value,
            ttl: None,
        },
    })
}

/// Reads a metadata file, if there is one, as a record with an empty value.
pub fn read_metadata(path: &Path) -> io::Result<Option<Record>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_file() => {}
        Err(error) if !matches!(error.kind(), NotFound | NotADirectory) => return Err(error),
        _ => return Ok(None),
    }
    let fields = serde_json::from_slice(&read_limited(path)?).map_err(|error| error.to_string());
    fields
        .and_then(|fields| Fields { value: Some(String::new()), ..fields }.into_record())
        .map(Some)
        .map_err(|why| {
            io::Error::other(format!("invalid metadata in {}: {why}", quoted_path(path)))
        })
}

/// Reads at most one byte more than the largest value, which is enough to reject the file.
fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let (file, limit) = (File::open(path)?, VALUE_BYTES as u64 + 1);
    let mut content = Vec::with_capacity(file.metadata()?.len().min(limit) as usize);
    file.take(limit).read_to_end(&mut content)?;
    Ok(content)
}

fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}
