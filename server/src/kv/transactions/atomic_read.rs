//! Executes `TxnGet`.
//!
//! If two linearizable reads in succession find the same state, all keys had it at the instant in between. That needs
//! no log entry. One token that keeps changing is read *at* that instant, between two reads of the others. If several
//! keep changing, all are locked: a lock holder that waited for the writer of an unlocked key could deadlock (T3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_proto::convert::multi::{Item, Items};
use annulus_proto::v1;
use annulus_types::features::TRANSACTION_VERSION;
use annulus_types::limits::{TXN_BYTES, TXN_GET_BYTES};
use annulus_types::{Consistency, Error, MayHaveApplied, Token, token_of};
use bytes::Bytes;
use tokio::time::Instant;

use super::coordinator::{Coordinator, aborted_by};
use super::steps::until;
use crate::forwarding::CountValues;
use crate::intents::Part;
use crate::kv::admit::Context;
use crate::kv::budget::Charge;
use crate::operation::get;
use crate::serving::Serving;
use crate::stored::Value;
use crate::transactions::locked_key;

/// How often the keys are compared before any is locked.
const ROUNDS: usize = 3;

/// A key's reply, and the revision since which it is known to have been in that state.
type Read = (v1::GetReply, u64);

/// Reads by position in the request.
type Reads = BTreeMap<usize, Read>;

/// The revision of its shard at which each key was read, by position.
type Seen = BTreeMap<usize, u64>;

fn seen(reads: &Reads) -> Seen {
    let revision = |reply: &v1::GetReply| reply.receipt.map_or(0, |receipt| receipt.revision);
    reads.iter().map(|(position, (reply, _))| (*position, revision(reply))).collect()
}

struct Request {
    header: v1::RequestHeader,
    keys: Vec<(Bytes, Token)>,
}

impl Request {
    /// The tokens whose keys may have changed between two reads. A missing key may have come and gone.
    fn changed(&self, before: &Seen, now: &Reads) -> BTreeSet<Token> {
        let changed = before.iter().filter(|(position, at)| now[position].1 > **at);
        changed.map(|(position, _)| self.keys[*position].1).collect()
    }

    /// Reads the keys of the `selected` tokens linearizably, with the node's own rights.
    async fn read(
        &self,
        serving: &Serving,
        selected: impl Fn(&Token) -> bool,
        deadline: Instant,
        count: CountValues<'_>,
    ) -> Result<Reads, Error> {
        let keys = self.keys.iter().enumerate().filter(|(_, (_, token))| selected(token));
        let (positions, keys): (Vec<_>, Vec<_>) =
            keys.map(|(at, (key, _))| (at, key.clone())).unzip();
        if keys.is_empty() {
            return Ok(Reads::new());
        }
        let header = Some(self.header.clone());
        let request = v1::MultiGetRequest { header, keys, max_reply_bytes: TXN_BYTES as u32 };
        let read = serving.forward.multi_get(request, until(deadline), count).await;
        Ok(positions.into_iter().zip(replies_of(read.map_err(aborted_by)?)?).collect())
    }

    fn parts(&self) -> BTreeMap<Token, Part> {
        let mut parts = BTreeMap::new();
        for (key, token) in &self.keys {
            let empty = || Part { namespace: self.header.namespace, ..Part::default() };
            let guard = v1::TxnGuard { key: key.clone(), ..Default::default() };
            parts.entry(*token).or_insert_with(empty).guards.push(guard);
        }
        parts
    }
}

fn value_bytes(reads: &Reads) -> usize {
    reads.values().map(|(reply, _)| reply.value.len()).sum()
}

fn into_replies(reads: Reads) -> Result<Vec<v1::GetReply>, Error> {
    if value_bytes(&reads) > TXN_GET_BYTES {
        return Err(too_large());
    }
    Ok(reads.into_values().map(|(reply, _)| reply).collect())
}

fn too_large() -> Error {
    let message = format!(
        "the values must total at most {TXN_GET_BYTES} bytes; read fewer keys, or use a snapshot"
    );
    Error::bad_request("keys", message)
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
        self.check_version(&group, TRANSACTION_VERSION)?;
        // A follower redirects the caller here, before it reads anything.
        group.read_grant(false, context.remaining()).await?;
        let header =
            v1::RequestHeader { namespace, strict: context.header.strict, ..Default::default() };
        let keys = keys.into_iter().map(|key| (key.clone(), token_of(&key))).collect();
        let request = Request { header, keys };
        let tokens: BTreeSet<Token> = request.keys.iter().map(|(_, token)| *token).collect();

        let (deadline, count) = (context.deadline, |bytes| charge.add(bytes));
        let mut reads = request.read(self, |_| true, deadline, &count).await?;
        // One shard would not be enough: it can be read between the commit point and the `Finish` of another token.
        if tokens.len() == 1 {
            return into_replies(reads);
        }
        let mut hot = BTreeSet::new();
        for _ in 0..ROUNDS {
            let only = hot.first().copied().filter(|_| hot.len() == 1);
            let mut before = seen(&std::mem::take(&mut reads));
            before.retain(|position, _| Some(request.keys[*position].1) != only);
            charge.restart();
            let mut now = request.read(self, |it| Some(*it) == only, deadline, &count).await?;
            now.extend(request.read(self, |it| Some(*it) != only, deadline, &count).await?);
            hot = request.changed(&before, &now);
            if hot.is_empty() {
                return into_replies(now);
            }
            hot.extend(only);
            reads = now;
        }

        let key_bytes: usize = request.keys.iter().map(|(key, _)| key.len()).sum();
        let memory = self.transactions.reserve(value_bytes(&reads) + key_bytes, tokens.len())?;
        drop(reads);
        let work = |mut coordinator: Coordinator| async move {
            loop {
                coordinator.begin().await?;
                let result = coordinator.try_read(&request).await;
                if let Some(result) = coordinator.end(result).await {
                    return into_replies(result?);
                }
            }
        };
        Coordinator::new(self, group, home, context, memory)
            .detach(work)
            .await
            .map_err(|error| Error { may_have_applied: MayHaveApplied::No, ..error })
    }
}

fn replies_of(read: Items) -> Result<Vec<Read>, Error> {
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
            Ok((get::reply(&receipts[receipt], Some(value)), version.0))
        }
        Item::Absent { receipt, since } => Ok((get::reply(&receipts[receipt], None), since.0)),
        Item::Failed { .. } | Item::LeftOut => Err(failure.clone().unwrap_or_else(too_large)),
    };
    items.into_iter().map(reply).collect()
}

impl Coordinator {
    async fn try_read(&mut self, request: &Request) -> Result<Reads, Error> {
        self.prepare(&request.parts(), None).await?;
        // The coordinator's own reservation covers the values.
        let reads =
            request.read(&self.serving, |_| true, self.step_deadline(), &|_| Ok(())).await?;
        // After a leader change at the home, the resolver may have freed a key before it was read.
        if self.release().await { Ok(reads) } else { Err(locked_key()) }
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
