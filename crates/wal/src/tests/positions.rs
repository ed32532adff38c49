//! The durable position reported to peers (N1). A recovered log never ends below it, unless the log was rolled back.

use annulus_runtime::Random;

use super::disk::{SECTOR, TestDisk};
use super::model::{
    Op, entry, id, ignored, open, open_with, options, play, random_script, scenario, stream,
};
use crate::format::{BLOCK, HEADER_BYTES};
use crate::weaken::{Weaken, Weakened};
use crate::{Position, Wal};

/// Recovers the log and checks that it ends at or after the reported durable position.
fn check(left: &TestDisk, reported: Position, weakened: Weakened) -> Result<Wal, String> {
    let (wal, _writer) =
        open_with(left, &options(), weakened).map_err(|error| error.to_string())?;
    let (end, position) = (wal.recovered_end(), wal.durable_position());
    if end < reported {
        return Err(format!("{reported:?} was reported durable, but the log ended at {end:?}"));
    }
    if position <= end {
        return Err(format!(
            "the log ended at {end:?}, but is only durable up to {position:?} after opening"
        ));
    }
    Ok(wal)
}

/// Injects power losses and kills at every disk operation of a script, and another power loss after recovery.
fn holds_after_crashes(script: &[Op], weakened: Weakened) -> Result<(), String> {
    let whole = TestDisk::default();
    play(&whole, script, weakened);
    let random = Random::seeded(6);
    for cut in 0..=whole.operations() {
        let disk = TestDisk::default();
        disk.fail_from(cut);
        let reported = play(&disk, script, weakened).reported;
        let remainders = [
            ("no unsynced data", disk.after_power_cut(|| false)),
            ("some unsynced data", disk.after_power_cut(|| random.below(2) == 0)),
            ("all data (kill)", disk.after_kill()),
        ];
        for (remainder, left) in remainders {
            let checked = check(&left, reported, weakened).and_then(|wal| {
                let reported_next = wal.durable_position();
                check(&left.after_power_cut(|| false), reported_next, weakened)
            });
            checked
                .map_err(|error| format!("crash at operation {cut}, kept {remainder}: {error}"))?;
        }
    }
    Ok(())
}

#[test]
fn recovered_log_reaches_the_reported_durable_position_after_every_crash() {
    assert_eq!(holds_after_crashes(&scenario(), Weakened::default()), Ok(()));
    for seed in 0..3 {
        let outcome = holds_after_crashes(&random_script(seed, 45), Weakened::default());
        assert_eq!(outcome, Ok(()), "seed {seed}");
    }
}

#[test]
fn crash_test_fails_if_the_durable_position_is_reported_before_the_sync() {
    assert!(holds_after_crashes(&scenario(), Weakened::by(Weaken::PublishBeforeSync)).is_err());
}

#[test]
fn reported_durable_position_survives_a_crash_during_recovery() {
    let whole = TestDisk::default();
    play(&whole, &scenario(), Weakened::default());
    // Kill the process before the last sync, so that the last batch is only in the page cache.
    let killed = TestDisk::default();
    killed.fail_from(whole.operations() - 1);
    let reported = play(&killed, &scenario(), Weakened::default()).reported;
    let first = killed.after_kill();
    drop(open(&first));
    for cut in 0..first.operations() {
        let disk = killed.after_kill();
        disk.fail_from(cut);
        drop(open_with(&disk, &options(), Weakened::default()));
        for left in [disk.after_power_cut(|| false), disk.after_kill()] {
            let checked = check(&left, reported, Weakened::default()).map(drop);
            assert_eq!(checked, Ok(()), "crash at operation {cut}");
        }
    }
}

/// Flips one bit in each sector in turn.
fn holds_after_corruption(at: usize, weakened: Weakened) -> Result<(), String> {
    let disk = TestDisk::default();
    let reported = play(&disk, &scenario(), weakened).reported;
    for file in disk.files() {
        for sector in 0..disk.bytes(&file).len() / SECTOR {
            let corrupted = disk.after_kill();
            corrupted.corrupt(&file, |bytes| bytes[sector * SECTOR + at] ^= 0x10);
            check(&corrupted, reported, weakened)
                .map_err(|error| format!("{file}, sector {sector}: {error}"))?;
        }
    }
    Ok(())
}

#[test]
fn corruption_does_not_lower_the_recovered_end_of_the_log() {
    // The last offset is in the sector's tag.
    for at in [7, 300, SECTOR - 2] {
        assert_eq!(holds_after_corruption(at, Weakened::default()), Ok(()), "byte {at}");
    }
    assert!(holds_after_corruption(7, Weakened::by(Weaken::DiscardAnyBadBatch)).is_err());
}

#[test]
fn log_ends_at_the_end_of_the_file_if_the_segment_header_is_unreadable() {
    let disk = TestDisk::default();
    let reported = play(&disk, &scenario(), Weakened::default()).reported;
    let newest = disk.files().pop().unwrap();
    disk.corrupt(&newest, |bytes| {
        bytes[9] ^= 1;
        bytes[BLOCK as usize + 9] ^= 1;
    });
    let offset = disk.bytes(&newest).len() as u64;
    let wal = check(&disk, reported, Weakened::default()).unwrap();
    assert_eq!(wal.recovered_end(), Position { segment: reported.segment, offset });
}

#[test]
fn log_ends_after_the_header_if_its_last_segment_is_empty() {
    let disk = TestDisk::default();
    let (wal, writer) = open(&disk);
    assert_eq!(wal.recovered_end(), Position::default(), "a new log ends at the minimum position");
    let first = wal.durable_position();
    drop((wal, writer));
    // Lose power at each step of the next open, including the sync of the new segment's first batch.
    let reopened = disk.after_kill();
    drop(open(&reopened));
    let last_write = reopened.operations() - 1;
    let ends = (0..=last_write).map(|cut| {
        let left = disk.after_kill();
        left.fail_from(cut);
        drop(open_with(&left, &options(), Weakened::default()));
        check(&left.after_power_cut(|| false), first, Weakened::default()).unwrap().recovered_end()
    });
    let ends: Vec<Position> = ends.collect();
    let empty = Position { segment: first.segment + 1, offset: HEADER_BYTES };
    assert!(ends.contains(&first) && ends.contains(&empty), "{ends:?}");
}

#[test]
fn rolled_back_log_ends_below_the_position_it_reported_as_durable() {
    let disk = TestDisk::default();
    let (wal, mut writer) = open(&disk);
    wal.create(stream(1), ignored());
    writer.step().unwrap();
    let (before, image) = (wal.durable_position(), disk.after_kill());
    wal.log(stream(1)).unwrap().append(vec![entry(id(1, 7, 0), 100)], ignored());
    assert_eq!(wal.durable_position(), before, "the entry is only queued");
    writer.step().unwrap();
    let after = wal.durable_position();
    assert!(before.segment == after.segment && before < after, "{before:?}, {after:?}");

    let (set_back, _writer) = open(&image);
    assert_eq!(set_back.recovered_end(), before);
    let (intact, _writer) = open(&disk.after_kill());
    assert_eq!(intact.recovered_end(), after);
}
