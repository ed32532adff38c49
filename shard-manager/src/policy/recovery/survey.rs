//! Finds the groups that have lost their majority, and validates an operator's request. Pure.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::limits::RECOVERY_EPOCH_GAP;
use annulus_types::{Error, GroupId};

use super::tied_groups::with_tied_groups;
use crate::policy::executor::MOVE_TIMEOUT_MS;
use crate::policy::observed::merge_reports::sealed_groups;
use crate::policy::observed::{ObservedState, REPORT_TTL_MS, ReplicaObservation};
use crate::stored::state::{StateExt, id_of, is_up, members_on, reported_members};

/// The stored and the observed state at one moment.
#[derive(Clone, Copy)]
pub(super) struct Survey<'a> {
    pub state: &'a v1::ManagerState,
    pub observed: &'a ObservedState,
    pub now_ms: u64,
}

/// The highest known epoch of a shard, and the group that has it.
#[derive(Clone, Copy)]
pub(super) struct Owner {
    pub slice: u32,
    pub epoch: u64,
    pub group: u64,
}

impl<'a> Survey<'a> {
    /// Validates the request. Returns the groups to rebuild, and the command that starts their recovery.
    pub fn assess(
        self,
        request: &v1::RecoverRequest,
    ) -> Result<(v1::RecoverReply, v1::StartRecovery), Error> {
        let lost = &request.lost;
        lost.iter().try_for_each(|id| self.check_lost(*id))?;
        if let Some(node) = self.unreported_node() {
            return Err(Error::not_ready(format!("waiting for a heartbeat from node {node}")));
        }
        let groups = self.stuck_groups(lost, true);
        if let Some(node) = self.missing_survivor(groups.iter().copied(), lost) {
            let message = format!(
                "node {node} is down and may have the newest copy of a lost group: start it, or list it too"
            );
            return Err(Error::bad_request("lost", message));
        }
        let abandoned = self.state.recovery.iter().flat_map(|it| &it.abandoned);
        let all = groups.iter().chain(abandoned).copied().collect();
        let reply = v1::RecoverReply { groups: self.describe(&all), ..Default::default() };
        let start = v1::StartRecovery {
            lost: lost.clone(),
            groups: groups.into_iter().collect(),
            allow_empty: request.allow_empty,
            table_version: self.state.table_version,
        };
        Ok((reply, start))
    }

    fn check_lost(self, id: u32) -> Result<(), Error> {
        let Some(node) = self.state.node(id) else {
            // An adoption forgets removed nodes, but not their replicas.
            let is_member = |group| members_on(group, id).next().is_some();
            if self.was_declared_lost(id) || self.state.groups.iter().any(is_member) {
                return Ok(());
            }
            return Err(Error::bad_request("lost", format!("there is no node {id}")));
        };
        let is_alive = is_up(node) && self.is_reporting(node);
        if is_alive && node.lost.is_empty() && !self.was_declared_lost(id) {
            let message = format!("node {id} is alive and has its data: list only lost nodes");
            return Err(Error::bad_request("lost", message));
        }
        Ok(())
    }

    fn was_declared_lost(self, node: u32) -> bool {
        self.state.recovery.as_ref().is_some_and(|it| it.lost.contains(&node))
    }

    pub fn is_reporting(self, node: &v1::NodeRecord) -> bool {
        self.observed.heartbeat_age_ms(node, self.now_ms).is_some_and(|ms| ms <= REPORT_TTL_MS)
    }

    pub fn up_nodes(self) -> impl Iterator<Item = &'a v1::NodeRecord> {
        self.state.nodes.iter().filter(|node| is_up(node))
    }

    /// A node that counts as up but has no fresh heartbeat, so that its replicas are unknown.
    pub fn unreported_node(self) -> Option<u32> {
        self.up_nodes().find(|node| !self.is_reporting(node)).map(id_of)
    }

    pub fn reports(self) -> impl Iterator<Item = &'a ReplicaObservation> {
        self.observed.fresh(self.state, self.now_ms)
    }

    pub fn reports_of(self, group: u64) -> impl Iterator<Item = &'a ReplicaObservation> {
        self.reports().filter(move |seen| seen.report.group == group)
    }

    pub fn has_leader(self, group: u64) -> bool {
        self.reports_of(group).any(|seen| seen.report.gate_open)
    }

    /// The pending rebuilds whose node still has the data directory for which they were chosen.
    pub fn rebuilds(self) -> impl Iterator<Item = &'a v1::PendingRebuild> {
        let all = self.state.recovery.iter().flat_map(|it| &it.rebuilds);
        all.filter(move |it| {
            self.state.node(it.node).is_some_and(|node| node.incarnation == it.incarnation)
        })
    }

    /// The group's newest known members, and whether that membership is joint.
    fn membership(self, group: u64) -> (Vec<v1::MemberRoute>, bool) {
        let stored = self.state.group(group);
        let stored_index = stored.map_or(0, |record| record.membership_index);
        let reports = self.reports_of(group).map(|seen| &seen.report);
        let newer =
            reports.filter(|it| !it.seats.is_empty() && it.membership_index >= stored_index);
        let Some(report) = newer.max_by_key(|it| it.membership_index) else {
            return (stored.map(|record| record.members.clone()).unwrap_or_default(), false);
        };
        (reported_members(report), report.joint)
    }

    /// Whether the member's data directory is gone, given that the nodes in `lost` are about to be declared lost.
    fn is_gone(self, member: v1::MemberRoute, lost: &[u32]) -> bool {
        let v1::MemberRoute { node: id, replica, .. } = member;
        match self.state.node(id).map(v1::NodeRecord::state) {
            None | Some(v1::NodeState::Removed) => true,
            _ if self.state.is_lost(replica) => true,
            Some(v1::NodeState::Down) => lost.contains(&id),
            // The manager has not marked the replica as lost if it learned of the group after the node had rejoined.
            Some(v1::NodeState::Up) => {
                (lost.contains(&id) || self.was_declared_lost(id))
                    && self.observed.replica(id, replica, self.now_ms).is_none_or(|it| it.absent)
            }
        }
    }

    /// The stored or reported data groups that are not abandoned yet, and can never have a majority with an intact copy
    /// again, or that a merge ties to such a group.
    pub fn lost_groups(self, lost: &[u32]) -> BTreeSet<u64> {
        self.stuck_groups(lost, false)
    }

    /// Groups that have lost no node count only `with_corrupt`, because an operator must have seen them.
    fn stuck_groups(self, lost: &[u32], with_corrupt: bool) -> BTreeSet<u64> {
        let stored = self.state.groups.iter().map(|group| group.id);
        let mut groups: BTreeSet<u64> =
            stored.chain(self.reports().map(|seen| seen.report.group)).collect();
        let abandoned = self.state.recovery.iter().flat_map(|it| &it.abandoned).copied();
        let abandoned: BTreeSet<u64> = abandoned.collect();
        for other in abandoned.iter().copied().chain(self.rebuilds().map(|it| it.group)) {
            groups.remove(&other);
        }
        groups.remove(&GroupId::MANAGER.0);
        let bad = self.observed.reported(self.state);
        let bad = bad.filter(|it| it.absent || !it.report.halted.is_empty()).map(|it| &it.report);
        let bad: BTreeMap<u64, &v1::GroupReport> = bad.map(|it| (it.replica, it)).collect();
        let sealed = sealed_groups(self.state, self.observed);
        groups.retain(|&group| {
            let (mut voters, is_joint) = self.membership(group);
            voters.retain(|member| !member.learner);
            let left: Vec<_> = voters.iter().filter(|it| !self.is_gone(**it, lost)).collect();
            let damaged: Vec<_> = left.iter().filter_map(|it| bad.get(&it.replica)).collect();
            let voting = left.len() - damaged.iter().filter(|it| !it.is_distrusted).count();
            let cannot_elect = voting * 2 <= voters.len() || damaged.len() == left.len();
            // A report does not show which half of a joint membership a voter is in.
            let is_stuck = cannot_elect || (is_joint && !self.has_leader(group));
            // One voter of two cannot be replaced, and a corrupt leader cannot bring a stale replica up to date.
            // A sealed group replaces no voter (M6).
            let cannot_heal = voters.len() == 2
                || sealed.contains(&group)
                || self.observed.unsettled_ms(group, self.now_ms) >= MOVE_TIMEOUT_MS;
            let is_corrupt = with_corrupt
                && (cannot_elect || cannot_heal)
                && damaged.iter().any(|it| !it.frozen);
            // Without known voters, the group is a child that no replica has opened.
            voters.is_empty() || (left.len() < voters.len() && is_stuck) || is_corrupt
        });
        &with_tied_groups(self, &groups | &abandoned) - &abandoned
    }

    /// The members of the group that may still exist, whether or not their nodes report them.
    pub fn survivors(self, group: u64) -> Vec<v1::MemberRoute> {
        let mut members = self.membership(group).0;
        members.retain(|member| {
            let node = self.state.node(member.node);
            node.is_some_and(|node| node.state() != v1::NodeState::Removed)
                && !self.state.is_lost(member.replica)
        });
        members
    }

    /// A node that is down, but not lost, and is a member of one of the groups.
    pub fn missing_survivor(self, groups: impl Iterator<Item = u64>, lost: &[u32]) -> Option<u32> {
        let mut nodes = groups.flat_map(|group| self.survivors(group)).map(|it| it.node);
        nodes.find(|node| !lost.contains(node) && !self.state.node(*node).is_some_and(is_up))
    }

    /// The owner of each shard by shard id, according to the table, the reports, and the groups in `frozen`.
    pub fn owners<'b>(
        self,
        frozen: impl Iterator<Item = (u64, &'b [v1::ShardEpoch])>,
    ) -> BTreeMap<u64, Owner> {
        let owner =
            |it: &v1::ShardRoute| Owner { slice: it.slice, epoch: it.epoch, group: it.group };
        let mut owners: BTreeMap<u64, Owner> =
            self.state.shards.iter().map(|route| (route.id, owner(route))).collect();
        let mut claim = |group: u64, shards: &[v1::ShardEpoch]| {
            for &v1::ShardEpoch { shard, epoch } in shards {
                if let Some(known) = owners.get_mut(&shard).filter(|known| known.epoch < epoch) {
                    (known.epoch, known.group) = (epoch, group);
                }
            }
        };
        self.reports().for_each(|seen| claim(seen.report.group, &seen.report.shards));
        frozen.for_each(|(group, shards)| claim(group, shards));
        owners
    }

    /// Describes those of the groups that own shards. Only freezing a replica shows which shards it really has.
    fn describe(self, groups: &BTreeSet<u64>) -> Vec<v1::LostGroup> {
        let mut described: BTreeMap<u64, v1::LostGroup> = BTreeMap::new();
        let holds_data = |seen: &&ReplicaObservation| {
            let report = &seen.report;
            // The shards of other closed replicas are unknown.
            let may_have_shards = !report.frozen && (seen.absent || report.last_index > 0);
            !report.is_distrusted
                && !report.is_empty
                && (!report.shards.is_empty() || may_have_shards)
        };
        let copies = self.reports().filter(|seen| groups.contains(&seen.report.group));
        let copies: Vec<&ReplicaObservation> = copies.filter(holds_data).collect();
        // A source stops reporting its shards before the new group starts to.
        let sources = self.rebuilds().flat_map(|it| &it.command).filter(|it| it.source_group != 0);
        let given: BTreeSet<u64> = sources.flat_map(|it| &it.shards).map(|it| it.shard).collect();
        // Release 0.1.3 does not list the shards of its spare copies.
        let has_unlisted_spare = copies.iter().any(|ReplicaObservation { report, .. }| {
            let is_unlisted = report.shards.is_empty() && report.seal.is_none();
            is_unlisted && self.state.group(report.group).is_none()
        });
        for (shard, Owner { slice, group, epoch }) in self.owners(std::iter::empty()) {
            if !groups.contains(&group) {
                continue;
            }
            let (home, lane) = self.state.group(group).map_or((0, 0), |it| (it.home, it.lane));
            let new = || v1::LostGroup { group, home, lane, ..Default::default() };
            let entry = described.entry(group).or_insert_with(new);
            entry.slices.push(slice);
            let mut newest = given.contains(&shard).then_some(epoch);
            let mut has_copy = newest.is_some();
            for ReplicaObservation { report, node, .. } in &copies {
                let mut held = report.shards.iter().chain(&report.part);
                let listed = held.find(|it| it.shard == shard).map(|it| it.epoch);
                // A member that does not list the shard may have it, but does not rule out the use of a spare copy.
                if listed.is_some() || report.group == group {
                    (has_copy, newest) = (true, newest.max(listed));
                    entry.survivors.push(*node);
                    entry.last_write_ms = entry.last_write_ms.max(report.last_write_ms);
                }
            }
            let is_outdated = |copy: u64| copy / RECOVERY_EPOCH_GAP < epoch / RECOVERY_EPOCH_GAP;
            if !has_copy {
                entry.empty_slices.push(slice);
            } else if newest.or(has_unlisted_spare.then_some(0)).is_some_and(is_outdated) {
                entry.outdated_slices.push(slice);
            }
        }
        for entry in described.values_mut() {
            entry.slices.sort_unstable();
            entry.empty_slices.sort_unstable();
            entry.outdated_slices.sort_unstable();
            entry.survivors.sort_unstable();
            entry.survivors.dedup();
        }
        described.into_values().collect()
    }
}
