//! Exports to a JSON lines or CSV file.
//!
//! The rows go to `PATH.kvctl/partial`, which is renamed to `PATH` at the end. A checkpoint records the synced length
//! of that file, and a resumed export truncates it to that length. An export with `--force` or `--snapshot` never
//! resumes, so it removes its rows when it fails.

use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::checkpoint::{Progress, Target, WorkDir, recreate};
use super::rows::{Layout, Rows};
use crate::files::sync_parent;
use crate::import::directory::{CHECKPOINT_FILE, WORK_DIR};
use crate::record::Record;

const PARTIAL_FILE: &str = "partial";
/// An interrupted export that nobody has resumed for this long is removed by the next export in its directory.
const ABANDONED_AFTER: Duration = Duration::from_hours(7 * 24);

pub struct FileTarget {
    path: PathBuf,
    force: bool,
    rows: Rows,
    work: Partial,
}

/// The work directory, which is removed on drop unless it holds rows to resume from.
struct Partial {
    dir: WorkDir,
    is_resumable: bool,
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.is_resumable {
            // The next export to this path replaces whatever remains.
            let _ = fs::remove_file(self.dir.join(PARTIAL_FILE));
            let _ = self.dir.remove_checkpoint();
        }
    }
}

impl FileTarget {
    pub fn open(
        path: &Path,
        layout: Layout,
        job: &str,
        force: bool,
    ) -> io::Result<(Box<dyn Target>, Progress)> {
        check_replaceable(path, force)?;
        let dir = WorkDir::lock(work_dir_of(path))?;
        let partial = dir.join(PARTIAL_FILE);
        let length =
            fs::symlink_metadata(&partial).ok().filter(|it| it.is_file()).map(|it| it.len());
        let is_intact = |it: &Progress| it.file_bytes > 0 && Some(it.file_bytes) <= length;
        let saved = dir.load().filter(|it| !force && it.job == job && is_intact(it));
        let work = Partial { dir, is_resumable: saved.is_some() };
        let progress = saved.unwrap_or_else(|| Progress::new(job));
        let mut file = if work.is_resumable {
            File::options().write(true).open(&partial)?
        } else {
            // Remove another job's checkpoint before its rows, and the rows before anything needs space.
            work.dir.remove_checkpoint()?;
            let file = recreate(&partial)?;
            work.dir.save(&progress)?;
            file
        };
        file.set_len(progress.file_bytes)?;
        file.seek(SeekFrom::End(0))?;
        let has_header = layout.has_header && !work.is_resumable;
        let rows = Rows::new(file, Layout { has_header, ..layout })?;
        Ok((Box::new(Self { path: path.to_owned(), force, rows, work }), progress))
    }
}

impl Target for FileTarget {
    fn write(&mut self, record: &Record) -> io::Result<()> {
        self.rows.write(record)
    }

    fn checkpoint(&mut self, progress: &Progress) -> io::Result<()> {
        if self.force || progress.is_snapshot {
            return Ok(());
        }
        let file = self.rows.flush()?;
        file.sync_data()?;
        self.work.dir.save(&Progress { file_bytes: file.metadata()?.len(), ..progress.clone() })?;
        self.work.is_resumable = progress.keys > 0;
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        let file = self.rows.flush()?;
        if let Ok(replaced) = fs::metadata(&self.path) {
            let mode = file.metadata()?.permissions().mode() & replaced.permissions().mode();
            // Some file systems have no permissions.
            let _ = file.set_permissions(fs::Permissions::from_mode(mode));
        }
        file.sync_all()?;
        check_replaceable(&self.path, self.force)?;
        fs::rename(self.work.dir.join(PARTIAL_FILE), &self.path)?;
        self.work.is_resumable = false;
        // The directory may be unreadable.
        let _ = sync_parent(&self.path);
        Ok(())
    }
}

pub fn check_replaceable(path: &Path, force: bool) -> io::Result<()> {
    if !force && fs::symlink_metadata(path).is_ok() {
        return Err(io::Error::other(
            "the file exists; pass --force to replace it, which discards its contents",
        ));
    }
    Ok(())
}

pub fn work_dir_of(path: &Path) -> PathBuf {
    let mut work = path.as_os_str().to_owned();
    work.push(WORK_DIR);
    work.into()
}

fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Removes the abandoned exports of `cluster` next to `path`, and returns their work directories. Exports with a date
/// in their name are never run again, so nothing else would remove them. The rows of another cluster stay, because they
/// may be all that is left of it.
pub fn remove_abandoned(path: &Path, cluster: &str) -> Vec<PathBuf> {
    let is_abandoned = |work: &PathBuf| {
        let age =
            |name| fs::symlink_metadata(work.join(name)).ok()?.modified().ok()?.elapsed().ok();
        work.as_os_str().as_encoded_bytes().ends_with(WORK_DIR.as_bytes())
            && [PARTIAL_FILE, CHECKPOINT_FILE]
                .into_iter()
                .all(|name| age(name) > Some(ABANDONED_AFTER))
    };
    let remove = |work: &PathBuf| {
        let Ok(dir) = WorkDir::lock(work.clone()) else { return false };
        if dir.load().is_none_or(|saved| saved.job.split(' ').next() != Some(cluster)) {
            return false;
        }
        drop(Partial { dir, is_resumable: false });
        !work.exists()
    };
    let neighbours = fs::read_dir(parent_of(path)).into_iter().flatten().flatten();
    neighbours.map(|entry| entry.path()).filter(is_abandoned).filter(remove).collect()
}
