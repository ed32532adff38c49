//! A simulated cluster for executor tests. Nodes execute commands, groups change their memberships, the manager changes
//! its leader, and the network can lose, delay or duplicate messages. Time advances only on request.
//!
//! `handler` asserts that no command has a forbidden effect.

mod handler;

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_types::Error;

use super::super::{Action, Now, next};
use crate::policy::node_command::{CommandKind, NodeCommand, Response};
use crate::policy::observed::{HEARTBEAT_TIMEOUT_MS, INCARNATION_TIMEOUT_MS, ObservedState};
use crate::stored::command::nodes::{Admission, admission};
use crate::stored::state::{StateExt, from_plan, id_of, is_up};
use crate::testing::{node_of, plan_of, put};

/// Maps a replica id to its node and whether it votes.
type Members = BTreeMap<u64, (u32, bool)>;

#[derive(Clone, Debug, Default)]
pub struct Node {
    pub is_up: bool,
    pub incarnation: u64,
    pub replicas: BTreeMap<u64, Replica>,
    tombstones: BTreeSet<u64>,
    /// The highest manager term and move generation accepted per group. Older commands are rejected (H6).
    fences: BTreeMap<u64, (u64, u64)>,
}

#[derive(Clone, Debug, Default)]
pub struct Replica {
    pub group: u64,
    pub matched: u64,
    pub halted: bool,
    /// It is out of service, but still votes.
    pub is_distrusted: bool,
    /// The log is lost, so the replica cannot tell when it was a member.
    pub is_partial: bool,
    /// The index of the newest membership entry in the replica's log that includes the replica.
    member_at: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The index of the membership entry.
    pub index: u64,
    pub members: Members,
    /// Every committed, non-joint membership so far, with its index. A lagging member may report any of them.
    past: Vec<(u64, Members)>,
    /// The target of the membership change in progress.
    pub next: Option<Members>,
    /// The term in which the change was requested. A later leader commits the joint entry but does not leave it.
    requested_term: u64,
    /// The leader's replica id, or 0 if there is none.
    pub leader: u64,
    term: u64,
    last: u64,
}

/// A command with what the manager knew when sending it. The cluster may have changed by the time it arrives.
#[derive(Clone, Debug)]
pub struct Sent {
    term: u64,
    pub request: NodeCommand,
    /// The replicas last reported healthy by nodes that are up.
    healthy: BTreeSet<u64>,
    /// The number of live members that the group should keep.
    min_members: usize,
}

pub struct World {
    pub state: v1::ManagerState,
    pub observations: ObservedState,
    pub now: Now,
    pub term: u64,
    pub nodes: BTreeMap<u32, Node>,
    pub groups: BTreeMap<u64, Group>,
    pub in_flight: Vec<Sent>,
    /// Delivered or lost commands, which may arrive again.
    replayable: Vec<Sent>,
    /// Each node's last reported incarnation and healthy replicas.
    last_reports: BTreeMap<u32, (u64, BTreeSet<u64>)>,
    /// Makes membership changes slow and loses their replies.
    pub is_slow: bool,
    /// The number of upcoming digest comparisons that fail.
    pub bad_digests: u32,
    verified: BTreeSet<u64>,
    /// Command kinds that a node always rejects.
    pub rejections: BTreeSet<(u32, CommandKind)>,
    /// Nodes that never accept a leadership transfer.
    pub refuses_leadership: BTreeSet<u32>,
    /// Nodes to which leaders refuse to transfer.
    pub broken_links: BTreeSet<u32>,
    /// Nodes that report a slow disk.
    pub slow_disks: BTreeSet<u32>,
    /// The cause that they give.
    pub slow_cause: v1::SlowCause,
    /// The slow nodes that report slow syncs instead of that cause.
    pub slow_syncs: BTreeSet<u32>,
    pub recovering: BTreeSet<u32>,
    /// Whether each node has used up its CPU time. The others report nothing, like those of release 0.1.7.
    pub used_up_cpus: BTreeMap<u32, bool>,
    pub syncs_us: BTreeMap<u32, u64>,
    /// Nodes whose replicas report a full disk.
    pub full_disks: BTreeSet<u32>,
    /// The disk space of the nodes that report any.
    pub space: BTreeMap<u32, v1::NodeSpace>,
    /// Groups that cannot elect a leader.
    pub leaderless: BTreeSet<u64>,
    /// Nodes that never restart.
    pub permanently_dead: BTreeSet<u32>,
    /// The number of log entries replicated per tick, for replicas that lag.
    pub slow: BTreeMap<u64, u64>,
    /// Nodes that still accept commands from the previous manager.
    pub unfenced: BTreeSet<u32>,
    /// The copies that every leader reports.
    pub copies: Vec<v1::CopyProgress>,
    /// The kind of command that nodes answer with "in progress".
    pub under_way: Option<CommandKind>,
}

fn refused(reason: &str) -> Error {
    Error::not_ready(reason.to_owned())
}

impl World {
    /// Creates equal nodes, eight shards, and one data group per node. The initial membership index alternates between
    /// 0 and 1, starting with 0.
    pub fn new(nodes: u32, replication: u32) -> Self {
        Self::zoned(&" ".repeat(nodes as usize), replication)
    }

    /// Like [`World::new`], with one node for each letter, which is its zone. A space stands for no zone.
    pub fn zoned(zones: &str, replication: u32) -> Self {
        let nodes = zones.len() as u32;
        let mut plan = v1::Plan { shards: 8, lanes: 1, replication, ..plan_of(nodes) };
        for (node, zone) in plan.nodes.iter_mut().zip(zones.chars()) {
            node.info.as_mut().unwrap().zone = zone.to_string().trim().to_owned();
        }
        Self::of(&plan)
    }

    pub fn of(plan: &v1::Plan) -> Self {
        let state = from_plan(plan).unwrap();
        let mut world = Self {
            observations: ObservedState::new(1_000),
            now: Now { mono_ms: 1_000, group_ms: 1_000 },
            term: 1,
            nodes: BTreeMap::new(),
            groups: BTreeMap::new(),
            in_flight: Vec::new(),
            replayable: Vec::new(),
            last_reports: BTreeMap::new(),
            is_slow: false,
            bad_digests: 0,
            verified: BTreeSet::new(),
            rejections: BTreeSet::new(),
            refuses_leadership: BTreeSet::new(),
            broken_links: BTreeSet::new(),
            slow_disks: BTreeSet::new(),
            slow_cause: v1::SlowCause::Unspecified,
            slow_syncs: BTreeSet::new(),
            recovering: BTreeSet::new(),
            used_up_cpus: BTreeMap::new(),
            syncs_us: BTreeMap::new(),
            full_disks: BTreeSet::new(),
            space: BTreeMap::new(),
            leaderless: BTreeSet::new(),
            permanently_dead: BTreeSet::new(),
            slow: BTreeMap::new(),
            unfenced: BTreeSet::new(),
            copies: Vec::new(),
            under_way: None,
            state,
        };
        for id in 1..=plan.nodes.len() as u32 {
            world.nodes.insert(id, Node { is_up: true, incarnation: 7, ..Node::default() });
        }
        for (record, index) in world.state.all_groups().zip([0, 1].into_iter().cycle()) {
            let mut members = Members::new();
            for member in &record.members {
                members.insert(member.replica, (member.node, true));
                let replica = Replica {
                    group: record.id,
                    matched: 10,
                    member_at: Some(index),
                    ..Replica::default()
                };
                let node = world.nodes.get_mut(&member.node).unwrap();
                node.replicas.insert(member.replica, replica);
            }
            let leader = record.members[0].replica;
            let past = vec![(index, members.clone())];
            let group =
                Group { index, members, past, leader, term: 1, last: 10, ..Group::default() };
            world.groups.insert(record.id, group);
        }
        world
    }

    pub fn is_alive(&self, replica: u64, node: u32) -> bool {
        let node = &self.nodes[&node];
        node.is_up && node.replicas.get(&replica).is_some_and(|replica| !replica.halted)
    }

    pub fn live(&self, members: &Members) -> usize {
        let votes = members.iter().filter(|(_, (_, voter))| *voter);
        votes.filter(|(replica, (node, _))| self.is_alive(**replica, *node)).count()
    }

    /// Whether a majority of the voters is alive.
    fn has_live_majority(&self, members: &Members) -> bool {
        2 * self.live(members) > voters_of(members).len()
    }

    fn has_quorum(&self, group: &Group) -> bool {
        self.has_live_majority(&group.members)
            && group.next.as_ref().is_none_or(|next| self.has_live_majority(next))
    }

    /// The leader's node, if the group has a leader with a quorum.
    pub fn leader_node(&self, id: u64) -> Option<u32> {
        let group = &self.groups[&id];
        let (node, _) = group.members.get(&group.leader)?;
        if self.leaderless.contains(&id) {
            return None;
        }
        (self.is_alive(group.leader, *node) && self.has_quorum(group)).then_some(*node)
    }

    /// Elects the live voter selected by `pick`, if the group can elect a leader.
    pub fn elect(&mut self, id: u64, pick: usize) {
        let group = &self.groups[&id];
        let able: Vec<u64> = group
            .members
            .iter()
            .filter(|(replica, (node, voter))| *voter && self.is_alive(**replica, *node))
            .map(|(replica, _)| *replica)
            .collect();
        let wins = self.has_quorum(group) && !self.leaderless.contains(&id);
        let leader = if wins && !able.is_empty() { able[pick % able.len()] } else { 0 };
        let group = self.groups.get_mut(&id).unwrap();
        if leader != group.leader {
            group.term += 1;
        }
        group.leader = leader;
    }

    /// Advances time. Logs grow and replicate, and leaderless groups hold elections.
    pub fn tick(&mut self, ms: u64) {
        self.now.mono_ms += ms;
        self.now.group_ms += ms;
        let ids: Vec<u64> = self.groups.keys().copied().collect();
        for id in ids {
            if self.leader_node(id).is_none() {
                self.elect(id, 0);
            }
            if self.leader_node(id).is_none() {
                continue;
            }
            let group = self.groups.get_mut(&id).unwrap();
            group.last += 3;
            for (replica, (node, _)) in &group.members {
                let node = self.nodes.get_mut(node).unwrap();
                if let Some(held) = node.replicas.get_mut(replica).filter(|_| node.is_up) {
                    let slow = self.slow.get(replica).map(|entries| held.matched + entries);
                    held.matched = slow.unwrap_or(group.last).min(group.last);
                    held.member_at = Some(group.index);
                }
            }
        }
    }

    /// Whether a change of voters is in progress.
    pub fn is_joint(&self, id: u64) -> bool {
        let group = &self.groups[&id];
        group.next.as_ref().is_some_and(|next| voters_of(next) != voters_of(&group.members))
    }

    /// Simulates a leader that dies halfway through removing the member `gone`.
    pub fn leave_joint(&mut self, id: u64, gone: u64) {
        let group = self.groups.get_mut(&id).unwrap();
        let mut members = group.members.clone();
        members.remove(&gone);
        Self::append(group, members);
        group.requested_term = 0;
    }

    fn append(group: &mut Group, members: Members) {
        group.last += 1;
        group.index = group.last;
        (group.next, group.requested_term) = (Some(members), group.term);
    }

    /// Commits pending membership changes in groups that have a leader. A joint change completes only in the term in
    /// which it was requested.
    pub fn settle(&mut self) {
        let ids: Vec<u64> = self.groups.keys().copied().collect();
        for id in ids {
            let is_joint = self.is_joint(id);
            if self.leader_node(id).is_some() {
                let group = self.groups.get_mut(&id).unwrap();
                if is_joint && group.requested_term != group.term {
                    continue;
                }
                if let Some(next) = group.next.take() {
                    Self::commit(group, next);
                }
            }
        }
    }

    fn commit(group: &mut Group, members: Members) {
        group.last += 1;
        group.index = group.last;
        group.past.push((group.index, members.clone()));
        group.members = members;
        if !group.members.get(&group.leader).is_some_and(|(_, voter)| *voter) {
            group.leader = 0;
        }
    }

    pub fn kill(&mut self, id: u32) {
        self.nodes.get_mut(&id).unwrap().is_up = false;
    }

    pub fn revive(&mut self, id: u32) {
        if self.permanently_dead.contains(&id) {
            return;
        }
        self.nodes.get_mut(&id).unwrap().is_up = true;
    }

    pub fn kill_permanently(&mut self, id: u32) {
        self.kill(id);
        self.permanently_dead.insert(id);
    }

    /// Restarts the node with an empty disk.
    pub fn wipe(&mut self, id: u32) {
        let node = self.nodes.get_mut(&id).unwrap();
        *node = Node { is_up: true, incarnation: node.incarnation + 1, ..Node::default() };
    }

    /// Creates a replica outside of any move.
    pub fn plant(&mut self, node: u32, group: u64, replica: u64) {
        let held = Replica { group, ..Replica::default() };
        self.nodes.get_mut(&node).unwrap().replicas.insert(replica, held);
    }

    pub fn change_manager(&mut self) {
        self.term += 1;
        self.observations = ObservedState::new(self.now.mono_ms);
    }

    /// Replaces the manager with a rebuilt one, which knows no moves.
    pub fn replace_manager(&mut self) {
        self.change_manager();
        self.state.era += 1;
        self.state.incarnation += 1;
        self.state.moves.clear();
        for group in &mut self.state.groups {
            group.generation = 0;
        }
    }

    fn report(&self, replica: u64, held: &Replica) -> v1::GroupReport {
        let group = &self.groups[&held.group];
        let leads = group.leader == replica && self.leader_node(held.group).is_some();
        let matched = |replica: u64, node: u32| {
            self.nodes[&node].replicas.get(&replica).map_or(0, |held| held.matched)
        };
        let member_report = |(replica, (node, voter)): (&u64, &(u32, bool))| v1::SeatReport {
            replica: *replica,
            node: *node,
            voter: *voter,
            matched: matched(*replica, *node),
        };
        let role = if leads { v1::Role::Leader } else { v1::Role::Follower };
        v1::GroupReport {
            group: held.group,
            replica,
            role: role.into(),
            term: group.term,
            membership_index: group.index,
            joint: self.is_joint(held.group),
            seats: if leads {
                group.members.iter().map(member_report).collect()
            } else {
                Vec::new()
            },
            last_index: group.last,
            gate_open: leads,
            is_distrusted: held.is_distrusted,
            halted: if held.halted || held.is_distrusted {
                "broken".to_owned()
            } else {
                String::new()
            },
            membership_committed: group.next.is_none(),
            copies: self.copies.clone(),
            ..Default::default()
        }
    }

    /// Sends a node's heartbeat and admits the node first if needed, like `Manager::heartbeat`.
    pub fn heartbeat(&mut self, id: u32) {
        let node = &self.nodes[&id];
        if !node.is_up {
            return;
        }
        let known = self.state.node(id).unwrap();
        let zone = known.planned_zone.clone();
        let (incarnation, info) = (node.incarnation, v1::NodeInfo { zone, ..node_of(id) });
        let former_silent =
            self.observations.silent_ms(known, self.now.mono_ms) >= INCARNATION_TIMEOUT_MS;
        if admission(&self.state, &info, incarnation, former_silent) == Admission::Enter {
            let info = Some(info.clone());
            let admit = v1::AdmitNode { info, incarnation, former_silent, ..Default::default() };
            self.propose(Change::Admit(admit));
        }
        if admission(&self.state, &info, incarnation, former_silent) == Admission::Known {
            let replicas = &self.nodes[&id].replicas;
            let has_full_disk = self.full_disks.contains(&id);
            let reports = replicas.iter().map(|(id, held)| self.report(*id, held));
            let groups = reports.map(|it| v1::GroupReport { has_full_disk, ..it }).collect();
            let era = if self.unfenced.contains(&id) { 0 } else { self.state.era };
            let request = v1::HeartbeatRequest {
                info: Some(info),
                incarnation,
                groups,
                era,
                manager_incarnation: self.state.incarnation,
                has_slow_disk: self.slow_disks.contains(&id),
                slow_cause: if self.slow_syncs.contains(&id) { 0 } else { self.slow_cause.into() },
                is_recovering: self.recovering.contains(&id),
                is_cpu_used_up: self.used_up_cpus.get(&id).copied(),
                sync_us: self.syncs_us.get(&id).copied(),
                space: self.space.get(&id).copied(),
                ..Default::default()
            };
            self.observations.record_heartbeat(&request, self.now.mono_ms);
            crate::policy::slow_marks::record(
                &self.state,
                &mut self.observations,
                &request,
                self.now,
            );
            let healthy = self.nodes[&id].replicas.iter().filter(|(_, held)| !held.halted);
            let healthy = healthy.map(|(replica, _)| *replica).collect();
            self.last_reports.insert(id, (incarnation, healthy));
        }
    }

    /// The replicas that the manager may consider healthy, given the heartbeats so far.
    fn believed_healthy(&self) -> BTreeSet<u64> {
        let up = self.state.nodes.iter().filter(|node| is_up(node));
        let last_reports = up.filter_map(|node| {
            let (incarnation, healthy) = self.last_reports.get(&id_of(node))?;
            (*incarnation == node.incarnation).then_some(healthy)
        });
        last_reports.flatten().copied().filter(|replica| !self.state.is_lost(*replica)).collect()
    }

    /// The minimum number of live members of a group: the replication factor, capped by the number of nodes that are
    /// neither draining nor dead.
    fn min_members(&self, group: u64) -> usize {
        let down_after_ms = self.state.settings().down_after_ms;
        let is_eligible = |node: &&v1::NodeRecord| {
            let is_gone = self.now.group_ms - node.down_since_ms >= down_after_ms;
            !node.draining && (is_up(node) || !is_gone)
        };
        let nodes = self.state.nodes.iter().filter(is_eligible).count();
        // The manager's own group has no minimum size; it only has to keep a majority.
        if group == 0 { 0 } else { nodes.min(self.state.replication as usize) }
    }

    pub fn heartbeats(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.heartbeat(id);
        }
    }

    /// Applies a proposal. A rejection only means that the proposal was stale.
    pub fn propose(&mut self, command: Change) {
        let _stale = put(&mut self.state, command, self.now.group_ms);
    }

    /// Runs one driver round, stopping after `max_actions` actions.
    pub fn round(&mut self, max_actions: usize) {
        let up: Vec<v1::NodeRecord> =
            self.state.nodes.iter().filter(|n| is_up(n)).cloned().collect();
        for node in up {
            if self.observations.silent_ms(&node, self.now.mono_ms) >= HEARTBEAT_TIMEOUT_MS {
                let (node, incarnation) = (id_of(&node), node.incarnation);
                self.propose(Change::Silent(v1::NodeSilent { node, incarnation }));
            }
        }
        for action in next(&self.state, &self.observations, self.now).into_iter().take(max_actions)
        {
            match action {
                Action::Propose(command) => self.propose(command.command.unwrap()),
                Action::NodeCommand(request) => {
                    self.observations.sent(request.key(), self.now.mono_ms);
                    let (healthy, min_members) =
                        (self.believed_healthy(), self.min_members(request.group));
                    self.in_flight.push(Sent { term: self.term, request, healthy, min_members });
                }
            }
        }
    }

    /// Delivers a command. Its reply is lost unless `is_answered`.
    pub fn deliver(&mut self, pick: usize, is_answered: bool) {
        if self.in_flight.is_empty() {
            return;
        }
        let sent = self.in_flight.remove(pick % self.in_flight.len());
        let result = self.perform(&sent);
        let result = if is_answered { result } else { Err(refused("lost")) };
        self.record_result(&sent, result);
        self.replayable.push(sent);
    }

    pub fn lose(&mut self, pick: usize) {
        if !self.in_flight.is_empty() {
            let sent = self.in_flight.remove(pick % self.in_flight.len());
            self.record_result(&sent, Err(refused("lost")));
            self.replayable.push(sent);
        }
    }

    /// Delivers a duplicate, or a command that was considered lost.
    pub fn repeat(&mut self, pick: usize) {
        if !self.replayable.is_empty() {
            let sent = self.replayable[pick % self.replayable.len()].clone();
            let _lost_reply = self.perform(&sent);
        }
    }

    fn record_result(&mut self, sent: &Sent, result: Result<v1::CommandReply, Error>) {
        if sent.term == self.term {
            self.observations.record_response(
                sent.request.key(),
                Response::from(&result),
                self.now.mono_ms,
            );
        }
    }
}

fn voters_of(members: &Members) -> BTreeSet<u64> {
    let voters = members.iter().filter(|(_, (_, voter))| *voter);
    voters.map(|(replica, _)| *replica).collect()
}
