//! Tests which commands pass the fences, including after restarts, corruption and format upgrades.

use super::*;
use annulus_runtime::RealDisk;
use annulus_runtime::disk::Open;

const GROUP: GroupId = GroupId(7);

fn epoch(era: u64) -> ManagerEpoch {
    ManagerEpoch { era, incarnation: 5 }
}

fn fence(era: u64, term: u64, generation: u64) -> Fence {
    Fence { epoch: epoch(era), term, generation }
}

fn in_era(era: u64) -> FenceState {
    FenceState { epoch: epoch(era), groups: BTreeMap::new() }
}

fn open(dir: &Path) -> Result<Fences, FenceError> {
    Fences::open(Arc::new(RealDisk), dir)
}

#[test]
fn fences_are_ordered_by_era_then_term_then_generation() {
    let known = fence(2, 5, 9);
    let state = in_era(2).accept(GROUP, known).unwrap().unwrap();
    let evaluate = |received| match state.accept(GROUP, received) {
        Ok(Some(_)) => "raises",
        Ok(None) => "repeats",
        Err(error) => error.field().unwrap_or("later"),
    };
    assert_eq!(evaluate(known), "repeats");
    assert_eq!(evaluate(fence(2, 5, 10)), "raises");
    assert_eq!(evaluate(fence(2, 6, 1)), "raises");
    // The command is rejected because the node has not persisted era 3 yet.
    assert_eq!(evaluate(fence(3, 1, 1)), "later");
    assert_eq!(evaluate(fence(2, 5, 8)), "generation");
    assert_eq!(evaluate(fence(2, 4, 10)), "term");
    assert_eq!(evaluate(fence(1, 6, 10)), "era");
    // Commands from an earlier era are rejected even for a group that has had no command in the current era.
    let other = state.accept(GroupId(8), fence(1, 9, 9)).unwrap_err();
    assert_eq!(other.field(), Some("era"));
    assert!(state.accept(GroupId(8), fence(2, 1, 1)).unwrap().is_some());
    assert!(state.accept_epoch(epoch(1)).is_err());
    assert_eq!(state.accept_epoch(epoch(2)).unwrap(), None);
    let next = state.accept_epoch(epoch(3)).unwrap().unwrap();
    assert_eq!(next.epoch, epoch(3));
    let first = next.accept(GROUP, fence(3, 1, 1)).unwrap().unwrap();
    assert_eq!(first.groups[&GROUP], fence(3, 1, 1), "a new epoch resets the group fences");
}

#[test]
fn the_higher_manager_incarnation_wins_when_eras_are_equal() {
    let state = in_era(2).accept(GROUP, fence(2, 5, 9)).unwrap().unwrap();
    let rival = ManagerEpoch { era: 2, incarnation: 9 };
    let command = |epoch| Fence { epoch, term: 1, generation: 0 };
    let early = state.accept(GROUP, command(rival)).unwrap_err();
    assert_eq!(early.field(), None, "the epoch must be persisted first");
    let next = state.accept_epoch(rival).unwrap().unwrap();
    let next = next.accept(GROUP, command(rival)).unwrap().unwrap();
    for stale in [next.accept(GROUP, fence(2, 5, 9)), next.accept_epoch(epoch(2))] {
        let stale = stale.unwrap_err();
        assert_eq!(stale.field(), Some("era"));
        let text = "this node follows the manager of era 2 (incarnation 9); the request is from era 2 (incarnation 5)";
        assert_eq!(stale.to_string(), text);
    }
    // The same order applies when two copies are merged.
    for (one, other) in [(state.clone(), next.clone()), (next.clone(), state)] {
        assert_eq!(one.merge(other), next);
    }
}

#[test]
fn an_accepted_command_fails_its_recheck_once_it_is_superseded() {
    let dir = tempfile::tempdir().unwrap();
    let fences = open(dir.path()).unwrap();
    fences.accept_epoch(epoch(1)).unwrap();
    fences.accept(GROUP, fence(1, 5, 2)).unwrap();
    fences.check(GROUP, fence(1, 5, 2)).unwrap();
    fences.accept(GROUP, fence(1, 5, 3)).unwrap();
    assert_eq!(fences.check(GROUP, fence(1, 5, 2)).unwrap_err().field(), Some("generation"));
    fences.accept_epoch(epoch(2)).unwrap();
    assert_eq!(fences.check(GROUP, fence(1, 5, 3)).unwrap_err().field(), Some("era"));
}

#[test]
fn fences_stored_in_format_version_1_still_reject_stale_commands() {
    let mut bytes = b"\x01\0\0\0\0\0\0\0\x03".to_vec();
    for number in [GROUP.0, 3, 5, 2, 8, 1, 7, 7] {
        bytes.extend_from_slice(&number.to_be_bytes());
    }
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_be_bytes());
    let dir = tempfile::tempdir().unwrap();
    for copy in COPIES {
        replace_file(&RealDisk, dir.path(), copy, &bytes).unwrap();
    }
    let fences = open(dir.path()).unwrap();
    assert_eq!(fences.epoch(), ManagerEpoch { era: 3, incarnation: UNKNOWN_INCARNATION });
    assert!(fences.accept_epoch(epoch(2)).is_err());
    assert!(fences.accept(GROUP, fence(3, 5, 2)).is_err(), "the full epoch must be stored first");
    fences.accept_epoch(epoch(3)).unwrap();
    assert_eq!(fences.accept(GROUP, fence(3, 5, 1)).unwrap_err().field(), Some("generation"));
    fences.accept(GROUP, fence(3, 5, 2)).unwrap();
    // Fences from an earlier era are ignored.
    fences.accept(GroupId(8), fence(3, 1, 1)).unwrap();
}

#[test]
fn fences_survive_restart_and_reject_stale_commands() {
    let dir = tempfile::tempdir().unwrap();
    let fences = open(dir.path()).unwrap();
    assert_eq!(fences.epoch(), ManagerEpoch::default());
    fences.accept_epoch(epoch(1)).unwrap();
    fences.accept(GROUP, fence(1, 5, 2)).unwrap();
    fences.accept(GROUP, fence(1, 5, 2)).unwrap();
    fences.accept(GroupId(0), fence(1, 4, 0)).unwrap();
    drop(fences);
    let fences = open(dir.path()).unwrap();
    assert_eq!(fences.epoch(), epoch(1));
    let refused = fences.accept(GROUP, fence(1, 5, 1)).unwrap_err();
    let text = "group 7 is fenced at era 1, term 5, generation 2; this command has era 1, term 5, generation 1";
    assert_eq!(refused.to_string(), text);
    fences.accept(GroupId(0), fence(1, 4, 0)).unwrap();
    fences.accept_epoch(epoch(2)).unwrap();
    assert!(fences.accept(GROUP, fence(1, 6, 3)).is_err());
}

#[test]
fn opening_uses_the_newest_intact_copy_and_fails_if_none_is_intact() {
    let dir = tempfile::tempdir().unwrap();
    let corrupt = |copy: &str| {
        let file = RealDisk.open(&dir.path().join(copy), Open::Write).unwrap();
        file.write_all_at(&[9], 3).unwrap();
    };
    let fences = open(dir.path()).unwrap();
    fences.accept_epoch(epoch(1)).unwrap();
    fences.accept(GROUP, fence(1, 5, 2)).unwrap();
    drop(fences);
    corrupt(COPIES[0]);
    // Simulate a crash between the two writes.
    let older = in_era(1).accept(GROUP, fence(1, 4, 9)).unwrap().unwrap();
    assert_eq!(open(dir.path()).unwrap().state.into_inner().groups[&GROUP], fence(1, 5, 2));
    replace_file(&RealDisk, dir.path(), COPIES[1], &older.encode()).unwrap();
    assert_eq!(open(dir.path()).unwrap().state.into_inner().groups[&GROUP], fence(1, 5, 2));
    COPIES.into_iter().for_each(corrupt);
    assert!(matches!(open(dir.path()).unwrap_err(), FenceError::Unreadable(_)));
}

#[test]
fn file_format_is_stable() {
    let mut state = in_era(3);
    state.groups.insert(GroupId(258), fence(3, 2, 4));
    let bytes = state.encode();
    assert_eq!(bytes.len(), FRAME_BYTES + GROUP_BYTES);
    assert_eq!(&bytes[..13], b"\x02\0\0\0\0\0\0\0\x03\0\0\0\x05");
    assert_eq!(&bytes[13..21], b"\0\0\0\0\0\0\x01\x02");
    let numbers = b"\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x04";
    assert_eq!(&bytes[21..45], numbers);
    assert_eq!(FenceState::decode(&bytes), Some(state));
    assert_eq!(FenceState::decode(&bytes[..bytes.len() - 1]), None);
}

/// A state in which the groups 1 to `count` are fenced at term 5 and generation 2.
fn with_groups(count: u64) -> FenceState {
    let groups = (1..=count).map(|id| (GroupId(id), fence(1, 5, 2))).collect();
    FenceState { epoch: epoch(1), groups }
}

#[test]
fn large_file_opens_and_shrinks_in_the_next_term_without_admitting_stale_commands() {
    let dir = tempfile::tempdir().unwrap();
    replace_file(&RealDisk, dir.path(), COPIES[0], &with_groups(70_000).encode()).unwrap();
    open(dir.path()).unwrap().accept(GroupId(1), fence(1, 6, 3)).unwrap();
    let fences = open(dir.path()).unwrap();
    assert_eq!(fences.state.lock().groups.len(), 2);
    let stale_field = |group, received| fences.check(group, received).unwrap_err().field();
    assert_eq!(stale_field(GROUP, fence(1, 5, 1)), Some("term"));
    assert_eq!(stale_field(GroupId(1), fence(1, 6, 2)), Some("generation"));
    fences.accept(GROUP, fence(1, 6, 0)).unwrap();
    fences.accept_epoch(epoch(2)).unwrap();
    fences.accept(GROUP, fence(2, 1, 0)).unwrap();
}

#[test]
fn pruning_keeps_the_fences_of_the_current_term_and_survives_an_interrupted_write() {
    let full = with_groups(PRUNE_ABOVE as u64);
    let same_term = full.accept(GroupId(5_000), fence(1, 5, 9)).unwrap().unwrap();
    assert_eq!(same_term.accept(GROUP, fence(1, 5, 1)).unwrap_err().field(), Some("generation"));
    assert!(same_term.accept(GroupId(5_001), fence(1, 5, 1)).unwrap().is_some());
    let pruned = same_term.accept(GroupId(1), fence(1, 6, 1)).unwrap().unwrap();
    let merged = same_term.merge(pruned);
    assert_eq!(merged.accept(GROUP, fence(1, 5, 2)).unwrap_err().field(), Some("term"));
}
