//! The node's recent crashes, for the finding `node-crashing`.
//!
//! A node that has started stores its boot counter in a marker file. An orderly shutdown removes the file, which works
//! even on a full disk. The next start counts a crash only if the marker names the boot just before it, so the boots of
//! a release that ignores the file never count.
//!
//! All functions that take a disk block. A file that cannot be read or written never stops the node.

use std::io;
use std::path::Path;

use annulus_runtime::Disk;
use prost::Message;

use crate::data_dir::records;

/// Holds the boot counter, as a `google.protobuf.UInt64Value`.
const MARKER: &str = "running";
pub(crate) const FILE: &str = "crashes";
const MAX_CRASHES: usize = 16;
const WINDOW_MS: u64 = 3_600_000;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Crashes {
    /// The Unix times of the starts that followed them, oldest first.
    #[prost(uint64, repeated, tag = "1")]
    at_ms: Vec<u64>,
}

impl Crashes {
    /// Loads the list, and adds to it if the boot before `boot` has crashed.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path, boot: u64, now_ms: u64) -> Self {
        let mut crashes: Self = records::read(disk, dir, FILE).unwrap_or_default();
        if records::read::<u64>(disk, dir, MARKER)
            .is_ok_and(|marked| boot.checked_sub(marked) == Some(1))
        {
            crashes.at_ms.push(now_ms);
            crashes.at_ms.drain(..crashes.at_ms.len().saturating_sub(MAX_CRASHES));
            if let Err(error) = records::write(disk, dir, FILE, &crashes) {
                tracing::warn!(%error, "failed to store the times of this node's crashes");
            }
        }
        crashes
    }

    /// Those of the last hour. A time far in the future comes from a wrong clock.
    pub(crate) fn recent(&self, now_ms: u64) -> Vec<u64> {
        self.at_ms.iter().copied().filter(|at_ms| at_ms.abs_diff(now_ms) < WINDOW_MS).collect()
    }
}

pub(crate) fn mark_running(disk: &dyn Disk, dir: &Path, boot: u64) {
    if let Err(error) = records::write(disk, dir, MARKER, &boot) {
        tracing::warn!(%error, "failed to mark the node as running, so its next crash will not be counted");
    }
}

pub(crate) fn mark_stopped(disk: &dyn Disk, dir: &Path) {
    if let Err(error) = disk.remove_file(&dir.join(MARKER)).and_then(|()| disk.sync_dir(dir))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "failed to mark the node as stopped, so this shutdown may count as a crash");
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::RealDisk;

    use super::*;

    /// Boot N starts at N ms.
    fn start(dir: &Path, boot: u64) -> Crashes {
        let crashes = Crashes::open(&RealDisk, dir, boot, boot);
        mark_running(&RealDisk, dir, boot);
        crashes
    }

    #[test]
    fn only_a_start_that_directly_follows_a_crash_counts() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        assert!(start(dir, 5).at_ms.is_empty(), "an upgrade");
        assert_eq!(start(dir, 6).at_ms, [6]);
        mark_stopped(&RealDisk, dir);
        assert_eq!(start(dir, 7).at_ms, [6], "an orderly restart");
        assert_eq!(start(dir, 9).at_ms, [6], "an older release ran in between");
        let crashes = start(dir, 10);
        assert_eq!(crashes.recent(WINDOW_MS + 6), [10]);
        assert_eq!(crashes.encode_to_vec(), [10, 2, 6, 10], "the stored format");

        records::write(&RealDisk, dir, FILE, &Crashes { at_ms: vec![1; MAX_CRASHES] }).unwrap();
        assert_eq!(start(dir, 11).at_ms[MAX_CRASHES - 2..], [1, 11]);
        assert!(start(&dir.join("missing"), 12).at_ms.is_empty(), "nothing can be written");
    }
}
