//! A node's memory of the recent past: an hour of its counters, and events such as failovers and backups.
//!
//! # Invariants
//!
//! - Recording uses no network or disk, and all of it is bounded.
//! - Times are reported as ages on the boot clock, so the nodes' wall clocks need not agree.
//!
//! A restart loses everything except the manager's history and the time of the last backup.

mod events;

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_server::kv::Observer;
use annulus_types::GroupId;
use parking_lot::Mutex;

pub(crate) use self::events::keep_latest;
use crate::data_dir::last_backup::LastBackup;
use crate::forwarding::Collected;
use crate::local::Local;
use crate::process;
use crate::state::history::{History, Reading, STEP_MS};
use crate::view::ClusterView;

/// How often the manager's clock is read, which is the precision of its events.
const TICK: Duration = Duration::from_secs(1);
const MAX_BACKUPS: usize = 100;

pub(crate) struct Recorder {
    local: Arc<Local>,
    view: Arc<ClusterView>,
    observer: Arc<Observer>,
    last_backup: Arc<LastBackup>,
    history: Mutex<History>,
}

impl Recorder {
    pub(crate) fn new(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        observer: Arc<Observer>,
        last_backup: Arc<LastBackup>,
    ) -> Self {
        Self { local, view, observer, last_backup, history: Mutex::default() }
    }

    /// Records until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticker = self.local.env.clock.interval(TICK);
        let mut due_ms = 0;
        loop {
            ticker.tick().await;
            self.read_manager_clock();
            if self.boot_ms() >= due_ms {
                let reading = self.read_counters();
                // Half a tick early, so that jitter does not postpone a reading by a whole tick.
                due_ms = reading.at_ms + STEP_MS - TICK.as_millis() as u64 / 2;
                self.history.lock().record(reading);
            }
        }
    }

    /// Handles the `History` call.
    pub(crate) fn own_history(&self) -> v1::HistoryReply {
        let now = self.read_counters();
        let buckets = now.totals.iter().flat_map(|[reads, _]| &reads.latency);
        let intervals = self.history.lock().intervals_until(&now);
        v1::HistoryReply {
            node: self.local.info.id.0,
            latency_bounds_us: buckets.map(|bucket| bucket.max_us).collect(),
            intervals,
            events: self.past_events(),
            has_manager_events: self.view.manager().is_some_and(|manager| manager.state().is_ok()),
        }
    }

    /// Asks all nodes for their history.
    pub(crate) async fn collect_history(&self) -> Collected<v1::HistoryReply> {
        let own = self.own_history();
        let ask = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.history(v1::HistoryRequest::default()).await
        };
        let mut all = self.view.collect(false, ask).await;
        all.replies.push(own);
        all.replies.sort_by_key(|reply| reply.node);
        all
    }

    /// Notes that a backup with data from this node has been stored.
    pub(crate) fn record_backup(&self) {
        self.last_backup.record();
        let backups_ms = &mut self.history.lock().backups_ms;
        backups_ms.truncate(MAX_BACKUPS - 1);
        backups_ms.push_front(self.boot_ms());
    }

    fn boot_ms(&self) -> u64 {
        self.local.env.clock.boot().0 / 1_000
    }

    fn read_counters(&self) -> Reading {
        Reading {
            at_ms: self.boot_ms(),
            totals: self.local.options.observer.has_metrics.then(|| self.observer.totals()),
            cpu_us: process::cpu_us(),
            resident_bytes: process::resident_bytes(),
        }
    }

    fn read_manager_clock(&self) {
        if let Some(group) = self.view.opening_host().and_then(|host| host.group(GroupId::MANAGER))
        {
            self.history.lock().manager_clock.observe(group.group_time_ms(), self.boot_ms());
        }
    }
}
