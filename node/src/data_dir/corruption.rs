//! The corruption that this node has found, and the corrupt files that it has set aside.
//!
//! The history is kept in a file for a week, so that a fault is still reported after it has healed. Files are set aside
//! only while the log and the engine open, so they are listed once. All functions that write block on disk I/O.

use std::io;
use std::path::{Path, PathBuf};

use annulus_proto::v1;
use annulus_runtime::{Disk, Env, Open};
use annulus_types::GroupId;
use parking_lot::Mutex;

use crate::data_dir::records;

/// Holds a `CorruptionHistory`.
pub(crate) const FILE: &str = "corruption";
const KEEP_MS: u64 = 7 * 24 * 60 * 60 * 1_000;
const MAX_ENTRIES: usize = 100;

pub(crate) struct CorruptionLog {
    env: Env,
    dir: PathBuf,
    history: Mutex<Vec<v1::Corruption>>,
    copies: Mutex<Vec<v1::DamagedCopy>>,
}

impl CorruptionLog {
    /// Call this once the log and the engine are open. An unreadable history counts as empty.
    pub(crate) fn open(env: &Env, dir: &Path) -> io::Result<Self> {
        let disk = &*env.disk;
        let stored: v1::CorruptionHistory = records::read(disk, dir, FILE).unwrap_or_default();
        let mut history = stored.corruptions;
        history.iter_mut().for_each(|it| it.awaits_restart = false);
        let mut copies = Vec::new();
        for parent in [dir.to_owned(), dir.join("log")] {
            for name in disk.list(&parent)?.into_iter().filter(|name| is_damaged_copy(name)) {
                let path = parent.join(name);
                let bytes = size_of(disk, &path);
                copies.push(v1::DamagedCopy { path: path.display().to_string(), bytes });
            }
        }
        let (history, copies) = (Mutex::new(history), Mutex::new(copies));
        Ok(Self { env: env.clone(), dir: dir.to_owned(), history, copies })
    }

    /// The corruption of the last week, oldest first.
    pub(crate) fn recent(&self) -> Vec<v1::Corruption> {
        let (mut history, now_ms) = (self.history.lock(), self.env.clock.wall_ms());
        history.retain(|it| it.awaits_restart || now_ms.saturating_sub(it.found_at_ms) < KEEP_MS);
        history.clone()
    }

    /// Adds an entry, or adds groups to the entry for the same place.
    pub(crate) fn record(&self, place: &str, groups: &[GroupId], awaits_restart: bool) {
        let before = self.recent();
        let mut corruptions = before.clone();
        if corruptions.iter().all(|it| it.place != place) {
            corruptions.drain(..before.len().saturating_sub(MAX_ENTRIES - 1));
            let (place, found_at_ms) = (place.to_owned(), self.env.clock.wall_ms());
            corruptions.push(v1::Corruption { found_at_ms, place, ..Default::default() });
        }
        for entry in corruptions.iter_mut().filter(|it| it.place == place) {
            entry.groups.extend(groups.iter().map(|group| group.0));
            entry.groups.sort_unstable();
            entry.groups.dedup();
            entry.awaits_restart = awaits_restart;
        }
        if corruptions != before {
            self.history.lock().clone_from(&corruptions);
            let history = v1::CorruptionHistory { corruptions };
            if let Err(error) = records::write(&*self.env.disk, &self.dir, FILE, &history) {
                tracing::warn!(%error, file = FILE, "failed to update a file");
            }
        }
    }

    pub(crate) fn copies(&self) -> Vec<v1::DamagedCopy> {
        self.copies.lock().clone()
    }

    /// Forgets whatever an operator has deleted.
    pub(crate) fn refresh(&self) {
        let is_gone = |path: &Path| matches!(self.env.disk.exists(path), Ok(false));
        if !self.recent().is_empty() && is_gone(&self.dir.join(FILE)) {
            self.history.lock().retain(|it| it.awaits_restart);
        }
        let mut copies = self.copies();
        copies.retain(|copy| !is_gone(Path::new(&copy.path)));
        *self.copies.lock() = copies;
    }

    /// A copy that cannot be deleted stays listed.
    pub(crate) fn delete_copies(&self) -> io::Result<()> {
        let disk = &*self.env.disk;
        for v1::DamagedCopy { path, bytes } in self.copies() {
            let at = Path::new(&path);
            if disk.list(at).is_ok() { disk.remove_dir_all(at) } else { disk.remove_file(at) }?;
            tracing::info!(path, bytes, "deleted a corrupt copy that is no longer needed");
            self.copies.lock().retain(|copy| copy.path != path);
        }
        Ok(())
    }
}

/// Matches only the names that the node gives, so that an operator's own copies are safe.
fn is_damaged_copy(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    match name.split_once(".damaged") {
        Some(("engine-fjall" | "engine-sled", rest)) => {
            rest.strip_prefix("-table-").or(rest.strip_prefix('-')).is_some_and(is_number)
        }
        Some((segment, "")) => segment.strip_suffix(".wal").is_some(),
        _ => false,
    }
}

/// The size of a file, or of the files below a directory. Unreadable ones count as empty.
fn size_of(disk: &dyn Disk, path: &Path) -> u64 {
    match disk.list(path) {
        Ok(names) => names.iter().map(|name| size_of(disk, &path.join(name))).sum(),
        Err(_) => disk.open(path, Open::Read).and_then(|file| file.len()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::RealDisk;
    use annulus_runtime::disk::replace_file;

    use super::*;

    #[test]
    fn history_survives_a_restart_and_only_the_copies_that_the_node_made_are_deleted() {
        let (dir, env) = (tempfile::tempdir().unwrap(), Env::real().unwrap());
        let dir = dir.path();
        let kept = ["engine-fjall.damaged-1.bak", "engine-fjall.damaged-mine", "log/1.wal"];
        let copies =
            ["engine-sled.damaged-2/db", "engine-fjall.damaged-table-7", "log/2.wal.damaged"];
        for path in kept.iter().chain(&copies).map(|name| dir.join(name)) {
            let (parent, name) = (path.parent().unwrap(), path.file_name().unwrap());
            RealDisk.create_dir_all(parent).unwrap();
            replace_file(&RealDisk, parent, name.to_str().unwrap(), b"four").unwrap();
        }
        let log = CorruptionLog::open(&env, dir).unwrap();
        log.record("table", &[GroupId(3)], true);
        log.record("table", &[GroupId(2), GroupId(3)], true);
        assert!(log.recent()[0].awaits_restart);

        let log = CorruptionLog::open(&env, dir).unwrap();
        let [entry] = &log.recent()[..] else { panic!("{:?}", log.recent()) };
        assert_eq!((&entry.groups[..], entry.awaits_restart), (&[2, 3][..], false));
        assert_eq!(log.copies().iter().map(|copy| copy.bytes).collect::<Vec<_>>(), [4; 3]);
        log.delete_copies().unwrap();
        let exists = |name: &str| RealDisk.exists(&dir.join(name)).unwrap();
        assert_eq!((kept.map(exists), copies.map(exists)), ([true; 3], [false; 3]));

        RealDisk.remove_file(&dir.join(FILE)).unwrap();
        log.refresh();
        assert_eq!((log.recent(), log.copies()), (vec![], vec![]));
    }
}
