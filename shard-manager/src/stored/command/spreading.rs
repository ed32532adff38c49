//! Decides when an upgraded cluster adopts the placement in which every node can lead its share.
//!
//! That placement may need splits and copies, which an upgrade must not cause. The cluster therefore adopts it when it
//! has to rebalance anyway, or when an operator applies a plan. A restart of a node is no such change.

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;

use crate::stored::state::id_of;

/// Sets `spreads_leaders` if `command`, which has turned `before` into `after`, calls for it. The command's entry must
/// have state machine version `SPREAD_VERSION`.
pub(crate) fn adopt_if_due(
    before: &v1::ManagerState,
    command: &v1::ManagerCommand,
    after: &mut v1::ManagerState,
) {
    let key = |node: &v1::NodeRecord| {
        let stores_data = node.info.as_ref().is_some_and(|info| info.storage);
        let is_kept = !node.draining && node.state() != v1::NodeState::Removed;
        (stores_data && is_kept).then(|| id_of(node))
    };
    let has_same_nodes = before.nodes.iter().filter_map(key).eq(after.nodes.iter().filter_map(key));
    let is_applied = matches!(&command.command, Some(Command::AddMoves(plan)) if plan.applied);
    if is_applied || !has_same_nodes {
        adopt(after);
    }
}

/// Predictions call this on a copy of the state. Without growth, the cluster cannot add the groups that it needs.
pub(crate) fn adopt(state: &mut v1::ManagerState) {
    if let Some(growth) = state.growth.as_mut().filter(|growth| growth.enabled) {
        growth.spreads_leaders = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::command::apply;
    use crate::stored::command::splits::spreads_leaders;
    use crate::stored::state::from_plan;
    use crate::testing::{node_of, plan_of};

    #[test]
    fn upgraded_cluster_adopts_the_placement_with_a_change_of_nodes_or_an_applied_plan() {
        let plan = |machine_version| v1::Plan { growth: true, machine_version, ..plan_of(5) };
        assert!(spreads_leaders(&from_plan(&plan(7)).unwrap()));
        let before = from_plan(&plan(6)).unwrap();
        let admit = |id| {
            let info = Some(v1::NodeInfo { peer_addr: "moved:1".to_owned(), ..node_of(id) });
            Command::Admit(v1::AdmitNode { info, incarnation: 7, ..Default::default() })
        };
        let change = |change| Command::ChangeNode(v1::NodeChange { node: 2, change: Some(change) });
        let table_version = before.table_version;
        let applied = v1::AddMoves { table_version, applied: true, ..Default::default() };
        for (command, adopts) in [
            (Command::Silent(v1::NodeSilent { node: 2, incarnation: 7 }), false),
            (admit(2), false),
            (change(v1::node_change::Change::Weight(200)), false),
            (admit(6), true),
            (change(v1::node_change::Change::Draining(true)), true),
            (Command::AddMoves(applied), true),
        ] {
            let command = v1::ManagerCommand { command: Some(command) };
            let (mut after, _) = apply(Some(&before), &command, 0).unwrap();
            adopt_if_due(&before, &command, &mut after);
            assert_eq!(spreads_leaders(&after), adopts, "{command:?}");
        }
    }
}
