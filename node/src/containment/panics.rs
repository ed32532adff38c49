//! Stops the node after a replica has panicked, so that its supervisor restarts it.
//!
//! A panic leaves the replica's memory in an unknown state, but its log and rows are as sound as after a crash. A
//! restart therefore reopens it, even if the whole group has panicked and the manager has no copy to replace it from.
//!
//! The node first waits until its other groups can spare it, and nodes with panics take turns. If the manager replaces
//! the replica meanwhile, the node keeps running.
//!
//! Invariant: the node stops only if it has seen no other such panic for an hour, across restarts. Otherwise the
//! replica stays halted, and the node stays alive and ready. An entry that always panics does so on every replica, so
//! further restarts or failing probes would take all other groups of these nodes out of service.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_health::ExitTurn;
use annulus_runtime::Disk;
use annulus_wal::StreamId;
use tokio::time::sleep;

use super::{CHECK_INTERVAL, Containment, QUERY_INTERVAL};
use crate::data_dir::records;

/// Holds the Unix time of the last panic in milliseconds, as a `google.protobuf.UInt64Value`.
const FILE: &str = "last-panic";
const QUIET_PERIOD_MS: u64 = 60 * 60 * 1_000;
/// A node that is down may never return, so a group without a majority waits only this long for each turn.
const MAX_TURN_WAIT: Duration = Duration::from_secs(60);
/// The number of queries within which the node with the previous turn exits, unless it stays up for good.
const QUERIES_PER_TURN: usize = 5;

impl Containment {
    pub(super) async fn exit_after_panic(&self) {
        let env = &self.local.env;
        let mut ticker = env.clock.interval(CHECK_INTERVAL);
        let mut handled = Vec::new();
        loop {
            ticker.tick().await;
            let before = std::mem::replace(&mut handled, self.panicked());
            let Some(stream) = handled.iter().find(|stream| !before.contains(stream)) else {
                continue;
            };
            let group = stream.group;
            Box::pin(self.wait_for_turn()).await;
            if self.panicked().is_empty() {
                continue;
            }
            let disk = Arc::clone(&env.disk);
            let dir = self.local.options.data_dir.clone();
            let now_ms = env.clock.wall_ms();
            match env.blocking.run_io(move || record(&*disk, &dir, now_ms)).await {
                Ok(true) => {
                    let reason =
                        format!("the replica of group {group} panicked; a restart reopens it");
                    return self.exit(&reason).await;
                }
                Ok(false) => {
                    tracing::error!(%group, "a second panic within an hour; the replica stays halted");
                }
                // Without the record, nothing would end a loop of restarts.
                Err(error) => {
                    tracing::error!(%group, %error, "cannot record a panic; the replica stays halted");
                }
            }
        }
    }

    /// The replicas that have panicked, unless a replacement has taken their place on this node.
    fn panicked(&self) -> Vec<StreamId> {
        let Some(host) = self.view.host() else { return Vec::new() };
        let mut streams = host.panicked();
        streams.retain(|stream| {
            host.group(stream.group).is_none_or(|open| open.replica() == stream.replica)
        });
        streams
    }

    async fn wait_for_turn(&self) {
        let clock = &self.local.env.clock;
        let started = clock.boot();
        let mut wait = Wait::default();
        while !self.panicked().is_empty() {
            sleep(QUERY_INTERVAL).await;
            // A node that cannot see its cluster must not wait for ever.
            let unknown = ExitTurn { earlier_nodes: 0, is_needed: true, is_urgent: true };
            let assessment = Box::pin(self.monitor.assess()).await;
            let turn = assessment.map_or(unknown, |assessment| assessment.exit_turn);
            if wait.is_over(turn, clock.boot().since(started)) {
                return;
            }
        }
    }
}

#[derive(Default)]
struct Wait {
    /// The highest count so far, because a node that is restarting reports no panic.
    earlier_nodes: usize,
    /// The queries in a row in which no group needed the node.
    spared_queries: usize,
    /// The last point of the wait at which the halted groups had their majority.
    urgent_since: Duration,
}

impl Wait {
    fn is_over(&mut self, turn: ExitTurn, waited: Duration) -> bool {
        self.earlier_nodes = self.earlier_nodes.max(turn.earlier_nodes);
        self.spared_queries = if turn.is_needed { 0 } else { self.spared_queries + 1 };
        let turns = u32::try_from(self.earlier_nodes + 1).unwrap_or(u32::MAX);
        if !turn.is_urgent {
            self.urgent_since = waited;
        }
        let is_overdue = waited >= self.urgent_since + MAX_TURN_WAIT * turns;
        is_overdue || self.spared_queries > 1 + turn.earlier_nodes * QUERIES_PER_TURN
    }
}

/// Records a panic, and returns whether it follows a quiet period. An unreadable file counts as no panic. Blocking.
fn record(disk: &dyn Disk, dir: &Path, now_ms: u64) -> io::Result<bool> {
    let last_ms = records::read::<u64>(disk, dir, FILE).ok();
    records::write(disk, dir, FILE, &now_ms)?;
    Ok(last_ms.is_none_or(|last_ms| now_ms.abs_diff(last_ms) >= QUIET_PERIOD_MS))
}

#[cfg(test)]
mod tests {
    use annulus_runtime::RealDisk;

    use super::*;

    #[test]
    fn needed_node_exits_only_for_a_group_without_a_majority_and_after_the_earlier_nodes() {
        let exit_s = |earlier_nodes, is_needed, is_urgent| {
            let turn = ExitTurn { earlier_nodes, is_needed, is_urgent };
            let mut wait = Wait::default();
            (1..1_000).find(|seconds| wait.is_over(turn, Duration::from_secs(*seconds)))
        };
        assert_eq!(exit_s(0, false, false), Some(2));
        assert_eq!(exit_s(1, false, true), Some(7));
        assert_eq!(exit_s(0, true, true), Some(60));
        assert_eq!(exit_s(2, true, true), Some(180));
        assert_eq!(exit_s(0, true, false), None);

        let mut wait = Wait::default();
        for (seconds, is_urgent, is_over) in
            [(500, false, false), (501, true, false), (560, true, true)]
        {
            let turn = ExitTurn { earlier_nodes: 0, is_needed: true, is_urgent };
            assert_eq!(wait.is_over(turn, Duration::from_secs(seconds)), is_over, "{seconds} s");
        }
    }

    #[test]
    fn only_a_panic_after_a_quiet_hour_stops_the_node() {
        let dir = tempfile::tempdir().unwrap();
        for (minute, stops) in [(0, true), (1, false), (60, false), (120, true), (119, false)] {
            let recorded = record(&RealDisk, dir.path(), minute * 60_000).unwrap();
            assert_eq!(recorded, stops, "minute {minute}");
        }
    }
}
