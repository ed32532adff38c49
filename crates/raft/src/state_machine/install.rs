//! Replacing the state of a group by a snapshot's.

use std::io;
use std::sync::Arc;

use annulus_wal::StreamId;

use super::{StateMachine, check_version};
use crate::snapshot::files::invalid;
use crate::snapshot::install::{fill, switch};
use crate::snapshot::{Content, keep};
use crate::types::entry_id;

impl StateMachine {
    /// Replaces the state of the group by a snapshot's, and keeps its files. They are somewhere else
    /// then: a snapshot that was installed here cannot be sent any more.
    pub(crate) async fn install(&mut self, content: &Content) -> io::Result<()> {
        let folder = content.folder().await?;
        let manifest = folder.manifest();
        let last = manifest.last().map_err(invalid)?;
        if self.state.applied.is_some_and(|applied| applied.index >= last.index) {
            return Err(invalid("a snapshot must be newer than the state that it replaces"));
        }
        check_version(manifest.state.machine_version, self.newest)?;
        if manifest.state.is_raised() && !self.state.is_raised() {
            self.log.raise_version().await?;
        }
        keep::sync(&folder).await?;
        let (import, dir) = (Arc::clone(&self.machine).import(), folder.place().path());
        let restraint = self.store.throttle.begin();
        let filled =
            fill(&self.store, &self.engine, dir, &manifest.files, import, restraint).await?;
        let (group, replica) = (self.replica.group, self.replica.me);
        {
            let mut kept_index = self.replica.checkpoints.kept_index.lock().await;
            *kept_index = last.index;
            keep::keep(&folder, StreamId { group, replica }).await?;
        }

        let mut state = manifest.state.clone();
        state.whole |= self.state.whole || self.replica.progress.reaches_whole(last.index);
        // The log is purged up to here as soon as this returns.
        let bytes = filled.bytes;
        switch(&self.store, &self.engine, group, filled, &state).await?;

        self.replica.arrival.took_state(bytes);
        self.log.membership_installed(last.index, &state.membership);
        self.replica.progress.set_whole(state.whole);
        self.state = state;
        self.tell_applied(entry_id(&last));
        if !self.engine.keeps_what_is_durable() {
            self.replica.checkpoints.taken(last.index);
        }
        tracing::info!(%group, index = last.index, "snapshot installed");
        Ok(())
    }
}
