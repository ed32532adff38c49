//! Selects the local files that the demo imports, in path order and up to a limit.
//!
//! Symbolic links are not followed, and nothing is modified. Skipped files are counted and reported, so that the demo
//! does not overstate what it tested.

use std::path::{Path, PathBuf};

use annulus_runtime::Disk;
use annulus_runtime::disk::read_file;
use annulus_types::limits::{KEY_BYTES, VALUE_BYTES};
use bytes::Bytes;

use super::text::grouped;
use crate::cluster::UsageError;

pub(super) const MAX_FILES: usize = 5_000;
pub(super) const MAX_BYTES: u64 = 64 * 1024 * 1024;
/// The scan stops after this many files, even if it has not counted all skipped files.
const MAX_VISITED: u64 = 200_000;

/// A file that is stored as a key and value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SourceFile {
    /// The path relative to the source directory.
    pub(super) key: String,
    pub(super) data: Bytes,
}

/// The number of skipped files, by reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Skipped {
    /// Files larger than the maximum value size.
    pub(super) too_large: u64,
    /// Files beyond the demo's limit on file count or total size.
    pub(super) beyond: u64,
    /// Files that are unreadable, or whose path is not a valid key.
    pub(super) unreadable: u64,
    /// Whether the scan stopped early, so that the counts are lower bounds.
    pub(super) more: bool,
}

/// The files to import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) root: PathBuf,
    /// Sorted by path.
    pub(super) files: Vec<SourceFile>,
    /// The total size of `files`.
    pub(super) bytes: u64,
    pub(super) skipped: Skipped,
}

impl Skipped {
    /// A one-line summary, which is empty if nothing was skipped.
    pub(super) fn line(&self) -> String {
        let mut parts = Vec::new();
        if self.beyond > 0 {
            let more = if self.more { " or more" } else { "" };
            parts.push(format!("{}{more} over the demo's limits", grouped(self.beyond)));
        }
        if self.too_large > 0 {
            parts.push(format!("{} larger than 1 MiB", grouped(self.too_large)));
        }
        if self.unreadable > 0 {
            parts.push(format!("{} unreadable or with an unusable name", grouped(self.unreadable)));
        }
        if parts.is_empty() { String::new() } else { format!("skipped: {}", parts.join(", ")) }
    }
}

/// Selects files from `from`. The default is Cargo's registry sources, or else the current directory, or else
/// `/usr/share`.
pub(super) fn pick(disk: &dyn Disk, from: Option<PathBuf>) -> anyhow::Result<Selection> {
    let candidates = match from {
        Some(dir) => vec![dir],
        None => crate_sources().into_iter().chain([".".into(), "/usr/share".into()]).collect(),
    };
    for root in &candidates {
        if root.is_dir() {
            let picked = pick_from(disk, root);
            if !picked.files.is_empty() {
                return Ok(picked);
            }
        }
    }
    let places: Vec<String> = candidates.iter().map(|dir| dir.display().to_string()).collect();
    Err(UsageError(format!(
        "no files to import in {}; choose a directory with --from",
        places.join(" or ")
    ))
    .into())
}

fn crate_sources() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let cargo = set("CARGO_HOME").map(PathBuf::from);
    let cargo = cargo.or_else(|| Some(PathBuf::from(set("HOME")?).join(".cargo")))?;
    Some(cargo.join("registry").join("src"))
}

/// A directory entry that has not been visited yet.
struct Entry {
    path: PathBuf,
    is_dir: bool,
}

fn pick_from(disk: &dyn Disk, root: &Path) -> Selection {
    let mut picked = Selection {
        root: root.to_owned(),
        files: Vec::new(),
        bytes: 0,
        skipped: Skipped::default(),
    };
    let mut visited = 0;
    let mut is_full = false;
    let mut waiting = vec![Entry { path: root.to_owned(), is_dir: true }];
    while let Some(entry) = waiting.pop() {
        if entry.is_dir {
            match entries(&entry.path) {
                Ok(entries) => waiting.extend(entries.into_iter().rev()),
                Err(_) => picked.skipped.unreadable += 1,
            }
            continue;
        }
        visited += 1;
        if visited > MAX_VISITED {
            picked.skipped.more = true;
            break;
        }
        is_full = is_full || picked.files.len() >= MAX_FILES;
        if is_full {
            picked.skipped.beyond += 1;
            continue;
        }
        let Some(key) = key_of(root, &entry.path) else {
            picked.skipped.unreadable += 1;
            continue;
        };
        let Ok(about) = std::fs::symlink_metadata(&entry.path) else {
            picked.skipped.unreadable += 1;
            continue;
        };
        if about.len() > VALUE_BYTES as u64 {
            picked.skipped.too_large += 1;
        } else if picked.bytes + about.len() > MAX_BYTES {
            is_full = true;
            picked.skipped.beyond += 1;
        } else {
            match read_file(disk, &entry.path, VALUE_BYTES as u64) {
                Ok(data) => {
                    picked.bytes += data.len() as u64;
                    picked.files.push(SourceFile { key, data: data.into() });
                }
                Err(_) => picked.skipped.unreadable += 1,
            }
        }
    }
    picked
}

/// The files and directories in `dir`, sorted by name.
fn entries(dir: &Path) -> std::io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    // Bypass `Disk`: user directories may contain links and unusual names.
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() || kind.is_file() {
            entries.push(Entry { path: entry.path(), is_dir: kind.is_dir() });
        }
    }
    entries.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(entries)
}

fn key_of(root: &Path, path: &Path) -> Option<String> {
    let below = path.strip_prefix(root).ok()?.to_str()?;
    (!below.is_empty() && below.len() <= KEY_BYTES).then(|| below.to_owned())
}

#[cfg(test)]
mod tests {
    use annulus_runtime::{Env, Open};

    use super::*;

    fn write(env: &Env, path: &Path, len: usize) {
        if let Some(dir) = path.parent() {
            env.disk.create_dir_all(dir).unwrap();
        }
        let file = env.disk.open(path, Open::CreateNew).unwrap();
        file.write_all_at(&vec![7; len], 0).unwrap();
    }

    #[test]
    fn files_are_selected_in_path_order_and_skipped_files_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        for (name, len) in [("b/2", 20), ("b/1", 0), ("a", 1), ("c", VALUE_BYTES + 1)] {
            write(&env, &dir.path().join(name), len);
        }
        std::os::unix::fs::symlink("a", dir.path().join("link")).unwrap();
        let picked = pick(env.disk.as_ref(), Some(dir.path().to_owned())).unwrap();
        let keys: Vec<&str> = picked.files.iter().map(|file| file.key.as_str()).collect();
        assert_eq!(keys, ["a", "b/1", "b/2"]);
        assert_eq!(picked.bytes, 21);
        assert_eq!(picked.skipped, Skipped { too_large: 1, ..Skipped::default() });
        assert_eq!(picked.skipped.line(), "skipped: 1 larger than 1 MiB");
    }

    #[test]
    fn selection_stops_at_the_byte_limit() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        for n in 0..66 {
            write(&env, &dir.path().join(format!("{n:02}")), VALUE_BYTES);
        }
        let picked = pick(env.disk.as_ref(), Some(dir.path().to_owned())).unwrap();
        assert_eq!((picked.files.len(), picked.bytes), (64, MAX_BYTES));
        assert_eq!(picked.skipped, Skipped { beyond: 2, ..Skipped::default() });
    }

    #[test]
    fn empty_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        let error = pick(env.disk.as_ref(), Some(dir.path().to_owned())).unwrap_err();
        assert!(error.is::<UsageError>(), "{error:#}");
    }
}
