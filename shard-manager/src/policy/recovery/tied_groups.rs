//! Finds the groups that must be abandoned together, because a merge ties them to each other. Pure.
//!
//! Until its child works, a merge is one unit. A sealed source serves nothing, whatever its majority, and a slow node
//! could build the child after its shards have been rebuilt. Therefore:
//!
//! - A lost child takes its sources with it. Their parts may be the only copies left. This includes sources that
//!   nobody reports, because only the recovery can still destroy their replicas on a node that returns.
//! - A lost source takes the other source and the child with it, unless the child already works.
//! - The second source is spared if it is known to carry on (M5). In doubt it is abandoned, which loses no write.
//! - A sealed group is lost if it is the only group of its merge that the table still has.
//!
//! Freezing a replica can reveal a seal or a child, so the recovery asks again before it chooses copies. That choice
//! needs no rule of its own: a part has its source's epochs, so an uncommitted seal outranks nothing, and a child has
//! higher ones.

use std::collections::BTreeSet;

use annulus_proto::v1;

use super::survey::Survey;
use crate::policy::observed::merge_reports::{Parties, reported_merges};
use crate::stored::command::merges::stored;
use crate::stored::state::StateExt;

/// The log index of a child's base state.
const BASE_INDEX: u64 = 1;

/// Returns `lost`, which must include the abandoned groups, with all groups that merges tie to them.
pub(super) fn with_tied_groups(survey: Survey<'_>, mut lost: BTreeSet<u64>) -> BTreeSet<u64> {
    let state = survey.state;
    // A failed merge that has sealed a group shows in the reports.
    let begun = stored(state).iter().filter(|merge| merge.state() != v1::MergeState::Failed);
    let mut merges: BTreeSet<Parties> = begun.map(|it| Parties::of(it.command.as_ref())).collect();
    merges.extend(survey.reports().flat_map(|seen| reported_merges(&seen.report)));
    lost.extend(
        survey.reports().filter(|it| is_stranded(survey, &it.report)).map(|it| it.report.group),
    );
    let exists = |id: &u64| state.group(*id).is_some() || survey.reports_of(*id).next().is_some();
    // The next merge has started only after all replicas of an earlier one's sources were gone.
    merges.retain(|it| [it.first, it.second, it.child].iter().any(exists));
    loop {
        let count = lost.len();
        for &merge in &merges {
            let has_lost_source = merge.sources().iter().any(|id| lost.contains(id));
            if lost.contains(&merge.child) || (has_lost_source && is_forming(survey, merge)) {
                let second = (!carries_on(survey, merge)).then_some(merge.second);
                lost.extend([merge.first, merge.child].into_iter().chain(second));
            }
        }
        if lost.len() == count {
            return lost;
        }
    }
}

/// Whether the replica's group is sealed, and waits for a merge whose other source a recovery has replaced.
fn is_stranded(survey: Survey<'_>, report: &v1::GroupReport) -> bool {
    let Some(seal) = report.seal.as_ref().filter(|_| !report.frozen) else { return false };
    let Parties { first, second, child } = Parties::of(seal.command.as_ref());
    let listed = [first, second, child].into_iter().filter(|id| survey.state.group(*id).is_some());
    listed.eq([report.group]) && !works(survey, child)
}

/// Whether a majority has had the child's shards, so that it no longer needs its sources (M8).
fn works(survey: Survey<'_>, child: u64) -> bool {
    survey.reports_of(child).any(|seen| {
        let report = &seen.report;
        let has_committed = report.gate_open || report.applied_index > BASE_INDEX;
        !seen.absent && has_committed && !report.shards.is_empty()
    })
}

/// Whether the child does not work yet, but may come to.
fn is_forming(survey: Survey<'_>, merge: Parties) -> bool {
    let is_open = survey.reports_of(merge.child).any(|seen| !seen.absent);
    let is_listed = [merge.first, merge.child].iter().any(|id| survey.state.group(*id).is_some());
    (is_open || is_listed) && !works(survey, merge.child)
}

/// Whether the second source is known not to join the child.
fn carries_on(survey: Survey<'_>, merge: Parties) -> bool {
    let is_of_merge = |seal: &&v1::AppliedSeal| Parties::of(seal.command.as_ref()) == merge;
    let own = || survey.reports_of(merge.second);
    if own().filter_map(|seen| seen.report.seal.as_ref()).any(|seal| is_of_merge(&seal)) {
        return false;
    }
    let mut origins = survey.reports_of(merge.child).filter_map(|seen| seen.report.origin.as_ref());
    let mut seals = survey.reports().filter_map(|seen| seen.report.seal.as_ref());
    let after = seals.find(is_of_merge).map_or(u64::MAX, |seal| seal.second_after);
    let is_listed = |id| survey.state.group(id).is_some();
    origins.any(|origin| origin.is_aborted)
        || own().any(|seen| !seen.absent && seen.report.applied_index > after)
        // Recording a child that has both sources' shards drops both from the table.
        || (is_listed(merge.second) && !is_listed(merge.first))
}
