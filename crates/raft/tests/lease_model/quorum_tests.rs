//! Checks of the model in `quorums.rs`.
//!
//! Set `GATE_MODEL_DEEP=1` to explore up to seven voters, larger membership changes and a third campaign.

use std::collections::BTreeSet;

use stateright::{Checker, HasDiscoveries, Model};

use crate::quorums::{EXCLUSIVE, Omit, Quorums};

fn group(voters: usize) -> Quorums {
    Quorums { voters, added: 0, removed: 0, rivals: 2, omit: None }
}

fn change(voters: usize, added: usize, removed: usize) -> Quorums {
    Quorums { added, removed, ..group(voters) }
}

fn is_deep() -> bool {
    std::env::var_os("GATE_MODEL_DEEP").is_some()
}

fn explore(model: Quorums) -> impl Checker<Quorums> {
    let until = HasDiscoveries::AnyOf(BTreeSet::from([EXCLUSIVE]));
    let checker = model.checker().finish_when(until).spawn_bfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    checker
}

fn assert_needed(part: Omit, model: Quorums) {
    let found = explore(Quorums { omit: Some(part), ..model }).assert_any_discovery(EXCLUSIVE);
    for action in found.into_actions() {
        println!("  {action:?}");
    }
}

#[test]
fn no_rival_is_elected_during_a_lease_in_groups_of_any_size() {
    let mut models = vec![group(3), group(4), group(5)];
    if is_deep() {
        models.extend([group(6), group(7), Quorums { rivals: 3, ..group(5) }]);
    }
    for model in models {
        explore(model).assert_properties();
    }
}

#[test]
fn no_rival_is_elected_during_a_lease_while_the_membership_changes() {
    let mut models = vec![change(3, 1, 1)];
    if is_deep() {
        models.extend([change(3, 1, 0), change(4, 0, 1), change(4, 1, 0), change(5, 0, 1)]);
        models.extend([change(4, 1, 1), change(5, 1, 1)]);
    }
    for model in models {
        explore(model).assert_properties();
    }
}

#[test]
fn pending_transfer_must_block_heartbeat_confirmations_with_five_voters() {
    for voters in [3, 4] {
        explore(Quorums { omit: Some(Omit::PendingCheck), ..group(voters) }).assert_properties();
    }
    assert_needed(Omit::PendingCheck, group(5));
}

#[test]
fn pending_transfer_must_block_heartbeat_confirmations_while_a_voter_is_replaced() {
    assert_needed(Omit::PendingCheck, change(3, 1, 1));
}

#[test]
fn omitting_any_of_the_remaining_safety_checks_allows_two_leaders() {
    for part in [Omit::SavedCheck, Omit::OriginCheck] {
        assert_needed(part, group(5));
    }
    for part in [Omit::OwnEntry, Omit::Quarantine] {
        assert_needed(part, group(3));
    }
    assert_needed(Omit::NewMembership, Quorums { rivals: 1, ..change(3, 1, 1) });
}
