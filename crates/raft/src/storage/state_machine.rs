//! Adapts a [`Machine`] to openraft's state machine. The last applied id, membership and group time are stored in the
//! same engine batch as the data (L7, W5).
//!
//! # Invariants
//!
//! - Each entry is one atomic engine batch: data, records and the applied id change together.
//! - A local error is never turned into a reply: an engine error halts the replica (W8).
//! - Replies are sent only after the batch is visible and the applied index has advanced, so a caller with a reply can
//!   read its effect.
//! - Group time never goes back: an entry with an earlier time uses the group's.
//! - Before a replica applies a version upgrade or installs an upgraded snapshot, the log is marked so that older
//!   releases refuse to open the data directory (W8).

mod catch_up;
mod install;
mod room;
mod seal;
mod split;

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_engine::{Batch, Engine, EngineError};
use annulus_peers::{Capabilities, MIN_MACHINE_VERSION};
use annulus_runtime::Random;
use annulus_wal::EntryId;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};

use self::catch_up::CatchUp;
use crate::entry::{Decoded, EntryBody};
use crate::machine::{ApplyContext, Machine};
use crate::replica::{AppliedAt, ReplicaState};
use crate::snapshot::pacer::thread_cpu_time;
use crate::snapshot::store::SnapshotStore;
use crate::snapshot::{Builder, SnapshotContent, SnapshotView};
use crate::storage::children::Children;
use crate::storage::log_store::LogStore;
use crate::storage::long_work::LongWork;
use crate::types::group_state::GroupState;
use crate::types::{LogId, Membership, Payload, Reply, StoredMembership, TypeConfig, entry_id};
use crate::weaken::Weaken;

/// For tests: delays apply on a leader, so that its followers get ahead of it (R2).
pub(crate) struct ApplyLag {
    max_us: u64,
    random: Random,
}

impl ApplyLag {
    /// Returns a random delay below `max`, or `None` if `max` is zero.
    pub(crate) fn of(max: Duration, random: &Random) -> Option<Self> {
        let max_us = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        (max_us > 0).then(|| Self { max_us, random: random.clone() })
    }

    fn pause(&self) -> Duration {
        Duration::from_micros(self.random.below(self.max_us))
    }
}

/// An entry with this many operations or bytes takes a millisecond or more to apply.
const LONG_OPERATIONS: usize = 512;
const LONG_BYTES: usize = 128 * 1024;
/// The fixed cost of an entry equals that of this many bytes of operations.
const ENTRY_COST_BYTES: usize = 1024;

enum DecodedPayload {
    Blank,
    Membership(Membership),
    Ours(Decoded),
}

impl DecodedPayload {
    fn is_long(&self) -> bool {
        let Self::Ours(Decoded::Operations(body)) = self else {
            return matches!(self, Self::Ours(Decoded::Split(_) | Decoded::Seal(_)));
        };
        let operations = &body.operations;
        operations.len() >= LONG_OPERATIONS
            || operations.iter().map(|operation| operation.body.len()).sum::<usize>() >= LONG_BYTES
    }
}

/// Rejects a state machine version that this release does not support (W8).
pub(crate) fn check_version(version: u16, newest: u16) -> io::Result<()> {
    if (MIN_MACHINE_VERSION..=newest).contains(&version) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the group has state machine version {version}, but this release supports only up to {newest}; upgrade this \
            node"
    )))
}

/// Shows the splits and merges of `state` to the replica's other components. The state must already be visible.
fn publish_lineage(replica: &ReplicaState, state: &GroupState) {
    replica.splits.lock().clone_from(&state.splits);
    replica.origin.lock().clone_from(&state.origin);
    replica.seal.lock().clone_from(&state.seal);
}

/// openraft's view of one replica's state.
pub(crate) struct StateMachine {
    pub(crate) replica: Arc<ReplicaState>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) machine: Arc<dyn Machine>,
    pub(crate) state: GroupState,
    /// Notified of memberships that arrive in a snapshot instead of the log.
    pub(crate) log: LogStore,
    pub(crate) store: Arc<SnapshotStore>,
    children: Arc<Children>,
    /// Set only in end-to-end tests.
    pub(crate) lag: Option<ApplyLag>,
    /// Runs large entries. If `None`, as in simulations, they run inline.
    pub(crate) long_work: Option<Arc<LongWork>>,
    /// Apply pauses while the engine buffers more than this many bytes. That also pauses the leader's batcher, which
    /// has one entry in flight at a time.
    pub(crate) max_backlog_bytes: usize,
    /// The highest state machine version that this release supports.
    pub(crate) newest: u16,
    /// The newest snapshot view, reused as long as another task still holds it.
    view: Weak<SnapshotView>,
    catch_up: CatchUp,
}

impl StateMachine {
    pub(crate) fn open(
        replica: Arc<ReplicaState>,
        engine: Arc<dyn Engine>,
        machine: Arc<dyn Machine>,
        log: LogStore,
        store: Arc<SnapshotStore>,
        children: Arc<Children>,
    ) -> Result<Self, EngineError> {
        let state = GroupState::load(engine.as_ref(), replica.group)?;
        replica.note_group_time(state.group_time_ms);
        if let Some(applied) = &state.applied {
            replica.entry_applied(AppliedAt {
                id: entry_id(applied),
                group_time_ms: state.group_time_ms,
                next_expiry_ms: machine.next_expiry_ms(),
                machine_version: state.machine_version,
            });
        }
        replica.progress.set_caught_up(state.caught_up);
        publish_lineage(&replica, &state);
        children.add_skipped(&state.splits, replica.me)?;
        Ok(Self {
            replica,
            engine,
            machine,
            state,
            log,
            store,
            children,
            lag: None,
            long_work: None,
            max_backlog_bytes: usize::MAX,
            newest: Capabilities::OWN.machine_version,
            view: Weak::new(),
            catch_up: CatchUp::default(),
        })
    }

    /// A snapshot of the current state. It has only metadata if nothing is applied yet, if too many are in progress, or
    /// if the group is sealed, because the receiver would lack the part (M6).
    pub(crate) fn content(&mut self) -> io::Result<SnapshotContent> {
        if self.state.applied.is_none() || self.state.seal.is_some() {
            return Ok(SnapshotContent::MetadataOnly);
        }
        if let Some(view) = self.view.upgrade()
            && *view.state() == self.state
        {
            return Ok(SnapshotContent::View(view));
        }
        let Some(view) = self.new_view()? else { return Ok(SnapshotContent::MetadataOnly) };
        self.view = Arc::downgrade(&view);
        Ok(SnapshotContent::View(view))
    }

    /// Captures the current state for a snapshot; `None` while too many snapshots are in progress.
    pub(crate) fn new_view(&self) -> io::Result<Option<Arc<SnapshotView>>> {
        let group = self.replica.group;
        SnapshotView::take(&self.store, self.engine.as_ref(), &self.machine, group, &self.state)
            .map_err(io::Error::other)
    }

    /// Builds a metadata-only snapshot. Files are written only when a follower needs them.
    fn builder(&self) -> Builder {
        Builder { meta: self.described() }
    }

    fn described(&self) -> SnapshotMetaOf<TypeConfig> {
        SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.state.applied,
            last_membership: self.state.membership.clone(),
        }
    }

    /// The artificial delay before the next batch, if any.
    fn pause(&self) -> Option<Duration> {
        let leads = self.replica.lease.view().leading.is_some();
        self.lag.as_ref().filter(|_| leads).map(ApplyLag::pause)
    }

    /// Advances the group time to a reading of a leader's running clock (W5).
    fn advance_time(&mut self, time_ms: u64) {
        self.state.group_time_ms = self.state.group_time_ms.max(time_ms);
        self.replica.note_group_time(self.state.group_time_ms);
    }

    fn operate(
        &mut self,
        id: LogId,
        body: EntryBody,
        needs_replies: bool,
        batch: &mut Batch,
    ) -> io::Result<Vec<Bytes>> {
        self.advance_time(body.group_time_ms);
        let is_sealed =
            self.state.seal.is_some() && !self.children.weaken.is(Weaken::SealedCreatesShards);
        let at = ApplyContext {
            group: self.replica.group,
            id: entry_id(&id),
            version: body.version,
            group_time_ms: self.state.group_time_ms,
            wall_ms: body.wall_ms,
            has_split: !self.state.splits.is_empty() || self.state.origin.is_some() || is_sealed,
            needs_replies,
            hints: body.hints.and_then(|hints| hints.valid_at(id.index)),
        };
        self.machine.apply(&at, body.operations, batch).map_err(io::Error::other)
    }

    /// Decodes an entry and checks its version. Before the first upgrade, marks the log so that old releases reject it.
    async fn decode_entry(&self, payload: Payload) -> io::Result<DecodedPayload> {
        let command = match payload {
            Payload::Blank => return Ok(DecodedPayload::Blank),
            Payload::Membership(membership) => return Ok(DecodedPayload::Membership(membership)),
            Payload::Normal(command) => command,
        };
        let decoded = Decoded::read(command.0).map_err(io::Error::other)?;
        check_version(decoded.version(), self.newest)?;
        if matches!(decoded, Decoded::Upgrade(_)) && !self.state.is_upgraded() {
            self.log.upgrade_version().await?;
        }
        Ok(DecodedPayload::Ours(decoded))
    }

    async fn apply_decoded(
        &mut self,
        id: LogId,
        opened: DecodedPayload,
        needs_replies: bool,
    ) -> io::Result<Reply> {
        // With a backlog of expired keys, even an entry without operations deletes a thousand of them.
        let last = self.replica.progress.applied();
        let is_expiring = last.next_expiry_ms.is_some_and(|due_ms| due_ms <= last.group_time_ms);
        let long_work = self.long_work.clone().filter(|_| is_expiring || opened.is_long());
        let apply = || {
            let cpu_before = self.catch_up.run.map(|_| thread_cpu_time());
            let reply = self.apply_one(id, opened, needs_replies);
            if let (Some((_, cpu)), Some(before)) = (&mut self.catch_up.run, cpu_before) {
                *cpu += thread_cpu_time().saturating_sub(before);
            }
            reply
        };
        match long_work {
            Some(long_work) => long_work.run(apply).await,
            None => apply(),
        }
    }

    fn apply_one(
        &mut self,
        id: LogId,
        opened: DecodedPayload,
        needs_replies: bool,
    ) -> io::Result<Reply> {
        let mut batch = Batch::default();
        let mut replies = Vec::new();
        let mut takes_digest = false;
        let mut split = None;
        let mut seals = false;
        match opened {
            DecodedPayload::Blank => {}
            DecodedPayload::Membership(membership) => {
                self.state.membership = StoredMembership::new(Some(id), membership);
            }
            DecodedPayload::Ours(Decoded::Operations(body)) => {
                replies = self.operate(id, body, needs_replies, &mut batch)?;
            }
            DecodedPayload::Ours(Decoded::Digest(control)) => {
                self.state.group_time_ms = self.state.group_time_ms.max(control.group_time_ms);
                takes_digest = true;
            }
            DecodedPayload::Ours(Decoded::Upgrade(control)) => {
                self.state.group_time_ms = self.state.group_time_ms.max(control.group_time_ms);
                self.state.machine_version = self.state.machine_version.max(control.version);
                let (group, version) = (self.replica.group, self.state.machine_version);
                tracing::info!(%group, replica = %self.replica.me, version, "state machine version upgraded");
            }
            DecodedPayload::Ours(Decoded::Split(entry)) => {
                split = self.accept_split(id.index, entry)
            }
            DecodedPayload::Ours(Decoded::Seal(entry)) => {
                seals = self.accept_seal(id.index, entry, &mut batch);
            }
        }
        self.state.applied = Some(id);
        self.state.caught_up |= self.replica.progress.catches_up_at(id.index);
        batch.put(GroupState::key(self.replica.group), self.state.encode());
        self.replica.meter.work.wrote(batch.changes.len());
        let written = match split {
            Some(give) => self.write_split(&give, batch),
            None => self.engine.apply(batch),
        };
        written.map_err(io::Error::other)?;
        self.machine.batch_visible(self.state.group_time_ms);
        if seals {
            publish_lineage(&self.replica, &self.state);
            self.children.sealed.notify_one();
        }
        if takes_digest {
            let (store, engine) = (&self.store, self.engine.as_ref());
            self.replica.digests.take(entry_id(&id), store, engine, &self.machine);
        }
        self.replica.progress.set_caught_up(self.state.caught_up);
        self.publish_applied(entry_id(&id));
        Ok(Reply(replies))
    }

    /// Publishes entry `id` as applied. Its state must already be visible.
    pub(crate) fn publish_applied(&self, id: EntryId) {
        self.replica.entry_applied(AppliedAt {
            id,
            group_time_ms: self.state.group_time_ms,
            next_expiry_ms: self.machine.next_expiry_ms(),
            machine_version: self.state.machine_version,
        });
    }
}

impl Drop for StateMachine {
    /// Signals that the apply worker has exited. openraft does not report that, and the worker may outlive its core.
    fn drop(&mut self) {
        self.replica.health.halt_if_unwinding();
        self.replica.health.mark_machine_ended();
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotContent;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.state.applied, self.state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let (committed_us, pause) = (self.replica.clock.monotonic_us(), self.pause());
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
        let mut bytes_since_yield = 0;
        self.begin_run();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            // Nothing else here waits, so a backlog of small entries would starve the heartbeats on this thread.
            if bytes_since_yield >= LONG_BYTES {
                bytes_since_yield = 0;
                self.yield_after_run().await;
            }
            self.replica.progress.begun_index.store(entry.log_id().index, Ordering::Relaxed);
            let (id, payload) = (entry.log_id(), self.log.payload_of(entry)?);
            if let Payload::Normal(command) = &payload {
                bytes_since_yield += ENTRY_COST_BYTES + command.0.len();
                self.wait_for_credit(id.index, command.0.len()).await;
            }
            self.wait_for_buffer().await?;
            let applied = match self.decode_entry(payload).await {
                Ok(opened) => self.apply_decoded(id, opened, responder.is_some()).await,
                Err(error) => Err(error),
            };
            if let Err(error) = &applied {
                self.replica.health.halt_after_error("apply", error);
            }
            let reply = applied?;
            if let Some(responder) = responder {
                self.replica.progress.committed_us.store(committed_us, Ordering::Relaxed);
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        Some(self.builder())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.builder()
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotContent,
    ) -> Result<(), io::Error> {
        let installed = self.install(&snapshot).await;
        if let Err(error) = &installed {
            self.replica.health.halt_after_error("installing a snapshot", error);
        }
        installed
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, SnapshotContent>>, io::Error> {
        // A leader with a purged log must always return a snapshot; openraft treats `None` as fatal.
        if self.state.applied.is_none() {
            return Ok(None);
        }
        if let Some(kept) = self.replica.kept_export() {
            let meta = kept.files.manifest().meta();
            return Ok(Some(Snapshot { meta, snapshot: SnapshotContent::Stored(kept.files) }));
        }
        Ok(Some(Snapshot { meta: self.described(), snapshot: self.content()? }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_apply_delay_stays_below_its_maximum() {
        let random = Random::seeded(1);
        assert!(ApplyLag::of(Duration::ZERO, &random).is_none());
        let lag = ApplyLag::of(Duration::from_millis(2), &random).unwrap();
        let pauses: Vec<Duration> = (0..100).map(|_| lag.pause()).collect();
        assert!(pauses.iter().all(|pause| *pause < Duration::from_millis(2)));
        assert!(pauses.iter().any(|pause| *pause > Duration::from_millis(1)));
    }
}
