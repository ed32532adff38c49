//! Starts that read outlines in place of segments, and rot in what they skip.

use std::path::Path;

use super::disk::TestDisk;
use super::model::{
    DIR, Op, Run, dice, entry, id, observe, open, open_with, outlining, play, story, stream, vote,
};
use crate::format::{BLOCK, HEADER_BYTES, SECTOR, file_name, outline};
use crate::weaken::Weakened;
use crate::{Wal, WalError, Writer};

fn open_outlined(disk: &TestDisk) -> (Wal, Writer) {
    open_with(disk, &outlining(), Weakened::default()).unwrap()
}

/// A log of several segments, the first with entries of two replicas.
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

/// The same with a flipped bit in the first entry of the busy replica.
fn rotted() -> TestDisk {
    let (disk, _) = written();
    disk.spoil(&file_name(1), |bytes| bytes[(HEADER_BYTES + 2 * BLOCK) as usize] ^= 1);
    disk
}

#[test]
fn outlines_tell_the_same_as_their_segments() {
    for seed in 0..30 {
        let disk = TestDisk::default();
        let run = play(&disk, &dice(seed, 150), Weakened::default());
        // Only outlines can tell about these.
        let blank = disk.after_kill();
        for name in blank.files().iter().rev().skip(1) {
            blank.spoil(name, |bytes| bytes[HEADER_BYTES as usize..].fill(0xff));
        }
        let (blank, _writer) = open_outlined(&blank);
        for (stream, log) in &run.last().logs {
            assert_eq!(blank.log(*stream).unwrap().state(), log.state, "seed {seed}");
        }
        let (whole, outlined) = (open(&disk.after_kill()).0, open_outlined(&disk).0);
        assert_eq!(observe(&outlined).as_ref(), Ok(run.last()), "seed {seed}");
        assert_eq!(outlined.recovered_end(), whole.recovered_end(), "seed {seed}");
    }
}

#[test]
fn rot_under_an_outline_damages_only_the_replica_that_reads_it() {
    let (wal, _writer) = open_outlined(&rotted());
    let log = wal.log(stream(1)).expect("the start has not read the payload");
    assert_eq!(log.state().vote, Some(vote(1)));
    assert!(matches!(log.entries(0..1, 1), Err(WalError::Damaged { .. })));
    assert!(wal.damage(stream(1)).is_some());
    assert_eq!(wal.log(stream(2)).unwrap().entries(0..1, 1), Ok(vec![entry(id(1, 7, 0), 10)]));
}

#[test]
fn an_outline_with_any_wrong_byte_gives_way_to_its_segment() {
    let ((sound, run), rotted) = (written(), rotted());
    let name = outline::file_name(1);
    for at in 0..sound.bytes(&name).len() {
        let [sound, rotted] = [&sound, &rotted].map(|disk| {
            let disk = disk.after_kill();
            disk.spoil(&name, |bytes| bytes[at] ^= 1);
            open_outlined(&disk).0
        });
        assert_eq!(observe(&sound).as_ref(), Ok(run.last()), "byte {at}");
        assert!(rotted.damage(stream(1)).is_some(), "byte {at}: the segment was not read");
    }
}

#[test]
fn the_outline_of_another_segment_is_not_believed() {
    let (disk, run) = written();
    let other = disk.bytes(&outline::file_name(3));
    disk.spoil(&outline::file_name(2), |bytes| bytes.copy_from_slice(&other));
    assert_eq!(observe(&open_outlined(&disk).0).as_ref(), Ok(run.last()));
}

#[test]
fn outlines_go_with_their_segments() {
    let disk = TestDisk::default();
    let orphans = || {
        let outlines =
            disk.all_files().into_iter().filter_map(|name| outline::parse_file_name(&name));
        outlines.filter(|number| !disk.files().contains(&file_name(*number))).count()
    };
    play(&disk, &story(), Weakened::default());
    assert_eq!(orphans(), 0);
    // As an older program leaves it.
    disk.add_file(&Path::new(DIR).join(outline::file_name(1)), b"old");
    assert_eq!(orphans(), 1);
    open(&disk);
    assert_eq!(orphans(), 0);
}

#[test]
fn a_scrub_names_the_rotten_segment_until_its_entries_are_purged() {
    let scrubbed = |disk: &TestDisk| {
        let (wal, writer) = open_outlined(disk);
        wal.full_segments().into_iter().for_each(|number| wal.scrub(number));
        (wal, writer)
    };
    assert_eq!(scrubbed(&written().0).0.rotten(), None);
    let disk = rotted();
    let (wal, mut writer) = scrubbed(&disk);
    assert_eq!(wal.rotten(), Some(1));
    for stream in wal.streams() {
        wal.log(stream).expect("a scrub damages nobody").purge(id(1, 7, 0));
    }
    writer.step().unwrap();
    assert_eq!(wal.rotten(), None);
    assert!(
        observe(&open(&disk.after_kill()).0).is_ok(),
        "a start that reads everything finds no rot"
    );
}

#[test]
fn a_scrub_finds_rot_in_a_purged_entry_whose_batch_is_still_needed() {
    let (wal, mut writer) = open_outlined(&rotted());
    wal.log(stream(1)).unwrap().purge(id(1, 7, 0));
    writer.step().unwrap();
    wal.scrub(1);
    assert_eq!(wal.rotten(), Some(1));
}

#[test]
fn a_scrub_checks_segments_that_were_filled_since_the_start() {
    let (disk, _) = written();
    let (wal, mut writer) = open_outlined(&disk);
    let log = wal.log(stream(1)).unwrap();
    let first = wal.newest_segment();
    for index in 8..16 {
        log.append(vec![entry(id(1, 7, index), 9000)], Box::new(drop));
        writer.step().unwrap();
    }
    wal.full_segments().into_iter().for_each(|number| wal.scrub(number));
    assert_eq!(wal.rotten(), None);
    disk.spoil(&file_name(first + 1), |bytes| bytes[(HEADER_BYTES + BLOCK) as usize] ^= 1);
    wal.full_segments().into_iter().for_each(|number| wal.scrub(number));
    assert_eq!(wal.rotten(), Some(first + 1));
}

#[test]
fn a_read_that_fails_for_lack_of_memory_damages_nothing() {
    let (disk, run) = written();
    let (wal, _writer) = open_outlined(&disk);
    disk.refuse_reads(Some(std::io::ErrorKind::OutOfMemory));
    wal.scrub(1);
    assert!(wal.log(stream(1)).unwrap().entries(0..1, 1).is_err());
    assert_eq!((wal.rotten(), wal.damage(stream(1))), (None, None));
    disk.refuse_reads(None);
    assert_eq!(observe(&open(&disk.after_kill()).0).as_ref(), Ok(run.last()));
}

#[test]
fn a_sector_that_the_device_refuses_is_rot() {
    let (disk, _) = written();
    disk.break_sector(&file_name(1), ((HEADER_BYTES + 2 * BLOCK) / SECTOR) as usize);
    let (wal, _writer) = open_outlined(&disk);
    wal.scrub(1);
    assert_eq!(wal.rotten(), Some(1));
    assert!(matches!(wal.log(stream(1)).unwrap().entries(0..1, 1), Err(WalError::Damaged { .. })));
}
