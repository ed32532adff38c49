//! Moves leadership off slow nodes, and records their reports in the history.
//!
//! Each node decides for itself whether it is slow, and `slow_marks` whether that counts, so the manager stores nothing
//! but the notes. `leadership` sends the transfers, and returns leadership to a home once it has recovered.

use std::collections::BTreeSet;

use annulus_proto::v1::{self, SlowCause};

use super::view::View;
use crate::policy::observed::{REPORT_TTL_MS, ReplicaObservation, SlowMark};
use crate::stored::state::id_of;

// These texts are part of the stored state and must never change: they identify notes that any release may have
// recorded. Only releases up to 0.1.6 record the first, which is wrong while the node still leads.
const SLOW: &str = "avoids leadership because its disk is slow";
const ASKS: &str = "asks not to lead because it is slow";
const RECOVERED: &str = "accepts leadership again";

impl View<'_> {
    /// The voters that can take over from a slow leader, those that would then be least busy first.
    pub(super) fn faster_voters(
        &self,
        leader: &ReplicaObservation,
        record: &v1::GroupRecord,
    ) -> Vec<u32> {
        let mut nodes: Vec<u32> = record.members.iter().map(|member| member.node).collect();
        nodes.retain(|node| {
            !self.observations.is_slow(*node) && self.can_lead(leader, record, *node)
        });
        let is_fast = |node: &u32| !self.observations.is_slow_too(self.state, *node);
        // Slow syncs that count are worse than late replies or slow reads that the load may explain.
        let syncs_slowly =
            self.observations.slow_cause(leader.node) == Some(SlowCause::Unspecified);
        if !syncs_slowly || nodes.iter().any(is_fast) {
            nodes.retain(is_fast);
        }
        nodes.retain(|node| {
            let mark = self.observations.slow_mark(*node);
            is_fast(node)
                || !matches!(mark, Some(SlowMark::Ignored { cause: SlowCause::Unspecified, .. }))
        });
        let led = self.led(record.id);
        nodes.sort_by_key(|node| (led.with_group(*node), *node));
        nodes
    }

    /// Returns a note for each node whose report differs from its last note.
    pub(super) fn slow_node_notes(&self) -> Vec<v1::Decision> {
        let state = self.state;
        let mut noted = BTreeSet::new();
        for note in &state.history {
            if note.what.ends_with(SLOW) || note.what.ends_with(ASKS) {
                noted.insert(note.node);
            } else if note.what.ends_with(RECOVERED) {
                noted.remove(&note.node);
            }
        }
        let mut notes = Vec::new();
        for record in &state.nodes {
            let node = id_of(record);
            let is_slow = self.observations.is_slow(node);
            let has_reported =
                self.observations.heartbeat_age_ms(record, self.now.mono_ms).is_some();
            let is_undecided =
                !is_slow && self.now.mono_ms < self.observations.since_ms + 2 * REPORT_TTL_MS;
            if !has_reported || is_undecided || is_slow == noted.contains(&node) {
                continue;
            }
            let (what, why) = match self.observations.slow_cause(node) {
                Some(SlowCause::Unspecified) => (
                    ASKS,
                    "its log syncs take much longer than those of its peers; run `kvctl doctor`",
                ),
                Some(SlowCause::Replies) => {
                    (ASKS, "it replies much later than its peers; run `kvctl doctor`")
                }
                Some(SlowCause::Reads) => {
                    (ASKS, "its reads take much longer than those of its peers; run `kvctl doctor`")
                }
                Some(SlowCause::HungReads) => {
                    (ASKS, "a read from its disk hangs; run `kvctl doctor`")
                }
                None => (RECOVERED, "it no longer counts as slow"),
            };
            let (what, why) = (format!("node {node} {what}"), why.to_owned());
            notes.push(v1::Decision { what, why, node, ..Default::default() });
        }
        notes
    }
}
