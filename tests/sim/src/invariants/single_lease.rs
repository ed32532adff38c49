//! R1: at most one replica of a group holds a valid leader lease at any time. Two holders would both serve linearizable
//! reads from local state and propose writes.

use std::collections::BTreeMap;

use annulus_types::{GroupId, NodeId};

use super::Violation;

const RULE: &str = "R1 one lease holder";

/// The node and term of a leader with a valid lease.
pub(crate) type Holder = (NodeId, u64);

/// Maps each group to its lease holder, given all leases that were valid at one instant. Fails if a group has two.
pub(crate) fn holders(open: &[(GroupId, Holder)]) -> Result<BTreeMap<GroupId, Holder>, Violation> {
    let mut holders = BTreeMap::new();
    for (group, holder) in open {
        if let Some((node, term)) = holders.insert(*group, *holder) {
            let (other, later) = holder;
            let detail = format!(
                "group {group}: lease valid at node {node} in term {term} and at node {other} in term {later}"
            );
            return Err(Violation::new(RULE, detail));
        }
    }
    Ok(holders)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_lease_holders_in_one_group_are_a_violation() {
        let open = |group, node| (GroupId(group), (NodeId(node), 5));
        assert_eq!(holders(&[open(1, 1), open(2, 2), open(3, 1)]).unwrap().len(), 3);
        let both = holders(&[open(1, 1), open(2, 2), open(1, 3)]).unwrap_err();
        assert!(both.detail.starts_with("group 1: lease valid at node 1"), "{both}");
    }
}
