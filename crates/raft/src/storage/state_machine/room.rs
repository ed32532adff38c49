//! Holds an entry back until the engine has room for it. Reads go on meanwhile (R2).
//!
//! A leader has one entry in flight, so its callers slow down with it. Commits do not wait for a follower to apply its
//! entries, so a follower that waits falls behind instead.
//!
//! Invariant: waiting changes only when an entry is applied, and never its result.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::MAX_CREDIT_WAIT;
use annulus_types::GroupId;
use tokio::time::{Instant, sleep, timeout};

use super::StateMachine;

/// Smaller entries hardly fill the engine, and they renew leases and end transactions.
const MIN_PACED_BYTES: usize = 4 << 10;
const CREDIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl StateMachine {
    /// Slows large entries to the pace of compaction. The others use up credit too, but do not wait for it.
    pub(super) async fn wait_for_credit(&self, index: u64, entry_bytes: usize) {
        let replica = &self.replica;
        if entry_bytes < MIN_PACED_BYTES || replica.group == GroupId::MANAGER {
            return;
        }
        let written_bytes = self.engine.write_credit().written_bytes;
        let deadline = Instant::now() + MAX_CREDIT_WAIT;
        while self.engine.write_credit().allowed_bytes < written_bytes
            && !self.is_urgent(index)
            && Instant::now() < deadline
        {
            let since_us = replica.clock.monotonic_us();
            tokio::select! {
                biased;
                () = replica.health.until_ended() => return,
                () = sleep(CREDIT_POLL_INTERVAL) => self.record_wait(since_us),
            }
        }
    }

    /// A new leader serves nothing until it has applied its backlog (R1).
    fn is_urgent(&self, index: u64) -> bool {
        let lease = self.replica.lease.view();
        let is_new_leader = lease.leading.is_some() && !lease.own_entry_applied;
        is_new_leader || self.replica.progress.is_urgent(index)
    }

    /// Waits, without a timeout, until the engine's write buffer has room.
    pub(super) async fn wait_for_buffer(&self) -> io::Result<()> {
        if self.engine.backlog() <= self.max_backlog_bytes {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let wanted_bytes = self.max_backlog_bytes / 2;
        let mut drained = pin!(self.store.run(move || {
            engine.wait_for_backlog(wanted_bytes);
            Ok(())
        }));
        loop {
            let since_us = self.replica.clock.monotonic_us();
            if let Ok(result) = timeout(STALL_POLL_INTERVAL, &mut drained).await {
                return result;
            }
            if self.engine.stats().is_stalled {
                self.record_wait(since_us);
            }
        }
    }

    fn record_wait(&self, since_us: u64) {
        let now_us = self.replica.clock.monotonic_us();
        self.replica.patience.overload.compaction.record(since_us, now_us);
    }
}
