//! openraft's state machine around a [`Machine`], with the group's own state beside it in the same engine batch
//! (rules L7, W5): last applied id, membership, group time.
//!
//! # Invariants
//!
//! - One entry is one atomic engine batch: data, records and the applied id change together.
//! - Apply never fails for a local reason: an engine error stops the replica (W8); it is never
//!   turned into a reply.
//! - Replies are sent only after the batch is visible, and `applied` is raised before them, so that
//!   whoever holds a reply finds its effect.
//! - Group time never goes back: an entry's time is raised to the group's.
//! - Before a replica applies a raise, or installs a state from behind one, its node's log keeps older programs
//!   out of the folder (W8).

mod install;

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_engine::{Batch, Engine, EngineError};
use annulus_peers::{Abilities, MACHINE_OLDEST};
use annulus_runtime::Random;
use annulus_wal::EntryId;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};

use crate::entry::{Decoded, EntryBody};
use crate::log_store::LogStore;
use crate::long_work::LongWork;
use crate::machine::{Applying, Machine};
use crate::replica::{AppliedAt, ReplicaState};
use crate::snapshot::store::SnapshotStore;
use crate::snapshot::{Builder, Content, Picture};
use crate::state::GroupState;
use crate::types::{LogId, Membership, Payload, Reply, StoredMembership, TypeConfig, entry_id};

/// Delays what a leader applies, so that its followers are ahead of it (R2). Followers are not delayed:
/// both would only be late together.
pub(crate) struct Lag {
    most_us: u64,
    random: Random,
}

impl Lag {
    /// Pauses below `most`; `None` for none at all.
    pub(crate) fn of(most: Duration, random: &Random) -> Option<Self> {
        let most_us = u64::try_from(most.as_micros()).unwrap_or(u64::MAX);
        (most_us > 0).then(|| Self { most_us, random: random.clone() })
    }

    fn pause(&self) -> Duration {
        Duration::from_micros(self.random.below(self.most_us))
    }
}

/// An entry with so many operations, or so many bytes, takes a millisecond or more to apply.
const LONG_OPERATIONS: usize = 32;
const LONG_BYTES: usize = 64 * 1024;

/// An entry that was read.
enum Opened {
    Blank,
    Membership(Membership),
    Ours(Decoded),
}

impl Opened {
    fn is_long(&self) -> bool {
        let Self::Ours(Decoded::Operations(body)) = self else { return false };
        let operations = &body.operations;
        operations.len() >= LONG_OPERATIONS
            || operations.iter().map(|operation| operation.body.len()).sum::<usize>() >= LONG_BYTES
    }
}

/// Refuses what is of a state machine version that this program does not know (W8).
pub(crate) fn check_version(version: u16, newest: u16) -> io::Result<()> {
    if (MACHINE_OLDEST..=newest).contains(&version) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the group has state machine version {version}, and this program knows none above {newest}: start a newer \
         program on this node"
    )))
}

/// openraft's view of one replica's state.
pub(crate) struct StateMachine {
    pub(crate) replica: Arc<ReplicaState>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) machine: Arc<dyn Machine>,
    pub(crate) state: GroupState,
    /// A snapshot may bring a membership that the log does not hold.
    pub(crate) log: LogStore,
    pub(crate) store: Arc<SnapshotStore>,
    /// Only in tests of whole processes.
    pub(crate) lag: Option<Lag>,
    /// Where large entries are applied; `None`: in the task itself, as in a simulation.
    pub(crate) long_work: Option<Arc<LongWork>>,
    /// No entry is taken while the engine has more than this in memory, bytes. The leader's packer waits with it, for
    /// it has one entry on its way at a time.
    pub(crate) backlog_most: usize,
    /// The highest state machine version that this program knows.
    pub(crate) newest: u16,
    /// The newest snapshot, as long as somebody uses it.
    picture: Weak<Picture>,
}

impl StateMachine {
    pub(crate) fn open(
        replica: Arc<ReplicaState>,
        engine: Arc<dyn Engine>,
        machine: Arc<dyn Machine>,
        log: LogStore,
        store: Arc<SnapshotStore>,
    ) -> Result<Self, EngineError> {
        let state = GroupState::load(engine.as_ref(), replica.group)?;
        if let Some(applied) = &state.applied {
            replica.entry_applied(AppliedAt {
                id: entry_id(applied),
                group_time_ms: state.group_time_ms,
                next_end_ms: machine.next_end_ms(),
                machine_version: state.machine_version,
            });
        }
        replica.progress.set_whole(state.whole);
        Ok(Self {
            replica,
            engine,
            machine,
            state,
            log,
            store,
            lag: None,
            long_work: None,
            backlog_most: usize::MAX,
            newest: Abilities::OWN.machine_version,
            picture: Weak::new(),
        })
    }

    /// What a snapshot of this moment holds. Only a description while nothing is applied, or while
    /// too many groups hold views.
    pub(crate) fn content(&mut self) -> io::Result<Content> {
        if self.state.applied.is_none() {
            return Ok(Content::Described);
        }
        if let Some(picture) = self.picture.upgrade()
            && *picture.state() == self.state
        {
            return Ok(Content::Taken(picture));
        }
        let Some(picture) = self.new_picture()? else { return Ok(Content::Described) };
        self.picture = Arc::downgrade(&picture);
        Ok(Content::Taken(picture))
    }

    /// Opens views of the current state; `None` while too many are open.
    pub(crate) fn new_picture(&self) -> io::Result<Option<Arc<Picture>>> {
        let group = self.replica.group;
        Picture::take(&self.store, self.engine.as_ref(), &self.machine, group, &self.state)
            .map_err(io::Error::other)
    }

    /// States that the engine holds what was applied: files are made when a follower needs them.
    fn builder(&self) -> Builder {
        Builder { meta: self.described() }
    }

    /// What a snapshot of this moment is called.
    fn described(&self) -> SnapshotMetaOf<TypeConfig> {
        SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.state.applied,
            last_membership: self.state.membership.clone(),
        }
    }

    /// How long the next batch is held back.
    fn pause(&self) -> Option<Duration> {
        let leads = self.replica.gate.view().leading.is_some();
        self.lag.as_ref().filter(|_| leads).map(Lag::pause)
    }

    fn operate(&mut self, id: LogId, body: EntryBody, batch: &mut Batch) -> io::Result<Vec<Bytes>> {
        self.state.group_time_ms = self.state.group_time_ms.max(body.group_time_ms);
        let at = Applying {
            group: self.replica.group,
            id: entry_id(&id),
            version: body.version,
            group_time_ms: self.state.group_time_ms,
            wall_ms: body.wall_ms,
        };
        self.machine.apply(&at, body.operations, batch).map_err(io::Error::other)
    }

    /// Reads an entry, and does what must be done before it is applied.
    async fn open_entry(&self, payload: Payload) -> io::Result<Opened> {
        let command = match payload {
            Payload::Blank => return Ok(Opened::Blank),
            Payload::Membership(membership) => return Ok(Opened::Membership(membership)),
            Payload::Normal(command) => command,
        };
        let decoded = Decoded::read(command.0).map_err(io::Error::other)?;
        check_version(decoded.version(), self.newest)?;
        if matches!(decoded, Decoded::Raise(_)) && !self.state.is_raised() {
            self.log.raise_version().await?;
        }
        Ok(Opened::Ours(decoded))
    }

    /// Waits until the engine has room for more, however long its disk takes. Nobody else waits here.
    async fn make_room(&self) -> io::Result<()> {
        if self.engine.backlog() <= self.backlog_most {
            return Ok(());
        }
        let (engine, wanted) = (Arc::clone(&self.engine), self.backlog_most / 2);
        let wait = move || {
            engine.wait_for_backlog(wanted);
            Ok(())
        };
        self.store.run(wait).await
    }

    async fn apply_opened(&mut self, id: LogId, opened: Opened) -> io::Result<Reply> {
        // While keys are overdue, even an empty entry expires a thousand of them.
        let last = self.replica.progress.applied();
        let is_expiring = last.next_end_ms.is_some_and(|due_ms| due_ms <= last.group_time_ms);
        let long_work = self.long_work.clone().filter(|_| is_expiring || opened.is_long());
        match long_work {
            Some(long_work) => long_work.run(|| self.apply_one(id, opened)).await,
            None => self.apply_one(id, opened),
        }
    }

    fn apply_one(&mut self, id: LogId, opened: Opened) -> io::Result<Reply> {
        let mut batch = Batch::default();
        let mut replies = Vec::new();
        let mut takes_digest = false;
        match opened {
            Opened::Blank => {}
            Opened::Membership(membership) => {
                self.state.membership = StoredMembership::new(Some(id), membership);
            }
            Opened::Ours(Decoded::Operations(body)) => {
                replies = self.operate(id, body, &mut batch)?;
            }
            Opened::Ours(Decoded::Digest(mark)) => {
                self.state.group_time_ms = self.state.group_time_ms.max(mark.group_time_ms);
                takes_digest = true;
            }
            Opened::Ours(Decoded::Raise(mark)) => {
                self.state.group_time_ms = self.state.group_time_ms.max(mark.group_time_ms);
                self.state.machine_version = self.state.machine_version.max(mark.version);
                let (group, version) = (self.replica.group, self.state.machine_version);
                tracing::info!(%group, replica = %self.replica.me, version, "state machine version");
            }
        }
        self.state.applied = Some(id);
        self.state.whole |= self.replica.progress.reaches_whole(id.index);
        batch.put(GroupState::key(self.replica.group), self.state.encode());
        self.replica.meter.work.wrote(batch.changes.len());
        self.engine.apply(batch).map_err(io::Error::other)?;
        self.machine.batch_visible(self.state.group_time_ms);
        if takes_digest {
            let (store, engine) = (&self.store, self.engine.as_ref());
            self.replica.digests.take(entry_id(&id), store, engine, &self.machine);
        }
        self.replica.progress.set_whole(self.state.whole);
        self.tell_applied(entry_id(&id));
        Ok(Reply(replies))
    }

    /// The state is that after an entry, and visible.
    pub(crate) fn tell_applied(&self, id: EntryId) {
        self.replica.entry_applied(AppliedAt {
            id,
            group_time_ms: self.state.group_time_ms,
            next_end_ms: self.machine.next_end_ms(),
            machine_version: self.state.machine_version,
        });
    }
}

impl Drop for StateMachine {
    /// openraft says nothing when its worker ends, and that may be after its core.
    fn drop(&mut self) {
        self.replica.health.machine_has_ended();
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Content;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.state.applied, self.state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let pause = self.pause();
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let id = entry.log_id();
            self.make_room().await?;
            let applied = match self.open_entry(entry.payload).await {
                Ok(opened) => self.apply_opened(id, opened).await,
                Err(error) => Err(error),
            };
            if let Err(error) = &applied {
                self.replica.health.halt(&format!("apply failed: {error}"));
            }
            let reply = applied?;
            if let Some(responder) = responder {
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
        snapshot: Content,
    ) -> Result<(), io::Error> {
        let installed = self.install(&snapshot).await;
        if let Err(error) = &installed {
            self.replica.health.halt(&format!("installing a snapshot failed: {error}"));
        }
        installed
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, Content>>, io::Error> {
        // A leader whose log begins late is asked for one, and none is fatal to it.
        if self.state.applied.is_none() {
            return Ok(None);
        }
        Ok(Some(Snapshot { meta: self.described(), snapshot: self.content()? }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_lags_by_less_than_it_was_told_to() {
        let random = Random::seeded(1);
        assert!(Lag::of(Duration::ZERO, &random).is_none());
        let lag = Lag::of(Duration::from_millis(2), &random).unwrap();
        let pauses: Vec<Duration> = (0..100).map(|_| lag.pause()).collect();
        assert!(pauses.iter().all(|pause| *pause < Duration::from_millis(2)));
        assert!(pauses.iter().any(|pause| *pause > Duration::from_millis(1)));
    }
}
