//! The background task of the leader of group 0: a thin loop around the pure modules.
//!
//! Each round reconciles the stored state with the state observed in this term. It bootstraps the cluster, marks silent
//! nodes down, advances moves ([`crate::policy::executor`]), splits groups ([`crate::policy::growth`]), creates plans
//! ([`crate::policy::schedule`]), merges groups, and pushes the table until every node confirms it. A new leader
//! therefore needs nothing from the old leader's memory.
//!
//! Every outgoing message names the manager's era and term (H6) and the target's incarnation (N1). Nodes reject
//! messages that are stale or meant for another incarnation.
//!
//! Proposals are awaited one at a time, so the next round sees their effects. If a proposal for a group is rejected,
//! that group's other actions wait for the next round. Any other proposal failure ends the round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::ManagerEpoch;
use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;
use annulus_raft::{Group, Host};
use annulus_runtime::Env;
use annulus_runtime::blocking::in_place;
use annulus_types::features::{BALANCE_VERSION, SPLIT_VERSION};
use annulus_types::{Error, ErrorKind};

use crate::io::dispatcher::{Dispatcher, Issuer};
use crate::io::manager::Manager;
use crate::policy::balancing::Balancer;
use crate::policy::executor::{self, Action, Now};
use crate::policy::growth::{self, Splitter};
use crate::policy::merging::{self, Merger};
use crate::policy::observed::merge_reports::is_party;
use crate::policy::observed::{HEARTBEAT_TIMEOUT_MS, ObservedState};
use crate::policy::space;
use crate::stored::command::splits::{child_of, stored};
use crate::stored::machine::ManagerMachine;
use crate::stored::state::{StateExt, id_of, is_up};

const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// How often the debug log repeats what plans and moves are waiting for.
const EXPLAIN_INTERVAL_MS: u64 = 5_000;
/// How long a new leader waits to confirm that its state is current before it retries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the manager's reconciliation loop while this node leads group 0.
pub struct Driver {
    manager: Arc<Manager>,
    dispatcher: Arc<Dispatcher>,
    /// The initial state of a new or rebuilt manager, if this node received it.
    first: Option<Bootstrap>,
}

/// The starting point of a new or rebuilt manager.
pub struct Bootstrap {
    pub state: v1::ManagerState,
    /// The state machine version to start with. All nodes in `state` support it.
    pub machine_version: u16,
}

/// The policies that keep state between the rounds of one term.
#[derive(Default)]
struct Policies {
    splitter: Splitter,
    merger: Merger,
    balancer: Balancer,
    /// When the debug log next says what plans and moves are waiting for, on the monotonic clock.
    explain_at_ms: u64,
}

/// The proposals and node commands that one iteration of the loop must carry out.
struct RoundWork {
    proposals: Vec<v1::ManagerCommand>,
    actions: Vec<Action>,
    /// Each node's reported table version, and the time of the report.
    reported: BTreeMap<u32, (u64, u64)>,
    now: Now,
}

impl Driver {
    /// Creates a driver for this node's replica of group 0. `first` must belong to the same manager as the replica.
    #[must_use]
    pub fn new(
        env: Env,
        host: Arc<Host>,
        group: Arc<Group>,
        machine: Arc<ManagerMachine>,
        first: Option<Bootstrap>,
    ) -> Self {
        let manager = Arc::new(Manager::new(env, host, group, machine));
        Self { dispatcher: Arc::new(Dispatcher::new(Arc::clone(&manager))), manager, first }
    }

    /// The handle through which this node's gRPC services call the manager.
    #[must_use]
    pub fn manager(&self) -> Arc<Manager> {
        Arc::clone(&self.manager)
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        let mut ticker = self.manager.env.clock.interval(ROUND_INTERVAL);
        let mut policies = Policies::default();
        let mut led_in = 0;
        while !self.manager.env.tasks.is_stopping() {
            ticker.tick().await;
            let Ok(term) = self.manager.leading() else { continue };
            if term != led_in {
                // Act only after everything that earlier leaders committed is applied.
                if self.manager.group.read_grant(false, CATCH_UP_TIMEOUT).await.is_err() {
                    continue;
                }
                led_in = term;
                policies = Policies::default();
                self.dispatcher.forget_pushes();
            }
            match self.manager.machine.state() {
                None => self.bootstrap().await,
                Some(state) => {
                    self.manager.upgrade_version(term).await;
                    self.round(&state, term, &mut policies).await;
                }
            }
        }
    }

    async fn bootstrap(&self) {
        // An adoption may have destroyed this replica while it was the leader, which also clears its state.
        let is_running = self.manager.group.status().halted.is_none();
        let Some(first) = self.first.as_ref().filter(|_| is_running) else { return };
        let bootstrapped = async {
            // Upgrade first: once the cluster exists, nothing would retry an upgrade that a crash interrupted.
            self.manager.group.upgrade_version(first.machine_version, || Ok(())).await?;
            self.manager.propose(Command::Bootstrap(first.state.clone())).await
        };
        match bootstrapped.await {
            Ok(_) => tracing::info!("cluster bootstrapped"),
            Err(error) => tracing::info!(%error, "cluster bootstrap failed; will retry"),
        }
    }

    async fn round(&self, state: &Arc<v1::ManagerState>, term: u64, policies: &mut Policies) {
        let Ok(round_work) = self.evaluate(state, term, policies) else { return };
        if tracing::enabled!(tracing::Level::DEBUG)
            && round_work.now.mono_ms >= policies.explain_at_ms
        {
            policies.explain_at_ms = round_work.now.mono_ms + EXPLAIN_INTERVAL_MS;
            explain_waits(state, &policies.splitter, round_work.now);
        }
        self.dispatcher.push_table(state, term, &round_work.reported, round_work.now.mono_ms);
        let by =
            Issuer { epoch: ManagerEpoch { era: state.era, incarnation: state.incarnation }, term };
        let mut skipped = BTreeSet::new();
        for action in round_work.actions {
            let group = group_of(state, &action);
            if group.is_some_and(|group| skipped.contains(&group)) {
                continue;
            }
            match action {
                Action::NodeCommand(request) => self.dispatcher.send(request, by),
                Action::Propose(command) => match self.propose(command).await {
                    Ok(()) => {}
                    Err(error) if is_rejection(&error) => skipped.extend(group),
                    Err(_) => return,
                },
            }
        }
        for command in round_work.proposals {
            if self.propose(command).await.is_err() {
                policies.splitter.schedule.mark_due();
                return;
            }
        }
    }

    /// Computes this round's work without performing it.
    fn evaluate(
        &self,
        state: &Arc<v1::ManagerState>,
        term: u64,
        Policies { splitter, merger, balancer, .. }: &mut Policies,
    ) -> Result<RoundWork, Error> {
        let version = self.manager.group.machine_version();
        let now_ms = self.manager.leader_state(term)?.1.group_ms;
        // The policies can take a while, so they run before the lock is taken.
        in_place(|| {
            splitter.prepare(state, version);
            merger.prepare(state, version, now_ms);
        });
        let (leader_state, now) = self.manager.leader_state(term)?;
        let reported = state
            .nodes
            .iter()
            .filter_map(|node| Some((id_of(node), leader_state.observations.table_version(node)?)))
            .collect();
        let observed = &leader_state.observations;
        let can_record = version >= SPLIT_VERSION;
        let record = growth::unrecorded(state, observed).filter(|_| can_record);
        let lease = self.manager.host.options().own.timing.lease;
        let mut actions = Vec::new();
        // Record a new group first, or the executor would take its replicas for orphans.
        if record.is_none() {
            actions = crate::policy::recovery::next(state, observed, now.mono_ms, lease);
            actions.extend(executor::next(state, observed, now));
            actions.retain(|action| !is_needless_note(state, observed, action));
            actions.extend(growth::advance(state, observed, now));
            actions.extend(merging::advance(state, observed, now));
        }
        let mut proposals = silent(state, observed, now.mono_ms);
        proposals.extend(record);
        // Postpone planning until these changes are applied, and every node has reported its disk or is marked down.
        let is_known = |node: &v1::NodeRecord| {
            !is_up(node) || observed.heartbeat_age_ms(node, now.mono_ms).is_some()
        };
        let quiet = state.nodes.iter().all(is_known)
            && proposals.is_empty()
            && !actions.iter().any(|a| matches!(a, Action::Propose(_)));
        let mut review = None;
        let turn = quiet.then(|| {
            splitter.schedule.space = space::observe(state, observed);
            let turn = splitter.turn(state, observed, now);
            if version >= BALANCE_VERSION {
                review = balancer.review(state, observed, now, &turn);
            }
            (merger.turn(turn, state, observed, now), observed.corrupt(state))
        });
        // Planning can take a while, and heartbeats need the lock.
        drop(leader_state);
        if let Some(figures) =
            review.and_then(|review| in_place(|| balancer.decide(state, &review, now)))
        {
            proposals.push(figures);
        } else if let Some(((turn, merge), corrupt)) = turn {
            proposals = in_place(|| splitter.next(turn, state, &corrupt, now.group_ms));
            if proposals.is_empty() {
                proposals.extend(merge);
            }
        }
        let is_idle = quiet && proposals.is_empty();
        let (mut leader_state, _) = self.manager.leader_state(term)?;
        leader_state.shortages.clone_from(&splitter.schedule.shortages);
        leader_state.futile = balancer.futile();
        leader_state.idle_in = is_idle.then(|| Arc::clone(state));
        Ok(RoundWork { proposals, actions, reported, now })
    }

    async fn propose(&self, command: v1::ManagerCommand) -> Result<(), Error> {
        let Some(command) = command.command else { return Ok(()) };
        if let Command::Advance(step) = &command
            && !step.waiting.is_empty()
        {
            tracing::debug!(id = step.id, waits_for = step.waiting, "a move is waiting");
        }
        let proposed = self.manager.propose(command).await;
        proposed.map(drop).inspect_err(|error| {
            tracing::info!(%error, "a proposed cluster change failed");
        })
    }
}

/// Logs why planning is held back, and the state of the unfinished moves.
fn explain_waits(state: &v1::ManagerState, splitter: &Splitter, now: Now) {
    if let Some(waits_for) = splitter.schedule.waits_for(state, now.group_ms) {
        tracing::debug!(waits_for, "planning is held back");
    }
    let mut queued = 0;
    for step in state.unfinished() {
        if step.state() == v1::MoveState::Planned && step.waiting.is_empty() {
            queued += 1;
            continue;
        }
        tracing::debug!(
            id = step.id,
            group = step.group,
            state = step.state().as_str_name(),
            waits_for = (!step.waiting.is_empty()).then_some(step.waiting.as_str()),
            "a move is unfinished"
        );
    }
    if queued > 0 {
        tracing::debug!(
            queued,
            max_per_group = 1,
            max_per_node = executor::MAX_REPLACEMENTS_PER_NODE,
            "moves are waiting for their turn"
        );
    }
}

/// Whether the action is a note about an unknown group that a split, a merge or a recovery takes care of.
fn is_needless_note(state: &v1::ManagerState, observed: &ObservedState, action: &Action) -> bool {
    let Action::Propose(v1::ManagerCommand { command: Some(Command::Note(note)) }) = action else {
        return false;
    };
    let Some(group) = note.group else { return false };
    let creates = |it: &v1::Split| it.state() != v1::SplitState::Done && child_of(it) == group;
    let recovers = |it: &v1::Recovery| {
        it.abandoned.contains(&group) || it.rebuilds.iter().any(|it| it.group == group)
    };
    stored(state).iter().any(creates)
        || state.recovery.as_ref().is_some_and(recovers)
        || (state.group(group).is_none() && is_party(state, observed, group))
}

/// The group that an action concerns, if any. A group has at most one move in progress.
fn group_of(state: &v1::ManagerState, action: &Action) -> Option<u64> {
    match action {
        Action::NodeCommand(request) => Some(request.group),
        Action::Propose(command) => match &command.command {
            Some(Command::Advance(step)) => {
                let mut moves = state.unfinished();
                moves.find(|known| known.id == step.id).map(|known| known.group)
            }
            Some(Command::Note(reported)) => reported.group,
            _ => None,
        },
    }
}

/// Whether the state machine rejected the change, as opposed to the proposal failing to commit.
fn is_rejection(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::NotReady { .. } | ErrorKind::BadRequest { .. })
}

/// Commands that mark nodes down after their heartbeats have timed out.
fn silent(
    state: &v1::ManagerState,
    observations: &ObservedState,
    now_ms: u64,
) -> Vec<v1::ManagerCommand> {
    let up = state.nodes.iter().filter(|node| is_up(node));
    up.filter(|node| observations.silent_ms(node, now_ms) >= HEARTBEAT_TIMEOUT_MS)
        .map(|node| {
            let silent = v1::NodeSilent { node: id_of(node), incarnation: node.incarnation };
            v1::ManagerCommand { command: Some(Command::Silent(silent)) }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::{plan_of, put};

    #[test]
    fn rejected_proposal_blocks_only_its_own_group() {
        let mut state = from_plan(&plan_of(4)).unwrap();
        let step = |group: &v1::GroupRecord| v1::Move {
            group: group.id,
            from: Some(group.members[0]),
            ..Default::default()
        };
        let moves: Vec<v1::Move> = state.groups.iter().take(2).map(step).collect();
        let table_version = state.table_version;
        let plan = v1::AddMoves { plan: 1, table_version, moves, ..Default::default() };
        put(&mut state, Command::AddMoves(plan), 5).unwrap();
        let about = |command| {
            let command = Some(command);
            group_of(&state, &Action::Propose(v1::ManagerCommand { command }))
        };
        for (step, group) in state.moves.iter().zip(&state.groups) {
            let advance = v1::AdvanceMove { id: step.id, ..Default::default() };
            assert_eq!(about(Command::Advance(advance)), Some(group.id));
        }
        assert_eq!(about(Command::Observe(v1::ObserveGroups::default())), None);
        let request = crate::policy::node_command::NodeCommand {
            node: 1,
            incarnation: 7,
            group: 44,
            generation: 1,
            command: v1::command_request::Command::Create(v1::CreateReplica { replica: 3 }),
        };
        assert_eq!(group_of(&state, &Action::NodeCommand(request)), Some(44));

        let stale = Error::from(&crate::stored::command::Rejection::Stale(
            "the move has advanced".to_owned(),
        ));
        assert!(is_rejection(&stale));
        assert!(!is_rejection(&Error::refused(ErrorKind::NotLeader { leader: None })));
        assert!(!is_rejection(&Error::unknown(ErrorKind::OutcomeUnknown)));
    }
}
