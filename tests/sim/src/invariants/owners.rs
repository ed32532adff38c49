//! S3, S6, M2: a split or merge hands a shard over completely, and only once.
//!
//! - One group hosts each epoch of a shard, on all nodes and across restarts.
//! - At any time, at most one group has a leader that grants reads of a shard.
//! - No epoch reaches a higher revision than any that a later epoch has had. Otherwise the parent has written to a
//!   shard that it gave away, or the child has started without some of the parent's writes.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::{Epoch, GroupId, Revision, ShardId};

use super::Violation;

const RULE: &str = "S6 one group writes each shard";

/// The group that hosts one epoch of a shard, and the range of revisions seen on its replicas.
struct Tenure {
    group: GroupId,
    lowest: Revision,
    highest: Revision,
}

#[derive(Default)]
pub(crate) struct Owners {
    shards: BTreeMap<ShardId, BTreeMap<Epoch, Tenure>>,
    groups: BTreeSet<GroupId>,
}

impl Owners {
    /// Checks the state of a shard on one replica of `group`.
    pub(crate) fn observed(
        &mut self,
        group: GroupId,
        shard: ShardId,
        epoch: Epoch,
        revision: Revision,
    ) -> Option<Violation> {
        self.groups.insert(group);
        let epochs = self.shards.entry(shard).or_default();
        let own =
            epochs.entry(epoch).or_insert(Tenure { group, lowest: revision, highest: revision });
        if own.group != group {
            let detail = format!(
                "groups {} and {group} both host epoch {epoch} of shard {shard}",
                own.group
            );
            return Some(Violation::new(RULE, detail));
        }
        (own.lowest, own.highest) = (own.lowest.min(revision), own.highest.max(revision));
        let mut pairs = epochs.values().zip(epochs.values().skip(1));
        let (older, newer) = pairs.find(|(older, newer)| older.highest > newer.lowest)?;
        let detail = format!(
            "shard {shard} reached revision {} in group {}, but was at {} in the later group {}",
            older.highest, older.group, newer.lowest, newer.group
        );
        Some(Violation::new(RULE, detail))
    }

    /// The data groups seen so far, sorted by id.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.groups.iter().copied().collect()
    }
}

/// Checks the shards of all leaders that grant reads at one instant.
pub(crate) fn check_serving(mut served: Vec<(ShardId, GroupId)>) -> Option<Violation> {
    served.sort_unstable();
    served.dedup();
    let pair = served.windows(2).find(|pair| pair[0].0 == pair[1].0)?;
    let ((shard, one), (_, other)) = (pair[0], pair[1]);
    Some(Violation::new(RULE, format!("groups {one} and {other} both serve shard {shard}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks observations of one shard, given as group, epoch and revision.
    fn is_violation(observations: &[(u64, u64, u64)]) -> bool {
        let mut owners = Owners::default();
        observations.iter().any(|&(group, epoch, revision)| {
            owners.observed(GroupId(group), ShardId(0), Epoch(epoch), Revision(revision)).is_some()
        })
    }

    #[test]
    fn two_serving_groups_are_a_violation() {
        let checked = |served: [(u64, u64); 3]| {
            check_serving(served.map(|(shard, group)| (ShardId(shard), GroupId(group))).into())
        };
        assert!(checked([(0, 1), (1, 1), (2, 2)]).is_none());
        assert!(checked([(0, 1), (1, 1), (0, 2)]).is_some());
    }

    #[test]
    fn second_owner_or_overlapping_revisions_are_a_violation() {
        assert!(!is_violation(&[(1, 1, 5), (2, 2, 5), (2, 2, 9), (1, 1, 3)]), "a replica may lag");
        assert!(is_violation(&[(1, 1, 5), (2, 2, 5), (3, 2, 5)]), "two children");
        assert!(is_violation(&[(1, 1, 5), (2, 2, 5), (1, 1, 6)]), "the parent kept writing");
        assert!(is_violation(&[(1, 1, 5), (2, 2, 9), (2, 2, 0)]), "the child was created empty");
    }
}
