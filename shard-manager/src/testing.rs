//! Test fixtures.

use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;

use crate::stored::command::{Outcome, Rejection, apply};

/// A node with the storage and manager roles and the default weight.
pub fn node_of(id: u32) -> v1::NodeInfo {
    v1::NodeInfo {
        id,
        peer_addr: format!("10.0.0.{id}:1"),
        weight: 100,
        storage: true,
        manager: true,
        ..Default::default()
    }
}

/// A bootstrap plan for equal nodes with ids from 1, each with data directory id 7.
pub fn plan_of(nodes: u32) -> v1::Plan {
    let node = |id| v1::PlannedNode { info: Some(node_of(id)), incarnation: 7 };
    v1::Plan {
        cluster_id: vec![1; 16].into(),
        era: 1,
        incarnation: 5,
        shards: 128,
        lanes: 4,
        replication: 3,
        nodes: (1..=nodes).map(node).collect(),
        machine_version: 0,
        growth: false,
        auth: None,
    }
}

pub fn put(
    state: &mut v1::ManagerState,
    command: Command,
    now_ms: u64,
) -> Result<Outcome, Rejection> {
    let command = v1::ManagerCommand { command: Some(command) };
    let (next, outcome) = apply(Some(&*state), &command, now_ms)?;
    *state = next;
    Ok(outcome)
}
