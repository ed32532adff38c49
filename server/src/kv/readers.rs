//! Reads that may have to wait for a disk: never where they would make others wait, too (R3).
//!
//! They run on threads for work that blocks. The way there and back costs several times what a read of
//! cached blocks does, so what is known to be in memory is read in the task that asks, and reads of one message
//! go together.
//!
//! # Invariants
//!
//! - At most [`RUNNING_MOST`] reads run at once, and fewer if they may be large or memory is small.
//! - At most [`ADMITTED_MOST`] have begun or wait; more are refused at once (`Overloaded`).
//! - A read that has begun keeps its place until it ends, also when nobody waits for it any more: a disk
//!   that hangs stops reads, it does not pile them up.
//!
//! A read that is not done by its deadline answers `DeadlineExceeded`. One that panics does so in the task
//! that asked.

use std::sync::Arc;

use annulus_runtime::Blocking;
use annulus_types::limits::{MULTI_GET_BYTES, VALUE_BYTES};
use annulus_types::{Error, ErrorKind};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::budget::overloaded;

/// Threads that reads may hold: more than disks have use for, and far fewer than the runtime has.
const RUNNING_MOST: usize = 64;
/// Reads that run or wait.
const ADMITTED_MOST: usize = 4_096;
/// A read takes one slot for each of these that it may return.
const SLOT_BYTES: usize = 2 * VALUE_BYTES;
/// Enough slots for two of the largest reads.
const MIN_SLOTS: usize = 2 * MULTI_GET_BYTES / SLOT_BYTES;

/// See the module.
pub(super) struct Readers {
    blocking: Blocking,
    running: Arc<Semaphore>,
    admitted: Arc<Semaphore>,
}

impl Readers {
    pub(super) fn new(blocking: Blocking, reply_bytes: usize) -> Self {
        Self::bounded(
            blocking,
            (reply_bytes / VALUE_BYTES).clamp(MIN_SLOTS, RUNNING_MOST),
            ADMITTED_MOST,
        )
    }

    pub(super) fn bounded(blocking: Blocking, running: usize, admitted: usize) -> Self {
        let (running, admitted) = (Semaphore::new(running), Semaphore::new(admitted));
        Self { blocking, running: Arc::new(running), admitted: Arc::new(admitted) }
    }

    /// Runs `read`, which returns up to `max_bytes`. Dropping the future does not end a read that has begun.
    ///
    /// # Errors
    /// `Overloaded`, `DeadlineExceeded`, and `NotReady` while the node stops.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        max_bytes: usize,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let Ok(admitted) = Arc::clone(&self.admitted).try_acquire_owned() else {
            return Err(overloaded());
        };
        let slots = (max_bytes / SLOT_BYTES).clamp(1, MIN_SLOTS) as u32;
        let running = Arc::clone(&self.running).acquire_many_owned(slots);
        let blocking = self.blocking;
        let aside = async move {
            let Ok(running) = running.await else { return Err(stopping()) };
            let places = (admitted, running);
            let done = blocking.run(move || {
                let found = read();
                drop(places);
                found
            });
            match done.await {
                Ok(found) => Ok(found),
                Err(ended) => match ended.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    Err(_) => Err(stopping()),
                },
            }
        };
        match timeout_at(deadline, aside).await {
            Ok(found) => found,
            Err(_) => {
                let stage = "the node was reading".to_owned();
                Err(Error::refused(ErrorKind::DeadlineExceeded { stage }))
            }
        }
    }
}

/// The runtime takes no more work.
fn stopping() -> Error {
    let reason = "the node stops".to_owned();
    Error::not_ready(reason)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn later() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[tokio::test]
    async fn reads_leave_the_thread_that_asks() {
        let here = thread::current().id();
        assert_ne!(
            Readers::new(Blocking::Aside, 0).run(later(), 0, || thread::current().id()).await,
            Ok(here)
        );
    }

    #[tokio::test]
    async fn places_are_few_and_kept_until_a_read_ends() {
        let readers = Readers::bounded(Blocking::Aside, 1, 2);
        let (begun, has_begun) = mpsc::channel();
        let (end, ends) = mpsc::channel::<()>();
        let hanging = readers.run(later(), 0, move || {
            begun.send(()).unwrap();
            // Ends when the test does.
            let _ = ends.recv();
        });
        let mut hanging = Box::pin(hanging);
        let stopped = timeout_at(Instant::now(), &mut hanging).await;
        assert!(stopped.is_err(), "it hangs");
        has_begun.recv().unwrap();

        let waiting = readers.run(Instant::now(), 0, || ()).await.unwrap_err();
        assert!(matches!(waiting.kind, ErrorKind::DeadlineExceeded { .. }), "{waiting:?}");

        let mut second = Box::pin(readers.run(later(), 0, || 2));
        assert!(timeout_at(Instant::now(), &mut second).await.is_err(), "there is one thread");
        let third = readers.run(later(), 0, || 3).await.unwrap_err();
        assert_eq!(third, overloaded());

        // Nobody waits for the first any more, and still it has its place.
        drop(hanging);
        assert!(timeout_at(Instant::now(), &mut second).await.is_err());
        drop(end);
        assert_eq!(second.await, Ok(2));
        assert_eq!(readers.run(later(), 0, || 3).await, Ok(3));
    }

    #[tokio::test]
    #[should_panic(expected = "rotten")]
    async fn a_panic_goes_to_who_asked() {
        let _ = Readers::new(Blocking::Aside, 0).run(later(), 0, || panic!("rotten")).await;
    }
}
