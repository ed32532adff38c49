//! Makes a busy node slower to conclude that a group has lost its leader or its quorum.
//!
//! A flush can delay the heartbeats of a node without spare CPU time for seconds. An election would then only add work,
//! and unbalance the leaders. Patience delays elections and changes errors, but never extends a lease.

use std::sync::Arc;
use std::time::Duration;

use annulus_engine::CpuBudget as _;
use annulus_peers::Links;
use annulus_runtime::BootTime;

use super::ReplicaState;
use crate::overload::Overload;
use crate::snapshot::pacer::Pacer;

const EXTRA_WAIT: Duration = Duration::from_secs(2);

/// The node's signs of being busy.
#[derive(Clone, Debug, Default)]
pub(crate) struct Patience {
    pub(crate) overload: Arc<Overload>,
    pub(crate) pacer: Arc<Pacer>,
}

impl ReplicaState {
    fn is_busy(&self) -> bool {
        let Patience { overload, pacer } = &self.patience;
        overload.is_on(self.clock.monotonic_us()) || pacer.is_tight()
    }

    /// The time at which a leader judges its quorum: now, or [`EXTRA_WAIT`] ago on a busy node.
    pub(crate) fn patient_time(&self) -> BootTime {
        let extra = if self.is_busy() { EXTRA_WAIT } else { Duration::ZERO };
        BootTime(self.clock.boot().0.saturating_sub(extra.as_micros() as u64))
    }

    /// Whether a frame may be sent now (R1 a).
    pub(crate) fn may_send(&self) -> bool {
        self.lease.may_send(self.patient_time())
    }

    /// Whether load may explain the leader's silence. The replica then neither requests nor grants a pre-vote.
    ///
    /// Only steady contact counts, because a leader without a quorum keeps sending in bursts (R1 a).
    pub(crate) fn awaits_busy_leader(&self, links: &Links) -> bool {
        let Some(contact) = self.promises.last_contact() else { return false };
        let Some(leader) = self.members.node_of(contact.vote.leader) else { return false };
        let Some(steady_at) = contact.steady_at else { return false };
        self.is_busy()
            && self.clock.boot().since(steady_at) < self.promise_duration + EXTRA_WAIT
            && !self.promises.has_resigned(contact)
            && !links.is_disconnected(leader)
    }
}
