//! Reports orphan replicas that can be neither retired nor cancelled yet.
//!
//! A replica that lost its log cannot tell when it was a member. To retire it, its node needs the index of a membership
//! since which the replica is excluded (H4). Index 0 means "unknown", but is also the index of a group that has never
//! changed its membership. A replica that a failed move left on a broken disk therefore stays until the group's first
//! membership change. After that, `orphans` cleans it up as usual.
//!
//! This module destroys nothing. It records one note in the history.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;

use super::view::{MOVE_TIMEOUT_MS, View, reported_member};
use crate::policy::observed::{CommandStatus, ReplicaObservation};

impl View<'_> {
    /// Returns a note for each orphan replica that cannot be destroyed yet. Skips the groups in `observed`.
    pub(super) fn unproven_notes(&self, observed: &BTreeSet<u64>) -> Vec<v1::Decision> {
        let mut notes = Vec::new();
        for seen in self.observations.fresh(self.state, self.now.mono_ms) {
            let Some(record) = self.group(seen.report.group) else { continue };
            if record.membership_index == 0
                && !observed.contains(&record.id)
                && self.is_unproven(record, seen)
            {
                notes.extend(self.unproven_note(seen));
            }
        }
        notes
    }

    /// Whether the command to destroy this orphan replica has been failing for [`MOVE_TIMEOUT_MS`].
    fn is_unproven(&self, record: &v1::GroupRecord, seen: &ReplicaObservation) -> bool {
        let replica = seen.report.replica;
        let leader = self.leader(record.id);
        if leader.is_none_or(|leader| reported_member(&leader.report, replica).is_some()) {
            return false;
        }
        let command = Command::Cancel(v1::CancelReplica { replica });
        let key = self.request(seen.node, record, command).map(|request| request.key());
        let command_status = key.map(|key| self.observations.command_status(&key));
        let Some(CommandStatus::Failed { since_ms, .. }) = command_status else { return false };
        self.now.mono_ms.saturating_sub(since_ms) >= MOVE_TIMEOUT_MS
    }

    fn unproven_note(&self, seen: &ReplicaObservation) -> Option<v1::Decision> {
        let (group, replica, node) = (seen.report.group, seen.report.replica, seen.node);
        // The exact text of `what` is part of the stored state and must never change: it identifies a note that any
        // release may have recorded.
        let what = format!(
            "node {node} keeps replica {replica} of group {group}, which is not its member"
        );
        if self.state.history.iter().any(|known| known.what == what) {
            return None;
        }
        let why = "the replica's log is lost and its group has never changed its membership; the replica is destroyed \
            after the first change";
        Some(v1::Decision {
            what,
            why: why.to_owned(),
            node,
            group: Some(group),
            ..Default::default()
        })
    }
}
