//! Defers work to the end of a *round*: the tasks that a runtime thread runs before it next polls for I/O.
//!
//! A node syncs its log and writes to a link once per round, so that the groups that are ready together share the cost.
//! A round ends when the thread has no ready task, or after 61 tasks.

use std::pin::pin;
use std::task::{Context, Waker};

/// Calls `waker` at the end of the current round, or at once outside a runtime thread.
pub fn wake_after_round(waker: &Waker) {
    // `yield_now` hands the waker to the scheduler, which calls it even if the future is gone.
    if pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(waker)).is_ready() {
        waker.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    fn defer() -> Arc<Flag> {
        let flag = Arc::<Flag>::default();
        wake_after_round(&Waker::from(Arc::clone(&flag)));
        flag
    }

    #[tokio::test]
    async fn waker_is_called_once_the_task_has_yielded() {
        let flag = defer();
        assert!(!flag.0.load(Ordering::SeqCst));
        tokio::task::yield_now().await;
        assert!(flag.0.load(Ordering::SeqCst));
    }

    #[test]
    fn waker_is_called_at_once_outside_a_runtime() {
        assert!(defer().0.load(Ordering::SeqCst));
    }
}
