//! Recovery from segment indexes, and corruption in the segments that such a recovery does not read.

use std::path::Path;

use super::disk::TestDisk;
use super::model::{
    DIR, Op, Run, entry, id, indexed_options, observe, open, open_with, play, random_script,
    scenario, stream, vote,
};
use crate::format::{BLOCK, HEADER_BYTES, SECTOR, file_name, segment_index};
use crate::weaken::Weakened;
use crate::{Wal, WalError, Writer};

fn open_indexed(disk: &TestDisk) -> (Wal, Writer) {
    open_with(disk, &indexed_options(), Weakened::default()).unwrap()
}

/// Writes a log of several segments. The first has entries of two replicas.
fn written() -> (TestDisk, Run) {
    let (busy, quiet) = (stream(1), stream(2));
    let mut script = vec![Op::Create(busy), Op::Create(quiet), Op::Vote(busy, vote(1))];
    script.push(Op::Append(quiet, vec![entry(id(1, 7, 0), 10)]));
    for index in 0..8 {
        script.extend([Op::Append(busy, vec![entry(id(1, 7, index), 9000)]), Op::Write]);
    }
    let disk = TestDisk::default();
    let run = play(&disk, &script, Weakened::default());
    (disk, run)
}

/// Like [`written`], with a flipped bit in the busy replica's first entry.
fn corrupted() -> TestDisk {
    let (disk, _) = written();
    disk.corrupt(&file_name(1), |bytes| bytes[(HEADER_BYTES + 2 * BLOCK) as usize] ^= 1);
    disk
}

#[test]
fn recovery_from_segment_indexes_gives_the_same_state_as_a_full_scan() {
    for seed in 0..30 {
        let disk = TestDisk::default();
        let run = play(&disk, &random_script(seed, 150), Weakened::default());
        // Overwrite the older segments, so that recovery can only succeed through their indexes.
        let blank = disk.after_kill();
        for name in blank.files().iter().rev().skip(1) {
            blank.corrupt(name, |bytes| bytes[HEADER_BYTES as usize..].fill(0xff));
        }
        let (blank, _writer) = open_indexed(&blank);
        for (stream, log) in &run.last().logs {
            assert_eq!(blank.log(*stream).unwrap().state(), log.state, "seed {seed}");
        }
        let (whole, indexed) = (open(&disk.after_kill()).0, open_indexed(&disk).0);
        assert_eq!(observe(&indexed).as_ref(), Ok(run.last()), "seed {seed}");
        assert_eq!(indexed.recovered_end(), whole.recovered_end(), "seed {seed}");
    }
}

#[test]
fn corruption_that_recovery_skipped_affects_only_the_replica_that_reads_it() {
    let (wal, _writer) = open_indexed(&corrupted());
    let log = wal.log(stream(1)).expect("recovery does not read the payload");
    assert_eq!(log.state().vote, Some(vote(1)));
    assert!(matches!(log.entries(0..1, 1), Err(WalError::Damaged { .. })));
    assert!(wal.damage(stream(1)).is_some());
    assert_eq!(wal.log(stream(2)).unwrap().entries(0..1, 1), Ok(vec![entry(id(1, 7, 0), 10)]));
}

#[test]
fn recovery_reads_the_segment_if_its_index_is_corrupt() {
    let ((intact, run), corrupted) = (written(), corrupted());
    let name = segment_index::file_name(1);
    for at in 0..intact.bytes(&name).len() {
        let [intact, corrupted] = [&intact, &corrupted].map(|disk| {
            let disk = disk.after_kill();
            disk.corrupt(&name, |bytes| bytes[at] ^= 1);
            open_indexed(&disk).0
        });
        assert_eq!(observe(&intact).as_ref(), Ok(run.last()), "byte {at}");
        assert!(corrupted.damage(stream(1)).is_some(), "byte {at}: the segment was not read");
    }
}

#[test]
fn index_of_another_segment_is_rejected() {
    let (disk, run) = written();
    let other = disk.bytes(&segment_index::file_name(3));
    disk.corrupt(&segment_index::file_name(2), |bytes| bytes.copy_from_slice(&other));
    assert_eq!(observe(&open_indexed(&disk).0).as_ref(), Ok(run.last()));
}

#[test]
fn indexes_are_removed_with_their_segments() {
    let disk = TestDisk::default();
    let orphans = || {
        let indexes =
            disk.all_files().into_iter().filter_map(|name| segment_index::parse_file_name(&name));
        indexes.filter(|number| !disk.files().contains(&file_name(*number))).count()
    };
    play(&disk, &scenario(), Weakened::default());
    assert_eq!(orphans(), 0);
    // An older release removes a segment but leaves its index behind.
    disk.add_file(&Path::new(DIR).join(segment_index::file_name(1)), b"old");
    assert_eq!(orphans(), 1);
    open(&disk);
    assert_eq!(orphans(), 0);
}

#[test]
fn scrub_reports_a_corrupt_segment_until_it_is_purged() {
    let scrubbed = |disk: &TestDisk| {
        let (wal, writer) = open_indexed(disk);
        wal.full_segments().into_iter().for_each(|number| wal.scrub(number));
        (wal, writer)
    };
    assert_eq!(scrubbed(&written().0).0.corrupt_segment(), None);
    let disk = corrupted();
    let (wal, mut writer) = scrubbed(&disk);
    assert_eq!(wal.corrupt_segment(), Some(1));
    for stream in wal.streams() {
        wal.log(stream).expect("a scrub must not mark replicas corrupt").purge(id(1, 7, 0));
    }
    writer.step().unwrap();
    assert_eq!(wal.corrupt_segment(), None);
    assert!(
        observe(&open(&disk.after_kill()).0).is_ok(),
        "a full recovery must find no corruption"
    );
}

#[test]
fn scrub_finds_a_corrupt_purged_entry_in_a_batch_that_is_still_needed() {
    let (wal, mut writer) = open_indexed(&corrupted());
    wal.log(stream(1)).unwrap().purge(id(1, 7, 0));
    writer.step().unwrap();
    wal.scrub(1);
    assert_eq!(wal.corrupt_segment(), Some(1));
}

#[test]
fn scrub_also_checks_segments_written_since_the_log_was_opened() {
    let (disk, _) = written();
    let (wal, mut writer) = open_indexed(&disk);
    let log = wal.log(stream(1)).unwrap();
    let first = wal.newest_segment();
    for index in 8..16 {
        log.append(vec![entry(id(1, 7, index), 9000)], Box::new(drop));
        writer.step().unwrap();
    }
    wal.full_segments().into_iter().for_each(|number| wal.scrub(number));
    assert_eq!(wal.corrupt_segment(), None);
    disk.corrupt(&file_name(first + 1), |bytes| bytes[(HEADER_BYTES + BLOCK) as usize] ^= 1);
    wal.full_segments().into_iter().for_each(|number| wal.scrub(number));
    assert_eq!(wal.corrupt_segment(), Some(first + 1));
}

#[test]
fn out_of_memory_error_on_read_is_not_treated_as_corruption() {
    let (disk, run) = written();
    let (wal, _writer) = open_indexed(&disk);
    disk.fail_reads(Some(std::io::ErrorKind::OutOfMemory));
    wal.scrub(1);
    assert!(wal.log(stream(1)).unwrap().entries(0..1, 1).is_err());
    assert_eq!((wal.corrupt_segment(), wal.damage(stream(1))), (None, None));
    disk.fail_reads(None);
    assert_eq!(observe(&open(&disk.after_kill()).0).as_ref(), Ok(run.last()));
}

#[test]
fn unreadable_sector_is_reported_as_corruption() {
    let (disk, _) = written();
    disk.break_sector(&file_name(1), ((HEADER_BYTES + 2 * BLOCK) / SECTOR) as usize);
    let (wal, _writer) = open_indexed(&disk);
    wal.scrub(1);
    assert_eq!(wal.corrupt_segment(), Some(1));
    assert!(matches!(wal.log(stream(1)).unwrap().entries(0..1, 1), Err(WalError::Damaged { .. })));
}
