//! Counts voters: finds the groups that have too few, and those that cannot elect a leader because half or more of
//! theirs are not running.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_types::GroupId;
use serde::Serialize;

use super::Cluster;

/// The data groups without a majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LostMajority {
    pub groups: Vec<u64>,
    /// The number of shards in these groups.
    pub shards: usize,
    /// The nodes that do not report their voters in these groups. A node with a frozen or corrupt replica is not lost,
    /// nor is one that is only out of reach.
    pub nodes: Vec<u32>,
    /// Whether the manager's group still has a majority.
    pub has_manager: bool,
}

/// The numbers that the manager's leader reports, or else another of its replicas.
pub(super) fn wanted_voters(reply: &v1::StatusReply) -> Option<v1::WantedVoters> {
    let reports =
        reply.nodes.iter().filter_map(|it| Some((it.info.as_ref()?.id, it.wanted_voters?)));
    reports.max_by_key(|(id, _)| Some(*id) == reply.manager_leader).map(|(_, wanted)| wanted)
}

/// How a group can get its corrupt or closed replicas back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Repair {
    /// It has a majority and an intact copy.
    Automatic,
    /// It lacks one of them, and a node that is down may have it.
    StartNodes,
    /// It has an intact copy, but too few to elect a leader or to replace the others.
    Recover,
    /// All its replicas are corrupt.
    Salvage,
}

impl Cluster<'_> {
    /// Whether the member is running, or is only distrusted.
    fn votes(&self, group: u64, member: &v1::MemberRoute) -> bool {
        self.reported(group, member).is_some_and(|it| it.halted.is_empty() || it.is_distrusted)
    }

    /// Whether a majority of the group's voters have reported that they vote.
    #[must_use]
    pub fn has_reported_majority(&self, group: u64) -> bool {
        let Some((_, members)) = self.memberships().find(|(id, _)| *id == group) else {
            return false;
        };
        let voters = || members.iter().filter(|member| !member.learner);
        2 * voters().filter(|member| self.votes(group, member)).count() > voters().count()
    }

    /// Whether a majority votes, and one of them is intact. A voter that is only out of reach may do both.
    fn can_elect(&self, group: u64, members: &[v1::MemberRoute]) -> bool {
        let voters = || members.iter().filter(|member| !member.learner);
        let unseen = voters().filter(|member| self.is_out_of_reach(member.node)).count();
        let voting = voters().filter(|member| self.votes(group, member)).count();
        2 * (voting + unseen) > voters().count()
            && (unseen > 0 || voters().any(|member| self.running(group, member).is_some()))
    }

    /// Whether too few of the manager's voters are known to be running.
    #[must_use]
    pub fn may_have_lost_manager(&self) -> bool {
        if self.has_manager_leader() {
            return false;
        }
        if self.reply.manager.is_empty() {
            let ids = || self.table.nodes.iter().map(|info| info.id);
            // The voters are unknown, so only a fault that is confined to links rules the loss out.
            return ids().any(|id| !self.was_heard(id))
                || !ids().any(|id| self.is_out_of_reach(id));
        }
        !self.can_elect(GroupId::MANAGER.0, &self.reply.manager)
    }

    pub(crate) fn repair_of(&self, group: u64, members: &[v1::MemberRoute]) -> Repair {
        let voters = || members.iter().filter(|member| !member.learner);
        let intact = voters().filter(|member| self.running(group, member).is_some()).count();
        // One voter of two cannot be replaced.
        let can_heal = self.leader(group).is_some() && (voters().count(), intact) != (2, 1);
        if members.is_empty() || voters().any(|it| self.reported(group, it).is_none()) {
            if 2 * intact > voters().count() { Repair::Automatic } else { Repair::StartNodes }
        } else if can_heal || 2 * intact > voters().count() {
            Repair::Automatic
        } else if intact > 0 {
            Repair::Recover
        } else {
            Repair::Salvage
        }
    }

    /// A group in which `node` votes, and that has no leader or no intact majority on other nodes. Distrusted voters do
    /// not count, because the manager may close them at any moment. Nor do those that are catching up.
    pub(crate) fn group_that_needs(&self, node: u32) -> Option<u64> {
        let needs = |(group, members): &(u64, &[v1::MemberRoute])| {
            let voters = || members.iter().filter(|member| !member.learner);
            let others = voters().filter(|it| {
                it.node != node
                    && self.running(*group, it).is_some()
                    && !self.is_catching_up(*group, it)
            });
            voters().any(|it| it.node == node && self.votes(*group, it))
                && (self.leader(*group).is_none() || 2 * others.count() <= voters().count())
        };
        self.memberships().find(needs).map(|(group, _)| group)
    }

    /// Whether a replica that is in service leads the group, with or without a lease.
    pub(crate) fn has_intact_leader(&self, group: u64) -> bool {
        self.replicas_of(group).any(|(_, it)| it.role() == v1::Role::Leader && it.halted.is_empty())
    }

    /// The data groups in which at least half of the voters are out of service, although their nodes run.
    #[must_use]
    pub fn mostly_corrupt_groups(&self) -> Vec<u64> {
        let groups = self.table.groups.iter().filter(|group| {
            let voters = || group.members.iter().filter(|member| !member.learner);
            let reports = voters().filter_map(|it| self.reported(group.id, it));
            2 * reports.filter(|it| !it.halted.is_empty()).count() >= voters().count().max(1)
        });
        groups.map(|group| group.id).collect()
    }

    /// The groups whose replica on `node` is missing, out of service or still a learner. `None` if any group has no
    /// leader.
    #[must_use]
    pub fn unrepaired_groups(&self, node: u32) -> Option<Vec<u64>> {
        let mut unrepaired = Vec::new();
        for (group, members) in self.memberships() {
            self.leader(group)?;
            let mut own = members.iter().filter(|member| member.node == node);
            if own.any(|member| member.learner || self.running(group, member).is_none()) {
                unrepaired.push(group);
            }
        }
        Some(unrepaired)
    }

    /// The number of voters and the number wanted, if the former is lower. `None` also if either is unknown.
    pub(crate) fn too_few_voters(
        &self,
        group: u64,
        members: &[v1::MemberRoute],
    ) -> Option<(usize, usize)> {
        let is_manager = group == GroupId::MANAGER.0;
        let wanted = self.wanted.map(|it| if is_manager { it.manager } else { it.data });
        let (has, wanted) = (members.iter().filter(|it| !it.learner).count(), wanted? as usize);
        (1..wanted).contains(&has).then_some((has, wanted))
    }

    /// Returns `None` if every data group has a leader or enough voters to elect one.
    #[must_use]
    pub fn lost_majority(&self) -> Option<LostMajority> {
        let (mut groups, mut shards, mut nodes) = (Vec::new(), 0, BTreeSet::new());
        for group in &self.table.groups {
            if let Some(missing) = self.missing_majority(group.id, &group.members) {
                groups.push(group.id);
                shards += self.hosted.get(&group.id).map_or(0, Vec::len);
                nodes.extend(missing);
            }
        }
        let has_manager = self.reply.overview.is_some()
            || self.missing_majority(GroupId::MANAGER.0, &self.reply.manager).is_none();
        let nodes = nodes.into_iter().collect();
        (!groups.is_empty()).then_some(LostMajority { groups, shards, nodes, has_manager })
    }

    /// The nodes that do not report their voters, if the group lacks the majority or the intact copy for a leader.
    pub(crate) fn missing_majority(
        &self,
        group: u64,
        members: &[v1::MemberRoute],
    ) -> Option<Vec<u32>> {
        let voters = || members.iter().filter(|member| !member.learner);
        let missing = voters().filter(|it| !self.replicas.contains_key(&(group, it.replica)));
        let missing = missing.filter(|member| !self.is_out_of_reach(member.node));
        (self.leader(group).is_none() && !self.can_elect(group, members))
            .then(|| missing.map(|member| member.node).collect())
    }
}
