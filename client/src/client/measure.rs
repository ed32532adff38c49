//! Reports the reads that any replica may serve to the balancer.

use annulus_types::{ErrorKind, NodeId};

use super::Inner;
use crate::retry::Failure;
use crate::routes::{ReadKind, ReadOutcome, Selector, Target};

/// A read in flight. It is reported on drop, so that a cancelled one is too.
struct InFlight<'a> {
    inner: &'a Inner,
    node: NodeId,
    kind: ReadKind,
    sent_us: u64,
    outcome: ReadOutcome,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let now_us = self.inner.now_us();
        let is_served = self.outcome == ReadOutcome::Served;
        let mut cache = self.inner.cache.lock();
        cache.balancer.stalls.record(self.node, self.kind, is_served, self.sent_us, now_us);
        if self.kind == ReadKind::Lookup {
            cache.balancer.finish(self.node, self.outcome, self.sent_us, now_us);
        }
    }
}

/// Measures one attempt, or does nothing.
pub(super) struct Measurement<'a>(Option<InFlight<'a>>);

impl<'a> Measurement<'a> {
    /// Starts measuring an attempt at `target`, if any replica may serve it and it goes there directly.
    pub(super) fn start(inner: &'a Inner, target: &Target, selector: Selector) -> Self {
        if target.is_detour {
            return Self(None);
        }
        Self(selector.balanced_kind().map(|kind| {
            let (node, sent_us) = (target.node, inner.now_us());
            // The time of a scan depends too much on its range to count towards a node's latency.
            if kind == ReadKind::Lookup {
                inner.cache.lock().balancer.start(node, sent_us);
            }
            InFlight { inner, node, kind, sent_us, outcome: ReadOutcome::Inconclusive }
        }))
    }

    pub(super) fn finish<T>(self, result: &Result<T, Failure>) {
        let Some(mut read) = self.0 else { return };
        read.outcome = match result {
            Ok(_) => ReadOutcome::Served,
            Err(Failure::Reported(error)) => match error.kind {
                // A node that refuses quickly looks idle, so only its breaker keeps it from attracting all reads.
                ErrorKind::Overloaded
                | ErrorKind::NotReady { .. }
                | ErrorKind::TooStale { .. }
                | ErrorKind::NotLeader { .. }
                | ErrorKind::NoQuorum
                | ErrorKind::Internal { .. }
                | ErrorKind::ShardHalted { .. }
                | ErrorKind::DeadlineExceeded { .. } => ReadOutcome::Failed,
                _ => ReadOutcome::Inconclusive,
            },
            Err(_) => ReadOutcome::Failed,
        };
    }
}
