//! A lease that is renewed in the background.
//!
//! # Invariants
//!
//! - The holder relies on the lease for three quarters of the TTL from *sending* the last confirmed keep-alive, by boot
//!   time. The rest allows for clocks that run at different rates.
//! - The loss follows from the local clock alone, so it is reported even while a call hangs. It is final.
//! - A lost lease is not revoked until its handle is dropped, so the holder has the remaining time to stop its work.
//!   The exception is a lock whose key has changed: the lock is gone, and its ticket must not block others.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_runtime::{BootTime, OnEnd};
use annulus_types::{LeaseId, Revision};
use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

pub use crate::calls::lease::{GrantLease, LeaseCall, LeaseStatus};
use crate::client::Client;
use crate::error::Error;

/// Timers stop during a suspend, so a long wait looks at the boot time this often.
const MAX_SLEEP: Duration = Duration::from_secs(1);

impl Client {
    /// Creates a lease and renews it in the background. `ttl` must be between 1 s and one day.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// client.put("services/web/1", "10.0.0.7:80").lease(lease.id()).await?;
    /// let loss = lease.lost().await;
    /// eprintln!("no longer registered: {loss}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the TTL is out of range, or if the lease cannot be granted within the client's deadline.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        self.hold(self.grant_lease(ttl).into_future()).await
    }

    /// Renews an existing lease in the background.
    ///
    /// # Errors
    /// If the lease has ended, [`Error::is_lease_ended`] is true.
    pub async fn hold_lease(&self, id: LeaseId) -> Result<Lease, Error> {
        self.hold(self.keep_alive(id).into_future()).await
    }

    /// Runs a grant or keep-alive, and then renews its lease.
    pub(crate) async fn hold(
        &self,
        call: impl Future<Output = Result<LeaseStatus, Error>>,
    ) -> Result<Lease, Error> {
        let env = self.env();
        let mut sent = env.clock.boot();
        let mut status = call.await?;
        // A call that had to wait for an election proves too little.
        if status.alive && env.clock.boot().since(sent) > status.ttl / 3 {
            sent = env.clock.boot();
            status = self.keep_alive(status.id).await?;
        }
        if !status.alive {
            return Err(annulus_types::Error::lease_ended().into());
        }
        let LeaseStatus { id, ttl, .. } = status;
        let validity = watch::Sender::new(Validity::Until(valid_until(sent, ttl)));
        let holder =
            Holder { client: self.for_renewals(), id, ttl, validity, lock: Arc::default() };
        let (detach, detached) = oneshot::channel();
        env.tasks.spawn("lease", OnEnd::Ignore, holder.clone().run(sent, detached));
        Ok(Lease { holder, detach })
    }
}

/// The reason why a [`Lease`] or [`Lock`](crate::Lock) can no longer be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseLoss {
    /// The cluster reported that the lease has expired or was revoked, or that the lock's key was deleted or
    /// overwritten.
    Ended,
    /// No keep-alive was confirmed in time. The lease has ended or is about to.
    Unconfirmed,
}

impl fmt::Display for LeaseLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ended => "the lease has expired or was revoked",
            Self::Unconfirmed => "the lease could not be renewed in time",
        })
    }
}

/// A lease that is renewed three times per TTL, created by [`Client::lease`].
///
/// Dropping it revokes the lease in the background. If the program exits first, the lease expires.
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
#[non_exhaustive]
pub struct Lease {
    holder: Holder,
    /// A message stops the renewals. Closing the channel without one also revokes the lease.
    detach: oneshot::Sender<()>,
}

impl Lease {
    /// The id to pass to [`Put::lease`](crate::Put::lease).
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.holder.id
    }

    /// The granted TTL.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.holder.ttl
    }

    /// Whether the lease can no longer be relied on. A revocation by someone else is noticed at the next renewal.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.holder.time_left().is_err()
    }

    /// Waits until the lease can no longer be relied on. Cancel-safe.
    pub async fn lost(&self) -> LeaseLoss {
        let mut changes = self.holder.validity.subscribe();
        loop {
            match self.holder.time_left() {
                // The boot clock may run faster than the timer.
                Ok(left) => {
                    let pause = (left * 3 / 4).clamp(Duration::from_millis(1), MAX_SLEEP);
                    let _ = tokio::time::timeout(pause, changes.changed()).await;
                }
                Err(loss) => return loss,
            }
        }
    }

    /// Ends the lease at the first renewal that finds `key` at another version than `token`.
    pub(crate) fn tie_to_lock(&self, key: Bytes, token: Revision) {
        self.holder.lock.set((key, token)).expect("a lease acquires at most one lock");
    }

    /// Ends the lease, which deletes its keys.
    ///
    /// # Errors
    /// Fails if the cluster does not confirm it in time. The lease is no longer renewed, so it expires.
    pub async fn revoke(self) -> Result<(), Error> {
        self.holder.client.revoke_lease(self.id()).await.map(|_| self.detach())
    }

    /// Stops renewing the lease without revoking it.
    pub fn detach(self) {
        // The task is gone only if the runtime is shutting down.
        let _ = self.detach.send(());
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Validity {
    Until(BootTime),
    Lost(LeaseLoss),
}

impl Validity {
    /// The state at `now`, after learning `news`. A confirmation that arrives too late does not undo the loss.
    fn advance(self, now: BootTime, news: Option<Self>) -> Self {
        match self {
            Self::Lost(_) => self,
            Self::Until(until) if now >= until => Self::Lost(LeaseLoss::Unconfirmed),
            Self::Until(_) => news.unwrap_or(self),
        }
    }
}

fn valid_until(sent: BootTime, ttl: Duration) -> BootTime {
    sent.plus(ttl * 3 / 4)
}

/// The time of the next renewal. It is rounded down, so that the renewals of many leases share messages.
fn renewal_time(sent: BootTime, ttl: Duration) -> BootTime {
    let step_us = ((ttl / 32).as_micros() as u64).clamp(1, 1_000_000);
    BootTime(sent.plus(ttl / 3).0 / step_us * step_us)
}

/// The state that a [`Lease`] shares with its task.
#[derive(Clone, Debug)]
struct Holder {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    validity: watch::Sender<Validity>,
    /// The key and token of the lock that this lease holds.
    lock: Arc<OnceLock<(Bytes, Revision)>>,
}

impl Holder {
    fn time_left(&self) -> Result<Duration, LeaseLoss> {
        self.advance(None)
    }

    /// Updates the validity, and wakes the waiters if the lease is lost.
    fn advance(&self, news: Option<Validity>) -> Result<Duration, LeaseLoss> {
        let now = self.client.env().clock.boot();
        self.validity.send_if_modified(|validity| {
            let old = std::mem::replace(validity, validity.advance(now, news));
            matches!((old, *validity), (Validity::Until(_), Validity::Lost(_)))
        });
        match *self.validity.borrow() {
            Validity::Until(until) => Ok(until.since(now)),
            Validity::Lost(loss) => Err(loss),
        }
    }

    async fn run(self, sent: BootTime, mut detached: oneshot::Receiver<()>) {
        let end = tokio::select! {
            biased;
            end = &mut detached => end,
            _ = self.renew(sent) => detached.await,
        };
        if end.is_err()
            && let Err(error) = self.client.revoke_lease(self.id).await
        {
            tracing::debug!(lease = %self.id, %error, "failed to revoke lease; it will expire");
        }
    }

    /// Renews the lease until it is lost.
    async fn renew(&self, sent: BootTime) -> Result<(), LeaseLoss> {
        let clock = &self.client.env().clock;
        let mut next = renewal_time(sent, self.ttl);
        loop {
            while clock.boot() < next {
                sleep(next.since(clock.boot()).min(MAX_SLEEP * 10)).await;
            }
            let sent = clock.boot();
            let news = match Box::pin(self.confirm(self.time_left()?)).await {
                Ok(true) => {
                    next = renewal_time(sent, self.ttl);
                    Validity::Until(valid_until(sent, self.ttl))
                }
                Ok(false) => Validity::Lost(LeaseLoss::Ended),
                Err(error) => {
                    tracing::debug!(lease = %self.id, %error, "failed to renew lease");
                    next = clock.boot().plus((self.ttl / 32).min(MAX_SLEEP));
                    continue;
                }
            };
            self.advance(Some(news))?;
        }
    }

    /// Renews the lease once. Returns false if it has ended.
    async fn confirm(&self, deadline: Duration) -> Result<bool, Error> {
        // The key is read first, so that a holder that cannot read it does not keep its place in the queue.
        if let Some((key, token)) = self.lock.get()
            && !self.client.holds_lock(key, *token, self.id, deadline).await?
        {
            // The holder must know before the next waiter does.
            let _ = self.advance(Some(Validity::Lost(LeaseLoss::Ended)));
            self.client.revoke_lease(self.id).await?;
            return Ok(false);
        }
        let Ok(deadline) = self.time_left() else { return Ok(false) };
        Ok(self.client.keep_alive(self.id).deadline(deadline).await?.alive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(8);

    fn at(seconds: u64) -> BootTime {
        BootTime(seconds * 1_000_000)
    }

    #[test]
    fn loss_is_final_and_counts_from_sending_the_last_confirmed_keep_alive() {
        let granted = Validity::Until(valid_until(at(0), TTL));
        let confirmation = Some(Validity::Until(valid_until(at(3), TTL)));
        let renewed = granted.advance(at(5), confirmation);
        assert_eq!(renewed.advance(at(8), None), Validity::Until(at(9)));
        let lost = Validity::Lost(LeaseLoss::Unconfirmed);
        assert_eq!(renewed.advance(at(9), None), lost);
        assert_eq!(granted.advance(at(6), confirmation), lost, "the confirmation came too late");
        assert_eq!(lost.advance(at(1), confirmation), lost);
    }

    #[test]
    fn renewals_of_leases_with_similar_start_times_coincide() {
        let first = renewal_time(at(100), TTL);
        assert_eq!(renewal_time(BootTime(at(100).0 + 50_000), TTL), first);
        assert!((TTL / 4..=TTL / 3).contains(&first.since(at(100))));
    }
}
