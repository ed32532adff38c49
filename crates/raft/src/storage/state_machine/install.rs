//! Installs a received snapshot in the state machine.

use std::io;

use annulus_wal::StreamId;

use super::{StateMachine, check_version, publish_lineage};
use crate::snapshot::files::invalid;
use crate::snapshot::install::{Staging, stage, switch};
use crate::snapshot::{SnapshotContent, retained};
use crate::types::entry_id;

impl StateMachine {
    /// Replaces the group's state with a snapshot and retains its files. That renames their directory, so the snapshot
    /// cannot be sent afterwards.
    pub(crate) async fn install(&mut self, content: &SnapshotContent) -> io::Result<()> {
        let stored = content.files().await?;
        let manifest = stored.manifest();
        let last = manifest.last().map_err(invalid)?;
        if self.state.applied.is_some_and(|applied| applied.index >= last.index) {
            return Err(invalid("a snapshot must be newer than the state that it replaces"));
        }
        check_version(manifest.state.machine_version, self.newest)?;
        if manifest.state.is_upgraded() && !self.state.is_upgraded() {
            self.log.upgrade_version().await?;
        }
        let begun = content.take_staging().unwrap_or_else(|| Staging::new(&self.machine));
        let dir = stored.snapshot_dir().path();
        let period = self.store.throttle.begin();
        // Staged rows are invisible, so the files must be durable only by the time they are retained.
        let staging = stage(&self.store, &self.engine, dir, manifest, begun, period);
        let (synced, staged) = tokio::join!(biased; retained::sync(&stored), staging);
        synced?;
        let staged = staged?;
        let (group, replica) = (self.replica.group, self.replica.me);
        {
            let mut retained_index = self.replica.checkpoints.retained_index.lock().await;
            *retained_index = last.index;
            retained::retain(&stored, StreamId { group, replica }).await?;
        }

        self.children.add_skipped(&manifest.state.splits, replica).map_err(io::Error::other)?;
        self.replica.digests.discard_through(last.index);
        let mut state = manifest.state.clone();
        state.caught_up |= self.state.caught_up || self.replica.progress.catches_up_at(last.index);
        // openraft purges the log up to this entry as soon as this function returns.
        let bytes = staged.bytes;
        switch(&self.store, &self.engine, group, staged, &state).await?;

        self.replica.catch_up.count_snapshot(bytes);
        self.log.membership_installed(last.index, &state.membership);
        self.replica.progress.set_caught_up(state.caught_up);
        publish_lineage(&self.replica, &state);
        self.state = state;
        self.replica.note_group_time(self.state.group_time_ms);
        self.publish_applied(entry_id(&last));
        if !self.engine.is_crash_safe() {
            self.replica.checkpoints.advance(last.index);
        }
        tracing::info!(%group, index = last.index, "snapshot installed");
        Ok(())
    }
}
