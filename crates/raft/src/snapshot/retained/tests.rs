//! Tests of retained snapshots: naming, power failures and corruption.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_runtime::{Blocking, Random};
use annulus_simulated::SimDisk;
use annulus_wal::EntryId;

use super::*;
use crate::snapshot::files::{FileReader, FileWriter, file_head};
use crate::snapshot::store::SnapshotStore;
use crate::types::group_state::GroupState;
use crate::types::log_id;

const ROOT: &str = "/data/snapshots";
const MINE: StreamId = StreamId { group: GroupId(5), replica: ReplicaId(13) };
const OTHERS: StreamId = StreamId { group: GroupId(6), replica: ReplicaId(13) };

fn store(disk: &SimDisk) -> Arc<SnapshotStore> {
    SnapshotStore::open(Arc::new(disk.clone()), ROOT.into(), Blocking::Inline, 0, true)
}

/// Writes and retains a snapshot up to entry `index`.
async fn write_and_retain(
    store: &Arc<SnapshotStore>,
    stream: StreamId,
    index: u8,
) -> io::Result<()> {
    let snapshot_dir = store.reserve_dir(stream.group, u64::from(index));
    snapshot_dir.create().await?;
    let mut files = Vec::new();
    for id in [1, 2] {
        let mut writer = FileWriter::create(store.disk().as_ref(), snapshot_dir.path(), id)?;
        writer.write(&file_head())?;
        writer.write(&[index; 700])?;
        files.push(writer.finish(id));
    }
    let last = EntryId { term: 1, leader: ReplicaId(11), index: u64::from(index) };
    let state = GroupState { applied: Some(log_id(last)), ..GroupState::default() };
    let stored =
        StoredSnapshot::seal(snapshot_dir, Manifest { group: stream.group, state, files }).await?;
    sync(&stored).await?;
    retain(&stored, stream).await
}

/// A disk with a retained snapshot up to entry 5.
async fn disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(Random::seeded(seed));
    disk.create_dir_all(Path::new("/data")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    write_and_retain(&store(&disk), MINE, 5).await.unwrap();
    assert_eq!(retained(&disk, MINE).unwrap(), Some(5));
    disk
}

/// Reads all files of a replica's retained snapshot and returns its last index.
fn retained(disk: &SimDisk, stream: StreamId) -> io::Result<Option<u64>> {
    let Some(dir) = find(disk, Path::new(ROOT), stream)? else { return Ok(None) };
    let manifest = Manifest::load(disk, &dir)?;
    for entry in &manifest.files {
        let mut reader = FileReader::open(disk, &dir, *entry)?;
        while !reader.is_finished() {
            reader.chunk()?;
        }
    }
    Ok(Some(manifest.last().map_err(invalid)?.index))
}

fn names(disk: &SimDisk) -> Vec<String> {
    disk.list(Path::new(ROOT)).unwrap()
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn directory_name_encodes_the_replica_and_a_sequence_number() {
    let name = RetainedName { stream: MINE, number: 2 };
    assert_eq!(name.to_string(), "kept-5-13-2");
    assert_eq!(RetainedName::parse("kept-5-13-2"), Some(name));
    let others = [
        "5-40-0",
        "kept-",
        "kept-5-13",
        "kept-5-13-2-1",
        "kept-5-13-2 ",
        "kept-5-13-x",
        "kept-+5-13-2",
        "kept-05-13-2",
    ];
    for other in others {
        assert_eq!(RetainedName::parse(other), None, "{other}");
    }

    let all = owned(&["5-40-0", "kept-5-13-10", "kept-5-13-9", "kept-5-14-11", "kept-6-13-12"]);
    assert_eq!(RetainedName::newest(&all, MINE), Some(RetainedName { stream: MINE, number: 10 }));
    assert_eq!(RetainedName::next(&all, MINE).to_string(), "kept-5-13-11");
    assert_eq!(RetainedName::newest(&all[..1], MINE), None);
    assert_eq!(RetainedName::next(&all[..1], MINE).to_string(), "kept-5-13-1");
}

#[tokio::test]
async fn new_snapshot_replaces_only_the_snapshot_of_the_same_replica() {
    let disk = disk(1).await;
    let store = store(&disk);
    write_and_retain(&store, OTHERS, 7).await.unwrap();
    write_and_retain(&store, MINE, 9).await.unwrap();
    assert_eq!(
        (retained(&disk, MINE).unwrap(), retained(&disk, OTHERS).unwrap()),
        (Some(9), Some(7))
    );
    assert_eq!(names(&disk), ["kept-5-13-2", "kept-6-13-1"]);
}

#[tokio::test]
async fn startup_keeps_only_retained_snapshots_of_known_replicas() {
    let disk = disk(2).await;
    write_and_retain(&store(&disk), OTHERS, 7).await.unwrap();
    disk.create_dir_all(&Path::new(ROOT).join("5-9-0")).unwrap();
    let store = store(&disk);
    assert_eq!(names(&disk), ["kept-5-13-1", "kept-6-13-1"]);
    store.remove_orphans(|stream| stream == MINE);
    assert_eq!(names(&disk), ["kept-5-13-1"]);
    assert_eq!((retained(&disk, MINE).unwrap(), retained(&disk, OTHERS).unwrap()), (Some(5), None));
}

/// Retaining a snapshot takes 16 disk operations, and removing the old one takes 4.
const STEPS: u64 = 20;

/// Cuts the power after each step of retaining a snapshot up to entry 9. With `kill_first`, kills the process at that
/// step and cuts the power after the restart. Returns, per step, whether the call succeeded and which index survived.
async fn left_after_each_step(seed: u64, kill_first: bool) -> Vec<(bool, u64)> {
    let mut seen = Vec::new();
    for steps in 0..=STEPS {
        let disk = disk(seed).await;
        let store_of_first = store(&disk);
        disk.fail_after_changes(steps);
        let is_done = write_and_retain(&store_of_first, MINE, 9).await.is_ok();
        if kill_first {
            disk.kill();
            store(&disk).remove_orphans(|stream| stream == MINE);
        }
        disk.crash();
        let left = retained(&disk, MINE).unwrap();
        seen.push((is_done, left.expect("a retained snapshot always survives")));
        // The next retained snapshot replaces all leftovers.
        let store = store(&disk);
        write_and_retain(&store, MINE, 10).await.unwrap();
        assert_eq!((retained(&disk, MINE).unwrap(), names(&disk).len()), (Some(10), 1));
    }
    seen
}

#[tokio::test]
async fn power_failure_leaves_either_the_old_or_the_new_snapshot() {
    for kill_first in [false, true] {
        let mut seen = BTreeSet::new();
        for seed in 0..20 {
            seen.extend(left_after_each_step(seed, kill_first).await);
        }
        let possible = BTreeSet::from([(false, 5), (false, 9), (true, 9)]);
        assert_eq!(seen, possible, "the new snapshot survives whenever the call succeeded");
    }
}

#[tokio::test]
async fn flipped_byte_in_a_retained_snapshot_is_detected() {
    let disk = disk(3).await;
    let dir = find(&disk, Path::new(ROOT), MINE).unwrap().unwrap();
    let files = disk.list(&dir).unwrap();
    assert_eq!(files, ["1.rows", "2.rows", "manifest"]);
    for file in files {
        let path = dir.join(&file);
        let bytes = disk.open(&path, Open::Read).unwrap().len().unwrap();
        for at in 0..bytes {
            disk.flip_byte(&path, at).unwrap();
            let wrong = retained(&disk, MINE).unwrap_err();
            assert_eq!(wrong.kind(), io::ErrorKind::InvalidData, "{file} {at}");
            disk.flip_byte(&path, at).unwrap();
        }
    }
    assert_eq!(retained(&disk, MINE).unwrap(), Some(5));
}

#[tokio::test]
async fn snapshot_is_released_only_on_a_tight_disk_and_after_a_checkpoint() {
    let disk = disk(1).await;
    let store = store(&disk);
    store.set_reserve_bytes(1 << 20);
    for (free, checkpoint, expected) in
        [(1 << 30, 5, Some(5)), (1 << 20, 4, Some(5)), (1 << 20, 5, None)]
    {
        disk.set_space(free, 1 << 30);
        release_if_tight(&store, [(MINE, checkpoint), (OTHERS, 9)].into()).await.unwrap();
        assert_eq!(
            retained(&disk, MINE).unwrap(),
            expected,
            "{free} bytes, checkpoint {checkpoint}"
        );
    }
}
