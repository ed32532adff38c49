//! Simulates power cuts for real processes by undoing their unsynced writes after they are killed.
//!
//! A small library preloaded into every node keeps an undo log of the bytes that each unsynced write replaced
//! (`preload/disk.c` defines the format). The library is compiled at run time, so a C compiler is required.
//!
//! While a marker file exists, the library also injects a disk fault ([`Unsynced::set_fault`]).

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use annulus_runtime::{Disk as _, Random, RealDisk};
use anyhow::{Context, Result, ensure};

const SOURCE: &str = include_str!("../preload/disk.c");
/// Size of an undo record's header: three 8-byte integers.
const HEADER: usize = 24;
/// Unsynced writes reach the disk in pages of this many bytes, in any order.
const PAGE: usize = 4_096;

/// The compiled preload library and the directory with its undo logs.
#[derive(Debug)]
pub struct Unsynced {
    dir: PathBuf,
    library: PathBuf,
}

/// An undo record: the file's length and the overwritten bytes before one write.
struct UndoRecord<'a> {
    offset: u64,
    file_bytes: u64,
    bytes: &'a [u8],
}

impl Unsynced {
    /// Compiles the library into `dir`, which also holds the undo logs. Fails if there is no C compiler.
    pub fn begin(dir: &Path) -> Result<Self> {
        let (source, library) = (dir.join("disk.c"), dir.join("disk.so"));
        write(&source, SOURCE.as_bytes())?;
        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o"])
            .args([&library, &source])
            .args(["-ldl", "-lpthread"])
            .status()
            .context("skipped: power cuts need the C compiler `cc`")?;
        ensure!(compiled.success(), "cc exited with {compiled}");
        Ok(Self { dir: dir.to_owned(), library })
    }

    /// Returns the environment variables that make a process track its files under `data`.
    #[must_use]
    pub fn variables(&self, data: &Path) -> Vec<(String, String)> {
        let variable = |name: &str, path: &Path| (name.to_owned(), path.display().to_string());
        vec![
            variable("LD_PRELOAD", &self.library),
            variable("DISK_DIR", data),
            variable("DISK_UNSYNCED", &self.dir),
        ]
    }

    /// Fails unless the started nodes have loaded the library. Without it, every fault would silently do nothing.
    pub fn check_loaded(&self) -> Result<()> {
        ensure!(
            RealDisk.list(&self.dir)?.iter().any(|name| name.parse::<u64>().is_ok()),
            "--program: the nodes did not load the library that injects disk faults; \
             name a dynamically linked binary, such as the one from `cargo build --release -p annulus`"
        );
        Ok(())
    }

    /// Whether `slow-syncs`, `slow-reads` or `hung-reads` has delayed any call.
    #[must_use]
    pub fn has_delayed(&self) -> bool {
        self.dir.join("delayed").exists()
    }

    /// Turns a fault on or off: `hang` blocks engine writes, `fail` fails engine writes, and `stall` blocks all writes.
    /// `slow-syncs` adds 500 ms to each sync, `slow-reads` adds 200 ms to each engine read, and `hung-reads` blocks those.
    pub fn set_fault(&self, fault: &str, is_on: bool) -> Result<()> {
        let path = self.dir.join(fault);
        if is_on { write(&path, b"") } else { Ok(RealDisk.remove_file(&path)?) }
    }

    /// Undoes unsynced writes to the files under `data`, whose processes must have exited. Each file loses all of them,
    /// the newest ones, or random pages. Returns the number of bytes undone.
    pub fn cut_power(&self, data: &Path, random: &Random) -> Result<u64> {
        let mut paths = BTreeMap::new();
        find_files(data, &mut paths)?;
        let mut lost = 0;
        for record in fs::read_dir(&self.dir)? {
            let record = record?;
            let Some(inode) = record.file_name().to_str().and_then(|name| name.parse::<u64>().ok())
            else {
                continue;
            };
            if let Some(path) = paths.get(&inode) {
                let all = read(&record.path())?;
                let writes = parse_undo_log(&all);
                let kept = Kept::draw(writes.len(), random);
                lost += undo_writes(path, &writes, kept, random)
                    .with_context(|| format!("cannot undo writes to {}", path.display()))?;
            }
            RealDisk.remove_file(&record.path())?;
        }
        Ok(lost)
    }
}

#[expect(clippy::disallowed_methods, reason = "the harness edits the nodes' real files")]
fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    Ok(fs::write(path, bytes)?)
}

#[expect(clippy::disallowed_methods, reason = "the harness edits the nodes' real files")]
fn read(path: &Path) -> Result<Vec<u8>> {
    Ok(fs::read(path)?)
}

fn find_files(dir: &Path, paths: &mut BTreeMap<u64, PathBuf>) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let file_info = entry.metadata()?;
        if file_info.is_dir() {
            find_files(&entry.path(), paths)?;
        } else {
            paths.insert(file_info.ino(), entry.path());
        }
    }
    Ok(())
}

/// Parses undo records, oldest first. A truncated last record is ignored, because its write never happened.
fn parse_undo_log(mut all: &[u8]) -> Vec<UndoRecord<'_>> {
    let number = |at: usize, all: &[u8]| {
        all.get(at..at + 8).and_then(|bytes| Some(u64::from_ne_bytes(bytes.try_into().ok()?)))
    };
    let mut records = Vec::new();
    while let (Some(offset), Some(file_bytes), Some(bytes)) =
        (number(0, all), number(8, all), number(16, all))
    {
        let end = HEADER.saturating_add(usize::try_from(bytes).unwrap_or(usize::MAX));
        let Some(bytes) = all.get(HEADER..end) else { break };
        records.push(UndoRecord { offset, file_bytes, bytes });
        all = &all[end..];
    }
    records
}

/// The unsynced writes to a file that survive the power cut.
#[derive(Clone, Copy, Debug)]
enum Kept {
    Nothing,
    /// The oldest *n* writes survive.
    Oldest(usize),
    /// A random subset of the written pages survives.
    Pages,
}

impl Kept {
    fn draw(writes: usize, random: &Random) -> Self {
        match random.below(3) {
            0 => Self::Nothing,
            1 => Self::Oldest(usize::try_from(random.below(writes as u64 + 1)).unwrap_or(0)),
            _ => Self::Pages,
        }
    }
}

fn undo_writes(
    path: &Path,
    records: &[UndoRecord<'_>],
    kept: Kept,
    random: &Random,
) -> Result<u64> {
    let file = OpenOptions::new().write(true).open(path)?;
    let written = if matches!(kept, Kept::Pages) { read(path)? } else { Vec::new() };
    let oldest = if let Kept::Oldest(oldest) = kept { oldest } else { 0 };
    let mut lost = 0;
    for UndoRecord { offset, file_bytes, bytes } in records.iter().skip(oldest).rev() {
        lost += file.metadata()?.len().saturating_sub(*file_bytes) + bytes.len() as u64;
        file.write_all_at(bytes, *offset)?;
        file.set_len(*file_bytes)?;
    }
    if matches!(kept, Kept::Pages) {
        let synced = read(path)?;
        file.set_len(written.len() as u64)?;
        for (nth, page) in written.chunks(PAGE).enumerate() {
            let at = nth * PAGE;
            if synced.get(at..at + page.len()) != Some(page) && random.below(2) == 0 {
                file.write_all_at(page, at as u64)?;
            }
        }
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(offset: u64, file_bytes: u64, bytes: &[u8]) -> Vec<u8> {
        let numbers = [offset, file_bytes, bytes.len() as u64];
        let header = numbers.iter().flat_map(|number| number.to_ne_bytes());
        header.chain(bytes.iter().copied()).collect()
    }

    #[test]
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    fn library_counts_as_loaded_only_once_it_tracks_a_file() {
        let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let unsynced = Unsynced::begin(dir.path()).unwrap();
        let error = unsynced.check_loaded().unwrap_err().to_string();
        assert!(error.contains("dynamically linked"), "{error}");
        // This test binary stands in for a node: the next test writes a temporary file.
        let mut writer = Command::new(std::env::current_exe().unwrap());
        writer.arg("writes_are_undone_from_newest_to_oldest").env("TMPDIR", data.path());
        assert!(writer.envs(unsynced.variables(data.path())).output().unwrap().status.success());
        unsynced.check_loaded().unwrap();
    }

    #[test]
    fn writes_are_undone_from_newest_to_oldest() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        // Start with "abc", write "X" at 1, write "Y" at 1, then append "long".
        write(&path, b"aYclong").unwrap();
        let mut all = record(1, 3, b"b");
        all.extend(record(1, 3, b"X"));
        all.extend(record(3, 3, b""));
        all.extend(&record(9, 9, b"cut short")[..30]);
        let records = parse_undo_log(&all);
        assert_eq!(records.len(), 3);
        let mut found = Vec::new();
        let all = [Kept::Nothing, Kept::Oldest(1), Kept::Oldest(2), Kept::Oldest(3)];
        for kept in all {
            write(&path, b"aYclong").unwrap();
            undo_writes(&path, &records, kept, &Random::seeded(1)).unwrap();
            found.push(read(&path).unwrap());
        }
        assert_eq!(found, [&b"abc"[..], b"aXc", b"aYc", b"aYclong"]);
    }

    #[test]
    fn power_cut_may_keep_any_subset_of_the_unsynced_pages() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let (old_bytes, new_bytes) = ([b'a'; 3 * PAGE], [b'b'; 5 * PAGE]);
        let record = record(0, old_bytes.len() as u64, &old_bytes);
        let mut found = std::collections::BTreeSet::new();
        for seed in 0..40 {
            write(&path, &new_bytes).unwrap();
            undo_writes(&path, &parse_undo_log(&record), Kept::Pages, &Random::seeded(seed))
                .unwrap();
            let pages: Vec<u8> = read(&path).unwrap().chunks(PAGE).map(|page| page[7]).collect();
            assert!(pages[..3].iter().all(|page| b"ab".contains(page)), "{pages:?}");
            assert!(pages[3..].iter().all(|page| b"b\0".contains(page)), "{pages:?}");
            found.insert(pages);
        }
        assert!(found.len() > 10, "{found:?}");
    }
}
