//! W1: a shard's revision never decreases.
//!
//! - A reply's revision is at least that of every reply received before its request was sent. For a mutation it is
//!   strictly higher.
//! - A replica's revision never decreases within one boot. A replica that is re-created on a node has a new id.

use std::collections::BTreeMap;

use annulus_types::{ReplicaId, Revision, ShardId};

use super::Violation;

const RULE: &str = "W1 revisions never decrease";

#[derive(Default)]
pub(crate) struct Revisions {
    answered: BTreeMap<ShardId, Revision>,
    /// The last observed revision, by replica, boot count of its node, and shard.
    held: BTreeMap<(ReplicaId, u64, ShardId), Revision>,
}

impl Revisions {
    /// The highest revision returned to any client. Requests sent from now on must not get an older one.
    pub(crate) fn min_revision(&self, shard: ShardId) -> Revision {
        self.answered.get(&shard).copied().unwrap_or_default()
    }

    /// Checks a reply. `min_revision` is the value of [`Revisions::min_revision`] when the request was sent. `is_new`
    /// means that the request itself created `revision`.
    pub(crate) fn answered(
        &mut self,
        shard: ShardId,
        min_revision: Revision,
        revision: Revision,
        is_new: bool,
    ) -> Option<Violation> {
        let newest = self.answered.entry(shard).or_default();
        *newest = revision.max(*newest);
        if revision > min_revision || (revision == min_revision && !is_new) {
            return None;
        }
        let detail =
            format!("shard {shard} returned revision {revision} after revision {min_revision}");
        Some(Violation::new(RULE, detail))
    }

    /// Checks a replica's current revision.
    pub(crate) fn observed(
        &mut self,
        replica: ReplicaId,
        boot: u64,
        shard: ShardId,
        revision: Revision,
    ) -> Option<Violation> {
        let previous = self.held.insert((replica, boot, shard), revision);
        let previous = previous.filter(|previous| *previous > revision)?;
        let detail = format!(
            "shard {shard} of replica {replica} went back from revision {previous} to {revision}"
        );
        Some(Violation::new(RULE, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    #[test]
    fn reply_with_an_older_revision_than_an_earlier_reply_is_a_violation() {
        let mut revisions = Revisions::default();
        assert_eq!(revisions.min_revision(SHARD), Revision(0));
        assert!(revisions.answered(SHARD, Revision(0), Revision(0), false).is_none());
        assert!(revisions.answered(SHARD, Revision(0), Revision(5), true).is_none());
        let min_revision = revisions.min_revision(SHARD);
        assert_eq!(min_revision, Revision(5));
        assert!(revisions.answered(SHARD, min_revision, Revision(5), false).is_none());
        assert!(
            revisions.answered(SHARD, min_revision, Revision(5), true).is_some(),
            "two writes must not share a revision"
        );
        assert!(revisions.answered(SHARD, min_revision, Revision(4), false).is_some());
        let concurrent = revisions.answered(SHARD, Revision(0), Revision(3), true);
        assert!(concurrent.is_none(), "the request was sent before the newer reply arrived");
        assert_eq!(revisions.min_revision(SHARD), Revision(5));
    }

    #[test]
    fn replica_revision_may_decrease_only_across_a_restart() {
        let mut revisions = Revisions::default();
        assert!(revisions.observed(ReplicaId(1), 1, SHARD, Revision(5)).is_none());
        assert!(revisions.observed(ReplicaId(1), 2, SHARD, Revision(1)).is_none());
        assert!(revisions.observed(ReplicaId(1), 2, SHARD, Revision(0)).is_some());
        assert!(revisions.observed(ReplicaId(2), 2, SHARD, Revision(0)).is_none());
    }
}
