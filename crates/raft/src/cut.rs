//! One node's part of a consistent cut across groups (R6).
//!
//! A coordinator asks every leader for a [`Hold`], which keeps new operations in the group's queue. Once all leaders
//! have confirmed, there is an instant *T* at which all groups are held, and the coordinator calls [`Hold::cut`] on
//! each. The cut is a linearizable read of the whole group: it writes nothing to the log. A *mark* is a cut that keeps
//! only the first row of each file, so it opens no view and needs neither a permit nor disk space. The cut of a client's
//! snapshot (R7) is a mark that also returns a view of each file's data, which its caller keeps and bounds.
//!
//! The files of an incremental backup are *thinned*: they lack the values up to a revision that the caller gives for
//! each. Their size is unknown before the export, which therefore stops before it reaches the disk reserve (N4).
//!
//! # Invariants
//!
//! - The view has every write acknowledged before *T*, because it follows a read grant that was requested after *T*.
//! - The view has no write requested after *T*. Its last entry belongs to the leadership that was held, which began
//!   before *T*, so no later leader contributed to it. That leadership has dequeued nothing since the hold began.
//! - The views have each transaction completely or not at all. Its commit record exists from its first applied write
//!   until all its writes are acknowledged, and no view has such a record.
//! - Cuts and marks are totally ordered, because the holds of a group exclude each other.
//! - A hold lapses by itself, because the batcher knows its end.
//! - The views are exported to files, and slow readers get only the files (E2).
//! - A thinned file is never without its revision, even after a restart ([`CutFiles::omit_up_to`]).
//!
//! # Failure
//!
//! A cut fails if its hold has lapsed, the leadership has changed or a group has a commit record. Dropping any of these
//! types undoes it: writes resume, views close and files are deleted. Complete files survive a restart (`files`).

mod files;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{Row, View};
use annulus_runtime::blocking::in_place;
use annulus_types::{Error, ErrorKind, GroupId, ReplicaId};
use annulus_wal::Vote;
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

pub use self::files::CutFiles;
use crate::group::Group;
use crate::proposal::batcher::hold::HoldGuard;
use crate::registry::Registry;
use crate::snapshot::SnapshotView;
pub use crate::snapshot::files::FileCursor;
use crate::snapshot::store::SnapshotStore;
use crate::snapshot::throttle::ExportPace;
use crate::storage::state_machine::StateMachine;
use crate::types::entry_id;
use crate::weaken::Weaken;

/// Starts this node's part of a cut.
pub struct Cuts {
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) registry: Arc<Registry>,
}

impl Cuts {
    /// Returns the complete cuts that an earlier process has left, and deletes the others. Call it once, before the
    /// first cut.
    pub async fn inherit(&self) -> Vec<CutFiles> {
        CutFiles::inherit(&self.snapshots).await
    }

    /// The storage groups that this node could hold now. `omit_up_to` is as for [`Cut::files`].
    ///
    /// # Errors
    /// `NotReady` if the node has no room for their views or files.
    pub async fn prepare(&self, omit_up_to: &BTreeMap<u64, u64>) -> Result<Vec<GroupId>, Error> {
        let groups = self.led_groups();
        if !groups.is_empty() {
            drop(self.cut_permit()?);
            let bytes =
                groups.iter().map(|group| group.machine.min_thinned_bytes(omit_up_to)).sum();
            let checked = self.snapshots.check_cut_space(bytes).await;
            checked.map_err(|error| Error::not_ready(error.to_string()))?;
        }
        Ok(groups.iter().map(|group| group.id()).collect())
    }

    /// The storage groups that this node could hold for a mark now.
    #[must_use]
    pub fn prepare_mark(&self) -> Vec<GroupId> {
        self.led_groups().iter().map(|group| group.id()).collect()
    }

    fn led_groups(&self) -> Vec<Arc<Group>> {
        let mut groups = self.registry.groups();
        groups.retain(|group| group.id() != GroupId::MANAGER && group.can_grant_reads());
        groups
    }

    /// Pauses the writes of `groups` for at most `limit`. Entries in flight continue.
    ///
    /// # Errors
    /// `NotReady` if this node does not lead one of the groups, or if other cuts are in the way.
    pub fn hold(&self, groups: &[GroupId], limit: Duration) -> Result<Hold, Error> {
        let permit = Arc::new(self.cut_permit()?);
        let groups = self.hold_for_mark(groups, limit)?;
        Ok(Hold { store: Arc::clone(&self.snapshots), groups, permit })
    }

    /// Like [`Self::hold`], but it also succeeds while other cuts are being copied.
    ///
    /// # Errors
    /// `NotReady` if this node does not lead one of the groups, or if one is already held.
    pub fn hold_for_mark(&self, groups: &[GroupId], limit: Duration) -> Result<HeldGroups, Error> {
        let hold = |&id: &GroupId| {
            let group = self.registry.group(id).ok_or_else(|| leader_changed(id))?;
            let vote = group.replica.lease.view().leading.ok_or_else(|| leader_changed(id))?;
            let busy = || {
                Error::not_ready(format!("another backup, mark or snapshot is holding group {id}"))
            };
            let guard = group.batcher.hold(limit).ok_or_else(busy)?;
            Ok(HeldGroup { group, vote, guard })
        };
        groups.iter().map(hold).collect::<Result<_, Error>>().map(HeldGroups)
    }

    fn cut_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        let busy = || Error::not_ready("two other backups are being copied; try again later");
        self.snapshots.try_cut_permit().ok_or_else(busy)
    }
}

fn leader_changed(group: GroupId) -> Error {
    Error::not_ready(format!("the leader of group {group} has changed"))
}

fn lapsed(group: GroupId) -> Error {
    Error::refused(ErrorKind::DeadlineExceeded { stage: format!("holding group {group}") })
}

/// The paused groups of one node, with a permit to open their views.
pub struct Hold {
    store: Arc<SnapshotStore>,
    groups: HeldGroups,
    permit: Arc<OwnedSemaphorePermit>,
}

impl Hold {
    /// Captures every group and resumes its writes. Call this only after all groups of the cluster are held.
    ///
    /// # Errors
    /// `DeadlineExceeded` if the hold has lapsed; `NotReady` if a leadership has changed, a replica has failed or a
    /// transaction is partly applied.
    pub async fn cut(self) -> Result<Cut, Error> {
        let Self { store, groups, permit } = self;
        let times_ms = groups.0.iter().map(|held| held.group.estimated_time_ms()).collect();
        let open = move |group: &Group, machine: &StateMachine| {
            let StateMachine { store, engine, machine, state, .. } = machine;
            let open =
                || SnapshotView::open(store, engine.as_ref(), machine, group.id(), state, permit);
            in_place(open).map_err(|error| Error::not_ready(error.to_string()))
        };
        let (views, pause) = groups.capture(open).await?;
        Ok(Cut { store, views, times_ms, pause })
    }
}

/// The paused groups of one node.
pub struct HeldGroups(Vec<HeldGroup>);

impl HeldGroups {
    /// Like [`Hold::cut`], but returns only the start of each file, and the longest pause of a group.
    ///
    /// # Errors
    /// See [`Hold::cut`].
    pub async fn mark(self) -> Result<(Vec<FileStart>, Duration), Error> {
        let read = |group: &Group, machine: &StateMachine| {
            let group_time_ms = machine.state.group_time_ms.max(group.estimated_time_ms());
            let start = |(file, first_row)| FileStart { file, first_row, group_time_ms };
            Ok(machine.machine.first_rows().into_iter().map(start).collect::<Vec<_>>())
        };
        let (starts, pause) = self.capture(read).await?;
        Ok((starts.concat(), pause))
    }

    /// Waits until the entries in flight are applied. No key of these groups then changes until the hold ends.
    ///
    /// # Errors
    /// See [`Hold::cut`].
    pub async fn settle(&self) -> Result<(), Error> {
        for HeldGroup { group, guard, .. } in &self.0 {
            if !group.weaken.is(Weaken::HoldWithEntryInFlight) {
                let idle = tokio::time::timeout(guard.left(), group.batcher.idle()).await;
                idle.map_err(|_| lapsed(group.id()))?;
            }
        }
        Ok(())
    }

    /// Like [`Self::mark`], but also opens a view of each file's data. Dropping a view may touch the disk.
    ///
    /// # Errors
    /// See [`Hold::cut`].
    pub async fn views(self) -> Result<(Vec<FileView>, Duration), Error> {
        let read = |group: &Group, machine: &StateMachine| {
            let group_time_ms = machine.state.group_time_ms.max(group.estimated_time_ms());
            let term = machine.state.applied.as_ref().map(entry_id).unwrap_or_default().term;
            let mut first_rows: BTreeMap<_, _> = machine.machine.first_rows().into_iter().collect();
            let mut views = Vec::new();
            for mut file in machine.machine.files() {
                let (Some(first_row), Some(range)) =
                    (first_rows.remove(&file.id), file.ranges.pop())
                else {
                    continue;
                };
                let view = machine.engine.view(range.clone());
                let view = view.map_err(|error| Error::not_ready(error.to_string()))?;
                let start = FileStart { file: file.id, first_row, group_time_ms };
                views.push(FileView { start, range, view, replica: group.replica(), term });
            }
            Ok(views)
        };
        let read = move |group: &Group, machine: &StateMachine| in_place(|| read(group, machine));
        let (views, pause) = self.capture(read).await?;
        Ok((views.into_iter().flatten().collect(), pause))
    }

    /// Returns what `read` finds in the state of each group, and the longest pause.
    async fn capture<T: Send + 'static>(
        self,
        read: impl FnOnce(&Group, &StateMachine) -> Result<T, Error> + Clone + Send + 'static,
    ) -> Result<(Vec<T>, Duration), Error> {
        let captures: Vec<_> =
            self.0.into_iter().map(|held| Box::pin(held.cut(read.clone()))).collect();
        let (found, pauses): (_, Vec<_>) = try_join_all(captures).await?.into_iter().unzip();
        Ok((found, pauses.into_iter().max().unwrap_or_default()))
    }
}

struct HeldGroup {
    group: Arc<Group>,
    /// The leadership that is held.
    vote: Vote,
    guard: HoldGuard,
}

impl HeldGroup {
    async fn cut<T: Send + 'static>(
        self,
        read: impl FnOnce(&Group, &StateMachine) -> Result<T, Error> + Send + 'static,
    ) -> Result<(T, Duration), Error> {
        let group = Arc::clone(&self.group);
        if !group.weaken.is(Weaken::CutWithoutGrant) {
            let granted = group.read_grant(false, self.guard.left()).await;
            granted.map_err(|error| match error.kind {
                ErrorKind::NoQuorum | ErrorKind::Overloaded => lapsed(group.id()),
                ErrorKind::NotLeader { .. } => leader_changed(group.id()),
                _ => error,
            })?;
        }
        let (done, captured) = oneshot::channel();
        let requested = group.raft.external_state_machine_request(move |machine| {
            // The receiver is gone if the cut of another group has failed.
            let _ = done.send(self.capture(machine, read));
            Box::pin(std::future::ready(()))
        });
        requested.await.map_err(|_| group.stopped())?;
        captured.await.map_err(|_| group.stopped())?
    }

    /// Returns the result of `read` with the length of the pause. Nothing is applied during the call.
    fn capture<T>(
        self,
        machine: &StateMachine,
        read: impl FnOnce(&Group, &StateMachine) -> Result<T, Error>,
    ) -> Result<(T, Duration), Error> {
        let Self { group, vote, guard } = self;
        if guard.left().is_zero() && !group.weaken.is(Weaken::CutAfterLapse) {
            return Err(lapsed(group.id()));
        }
        let last = machine.state.applied.as_ref().map(entry_id).unwrap_or_default();
        if (last.term, last.leader) != (vote.term, vote.leader)
            && !group.weaken.is(Weaken::CutUnderAnyLeader)
        {
            return Err(leader_changed(group.id()));
        }
        if machine.machine.has_partial_commit() {
            let reason = format!("a transaction of group {} is still being applied", group.id());
            return Err(Error::not_ready(reason));
        }
        // The next entry can already be replicated, because it is applied only after this call.
        let since_us = guard.since_us;
        drop(guard);
        let found = read(&group, machine)?;
        let pause_us = group.env.clock.monotonic_us().saturating_sub(since_us);
        Ok((found, Duration::from_micros(pause_us)))
    }
}

/// The views of one node's groups at the instant of a cut.
pub struct Cut {
    store: Arc<SnapshotStore>,
    views: Vec<Arc<SnapshotView>>,
    /// The clock of each view's group. In an idle group, it is ahead of the last entry.
    times_ms: Vec<u64>,
    pause: Duration,
}

/// The start of one snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileStart {
    pub file: u64,
    pub first_row: Row,
    /// The group's replicated clock at the cut.
    pub group_time_ms: u64,
}

/// The data of one snapshot file at the instant of a cut.
#[derive(Debug)]
pub struct FileView {
    pub start: FileStart,
    pub range: Range<Bytes>,
    pub view: Arc<dyn View>,
    pub replica: ReplicaId,
    pub term: u64,
}

impl Cut {
    /// The longest time for which a group paused its writes.
    #[must_use]
    pub fn pause(&self) -> Duration {
        self.pause
    }

    /// Reads the first row of every file that has one, without waiting for the export.
    pub async fn starts(&self) -> io::Result<Vec<FileStart>> {
        let (views, times_ms) = (self.views.clone(), self.times_ms.clone());
        let read = move || {
            let mut starts = Vec::new();
            for (view, time_ms) in views.into_iter().zip(times_ms) {
                let group_time_ms = view.state().group_time_ms.max(time_ms);
                let start = |(file, first_row)| FileStart { file, first_row, group_time_ms };
                starts.extend(view.first_rows().map_err(io::Error::other)?.into_iter().map(start));
            }
            Ok(starts)
        };
        self.store.run(read).await
    }

    /// The files that [`Self::export`] will write. They keep `id`, and a time for each file. Those with an id in
    /// `omit_up_to` are thinned up to that revision, which must not be 0.
    #[must_use]
    pub fn files(
        &self,
        id: u64,
        times_ms: BTreeMap<u64, u64>,
        omit_up_to: BTreeMap<u64, u64>,
    ) -> CutFiles {
        CutFiles::new(&self.store, id, times_ms, omit_up_to)
    }

    /// Writes the views to `files` and closes them.
    pub async fn export(self, files: &CutFiles) -> io::Result<()> {
        // One period for all groups, so that the throttle delays the last view by at most a minute (E2).
        let period = self.store.throttle.begin().shortened();
        let mut pace = ExportPace::new(period, self.views.iter().map(|it| it.min_bytes()).sum());
        let mut pending = BTreeMap::new();
        for view in &self.views {
            pending.extend(view.file_ids().into_iter().map(|file| (file, view)));
        }
        files.dir.create().await?;
        let mut last = 0;
        while let Some((&ahead, _)) = pending.range(last..).chain(&pending).next() {
            // Readers usually continue with the next higher id.
            let file = files.next_wanted().unwrap_or(ahead);
            if let Some(view) = pending.remove(&file) {
                let omit_up_to = files.omit_up_to(file);
                files.set_ready(view.export_file(&files.dir, file, omit_up_to, &mut pace).await?);
                last = file;
            }
        }
        files.seal().await
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        // Closing a view may touch the disk.
        in_place(|| self.views.clear());
    }
}
