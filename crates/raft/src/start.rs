//! How a host begins.

use std::sync::Arc;

use annulus_engine::Engine;
use annulus_peers::{AddressBook, Links};
use annulus_runtime::{Blocking, Env};
use annulus_wal::Wal;

use crate::disk_room::OwnRoom;
use crate::error::HostError;
use crate::host::Host;
use crate::long_work::LongWork;
use crate::options::Options;
use crate::packer::Room;
use crate::roster::Roster;
use crate::snapshot::store::SnapshotStore;
use crate::weaken::{Weaken, Weakened};
use crate::{checkpointer, cut, keeper, polls, remains};

impl Host {
    /// Starts the tasks that keep elections and links going. The caller runs the log's writer. Groups are
    /// opened one by one afterwards.
    ///
    /// # Errors
    /// When the timing does not hold together, or what was remembered of other nodes cannot be read.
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
        // A replica whose birth damage may have swallowed is not known to be a stranger.
        let born = wal.streams();
        snapshots.forget_strangers(|stream| born.contains(&stream) || wal.damage(stream).is_some());
        if !weaken.is(Weaken::KeepRemains) {
            // Those of which a crash has left more than the tombstone.
            for destroyed in wal.tombstones() {
                remains::remove(engine.as_ref(), destroyed, None)?;
            }
        }
        let mut own = options.own.clone();
        own.is_forgetful |= weaken.is(Weaken::ForgetLives);
        let links = Arc::new(Links::open(env.clone(), Arc::new(own), book, wal.clone())?);
        let host = Arc::new(Self {
            env: env.clone(),
            disk_room: OwnRoom::default(),
            room: Arc::new(Room::new(options.queue_bytes)),
            options,
            engine,
            wal,
            links,
            snapshots,
            long_work: (env.blocking == Blocking::Aside).then(|| Arc::new(LongWork::new())),
            meter: Arc::default(),
            roster: Roster::default(),
            weaken,
        });
        keeper::spawn(&host);
        polls::spawn(&host);
        cut::spawn(&host);
        checkpointer::spawn(&host);
        Ok(host)
    }
}
