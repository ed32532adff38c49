//! Tests of the rejection rules, the file format, and that peers are accepted only after they are persisted.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use annulus_runtime::{Blocking, Clock, Random, Tasks};
use annulus_simulated::{SimDisk, SimWorld};
use annulus_types::{ClusterId, NodeInfo};
use annulus_wal::Position;
use bytes::BufMut as _;

use super::history::{
    DecodeError, MAX_FILE_BYTES, MAX_NODES, MAX_PREVIOUS_INCARNATIONS, NodeHistory, VERSION,
};
use super::*;
use crate::options::Timing;

const NODE: NodeId = NodeId(3);

fn at(segment: u64, offset: u64) -> Position {
    Position { segment, offset }
}

/// Builds a peer's report whose log has reached `segment` and was recovered up to the previous segment.
fn boot(incarnation: u64, boot_counter: u64, boot_id: u64, segment: u64) -> BootReport {
    let (position, recovered) = (at(segment, 8192), at(segment.saturating_sub(1), 8192));
    BootReport { incarnation, boot_counter, boot_id, position, recovered }
}

/// Builds a report from the fifth boot of data directory 7, with its log at `offset` in segment 20.
fn fifth(offset: u64) -> BootReport {
    BootReport { position: at(20, offset), ..boot(7, 5, 50, 20) }
}

/// Builds a report from the sixth boot of data directory 7, whose log recovery ended at `recovered`.
fn sixth(recovered: Position) -> BootReport {
    let position = at(recovered.segment + 1, 12_288);
    BootReport { incarnation: 7, boot_counter: 6, boot_id: 60, position, recovered }
}

fn with_boot(known: KnownBoot) -> NodeHistory {
    NodeHistory { known: Some(known), ..NodeHistory::default() }
}

fn history_with(reported: BootReport) -> History {
    History(BTreeMap::from([(NODE, with_boot(KnownBoot::begin(reported)))]))
}

#[test]
fn peer_report_is_checked_against_its_last_boot_count_and_log_position() {
    let known = fifth(40_960);
    let cases = [
        (known, Verdict::Unchanged),
        (fifth(45_056), Verdict::Newer { must_sync: false }),
        (boot(7, 5, 50, 21), Verdict::Newer { must_sync: false }),
        // Stale reports are normal, because a process reports over two connections.
        (fifth(36_864), Verdict::Unchanged),
        (boot(7, 5, 50, 19), Verdict::Unchanged),
        (sixth(at(20, 40_960)), Verdict::Newer { must_sync: true }),
        (sixth(at(20, 45_056)), Verdict::Newer { must_sync: true }),
        (boot(7, 9, 50, 22), Verdict::Newer { must_sync: true }),
    ];
    for (reported, expected) in cases {
        let mut history = history_with(known);
        assert_eq!(history.check(NODE, reported, None), expected, "{reported:?}");
        let is_newer = expected != Verdict::Unchanged;
        assert_eq!(history, history_with(if is_newer { reported } else { known }), "{reported:?}");
    }
    let refused = [
        (boot(7, 4, 40, 30), true),
        (boot(7, 4, 50, 20), true),
        (boot(7, 5, 51, 20), true),
        (boot(7, 5, 51, 30), true),
        // Rolled back within the latest boot: the new segment number is the same as after a normal restart.
        (sixth(at(20, 36_864)), true),
        (sixth(at(20, 8192)), true),
        (sixth(at(19, 90_112)), true),
        (boot(7, 9, 90, 20), true),
        (boot(8, 9, 90, 90), false),
        (boot(8, 5, 50, 20), false),
        (boot(6, 1, 1, 1), false),
    ];
    for (reported, is_dead) in refused {
        let mut history = history_with(known);
        match history.check(NODE, reported, None) {
            Verdict::Refused { dead, .. } => assert_eq!(dead, is_dead, "{reported:?}"),
            other => panic!("{reported:?}: {other:?}"),
        }
        assert_eq!(
            history,
            history_with(known),
            "a rejected report must not change the history: {reported:?}"
        );
    }
}

#[test]
fn only_one_of_a_cloned_directory_and_its_original_is_accepted() {
    let copied = at(20, 40_960);
    // The original has reported a write made after the copy.
    let mut history = history_with(fifth(45_056));
    let copy = history.check(NODE, sixth(copied), None);
    assert!(matches!(copy, Verdict::Refused { dead: true, .. }), "{copy:?}");
    assert_eq!(history.check(NODE, fifth(49_152), None), Verdict::Newer { must_sync: false });

    // Without such a write, the clone looks like a restart of the original.
    let mut history = history_with(fifth(40_960));
    assert_eq!(history.check(NODE, sixth(copied), None), Verdict::Newer { must_sync: true });
    let restarted = BootReport { boot_id: 61, ..sixth(copied) };
    for original in [fifth(45_056), restarted] {
        let verdict = history.check(NODE, original, None);
        assert!(matches!(verdict, Verdict::Refused { dead: true, .. }), "{verdict:?}");
    }
}

#[test]
fn peer_is_permanently_rejected_if_its_pong_reports_a_lower_log_position() {
    let known = Some(KnownBoot::begin(fifth(40_960)));
    let below = fifth(36_864);
    // The pong is accepted if, when the ping was sent, the peer was unknown, at a lower position or in another boot.
    let earlier = [None, Some(KnownBoot::begin(below)), Some(KnownBoot::begin(boot(7, 4, 40, 30)))];
    for at_ping in earlier {
        let mut history = history_with(fifth(40_960));
        assert_eq!(history.check(NODE, below, at_ping), Verdict::Unchanged, "{at_ping:?}");
        assert_eq!(history.check(NODE, fifth(40_960), known), Verdict::Unchanged);
        assert_eq!(history, history_with(fifth(40_960)));
    }
    let mut history = history_with(fifth(40_960));
    let verdict = history.check(NODE, below, known);
    assert!(matches!(verdict, Verdict::RolledBack { .. }), "{verdict:?}");
    // All later reports from this data directory are rejected, even after the history is reloaded.
    let mut history = History::decode(&history.encode()).unwrap();
    for reported in [below, fifth(90_112), sixth(at(20, 90_112)), boot(7, 4, 40, 30)] {
        for at_ping in [None, known] {
            let verdict = history.check(NODE, reported, at_ping);
            assert!(matches!(verdict, Verdict::Refused { dead: true, .. }), "{verdict:?}");
        }
    }
    let other_dir = history.check(NODE, boot(8, 1, 1, 1), None);
    assert!(matches!(other_dir, Verdict::Refused { dead: false, .. }), "{other_dir:?}");

    // A late pong from an earlier boot does not affect the newer boot.
    let mut history = history_with(sixth(at(20, 40_960)));
    let verdict = history.check(NODE, below, known);
    assert!(matches!(verdict, Verdict::Refused { dead: true, .. }), "{verdict:?}");
    assert_eq!(history, history_with(sixth(at(20, 40_960))));
}

#[test]
fn history_is_kept_per_node_and_its_size_is_bounded() {
    let mut history = History::default();
    // Admit one more replaced data directory than the history can hold, plus the current one.
    let last = u64::try_from(MAX_PREVIOUS_INCARNATIONS).unwrap() + 2;
    for node in 0..u32::try_from(MAX_NODES).unwrap() {
        for incarnation in 1..=last {
            assert!(history.admit(NodeId(node), incarnation));
        }
        let reported = boot(last, u64::from(node), 1, 1);
        assert_eq!(history.check(NodeId(node), reported, None), Verdict::Newer { must_sync: true });
    }
    let bytes = history.encode();
    assert_eq!(bytes.len(), MAX_FILE_BYTES);
    assert_eq!(History::decode(&bytes).as_ref(), Ok(&history));
    let one_more = history.check(NodeId(u32::MAX), boot(1, 1, 1, 1), None);
    assert!(matches!(one_more, Verdict::Refused { dead: false, .. }), "{one_more:?}");
    assert!(!history.admit(NodeId(u32::MAX), 1));
    assert_eq!(history.check(NodeId(5), boot(last, 5, 1, 1), None), Verdict::Unchanged);
    // The oldest data directory id was forgotten. It is still rejected, but no longer permanently.
    for (incarnation, is_dead) in [(1, false), (2, true), (last - 1, true)] {
        assert!(is_refused(&mut history, boot(incarnation, 9, 9, 9), is_dead));
    }
}

/// Returns whether the report is rejected, and is rejected permanently exactly if `is_dead` is set.
fn is_refused(history: &mut History, reported: BootReport, is_dead: bool) -> bool {
    let verdict = history.check(NODE, reported, None);
    matches!(verdict, Verdict::Refused { dead, .. } if dead == is_dead)
}

#[test]
fn admitting_a_data_directory_permanently_rejects_the_previous_one() {
    let mut history = history_with(fifth(40_960));
    assert!(history.admit(NODE, 7), "the first admission of a known directory is a change");
    assert!(!history.admit(NODE, 7));
    assert_eq!(history.check(NODE, fifth(40_960), None), Verdict::Unchanged, "boot still known");
    assert!(is_refused(&mut history, boot(8, 1, 1, 1), false), "directory 8 is not admitted yet");
    assert!(!history.is_replaced(NODE, 7) && history.is_replaced(NODE, 8));

    assert!(history.admit(NODE, 8));
    assert!(history.is_replaced(NODE, 7) && !history.is_replaced(NODE, 8));
    assert!(!history.is_replaced(NodeId(4), 7), "no directory was admitted for node 4");
    // The admission survives a reload, although the new data directory has not sent a ping yet.
    let mut history = History::decode(&history.encode()).unwrap();
    for reported in [fifth(45_056), sixth(at(20, 90_112)), boot(7, 90, 90, 90)] {
        assert!(is_refused(&mut history, reported, true), "{reported:?}");
    }
    assert!(is_refused(&mut history, boot(9, 1, 1, 1), false));
    assert_eq!(history.check(NODE, boot(8, 1, 1, 1), None), Verdict::Newer { must_sync: true });

    // A replaced data directory cannot be admitted again, and id 0 (unknown) is never admitted.
    assert!(!history.admit(NODE, 7) && !history.admit(NODE, 0));
    assert_eq!(history.check(NODE, boot(8, 1, 1, 1), None), Verdict::Unchanged);
    assert!(history.admit(NODE, 9));
    for previous in [7, 8] {
        assert!(is_refused(&mut history, boot(previous, 90, 90, 90), true), "{previous}");
    }
}

#[test]
fn directory_that_was_seen_but_never_admitted_can_still_be_admitted_later() {
    let mut history = history_with(fifth(40_960));
    assert!(history.admit(NODE, 8));
    // The rejection is not permanent, because this data directory may be newer than the routing table.
    assert!(is_refused(&mut history, fifth(40_960), false));
    assert!(history.admit(NODE, 7));
    assert_eq!(history.check(NODE, boot(7, 1, 1, 1), None), Verdict::Newer { must_sync: true });
    assert!(is_refused(&mut history, boot(8, 1, 1, 1), true));

    // The permanent rejection of a data directory does not affect its replacement.
    let known = Some(KnownBoot::begin(boot(7, 1, 1, 1)));
    let went_back = BootReport { position: at(1, 0), ..boot(7, 1, 1, 1) };
    let verdict = history.check(NODE, went_back, known);
    assert!(matches!(verdict, Verdict::RolledBack { .. }), "{verdict:?}");
    assert!(history.admit(NODE, 9));
    assert_eq!(history.check(NODE, boot(9, 1, 1, 1), None), Verdict::Newer { must_sync: true });
}

/// Generated by an independent implementation of the documented file format.
const FILE_GOLDEN: &str = concat!(
    "010000000100000000000000000001000000000000000100000000000000020000000000000003000000",
    "000000000400000000000000050000000201020304050607080200000000000000110000000000000012",
    "020102030405060708000000000000000300000000feedf00d0000000000000009000000000000300000",
    "0000030000000000000021000075a8fb05",
);

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn file_format_is_stable() {
    let known = |incarnation, boot_counter, boot_id, position, is_dead| KnownBoot {
        incarnation,
        boot_counter,
        boot_id,
        position,
        is_dead,
    };
    let history = History(BTreeMap::from([
        (NodeId(3), NodeHistory { admitted: Some(0x21), ..NodeHistory::default() }),
        (
            NodeId(2),
            NodeHistory {
                admitted: Some(0x0102_0304_0506_0708),
                previous: vec![0x11, 0x12],
                known: Some(known(0x0102_0304_0506_0708, 3, 0xfeed_f00d, at(9, 0x3000), true)),
            },
        ),
        (NodeId(1), with_boot(known(1, 2, 3, at(4, 5), false))),
    ]));
    let bytes = history.encode();
    assert_eq!(hex(&bytes), FILE_GOLDEN);
    assert_eq!(History::decode(&bytes), Ok(history));
}

/// Appends a valid checksum.
fn sealed(body: &[u8]) -> Vec<u8> {
    let mut bytes = body.to_vec();
    bytes.put_u32(crc32fast::hash(body));
    bytes
}

#[test]
fn corrupt_files_fail_to_decode() {
    let whole = history_with(boot(7, 5, 50, 20)).encode();
    for byte_index in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[byte_index] ^= 1;
        assert_eq!(History::decode(&flipped), Err(DecodeError::Corrupt), "byte {byte_index}");
        assert_eq!(
            History::decode(&whole[..byte_index]),
            Err(DecodeError::Corrupt),
            "truncated at {byte_index}"
        );
    }
    // Valid checksums over a truncated node, an invalid boot flag, and too many previous incarnations.
    let half = sealed(&[VERSION, 0, 0, 0, 1]);
    assert_eq!(History::decode(&half), Err(DecodeError::Corrupt));
    let mut neither = whole[..whole.len() - 4].to_vec();
    // The boot flag follows the version, the node id, the admitted directory id and the count of replaced ids.
    assert_eq!(neither[14], 1);
    neither[14] = 3;
    assert_eq!(History::decode(&sealed(&neither)), Err(DecodeError::Corrupt));
    let count = u8::try_from(MAX_PREVIOUS_INCARNATIONS).unwrap() + 1;
    let mut crowded = [[VERSION].as_slice(), &[0; 12], &[count]].concat();
    crowded.extend(vec![0; usize::from(count) * 8 + 1]);
    assert_eq!(History::decode(&sealed(&crowded)), Err(DecodeError::Corrupt));
    // Valid checksums, unsupported versions.
    for version in [VERSION - 1, VERSION + 1] {
        let other = sealed(&[version, 9, 9]);
        assert_eq!(History::decode(&other), Err(DecodeError::Version(version)));
    }
    let nobody = History::default();
    assert_eq!(History::decode(&nobody.encode()), Ok(nobody));
}

/// A simulated node environment whose disk outlives the opened histories.
struct TestNode {
    disk: SimDisk,
    env: Env,
}

impl TestNode {
    fn new() -> Self {
        let disk = SimDisk::new(Random::seeded(1));
        let world = SimWorld::new(Random::seeded(2));
        let env = Env {
            clock: Clock::simulated(1000, 0),
            random: Random::seeded(3),
            network: Arc::new(world.network(IpAddr::V4(Ipv4Addr::LOCALHOST))),
            disk: Arc::new(disk.clone()),
            tasks: Tasks::new(),
            blocking: Blocking::Inline,
        };
        Self { disk, env }
    }

    fn try_open(&self, on_dead: OnDead) -> Result<Arc<BootHistory>, UnreadableHistory> {
        let options = Options::new(
            ClusterId([7; 16]),
            NodeInfo::default(),
            1,
            (1, 1),
            Timing::default(),
            PathBuf::from("/"),
            on_dead,
        );
        BootHistory::open(&self.env, &options)
    }

    fn open(&self) -> Arc<BootHistory> {
        self.try_open(OnDead::new(|_| {})).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the history that a restarted process would load.
    fn stored(&self) -> History {
        History::read(&self.disk, Path::new("/")).unwrap_or_else(|error| panic!("{error}"))
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_peer_is_accepted_only_once_its_boot_is_recorded_durably() {
    let node = TestNode::new();
    let boot_history = node.open();
    let reported = boot(7, 1, 10, 1);
    node.disk.fail_next_syncs(1);
    let result = boot_history.check_ping(NODE, reported).await;
    assert!(matches!(result, Err(BootCheckError::NotPersisted(_))), "{result:?}");
    // The repeated report adds nothing new, but must still fail because the record is not durable yet.
    node.disk.fail_next_syncs(1);
    let result = boot_history.check_ping(NODE, reported).await;
    assert!(matches!(result, Err(BootCheckError::NotPersisted(_))), "{result:?}");
    assert!(boot_history.check_ping(NODE, reported).await.is_ok());
    node.disk.crash();
    assert_eq!(node.stored(), history_with(reported));

    // The previous process may have exited before its sync, so the loaded file may not be durable.
    let started_again = node.open();
    let before = node.disk.counters().syncs;
    assert!(started_again.check_ping(NODE, reported).await.is_ok());
    assert!(node.disk.counters().syncs > before, "the loaded history must be rewritten first");
    let before = node.disk.counters().syncs;
    assert!(started_again.check_ping(NODE, reported).await.is_ok());
    assert_eq!(node.disk.counters().syncs, before, "a known boot needs no further sync");
    let older = started_again.check_ping(NODE, boot(7, 0, 10, 1)).await;
    assert!(matches!(older, Err(BootCheckError::Rejected { dead: true, .. })), "{older:?}");
}

#[tokio::test(start_paused = true)]
async fn data_directory_is_accepted_only_once_its_admission_is_durable() {
    let node = TestNode::new();
    let boot_history = node.open();
    boot_history.admit(&[(NODE, 7)]).await.unwrap();
    boot_history.check_ping(NODE, boot(7, 1, 10, 1)).await.unwrap();
    node.disk.fail_next_syncs(1);
    boot_history.admit(&[(NODE, 8)]).await.unwrap_err();
    assert!(boot_history.is_replaced(NODE, 7), "the admission applies despite the failed write");
    node.disk.fail_next_syncs(1);
    let result = boot_history.check_ping(NODE, boot(8, 1, 20, 1)).await;
    assert!(matches!(result, Err(BootCheckError::NotPersisted(_))), "{result:?}");
    // Repeating the admission changes nothing, but must keep failing until it is durable.
    node.disk.fail_next_syncs(1);
    boot_history.admit(&[(NODE, 8)]).await.unwrap_err();
    boot_history.admit(&[(NODE, 8)]).await.unwrap();
    node.disk.crash();

    let started_again = node.open();
    let previous = started_again.check_ping(NODE, boot(7, 2, 11, 2)).await;
    assert!(matches!(previous, Err(BootCheckError::Rejected { dead: true, .. })), "{previous:?}");
    let before = node.disk.counters().syncs;
    started_again.admit(&[(NODE, 8)]).await.unwrap();
    assert!(node.disk.counters().syncs > before, "the loaded history must be rewritten first");
    let before = node.disk.counters().syncs;
    started_again.admit(&[(NODE, 8), (NODE, 7)]).await.unwrap();
    assert_eq!(node.disk.counters().syncs, before, "a known admission needs no sync");
    assert!(started_again.check_ping(NODE, boot(8, 1, 20, 1)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn older_state_never_overwrites_newer_state() {
    let node = TestNode::new();
    let boot_history = node.open();
    boot_history.check_ping(NODE, boot(7, 1, 10, 1)).await.unwrap();
    let first_change = boot_history.durable.load(Ordering::SeqCst);
    boot_history.check_ping(NodeId(4), boot(8, 1, 10, 1)).await.unwrap();
    let before = node.disk.counters();
    // Simulate the first write being scheduled late.
    boot_history.store(first_change).unwrap();
    assert_eq!(node.disk.counters(), before, "a later write already covered this change");
    assert_eq!(node.stored().0.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn log_positions_are_persisted_every_second_or_with_the_next_write() {
    let node = TestNode::new();
    let boot_history = node.open();
    boot_history.check_ping(NODE, boot(7, 1, 10, 1)).await.unwrap();
    let at_offset = |offset| BootReport { position: at(1, offset), ..boot(7, 1, 10, 1) };
    let written = |offset| node.stored() == history_with(at_offset(offset));
    let before = node.disk.counters();
    for block in 3..=9 {
        boot_history.check_ping(NODE, at_offset(block * 4096)).await.unwrap();
    }
    assert_eq!(node.disk.counters(), before, "higher positions are only kept in memory at first");
    let set_back = BootReport { recovered: at(1, 8 * 4096), ..boot(7, 2, 20, 2) };
    let set_back = boot_history.check_ping(NODE, set_back).await;
    assert!(matches!(set_back, Err(BootCheckError::Rejected { dead: true, .. })), "{set_back:?}");

    tokio::time::sleep(POSITION_FLUSH_INTERVAL).await;
    boot_history.check_ping(NODE, at_offset(9 * 4096)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(written(9 * 4096), "{:?}", node.stored());
    boot_history.check_ping(NODE, at_offset(10 * 4096)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(written(9 * 4096), "the interval has not elapsed yet");

    boot_history.check_ping(NodeId(4), boot(8, 1, 10, 1)).await.unwrap();
    let stored = node.stored().0.get(&NODE).and_then(|past| past.known);
    assert_eq!(stored, Some(KnownBoot::begin(at_offset(10 * 4096))));
}

#[tokio::test(start_paused = true)]
async fn log_rollback_of_a_running_peer_is_recorded_on_disk() {
    let node = TestNode::new();
    let boot_history = node.open();
    boot_history.check_ping(NODE, fifth(40_960)).await.unwrap();
    let at_ping = boot_history.known_boot(NODE);
    let late = boot_history.check_ping(NODE, fifth(36_864)).await;
    assert!(late.is_ok(), "pings may be reordered: {late:?}");
    let answer = boot_history.check_pong(NODE, fifth(36_864), at_ping).await;
    assert!(matches!(answer, Err(BootCheckError::Rejected { dead: true, .. })), "{answer:?}");
    tokio::time::sleep(Duration::from_millis(1)).await;
    node.disk.crash();
    let result = node.open().check_ping(NODE, fifth(90_112)).await;
    assert!(matches!(result, Err(BootCheckError::Rejected { dead: true, .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn corrupt_file_is_treated_as_empty() {
    let node = TestNode::new();
    let reported = boot(7, 5, 10, 5);
    node.open().check_ping(NODE, reported).await.unwrap();
    node.disk.flip_byte(Path::new("/peers"), 9).unwrap();
    assert_eq!(node.stored(), History::default());
    let boot_history = node.open();
    assert!(boot_history.check_ping(NODE, boot(7, 4, 9, 4)).await.is_ok(), "the history is empty");
    assert_eq!(node.stored(), history_with(boot(7, 4, 9, 4)), "the corrupt file must be rewritten");
}

/// Returns the startup error for a history file with these contents.
fn unusable(bytes: Option<&[u8]>) -> String {
    let node = TestNode::new();
    match bytes {
        Some(bytes) => replace_file(&node.disk, Path::new("/"), FILE, bytes).unwrap(),
        // A directory in place of the file causes a read error.
        None => node.disk.create_dir_all(Path::new("/peers")).unwrap(),
    }
    let before = node.disk.counters();
    let Err(error) = node.try_open(OnDead::new(|_| {})) else {
        panic!("opening should have failed")
    };
    assert_eq!(node.disk.counters(), before);
    error.to_string()
}

#[tokio::test(start_paused = true)]
async fn unreadable_or_unsupported_file_prevents_startup() {
    let later = unusable(Some(&sealed(&[VERSION + 1, 9, 9])));
    assert_eq!(later, "/peers: unsupported format version 2; use the release that wrote it");
    let unread = unusable(None);
    assert!(unread.starts_with("/peers: "), "{unread}");
    let endless = unusable(Some(&vec![0; MAX_FILE_BYTES + 1]));
    assert!(endless.starts_with("/peers: "), "{endless}");
}

struct Warnings(Arc<AtomicU64>);

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() == tracing::Level::WARN
    }
    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, event: &tracing::Event<'_>) {
        if *event.metadata().level() == tracing::Level::WARN {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

#[tokio::test(start_paused = true)]
async fn rejected_peer_process_is_logged_only_once() {
    let warnings = Arc::new(AtomicU64::new(0));
    let _capturing = tracing::subscriber::set_default(Warnings(Arc::clone(&warnings)));
    let node = TestNode::new();
    let boot_history = node.open();
    let (original, wiped) = (boot(7, 1, 10, 1), boot(8, 1, 20, 1));
    for _ in 0..5 {
        // The original and its clone keep pinging. Accepting one must not cause the other to be logged again.
        assert!(boot_history.check_ping(NODE, original).await.is_ok());
        assert!(boot_history.check_ping(NODE, wiped).await.is_err());
    }
    assert_eq!(warnings.load(Ordering::SeqCst), 1);
    let started_again = BootReport { boot_id: 21, ..wiped };
    for _ in 0..5 {
        assert!(boot_history.check_ping(NODE, started_again).await.is_err());
        assert!(boot_history.check_ping(NODE, wiped).await.is_err());
    }
    assert_eq!(warnings.load(Ordering::SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn permanent_rejection_callback_runs_only_once() {
    let node = TestNode::new();
    let reported = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&reported);
    let on_dead = OnDead::new(move |reason| recorded.lock().push(reason.to_owned()));
    let boot_history = node.try_open(on_dead).unwrap_or_else(|error| panic!("{error}"));
    boot_history.on_declared_dead(NODE, "rolled back").await;
    boot_history.on_declared_dead(NodeId(4), "rolled back, too").await;
    assert_eq!(*reported.lock(), ["rolled back"]);
}
