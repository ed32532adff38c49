//! Overlaps the disk reads of one call.
//!
//! lsm-tree reads synchronously, so each read in flight needs a thread. Waking one costs about as much as a read from
//! the page cache. The caller therefore reads for itself, and recruits helper threads only while reads are slow.
//!
//! Invariants:
//! - The caller waits only for reads that have begun, so busy, hung or refused helpers cannot block a call.
//! - No helper holds the read function, and with it a snapshot or a table, after the call has returned.
//! - Timing decides only which thread reads, and how far the call reads beyond its size limit.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use annulus_runtime::ThreadPool;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::EngineError;

/// A read that takes this long has probably waited for the disk.
const SLOW_READ: Duration = Duration::from_micros(100);
const READS_PER_PREEMPTION: usize = 16;
/// The limits on one call's reads in flight.
const MAX_THREADS_PER_CALL: usize = 32;
const MAX_BYTES_IN_FLIGHT: usize = 2 << 20;
/// A slow read earns its call this many helpers. Each thread wakes at most as many before its next read.
const HELPERS_PER_READ: usize = 2;
/// Bounds the pool's queue.
const MAX_RECRUITS: usize = 1_024;

type Outcome = Result<Option<Bytes>, EngineError>;

/// Runs one kind of call, and predicts the reads of each from those before. Each kind has its own helpers, so that a
/// flood of reads cannot slow down the writes.
pub(super) struct Overlap {
    forecast: Mutex<Forecast>,
    helpers: Helpers,
}

#[derive(Clone)]
struct Helpers {
    pool: Arc<ThreadPool>,
    places: Arc<Semaphore>,
}

#[derive(Clone, Copy, Default)]
struct Forecast {
    is_slow: bool,
    /// The size of the largest recent value. It fades with each read within a call, and with each call.
    value_bytes: usize,
}

struct Call {
    state: Mutex<State>,
    all_finished: Condvar,
    helpers: Helpers,
}

#[derive(Default)]
struct State {
    /// `None` once no further read may begin.
    read: Option<Arc<dyn Fn(usize) -> Outcome + Send + Sync>>,
    count: usize,
    bytes_left: usize,
    /// One item for each read that has begun.
    outcomes: Vec<Option<thread::Result<Outcome>>>,
    finished: usize,
    slow_reads: usize,
    largest_value: usize,
    forecast: Forecast,
    /// Includes the helpers that have yet to start.
    helpers: usize,
}

impl Overlap {
    pub(super) fn new(max_helpers: usize) -> Self {
        let pool = Arc::new(ThreadPool::new("engine read", max_helpers));
        let places = Arc::new(Semaphore::new(MAX_RECRUITS));
        Self { forecast: Mutex::default(), helpers: Helpers { pool, places } }
    }

    pub(super) fn is_slow(&self) -> bool {
        self.forecast.lock().is_slow
    }

    pub(super) fn note_slow(&self) {
        self.forecast.lock().is_slow = true;
    }

    /// Returns the outcomes of `read` for the positions `0..count`, in order. No read begins after one has failed, or
    /// after the values have reached `max_bytes`.
    pub(super) fn run(
        &self,
        count: usize,
        max_bytes: usize,
        read: impl Fn(usize) -> Outcome + Send + Sync + 'static,
    ) -> Vec<Outcome> {
        let forecast = *self.forecast.lock();
        let state = State {
            read: Some(Arc::new(read)),
            count,
            bytes_left: max_bytes,
            outcomes: Vec::with_capacity(count),
            forecast,
            ..State::default()
        };
        let call = Arc::new(Call {
            state: Mutex::new(state),
            all_finished: Condvar::new(),
            helpers: self.helpers.clone(),
        });
        let mut state = call.state.lock();
        while call.read_next(&mut state) {}
        call.all_finished.wait_while(&mut state, |state| state.finished < state.outcomes.len());
        state.read = None;
        *self.forecast.lock() = Forecast {
            is_slow: 4 * state.disk_reads() > state.finished,
            value_bytes: state.largest_value.max(forecast.value_bytes / 8 * 7),
        };
        let outcomes = std::mem::take(&mut state.outcomes).into_iter();
        outcomes
            .map(|outcome| outcome.expect("every read has finished"))
            .map(|outcome| outcome.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    }
}

impl State {
    fn max_helpers(&self) -> usize {
        let value_bytes = self.forecast.value_bytes.max(1);
        let helpers = (MAX_BYTES_IN_FLIGHT / value_bytes).clamp(2, MAX_THREADS_PER_CALL) - 1;
        let earned = HELPERS_PER_READ * self.disk_reads();
        if self.forecast.is_slow { helpers } else { helpers.min(earned) }
    }

    /// The slow reads beyond those that a busy CPU explains.
    fn disk_reads(&self) -> usize {
        self.slow_reads.saturating_sub(1 + self.finished / READS_PER_PREEMPTION)
    }

    fn finish(&mut self, position: usize, outcome: thread::Result<Outcome>, took: Duration) {
        match &outcome {
            Ok(Ok(value)) => {
                let bytes = value.as_ref().map_or(0, Bytes::len);
                self.largest_value = self.largest_value.max(bytes);
                self.forecast.value_bytes = bytes.max(self.forecast.value_bytes / 8 * 7);
                self.bytes_left = self.bytes_left.saturating_sub(bytes);
            }
            Ok(Err(_)) | Err(_) => self.bytes_left = 0,
        }
        if self.bytes_left == 0 {
            self.read = None;
        }
        self.outcomes[position] = Some(outcome);
        self.finished += 1;
        self.slow_reads += usize::from(took >= SLOW_READ);
    }
}

impl Call {
    /// Performs the next read, without the lock. Returns false if there is none.
    #[expect(clippy::disallowed_methods, reason = "the time decides only which thread reads")]
    fn read_next(self: &Arc<Self>, state: &mut MutexGuard<'_, State>) -> bool {
        let position = state.outcomes.len();
        if position == state.count {
            return false;
        }
        let Some(read) = state.read.clone() else { return false };
        state.outcomes.push(None);
        let wanted = state.max_helpers().min(state.count - state.finished - 1);
        let recruits = wanted.saturating_sub(state.helpers).min(HELPERS_PER_READ);
        state.helpers += recruits;
        let (outcome, took) = MutexGuard::unlocked(state, move || {
            for _ in 0..recruits {
                self.recruit();
            }
            let started = Instant::now();
            (catch_unwind(AssertUnwindSafe(move || read(position))), started.elapsed())
        });
        state.finish(position, outcome, took);
        if state.finished == state.outcomes.len() {
            self.all_finished.notify_one();
        }
        true
    }

    fn recruit(self: &Arc<Self>) {
        let Ok(place) = Arc::clone(&self.helpers.places).try_acquire_owned() else {
            self.state.lock().helpers -= 1;
            return;
        };
        let call = Arc::clone(self);
        let submitted = self.helpers.pool.submit(move || {
            let _place = place;
            let mut state = call.state.lock();
            while state.helpers <= state.max_helpers() && call.read_next(&mut state) {}
            state.helpers -= 1;
        });
        // A refused helper stays counted, so that the call does not ask again before every read.
        drop(submitted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expecting_slow_reads(value_bytes: usize) -> Overlap {
        let overlap = Overlap::new(64);
        *overlap.forecast.lock() = Forecast { is_slow: true, value_bytes };
        overlap
    }

    #[test]
    fn slow_reads_overlap_and_keep_their_order() {
        let begun = Arc::new((Mutex::new(0), Condvar::new()));
        let shared = Arc::clone(&begun);
        let outcomes = expecting_slow_reads(0).run(200, usize::MAX, move |position| {
            let (mut count, changed) = (shared.0.lock(), &shared.1);
            *count += 1;
            changed.notify_all();
            let is_short = |count: &mut usize| *count < MAX_THREADS_PER_CALL;
            let waited = changed.wait_while_for(&mut count, is_short, Duration::from_secs(60));
            assert!(!waited.timed_out(), "only {count} reads were in flight");
            Ok(Some(vec![position as u8].into()))
        });
        assert!(outcomes.into_iter().map(|outcome| outcome.unwrap().unwrap()[0]).eq(0..200));
        assert_eq!(Arc::strong_count(&begun), 1);
    }

    #[test]
    fn caller_reads_alone_if_threads_are_refused() {
        let mut overlap = expecting_slow_reads(0);
        overlap.helpers.pool = Arc::new(ThreadPool::new("refused", 64).with_stack_bytes(1 << 60));
        assert_eq!(overlap.run(99, usize::MAX, |_| Ok(None)).len(), 99);
    }

    #[test]
    fn helpers_are_earned_by_slow_reads_and_limited_by_large_values() {
        let mut state = State { outcomes: vec![None], ..State::default() };
        let slow = SLOW_READ;
        for (took, bytes, helpers) in [
            (slow / 2, 9, 0),
            (slow, 9, 0),
            (slow, 9, 2),
            (slow, 9, 4),
            (slow, 1 << 20, 1),
            (slow, 9, 1),
        ] {
            state.finish(0, Ok(Ok(Some(vec![0; bytes].into()))), took);
            assert_eq!(state.max_helpers(), helpers);
        }
    }

    #[test]
    fn reading_stops_at_the_size_limit_an_error_or_a_panic() {
        let large = |_| Ok(Some(vec![0; 1 << 20].into()));
        assert!((4..=5).contains(&expecting_slow_reads(1 << 20).run(99, 4 << 20, large).len()));

        let run = |read: fn(usize) -> Outcome| expecting_slow_reads(0).run(99, usize::MAX, read);
        let failed = run(|_| Err(EngineError::failed("read", "bad block")));
        assert!(failed.len() <= MAX_THREADS_PER_CALL && failed[0].is_err());
        assert!(catch_unwind(|| run(|at| if at == 50 { panic!() } else { Ok(None) })).is_err());
    }
}
