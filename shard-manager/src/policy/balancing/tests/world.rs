//! A cluster with the real state machine and policies, whose splits, merges and moves succeed at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command as Change;
use annulus_types::features::BALANCE_VERSION;
use annulus_types::token::hash;

use crate::policy::balancing::{Balancer, status};
use crate::policy::executor::Now;
use crate::policy::growth::{self, Splitter};
use crate::policy::merging::Merger;
use crate::policy::observed::ObservedState;
use crate::policy::shares::Owners;
use crate::stored::command::merges::{self, is_pinned};
use crate::stored::command::splits;
use crate::stored::state::{StateExt, check, from_plan, id_of, is_ended, is_up, members_on};
use crate::testing::{node_of, plan_of, put};

pub const SHARDS: usize = 128;
const MINUTE_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub figures: u32,
    pub splits: u32,
    pub merges: u32,
    /// The splits and merges that undo an earlier one for the same nodes and stored figures.
    pub reversals: u32,
    pub homes: u32,
    pub copies: u32,
    pub copied_bytes: u64,
}

pub struct World {
    pub state: Arc<v1::ManagerState>,
    pub observed: ObservedState,
    splitter: Splitter,
    merger: Merger,
    balancer: Balancer,
    pub now_ms: u64,
    draws: u64,
    /// The two parts of each split and merge since the last join or change of the stored figures.
    divisions: BTreeSet<BTreeSet<BTreeSet<u64>>>,
    pub bytes: Vec<u64>,
    /// Each report differs from these by up to a tenth.
    pub rates: Vec<u64>,
    pub changes: Changes,
}

impl World {
    /// Starts with three nodes and grows, so that the groups are unequal, as they are in practice.
    pub fn new(nodes: u32, seed: u64) -> Self {
        Self::grown(3, nodes, seed)
    }

    /// Starts with all nodes.
    pub fn founded(nodes: u32, seed: u64) -> Self {
        Self::grown(nodes, nodes, seed)
    }

    fn grown(founders: u32, nodes: u32, seed: u64) -> Self {
        let machine_version = BALANCE_VERSION.into();
        let plan = v1::Plan { lanes: 1, growth: true, machine_version, ..plan_of(founders) };
        let mut world = Self {
            state: Arc::new(from_plan(&plan).unwrap()),
            observed: ObservedState::new(0),
            splitter: Splitter::default(),
            merger: Merger::default(),
            balancer: Balancer::default(),
            now_ms: 0,
            draws: seed << 32,
            divisions: BTreeSet::new(),
            bytes: vec![1 << 20; SHARDS],
            rates: vec![0; SHARDS],
            changes: Changes::default(),
        };
        world.set_spreads_leaders(true);
        world.grow(nodes);
        world.run(12);
        world
    }

    pub fn set_spreads_leaders(&mut self, is_set: bool) {
        Arc::make_mut(&mut self.state).growth.as_mut().unwrap().spreads_leaders = is_set;
    }

    pub fn below(&mut self, bound: usize) -> usize {
        self.draws += 1;
        hash(&self.draws.to_le_bytes()) as usize % bound
    }

    pub fn now(&self) -> Now {
        Now { mono_ms: self.now_ms, group_ms: self.now_ms }
    }

    pub fn put(&mut self, change: Change) {
        put(Arc::make_mut(&mut self.state), change, self.now_ms).unwrap();
    }

    pub fn put_growth(&mut self, command: Growth) {
        self.put(growth::proposal(command).command.unwrap());
    }

    pub fn grow(&mut self, nodes: u32) {
        self.divisions.clear();
        for id in self.state.nodes.len() as u32 + 1..=nodes {
            let info = Some(node_of(id));
            self.put(Change::Admit(v1::AdmitNode { info, incarnation: 7, ..Default::default() }));
        }
    }

    /// Loses everything that the manager's leader keeps in memory.
    pub fn elect(&mut self) {
        self.observed = ObservedState::new(self.now_ms);
        self.splitter = Splitter::default();
        self.balancer = Balancer::default();
    }

    /// Runs for this many windows of a minute, and returns the changes.
    pub fn run(&mut self, minutes: u64) -> Changes {
        for _ in 0..minutes {
            self.tick();
        }
        check(&self.state).unwrap();
        std::mem::take(&mut self.changes)
    }

    pub fn tick(&mut self) {
        self.report(MINUTE_MS);
    }

    /// Reports the figures of the next `interval_ms`, and lets the manager come to rest.
    pub fn report(&mut self, interval_ms: u64) {
        self.now_ms += interval_ms;
        let noisy =
            |shard| self.rates[shard] * (54 + self.below(13) as u64) * interval_ms / MINUTE_MS;
        let led = v1::LedShards {
            shards: (0..SHARDS as u64).collect(),
            requests: (0..SHARDS).map(noisy).collect(),
            bytes: self.bytes.clone(),
            history_bytes: Default::default(),
            load_units: Vec::new(),
            interval_ms,
        };
        self.observed.meter.record(&self.state, &led, self.now_ms);
        assert!((0..500).any(|_| !self.round()), "the manager never comes to rest");
    }

    fn send_heartbeats(&mut self) {
        let mut reports = Vec::new();
        for at in 0..self.state.groups.len() {
            let group = &self.state.groups[at];
            let hosted = || self.state.shards.iter().filter(|shard| shard.group == group.id);
            let bytes = hosted().map(|shard| self.bytes[shard.slice as usize]).sum();
            reports.push(v1::GroupReport {
                group: group.id,
                membership_index: group.membership_index,
                membership_committed: true,
                machine_version: BALANCE_VERSION.into(),
                shards: hosted()
                    .map(|shard| v1::ShardEpoch { shard: shard.id, epoch: shard.epoch })
                    .collect(),
                ..Default::default()
            });
            if group.bytes != bytes {
                Arc::make_mut(&mut self.state).groups[at].bytes = bytes;
            }
        }
        for node in self.state.nodes.iter().filter(|node| is_up(node)) {
            let mut groups = Vec::new();
            for (group, report) in self.state.groups.iter().zip(&reports) {
                let leads = id_of(node) == if is_pinned(group) { group.pinned } else { group.home };
                groups.extend(members_on(group, id_of(node)).map(|member| v1::GroupReport {
                    replica: member.replica,
                    role: if leads { v1::Role::Leader } else { v1::Role::Follower }.into(),
                    gate_open: leads,
                    ..report.clone()
                }));
            }
            let heartbeat = v1::HeartbeatRequest {
                info: node.info.clone(),
                incarnation: node.incarnation,
                machine_version: BALANCE_VERSION.into(),
                can_split: true,
                groups,
                ..Default::default()
            };
            self.observed.record_heartbeat(&heartbeat, self.now_ms);
        }
    }

    /// Runs the policies in the driver's order, and returns whether anything changed.
    fn round(&mut self) -> bool {
        self.send_heartbeats();
        let now = self.now();
        let Self { state, observed, splitter, merger, balancer, .. } = self;
        splitter.prepare(state, BALANCE_VERSION);
        merger.prepare(state, BALANCE_VERSION, now.group_ms);
        let turn = splitter.turn(state, observed, now);
        let review = balancer.review(state, observed, now, &turn);
        let (turn, merge) = merger.turn(turn, state, observed, now);
        let mut proposals =
            Vec::from_iter(review.and_then(|review| balancer.decide(state, &review, now)));
        self.changes.figures += proposals.len() as u32;
        if proposals.is_empty() {
            proposals = splitter.next(turn, state, &observed.corrupt(state), now.group_ms);
        } else {
            self.divisions.clear();
        }
        if proposals.is_empty() {
            proposals.extend(merge);
        }
        if proposals.is_empty() && self.state.unfinished().next().is_none() {
            return false;
        }
        for proposal in proposals {
            self.put(proposal.command.unwrap());
        }
        self.finish();
        true
    }

    fn finish(&mut self) {
        if let Some(split) = splits::running(&self.state).and_then(|split| split.command.clone()) {
            self.changes.splits += 1;
            self.note_division([&split.keep, &split.give]);
            self.record(split.child, &split.replicas, &split.give);
        }
        if let Some(merge) = merges::running(&self.state).and_then(|merge| merge.command.clone()) {
            self.changes.merges += 1;
            let first = merge.first.unwrap();
            let second = merge.second.unwrap();
            self.note_division([&first.shards, &second.shards]);
            self.record(merge.child, &first.replicas, &[first.shards, second.shards].concat());
        }
        let v1::ManagerState { moves, groups, manager, .. } = Arc::make_mut(&mut self.state);
        for step in moves.iter_mut().filter(|step| !is_ended(step.state())) {
            let mut all = groups.iter_mut().chain(manager.as_mut());
            let group = all.find(|group| group.id == step.group).unwrap();
            if step.kind() == v1::MoveKind::Reseat {
                group.members.retain(|member| Some(*member) != step.from);
                group.members.extend(step.to.map(|to| v1::MemberRoute { replica: step.id, ..to }));
                self.changes.copies += u32::from(step.to.is_some());
                self.changes.copied_bytes += step.bytes;
            } else if step.kind() == v1::MoveKind::Rehome {
                (group.home, group.lane, group.pinned) = (step.to.unwrap().node, step.lane, 0);
                self.changes.homes += 1;
            }
            step.set_state(v1::MoveState::Done);
        }
    }

    fn note_division(&mut self, parts: [&Vec<u64>; 2]) {
        let parts = parts.map(|shards| shards.iter().copied().collect());
        self.changes.reversals += u32::from(!self.divisions.insert(parts.into()));
    }

    fn record(&mut self, group: u64, replicas: &[v1::ReplicaPair], shards: &[u64]) {
        let member = |pair: &v1::ReplicaPair| v1::MemberRoute {
            node: pair.node,
            replica: pair.child,
            learner: false,
        };
        let raised = |&shard: &u64| v1::ShardEpoch {
            shard,
            epoch: self.state.shards[shard as usize].epoch + 1,
        };
        let members = replicas.iter().map(member).collect();
        let shards = shards.iter().map(raised).collect();
        self.put_growth(Growth::Record(v1::HostedShards {
            group,
            membership_index: 1,
            members,
            shards,
        }));
    }

    /// The smallest and the largest node's bytes, as percentages of their shares.
    pub fn size_range(&self) -> (u64, u64) {
        let portions = Owners::replicas(&self.state, self.now_ms).divide(&self.bytes);
        (portions[0].percent(), portions[portions.len() - 1].percent())
    }

    /// The busiest node's load, as a percentage of its share.
    pub fn busiest(&self) -> u64 {
        Owners::leaders(&self.state, self.now_ms).highest(&self.rates).percent()
    }

    pub fn led_by(&self, node: u32) -> Vec<usize> {
        let leaders = Owners::leaders(&self.state, self.now_ms);
        leaders.shards_of(node, &self.rates).map(|(shard, _)| shard).collect()
    }

    /// Asserts that the only imbalance has this text among its reasons or in its remedy.
    #[track_caller]
    pub fn assert_explains(&self, text: &str, is_pending: bool) {
        let growth = growth::status(&self.state, &self.observed, self.now(), BALANCE_VERSION, true);
        let found =
            status(&self.state, &self.observed, self.now(), &growth, &self.balancer.futile())
                .imbalances;
        assert!(found.len() == 1 && format!("{found:?}").contains(text), "{text}: {found:?}");
        assert_eq!(found[0].is_pending, is_pending, "{found:?}");
    }
}
