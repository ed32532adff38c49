//! Builds the child of a merge from this node's parts, as soon as the node knows the outcome (M5, M7).
//!
//! One engine batch moves the parts and writes the base state. The child then opens like that of a split.
//!
//! # Invariants
//!
//! - The base state follows from the committed seals alone, so it is the same on every node.
//! - Only open and trusted replicas decide the outcome or give a part. A frozen one may have applied uncommitted
//!   entries, and a recovery may have chosen its part (H8). The lifecycle lock keeps the sources open during the build.
//! - The child's clock starts at the later of the parts' times, and no shard's own clock jumps (W5).
//!
//! # Failure
//!
//! A crash leaves either the parts or the base state. A node that cannot build the child gets an empty replica (M8).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{Batch, EngineError};
use annulus_proto::v1;
use annulus_runtime::Env;
use annulus_types::features::MERGE_VERSION;
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::StreamId;

use crate::group::Group;
use crate::membership::retire::was_retired;
use crate::registry::Registry;
use crate::storage::children::{Children, base_state};
use crate::storage::stores::Stores;
use crate::types::group_state::GroupState;
use crate::types::merge::{is_for, sources};
use crate::weaken::{Weaken, Weakened};

/// The interval between checks while an outcome is unknown. A seal wakes the task at once, but an abort does not.
const UNDECIDED_INTERVAL: Duration = Duration::from_millis(25);
/// The interval between all other checks, which find the seals from before a restart.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A sealed replica on this node.
type Sealed = (Arc<Group>, Arc<v1::AppliedSeal>);

/// The next step for one group, as the first source of a merge.
enum Step {
    Nothing,
    AwaitOutcome,
    Build(Base),
}

/// The inputs of a child's base state.
struct Base {
    child: StreamId,
    /// The first and the second source of the command.
    listed: [v1::MergeSource; 2],
    first: Sealed,
    /// `None` if the merge is aborted.
    second: Option<Sealed>,
}

/// Builds the children of merges.
pub(crate) struct ChildBuilder {
    pub(crate) stores: Stores,
    pub(crate) registry: Arc<Registry>,
    pub(crate) weaken: Weakened,
}

impl ChildBuilder {
    pub(crate) fn spawn(self: &Arc<Self>, env: &Env) {
        let (weak, clock) = (Arc::downgrade(self), env.clock.clone());
        let sealed = Arc::clone(&self.stores.children.sealed);
        env.tasks.spawn_until_stop("merge builder", async move {
            let mut ticker = clock.interval(IDLE_INTERVAL);
            let mut is_undecided = false;
            loop {
                tokio::select! {
                    biased;
                    () = sealed.notified() => {}
                    _ = ticker.tick() => {}
                    () = tokio::time::sleep(UNDECIDED_INTERVAL), if is_undecided => {}
                }
                let Some(builder) = weak.upgrade() else { return };
                is_undecided = builder.build_all().await;
            }
        });
    }

    /// Builds every child that is due. Returns whether a merge waits for its outcome.
    async fn build_all(&self) -> bool {
        let mut is_undecided = false;
        for group in self.registry.groups().into_iter().filter(|group| group.seal().is_some()) {
            match self.build(group.id()).await {
                Ok(is_waiting) => is_undecided |= is_waiting,
                Err(error) => group.distrust(&format!("cannot build the merged group: {error}")),
            }
        }
        is_undecided
    }

    /// Builds the child of `first` if it is due. Returns whether the merge waits for its outcome.
    async fn build(&self, first: GroupId) -> io::Result<bool> {
        match self.next_step(first).map_err(io::Error::other)? {
            Step::Nothing => return Ok(false),
            Step::AwaitOutcome => return Ok(true),
            Step::Build(_) => {}
        }
        let _one_at_a_time = self.registry.lifecycle.lock().await;
        // A source may have been closed meanwhile.
        if let Step::Build(base) = self.next_step(first).map_err(io::Error::other)? {
            let children = Arc::clone(&self.stores.children);
            let write = move || base.write(&children).map_err(io::Error::other);
            self.stores.snapshots.run(write).await?;
        }
        Ok(false)
    }

    fn next_step(&self, group: GroupId) -> Result<Step, EngineError> {
        let Some(own) = self.working(group.0) else { return Ok(Step::Nothing) };
        let Some(seal) = own.seal().filter(|_| own.machine.has_part()) else {
            return Ok(Step::Nothing);
        };
        let Some(command) = &seal.command else { return Ok(Step::Nothing) };
        let Ok([first, second]) = sources(command) else { return Ok(Step::Nothing) };
        let pair = first.replicas.iter().find(|pair| pair.parent == own.replica().0);
        let Some(pair) = pair.filter(|_| first.group == group.0) else { return Ok(Step::Nothing) };
        let child = StreamId { group: GroupId(command.child), replica: ReplicaId(pair.child) };
        if !self.stores.children.can_create(child)? {
            return Ok(Step::Nothing);
        }
        let joined = match self.outcome(&seal, child.group, second) {
            Outcome::Unknown => return Ok(Step::AwaitOutcome),
            Outcome::Aborted if self.weaken.is(Weaken::NoChildAfterAbort) => {
                return Ok(Step::Nothing);
            }
            Outcome::Aborted => None,
            Outcome::Joined((other, _)) if !other.machine.has_part() => return Ok(Step::Nothing),
            Outcome::Joined(sealed) => Some(sealed),
        };
        let listed = [first.clone(), second.clone()];
        Ok(Step::Build(Base { child, listed, first: (own, seal), second: joined }))
    }

    /// Decides whether `second` joins the child of the first source, which has applied `seal` (M5).
    fn outcome(&self, seal: &v1::AppliedSeal, child: GroupId, second: &v1::MergeSource) -> Outcome {
        if self.is_retired(second) {
            return Outcome::Aborted;
        }
        let Some(group) = self.working(second.group) else {
            let aborts = self.weaken.is(Weaken::LossAborts);
            return if aborts { Outcome::Aborted } else { Outcome::Unknown };
        };
        let applied = group.applied_index();
        match group.seal() {
            Some(own) if is_for(&own, child.0) => Outcome::Joined((group, own)),
            _ if applied > seal.second_after => Outcome::Aborted,
            _ => Outcome::Unknown,
        }
    }

    /// Whether this node has lost its replica of one of the sources, or that replica's part.
    pub(super) fn has_lost_a_source(&self, origin: &v1::AppliedMerge) -> bool {
        let is_lost = |source: &v1::MergeSource| {
            self.working(source.group).is_none_or(|group| {
                let is_sealed = group.seal().is_some_and(|seal| is_for(&seal, origin.child));
                let is_named = source.replicas.iter().any(|pair| pair.parent == group.replica().0);
                !is_named || (is_sealed && !group.machine.has_part())
            })
        };
        origin.sources.iter().any(|source| !self.is_retired(source) && is_lost(source))
    }

    /// Whether this node's voter of `source` was destroyed with a proof. A source that joined is destroyed only after
    /// the first source, so while that one is open, this means that the merge is aborted.
    fn is_retired(&self, source: &v1::MergeSource) -> bool {
        let group = GroupId(source.group);
        let mut voters = source.replicas.iter().map(|pair| ReplicaId(pair.parent));
        voters.any(|replica| was_retired(&self.stores.wal, StreamId { group, replica }))
    }

    /// The group's open replica, unless it is halted or distrusted.
    pub(super) fn working(&self, group: u64) -> Option<Arc<Group>> {
        self.registry.group(GroupId(group)).filter(|group| group.check_trusted().is_ok())
    }
}

/// The outcome of a merge for its second source, as far as this node knows it.
enum Outcome {
    Unknown,
    Joined(Sealed),
    Aborted,
}

impl Base {
    /// Moves the parts to the child, unless the node has a trace of it. Blocks on the engine.
    fn write(self, children: &Children) -> Result<(), EngineError> {
        let Self { child, mut listed, first, second } = self;
        let (is_aborted, campaigns) = (second.is_none(), first.0.is_leader());
        // Both sources had the same version when they were sealed. They may have been upgraded since.
        let machine_version = u16::try_from(first.1.machine_version).unwrap_or(MERGE_VERSION);
        let parts: Vec<Sealed> = std::iter::once(first).chain(second).collect();
        let group_time_ms = parts.iter().map(|(_, seal)| seal.group_time_ms).max().unwrap_or(0);
        let caught_up = parts.iter().all(|(group, _)| group.replica.progress.is_caught_up());

        let (mut batch, mut checksum) = (Batch::default(), crc32fast::Hasher::new());
        checksum.update(&group_time_ms.to_be_bytes());
        for (group, seal) in &parts {
            let ahead_ms = group_time_ms - seal.group_time_ms;
            let crc = group.machine.move_part(child.group, ahead_ms, &mut batch)?;
            checksum.update(&crc.to_be_bytes());
        }
        let voters = listed[0].replicas.iter().map(|it| (ReplicaId(it.child), NodeId(it.node)));
        let clock = GroupState { group_time_ms, machine_version, caught_up, ..Default::default() };
        let mut base = base_state(&clock, voters);
        // Every entry of the child stores its origin again, so it is kept short.
        listed.iter_mut().for_each(|source| source.shards.clear());
        base.origin = Some(Arc::new(v1::AppliedMerge {
            child: child.group.0,
            sources: listed.into(),
            is_aborted,
            base_crc32: checksum.finalize(),
        }));
        children.create(child, &base, campaigns, |is_new| {
            if !is_new {
                return Ok(Batch::default());
            }
            parts.iter().for_each(|(group, _)| group.machine.release_part());
            tracing::info!(child = %child.group, is_aborted, "groups merged");
            Ok(batch)
        })
    }
}
