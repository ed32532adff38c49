//! The cuts that this node keeps for clients' snapshots, and their bounds (R7, E2).
//!
//! A *cut* has a view of each shard that the node led at one instant. Several snapshots share it, each with an id, an
//! owner and an expiry of its own. `backup::snapshots` takes the cuts, and `kv::snapshot` reads them.
//!
//! # Invariants
//!
//! - A cut is admitted before anything is paused for it, and never ends an older one.
//! - A cut is kept only while it has a snapshot, and nothing survives a restart.
//! - A snapshot that the node has ended keeps its reason until it expires or is closed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_engine::Retained;
use annulus_proto::convert::SnapshotId;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_runtime::BootTime;
use annulus_runtime::blocking::in_place;
use annulus_types::limits::MAX_SNAPSHOT_TTL_MS;
use annulus_types::{Error, ErrorKind, GroupId, NodeId, Owner, ReplicaId, Token};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::shards::CutShard;

/// The most cuts of a node whose engine has cheap views.
pub const MAX_CUTS: usize = 32;
pub(crate) const MAX_SNAPSHOTS: usize = 4_096;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

type Replicas = BTreeSet<(GroupId, ReplicaId)>;

/// A valid `SnapshotClaim`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) id: SnapshotId,
    pub(crate) owner: Option<Owner>,
    pub(crate) ttl_ms: u64,
}

impl Claim {
    pub(crate) fn decode_all(wire: &[v1::SnapshotClaim]) -> Result<Vec<Self>, Error> {
        let decode = |wire: &v1::SnapshotClaim| {
            let owner = match &wire.owner[..] {
                [] => None,
                owner => Some(Owner(owner.try_into().ok()?)),
            };
            let ttl_ms = wire.ttl_ms.min(MAX_SNAPSHOT_TTL_MS);
            Some(Self { id: wire.id[..].try_into().ok()?, owner, ttl_ms })
        };
        let claims: Option<_> = wire.iter().map(decode).collect();
        claims.ok_or_else(|| Error::bad_request("snapshots", "ids and owners must have 16 bytes"))
    }

    pub(crate) fn encode(&self) -> v1::SnapshotClaim {
        v1::SnapshotClaim {
            id: self.id.to_vec().into(),
            owner: self.owner.map(|owner| owner.0.to_vec()).unwrap_or_default().into(),
            ttl_ms: self.ttl_ms,
        }
    }
}

pub(crate) struct Cut {
    /// The coordinator's id of the attempt that took the cut.
    attempt: u64,
    /// The cut has every write that was acknowledged before this time.
    pub(crate) as_of: BootTime,
    shards: Vec<CutShard>,
    /// The replicas that were already distrusted, and have contributed nothing.
    distrusted: Replicas,
}

impl Cut {
    pub(crate) fn new(
        attempt: u64,
        as_of: BootTime,
        mut shards: Vec<CutShard>,
        host: &Host,
    ) -> Self {
        shards.sort_unstable_by_key(|shard| shard.head.first);
        let mut distrusted = distrusted(host);
        distrusted.retain(|(_, replica)| shards.iter().all(|shard| shard.replica != *replica));
        Self { attempt, as_of, shards, distrusted }
    }

    /// The shard that owns `token`, if this node led it.
    pub(crate) fn shard(&self, token: Token) -> Option<&CutShard> {
        let following = self.shards.partition_point(|it| it.head.first <= token.micro_slice());
        self.shards[..following].last().filter(|shard| shard.head.owns(token))
    }

    fn add_retained(&self, retained: &mut Retained) {
        self.shards.iter().for_each(|shard| shard.view.add_retained(retained));
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        // Closing a view may delete files.
        in_place(|| self.shards.clear());
    }
}

fn distrusted(host: &Host) -> Replicas {
    let groups = host.groups().into_iter().filter(|group| group.distrusted().is_some());
    groups.map(|group| (group.id(), group.replica())).collect()
}

struct Snapshot {
    owner: Option<Owner>,
    expires: Instant,
    /// The cut, or why the node has ended it.
    cut: Result<Arc<Cut>, &'static str>,
}

impl Snapshot {
    fn check_owner(&self, caller: Option<Owner>) -> Result<(), Error> {
        match (self.owner, caller) {
            (Some(owner), Some(caller)) if owner != caller => {
                Err(Error::refused(ErrorKind::Forbidden))
            }
            _ => Ok(()),
        }
    }
}

/// The snapshots of one node, for its metrics.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotStats {
    pub cuts: u64,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    /// How long the cuts that this node has coordinated have paused transactions or writes.
    pub pause_us: u64,
    pub early_ends: u64,
}

/// The snapshots of which this node keeps a part.
///
/// No cut is dropped while the lock is held, because that may block.
pub struct Snapshots {
    max_cuts: usize,
    max_memory_bytes: u64,
    open: Mutex<BTreeMap<SnapshotId, Snapshot>>,
    opened: Notify,
    pub(crate) pause_us: AtomicU64,
    early_ends: AtomicU64,
}

/// The distinct cuts of some snapshots, oldest first.
fn cuts_of<'a>(snapshots: impl Iterator<Item = &'a Snapshot>) -> Vec<Arc<Cut>> {
    let cuts = snapshots.filter_map(|snapshot| snapshot.cut.as_ref().ok());
    let cuts: BTreeMap<_, _> = cuts.map(|cut| ((cut.as_of.0, cut.attempt), cut)).collect();
    cuts.into_values().cloned().collect()
}

fn retained_by(cuts: &[Arc<Cut>], mut retained: Retained) -> Retained {
    cuts.iter().for_each(|cut| cut.add_retained(&mut retained));
    retained
}

impl Snapshots {
    #[must_use]
    pub fn new(max_cuts: usize, max_memory_bytes: u64) -> Self {
        Self {
            max_cuts,
            max_memory_bytes,
            open: Mutex::default(),
            opened: Notify::new(),
            pause_us: AtomicU64::new(0),
            early_ends: AtomicU64::new(0),
        }
    }

    #[must_use]
    pub fn stats(&self) -> SnapshotStats {
        let cuts = self.cuts();
        let retained = retained_by(&cuts, Retained::default());
        SnapshotStats {
            cuts: cuts.len() as u64,
            memory_bytes: retained.memory_bytes(),
            disk_bytes: retained.disk_bytes(),
            pause_us: self.pause_us.load(Ordering::Relaxed),
            early_ends: self.early_ends.load(Ordering::Relaxed),
        }
    }

    fn cuts(&self) -> Vec<Arc<Cut>> {
        cuts_of(self.open.lock().values())
    }

    /// The claims that do not fit, if their cut retains `shared` and another `own_bytes` of memory.
    pub(crate) fn refused(
        &self,
        claims: &[Claim],
        shared: &Retained,
        own_bytes: u64,
    ) -> Vec<SnapshotId> {
        // The number of snapshots that may be added to these, within one of `parts` equal parts of each count.
        let room = |snapshots: Vec<&Snapshot>, parts: usize, max_memory_bytes: u64| {
            let cuts = cuts_of(snapshots.iter().copied());
            let memory_bytes = retained_by(&cuts, shared.clone()).memory_bytes() + own_bytes;
            let fits = cuts.len() < self.max_cuts / parts && memory_bytes <= max_memory_bytes;
            if fits || cuts.is_empty() {
                (MAX_SNAPSHOTS / parts).saturating_sub(snapshots.len())
            } else {
                0
            }
        };
        let open = self.open.lock();
        let mut node_room = room(open.values().collect(), 1, self.max_memory_bytes);
        // Half of the memory is two memtables by default, and their cuts also copy the write buffer.
        let user_bytes = self.max_memory_bytes / 8 * 5;
        let (mut user_rooms, mut refused) = (BTreeMap::new(), Vec::new());
        for claim in claims {
            let user_room = user_rooms.entry(claim.owner).or_insert_with(|| match claim.owner {
                Some(_) => room(
                    open.values().filter(|it| it.owner == claim.owner).collect(),
                    2,
                    user_bytes,
                ),
                None => usize::MAX,
            });
            if node_room == 0 || *user_room == 0 {
                refused.push(claim.id);
            } else {
                node_room -= 1;
                *user_room -= 1;
            }
        }
        refused
    }

    /// Opens the snapshots of a cut.
    ///
    /// # Errors
    /// `NotReady` if another coordinator has used the room that the first round found.
    pub(crate) fn keep(&self, cut: Cut, claims: &[Claim]) -> Result<(), Error> {
        let (cut, now) = (Arc::new(cut), Instant::now());
        let is_full = self.cuts().len() >= self.max_cuts;
        let mut open = self.open.lock();
        let is_known = claims.iter().any(|claim| open.contains_key(&claim.id));
        if is_full || is_known || open.len() + claims.len() > MAX_SNAPSHOTS {
            return Err(Error::not_ready("other snapshots have been opened meanwhile"));
        }
        for claim in claims {
            let expires = now + Duration::from_millis(claim.ttl_ms);
            let cut = Ok(Arc::clone(&cut));
            open.insert(claim.id, Snapshot { owner: claim.owner, expires, cut });
        }
        self.opened.notify_one();
        Ok(())
    }

    /// # Errors
    /// An ended snapshot, or `Forbidden` if it belongs to another user than `caller`.
    pub(crate) fn find(
        &self,
        id: SnapshotId,
        caller: Option<Owner>,
        node: NodeId,
    ) -> Result<Arc<Cut>, Error> {
        let open = self.open.lock();
        let Some(snapshot) = open.get(&id).filter(|it| Instant::now() < it.expires) else {
            let reason =
                format!("its TTL has elapsed, it was closed, or node {node} has restarted");
            return Err(Error::snapshot_ended(&reason));
        };
        snapshot.check_owner(caller)?;
        snapshot
            .cut
            .clone()
            .map_err(|reason| Error::snapshot_ended(&format!("node {node} {reason}")))
    }

    /// # Errors
    /// `Forbidden` if a snapshot belongs to another user than its claim. The others are closed.
    pub(crate) fn close(&self, claims: &[Claim]) -> Result<(), Error> {
        let mut closed = Vec::new();
        let mut result = Ok(());
        let mut open = self.open.lock();
        for claim in claims {
            match open.get(&claim.id).map(|snapshot| snapshot.check_owner(claim.owner)) {
                Some(Ok(())) => closed.push(open.remove(&claim.id)),
                Some(refusal) => result = refusal,
                None => {}
            }
        }
        result
    }

    /// Ends the snapshots of a cut. `reason` continues a sentence that starts with the node.
    pub(crate) fn end(&self, cut: &Arc<Cut>, reason: &'static str) {
        let mut ended = 0;
        for snapshot in self.open.lock().values_mut() {
            if snapshot.cut.as_ref().is_ok_and(|own| Arc::ptr_eq(own, cut)) {
                snapshot.cut = Err(reason);
                ended += 1;
            }
        }
        if ended > 0 {
            self.early_ends.fetch_add(ended, Ordering::Relaxed);
            tracing::warn!(snapshots = ended, "ended snapshots early, because this node {reason}");
        }
    }

    /// Ends the oldest cuts until the rest fit on the disk.
    fn limit_disk(&self, mut room: DiskRoom) {
        let cuts = self.cuts();
        let mut kept = retained_by(&cuts, Retained::default());
        for (position, cut) in cuts.iter().enumerate() {
            if room.fits(kept.possible_disk_bytes()) {
                return;
            }
            let remaining = retained_by(&cuts[position + 1..], Retained::default());
            room.spare_bytes += kept.disk_bytes().saturating_sub(remaining.disk_bytes());
            kept = remaining;
            self.end(cut, "was short of disk space");
        }
    }

    /// Drops expired snapshots, and ends those that need too much disk space or may be corrupt. Never returns.
    pub async fn supervise(&self, host: &Host) {
        loop {
            if self.open.lock().is_empty() {
                self.opened.notified().await;
            }
            sleep(CHECK_INTERVAL).await;
            let now = Instant::now();
            let expired: Vec<_> =
                self.open.lock().extract_if(.., |_, it| it.expires <= now).collect();
            drop(expired);
            let suspects = distrusted(host);
            for cut in self.cuts().iter().filter(|cut| !suspects.is_subset(&cut.distrusted)) {
                self.end(cut, "has found a corrupt replica");
            }
            if let Some(room) = DiskRoom::of(host) {
                self.limit_disk(room);
            }
        }
    }
}

/// The disk space that snapshots may use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskRoom {
    /// The free space above the reserve.
    spare_bytes: u64,
    reserve_bytes: u64,
}

impl DiskRoom {
    /// Returns `None` if the file system does not report its size.
    pub(crate) fn of(host: &Host) -> Option<Self> {
        let v1::NodeSpace { free_bytes, reserve_bytes, .. } =
            host.space_of(host.options().own.info.id)?;
        let spare_bytes = free_bytes.saturating_sub(reserve_bytes);
        (reserve_bytes > 0).then_some(Self { spare_bytes, reserve_bytes })
    }

    /// Whether cuts may hold on to files of this size, replaced or not. Beyond small files, a second reserve must be free,
    /// which covers the writes and compactions until the next check.
    pub(crate) fn fits(self, bytes: u64) -> bool {
        bytes.min(self.reserve_bytes) <= self.spare_bytes
    }
}

#[cfg(test)]
mod tests;
