//! W8, L5: nodes stop and replicas halt only because of an injected fault.
//!
//! A failed sync is a valid reason, and the node must then stop. A full disk or a corrupt table may stop a node too.
//! Corruption may halt only the replicas that it affects (E7).

use annulus_types::{GroupId, NodeId};

use super::Violation;

const RULE: &str = "W8 no unexpected stops";

/// Reports a process that stopped although no fault was injected into it.
pub(crate) fn stopped(node: NodeId, reason: &str) -> Violation {
    Violation::new(RULE, format!("node {node} stopped unexpectedly: {reason}"))
}

/// Reports a process that failed to start from its machine's disk.
pub(crate) fn did_not_start(node: NodeId, reason: &str) -> Violation {
    Violation::new(RULE, format!("node {node} did not start: {reason}"))
}

/// Reports a violation if a replica has halted. Do not call this for a process that an injected fault is killing.
pub(crate) fn halted(node: NodeId, group: GroupId, reason: Option<&str>) -> Option<Violation> {
    let reason = reason?;
    Some(Violation::new(RULE, format!("group {group} on node {node} has halted: {reason}")))
}

/// Reports a process that kept running after a log failure. It must stop, because it can no longer sync writes (L9).
pub(crate) fn outlived_its_log(node: NodeId) -> Violation {
    Violation::new(RULE, format!("node {node} kept running after its log failed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halted_replica_is_a_violation() {
        assert!(halted(NodeId(1), GroupId(2), None).is_none());
        let found = halted(NodeId(1), GroupId(2), Some("apply failed"));
        assert!(found.is_some_and(|found| found.detail.ends_with("has halted: apply failed")));
    }
}
