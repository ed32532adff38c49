//! Makes linearizable reads wait for the transactions that write their keys (T4).
//!
//! An intent may belong to a transaction that has committed, and whose other writes a reader has already seen. A read
//! therefore waits for the intents that exist after its grant. Later intents commit after the read began, so it can
//! ignore them, and a stream of transactions cannot starve it.

use std::sync::atomic::Ordering;

use annulus_types::{Error, Token, token_of};
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::intents::InProgress;
use crate::operation::scan_slices::SliceScan;
use crate::serving::{Serving, stale_route};
use crate::shards::Shard;
use crate::transactions::locked_key;

impl Serving {
    pub(super) async fn wait_for_keys(
        &self,
        shard: &Shard,
        keys: &[Bytes],
        deadline: Instant,
    ) -> Result<(), Error> {
        let select = |in_progress: &InProgress| {
            let writers = keys.iter().filter_map(|key| in_progress.writer_of(key));
            writers.map(|(token, intent)| (token, intent.revision)).collect()
        };
        self.wait_for(shard, select, deadline).await
    }

    pub(super) async fn wait_for_range(
        &self,
        shard: &Shard,
        scan: &SliceScan,
        deadline: Instant,
    ) -> Result<(), Error> {
        let first = scan.token.micro_slice();
        let select = |in_progress: &InProgress| {
            let writers = in_progress.intents.iter().filter(|((token, _), intent)| {
                (scan.slices == 0 || (first..first + scan.slices).contains(&token.micro_slice()))
                    && intent.part.items.iter().any(|item| scan.range.contains(&item.key))
            });
            writers.map(|((token, _), intent)| (*token, intent.revision)).collect()
        };
        self.wait_for(shard, select, deadline).await
    }

    /// Waits for the current holders of a token on this node.
    pub(super) async fn wait_for_token(
        &self,
        token: Token,
        deadline: Instant,
    ) -> Result<(), Error> {
        let select = |now: &InProgress| now.holders(token).map(|it| (token, it.revision)).collect();
        self.wait_for(&self.locate(token)?.0, select, deadline).await
    }

    /// Fails if one of the keys whose TTL has passed may be kept alive by a stuck transaction (T1).
    pub(super) fn check_overdue<'a>(
        &self,
        mut keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<(), Error> {
        if keys.any(|key| self.shards.is_slow(token_of(key))) { Err(locked_key()) } else { Ok(()) }
    }

    /// Waits until the intents with the selected tokens and revisions are finished.
    async fn wait_for(
        &self,
        shard: &Shard,
        select: impl FnOnce(&InProgress) -> Vec<(Token, u64)>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let found = self.shards.with_intents(shard, |feed| {
            let awaited = select(&feed.borrow());
            (!awaited.is_empty()).then(|| (feed.clone(), awaited))
        });
        let Some((mut feed, mut awaited)) = found.ok_or_else(stale_route)? else { return Ok(()) };
        self.shards.lock_waits.fetch_add(1, Ordering::Relaxed);
        let are_finished = |now: &InProgress| {
            awaited
                .retain(|(token, revision)| now.holders(*token).any(|it| it.revision == *revision));
            awaited.is_empty()
        };
        let waited = Box::pin(timeout_at(deadline, feed.wait_for(are_finished))).await;
        waited.map_err(|_| locked_key())?.map(drop).map_err(|_| stale_route())
    }
}
