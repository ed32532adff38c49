//! Pipelines calls to one node over a single stream (`Kv.Pipeline`).
//!
//! Calls are queued, and whenever the transport is ready it takes the queued calls as one message. Messages therefore
//! grow with the load, without a batching timer. Replies arrive in any order.
//!
//! # Invariants
//!
//! - A call is definitely not applied until the transport takes it. Its outcome is then unknown until the reply (W4).
//! - At most [`MAX_PERMITS`] calls, or 8 MiB, are in flight. Further calls wait, but renewals of leases have a reserve.
//! - A node with pending calls sends a reply or keepalive every 100 ms. When [`Connection::stalled`] fires, retryable
//!   calls fail immediately. A mutation without an operation id cannot be retried, so it waits until its deadline.
//!
//! The task that reads replies exits with the connection. It also exits once the pipeline is closed and no call is in
//! flight, because a dead host never closes its end.

mod calls;

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_runtime::{Clock, OnEnd, Tasks};
use annulus_types::limits::PIPELINE_KEEPALIVE_INTERVAL;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{AcquireError, Notify, Semaphore, SemaphorePermit, oneshot};
use tonic::{Code, Status};

pub(crate) use self::calls::Outcome;
use self::calls::{Calls, MAX_PERMITS, Outgoing, URGENT_PERMITS, permits_for};
use crate::channels::{CallRequest, Connection, Limits};
use crate::retry::{Failure, MAX_STATUS_RESERVE, is_denial};
use crate::wire::kv;

/// The pipeline counts as behind for this long after a call that found it full has run out of time.
const BEHIND_US: u64 = 5_000_000;

/// Whether the pipeline accepts calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Open,
    Closed,
    /// The node does not support pipelining.
    Unsupported,
}

struct State {
    mode: Mode,
    calls: Calls,
    /// Wakes the transport. Set while the transport waits for calls to send.
    transport: Option<Waker>,
}

struct Shared {
    clock: Clock,
    connection: Arc<Connection>,
    permits: Semaphore,
    urgent_permits: Semaphore,
    /// The time that the node took for the last call that found the pipeline full.
    full_latency_us: AtomicU64,
    behind_until_us: AtomicU64,
    state: Mutex<State>,
    /// Notified when the number of calls in flight rises from zero, and when the pipeline closes.
    changed: Notify,
}

/// The pipeline to one node. Dropping it stops new calls and lets those in flight finish.
pub(crate) struct Pipeline(Arc<Shared>);

impl Pipeline {
    /// Starts a pipeline on `connection`.
    pub(crate) fn new(clock: &Clock, tasks: &Tasks, connection: &Arc<Connection>) -> Self {
        let state = State { mode: Mode::Open, calls: Calls::default(), transport: None };
        let shared = Arc::new(Shared {
            clock: clock.clone(),
            connection: Arc::clone(connection),
            permits: Semaphore::new(MAX_PERMITS),
            urgent_permits: Semaphore::new(URGENT_PERMITS),
            full_latency_us: AtomicU64::new(0),
            behind_until_us: AtomicU64::new(0),
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        tasks.spawn("pipeline", OnEnd::Ignore, run_stream(Arc::clone(&shared)));
        Self(shared)
    }

    /// Sends a call and waits for its outcome. An error means that a time limit expired and the call may have been
    /// sent. Dropping the future cancels the call.
    pub(crate) async fn call(
        &self,
        request: &CallRequest,
        bytes: usize,
        limits: Limits,
    ) -> Result<Outcome, Failure> {
        let shared = &*self.0;
        let micros = |span: Duration| u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        // The node gets its full work timeout after the call leaves the queue, unless the deadline is too close.
        let latest = limits.total.saturating_sub(MAX_STATUS_RESERVE).max(limits.work);
        let began_us = shared.clock.monotonic_us();
        let end_us = began_us.saturating_add(micros(latest));
        let deadline_us = began_us.saturating_add(micros(limits.total));
        let work_us = micros(limits.work);
        let mut guard = CancelGuard { shared, id: None };
        let (mut has_waited, mut sent_us) = (false, None);
        let carried = async {
            let _permits = match shared.permits.try_acquire_many(permits_for(bytes)) {
                Ok(permits) => Ok(permits),
                Err(_) => {
                    has_waited = true;
                    let permits = Box::pin(shared.wait_for_permits(bytes, request.is_urgent)).await;
                    let now_us = shared.clock.monotonic_us();
                    if !request.is_urgent && shared.is_hopeless(began_us, now_us, deadline_us) {
                        return Outcome::Hopeless;
                    }
                    sent_us = Some(now_us);
                    permits
                }
            };
            let (end, ended) = oneshot::channel();
            guard.id =
                shared.add(Outgoing { request: request.clone(), end_us, work_us, bytes }, end);
            let end = ended.await;
            guard.id = None;
            end.unwrap_or(Outcome::Broken)
        };
        let ended = shared.connection.wait(bytes, limits, pin!(carried)).await;
        if has_waited {
            let now_us = shared.clock.monotonic_us();
            match (&ended, sent_us) {
                (Ok(Outcome::Hopeless) | Err(_), _) => {
                    shared.behind_until_us.store(now_us + BEHIND_US, Relaxed);
                }
                (Ok(_), Some(sent_us)) => shared.full_latency_us.store(now_us - sent_us, Relaxed),
                (Ok(_), None) => {}
            }
        }
        match ended {
            Err(_) if !guard.cancel() => Ok(Outcome::QueueTimeout),
            ended => ended,
        }
    }
}

impl fmt::Debug for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pipeline").finish_non_exhaustive()
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Cancels a queued or in-flight call on drop.
struct CancelGuard<'a> {
    shared: &'a Shared,
    id: Option<u64>,
}

impl CancelGuard<'_> {
    /// Cancels the call and returns whether it may have been sent.
    fn cancel(&mut self) -> bool {
        self.id.take().is_some_and(|id| self.shared.state.lock().calls.cancel(id))
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl Shared {
    /// An urgent call may take either kind of permit, because a client may renew thousands of leases at once.
    async fn wait_for_permits(
        &self,
        bytes: usize,
        is_urgent: bool,
    ) -> Result<SemaphorePermit<'_>, AcquireError> {
        tokio::select! {
            biased;
            permits = self.permits.acquire_many(permits_for(bytes)) => permits,
            permits = self.urgent_permits.acquire_many(permits_for(bytes)), if is_urgent => permits,
        }
    }

    /// Whether a call has waited so long that its reply would probably come too late. If such calls were sent, a node
    /// that is offered too much would serve only calls that have been given up.
    ///
    /// No call is hopeless until one has really timed out, because a burst may only have met a stall. A call that has
    /// used less than a quarter of its time is always sent, so that the latency is measured again.
    fn is_hopeless(&self, began_us: u64, now_us: u64, deadline_us: u64) -> bool {
        let needed_us = self.full_latency_us.load(Relaxed) * 3 / 2;
        now_us < self.behind_until_us.load(Relaxed)
            && now_us + needed_us.min((deadline_us - began_us) / 4 * 3) > deadline_us
    }

    /// Queues a call and returns its id. Fails the call immediately if the pipeline is not open.
    fn add(&self, outgoing: Outgoing, end: oneshot::Sender<Outcome>) -> Option<u64> {
        let (id, transport) = {
            let mut state = self.state.lock();
            let rejection = match state.mode {
                Mode::Open => None,
                Mode::Closed => Some(Outcome::NotSent),
                Mode::Unsupported => Some(Outcome::Unsupported),
            };
            if let Some(rejection) = rejection {
                // The send cannot fail, because the caller still holds the receiver.
                let _ = end.send(rejection);
                return None;
            }
            (state.calls.add(outgoing, end), state.transport.take())
        };
        if let Some(transport) = transport {
            transport.wake();
        }
        Some(id)
    }

    /// Stops accepting calls. Calls in flight continue.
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

    fn fail_retryable(&self) {
        let mut state = self.state.lock();
        state.mode = Mode::Closed;
        state.calls.fail_retryable();
    }

    /// Whether the pipeline is closed and has no call in flight.
    fn is_over(&self) -> bool {
        let state = self.state.lock();
        state.mode != Mode::Open && !state.calls.has_in_flight()
    }

    /// Fails all calls with the node's error if it refused to open the stream, and therefore read none of them.
    fn refuse(&self, status: &Status) {
        let error = error_of(status);
        if !status.details().is_empty() && is_denial(&error) {
            let mut state = self.state.lock();
            state.mode = Mode::Closed;
            state.calls.end(|_| Outcome::Answered(Answer::Error((&error).into())));
        }
    }

    /// Fails all remaining calls after the stream has ended.
    fn end(&self, status: Option<&Status>) {
        let is_unsupported = status.is_some_and(|status| status.code() == Code::Unimplemented);
        let mut state = self.state.lock();
        if is_unsupported {
            state.mode = Mode::Unsupported;
            state.calls.end(|_| Outcome::Unsupported);
        } else {
            state.mode = Mode::Closed;
            state.calls.end(|taken| if taken { Outcome::Broken } else { Outcome::NotSent });
        }
    }
}

/// The request stream, which yields the queued calls whenever the transport polls it.
struct Requests {
    shared: Arc<Shared>,
    /// Set after the queue ran empty. The call that ends the wait is often the first of a burst, so the other tasks that
    /// are ready get their turn before a message is built.
    turn: Option<BoxFuture<'static, ()>>,
}

impl Stream for Requests {
    type Item = v1::PipelineRequest;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { shared, turn } = self.get_mut();
        if let Some(turn) = turn {
            ready!(turn.as_mut().poll(cx));
        }
        *turn = None;
        let mut state = shared.state.lock();
        let had_in_flight = state.calls.has_in_flight();
        if let Some(message) = state.calls.take(shared.clock.monotonic_us()) {
            drop(state);
            if !had_in_flight {
                shared.changed.notify_one();
            }
            return Poll::Ready(Some(message));
        }
        if state.mode != Mode::Open {
            return Poll::Ready(None);
        }
        *turn = Some(Box::pin(tokio::task::yield_now()));
        state.transport = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Reads replies until the stream ends, and watches for an unresponsive node.
async fn run_stream(shared: Arc<Shared>) {
    let requests = Requests { shared: Arc::clone(&shared), turn: None };
    let mut kv = kv(shared.connection.channel.clone());
    let talking = async {
        let opened = kv.pipeline(requests).await;
        let mut replies = opened.inspect_err(|status| shared.refuse(status))?.into_inner();
        while let Some(reply) = replies.message().await? {
            shared.state.lock().calls.on_reply(reply);
        }
        Ok::<(), Status>(())
    };
    let watching = async {
        while !shared.is_over() {
            shared.changed.notified().await;
            let idle = || async {
                while shared.state.lock().calls.has_in_flight() {
                    tokio::time::sleep(PIPELINE_KEEPALIVE_INTERVAL / 2).await;
                }
            };
            tokio::select! {
                biased;
                () = idle() => {}
                () = shared.connection.stalled() => {
                    shared.fail_retryable();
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
        tracing::debug!(%status, "pipeline stream failed");
    }
    shared.end(ended.as_ref().err());
}
