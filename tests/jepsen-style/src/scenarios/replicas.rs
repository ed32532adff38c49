//! Extracts from status replies the replicas that a node holds and the replicas assigned to it.
//!
//! A closed replica (corrupt, missing its state, or partly destroyed) is held but not open. A replica that is held but
//! not assigned is an *orphan*. The two sets legitimately differ during moves: the old replica remains until it is
//! retired, and the new one exists before it becomes a member.

use std::collections::BTreeSet;

use annulus_client::{OverviewReply, StatusReply};

/// A set of `(group, replica)` ids.
pub(super) type ReplicaSet = BTreeSet<(u64, u64)>;

/// The replicas that a node reports, and whether each is open. Empty if the node did not respond.
fn reported(status: &StatusReply, node: u32) -> impl Iterator<Item = ((u64, u64), bool)> {
    let mut nodes = status.nodes.iter();
    let own = nodes.find(|own| own.info.as_ref().is_some_and(|info| info.id == node));
    let replicas = own.into_iter().flat_map(|own| &own.replicas);
    replicas.map(|replica| ((replica.group, replica.replica), replica.halted.is_empty()))
}

/// The replicas that the node holds, including closed ones.
pub(super) fn held(status: &StatusReply, node: u32) -> ReplicaSet {
    reported(status, node).map(|(id, _)| id).collect()
}

/// The replicas that are open and have not halted.
pub(super) fn open(status: &StatusReply, node: u32) -> ReplicaSet {
    reported(status, node).filter(|(_, is_open)| *is_open).map(|(id, _)| id).collect()
}

/// The replicas that the routing table and the manager group assign to the node.
pub(super) fn assigned(status: &StatusReply, overview: &OverviewReply, node: u32) -> ReplicaSet {
    let groups = status.table.iter().flat_map(|table| &table.groups);
    let members =
        groups.flat_map(|group| group.members.iter().map(move |member| (group.id, member)));
    let manager = overview.manager.iter().map(|member| (0, member));
    let own = members.chain(manager).filter(|(_, member)| member.node == node);
    own.map(|(group, member)| (group, member.replica)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_replica_is_listed_as_held_but_not_as_open() {
        let mut status = StatusReply::default();
        for node in [1, 2] {
            status.nodes.push(Default::default());
            let own = status.nodes.last_mut().unwrap();
            own.info = Some(Default::default());
            own.info.as_mut().unwrap().id = node;
            for (group, halted) in [(7, ""), (8, "damage")] {
                own.replicas.push(Default::default());
                let replica = own.replicas.last_mut().unwrap();
                (replica.group, replica.replica) = (group, group * 10 + u64::from(node));
                replica.halted = halted.to_owned();
            }
        }
        assert_eq!(held(&status, 1), ReplicaSet::from([(7, 71), (8, 81)]));
        assert_eq!(open(&status, 1), ReplicaSet::from([(7, 71)]));
        assert!(held(&status, 3).is_empty());
    }

    #[test]
    fn assigned_replicas_include_that_of_the_manager_group() {
        let mut status = StatusReply::default();
        let table = status.table.insert(Default::default());
        table.groups.push(Default::default());
        let group = table.groups.last_mut().unwrap();
        group.id = 7;
        for node in [1, 2] {
            group.members.push(Default::default());
            let member = group.members.last_mut().unwrap();
            (member.node, member.replica) = (node, 70 + u64::from(node));
        }
        let mut overview = OverviewReply::default();
        overview.manager.push(Default::default());
        let member = overview.manager.last_mut().unwrap();
        (member.node, member.replica) = (2, 92);
        assert_eq!(assigned(&status, &overview, 1), ReplicaSet::from([(7, 71)]));
        assert_eq!(assigned(&status, &overview, 2), ReplicaSet::from([(0, 92), (7, 72)]));
    }
}
