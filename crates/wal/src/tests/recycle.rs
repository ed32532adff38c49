//! Segment reclamation and recycling, and oversized batches.

use std::path::Path;
use std::sync::Arc;

use annulus_runtime::Disk;

use super::disk::TestDisk;
use super::model::{
    DIR, Op, entry, id, ignored, observe, open, open_with, options, play, scenario, stream, vote,
};
use crate::format::{BLOCK, HEADER_BYTES, Header, file_name};
use crate::weaken::Weakened;
use crate::{Wal, WalError, Writer};

fn begin() -> (TestDisk, Wal, Writer) {
    let disk = TestDisk::default();
    let (wal, writer) = open(&disk);
    wal.create(stream(1), ignored());
    (disk, wal, writer)
}

fn append(wal: &Wal, writer: &mut Writer, index: u64, len: usize) {
    let log = wal.log(stream(1)).unwrap();
    log.append(vec![entry(id(1, 7, index), len)], ignored());
    writer.step().unwrap();
}

fn purge(wal: &Wal, writer: &mut Writer, index: u64) {
    wal.log(stream(1)).unwrap().purge(id(1, 7, index));
    writer.step().unwrap();
}

#[test]
fn torn_batch_in_a_recycled_segment_is_discarded() {
    // The second-to-last batch goes to the recycled segment, on top of intact batches from its previous use.
    let script = scenario();
    let writes: Vec<usize> =
        (0..script.len()).filter(|nth| matches!(script[*nth], Op::Write)).collect();
    let script = &script[..=writes[writes.len() - 2]];
    let whole = TestDisk::default();
    assert_eq!(play(&whole, script, Weakened::default()).recycled, 1);

    let cut = TestDisk::default();
    cut.fail_from(whole.operations() - 1);
    let run = play(&cut, script, Weakened::default());
    let newest = cut.files().pop().unwrap();
    let header = Header::decode(&cut.bytes(&newest)[..BLOCK as usize]).unwrap();
    assert!(header.previous_salt.is_some());
    for lost in 1_u32..1 << 10 {
        // `lost` is a non-zero 10-bit mask of the sectors to lose. It repeats, because the batch has more sectors.
        let mut nth = 0;
        let left = cut.after_power_cut(|| {
            nth += 1;
            (lost >> (nth % 10)) & 1 == 0
        });
        assert!(nth > 10, "{nth}");
        let (wal, _writer) = open(&left);
        assert_eq!(observe(&wal).as_ref(), Ok(&run.models[run.acknowledged]), "{lost:b}");
    }
}

#[test]
fn long_log_is_removed_in_steps_that_schedule_each_other() {
    let (_disk, wal, mut writer) = begin();
    for index in 0..40 {
        append(&wal, &mut writer, index, 15_000);
    }
    let before = wal.stats();
    purge(&wal, &mut writer, 38);
    assert_eq!((before.entries, wal.stats().entries), (40, 1));
    assert_eq!(wal.stats().segments, before.segments - 16);
    let (wake, woken) = std::sync::mpsc::sync_channel(8);
    wal.on_work(Box::new(move || wake.send(()).unwrap()));
    while woken.try_recv().is_ok() {
        writer.step().unwrap();
    }
    assert_eq!(wal.stats().segments, 2);
}

#[test]
fn oversized_batch_gets_its_own_segment() {
    let (disk, wal, mut writer) = begin();
    append(&wal, &mut writer, 0, 100);
    append(&wal, &mut writer, 1, 200_000);
    append(&wal, &mut writer, 2, 100);
    let lengths: Vec<usize> = disk.files().iter().map(|name| disk.bytes(name).len()).collect();
    // 200,000 bytes plus overhead fill 50 blocks, after the two header blocks.
    assert_eq!(lengths, [32 << 10, 52 * 4096, 32 << 10]);
    let before = observe(&wal);
    let (wal, _writer) = open(&disk.after_power_cut(|| false));
    assert_eq!(observe(&wal), before);
}

#[test]
fn oversized_segment_is_not_recycled() {
    let (disk, wal, mut writer) = begin();
    append(&wal, &mut writer, 0, 40_000);
    // The first segment holds only the replica's creation, which the second segment's hard state makes redundant.
    append(&wal, &mut writer, 1, 100);
    assert_eq!(wal.stats().recycled, 1);
    purge(&wal, &mut writer, 1);
    assert_eq!(disk.files(), [file_name(2), file_name(3)]);
    append(&wal, &mut writer, 2, 15_000);
    append(&wal, &mut writer, 3, 9_000);
    assert_eq!(disk.files(), [file_name(2), file_name(3), file_name(4)]);
    assert_eq!(wal.stats().recycled, 1);
    purge(&wal, &mut writer, 3);
    assert_eq!(disk.files(), [file_name(3), file_name(4)]);
    append(&wal, &mut writer, 4, 22_000);
    assert_eq!(disk.files(), [file_name(4), file_name(5)]);
    assert_eq!(wal.stats().recycled, 2);
    let before = observe(&wal);
    let (wal, _writer) = open(&disk.after_power_cut(|| false));
    assert_eq!(observe(&wal), before);
}

#[test]
fn entries_dropped_by_a_reset_stay_on_disk_until_the_next_purge() {
    let (disk, wal, mut writer) = begin();
    append(&wal, &mut writer, 0, 9_000);
    wal.log(stream(1)).unwrap().reset(id(1, 7, 50), ignored());
    writer.step().unwrap();
    for index in 51..=53 {
        append(&wal, &mut writer, index, 9_000);
    }
    assert_eq!((disk.files().len(), wal.stats().recycled), (3, 0));

    // The dropped entries are still retained after a restart.
    let (wal, mut writer) = open(&disk);
    append(&wal, &mut writer, 54, 9_000);
    append(&wal, &mut writer, 55, 9_000);
    append(&wal, &mut writer, 56, 9_000);
    assert!(disk.files().contains(&file_name(1)));
    let log = wal.log(stream(1)).unwrap();
    assert_eq!(log.id_at(50), Some(id(1, 7, 50)));
    assert_eq!(log.entries(0..100, 1), Ok(Vec::new()));

    purge(&wal, &mut writer, 50);
    for index in 57..=59 {
        append(&wal, &mut writer, index, 9_000);
    }
    assert!(!disk.files().contains(&file_name(1)));
    assert!(wal.stats().recycled > 0);
}

#[test]
fn purge_frees_no_segment_until_it_is_durable() {
    let (disk, wal, mut writer) = begin();
    for index in 0..6 {
        append(&wal, &mut writer, index, 9_000);
    }
    let files = disk.files();
    assert_eq!(files.len(), 4);
    let log = wal.log(stream(1)).unwrap();
    disk.during_next_sync(move || log.purge(id(1, 7, 6)));
    append(&wal, &mut writer, 6, 10);
    assert_eq!(disk.files(), files);
    writer.step().unwrap();
    assert_eq!(disk.files(), files[2..]);
}

#[test]
fn segments_are_retained_until_corrupt_replicas_are_destroyed() {
    let (disk, wal, mut writer) = begin();
    wal.create(stream(2), ignored());
    wal.log(stream(2)).unwrap().append(vec![entry(id(1, 7, 0), 5_000)], ignored());
    append(&wal, &mut writer, 0, 9_000);
    append(&wal, &mut writer, 1, 9_000);
    disk.corrupt(&file_name(1), |bytes| bytes[(HEADER_BYTES + 2 * BLOCK) as usize] ^= 1);

    let (wal, mut writer) = open(&disk);
    assert!(wal.damage(stream(2)).is_some());
    wal.create(stream(3), ignored());
    let fill = |writer: &mut Writer, index| {
        let log = wal.log(stream(3)).unwrap();
        log.append(vec![entry(id(1, 7, index), 20_000)], ignored());
        log.purge(id(1, 7, index));
        writer.step().unwrap();
    };
    fill(&mut writer, 0);
    fill(&mut writer, 1);
    assert!(disk.files().contains(&file_name(1)));
    assert_eq!(wal.stats().recycled, 0);
    for number in 1..=2 {
        wal.destroy(stream(number), ignored());
    }
    writer.step().unwrap();
    fill(&mut writer, 2);
    assert!(!disk.files().contains(&file_name(1)));
}

#[test]
fn payload_that_looks_like_a_log_batch_is_not_parsed_as_one() {
    let (disk, wal, mut writer) = begin();
    wal.create(stream(2), ignored());
    let other = wal.log(stream(2)).unwrap();
    other.save_vote(vote(1), ignored());
    writer.step().unwrap();
    let old_blocks = disk.bytes(&file_name(1));
    other.save_vote(vote(2), ignored());
    writer.step().unwrap();
    let log = wal.log(stream(1)).unwrap();
    let value = crate::Entry {
        id: id(1, 7, 0),
        membership: false,
        payload: old_blocks[HEADER_BYTES as usize..][..2 * BLOCK as usize].to_vec().into(),
    };
    log.append(vec![value], ignored());
    writer.step().unwrap();
    let before = observe(&wal);
    let (found, _writer) = open(&disk.after_power_cut(|| false));
    assert_eq!(observe(&found), before);

    // The same holds if the header of the enclosing batch is corrupt.
    disk.corrupt(&file_name(1), |bytes| bytes[(HEADER_BYTES + 3 * BLOCK) as usize] ^= 1);
    let (found, _writer) = open(&disk);
    assert!(found.damage(stream(1)).is_some());
    assert_eq!(found.damage(stream(2)), None);
    assert_eq!(found.log(stream(2)).unwrap().state().vote, Some(vote(2)));
}

#[test]
fn open_fails_if_a_segment_was_written_by_a_newer_release() {
    let (disk, wal, writer) = begin();
    drop((wal, writer));
    disk.corrupt(&file_name(1), |bytes| {
        for block in bytes.chunks_mut(BLOCK as usize).take(2) {
            block[8] = 3;
            let crc = crc32fast::hash(&block[..33]);
            block[33..37].copy_from_slice(&crc.to_le_bytes());
        }
    });
    let result = open_with(&disk, &options(), Weakened::default());
    let Err(WalError::Failed { action, reason }) = result else { panic!("{result:?}") };
    assert_eq!(action, "read a segment");
    assert!(reason.contains("version 3") && reason.contains("newer release"), "{reason}");
    assert_eq!(disk.files(), [file_name(1)]);
}

#[test]
fn truncated_segment_is_reported_as_corruption() {
    let (disk, wal, mut writer) = begin();
    append(&wal, &mut writer, 0, 9_000);
    append(&wal, &mut writer, 1, 9_000);
    let bytes = disk.bytes(&file_name(1));
    let path = Path::new(DIR).join(file_name(1));
    disk.remove_file(&path).unwrap();
    disk.add_file(&path, &bytes[..3 * BLOCK as usize]);
    let (wal, _writer) = open(&disk);
    assert!(wal.damage(stream(1)).is_some());
}

#[test]
fn segments_shrink_and_grow_with_the_free_space() {
    let disk = TestDisk::default();
    let options = crate::Options { segment_bytes: 1 << 20, ..options() };
    let mut salts = (1_u64..).map(|nth| nth.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let salt = move || salts.next().unwrap();
    let (wal, mut writer) =
        Wal::open(Arc::new(disk.clone()), Path::new(DIR), options, salt).unwrap();
    wal.create(stream(1), ignored());
    let mut index = 0;
    for (free_bytes, segment_bytes) in [(12 << 20, 512 << 10), (0, 256 << 10), (16 << 20, 1 << 20)]
    {
        disk.report_free_bytes(free_bytes);
        for _ in 0..12 {
            index += 1;
            append(&wal, &mut writer, index, 200 << 10);
            purge(&wal, &mut writer, index);
        }
        assert_eq!(wal.stats().bytes_on_disk, 2 * segment_bytes, "with {free_bytes} bytes free");
    }
    let (reopened, _writer) = open(&disk);
    assert_eq!(reopened.log(stream(1)).unwrap().state().purged, Some(id(1, 7, index)));
}
