//! The state that the leader of group 0 has observed in its term: heartbeats, replica reports and command results.
//! Pure. Times are milliseconds on the leader's monotonic clock.
//!
//! None of this is stored or passed on. A new leader starts empty and recovers it within one heartbeat interval. No
//! node is marked down in the first 3 s of a term.
//!
//! # Invariants
//!
//! - Only heartbeats from a node's admitted incarnation (data directory) count.
//! - A report is ignored if it is older than [`REPORT_TTL_MS`], or if its membership is older than the stored one (H6).
//! - Command results are kept for a minute, and reports until the node's next heartbeat.
//! - Failure timers restart with every term, so no move is aborted because of what an earlier leader observed.

mod copies;
pub(crate) mod merge_reports;
pub mod meter;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_peers::{Capabilities, MIN_MACHINE_VERSION, ManagerEpoch};
use annulus_proto::v1;

use crate::policy::node_command::{CommandKey, CommandKind, Response};
use crate::stored::state::{StateExt, find_member, id_of, is_settled, is_up, members_on};
use copies::Copies;
use meter::Meter;

/// A node without a heartbeat for this long is marked down.
pub const HEARTBEAT_TIMEOUT_MS: u64 = 3_000;
/// After this long without a heartbeat, a node may be admitted with a new data directory (N1).
pub const INCARNATION_TIMEOUT_MS: u64 = 10_000;
/// How long a report stays valid: four heartbeat intervals.
pub const REPORT_TTL_MS: u64 = 2_000;
const RESULT_TTL_MS: u64 = 60_000;

/// The latest report of a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaObservation {
    pub report: v1::GroupReport,
    pub node: u32,
    /// When the report arrived.
    pub at_ms: u64,
    /// Whether the node has the replica on disk but has not opened it.
    pub absent: bool,
    /// The last log index in the previous report, or 0 if there was none in the same term.
    pub previous_index: u64,
    /// When the replica was first seen leading in its current term, or `None` if it is not the leader.
    pub leads_since_ms: Option<u64>,
}

/// What `slow_marks` has decided about a node that asks not to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlowMark {
    Honoured {
        cause: v1::SlowCause,
        is_recovering: bool,
    },
    Ignored {
        cause: v1::SlowCause,
        at_least_until_ms: u64,
        may_displace: bool,
        is_recovering: bool,
    },
}

#[derive(Clone, Debug, Default)]
struct NodeObservation {
    incarnation: u64,
    at_ms: u64,
    table_version: u64,
    /// The newest manager that the node has accepted, as era and manager incarnation.
    epoch: ManagerEpoch,
    /// The highest state machine version that the node supports.
    machine_version: u16,
    /// Whether the node's storage engine supports splits.
    can_split: bool,
    /// The version of the node's access policy, or 0 if it has none.
    policy_version: u64,
    requires_tls: bool,
    /// The node's recent log sync latency, if it has synced.
    sync_us: Option<u64>,
    slow_mark: Option<SlowMark>,
    space: Option<v1::NodeSpace>,
    /// The zone with which the node was started, which may differ from the one in its record.
    zone: String,
    /// Keyed by replica id.
    replicas: BTreeMap<u64, ReplicaObservation>,
}

#[derive(Clone, Debug)]
pub enum CommandStatus<'a> {
    /// The command was never sent, or its result has expired.
    New,
    /// The command is in flight.
    Busy,
    /// The command succeeded at this time, with this reply.
    Done(u64, &'a v1::CommandReply),
    /// The command was rejected or lost.
    Failed {
        /// The time of the first of the consecutive failures. A retry does not reset it.
        since_ms: u64,
        /// The time of the latest failure.
        at_ms: u64,
    },
}

#[derive(Clone, Debug, Default)]
struct CommandRecord {
    /// When the command was last sent.
    sent_ms: u64,
    /// The time of the first of the consecutive failures.
    failing_since_ms: Option<u64>,
    /// Whether the last response was [`Response::WorseLinks`]. A retry does not reset it.
    has_worse_links: bool,
    /// The time and content of the latest response, or `None` while the command is in flight.
    response: Option<(u64, Response)>,
}

#[derive(Clone, Copy, Debug)]
struct LearnerProgress {
    /// The term of the reporting leader.
    term: u64,
    matched: u64,
    /// When the learner last advanced or was fully caught up.
    at_ms: u64,
}

/// Everything that the leader of group 0 has observed in its term.
#[derive(Clone, Debug, Default)]
pub struct ObservedState {
    /// When the term began.
    pub(crate) since_ms: u64,
    nodes: BTreeMap<u32, NodeObservation>,
    /// When each group's leader last reported a committed, non-joint membership.
    settled: BTreeMap<u64, u64>,
    /// Keyed by group and learner id.
    learners: BTreeMap<(u64, u64), LearnerProgress>,
    copies: Copies,
    /// When a leadership transfer was last sent, by group.
    transfers: BTreeMap<u64, u64>,
    commands: BTreeMap<CommandKey, CommandRecord>,
    /// The highest revision that any node has reported, even one that has since been lost.
    pub(crate) highest_revision: u64,
    pub(crate) meter: Meter,
}

impl ObservedState {
    /// Creates the empty state for a term that starts now.
    #[must_use]
    pub fn new(now_ms: u64) -> Self {
        Self { since_ms: now_ms, ..Self::default() }
    }

    /// Records a heartbeat. The caller must have checked that the node's data directory is the admitted one.
    pub fn record_heartbeat(&mut self, request: &v1::HeartbeatRequest, now_ms: u64) {
        let node = request.info.as_ref().map_or(0, |info| info.id);
        let latest = self.nodes.entry(node).or_default();
        if latest.incarnation != request.incarnation {
            *latest =
                NodeObservation { incarnation: request.incarnation, ..NodeObservation::default() };
        }
        let mut replicas = BTreeMap::new();
        let open = request.groups.iter().map(|report| (report, false));
        for (report, absent) in open.chain(request.absent.iter().map(|report| (report, true))) {
            let before = latest.replicas.get(&report.replica);
            replicas
                .insert(report.replica, observe_replica(before, report, (node, absent), now_ms));
        }
        latest.at_ms = now_ms;
        latest.table_version = request.table_version;
        latest.epoch = ManagerEpoch { era: request.era, incarnation: request.manager_incarnation };
        latest.machine_version = Capabilities::from(request).machine_version;
        latest.can_split = request.can_split;
        latest.policy_version = request.policy_version.unwrap_or(0);
        latest.requires_tls = request.requires_tls;
        latest.sync_us = request.sync_us;
        latest.space = request.space;
        latest.zone = request.info.as_ref().map(|info| info.zone.clone()).unwrap_or_default();
        self.highest_revision = self.highest_revision.max(request.highest_revision);
        for seen in replicas.values().filter(|seen| leads(seen)) {
            note_group(&mut self.settled, &mut self.learners, seen);
            self.copies.record(&seen.report, now_ms);
        }
        latest.replicas = replicas;
    }

    /// How long the node has sent no heartbeat from its admitted data directory, counting only this term.
    #[must_use]
    pub fn silent_ms(&self, node: &v1::NodeRecord, now_ms: u64) -> u64 {
        let id = id_of(node);
        let latest = self.nodes.get(&id).filter(|latest| latest.incarnation == node.incarnation);
        now_ms.saturating_sub(latest.map_or(self.since_ms, |latest| latest.at_ms))
    }

    /// How long the group has lacked a leader with a valid lease and a committed, non-joint membership, in this term.
    #[must_use]
    pub fn unsettled_ms(&self, group: u64, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.settled.get(&group).copied().unwrap_or(self.since_ms))
    }

    /// How long a learner has been behind without advancing, or 0 if no leader has reported it.
    #[must_use]
    pub fn stalled_ms(&self, group: u64, replica: u64, now_ms: u64) -> u64 {
        let progress = self.learners.get(&(group, replica));
        progress.map_or(0, |progress| now_ms.saturating_sub(progress.at_ms))
    }

    /// How long no snapshot transfer or digest comparison for `replica` has made progress, counting only this term.
    #[must_use]
    pub fn copy_idle_ms(&self, group: u64, replica: u64, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.copies.advanced_ms(group, replica).max(self.since_ms))
    }

    /// How much longer to wait for the reply to a command whose timeout has expired. Zero, unless it is a copy that has
    /// made progress since it was sent.
    #[must_use]
    pub fn extension(&self, key: &CommandKey, now_ms: u64) -> Duration {
        if !key.kind.is_copy() {
            return Duration::ZERO;
        }
        let idle = Duration::from_millis(self.copy_idle_ms(key.group, key.about, now_ms));
        key.kind.timeout().saturating_sub(idle)
    }

    /// The age of the node's last heartbeat, or `None` if there was none in this term.
    #[must_use]
    pub fn heartbeat_age_ms(&self, node: &v1::NodeRecord, now_ms: u64) -> Option<u64> {
        let latest = self.nodes.get(&id_of(node))?;
        let same = latest.incarnation == node.incarnation;
        same.then(|| now_ms.saturating_sub(latest.at_ms))
    }

    /// The node's reported table version, and the time of the report.
    #[must_use]
    pub fn table_version(&self, node: &v1::NodeRecord) -> Option<(u64, u64)> {
        let latest = self.nodes.get(&id_of(node))?;
        let same = latest.incarnation == node.incarnation;
        same.then_some((latest.table_version, latest.at_ms))
    }

    /// Whether the node, with its admitted data directory, has reported this manager's epoch or a later one in this
    /// term. The node has then stored the epoch and starts no more commands from earlier managers (H6).
    #[must_use]
    pub fn has_accepted_epoch(&self, state: &v1::ManagerState, node: u32) -> bool {
        let own = ManagerEpoch { era: state.era, incarnation: state.incarnation };
        let latest = self.nodes.get(&node).filter(|latest| latest.epoch >= own);
        let known = state.node(node).map(|node| node.incarnation);
        latest.is_some_and(|latest| Some(latest.incarnation) == known)
    }

    /// The highest state machine version that the node supports, or `None` without a fresh heartbeat.
    #[must_use]
    pub fn supported_version(&self, node: &v1::NodeRecord, now_ms: u64) -> Option<u16> {
        let is_fresh = self.heartbeat_age_ms(node, now_ms)? < REPORT_TTL_MS;
        self.nodes.get(&id_of(node)).filter(|_| is_fresh).map(|latest| latest.machine_version)
    }

    /// The highest state machine version that all admitted nodes support (W8). A silent node may restart with an older
    /// release, so it counts as supporting only the oldest version.
    #[must_use]
    pub fn machine_version(&self, state: &v1::ManagerState, now_ms: u64) -> u16 {
        let admitted = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
        let lowest = admitted.map(|node| self.supported_version(node, now_ms)).min();
        lowest.flatten().unwrap_or(MIN_MACHINE_VERSION)
    }

    /// Whether the node's last heartbeat said that its storage engine supports splits. `false` if it has sent none in
    /// this term.
    #[must_use]
    pub fn can_split(&self, node: u32) -> bool {
        self.nodes.get(&node).is_some_and(|latest| latest.can_split)
    }

    /// Whether the node should lead no groups, because it is slow.
    #[must_use]
    pub fn is_slow(&self, node: u32) -> bool {
        self.slow_cause(node).is_some()
    }

    /// Whether the node is slow while another one is being relieved. It keeps its leaders, and gets more only as a
    /// last resort.
    ///
    /// A node that is merely overloaded does get its own back, because the balancer waits for that.
    pub(crate) fn is_slow_too(&self, state: &v1::ManagerState, node: u32) -> bool {
        matches!(self.slow_mark(node), Some(SlowMark::Ignored { is_recovering: false, .. }))
            && state.nodes.iter().any(|other| is_up(other) && self.is_slow(id_of(other)))
    }

    pub(crate) fn slow_cause(&self, node: u32) -> Option<v1::SlowCause> {
        match self.slow_mark(node)? {
            SlowMark::Honoured { cause, .. } => Some(cause),
            SlowMark::Ignored { .. } => None,
        }
    }

    pub(crate) fn slow_mark(&self, node: u32) -> Option<SlowMark> {
        self.nodes.get(&node)?.slow_mark
    }

    pub(crate) fn set_slow_mark(&mut self, node: u32, mark: Option<SlowMark>) {
        self.nodes.entry(node).and_modify(|latest| latest.slow_mark = mark);
    }

    /// The disk space in the node's last heartbeat, if that had any.
    #[must_use]
    pub fn space(&self, node: &v1::NodeRecord) -> Option<v1::NodeSpace> {
        self.nodes.get(&id_of(node)).filter(|latest| latest.incarnation == node.incarnation)?.space
    }

    /// The zones with which the nodes were started, by node id.
    #[must_use]
    pub fn own_zones(&self) -> BTreeMap<u32, String> {
        self.nodes.iter().map(|(id, latest)| (*id, latest.zone.clone())).collect()
    }

    /// Whether a replica on the node refuses to lead, because the disk is full.
    #[must_use]
    pub fn has_full_disk(&self, node: u32) -> bool {
        let latest = self.nodes.get(&node);
        latest.is_some_and(|latest| latest.replicas.values().any(|it| it.report.has_full_disk))
    }

    /// The median sync latency of the other voters in the groups of `node`. The higher of two middle values counts,
    /// because a commit waits for a slow disk under any leader unless the fast disks are a majority. Learners are left
    /// out, because a node that is joining is nearly idle and cannot lead.
    #[must_use]
    pub fn peer_sync_us(&self, state: &v1::ManagerState, node: u32, now_ms: u64) -> Option<u64> {
        let shared = state.all_groups().filter(|group| members_on(group, node).next().is_some());
        let voters = shared.flat_map(|group| &group.members).filter(|member| !member.learner);
        let peers: BTreeSet<u32> = voters.map(|member| member.node).collect();
        let latest = peers.iter().filter(|id| **id != node).filter_map(|id| self.nodes.get(id));
        let fresh = latest.filter(|latest| now_ms.saturating_sub(latest.at_ms) < REPORT_TTL_MS);
        let mut latencies: Vec<u64> = fresh.filter_map(|latest| latest.sync_us).collect();
        latencies.sort_unstable();
        latencies.get(latencies.len() / 2).copied()
    }

    /// The node's policy version and TLS mode. Both are unset without a fresh heartbeat.
    #[must_use]
    pub fn auth(&self, node: &v1::NodeRecord, now_ms: u64) -> v1::NodeAuth {
        let is_fresh = self.heartbeat_age_ms(node, now_ms).is_some_and(|age| age < REPORT_TTL_MS);
        let latest = self.nodes.get(&id_of(node)).filter(|_| is_fresh);
        v1::NodeAuth {
            node: id_of(node).into(),
            policy_version: latest.map(|latest| latest.policy_version),
            requires_tls: latest.is_some_and(|latest| latest.requires_tls),
        }
    }

    /// A replica's latest report, if it is fresh.
    #[must_use]
    pub fn replica(&self, node: u32, replica: u64, now_ms: u64) -> Option<&ReplicaObservation> {
        let seen = self.nodes.get(&node)?.replicas.get(&replica)?;
        is_fresh(seen, now_ms).then_some(seen)
    }

    /// The latest replica reports of all nodes that are up, sorted by node and replica.
    pub fn reported<'a>(
        &'a self,
        state: &'a v1::ManagerState,
    ) -> impl Iterator<Item = &'a ReplicaObservation> {
        self.nodes
            .iter()
            .filter(move |(id, latest)| {
                let known = state.node(**id).filter(|node| is_up(node));
                known.is_some_and(|node| node.incarnation == latest.incarnation)
            })
            .flat_map(|(_, latest)| latest.replicas.values())
    }

    /// Like [`Self::reported`], but only fresh reports.
    pub fn fresh<'a>(
        &'a self,
        state: &'a v1::ManagerState,
        now_ms: u64,
    ) -> impl Iterator<Item = &'a ReplicaObservation> {
        self.reported(state).filter(move |seen| is_fresh(seen, now_ms))
    }

    /// The replicas to replace now: those that their nodes report as halted or not opened, and one distrusted voter of
    /// each group that lacks no voter. The others count as intact until it is their turn, because they still vote.
    #[must_use]
    pub fn corrupt(&self, state: &v1::ManagerState) -> BTreeSet<u64> {
        let bad = self.reported(state).filter(|it| it.absent || !it.report.halted.is_empty());
        let mut bad: Vec<&v1::GroupReport> = bad.map(|seen| &seen.report).collect();
        bad.sort_by_key(|report| report.is_distrusted);
        let is_gone = |it: &v1::MemberRoute| {
            !it.learner && (state.is_lost(it.replica) || !state.node(it.node).is_some_and(is_up))
        };
        let distrusted =
            bad.iter().filter(|it| it.is_distrusted).filter_map(|it| state.group(it.group));
        let mut under_repair: BTreeSet<u64> =
            distrusted.filter(|group| group.members.iter().any(is_gone)).map(|it| it.id).collect();
        bad.retain(|report| {
            let member = state.group(report.group).and_then(|it| find_member(it, report.replica));
            let is_voter = member.is_some_and(|member| !member.learner);
            !is_voter || under_repair.insert(report.group) || !report.is_distrusted
        });
        bad.iter().map(|report| report.replica).collect()
    }

    /// The leader of each group, by group id. A leader needs a fresh report, a valid lease, and a membership at least
    /// as new as the stored one.
    #[must_use]
    pub fn leaders(
        &self,
        state: &v1::ManagerState,
        now_ms: u64,
    ) -> BTreeMap<u64, &ReplicaObservation> {
        let stored: BTreeMap<u64, u64> =
            state.all_groups().map(|group| (group.id, group.membership_index)).collect();
        let up = state.nodes.iter().filter(|node| is_up(node));
        let up: BTreeMap<u32, u64> = up.map(|node| (id_of(node), node.incarnation)).collect();
        let mut leaders: BTreeMap<u64, &ReplicaObservation> = BTreeMap::new();
        let latest =
            self.nodes.iter().filter(|(id, latest)| up.get(*id) == Some(&latest.incarnation));
        for seen in latest.flat_map(|(_, latest)| latest.replicas.values()) {
            let Some(stored) = stored.get(&seen.report.group) else { continue };
            if !leads(seen) || seen.report.membership_index < *stored || !is_fresh(seen, now_ms) {
                continue;
            }
            let known = leaders.entry(seen.report.group).or_insert(seen);
            if seen.report.term > known.report.term {
                *known = seen;
            }
        }
        leaders
    }

    pub fn sent(&mut self, key: CommandKey, now_ms: u64) {
        self.commands.retain(|_, run| {
            let responded_ms = run.response.as_ref().map(|(at_ms, _)| *at_ms);
            responded_ms.is_none_or(|at_ms| now_ms.saturating_sub(at_ms) < RESULT_TTL_MS)
        });
        if key.kind == CommandKind::Transfer {
            self.transfers.insert(key.group, now_ms);
        }
        let run = self.commands.entry(key).or_default();
        (run.sent_ms, run.response) = (now_ms, None);
    }

    /// When the command was last sent, or 0 if that is unknown.
    #[must_use]
    pub fn sent_ms(&self, key: &CommandKey) -> u64 {
        self.commands.get(key).map_or(0, |run| run.sent_ms)
    }

    /// Records a command's result. A report in the reply also updates the replica's state.
    pub fn record_response(&mut self, key: CommandKey, response: Response, now_ms: u64) {
        if let Response::Done(v1::CommandReply { report: Some(report), .. }) = &response
            && let Some(latest) = self.nodes.get_mut(&key.node)
        {
            let before = latest.replicas.get(&report.replica);
            let seen = observe_replica(before, report, (key.node, false), now_ms);
            if leads(&seen) {
                note_group(&mut self.settled, &mut self.learners, &seen);
            }
            latest.replicas.insert(report.replica, seen);
        }
        if let Response::Done(v1::CommandReply { frozen: Some(frozen), .. }) = &response {
            self.highest_revision = self.highest_revision.max(frozen.highest_revision);
        }
        let run = self.commands.entry(key).or_default();
        let fails = match &response {
            Response::Done(_) => false,
            // "In progress" is not a failure for a long command, which the node times out itself. A new leader of group
            // 0 gets this reply for its predecessor's command.
            Response::InProgress => !key.kind.is_long_running(),
            Response::Failed | Response::WorseLinks => true,
        };
        run.has_worse_links = response == Response::WorseLinks;
        let mut since_ms = run.failing_since_ms.unwrap_or(now_ms);
        if key.kind == CommandKind::Seed {
            // A copy continues where it broke, so two breaks with progress in between are not one long failure.
            since_ms = since_ms.max(self.copies.advanced_ms(key.group, key.about));
        }
        run.failing_since_ms = fails.then_some(since_ms);
        run.response = Some((now_ms, response));
    }

    #[must_use]
    pub fn command_status(&self, key: &CommandKey) -> CommandStatus<'_> {
        let Some(run) = self.commands.get(key) else { return CommandStatus::New };
        match &run.response {
            None => CommandStatus::Busy,
            Some((at_ms, Response::Done(reply))) => CommandStatus::Done(*at_ms, reply),
            Some((at_ms, Response::InProgress | Response::Failed | Response::WorseLinks)) => {
                let since_ms = run.failing_since_ms.unwrap_or(*at_ms);
                CommandStatus::Failed { since_ms, at_ms: *at_ms }
            }
        }
    }

    /// Whether the leader last refused this transfer because of the target's broken links.
    #[must_use]
    pub fn has_worse_links(&self, transfer: &CommandKey) -> bool {
        self.commands.get(transfer).is_some_and(|run| run.has_worse_links)
    }

    /// The number of commands in flight. Copies are left out, because they may take hours and must not block other
    /// commands. The limit on moves per node bounds their number.
    #[must_use]
    pub fn busy(&self) -> usize {
        self.commands
            .iter()
            .filter(|(key, run)| run.response.is_none() && !key.kind.is_copy())
            .count()
    }

    /// When a leadership transfer was last sent for this group.
    #[must_use]
    pub fn last_transfer_ms(&self, group: u64) -> Option<u64> {
        self.transfers.get(&group).copied()
    }
}

/// Records from a leader's report whether the membership is committed and not joint, and the learners' progress.
fn note_group(
    settled: &mut BTreeMap<u64, u64>,
    learners: &mut BTreeMap<(u64, u64), LearnerProgress>,
    seen: &ReplicaObservation,
) {
    let (report, now_ms) = (&seen.report, seen.at_ms);
    let (group, term) = (report.group, report.term);
    if is_settled(report) {
        settled.insert(group, now_ms);
    }
    let is_learner =
        |replica: u64| report.seats.iter().any(|member| !member.voter && member.replica == replica);
    learners.retain(|(of, replica), _| *of != group || is_learner(*replica));
    for member in report.seats.iter().filter(|member| !member.voter) {
        let now = LearnerProgress { term, matched: member.matched, at_ms: now_ms };
        let known = learners.entry((group, member.replica)).or_insert(now);
        // A new leader must first probe the learner, so the timer restarts. A learner that has everything from the
        // previous report is not stalled; the group may just be idle.
        let has_all = seen.previous_index > 0 && member.matched >= seen.previous_index;
        if known.term != term || member.matched > known.matched || has_all {
            *known = now;
        }
    }
}

fn leads(seen: &ReplicaObservation) -> bool {
    let report = &seen.report;
    let is_healthy = report.halted.is_empty() && !seen.absent;
    is_healthy && report.role() == v1::Role::Leader && report.gate_open
}

fn is_fresh(seen: &ReplicaObservation, now_ms: u64) -> bool {
    now_ms.saturating_sub(seen.at_ms) <= REPORT_TTL_MS
}

fn observe_replica(
    before: Option<&ReplicaObservation>,
    report: &v1::GroupReport,
    (node, absent): (u32, bool),
    now_ms: u64,
) -> ReplicaObservation {
    let same_term = before.filter(|before| before.report.term == report.term);
    let leads = report.role() == v1::Role::Leader;
    let since = same_term.and_then(|before| before.leads_since_ms).unwrap_or(now_ms);
    ReplicaObservation {
        report: report.clone(),
        node,
        at_ms: now_ms,
        absent,
        previous_index: same_term.map_or(0, |before| before.report.last_index),
        leads_since_ms: leads.then_some(since),
    }
}

#[cfg(test)]
mod tests;
