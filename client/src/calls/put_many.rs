//! Bulk writes: many ordinary puts, of which a bounded window is in flight.
//!
//! Every entry is a [`Put`], so retries, sessions and near caches need nothing special. The window grows while puts are
//! fast and shrinks when they are slow, so that a put does not spend its deadline behind others of the same load.
//!
//! # Invariants
//!
//! - Every entry that was taken from the input is either written or reported as a failure.
//! - At most one put per key is in flight, because a retry could otherwise overtake a later entry. If that put fails,
//!   it may still be applied later, so the entries that wait behind it are not sent.
//! - No entry is taken once a failure is known. The window therefore also bounds the list of failures.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use annulus_types::{ErrorKind, MayHaveApplied};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};

use super::batch::display_key;
use super::{Call as _, Put};
use crate::client::Client;
use crate::error::Error;
use crate::session::Session;

const MAX_WINDOW_BYTES: usize = 16 << 20;
/// Each entry counts as at least this size, which limits the window to 1,024 entries.
const MIN_ENTRY_BYTES: usize = MAX_WINDOW_BYTES / 1_024;
const MIN_WINDOW_BYTES: usize = 16 * MIN_ENTRY_BYTES;
/// A put is slow if it needs more than its deadline divided by this.
const SLOW_DIVISOR: u32 = 10;
/// How long the input may be read before the runtime gets a turn to send the puts.
const MAX_READ_US: u64 = 1_000;

impl Client {
    /// Writes many keys with any routing keys, and returns the number of entries written. **This is not atomic.**
    ///
    /// The entries are taken lazily, and about 1,024 entries or 16 MiB are held at most. Entries with the same key are
    /// applied in input order, and others in any order. Each put has its own retries and deadline, and the load as a
    /// whole has none. The load slows down if the cluster is overloaded.
    ///
    /// After the first failure, the call takes no more entries, finishes those that it has taken, and returns a
    /// [`PutManyError`] that lists the failed ones.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// let accounts = (0..1_000_000).map(|number| (format!("account/{number}"), "0"));
    /// let written = client.put_many(accounts).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_many<'a, K, V>(
        &self,
        entries: impl IntoIterator<Item = (K, V), IntoIter: Send + 'a> + 'a,
    ) -> PutMany<'a>
    where
        K: Into<Bytes> + 'a,
        V: Into<Bytes> + 'a,
    {
        let entries = entries.into_iter().map(|(key, value)| (key.into(), value.into()));
        PutMany { client: self.clone(), entries: Box::new(entries), ttl: None, deadline: None }
    }
}

impl Session {
    /// See [`Client::put_many`]. The session sees every entry that was written, even if others failed.
    pub fn put_many<'a, K, V>(
        &self,
        entries: impl IntoIterator<Item = (K, V), IntoIter: Send + 'a> + 'a,
    ) -> PutMany<'a>
    where
        K: Into<Bytes> + 'a,
        V: Into<Bytes> + 'a,
    {
        self.client.put_many(entries)
    }
}

/// A bulk write, created by [`Client::put_many`].
#[must_use = "a call does nothing until it is awaited"]
#[non_exhaustive]
pub struct PutMany<'a> {
    client: Client,
    entries: Box<dyn Iterator<Item = (Bytes, Bytes)> + Send + 'a>,
    ttl: Option<Duration>,
    deadline: Option<Duration>,
}

impl PutMany<'_> {
    /// Makes each key expire `ttl` after its own put. See [`Put::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Sets the deadline of each put, including retries. Capped at 60 s. A put that ends unapplied because of the load
    /// starts again if other entries were written meanwhile.
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    async fn run(mut self) -> Result<usize, PutManyError> {
        let clock = &self.client.env().clock;
        let mut load = Load::new(self.client.clone(), self.client.span(self.deadline));
        let mut yielded_us = clock.monotonic_us();
        while load.failures.is_empty() {
            if load.held_bytes >= load.window_bytes {
                let attempt = load.in_flight.next().await.expect("held entries have a put");
                load.settle(attempt);
            } else if let Some((key, value)) = self.entries.next() {
                load.take(key, value, self.ttl);
            } else {
                break;
            }
            // A slow iterator must not keep the puts in flight from making progress before their deadlines.
            if clock.monotonic_us() - yielded_us > MAX_READ_US {
                tokio::task::yield_now().await;
                yielded_us = clock.monotonic_us();
            }
            while let Some(Some(attempt)) = load.in_flight.next().now_or_never() {
                load.settle(attempt);
            }
        }
        load.finish().await
    }
}

impl fmt::Debug for PutMany<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutMany")
            .field("ttl", &self.ttl)
            .field("deadline", &self.deadline)
            .finish_non_exhaustive()
    }
}

impl<'a> IntoFuture for PutMany<'a> {
    type Output = Result<usize, PutManyError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    /// Dropping the future stops the load. The puts in flight may still be applied.
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// The error of a [`PutMany`]. Of the first `taken` entries, all but the `failures` were written. No later entry was
/// taken from the input.
///
/// Converting it to an [`Error`] keeps the cause of the first failure. That error reports [`MayHaveApplied::No`] only
/// if nothing can have been written, and [`MayHaveApplied::Unknown`] otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutManyError {
    /// The number of entries that were taken from the input.
    pub taken: usize,
    /// The entries that failed, in input order. There are 1 to 1,024 of them.
    pub failures: Vec<PutFailure>,
}

/// An entry that [`Client::put_many`] failed to write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutFailure {
    /// The zero-based position in the input.
    pub index: usize,
    /// The entry's key.
    pub key: Bytes,
    /// The error of the put, which says whether it may have been applied. It is [`ErrorKind::Cancelled`] if the entry
    /// was not sent because an earlier one with the same key failed.
    pub error: Error,
}

impl fmt::Display for PutManyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "put_many stopped after {} entries, ", self.taken)?;
        write!(f, "of which {} failed", self.failures.len())?;
        match self.failures.first() {
            Some(PutFailure { index, key, error }) => {
                write!(f, "; the first is {} at index {index}: {error}", display_key(key))
            }
            None => Ok(()),
        }
    }
}

impl std::error::Error for PutManyError {}

impl From<PutManyError> for Error {
    fn from(PutManyError { taken, failures }: PutManyError) -> Self {
        let is_refused =
            |failure: &PutFailure| failure.error.may_have_applied == MayHaveApplied::No;
        let wrote_nothing = failures.len() == taken && failures.iter().all(is_refused);
        match failures.into_iter().next() {
            Some(first) if wrote_nothing => first.error,
            // The operation id of one put would say nothing about the others.
            Some(first) => {
                Self { may_have_applied: MayHaveApplied::Unknown, op: None, ..first.error }
            }
            // The caller has removed the failures.
            None => Self::unknown(ErrorKind::Cancelled),
        }
    }
}

/// An entry that has been taken from the input and has no result yet.
struct Entry {
    index: usize,
    key: Bytes,
    /// The entry's share of the window.
    bytes: usize,
    put: Put,
}

/// A put that has ended, after its own retries.
struct Attempt {
    entry: Entry,
    result: Result<(), Error>,
    took: Duration,
    /// The value of [`Load::written`] when the put began.
    written_before: usize,
}

/// The state of a running [`PutMany`].
struct Load {
    client: Client,
    deadline: Duration,
    in_flight: FuturesUnordered<BoxFuture<'static, Attempt>>,
    /// For each key with a put in flight, the later entries with that key.
    waiting: BTreeMap<Bytes, VecDeque<Entry>>,
    /// The size of the entries that are in flight or waiting.
    held_bytes: usize,
    window_bytes: usize,
    taken: usize,
    written: usize,
    failures: Vec<PutFailure>,
}

impl Load {
    fn new(client: Client, deadline: Duration) -> Self {
        Self {
            client,
            deadline,
            in_flight: FuturesUnordered::new(),
            waiting: BTreeMap::new(),
            held_bytes: 0,
            window_bytes: MIN_WINDOW_BYTES,
            taken: 0,
            written: 0,
            failures: Vec::new(),
        }
    }

    fn take(&mut self, key: Bytes, value: Bytes, ttl: Option<Duration>) {
        let index = self.taken;
        self.taken += 1;
        let bytes = (key.len() + value.len()).max(MIN_ENTRY_BYTES);
        let mut put = self.client.put(key.clone(), value).deadline(self.deadline);
        if let Some(ttl) = ttl {
            put = put.ttl(ttl);
        }
        // An invalid entry stops the load at once, even if it would have to wait for its key.
        if let Err(error) = put.check() {
            self.failures.push(PutFailure { index, key, error: error.into() });
            return;
        }
        self.held_bytes += bytes;
        let entry = Entry { index, key, bytes, put };
        if let Some(waiting) = self.waiting.get_mut(&entry.key) {
            waiting.push_back(entry);
        } else {
            self.waiting.insert(entry.key.clone(), VecDeque::new());
            self.send(entry);
        }
    }

    fn send(&mut self, entry: Entry) {
        let clock = self.client.env().clock.clone();
        let written_before = self.written;
        self.in_flight.push(Box::pin(async move {
            let began_us = clock.monotonic_us();
            let result = entry.put.clone().await.map(drop);
            let took = Duration::from_micros(clock.monotonic_us() - began_us);
            Attempt { entry, result, took, written_before }
        }));
    }

    fn settle(&mut self, Attempt { entry, result, took, written_before }: Attempt) {
        // The window grows by half with each round of fast puts, and halves with each round of slow ones.
        let window_bytes = if took <= self.deadline / SLOW_DIVISOR {
            self.window_bytes + entry.bytes / 2
        } else {
            self.window_bytes.saturating_sub(entry.bytes / 2)
        };
        self.window_bytes = window_bytes.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);

        let is_progressing = self.written > written_before && self.failures.is_empty();
        match result {
            Ok(()) => self.succeed(&entry),
            // An overloaded cluster refuses some puts until their deadline while it serves others. In a long load,
            // that is bound to happen, so such a put starts again.
            Err(error) if is_progressing && is_crowded_out(&error) => self.send(entry),
            Err(error) => {
                let waiting = self.waiting.remove(&entry.key).expect("the key was in flight");
                self.fail(entry, error);
                for unsent in waiting {
                    self.fail(unsent, Error::refused(ErrorKind::Cancelled));
                }
            }
        }
    }

    fn succeed(&mut self, entry: &Entry) {
        self.held_bytes -= entry.bytes;
        self.written += 1;
        let waiting = self.waiting.get_mut(&entry.key).expect("the key was in flight");
        if let Some(next) = waiting.pop_front() {
            self.send(next);
        } else {
            self.waiting.remove(&entry.key);
        }
    }

    fn fail(&mut self, entry: Entry, error: Error) {
        self.held_bytes -= entry.bytes;
        self.failures.push(PutFailure { index: entry.index, key: entry.key, error });
    }

    /// Waits for the result of every entry that was taken.
    async fn finish(mut self) -> Result<usize, PutManyError> {
        while let Some(attempt) = self.in_flight.next().await {
            self.settle(attempt);
        }
        assert_eq!(self.written + self.failures.len(), self.taken, "every entry has one result");
        debug_assert!(self.held_bytes == 0 && self.waiting.is_empty());
        if self.failures.is_empty() {
            return Ok(self.written);
        }
        self.failures.sort_by_key(|failure| failure.index);
        Err(PutManyError { taken: self.taken, failures: self.failures })
    }
}

/// Whether a put was not applied, for a reason that overload can cause. A node that is short of CPU time can report
/// `NoQuorum`. In a real outage, such puts soon fill the window, so the load makes no progress and fails.
fn is_crowded_out(error: &Error) -> bool {
    error.may_have_applied == MayHaveApplied::No
        && matches!(
            error.kind,
            ErrorKind::Overloaded | ErrorKind::DeadlineExceeded { .. } | ErrorKind::NoQuorum
        )
}
