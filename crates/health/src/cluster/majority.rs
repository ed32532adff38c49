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
    /// The nodes that do not report their voters in these groups. A node with a frozen or corrupt replica is not lost.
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

impl Cluster<'_> {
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

    /// The nodes that do not report their voters, if too few voters are running for the group to have a leader.
    pub(crate) fn missing_majority(
        &self,
        group: u64,
        members: &[v1::MemberRoute],
    ) -> Option<Vec<u32>> {
        let voters = || members.iter().filter(|member| !member.learner);
        let stopped = voters().filter(|member| self.running(group, member).is_none()).count();
        let missing = voters().filter(|it| !self.replicas.contains_key(&(group, it.replica)));
        (self.leader(group).is_none() && 2 * stopped >= voters().count())
            .then(|| missing.map(|member| member.node).collect())
    }
}
