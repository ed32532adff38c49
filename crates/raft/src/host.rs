//! The one Raft host of a process: its groups, its log and engine, its peer links.
//!
//! Storage and manager roles borrow the same host: separate logs would double every sync. `start` makes it, `open`
//! its replicas, `retire` ends them.

use std::sync::Arc;

use annulus_engine::Engine;
use annulus_peers::{Abilities, AddressBook, Links, Reign};
use annulus_runtime::Env;
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::{Damage, StreamId, Wal};

use crate::disk_room::OwnRoom;
use crate::group::Group;
use crate::long_work::LongWork;
use crate::options::Options;
use crate::packer::Room;
use crate::roster::Roster;
use crate::snapshot::store::SnapshotStore;
use crate::traffic::{Meter, MoveTraffic};
use crate::weaken::Weakened;
use crate::work::Work;

/// See the module.
pub struct Host {
    pub(crate) env: Env,
    pub(crate) options: Options,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) wal: Wal,
    pub(crate) links: Arc<Links>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) long_work: Option<Arc<LongWork>>,
    pub(crate) meter: Arc<Meter>,
    pub(crate) roster: Roster,
    pub(crate) disk_room: OwnRoom,
    /// For operations that wait.
    pub(crate) room: Arc<Room>,
    pub(crate) weaken: Weakened,
}

impl Host {
    /// The group, if this node has a replica of it.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.roster.group(id)
    }

    /// All groups, by id.
    #[must_use]
    pub fn groups(&self) -> Vec<Arc<Group>> {
        self.roster.groups()
    }

    /// What the folder holds: replicas that must be opened at the start.
    #[must_use]
    pub fn held(&self) -> Vec<(GroupId, ReplicaId)> {
        self.wal.streams().into_iter().map(|stream| (stream.group, stream.replica)).collect()
    }

    /// Replicas that the folder holds and that stay closed, with the reason.
    #[must_use]
    pub fn absent(&self) -> Vec<(GroupId, ReplicaId, String)> {
        let streams = self.wal.streams().into_iter();
        let reason = |stream: StreamId| match self.wal.damage(stream) {
            Some(damage) => {
                let Damage { file, offset, reason } = damage;
                Some(format!("{file} is damaged at byte {offset}: {reason}"))
            }
            None => {
                let lost = self.roster.absent(stream);
                lost.map(|(_, reason)| format!("its state is lost: {reason}"))
            }
        };
        let absent = streams.filter_map(|s| Some((s.group, s.replica, reason(s)?)));
        absent.collect()
    }

    /// The shared log, for its counters.
    #[must_use]
    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// What bringing up new replicas has cost, and needed, at this node since its process began.
    #[must_use]
    pub fn move_traffic(&self) -> MoveTraffic {
        self.meter.read()
    }

    /// What writes have cost this node since its process began.
    #[must_use]
    pub fn work(&self) -> Work {
        self.meter.work.read(self.links.frames())
    }

    /// The engine.
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// The address book.
    #[must_use]
    pub fn book(&self) -> &Arc<AddressBook> {
        &self.links.book
    }

    /// Whether the link to `node` is up.
    #[must_use]
    pub fn is_linked(&self, node: NodeId) -> bool {
        self.links.is_up(node)
    }

    /// The nodes that answer this one's pings.
    #[must_use]
    pub fn live_peers(&self) -> Vec<NodeId> {
        let now = self.env.clock.boot();
        self.links.up().into_iter().filter(|node| !self.links.is_suspected(*node, now)).collect()
    }

    /// The longest round trip to one of them.
    #[must_use]
    pub fn round_trip(&self) -> std::time::Duration {
        self.links.round_trip()
    }

    /// What the program of `node` knows, itself included; `None` while the link to it is down. A peer feature is
    /// used only towards a node that has it here.
    #[must_use]
    pub fn abilities(&self, node: NodeId) -> Option<Abilities> {
        self.links.abilities(node)
    }

    /// Takes the incarnation that the manager admits of each node: from now on no other one is heard, and
    /// one that was admitted before is refused for ever (N1). They are durable on return. The caller
    /// takes them only from a table that is not older than any that it took before.
    ///
    /// # Errors
    /// When they cannot be written; the table must then not count as taken.
    pub async fn admit(&self, admitted: &[(NodeId, u64)]) -> std::io::Result<()> {
        let own = self.options.own.info.id;
        let others: Vec<(NodeId, u64)> =
            admitted.iter().copied().filter(|(node, _)| *node != own).collect();
        self.links.lives.admit(&others).await
    }

    /// The lives that are remembered of other nodes: the admitted one of each, else the one that was seen.
    #[must_use]
    pub fn lives(&self) -> Vec<(NodeId, u64)> {
        self.links.lives.counted()
    }

    /// Who this node is.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The reign that the host goes by; of era 0 before the first.
    #[must_use]
    pub fn reign(&self) -> Reign {
        self.options.own.reign()
    }

    /// Goes by this reign from now on, unless it is an earlier one: no replica of another one is opened any more,
    /// and none on another node is heard (H6). The caller has stored it. What is held of former reigns is in
    /// [`Host::deposed`].
    pub fn enter_reign(&self, reign: Reign) {
        self.options.own.enter_reign(reign);
    }

    /// The replicas of the manager's group that the folder holds and that belong to another reign.
    #[must_use]
    pub fn deposed(&self) -> Vec<ReplicaId> {
        let reign = self.reign();
        let held = self.held().into_iter().filter(|(group, _)| *group == GroupId::MANAGER);
        held.map(|(_, replica)| replica).filter(|replica| !reign.admits(*replica)).collect()
    }

    /// Stops every group: gates are latched first, so that nothing is answered while they end.
    pub async fn shut_down(&self) {
        for group in self.groups() {
            group.replica.gate.change(crate::gate::Core::latch);
        }
        for group in self.groups() {
            // The core has ended either way.
            let _ = group.raft.shutdown().await;
            group.replica.health.end();
        }
        self.wal.close();
    }
}
