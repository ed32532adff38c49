//! Opens the write-ahead log and the storage engine in the data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_engine::{Engine, EngineKind, Resources};
use annulus_runtime::{Disk, Env};
use annulus_server::Tables;
use annulus_server::shards::damage;
use annulus_wal::{Wal, Writer};
use anyhow::Context as _;

use crate::data_dir::corruption::CorruptionLog;
use crate::{Options, space};

/// Returns the directories of the log and of the engine.
fn dirs(options: &Options) -> [PathBuf; 2] {
    ["log", &format!("engine-{}", options.engine)].map(|name| options.data_dir.join(name))
}

/// Returns whether the directory of an open store certainly no longer exists.
pub(crate) fn is_one_gone(disk: &dyn Disk, options: &Options) -> bool {
    let [log, engine] = dirs(options).map(|dir| matches!(disk.exists(&dir), Ok(false)));
    log || (engine && options.engine != EngineKind::Memory && options.engine_override.is_none())
}

pub(crate) fn open_log(env: &Env, options: &Options) -> anyhow::Result<(Wal, Writer)> {
    let random = env.random.clone();
    let [dir, _] = dirs(options);
    let opened = Wal::open(Arc::clone(&env.disk), &dir, options.log.clone(), move || random.u64());
    opened.with_context(|| dir.display().to_string())
}

/// Opens the storage engine, and arranges for the node to stop if the engine fails later.
///
/// An engine that fails to open is quarantined and recreated. Before each replica starts, its data is rebuilt from its
/// snapshot files, if any, and by replaying the log. A replica that cannot be rebuilt stays closed. If `is_only_copy`
/// is set, no other copy of the data exists, so the engine is left in place for manual repair and opening fails.
pub(crate) fn open_engine(
    env: &Env,
    options: &Options,
    log: &Wal,
    is_only_copy: bool,
) -> anyhow::Result<Arc<dyn Engine>> {
    if let Some(engine) = &options.engine_override {
        return Ok(Arc::clone(engine));
    }
    let [_, dir] = dirs(options);
    let resources =
        Resources { memory_bytes: options.memory.engine, reserve: space::reserve(options) };
    // sled is rebuilt from checkpoint files. If those are unusable too, their replicas stay closed, and the quarantined
    // directory remains for repair.
    if is_only_copy && options.engine != EngineKind::Sled {
        let opened = annulus_engine::open(options.engine, &dir, resources);
        let advice = "no other node has a copy of this data: back up the directory before you attempt a repair";
        return stop_on_failure(env, opened.context(advice)?);
    }
    let opened =
        annulus_engine::open_or_quarantine(env.disk.as_ref(), options.engine, &dir, resources);
    let opened = opened.with_context(|| dir.display().to_string())?;
    if let Some(quarantined) = opened.quarantined {
        tracing::warn!(
            folder = %quarantined.display(),
            "the engine failed to open and was quarantined; rebuilding it from snapshots and the log"
        );
        let groups: Vec<_> = log.streams().into_iter().map(|stream| stream.group).collect();
        let place = quarantined.display().to_string();
        CorruptionLog::open(env, &options.data_dir)?.record(&place, &groups, false);
    }
    stop_on_failure(env, opened.engine)
}

/// Sets aside the replicas in the holes of tables that were mended when the engine opened, and records that in the data
/// directory `dir` (E7). Call this before any other use of the engine. Blocking.
///
/// # Errors
/// If the engine fails, or the directory cannot be listed.
pub fn contain_damage(env: &Env, dir: &Path, engine: &dyn Engine, log: &Wal) -> anyhow::Result<()> {
    let logs = log.streams().into_iter().map(|stream| stream.group).collect();
    for (damage, groups) in damage::contain(engine, &logs)? {
        let file = damage.file.display().to_string();
        tracing::warn!(file, ?groups, "set aside the replicas that had rows in a corrupt block");
        CorruptionLog::open(env, dir)?.record(&file, &groups, false);
    }
    Ok(())
}

/// Stops the node when the engine fails. Log replay restores the unwritten changes at the next start.
fn stop_on_failure(env: &Env, engine: Arc<dyn Engine>) -> anyhow::Result<Arc<dyn Engine>> {
    let stop = env.tasks.stopper();
    engine.on_failure(Box::new(move |reason| {
        tracing::error!(reason, "the engine has failed");
        stop(&format!("the engine has failed: {reason}"));
    }));
    Ok(engine)
}

/// Returns whether the engine holds the only copy of its data: the cluster has one node, and the log has been purged.
pub(crate) fn is_only_copy(tables: &Tables, log: &Wal) -> bool {
    let is_alone = tables.current().is_some_and(|table| table.nodes.len() == 1);
    let was_purged = |stream| log.log(stream).is_ok_and(|log| log.state().purged.is_some());
    is_alone && log.streams().into_iter().any(was_purged)
}
