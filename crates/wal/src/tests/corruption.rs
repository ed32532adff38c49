//! Corrupts each sector of a log in turn, and tests the specific kinds of corruption that rules L2 to L5 name.

use std::path::Path;

use super::disk::{SECTOR, TestDisk};
use super::model::{
    DIR, Model, ModelLog, Op, entry, id, ignored, observe, observe_log, open, open_with, options,
    play, random_script, scenario, stream, vote,
};
use crate::format::{BLOCK, HEADER_BYTES, file_name};
use crate::weaken::{Weaken, Weakened};
use crate::{StreamId, Wal, WalError};

/// Checks that every replica either matches the model or is reported as corrupt, and that no unexpected replica exists.
pub(super) fn intact_or_reported(wal: &Wal, model: &Model) -> Result<(), String> {
    for (stream, expected) in &model.logs {
        match observe_log(wal, *stream) {
            Ok(found) if found == *expected && wal.damage(*stream).is_none() => {}
            Err(WalError::Damaged { .. }) if wal.damage(*stream).is_some() => {}
            // The record of the replica's creation is unreadable.
            Err(WalError::Unknown) if wal.damage(*stream).is_some() => {}
            found => return Err(format!("{stream}: found {found:#?} instead of {expected:#?}")),
        }
    }
    for stream in &model.tombstones {
        if !wal.tombstones().contains(stream) && wal.damage(*stream).is_none() {
            return Err(format!("destroyed replica {stream} lost its tombstone"));
        }
    }
    let is_unexpected = |stream: &StreamId| {
        !model.logs.contains_key(stream)
            && !model.tombstones.contains(stream)
            && wal.damage(*stream).is_none()
    };
    match wal.streams().into_iter().find(is_unexpected) {
        Some(stream) => Err(format!("{stream} was never created")),
        None => Ok(()),
    }
}

/// Corrupts each selected sector in turn and opens the log twice, to check that detected corruption is remembered.
fn survives(
    disk: &TestDisk,
    model: &Model,
    weakened: Weakened,
    which: impl Fn(&str, usize) -> bool,
    corrupt: impl Fn(&mut [u8]),
) -> Result<(), String> {
    for file in disk.files() {
        for sector in 0..disk.bytes(&file).len() / SECTOR {
            if !which(&file, sector) {
                continue;
            }
            let corrupted = disk.after_kill();
            corrupted.corrupt(&file, |bytes| corrupt(&mut bytes[sector * SECTOR..][..SECTOR]));
            let mut damaged = Vec::new();
            for opening in 0..2 {
                let (wal, _writer) = open_with(&corrupted, &options(), weakened)
                    .map_err(|error| format!("{file}, sector {sector}: {error}"))?;
                intact_or_reported(&wal, model)
                    .map_err(|error| format!("{file}, sector {sector}: {error}"))?;
                let found: Vec<StreamId> =
                    wal.streams().into_iter().filter(|s| wal.damage(*s).is_some()).collect();
                if opening == 1 && found != damaged {
                    return Err(format!(
                        "{file}, sector {sector}: reopening changed the corrupt replicas from {damaged:?} to {found:?}"
                    ));
                }
                damaged = found;
            }
        }
    }
    Ok(())
}

/// Flips one bit in byte `at` of each sector in turn.
fn survives_flips(script: &[Op], at: usize, weakened: Weakened) -> Result<(), String> {
    let disk = TestDisk::default();
    let run = play(&disk, script, weakened);
    survives(&disk, run.last(), weakened, |_, _| true, |sector| sector[at] ^= 0x10)
}

/// Zeroes sectors that a later batch records as durable, as if the disk had lost a write.
fn survives_zeros(script: &[Op], weakened: Weakened) -> Result<(), String> {
    let before = TestDisk::default();
    play(&before, &script[..script.len() - 1], weakened);
    let disk = TestDisk::default();
    let run = play(&disk, script, weakened);
    let covered = |file: &str, sector: usize| {
        let range = sector * SECTOR..(sector + 1) * SECTOR;
        before.files().iter().any(|name| name == file)
            && before.bytes(file)[range.clone()] == disk.bytes(file)[range]
    };
    survives(&disk, run.last(), weakened, covered, |sector| sector.fill(0))
}

#[test]
fn every_bit_flip_is_detected() {
    // The last offset is in the sector's tag.
    for at in [7, 300, SECTOR - 2] {
        assert_eq!(survives_flips(&scenario(), at, Weakened::default()), Ok(()), "byte {at}");
    }
    assert_eq!(survives_flips(&random_script(11, 45), 300, Weakened::default()), Ok(()));
}

#[test]
fn every_lost_sector_that_was_recorded_as_durable_is_detected() {
    assert_eq!(survives_zeros(&scenario(), Weakened::default()), Ok(()));
}

#[test]
fn bit_flips_go_undetected_if_every_bad_batch_counts_as_a_torn_write() {
    assert!(survives_flips(&scenario(), 7, Weakened::by(Weaken::DiscardAnyBadBatch)).is_err());
}

#[test]
fn bit_flips_go_undetected_if_a_torn_write_needs_no_unwritten_sector() {
    assert!(survives_flips(&scenario(), 7, Weakened::by(Weaken::DiscardWithoutProof)).is_err());
}

#[test]
fn bit_flips_go_undetected_if_all_segments_share_one_salt() {
    assert!(survives_flips(&scenario(), 7, Weakened::by(Weaken::OneSalt)).is_err());
}

#[test]
fn lost_sectors_go_undetected_if_recorded_durable_positions_are_ignored() {
    assert!(survives_zeros(&scenario(), Weakened::by(Weaken::IgnoreMarks)).is_err());
}

/// Writes one batch with a large entry of replica 1 and a vote of replica 2, then corrupts the entry. Replica 3 is not
/// in the batch.
fn corrupt_entry_beside_vote(weakened: Weakened) -> (Wal, TestDisk) {
    let disk = TestDisk::default();
    let (wal, mut writer) = open_with(&disk, &options(), weakened).unwrap();
    for number in 1..=3 {
        wal.create(stream(number), ignored());
        wal.log(stream(number)).unwrap().save_vote(vote(1), ignored());
    }
    writer.step().unwrap();
    wal.log(stream(1)).unwrap().append(vec![entry(id(2, 7, 0), 9000)], ignored());
    wal.log(stream(2)).unwrap().save_vote(vote(2), ignored());
    writer.step().unwrap();

    // The earlier batches take one block each. This one takes three, and the middle block holds only payload.
    let middle = (HEADER_BYTES + 3 * BLOCK + BLOCK / 2) as usize;
    disk.corrupt(&file_name(1), |bytes| bytes[middle] ^= 1);
    let (wal, _writer) = open_with(&disk, &options(), weakened).unwrap();
    (wal, disk)
}

fn vote_survives_corrupt_neighbour(weakened: Weakened) -> bool {
    let (wal, _) = corrupt_entry_beside_vote(weakened);
    wal.log(stream(2)).is_ok_and(|log| log.state().vote == Some(vote(2)))
}

#[test]
fn corrupt_batch_affects_only_replicas_with_entries_in_it_and_loses_no_vote() {
    let (wal, disk) = corrupt_entry_beside_vote(Weakened::default());
    let damage = wal.damage(stream(1)).unwrap();
    assert_eq!((damage.file, damage.offset), (file_name(1), HEADER_BYTES + 2 * BLOCK));
    assert!(matches!(wal.log(stream(1)), Err(WalError::Damaged { .. })));
    assert_eq!(wal.damage(stream(2)), None);
    assert_eq!(wal.damage(stream(3)), None);
    assert_eq!(wal.log(stream(3)).unwrap().state().vote, Some(vote(1)));
    assert!(vote_survives_corrupt_neighbour(Weakened::default()));

    // The corruption is recorded, so it persists even if the segment becomes readable again.
    disk.corrupt(&file_name(1), |bytes| {
        bytes[(HEADER_BYTES + 3 * BLOCK + BLOCK / 2) as usize] ^= 1;
    });
    let (wal, mut writer) = open(&disk);
    assert!(wal.damage(stream(1)).is_some());
    assert_eq!(wal.log(stream(2)).unwrap().state().vote, Some(vote(2)));

    // A corrupt replica can be destroyed like any other.
    wal.destroy(stream(1), ignored());
    writer.step().unwrap();
    let (wal, _writer) = open(&disk);
    assert_eq!((wal.damage(stream(1)), wal.tombstones()), (None, vec![stream(1)]));
}

#[test]
fn vote_in_a_corrupt_batch_is_lost_if_the_batch_manifest_is_ignored() {
    assert!(!vote_survives_corrupt_neighbour(Weakened::by(Weaken::IgnoreManifests)));
}

#[test]
fn unreadable_batch_manifest_permanently_marks_all_replicas_corrupt() {
    let disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    // Corrupt both ends of the newest segment's first batch, which holds the hard state of all replicas.
    let newest = disk.files().pop().unwrap();
    disk.corrupt(&newest, |bytes| {
        bytes[HEADER_BYTES as usize + 20] ^= 1;
        bytes[(HEADER_BYTES + 3 * BLOCK) as usize - 20] ^= 1;
    });
    for _ in 0..3 {
        let (wal, _writer) = open(&disk);
        for stream in run.last().logs.keys() {
            assert!(wal.damage(*stream).is_some(), "{stream}");
        }
        // Unknown replicas are affected too, but newly created ones are not.
        assert!(wal.damage(stream(77)).is_some());
    }
    let (wal, mut writer) = open(&disk);
    wal.create(stream(78), ignored());
    writer.step().unwrap();
    assert_eq!(wal.damage(stream(78)), None);
    let (wal, _writer) = open(&disk);
    assert_eq!(observe_log(&wal, stream(78)), Ok(ModelLog::default()));
    assert!(wal.damage(stream(77)).is_some());
}

#[test]
fn segment_survives_the_loss_of_one_header_copy_but_not_of_both() {
    let disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    let newest = disk.files().pop().unwrap();
    for file in disk.files() {
        for copy in 0..2 {
            let corrupted = disk.after_kill();
            corrupted.corrupt(&file, |bytes| bytes[copy * BLOCK as usize + 9] ^= 1);
            let (wal, _writer) = open(&corrupted);
            assert_eq!(observe(&wal).as_ref(), Ok(run.last()), "{file}, copy {copy}");
        }
        let corrupted = disk.after_kill();
        corrupted.corrupt(&file, |bytes| {
            bytes[9] ^= 1;
            bytes[BLOCK as usize + 9] ^= 1;
        });
        let (wal, _writer) = open(&corrupted);
        assert_eq!(intact_or_reported(&wal, run.last()), Ok(()), "{file}");
        let damaged = run.last().logs.keys().filter(|stream| wal.damage(**stream).is_some());
        // The newer segment has a copy of the idle replica's whole state, but not of the busy replica's entries.
        assert_eq!(damaged.count(), if file == newest { 2 } else { 1 }, "{file}");
    }
}

#[test]
fn missing_or_zeroed_older_segment_is_reported_as_corruption() {
    let disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    let files = disk.files();
    assert_eq!(files.len(), 2, "{files:?}");
    // Zero a whole segment, including its header, although a later segment records where it ends.
    let corrupted = disk.after_kill();
    corrupted.corrupt(&files[0], |bytes| bytes.fill(0));
    let (wal, _writer) = open(&corrupted);
    assert_eq!(intact_or_reported(&wal, run.last()), Ok(()));
    assert!(wal.damage(stream(2)).is_some());

    // Delete a segment in the middle of the log.
    let corrupted = disk.after_kill();
    let (wal, mut writer) = open(&corrupted);
    let busy = wal.log(stream(2)).unwrap();
    for index in 6..8 {
        // Each entry fills a segment.
        busy.append(vec![entry(id(2, 7, index), 40_000)], ignored());
        writer.step().unwrap();
    }
    drop((wal, writer));
    let files = corrupted.files();
    let path = Path::new(DIR).join(&files[files.len() - 2]);
    annulus_runtime::Disk::remove_file(&corrupted, &path).unwrap();
    let (wal, _writer) = open(&corrupted);
    assert!(run.last().logs.keys().all(|stream| wal.damage(*stream).is_some()));
}

#[test]
fn uninitialised_and_unrelated_files_are_ignored() {
    let disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    let newest: u64 = disk.files().pop().unwrap().trim_end_matches(".wal").parse().unwrap();
    let path = |number| Path::new(DIR).join(file_name(number));
    disk.add_file(&path(newest + 1), &[0; 100]);
    disk.add_file(&path(newest + 4), &[0; 64 << 10]);
    disk.add_file(&Path::new(DIR).join("7.wal"), b"not ours");
    let (wal, _writer) = open(&disk);
    assert_eq!(observe(&wal).as_ref(), Ok(run.last()));
    assert_eq!(wal.newest_segment(), newest + 5);
    assert!(!disk.files().contains(&file_name(newest + 4)));
}

#[test]
fn segment_with_a_garbage_header_is_reported_as_corruption() {
    let disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    let newest: u64 = disk.files().pop().unwrap().trim_end_matches(".wal").parse().unwrap();
    disk.add_file(&Path::new(DIR).join(file_name(newest + 1)), &[1; 64 << 10]);
    let (wal, _writer) = open(&disk);
    assert!(run.last().logs.keys().all(|stream| wal.damage(*stream).is_some()));
}

#[test]
fn corrupt_segment_is_quarantined_once_a_new_segment_replaces_it() {
    let disk = TestDisk::default();
    drop(open(&disk));
    disk.corrupt(&file_name(1), |bytes| bytes[HEADER_BYTES as usize + 30] ^= 1);
    for newest in 2..5 {
        let (wal, _writer) = open(&disk);
        assert_eq!(wal.newest_segment(), newest);
        assert_eq!(disk.files(), [format!("{}.damaged", file_name(1)), file_name(newest)]);
    }
}

#[test]
fn replicas_created_after_node_wide_corruption_stay_healthy() {
    let disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    let newest = disk.files().pop().unwrap();
    disk.corrupt(&newest, |bytes| {
        bytes[9] ^= 1;
        bytes[BLOCK as usize + 9] ^= 1;
    });
    let (wal, mut writer) = open(&disk);
    wal.create(stream(50), ignored());
    wal.log(stream(50)).unwrap().save_vote(vote(6), ignored());
    writer.step().unwrap();
    for _ in 0..3 {
        let (wal, _writer) = open(&disk);
        assert!(run.last().logs.keys().all(|stream| wal.damage(*stream).is_some()));
        assert_eq!(wal.log(stream(50)).unwrap().state().vote, Some(vote(6)));
    }
}

#[test]
fn unreadable_block_is_reported_as_corruption_not_as_the_end_of_the_log() {
    let disk = TestDisk::default();
    let run = play(&disk, &scenario(), Weakened::default());
    let files = disk.files();
    disk.break_sector(&files[0], (HEADER_BYTES as usize + 20) / SECTOR);
    let (wal, _writer) = open(&disk);
    assert_eq!(intact_or_reported(&wal, run.last()), Ok(()));
    assert!(wal.streams().iter().any(|stream| wal.damage(*stream).is_some()));
}

#[test]
fn corruption_found_on_read_is_recorded_durably() {
    let disk = TestDisk::default();
    let small_tail = crate::Options { tail_bytes: 0, ..options() };
    let (wal, mut writer) = open_with(&disk, &small_tail, Weakened::default()).unwrap();
    wal.create(stream(1), ignored());
    wal.create(stream(2), ignored());
    let log = wal.log(stream(1)).unwrap();
    log.append(vec![entry(id(1, 7, 0), 3000)], ignored());
    writer.step().unwrap();
    let at = (HEADER_BYTES + BLOCK + 2 * SECTOR as u64) as usize;
    disk.corrupt(&file_name(1), |bytes| bytes[at] ^= 1);

    assert!(matches!(log.entries(0..1, 1), Err(WalError::Damaged { .. })));
    assert!(wal.damage(stream(1)).is_some());
    assert!(matches!(wal.log(stream(1)), Err(WalError::Damaged { .. })));
    wal.log(stream(2)).unwrap().save_vote(vote(1), ignored());
    writer.step().unwrap();
    disk.corrupt(&file_name(1), |bytes| bytes[at] ^= 1);
    let (wal, _writer) = open(&disk);
    assert!(wal.damage(stream(1)).is_some());
    assert_eq!(wal.log(stream(2)).unwrap().state().vote, Some(vote(1)));
}

#[test]
fn durable_batch_that_only_appends_costs_a_replica_only_if_it_reads_those_entries() {
    for (second_leader, is_usable) in [(7, true), (8, false)] {
        let disk = TestDisk::default();
        let (wal, mut writer) = open(&disk);
        for number in 1..=2 {
            wal.create(stream(number), ignored());
            wal.log(stream(number)).unwrap().append(vec![entry(id(1, 7, 0), 10)], ignored());
        }
        writer.step().unwrap();
        let logs = [1, 2].map(|number| wal.log(stream(number)).unwrap());
        let offset = wal.durable_position().offset;
        for log in &logs {
            let entries = vec![entry(id(1, 7, 1), 500), entry(id(1, second_leader, 2), 500)];
            log.append(entries, ignored());
        }
        writer.step().unwrap();
        // This batch proves that the previous one was synced.
        logs[0].append(vec![entry(id(2, 8, 3), 10)], ignored());
        writer.step().unwrap();
        disk.corrupt(&file_name(1), |bytes| bytes[offset as usize + 1_200] ^= 1);

        let (wal, _writer) = open(&disk);
        assert_eq!(wal.corrupt_segment(), Some(1));
        assert_eq!([1, 2].map(|it| wal.damage(stream(it)).is_none()), [is_usable; 2]);
        if is_usable {
            let logs = [1, 2].map(|number| wal.log(stream(number)).unwrap());
            assert_eq!(logs[1].state().last, Some(id(1, 7, 2)));
            assert_eq!(
                [0, 1, 2, 3].map(|it| logs[0].is_unreadable(it)),
                [false, true, true, false]
            );
            assert_eq!(logs[0].entries(3..4, 100).unwrap().len(), 1);
            assert!(matches!(logs[1].entries(2..3, 100), Err(WalError::Damaged { .. })));
            assert_eq!([1, 2].map(|it| wal.damage(stream(it)).is_some()), [false, true]);
        }
    }
}
