//! Exhaustive tests of the freshness checks, including sessions that switch replicas.

use annulus_types::MayHaveApplied;

use super::*;

fn all_rules() -> Weakened {
    Weakened::default()
}

#[test]
fn session_read_chooses_the_correct_next_step_for_every_input() {
    for head in 0..4 {
        for seen in 0..4 {
            for (waited, confirmed) in [(false, false), (false, true), (true, false), (true, true)]
            {
                let (head, seen) = (Revision(head), Revision(seen));
                let at = SessionState { head, seen, waited, confirmed };
                let expected = if head >= seen {
                    Step::Answer
                } else if confirmed {
                    Step::HistoryLost
                } else if waited {
                    Step::Retry(CatchUp::Confirm)
                } else {
                    Step::Retry(CatchUp::Wait)
                };
                assert_eq!(session(at, all_rules()), expected, "{at:?}");
            }
        }
    }
}

/// A model replica, with its own applied revision and that of its leader.
#[derive(Clone, Copy, Debug)]
struct Replica {
    applied: u64,
    /// The number of log entries that arrive while the read waits.
    arriving: u64,
    leader: u64,
}

/// The revision that a session read returns, or `None` if history was lost. Panics if the read does not terminate.
fn session_read(mut replica: Replica, seen: Revision, weakened: Weakened) -> Option<Revision> {
    let (mut waited, mut confirmed) = (false, false);
    for _ in 0..replica.arriving + 3 {
        let head = Revision(replica.applied);
        match session(SessionState { head, seen, waited, confirmed }, weakened) {
            Step::Answer => return Some(head),
            Step::HistoryLost => return None,
            Step::Retry(CatchUp::Wait) if replica.arriving > 0 => {
                replica.applied += 1;
                replica.arriving -= 1;
            }
            Step::Retry(CatchUp::Wait) => waited = true,
            Step::Retry(CatchUp::Confirm) => {
                replica.applied = replica.applied.max(replica.leader);
                confirmed = true;
            }
        }
    }
    panic!("read at {replica:?} does not terminate for a session at revision {seen}");
}

/// All replica states with revisions below `limit`.
fn replicas(limit: u64) -> impl Iterator<Item = Replica> {
    (0..limit).flat_map(move |leader| {
        (0..=leader).flat_map(move |applied| {
            (0..=leader - applied).map(move |arriving| Replica { applied, arriving, leader })
        })
    })
}

/// Runs a session of two reads on every pair of replicas. Returns the first pair where the revision decreases.
fn find_regression(weakened: Weakened) -> Option<(Replica, Replica)> {
    for first in replicas(4) {
        for second in replicas(4) {
            let seen = session_read(first, Revision(0), weakened).unwrap();
            if session_read(second, seen, weakened).is_some_and(|then| then < seen) {
                return Some((first, second));
            }
        }
    }
    None
}

#[test]
fn session_reads_are_monotonic_and_terminate() {
    assert!(find_regression(all_rules()).is_none());
    for replica in replicas(5) {
        for seen in 0..6 {
            let answer = session_read(replica, Revision(seen), all_rules());
            // The read succeeds if and only if the leader has the session's revision.
            assert_eq!(answer.is_some(), seen <= replica.leader, "{replica:?} {seen}");
        }
    }
}

/// Disables the check of the session's revision (R5).
#[test]
fn session_reads_go_back_in_time_if_the_revision_check_is_disabled() {
    assert!(find_regression(Weakened::by(Weaken::OlderThanSession)).is_some());
}

#[test]
fn bounded_read_is_rejected_unless_its_age_is_within_the_limit() {
    for limit_us in 1..5 {
        for age_us in [None, Some(0), Some(1), Some(2), Some(3), Some(4), Some(5), Some(u64::MAX)] {
            match bounded(limit_us, age_us, all_rules()) {
                Ok(()) => assert!(age_us.is_some_and(|age_us| age_us <= limit_us)),
                Err(error) => {
                    assert!(age_us.is_none_or(|age_us| age_us > limit_us));
                    assert_eq!(error.may_have_applied, MayHaveApplied::No);
                    assert_eq!(error.kind, ErrorKind::TooStale { limit_us, actual_us: age_us });
                }
            }
        }
    }
}

/// Disables the check of the staleness bound (R4).
#[test]
fn bounded_read_returns_stale_data_if_the_staleness_check_is_disabled() {
    let weakened = Weakened::by(Weaken::OlderThanBound);
    assert!(bounded(5, None, weakened).is_ok() && bounded(5, Some(6), weakened).is_ok());
}
