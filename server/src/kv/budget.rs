//! Bounds the memory that replies hold, from the read until the last byte is written to the socket.
//!
//! The size of a value is unknown until it has been read, so a read runs first and is charged afterwards. If the budget
//! is exhausted, the read drops its values, waits for a reservation and runs again.
//!
//! # Invariants
//!
//! - A waiting read holds neither values nor any of the node's budget, so reads cannot deadlock.
//! - One connection holds only a share of the budget, so a client that stops reading does not block the others.
//! - Small replies are free and never wait behind large ones.
//!
//! A read that is still waiting at its deadline fails with `Overloaded`.

use std::sync::Arc;

use annulus_types::limits::VALUE_BYTES;
use annulus_types::{Error, Limit};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::counter::Counter;

/// Replies up to this size do not count against the budget, because an open gRPC call uses about as much memory.
const FREE_BYTES: usize = 16 * 1024;
/// A connection may hold `1 / SHARES` of the budget.
const SHARES: usize = 8;
const MIN_SHARE_BYTES: usize = 2 * VALUE_BYTES;
pub(super) const RETRY_AFTER_MS: u32 = 20;

/// The reply memory that is available to one connection. Every request carries it as an extension.
#[derive(Clone, Debug)]
pub struct ReplyBudget {
    node: Arc<Semaphore>,
    connection: Arc<Semaphore>,
    share_bytes: u32,
    atomic_reads: Option<Arc<Self>>,
    /// The connection's open unary calls.
    pub(super) calls: Counter,
}

impl ReplyBudget {
    /// A budget of `bytes` for all connections together.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        let share = (bytes / SHARES).max(MIN_SHARE_BYTES);
        let share_bytes = u32::try_from(share).unwrap_or(u32::MAX);
        let (node, connection) = (Semaphore::new(bytes.max(share)), Semaphore::new(share));
        Self {
            node: Arc::new(node),
            connection: Arc::new(connection),
            share_bytes,
            atomic_reads: None,
            calls: Counter::default(),
        }
    }

    /// A budget for the calls of other nodes. An atomic read holds memory while it reads from them, so it gets another
    /// `bytes`. Otherwise two nodes could each hold the share that the other's read needs.
    #[must_use]
    pub fn for_peers(bytes: usize) -> Self {
        Self { atomic_reads: Some(Arc::new(Self::new(bytes))), ..Self::new(bytes) }
    }

    /// Another connection's share of the same budget.
    #[must_use]
    pub fn for_connection(&self) -> Self {
        Self { calls: Counter::default(), ..self.for_request() }
    }

    /// The share of an HTTP request. A connection has only one at a time, so all of them count as one caller.
    #[must_use]
    pub fn for_request(&self) -> Self {
        Self {
            calls: self.calls.clone(),
            node: Arc::clone(&self.node),
            connection: Arc::new(Semaphore::new(self.share_bytes as usize)),
            share_bytes: self.share_bytes,
            atomic_reads: self.atomic_reads.as_ref().map(|it| Arc::new(it.for_connection())),
        }
    }

    /// The budget that a call uses.
    pub(super) fn select(&self, is_atomic_read: bool) -> &Self {
        self.atomic_reads.as_deref().filter(|_| is_atomic_read).unwrap_or(self)
    }

    /// Starts accounting for the memory of one reply.
    pub(super) fn charge(&self) -> Charge<'_> {
        Charge { budget: self, state: Mutex::default() }
    }

    /// Reserves memory for a reply of at most `bytes` before it is built. Fails with `Overloaded` at the deadline.
    pub async fn reserve_reply(&self, bytes: usize, deadline: Instant) -> Result<Unsent, Error> {
        let reserved = timeout_at(deadline, self.reserve(self.cost(bytes))).await;
        let unsent = Unsent::default();
        unsent.push(reserved.ok().flatten().ok_or_else(overloaded)?);
        Ok(unsent)
    }

    /// The semaphore permits for a reply of this size, capped at one connection's share of the budget.
    fn cost(&self, bytes: usize) -> u32 {
        if bytes <= FREE_BYTES {
            0
        } else {
            u32::try_from(bytes).unwrap_or(u32::MAX).min(self.share_bytes)
        }
    }

    fn try_reserve(&self, permits: u32) -> Option<Reservation> {
        let connection = Arc::clone(&self.connection).try_acquire_many_owned(permits).ok()?;
        let node = Arc::clone(&self.node).try_acquire_many_owned(permits).ok()?;
        Some(Reservation { connection, node })
    }

    async fn reserve(&self, permits: u32) -> Option<Reservation> {
        let connection = Arc::clone(&self.connection).acquire_many_owned(permits).await.ok()?;
        let node = Arc::clone(&self.node).acquire_many_owned(permits).await.ok()?;
        Some(Reservation { connection, node })
    }
}

/// Part of the budget, released on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    connection: OwnedSemaphorePermit,
    node: OwnedSemaphorePermit,
}

/// Counts the values of one reply against the memory budget while they are read.
pub(super) struct Charge<'a> {
    budget: &'a ReplyBudget,
    state: Mutex<ChargeState>,
}

#[derive(Default)]
struct ChargeState {
    bytes: usize,
    held: Option<Reservation>,
    is_rejected: bool,
}

impl Charge<'_> {
    /// Counts values that were just read against the budget. Adding 0 bytes checks whether an earlier call failed.
    ///
    /// # Errors
    /// `Overloaded` if the values do not fit. The caller must drop them, and [`Charge::run`] retries the read.
    pub(super) fn add(&self, bytes: usize) -> Result<(), Error> {
        let state = &mut *self.state.lock();
        state.bytes += bytes;
        let held = state.held.as_ref().map_or(0, |held| held.node.num_permits());
        let missing =
            self.budget.cost(state.bytes).saturating_sub(u32::try_from(held).unwrap_or(u32::MAX));
        if missing > 0 && !state.is_rejected {
            match (self.budget.try_reserve(missing), &mut state.held) {
                (None, _) => state.is_rejected = true,
                (Some(more), Some(held)) => {
                    held.connection.merge(more.connection);
                    held.node.merge(more.node);
                }
                (first, held) => *held = first,
            }
        }
        if state.is_rejected { Err(overloaded()) } else { Ok(()) }
    }

    /// Counts from zero again, because the values so far were dropped. The reservation stays, for the next ones.
    pub(super) fn restart(&self) {
        self.state.lock().bytes = 0;
    }

    /// Runs `read` until the budget covers its values, at most three times.
    ///
    /// # Errors
    /// `Overloaded` if the budget is still exhausted at the deadline.
    pub(super) async fn run<T, F: Future<Output = T>>(
        &self,
        deadline: Instant,
        read: impl Fn() -> F,
    ) -> Result<T, Error> {
        // A read over budget stops early, so it may need more. The last attempt reserves the connection's whole share.
        for min_bytes in [0, VALUE_BYTES, usize::MAX] {
            if min_bytes > 0 {
                let bytes = std::mem::take(&mut *self.state.lock()).bytes.max(min_bytes);
                let reserved =
                    timeout_at(deadline, self.budget.reserve(self.budget.cost(bytes))).await;
                let Ok(held) = reserved else { break };
                self.state.lock().held = held;
            }
            let result = read().await;
            if !self.state.lock().is_rejected {
                return Ok(result);
            }
        }
        Err(overloaded())
    }

    /// The memory reservation for the finished reply, trimmed to its size. `None` for a small reply.
    pub(super) fn finish(self) -> Option<Reservation> {
        let ChargeState { bytes, held, .. } = self.state.into_inner();
        let (mut held, cost) = (held?, self.budget.cost(bytes) as usize);
        Some(Reservation { connection: held.connection.split(cost)?, node: held.node.split(cost)? })
    }
}

pub(super) fn overloaded() -> Error {
    Error::overloaded(Limit::ReplyMemory, RETRY_AFTER_MS)
}

/// The reservations of messages that are about to be encoded. A response carries it as an extension, and the server
/// must pass each data frame of that response through [`Unsent::attach`].
#[derive(Clone, Debug, Default)]
pub struct Unsent(Arc<Mutex<Vec<Reservation>>>);

impl Unsent {
    pub(super) fn push(&self, reservation: Reservation) {
        self.0.lock().push(reservation);
    }

    /// Ties the reservations to `frame`. They last until the transport has written or discarded it.
    #[must_use]
    pub fn attach(&self, frame: Bytes) -> Bytes {
        let held = std::mem::take(&mut *self.0.lock());
        if held.is_empty() { frame } else { Bytes::from_owner(ChargedFrame { frame, _held: held }) }
    }
}

struct ChargedFrame {
    frame: Bytes,
    _held: Vec<Reservation>,
}

impl AsRef<[u8]> for ChargedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Simulates a reply with values of these sizes, and returns the frame that holds its memory reservation.
    async fn reply(budget: &ReplyBudget, sizes: &[usize], wait: Duration) -> Result<Bytes, Error> {
        let (charge, unsent) = (budget.charge(), Unsent::default());
        let read = || async { sizes.iter().try_for_each(|bytes| charge.add(*bytes)) };
        charge.run(Instant::now() + wait, read).await??;
        charge.finish().into_iter().for_each(|held| unsent.push(held));
        Ok(unsent.attach(Bytes::from_static(b"frame")))
    }

    #[tokio::test]
    async fn read_waits_for_memory_until_an_earlier_reply_has_been_sent() {
        let budget = ReplyBudget::new(8 * MIB);
        let unsent = reply(&budget, &[9 * MIB], Duration::ZERO).await.unwrap();
        let mut next = Box::pin(reply(&budget, &[MIB / 8, MIB / 8], Duration::from_secs(60)));
        assert!(next.as_mut().now_or_never().is_none());
        drop(unsent);
        let next = next.await.unwrap();
        assert_eq!(budget.node.available_permits(), 8 * MIB - MIB / 4);
        drop(next);
        assert_eq!(budget.node.available_permits(), 8 * MIB);
    }

    #[tokio::test]
    async fn a_stalled_connection_blocks_neither_small_replies_nor_other_connections() {
        let (stalled, now) = (ReplyBudget::new(4 * MIB), Duration::ZERO);
        let _first = reply(&stalled, &[MIB, MIB], now).await.unwrap();
        assert_eq!(reply(&stalled, &[MIB], now).await, Err(overloaded()));
        let _second = reply(&stalled.for_connection(), &[2 * MIB], now).await.unwrap();
        assert_eq!(reply(&stalled.for_connection(), &[MIB], now).await, Err(overloaded()));
        reply(&stalled, &[FREE_BYTES], now).await.unwrap();
    }
}
