//! Stops the node after a replica has panicked, so that its supervisor restarts it.
//!
//! A panic leaves the replica's memory in an unknown state, but its log and rows are as sound as after a crash. A
//! restart therefore reopens it, even if the whole group has panicked and the manager has no copy to replace it from.
//!
//! Invariant: the node stops only if it has seen no other such panic for an hour, across restarts. Otherwise the
//! replica stays halted, and the node stays alive and ready. An entry that always panics does so on every replica, so
//! further restarts or failing probes would take all other groups of these nodes out of service.

use std::io;
use std::path::Path;
use std::sync::Arc;

use annulus_raft::Host;
use annulus_runtime::Disk;
use annulus_wal::StreamId;

use crate::data_dir::records;
use crate::local::Local;

/// Holds the Unix time of the last panic in milliseconds, as a `google.protobuf.UInt64Value`.
const FILE: &str = "last-panic";
const QUIET_PERIOD_MS: u64 = 60 * 60 * 1_000;

/// Reacts once to each replica that has panicked. The health task owns it.
#[derive(Default)]
pub(super) struct PanicWatch {
    handled: Vec<StreamId>,
}

impl PanicWatch {
    pub(super) async fn run(&mut self, local: &Local, host: &Host) {
        let before = std::mem::replace(&mut self.handled, host.panicked());
        let Some(stream) = self.handled.iter().find(|stream| !before.contains(stream)) else {
            return;
        };
        let group = stream.group;
        let disk = Arc::clone(&local.env.disk);
        let dir = local.options.data_dir.clone();
        let now_ms = local.env.clock.wall_ms();
        match local.env.blocking.run_io(move || record(&*disk, &dir, now_ms)).await {
            Ok(true) => {
                let reason = format!("the replica of group {group} panicked; a restart reopens it");
                local.env.tasks.request_stop(&reason);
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
    fn only_a_panic_after_a_quiet_hour_stops_the_node() {
        let dir = tempfile::tempdir().unwrap();
        for (minute, stops) in [(0, true), (1, false), (60, false), (120, true), (119, false)] {
            let recorded = record(&RealDisk, dir.path(), minute * 60_000).unwrap();
            assert_eq!(recorded, stops, "minute {minute}");
        }
    }
}
