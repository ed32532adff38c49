//! The fault model of the simulated disk. `crates/runtime/tests/disk_conformance.rs` tests the behaviour that it shares
//! with a real disk.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::SimDisk;
use annulus_runtime::disk::{
    Disk, DiskFile, Open, Space, create_dir_durably, read_file, replace_file,
};
use annulus_runtime::random::Random;

/// Enough seeds to observe every outcome whose probability is at least 1 in 40.
const SEEDS: u64 = 500;

const SECTOR: usize = 512;

fn disk(seed: u64) -> SimDisk {
    SimDisk::new(Random::seeded(seed))
}

fn root() -> &'static Path {
    Path::new("/")
}

fn file() -> &'static Path {
    Path::new("/file")
}

/// Creates a durable file.
fn create(disk: &SimDisk, path: &Path, data: &[u8]) -> Arc<dyn DiskFile> {
    let file = disk.open(path, Open::CreateNew).expect("create file");
    file.write_all_at(data, 0).expect("disk has space");
    file.sync_data().expect("no injected fault");
    disk.sync_dir(path.parent().expect("path has a parent")).expect("no injected fault");
    file
}

fn content(disk: &SimDisk, path: &Path) -> Vec<u8> {
    read_file(disk, path, 1 << 20).expect("read file")
}

fn names(disk: &SimDisk, path: &str) -> Vec<String> {
    disk.list(Path::new(path)).expect("directory exists")
}

fn kind<T>(result: io::Result<T>) -> Option<io::ErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
fn durably_created_directory_and_parents_survive_every_crash() {
    let mut vanished = 0;
    for seed in 0..SEEDS {
        let (with_sync, without_sync) = (disk(seed), disk(seed));
        let dir = Path::new("/new/node");
        create_dir_durably(&with_sync, dir).expect("disk has space");
        without_sync.create_dir_all(dir).expect("disk has space");
        with_sync.crash();
        without_sync.crash();
        assert!(with_sync.exists(dir).expect("no injected fault"), "seed {seed}");
        vanished += usize::from(!without_sync.exists(dir).expect("no injected fault"));
    }
    assert!(vanished > 0, "unsynced directories must sometimes be lost");
}

#[test]
fn synced_data_survives_every_crash() {
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let data: Vec<u8> = (0..=255).cycle().take(5000).collect();
        let open = create(&disk, file(), &data[..3000]);
        open.write_all_at(&data[1000..], 1000).expect("disk has space");
        open.sync_data().expect("no injected fault");
        disk.crash();
        disk.crash();
        assert_eq!(content(&disk, file()), data, "seed {seed}");
    }
}

#[test]
fn each_unsynced_sector_survives_a_crash_entirely_or_not_at_all() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let open = create(&disk, file(), &[1; 4 * SECTOR]);
        // The write is unaligned, so its first and last sectors mix old and new bytes.
        open.write_all_at(&[2; 3 * SECTOR], 100).expect("disk has space");
        disk.crash();
        let after = content(&disk, file());
        assert_eq!(after.len(), 4 * SECTOR, "seed {seed}");
        let survived: Vec<bool> = after.iter().map(|byte| *byte == 2).collect();
        let mut outcome = Vec::new();
        for (index, sector) in survived.chunks(SECTOR).enumerate() {
            let (start, end) =
                (if index == 0 { 100 } else { 0 }, if index == 3 { 100 } else { 512 });
            let new = sector[start];
            assert!(sector[start..end].iter().all(|byte| *byte == new), "seed {seed}: torn write");
            assert!(!sector[..start].contains(&true) && !sector[end..].contains(&true));
            outcome.push(new);
        }
        outcomes.insert(outcome);
    }
    assert!(outcomes.contains(&vec![true; 4]) && outcomes.contains(&vec![false; 4]));
    assert!(
        outcomes.contains(&vec![false, true, false, true]),
        "any subset of sectors must be able to survive: \
        {outcomes:?}"
    );
}

#[test]
fn overwritten_sector_may_hold_an_earlier_version_after_a_crash() {
    let mut versions = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let open = create(&disk, file(), &[1; SECTOR]);
        for version in [2, 3] {
            open.write_all_at(&[version; SECTOR], 0).expect("disk has space");
        }
        disk.crash();
        versions.insert(content(&disk, file())[0]);
    }
    assert_eq!(versions, BTreeSet::from([1, 2, 3]));
}

#[test]
fn unsynced_growth_is_cut_at_a_sector_boundary_and_lost_sectors_read_as_zeros() {
    let mut lengths = BTreeSet::new();
    let mut holes = 0;
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let open = create(&disk, file(), &[1; 300]);
        open.write_all_at(&[2; 1500], 300).expect("disk has space");
        disk.crash();
        let after = content(&disk, file());
        assert!(after[..300].iter().all(|byte| *byte == 1), "seed {seed}: lost synced bytes");
        assert!(after[300..].iter().all(|byte| *byte == 0 || *byte == 2), "seed {seed}");
        holes += u64::from(after[300..].contains(&0) && after[300..].contains(&2));
        lengths.insert(after.len());
        // Lost bytes do not reappear when the file grows again.
        let open = disk.open(file(), Open::Write).expect("open durable file");
        open.write_all_at(&[3], 4000).expect("disk has space");
        assert!(content(&disk, file())[after.len()..4000].iter().all(|byte| *byte == 0));
    }
    assert_eq!(lengths, BTreeSet::from([300, 512, 1024, 1536, 1800]));
    assert!(holes > 0);
}

#[test]
fn later_sync_does_not_persist_the_data_of_a_failed_sync() {
    let mut survived = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let open = create(&disk, file(), &[1; SECTOR]);
        open.write_all_at(&[2; SECTOR], 0).expect("disk has space");
        disk.fail_next_syncs(1);
        assert!(open.sync_data().is_err());
        open.sync_data().expect("only one sync fails");
        assert_eq!(content(&disk, file()), [2; SECTOR], "the cache still returns the data");
        disk.crash();
        survived.insert(content(&disk, file())[0]);
    }
    assert_eq!(survived, BTreeSet::from([1, 2]));
}

#[test]
fn data_rewritten_after_failed_sync_can_be_synced() {
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let open = create(&disk, file(), &[1; SECTOR]);
        open.write_all_at(&[2; SECTOR], 0).expect("disk has space");
        disk.fail_next_syncs(1);
        assert!(open.sync_data().is_err());
        open.write_all_at(&[3; SECTOR], 0).expect("disk has space");
        open.sync_data().expect("only one sync fails");
        disk.crash();
        assert_eq!(content(&disk, file()), [3; SECTOR], "seed {seed}");
    }
}

#[test]
fn directory_changes_are_durable_only_after_directory_sync() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        for name in ["/kept", "/moved", "/removed"] {
            create(&disk, Path::new(name), b"x");
        }
        disk.open(Path::new("/new"), Open::CreateNew).expect("create file");
        disk.rename(Path::new("/moved"), Path::new("/there")).expect("rename");
        disk.remove_file(Path::new("/removed")).expect("file exists");
        if seed % 2 == 0 {
            disk.sync_dir(root()).expect("no injected fault");
        }
        disk.crash();
        let found = names(&disk, "/");
        assert!(found.contains(&"kept".to_owned()));
        let (moved, there) = (found.contains(&"moved".into()), found.contains(&"there".into()));
        assert_ne!(moved, there, "seed {seed}: a rename is atomic");
        if seed % 2 == 0 {
            assert_eq!(found, ["kept", "new", "there"], "seed {seed}");
        }
        outcomes.insert(found);
    }
    assert_eq!(outcomes.len(), 8, "changes must survive independently: {outcomes:?}");
}

#[test]
fn new_file_may_be_lost_in_a_crash_after_a_failed_directory_sync() {
    let mut survived = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        disk.open(file(), Open::CreateNew).expect("create file");
        disk.fail_next_syncs(1);
        assert!(disk.sync_dir(root()).is_err());
        disk.sync_dir(root()).expect("only one sync fails");
        disk.crash();
        survived.insert(disk.exists(file()).expect("no injected fault"));
    }
    assert_eq!(survived, BTreeSet::from([false, true]));
}

#[test]
fn synced_directory_can_be_lost_if_parent_is_unsynced() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        disk.create_dir_all(Path::new("/a/b")).expect("create directory");
        create(&disk, Path::new("/a/b/file"), b"x");
        disk.sync_dir(Path::new("/a")).expect("no injected fault");
        disk.crash();
        let there = disk.exists(Path::new("/a")).expect("no injected fault");
        assert_eq!(disk.exists(Path::new("/a/b/file")).expect("no injected fault"), there);
        outcomes.insert(there);
    }
    assert_eq!(outcomes, BTreeSet::from([false, true]));
}

#[test]
fn crash_during_a_rename_across_directories_never_loses_the_file() {
    let mut places = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        disk.create_dir_all(Path::new("/old")).expect("create directory");
        disk.sync_dir(root()).expect("no injected fault");
        create(&disk, Path::new("/old/file"), b"x");
        disk.create_dir_all(Path::new("/new")).expect("create directory");
        disk.rename(Path::new("/old/file"), Path::new("/new/file")).expect("rename");
        disk.remove_dir_all(Path::new("/old")).expect("directory exists");
        disk.crash();
        let found: Vec<bool> = ["/old/file", "/new/file"]
            .iter()
            .map(|path| disk.exists(Path::new(path)).expect("no injected fault"))
            .collect();
        assert_eq!(found.iter().filter(|there| **there).count(), 1, "seed {seed}");
        places.insert(found);
    }
    assert_eq!(places.len(), 2);
}

#[test]
fn file_replacement_is_atomic_under_power_loss() {
    let (old, new) = (vec![1_u8; 2000], vec![2_u8; 3000]);
    let replace = |disk: &SimDisk| replace_file(disk, root(), "file", &new);
    let healthy = disk(0);
    create(&healthy, file(), &old);
    let before = healthy.counters().changes();
    replace(&healthy).expect("no injected fault");
    let steps = healthy.counters().changes() - before;
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEEDS {
        for cut in 0..=steps {
            let disk = disk(seed);
            create(&disk, file(), &old);
            disk.fail_after_changes(cut);
            let done = replace(&disk).is_ok();
            assert_eq!(done, cut == steps);
            disk.crash();
            let after = content(&disk, file());
            assert!(after == new || (after == old && !done), "seed {seed}, cut {cut}");
            outcomes.insert((done, after == new));
            replace(&disk).expect("injected faults end with the process");
        }
    }
    assert_eq!(outcomes.len(), 3);
}

#[test]
fn crash_and_kill_invalidate_handles_and_locks() {
    for kill in [false, true] {
        let disk = disk(1);
        let process = disk.process();
        let open = create(&process, file(), b"x");
        let lock = process.lock_dir(root()).expect("lock is free");
        assert_eq!(kind(disk.lock_dir(root())), Some(io::ErrorKind::WouldBlock));
        if kill {
            disk.kill();
        } else {
            disk.crash();
        }
        let changes = disk.counters().changes();
        assert!(open.read_exact_at(&mut [0], 0).is_err());
        assert!(open.write_all_at(b"y", 0).is_err());
        assert!(open.sync_data().is_err() && open.len().is_err());
        assert!(process.open(file(), Open::Write).is_err());
        assert!(process.remove_file(file()).is_err() && process.sync_dir(root()).is_err());
        assert_eq!(disk.counters().changes(), changes);

        let next = disk.process();
        let held = next.lock_dir(root()).expect("the lock is released when its process ends");
        drop(lock);
        assert_eq!(kind(next.lock_dir(root())), Some(io::ErrorKind::WouldBlock));
        drop(held);
        next.lock_dir(root()).expect("lock was released");
        assert_eq!(content(&disk, file()), b"x");
    }
}

#[test]
fn killing_the_process_neither_loses_nor_persists_unsynced_data() {
    let mut survived = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let open = create(&disk, file(), b"old");
        open.write_all_at(b"new", 0).expect("disk has space");
        disk.kill();
        assert_eq!(content(&disk, file()), b"new");
        disk.crash();
        survived.insert(content(&disk, file()));
    }
    assert_eq!(survived, BTreeSet::from([b"new".to_vec(), b"old".to_vec()]));
}

#[test]
fn failed_write_stores_a_prefix_and_the_fault_ends_with_the_process() {
    let mut parts = BTreeSet::new();
    for seed in 0..SEEDS {
        let disk = disk(seed);
        let open = create(&disk, file(), b"");
        disk.fail_after_changes(2);
        open.write_all_at(b"a", 0).expect("the fault allows the first write");
        open.write_all_at(b"b", 1).expect("the fault allows the second write");
        assert!(open.write_all_at(&[7; 1534], 2).is_err());
        parts.insert(open.len().expect("only changes fail"));
        disk.kill();
        let open = disk.open(file(), Open::Write).expect("file exists");
        open.write_all_at(b"z", 0).expect("injected faults end with the process");
    }
    assert_eq!(parts, BTreeSet::from([2, 512, 1024]));
}

#[test]
fn flipped_byte_corrupts_durable_data_only() {
    let disk = disk(1);
    let open = create(&disk, file(), &[7; 1000]);
    disk.flip_byte(file(), 600).expect("offset is durable");
    let mut corrupted = vec![7_u8; 1000];
    corrupted[600] = 7 ^ 0xff;
    assert_eq!(content(&disk, file()), corrupted);
    open.write_all_at(&[8], 10).expect("disk has space");
    disk.flip_byte(file(), 20).expect("offset is durable");
    assert_eq!(content(&disk, file())[20], 7, "an unsynced sector masks the corruption");
    assert!(disk.flip_byte(file(), 1000).is_err());
}

#[test]
fn writes_consume_free_space_and_removing_a_file_releases_it() {
    let disk = disk(1);
    let open = create(&disk, file(), &[1; 100]);
    disk.set_space(50, 1000);
    assert_eq!(kind(open.write_all_at(&[2; 80], 90)), Some(io::ErrorKind::StorageFull));
    assert_eq!(open.len().expect("file exists"), 150, "the write fills the remaining space");
    open.write_all_at(&[3; 150], 0).expect("overwriting needs no space");
    assert_eq!(disk.space(root()).expect("directory exists"), Space { free: 0, total: 1000 });
    disk.remove_file(file()).expect("file exists");
    assert_eq!(disk.space(root()).expect("directory exists"), Space { free: 150, total: 1000 });
}

#[test]
fn external_data_shares_the_space_with_files() {
    let disk = disk(1);
    let open = create(&disk, file(), &[1; 100]);
    disk.set_space(50, 150);
    assert_eq!(kind(disk.set_external_bytes(51)), Some(io::ErrorKind::StorageFull));
    disk.set_external_bytes(40).expect("the data fits");
    assert_eq!(kind(open.write_all_at(&[2; 11], 100)), Some(io::ErrorKind::StorageFull));
    disk.remove_file(file()).expect("file exists");
    assert_eq!(
        disk.usage(),
        super::DiskUsage { used_bytes: 40, free_bytes: 110, min_free_bytes: 0 }
    );
}

#[test]
fn counters_count_successful_operations() {
    let disk = disk(1);
    let open = create(&disk, file(), b"abc");
    disk.fail_next_syncs(1);
    assert!(open.sync_data().is_err());
    let counters = disk.counters();
    assert_eq!((counters.writes, counters.bytes, counters.syncs, counters.names), (1, 3, 2, 1));
    assert_eq!(counters.changes(), 4);
}

#[test]
fn same_seed_gives_the_same_disk_contents_after_a_crash() {
    let run = |seed| {
        let disk = disk(seed);
        let open = create(&disk, file(), &[1; 8 * SECTOR]);
        for index in 0..20_u8 {
            open.write_all_at(&[index; 700], u64::from(index) * 300).expect("disk has space");
            disk.open(Path::new(&format!("/{index}")), Open::CreateNew).expect("create file");
        }
        disk.crash();
        (content(&disk, file()), names(&disk, "/"))
    };
    let outcomes: BTreeSet<_> = (0..20).map(run).collect();
    assert!(outcomes.len() > 10, "different seeds must give different outcomes");
    assert!((0..20).all(|seed| run(seed) == run(seed)));
}
