//! Exponential backoff for failed snapshot transfers, per receiver.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_types::{NodeId, ReplicaId};
use parking_lot::Mutex;
use tokio::time::Instant;

const MIN_DELAY: Duration = Duration::from_millis(250);
/// The longest backoff after a failed check. Checks are cheap, and a receiver that freed space should not wait long.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(8);
/// The longest backoff after a failed export or transfer, which costs far more to repeat than a check.
const MAX_EXPORT_DELAY: Duration = Duration::from_secs(60);
/// How long an export corrects later estimates. The rows that an estimate misses, such as history, may have expired.
const CORRECTION_TTL: Duration = Duration::from_secs(600);

/// The stage at which a snapshot transfer failed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FailedAt {
    /// In the checks of both nodes, before any snapshot file was written.
    Check,
    /// In the checks, because the receiving node does not run this replica. That says nothing about its other replica
    /// of the group, which may be the replacement.
    Absent(ReplicaId),
    /// While writing or sending the snapshot files.
    Export,
}

/// The backoff state of one replica's snapshot transfers, per receiving node. A success resets it.
#[derive(Debug, Default)]
pub(crate) struct SnapshotRetries {
    retries: Mutex<BTreeMap<(NodeId, Option<ReplicaId>), Retry>>,
    last_export: Mutex<Option<LastExport>>,
}

#[derive(Debug, Default)]
struct Retry {
    delay: Duration,
    not_before: Option<Instant>,
    /// The most files that the receiver has held of a broken transfer.
    held_files: usize,
}

#[derive(Clone, Copy, Debug)]
struct LastExport {
    at: Instant,
    /// The estimated size of the last snapshot, and the amount by which its files exceeded the estimate.
    estimated_bytes: u64,
    excess_bytes: u64,
}

impl SnapshotRetries {
    /// The time of the next attempt, while it is in the future.
    pub(crate) fn delayed_until(&self, node: NodeId, target: ReplicaId) -> Option<Instant> {
        let retries = self.retries.lock();
        let times = [None, Some(target)].map(|replica| retries.get(&(node, replica))?.not_before);
        times.into_iter().flatten().max().filter(|at| *at > Instant::now())
    }

    pub(crate) fn failed(&self, node: NodeId, stage: FailedAt) {
        let (replica, max_delay) = match stage {
            FailedAt::Check => (None, MAX_CHECK_DELAY),
            FailedAt::Absent(replica) => (Some(replica), MAX_CHECK_DELAY),
            FailedAt::Export => (None, MAX_EXPORT_DELAY),
        };
        let mut retries = self.retries.lock();
        let retry = retries.entry((node, replica)).or_default();
        let delay = (retry.delay * 2).clamp(MIN_DELAY, max_delay);
        retry.not_before = Some(Instant::now() + delay);
        // A failed check does not undo the backoff of the transfers before it.
        retry.delay = retry.delay.max(delay);
    }

    /// Resets the backoff if the receiver holds more files than ever before, because the copy is getting somewhere.
    pub(crate) fn resumed(&self, node: NodeId, held_files: usize) {
        let mut retries = self.retries.lock();
        let retry = retries.entry((node, None)).or_default();
        if held_files > retry.held_files {
            *retry = Retry { held_files, ..Retry::default() };
        }
    }

    /// Forgets the files of an earlier export.
    pub(crate) fn started_over(&self, node: NodeId) {
        if let Some(retry) = self.retries.lock().get_mut(&(node, None)) {
            retry.held_files = 0;
        }
    }

    /// Whether so many transfers have gained no file that the backoff is at its maximum.
    pub(crate) fn is_exhausted(&self, node: NodeId) -> bool {
        self.retries.lock().get(&(node, None)).is_some_and(|retry| retry.delay >= MAX_EXPORT_DELAY)
    }

    pub(crate) fn succeeded(&self, node: NodeId) {
        self.retries.lock().retain(|(to, _), _| *to != node);
    }

    /// Records a snapshot's real size, so that a low estimate does not pass the free space checks twice.
    pub(crate) fn exported(&self, estimated_bytes: u64, actual_bytes: u64) {
        let excess_bytes = actual_bytes.saturating_sub(estimated_bytes);
        *self.last_export.lock() =
            Some(LastExport { at: Instant::now(), estimated_bytes, excess_bytes });
    }

    /// Adds the last snapshot's excess to a size estimate, unless the state has since shrunk by an eighth.
    pub(crate) fn expected_bytes(&self, estimated_bytes: u64) -> u64 {
        let last = self.last_export.lock().filter(|last| {
            last.at.elapsed() < CORRECTION_TTL && estimated_bytes >= last.estimated_bytes / 8 * 7
        });
        estimated_bytes + last.map_or(0, |last| last.excess_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_only_while_a_resumed_transfer_gains_no_file() {
        let (retries, node) = (SnapshotRetries::default(), NodeId(3));
        for (held_files, factor) in [(0, 1), (0, 2), (1, 1), (2, 1), (2, 2), (1, 4)] {
            retries.resumed(node, held_files);
            retries.failed(node, FailedAt::Export);
            let expected = Instant::now() + factor * MIN_DELAY;
            assert_eq!(retries.delayed_until(node, ReplicaId(1)), Some(expected), "{held_files}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_file_of_a_new_export_ends_an_exhausted_backoff() {
        let (retries, node) = (SnapshotRetries::default(), NodeId(3));
        retries.resumed(node, 35);
        for _ in 0..9 {
            assert!(!retries.is_exhausted(node));
            retries.failed(node, FailedAt::Export);
        }
        retries.failed(node, FailedAt::Check);
        assert_eq!(
            retries.delayed_until(node, ReplicaId(1)),
            Some(Instant::now() + MAX_CHECK_DELAY)
        );
        retries.started_over(node);
        assert!(retries.is_exhausted(node), "a new export is no progress");
        retries.resumed(node, 1);
        assert!(!retries.is_exhausted(node));
    }

    #[tokio::test(start_paused = true)]
    async fn absent_replica_does_not_delay_its_replacement_on_the_same_node() {
        let (retries, node) = (SnapshotRetries::default(), NodeId(3));
        let delayed = || [1, 2].map(|id| retries.delayed_until(node, ReplicaId(id)).is_some());
        retries.failed(node, FailedAt::Absent(ReplicaId(1)));
        assert_eq!(delayed(), [true, false]);
        retries.failed(node, FailedAt::Check);
        assert_eq!(delayed(), [true, true]);
        retries.succeeded(node);
        assert_eq!(delayed(), [false, false]);
    }
}
