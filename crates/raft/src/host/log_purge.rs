//! Purges the oldest log segments once no replica needs them (E1).
//!
//! Nothing is purged while the node's log is within its budget, so a follower that was briefly away can catch up from
//! the leader's log. Above the budget, every group purges its entries in the oldest segments, up to its
//! [checkpoints](crate::replica::Checkpoints). `retention` keeps more for replicas that lag, and a follower that needs
//! purged entries gets a snapshot. A corrupt segment and all older ones are purged regardless of the budget.
//!
//! openraft purges only entries that a snapshot covers. The snapshot it gets here is only metadata, stating that the
//! engine holds everything applied. Files are exported when a follower needs them.
//!
//! # Invariants
//!
//! - The applied index is read before the engine is synced, never after: the sync may miss entries applied meanwhile.
//! - A replica that has skipped a split reports no checkpoint at or after it until its child has the shards (S4).
//! - An open replica never purges its seal (M6).
//! - An engine serves as a checkpoint only if it never loses synced data. For other engines `checkpointer` writes
//!   snapshot files, which are retained when the log is purged.
//!
//! # Failure
//!
//! A group keeps its entries while it has no leader or a majority reports no checkpoint. The log then exceeds its
//! budget.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Links;
use annulus_runtime::disk::Space;
use annulus_runtime::{Clock, Tasks};
use annulus_types::DiskReserve;
use annulus_wal::StreamId;

use crate::group::Group;
use crate::host::disk_limits::DiskLimits;
use crate::host::retention::{RETENTION_FACTOR, Retention};
use crate::registry::Registry;
use crate::snapshot::retained;
use crate::storage::children::BASE;
use crate::storage::ownership;
use crate::storage::stores::Stores;
use crate::types::entry_id;
use crate::types::group_state::GroupState;
use crate::weaken::{Weaken, Weakened};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A checkpoint is taken this many times per log budget written, because other nodes may need it to purge. With fewer
/// writes, one is taken every `CHECKS_PER_CHECKPOINT` checks.
const CHECKPOINTS_PER_BUDGET: u64 = 16;
const CHECKS_PER_CHECKPOINT: u32 = 20;
const CHECKS_PER_RELEASE: u64 = 5;

/// The index up to which openraft was asked to purge each replica's log.
type RequestedPurges = BTreeMap<StreamId, u64>;

/// The state that the task keeps between checks.
#[derive(Default)]
struct PurgeState {
    /// The total bytes written to the log at the time of the last checkpoint.
    taken_at: u64,
    checks_since: u32,
    checks: u64,
    requested: RequestedPurges,
}

/// Takes engine checkpoints and purges the node's log.
pub(super) struct LogPurger {
    pub(super) clock: Clock,
    pub(super) stores: Stores,
    pub(super) links: Arc<Links>,
    pub(super) registry: Arc<Registry>,
    pub(super) disk_limits: Arc<DiskLimits>,
    pub(super) weaken: Weakened,
}

impl LogPurger {
    pub(super) fn spawn(self: &Arc<Self>, tasks: &Tasks) {
        let weak = Arc::downgrade(self);
        let clock = self.clock.clone();
        tasks.spawn_until_stop("log purger", async move {
            let mut ticker = clock.interval(CHECK_INTERVAL);
            let mut state = PurgeState::default();
            loop {
                ticker.tick().await;
                let Some(purger) = weak.upgrade() else { return };
                if let Err(error) = purger.check(&mut state).await {
                    tracing::warn!(%error, "engine sync failed; the log cannot be purged");
                }
            }
        });
    }

    async fn check(&self, state: &mut PurgeState) -> io::Result<()> {
        let groups = self.registry.groups();
        self.maintain_broken_transfers(&groups).await;
        let mut lacks_split = false;
        // Runs even if this node never purges, because followers need the majority's checkpoint to purge.
        for group in &groups {
            let last_split = group.last_split();
            let uncommitted = self.first_split_with_child_below(group, BASE.index + 1)?;
            let settled = uncommitted.map_or(last_split, |index| index - 1);
            group.replica.checkpoints.settle_splits(settled);
            group.replica.update_majority_checkpoint();
            let wanted = self.before_skipped_split(group, last_split)?;
            lacks_split |= group.replica.checkpoints.counted() < wanted;
        }
        if self.stores.engine.is_crash_safe() && lacks_split {
            // Membership changes wait for this checkpoint (S4).
            self.take_checkpoints().await?;
        }
        let budget = self.disk_limits.log_budget();
        if groups.is_empty() || !self.disk_limits.purges_log() {
            return Ok(());
        }
        let purge_below = self.disk_limits.oldest_wanted_segment();
        let trusts_engine = self.stores.engine.is_crash_safe();
        if trusts_engine {
            self.checkpoint_if_due(state, purge_below.is_some()).await?;
            self.remove_outdated_snapshots(&mut state.requested).await;
            state.checks += 1;
            if state.checks.is_multiple_of(CHECKS_PER_RELEASE) {
                self.release_snapshots(&groups).await;
            }
        }
        let mut is_urgent = false;
        if let Some(segment) = purge_below {
            let wal = &self.stores.wal;
            let is_long =
                wal.oldest_segment_within(budget.saturating_mul(RETENTION_FACTOR)).is_some();
            // The log of a frozen replica may be needed to rebuild an engine that loses data, so it goes last.
            if trusts_engine || is_long {
                self.purge_frozen(segment).await?;
            }
            // The query fails on a disk that is too full for the snapshot directory.
            let space = self.stores.snapshots.space().await.unwrap_or(Space { free: 0, total: 0 });
            let max_entries = self.disk_limits.options.max_log_entries;
            let stats = wal.stats();
            let affordable = space.free.saturating_add(stats.bytes_on_disk) / 2;
            let floor = self.disk_limits.tight_log_budget().min(affordable);
            let reserve = DiskReserve::reported(self.stores.snapshots.reserve_bytes());
            let retention =
                Retention::new(budget, max_entries, &stats, space, reserve).with_floor(floor);
            for group in groups {
                let checkpoints = &group.replica.checkpoints;
                let max_index =
                    if trusts_engine { checkpoints.max_purge_index() } else { checkpoints.own() };
                let max_index = self.before_seal(&group, max_index);
                let wanted = group.log.last_below(segment).unwrap_or(0);
                let needs = retention.needs(&group, wanted, wal, &self.links);
                is_urgent |= needs.is_urgent;
                if let Some(upto) = Self::purge(&group, needs.retained_after, max_index).await {
                    needs.abandon(&group, upto);
                    if trusts_engine {
                        state.requested.insert(group.stream(), upto);
                    }
                }
            }
        }
        self.stores.snapshots.throttle.set_log_long(is_urgent);
        Ok(())
    }

    /// Retains the log after each kept export, and deletes the files that no retry will use.
    async fn maintain_broken_transfers(&self, groups: &[Arc<Group>]) {
        for group in groups {
            let Some(kept) = group.replica.kept_export() else { continue };
            let (target, last) = (kept.target.0, kept.last_index());
            // Only the reply was lost if the receiver is following the log.
            let members = group.membership().members;
            if members.iter().any(|member| member.replica == target && member.matched >= last) {
                group.replica.export_slot.discard(&kept.files);
            } else {
                group.replica.receivers.copying(target, last, self.clock.boot());
            }
        }
        // This fails only on a panic or a shutdown.
        let _ = self.stores.snapshots.sweep_kept().await;
    }

    /// Syncs the engine if a checkpoint is due.
    async fn checkpoint_if_due(&self, state: &mut PurgeState, must_purge: bool) -> io::Result<()> {
        let (budget, written) =
            (self.disk_limits.log_budget(), self.stores.wal.stats().bytes_written);
        let since = written - state.taken_at;
        state.checks_since += 1;
        let is_due =
            state.checks_since >= CHECKS_PER_CHECKPOINT || since >= budget / CHECKPOINTS_PER_BUDGET;
        if since > 0 && (is_due || must_purge) {
            self.take_checkpoints().await?;
            (state.taken_at, state.checks_since) = (written, 0);
        }
        Ok(())
    }

    /// The log index of the group's first split whose child has applied less than `index` on this node.
    fn first_split_with_child_below(&self, group: &Group, index: u64) -> io::Result<Option<u64>> {
        if self.weaken.is(Weaken::SkippedSplitCounts) {
            return Ok(None);
        }
        let mut splits = group.replica.splits.lock().clone();
        splits.retain(|split| split.index > group.replica.checkpoints.settled_splits());
        for split in splits {
            let applied = self.stores.children.applied_index(&split, group.replica());
            if applied.map_err(io::Error::other)?.is_some_and(|applied| applied < index) {
                return Ok(Some(split.index));
            }
        }
        Ok(None)
    }

    /// Limits `index` to the entry before the first skipped split whose child still lacks its shards (S4).
    fn before_skipped_split(&self, group: &Group, index: u64) -> io::Result<u64> {
        let skipped = self.first_split_with_child_below(group, BASE.index)?;
        Ok(skipped.map_or(index, |split| index.min(split - 1)))
    }

    /// Limits `checkpoint` to the entry before the group's seal, which every voter must get from the log (M6).
    fn before_seal(&self, group: &Group, checkpoint: u64) -> u64 {
        let seal = group.seal().filter(|_| !self.weaken.is(Weaken::PurgeSeal));
        seal.map_or(checkpoint, |seal| checkpoint.min(seal.index.saturating_sub(1)))
    }

    /// Syncs the engine and records the new checkpoint of each replica.
    async fn take_checkpoints(&self) -> io::Result<()> {
        let mut applied = Vec::new();
        for group in self.registry.groups() {
            // Read first: a split is listed before its index is published as applied.
            let index = group.replica.progress.applied().id.index;
            let counted = self.before_skipped_split(&group, index)?;
            applied.push((group, index, counted));
        }
        if !self.weaken.is(Weaken::PurgeWithoutCheckpoint) {
            self.stores.sync_engine().await?;
        }
        for (group, index, counted) in applied {
            group.replica.checkpoints.advance_counting(index, counted);
            group.replica.update_majority_checkpoint();
        }
        Ok(())
    }

    /// Purges entries up to `wanted`, but not beyond `max_purge_index`. Returns the last index to be purged.
    async fn purge(group: &Group, wanted: u64, max_purge_index: u64) -> Option<u64> {
        let membership = group.membership();
        let is_member = membership.members.iter().any(|member| member.replica == group.replica());
        // A new replica learns of its membership only at the end of its replay, and must purge before then.
        let is_removed = !is_member && group.replica.members.own_index().is_some();
        if membership.joint || is_removed {
            // The log may be the only proof that this replica was ever a member (H4).
            return None;
        }
        let purged = group.log.state().purged;
        if let Some(purged) = purged
            && purged.index <= max_purge_index
            && group.log.keeps_dropped()
        {
            // The entries that a log reset dropped are now durable in the engines, so their records may go (L7).
            group.log.purge(purged);
        }
        let upto = wanted.min(max_purge_index);
        if purged.is_some_and(|purged| purged.index >= upto) || upto == 0 {
            return None;
        }
        group.replica.export_slot.before_purge(upto);
        // A stopped Raft core is reported elsewhere. The snapshot is ready by the next check at the latest.
        let _ = group.raft.trigger().snapshot().await;
        let _ = group.raft.trigger().purge_log(upto).await;
        Some(upto)
    }

    /// Purges the applied entries of the frozen replicas that have entries in a log segment below `segment`.
    async fn purge_frozen(&self, segment: u64) -> io::Result<()> {
        // A freeze in progress reads the log. The next check tries again.
        let Ok(_one_at_a_time) = self.registry.lifecycle.try_lock() else { return Ok(()) };
        let (engine, wal) = (self.stores.engine.as_ref(), &self.stores.wal);
        for stream in wal.streams().into_iter().filter(|it| self.registry.group(it.group).is_none())
        {
            let Ok(log) = wal.log(stream) else { continue };
            let frozen = ownership::frozen(engine, stream.group).map_err(io::Error::other)?;
            let pins_log = log.last_below(segment).is_some() || log.keeps_dropped();
            if frozen != Some(stream.replica) || !pins_log {
                continue;
            }
            let state = GroupState::load(engine, stream.group).map_err(io::Error::other)?;
            let Some(applied) = state.applied.as_ref().map(entry_id) else { continue };
            if log.id_at(applied.index) == Some(applied) {
                self.stores.sync_engine().await?;
                log.purge(applied);
            }
        }
        Ok(())
    }

    /// On a tight disk, removes a retained snapshot as soon as the log could be purged past it. An idle node never
    /// purges, so its first copies would otherwise keep the later ones waiting for good.
    async fn release_snapshots(&self, groups: &[Arc<Group>]) {
        let covered = groups
            .iter()
            .map(|group| (group.stream(), group.replica.checkpoints.max_purge_index()));
        // The directory may not exist yet, and any other failure only wastes space.
        let _ = retained::release_if_tight(&self.stores.snapshots, covered.collect()).await;
    }

    /// Removes a replica's retained snapshot once its log is purged, because that leaves a gap after the snapshot.
    async fn remove_outdated_snapshots(&self, requested: &mut RequestedPurges) {
        for group in self.registry.groups() {
            let stream = group.stream();
            let purged = group.log.state().purged.map_or(0, |purged| purged.index);
            if requested.get(&stream).is_some_and(|upto| purged >= *upto) {
                requested.remove(&stream);
                self.stores.snapshots.remove_retained(stream).await;
            }
        }
    }
}
