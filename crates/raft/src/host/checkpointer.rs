//! Checkpoint files, which let the log be purged even if the engine may lose synced data (E1).
//!
//! When a replica's entries keep the log above its budget, its state is exported, synced, read back and made its
//! retained snapshot. `log_purge` then drops the entries, and `snapshot::rebuild` restores an engine that comes back
//! empty or stale.
//!
//! An export rewrites a whole group, so rounds of exports are paced ([`Pause`]). Under heavy writes the log may
//! therefore exceed its budget by a quarter of the data.
//!
//! # Invariants
//!
//! - Files count as a checkpoint only after this process has verified them.
//! - A checkpoint is never beyond the applied entry, so any later export or installed snapshot may replace it.
//! - A halted or distrusted replica keeps its previous files.
//!
//! # Failure
//!
//! A failed export leaves the previous files and the log in place, and is retried with exponential backoff. Missing or
//! corrupt files are exported again from the engine.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Tasks;
use annulus_wal::StreamId;
use tokio::time::{Instant, sleep};

use crate::group::Group;
use crate::host::disk_limits::DiskLimits;
use crate::machine::Machine;
use crate::registry::Registry;
use crate::snapshot::files::StoredSnapshot;
use crate::snapshot::{SnapshotView, retained};
use crate::storage::stores::Stores;
use crate::types::group_state::GroupState;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The maximum bytes of checkpoint files to write for each byte written to the log.
const MAX_AMPLIFICATION: u64 = 4;
/// With few log writes, the pause between checkpoint rounds lasts this many times the last round's duration.
const REST_FACTOR: u32 = 20;

/// The pause after a round of checkpoints. It ends at a deadline, or earlier once enough log has been written.
struct Pause {
    until_log_bytes: u64,
    until: Instant,
}

impl Pause {
    /// `started` and `log_bytes` are the time and the log's write counter at the start of the round.
    fn after(started: Instant, log_bytes: u64, exported_bytes: u64) -> Self {
        Self {
            until_log_bytes: log_bytes + exported_bytes / MAX_AMPLIFICATION,
            until: Instant::now() + started.elapsed() * REST_FACTOR,
        }
    }

    fn is_active(&self, log_bytes: u64) -> bool {
        log_bytes < self.until_log_bytes && Instant::now() < self.until
    }
}

#[derive(Default)]
struct Schedule {
    /// The log index that the next checkpoint must cover. It does not grow, or a slow replica would never reach it.
    target: Option<u64>,
    retry_delay: Duration,
    retry_at: Option<Instant>,
}

impl Schedule {
    /// Whether to write a checkpoint now. `needed` is the last log index that has been or should be purged.
    fn is_due(&mut self, needed: u64, checkpoint: u64, applied: u64) -> bool {
        let target = self.target.map_or(needed, |target| target.min(needed));
        self.target = (target > checkpoint).then_some(target);
        target > checkpoint
            && applied >= target
            && self.retry_at.is_none_or(|at| at <= Instant::now())
    }

    fn failed(&mut self) {
        self.retry_delay = (self.retry_delay * 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        self.retry_at = Some(Instant::now() + self.retry_delay);
    }
}

/// The state that the task keeps between rounds.
#[derive(Default)]
struct Pacing {
    /// One schedule per open replica whose files have been verified since startup.
    schedules: BTreeMap<StreamId, Schedule>,
    pause: Option<Pause>,
}

fn is_healthy(group: &Group) -> bool {
    group.replica.health.halted().is_none() && group.replica.health.distrusted().is_none()
}

/// Writes and verifies the checkpoint files of all replicas.
pub(crate) struct Checkpointer {
    pub(super) stores: Stores,
    pub(super) registry: Arc<Registry>,
    pub(super) disk_limits: Arc<DiskLimits>,
}

impl Checkpointer {
    /// Spawns the checkpoint task if the host's engine needs checkpoint files.
    pub(super) fn spawn(self: &Arc<Self>, tasks: &Tasks) {
        if self.stores.engine.is_crash_safe() || !self.disk_limits.purges_log() {
            return;
        }
        let weak = Arc::downgrade(self);
        tasks.spawn_until_stop("checkpointer", async move {
            let mut pacing = Pacing::default();
            loop {
                sleep(POLL_INTERVAL).await;
                let Some(checkpointer) = weak.upgrade() else { return };
                Box::pin(checkpointer.round(&mut pacing)).await;
            }
        });
    }

    async fn round(&self, pacing: &mut Pacing) {
        let groups = self.registry.groups();
        pacing.schedules.retain(|stream, _| groups.iter().any(|group| group.stream() == *stream));
        for group in groups.iter().filter(|group| !pacing.schedules.contains_key(&group.stream())) {
            self.verify_checkpoint(group).await;
        }
        let (started, log_bytes) = (Instant::now(), self.stores.wal.stats().bytes_written);
        let is_paused = pacing.pause.as_ref().is_some_and(|pause| pause.is_active(log_bytes));
        let segment = self.disk_limits.oldest_wanted_segment().filter(|_| !is_paused);
        let mut exported_bytes = 0;
        for group in groups {
            let schedule = pacing.schedules.entry(group.stream()).or_default();
            // A checkpoint that ends before the start of the log is replaced even during a pause.
            let purged = group.log.state().purged.map(|id| id.index);
            let needed = purged.max(segment.and_then(|segment| group.log.last_below(segment)));
            let checkpoint = group.replica.checkpoints.own();
            let applied = group.replica.progress.applied().id.index;
            if !is_healthy(&group) || !schedule.is_due(needed.unwrap_or(0), checkpoint, applied) {
                continue;
            }
            match self.write_checkpoint(&group).await {
                Ok(bytes) => {
                    exported_bytes += bytes;
                    *schedule = Schedule::default();
                }
                Err(error) => {
                    tracing::warn!(group = %group.id(), %error, "checkpoint failed; the log cannot be purged");
                    schedule.failed();
                }
            }
        }
        if exported_bytes > 0 && !is_paused {
            pacing.pause = Some(Pause::after(started, log_bytes, exported_bytes));
        }
    }

    pub(super) async fn verify_checkpoint(&self, group: &Group) {
        if self.stores.engine.is_crash_safe() {
            return;
        }
        let replica = &group.replica;
        let _files = replica.checkpoints.retained_index.lock().await;
        match retained::verified_index(&self.stores.snapshots, group.stream()).await {
            Ok(index) if index >= replica.checkpoints.own() => {
                replica.checkpoints.advance(index.min(replica.progress.applied().id.index));
            }
            found => {
                let reason = found.map_or_else(|error| error.to_string(), |_| "missing".to_owned());
                tracing::warn!(group = %group.id(), reason, "checkpoint files are unusable and will be rewritten");
                replica.checkpoints.invalidate();
            }
        }
    }

    /// Writes checkpoint files and returns their size, or 0 if too many snapshots are in progress.
    async fn write_checkpoint(&self, group: &Group) -> io::Result<u64> {
        // Take a new snapshot view: the files get renamed, so a snapshot transfer cannot share them.
        let taken = group.raft.with_state_machine(|machine| {
            let view = machine.new_view();
            Box::pin(async move { view })
        });
        let Some(view) = taken.await.map_err(io::Error::other)?? else { return Ok(0) };
        let stored = view.export_durably().await?;
        self.commit_checkpoint(group, &stored, view.last_index()).await?;
        Ok(stored.manifest().bytes())
    }

    /// Makes verified files that end at `index` the replica's checkpoint.
    pub(crate) async fn commit_checkpoint(
        &self,
        group: &Group,
        stored: &StoredSnapshot,
        index: u64,
    ) -> io::Result<()> {
        let mut retained_index = group.replica.checkpoints.retained_index.lock().await;
        // A newer snapshot may have been installed during the export.
        if index < *retained_index || !is_healthy(group) {
            return Ok(());
        }
        *retained_index = index;
        retained::retain(stored, group.stream()).await?;
        group.replica.checkpoints.advance(index);
        tracing::info!(group = %group.id(), index, bytes = stored.manifest().bytes(), "checkpoint written");
        if self.stores.wal.tombstones().contains(&group.stream()) {
            // The replica was destroyed during the rename.
            self.stores.snapshots.remove_retained(group.stream()).await;
        }
        Ok(())
    }
}

/// Writes a checkpoint for a replica that is not open yet and is about to drop its log (L7).
pub(super) async fn checkpoint_before_reset(
    stores: &Stores,
    stream: StreamId,
    state: &GroupState,
    machine: &Arc<dyn Machine>,
) -> io::Result<()> {
    let view = loop {
        let taken = SnapshotView::take(
            &stores.snapshots,
            stores.engine.as_ref(),
            machine,
            stream.group,
            state,
        );
        match taken.map_err(io::Error::other)? {
            Some(view) => break view,
            None => sleep(POLL_INTERVAL).await,
        }
    };
    match view.export_durably().await {
        Ok(stored) => retained::retain(&stored, stream).await,
        // A node with a full disk must still start, so that data can be deleted (N4). The checkpointer retries.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            tracing::warn!(group = %stream.group, %error, "checkpoint failed; the engine has the only copy");
            Ok(())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_between_checkpoints_ends_after_enough_log_writes_or_time() {
        let started = Instant::now();
        sleep(Duration::from_secs(10)).await;
        let pause = Pause::after(started, 500, 4_000);
        assert!(pause.is_active(1_499) && !pause.is_active(1_500));
        sleep(Duration::from_secs(199)).await;
        assert!(pause.is_active(500));
        sleep(Duration::from_secs(1)).await;
        assert!(!pause.is_active(500));
    }

    #[test]
    fn checkpoint_of_a_lagging_replica_is_due_at_the_index_first_requested() {
        let mut schedule = Schedule::default();
        assert!(!schedule.is_due(10, 10, 50), "the existing checkpoint suffices");
        assert!(!schedule.is_due(100, 10, 50));
        assert!(schedule.is_due(150, 10, 100));
    }
}
