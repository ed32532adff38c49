//! Tests of the leader lease (R1 b–d). Tests with a `Weaken` value also show what breaks without the rule.

use super::*;

use crate::weaken::Weaken;

const ME: ReplicaId = ReplicaId(1);
const TIMING: LeaseTiming =
    LeaseTiming { promise: Duration::from_millis(600), silence: Duration::from_millis(1200) };

fn vote(term: u64, leader: u64) -> Vote {
    Vote { term, leader: ReplicaId(leader), committed: true }
}

fn config(ids: &[u64]) -> BTreeSet<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

fn ms(ms: u64) -> BootTime {
    BootTime(ms * 1000)
}

fn leader(weaken: Weakened) -> LeaseState {
    let mut lease_state = LeaseState::new(ME, TIMING, weaken);
    lease_state.membership_appended(vec![config(&[1, 2, 3])]);
    lease_state.vote_saved(vote(5, 1), ms(0));
    lease_state.applied(EntryId { term: 5, leader: ME, index: 9 });
    lease_state
}

/// Returns the lease expiry after a heartbeat sent at 100 ms is confirmed at 700 ms.
fn expiry_after_late_reply(weaken: Weakened) -> u64 {
    let mut lease_state = leader(weaken);
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(700));
    lease_state.view().valid_until_us
}

#[test]
fn lease_counts_from_when_the_heartbeat_was_sent_even_if_the_reply_is_late() {
    assert_eq!(expiry_after_late_reply(Weakened::default()), 550_000);
    let weak = Weakened::by(Weaken::CreditReplyTime);
    assert_ne!(expiry_after_late_reply(weak), 550_000);
}

fn valid_after_voting_for_another(weaken: Weakened) -> bool {
    let mut lease_state = leader(weaken);
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    lease_state.vote_saved(Vote { committed: false, ..vote(6, 3) }, ms(102));
    lease_state.view().valid_until_us > 0
}

#[test]
fn voting_for_another_candidate_ends_the_lease() {
    assert!(!valid_after_voting_for_another(Weakened::default()));
    assert!(valid_after_voting_for_another(Weakened::by(Weaken::NoRevokeOnVote)));
}

fn valid_with_only_old_config_confirmed(weaken: Weakened) -> bool {
    let mut lease_state = leader(weaken);
    lease_state.membership_appended(vec![config(&[1, 2, 3]), config(&[1, 4, 5])]);
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    lease_state.view().valid_until_us > 0
}

#[test]
fn lease_uses_a_new_membership_as_soon_as_it_is_appended() {
    assert!(!valid_with_only_old_config_confirmed(Weakened::default()));
    let weak = Weakened::by(Weaken::IgnoreMembership);
    assert!(valid_with_only_old_config_confirmed(weak));
    let mut lease_state = leader(Weakened::default());
    lease_state.membership_appended(vec![config(&[1, 2, 3]), config(&[1, 4, 5])]);
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    lease_state.confirmed(vote(5, 1), ReplicaId(4), ms(80), ms(101));
    assert_eq!(lease_state.view().horizon, Some(ms(80)), "the slower voter set decides");
}

fn horizon_after_re_election(weaken: Weakened) -> Option<BootTime> {
    let mut lease_state = leader(weaken);
    lease_state.vote_saved(Vote { committed: false, ..vote(6, 3) }, ms(200));
    lease_state.vote_saved(vote(7, 1), ms(300));
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(150), ms(310));
    lease_state.view().horizon
}

#[test]
fn heartbeat_confirmations_from_an_earlier_term_are_ignored() {
    assert_eq!(horizon_after_re_election(Weakened::default()), None);
    let weak = Weakened::by(Weaken::AnyVoteConfirms);
    assert_ne!(horizon_after_re_election(weak), None);
}

#[test]
fn lease_is_valid_only_after_an_entry_of_the_leaders_term_is_applied() {
    let mut lease_state = LeaseState::new(ME, TIMING, Weakened::default());
    lease_state.membership_appended(vec![config(&[1, 2, 3])]);
    lease_state.vote_saved(vote(5, 1), ms(0));
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    lease_state.applied(EntryId { term: 4, leader: ME, index: 8 });
    assert_eq!(lease_state.view().valid_until_us, 0);
    lease_state.applied(EntryId { term: 5, leader: ME, index: 9 });
    assert_eq!(lease_state.view().valid_until_us, 550_000);
}

#[test]
fn heartbeat_confirmations_do_not_extend_a_revoked_lease() {
    let mut lease_state = leader(Weakened::default());
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    assert!(lease_state.revoke());
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(200), ms(201));
    assert_eq!((lease_state.view().valid_until_us, lease_state.view().horizon), (0, Some(ms(100))));
}

#[test]
fn leader_tracks_its_staleness_from_its_first_entry_until_the_lease_is_revoked() {
    let lease = LeaderLease::new(LeaseState::new(ME, TIMING, Weakened::default()));
    lease.change(|lease_state| {
        lease_state.membership_appended(vec![config(&[1, 2, 3])]);
        lease_state.vote_saved(vote(5, 1), ms(0));
        lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    });
    assert_eq!((lease.view().horizon, lease.current_as_of()), (Some(ms(100)), None));
    lease.change(|state| state.applied(EntryId { term: 5, leader: ME, index: 9 }));
    assert_eq!(lease.current_as_of(), Some(ms(100)));
    lease.change(|state| state.confirmed(vote(5, 1), ReplicaId(3), ms(150), ms(151)));
    assert_eq!(lease.current_as_of(), Some(ms(150)));
    assert!(lease.change(LeaseState::revoke));
    lease.change(|state| state.confirmed(vote(5, 1), ReplicaId(2), ms(200), ms(201)));
    assert_eq!(lease.current_as_of(), Some(ms(150)));
    lease.change(|state| state.vote_saved(Vote { committed: false, ..vote(6, 3) }, ms(300)));
    assert_eq!(lease.current_as_of(), None);
}

#[test]
fn leader_counts_toward_a_quorum_only_while_it_is_a_voter() {
    let mut lease_state = leader(Weakened::default());
    lease_state.membership_appended(vec![config(&[2, 3, 4])]);
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    assert_eq!(lease_state.view().horizon, None);
    lease_state.confirmed(vote(5, 1), ReplicaId(4), ms(90), ms(101));
    assert_eq!(lease_state.view().horizon, Some(ms(90)));
    lease_state.membership_appended(vec![config(&[1])]);
    assert_eq!(lease_state.view().valid_until_us, u64::MAX);
}

#[test]
fn leader_without_a_quorum_pauses_sending_and_tries_again_later() {
    let mut lease_state = leader(Weakened::default());
    assert!(lease_state.may_send(ms(600)));
    assert!(!lease_state.may_send(ms(700)) && !lease_state.may_send(ms(1799)));
    assert!(lease_state.may_send(ms(1800)) && lease_state.may_send(ms(2399)));
    assert!(!lease_state.may_send(ms(2400)));
    lease_state.replied(vote(5, 1), ReplicaId(3), ms(2300));
    assert!(lease_state.may_send(ms(2400)), "one of two followers is a quorum with the leader");
}

#[test]
fn vote_promise_extends_the_lease_but_does_not_make_a_voter_responsive() {
    let mut lease_state = leader(Weakened::default());
    lease_state.promised(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    assert_eq!(lease_state.view().horizon, Some(ms(100)));
    let configs = [config(&[1, 2])];
    assert_eq!(lease_state.unresponsive(vote(5, 1), &configs, ms(100)), Some(config(&[2])));
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(300));
    assert_eq!(lease_state.unresponsive(vote(5, 1), &configs, ms(100)), Some(config(&[])));
}

#[test]
fn leader_stops_sending_if_it_gets_only_vote_promises_for_too_long() {
    let mut lease_state = leader(Weakened::default());
    lease_state.replied(vote(5, 1), ReplicaId(2), ms(1_000));
    for now in (1_000..=40_000).step_by(100) {
        lease_state.promised(vote(5, 1), ReplicaId(2), ms(now), ms(now));
    }
    assert!(lease_state.may_send(ms(31_600)), "the last promise that counts is 600 ms old");
    assert!(!lease_state.may_send(ms(31_700)));
    lease_state.replied(vote(5, 1), ReplicaId(2), ms(40_000));
    assert!(lease_state.may_send(ms(40_100)));
}

#[test]
fn unresponsive_voters_are_listed_for_each_voter_set_without_a_majority() {
    let mut lease_state = leader(Weakened::default());
    lease_state.confirmed(vote(5, 1), ReplicaId(2), ms(100), ms(101));
    lease_state.confirmed(vote(5, 1), ReplicaId(4), ms(90), ms(101));
    let unresponsive = |lease_state: &LeaseState, configs: &[&[u64]], since| {
        let configs: Vec<BTreeSet<ReplicaId>> = configs.iter().map(|ids| config(ids)).collect();
        lease_state.unresponsive(vote(5, 1), &configs, since)
    };
    assert_eq!(unresponsive(&lease_state, &[&[1, 2, 3]], ms(100)), Some(config(&[])));
    assert_eq!(unresponsive(&lease_state, &[&[1, 2, 3], &[1, 3, 4]], ms(90)), Some(config(&[])));
    // Heartbeats sent before `since` do not count, and each voter set needs its own majority.
    assert_eq!(
        unresponsive(&lease_state, &[&[1, 2, 3], &[1, 3, 4]], ms(91)),
        Some(config(&[3, 4]))
    );
    assert_eq!(
        unresponsive(&lease_state, &[&[1, 3]], ms(90)),
        Some(config(&[3])),
        "half is not a majority"
    );
    assert_eq!(
        unresponsive(&lease_state, &[&[2, 3, 4]], ms(90)),
        Some(config(&[])),
        "the followers form a majority without the leader"
    );
    assert_eq!(lease_state.unresponsive(vote(4, 1), &[config(&[1])], ms(0)), None);
    assert!(lease_state.revoke());
    assert_eq!(unresponsive(&lease_state, &[&[1, 2, 3]], ms(100)), None);
}
