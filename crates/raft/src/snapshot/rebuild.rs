//! Rebuilds a replica's lost engine state before its Raft instance is built (E1).
//!
//! An engine may come back empty, because it failed to open and was quarantined, or without its latest writes. If the
//! log still holds the missing entries, replaying them is enough. Otherwise the replica's retained snapshot
//! (`retained`) is installed, and the log is replayed from there.
//!
//! # Invariants
//!
//! - The retained snapshot reaches at least the start of the log, so there is no gap. A log that ends before the
//!   snapshot is reset to start after it (L7).
//! - The rebuilt state is exactly the snapshot's, including its caught-up flag (E6).
//! - The state becomes visible atomically and only after verification, as in any installation.
//!
//! # Failure
//!
//! If the snapshot is missing, too old or corrupt, nothing changes and the replica stays closed until it is replaced.
//! Any other state would have gaps, and an empty one would make a voter forget what it acknowledged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_engine::{Engine, EngineError};
use annulus_wal::{EntryId, GroupLog, StreamId};

use super::files::{Manifest, invalid};
use super::install::{Staging, stage, switch};
use super::retained;
use super::store::SnapshotStore;
use super::throttle::ThrottlePeriod;
use crate::error::HostError;
use crate::machine::Machine;
use crate::types::entry_id;
use crate::types::group_state::GroupState;

#[derive(Debug, thiserror::Error)]
enum RebuildError {
    #[error("there is no retained snapshot")]
    NoSnapshot,
    #[error("the retained snapshot ends at entry {0}")]
    TooOld(u64),
    #[error("the retained snapshot in {dir} is unusable: {reason}")]
    Unusable { dir: String, reason: io::Error },
}

impl RebuildError {
    fn unusable(dir: &Path, reason: io::Error) -> Self {
        Self::Unusable { dir: dir.display().to_string(), reason }
    }
}

/// Loads a replica's state from the engine, rebuilding it first if the engine has lost purged entries.
///
/// # Errors
/// `StateLost`, without any change, if the state is lost and cannot be rebuilt. Also if the engine fails.
pub(crate) async fn load_or_rebuild(
    store: &SnapshotStore,
    engine: &Arc<dyn Engine>,
    stream: StreamId,
    log: &GroupLog,
    machine: &Arc<dyn Machine>,
) -> Result<GroupState, HostError> {
    let state = GroupState::load(engine.as_ref(), stream.group)?;
    let Some(purged) = log.state().purged else { return Ok(state) };
    if state.applied.is_some_and(|applied| applied.index >= purged.index) {
        return Ok(state);
    }
    let cannot_rebuild = |why: RebuildError| HostError::StateLost {
        begins_after: purged.index,
        reason: why.to_string(),
    };
    let (dir, manifest) =
        find_retained(store, stream, purged, log).await.map_err(cannot_rebuild)?;
    let staged = stage(store, engine, &dir, &manifest, Staging::new(machine), ThrottlePeriod::NONE)
        .await
        .map_err(|error| cannot_rebuild(RebuildError::unusable(&dir, error)))?;
    let switched = switch(store, engine, stream.group, staged, &manifest.state).await;
    switched.map_err(|error| EngineError::Failed {
        action: "rebuild a group's state",
        reason: error.to_string(),
    })?;
    tracing::info!(
        group = %stream.group,
        replica = %stream.replica,
        folder = %dir.display(),
        begins_after = purged.index,
        "rebuilt lost state from the retained snapshot"
    );
    Ok(manifest.state)
}

/// Finds the replica's retained snapshot and checks that there is no gap between it and the log.
async fn find_retained(
    store: &SnapshotStore,
    stream: StreamId,
    purged: EntryId,
    log: &GroupLog,
) -> Result<(PathBuf, Manifest), RebuildError> {
    let root = store.dir();
    let (disk, search_dir) = (store.disk(), root.to_owned());
    let find = move || retained::find(disk.as_ref(), &search_dir, stream);
    let found = store.run(find).await.map_err(|error| RebuildError::unusable(root, error))?;
    let Some(dir) = found else { return Err(RebuildError::NoSnapshot) };
    let (disk, search_dir) = (store.disk(), dir.clone());
    let loaded = store.run(move || Manifest::load(disk.as_ref(), &search_dir)).await;
    let fitting = loaded.and_then(|manifest| Ok((fits(&manifest, stream, log)?, manifest)));
    let (reach, manifest) = fitting.map_err(|error| RebuildError::unusable(&dir, error))?;
    if reach < purged.index {
        return Err(RebuildError::TooOld(reach));
    }
    Ok((dir, manifest))
}

/// Checks that a manifest is consistent with the replica's log. Returns its last index.
fn fits(manifest: &Manifest, stream: StreamId, log: &GroupLog) -> io::Result<u64> {
    let last = entry_id(&manifest.last().map_err(invalid)?);
    let state = log.state();
    let settled = [state.purged, state.committed].into_iter().flatten().map(|id| id.index).max();
    // Committed entries never change, so a snapshot that disagrees with one belongs to another replica. The log must
    // not be reset for it (L7).
    let differs = log.id_at(last.index).is_some_and(|logged| logged != last)
        && settled.is_some_and(|settled| last.index <= settled);
    if manifest.group != stream.group || differs {
        return Err(invalid("the files do not belong to this replica"));
    }
    Ok(last.index)
}
