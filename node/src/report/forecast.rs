//! Records the sizes of all shards once an hour, and forecasts from them when this node's disk will be full.
//!
//! [`annulus_health`] does the arithmetic. The history is kept in a file, so that a restart does not interrupt the
//! forecast. If the file is unreadable, the history starts again. If a shard does not respond, the sample is retried.

use std::sync::Arc;
use std::time::Duration;

use annulus_engine::EngineKind;
use annulus_health::{DiskUse, are_sizes_due, forecast_disk, record_sizes};
use annulus_proto::v1;
use annulus_runtime::blocking::in_place;
use parking_lot::Mutex;

use super::status::StatusReporter;
use crate::data_dir::records;
use crate::space;

/// Holds a `SizeHistory`.
pub(crate) const FILE: &str = "size-history";
/// How often the node checks whether a sample is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

pub(crate) struct Forecaster {
    status: Arc<StatusReporter>,
    history: Mutex<v1::SizeHistory>,
}

impl Forecaster {
    /// Blocking.
    pub(crate) fn open(status: Arc<StatusReporter>) -> Self {
        let local = &status.local;
        let history = records::read(&*local.env.disk, &local.options.data_dir, FILE);
        if let Err(error) = &history
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, file = FILE, "the disk forecast starts with an empty history");
        }
        Self { history: Mutex::new(history.unwrap_or_default()), status }
    }

    /// `None` if the size of the disk is unknown. Blocking.
    pub(crate) fn forecast(&self) -> Option<v1::DiskForecast> {
        let (disk, now_ms) = (self.disk_use()?, self.status.local.env.clock.wall_ms());
        Some(forecast_disk(&self.history.lock(), &disk, now_ms))
    }

    /// Takes the samples. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let now_ms = self.status.local.env.clock.wall_ms();
            let is_due = are_sizes_due(&self.history.lock(), now_ms);
            if is_due && let Ok(status) = Box::pin(self.status.collect(false)).await {
                in_place(|| self.record(&status, now_ms));
            }
        }
    }

    fn record(&self, status: &v1::StatusReply, now_ms: u64) {
        let (local, mut history) = (&self.status.local, self.history.lock().clone());
        if !self.disk_use().is_some_and(|disk| record_sizes(&mut history, status, &disk, now_ms)) {
            return;
        }
        if history.samples.len() == 1 && self.history.lock().samples.len() > 1 {
            tracing::warn!(
                "the disk forecast starts again, because the clock has jumped or sampling paused for a week"
            );
        }
        if let Err(error) =
            records::write(&*local.env.disk, &local.options.data_dir, FILE, &history)
        {
            tracing::warn!(%error, file = FILE, "failed to store the history for the disk forecast");
        }
        *self.history.lock() = history;
    }

    fn disk_use(&self) -> Option<DiskUse> {
        let StatusReporter { local, view, store, .. } = &*self.status;
        let options = &local.options;
        let disk = local.env.disk.space(&options.data_dir).ok().filter(|disk| disk.total > 0)?;
        let all = store.shards.all();
        let heads = all.iter().filter_map(|shard| store.head(shard));
        let live_bytes: u64 = heads.map(|head| head.bytes).sum();
        let history_bytes: u64 = all.iter().map(|shard| store.shards.history_bytes(shard)).sum();
        // The checkpoint files of sled and of the memory engine are a copy of the data.
        let stored_bytes = match options.engine {
            EngineKind::Fjall => store.engine.stats().bytes,
            EngineKind::Sled => store.engine.stats().bytes + live_bytes + history_bytes,
            EngineKind::Memory => live_bytes + history_bytes,
        };
        // The log's present size does not matter, because a nearly full node shortens it.
        let log_bytes = view.opening_host().map_or(0, |host| host.wal().stats().bytes_on_disk);
        let reserve = space::reserve(options).on(disk.total).bytes();
        let usable = if disk.free < reserve { 0 } else { disk.free + log_bytes + stored_bytes };
        let limit_bytes = usable.saturating_sub(reserve + options.log_budget.min(reserve) / 4);
        let shards = all.iter().map(|shard| shard.id.0).collect();
        Some(DiskUse { shards, live_bytes, history_bytes, stored_bytes, limit_bytes })
    }
}
