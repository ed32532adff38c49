//! Reads the progress of merges from the replicas' reports, which show it even to a manager that did not start them.

use std::collections::BTreeSet;

use annulus_proto::v1;

use crate::policy::observed::ObservedState;
use crate::stored::command::merges::stored;
use crate::stored::state::StateExt;

/// The ids of a merge's groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Parties {
    pub first: u64,
    pub second: u64,
    pub child: u64,
}

impl Parties {
    pub fn of(command: Option<&v1::MergeGroups>) -> Self {
        let id = |source: Option<&v1::MergeSource>| source.map_or(0, |it| it.group);
        command.map_or_else(Self::default, |it| Self {
            first: id(it.first.as_ref()),
            second: id(it.second.as_ref()),
            child: it.child,
        })
    }

    pub fn sources(self) -> [u64; 2] {
        [self.first, self.second]
    }
}

/// The merges that have created and ended the replica's group.
pub(crate) fn reported_merges(report: &v1::GroupReport) -> impl Iterator<Item = Parties> {
    let origin = report.origin.as_ref().map(|origin| {
        let id = |at: usize| origin.sources.get(at).map_or(0, |it| it.group);
        Parties { first: id(0), second: id(1), child: origin.child }
    });
    origin.into_iter().chain(report.seal.as_ref().map(|seal| Parties::of(seal.command.as_ref())))
}

/// The groups that have applied a seal. That of a frozen replica does not count, because it may be uncommitted.
pub(crate) fn sealed_groups(state: &v1::ManagerState, observed: &ObservedState) -> BTreeSet<u64> {
    let reports = observed.reported(state).map(|seen| &seen.report);
    reports.filter(|it| it.seal.is_some() && !it.frozen).map(|it| it.group).collect()
}

/// Whether the group is a source of a merge that has sealed a group, but whose child is not in the table yet.
pub(crate) fn awaits_child(state: &v1::ManagerState, observed: &ObservedState, group: u64) -> bool {
    let seals = observed.reported(state).filter_map(|seen| seen.report.seal.as_ref());
    let mut merges = seals.map(|seal| Parties::of(seal.command.as_ref()));
    merges.any(|it| it.sources().contains(&group) && state.group(it.first).is_some())
}

/// Whether the group is a source or the child of any stored or reported merge.
pub(crate) fn is_party(state: &v1::ManagerState, observed: &ObservedState, group: u64) -> bool {
    let reported = observed.reported(state).flat_map(|seen| reported_merges(&seen.report));
    let mut all = stored(state).iter().map(|it| Parties::of(it.command.as_ref())).chain(reported);
    all.any(|it| it.child == group || it.sources().contains(&group))
}
