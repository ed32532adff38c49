//! The retry loop for the scans, counts and watches of a [forwarding](super::Builder::forwarding) client.
//! It also has the requests that any one endpoint answers: for its own status, and to close a snapshot.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::{Header, SnapshotToken};
use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, limits};

use super::{Client, hedge};
use crate::channels::{Channel, Channels, Deadline, Destination, Limits, ReplyFuture, timed};
use crate::explain::{Observation, wire_header};
use crate::retry::{Access, Failure, Retry, Step};

impl Client {
    /// Returns an endpoint's own status. Waits for a node that is starting, but not for a port that is closed.
    pub(crate) async fn status_if_running(&self) -> Result<crate::StatusReply, crate::Error> {
        match self.ask_for_status(true, self.inner.deadline).await {
            Err(Failure::Reported(error)) if error.retry_after_ms > 0 => self.status(true).await,
            result => Ok(result.map_err(Failure::into_error)?),
        }
    }

    /// Asks the first endpoint that responds to close a snapshot on all of its nodes.
    pub(crate) async fn close_snapshot(&self, token: &SnapshotToken) -> Result<(), crate::Error> {
        let inner = &*self.inner;
        let deadline = Deadline::after(&inner.env.clock, inner.deadline);
        let header = Some(v1::RequestHeader::from(&inner.header()));
        let request = v1::CloseSnapshotRequest { header, snapshot: token.as_str().to_owned() };
        let send = |channel, limits| -> ReplyFuture<v1::CloseSnapshotReply> {
            let request = timed(request.clone(), limits);
            Box::pin(async move { crate::wire::kv(channel).close_snapshot(request).await })
        };
        let endpoints = inner.cache.lock().endpoints_from_last_source();
        let closed = hedge::first_reply(&endpoints, |addr| {
            let limits = deadline.limits(inner.deadline).patient();
            inner.channels.call(Destination::unchecked(addr), 0, limits, send)
        });
        Ok(closed.await.map(drop).map_err(Failure::into_error)?)
    }

    /// Whether the client was built with [`forwarding`](crate::Builder::forwarding). Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn is_forwarding(&self) -> bool {
        self.inner.cache.lock().is_forwarding()
    }

    pub(crate) fn channels(&self) -> &Arc<Channels> {
        &self.inner.channels
    }

    /// Moves on to the next endpoint, if `failure` may be the fault of the one at `addr`. Returns whether it may be.
    pub(crate) fn endpoint_failed(&self, addr: &str, failure: &Failure) -> bool {
        self.inner.cache.lock().endpoint_failed(addr, failure)
    }

    /// Sends a read-only request to one endpoint after another, until one replies. Also returns that endpoint.
    pub(crate) async fn read_at_endpoint<R>(
        &self,
        channels: &Arc<Channels>,
        header: Header,
        deadline: Option<Duration>,
        observation: Option<&Observation>,
        send: impl Fn(Channel, v1::RequestHeader, Limits) -> ReplyFuture<R>,
    ) -> Result<(R, String), Error> {
        let inner = &*self.inner;
        let span = deadline.unwrap_or(inner.deadline).min(limits::MAX_DEADLINE);
        let deadline = Deadline::after(&inner.env.clock, span);
        let mut retry = Retry::new(Access::Read, false);
        inner.retry_budget.deposit();
        while let Some(left) = deadline.left() {
            let Some(addr) = inner.cache.lock().endpoints_in_turn().next().cloned() else { break };
            // A large range needs more time than one read, so each attempt gets more than the last.
            let factor = (retry.attempts() + 1).saturating_pow(2);
            let work = Access::Read.attempt_limit(left).saturating_mul(factor);
            let attempt = async {
                inner.ensure_cluster(left).await?;
                let limits = deadline.limits(work).for_any_node();
                let header = Header { cluster: inner.header().cluster, ..header.clone() };
                let header = wire_header(header, observation);
                let send = |channel, limits| send(channel, header.clone(), limits);
                channels.call(Destination::unchecked(&addr), 0, limits, send).await
            };
            let failure = match attempt.await {
                Ok(reply) => return Ok((reply, addr)),
                Err(failure) if failure.is_unimplemented() => {
                    return Err(Error::refused(ErrorKind::Unimplemented));
                }
                Err(failure) => failure,
            };
            self.endpoint_failed(&addr, &failure);
            match retry.after(failure, false, inner.env.random.u64()) {
                Step::Fail(error) => return Err(error),
                Step::AtOnce => {}
                Step::After(pause) | Step::NewWriter(pause) => {
                    inner.pause(pause, &retry, None, &deadline).await;
                }
            }
        }
        Err(retry.give_up())
    }

    /// Decodes the receipts of a reply, and records them in the session.
    pub(crate) fn accept_receipts(
        &self,
        receipts: Vec<v1::Receipt>,
    ) -> Result<Vec<annulus_types::Receipt>, crate::Error> {
        let accept = |wire| {
            let receipt = crate::calls::receipt(Some(wire)).map_err(|problem| {
                Error::refused(ErrorKind::Internal { id: format!("invalid reply: {problem}") })
            })?;
            self.observe(&receipt).map(|()| receipt)
        };
        receipts.into_iter().map(accept).collect()
    }
}
