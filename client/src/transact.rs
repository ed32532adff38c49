//! Optimistic transactions: runs a closure, commits its writes with a guard on every read, and reruns it on conflict.
//!
//! # Invariants
//!
//! - The caller only gets the result of a run whose reads were all current at one instant. The guards prove that for a
//!   commit. A run that fails or writes nothing uses an atomic read, or the guards alone if it has scanned a range.
//! - The closure is rerun only after a definite conflict, never after an unknown outcome.
//!
//! Backoff alone favours new calls over those that have lost before. A call that loses therefore queues for the keys
//! that it updates, and a new call of the same client does not commit ahead of that queue.

mod buffer;
mod handle;

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_types::{Consistency, ErrorKind, Fence};
use bytes::Bytes;
use futures_util::future::BoxFuture;

pub use self::buffer::TxnValue;
use self::buffer::{Buffer, Snapshot};
pub use self::handle::{Transaction, TxnScan};
use crate::calls::TxnError;
use crate::channels::Deadline;
use crate::client::Client;
use crate::error::Error;
use crate::rerun_queues::Turn;
use crate::retry::TimeBudget;
use crate::session::Session;

/// A backoff takes at most this fraction of the remaining time, so that older calls retry more often.
const BACKOFFS_PER_DEADLINE: u32 = 16;

impl Client {
    /// Runs `body` as a strictly serializable transaction over any keys, and returns its result. Its writes are
    /// committed if it returns `Ok`, and discarded otherwise.
    ///
    /// `body` is rerun if a key or range that it read has changed, so it must have no side effects. A run can see an
    /// inconsistent state, but its result is then discarded, even an error. If conflicts last until the deadline, the
    /// call fails with [`TxnError::Guard`], or with [`ErrorKind::DeadlineExceeded`] if it was still waiting for its
    /// turn among the calls of this client. An unknown outcome is returned, and never causes a rerun.
    ///
    /// ```no_run
    /// # use annulus_client::{Client, TxnError};
    /// # async fn example(client: Client) -> Result<(), TxnError> {
    /// let claim = client.transact(|tx| async move {
    ///     let Some(job) = tx.get("queued/7").await?.value else { return Ok(false) };
    ///     tx.delete("queued/7");
    ///     tx.put("running/7", job);
    ///     Ok::<_, TxnError>(true)
    /// });
    /// println!("claimed: {}", claim.await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn transact<F, Fut, T, E>(&self, body: F) -> Transact<'_, F>
    where
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<TxnError>,
    {
        Transact { client: self, body, deadline: None, fence: None }
    }
}

impl Session {
    /// See [`Client::transact`]. Its reads are linearizable in a session too.
    pub fn transact<F, Fut, T, E>(&self, body: F) -> Transact<'_, F>
    where
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<TxnError>,
    {
        self.client.transact(body)
    }
}

/// A closure that runs as a transaction, created by [`Client::transact`].
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Transact<'a, F> {
    client: &'a Client,
    body: F,
    deadline: Option<Duration>,
    fence: Option<Fence>,
}

impl<F> Transact<'_, F> {
    /// Sets the deadline for all runs together. Capped at 60 s. It ends reads and the commit, but does not interrupt
    /// anything else that the closure awaits.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Lets the transaction succeed only while a lock is held. Otherwise it fails with [`ErrorKind::Fenced`], even if
    /// it writes nothing.
    pub fn fence(mut self, fence: Fence) -> Self {
        self.fence = Some(fence);
        self
    }
}

impl<'a, F, Fut, T, E> IntoFuture for Transact<'a, F>
where
    F: FnMut(Transaction) -> Fut + Send + 'a,
    Fut: Future<Output = Result<T, E>> + Send,
    T: Send,
    E: From<TxnError> + Send,
{
    type Output = Result<T, E>;
    type IntoFuture = BoxFuture<'a, Result<T, E>>;

    /// Dropping the future cancels the call. A cancelled transaction may still commit.
    fn into_future(self) -> Self::IntoFuture {
        let Self { client, mut body, deadline, fence } = self;
        Box::pin(async move {
            let mut runs = Runs::new(client, deadline, fence);
            loop {
                let tx = runs.begin();
                let result = body(tx.clone()).await;
                match runs.settle(&tx, result.is_ok()).await {
                    Ok(()) => return result,
                    Err(error) => runs.back_off(error).await?,
                }
            }
        })
    }
}

/// The state of one call across the runs of its closure.
struct Runs<'a> {
    client: &'a Client,
    deadline: Deadline,
    budget: TimeBudget,
    fence: Option<Fence>,
    /// The atomic read that invalidated the last run. The next run reads from it.
    snapshot: Snapshot,
    started_us: u64,
    conflicts: u32,
    /// The keys that the last run read and wrote.
    updated: BTreeSet<Bytes>,
    turn: Option<Turn<'a>>,
}

impl<'a> Runs<'a> {
    fn new(client: &'a Client, deadline: Option<Duration>, fence: Option<Fence>) -> Self {
        let span = client.span(deadline);
        Self {
            client,
            deadline: Deadline::after(&client.env().clock, span),
            budget: TimeBudget::of(span),
            fence,
            snapshot: Snapshot::new(),
            started_us: 0,
            conflicts: 0,
            updated: BTreeSet::new(),
            turn: None,
        }
    }

    fn begin(&mut self) -> Transaction {
        self.started_us = self.client.env().clock.monotonic_us();
        let buffer = Buffer::new(std::mem::take(&mut self.snapshot));
        Transaction::new(self.client.clone(), self.deadline.clone(), buffer)
    }

    /// Commits or validates a run. On success, the closure's result stands.
    async fn settle(&mut self, tx: &Transaction, is_ok: bool) -> Result<(), TxnError> {
        let is_shared = tx.is_shared();
        let buffer = tx.end(is_ok).await;
        if is_ok && is_shared {
            // A task that outlives the closure could write after the commit.
            let message = "is still in use; drop every clone before the closure returns";
            return Err(Error::bad_request("transaction", message).into());
        }
        if let Err(failure) = buffer.check() {
            if matches!(failure, TxnError::Guard { .. }) {
                return Err(failure);
            }
            return match self.validate(tx, &buffer).await {
                Err(conflict @ TxnError::Guard { .. }) => Err(conflict),
                // A rejected increment proves nothing unless the reads were consistent.
                Err(error) if failure.key().is_some() => Err(error),
                Ok(()) if failure.key().is_some() => {
                    self.check_fence(tx).await?;
                    Err(failure)
                }
                _ => Err(failure),
            };
        }
        if is_ok && buffer.has_writes() {
            self.updated = buffer.updated();
            if self.turn.is_none() && self.client.rerun_queues().has_any(&self.updated) {
                self.take_turn().await?;
                // The reads are probably stale by now. Without ranges, a failed commit would take longer to tell.
                if !buffer.has_ranges() {
                    self.compare(tx, &buffer).await?;
                }
            }
            let mut txn = buffer.add_to(self.client.txn().deadline(tx.time_left()?));
            if let Some(fence) = &self.fence {
                txn = txn.fence(fence.clone());
            }
            return txn.await.map(drop);
        }
        self.validate(tx, &buffer).await?;
        Ok(self.check_fence(tx).await?)
    }

    /// Checks that the reads of a run without a commit were all current at one instant.
    async fn validate(&mut self, tx: &Transaction, buffer: &Buffer) -> Result<(), TxnError> {
        if buffer.is_consistent() { Ok(()) } else { self.compare(tx, buffer).await }
    }

    /// Checks that all reads of a run are still current.
    async fn compare(&mut self, tx: &Transaction, buffer: &Buffer) -> Result<(), TxnError> {
        if buffer.has_ranges() {
            let check = buffer.add_guards_to(self.client.txn().deadline(tx.time_left()?));
            return check.await.map(drop);
        }
        let keys = || buffer.reads().map(|(key, _)| key.clone());
        let read = self.client.txn_get(keys()).deadline(tx.time_left()?);
        let current = read.await?;
        for (index, (key, seen)) in buffer.reads().enumerate() {
            let version = current[index].version;
            if version != seen {
                self.snapshot = keys().zip(current.into_iter().map(TxnValue::of)).collect();
                return Err(TxnError::Guard { key: key.clone(), index, version });
            }
        }
        Ok(())
    }

    /// A token never becomes current again, so one that is current after the reads was current during them.
    async fn check_fence(&self, tx: &Transaction) -> Result<(), Error> {
        let Some(fence) = &self.fence else { return Ok(()) };
        let get = self.client.get(fence.key.clone()).consistency(Consistency::Linearizable);
        let lock = get.deadline(tx.time_left()?).await?;
        match lock.value.map(|_| lock.version) {
            Some(current) if current == fence.token => Ok(()),
            current => Err(Error::refused(ErrorKind::Fenced { current })),
        }
    }

    /// Fails if the turn comes too late. Going ahead instead would make all waiting calls conflict at once.
    async fn take_turn(&mut self) -> Result<(), Error> {
        let limit = self.budget.spare(self.deadline.left().unwrap_or_default());
        let turn = self.client.rerun_queues().join(std::mem::take(&mut self.updated));
        let stage =
            "waiting for this client's other transactions on the same keys; run fewer at once";
        let late = |_| Error::refused(ErrorKind::DeadlineExceeded { stage: stage.to_owned() });
        self.turn = Some(tokio::time::timeout(limit, turn).await.map_err(late)?);
        self.started_us = self.client.env().clock.monotonic_us();
        Ok(())
    }

    /// Waits until the next run may start. Returns `error` if it is not a conflict, or if too little time is left.
    async fn back_off(&mut self, error: TxnError) -> Result<(), TxnError> {
        let (TxnError::Guard { .. }, Some(left)) = (&error, self.deadline.left()) else {
            return Err(error);
        };
        self.conflicts += 1;
        if self.conflicts == 1 && !self.snapshot.is_empty() {
            return Ok(());
        }
        let env = self.client.env();
        // The duration of a run reflects both the network and the contention, so it is the unit of the backoff.
        let took = Duration::from_micros(env.clock.monotonic_us() - self.started_us);
        let step = took.saturating_mul(self.conflicts).min(left / BACKOFFS_PER_DEADLINE);
        tokio::time::sleep(step * (env.random.u64() % 1_024) as u32 / 1_024).await;
        // A turn on no keys would keep later runs from queueing for theirs.
        if self.turn.is_none() && self.snapshot.is_empty() && !self.updated.is_empty() {
            self.take_turn().await?;
        }
        // A commit just before the deadline would probably end with an unknown outcome.
        self.deadline.left().and_then(|left| self.budget.attempt(left)).map(drop).ok_or(error)
    }
}
