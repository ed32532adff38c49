//! Exhaustive model checks of the protocol that merges two groups. `docs/decisions/0021-merging-groups.md` states its
//! rules, M1 to M9.
//!
//! # The model
//!
//! Three nodes are the voters of the sources A and B, and of their child C. `rules.rs` has the protocol's decisions,
//! `steps.rs` everything that can happen, and `properties.rs` what must hold. Each part of a rule is then disabled in
//! turn, and the search must find a counterexample.
//!
//! - *Raft* is a committed log per group, of which each voter stores and applies a prefix. An entry is committed on any
//!   two voters that have the whole log, and a write is acknowledged at that moment.
//! - *Leader changes* appear through their effects. A proposed seal may be overwritten, or be committed after its
//!   leader has given up or died. A new leader of B appends a blank entry, which that seal may in turn overwrite.
//! - *The engine* is shared by a node's groups. A power cut takes it back to any earlier batch since its last sync, and
//!   the logs are applied again. Logs, tombstones and installed snapshots are durable at once.
//! - *Time* does not exist. A leader may give up at any moment, and a slow or partitioned node just takes no steps.
//!
//! Writes are never paused, so safety does not depend on the pause.
//!
//! # Dead ends
//!
//! Every sequence of fair steps ends (`steps.rs`). It is therefore enough to check that each state without a fair step
//! is finished. Then the nodes finish from every state once the faults stop, without clients or the manager, and even
//! if a dead node never returns.
//!
//! # Bounds
//!
//! Each test has a small [`Scope`], within which the search is complete. States that differ only in the order of their
//! nodes count once. With `LARGE_SCOPES=1`, some tests also search larger scopes, which takes about two minutes.

mod properties;
mod rules;
mod scope;
mod state;
mod steps;

use std::collections::BTreeSet;

use stateright::{Checker, HasDiscoveries, Model};

use crate::properties::{EQUAL_BASES, NEWEST, NO_DEAD_END, NO_SHARD_MISSING, ONE_OWNER};
use crate::scope::{Scope, Weaken};
use crate::state::{A, B, C, State};

const QUIET: Scope = Scope::QUIET;
const DEATH: Scope = Scope { death: true, ..QUIET };

fn explore(scope: Scope, until: HasDiscoveries) -> impl Checker<Scope> {
    let checker = scope.checker().symmetry_fn(State::sorted).finish_when(until).spawn_dfs().join();
    println!("{scope:?}: {} states", checker.unique_state_count());
    checker
}

/// Asserts every property. Fewer than `min_states` would mean that some step has become unreachable.
fn assert_correct(scope: Scope, min_states: usize) {
    let checker = explore(scope, HasDiscoveries::AnyFailures);
    // A search that stops at a failure leaves the reachability checks open, so report the failure first.
    for property in [ONE_OWNER, NEWEST, EQUAL_BASES, NO_SHARD_MISSING, NO_DEAD_END] {
        let trace = checker.discovery(property).map(stateright::Path::into_actions);
        assert_eq!(trace, None, "{property}");
    }
    checker.assert_properties();
    assert!(checker.unique_state_count() >= min_states);
}

/// Checks a scope that is too slow for every change, if `LARGE_SCOPES` is set.
fn assert_correct_on_request(scope: Scope, min_states: usize) {
    if std::env::var_os("LARGE_SCOPES").is_some() {
        assert_correct(scope, min_states);
    }
}

/// Asserts that `property` fails once the `weakened` parts are disabled.
fn assert_needed(weakened: &'static [Weaken], scope: Scope, property: &'static str) {
    let until = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let found = explore(Scope { weakened, ..scope }, until).assert_any_discovery(property);
    println!("\"{property}\" fails after {:?}", found.into_actions());
}

#[test]
fn merge_survives_a_write_to_the_first_source() {
    let scope = Scope { late_seals: true, writes: [1, 0, 0], purges: true, ..DEATH };
    assert_correct(scope, 150_000);
    let large = Scope { writes: [1, 1, 1], purges: true, ..QUIET };
    assert_correct_on_request(large, 2_600_000);
}

#[test]
fn merge_survives_a_write_to_the_second_source() {
    let scope = Scope { late_seals: true, writes: [0, 1, 0], purges: true, ..DEATH };
    assert_correct(scope, 190_000);
}

#[test]
fn merge_survives_a_write_to_the_child_and_power_cuts() {
    let scope = Scope { writes: [0, 0, 1], purges: true, unsynced: 1, ..DEATH };
    assert_correct(scope, 120_000);
}

#[test]
fn merge_survives_power_cuts_on_all_nodes() {
    let scope = Scope { unsynced: 3, ..DEATH };
    assert_correct(scope, 30_000);
    let large = Scope { writes: [0, 1, 0], purges: true, unsynced: 2, ..DEATH };
    assert_correct_on_request(large, 830_000);
}

#[test]
fn merge_survives_a_repeated_command() {
    let scope = Scope { commands: 2, writes: [1, 0, 0], ..QUIET };
    assert_correct(scope, 290_000);
    let large = Scope { commands: 2, late_seals: true, ..DEATH };
    assert_correct_on_request(large, 1_000_000);
    let large = Scope { commands: 2, unsynced: 1, ..DEATH };
    assert_correct_on_request(large, 290_000);
}

#[test]
fn merge_survives_an_old_routing_table() {
    let scope = Scope { creates: true, ..DEATH };
    assert_correct(scope, 17_000);
}

#[test]
fn merge_survives_lost_replicas() {
    let scope = Scope { losses: 2, unsynced: 1, ..DEATH };
    assert_correct(scope, 230_000);
    let large = Scope { writes: [0, 0, 1], purges: true, losses: 2, ..DEATH };
    assert_correct_on_request(large, 440_000);
}

#[test]
fn merge_survives_a_move_of_the_second_source() {
    let scope = Scope { moves: &[B], ..DEATH };
    assert_correct(scope, 35_000);
    let large = Scope { moves: &[B], purges: true, unsynced: 1, losses: 1, ..DEATH };
    assert_correct_on_request(large, 3_100_000);
}

#[test]
fn merge_survives_a_move_of_the_child() {
    let scope = Scope { moves: &[C], ..DEATH };
    assert_correct(scope, 22_000);
}

#[test]
fn m1_leader_must_wait_for_all_voters() {
    let scope = Scope { writes: [1, 0, 0], purges: true, ..DEATH };
    assert_needed(&[Weaken::NoWaitForVoters], scope, NO_DEAD_END);
}

#[test]
fn m1_first_seal_must_directly_follow_the_entries_that_all_voters_have() {
    let scope = Scope { late_seals: true, writes: [1, 0, 0], purges: true, ..DEATH };
    assert_needed(&[Weaken::SealAtAnyIndex(A)], scope, NO_DEAD_END);
}

#[test]
fn m1_second_seal_must_be_valid_at_one_index_only() {
    assert_needed(&[Weaken::SealAtAnyIndex(B)], Scope { writes: [0, 1, 0], ..QUIET }, EQUAL_BASES);
}

/// A replica of the source answers a strict read with a value that C has overwritten.
#[test]
fn m2_seal_must_delete_the_heads() {
    assert_needed(&[Weaken::KeepHeads], Scope { writes: [0, 0, 1], ..QUIET }, NEWEST);
}

#[test]
fn m2_sealed_source_must_create_no_shards() {
    assert_needed(&[Weaken::SealedCreatesShards], Scope { creates: true, ..QUIET }, ONE_OWNER);
}

/// A seals, resumes, takes a write and seals again. A slow node pairs the first seal with B's.
#[test]
fn m3_resuming_loses_writes() {
    let scope = Scope { commands: 2, writes: [1, 0, 0], ..QUIET };
    assert_needed(&[Weaken::Resume], scope, EQUAL_BASES);
}

/// The first attempt resumes A after the second attempt has sealed it.
#[test]
fn m3_resuming_gives_a_shard_two_owners() {
    assert_needed(&[Weaken::Resume], Scope { commands: 2, ..QUIET }, ONE_OWNER);
}

#[test]
fn m3_aborted_merge_must_have_a_child() {
    assert_needed(&[Weaken::NoChildAfterAbort], QUIET, NO_DEAD_END);
}

#[test]
fn m4_second_seal_must_wait_for_the_first() {
    assert_needed(&[Weaken::SealBothAtOnce], QUIET, NO_DEAD_END);
}

#[test]
fn m4_second_seal_must_take_its_index_from_the_first() {
    assert_needed(&[Weaken::OwnIndex], Scope { commands: 2, ..QUIET }, NO_SHARD_MISSING);
}

#[test]
fn m4_leader_that_gives_up_must_append_an_entry() {
    assert_needed(&[Weaken::NoBlank], QUIET, NO_DEAD_END);
}

#[test]
fn m5_uncommitted_entry_must_not_decide() {
    assert_needed(&[Weaken::UncommittedDecides], QUIET, EQUAL_BASES);
}

#[test]
fn m5_lost_replica_must_not_decide() {
    assert_needed(&[Weaken::LossDecides], Scope { losses: 1, ..QUIET }, EQUAL_BASES);
}

/// B leaves all three nodes before any of them has applied A's seal.
#[test]
fn m5_removed_replica_must_prove_an_abort() {
    assert_needed(&[Weaken::RemovalDecidesNothing], Scope { moves: &[B], ..QUIET }, NO_DEAD_END);
}

#[test]
fn m6_sealed_source_must_keep_its_voters() {
    assert_needed(&[Weaken::SealedMoves], Scope { moves: &[B], ..QUIET }, EQUAL_BASES);
}

/// One voter skips A's seal, another skips B's, and the third dies.
#[test]
fn m6_sealed_source_must_keep_its_seal_in_the_log() {
    assert_needed(&[Weaken::PurgeSeal], Scope { purges: true, ..DEATH }, NO_DEAD_END);
}

/// Only a voter that has skipped a seal can lack a part, so this also needs M6 disabled.
#[test]
fn m7_child_must_not_be_built_without_a_part() {
    let weakened = &[Weaken::PurgeSeal, Weaken::BuildWithoutPart];
    assert_needed(weakened, Scope { purges: true, ..QUIET }, NO_SHARD_MISSING);
}

#[test]
fn m7_late_parts_must_not_overwrite_the_child() {
    assert_needed(&[Weaken::BuildOverChild], Scope { writes: [0, 0, 1], ..QUIET }, NEWEST);
}

#[test]
fn m7_base_state_must_be_durable_before_the_log_exists() {
    assert_needed(&[Weaken::OpenBeforeSync], Scope { unsynced: 1, ..DEATH }, NO_DEAD_END);
}

/// A voter sleeps until the sources are destroyed.
#[test]
fn m8_voter_that_missed_the_merge_must_open_an_empty_child() {
    assert_needed(&[Weaken::NoEmptyWhenSettled], DEATH, NO_DEAD_END);
}

#[test]
fn m8_voter_that_lost_a_source_must_open_an_empty_child() {
    // One node loses a source and another dies.
    assert_needed(&[Weaken::NoEmptyAfterLoss], Scope { losses: 1, ..DEATH }, NO_DEAD_END);
    // Two nodes lose a source each, so only the third can build C.
    assert_needed(&[Weaken::NoEmptyAfterLoss], Scope { losses: 2, ..QUIET }, NO_DEAD_END);
}

/// Two voters open empty replicas, and the only node that has built C dies.
#[test]
fn m8_other_voters_must_wait_until_the_child_is_settled() {
    assert_needed(&[Weaken::EmptyBeforeSettled], DEATH, NO_DEAD_END);
}

#[test]
fn m9_sources_must_stay_until_the_child_is_settled() {
    assert_needed(&[Weaken::RetireBeforeSettled], DEATH, NO_DEAD_END);
}

/// The only node that knows C to be settled dies. The voter that slept gets neither the seals nor that news.
#[test]
fn m9_child_must_be_settled_on_the_node_itself() {
    assert_needed(&[Weaken::RetireOnHearsay], DEATH, NO_DEAD_END);
}

/// As in the previous test, but a power cut makes the surviving node forget that C is settled.
#[test]
fn m9_child_must_be_settled_durably() {
    assert_needed(&[Weaken::RetireBeforeSync], Scope { unsynced: 1, ..DEATH }, NO_DEAD_END);
}

#[test]
fn m9_second_source_must_outlive_an_abort() {
    assert_needed(&[Weaken::RetireBoth], QUIET, NO_SHARD_MISSING);
}
