//! M2, M3, M5, M7: all replicas agree on how a merge has ended its sources and started its child.
//!
//! - A group has one seal, and no replica applies the seal's entry without being sealed.
//! - A sealed replica serves no shards.
//! - All base states of a child are equal, as far as their outcome and checksum show.
//! - A merge is not aborted if its second source is sealed for the child.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::GroupId;

use super::Violation;

/// The index of a child's base state.
pub(crate) const BASE_INDEX: u64 = 1;

/// The state of one replica.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sighting<'a> {
    pub(crate) applied: u64,
    pub(crate) has_shards: bool,
    pub(crate) seal: Option<&'a v1::AppliedSeal>,
    pub(crate) origin: Option<&'a v1::AppliedMerge>,
}

#[derive(Default)]
pub(crate) struct Merges {
    seals: BTreeMap<GroupId, v1::AppliedSeal>,
    origins: BTreeMap<GroupId, v1::AppliedMerge>,
    /// The sources of the children that have applied an entry after their base state.
    ended: BTreeSet<GroupId>,
}

impl Merges {
    /// Checks one replica of `group`.
    pub(crate) fn observed(&mut self, group: GroupId, replica: Sighting<'_>) -> Option<Violation> {
        self.check_seal(group, replica).or_else(|| self.check_origin(group, replica))
    }

    fn check_seal(&mut self, group: GroupId, replica: Sighting<'_>) -> Option<Violation> {
        if let Some(seal) = replica.seal {
            self.seals.entry(group).or_insert_with(|| seal.clone());
        }
        let known = self.seals.get(&group)?;
        if replica.seal.map_or(replica.applied >= known.index, |seal| seal != known) {
            let detail =
                format!("group {group} has {known:?}, but a replica has {:?}", replica.seal);
            return Some(Violation::new("M3 a seal is final", detail));
        }
        (replica.seal.is_some() && replica.has_shards).then(|| {
            Violation::new("M2 a sealed group serves nothing", format!("group {group} has shards"))
        })
    }

    fn check_origin(&mut self, group: GroupId, replica: Sighting<'_>) -> Option<Violation> {
        let origin = replica.origin?;
        let known = self.origins.entry(group).or_insert_with(|| origin.clone());
        if known != origin {
            let detail = format!("group {group} started from {known:?} and from {origin:?}");
            return Some(Violation::new("M7 base states are equal", detail));
        }
        let mut sources = origin.sources.iter().map(|source| GroupId(source.group));
        if replica.applied > BASE_INDEX {
            self.ended.extend(sources.clone().take(if origin.is_aborted { 1 } else { 2 }));
        }
        let second = sources.nth(1)?;
        let command = self.seals.get(&second)?.command.as_ref()?;
        (origin.is_aborted && command.child == group.0).then(|| {
            let detail = format!("group {second} is sealed for {group}, which started without it");
            Violation::new("M5 one entry decides a merge", detail)
        })
    }

    /// The groups whose replicas may be destroyed, because their child is settled (M9).
    pub(crate) fn ended(&self) -> &BTreeSet<GroupId> {
        &self.ended
    }

    /// The origin of every child seen so far.
    pub(crate) fn origins(&self) -> &BTreeMap<GroupId, v1::AppliedMerge> {
        &self.origins
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(index: u64) -> v1::AppliedSeal {
        let command = Some(v1::MergeGroups { child: 3, ..Default::default() });
        v1::AppliedSeal { command, index, ..Default::default() }
    }

    fn origin(is_aborted: bool, base_crc32: u32) -> v1::AppliedMerge {
        let sources = [1, 2].map(|group| v1::MergeSource { group, ..Default::default() }).into();
        v1::AppliedMerge { child: 3, sources, is_aborted, base_crc32 }
    }

    #[test]
    fn replicas_that_disagree_on_a_merge_are_a_violation() {
        let mut merges = Merges::default();
        let mut rule = |group, replica: Sighting<'_>| {
            merges.observed(GroupId(group), replica).map(|it| &it.rule[..2])
        };
        let (unsealed, first) = (Sighting { has_shards: true, ..Sighting::default() }, seal(9));
        let sealed = Sighting { applied: 9, seal: Some(&first), ..Sighting::default() };
        assert_eq!(rule(2, sealed), None);
        assert_eq!(rule(2, Sighting { applied: 8, ..unsealed }), None, "a replica may lag");
        assert_eq!(rule(2, Sighting { applied: 9, ..unsealed }), Some("M3"));
        assert_eq!(rule(2, Sighting { seal: Some(&seal(10)), ..sealed }), Some("M3"));
        assert_eq!(rule(2, Sighting { has_shards: true, ..sealed }), Some("M2"));
        assert_eq!(rule(3, Sighting { origin: Some(&origin(true, 7)), ..unsealed }), Some("M5"));
        assert_eq!(rule(3, Sighting { origin: Some(&origin(true, 8)), ..unsealed }), Some("M7"));
    }

    #[test]
    fn sources_end_once_the_child_is_settled_and_only_if_they_joined_it() {
        for (applied, is_aborted, ended) in [(1, false, 0), (2, true, 1), (2, false, 2)] {
            let (mut merges, origin) = (Merges::default(), origin(is_aborted, 7));
            let child = Sighting { applied, origin: Some(&origin), ..Sighting::default() };
            assert_eq!(merges.observed(GroupId(3), child), None);
            assert_eq!(*merges.ended(), (1..=ended).map(GroupId).collect::<BTreeSet<_>>());
        }
    }
}
