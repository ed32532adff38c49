//! Executes `TxnGet`.
//!
//! If two linearizable reads in succession find the same versions, all keys had them at the instant in between. That
//! needs no log entry. Otherwise the keys are read under locks.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::convert::{Item, Items};
use annulus_proto::v1;
use annulus_types::limits::{TXN_BYTES, TXN_GET_BYTES};
use annulus_types::{Consistency, Error, MayHaveApplied, Token, token_of};
use bytes::Bytes;
use tokio::time::Instant;

use super::coordinator::{Coordinator, aborted_by};
use super::steps::until;
use crate::forwarding::CountValues;
use crate::intents::{self, Part};
use crate::kv::admit::Context;
use crate::kv::budget::Charge;
use crate::operation::get;
use crate::serving::Serving;
use crate::stored::Value;
use crate::transactions::locked_key;

/// Identifies the state of a key. A missing key may have come and gone, unless its whole shard is unchanged.
fn state_of(read: &v1::GetReply) -> (u64, Option<u64>) {
    (read.version, read.receipt.filter(|_| !read.found).map(|receipt| receipt.revision))
}

impl Serving {
    pub(in crate::kv) async fn read_atomically(
        self: &Arc<Self>,
        context: &Context,
        keys: Vec<Bytes>,
        charge: &Charge<'_>,
    ) -> Result<Vec<v1::GetReply>, Error> {
        if context.header.consistency != Consistency::Linearizable {
            let message =
                "must be linearizable for an atomic read; use a multi-get for other modes";
            return Err(Error::bad_request("consistency", message));
        }
        let (home, namespace) = (token_of(&keys[0]), context.header.namespace.0);
        let (_, group) = self.locate(home)?;
        self.check_version(&group, intents::MIN_VERSION)?;
        // A follower redirects the caller here, before it reads anything.
        group.read_grant(false, context.remaining()).await?;
        let header =
            v1::RequestHeader { namespace, strict: context.header.strict, ..Default::default() };
        let request =
            v1::MultiGetRequest { header: Some(header), keys, max_reply_bytes: TXN_BYTES as u32 };

        let count = |bytes| charge.add(bytes);
        let first = self.read_all(&request, context.deadline, &count).await?;
        if first.len() == 1 {
            return Ok(first);
        }
        let states: Vec<_> = first.into_iter().map(|read| state_of(&read)).collect();
        charge.restart();
        let second = self.read_all(&request, context.deadline, &count).await?;
        if second.iter().map(state_of).eq(states) {
            return Ok(second);
        }
        let values = second.into_iter().map(|read| read.value.len());
        let bytes = values.chain(request.keys.iter().map(Bytes::len)).sum();

        let mut parts = BTreeMap::new();
        for key in &request.keys {
            let part =
                parts.entry(token_of(key)).or_insert_with(|| Part { namespace, ..Part::default() });
            part.guards.push(v1::TxnGuard { key: key.clone(), ..Default::default() });
        }
        let memory = self.transactions.reserve(bytes, parts.len())?;
        let work = |mut coordinator: Coordinator| async move {
            loop {
                coordinator.begin().await?;
                let result = coordinator.try_read(&parts, &request).await;
                if let Some(result) = coordinator.end(result).await {
                    return result;
                }
            }
        };
        Coordinator::new(self, group, home, context.deadline, memory)
            .detach(work)
            .await
            .map_err(|error| Error { may_have_applied: MayHaveApplied::No, ..error })
    }

    /// Reads every key linearizably, with the node's own rights.
    async fn read_all(
        &self,
        request: &v1::MultiGetRequest,
        deadline: Instant,
        count: CountValues<'_>,
    ) -> Result<Vec<v1::GetReply>, Error> {
        let read = self.forward.multi_get(request.clone(), until(deadline), count);
        replies_of(read.await.map_err(aborted_by)?)
    }
}

fn replies_of(read: Items) -> Result<Vec<v1::GetReply>, Error> {
    let too_large = || {
        let message =
            format!("the values must total at most {TXN_GET_BYTES} bytes; read fewer keys");
        Error::bad_request("keys", message)
    };
    if read.value_bytes() > TXN_GET_BYTES {
        return Err(too_large());
    }
    let Items { receipts, errors, items } = read;
    // A read that fails for some keys leaves out those that it had not reached, whatever their size.
    let failure = items.iter().find_map(|item| match item {
        Item::Failed { error } => Some(aborted_by(errors[*error].clone())),
        _ => None,
    });
    let reply = |item| match item {
        Item::Found { receipt, version, crc, value, deadline_ms } => {
            let value = Value { revision: version, deadline_ms, lease: None, crc, value };
            Ok(get::reply(&receipts[receipt], Some(value)))
        }
        Item::Absent { receipt } => Ok(get::reply(&receipts[receipt], None)),
        Item::Failed { .. } | Item::LeftOut => Err(failure.clone().unwrap_or_else(too_large)),
    };
    items.into_iter().map(reply).collect()
}

impl Coordinator {
    async fn try_read(
        &mut self,
        parts: &BTreeMap<Token, Part>,
        request: &v1::MultiGetRequest,
    ) -> Result<Vec<v1::GetReply>, Error> {
        self.prepare(parts).await?;
        // The coordinator's own reservation covers the values.
        let read = self.serving.read_all(request, self.step_deadline(), &|_| Ok(())).await?;
        // After a leader change at the home, the resolver may have freed a key before it was read.
        if self.release().await { Ok(read) } else { Err(locked_key()) }
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::ErrorKind;

    use super::*;
    use crate::kv::budget::overloaded;

    #[test]
    fn omitted_key_means_too_large_only_if_no_key_failed() {
        let mut read = Items::left_out(2);
        let error = replies_of(read.clone()).unwrap_err();
        assert!(matches!(error.kind, ErrorKind::BadRequest { .. }), "{error}");
        read.fail(1, &overloaded());
        assert_eq!(replies_of(read).unwrap_err(), overloaded());
    }
}
