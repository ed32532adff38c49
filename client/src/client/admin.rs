//! The retry loop of administrative calls.
//!
//! Any node can forward a call to the manager's leader, so the loop rotates through the known addresses and follows
//! redirects. These calls have no operation id, so a change is retried only while no attempt can have been applied
//! (W3). A node of an older release may lack the call, which then goes to the next node.

use std::any::Any;
use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{ErrorKind, limits};

use super::{Client, Inner};
use crate::channels::{Channel, Deadline, Limits, ReplyFuture};
use crate::error::Error;
use crate::retry::{Access, Failure, Retry, Step};

/// The reply of any call. Erasing its type keeps the compiler from generating a retry loop for each RPC.
pub(crate) type AnyReply = Box<dyn Any + Send>;

impl Client {
    /// Retries until the call succeeds, fails permanently or times out. An attempt may last until `span` ends, but
    /// none starts after [`limits::MAX_DEADLINE`].
    pub(crate) async fn run_admin(
        &self,
        access: Access,
        span: Duration,
        send: &(dyn Fn(Channel, v1::RequestHeader, Limits) -> ReplyFuture<AnyReply> + Sync),
    ) -> Result<AnyReply, Error> {
        let inner = &*self.inner;
        let deadline = Deadline::after(&inner.env.clock, span);
        let last_start = Deadline::after(&inner.env.clock, limits::MAX_DEADLINE);
        let mut retry = Retry::new(access, false);
        let mut turn = 0;
        let mut redirect = None;
        let mut ruled_out = BTreeSet::new();
        let mut work = access.attempt_limit(span);
        while let Some(left) = deadline.left()
            && last_start.left().is_some()
        {
            let addr = redirect.take().unwrap_or_else(|| inner.source(turn));
            turn += 1;
            let asked = async {
                // Reads must also work without a routing table, and for users who may not fetch one.
                if access != Access::Read {
                    inner.ensure_cluster(left).await?;
                }
                let header = v1::RequestHeader::from(&inner.header());
                let to = inner.cache.lock().any_node_at(&addr);
                let limits = deadline.limits(work).for_any_node();
                let send = |channel, limit| send(channel, header.clone(), limit);
                inner.channels.call(to, 0, limits, send).await
            };
            let failure = match asked.await {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            if failure.is_unimplemented() || matches!(failure, Failure::Unreachable(_)) {
                ruled_out.insert(addr.clone());
            }
            if failure.is_unimplemented() && !retry.in_doubt() {
                let next = inner.sources().into_iter().find(|addr| !ruled_out.contains(addr));
                redirect = Some(next.ok_or_else(|| Error::refused(ErrorKind::Unimplemented))?);
                continue;
            }
            // Allow the next attempt twice as long, because forwarding to the manager over a slow link may need it.
            work = work.max(left.saturating_sub(deadline.left().unwrap_or_default()) * 2);
            redirect = inner.redirect_addr(&failure, &addr);
            match retry.after(failure, redirect.is_some(), inner.env.random.u64()) {
                Step::Fail(error) => return Err(error.into()),
                Step::AtOnce => {}
                Step::After(pause) | Step::NewWriter(pause) => {
                    tokio::time::sleep(pause.min(deadline.left().unwrap_or_default())).await;
                }
            }
        }
        Err(retry.give_up().into())
    }
}

impl Inner {
    /// The address to try at position `turn` of the round-robin order.
    fn source(&self, turn: usize) -> String {
        let sources = self.sources();
        let at = turn % sources.len().max(1);
        sources.get(at).cloned().unwrap_or_default()
    }

    /// The address of the leader that a failure redirects to, unless that address just failed.
    fn redirect_addr(&self, failure: &Failure, asked: &str) -> Option<String> {
        let Failure::Reported(error) = failure else { return None };
        let ErrorKind::NotLeader { leader: Some(leader) } = &error.kind else { return None };
        let cache = self.cache.lock();
        let addr = cache.table()?.node(*leader)?.addr.clone();
        (addr != asked).then_some(addr)
    }
}
