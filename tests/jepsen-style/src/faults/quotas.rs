//! Checks that each node has its quota of replicas and homes (preferred leaderships), assuming equal weights and no
//! zones.
//!
//! Quotas are deliberately reimplemented here from their definition: starting from each node's minimum, every unit goes
//! to the node with the fewest, lowest id first, up to a maximum.

use std::collections::BTreeMap;

use annulus_client::StatusReply;
use anyhow::{Result, ensure};

use super::status;

/// Number of homes (preferred leaderships) and replicas per node. Nodes with none are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Shares {
    homes: BTreeMap<u32, usize>,
    replicas: BTreeMap<u32, usize>,
}

/// Distributes `total` units so that each node gets at least its entry in `low` and at most `high`.
fn quota(total: usize, low: &BTreeMap<u32, usize>, high: usize) -> BTreeMap<u32, usize> {
    let mut shares = low.clone();
    for _ in low.values().sum::<usize>()..total {
        // Ties go to the first entry, which has the lowest id.
        let next = shares.iter_mut().filter(|(_, has)| **has < high).min_by_key(|(_, has)| **has);
        let Some((_, has)) = next else { break };
        *has += 1;
    }
    shares
}

impl Shares {
    /// Computes the quotas for `groups` groups on `nodes`.
    fn wanted(groups: usize, nodes: &[u16]) -> Self {
        let none: BTreeMap<u32, usize> = nodes.iter().map(|node| (u32::from(*node), 0)).collect();
        let homes = quota(groups, &none, groups);
        let replicas = quota(groups * status::REPLICATION.min(nodes.len()), &homes, groups);
        Self { homes, replicas }.without_zeros()
    }

    /// Counts the actual placement in the routing table.
    fn found(status: &StatusReply) -> Self {
        let mut found = Self::default();
        for group in status.table.iter().flat_map(|table| &table.groups) {
            *found.homes.entry(group.home).or_default() += 1;
            for member in &group.members {
                *found.replicas.entry(member.node).or_default() += 1;
            }
        }
        found
    }

    fn without_zeros(mut self) -> Self {
        self.homes.retain(|_, has| *has > 0);
        self.replicas.retain(|_, has| *has > 0);
        self
    }
}

/// Fails unless all moves have finished and the routing table gives each of `nodes` exactly its quota.
pub fn check(status: &StatusReply, nodes: &[u16]) -> Result<()> {
    status::ensure_no_moves(status)?;
    let groups = status.table.as_ref().map_or(0, |table| table.groups.len());
    let (found, wanted) = (Shares::found(status), Shares::wanted(groups, nodes));
    ensure!(found == wanted, "the placement is {found:?}, but the quotas are {wanted:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(groups: usize, nodes: &[u16]) -> (Vec<usize>, Vec<usize>) {
        let shares = Shares::wanted(groups, nodes);
        (shares.homes.into_values().collect(), shares.replicas.into_values().collect())
    }

    #[test]
    fn quotas_differ_by_at_most_one_and_favor_lower_ids() {
        assert_eq!(shares(12, &[1, 2, 3]), (vec![4, 4, 4], vec![12, 12, 12]));
        assert_eq!(shares(12, &[1, 2, 3, 4]), (vec![3, 3, 3, 3], vec![9, 9, 9, 9]));
        assert_eq!(shares(12, &[1, 2, 3, 4, 5]), (vec![3, 3, 2, 2, 2], vec![8, 7, 7, 7, 7]));
        assert_eq!(shares(12, &[5, 2, 3]), (vec![4, 4, 4], vec![12, 12, 12]));
    }

    #[test]
    fn nodes_with_a_quota_of_zero_are_omitted() {
        assert_eq!(shares(1, &[1, 2, 3, 4]), (vec![1], vec![1, 1, 1]));
        assert_eq!(shares(3, &[7]), (vec![3], vec![3]));
    }
}
