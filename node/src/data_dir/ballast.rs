//! A file that holds the space which a node needs to start on a full disk (N4).
//!
//! A start rewrites the identity, begins a log segment, and flushes the rows that the engine recovers from its journal.
//! The ballast grows with the engine until it covers that flush, so a node with little data has a small one.
//!
//! Only a start releases the ballast. If a running node did, the program that is filling the disk would take that space
//! too. The file is never read or synced, and a missing or short one grows back when there is room.

use std::io;
use std::path::Path;

use annulus_runtime::{Disk, Env, Open};

const NAME: &str = "ballast";
/// Covers the small files and the first log segments, which are short on a full disk.
const BASE_BYTES: u64 = 2 << 20;
/// The file repeats a random chunk, which is as long as the unit that ZFS and Btrfs compress.
const CHUNK_BYTES: u64 = 128 << 10;
/// One call writes at most this much, so that it hardly delays the next check of the free space.
const MAX_STEP_BYTES: u64 = 4 << 20;

/// Removes the ballast if a start might not fit in the `free_bytes`. The caller must hold the directory's lock.
pub(super) fn release_if_needed(disk: &dyn Disk, dir: &Path, free_bytes: u64) -> io::Result<()> {
    let path = dir.join(NAME);
    let Ok(bytes) = disk.open(&path, Open::Read).and_then(|file| file.len()) else { return Ok(()) };
    if free_bytes >= 2 * bytes {
        return Ok(());
    }
    tracing::warn!(free_bytes, bytes, "the disk is full: removing the ballast file to start");
    disk.remove_file(&path)?;
    // Some file systems reuse the blocks only once the removal is durable.
    disk.sync_dir(dir)
}

/// Extends the ballast by at most `room_bytes`, towards the size for a start that flushes `flush_bytes`.
pub(crate) fn grow(env: &Env, dir: &Path, flush_bytes: u64, room_bytes: u64) -> io::Result<()> {
    if room_bytes < CHUNK_BYTES {
        return Ok(());
    }
    let path = dir.join(NAME);
    let mode = if env.disk.exists(&path)? { Open::Write } else { Open::CreateNew };
    let file = env.disk.open(&path, mode)?;
    let bytes = file.len()?;
    let missing_bytes = (BASE_BYTES + flush_bytes).saturating_sub(bytes);
    let chunks = missing_bytes.min(room_bytes).min(MAX_STEP_BYTES) / CHUNK_BYTES;
    if chunks == 0 {
        return Ok(());
    }
    let chunk: Vec<u8> =
        (0..CHUNK_BYTES / 8).flat_map(|_| env.random.u64().to_le_bytes()).collect();
    (0..chunks).try_for_each(|nth| file.write_all_at(&chunk, bytes + nth * CHUNK_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn ballast_grows_within_its_room_and_is_released_only_on_a_full_disk() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        let env = Env::real().unwrap();
        let bytes = || env.disk.open(&dir.join(NAME), Open::Read).and_then(|file| file.len()).ok();
        release_if_needed(&*env.disk, dir, 0).unwrap();
        grow(&env, dir, MIB, MIB).unwrap();
        assert_eq!(bytes(), Some(MIB));
        grow(&env, dir, MIB, 100 * MIB).unwrap();
        release_if_needed(&*env.disk, dir, 100 * MIB).unwrap();
        assert_eq!(bytes(), Some(BASE_BYTES + MIB));
        release_if_needed(&*env.disk, dir, MIB).unwrap();
        grow(&env, dir, MIB, 0).unwrap();
        assert_eq!(bytes(), None);
    }
}
