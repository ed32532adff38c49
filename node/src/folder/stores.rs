//! The log and the engine in the data folder.

use std::sync::Arc;

use annulus_engine::{Engine, EngineKind};
use annulus_runtime::Env;
use annulus_server::Tables;
use annulus_wal::{Wal, Writer};
use anyhow::Context as _;

use crate::Options;

/// Opens the shared log.
pub(crate) fn open_log(env: &Env, options: &Options) -> anyhow::Result<(Wal, Writer)> {
    let random = env.random.clone();
    let dir = options.data_dir.join("log");
    let opened = Wal::open(Arc::clone(&env.disk), &dir, options.log.clone(), move || random.u64());
    opened.with_context(|| dir.display().to_string())
}

/// Opens the engine; one that does not open is moved aside and made anew. What it held is restored
/// before a group's Raft runs: from the files of the snapshot that the replica began with, if there
/// was one, and by replaying the log. A replica for which these do not reach stays absent. With `is_only` nobody else
/// has what the engine holds, and its folder is left where it is for a person to look at. The node stops when the
/// engine fails: after the next start the log makes up for what it did not write.
pub(crate) fn open_engine(
    env: &Env,
    options: &Options,
    is_only: bool,
) -> anyhow::Result<Arc<dyn Engine>> {
    if let Some(engine) = &options.engine_at_hand {
        return Ok(Arc::clone(engine));
    }
    let dir = options.data_dir.join(format!("engine-{}", options.engine));
    let memory = options.memory.engine;
    // sled is rebuilt from checkpoint files. If those are unusable too, their replicas stay absent, and the
    // quarantined directory remains for repair.
    if is_only && options.engine != EngineKind::Sled {
        let opened = annulus_engine::open(options.engine, &dir, memory);
        let advice =
            "no other node has a copy of what it holds: save the folder before you try to mend it";
        return watched(env, opened.context(advice)?);
    }
    let opened =
        annulus_engine::open_or_move_aside(env.disk.as_ref(), options.engine, &dir, memory);
    let opened = opened.with_context(|| dir.display().to_string())?;
    if let Some(aside) = opened.moved_aside {
        tracing::warn!(
            folder = %aside.display(),
            "the engine did not open and was moved aside; it is rebuilt from snapshot and log"
        );
    }
    watched(env, opened.engine)
}

/// Has the node stop when the engine fails.
fn watched(env: &Env, engine: Arc<dyn Engine>) -> anyhow::Result<Arc<dyn Engine>> {
    let stop = env.tasks.stopper();
    engine.on_failure(Box::new(move |reason| {
        tracing::error!(reason, "the engine has failed");
        stop(&format!("the engine has failed: {reason}"));
    }));
    Ok(engine)
}

/// Whether what the engine holds is nowhere else: the cluster has no other node, and the log does not begin at the
/// beginning any more.
pub(crate) fn is_only_copy(tables: &Tables, log: &Wal) -> bool {
    let is_alone = tables.current().is_some_and(|table| table.nodes.len() == 1);
    let was_cut = |stream| log.log(stream).is_ok_and(|log| log.state().purged.is_some());
    is_alone && log.streams().into_iter().any(was_cut)
}
