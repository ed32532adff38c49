//! Exhaustive model checks of the leader lease (R1).
//!
//! This file describes and checks the timed model of three voters. The model in `quorums.rs` builds on its result and
//! covers larger groups, membership changes and the races inside a follower.
//!
//! # The model
//!
//! There are three voters, and one clock may miss every fourth tick. A vote promise lasts four ticks and the leader
//! lease three. A register holds the number of the last acknowledged write.
//!
//! - *Frames* (R1 a): a leader stamps each heartbeat with its send time. Frames and replies may be lost or delayed. A
//!   follower that accepts any leader frame neither votes nor campaigns for one promise on its own clock. Only the
//!   reply to a frame confirms that frame.
//! - *Lease* (R1 b): valid for 0.75 of a promise on the leader's clock after the newest `t0` that a quorum confirmed,
//!   once an entry of the leader's own term is applied.
//! - *Revocation* (R1 c): the lease ends before any other vote is saved, and before a transfer starts.
//! - *Elections* follow openraft's rules: votes are ordered by term and replica id, the candidate's log must be at
//!   least as long, and no promise may be active. A transfer's vote request overrides the promise and may arrive late.
//!   So does a request from the leader to which the promise was made.
//! - *Restart* (N3): promises are lost, but votes and logs survive. The replica then abstains for one promise, except
//!   in a transfer.
//!
//! In every reachable state, every leader with a valid lease must return the newest acknowledged value. Each part of
//! the rule is then disabled in turn, and the search must find a stale read.
//!
//! # Simplifications
//!
//! The model allows *more* behaviour than the implementation, so its safety results carry over:
//!
//! - An entry is written, replicated to one follower and acknowledged in a single step, even without a valid lease
//!   (which W9 forbids). Logs are therefore prefixes of one sequence, and every entry is committed. Only heartbeats
//!   confirm.
//! - There is no pre-vote, and a leader may vote for another candidate at any time. One vote makes a majority, and the
//!   winner leads immediately; a delayed reply is equivalent to an idle leader.
//! - Promise and vote quarantine share one timer, and a transfer's vote ends both.
//! - A replica restarts only while it has an active promise. Any other restart would only restrict it.
//!
//! Neither model covers strict reads (R1 d), follower reads (R2) or the pause of a leader without a quorum (R1 a).
//!
//! # Bounds
//!
//! There are two terms, each with as many leaders as replica ids allow, and one transfer at a time. Each leader has one
//! heartbeat in flight; a new one replaces it, which also models loss. Writes, restarts and ticks are unbounded. Within
//! these bounds the search is complete, with 322,658 states.
//!
//! This checks the rule, not the code, which is private to the crate. The unit tests of `lease` check the code against
//! the rule. A failure prints the shortest known trace.

mod model;
mod quorum_tests;
mod quorums;

use std::collections::BTreeSet;

use stateright::{Checker, HasDiscoveries, Model};

use crate::model::{LEASE, NEWEST, PROMISE, Rule, Weaken};

/// Explores until a stale read is found or all states are visited.
fn explore(rule: Rule) -> impl Checker<Rule> {
    let named = format!("{rule:?}");
    let until = HasDiscoveries::AnyOf(BTreeSet::from([NEWEST]));
    let checker = rule.checker().finish_when(until).spawn_bfs().join();
    let (states, steps) = (checker.unique_state_count(), checker.state_count());
    println!("{named}: {states} states, {steps} steps, depth {}", checker.max_depth());
    checker
}

/// Asserts that the rule allows a stale read.
fn assert_stale_read(rule: Rule) {
    let found = explore(rule).assert_any_discovery(NEWEST);
    println!("stale after {:?}", found.into_actions());
}

fn assert_needed(part: Weaken) {
    assert_stale_read(Rule { lease: LEASE, weaken: Some(part), slow: vec![Some(0)] });
}

#[test]
fn lease_read_is_never_stale() {
    let slow = vec![Some(0), Some(1), Some(2)];
    let checker = explore(Rule { lease: LEASE, weaken: None, slow });
    checker.assert_properties();
    // Far fewer states would mean that some step has become unreachable.
    assert!(checker.unique_state_count() > 300_000);
}

#[test]
fn lease_must_count_from_when_the_heartbeat_was_sent() {
    assert_needed(Weaken::CreditReplyTime);
}

#[test]
fn voting_for_another_candidate_must_revoke_the_lease() {
    assert_needed(Weaken::NoRevokeOnVote);
}

#[test]
fn leadership_transfer_must_revoke_the_lease() {
    assert_needed(Weaken::NoRevokeOnTransfer);
}

#[test]
fn restarted_replica_must_abstain_from_voting() {
    assert_needed(Weaken::NoQuarantine);
}

/// Without this rule, the delayed vote request of a leadership transfer can elect a second leader during the lease.
#[test]
fn lease_must_wait_for_an_entry_of_the_leaders_own_term() {
    assert_needed(Weaken::NoOwnEntry);
}

#[test]
fn lease_as_long_as_the_vote_promise_is_unsafe_if_clocks_drift() {
    assert_stale_read(Rule { lease: PROMISE, weaken: None, slow: vec![Some(0)] });
}

/// The safety margin covers only clock drift: the model's time is exact to the tick.
#[test]
fn lease_as_long_as_the_vote_promise_is_safe_without_clock_drift() {
    explore(Rule { lease: PROMISE, weaken: None, slow: vec![None] }).assert_properties();
    assert_stale_read(Rule { lease: PROMISE + 1, weaken: None, slow: vec![None] });
}
