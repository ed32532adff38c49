//! The free disk space, and how much of it a compaction may use.

use std::path::Path;

use annulus_runtime::{Disk as _, RealDisk};
use annulus_types::DiskReserve;

#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) free: u64,
    /// The node refuses new data at about this much free space.
    pub(super) reserve: u64,
}

impl Room {
    pub(super) const UNLIMITED: Self = Self { free: 1 << 60, reserve: 1 << 30 };

    pub(super) fn measure(dir: &Path, reserve: DiskReserve) -> Self {
        match RealDisk.space(dir) {
            Ok(space) if space.total > 0 => {
                let reserve = reserve.on(space.total).left_by_rewrite();
                Self { free: space.free, reserve }
            }
            // A compaction that meets the end of such a disk still removes its output.
            _ => Self::UNLIMITED,
        }
    }

    /// Whether merges must stay small, so that they will fit in the reserve.
    pub(super) fn is_short(self) -> bool {
        self.free < 2 * self.reserve
    }

    /// Whether the node refuses new data or is about to, which justifies much work for little space.
    pub(super) fn is_full(self) -> bool {
        self.free < self.reserve + self.reserve / 4
    }

    /// The space that a compaction leaves to the log, to flushes and to its own manifest.
    pub(super) fn margin(self) -> u64 {
        (self.free / 3).clamp(self.reserve / 128, self.reserve / 4)
    }

    /// Whether a copy of that much input fits.
    pub(super) fn fits(self, bytes: u64) -> bool {
        bytes + bytes / 16 + self.margin() < self.free
    }
}
