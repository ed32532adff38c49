//! The manager's state transitions: one function from a state and a command to the next state.
//!
//! Every replica of group 0 applies the same commands in the same order, so [`apply`] is pure, total and deterministic
//! (W8). It uses only the replicated clock, no randomness and no hash ordering. A command is validated at apply
//! time. A rejected command changes nothing and returns the reason.
//!
//! # Invariants
//!
//! - Ids of replicas, plans and moves are assigned only here (H5).
//! - The table version increases exactly when the table or an admitted incarnation changes.
//! - Every change is recorded as a [`v1::Decision`] with its reason. Progress updates (bytes, what a move waits for)
//!   are not decisions.
//! - Each command carries a precondition: the move's state, the table version or the node's incarnation. Duplicates and
//!   commands from a deposed leader fail that check.
//! - The history is bounded to [`MAX_HISTORY`] decisions and [`MAX_ENDED_MOVES`] finished moves.
//!
//! `nodes` handles admission and operators' node changes, `moves` the states of a move, `groups` leaders' reports and
//! leadership transfers, `splits` and `merges` the number of groups, `placement` their size and leader zones, and
//! `balance` the shards' sizes and loads. `spreading` says when an upgraded cluster adopts newer placement rules.

pub(crate) mod balance;
mod change;
pub mod groups;
pub(crate) mod merges;
pub mod moves;
pub mod nodes;
pub(crate) mod placement;
mod recovery;
pub mod splits;
pub(crate) mod spreading;

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;

use self::change::{Change, Subject};
pub use self::change::{MAX_ENDED_MOVES, MAX_HISTORY, Outcome, Rejection};
use crate::stored::state::{StateExt, check};

const MIN_DOWN_AFTER_MS: u64 = 1_000;

/// Applies `command` at `now_ms` on the group's replicated clock, and returns the next state.
pub fn apply(
    state: Option<&v1::ManagerState>,
    command: &v1::ManagerCommand,
    now_ms: u64,
) -> Result<(v1::ManagerState, Outcome), Rejection> {
    let Some(command) = &command.command else {
        return Err(Rejection::Malformed("the `command` field is not set".to_owned()));
    };
    let Some(before) = state else {
        return match command {
            Command::Bootstrap(first) => bootstrap(first, now_ms),
            _ => Err(Rejection::NotBootstrapped),
        };
    };
    let mut change = Change::new(before.clone(), now_ms);
    match command {
        Command::Bootstrap(_) => return Err(Rejection::Exists),
        Command::Admit(admit) => nodes::admit(&mut change, admit)?,
        Command::Silent(silent) => nodes::silent(&mut change, *silent)?,
        Command::ChangeNode(wanted) => nodes::change_node(&mut change, wanted)?,
        Command::Surplus(wanted) => nodes::set_surplus(&mut change, *wanted)?,
        Command::Settings(wanted) => settings(&mut change, *wanted)?,
        Command::AddMoves(plan) => moves::add(&mut change, plan)?,
        Command::Advance(advance) => moves::advance(&mut change, advance)?,
        Command::Cancel(cancel) => moves::cancel(&mut change, cancel.id)?,
        Command::Observe(observed) => groups::observe(&mut change, observed),
        Command::Transfer(transfer) => groups::transfer(&mut change, *transfer)?,
        Command::BalanceLeaders(_) => groups::balance_leaders(&mut change),
        Command::Recovery(wanted) => recovery::apply(&mut change, wanted)?,
        Command::Growth(growth) => splits::apply(&mut change, growth)?,
        Command::Auth(wanted) => auth(&mut change, wanted)?,
        Command::Quota(wanted) => quota(&mut change, wanted)?,
        Command::Placement(wanted) => placement::apply(&mut change, wanted)?,
        Command::Note(note) => {
            let about = Subject { node: note.node, group: note.group, move_id: note.move_id };
            change.decide(about, note.what.clone(), note.why.clone());
        }
    }
    merges::note_node_changes(&mut change, before);
    Ok(change.finish(before))
}

fn bootstrap(
    first: &v1::ManagerState,
    now_ms: u64,
) -> Result<(v1::ManagerState, Outcome), Rejection> {
    check(first).map_err(|error| Rejection::Malformed(error.to_string()))?;
    let mut change = Change::new(first.clone(), now_ms);
    let (groups, shards) = (first.groups.len(), first.shards.len());
    // Replicated text: never change it (see `Change::decide`).
    let what = format!("the cluster begins with {shards} shards in {groups} groups");
    let why = if first.era <= 1 { "it is born" } else { "it has a new manager" };
    change.decide(Subject::default(), what, why);
    Ok(change.finish(first))
}

fn settings(change: &mut Change, wanted: v1::SettingsChange) -> Result<(), Rejection> {
    let mut settings = change.state.settings();
    // Replicated text: never change these descriptions or their reason (see `Change::decide`).
    let mut changed = Vec::new();
    if let Some(down_after_ms) = wanted.down_after_ms {
        if down_after_ms < MIN_DOWN_AFTER_MS {
            let message = format!("must be at least {MIN_DOWN_AFTER_MS}, got {down_after_ms}");
            return Err(Rejection::invalid("down_after_ms", message));
        }
        if down_after_ms != settings.down_after_ms {
            changed.push(format!("a node is replaced when it is down for {down_after_ms} ms"));
        }
        settings.down_after_ms = down_after_ms;
    }
    if let Some(manual) = wanted.rebalance_manual {
        if manual != settings.rebalance_manual {
            let how = if manual { "waits for an operator" } else { "starts by itself" };
            changed.push(format!("a rebalance {how}"));
        }
        settings.rebalance_manual = manual;
    }
    if let Some(paused) = wanted.paused {
        if paused != settings.paused {
            let how = if paused { "are paused" } else { "go on" };
            changed.push(format!("moves {how}"));
        }
        settings.paused = paused;
    }
    change.state.settings = Some(settings);
    for what in changed {
        change.decide(Subject::default(), what, "an operator said so");
    }
    Ok(())
}

fn auth(change: &mut Change, wanted: &v1::AuthChange) -> Result<(), Rejection> {
    let Some(wanted) = &wanted.change else {
        return Err(Rejection::invalid("change", "is missing"));
    };
    let mut policy = change.state.auth.clone().unwrap_or_default();
    if annulus_auth::apply(&mut policy, wanted).map_err(Rejection::Auth)? {
        // Replicated text: never change it. It has no details, because monitors may read the history.
        let what = format!("the access policy has version {}", policy.version);
        change.decide(Subject::default(), what, "an administrator changed it");
        change.state.auth = Some(v1::AuthPolicy { era: change.state.era, ..policy });
    }
    Ok(())
}

fn quota(change: &mut Change, wanted: &v1::QuotaChange) -> Result<(), Rejection> {
    let Some(wanted) = &wanted.change else {
        return Err(Rejection::invalid("change", "is missing"));
    };
    let mut policy = change.state.auth.clone().unwrap_or_default();
    if !annulus_auth::quota::apply(&mut policy, wanted).map_err(Rejection::Auth)? {
        return Ok(());
    }
    // Replicated text: never change it (see `Change::decide`).
    let limit = |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |it| it.to_string());
    let what = match wanted {
        v1::quota_change::Change::Set(quota) => format!(
            "the prefix \"{}\" has the quota max_bytes {}, max_keys {}, evict {}",
            quota.prefix.escape_ascii(),
            limit(quota.max_bytes),
            limit(quota.max_keys),
            quota.evict
        ),
        v1::quota_change::Change::Remove(prefix) => {
            format!("the prefix \"{}\" has no quota", prefix.escape_ascii())
        }
    };
    change.decide(Subject::default(), what, "an administrator changed it");
    change.state.auth = Some(v1::AuthPolicy { era: change.state.era, ..policy });
    Ok(())
}

#[cfg(test)]
mod tests;
