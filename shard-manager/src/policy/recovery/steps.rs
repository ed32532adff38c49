//! Computes the next actions of a recovery from the stored and the observed state. Pure and stateless.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;
use annulus_proto::v1::recovery_command::Command as Change;

use super::copies::{FrozenCopy, choose};
use super::spares::{self, Spare};
use super::survey::Survey;
use crate::policy::executor::Action;
use crate::policy::node_command::NodeCommand;
use crate::policy::observed::{CommandStatus, ObservedState};
use crate::stored::state::{StateExt, id_of, is_up};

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
    // An adoption may have lost the record of a recovery whose frozen replicas are still there.
    let unrecorded = v1::Recovery::default();
    let recovery = survey.state.recovery.as_ref().unwrap_or(&unrecorded);
    let mut round = RecoveryRound { survey, recovery, progress: Progress::default() };
    if recovery.phase() == v1::RecoveryPhase::Idle {
        round.discard();
    } else {
        round.progress.waiting = round.rebuild().unwrap_or_else(|| round.freeze_and_choose(lease));
    }
    round.progress
}

fn freeze_command(replica: u64) -> Command {
    Command::Freeze(v1::FreezeReplica { replica, ..Default::default() })
}

struct RecoveryRound<'a> {
    survey: Survey<'a>,
    recovery: &'a v1::Recovery,
    progress: Progress,
}

impl<'a> RecoveryRound<'a> {
    /// Executes the stored choice. Returns what it waits for, or `None` if no rebuild is pending.
    fn rebuild(&mut self) -> Option<String> {
        let (survey, mut waiting) = (self.survey, None);
        let mut announced = None;
        for v1::PendingRebuild { group, node, command, .. } in survey.rebuilds() {
            if survey.has_leader(*group) {
                self.propose(Change::Record(*group));
            } else if let Some(unreported) = survey.unreported_node() {
                // A new manager leader does not know the highest revision yet.
                return Some(format!("a heartbeat from node {unreported}"));
            } else if let Err(node) = *announced.get_or_insert_with(|| self.announce_rebuilds()) {
                return Some(format!("node {node} to store the new epoch"));
            } else {
                let mut command = command.clone().unwrap_or_default();
                command.highest_revision = survey.observed.highest_revision;
                self.call(*node, *group, 0, Command::Rebuild(command));
            }
            waiting.get_or_insert_with(|| format!("node {node} to rebuild its groups"));
        }
        waiting
    }

    /// Has every frozen copy store the epoch and revision of the rebuilds, because a further recovery may find nothing
    /// else that knows them. Fails with a node that has not replied.
    fn announce_rebuilds(&mut self) -> Result<(), u32> {
        let survey = self.survey;
        let shards = survey.rebuilds().flat_map(|it| &it.command).flat_map(|it| &it.shards);
        let rebuild_epoch = shards.map(|it| it.epoch).max().unwrap_or(0);
        let highest_revision = survey.observed.highest_revision;
        let mut pending = None;
        for seen in survey.reports().filter(|it| it.report.frozen && !it.report.shards.is_empty()) {
            let v1::GroupReport { group, replica, .. } = seen.report;
            let freeze = v1::FreezeReplica { replica, rebuild_epoch, highest_revision };
            if self.call(seen.node, group, self.generation(), Command::Freeze(freeze)).is_none() {
                pending = pending.or(Some(seen.node));
            }
        }
        pending.map_or(Ok(()), Err)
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
        // When each node last replied for a replica with shards, whose freeze may have applied a split.
        let mut applied_ms: BTreeMap<u32, u64> = BTreeMap::new();
        for (group, replica, node) in replicas {
            let Some((at_ms, reply)) = self.freeze(node, group, replica) else {
                pending = pending.or(Some(node));
                continue;
            };
            last_ms = last_ms.max(at_ms);
            let Some(state) = &reply.frozen else { continue };
            if !state.shards.is_empty() {
                applied_ms.entry(node).and_modify(|ms| *ms = at_ms.max(*ms)).or_insert(at_ms);
            }
            copies.push(FrozenCopy { group, replica, node, state });
        }
        for copy in copies.iter().filter(|it| it.state.shards.is_empty()) {
            let freeze = freeze_command(copy.replica);
            let request = self.request(copy.node, copy.group, self.generation(), freeze);
            let (Some(request), Some(applied_ms)) = (request, applied_ms.get(&copy.node)) else {
                continue;
            };
            // Replies can overtake each other, so only the time of sending proves the order.
            if self.survey.observed.sent_ms(&request.key()) <= *applied_ms {
                self.progress.actions.push(Action::NodeCommand(request));
                pending = pending.or(Some(copy.node));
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
        self.call(node, group, self.generation(), freeze_command(replica))
    }

    /// Destroys the frozen replicas that repair has replaced.
    fn discard(&mut self) {
        let (survey, abandoned) = (self.survey, &self.recovery.abandoned);
        let mut all = Vec::new();
        for seen in survey.reports() {
            let v1::GroupReport { group, replica, frozen, .. } = seen.report;
            if frozen {
                all.push(Spare { seen, shards: Some(&seen.report.shards) });
            } else if abandoned.contains(&group) {
                // The node runs release 0.1.3, or it was down during the recovery and its replica is not frozen yet.
                let reply = self.freeze(seen.node, group, replica).map(|(_, reply)| reply);
                let shards = reply.and_then(|it| it.frozen.as_ref()).map(|it| &it.shards[..]);
                all.push(Spare { seen, shards });
            }
        }
        if all.is_empty() {
            return;
        }
        for seen in spares::replaced(survey, &all) {
            let command = Command::Discard(v1::DiscardReplica { replica: seen.report.replica });
            self.call(seen.node, seen.report.group, self.generation(), command);
        }
    }

    /// Differs in each round, so that no reply from before a rebuild is used after it.
    fn generation(&self) -> u64 {
        FIRST_GENERATION + self.recovery.round
    }

    /// Addresses a command to a node, unless that node is not up.
    fn request(
        &self,
        node: u32,
        group: u64,
        generation: u64,
        command: Command,
    ) -> Option<NodeCommand> {
        let incarnation = self.survey.state.node(node).filter(|it| is_up(it))?.incarnation;
        Some(NodeCommand { node, incarnation, group, generation, command })
    }

    /// Returns the time and content of the command's successful reply, or else sends the command if it is due.
    fn call(
        &mut self,
        node: u32,
        group: u64,
        generation: u64,
        command: Command,
    ) -> Option<(u64, &'a v1::CommandReply)> {
        let Survey { observed, now_ms, .. } = self.survey;
        let request = self.request(node, group, generation, command)?;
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
