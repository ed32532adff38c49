//! Shows a lock's holder and queue, and ends an acquisition by force.
//!
//! A forced unlock revokes the holder's lease instead of deleting the lock's key. That also removes its ticket,
//! and the holder learns of it by its next renewal. Every acquisition has its own lease, so a late revocation cannot
//! hit a successor.

use std::time::Duration;

use annulus_types::{ErrorKind, KeyRange, LeaseId, MayHaveApplied, Revision};
use bytes::Bytes;
use futures_util::TryStreamExt as _;

use super::ticket_prefix;
use crate::client::Client;
use crate::error::Error;

/// A first waiter that leaves a free lock untaken for this long blocks the queue.
const HANDOVER_WAIT: Duration = Duration::from_secs(2);

/// The state of a lock or election, returned by [`Client::inspect_lock`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockStatus {
    /// The lock's key.
    pub key: Bytes,
    /// `None` if the key does not exist.
    pub holder: Option<LockHolder>,
    /// The waiters, next one first.
    pub queue: Vec<LockWaiter>,
}

/// The holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockHolder {
    /// The value of the lock's key.
    pub value: Bytes,
    /// The fencing token.
    pub token: Revision,
    /// The lease that the lock's key is attached to.
    pub lease: LeaseId,
    /// The key of the holder's ticket, if it had to wait.
    pub ticket: Option<Bytes>,
}

/// A place in the queue of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockWaiter {
    /// The key of the waiter's ticket.
    pub ticket: Bytes,
    /// The ticket's version, which orders the queue.
    pub version: Revision,
    /// The waiter's lease. `None` for a key that does not follow the lock recipe, but still takes a place.
    pub lease: Option<LeaseId>,
}

impl LockStatus {
    /// The lease that [`Client::force_unlock`] revokes, and its ticket if it has one. This is the holder's lease, or
    /// the first waiter's if there is no holder: a holder whose key was deleted can still have the first ticket.
    #[must_use]
    pub fn blocker(&self) -> Option<(LeaseId, Option<&Bytes>)> {
        match &self.holder {
            Some(holder) => Some((holder.lease, holder.ticket.as_ref())),
            None => self.queue.first().and_then(|first| Some((first.lease?, Some(&first.ticket)))),
        }
    }

    fn acquisition(&self) -> (Option<Revision>, Option<LeaseId>) {
        (self.holder.as_ref().map(|holder| holder.token), self.blocker().map(|(lease, _)| lease))
    }
}

impl Client {
    /// Reads the holder of a lock or election, and then its queue.
    ///
    /// # Errors
    /// `BadRequest` if the key exists without a lease, so that it is not a lock or was overwritten. `Unimplemented`
    /// from a node that runs 0.1.3 or older.
    pub async fn inspect_lock(&self, key: impl Into<Bytes>) -> Result<LockStatus, Error> {
        let key = key.into();
        let prefix = ticket_prefix(&key)?;
        let found = self.key_lease(key.clone()).await?;
        let tickets = self.scan(KeyRange::prefix(prefix.clone())).keys_only().stream();
        let waiters = tickets.map_ok(|entry| {
            let name = str::from_utf8(&entry.key[prefix.len()..]).ok().filter(|_| entry.has_lease);
            let lease = name.and_then(|name| name.parse().ok());
            LockWaiter { ticket: entry.key, version: entry.version, lease }
        });
        let mut queue: Vec<_> = waiters.try_collect().await?;
        queue.sort_by_key(|waiter| waiter.version);
        let Some(found) = found else {
            // This lease may be revoked, so the ticket's name is not proof enough.
            if let Some(first) = queue.first_mut()
                && let Some(ticket) = self.key_lease(first.ticket.clone()).await?
            {
                first.lease = ticket.lease;
            }
            return Ok(LockStatus { key, holder: None, queue });
        };
        let Some(lease) = found.lease else {
            let message = match queue.len() {
                0 => {
                    "is not a lock, because it has no lease; to use it as one, delete it".to_owned()
                }
                count => format!(
                    "is a lock that was overwritten, and blocks {count} waiter{}; delete the key",
                    if count == 1 { "" } else { "s" }
                ),
            };
            return Err(Error::bad_request("key", message));
        };
        let own = queue.iter().position(|waiter| waiter.lease == Some(lease));
        let ticket = own.map(|place| queue.remove(place).ticket);
        let holder = LockHolder { value: found.value, token: found.version, lease, ticket };
        Ok(LockStatus { key, holder: Some(holder), queue })
    }

    /// Ends the acquisition that `seen` shows by revoking the lease of its [blocker](LockStatus::blocker), which
    /// deletes all keys of that lease. If the lock has no holder, the first waiter gets 2 s to take it before that.
    /// A waiter that takes it within one round trip before the revocation still loses it, and is fenced as usual.
    ///
    /// Returns `true` once the lock's key and the ticket are gone, so that fenced writes fail. Returns `false`, and
    /// changes nothing, if there is no blocker or the lock has changed hands.
    ///
    /// # Errors
    /// Fails like [`Client::inspect_lock`], and with `Forbidden` if another user owns the lease.
    pub async fn force_unlock(&self, seen: &LockStatus) -> Result<bool, Error> {
        let Some((lease, ticket)) = seen.blocker() else { return Ok(false) };
        if seen.holder.is_none() {
            tokio::time::sleep(HANDOVER_WAIT).await;
        }
        if self.inspect_lock(seen.key.clone()).await?.acquisition() != seen.acquisition() {
            return Ok(false);
        }
        // The first waiter may have taken the lock while the queue was being read.
        if seen.holder.is_none() && self.key_lease(seen.key.clone()).await?.is_some() {
            return Ok(false);
        }
        self.revoke_lease_for(lease, format!("unlock '{}'", seen.key.escape_ascii())).await?;
        for key in [Some(&seen.key), ticket].into_iter().flatten() {
            let revoked =
                |error| Error { may_have_applied: MayHaveApplied::Yes, op: None, ..error };
            self.delete_attached(key, lease).await.map_err(revoked)?;
        }
        Ok(true)
    }

    /// Deletes a key of a revoked lease, which could otherwise stay for a moment if the lease was in another shard.
    async fn delete_attached(&self, key: &Bytes, lease: LeaseId) -> Result<(), Error> {
        while let Some(found) = self.key_lease(key.clone()).await?
            && found.lease == Some(lease)
        {
            match self.delete(key.clone()).if_version(found.version).await {
                Ok(_) | Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
