//! Host startup: cleans up the data directory, connects the services and spawns their tasks.

use std::sync::Arc;

use annulus_engine::Engine;
use annulus_peers::{AddressBook, Links};
use annulus_runtime::{Blocking, Env};
use annulus_wal::Wal;

use crate::cut::Cuts;
use crate::error::HostError;
use crate::host::Host;
use crate::host::checkpointer::Checkpointer;
use crate::host::disk_limits::DiskLimits;
use crate::host::leadership::Leadership;
use crate::host::link_watch::LinkWatch;
use crate::host::load::Loader;
use crate::host::log_purge::LogPurger;
use crate::host::open::Opener;
use crate::host::options::Options;
use crate::host::polls::Poller;
use crate::host::recovery::Recovery;
use crate::host::ticker::Ticker;
use crate::membership::retire::Retirement;
use crate::merge::build::ChildBuilder;
use crate::merge::remains::Remains;
use crate::metrics::syncs::SyncMeter;
use crate::metrics::traffic::Meter;
use crate::proposal::batcher::queue::QueueBudget;
use crate::registry::Registry;
use crate::replica::Patience;
use crate::replica::disk_space::NodeDiskSpace;
use crate::snapshot::store::SnapshotStore;
use crate::storage::children::Children;
use crate::storage::long_work::LongWork;
use crate::storage::ownership;
use crate::storage::stores::Stores;
use crate::transport::append_budget::AppendBudget;
use crate::transport::server::PeerServer;
use crate::transport::snapshot_receiver::SnapshotReceiver;
use crate::upgrade::Upgrades;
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
        let snapshots = SnapshotStore::open(
            disk,
            dir,
            env.blocking,
            options.snapshot_rate,
            engine.is_crash_safe(),
        );
        // Log corruption may hide a replica's creation record, so the snapshots of corrupt replicas are kept too.
        let created = wal.streams();
        snapshots
            .remove_orphans(|stream| created.contains(&stream) || wal.damage(stream).is_some());
        if !weaken.is(Weaken::KeepOldRows) {
            // Finish cleaning up replicas whose destruction was interrupted by a crash.
            for destroyed in wal.tombstones() {
                ownership::remove(engine.as_ref(), destroyed, None)?;
                if created.iter().all(|it| it.group != destroyed.group)
                    && let Err(error) =
                        ownership::remove_ownerless(engine.as_ref(), destroyed.group)
                {
                    tracing::warn!(group = %destroyed.group, %error, "failed to delete a damaged copy");
                }
            }
        }
        let mut own = options.own.clone();
        own.skips_boot_history |= weaken.is(Weaken::ForgetBootHistory);
        let links = Arc::new(Links::open(env.clone(), Arc::new(own), book, wal.clone())?);
        let children = Arc::new(Children::open(Arc::clone(&engine), wal.clone(), weaken)?);
        engine.share_budget(Arc::clone(&snapshots.pacer) as _);
        let stores = Stores { engine, wal, snapshots, children };
        let host = Arc::new(Self::new(env, Arc::new(options), stores, &links, weaken));
        host.stores.wal.time_syncs(Arc::clone(&host.syncs) as _);
        host.stores.snapshots.throttle.yield_to(Arc::clone(&host.syncs));
        host.ticker.spawn();
        host.link_watch.spawn();
        host.peer_server.poller.spawn(&env.tasks);
        host.log_purger.spawn(&env.tasks);
        host.checkpointer.spawn(&env.tasks);
        host.child_builder.spawn(env);
        Ok(host)
    }

    /// Gives each service its handles.
    fn new(
        env: &Env,
        options: Arc<Options>,
        stores: Stores,
        links: &Arc<Links>,
        weaken: Weakened,
    ) -> Self {
        let (registry, meter) = (Arc::new(Registry::default()), Arc::new(Meter::default()));
        let (links, registry) = (|| Arc::clone(links), || Arc::clone(&registry));
        let overload = Arc::default();
        let pacer = Arc::clone(&stores.snapshots.pacer);
        let loader = Arc::new(Loader {
            env: env.clone(),
            options: Arc::clone(&options),
            stores: stores.clone(),
            registry: registry(),
            long_work: (env.blocking == Blocking::Aside).then(|| Arc::new(LongWork::new())),
            meter: Arc::clone(&meter),
            patience: Patience { overload: Arc::clone(&overload), pacer },
            weaken,
        });
        let disk_limits = Arc::new(DiskLimits {
            options: Arc::clone(&options),
            wal: stores.wal.clone(),
            links: links(),
            disk_space: NodeDiskSpace::default(),
            allowance: Arc::default(),
            reserve_bytes: 0.into(),
        });
        let leadership = Arc::new(Leadership { links: links(), registry: registry() });
        let poller = Arc::new(Poller {
            clock: env.clock.clone(),
            links: links(),
            registry: registry(),
            weaken,
        });
        let retirement = Arc::new(Retirement {
            env: env.clone(),
            stores: stores.clone(),
            links: links(),
            registry: registry(),
            weaken,
        });
        let child_builder =
            Arc::new(ChildBuilder { stores: stores.clone(), registry: registry(), weaken });
        let syncs = Arc::new(SyncMeter::new(env.clock.clone()));
        let limits = Arc::clone(&disk_limits);
        let oldest_wanted = Box::new(move || limits.oldest_wanted_segment());
        Self {
            opener: Opener {
                env: env.clone(),
                options: Arc::clone(&options),
                stores: stores.clone(),
                links: links(),
                registry: registry(),
                loader: Arc::clone(&loader),
                queue_budget: Arc::new(QueueBudget::new(options.queue_bytes)),
                overload,
                leader_changes: Arc::default(),
                weaken,
            },
            remains: Remains::new(
                Arc::clone(&retirement),
                Arc::clone(&child_builder),
                oldest_wanted,
            ),
            retirement,
            child_builder,
            recovery: Recovery {
                node: options.own.info.id,
                stores: stores.clone(),
                registry: registry(),
                loader,
            },
            cuts: Cuts { snapshots: Arc::clone(&stores.snapshots), registry: registry() },
            upgrades: Upgrades::new(
                env.tasks.clone(),
                registry(),
                options.own.capabilities.machine_version,
            ),
            peer_server: Arc::new(PeerServer {
                env: env.clone(),
                links: links(),
                registry: registry(),
                poller,
                append_budget: Arc::new(AppendBudget::new(options.queue_bytes)),
                allowance: Arc::clone(&disk_limits.allowance),
                weaken,
            }),
            snapshot_receiver: SnapshotReceiver {
                tasks: env.tasks.clone(),
                links: links(),
                snapshots: Arc::clone(&stores.snapshots),
                engine: Arc::clone(&stores.engine),
                registry: registry(),
                weaken,
            },
            checkpointer: Arc::new(Checkpointer {
                stores: stores.clone(),
                registry: registry(),
                disk_limits: Arc::clone(&disk_limits),
            }),
            ticker: Arc::new(Ticker {
                env: env.clone(),
                syncs: Arc::clone(&syncs),
                links: links(),
                registry: registry(),
                disk_limits: Arc::clone(&disk_limits),
                leadership: Arc::clone(&leadership),
            }),
            link_watch: Arc::new(LinkWatch {
                env: env.clone(),
                links: links(),
                registry: registry(),
                syncs: Arc::clone(&syncs),
                wal: stores.wal.clone(),
                engine: Arc::clone(&stores.engine),
                is_leaving: false.into(),
                handovers: 0.into(),
            }),
            log_purger: Arc::new(LogPurger {
                clock: env.clock.clone(),
                stores: stores.clone(),
                links: links(),
                registry: registry(),
                disk_limits: Arc::clone(&disk_limits),
                weaken,
            }),
            leadership,
            disk_limits,
            env: env.clone(),
            options,
            stores,
            links: links(),
            meter,
            syncs,
            registry: registry(),
        }
    }
}
