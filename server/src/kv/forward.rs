//! Forwards the calls of clients that cannot route them.
//!
//! The Annulus client sends its routing table version in the header and follows redirects. A client built from stock
//! gRPC stubs has no table, so any node serves it: locally if possible, otherwise through the right node. That node
//! admits the call like any other, with the rights of the user in `on_behalf_of`, and never forwards it again. Scans,
//! counts and range deletes are authorized only here, and then run with the node's own rights.
//!
//! Invariant (W4): a call is forwarded only after a local rejection that proves it was not applied.

use std::time::Duration;

use annulus_proto::convert::{Item, Items};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, ErrorKind, MayHaveApplied, Receipt, Revision};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::BoxStream;
use tokio::sync::watch;

use super::Serving;
use super::admit::Context;
use super::budget::Charge;
use super::multi::{value_bytes, value_room};

/// The number of keys of a multi-get that are forwarded concurrently. This bounds the memory for their values.
const MAX_CONCURRENT_FORWARDS: usize = 8;

/// The replies of a forwarded watch.
pub type Updates<T> = BoxStream<'static, Result<T, Error>>;

/// Sends calls to the nodes that can serve them.
pub trait Forward: Send + Sync {
    /// Forwards a call and waits at most `limit` for the reply.
    fn forward(&self, call: Call, limit: Duration) -> BoxFuture<'_, Result<Answer, Error>>;

    /// Collects one page of a scan from all shards, within `limit`.
    fn scan(
        &self,
        request: v1::ScanRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::ScanReply, Error>>;

    /// Counts keys in all shards, within `limit`.
    fn count(
        &self,
        request: v1::CountRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::CountReply, Error>>;

    /// Deletes a range from all shards, within `limit`.
    fn delete_range(
        &self,
        request: v1::DeleteRangeRequest,
        limit: Duration,
    ) -> BoxFuture<'_, Result<v1::DeleteRangeReply, Error>>;

    /// Runs a watch over all its shards. `progress` holds the caller's latest request for progress.
    fn watch(
        &self,
        request: v1::WatchRequest,
        progress: watch::Receiver<u64>,
    ) -> BoxFuture<'_, Result<Updates<v1::WatchReply>, Error>>;

    /// Relays a part of a watch to the leader of its shards.
    fn watch_part(
        &self,
        part: v1::WatchPart,
        progress: watch::Receiver<u64>,
    ) -> BoxFuture<'_, Result<Updates<v1::WatchUpdate>, Error>>;
}

/// Whether another node may be able to serve a call that this node rejected with `error`.
pub(crate) fn should_forward(error: &Error) -> bool {
    let concerns_node = matches!(
        error.kind,
        ErrorKind::NotLeader { .. }
            | ErrorKind::StaleRoute { .. }
            | ErrorKind::Moving { .. }
            | ErrorKind::NotReady { .. }
            | ErrorKind::TooStale { .. }
    );
    concerns_node && error.may_have_applied == MayHaveApplied::No
}

/// Forwards a call for its caller, and counts any value that it returns against the reply memory budget.
pub(super) async fn forward(
    serving: &Serving,
    context: &Context,
    mut call: Call,
    limit: Duration,
    charge: &Charge<'_>,
) -> Result<Answer, Error> {
    charge.add(0)?;
    let header = call.header_mut().get_or_insert_default();
    (header.on_behalf_of, header.node_writer) = (context.caller.forwarded_as(), false);
    let answer = serving.forward.forward(call, limit).await?;
    match &answer {
        Answer::Found(found) => charge.add(found.value.len())?,
        Answer::Scanned(read) => charge.add(read.size())?,
        _ => {}
    }
    Ok(answer)
}

/// Forwards the keys of a multi-get that this node could not read, one by one, until the reply is full.
pub(super) async fn forward_missing(
    serving: &Serving,
    context: &Context,
    request: &v1::MultiGetRequest,
    mut items: Items,
    charge: &Charge<'_>,
) -> Items {
    let needs_forwarding = |item: &Item| match item {
        Item::Failed { error } => items.errors.get(*error).is_some_and(should_forward),
        _ => false,
    };
    let positions: Vec<usize> = items
        .items
        .iter()
        .enumerate()
        .filter(|(_, item)| needs_forwarding(item))
        .map(|it| it.0)
        .collect();
    let room = value_room(request);
    let mut bytes: usize = items.items.iter().map(value_bytes).sum();
    for chunk in positions.chunks(MAX_CONCURRENT_FORWARDS) {
        // Use half of the remaining time, so that an unavailable group leaves time for later keys.
        let limit = context.remaining() / 2;
        let is_full = bytes >= room || charge.add(0).is_err();
        let calls = chunk.iter().filter(|_| !is_full).filter_map(|position| {
            let (header, key) = (request.header.clone(), request.keys.get(*position)?.clone());
            Some(forward(
                serving,
                context,
                Call::Get(v1::GetRequest { header, key }),
                limit,
                charge,
            ))
        });
        let mut answers = join_all(calls).await.into_iter();
        for position in chunk {
            let item = match answers.next().filter(|_| bytes < room) {
                Some(answer) => item_of(answer, &mut items.receipts, &mut items.errors),
                None => Item::LeftOut,
            };
            bytes += value_bytes(&item);
            if let Some(slot) = items.items.get_mut(*position) {
                *slot = item;
            }
        }
    }
    drop_unused_errors(&mut items);
    items
}

/// Removes the errors that no item refers to any more.
fn drop_unused_errors(items: &mut Items) {
    let mut kept = Vec::new();
    for item in &mut items.items {
        if let Item::Failed { error } = item {
            let known = kept.iter().position(|known| known == error);
            let position = known.unwrap_or(kept.len());
            if known.is_none() {
                kept.push(*error);
            }
            *error = position;
        }
    }
    items.errors =
        kept.iter().filter_map(|position| items.errors.get(*position).cloned()).collect();
}

fn invalid_reply(problem: &dyn std::fmt::Display) -> Error {
    Error::refused(ErrorKind::Internal {
        id: format!("invalid reply from another node: {problem}"),
    })
}

/// Converts the reply for one key to an item, and appends its receipt or error to the shared lists.
fn item_of(
    answer: Result<Answer, Error>,
    receipts: &mut Vec<Receipt>,
    errors: &mut Vec<Error>,
) -> Item {
    let found = answer.and_then(|answer| match answer {
        Answer::Found(v1::GetReply {
            receipt: Some(receipt),
            found,
            value,
            version,
            value_crc32,
            deadline_ms,
        }) => {
            let receipt = Receipt::try_from(receipt).map_err(|problem| invalid_reply(&problem))?;
            let (version, crc) = (Revision(version), value_crc32);
            Ok((receipt, found.then_some((version, crc, value, deadline_ms))))
        }
        _ => Err(invalid_reply(&"unexpected reply type")),
    });
    match found {
        Ok((parsed, found)) => {
            let receipt = receipts.len();
            receipts.push(parsed);
            match found {
                Some((version, crc, value, deadline_ms)) => {
                    Item::Found { receipt, version, crc, value, deadline_ms }
                }
                None => Item::Absent { receipt },
            }
        }
        Err(failed) => {
            errors.push(failed);
            Item::Failed { error: errors.len() - 1 }
        }
    }
}
