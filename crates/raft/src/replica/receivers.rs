//! Tracks which log entries a leader's snapshot receivers still need. `host::retention` decides whether to keep them.
//!
//! A replica is a receiver from the start of its snapshot's export until it has replayed the entries written meanwhile.
//! Only progress or a kept export (`snapshot::store::kept`) renews that status. A dead or stuck replica then loses it after
//! [`RETENTION_GRACE`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_runtime::BootTime;
use annulus_types::ReplicaId;
use parking_lot::Mutex;

/// How long the log is retained for a receiver after its copy has ended or its replay has last advanced.
const RETENTION_GRACE: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Receiver {
    /// The receiver needs the entries after this index.
    index: u64,
    checkpoint: u64,
    until: BootTime,
}

#[derive(Debug, Default)]
pub(crate) struct Receivers {
    active: Mutex<BTreeMap<ReplicaId, Receiver>>,
    interrupted: Mutex<BTreeSet<ReplicaId>>,
}

impl Receivers {
    /// Records that `replica` is getting a snapshot up to `index`.
    pub(crate) fn copying(&self, replica: ReplicaId, index: u64, now: BootTime) {
        let receiver = Receiver { index, checkpoint: 0, until: now.plus(RETENTION_GRACE) };
        self.active.lock().insert(replica, receiver);
    }

    /// Records how far `replica` has appended and applied the log. Progress renews its status only below `wanted`, the
    /// index up to which the budget would purge.
    pub(crate) fn replayed(
        &self,
        replica: ReplicaId,
        (matched, checkpoint): (u64, u64),
        wanted: u64,
        now: BootTime,
    ) {
        let mut active = self.active.lock();
        let Some(receiver) = active.get_mut(&replica) else { return };
        let has_advanced = matched > receiver.index || checkpoint > receiver.checkpoint;
        if has_advanced && (receiver.index..wanted).contains(&matched) {
            receiver.until = now.plus(RETENTION_GRACE);
        }
        receiver.index = receiver.index.max(matched);
        receiver.checkpoint = receiver.checkpoint.max(checkpoint);
    }

    /// The receivers, each with the index after which it needs the log.
    pub(crate) fn needs(&self, now: BootTime) -> BTreeMap<ReplicaId, u64> {
        let mut active = self.active.lock();
        active.retain(|_, receiver| receiver.until > now);
        active.iter().map(|(replica, receiver)| (*replica, receiver.index)).collect()
    }

    /// Fails the next append to `replica`, because openraft purges nothing while an open stream needs the entries.
    pub(crate) fn interrupt(&self, replica: ReplicaId) {
        self.interrupted.lock().insert(replica);
    }

    pub(crate) fn take_interruption(&self, replica: ReplicaId) -> bool {
        self.interrupted.lock().remove(&replica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receiver_is_tracked_only_while_it_lags_and_advances() {
        let need_after = |reports: &[(u64, u64)]| {
            let (receivers, replica, mut now) = (Receivers::default(), ReplicaId(3), BootTime(1));
            receivers.copying(replica, 4, now);
            for report in reports {
                now = now.plus(RETENTION_GRACE / 2);
                receivers.replayed(replica, *report, 100, now);
            }
            receivers.needs(now).get(&replica).copied()
        };
        assert_eq!(need_after(&[(0, 0)]), Some(4));
        assert_eq!(need_after(&[(0, 1), (0, 2)]), None, "the copy has failed");
        assert_eq!(need_after(&[(5, 4), (6, 4), (7, 4)]), Some(7), "appending");
        assert_eq!(need_after(&[(9, 4), (9, 5), (9, 6)]), Some(9), "applying");
        assert_eq!(need_after(&[(9, 4), (9, 4), (9, 4)]), None, "stuck");
        assert_eq!(need_after(&[(9, 4), (100, 9), (101, 9)]), None, "caught up");
    }
}
