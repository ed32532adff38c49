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
use annulus_types::Error;

use super::admit::Context;
use super::budget::Charge;
use super::multi::value_room;
use crate::serving::{Serving, should_forward};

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
        Answer::LeasesListed(page) => charge.add(prost::Message::encoded_len(page))?,
        Answer::TxnRead(read) => charge.add(prost::Message::encoded_len(read))?,
        Answer::KeyLease(found) => charge.add(found.value.len())?,
        _ => {}
    }
    Ok(answer)
}

/// Forwards the keys of a multi-get that this node could not read, unless the reply is already full. A shard fails for
/// all of its keys, so they are forwarded together and read from one state.
pub(super) async fn forward_missing(
    serving: &Serving,
    context: &Context,
    request: &v1::MultiGetRequest,
    local: Items,
    charge: &Charge<'_>,
    continue_trace: impl FnOnce(&mut v1::MultiGetRequest),
) -> Items {
    let (mut items, mut missing) = (Items::left_out(local.items.len()), Vec::new());
    for (position, item) in local.items.iter().enumerate() {
        match item {
            Item::Failed { error } if should_forward(&local.errors[*error]) => {
                missing.push(position)
            }
            _ => items.copy(position, &local, position),
        }
    }
    let room = value_room(request).saturating_sub(local.value_bytes());
    let is_cut = local.items.contains(&Item::LeftOut) && local.items.iter().any(Item::is_read);
    if missing.is_empty() || room == 0 || is_cut || charge.add(0).is_err() {
        return items;
    }
    let mut header = request.header.clone().unwrap_or_default();
    (header.on_behalf_of, header.node_writer) = (context.caller.forwarded_as(), false);
    let keys = missing.iter().map(|position| request.keys[*position].clone()).collect();
    let mut request =
        v1::MultiGetRequest { header: Some(header), keys, max_reply_bytes: room as u32 };
    continue_trace(&mut request);
    let count = |bytes| charge.add(bytes);
    let remote = serving.forward.multi_get(request, context.remaining(), &count).await;
    for (index, position) in missing.into_iter().enumerate() {
        match &remote {
            Ok(remote) => items.copy(position, remote, index),
            Err(error) => items.fail(position, error),
        }
    }
    items
}
