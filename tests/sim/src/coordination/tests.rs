//! The checkers of transactions and snapshots pass on a busy cluster, and fail there if their clients have a bug.

use annulus_harness::workloads::booking::Bookings;
use annulus_harness::workloads::cycle::{CycleBug, Cycles};
use annulus_harness::workloads::snapshots::SnapshotBug;
use annulus_harness::workloads::transfer::{TransferBug, Transfers};
use annulus_runtime::Clock;

use super::*;
use crate::backups;
use crate::growth_tests::simulate;
use crate::plan::{Growth, Plan, Span};
use crate::routes::Size;

const TORN_BACKUP: &str = "the bank in a backup";

/// Runs a workload with much contention until `operations` have succeeded. Asserts that a violation contains each of
/// the `expected` texts, or that there is none if there are no texts. Backups run only until an expected one is torn.
fn assert_finds<W: Workload + 'static>(
    operations: u64,
    expected: &'static [&str],
    workload: impl FnOnce(Clock, Box<dyn Write + Send>) -> W + Send + 'static,
) {
    let quiet = Plan::quiet(Size::DEFAULT, Growth::Off);
    let plan = Plan { latency_ms: Span { min: 1, max: 8 }, forwards: [false, true], ..quiet };
    simulate(plan, async move |world| {
        let (run, clients) = (Arc::new(Run::new()), connect(&world, 6).await);
        let shape =
            Shape { clients: 6, max_pause: Duration::from_millis(100), ..shape_of(&world, 4) };
        let workloads: [Named; 1] =
            [("test", Box::new(workload(world.clock.clone(), Box::new(io::sink()))))];
        let backing_up = async {
            assert!(
                world.wait_until(FINISH_TIMEOUT, || run.counts().succeeded >= operations).await
            );
            while expected.contains(&TORN_BACKUP) && world.seen.lock().violations.is_empty() {
                Box::pin(backups::take(&world, &clients[0])).await.unwrap();
            }
            run.stop();
        };
        let working = Box::pin(run_and_check(&world, &workloads, shape, &clients, &run));
        timeout(FINISH_TIMEOUT, async { tokio::join!(working, backing_up) }).await.unwrap();
        let found = std::mem::take(&mut world.seen.lock().violations);
        assert_eq!(found.is_empty(), expected.is_empty(), "{found:#?}");
        for text in expected {
            assert!(found.iter().any(|it| it.detail.contains(text)), "{text}: {found:#?}");
        }
    });
}

#[test]
fn correct_transactions_pass() {
    assert_finds(40, &[], Transfers::new);
    assert_finds(100, &[], Cycles::new);
    assert_finds(150, &[], Bookings::new);
}

#[test]
fn booking_checker_detects_a_scan_without_guards() {
    assert_finds(300, &["dependency cycle", "rw on key"], |clock, sink| {
        Bookings::new(clock, sink).without_guards()
    });
}

#[test]
fn audits_and_backups_detect_a_transfer_in_two_steps() {
    assert_finds(40, &["audit at", TORN_BACKUP], |clock, sink| {
        Transfers::new(clock, sink).with_bug(TransferBug::Torn)
    });
}

#[test]
fn transfer_checker_detects_a_repeated_and_a_lost_transfer() {
    for (bug, texts) in [(TransferBug::Repeated, &["2 times"]), (TransferBug::Lost, &["is lost"])] {
        assert_finds(1, texts, move |clock, sink| Transfers::new(clock, sink).with_bug(bug));
    }
}

#[test]
fn cycle_checker_detects_missing_guards_and_a_torn_read() {
    for bug in [CycleBug::UnguardedRead, CycleBug::TornRead] {
        assert_finds(800, &["dependency cycle", "rw on key"], move |clock, sink| {
            Cycles::new(clock, sink).with_bug(bug)
        });
    }
}

#[test]
fn correct_snapshots_pass() {
    assert_finds(120, &[], |clock, sink| Snapshots::new(clock, sink).requiring(1));
}

#[test]
fn snapshot_checker_detects_plain_scans() {
    assert_finds(120, &["has a total of", "changed from", "had not yet sent"], |clock, sink| {
        Snapshots::new(clock, sink).with_bug(SnapshotBug::LiveData)
    });
}

#[test]
fn snapshot_checker_detects_a_cut_that_is_older_than_its_call() {
    assert_finds(120, &["had completed"], |clock, sink| {
        Snapshots::new(clock, sink).with_bug(SnapshotBug::EarlyCut)
    });
}
