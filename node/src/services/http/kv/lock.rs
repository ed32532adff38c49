//! `/v1/lock/KEY`, which follows the recipe in `docs/reference/locks.md` for the caller.
//!
//! # Invariants
//!
//! - A request keeps no state. It finds the caller's place in the queue, or its lock, by the lease.
//! - The lease is in the lock's shard. Revoking it removes the ticket and the lock, and fences delayed writes.
//! - A new lease is revoked unless the request ends with a reply that names it.

use std::time::Duration;

use annulus_client::ticket_prefix;
use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv as _;
use annulus_runtime::OnEnd;
use annulus_text::error::ErrorView;
use annulus_text::json::json_line;
use annulus_types::limits::SHARD_LEASES;
use annulus_types::{Error, ErrorKind, LeaseId, token_of};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Request;

use super::failure::{self, Failure};
use super::{Call, JSON, KeyApi};

/// After this many attempts, an abandoned lease is left to expire.
const REVOKE_ATTEMPTS: usize = 60;
const REVOKE_PAUSE: Duration = Duration::from_secs(1);
const RECHECK_TIMEOUT: Duration = Duration::from_millis(250);
/// Bounds the work of a request. It leaves room for tickets whose leases are in other shards.
const MAX_TICKETS: usize = 4 * SHARD_LEASES;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum LockAction {
    /// Joins the queue with a new lease of this many milliseconds.
    Acquire(u64),
    Wait(LeaseId),
    Renew(LeaseId),
    Release(LeaseId),
}

/// A lock, and one caller's claim to it.
struct Claim {
    key: Bytes,
    /// The prefix of all tickets, and the key of the caller's.
    tickets: Bytes,
    ticket: Bytes,
    lease: String,
}

/// Revokes a new lease when it is dropped, as after an error or if the caller has disconnected. The node does so in its
/// own name, because the caller's credential may have ended.
struct Abandoned<'a> {
    api: &'a KeyApi,
    lease: Option<String>,
}

impl Drop for Abandoned<'_> {
    fn drop(&mut self) {
        let Some(lease) = self.lease.take() else { return };
        let (kv, node) = (self.api.kv.clone(), self.api.node.clone());
        let replies = self.api.replies.clone();
        // With access control, the audit log would otherwise show a forced unlock without a reason.
        let purpose = if node.owner().is_some() { "abandoned lock request" } else { "" }.to_owned();
        let revoke = v1::RevokeLeaseRequest { header: None, lease, purpose };
        let tasks = self.api.view.local.env.tasks.clone();
        tasks.clone().spawn("abandoned lock", OnEnd::Ignore, async move {
            // An outage that has failed the request often fails the first attempts too.
            for _ in 0..REVOKE_ATTEMPTS {
                let mut request = Request::new(revoke.clone());
                request.extensions_mut().insert(node.clone());
                request.extensions_mut().insert(replies.for_request());
                if kv.revoke_lease(request).await.is_ok()
                    || timeout(REVOKE_PAUSE, tasks.stop_requested()).await.is_ok()
                {
                    return;
                }
            }
        });
    }
}

impl Call<'_> {
    pub(super) async fn lock(
        &mut self,
        key: Bytes,
        action: LockAction,
    ) -> Result<Response, Failure> {
        // Under a low rate limit, a request of several calls would never succeed.
        self.caller = self.caller.throttle_once("lock")?;
        let tickets = ticket_prefix(&key).map_err(|error| Error::refused(error.kind))?;
        let token = token_of(&key);
        let claim = |lease: LeaseId| {
            // A grant for token 0 goes to a random shard.
            if lease.token() != token && token.0 != 0 {
                return Err(Error::bad_request("lease", "belongs to another lock"));
            }
            let lease = lease.to_string();
            let ticket = [&tickets[..], lease.as_bytes()].concat().into();
            Ok(Claim { key: key.clone(), tickets: tickets.clone(), ticket, lease })
        };
        let result = match action {
            LockAction::Acquire(ttl_ms) => {
                let grant = v1::GrantLeaseRequest { header: None, ttl_ms, token: token.0 };
                let granted = self.api.kv.grant_lease(self.request(grant)).await?.into_inner();
                let mut abandoned = Abandoned { api: self.api, lease: Some(granted.lease.clone()) };
                let result = self.wait(&claim(granted.lease.parse()?)?, &granted, true).await;
                abandoned.lease.take_if(|_| result.is_ok());
                result
            }
            LockAction::Wait(lease) => {
                let claim = claim(lease)?;
                async { self.wait(&claim, &self.keep_alive(&claim).await?, false).await }.await
            }
            LockAction::Renew(lease) => {
                let stage = "renewing the lock".to_owned();
                let late = |_| Error::unknown(ErrorKind::DeadlineExceeded { stage });
                timeout(self.input.timeout, self.renew(&claim(lease)?)).await.map_err(late)?
            }
            LockAction::Release(lease) => {
                let claim = claim(lease)?;
                self.revoke(&claim).await.map(|()| success(&json!({ "lease": claim.lease })))
            }
        };
        result.map_err(|failure| if failure.error.kind.is_lease_ended() { lost() } else { failure })
    }

    async fn renew(&self, claim: &Claim) -> Result<Response, Failure> {
        let found = self.key_lease(&claim.key).await?;
        if found.lease != claim.lease {
            // A lease without a ticket blocks nobody here, and may hold another lock with the same tag.
            if self.key_lease(&claim.ticket).await?.version > 0 {
                self.revoke(claim).await?;
            }
            return Err(lost());
        }
        Ok(held(&self.keep_alive(claim).await?, found.version))
    }

    async fn wait(
        &self,
        claim: &Claim,
        lease: &v1::LeaseReply,
        is_new: bool,
    ) -> Result<Response, Failure> {
        let due = Instant::now() + self.input.wait.min(Duration::from_millis(lease.ttl_ms / 3));
        if let Some(token) = Box::pin(self.take_in_turn(claim, due, is_new)).await? {
            return Ok(held(lease, token));
        }
        // The wait has watched only the key ahead. These reads may fail, but must not use up the lease.
        let read = async |key| timeout(RECHECK_TIMEOUT, self.key_lease(key)).await.ok()?.ok();
        let (ticket, lock) = Box::pin(join(read(&claim.ticket), read(&claim.key))).await;
        if ticket.is_some_and(|ticket| ticket.version == 0) {
            return Err(lost());
        }
        let state = if lock.is_some_and(|lock| lock.version > 0 && lock.lease.is_empty()) {
            "the key has no lease, so it is not a lock, and blocks this one until it is deleted"
        } else {
            "the lock is taken"
        };
        let mut view = ErrorView::of(&Error::refused(ErrorKind::Cancelled));
        view.kind = "Locked";
        view.message = format!(
            "{state}; POST with this `lease` to keep waiting, or DELETE with it to leave the queue"
        );
        Ok(failure::reply(StatusCode::CONFLICT, &view.with(json!({ "lease": claim.lease }))))
    }

    /// Returns the fencing token, or `None` if the caller is still in the queue at `due`.
    async fn take_in_turn(
        &self,
        claim: &Claim,
        due: Instant,
        mut is_new: bool,
    ) -> Result<Option<u64>, Failure> {
        let mut waiter = None;
        loop {
            let lock = self.key_lease(&claim.key).await?;
            if lock.lease == claim.lease {
                return Ok(Some(lock.version));
            }
            let place =
                if is_new { None } else { Some(self.key_lease(&claim.ticket).await?.version) };
            if place == Some(0) {
                return Err(lost());
            }
            let holder = (lock.version > 0).then(|| (claim.key.clone(), lock.version));
            let Some((blocker, version)) = self.ticket_before(claim, place).await?.or(holder)
            else {
                match self.create(&claim.key, claim).await? {
                    Some(token) => return Ok(Some(token)),
                    None => continue,
                }
            };
            if waiter.is_none() {
                waiter = Some(self.api.admit_waiter()?);
            }
            if std::mem::take(&mut is_new) {
                self.create(&claim.ticket, claim).await?;
                // This subscribes the shard to all tickets, so that their watches need no subscriptions of their own.
                let key = claim.tickets.clone();
                let all = v1::WatchRequest { key, prefix: true, ..Default::default() };
                drop(self.api.watch.open(&self.caller, all).await?);
                continue;
            }
            tokio::select! {
                biased;
                () = sleep_until(due) => return Ok(None),
                _ = self.api.view.local.env.tasks.stop_requested() => return Ok(None),
                changed = self.wait_for_change(blocker, version) => changed?,
            }
        }
    }

    /// Returns the key and version of the last ticket before `place`, or of any ticket if there is no place.
    async fn ticket_before(
        &self,
        claim: &Claim,
        place: Option<u64>,
    ) -> Result<Option<(Bytes, u64)>, Failure> {
        let range = Some(v1::KeyRange { prefix: claim.tickets.clone(), ..Default::default() });
        let limit = u32::from(place.is_none());
        let mut scan = v1::ScanRequest { range, keys_only: true, limit, ..Default::default() };
        let mut found: Option<(Bytes, u64)> = None;
        let mut count = 0;
        loop {
            let page = self.api.kv.scan(self.request(scan.clone())).await?.into_inner();
            count += page.entries.len();
            if count > MAX_TICKETS {
                let message = format!(
                    "has over {MAX_TICKETS} keys under its prefix for waiters; use another key"
                );
                return Err(Error::bad_request("key", message).into());
            }
            let earlier = page.entries.iter().filter(|it| place.is_none_or(|own| it.version < own));
            if let Some(last) = earlier.max_by_key(|entry| entry.version)
                && found.as_ref().is_none_or(|(_, version)| *version < last.version)
            {
                // The copy does not keep the page's buffer alive.
                found = Some((Bytes::copy_from_slice(&last.key), last.version));
            }
            if page.next_page_token.is_empty() || (place.is_none() && found.is_some()) {
                return Ok(found);
            }
            scan.page_token = page.next_page_token;
        }
    }

    /// Waits until `key` no longer has `version`.
    async fn wait_for_change(&self, key: Bytes, version: u64) -> Result<(), Error> {
        let request = v1::WatchRequest { key, initial: true, ..Default::default() };
        let mut replies = self.api.watch.open(&self.caller, request).await?;
        let mut is_listed = false;
        loop {
            let reply = replies.next().await.expect("a watch ends with an error")?;
            is_listed |= !reply.events.is_empty();
            if reply.events.iter().any(|it| it.version != version) || (reply.synced && !is_listed) {
                return Ok(());
            }
        }
    }

    /// Creates `key` with the claim's lease, and returns its version, or `None` if it exists.
    async fn create(&self, key: &Bytes, claim: &Claim) -> Result<Option<u64>, Failure> {
        let (key, lease) = (key.clone(), claim.lease.clone());
        let cas = self.request(v1::CasRequest { key, lease, ..Default::default() });
        match self.api.kv.cas(cas).await.map_err(Failure::from) {
            Ok(written) => Ok(Some(written.get_ref().version)),
            Err(it) if matches!(it.error.kind, ErrorKind::PreconditionFailed { .. }) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    async fn key_lease(&self, key: &Bytes) -> Result<v1::GetKeyLeaseReply, Failure> {
        let get = self.request(v1::GetKeyLeaseRequest { header: None, key: key.clone() });
        let found = self.api.kv.get_key_lease(get).await?.into_inner();
        // A waiter must not hold the value, which no budget counts any more.
        Ok(v1::GetKeyLeaseReply { value: Bytes::new(), ..found })
    }

    async fn keep_alive(&self, claim: &Claim) -> Result<v1::LeaseReply, Failure> {
        let renew = self.request(v1::KeepAliveRequest { header: None, lease: claim.lease.clone() });
        let lease = self.api.kv.keep_alive(renew).await?.into_inner();
        if lease.alive { Ok(lease) } else { Err(lost()) }
    }

    async fn revoke(&self, claim: &Claim) -> Result<(), Failure> {
        let revoke = v1::RevokeLeaseRequest { lease: claim.lease.clone(), ..Default::default() };
        self.api.kv.revoke_lease(self.request(revoke)).await?;
        Ok(())
    }
}

fn held(lease: &v1::LeaseReply, token: u64) -> Response {
    success(&json!({ "lease": lease.lease, "token": token, "remaining_ms": lease.remaining_ms }))
}

fn success(json: &Value) -> Response {
    ([(header::CONTENT_TYPE, JSON)], json_line(json)).into_response()
}

fn lost() -> Failure {
    let message = "this lease does not hold the lock, and has no place in its queue any more; start again with `ttl`";
    Failure::refused(ErrorKind::PreconditionFailed { current: None }, message)
}
