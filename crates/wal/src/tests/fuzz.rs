//! Fuzzes recovery with mutated segments and segment indexes.
//!
//! After plain damage, every replica must be intact or reported as corrupt. A *forged* segment has repaired checksums,
//! so it may describe another log, but that log must be consistent.

#[path = "../../../../tests/fuzz/driver.rs"]
mod driver;

use std::path::Path;

use annulus_runtime::{Disk as _, Random};

use self::driver::{mutate, pick};
use super::corruption::intact_or_reported;
use super::disk::{SECTOR, TestDisk};
use super::model::{DIR, Run, entry, indexed_options, open, open_with, options, play};
use super::model::{random_script, scenario};
use crate::Wal;
use crate::format::batch::{Batch, Head};
use crate::format::{BLOCK, Header, SECTOR_CONTENT, content_at, is_unwritten};
use crate::weaken::Weakened;

const HEAD_BYTES: usize = 64;

#[test]
fn log() {
    let scripts = (0..8).map(|seed| random_script(seed, 60)).chain([scenario()]);
    let played = |script: Vec<_>| {
        let disk = TestDisk::default();
        let run = play(&disk, &script, Weakened::default());
        (disk, run)
    };
    let logs: Vec<_> = scripts.map(played).collect();
    driver::run(200, move |random| {
        let (disk, run) = pick(random, &logs);
        case(random, &disk.after_kill(), run)
    });
}

#[test]
fn impossible_numbers_with_valid_checksums_do_not_stop_recovery() {
    let whole = TestDisk::default();
    play(&whole, &scenario(), Weakened::default());
    // The batch's offset, the length of its manifest, the end in its first seal, and its first replica's last index.
    let fields =
        [(12, u64::MAX), (40, u32::MAX.into()), (76, 1 << 39), (76, u64::MAX), (199, 1 << 50)];
    for name in whole.files() {
        let segment = whole.bytes(&name);
        let header = Header::decode(&segment[..BLOCK as usize]).unwrap();
        for Batch { head, .. } in batches(&header, &segment) {
            for (at, value) in fields {
                let disk = whole.after_kill();
                let edit =
                    |batch: &mut [u8], _| batch[at..at + 8].copy_from_slice(&value.to_le_bytes());
                disk.corrupt(&name, |bytes| rewrite_batch(&header, bytes, &head, false, edit));
                is_readable(&open(&disk).0, true);
            }
        }
    }
}

fn case(random: &Random, disk: &TestDisk, run: &Run) -> bool {
    let name = pick(random, &disk.all_files()).clone();
    let (original, is_index) = (disk.bytes(&name), name.ends_with(".outline"));
    let segment = disk.bytes(&name.replace(".outline", ".wal"));
    let header = Header::decode(&segment[..BLOCK as usize]).unwrap();
    let (mut bytes, is_forged) = (original.clone(), random.below(2) == 0);
    match (is_forged, is_index) {
        (false, _) => mutate(random, &mut bytes),
        (true, true) => {
            mutate(random, &mut bytes);
            bytes.truncate(bytes.len().saturating_sub(4));
            bytes.extend(header.salt.crc(&bytes).to_le_bytes());
        }
        (true, false) if random.below(10) == 0 => forge_header(random, &mut bytes),
        (true, false) => forge_batch(random, &header, &mut bytes),
    }
    let path = Path::new(DIR).join(&name);
    disk.remove_file(&path).unwrap();
    disk.add_file(&path, &bytes);

    // In the newest segment, a missing or unwritten sector looks like a torn write, which loses the end of the log.
    let mut sectors = original.chunks(SECTOR).zip(bytes.chunks(SECTOR)).zip((0..).step_by(SECTOR));
    let is_erased = sectors
        .any(|((old, new), offset)| old != new && is_unwritten(new, offset, header.previous_salt));
    let may_be_torn =
        disk.files().last() == Some(&name) && (is_erased || bytes.len() < original.len());
    let models = &run.models[if may_be_torn { 0 } else { run.models.len() - 1 }..];
    let options = if is_index || random.below(2) == 0 { indexed_options() } else { options() };
    // The second opening reads what the first has rewritten.
    (0..2).fold(true, |is_clean, _| {
        let opened = open_with(disk, &options, Weakened::default());
        if is_forged {
            return opened.is_ok_and(|(wal, _writer)| is_readable(&wal, is_index)) && is_clean;
        }
        let (wal, _writer) = opened.unwrap();
        if !models.iter().rev().any(|model| intact_or_reported(&wal, model).is_ok()) {
            panic!("{name}: {:.2000}", intact_or_reported(&wal, run.last()).unwrap_err());
        }
        is_readable(&wal, true) && is_clean
    })
}

/// Returns whether no replica is corrupt. Panics if a log has a gap or, with `check_payloads`, a wrong payload.
fn is_readable(wal: &Wal, check_payloads: bool) -> bool {
    let read = |stream| {
        let log = wal.log(stream).ok()?;
        let first = log.state().purged.map_or(0, |id| id.index.saturating_add(1));
        for (nth, found) in log.entries(first..u64::MAX, usize::MAX).ok()?.into_iter().enumerate() {
            assert_eq!(found.id.index - first, nth as u64, "{stream}");
            let is_written = || found.payload == entry(found.id, found.payload.len()).payload;
            assert!(!check_payloads || is_written(), "{stream}: {}", found.id);
        }
        Some(())
    };
    wal.streams().into_iter().filter(|stream| read(*stream).is_none()).count() == 0
}

fn mutate_in_place(random: &Random, bytes: &mut [u8]) {
    let mut mutated = bytes.to_vec();
    mutate(random, &mut mutated);
    bytes.iter_mut().zip(mutated).for_each(|(old, new)| *old = new);
}

fn batches(header: &Header, segment: &[u8]) -> Vec<Batch> {
    let offsets = (0..segment.len() as u64).step_by(BLOCK as usize);
    offsets.filter_map(|at| Batch::read(header, segment, at)).collect()
}

fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

fn forge_header(random: &Random, segment: &mut [u8]) {
    mutate_in_place(random, &mut segment[8..33]);
    let crc = crc32fast::hash(&segment[..33]);
    put_u32(segment, 33, crc);
    segment.copy_within(..BLOCK as usize, BLOCK as usize);
}

/// Mutates the head, the manifest or a record of one batch. It sometimes leaves the checksum of the body wrong,
/// because recovery uses most of a manifest only then.
fn forge_batch(random: &Random, header: &Header, segment: &mut [u8]) {
    let batches = batches(header, segment);
    let Batch { head, records, .. } = pick(random, &batches);
    let is_body_intact = random.below(3) > 0;
    rewrite_batch(header, segment, head, is_body_intact, |batch, body| match random.below(3) {
        0 => mutate_in_place(random, &mut batch[12..56]),
        1 if !records.is_empty() => {
            let location = pick(random, records).location;
            let at = (location.at - content_at(head.offset)) as usize;
            let record = &mut batch[at..at + location.len as usize];
            let fields = 4..record.len().min(160);
            mutate_in_place(random, &mut record[fields]);
            let checksum = header.salt.crc(&record[4..]);
            put_u32(record, 0, checksum);
        }
        _ => mutate_in_place(random, &mut batch[HEAD_BYTES..body]),
    });
}

/// Edits a batch without its sector tags, and repairs the checksums. `edit` also gets the offset of the records.
fn rewrite_batch(
    header: &Header,
    segment: &mut [u8],
    head: &Head,
    is_body_intact: bool,
    edit: impl FnOnce(&mut [u8], usize),
) {
    let sectors = &mut segment[head.offset as usize..head.end() as usize];
    let untagged = sectors.chunks(SECTOR).map(|sector| &sector[..SECTOR_CONTENT as usize]);
    let mut batch = untagged.collect::<Vec<_>>().concat();
    let body = HEAD_BYTES + u32::from_le_bytes(*batch[40..].first_chunk().unwrap()) as usize;
    let (len, crc) = (batch.len(), |bytes: &[u8]| header.salt.crc(bytes));
    edit(&mut batch, body);
    let manifest_crc = crc(&batch[HEAD_BYTES..body]);
    let body_crc = crc(&batch[body..len - body]) ^ u32::from(!is_body_intact);
    put_u32(&mut batch, 44, manifest_crc);
    put_u32(&mut batch, 56, body_crc);
    batch.copy_within(HEAD_BYTES..body, len - body);
    batch.copy_within(4..HEAD_BYTES, len - HEAD_BYTES + 4);
    for at in [0, len - HEAD_BYTES] {
        let checksum = crc(&batch[at..at + HEAD_BYTES - 4]);
        put_u32(&mut batch, at + HEAD_BYTES - 4, checksum);
    }
    for (sector, content) in sectors.chunks_mut(SECTOR).zip(batch.chunks(SECTOR_CONTENT as usize)) {
        sector[..content.len()].copy_from_slice(content);
    }
}
