//! Recovery of groups that have lost their majority for good: `kvctl recover`, the exception to H4 (see H8). Pure.
//!
//! A lost group is never revived. It is *abandoned*, and the newest surviving copy of each of its shards becomes a new
//! group with one voter. Ordinary repair then adds members. Writes that no survivor has are lost.
//!
//! # Steps
//!
//! 1. `Manager::recover` upgrades the manager's group without the lost nodes, removes them, and abandons the groups.
//! 2. Every node that is up stores the routing table, and with it rejects the lost data directories (N1).
//! 3. The surviving replicas are frozen. A split at the end of a log creates a child, which is abandoned too.
//!    So are the other groups of an unfinished merge.
//! 4. One lease later, no old leader can serve a read. The manager chooses the copies and stores its choice.
//! 5. The frozen replicas store the new epoch and the highest revision. Each chosen node then creates its group, which
//!    the manager records once it has a leader.
//! 6. The other frozen replicas are spare copies for a further recovery. They are destroyed once repair has replaced
//!    them, also on nodes that return later, and also by a manager that did not run the recovery.
//!
//! # Invariants
//!
//! - Only an operator starts a recovery, and only with nodes that are down or have lost their data directory, or
//!   with corrupt replicas. A distrusted replica gives up its shards when it is frozen, so it is never a source.
//! - Copies are chosen only after every surviving member is frozen, so no survivor has a newer one. A replica that
//!   is reported open after its freeze is frozen again. So is one without shards, if a later freeze on its node may
//!   have created it.
//! - A copy from before an earlier recovery is chosen only if no copy from after it survives.
//! - The new epochs and revisions exceed those of every rebuild that a surviving frozen replica was told of.
//! - The choice is stored before it is executed, so each shard is rebuilt once, even if the manager's leader changes.
//! - No copy of a shard is destroyed before its new group has as many copies as survived.
//! - A shard is recreated without its keys only if the operator allowed it.
//!
//! # Failure
//!
//! The next step follows from the stored and the observed state, so a new leader resumes the recovery. It waits for a
//! survivor that is down until the node returns or is declared lost too. A choice is void if its node loses its data
//! directory, and steps 3 to 5 are then repeated.
//!
//! `survey` finds the lost groups, `tied_groups` adds those that are tied to them, `copies` chooses among the frozen
//! replicas, `spares` decides when they can go, and `steps` drives steps 2 to 6.

mod copies;
mod spares;
mod steps;
mod survey;
mod tied_groups;

use std::time::Duration;

use annulus_proto::v1;
use annulus_types::Error;

pub(crate) use self::steps::next;
use self::survey::Survey;
use crate::policy::observed::ObservedState;
use crate::stored::state::is_recovering;

/// Returns the remaining work of a recovery with the losses in `request`, and the command that starts it.
pub(crate) fn assess(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now_ms: u64,
    lease: Duration,
    request: &v1::RecoverRequest,
) -> Result<(v1::RecoverReply, v1::StartRecovery), Error> {
    let survey = Survey { state, observed, now_ms };
    let (mut reply, start) = survey.assess(request)?;
    let progress = steps::progress(survey, lease);
    for group in &mut reply.groups {
        let slices = group.slices.iter().copied();
        let is_empty = |slice: &u32| {
            group.empty_slices.contains(slice) || progress.empty_slices.contains(slice)
        };
        group.empty_slices = slices.filter(is_empty).collect();
    }
    let is_allowed =
        request.allow_empty || state.recovery.as_ref().is_some_and(|it| it.allow_empty);
    let has_empty = reply.groups.iter().any(|group| !group.empty_slices.is_empty());
    reply.needs_allow_empty = has_empty && !is_allowed;
    reply.running = is_recovering(state);
    reply.waiting = progress.waiting;
    Ok((reply, start))
}

#[cfg(test)]
mod tests;
