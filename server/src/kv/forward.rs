//! Forwards the calls of clients that cannot route them.
//!
//! Our client has a routing table, says so in the header, and follows redirects. A client built from stock gRPC stubs
//! has none, so any node serves it: locally if possible, otherwise through the right node. That node admits the call
//! like any other and never forwards it again.
//!
//! Invariant (W4): a call is forwarded only after a local rejection that proves it was not applied.

use std::time::Duration;

use annulus_proto::convert::{Item, Items};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, ErrorKind, MayHaveApplied, Receipt, Revision};
use futures_util::future::{BoxFuture, join_all};

use super::Serving;
use super::admit::Context;
use super::budget::Charge;
use super::multi::{value_bytes, value_room};

/// Keys of one multi-get that are asked for elsewhere at a time: their values are in memory together.
const FORWARDED_AT_ONCE: usize = 8;

/// Takes calls to the nodes that answer them.
pub trait Forward: Send + Sync {
    /// Takes a call there, until it is answered or `limit` is over.
    fn forward(&self, call: Call, limit: Duration) -> BoxFuture<'_, Result<Answer, Error>>;
}

/// Whether another node may answer what this one has refused.
pub(super) fn is_elsewhere(error: &Error) -> bool {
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

/// Forwards a call, and charges the value that it returns.
pub(super) async fn forward(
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

/// Forwards the keys of a multi-get that this node could not read, one by one, until the reply is full.
pub(super) async fn read_elsewhere(
    serving: &Serving,
    context: &Context,
    request: &v1::MultiGetRequest,
    mut items: Items,
    charge: &Charge<'_>,
) -> Items {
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
        let limit = context.remaining() / 2;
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
