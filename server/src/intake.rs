//! Bounds the memory that requests hold, from their first byte until their reply (N7).
//!
//! The HTTP/2 layer buffers megabytes for a stream that nobody reads, and no budget can count them. A request therefore
//! never waits for memory. Its body is always read, and each message is either charged to a `pool` or refused.
//!
//! - A port has one [`RequestMemory`], and each of its connections an [`Intake`].
//! - A `reader` turns the body of one call into [`Messages`].
//! - `wire` looks into a message without decoding it.
//!
//! # Invariants
//!
//! - A connection reads about 64 KiB from its socket, and then drains its bodies before it reads more.
//! - A refused message has had no effect (W4).

mod pool;
mod reader;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

pub use self::pool::RequestMemory;
pub(crate) use self::pool::Sizes;
use self::reader::Readers;
pub use self::reader::{Kind, Messages};

const READ_BYTES: usize = 64 * 1024;

/// The requests of one connection.
pub struct Intake {
    memory: Arc<RequestMemory>,
    readers: Readers,
    /// The bytes that were read from the socket since the bodies were drained.
    unchecked: AtomicUsize,
    is_yielding: AtomicBool,
    has_yielded: AtomicBool,
    is_exempt: AtomicBool,
    is_closed: AtomicBool,
    connection: AtomicWaker,
}

impl Intake {
    /// Starts accounting for a new connection.
    #[must_use]
    pub fn new(memory: &Arc<RequestMemory>) -> Arc<Self> {
        Arc::new(Self {
            memory: Arc::clone(memory),
            readers: Readers::default(),
            unchecked: AtomicUsize::new(0),
            is_yielding: AtomicBool::new(false),
            has_yielded: AtomicBool::new(false),
            is_exempt: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            connection: AtomicWaker::new(),
        })
    }

    /// Lets a connection that carries a Raft link or a snapshot read at full speed. They have bounds of their own.
    pub fn exempt(&self) {
        self.is_exempt.store(true, Release);
    }

    /// Ready once the connection may read from its socket. It must report what it reads to [`Self::count`].
    pub fn poll_readable(self: &Arc<Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection.register(cx.waker());
        self.check_open()?;
        if self.unchecked.load(Acquire) < READ_BYTES || self.is_exempt.load(Acquire) {
            return Poll::Ready(Ok(()));
        }
        // New calls have no reader until their tasks have run, so yield to them. hyper polls again for each call that
        // it accepts, which is why only the scheduler's wake-up counts.
        if !self.is_yielding.swap(true, AcqRel) {
            let waker = Waker::from(Arc::clone(self));
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        }
        if !self.has_yielded.swap(false, AcqRel) {
            return Poll::Pending;
        }
        self.is_yielding.store(false, Release);
        self.unchecked.store(0, Release);
        self.readers.all().iter().for_each(|reader| reader.lock().drain());
        Poll::Ready(Ok(()))
    }

    /// Records that the connection has read `bytes` from its socket.
    pub fn count(&self, bytes: usize) {
        self.unchecked.fetch_add(bytes, AcqRel);
    }

    /// Fails if the connection must be closed, because others need the memory that its client has abandoned.
    pub fn check_open(&self) -> io::Result<()> {
        if self.is_closed.load(Acquire) { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    fn close(&self) {
        if !self.is_closed.swap(true, AcqRel) {
            tracing::warn!(
                "closing a connection that does not read its replies, because request memory is exhausted"
            );
        }
        self.connection.wake();
    }
}

impl Wake for Intake {
    fn wake(self: Arc<Self>) {
        self.has_yielded.store(true, Release);
        self.connection.wake();
    }
}
