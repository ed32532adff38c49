//! Carries calls to one node, all of them over one stream (`Kv.Pipeline`).
//!
//! Callers queue; whenever the transport can send, it takes all that is queued as one message. So messages
//! grow with the load, and no timer holds anything back. Answers come one by one, in any order.
//!
//! # Invariants
//!
//! - A call is a certain NO until the transport takes it, then unknown until it is answered (W4).
//! - At most [`ROOM`](calls::ROOM) calls, or 8 MiB of them, are unanswered; further ones wait here.
//! - While it has calls to answer, a node says something every 100 ms. When [`Connection::stalled`] finds it gone,
//!   repeatable calls are handed back; a mutation without an operation id is not repeatable, and waits for its answer
//!   until its time is over.
//!
//! The task that reads the answers ends with the connection. Once no further calls are taken, it also ends when
//! nobody waits for an answer any more: a host that is gone never closes its end.

mod calls;

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::{Clock, OnEnd, Tasks};
use annulus_types::limits::PIPELINE_BEAT;
use futures_util::Stream;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};
use tonic::{Code, Status};

pub(crate) use self::calls::Ending;
use self::calls::{Calls, Outgoing, ROOM, room_of};
use crate::channels::{Connection, Letter, Limits};
use crate::retry::{Failure, RESERVE_MOST};
use crate::wire::kv;

/// Whether calls are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// They are.
    Open,
    /// Not any more.
    Closed,
    /// The node does not know pipelines.
    Unspoken,
}

struct State {
    mode: Mode,
    calls: Calls,
    /// The transport, when it waits for calls.
    transport: Option<Waker>,
}

struct Shared {
    clock: Clock,
    connection: Arc<Connection>,
    room: Semaphore,
    state: Mutex<State>,
    /// Rung when the transport has taken something, and when no further calls are taken.
    changed: Notify,
}

/// See the module.
pub(crate) struct Courier(Arc<Shared>);

impl Courier {
    /// Begins to carry calls over `connection`.
    pub(crate) fn new(clock: &Clock, tasks: &Tasks, connection: &Arc<Connection>) -> Self {
        let state = State { mode: Mode::Open, calls: Calls::default(), transport: None };
        let shared = Arc::new(Shared {
            clock: clock.clone(),
            connection: Arc::clone(connection),
            room: Semaphore::new(ROOM),
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        tasks.spawn("courier", OnEnd::Ignore, converse(Arc::clone(&shared)));
        Self(shared)
    }

    /// Sends a call and waits for its end. After an error a limit came first, and the call may
    /// have left. Dropping the future gives the call up.
    pub(crate) async fn call(
        &self,
        letter: &Letter,
        bytes: usize,
        limits: Limits,
    ) -> Result<Ending, Failure> {
        let shared = &*self.0;
        let micros = |span: Duration| u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        // Time in the queue shortens the node's work only near the deadline.
        let latest = limits.total.saturating_sub(RESERVE_MOST).max(limits.work);
        let end_us = shared.clock.monotonic_us().saturating_add(micros(latest));
        let work_us = micros(limits.work);
        let mut given_up = GivenUp { shared, id: None };
        let carried = async {
            let _room = shared.room.acquire_many(room_of(bytes)).await;
            let (end, ended) = oneshot::channel();
            given_up.id =
                shared.add(Outgoing { letter: letter.clone(), end_us, work_us, bytes }, end);
            let end = ended.await;
            given_up.id = None;
            end.unwrap_or(Ending::Broken)
        };
        let ended = shared.connection.wait(bytes, limits, pin!(carried)).await;
        match ended {
            Err(_) if !given_up.now() => Ok(Ending::Waited),
            ended => ended,
        }
    }
}

impl fmt::Debug for Courier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Courier").finish_non_exhaustive()
    }
}

impl Drop for Courier {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// A call whose caller may go away.
struct GivenUp<'a> {
    shared: &'a Shared,
    id: Option<u64>,
}

impl GivenUp<'_> {
    /// Returns whether the call may have left the process.
    fn now(&mut self) -> bool {
        self.id.take().is_some_and(|id| self.shared.state.lock().calls.forget(id))
    }
}

impl Drop for GivenUp<'_> {
    fn drop(&mut self) {
        self.now();
    }
}

impl Shared {
    /// Queues a call and returns its id, or ends it at once.
    fn add(&self, outgoing: Outgoing, end: oneshot::Sender<Ending>) -> Option<u64> {
        let (id, transport) = {
            let mut state = self.state.lock();
            let refusal = match state.mode {
                Mode::Open => None,
                Mode::Closed => Some(Ending::NeverLeft),
                Mode::Unspoken => Some(Ending::Unspoken),
            };
            if let Some(refusal) = refusal {
                // The caller waits for it.
                let _ = end.send(refusal);
                return None;
            }
            (state.calls.add(outgoing, end), state.transport.take())
        };
        if let Some(transport) = transport {
            transport.wake();
        }
        Some(id)
    }

    /// Takes no further calls. Those under way go on.
    fn close(&self) {
        let transport = {
            let mut state = self.state.lock();
            state.mode = Mode::Closed;
            state.transport.take()
        };
        if let Some(transport) = transport {
            transport.wake();
        }
        self.changed.notify_one();
    }

    fn give_up_silent(&self) {
        let mut state = self.state.lock();
        state.mode = Mode::Closed;
        state.calls.give_up_silent();
    }

    /// Whether nobody waits for the node, nor will.
    fn is_over(&self) -> bool {
        let state = self.state.lock();
        state.mode != Mode::Open && !state.calls.is_asking()
    }

    /// The conversation is over.
    fn end(&self, status: Option<&Status>) {
        let is_unspoken = status.is_some_and(|status| status.code() == Code::Unimplemented);
        let mut state = self.state.lock();
        if is_unspoken {
            state.mode = Mode::Unspoken;
            state.calls.end(|_| Ending::Unspoken);
        } else {
            state.mode = Mode::Closed;
            state.calls.end(|taken| if taken { Ending::Broken } else { Ending::NeverLeft });
        }
    }
}

/// What the transport sends: whatever is queued when it can.
struct Requests(Arc<Shared>);

impl Stream for Requests {
    type Item = v1::PipelineRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let shared = &self.0;
        let mut state = shared.state.lock();
        let was_asking = state.calls.is_asking();
        if let Some(message) = state.calls.take(shared.clock.monotonic_us()) {
            drop(state);
            if !was_asking {
                shared.changed.notify_one();
            }
            return Poll::Ready(Some(message));
        }
        if state.mode != Mode::Open {
            return Poll::Ready(None);
        }
        state.transport = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Reads answers until the stream ends, and notices when the node falls silent.
async fn converse(shared: Arc<Shared>) {
    let requests = Requests(Arc::clone(&shared));
    let mut kv = kv(shared.connection.channel.clone());
    let talking = async {
        let mut replies = kv.pipeline(requests).await?.into_inner();
        while let Some(reply) = replies.message().await? {
            shared.state.lock().calls.heard(reply);
        }
        Ok::<(), Status>(())
    };
    let watching = async {
        while !shared.is_over() {
            shared.changed.notified().await;
            let idle = || async {
                while shared.state.lock().calls.is_asking() {
                    tokio::time::sleep(PIPELINE_BEAT / 2).await;
                }
            };
            tokio::select! {
                biased;
                () = idle() => {}
                () = shared.connection.stalled() => {
                    shared.give_up_silent();
                    idle().await;
                }
            }
        }
    };
    let ended = tokio::select! {
        ended = talking => ended,
        () = watching => Ok(()),
    };
    if let Err(status) = &ended {
        tracing::debug!(%status, "a stream of calls ended");
    }
    shared.end(ended.as_ref().err());
}
