//! The log ends somewhere: what no replica needs any more is cut, the oldest files first (E1).
//!
//! While the node's log is within its budget nothing is cut, so that a follower that was away for a while finds in a
//! leader's log what it missed. Above the budget every group gives up its entries in the oldest files, as far as its
//! [checkpoints](crate::replica::Checkpoints) reach. A replica that needs more than is left gets a snapshot. A file
//! that has rotted goes in the same way, with those before it, whatever the budget.
//!
//! openraft cuts only what a snapshot covers. Ours is a statement: the engine holds everything that was applied. Files
//! are made of it when a follower needs them.
//!
//! # Invariants
//!
//! - The applied entry is read before the engine is asked to make everything durable, never after: an entry that is
//!   applied meanwhile may be in neither.
//! - Only an engine that keeps what it made durable serves as a checkpoint. For the others `crate::checkpointer`
//!   writes snapshot files, which stay when the log is cut.
//!
//! # Failure
//!
//! A group without a leader, or whose majority does not tell, keeps its entries: the log grows beyond its budget.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_wal::StreamId;

use crate::group::Group;
use crate::host::Host;
use crate::members::MembershipView;
use crate::weaken::Weaken;

/// Between two looks at the log.
const LOOK: Duration = Duration::from_secs(1);
/// A checkpoint is taken after so many parts of the budget were written, because others may have to cut, and after so
/// many looks if anything was.
const CHECKPOINTS_PER_BUDGET: u64 = 16;
const LOOKS_PER_CHECKPOINT: u32 = 20;
/// Up to so many budgets the log keeps what a newcomer or a slow follower still needs.
const SPARING_BUDGETS: u64 = 8;

/// Up to where openraft was asked to cut the logs of replicas.
type Asked = BTreeMap<StreamId, u64>;

/// Keeps the log within its budget for as long as the host lives.
pub(crate) fn spawn(host: &Arc<Host>) {
    let cutting = Arc::downgrade(host);
    host.env.tasks.spawn_until_stop("log cutter", async move {
        let mut ticker = tokio::time::interval(LOOK);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut cutter = Cutter::default();
        loop {
            ticker.tick().await;
            let Some(host) = cutting.upgrade() else { return };
            if let Err(error) = cutter.look(&host).await {
                tracing::warn!(%error, "the engine is not made durable, and the log is not cut");
            }
        }
    });
}

#[derive(Default)]
struct Cutter {
    /// Bytes that were written to the log when the last checkpoint was taken.
    taken_at: u64,
    looks_since: u32,
    asked: Asked,
}

impl Cutter {
    async fn look(&mut self, host: &Host) -> std::io::Result<()> {
        let groups = host.groups();
        // Also for followers whose engines keep more than this one.
        groups.iter().for_each(|group| group.replica.note_majority());
        let budget = host.log_budget();
        if groups.is_empty() || host.options.log_budget == u64::MAX {
            return Ok(());
        }
        let cut_at = host.oldest_wanted_segment();
        let trusts_engine = host.engine.keeps_what_is_durable();
        if trusts_engine {
            self.sync_engine(host, cut_at.is_some()).await?;
            host.forget_kept(&mut self.asked).await;
        }
        if let Some(segment) = cut_at {
            let spares = host.wal.cut_at(budget.saturating_mul(SPARING_BUDGETS)).is_none();
            for group in groups {
                let (checkpoints, now) = (&group.replica.checkpoints, host.env.clock.boot());
                if !trusts_engine {
                    group.cut(segment, checkpoints.may_cut_alone(now, spares), spares).await;
                } else if let Some(upto) =
                    group.cut(segment, checkpoints.may_cut(now, spares), spares).await
                {
                    self.asked.insert(group.stream(), upto);
                }
            }
        }
        Ok(())
    }

    /// Takes checkpoints in the engine if they are due.
    async fn sync_engine(&mut self, host: &Host, must_cut: bool) -> std::io::Result<()> {
        let (budget, written) = (host.log_budget(), host.wal.stats().bytes_written);
        let since = written - self.taken_at;
        self.looks_since += 1;
        let is_due =
            self.looks_since >= LOOKS_PER_CHECKPOINT || since >= budget / CHECKPOINTS_PER_BUDGET;
        if since > 0 && (is_due || must_cut) {
            host.take_checkpoints().await?;
            (self.taken_at, self.looks_since) = (written, 0);
        }
        Ok(())
    }
}

impl Host {
    /// The segments below this one exceed the budget or include a corrupt one.
    pub(crate) fn oldest_wanted_segment(&self) -> Option<u64> {
        self.wal.cut_at(self.log_budget()).max(self.wal.rotten().map(|number| number + 1))
    }

    /// Makes the engine durable, and tells the replicas how far it is.
    async fn take_checkpoints(&self) -> std::io::Result<()> {
        let applied = |group: Arc<Group>| {
            let index = group.replica.progress.applied().id.index;
            (group, index)
        };
        let applied: Vec<_> = self.groups().into_iter().map(applied).collect();
        if !self.weaken.is(Weaken::CutWithoutCheckpoint) {
            let engine = Arc::clone(&self.engine);
            let sync = move || engine.make_durable().map_err(std::io::Error::other);
            self.snapshots.run(sync).await?;
        }
        for (group, index) in applied {
            group.replica.checkpoints.taken(index);
            group.replica.note_majority();
        }
        Ok(())
    }

    /// Removes the snapshot files that were kept for replicas whose logs were cut: they do not reach the logs any more.
    async fn forget_kept(&self, asked: &mut Asked) {
        for group in self.groups() {
            let stream = group.stream();
            let purged = group.log.state().purged.map_or(0, |purged| purged.index);
            if asked.get(&stream).is_some_and(|upto| purged >= *upto) {
                asked.remove(&stream);
                self.snapshots.forget_kept(stream).await;
            }
        }
    }
}

impl Group {
    pub(crate) fn stream(&self) -> StreamId {
        StreamId { group: self.id(), replica: self.replica() }
    }

    /// Gives up entries in segments below this one, up to index `may_cut`; returns the last of them.
    async fn cut(&self, segment: u64, may_cut: u64, spares: bool) -> Option<u64> {
        let membership = self.membership();
        let has_seat = membership.seats.iter().any(|seat| seat.replica == self.replica());
        if membership.joint || !has_seat {
            // The log may be the only proof that it ever had one (H4).
            return None;
        }
        let purged = self.log.state().purged;
        if let Some(purged) = purged
            && purged.index <= may_cut
            && self.log.keeps_dropped()
        {
            // What a reset has dropped is in the engines now.
            self.log.purge(purged);
        }
        let held = self.log.last_below(segment)?;
        let slowest = if spares {
            self.slowest(&membership, purged.map_or(0, |id| id.index))
        } else {
            u64::MAX
        };
        let upto = held.min(may_cut).min(slowest);
        if purged.is_some_and(|purged| purged.index >= upto) || upto == 0 {
            return None;
        }
        // A core that has ended says so elsewhere. The statement is there at the next look at the latest.
        let _ = self.raft.trigger().snapshot().await;
        let _ = self.raft.trigger().purge_log(upto).await;
        Some(upto)
    }

    /// How far the slowest of the members has come that this leader reaches. openraft cuts nothing while somebody is
    /// still being sent what shall go. A member below `purged` waits for a snapshot, and needs nothing before that.
    fn slowest(&self, membership: &MembershipView, purged: u64) -> u64 {
        let others = membership.seats.iter().filter(|seat| seat.replica != self.replica());
        let reached = others.filter(|seat| self.links.is_up(seat.node) && seat.matched >= purged);
        let leads = self.replica.gate.view().leading.is_some();
        reached.map(|seat| seat.matched).min().filter(|_| leads).unwrap_or(u64::MAX)
    }
}
