//! Tests of lease timers and polls.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::{GroupId, Owner, Revision, ShardId, Token};

use super::polls::{Job, Polls, Report};
use super::timers::{Now, Timers, Verdict};
use super::{Leadership, check_owner, end_leaderships};
use crate::lease_table::{Lease, LeaseKey};
use crate::weaken::{Weaken, Weakened};

const A: LeaseKey = LeaseKey { token: Token(7), revision: Revision(1) };
const B: LeaseKey = LeaseKey { token: Token(7), revision: Revision(2) };
/// A lease of 30 s that was granted at shard time 0.
const STORED: Lease = Lease { ttl_ms: 30_000, limit_ms: 90_000, owner: None };
const KEYS: ShardId = ShardId(3);

fn at(ms: u64) -> Now {
    Now { local_ms: ms, shard_ms: ms }
}

fn alive(remaining_ms: u64) -> Verdict {
    Verdict::Alive { remaining_ms }
}

#[test]
fn lease_is_due_one_ttl_after_its_last_renewal_and_is_then_never_renewed() {
    let mut timers = Timers::new(0);
    timers.track(A, STORED.ttl_ms, 0);
    assert_eq!(timers.renew(A, STORED, at(10_000)), alive(30_000));
    assert_eq!(timers.inspect(A, STORED, at(25_000)), alive(15_000));
    assert_eq!(timers.pop_due(40_000), None);
    assert_eq!((timers.pop_due(40_001), timers.pop_due(40_001)), (Some(A), None));
    // Not even a stall revives it, because its end may be in the log.
    timers.confirm_leadership(40_500);
    assert_eq!(timers.renew(A, STORED, at(40_500)), Verdict::Due);
    assert_eq!(timers.pop_due(41_001), Some(A), "the end is proposed until it is applied");
    timers.remove(A, 41_100);
    assert_eq!((timers.pop_due(99_000), timers.revoked(41_100).count()), (None, 0));
}

#[test]
fn new_leadership_and_stall_give_a_full_ttl_and_an_old_term_is_refused() {
    let mut leadership = Leadership::default();
    leadership.timers(1, 0).unwrap().track(A, STORED.ttl_ms, 0);
    let mut inspect = |term, ms| Some(leadership.timers(term, ms)?.inspect(A, STORED, at(ms)));
    assert_eq!(inspect(1, 900), Some(alive(29_100)));
    assert_eq!(inspect(2, 1_000), Some(alive(30_000)));
    assert_eq!(inspect(1, 1_100), None);
    assert_eq!(inspect(2, 1_500), Some(alive(29_500)));
    assert_eq!(inspect(2, 35_000), Some(alive(30_000)), "holders could not renew meanwhile");
    leadership.timers = None;
    assert!(leadership.timers(2, 35_100).is_none());
    assert!(leadership.timers(3, 35_100).is_some());
}

#[test]
fn successor_keeps_the_last_promise_of_the_old_leader() {
    let keeps_promise = |weakened| {
        assert_eq!(Timers::new(0).renew(A, STORED, at(10_000)), alive(30_000));
        let mut successor = Timers::new(10_001);
        successor.inherit(A, STORED.ttl_ms, 10_001, weakened);
        successor.pop_due(40_000).is_none()
    };
    assert!(keeps_promise(Weakened::default()));
    assert!(!keeps_promise(Weakened::by(Weaken::ExpireInheritedLeases)));
}

#[test]
fn promises_stay_ten_seconds_below_the_limit_which_is_raised_ahead_of_time() {
    let mut timers = Timers::new(0);
    assert_eq!(timers.renew(A, STORED, at(30_000)), alive(30_000));
    assert_eq!(timers.pop_extension(), None);
    assert_eq!(timers.renew(A, STORED, at(50_000)), alive(30_000));
    assert_eq!(timers.pop_extension(), Some(A));
    assert_eq!(timers.renew(A, STORED, at(50_001)), Verdict::NeedsExtension);
    assert_eq!(timers.inspect(B, STORED, at(75_000)), alive(5_000));
    let extended = Lease { limit_ms: 140_000, ..STORED };
    assert_eq!(timers.renew(A, extended, at(75_000)), alive(30_000));
}

#[test]
fn revocations_are_listed_for_three_seconds() {
    let mut timers = Timers::new(0);
    timers.track(A, STORED.ttl_ms, 0);
    timers.track(B, STORED.ttl_ms, 0);
    timers.retain(&BTreeSet::from([B]), 100);
    timers.remove(B, 2_000);
    assert_eq!(timers.revoked(3_100).collect::<Vec<_>>(), [B, A]);
    assert_eq!(timers.revoked(3_101).collect::<Vec<_>>(), [B]);
}

#[test]
fn only_two_different_owners_conflict() {
    let (ada, bob) = (Some(Owner([1; 16])), Some(Owner([2; 16])));
    assert!(check_owner(ada, bob).is_err());
    for (stored, caller) in [(ada, ada), (None, bob), (ada, None)] {
        assert_eq!(check_owner(stored, caller), Ok(()));
    }
}

fn report(term: u64, remaining_ms: Option<u64>) -> Report {
    Report { home: ShardId(1), leadership: (1, term), remaining_ms, revoked: Vec::new() }
}

fn due(polls: &mut Polls, now_ms: u64) -> Vec<Job> {
    std::iter::from_fn(|| polls.pop_due(now_ms)).collect()
}

/// Both leases have keys, and their home has promised 30 s.
fn polling() -> Polls {
    let mut polls = Polls::default();
    for lease in [A, B] {
        polls.attach(KEYS, lease, 0);
        assert_eq!(due(&mut polls, 0), [Job::Ask(lease)]);
        polls.answered(lease, Some(report(1, Some(30_000))), 0);
    }
    polls
}

#[test]
fn keys_are_purged_only_after_the_home_reports_the_end_and_also_if_they_arrive_late() {
    let mut polls = polling();
    polls.detach(KEYS, B);
    polls.attach(ShardId(4), A, 10);
    assert_eq!(due(&mut polls, 29_999), []);
    assert_eq!(due(&mut polls, 30_000), [Job::Ask(A)]);
    polls.answered(A, None, 31_000);
    assert_eq!(due(&mut polls, 32_000), [], "silence is not an end");
    polls.probed(&report(1, Some(1)), 32_000);
    assert_eq!(due(&mut polls, 32_000), [Job::Ask(A)], "the home answers again");
    polls.answered(A, Some(report(1, None)), 32_000);
    assert_eq!(due(&mut polls, 32_000), [Job::Purge(A, vec![KEYS, ShardId(4)])]);
    polls.purged(A, 32_010);
    polls.detach(KEYS, A);
    assert_eq!(due(&mut polls, 32_100), [Job::Purge(A, vec![ShardId(4)])]);
    polls.forget(&BTreeSet::from([ShardId(4)]));
    polls.purged(A, 32_110);
    assert_eq!((due(&mut polls, 99_000), polls.probes().count()), (vec![], 0));
    polls.attach(KEYS, A, 99_000);
    assert_eq!(due(&mut polls, 99_000), [Job::Ask(A)]);
}

#[test]
fn probe_finds_revocations_and_a_gap_in_their_list_causes_a_poll_of_every_lease() {
    let mut polls = polling();
    assert_eq!(polls.probes().collect::<Vec<_>>(), [A]);
    polls.probed(&Report { revoked: vec![B], ..report(1, Some(1)) }, 400);
    assert_eq!(due(&mut polls, 400), [Job::Purge(B, vec![KEYS])]);

    for (term, now_ms) in [(2, 400), (1, 2_000)] {
        let mut polls = polling();
        polls.probed(&report(term, Some(1)), now_ms);
        assert_eq!(due(&mut polls, now_ms), [Job::Ask(A), Job::Ask(B)]);
    }
}

#[test]
fn delayed_answer_does_not_hide_a_revocation() {
    let mut polls = polling();
    assert_eq!(due(&mut polls, 30_000).len(), 2);
    polls.probed(&Report { revoked: vec![A], ..report(2, Some(1)) }, 30_000);
    polls.answered(A, Some(report(2, Some(30_000))), 30_010);
    polls.answered(B, Some(report(1, Some(30_000))), 30_010);
    assert_eq!(due(&mut polls, 30_010), [Job::Purge(A, vec![KEYS]), Job::Ask(B)]);
}

#[test]
fn ended_leadership_is_remembered_only_while_its_group_is_on_the_node() {
    let [led, deposed, gone] = [1, 2, 3].map(|group| (GroupId(group), KEYS));
    let leading = |id| (id, Leadership { term: 1, timers: Some(Timers::new(0)) });
    let mut homes = BTreeMap::from([led, deposed, gone].map(leading));
    end_leaderships(&mut homes, &BTreeSet::from([led]), &BTreeSet::from([led.0, deposed.0]));
    let left: Vec<_> = homes.iter_mut().map(|(id, it)| (*id, it.timers(1, 0).is_some())).collect();
    assert_eq!(left, [(led, true), (deposed, false)]);
}
