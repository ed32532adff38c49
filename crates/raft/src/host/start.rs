//! Host startup.

use std::sync::Arc;

use annulus_engine::Engine;
use annulus_peers::{AddressBook, Links};
use annulus_runtime::{Blocking, Env};
use annulus_wal::Wal;

use crate::error::HostError;
use crate::host::Host;
use crate::host::options::Options;
use crate::host::registry::Registry;
use crate::host::{checkpointer, log_purge, polls, ticker};
use crate::metrics::syncs::SyncMeter;
use crate::proposal::batcher::QueueBudget;
use crate::replica::disk_space::NodeDiskSpace;
use crate::snapshot::store::SnapshotStore;
use crate::storage::children::Children;
use crate::storage::long_work::LongWork;
use crate::storage::ownership;
use crate::weaken::{Weaken, Weakened};

impl Host {
    /// Creates the host and spawns its background tasks. The caller then runs the log's writer and opens the groups.
    ///
    /// # Errors
    /// If the timing settings are inconsistent, or the stored boot history of other nodes cannot be read.
    pub fn start(
        env: &Env,
        options: Options,
        engine: Arc<dyn Engine>,
        wal: Wal,
        book: Arc<AddressBook>,
    ) -> Result<Arc<Self>, HostError> {
        Self::with_weaken(env, options, engine, wal, book, Weakened::default())
    }

    pub(crate) fn with_weaken(
        env: &Env,
        options: Options,
        engine: Arc<dyn Engine>,
        wal: Wal,
        book: Arc<AddressBook>,
        weaken: Weakened,
    ) -> Result<Arc<Self>, HostError> {
        options.own.timing.validate()?;
        let disk = Arc::clone(&env.disk);
        let dir = options.own.dir.join("snapshots");
        let snapshots = SnapshotStore::open(disk, dir, env.blocking, options.snapshot_rate);
        // Log corruption may hide a replica's creation record, so the snapshots of corrupt replicas are kept too.
        let created = wal.streams();
        snapshots
            .remove_orphans(|stream| created.contains(&stream) || wal.damage(stream).is_some());
        if !weaken.is(Weaken::KeepOldRows) {
            // Finish cleaning up replicas whose destruction was interrupted by a crash.
            for destroyed in wal.tombstones() {
                ownership::remove(engine.as_ref(), destroyed, None)?;
            }
        }
        let mut own = options.own.clone();
        own.skips_boot_history |= weaken.is(Weaken::ForgetBootHistory);
        let links = Arc::new(Links::open(env.clone(), Arc::new(own), book, wal.clone())?);
        let children = Arc::new(Children::open(Arc::clone(&engine), wal.clone(), weaken)?);
        let syncs = Arc::new(SyncMeter::new(env.clock.clone()));
        wal.time_syncs(Arc::clone(&syncs) as _);
        let host = Arc::new(Self {
            env: env.clone(),
            disk_space: NodeDiskSpace::default(),
            queue_budget: Arc::new(QueueBudget::new(options.queue_bytes)),
            options,
            engine,
            wal,
            links,
            snapshots,
            long_work: (env.blocking == Blocking::Aside).then(|| Arc::new(LongWork::new())),
            meter: Arc::default(),
            syncs,
            registry: Registry::default(),
            children,
            announced_version: 0.into(),
            leader_changes: Arc::default(),
            weaken,
        });
        ticker::spawn(&host);
        polls::spawn(&host);
        log_purge::spawn(&host);
        checkpointer::spawn(&host);
        Ok(host)
    }
}
