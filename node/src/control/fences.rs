//! The persistent fences against stale manager commands (H6): the highest manager epoch accepted and, within that
//! epoch, the highest term and generation per group.
//!
//! ```text
//! files fences.0, fences.1 (identical copies; one intact copy is enough), big-endian:
//!   version u8 = 2 | era u64 | manager incarnation u32
//!   | per group, by id: group u64 | era u64 | term u64 | generation u64
//!   | crc32 of all preceding bytes u32
//! ```
//!
//! Version 1 lacks the incarnation and is still readable. The first manager of that era to report its incarnation is
//! assumed to own the era, and the stored fences remain in force.
//!
//! # Invariants
//!
//! - A raised fence is synced before its command has any effect. Commands below a fence are rejected, even after a
//!   restart.
//! - Commands from an earlier epoch are rejected permanently. Commands from a later epoch are rejected until that epoch
//!   is persisted, which a table push, a heartbeat reply, a peer's ping or an adoption triggers.
//! - Group fences are cleared when the epoch advances, because all commands of the old epoch are rejected anyway.
//! - Splits and merges use up group ids, so a large file drops the fences of earlier terms. One row, for group
//!   `u64::MAX`, then rejects these terms for all groups. No command that was stale becomes acceptable.
//! - If the two copies differ, a write was interrupted, and the higher fences win.
//! - Loaded fences are rewritten before use, because the previous process may have exited before its sync.
//!
//! # Failure
//!
//! If copies exist but none is readable, the node does not start, because it cannot know which managers are stale.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_peers::{ManagerEpoch, UNKNOWN_INCARNATION};
use annulus_runtime::Disk;
use annulus_runtime::disk::{read_file, replace_file};
use annulus_types::{Error, GroupId};
use parking_lot::Mutex;

const COPIES: [&str; 2] = ["fences.0", "fences.1"];
const VERSION: u8 = 2;
const VERSION_WITHOUT_INCARNATION: u8 = 1;
/// The size of a fence file without its groups: version, era, incarnation and checksum.
const FRAME_BYTES: usize = 1 + 8 + 4 + 4;
const GROUP_BYTES: usize = 32;
/// The maximum number of groups in a file, far above what splits and merges can create in one term of the manager.
const MAX_GROUPS: usize = 1 << 22;
/// The fences of earlier terms are dropped once there are more than this many in all.
const PRUNE_ABOVE: usize = 1_024;
/// The row whose term is the lowest that any group accepts.
const ALL_GROUPS: GroupId = GroupId(u64::MAX);

/// The fencing token of a command. Fences are ordered by manager epoch, then term, then generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fence {
    pub epoch: ManagerEpoch,
    /// The Raft term of the manager's leader.
    pub term: u64,
    /// A counter that increases with each move (placement change) of the target group.
    pub generation: u64,
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "era {}, term {}, generation {}", self.epoch.era, self.term, self.generation)
    }
}

/// The reason why a command is rejected, or why the fences are unusable.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// A newer command for the group has been accepted.
    #[error("group {group} is fenced at {known}; this command has {received}")]
    Superseded { group: GroupId, received: Fence, known: Fence },
    /// The command comes from an earlier manager epoch.
    #[error("this node follows the manager of {known}; the request is from {received}")]
    StaleEpoch { received: ManagerEpoch, known: ManagerEpoch },
    /// The command comes from a manager epoch that is not persisted yet.
    #[error("this node still follows the manager of {known}; it has not stored {received} yet")]
    FutureEpoch { received: ManagerEpoch, known: ManagerEpoch },
    /// Neither copy is readable, so the fences are unknown.
    #[error("neither copy of the fence file in {0} is readable")]
    Unreadable(PathBuf),
    #[error("cannot access the fence files: {0}")]
    Io(#[from] io::Error),
}

impl From<FenceError> for Error {
    fn from(error: FenceError) -> Self {
        match error.field() {
            Some(field) => Self::bad_request(field, error.to_string()),
            None => Self::not_ready(error.to_string()),
        }
    }
}

impl FenceError {
    /// Returns the wire name of the command's stale field, or `None` if the command is not stale.
    pub fn field(&self) -> Option<&'static str> {
        match self {
            Self::StaleEpoch { .. } => Some("era"),
            Self::Superseded { received, known, .. } if received.term != known.term => Some("term"),
            Self::Superseded { .. } => Some("generation"),
            Self::FutureEpoch { .. } | Self::Unreadable(_) | Self::Io(_) => None,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FenceState {
    epoch: ManagerEpoch,
    /// The highest accepted fence of each group. All of them belong to `epoch`.
    groups: BTreeMap<GroupId, Fence>,
}

impl FenceState {
    /// Checks a command's fence. Returns the new state, or `None` if it is unchanged.
    fn accept(&self, group: GroupId, received: Fence) -> Result<Option<Self>, FenceError> {
        let epoch = self.epoch;
        match received.epoch.cmp(&epoch) {
            Ordering::Less => {
                return Err(FenceError::StaleEpoch { received: received.epoch, known: epoch });
            }
            Ordering::Greater => {
                return Err(FenceError::FutureEpoch { received: received.epoch, known: epoch });
            }
            Ordering::Equal => {}
        }
        let fence_of = |id: GroupId| self.groups.get(&id).copied().unwrap_or_default();
        let known = fence_of(group).max(Fence { generation: 0, ..fence_of(ALL_GROUPS) });
        if received < known {
            return Err(FenceError::Superseded { group, received, known });
        }
        if received == known {
            return Ok(None);
        }
        let mut next = self.clone();
        next.groups.insert(group, received);
        if next.groups.len() > PRUNE_ABOVE {
            next.groups.retain(|_, fence| fence.term >= received.term);
            next.groups.insert(ALL_GROUPS, Fence { generation: 0, ..received });
        }
        Ok(Some(next))
    }

    /// Checks a manager epoch. Returns the new state, or `None` if it is unchanged.
    fn accept_epoch(&self, received: ManagerEpoch) -> Result<Option<Self>, FenceError> {
        let known = self.epoch;
        match received.cmp(&known) {
            Ordering::Less => Err(FenceError::StaleEpoch { received, known }),
            Ordering::Equal => Ok(None),
            Ordering::Greater => {
                let is_named =
                    known.era == received.era && known.incarnation == UNKNOWN_INCARNATION;
                let kept = self.groups.iter().filter(|_| is_named);
                let renamed = |(group, fence): (&GroupId, &Fence)| {
                    (*group, Fence { epoch: received, ..*fence })
                };
                Ok(Some(Self { epoch: received, groups: kept.map(renamed).collect() }))
            }
        }
    }

    /// Merges two copies, keeping the higher fences.
    fn merge(mut self, other: Self) -> Self {
        match other.epoch.cmp(&self.epoch) {
            Ordering::Less => return self,
            Ordering::Greater => return other,
            Ordering::Equal => {}
        }
        for (group, fence) in other.groups {
            let known = self.groups.entry(group).or_default();
            *known = fence.max(*known);
        }
        self
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FRAME_BYTES + self.groups.len() * GROUP_BYTES);
        out.push(VERSION);
        out.extend_from_slice(&self.epoch.era.to_be_bytes());
        out.extend_from_slice(&self.epoch.incarnation.to_be_bytes());
        for (group, fence) in &self.groups {
            for number in [group.0, fence.epoch.era, fence.term, fence.generation] {
                out.extend_from_slice(&number.to_be_bytes());
            }
        }
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_be_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        if crc32fast::hash(body) != u32::from_be_bytes(*crc) {
            return None;
        }
        let (version, body) = body.split_first()?;
        let (era, body) = body.split_first_chunk::<8>()?;
        let (incarnation, groups) = match *version {
            VERSION => {
                let (incarnation, groups) = body.split_first_chunk::<4>()?;
                (u32::from_be_bytes(*incarnation), groups)
            }
            VERSION_WITHOUT_INCARNATION => (UNKNOWN_INCARNATION, body),
            _ => return None,
        };
        let (rows, []) = groups.as_chunks::<GROUP_BYTES>() else { return None };
        let epoch = ManagerEpoch { era: u64::from_be_bytes(*era), incarnation };
        let mut state = Self { epoch, ..Self::default() };
        for row in rows {
            let mut numbers = row.as_chunks().0.iter().copied().map(u64::from_be_bytes);
            let mut next = || numbers.next().unwrap_or(0);
            let (group, era) = (GroupId(next()), next());
            let fence = Fence { epoch, term: next(), generation: next() };
            // Older files kept the fences of previous managers, which no longer matter.
            if era == epoch.era {
                state.groups.insert(group, fence);
            }
        }
        Some(state)
    }
}

#[derive(Debug)]
pub struct Fences {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    state: Mutex<FenceState>,
    /// Serializes writes, so that `state` need not be locked during disk I/O.
    writing: Mutex<()>,
    /// The epoch and term of the last routing table that the manager pushed. Not persisted, because the stored table is
    /// at least as new as any earlier push.
    pushed: Mutex<(ManagerEpoch, u64)>,
}

impl Fences {
    /// Loads the fences from `dir`. Blocking. Fails if copies exist but none is readable.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, FenceError> {
        let stored = Self::read(disk.as_ref(), dir)?;
        let fences = Self {
            disk,
            dir: dir.to_owned(),
            state: Mutex::new(stored.clone().unwrap_or_default()),
            writing: Mutex::new(()),
            pushed: Mutex::default(),
        };
        if let Some(stored) = stored {
            fences.store(&stored)?;
        }
        Ok(fences)
    }

    /// Fails if [`Fences::open`] could not read the files. Changes nothing.
    pub fn check_files(disk: &dyn Disk, dir: &Path) -> Result<(), FenceError> {
        Self::read(disk, dir).map(drop)
    }

    fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<FenceState>, FenceError> {
        let limit = (FRAME_BYTES + MAX_GROUPS * GROUP_BYTES) as u64;
        let mut found = false;
        let mut state: Option<FenceState> = None;
        for copy in COPIES {
            let path = dir.join(copy);
            if !disk.exists(&path)? {
                continue;
            }
            found = true;
            let read = read_file(disk, &path, limit).ok();
            if let Some(read) = read.and_then(|bytes| FenceState::decode(&bytes)) {
                state = Some(state.unwrap_or_default().merge(read));
            }
        }
        if found && state.is_none() {
            return Err(FenceError::Unreadable(dir.to_owned()));
        }
        Ok(state)
    }

    fn store(&self, state: &FenceState) -> io::Result<()> {
        let bytes = state.encode();
        COPIES.iter().try_for_each(|copy| replace_file(self.disk.as_ref(), &self.dir, copy, &bytes))
    }

    /// Returns the current manager epoch. Its era is 0 until a manager is known.
    #[must_use]
    pub fn epoch(&self) -> ManagerEpoch {
        self.state.lock().epoch
    }

    /// Checks a command's fence and persists it. Blocking.
    ///
    /// # Errors
    /// Fails if the fence is stale, its epoch is not persisted yet, or the write fails. The command must then have no
    /// effect.
    pub fn accept(&self, group: GroupId, received: Fence) -> Result<(), FenceError> {
        self.change(|state| state.accept(group, received))
    }

    /// Checks that an accepted command was not superseded while it waited.
    pub fn check(&self, group: GroupId, received: Fence) -> Result<(), FenceError> {
        self.state.lock().accept(group, received).map(drop)
    }

    /// Records which manager leader pushed a routing table. Returns `false` if a newer leader has already pushed one.
    pub(crate) fn accept_push(&self, epoch: ManagerEpoch, term: u64) -> bool {
        let mut last = self.pushed.lock();
        let is_accepted = (epoch, term) >= *last;
        if is_accepted {
            *last = (epoch, term);
        }
        is_accepted
    }

    /// Persists a manager epoch. Blocking.
    ///
    /// # Errors
    /// Fails if the epoch is stale or the write fails. That manager's requests must then have no effect.
    pub fn accept_epoch(&self, received: ManagerEpoch) -> Result<(), FenceError> {
        self.change(|state| state.accept_epoch(received))
    }

    fn change(
        &self,
        evaluate: impl FnOnce(&FenceState) -> Result<Option<FenceState>, FenceError>,
    ) -> Result<(), FenceError> {
        let _one_at_a_time = self.writing.lock();
        let known = self.state.lock().clone();
        if let Some(next) = evaluate(&known)? {
            self.store(&next)?;
            *self.state.lock() = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
