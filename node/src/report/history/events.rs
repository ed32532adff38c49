//! Lists the events that a node knows: its start, its backups, the leaderships that it took, and the manager's history.
//!
//! The manager's history comes from the local replica, so it is available without a majority. Every decision that is
//! not a step of a move, split or merge appears by itself, whichever part of the manager made it.

use std::collections::BTreeMap;

use annulus_proto::v1::{self, EventKind};
use annulus_raft::{LeaderChange, Succession};
use annulus_types::{GroupId, NodeId};

use super::Recorder;

/// Each kind has its own limit, so that many transfers do not displace a failover.
const MAX_PER_KIND: usize = 200;

impl Recorder {
    /// Newest first.
    pub(super) fn past_events(&self) -> Vec<v1::PastEvent> {
        let (id, clock) = (self.local.info.id, &self.local.env.clock);
        let uptime_ms = self.local.uptime_ms();
        let release = format!("release {}", env!("CARGO_PKG_VERSION"));
        let started = event(EventKind::Node, format!("node {id} started"), release);
        let mut events = vec![v1::PastEvent { age_ms: uptime_ms, ..started }];

        let changes =
            self.view.opening_host().map(|host| host.leader_changes()).unwrap_or_default();
        events.extend(changes.iter().map(|change| v1::PastEvent {
            age_ms: clock.boot().since(change.at).as_millis() as u64,
            ..leader_event(id, change)
        }));

        let state = self.view.manager().and_then(|manager| manager.state().ok());
        self.read_manager_clock();
        let (history, now_ms) = (self.history.lock(), self.boot_ms());
        let decided = state.iter().flat_map(|state| manager_events(state));
        events.extend(decided.filter_map(|event| {
            let (age_ms, may_be_older) = history.manager_clock.age(event.manager_ms(), now_ms)?;
            Some(v1::PastEvent { age_ms, may_be_older, ..event })
        }));

        let before_start = self.last_backup.at_ms().filter(|_| history.backups_ms.is_empty());
        let ages_ms = history.backups_ms.iter().map(|at_ms| now_ms.saturating_sub(*at_ms));
        let ages_ms = ages_ms.chain(before_start.map(|at| clock.wall_ms().saturating_sub(at)));
        let backup = event(EventKind::Backup, "a backup was stored".to_owned(), String::new());
        events.extend(ages_ms.map(|age_ms| v1::PastEvent { age_ms, ..backup.clone() }));
        keep_latest(&mut events);
        events
    }
}

/// Sorts events newest first, and keeps the latest ones of each kind.
pub(crate) fn keep_latest(events: &mut Vec<v1::PastEvent>) {
    events.sort_by_key(|event| event.age_ms);
    let mut counts = BTreeMap::<i32, usize>::new();
    events.retain(|event| {
        let count = counts.entry(event.kind).or_default();
        *count += 1;
        *count <= MAX_PER_KIND
    });
}

fn event(kind: EventKind, what: String, why: String) -> v1::PastEvent {
    v1::PastEvent { kind: kind.into(), what, why, ..Default::default() }
}

fn name_of(group: u64) -> String {
    if group == GroupId::MANAGER.0 { "the manager".to_owned() } else { format!("group {group}") }
}

fn leader_event(own: NodeId, change: &LeaderChange) -> v1::PastEvent {
    let group = name_of(change.group.0);
    let name =
        |node: Option<NodeId>| node.map_or("its leader".to_owned(), |id| format!("node {id}"));
    match change.succession {
        Succession::Failover { from, silence } => event(
            EventKind::Failover,
            format!("node {own} took over {group} from {}", name(from)),
            format!("the leader was last heard {:.1} s earlier", silence.as_secs_f64()),
        ),
        Succession::Transfer { from } => {
            let what = format!("{} handed {group} to node {own}", name(from));
            event(EventKind::Transfer, what, String::new())
        }
        Succession::Election => {
            let what = format!("node {own} was elected to lead {group}");
            event(EventKind::Election, what, String::new())
        }
    }
}

/// The finished moves, splits and merges, and all other decisions. They have a `manager_ms`, but no age yet.
fn manager_events(state: &v1::ManagerState) -> Vec<v1::PastEvent> {
    // An adopted history starts with the decisions of the previous manager, which had another clock.
    let own = state.history.chunk_by(|a, b| a.at_ms <= b.at_ms).next_back().unwrap_or_default();
    let decisions = own.iter().filter_map(|it| Some((it.at_ms, decision_event(it)?)));
    let moves = state.moves.iter().filter_map(|it| Some((it.ended_ms, move_event(it)?)));
    let splits = state.growth.iter().flat_map(|growth| &growth.splits);
    let splits = splits.filter_map(|it| Some((it.ended_ms, split_event(it)?)));
    let merges = state.growth.iter().flat_map(|growth| &growth.merges);
    let merges = merges.filter_map(|it| Some((it.ended_ms, merge_event(it)?)));
    let all = decisions.chain(moves).chain(splits).chain(merges);
    all.map(|(at_ms, event)| v1::PastEvent { manager_ms: Some(at_ms), ..event }).collect()
}

fn decision_event(decision: &v1::Decision) -> Option<v1::PastEvent> {
    let v1::Decision { what, why, node, group, move_id, .. } = decision;
    let kind = match (node, group, move_id) {
        // The steps of moves, splits and merges, and the memberships that result from them.
        (_, _, 1..) | (0, Some(_), _) => return None,
        (0, None, _) => EventKind::Decision,
        // This text is replicated state, so it never changes.
        _ if *what == format!("node {node} is down") => EventKind::NodeDown,
        _ => EventKind::Node,
    };
    Some(event(kind, what.clone(), why.clone()))
}

/// Leaves out moves of leadership, which the new leader reports.
fn move_event(step: &v1::Move) -> Option<v1::PastEvent> {
    let group = name_of(step.group);
    let what = match (step.from.map(|it| it.node), step.to.map(|it| it.node)) {
        _ if step.kind() != v1::MoveKind::Reseat => return None,
        (Some(from), Some(to)) if from == to => format!("{group} got a new replica on node {to}"),
        (Some(from), Some(to)) => format!("{group} moved a replica from node {from} to node {to}"),
        (None, to) => format!("{group} added a replica on node {}", to?),
        (Some(from), None) => format!("{group} dropped its replica on node {from}"),
    };
    let what = match step.state() {
        v1::MoveState::Done => what,
        v1::MoveState::Cancelled => format!("move {} of {group} was rolled back", step.id),
        _ => return None,
    };
    Some(event(EventKind::Move, what, step.rule.clone()))
}

fn split_event(split: &v1::Split) -> Option<v1::PastEvent> {
    let (group, command) = (split.group, split.command.as_ref()?);
    let what = match split.state() {
        v1::SplitState::Done => {
            let (count, child) = (command.give.len(), command.child);
            format!("group {group} gave {count} of its shards to the new group {child}")
        }
        v1::SplitState::Failed => format!("a split of group {group} failed"),
        _ => return None,
    };
    Some(event(EventKind::Split, what, split.rule.clone()))
}

fn merge_event(merge: &v1::Merge) -> Option<v1::PastEvent> {
    let command = merge.command.as_ref()?;
    let (first, second) = (command.first.as_ref()?.group, command.second.as_ref()?.group);
    let both = format!("group {first} and group {second}");
    let what = match merge.state() {
        v1::MergeState::Done => format!("{both} merged into the new group {}", command.child),
        v1::MergeState::Aborted => format!("a merge of {both} was aborted"),
        v1::MergeState::Failed => format!("a merge of {both} failed"),
        v1::MergeState::Planned | v1::MergeState::Running => return None,
    };
    Some(event(EventKind::Merge, what, merge.rule.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_history_shows_outcomes_and_decisions_but_no_steps() {
        let decision = |at_ms, what: &str, node, move_id| v1::Decision {
            at_ms,
            what: what.to_owned(),
            node,
            move_id,
            ..Default::default()
        };
        let member = |node| Some(v1::MemberRoute { node, ..Default::default() });
        let step = |state: v1::MoveState| v1::Move {
            group: 7,
            from: member(2),
            to: member(4),
            state: state.into(),
            ..Default::default()
        };
        let state = v1::ManagerState {
            history: vec![
                decision(900, "of a previous manager", 0, 0),
                decision(1, "node 2 is down", 2, 0),
                decision(2, "move 5: seed", 4, 5),
                decision(3, "any new kind of decision", 0, 0),
            ],
            moves: vec![step(v1::MoveState::Seed), step(v1::MoveState::Done)],
            ..Default::default()
        };
        let events = manager_events(&state);
        assert_eq!(
            events.iter().map(|it| (it.kind(), &*it.what)).collect::<Vec<_>>(),
            [
                (EventKind::NodeDown, "node 2 is down"),
                (EventKind::Decision, "any new kind of decision"),
                (EventKind::Move, "group 7 moved a replica from node 2 to node 4"),
            ]
        );
    }

    #[test]
    fn many_transfers_do_not_displace_a_failover() {
        let of = |kind: EventKind, age_ms| v1::PastEvent {
            kind: kind.into(),
            age_ms,
            ..Default::default()
        };
        let mut events = vec![of(EventKind::Failover, 9_000)];
        events.extend((0..1_000).map(|age_ms| of(EventKind::Transfer, age_ms)));
        keep_latest(&mut events);
        assert_eq!(events[MAX_PER_KIND..], [of(EventKind::Failover, 9_000)]);
    }
}
