//! Reads a directory: each regular file is a value, and its relative path is the key.
//!
//! File names are never decoded. If an export could not use a key as a path, or the key has a TTL, it describes the
//! file `PATH` in `.kvctl/meta/PATH`, and that metadata takes precedence. Symbolic links are skipped, except
//! those through which Kubernetes presents a mounted volume ([`projected`]).

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use annulus_types::limits::VALUE_BYTES;
use bytes::Bytes;
use walkdir::{DirEntry, WalkDir};

use super::content::{Content, is_backup_manifest};
use super::failure::Failure;
use crate::backup::manifest::{MANIFEST, MARKER};
use crate::files::io_error;
use crate::record::{Emit, Fields, Notes, Record, quoted};

/// The subdirectory that belongs to `kvctl export`.
pub const WORK_DIR: &str = ".kvctl";
/// The metadata tree in [`WORK_DIR`].
pub const META_DIR: &str = "meta";
/// This file exists in [`WORK_DIR`] while an export is incomplete.
pub const CHECKPOINT_FILE: &str = "checkpoint";
/// Beyond this depth, `walkdir` reads whole directories into memory.
const MAX_OPEN_DIRS: usize = 128;
/// The link to the current version of a Kubernetes volume.
const VOLUME_LINK: &str = "..data";
/// More than any system allows in a path.
const MAX_LISTED_BYTES: u64 = 64 * 1024;

/// Reads the files named in `list`, or else all files.
pub fn read(
    root: &Path,
    list: Option<&Content>,
    notes: &mut Notes,
    emit: Emit<'_>,
) -> Result<(), Failure> {
    let is_work_dir = root.file_name().is_some_and(|it| it.as_bytes().ends_with(b".kvctl"));
    let has_checkpoint = |dir: &Path| dir.join(CHECKPOINT_FILE).exists();
    if has_checkpoint(&root.join(WORK_DIR)) || (is_work_dir && has_checkpoint(root)) {
        return Err("the directory holds an unfinished export; run the export again".into());
    }
    let meta = Some(root.join(WORK_DIR).join(META_DIR)).filter(|meta| meta.is_dir());
    if is_inside_export(root) {
        notes.add(
            "the directory is part of an export, whose TTLs and true keys were not used; \
             import the whole export to get them",
        );
    }
    let mut reader = Reader { root, meta, notes, emit };
    match list {
        Some(list) => reader.read_list(list),
        None if holds_backup(root) => Err("the directory holds a backup; use `kvctl restore`, \
            or --files-from to import the files themselves"
            .into()),
        None => {
            let others = fs::read_dir(root.join(WORK_DIR)).into_iter().flatten().flatten();
            for name in others.map(|it| it.file_name()).filter(|name| name != META_DIR) {
                let label = "skipped entries of .kvctl, which is reserved for exports";
                reader.notes.skip(label, Path::new(WORK_DIR).join(name).as_os_str().as_bytes());
            }
            reader.read_tree(root)
        }
    }
}

/// Whether an export above `root` has metadata for files in it.
fn is_inside_export(root: &Path) -> bool {
    let Ok(root) = root.canonicalize() else { return false };
    root.ancestors().skip(1).any(|export| {
        let meta = export.join(WORK_DIR).join(META_DIR);
        root.strip_prefix(export).is_ok_and(|relative| meta.join(relative).is_dir())
    })
}

/// Whether `root` is a backup, or a destination of backups.
fn holds_backup(root: &Path) -> bool {
    let is_backup = |dir: &Path| {
        let manifest = dir.join(MANIFEST);
        (manifest.is_file() && read_limited(&manifest).is_ok_and(|it| is_backup_manifest(&it)))
            || (dir.join(MARKER).is_file() && dir.join("000000.data").is_file())
    };
    let mut entries = fs::read_dir(root).into_iter().flatten().flatten();
    is_backup(root)
        || entries.any(|it| it.file_type().is_ok_and(|kind| kind.is_dir()) && is_backup(&it.path()))
}

/// The type of what `link` stands for, if it is a visible name of a ConfigMap, Secret or other projected volume. Such a
/// volume has its files in `..TIMESTAMP`, the link `..data` to that, and a link `NAME` to `..data/NAME` for each name.
fn projected(link: &Path) -> Option<Kind> {
    let (dir, target) = (link.parent()?, Path::new(VOLUME_LINK).join(link.file_name()?));
    let is_projected = fs::read_link(link).ok()? == target && is_volume(dir);
    Some(fs::symlink_metadata(dir.join(target)).ok().filter(|_| is_projected)?.file_type().into())
}

fn is_volume(dir: &Path) -> bool {
    fs::read_link(dir.join(VOLUME_LINK)).is_ok_and(|version| {
        let name = version.as_os_str().as_bytes();
        name.starts_with(b"..2") && !name.contains(&b'/') && !dir.join(&version).is_symlink()
    })
}

fn is_volume_internal(entry: &DirEntry) -> bool {
    let name = entry.file_name().as_bytes();
    (name.starts_with(b"..2") || name.starts_with(VOLUME_LINK.as_bytes()))
        && entry.path().parent().is_some_and(is_volume)
}

/// The standard library and `walkdir` each have their own file type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    File,
    Dir,
    Other,
}

impl Kind {
    fn new(is_file: bool, is_dir: bool) -> Self {
        match (is_file, is_dir) {
            (true, _) => Self::File,
            (_, true) => Self::Dir,
            _ => Self::Other,
        }
    }
}

impl From<fs::FileType> for Kind {
    fn from(kind: fs::FileType) -> Self {
        Self::new(kind.is_file(), kind.is_dir())
    }
}

struct Reader<'a, 'e> {
    root: &'a Path,
    meta: Option<PathBuf>,
    notes: &'a mut Notes,
    emit: Emit<'e>,
}

impl Reader<'_, '_> {
    fn read_tree(&mut self, dir: &Path) -> Result<(), Failure> {
        for entry in walk_if(dir, |entry| !is_volume_internal(entry)) {
            let entry = entry.map_err(|error| {
                let path = quoted_path(error.path().unwrap_or(dir));
                Failure::read(path, &error.into_io_error().unwrap_or(io::ErrorKind::Other.into()))
            })?;
            let relative = entry.path().strip_prefix(self.root).unwrap_or(entry.path());
            let kind = Kind::new(entry.file_type().is_file(), entry.file_type().is_dir());
            if self.visit(relative, kind)? && entry.path_is_symlink() {
                self.read_tree(entry.path())?;
            }
        }
        Ok(())
    }

    fn read_list(&mut self, list: &Content) -> Result<(), Failure> {
        let unreadable = |error| Failure::read(&list.name, &error);
        let (mut reader, mut line) = (list.reader(), Vec::new());
        let separator = if reader.fill_buf().map_err(unreadable)?.contains(&0) { 0 } else { b'\n' };
        for number in 1u64.. {
            line.clear();
            let mut limited = reader.by_ref().take(MAX_LISTED_BYTES);
            if limited.read_until(separator, &mut line).map_err(unreadable)? == 0 {
                break;
            }
            let name = line.strip_suffix(&[separator]).unwrap_or(&line);
            let name = name.strip_suffix(b"\r").filter(|_| separator != 0).unwrap_or(name);
            let path = Path::new(OsStr::from_bytes(name));
            let place = || format!("--files-from, line {number}: {}", quoted_path(path));
            let relative: PathBuf =
                path.components().filter(|it| *it != Component::CurDir).collect();
            if !relative.components().all(|it| matches!(it, Component::Normal(_))) {
                return Err(format!("{}: expected a relative path without `..`", place()).into());
            }
            if !relative.as_os_str().is_empty() && !relative.starts_with(WORK_DIR) {
                let metadata = fs::symlink_metadata(self.root.join(&relative));
                let metadata = metadata.map_err(|error| io_error("read", place(), &error))?;
                if self.visit(&relative, metadata.file_type().into())? {
                    self.notes
                        .count("directories in --files-from, whose files count only if listed");
                }
            }
        }
        Ok(())
    }

    /// Emits a file's record. Returns whether the path is a directory.
    fn visit(&mut self, relative: &Path, kind: Kind) -> Result<bool, Failure> {
        let target = (kind == Kind::Other).then(|| projected(&self.root.join(relative)));
        let kind = target.flatten().unwrap_or(kind);
        if kind == Kind::Dir && relative.ends_with(Path::new(WORK_DIR).join(META_DIR)) {
            self.notes.count(
                "exports in subdirectories, whose metadata became keys (import each on its own)",
            );
        }
        if kind == Kind::File {
            let record = read_record(self.root, self.meta.as_deref(), relative)
                .map_err(|error| Failure::read(quoted_path(&self.root.join(relative)), &error))?;
            (self.emit)(record).map_err(|why| format!("{}: {why}", quoted_path(relative)))?;
        } else if kind == Kind::Other {
            let name = relative.as_os_str().as_bytes();
            self.notes.skip("skipped symbolic links and special files", name);
        }
        Ok(kind == Kind::Dir)
    }
}

/// Lists everything below `root` except [`WORK_DIR`]. The entries are not sorted, because that would hold a whole
/// directory in memory.
pub fn walk(root: &Path) -> impl Iterator<Item = Result<DirEntry, walkdir::Error>> {
    walk_if(root, |_| true)
}

fn walk_if(
    root: &Path,
    is_wanted: fn(&DirEntry) -> bool,
) -> impl Iterator<Item = Result<DirEntry, walkdir::Error>> {
    let entries = WalkDir::new(root).min_depth(1).max_open(MAX_OPEN_DIRS).into_iter();
    entries.filter_entry(move |it| {
        is_wanted(it) && (it.depth() > 1 || it.file_name() != WORK_DIR || !it.path().is_dir())
    })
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
