//! Exports to a directory, one file per key.
//!
//! A key that is a safe relative path becomes that path. Any other key gets a similar, safe path. If that path is
//! taken, as when `a` meets `a/b`, a suffix is added. The file `.kvctl/meta/PATH` then holds the true key, and any TTL.
//!
//! Invariants:
//! - A path consists of ordinary names, and never passes through a symbolic link.
//! - A file belongs to the key in its metadata, or else to the key that equals its path. Only that key may replace it,
//!   so writing a record again after a kill is harmless.
//! - Files appear atomically, and metadata appears before its file.

use std::fs::{self, DirBuilder, FileType};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use annulus_text::json::json_line;
use percent_encoding::percent_encode_byte;
use xxhash_rust::xxh3::xxh3_64;

use super::checkpoint::{Progress, Target, WorkDir, create_real_dir, recreate};
use crate::import::directory::{CHECKPOINT_FILE, META_DIR, WORK_DIR, read_metadata, walk};
use crate::record::{Fields, Record};

const TEMPORARY_FILE: &str = "temporary";
const MAX_NAME_BYTES: usize = 255;
/// The length of a shortened name, which leaves room for a suffix.
const SHORT_NAME_BYTES: usize = 200;
/// Leaves room for the directory's own path within the 1,024 bytes that macOS allows.
const MAX_PATH_BYTES: usize = 768;
const MAX_DEPTH: usize = 64;

pub struct DirectoryTarget {
    root: PathBuf,
    meta: PathBuf,
    work: WorkDir,
    /// Creates directories with the permissions of `meta`, and without syncing them.
    dirs: DirBuilder,
    /// The file system treats some different names as equal, so a path does not identify its key.
    folds_names: bool,
}

impl DirectoryTarget {
    /// Fails unless `root` is new or empty, or holds an interrupted export that may be resumed.
    pub fn check(root: &Path, force: bool) -> io::Result<()> {
        if files(root).next().is_none() {
            Ok(())
        } else if !root.join(WORK_DIR).join(CHECKPOINT_FILE).exists() {
            Err(io::Error::other("the directory is not empty; choose a new or empty one"))
        } else if force {
            Err(io::Error::other(
                "the directory holds an interrupted export, and --force never deletes a directory; \
                 choose another one to start afresh, or omit --force to resume",
            ))
        } else {
            Ok(())
        }
    }

    /// Fails unless `root` is new or empty.
    pub fn check_empty(root: &Path) -> io::Result<()> {
        if files(root).next().is_none() {
            return Ok(());
        }
        Err(io::Error::other(
            "the directory is not empty, and --snapshot never resumes an export; choose a new or empty one",
        ))
    }

    pub fn open(root: &Path, job: &str, force: bool) -> io::Result<(Box<dyn Target>, Progress)> {
        Self::check(root, force)?;
        let is_new = !root.exists();
        // Without a checkpoint, an empty directory would pass for the export of no keys.
        Self::lock(root, job).inspect_err(|_| _ = is_new && fs::remove_dir(root).is_ok())
    }

    fn lock(root: &Path, job: &str) -> io::Result<(Box<dyn Target>, Progress)> {
        let work = WorkDir::lock(root.join(WORK_DIR))?;
        let meta = work.join(META_DIR);
        // Syncing every file would be too slow, so a checkpoint is valid only until the machine restarts.
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let job = format!("{job} {}", boot.trim());
        let present = files(root).count() as u64;
        let progress = if present == 0 {
            if kind_of(&meta)?.is_some() {
                fs::remove_dir_all(&meta)?;
            }
            Progress::new(&job)
        } else {
            work.load().filter(|it| it.job == job && it.keys <= present).ok_or_else(|| {
                io::Error::other(
                    "cannot resume the export in this directory, because the cluster, the options \
                     or the files have changed, or the machine has restarted; choose another directory",
                )
            })?
        };
        work.save(&progress)?;
        create_real_dir(&meta)?;
        let mut dirs = DirBuilder::new();
        dirs.recursive(true).mode(meta.metadata()?.permissions().mode() & 0o777);
        let folds_names = folds_names(&work);
        Ok((Box::new(Self { root: root.to_owned(), meta, work, dirs, folds_names }), progress))
    }

    /// Stores `record` at the path `names`, or at a variant of it that is free.
    fn store(&self, names: &[String], record: &Record) -> io::Result<()> {
        let mut path = PathBuf::new();
        for (depth, name) in names.iter().enumerate() {
            let is_file = depth + 1 == names.len();
            path.push(name);
            let mut attempt = 0u64;
            while !(if is_file { self.may_write(&path, record)? } else { self.enter(&path)? }) {
                attempt += 1;
                // Directories are shared, whereas many keys may compete for one file name.
                let start = if is_file { xxh3_64(&record.key) >> 32 } else { 0 };
                path.set_file_name(format!("{}~{:x}", shortened(name), start + attempt));
            }
        }
        let meta = self.meta.join(&path);
        if self.folds_names || record.ttl.is_some() || !is_path_of(&path, record) {
            self.dirs.create(meta.parent().unwrap_or(&self.meta))?;
            self.replace(&meta, json_line(&Fields::metadata(record)).as_bytes())?;
        } else if kind_of(&meta)?.is_some() {
            // The key has lost its TTL since an interrupted run.
            fs::remove_file(&meta)?;
        }
        self.replace(&self.root.join(path), &record.value)
    }

    /// Creates the directory `path` if necessary. Returns false if something else has that name.
    fn enter(&self, path: &Path) -> io::Result<bool> {
        if kind_of(&self.meta.join(path))?.is_some_and(|kind| !kind.is_dir()) {
            return Ok(false);
        }
        match kind_of(&self.root.join(path))? {
            Some(kind) => Ok(kind.is_dir()),
            None => self.dirs.create(self.root.join(path)).map(|()| true),
        }
    }

    /// Whether `path` is free, or already belongs to the key of `record`.
    fn may_write(&self, path: &Path, record: &Record) -> io::Result<bool> {
        let meta = self.meta.join(path);
        match (kind_of(&self.root.join(path))?, kind_of(&meta)?) {
            (None, None) => Ok(true),
            (Some(kind), _) if !kind.is_file() => Ok(false),
            (Some(_), None) => Ok(is_path_of(path, record)),
            (_, Some(_)) => Ok(read_metadata(&meta)?.is_some_and(|owner| owner.key == record.key)),
        }
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let temporary = self.work.join(TEMPORARY_FILE);
        recreate(&temporary)?.write_all(content)?;
        fs::rename(temporary, path)
    }
}

impl Target for DirectoryTarget {
    fn write(&mut self, record: &Record) -> io::Result<()> {
        match self.store(&safe_names(&record.key), record) {
            // Some file systems have stricter rules for names.
            Err(error)
                if matches!(error.kind(), ErrorKind::InvalidFilename | ErrorKind::InvalidInput) =>
            {
                self.store(&[format!("key~{:016x}", xxh3_64(&record.key))], record)
            }
            stored => stored,
        }
    }

    fn checkpoint(&mut self, progress: &Progress) -> io::Result<()> {
        self.work.save(progress)
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        // The file exists only if a killed run left it, and the directory is removed only if it is empty.
        let _ = fs::remove_file(self.work.join(TEMPORARY_FILE));
        let _ = fs::remove_dir(&self.meta);
        self.work.remove_checkpoint()
    }
}

fn files(root: &Path) -> impl Iterator<Item = walkdir::DirEntry> {
    walk(root).flatten().filter(|entry| !entry.file_type().is_dir())
}

fn is_path_of(path: &Path, record: &Record) -> bool {
    path.as_os_str().as_encoded_bytes() == record.key
}

/// The type of the entry at `path`, without following a symbolic link.
fn kind_of(path: &Path) -> io::Result<Option<FileType>> {
    match fs::symlink_metadata(path) {
        Ok(metadata) => Ok(Some(metadata.file_type())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the file system ignores letter case or Unicode normalization.
fn folds_names(work: &WorkDir) -> bool {
    let probe = work.join("probe-\u{e9}");
    let folds = recreate(&probe).is_err()
        || ["PROBE-\u{e9}", "probe-e\u{301}"].iter().any(|alias| work.join(alias).exists());
    let _ = fs::remove_file(probe);
    folds
}

/// The components of the preferred path for `key`. Different keys can get the same path.
fn safe_names(key: &[u8]) -> Vec<String> {
    let mut names: Vec<String> = key.split(|&byte| byte == b'/').map(safe_name).collect();
    if names.len() > MAX_DEPTH
        || names.iter().map(|it| it.len() + 1).sum::<usize>() > MAX_PATH_BYTES
    {
        names = vec![safe_name(key)];
    }
    // File systems that ignore case also fold the Kelvin sign into `k`.
    if names[0].trim_end_matches(['.', ' ']).to_lowercase() == WORK_DIR {
        names[0].replace_range(..1, "%2E");
    }
    names
}

/// Percent-encodes separators, control characters, invalid UTF-8 and the names `.` and `..`.
fn safe_name(part: &[u8]) -> String {
    if part.is_empty() {
        return "%".to_owned();
    }
    let is_dots = matches!(part, b"." | b"..");
    let mut name = String::new();
    for chunk in part.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_dots || c.is_control() || matches!(c, '/' | '\\') {
                name.extend(c.encode_utf8(&mut [0; 4]).bytes().map(percent_encode_byte));
            } else {
                name.push(c);
            }
        }
        name.extend(chunk.invalid().iter().copied().map(percent_encode_byte));
    }
    if name.len() > MAX_NAME_BYTES { shortened(&name).to_owned() } else { name }
}

fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(SHORT_NAME_BYTES)]
}
