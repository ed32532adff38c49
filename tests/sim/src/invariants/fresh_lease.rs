//! R1 b: a leader that grants reads under its lease has applied every write that a client has seen.
//!
//! A new leader's lease becomes valid only after it has applied an entry of its own term, and so all earlier entries.

use annulus_types::{NodeId, Revision, ShardId};

use super::Violation;

const RULE: &str = "R1 the lease holder is up to date";

/// Checks a shard on a leader that grants reads. `held` is the revision that the leader has applied, and
/// `acknowledged` is the highest revision returned to any client.
pub(crate) fn check(
    node: NodeId,
    shard: ShardId,
    held: Revision,
    acknowledged: Revision,
) -> Option<Violation> {
    if held >= acknowledged {
        return None;
    }
    let detail = format!(
        "shard {shard}: lease holder {node} has applied {held}, but {acknowledged} was acknowledged"
    );
    Some(Violation::new(RULE, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_holder_that_lacks_an_acknowledged_write_is_a_violation() {
        let checked = |held| check(NodeId(1), ShardId(2), Revision(held), Revision(4)).is_some();
        assert!(!checked(4) && !checked(5));
        assert!(checked(3) && checked(0));
    }
}
