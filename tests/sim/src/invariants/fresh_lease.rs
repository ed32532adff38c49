//! R1 b: a leader with a valid lease has applied every acknowledged write.
//!
//! A new leader's lease becomes valid only after it has applied an entry of its own term, and so all earlier entries.

use annulus_types::{NodeId, Revision, ShardId};

use super::Violation;

const RULE: &str = "R1 the lease holder is up to date";

/// Checks a shard on a leader with a valid lease. `held` is the revision that the leader has applied, and
/// `acknowledged` is the highest revision returned to any client.
pub(crate) fn check(
    node: NodeId,
    shard: ShardId,
    held: Option<Revision>,
    acknowledged: Revision,
) -> Option<Violation> {
    if held.unwrap_or_default() >= acknowledged {
        return None;
    }
    let held = held.map_or_else(|| "nothing".to_owned(), |held| format!("revision {held}"));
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
        let checked = |held, acknowledged| {
            check(NodeId(1), ShardId(2), held, Revision(acknowledged)).is_some()
        };
        assert!(
            !checked(None, 0) && !checked(Some(Revision(4)), 4) && !checked(Some(Revision(5)), 4)
        );
        assert!(checked(Some(Revision(3)), 4) && checked(None, 1));
    }
}
