//! Single calls, and calls of clients that cannot find the node that answers them.
//!
//! Our client holds a routing table, says so in the header, and follows redirects. A client made of stock stubs holds
//! none. Its call is answered by any node: by this one if it can, else through the one that can, which never passes it
//! on. Its errors have the form that gRPC libraries expect.
//!
//! Invariant (W4): a call is passed on only after a refusal here that says NO.

use std::time::Duration;

use annulus_proto::convert::{Item, Items, foreign_status_of, header_of, status_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, ErrorKind, MayHaveApplied, Receipt, Revision};
use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;
use tonic::Status;

use super::budget::Charge;
use super::multi::{reply_within, value_bytes, value_room};
use super::pipeline::{admitted, answer_of};
use super::{KvService, Serving, admit};

/// Keys of one multi-get that are asked for elsewhere at a time: their values are in memory together.
const FORWARDED_AT_ONCE: usize = 8;

/// Takes calls to the nodes that answer them.
pub trait Forward: Send + Sync {
    /// Takes a call there, until it is answered or `limit` is over.
    fn forward(&self, call: Call, limit: Duration) -> BoxFuture<'_, Result<Answer, Error>>;
}

/// Whether the caller finds its way by itself.
fn has_routes(header: Option<&v1::RequestHeader>) -> bool {
    header.is_some_and(|header| header.table_version != 0)
}

/// Whether another node may answer what this one has refused.
fn is_elsewhere(error: &Error) -> bool {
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

/// The error in the form that the caller can read.
fn status_for(has_routes: bool, error: &Error) -> Status {
    if has_routes { status_of(error) } else { foreign_status_of(error) }
}

/// Forwards a call, and charges the value that it returns.
async fn forward(
    serving: &Serving,
    call: Call,
    limit: Duration,
    charge: &Charge<'_>,
) -> Result<Answer, Error> {
    charge.add(0)?;
    let answer = serving.forward.forward(call, limit).await?;
    if let Answer::Found(found) = &answer {
        charge.add(found.value.len())?;
    }
    Ok(answer)
}

fn left(end: Instant) -> Duration {
    end.saturating_duration_since(Instant::now())
}

impl KvService {
    /// Answers a single call.
    pub(super) async fn answer_one(
        &self,
        mut call: Call,
        limit: Duration,
        charge: &Charge<'_>,
    ) -> Result<Answer, Status> {
        let header = call.header_mut().take();
        let (has_routes, end) = (has_routes(header.as_ref()), Instant::now() + limit);
        let attempt = || async {
            let here = self.answer_here(header.clone(), call.clone(), end, charge).await;
            match (here, self.serving.peek()) {
                (Err(error), Some(serving)) if !has_routes && is_elsewhere(&error) => {
                    let mut call = call.clone();
                    call.header_mut().clone_from(&header);
                    forward(serving, call, left(end), charge).await
                }
                (here, _) => here,
            }
        };
        // Only the value of a get is charged, so a mutation never runs twice.
        charge.run(end, attempt).await.flatten().map_err(|error| status_for(has_routes, &error))
    }

    async fn answer_here(
        &self,
        header: Option<v1::RequestHeader>,
        call: Call,
        end: Instant,
        charge: &Charge<'_>,
    ) -> Result<Answer, Error> {
        if let Call::Get(call) = call {
            let header = header_of(header.as_ref())?;
            admit::check_key("key", &call.key)?;
            return self.read(&header, &call.key, end, charge).await.map(Answer::Found);
        }
        let (ready, kind) = admitted(header, call)?;
        answer_of(&self.judged(ready, left(end)).await?, &kind)
    }

    /// Answers a multi-get.
    pub(super) async fn answer_many(
        &self,
        request: v1::MultiGetRequest,
        limit: Duration,
        charge: &Charge<'_>,
    ) -> Result<v1::MultiGetReply, Status> {
        let (has_routes, end) = (has_routes(request.header.as_ref()), Instant::now() + limit);
        let attempt = || async {
            let header = admit::multi_get(&request)?;
            if has_routes {
                return self.read_many(&header, &request, end, charge).await;
            }
            // A group here that has no quorum must leave time for the keys of other nodes.
            let items = self.read_many(&header, &request, end - left(end) / 2, charge).await?;
            Ok(self.read_elsewhere(&request, items, end, charge).await)
        };
        match charge.run(end, attempt).await.flatten() {
            Ok(items) => Ok(reply_within(items, request.max_reply_bytes)),
            Err(error) => Err(status_for(has_routes, &error)),
        }
    }

    /// Reads through other nodes what this one could not answer, key by key, as far as the reply has room.
    async fn read_elsewhere(
        &self,
        request: &v1::MultiGetRequest,
        mut items: Items,
        end: Instant,
        charge: &Charge<'_>,
    ) -> Items {
        let Some(serving) = self.serving.peek() else { return items };
        let lacks = |item: &Item| match item {
            Item::Failed { error } => items.errors.get(*error).is_some_and(is_elsewhere),
            _ => false,
        };
        let places: Vec<usize> =
            items.items.iter().enumerate().filter(|(_, item)| lacks(item)).map(|it| it.0).collect();
        let room = value_room(request);
        let mut bytes: usize = items.items.iter().map(value_bytes).sum();
        for some in places.chunks(FORWARDED_AT_ONCE) {
            // One that waits for its group leaves time for those behind it.
            let limit = left(end) / 2;
            let is_full = bytes >= room || charge.add(0).is_err();
            let asked = some.iter().filter(|_| !is_full).filter_map(|place| {
                let (header, key) = (request.header.clone(), request.keys.get(*place)?.clone());
                Some(forward(serving, Call::Get(v1::GetRequest { header, key }), limit, charge))
            });
            let mut answers = join_all(asked).await.into_iter();
            for place in some {
                let item = match answers.next().filter(|_| bytes < room) {
                    Some(answer) => item_of(answer, &mut items.receipts, &mut items.errors),
                    None => Item::LeftOut,
                };
                bytes += value_bytes(&item);
                if let Some(slot) = items.items.get_mut(*place) {
                    *slot = item;
                }
            }
        }
        drop_settled(&mut items);
        items
    }
}

/// Drops the errors that no key points to any more.
fn drop_settled(items: &mut Items) {
    let mut kept = Vec::new();
    for item in &mut items.items {
        if let Item::Failed { error } = item {
            let known = kept.iter().position(|known| known == error);
            let place = known.unwrap_or(kept.len());
            if known.is_none() {
                kept.push(*error);
            }
            *error = place;
        }
    }
    items.errors = kept.iter().filter_map(|place| items.errors.get(*place).cloned()).collect();
}

fn unusable(problem: &dyn std::fmt::Display) -> Error {
    Error::refused(ErrorKind::Internal { id: format!("another node's answer: {problem}") })
}

/// What a key was answered, with its receipt or error among the others.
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
            let receipt = Receipt::try_from(receipt).map_err(|problem| unusable(&problem))?;
            let (version, crc) = (Revision(version), value_crc32);
            Ok((receipt, found.then_some((version, crc, value, deadline_ms))))
        }
        _ => Err(unusable(&"of another kind")),
    });
    match found {
        Ok((answered, found)) => {
            let receipt = receipts.len();
            receipts.push(answered);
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
