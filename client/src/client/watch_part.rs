//! Routes one part of a watch to the leader of its shards. [`crate::watch`] decides when to retry.

use std::time::Duration;

use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_types::limits::DEFAULT_DEADLINE;
use annulus_types::{Error, ErrorKind, GroupId, Token};
use tokio::sync::watch;

use super::Client;
use crate::channels::Deadline;
use crate::retry::Failure;
use crate::routes::{Selector, Target};
use crate::watch_link::{Meter, Part, Reserve};

impl Client {
    /// The group that hosts `token`, according to the cached routes.
    pub(crate) fn group_of(&self, token: Token) -> Option<GroupId> {
        Some(self.inner.cache.lock().table()?.shard_of(token)?.group)
    }

    /// Makes one attempt to open a part. `target` holds the target of the previous attempt, and then that of this one.
    /// Of the request's header, only `on_behalf_of` is kept.
    pub(crate) async fn open_part(
        &self,
        request: v1::WatchPart,
        progress: watch::Receiver<u64>,
        reserve: Option<Reserve>,
        target: &mut Option<Target>,
    ) -> Result<Part, Failure> {
        let inner = &*self.inner;
        let token = Token(request.tokens.first().copied().unwrap_or_default());
        let (last, deadline) = (target.take(), Deadline::after(&inner.env.clock, DEFAULT_DEADLINE));
        let resolved = inner.resolve_target(token, Selector::Leader, last.as_ref(), &deadline);
        let target = &*target.insert(Box::pin(resolved).await?);
        let to = inner.cache.lock().destination(target);
        let link = inner.watch_links.get(&inner.channels, &inner.env.tasks, to).await?;
        let on_behalf_of = request.header.map(|header| header.on_behalf_of).unwrap_or_default();
        let header = Header { on_behalf_of, ..inner.header_for(target) };
        let request = v1::WatchPart { header: Some((&header).into()), ..request };
        Ok(link.open(request, progress, reserve.map(Meter::new)))
    }

    /// Why TLS fails, if it does and no node can be reached. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn tls_problem(&self) -> Option<String> {
        self.inner.channels.tls_problems(&self.inner.sources()).into_iter().next()
    }

    /// The error for a watch that has had no stream for `outage`, if the nodes refuse the client's certificate. That
    /// gets the default deadline to be renewed. If a node's own certificate is at fault, the client can only wait.
    pub(crate) fn check_credentials(&self, outage: Duration) -> Result<(), Error> {
        let inner = &*self.inner;
        let is_refusal = |cause: &String| cause.contains("refused the client certificate");
        if outage >= inner.deadline
            && let Some(error) =
                inner.channels.tls_problems(&inner.sources()).into_iter().find(is_refusal)
        {
            tracing::warn!(%error, "ending a watch");
            return Err(Error::refused(ErrorKind::Unauthenticated));
        }
        Ok(())
    }

    /// Like [`Self::part_failed`], for another caller's part. Each of its retries is a first attempt here, and would
    /// return to a halted replica, which names no successor.
    pub(crate) fn relayed_part_failed(
        &self,
        token: Token,
        target: Option<&Target>,
        failure: Failure,
    ) -> Error {
        let (failure, is_repaired) = self.part_failed(target, failure);
        if let (Some(target), Failure::Reported(Error { kind, .. })) = (target, &failure)
            && !is_repaired
            && matches!(
                kind,
                ErrorKind::NotReady { .. }
                    | ErrorKind::NotLeader { leader: None }
                    | ErrorKind::StaleRoute { .. }
            )
        {
            self.inner.cache.lock().pass_over(token, target, self.inner.now_us());
        }
        failure.into_error()
    }

    /// Updates the routes after a part has failed. Also returns whether the failure pointed to a better target.
    pub(crate) fn part_failed(&self, target: Option<&Target>, failure: Failure) -> (Failure, bool) {
        let Some(target) = target else { return (failure, false) };
        // A relaying node cannot divide a part, so this client must learn of a split itself.
        if let Failure::Reported(Error { kind: ErrorKind::StaleRoute { routes }, .. }) = &failure
            && target.is_detour
        {
            self.inner.cache.lock().rerouted(routes.as_deref());
        }
        self.inner.update_routes(target, Selector::Leader, failure, DEFAULT_DEADLINE)
    }
}
