//! Turns the target table into ordered steps: which member replaces which, and when the home (preferred leader) moves.
//!
//! A group's outgoing members are sorted by urgency: dead, corrupt, draining, healthy. Incoming members replace them in
//! that order, and empty slots are filled along with the repairs. An incoming home takes the first replacement, so
//! every step that depends on it comes later and is no more urgent. Among equally urgent members, it prefers one in its
//! own zone. Other incoming members also prefer to replace a node in their own zone.
//!
//! If the new home replaces a live old home, the replacement is split in two, with the leadership transfer in between.
//! A single step would first have to transfer leadership to a third member.
//!
//! The parent module lists the ordering invariants.

use std::collections::BTreeSet;
use std::iter::repeat_n;

use annulus_types::NodeId;

use super::choice::Choice;
use super::cluster::{Cluster, GroupView};
use super::leadable::shortfall;
use super::limits::Limit;
use super::model::{Measure, NodeState, Priority, Step, StepKind};
use super::rule::Rule;

/// The steps of all groups, and the members that cannot be replaced.
#[derive(Debug, Default)]
pub(super) struct Drafts {
    pub steps: Vec<Step>,
    /// The members that should leave but have no replacement, by group index.
    pub stays: Vec<BTreeSet<NodeId>>,
}

/// Computes the steps from the current table to `choices`.
pub(super) fn draft(cluster: &Cluster<'_>, choices: &[Option<Choice>]) -> Drafts {
    let counts = Counts::of(cluster);
    let mut drafts = Drafts::default();
    let mut all = Vec::new();
    for (view, choice) in cluster.groups.iter().zip(choices) {
        let mut stays = BTreeSet::new();
        if let Some(choice) = choice {
            let mut draft = Draft { cluster, view, choice, counts: &counts, steps: Vec::new() };
            stays = draft.write();
            let bytes = view.group.bytes;
            all.extend(draft.steps.into_iter().map(|(copies, step)| {
                let margin = if step.priority == Priority::Repair { view.margin() } else { 0 };
                let urgency = if copies { (margin, bytes) } else { (0, 0) };
                ((step.priority, copies, urgency, view.group.id), step)
            }));
        }
        drafts.stays.push(stays);
    }
    // The sort is stable, so the steps of one group keep their order.
    all.sort_by_key(|(place, _)| *place);
    drafts.steps = all.into_iter().map(|(_, step)| step).collect();
    drafts
}

/// The actual and the target counts by node index, in the plan's unit: shards or groups.
struct Counts {
    homes: Vec<(u64, u64)>,
    replicas: Vec<(u64, u64)>,
    /// The indexes of the nodes that hold too few shards to lead their shares.
    underused: Vec<usize>,
}

impl Counts {
    fn of(cluster: &Cluster<'_>) -> Self {
        let quotas = |all: &[u64]| all.iter().map(|quota| (0, *quota)).collect();
        let shares = |all: &[Limit]| all.iter().map(|limit| (0, limit.share())).collect();
        let underused = shortfall(cluster, &[]).nodes;
        let mut counts = match cluster.limits {
            Some(limits) => {
                Self { homes: shares(&limits.leads), replicas: shares(&limits.copies), underused }
            }
            None => Self {
                homes: quotas(&cluster.quotas.homes),
                replicas: quotas(&cluster.quotas.targets),
                underused,
            },
        };
        for view in &cluster.groups {
            let (size, load) =
                if cluster.limits.is_some() { (view.size(), view.load()) } else { (1, 1) };
            if let Some(at) = cluster.position(Measure::Load.owners(view.group)[0]) {
                counts.homes[at].0 += load;
            }
            for at in view.replicas.keys().filter_map(|node| cluster.position(*node)) {
                counts.replicas[at].0 += size;
            }
        }
        counts
    }
}

/// The condition of an outgoing member. The most urgent to replace sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Dead,
    Corrupt,
    Draining,
    Healthy,
}

impl Condition {
    fn priority(self) -> Priority {
        match self {
            Self::Dead | Self::Corrupt => Priority::Repair,
            Self::Draining => Priority::Drain,
            Self::Healthy => Priority::Rebalance,
        }
    }

    fn is_live(self) -> bool {
        matches!(self, Self::Draining | Self::Healthy)
    }
}

/// A member that is not in the target table.
#[derive(Clone, Copy, Debug)]
struct Leaving {
    node: NodeId,
    condition: Condition,
}

/// Matches a group's outgoing members with incoming ones.
struct Pairing {
    /// Pairs of an optional outgoing member and an incoming node.
    replacements: Vec<(Option<Leaving>, NodeId)>,
    /// Surplus members, which are removed without replacement.
    dropped: Vec<Leaving>,
    /// Members that stay because no node can replace them.
    stays: BTreeSet<NodeId>,
}

impl Pairing {
    fn priority((leaving, _): &(Option<Leaving>, NodeId)) -> Priority {
        leaving.map_or(Priority::Repair, |leaving| leaving.condition.priority())
    }
}

/// The steps that give a group's leadership to its preferred leader.
struct Handover {
    steps: Vec<(StepKind, Rule)>,
    priority: Priority,
    /// Whether the steps must wait until that node has the data. Otherwise they come first within their priority.
    follows: bool,
}

/// Builds the steps of one group.
struct Draft<'a> {
    cluster: &'a Cluster<'a>,
    view: &'a GroupView<'a>,
    choice: &'a Choice,
    counts: &'a Counts,
    /// The steps, each with a flag that is set if it copies data or must be ordered like a step that does.
    steps: Vec<(bool, Step)>,
}

impl Draft<'_> {
    /// Generates all steps and returns the members that cannot be replaced.
    fn write(&mut self) -> BTreeSet<NodeId> {
        let (view, choice) = (self.view, self.choice);
        let Pairing { replacements, dropped, stays } = self.pair();
        let handover = self.handover(&replacements);
        if let Some(handover) = handover.as_ref().filter(|handover| !handover.follows) {
            self.push_handover(handover, false);
        }
        let following = handover.filter(|handover| handover.follows);
        let corrupt = view.replicas.iter().filter(|(_, corrupt)| **corrupt).map(|(node, _)| *node);
        for node in corrupt.filter(|node| choice.members.contains(node)) {
            self.replace(Some(node), Some(node), Priority::Repair, Rule::Corrupt { node });
            self.arrived(node, following.as_ref());
        }
        for pair in &replacements {
            let (leaving, to) = *pair;
            let (rule, priority) = (self.reason(leaving, to), Pairing::priority(pair));
            let old_leads = leaving
                .is_some_and(|member| member.condition.is_live() && member.node == view.group.home);
            let from = leaving.map(|member| member.node);
            if old_leads && to == choice.home {
                // Split the replacement, so that the new preferred leader takes over before the old one is removed.
                self.replace(None, Some(to), priority, rule.clone());
                self.arrived(to, following.as_ref());
                self.replace(from, None, priority, rule);
            } else {
                self.replace(from, Some(to), priority, rule);
                self.arrived(to, following.as_ref());
            }
        }
        let wanted = self.cluster.replication;
        for Leaving { node, condition } in dropped {
            let rule = Rule::Surplus { members: view.replicas.len(), wanted };
            self.replace(Some(node), None, condition.priority(), rule);
        }
        stays
    }

    fn pair(&self) -> Pairing {
        let (cluster, view, choice) = (self.cluster, self.view, self.choice);
        let mut incoming: Vec<NodeId> = choice
            .members
            .iter()
            .copied()
            .filter(|node| !view.replicas.contains_key(node))
            .collect();
        incoming.sort_by_key(|node| (*node != choice.home, cluster.rank(view, *node)));
        let mut leaving: Vec<Leaving> = view
            .replicas
            .iter()
            .filter(|(node, _)| !choice.members.contains(*node))
            .map(|(node, corrupt)| Leaving {
                node: *node,
                condition: self.condition(*node, *corrupt),
            })
            .collect();
        // Full disks leave first, so that they are never half of a shrinking group.
        leaving.sort_by_key(|member| {
            let has_space = !cluster.constraints.is_full(member.node);
            (member.condition, has_space, member.node == view.group.home, member.node)
        });

        let urgent =
            leaving.partition_point(|member| member.condition.priority() == Priority::Repair);
        let unplaced = cluster.size.saturating_sub(choice.members.len());
        let empty = (incoming.len() + unplaced).saturating_sub(leaving.len());
        // An undersized group gets its missing members right after its dead or corrupt ones are replaced.
        let later = leaving.split_off(urgent);
        let mut slots: Vec<Option<Leaving>> = leaving.into_iter().map(Some).collect();
        slots.extend(repeat_n(None, empty));
        slots.extend(later.into_iter().map(Some));

        let mut rest: Vec<Leaving> =
            slots.split_off(incoming.len()).into_iter().flatten().collect();
        if incoming.first() == Some(&choice.home) {
            let zone = cluster.zone_name(choice.home);
            let first = slots[0].map(|member| member.condition);
            let mut equals =
                slots.iter().map_while(|slot| slot.filter(|it| Some(it.condition) == first));
            let at = equals.position(|member| cluster.zone_name(member.node) == zone).unwrap_or(0);
            slots[..=at].rotate_right(1);
        }
        let mut replacements = Vec::new();
        for leaving in slots {
            let zone = leaving.and_then(|leaving| cluster.zone_name(leaving.node));
            let same_zone = |node: &NodeId| zone.is_some() && cluster.zone_name(*node) == zone;
            // If the preferred leader is among the incoming nodes, it is always added first.
            let at = match incoming.first() {
                Some(first) if *first == choice.home => 0,
                _ => incoming.iter().position(same_zone).unwrap_or(0),
            };
            replacements.push((leaving, incoming.remove(at)));
        }
        // With fewer nodes than the replication factor, or without space for a copy, outgoing members may stay.
        let may_stay = if unplaced > 0 { rest.len() } else { cluster.replication - cluster.size };
        let stays = rest.split_off(rest.len().saturating_sub(may_stay));
        let stays = stays.into_iter().map(|member| member.node).collect();
        Pairing { replacements, dropped: rest, stays }
    }

    fn condition(&self, node: NodeId, corrupt: bool) -> Condition {
        match self.cluster.state(node) {
            NodeState::Dead => Condition::Dead,
            _ if corrupt => Condition::Corrupt,
            NodeState::Draining => Condition::Draining,
            NodeState::Up => Condition::Healthy,
        }
    }

    /// The steps that make the preferred leader lead, or `None` if it is unchanged and has the data.
    fn handover(&self, replacements: &[(Option<Leaving>, NodeId)]) -> Option<Handover> {
        let (group, home) = (self.view.group.id, self.choice.home);
        let ready = self.view.has_intact(home);
        let arrives = match replacements.first() {
            Some(first) if first.1 == home => Pairing::priority(first),
            _ => Priority::Repair,
        };
        let transfer = StepKind::Transfer { group, to: home };
        if home == self.view.group.home {
            let steps = vec![(transfer, Rule::Leads { node: home })];
            return (!ready).then_some(Handover { steps, priority: arrives, follows: true });
        }
        let (rule, cause) = self.why_rehomed();
        let rehome = StepKind::Rehome { group, home, lane: self.choice.lane };
        let steps = vec![(rehome, rule.clone()), (transfer, rule)];
        let priority = if ready { cause } else { cause.max(arrives) };
        Some(Handover { steps, priority, follows: !ready && priority == arrives })
    }

    fn why_rehomed(&self) -> (Rule, Priority) {
        let old = self.view.group.home;
        let leaves = !self.choice.members.contains(&old);
        let corrupt = self.view.replicas.get(&old) == Some(&true);
        match self.condition(old, corrupt) {
            Condition::Dead => (Rule::Dead { node: old }, Priority::Repair),
            Condition::Corrupt if leaves => (Rule::HomeLeaves { node: old }, Priority::Repair),
            Condition::Draining => (Rule::Draining { node: old }, Priority::Drain),
            _ if leaves => (Rule::HomeLeaves { node: old }, Priority::Rebalance),
            _ => {
                let rule = match self.uneven(&self.counts.homes, old, self.choice.home) {
                    Some((node, has, share)) if self.cluster.limits.is_some() => {
                        Rule::LedShards { node, has, share }
                    }
                    Some((node, has, quota)) => Rule::Homes { node, has, quota },
                    None => Rule::Exchange,
                };
                (
                    self.measured(Measure::Load, old, self.choice.home).unwrap_or(rule),
                    Priority::Rebalance,
                )
            }
        }
    }

    /// The reason for adding `to`, in place of `leaving` if there is one.
    fn reason(&self, leaving: Option<Leaving>, to: NodeId) -> Rule {
        let Some(Leaving { node, condition }) = leaving else {
            let members = self.view.replicas.len();
            return Rule::Undersized { members, wanted: self.cluster.size };
        };
        match condition {
            Condition::Dead => Rule::Dead { node },
            Condition::Corrupt => Rule::Corrupt { node },
            Condition::Draining => Rule::Draining { node },
            Condition::Healthy => self.why_moved(node, to),
        }
    }

    fn why_moved(&self, from: NodeId, to: NodeId) -> Rule {
        let cluster = self.cluster;
        let zones: BTreeSet<&str> = self
            .view
            .replicas
            .keys()
            .filter(|node| cluster.state(**node) == NodeState::Up)
            .filter_map(|node| cluster.zone_name(*node))
            .collect();
        let possible = cluster.zones.len().min(cluster.size);
        let widens = cluster.zone_name(to).is_some_and(|zone| !zones.contains(zone));
        if widens && zones.len() < possible {
            return Rule::Zones { used: zones.len(), possible };
        }
        if let Some(at) = cluster.position(to).filter(|at| self.counts.underused.contains(at)) {
            let (size, share) = self.counts.replicas[at];
            // Size is the plainer reason for a node that is also below its share of the data.
            if size >= share {
                return Rule::Leadable { node: to };
            }
        }
        if let Some(rule) = self.measured(Measure::Size, from, to) {
            return rule;
        }
        match self.uneven(&self.counts.replicas, from, to) {
            Some((node, has, share)) if cluster.limits.is_some() => {
                Rule::Copies { node, has, share }
            }
            Some((node, has, quota)) => Rule::Replicas { node, has, quota },
            None => Rule::Exchange,
        }
    }

    /// With stored figures, describes `from` if it is above its limit, or else `to` if it is below its share.
    fn measured(&self, measure: Measure, from: NodeId, to: NodeId) -> Option<Rule> {
        let Self { cluster, counts, .. } = self;
        let limits = cluster.limits.filter(|limits| limits.of(measure)[0].is_measured)?;
        let counts = if measure == Measure::Size { &counts.replicas } else { &counts.homes };
        let source = cluster.position(from)?;
        let is_above = counts[source].0 > limits.of(measure)[source].high;
        let node = if is_above { from } else { self.uneven(counts, from, to)?.0 };
        let groups = cluster.groups.iter().map(|view| view.group);
        Some(limits.describe(measure, groups, cluster.position(node)?, node))
    }

    /// Returns `(node, count, quota)` for `to` if it is below its quota, or else for `from` if it is above.
    fn uneven(
        &self,
        counts: &[(u64, u64)],
        from: NodeId,
        to: NodeId,
    ) -> Option<(NodeId, u64, u64)> {
        let describe = |node: NodeId| {
            let (has, quota) = counts[self.cluster.position(node)?];
            Some((node, has, quota))
        };
        let below_quota = describe(to).filter(|(_, has, quota)| has < quota);
        below_quota.or_else(|| describe(from).filter(|(_, has, quota)| has > quota))
    }

    /// Called once `node` has the data. If it is the new preferred leader, appends the steps that make it lead.
    fn arrived(&mut self, node: NodeId, following: Option<&Handover>) {
        if let Some(handover) = following.filter(|_| node == self.choice.home) {
            self.push_handover(handover, true);
        }
    }

    fn push_handover(&mut self, handover: &Handover, copies: bool) {
        for (kind, rule) in &handover.steps {
            let (rule, priority) = (rule.clone(), handover.priority);
            self.steps.push((copies, Step { kind: *kind, bytes: 0, rule, priority }));
        }
    }

    fn replace(
        &mut self,
        from: Option<NodeId>,
        to: Option<NodeId>,
        priority: Priority,
        rule: Rule,
    ) {
        let kind = StepKind::Replace { group: self.view.group.id, from, to };
        let bytes = to.map_or(0, |_| self.view.group.bytes);
        self.steps.push((true, Step { kind, bytes, rule, priority }));
    }
}
