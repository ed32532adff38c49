//! State shared by the handles and the writer. The queue and the index are under one lock, so operations become visible
//! in the order in which they are queued (L8).
//!
//! The queue has no limit of its own, because each group's queues are already bounded in bytes.
//!
//! Invariant: completions and hooks never run under the lock.
//!
//! After the writer fails, every operation completes with its error.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Wake;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::format::record::{Change, Record};
use crate::format::{OLDEST_VERSION, Position};
use crate::index::Index;
use crate::segment::Segment;
use crate::{Completion, StreamId, SyncTimer, WalError, WalStats};

pub(crate) struct Request {
    pub(crate) records: Vec<Record>,
    pub(crate) done: Option<Completion>,
}

pub(crate) struct Shared {
    pub(crate) state: Mutex<State>,
    work: Condvar,
    /// The number of the batch that the writer thread is writing, or 0 while it is idle.
    current_batch: AtomicU64,
    pub(crate) sync_timer: OnceLock<Arc<dyn SyncTimer>>,
}

pub(crate) type Hook = Arc<dyn Fn() + Send + Sync>;

pub(crate) struct State {
    /// The in-memory index of all logs, including operations that are queued but not yet written.
    pub(crate) index: Index,
    pub(crate) queue: Vec<Request>,
    /// The minimum format version of the segment that the queue is written to.
    pub(crate) version: u8,
    /// Whether a queued operation must be written now. Commit hints and truncations, for example, can wait.
    pub(crate) urgent: bool,
    /// Whether the queue has entries, which become urgent at the end of the runtime's round.
    pub(crate) has_entries: bool,
    pub(crate) closed: bool,
    failed: Option<WalError>,
    pub(crate) hook: Option<Hook>,
    pub(crate) segments: BTreeMap<u64, Arc<Segment>>,
    pub(crate) newest_segment: u64,
    pub(crate) corrupt_segment: Option<u64>,
    /// Everything before this position is durable.
    pub(crate) durable: Position,
    pub(crate) stats: WalStats,
}

impl State {
    fn check_open(&self) -> Result<(), WalError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None if self.closed => Err(WalError::Closed),
            None => Ok(()),
        }
    }

    /// Returns an error if the replica is destroyed, corrupt or unknown.
    pub(crate) fn check(&self, stream: StreamId) -> Result<(), WalError> {
        let ledger = &self.index.ledger;
        if ledger.tombstones.contains(&stream) {
            return Err(WalError::Destroyed);
        }
        if let Some(damage) = ledger.damage.get(&stream) {
            return Err(WalError::damaged(damage.clone()));
        }
        if ledger.streams.contains_key(&stream) { Ok(()) } else { Err(WalError::Unknown) }
    }

    /// Applies changes to the index and returns the records to queue.
    pub(crate) fn apply_changes(
        &mut self,
        stream: StreamId,
        changes: impl IntoIterator<Item = (Change, Bytes)>,
    ) -> Result<Vec<Record>, WalError> {
        let mut records = Vec::new();
        for (change, payload) in changes {
            let cached_payload = matches!(change, Change::Entry { .. }).then(|| payload.clone());
            self.index
                .apply(stream, &change, cached_payload, None)
                .map_err(|reason| WalError::Rejected { reason })?;
            records.push(Record { stream, change, payload });
        }
        Ok(records)
    }
}

/// Ends a round in which entries were queued.
impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        if state.has_entries && !state.urgent {
            state.urgent = true;
            self.wake_writer(state.hook.clone(), state);
        }
    }
}

impl Shared {
    pub(crate) fn new(index: Index, found: &BTreeMap<u64, Arc<Segment>>) -> Self {
        let state = State {
            index,
            queue: Vec::new(),
            version: OLDEST_VERSION,
            urgent: false,
            has_entries: false,
            closed: false,
            failed: None,
            hook: None,
            segments: found.clone(),
            newest_segment: 0,
            corrupt_segment: None,
            durable: Position::default(),
            stats: WalStats::default(),
        };
        Self {
            state: Mutex::new(state),
            work: Condvar::new(),
            current_batch: AtomicU64::new(0),
            sync_timer: OnceLock::new(),
        }
    }

    /// Queues the records that `prepare` returns, and wakes the writer unless `can_wait` is set. On an error, `done` is
    /// called immediately.
    pub(crate) fn submit(
        &self,
        can_wait: bool,
        done: Option<Completion>,
        prepare: impl FnOnce(&mut State) -> Result<Vec<Record>, WalError>,
    ) {
        let mut state = self.state.lock();
        let prepared = state.check_open().and_then(|()| prepare(&mut state));
        let records = match prepared {
            Ok(records) => records,
            Err(error) => {
                drop(state);
                if let Some(done) = done {
                    done(Err(error));
                }
                return;
            }
        };
        state.queue.push(Request { records, done });
        if !can_wait && !state.urgent {
            state.urgent = true;
            self.wake_writer(state.hook.clone(), state);
        }
    }

    /// Releases the lock, then wakes the writer thread and calls the [`crate::Wal::on_work`] callback.
    pub(crate) fn wake_writer(&self, hook: Option<Hook>, lock: MutexGuard<'_, State>) {
        drop(lock);
        self.work.notify_one();
        if let Some(hook) = hook {
            hook();
        }
    }

    /// Records the batch being written, or `None` when it is finished.
    pub(crate) fn set_busy(&self, batch: Option<u64>) {
        self.current_batch.store(batch.unwrap_or(0), Ordering::Relaxed);
    }

    pub(crate) fn current_batch(&self) -> Option<u64> {
        Some(self.current_batch.load(Ordering::Relaxed)).filter(|batch| *batch != 0)
    }

    /// Blocks until there is something to write. Returns false if the log has failed, or is closed and drained.
    pub(crate) fn wait_for_work(&self) -> bool {
        let mut state = self.state.lock();
        loop {
            if state.failed.is_some() {
                return false;
            }
            if state.urgent {
                return true;
            }
            if state.closed {
                return !state.queue.is_empty();
            }
            self.work.wait(&mut state);
        }
    }

    /// Takes the queued requests and the minimum format version for them. Returns no requests if all of them can wait
    /// for a later batch.
    pub(crate) fn take(&self) -> Result<(Vec<Request>, u8), WalError> {
        let mut state = self.state.lock();
        if let Some(error) = &state.failed {
            return Err(error.clone());
        }
        if !state.urgent && !state.closed {
            return Ok((Vec::new(), OLDEST_VERSION));
        }
        (state.urgent, state.has_entries) = (false, false);
        Ok((std::mem::take(&mut state.queue), state.version))
    }

    /// Fails the log permanently, keeping the first error. Returns the pending completions, which the caller must call
    /// with the error.
    pub(crate) fn fail(&self, error: &WalError) -> Vec<Completion> {
        let mut state = self.state.lock();
        state.failed.get_or_insert_with(|| error.clone());
        let waiting = std::mem::take(&mut state.queue);
        waiting.into_iter().filter_map(|request| request.done).collect()
    }

    pub(crate) fn add_segment(&self, segment: &Arc<Segment>) {
        let mut state = self.state.lock();
        state.segments.insert(segment.header.number, Arc::clone(segment));
        state.newest_segment = segment.header.number;
    }

    pub(crate) fn set_durable(&self, position: Position) {
        self.state.lock().durable = position;
    }

    pub(crate) fn forget_segment(&self, number: u64) {
        let mut state = self.state.lock();
        state.segments.remove(&number);
        state.corrupt_segment.take_if(|corrupt| *corrupt == number);
    }

    pub(crate) fn count(&self, update: impl FnOnce(&mut WalStats)) {
        update(&mut self.state.lock().stats);
    }
}
