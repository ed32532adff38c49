//! The advice for a node that is lost for good. It names only steps that can succeed in the cluster's present state.

use annulus_proto::v1;
use annulus_types::GroupId;

use crate::cluster::Cluster;
use crate::sample::Sample;

/// One running node is enough to join. The others are in case it fails.
const MAX_JOIN_ADDRESSES: usize = 3;

/// The flags with which node `id` joins the other nodes from an empty data directory.
pub fn join_flags(cluster: &Cluster<'_>, id: u32) -> String {
    let nodes = cluster.nodes();
    let running =
        nodes.iter().filter(|node| node.id != id && matches!(node.state, "up" | "draining"));
    let peers: Vec<&str> =
        running.take(MAX_JOIN_ADDRESSES).map(|node| node.peer_addr.as_str()).collect();
    format!("--node-id {id} --join {}", peers.join(",").escape_debug())
}

/// Completes the sentence "If it is lost for good, ...".
pub fn advice(sample: &Sample, cluster: &Cluster<'_>, id: u32) -> String {
    // A replacement needs the manager to admit it, and each group's leader to fill it.
    if cluster.may_have_lost_manager() {
        return "see the finding `no-manager` first.".to_owned();
    }
    if cluster.lost_majority().is_some_and(|lost| lost.nodes.contains(&id)) {
        return "see the finding `no-leader` first.".to_owned();
    }
    if sample.has_waiting_repair() {
        return "see the finding `repair-needs-space`.".to_owned();
    }
    let nodes = cluster.nodes();
    let replace = format!(
        "start a replacement with an empty data directory and `{}`",
        join_flags(cluster, id)
    );

    let is_up = |id: u32| nodes.iter().any(|node| node.id == id && node.state == "up");
    let mut condition = "";
    for (group, members) in cluster.memberships() {
        let is_member = |id: u32| members.iter().any(|member| member.node == id);
        if !is_member(id) {
            continue;
        }
        let can_take_over = |node: &v1::NodeInfo| {
            let has_role = if group == GroupId::MANAGER.0 { node.manager } else { node.storage };
            has_role && is_up(node.id) && !is_member(node.id)
        };
        // The replica cannot move, so a removal would be refused for ever.
        if !sample.members().any(can_take_over) {
            return format!("{replace}.");
        }
        condition = " once its replicas have moved";
    }
    format!("{replace}, or run `kvctl node remove {id}`{condition}.")
}
