//! Digests of a replica's state, used to compare replicas (E5).
//!
//! The leader proposes a digest entry. Each replica that applies it opens engine views of its whole state, as for a
//! snapshot, and hashes them in the background. Rows are read back from the engine and stripped of node-local parts
//! ([`Machine::export`]), so equal states give equal digests regardless of later entries. This module computes digests;
//! `group::verify` collects and compares them.
//!
//! A digest is a 128-bit murmur3 hash (x64, seed 0). It detects corruption and lost rows, but is not cryptographic.
//! Each snapshot file is hashed separately, then the list of ids and hashes:
//!
//! ```text
//! hash of a file    over its rows in snapshot format: name bytes u16 | value bytes u32 | name | value
//! digest            over the files, by id: id u64 | hash of the file, 16 bytes, big-endian
//! ```
//!
//! # Invariants
//!
//! - The views are opened between the digest entry and the next entry.
//! - Apply waits for the views to open, never for rows to be read. A node hashes at most two groups at once; further
//!   digests are skipped and recorded as busy.
//! - Digest entries that are replayed at startup are skipped.
//! - A digest describes the replica's present copy, so installing a snapshot discards all earlier ones.
//!
//! # Failure
//!
//! Each replica keeps its last eight digests in memory, so a restart loses them. If rows cannot be read, the error is
//! recorded in place of the digest.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{Engine, View};
use annulus_proto::v1;
use annulus_wal::{EntryId, StreamId};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::machine::Machine;
use crate::replica::health::is_panic;
use crate::snapshot::store::SnapshotStore;
use crate::snapshot::{Part, parts, read_rows};

const MAX_OUTCOMES: usize = 8;
/// The delay that `Weaken::LateDigest` adds, long enough for another entry to be applied.
const LATE_DIGEST_DELAY: Duration = Duration::from_millis(50);

/// The hash of a replica's state at one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    pub whole: u128,
    /// The hash of each snapshot file, by id. A storage group has one file per shard.
    pub files: Vec<(u64, u128)>,
}

impl Digest {
    fn of(files: Vec<(u64, u128)>) -> io::Result<Self> {
        let mut bytes = Vec::with_capacity(files.len() * 24);
        for (id, hash) in &files {
            bytes.extend_from_slice(&id.to_be_bytes());
            bytes.extend_from_slice(&hash.to_be_bytes());
        }
        let whole = murmur3::murmur3_x64_128(&mut bytes.as_slice(), 0)?;
        Ok(Self { whole, files })
    }

    /// Returns the 16-byte overall hash and the per-file hashes in wire format.
    #[must_use]
    pub fn to_wire(&self) -> (Bytes, Vec<v1::FileDigest>) {
        let bytes = |hash: u128| Bytes::copy_from_slice(&hash.to_be_bytes());
        let file = |&(id, hash): &(u64, u128)| v1::FileDigest { id, digest: bytes(hash) };
        (bytes(self.whole), self.files.iter().map(file).collect())
    }

    /// The inverse of [`Digest::to_wire`]. Returns `None` if a hash has the wrong length.
    pub(crate) fn from_wire(whole: &[u8], files: &[v1::FileDigest]) -> Option<Self> {
        let hash = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).ok().map(u128::from_be_bytes);
        let files = files.iter().map(|file| Some((file.id, hash(&file.digest)?)));
        Some(Self { whole: hash(whole)?, files: files.collect::<Option<Vec<_>>>()? })
    }
}

/// The status of the digest computation for one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The rows are being read.
    Pending,
    Ready(Arc<Digest>),
    /// Skipped because too many other digests were in progress.
    Busy,
    Unreadable(String),
}

#[derive(Debug)]
struct Job {
    at: EntryId,
    parts: Vec<Part>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, Default)]
struct DigestQueue {
    /// Whether the digest worker is running.
    is_enabled: bool,
    waiting: VecDeque<Job>,
    outcomes: VecDeque<(EntryId, Outcome)>,
    /// The digests of earlier entries describe a copy that a snapshot has replaced.
    first_index: u64,
}

impl DigestQueue {
    fn note(&mut self, at: EntryId, outcome: Outcome) {
        if at.index < self.first_index {
            return;
        }
        self.outcomes.retain(|(known, _)| *known != at);
        self.outcomes.push_back((at, outcome));
        if self.outcomes.len() > MAX_OUTCOMES {
            self.outcomes.pop_front();
        }
    }
}

/// The digests of one replica.
#[derive(Debug)]
pub(crate) struct Digests {
    queue: Mutex<DigestQueue>,
    /// Incremented on every change, to wake watchers.
    changes: watch::Sender<u64>,
}

impl Digests {
    pub(crate) fn new() -> Self {
        Self { queue: Mutex::default(), changes: watch::Sender::new(0) }
    }

    /// Enables digests. Digest entries applied before this call are skipped.
    pub(crate) fn begin(&self) {
        self.queue.lock().is_enabled = true;
    }

    fn is_enabled(&self) -> bool {
        self.queue.lock().is_enabled
    }

    /// Opens engine views of the state at log entry `at` and queues them for hashing. The entry must be visible in the
    /// engine, and nothing may be applied during the call.
    pub(crate) fn take(
        &self,
        at: EntryId,
        store: &SnapshotStore,
        engine: &dyn Engine,
        machine: &Arc<dyn Machine>,
    ) {
        if !self.is_enabled() {
            return;
        }
        let Some(permit) = store.try_digest_permit() else { return self.note(at, Outcome::Busy) };
        match parts(engine, machine) {
            Ok(parts) => self.queue(Job { at, parts, _permit: permit }),
            Err(error) => self.note(at, Outcome::Unreadable(error.to_string())),
        }
    }

    /// Discards all digests, including the one being computed, because a snapshot up to `index` replaces the state.
    pub(crate) fn discard_through(&self, index: u64) {
        let mut queue = self.queue.lock();
        queue.first_index = index + 1;
        queue.outcomes.clear();
        queue.waiting.clear();
        drop(queue);
        self.changes.send_modify(|count| *count += 1);
    }

    fn note(&self, at: EntryId, outcome: Outcome) {
        self.queue.lock().note(at, outcome);
        self.changes.send_modify(|count| *count += 1);
    }

    fn queue(&self, job: Job) {
        {
            // Under one lock, so that `Pending` cannot overwrite the worker's result.
            let mut queue = self.queue.lock();
            queue.note(job.at, Outcome::Pending);
            queue.waiting.push_back(job);
        }
        self.changes.send_modify(|count| *count += 1);
    }

    fn next(&self) -> Option<Job> {
        self.queue.lock().waiting.pop_front()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(crate) fn find(&self, at: EntryId) -> Option<Outcome> {
        let queue = self.queue.lock();
        queue.outcomes.iter().find(|(known, _)| *known == at).map(|(_, outcome)| outcome.clone())
    }

    /// The latest entry whose digest is ready or being computed.
    pub(crate) fn latest_entry(&self) -> Option<EntryId> {
        let queue = self.queue.lock();
        let usable = queue
            .outcomes
            .iter()
            .filter(|(_, outcome)| matches!(outcome, Outcome::Pending | Outcome::Ready(_)));
        usable.map(|(at, _)| *at).max_by_key(|at| at.index)
    }

    /// The most recently completed digest.
    #[cfg(test)]
    pub(crate) fn last(&self) -> Option<u128> {
        let queue = self.queue.lock();
        queue.outcomes.iter().rev().find_map(|(_, outcome)| match outcome {
            Outcome::Ready(digest) => Some(digest.whole),
            _ => None,
        })
    }
}

/// Computes a replica's digests one at a time.
pub(crate) struct DigestWorker {
    pub(crate) stream: StreamId,
    pub(crate) digests: Arc<Digests>,
    pub(crate) store: Arc<SnapshotStore>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) machine: Arc<dyn Machine>,
    /// For tests: hashes the engine's later state instead of its state at the entry.
    pub(crate) is_late: bool,
}

impl DigestWorker {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let digests = &self.digests;
        let mut changes = digests.watch();
        loop {
            changes.mark_unchanged();
            while let Some(job) = digests.next() {
                let at = job.at;
                let outcome = match self.make(job).await {
                    Ok(digest) => Outcome::Ready(Arc::new(digest)),
                    // A panic says nothing about the rows. It halts the replica, as in its other tasks.
                    Err(error) if is_panic(&error) => std::panic::resume_unwind(Box::new(error)),
                    Err(error) => Outcome::Unreadable(error.to_string()),
                };
                if let Outcome::Unreadable(reason) = &outcome {
                    let StreamId { group, replica } = self.stream;
                    tracing::error!(%group, %replica, %reason, "digest failed: cannot read the replica's rows");
                }
                digests.note(at, outcome);
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn make(&self, job: Job) -> io::Result<Digest> {
        let Job { parts: mut views, _permit, .. } = job;
        if self.is_late {
            tokio::time::sleep(LATE_DIGEST_DELAY).await;
            views = parts(self.engine.as_ref(), &self.machine).map_err(io::Error::other)?;
        }
        let mut files = Vec::with_capacity(views.len());
        for part in views {
            let (id, machine) = (part.id, Arc::clone(&self.machine));
            let (store, group) = (Arc::clone(&self.store), self.stream.group);
            let hash = move || {
                let mut pay = store.pacer.meter(Some(group));
                let mut on_chunk = || {
                    store.activity.hashed(group);
                    pay();
                };
                hash_of(machine.as_ref(), part, &mut on_chunk)
            };
            let hash = self.store.run(hash).await?;
            files.push((id, hash));
        }
        Digest::of(files)
    }
}

/// Hashes the rows that make up one snapshot file, and releases their engine views.
fn hash_of(machine: &dyn Machine, part: Part, on_chunk: &mut dyn FnMut()) -> io::Result<u128> {
    let Part { id, views } = part;
    let (views, buffer) = (views.into(), BytesMut::new());
    let mut rows = Rows { machine, on_chunk, file: id, views, rest: None, buffer, at: 0 };
    murmur3::murmur3_x64_128(&mut rows, 0)
}

/// Reads the rows that make up one snapshot file as a byte stream.
struct Rows<'a> {
    machine: &'a dyn Machine,
    on_chunk: &'a mut dyn FnMut(),
    file: u64,
    /// The key ranges that have not been read yet.
    views: VecDeque<(Range<Bytes>, Arc<dyn View>)>,
    /// The remainder of the range being read.
    rest: Option<(Range<Bytes>, Arc<dyn View>)>,
    buffer: BytesMut,
    /// How much of `buffer` has been read.
    at: usize,
}

impl Read for Rows<'_> {
    /// The hash asks for one block of 16 bytes at a time, so that case must compile to a plain move.
    #[inline]
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(block) = self.buffer[self.at..].first_chunk::<16>()
            && let Some(out) = out.first_chunk_mut()
        {
            *out = *block;
            self.at += block.len();
            return Ok(block.len());
        }
        self.read_at_end_of_chunk(out)
    }
}

impl Rows<'_> {
    #[cold]
    fn read_at_end_of_chunk(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.at == self.buffer.len() {
            self.buffer.clear();
            self.at = 0;
            let Some((range, view)) = self.rest.take().or_else(|| self.views.pop_front()) else {
                return Ok(0);
            };
            let rest = read_rows(self.machine, self.file, view.as_ref(), range, &mut self.buffer)?;
            self.rest = rest.map(|range| (range, view));
            (self.on_chunk)();
        }
        let bytes = (&self.buffer[self.at..]).read(out)?;
        self.at += bytes;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_that_was_running_when_a_snapshot_was_installed_is_discarded() {
        let at = |index| EntryId { index, ..EntryId::default() };
        let ready = Outcome::Ready(Arc::new(Digest { whole: 1, files: Vec::new() }));
        let digests = Digests::new();
        digests.note(at(5), Outcome::Pending);
        digests.discard_through(9);
        digests.note(at(5), ready.clone());
        assert_eq!(digests.find(at(5)), None);
        digests.note(at(10), ready.clone());
        assert_eq!(digests.find(at(10)), Some(ready));
    }
}
