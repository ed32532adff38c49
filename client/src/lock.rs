//! Locks with fencing tokens. This module must follow the recipe for other languages in `docs/reference/locks.md`.
//!
//! A lock is a leased key that is created by a compare-and-swap, and its version is the fencing token. Waiters put
//! leased *tickets* next to it, and take turns in the order of their versions. Each watches only the ticket before its
//! own, so a handover wakes one waiter. Tickets provide only fairness; mutual exclusion depends on the compare-and-swap
//! alone. A holder reads its key with every renewal, and so notices if somebody deletes or overwrites it.
//!
//! Invariant: every attempt has its own lease in the lock's shard, and ends by revoking it unless it succeeds. That
//! removes its ticket and its lock in one step, and the shard refuses its delayed writes. No cancellation or unknown
//! outcome can therefore leave a lock that is renewed but has no holder.

mod election;
mod inspect;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_types::token::routing_key;
use annulus_types::{ErrorKind, Fence, KeyRange, LeaseId, MayHaveApplied, Revision};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryStreamExt as _};
use tokio::time::sleep;

pub use self::election::{Election, Leader, Observer};
pub use self::inspect::{LockHolder, LockStatus, LockWaiter};
use crate::client::Client;
use crate::error::Error;
use crate::lease::{Lease, LeaseLoss};
use crate::watch::{ChangeKind, WatchEvent};

const DEFAULT_TTL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A ticket's key contains the lock's key up to twice.
const MAX_KEY_BYTES: usize = 2_000;

impl Client {
    /// Acquires the lock `key`. Waiters get it in the order of their arrival.
    ///
    /// A holder can be paused until its lock has passed on. Pass [`Lock::fence`] to the writes that depend on the lock.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// let lock = client.lock("{report}/lock").await?;
    /// client.put("{report}/result", "done").fence(lock.fence()).await?;
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, key: impl Into<Bytes>) -> Acquire {
        Acquire { client: self.clone(), key: key.into(), value: Bytes::new(), ttl: DEFAULT_TTL }
    }
}

/// A request for a lock, created by [`Client::lock`] or [`Election::campaign`].
///
/// Awaiting it waits without a limit. It fails if the cluster is unavailable at the start, but waits through later
/// outages. A waiter that loses its lease or ticket goes to the end of the line. Dropping the future leaves the line,
/// and releases the lock if it had just been acquired.
#[derive(Clone, Debug)]
#[must_use = "a lock is not acquired until this is awaited"]
#[non_exhaustive]
pub struct Acquire {
    client: Client,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
}

impl IntoFuture for Acquire {
    type Output = Result<Lock, Error>;
    type IntoFuture = BoxFuture<'static, Result<Lock, Error>>;

    fn into_future(self) -> Self::IntoFuture {
        let acquired = self.acquire_until(std::future::pending());
        acquired.map(|lock| lock?.ok_or_else(|| Error::refused(ErrorKind::Cancelled))).boxed()
    }
}

impl Acquire {
    /// Sets how long the lock outlives a dead holder: 1 s to one day. The default is 30 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets the value of the lock's key, for example the holder's name. The default is empty.
    pub fn value(self, value: impl Into<Bytes>) -> Self {
        Self { value: value.into(), ..self }
    }

    /// Acquires the lock only if it is free and has no waiters.
    ///
    /// # Errors
    /// Fails if any of its calls fails. The lock is then not held.
    pub async fn try_acquire(self) -> Result<Option<Lock>, Error> {
        let tickets = ticket_prefix(&self.key)?;
        let lease = self.new_lease().await?;
        let taken = self.take_if_free(&tickets, lease.id()).await;
        self.conclude(lease, taken).await
    }

    /// Waits for the lock until `limit` has passed. Granting and revoking the lease can each add one call's deadline.
    ///
    /// # Errors
    /// See [`Acquire`].
    pub async fn acquire_within(self, limit: Duration) -> Result<Option<Lock>, Error> {
        self.acquire_until(sleep(limit)).await
    }

    /// Waits for the lock until `give_up` completes. Unlike a dropped future, it has left the line when it returns.
    ///
    /// # Errors
    /// See [`Acquire`].
    pub async fn acquire_until(
        self,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, Error> {
        let tickets = ticket_prefix(&self.key)?;
        let mut give_up = pin!(give_up);
        let mut lease = self.new_lease().await?;
        loop {
            let taken = tokio::select! {
                biased;
                _ = lease.lost() => Err(lease_ended()),
                taken = self.wait_and_take(&tickets, lease.id()).boxed() => taken.map(Some),
                () = &mut give_up => Ok(None),
            };
            let starts_over = match &taken {
                Ok(token) => token.is_some() && lease.is_lost(),
                Err(error) => error.is_lease_ended() || is_transient(error),
            };
            if !starts_over {
                return self.conclude(lease, taken).await;
            }
            drop(lease);
            lease = tokio::select! {
                biased;
                () = &mut give_up => return Ok(None),
                lease = self.next_lease() => lease?,
            };
        }
    }

    /// Gets a lease, however long that takes. An outage can outlast a lease between its grant and its first renewal.
    async fn next_lease(&self) -> Result<Lease, Error> {
        loop {
            match retry(|| self.new_lease()).await {
                Err(error) if error.is_lease_ended() => {}
                done => return done,
            }
        }
    }

    fn new_lease(&self) -> BoxFuture<'_, Result<Lease, Error>> {
        self.client.hold(self.client.grant_lease(self.ttl).near(&self.key).into_future()).boxed()
    }

    /// Turns an attempt into a lock, or else revokes its lease.
    async fn conclude(
        &self,
        lease: Lease,
        taken: Result<Option<Revision>, Error>,
    ) -> Result<Option<Lock>, Error> {
        let result = match taken {
            Ok(Some(token)) if !lease.is_lost() => {
                lease.tie_to_lock(self.key.clone(), token);
                return Ok(Some(Lock(Arc::new(Held { key: self.key.clone(), token, lease }))));
            }
            Ok(Some(_)) => Err(lease_ended()),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        // If this fails, the lease expires.
        let _ = lease.revoke().await;
        result
    }

    async fn wait_and_take(&self, tickets: &Bytes, lease: LeaseId) -> Result<Revision, Error> {
        if let Some(token) = self.take_if_free(tickets, lease).await? {
            return Ok(token);
        }
        let ticket = Bytes::from([&tickets[..], lease.to_string().as_bytes()].concat());
        let put = || self.client.put(ticket.clone(), Bytes::new()).lease(lease).into_future();
        let place = retry(put).await?.version;
        let mut line = retry(|| self.list_by_watch(tickets)).await?;
        while let Some((ahead, version)) = predecessor(&line, &ticket, place)? {
            let span = span_up_to(line, tickets, place);
            retry(|| self.wait_while(&ahead, |found| found == version)).await?;
            // The predecessor may have given up while others are still ahead.
            line = retry(|| self.list_by_scan(span.clone())).await?;
        }
        loop {
            match self.take(lease).await {
                Ok(Some(token)) => return Ok(token),
                Ok(None) => retry(|| self.wait_while(&self.key, |_| true)).await?,
                // After an unknown outcome, this lease may hold the lock, and a retry would wait for itself.
                Err(error)
                    if is_transient(&error) && error.may_have_applied == MayHaveApplied::No =>
                {
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn take_if_free(
        &self,
        tickets: &Bytes,
        lease: LeaseId,
    ) -> Result<Option<Revision>, Error> {
        let mut line = self.client.scan(KeyRange::prefix(tickets.clone())).limit(1).stream();
        let has_waiters = line.try_next().await?.is_some();
        if has_waiters { Ok(None) } else { self.take(lease).await }
    }

    /// Creates the lock's key and returns its version, or `None` if it exists.
    async fn take(&self, lease: LeaseId) -> Result<Option<Revision>, Error> {
        match self.client.cas(self.key.clone(), None, self.value.clone()).lease(lease).await {
            Ok(written) => Ok(Some(written.version)),
            Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lists the tickets. The watch subscribes the shard to their prefix, so that the watches of single tickets need no
    /// subscriptions of their own.
    async fn list_by_watch(&self, tickets: &Bytes) -> Result<Line, Error> {
        let mut watcher = self.client.watch_prefix(tickets.clone()).initial().await?;
        let mut line = Line::new();
        loop {
            match watcher.next().await? {
                WatchEvent::Change(it) if it.kind == ChangeKind::Put => {
                    line.insert(it.key, it.version);
                }
                WatchEvent::Change(change) => {
                    line.remove(&change.key);
                }
                WatchEvent::Synced => return Ok(line),
                WatchEvent::Progress(_) => {}
            }
        }
    }

    async fn list_by_scan(&self, span: KeyRange) -> Result<Line, Error> {
        let entries = self.client.scan(span).keys_only().stream();
        entries.map_ok(|entry| (entry.key, entry.version)).try_collect().await
    }

    /// Waits while `key` exists with a version that `blocks`.
    async fn wait_while(
        &self,
        key: &Bytes,
        blocks: impl Fn(Revision) -> bool,
    ) -> Result<(), Error> {
        let mut observer = self.client.election(key.clone()).observe();
        while observer.next().await?.is_some_and(|found| blocks(found.token)) {}
        Ok(())
    }
}

/// The key and version of each ticket.
type Line = BTreeMap<Bytes, Revision>;

/// The ticket just before `ticket`. If `ticket` has lost its `place`, the error makes its waiter start over.
fn predecessor(
    line: &Line,
    ticket: &Bytes,
    place: Revision,
) -> Result<Option<(Bytes, Revision)>, Error> {
    if line.get(ticket) != Some(&place) {
        return Err(lease_ended());
    }
    let ahead = line.iter().filter(|(_, version)| **version < place);
    // The copy does not keep the whole listing's buffer alive.
    Ok(ahead.max_by_key(|it| it.1).map(|(key, version)| (Bytes::copy_from_slice(key), *version)))
}

/// The smallest range with all tickets up to `place`. Lease ids rise, so it normally excludes the later tickets, and
/// its scan returns little however long the line is.
fn span_up_to(mut line: Line, tickets: &Bytes, place: Revision) -> KeyRange {
    line.retain(|_, version| *version <= place);
    let all = KeyRange::prefix(tickets.clone());
    let (Some(first), Some(last)) = (line.keys().next(), line.keys().next_back()) else {
        return all;
    };
    all.from(first.to_vec()).to([last, &[0][..]].concat())
}

/// A lock that is held. Its lease is renewed in the background.
///
/// Dropping the last handle releases the lock in the background. If the program exits first, the lock expires.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
#[non_exhaustive]
pub struct Lock(Arc<Held>);

#[derive(Debug)]
struct Held {
    key: Bytes,
    token: Revision,
    lease: Lease,
}

impl Lock {
    /// The lock's key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.0.key
    }

    /// The fencing token. Each holder of a lock has a higher token than all before it.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.0.token
    }

    /// The condition for writes that must be refused once the lock has been lost. See [`Put::fence`](crate::Put::fence).
    #[must_use]
    pub fn fence(&self) -> Fence {
        Fence::new(self.0.key.clone(), self.0.token)
    }

    /// The lock's lease. Keys that are written with it are deleted when the lock is released or lost.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.0.lease.id()
    }

    /// Whether the lock can no longer be relied on. A revocation by someone else, and a deletion or change of its
    /// key, are noticed at the next renewal.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.0.lease.is_lost()
    }

    /// Waits until the lock can no longer be relied on. Cancel-safe.
    pub async fn lost(&self) -> LeaseLoss {
        self.0.lease.lost().await
    }

    /// Acquires the lock again, with the same token. It is held until every handle has been released or dropped.
    pub fn reenter(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    /// Releases this handle, and the lock if it is the last one. Releasing a lost lock does not affect its new holder.
    ///
    /// # Errors
    /// Fails if the cluster does not confirm it in time. The lock then expires.
    pub async fn release(self) -> Result<(), Error> {
        let Some(held) = Arc::into_inner(self.0) else { return Ok(()) };
        held.lease.revoke().await
    }

    /// Gives up the leadership of an [`Election`]. The same as [`Lock::release`].
    ///
    /// # Errors
    /// See [`Lock::release`].
    pub async fn resign(self) -> Result<(), Error> {
        self.release().await
    }
}

/// The prefix of a lock's tickets. It starts with the lock's key, so that one grant covers both, and has the same
/// routing key. Not part of the stable API.
#[doc(hidden)]
pub fn ticket_prefix(key: &[u8]) -> Result<Bytes, Error> {
    if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
        let message = format!("must be 1 to {MAX_KEY_BYTES} bytes for a lock, got {}", key.len());
        return Err(Error::bad_request("key", message));
    }
    if routing_key(key) != key {
        return Ok([key, b"/waiters/"].concat().into());
    }
    if key.contains(&b'{') || key.contains(&b'}') {
        let message = "has a brace but no complete {tag}; complete the tag or remove the brace";
        return Err(Error::bad_request("key", message));
    }
    Ok([key, b"/waiters{", key, b"}/"].concat().into())
}

fn lease_ended() -> Error {
    annulus_types::Error::lease_ended().into()
}

/// Whether a waiter should carry on after this error.
fn is_transient(error: &Error) -> bool {
    error.is_retryable()
        || matches!(
            error.kind,
            ErrorKind::OutcomeUnknown
                | ErrorKind::DeadlineExceeded { .. }
                | ErrorKind::WriterExpired
                | ErrorKind::Compacted { .. }
                | ErrorKind::HistoryLost
        )
}

/// Repeats a step that is safe to repeat, until it succeeds or fails permanently.
async fn retry<T, F: Future<Output = Result<T, Error>>>(step: impl Fn() -> F) -> Result<T, Error> {
    loop {
        let asked = match step().await {
            Err(error) if is_transient(&error) => {
                Duration::from_millis(error.retry_after_ms.into())
            }
            done => return done,
        };
        sleep(asked.max(RETRY_DELAY)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_follows_the_ticket_before_its_own_and_scans_only_the_span_ahead() {
        let tickets = [("t/11", 24), ("t/12", 21), ("t/13", 23), ("t/14", 22), ("t/15", 25)];
        let line: Line = tickets.map(|(key, version)| (key.into(), Revision(version))).into();
        let before = |key: &'static str, place| predecessor(&line, &key.into(), Revision(place));
        assert_eq!(before("t/13", 23).unwrap(), Some(("t/14".into(), Revision(22))));
        assert_eq!(before("t/12", 21).unwrap(), None);
        assert!(before("t/13", 20).is_err() && before("t/10", 20).is_err());
        let span = span_up_to(line, &"t/".into(), Revision(23));
        let scanned = tickets.map(|(key, _)| span.contains(key.as_bytes()));
        assert_eq!(scanned, [false, true, true, true, false]);
    }

    #[test]
    fn tickets_follow_the_documented_layout_and_share_the_routing_key_of_their_lock() {
        for (key, expected) in [("{job}/lock", "{job}/lock/waiters/"), ("a/b", "a/b/waiters{a/b}/")]
        {
            let prefix = ticket_prefix(key.as_bytes()).unwrap();
            assert_eq!(prefix, expected);
            assert_eq!(routing_key(&prefix), routing_key(key.as_bytes()));
        }
        let longest = ticket_prefix(&[b'k'; MAX_KEY_BYTES]).unwrap();
        let longest_id = "ffffffff-ffffffff-9007199254740991";
        assert!(longest.len() + longest_id.len() <= annulus_types::limits::KEY_BYTES);
        for key in ["", "a{b", "a}b", "{}a", &"k".repeat(MAX_KEY_BYTES + 1)] {
            assert!(ticket_prefix(key.as_bytes()).is_err(), "{key}");
        }
    }
}
