//! Tests of membership recovery at startup (L6) and of reading entries for apply and replication.

use std::path::Path;
use std::time::Duration;

use annulus_runtime::{Clock, Random};
use annulus_simulated::SimDisk;
use annulus_types::{GroupId, NodeId};
use annulus_wal::{StreamId, Wal, Writer};
use futures_util::TryStreamExt as _;

use super::*;
use crate::lease::{LeaderLease, LeaseState, LeaseTiming};
use crate::types::MemberNode;
use crate::weaken::Weakened;

/// Creates an empty replica log. The `Wal` and `Writer` must outlive it.
fn new_log() -> (GroupLog, Wal, Writer) {
    let random = Random::seeded(91);
    let disk = Arc::new(SimDisk::new(random.clone()));
    let options = annulus_wal::Options { segment_bytes: 64 << 10, ..Default::default() };
    let (wal, writer) = Wal::open(disk, Path::new("/log"), options, move || random.u64())
        .expect("a log opens on an empty disk");
    let stream = StreamId { group: GroupId(1), replica: ReplicaId(1) };
    wal.create(stream, Box::new(drop));
    let log = wal.log(stream).expect("the stream was just created");
    (log, wal, writer)
}

fn id(index: u64) -> EntryId {
    EntryId { term: 1, leader: ReplicaId(1), index }
}

/// An entry of a later leader, beyond the end of every log in these tests.
fn overruling() -> EntryId {
    EntryId { term: 2, leader: ReplicaId(2), index: 9 }
}

fn members(voters: [u64; 3]) -> Membership {
    let members: BTreeMap<u64, MemberNode> =
        voters.into_iter().map(|voter| (voter, MemberNode { node: NodeId(1) })).collect();
    Membership::new(vec![BTreeSet::from(voters)], members).expect("every voter has a node")
}

fn change(index: u64, voters: [u64; 3]) -> annulus_wal::Entry {
    entry_to_log(&Entry {
        log_id: log_id(id(index)),
        payload: Payload::Membership(members(voters)),
    })
}

/// An undecodable entry, so that any attempt to read it fails.
fn undecodable(index: u64) -> annulus_wal::Entry {
    let payload = Bytes::from_static(&[u8::MAX]);
    annulus_wal::Entry { id: id(index), membership: false, payload }
}

/// Appends five entries, of which 0 and 3 are memberships.
fn append(log: &GroupLog) {
    let entries = vec![
        change(0, [1, 2, 3]),
        undecodable(1),
        undecodable(2),
        change(3, [1, 2, 4]),
        undecodable(4),
    ];
    log.append(entries, Box::new(drop));
    assert_eq!(log.state().last, Some(id(4)));
}

/// Opens the store as if the engine had applied a membership of voters 7, 8 and 9 at entry `base`.
fn open(log: &GroupLog, base: Option<u64>) -> io::Result<LogStore> {
    let promise = Duration::from_millis(600);
    let lease_state = LeaseState::new(
        ReplicaId(1),
        LeaseTiming { promise, silence: promise * 2 },
        Weakened::default(),
    );
    let (group, lease) = (GroupId(1), LeaderLease::new(lease_state));
    let replica = ReplicaState::new(group, ReplicaId(1), Clock::real(), lease, promise, false);
    let base = base.map(|index| (index, members([7, 8, 9])));
    LogStore::open(log.clone(), Arc::new(replica), base)
}

/// The indexes of the memberships in the store, and the members of the newest one.
fn known(store: &LogStore) -> (Vec<u64>, Vec<u64>) {
    let indexes = store.memberships.lock().keys().copied().collect();
    (indexes, store.replica.members.all().into_keys().map(|member| member.0).collect())
}

#[track_caller]
fn is_refused(log: &GroupLog, base: Option<u64>, why: &str) {
    match open(log, base) {
        Ok(store) => panic!("started with {:?}", known(&store)),
        Err(error) => assert!(error.to_string().contains(why), "{error}"),
    }
}

#[test]
fn open_reads_only_memberships_that_are_not_applied_yet() {
    let (log, _wal, _writer) = new_log();
    assert_eq!(known(&open(&log, None).expect("an empty log")), (vec![], vec![]));
    append(&log);
    let expected = [
        (None, (vec![0, 3], vec![1, 2, 4])),
        (Some(0), (vec![0, 3], vec![1, 2, 4])),
        (Some(3), (vec![3], vec![7, 8, 9])),
        (Some(9), (vec![9], vec![7, 8, 9])),
    ];
    for (base, expected) in expected {
        let store = open(&log, base).expect("an intact log");
        assert_eq!(known(&store), expected, "{base:?}");
    }
}

#[tokio::test]
async fn truncating_a_membership_entry_restores_the_previous_membership() {
    for base in [None, Some(0)] {
        let (log, _wal, _writer) = new_log();
        append(&log);
        let mut store = open(&log, base).expect("an intact log");
        store.truncate_after(Some(log_id(id(2)))).await.expect("the log is open");
        let before = if base.is_some() { vec![7, 8, 9] } else { vec![1, 2, 3] };
        let expected = (vec![0], before);
        assert_eq!(known(&store), expected);
        assert_eq!(known(&open(&log, base).expect("an intact log")), expected);
    }
}

#[test]
fn open_fails_if_the_latest_membership_is_in_neither_log_nor_engine() {
    let (log, _wal, _writer) = new_log();
    append(&log);
    log.purge(id(4));
    assert_eq!(log.state().membership, Some(id(3)));
    is_refused(&log, None, "neither");
    is_refused(&log, Some(0), "neither");
    for base in [3, 4] {
        let store = open(&log, Some(base)).expect("the engine has the membership");
        assert_eq!(known(&store), (vec![base], vec![7, 8, 9]));
    }
}

#[test]
fn open_succeeds_after_an_uncommitted_membership_is_dropped_from_the_log() {
    // A snapshot was installed, or the engine was ahead of the log (L7).
    let ways: [fn(&GroupLog); 2] = [
        |log: &GroupLog| log.purge(overruling()),
        |log: &GroupLog| log.reset(overruling(), Box::new(drop)),
    ];
    for give_up in ways {
        let (log, _wal, _writer) = new_log();
        append(&log);
        log.save_committed(id(2));
        give_up(&log);
        assert_eq!(log.state().membership, Some(id(0)));
        let store = open(&log, Some(0)).expect("entry 3 was never known to be committed");
        assert_eq!(known(&store), (vec![0], vec![7, 8, 9]));

        // If entry 3 was committed, an engine at entry 9 must have applied it.
        let (log, _wal, _writer) = new_log();
        append(&log);
        log.save_committed(id(4));
        give_up(&log);
        is_refused(&log, Some(0), "neither");
    }
}

#[test]
fn entry_wrongly_flagged_as_membership_is_rejected() {
    let (log, _wal, _writer) = new_log();
    let payload = crate::types::codec::encode_payload(&Payload::Blank);
    let entry = annulus_wal::Entry { id: id(0), membership: true, payload };
    log.append(vec![entry], Box::new(drop));
    is_refused(&log, None, "is not a membership entry");
}

#[tokio::test]
async fn commands_are_read_only_when_they_are_applied_and_a_gap_is_an_error() {
    let (log, _wal, _writer) = new_log();
    let payload = Payload::Normal(Command(vec![1; FRAME_BYTES].into()));
    let large = entry_to_log(&Entry { log_id: log_id(id(1)), payload: payload.clone() });
    log.append(vec![change(0, [1, 2, 3]), large, undecodable(2)], Box::new(drop));
    let mut store = open(&log, None).unwrap();
    let entries: Vec<Entry> = store.entries_stream(0..3).await.try_collect().await.unwrap();
    let payloads: Vec<Payload> = entries.iter().map(|entry| entry.payload.clone()).collect();
    assert_eq!(payloads, [Payload::Membership(members([1, 2, 3])), PLACEHOLDER, PLACEHOLDER]);
    assert_eq!(store.payload_of(entries[1].clone()).unwrap(), payload);
    log.purge(id(1));
    let error = store.payload_of(entries[1].clone()).unwrap_err();
    assert_eq!(error.to_string(), "entry 1 is no longer in the log");
}

#[tokio::test]
async fn read_for_replication_does_not_skip_purged_entries() {
    let (log, _wal, _writer) = new_log();
    log.append((0..4).map(|index| change(index, [1, 2, 3])).collect(), Box::new(drop));
    let mut store = open(&log, None).unwrap();
    log.purge(id(1));
    for (start, expected) in [(1, vec![]), (2, vec![2, 3])] {
        let entries = store.limited_get_log_entries(start, 4).await.unwrap();
        let indexes: Vec<u64> = entries.iter().map(|entry| entry.log_id.index).collect();
        assert_eq!(indexes, expected, "a read from entry {start}");
    }
}
