//! How the hard state tracks the latest membership entry (L6) across truncations, purges and resets.

use super::disk::TestDisk;
use super::model::{begin, entry, id, ignored, mixed, open, open_with, options, stream, vote};
use crate::format::file_name;
use crate::weaken::Weakened;
use crate::{Entry, EntryId, GroupLog, Options, Writer};

/// Appends log entries, of which every third is a membership change.
fn append(log: &GroupLog, writer: &mut Writer, indexes: std::ops::Range<u64>) {
    log.append(indexes.map(|index| mixed(id(1, 7, index), 10)).collect(), ignored());
    writer.step().unwrap();
}

/// Appends an ordinary entry whose batch takes three of a segment's six blocks. After [`begin`], the first
/// segment has room for a small batch and one of these.
fn fill(log: &GroupLog, writer: &mut Writer, index: u64) {
    log.append(vec![entry(id(1, 7, index), 9_000)], ignored());
    writer.step().unwrap();
}

/// The id of the entry at `index`. All entries have the same leader.
fn at(index: u64) -> Option<EntryId> {
    Some(id(1, 7, index))
}

/// Returns the latest membership change overall and before the stored entries, and checks that recovery agrees.
fn latest_memberships(disk: &TestDisk, log: &GroupLog) -> (Option<EntryId>, Option<EntryId>) {
    let (wal, _writer) = open(&disk.after_power_cut(|| false));
    let found = wal.log(stream(1)).unwrap();
    assert_eq!(found.state(), log.state());
    assert_eq!(found.memberships(), log.memberships());
    assert_eq!(found.membership_below(), log.membership_below());
    (log.state().membership, log.membership_below())
}

#[test]
fn truncation_restores_the_previous_membership() {
    let (disk, _wal, mut writer, log) = begin();
    append(&log, &mut writer, 1..3);
    assert_eq!(latest_memberships(&disk, &log), (None, None));
    append(&log, &mut writer, 3..9);
    assert_eq!(latest_memberships(&disk, &log), (at(6), None));
    assert_eq!(log.memberships(), [id(1, 7, 3), id(1, 7, 6)]);
    for (after, left) in [(at(7), at(6)), (at(5), at(3)), (at(1), None)] {
        log.truncate_after(after);
        // A truncation is only written with the next batch.
        log.save_vote(vote(2), ignored());
        writer.step().unwrap();
        assert_eq!(latest_memberships(&disk, &log), (left, None), "{after:?}");
    }
    assert!(log.memberships().is_empty());
}

#[test]
fn membership_change_flag_of_an_entry_is_kept_in_memory_and_on_disk() {
    let disk = TestDisk::default();
    let no_tail = Options { tail_bytes: 0, ..options() };
    let (wal, mut writer) = open_with(&disk, &no_tail, Weakened::default()).unwrap();
    wal.create(stream(1), ignored());
    let log = wal.log(stream(1)).unwrap();
    let entries: Vec<Entry> = (0..8).map(|index| mixed(id(1, 7, index), 10)).collect();
    log.append(entries.clone(), ignored());
    assert_eq!(log.tail().0, 8);
    assert_eq!(log.entries(0..8, usize::MAX), Ok(entries.clone()));
    writer.step().unwrap();
    assert_eq!(log.tail().0, 0);
    assert_eq!(log.entries(0..8, usize::MAX), Ok(entries));
}

#[test]
fn latest_membership_id_survives_the_deletion_of_its_segment() {
    let (disk, _wal, mut writer, log) = begin();
    append(&log, &mut writer, 0..4);
    for index in 4..9 {
        fill(&log, &mut writer, index);
    }
    log.purge(id(1, 7, 6));
    writer.step().unwrap();
    assert!(!disk.files().contains(&file_name(1)), "{:?}", disk.files());
    assert_eq!(latest_memberships(&disk, &log), (at(3), at(3)));
    assert!(log.memberships().is_empty());

    append(&log, &mut writer, 9..10);
    assert_eq!(latest_memberships(&disk, &log), (at(9), at(3)));
    log.truncate_after(at(8));
    fill(&log, &mut writer, 9);
    assert_eq!(latest_memberships(&disk, &log), (at(3), at(3)));
}

#[test]
fn truncation_restores_a_membership_whose_segment_was_deleted() {
    let (disk, _wal, mut writer, log) = begin();
    append(&log, &mut writer, 0..4);
    for index in 4..8 {
        fill(&log, &mut writer, index);
    }
    // The second and third segments start with a hard state that refers to entry 3.
    assert_eq!(disk.files(), [file_name(1), file_name(2), file_name(3)]);
    log.truncate_after(at(2));
    log.purge(id(1, 7, 2));
    writer.step().unwrap();
    assert_eq!(disk.files(), [file_name(2), file_name(3)]);
    assert_eq!(latest_memberships(&disk, &log), (at(0), at(0)));
}

/// Returns which of the membership entries 0, 3 and 6 remains after the log skips to an entry that it does not hold.
fn membership_after_skip(committed: Option<u64>, skip: impl FnOnce(&GroupLog)) -> Option<EntryId> {
    let (disk, _wal, mut writer, log) = begin();
    append(&log, &mut writer, 0..8);
    if let Some(index) = committed {
        log.save_committed(id(1, 7, index));
    }
    skip(&log);
    writer.step().unwrap();
    let (newest, below) = latest_memberships(&disk, &log);
    assert_eq!((newest, log.memberships()), (below, Vec::new()));
    newest
}

#[test]
fn skipping_to_a_missing_entry_forgets_uncommitted_membership_changes() {
    let other = |index| id(2, 8, index);
    for (committed, left) in [(None, None), (Some(2), at(0)), (Some(5), at(3)), (Some(7), at(6))] {
        assert_eq!(
            membership_after_skip(committed, |log| log.purge(other(20))),
            left,
            "{committed:?}"
        );
        let reset = |log: &GroupLog| log.reset(other(20), ignored());
        assert_eq!(membership_after_skip(committed, reset), left, "{committed:?}");
    }
    // Reset to an index within the stored entries.
    let reset = |log: &GroupLog| log.reset(other(4), ignored());
    assert_eq!(membership_after_skip(Some(7), reset), at(3));
    // A purge up to an entry that the log holds keeps the latest membership change, even without a commit index.
    let (disk, _wal, mut writer, log) = begin();
    append(&log, &mut writer, 0..8);
    log.purge(id(1, 7, 7));
    writer.step().unwrap();
    assert_eq!(latest_memberships(&disk, &log), (at(6), at(6)));
}
