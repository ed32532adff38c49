//! Opens a node's engine and quarantines its directory if it is corrupt.
//!
//! The log and the peers hold the same data, so a corrupt engine is recoverable. Its directory is renamed to
//! `<dir>.damaged-<n>` and kept for inspection, and an empty engine replaces it. [`Opened::quarantined`] then tells the
//! caller to rebuild the engine from the log, a checkpoint or a peer before the replicas start (E1). It also decides
//! when the quarantined directory can be deleted.
//!
//! Only corruption triggers a quarantine. A locked directory, a full disk or a permission failure is returned as an
//! error, because the data may be intact.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_runtime::Disk;

use crate::kind::{EngineKind, Resources, open};
use crate::{Engine, EngineError};

#[derive(Clone, Debug)]
pub struct Opened {
    pub engine: Arc<dyn Engine>,
    /// The path of the quarantined directory, if there is one. The engine is then empty.
    pub quarantined: Option<PathBuf>,
}

/// Opens the engine in `dir`, or quarantines a corrupt directory and opens an empty engine. `disk` must be the disk
/// that the engine writes to, which is the real disk except for the memory engine.
///
/// # Errors
/// [`EngineError::Failed`] if opening fails for a reason other than corruption, or if the rename fails.
/// [`EngineError::DoesNotOpen`] if the empty engine cannot be opened either.
pub fn open_or_quarantine(
    disk: &dyn Disk,
    kind: EngineKind,
    dir: &Path,
    resources: Resources,
) -> Result<Opened, EngineError> {
    let reason = match open(kind, dir, resources) {
        Ok(engine) => return Ok(Opened { engine, quarantined: None }),
        Err(EngineError::DoesNotOpen { reason, .. }) => reason,
        Err(error) => return Err(error),
    };
    let target = quarantine_dir(disk, dir)
        .map_err(|error| EngineError::failed("quarantine a corrupt directory", error))?;
    tracing::warn!(
        engine = %kind,
        folder = %dir.display(),
        moved_to = %target.display(),
        reason = %reason,
        "the engine failed to open; its directory was quarantined and replaced by an empty one"
    );
    let engine = open(kind, dir, resources)?;
    Ok(Opened { engine, quarantined: Some(target) })
}

/// Renames the directory to the first unused quarantine name and syncs the parent. Without the sync, a power loss could
/// bring the corrupt directory back in place of the rebuilt one.
fn quarantine_dir(disk: &dyn Disk, dir: &Path) -> io::Result<PathBuf> {
    let mut number = 1_u32;
    let target = loop {
        let mut name = dir.as_os_str().to_owned();
        name.push(format!(".damaged-{number}"));
        let candidate = PathBuf::from(name);
        if !disk.exists(&candidate)? {
            break candidate;
        }
        number += 1;
    };
    disk.rename(dir, &target)?;
    match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => disk.sync_dir(parent)?,
        _ => disk.sync_dir(Path::new("."))?,
    }
    Ok(target)
}
