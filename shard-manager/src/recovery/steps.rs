//! Computes the next actions of a recovery from the stored and the observed state. Pure and stateless.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;
use annulus_proto::v1::recovery_command::Command as Change;

use super::copies::{FrozenCopy, choose};
use super::survey::Survey;
use crate::executor::Action;
use crate::node_command::NodeCommand;
use crate::observed::{CommandStatus, ObservedState};
use crate::state::{StateExt, id_of, is_up};

/// The delay before a failed command is resent.
const RETRY_INTERVAL_MS: u64 = 1_000;
/// A heartbeat that arrives this long after a freeze lists the children that the freeze created.
const HEARTBEAT_DELAY_MS: u64 = 1_000;
/// Commands for abandoned groups count their generation from here, which fences off all moves (H6).
const FIRST_GENERATION: u64 = 1 << 32;

/// The actions that are due, and the reason why the recovery has not finished.
#[derive(Default)]
pub(super) struct Progress {
    pub actions: Vec<Action>,
    pub waiting: String,
    /// The slices of which no frozen replica has a copy, once that is known.
    pub empty_slices: Vec<u32>,
}

/// Returns the actions that are due at `now_ms` on the leader's monotonic clock.
pub(crate) fn next(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now_ms: u64,
    lease: Duration,
) -> Vec<Action> {
    progress(Survey { state, observed, now_ms }, lease).actions
}

pub(super) fn progress(survey: Survey<'_>, lease: Duration) -> Progress {
    let Some(recovery) = &survey.state.recovery else { return Progress::default() };
    let mut round = Round { survey, recovery, progress: Progress::default() };
    if recovery.phase() == v1::RecoveryPhase::Idle {
        round.discard();
    } else {
        round.progress.waiting = round.rebuild().unwrap_or_else(|| round.freeze_and_choose(lease));
    }
    round.progress
}

struct Round<'a> {
    survey: Survey<'a>,
    recovery: &'a v1::Recovery,
    progress: Progress,
}

impl<'a> Round<'a> {
    /// Executes the stored choice. Returns what it waits for, or `None` if no rebuild is pending.
    fn rebuild(&mut self) -> Option<String> {
        let (survey, mut waiting) = (self.survey, None);
        for v1::PendingRebuild { group, node, command, .. } in survey.rebuilds() {
            if survey.has_leader(*group) {
                self.propose(Change::Record(*group));
            } else if let Some(unreported) = survey.unreported_node() {
                // A new manager leader does not know the highest revision yet.
                return Some(format!("a heartbeat from node {unreported}"));
            } else {
                let mut command = command.clone().unwrap_or_default();
                command.highest_revision = survey.observed.highest_revision;
                self.call(*node, *group, 0, Command::Rebuild(command));
            }
            waiting.get_or_insert_with(|| format!("node {node} to rebuild its groups"));
        }
        waiting
    }

    /// Freezes the survivors and proposes a choice of copies. Returns what it waits for.
    fn freeze_and_choose(&mut self, lease: Duration) -> String {
        let (survey, recovery) = (self.survey, self.recovery);
        let last_heartbeat = |node| survey.observed.table_version(node).unwrap_or_default();
        if let Some(node) = survey.unreported_node() {
            return format!("a heartbeat from node {node}");
        }
        if let Some(node) =
            survey.up_nodes().find(|it| last_heartbeat(it).0 < recovery.table_version)
        {
            return format!("node {} to reject the lost data directories", id_of(node));
        }
        let groups: Vec<u64> = survey.lost_groups(&[]).into_iter().collect();
        if !groups.is_empty() {
            let table_version = survey.state.table_version;
            let more = v1::StartRecovery { groups, table_version, ..Default::default() };
            self.propose(Change::Start(more));
            return "the manager to abandon more groups".to_owned();
        }
        if let Some(node) = survey.missing_survivor(recovery.abandoned.iter().copied(), &[]) {
            return format!("node {node}, which is down: start it, or declare it lost too");
        }
        let (copies, frozen_ms) = match self.freeze_all() {
            Ok(frozen) => frozen,
            Err(node) => return format!("node {node} to stop its replicas"),
        };
        let lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        let due_ms = frozen_ms.saturating_add(lease_ms.max(HEARTBEAT_DELAY_MS));
        if survey.up_nodes().any(|node| last_heartbeat(node).1 < due_ms) {
            return "the leases of the old leaders to expire".to_owned();
        }
        let rebuilds = choose(survey, recovery, &copies);
        let commands = rebuilds.iter().flat_map(|it| &it.command);
        let empty = commands.filter(|it| it.source_group == 0).flat_map(|it| &it.shards);
        self.progress.empty_slices = empty.map(|it| it.slice).collect();
        if !self.progress.empty_slices.is_empty() && !recovery.allow_empty {
            return "permission to recreate the shards that have no copy".to_owned();
        }
        if rebuilds.iter().any(|it| it.node == 0) {
            return "a node with the storage role".to_owned();
        }
        self.propose(Change::Choose(v1::ChooseCopies { round: recovery.round, rebuilds }));
        "the manager to record the newest copies".to_owned()
    }

    /// Freezes all replicas of abandoned groups. Returns them with the time of the last reply, or else a node that has
    /// not replied.
    fn freeze_all(&mut self) -> Result<(Vec<FrozenCopy<'a>>, u64), u32> {
        let mut replicas = BTreeSet::new();
        for &group in &self.recovery.abandoned {
            // A member may be missing from a heartbeat while it is being frozen.
            let members = self.survey.survivors(group).into_iter();
            replicas.extend(members.map(|it| (group, it.replica, it.node)));
            let reports = self.survey.reports_of(group);
            replicas.extend(reports.map(|it| (group, it.report.replica, it.node)));
        }
        let (mut copies, mut last_ms, mut pending) = (Vec::new(), 0, None);
        for (group, replica, node) in replicas {
            match self.freeze(node, group, replica) {
                Some((at_ms, reply)) => {
                    last_ms = last_ms.max(at_ms);
                    let frozen = reply.frozen.as_ref();
                    copies.extend(frozen.map(|state| FrozenCopy { group, replica, node, state }));
                }
                None => pending = pending.or(Some(node)),
            }
        }
        pending.map_or(Ok((copies, last_ms)), Err)
    }

    fn freeze(
        &mut self,
        node: u32,
        group: u64,
        replica: u64,
    ) -> Option<(u64, &'a v1::CommandReply)> {
        self.call(node, group, self.generation(), Command::Freeze(v1::FreezeReplica { replica }))
    }

    /// Destroys the replicas of abandoned groups, which would otherwise pin their node's log.
    fn discard(&mut self) {
        let (survey, abandoned) = (self.survey, &self.recovery.abandoned);
        for seen in survey.reports().filter(|seen| abandoned.contains(&seen.report.group)) {
            let (node, group, replica) = (seen.node, seen.report.group, seen.report.replica);
            // A node that was down during the recovery may still run a replica that had left the group.
            if seen.absent || self.freeze(node, group, replica).is_some() {
                let command = Command::Discard(v1::DiscardReplica { replica });
                self.call(node, group, self.generation(), command);
            }
        }
    }

    /// Differs in each round, so that no reply from before a rebuild is used after it.
    fn generation(&self) -> u64 {
        FIRST_GENERATION + self.recovery.round
    }

    /// Returns the time and content of the command's successful reply, or else sends the command if it is due.
    fn call(
        &mut self,
        node: u32,
        group: u64,
        generation: u64,
        command: Command,
    ) -> Option<(u64, &'a v1::CommandReply)> {
        let Survey { state, observed, now_ms } = self.survey;
        let incarnation = state.node(node).filter(|it| is_up(it))?.incarnation;
        let request = NodeCommand { node, incarnation, group, generation, command };
        let is_due = match observed.command_status(&request.key()) {
            CommandStatus::Done(at_ms, _) if self.has_opened_since(&request, at_ms) => true,
            CommandStatus::Done(at_ms, reply) => return Some((at_ms, reply)),
            CommandStatus::New => true,
            CommandStatus::Busy => false,
            CommandStatus::Failed { at_ms, .. } => now_ms >= at_ms + RETRY_INTERVAL_MS,
        };
        if is_due {
            self.progress.actions.push(Action::NodeCommand(request));
        }
        None
    }

    /// Whether the command is a freeze whose replica was reported open after the reply at `at_ms`, which voids the
    /// reply. A child does not exist until its parent applies the split, and that may happen after the child's freeze.
    fn has_opened_since(&self, request: &NodeCommand, at_ms: u64) -> bool {
        let Command::Freeze(freeze) = &request.command else { return false };
        let seen = self.survey.observed.replica(request.node, freeze.replica, self.survey.now_ms);
        seen.is_some_and(|seen| !seen.absent && seen.at_ms > at_ms)
    }

    fn propose(&mut self, change: Change) {
        let change = v1::RecoveryCommand { command: Some(change) };
        let command = Some(v1::manager_command::Command::Recovery(change));
        self.progress.actions.push(Action::Propose(v1::ManagerCommand { command }));
    }
}
