//! After a format upgrade, older releases must never be able to open the log again.

use annulus_runtime::Random;

use super::disk::TestDisk;
use super::model::{
    Op, entry, id, ignored, observe, open, open_with, options, play, scenario, stream,
};
use crate::format::{BLOCK, Header};
use crate::weaken::{Weaken, Weakened};

/// Whether a release that supports only version 1 would reject the log. Such a release checks both header copies of
/// every segment.
fn rejects_older_releases(disk: &TestDisk) -> bool {
    disk.files().iter().any(|name| {
        let bytes = disk.bytes(name);
        let mut copies = bytes.chunks(BLOCK as usize).take(2).map(Header::decode);
        copies.any(|copy| copy.is_ok_and(|header| header.version > 1))
    })
}

/// Returns the standard scenario with a version upgrade in the middle, and the position of the upgrade.
fn upgrade_scenario() -> (Vec<Op>, usize) {
    let mut script = scenario();
    let writes = (0..script.len()).filter(|nth| matches!(script[*nth], Op::Write));
    let at = writes.into_iter().nth(4).unwrap() + 1;
    script.splice(at..at, [Op::Upgrade(stream(1)), Op::Write]);
    (script, at)
}

#[test]
fn format_upgrade_preserves_the_contents_and_survives_every_crash() {
    let (script, at) = upgrade_scenario();
    let whole = TestDisk::default();
    let run = play(&whole, &script, Weakened::default());
    assert_eq!(run.recycled, 1, "the scenario must recycle a version 1 file");
    let random = Random::seeded(6);
    let mut seen = (false, false);
    for cut in 0..=whole.operations() {
        let disk = TestDisk::default();
        disk.fail_from(cut);
        let run = play(&disk, &script, Weakened::default());
        let is_upgraded = run.acknowledged > at;
        for left in [disk.after_power_cut(|| random.below(2) == 0), disk.after_kill()] {
            assert!(!is_upgraded || rejects_older_releases(&left), "crash at operation {cut}");
            let was_out = rejects_older_releases(&left);
            let (wal, _writer) = open(&left);
            assert!(run.allows(&observe(&wal).unwrap()), "crash at operation {cut}");
            assert_eq!(rejects_older_releases(&left), was_out, "crash at operation {cut}");
        }
        seen = (seen.0 || is_upgraded, seen.1 || !is_upgraded);
    }
    assert_eq!(seen, (true, true));
}

/// Whether older releases still reject the log after all segments from the time of the upgrade are gone.
fn outlives_its_segments(weakened: Weakened) -> bool {
    let disk = TestDisk::default();
    let (wal, mut writer) = open_with(&disk, &options(), weakened).unwrap();
    wal.create(stream(1), ignored());
    writer.step().unwrap();
    assert!(!rejects_older_releases(&disk));
    wal.log(stream(1)).unwrap().upgrade_version(ignored());
    writer.step().unwrap();
    assert!(rejects_older_releases(&disk));
    let files = disk.files().len();
    wal.log(stream(1)).unwrap().upgrade_version(ignored());
    writer.step().unwrap();
    assert_eq!(disk.files().len(), files, "a second upgrade must not start a segment");

    let upgraded = disk.files();
    let (wal, mut writer) = open_with(&disk, &options(), weakened).unwrap();
    let log = wal.log(stream(1)).unwrap();
    for index in 0..8 {
        log.append(vec![entry(id(1, 7, index), 9_000)], ignored());
        log.purge(id(1, 7, index));
        writer.step().unwrap();
    }
    assert!(disk.files().iter().all(|name| !upgraded.contains(name)));
    rejects_older_releases(&disk)
}

#[test]
fn segments_created_after_a_format_upgrade_keep_the_new_version() {
    assert!(outlives_its_segments(Weakened::default()));
    assert!(!outlives_its_segments(Weakened::by(Weaken::ForgetVersion)));
}
