//! Finds replicas that are catching up, and decides whether a node can be stopped.
//!
//! Under load every follower trails its leader by a few entries, so one sample of log positions proves nothing. A
//! replica counts as caught up once it has applied everything that its group had applied in a slightly earlier
//! sample, the *baseline*. This needs only fields that nodes of every release report.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::{Error, GroupId};
use serde::Serialize;

use super::Cluster;
use crate::text::commas;

/// The highest applied index of each group at one moment.
#[derive(Clone, Debug, Default)]
pub struct Baseline(BTreeMap<u64, u64>);

impl Baseline {
    #[must_use]
    pub fn of(reply: &v1::StatusReply) -> Self {
        let mut applied = BTreeMap::new();
        for replica in reply.nodes.iter().flat_map(|node| &node.replicas) {
            let index = applied.entry(replica.group).or_default();
            *index = replica.applied_index.max(*index);
        }
        Self(applied)
    }
}

/// A group that could become unavailable if the node were stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Blocker {
    pub group: u64,
    pub reason: String,
    /// Whether the group is too small to lose any voter, so that waiting does not help.
    pub permanent: bool,
}

impl<'a> Cluster<'a> {
    /// The members of every group, including the manager's.
    pub(crate) fn memberships(&self) -> impl Iterator<Item = (u64, &'a [v1::MemberRoute])> {
        let data = self.table.groups.iter().map(|group| (group.id, &group.members[..]));
        data.chain([(GroupId::MANAGER.0, &self.reply.manager[..])])
    }

    /// The member's own report, if its node responded and has that exact replica.
    pub(crate) fn reported(
        &self,
        group: u64,
        member: &v1::MemberRoute,
    ) -> Option<&'a v1::ReplicaStatus> {
        let (node, replica) = self.replicas.get(&(group, member.replica))?;
        (*node == member.node).then_some(*replica)
    }

    /// The same, if the replica is running.
    pub(crate) fn running(
        &self,
        group: u64,
        member: &v1::MemberRoute,
    ) -> Option<&'a v1::ReplicaStatus> {
        self.reported(group, member).filter(|replica| replica.halted.is_empty())
    }

    /// Whether the member is a running voter whose applied index is below the baseline.
    pub(crate) fn is_catching_up(&self, group: u64, member: &v1::MemberRoute) -> bool {
        let target = self.baseline.0.get(&group).copied().unwrap_or(0);
        !member.learner && self.running(group, member).is_some_and(|it| it.applied_index < target)
    }

    /// The node of each voter that is catching up.
    pub(crate) fn catching_up(&self) -> impl Iterator<Item = u32> {
        self.memberships().flat_map(move |(group, members)| {
            members.iter().filter(move |it| self.is_catching_up(group, it)).map(|it| it.node)
        })
    }

    /// Whether the log of a data group's voter on `node` ends below the baseline.
    pub(crate) fn lacks_data_entries(&self, node: u32) -> bool {
        for group in &self.table.groups {
            let target = self.baseline.0.get(&group.id).copied().unwrap_or(0);
            let voter = group.members.iter().find(|member| member.node == node && !member.learner);
            if let Some(replica) = voter.and_then(|voter| self.running(group.id, voter))
                && replica.last_index.max(replica.applied_index) < target
            {
                return true;
            }
        }
        false
    }

    /// The groups that could become unavailable without `node`, while the disks of the nodes in `hung` hang. Fails with
    /// `BadRequest` for an unknown node.
    pub fn blockers(&self, node: u32, hung: &[u32]) -> Result<Vec<Blocker>, Error> {
        let known: BTreeSet<u32> = self.nodes().iter().map(|node| node.id).collect();
        if !known.contains(&node) {
            let problem =
                format!("the cluster has no node {node}; its nodes are {}", commas(known));
            return Err(Error::bad_request("node", problem));
        }
        // The routing table may not list a new member yet.
        let hosted = self.memberships().filter(|(group, members)| {
            members.iter().any(|member| member.node == node)
                || self
                    .replicas_of(*group)
                    .any(|(at, replica)| at == node && replica.halted.is_empty())
        });
        Ok(hosted.filter_map(|(group, members)| self.blocker(node, hung, group, members)).collect())
    }

    fn blocker(
        &self,
        node: u32,
        hung: &[u32],
        group: u64,
        members: &[v1::MemberRoute],
    ) -> Option<Blocker> {
        let blocked = |reason: String| Some(Blocker { group, reason, permanent: false });
        let Some((leader, _)) = self.leader(group) else { return blocked("no leader".to_owned()) };
        if members.is_empty()
            || members.iter().any(|it| it.learner)
            || self.is_replacing_replica(group)
        {
            return blocked("a replica is being moved (see `kvctl moves`)".to_owned());
        }
        let others: Vec<_> = members.iter().filter(|member| member.node != node).collect();
        let Some(spare) = others.len().checked_sub(members.len() / 2 + 1) else {
            let reason = format!("too few replicas: has {}, needs at least 3", members.len());
            // The routing table of a wiped node omits the replicas that are being rebuilt on it.
            let stores = self.table.nodes.iter().filter(|info| info.storage).count();
            let will_grow = group != GroupId::MANAGER.0
                && stores >= 3
                && self.wanted.is_some_and(|wanted| wanted.data >= 3);
            return Some(Blocker { group, reason, permanent: !will_grow });
        };
        // A node with a full disk is of no use to its groups already, and may need a restart to get a larger one.
        let is_full = |id| self.nodes.get(&id).is_some_and(|status| status.is_disk_full());
        let problem = |member: &v1::MemberRoute| {
            let state = match self.running(group, member) {
                None if self.is_out_of_reach(member.node) => "is unreachable",
                None if !self.nodes.contains_key(&member.node) => "is down",
                None => "has no working replica",
                Some(_) if hung.contains(&member.node) => "has a hung disk",
                Some(_) if self.is_catching_up(group, member) => "is catching up",
                Some(replica) if replica.leader != Some(leader) => "has no contact with the leader",
                Some(_) if is_full(member.node) && !is_full(node) => "has a full disk",
                Some(_) => return None,
            };
            Some(format!("node {} {state}", member.node))
        };
        let problems: BTreeSet<String> = others.iter().copied().filter_map(problem).collect();
        if problems.len() > spare {
            return blocked(commas(problems));
        }
        let healthy = others.into_iter().filter(|member| problem(member).is_none());
        let healthy: Vec<u32> = healthy.map(|member| member.node).collect();
        let reaches_majority = |leader: &u32| {
            let reached = healthy.iter().filter(|voter| !self.is_link_down(*leader, **voter));
            2 * reached.count() > members.len()
        };
        if healthy.iter().any(reaches_majority) {
            return None;
        }
        blocked(format!(
            "links are down between the remaining nodes {}",
            commas(healthy.iter().collect::<BTreeSet<_>>())
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::reply;

    /// A status reply in which all replicas know their leader, node 3 lags by four entries and the manager has two
    /// voters.
    fn connected() -> v1::StatusReply {
        let mut reply = reply();
        for replica in reply.nodes.iter_mut().flat_map(|node| &mut node.replicas) {
            replica.leader = Some(if replica.group == 11 { 2 } else { 1 });
        }
        reply
    }

    fn reasons(reply: &v1::StatusReply, node: u32) -> Vec<String> {
        let baseline = Baseline::of(&connected());
        let blockers = Cluster::since(reply, &baseline).unwrap().blockers(node, &[]).unwrap();
        blockers.into_iter().filter(|it| it.group != 0).map(|it| it.reason).collect()
    }

    #[test]
    fn follower_that_reaches_an_earlier_applied_index_of_its_leader_is_caught_up() {
        let mut reply = connected();
        let baseline = Baseline::of(&reply);
        let status = Cluster::since(&reply, &baseline).unwrap().status();
        assert_eq!(status.groups.healthy, 0);
        assert_eq!((status.groups.catching_up, status.nodes[2].catching_up), (2, 2));
        assert_eq!(reasons(&reply, 2), ["node 3 is catching up"; 2]);
        assert_eq!(reasons(&reply, 3), [""; 0]);

        for replica in reply.nodes.iter_mut().flat_map(|node| &mut node.replicas) {
            replica.applied_index += 4;
        }
        assert_eq!(Cluster::since(&reply, &baseline).unwrap().status().groups.healthy, 2);
        assert_eq!(reasons(&reply, 2), [""; 0]);
    }

    #[test]
    fn node_cannot_be_stopped_while_another_voter_is_unavailable_or_a_replica_moves() {
        let after = |change: fn(&mut v1::StatusReply)| {
            let mut reply = connected();
            change(&mut reply);
            reasons(&reply, 3)
        };
        assert_eq!(after(|it| drop(it.nodes.remove(1))), ["node 2 is down", "no leader"]);
        assert_eq!(
            after(|it| it.nodes[1].replicas[0].halted = "corrupt".into()),
            ["node 2 has no working replica"]
        );
        assert_eq!(
            after(|it| it.nodes[1].replicas[0].leader = None),
            ["node 2 has no contact with the leader"]
        );
        assert_eq!(
            after(|it| it.nodes[1].is_disk_full = Some(true)),
            ["node 2 has a full disk"; 2]
        );
        let all_full = after(|it| it.nodes.iter_mut().for_each(|it| it.is_disk_full = Some(true)));
        assert_eq!(all_full, [""; 0]);
        let moving = after(|it| it.table.as_mut().unwrap().groups[0].members[1].learner = true);
        assert!(moving[0].contains("being moved"), "{moving:?}");
    }

    #[test]
    fn node_cannot_be_stopped_if_the_remaining_voters_have_no_link() {
        let mut reply = connected();
        reply.nodes[0].peers = vec![v1::PeerLink { node: 2, ..Default::default() }];
        assert_eq!(reasons(&reply, 3), ["links are down between the remaining nodes 1, 2"; 2]);
        reply.nodes[0].peers[0].round_trip_us = Some(300);
        assert_eq!(reasons(&reply, 3), [""; 0]);
    }

    #[test]
    fn only_the_node_with_a_hung_disk_can_be_stopped() {
        let reply = connected();
        let cluster = Cluster::new(&reply).unwrap();
        assert_eq!(cluster.blockers(1, &[3]).unwrap()[0].reason, "node 3 has a hung disk");
        assert_eq!(cluster.blockers(3, &[3]).unwrap(), []);
    }

    #[test]
    fn waiting_helps_if_a_small_group_has_nodes_to_grow_on() {
        for (data, permanent) in [(3, false), (2, true)] {
            let mut reply = connected();
            reply.nodes[0].wanted_voters = Some(v1::WantedVoters { data, manager: 1 });
            reply.table.as_mut().unwrap().groups[0].members.truncate(2);
            let blockers = Cluster::new(&reply).unwrap().blockers(1, &[]).unwrap();
            assert_eq!((blockers[0].group, blockers[0].permanent), (10, permanent));
        }
    }

    #[test]
    fn node_cannot_be_stopped_if_it_is_one_of_only_two_manager_voters() {
        let reply = connected();
        let cluster = Cluster::new(&reply).unwrap();
        assert!(matches!(
            cluster.blockers(1, &[]).unwrap()[..],
            [Blocker { group: 0, permanent: true, .. }]
        ));
        assert!(
            cluster.blockers(9, &[]).unwrap_err().to_string().contains("its nodes are 1, 2, 3")
        );
    }
}
