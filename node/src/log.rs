//! Runs the log writer. It blocks on disk I/O, so it gets its own thread, or a task in simulations.
//!
//! A stalled disk blocks all groups of the node, but peers would not notice because heartbeats do not touch the disk. A
//! watchdog therefore stops the node if one log batch takes longer than [`STALL_TIMEOUT_US`]. The engine has a similar
//! watchdog.

use std::fmt::Debug;
use std::io;
use std::time::Duration;

use annulus_runtime::{Env, OnEnd};
use annulus_wal::{Wal, Writer};

/// A strategy for running the log writer.
pub trait LogDriver: Debug + Send + Sync {
    /// Starts the writer and keeps it running until shutdown. If the writer exits earlier, the node stops.
    fn drive(&self, env: &Env, log: &Wal, writer: Writer) -> io::Result<()>;
}

#[derive(Clone, Copy, Debug)]
pub struct LogThread;

impl LogDriver for LogThread {
    fn drive(&self, env: &Env, log: &Wal, writer: Writer) -> io::Result<()> {
        env.tasks.spawn_thread("wal", OnEnd::StopNode, move || writer.run())?;
        env.tasks.spawn("log watchdog", OnEnd::StopNode, watch(env.clone(), log.clone()));
        Ok(())
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const STALL_TIMEOUT_US: u64 = 30_000_000;

async fn watch(env: Env, log: Wal) {
    let mut detector = StallDetector::default();
    while !env.tasks.is_stopping() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if detector.is_stuck(log.current_batch(), env.clock.monotonic_us()) {
            env.tasks.request_stop(
                "the log's disk has stalled: a write has been pending for more than 30 s",
            );
        }
    }
}

/// Tracks the batch being written and when it was first observed.
#[derive(Default)]
struct StallDetector {
    batch: Option<u64>,
    since_us: u64,
}

impl StallDetector {
    fn is_stuck(&mut self, batch: Option<u64>, now_us: u64) -> bool {
        if batch.is_none() || batch != self.batch {
            *self = Self { batch, since_us: now_us };
        }
        now_us - self.since_us >= STALL_TIMEOUT_US
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_reported_only_when_one_batch_exceeds_the_timeout() {
        let mut detector = StallDetector::default();
        for second in 0..100 {
            let now_us = second * 1_000_000;
            assert!(
                !detector.is_stuck(Some(second / 20 + 1), now_us),
                "a writer that makes progress must not be reported as stalled"
            );
        }
        assert!(!detector.is_stuck(None, 200_000_000) && !detector.is_stuck(None, 300_000_000));
        assert!(
            !detector.is_stuck(Some(9), 300_000_000) && !detector.is_stuck(Some(9), 329_999_999)
        );
        assert!(detector.is_stuck(Some(9), 330_000_000));
    }
}
