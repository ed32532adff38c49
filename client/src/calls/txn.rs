//! Transactions: guarded, atomic changes of any keys in one call. The leader of the first changed key coordinates.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::convert::{ConvertError, range_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::limits::{TXN_BYTES, TXN_KEYS, TXN_RANGES};
use annulus_types::{Error, Fence, KeyRange, Receipt, Revision, routing_key};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::batch::display_key;
use super::txn_error::TxnError;
use super::{Call, check_count, check_key, receipt, txn_item, unexpected_answer};
use crate::client::Client;
use crate::session::Session;

impl Client {
    /// Starts a transaction, which changes any keys atomically if all its guards and bounds hold.
    ///
    /// It holds at most 1,000 changes of distinct keys, 1,000 guards, and 4 MiB of keys and values. Change the
    /// busiest key first, because that one is never locked. To compute changes from reads, use [`Client::transact`].
    ///
    /// Without changes, it only checks that its guards hold at one instant, which needs only read access.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::TxnError> {
    /// client.txn().incr_min("alice", -10, 0).incr("bob", 10).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn txn(&self) -> Txn {
        Txn {
            client: self.clone(),
            deadline: None,
            items: Vec::new(),
            guards: Vec::new(),
            results: false,
            fence: None,
        }
    }
}

impl Session {
    /// See [`Client::txn`].
    pub fn txn(&self) -> Txn {
        self.client.txn()
    }
}

/// The result of a successful [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed {
    /// The receipt for the first change. If that change set its key, the revision is the key's new version.
    pub receipt: Receipt,
    /// One receipt for each shard with a change. Outside a session, it has only the first if the reply was lost and a
    /// status request confirmed the commit.
    pub receipts: Vec<Receipt>,
    /// One result per change with [`Txn::results`], and otherwise empty.
    pub results: Vec<TxnResult>,
    /// The number of attempts, including the successful one.
    pub attempts: u32,
}

/// The result of one change in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnResult {
    /// Whether the key existed before.
    pub existed: bool,
    /// The sum of an increment.
    pub value: Option<i64>,
}

/// An atomic write of any keys, created by [`Client::txn`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct Txn {
    client: Client,
    deadline: Option<Duration>,
    items: Vec<v1::TxnItem>,
    guards: Vec<v1::TxnGuard>,
    results: bool,
    fence: Option<Fence>,
}

fenceable!(Txn);

impl Txn {
    /// Sets a key, and removes its TTL or lease.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.item(txn_item::put(key.into(), value.into(), None))
    }

    /// Sets a key that expires after `ttl`. See [`Put::ttl`](super::Put::ttl).
    pub fn put_with_ttl(
        self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Self {
        self.item(txn_item::put(key.into(), value.into(), Some(ttl)))
    }

    /// Sets a key, which keeps its expiry time or lease.
    pub fn put_keep_ttl(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.item(txn_item::put_keep_ttl(key.into(), value.into()))
    }

    /// Deletes a key. Deleting a missing key is not an error.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.item(txn_item::delete(key.into()))
    }

    /// Adds `delta` to a number, like [`Client::incr`]. A rejected increment fails the whole transaction.
    pub fn incr(self, key: impl Into<Bytes>, delta: i64) -> Self {
        self.incr_within(key, delta, None, None)
    }

    /// Like [`Txn::incr`], but fails with [`TxnError::OutOfBounds`] if the sum is below `min`.
    pub fn incr_min(self, key: impl Into<Bytes>, delta: i64, min: i64) -> Self {
        self.incr_within(key, delta, Some(min), None)
    }

    /// Like [`Txn::incr`], but fails with [`TxnError::OutOfBounds`] if the sum is above `max`.
    pub fn incr_max(self, key: impl Into<Bytes>, delta: i64, max: i64) -> Self {
        self.incr_within(key, delta, None, Some(max))
    }

    /// Like [`Txn::incr`], with optional inclusive bounds for the sum.
    pub fn incr_within(
        self,
        key: impl Into<Bytes>,
        delta: i64,
        min: Option<i64>,
        max: Option<i64>,
    ) -> Self {
        self.item(txn_item::incr(key.into(), delta, min, max))
    }

    /// Requires that `key` does not exist. If any guard fails, the transaction fails with [`TxnError::Guard`].
    pub fn expect_absent(self, key: impl Into<Bytes>) -> Self {
        self.guard(key.into(), v1::GuardKind::Absent, 0)
    }

    /// Requires that `key` exists.
    pub fn expect_present(self, key: impl Into<Bytes>) -> Self {
        self.guard(key.into(), v1::GuardKind::Present, 0)
    }

    /// Requires that `key` is at `version`. Version 0, which a get returns for a missing key, requires its absence.
    pub fn expect_version(self, key: impl Into<Bytes>, version: Revision) -> Self {
        match version.0 {
            0 => self.expect_absent(key),
            version => self.guard(key.into(), v1::GuardKind::Version, version),
        }
    }

    /// Requires that `range` holds no key except those with a guard of their own. Its prefix must contain a complete
    /// `{tag}`. A transaction can have 16 such guards. A failure names the prefix as its key, with version 0.
    ///
    /// Fails with [`ErrorKind::Unimplemented`](crate::ErrorKind::Unimplemented) until `kvctl upgrade finish` has
    /// enabled state machine version 5, and so does a transaction without changes.
    pub fn expect_no_other_keys(mut self, range: KeyRange) -> Self {
        let v1::KeyRange { prefix: key, from, to } = (&range).into();
        let kind = v1::GuardKind::NoOtherKeys.into();
        self.guards.push(v1::TxnGuard { key, kind, version: 0, from, to });
        self
    }

    /// Asks for [`Committed::results`]. This allows at most 100 increments, and needs read access to all keys.
    pub fn results(mut self) -> Self {
        self.results = true;
        self
    }

    /// Sets the deadline of this call, including retries. Capped at 60 s.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    pub(crate) fn item(mut self, item: v1::TxnItem) -> Self {
        self.items.push(item);
        self
    }

    fn guard(mut self, key: Bytes, kind: v1::GuardKind, version: u64) -> Self {
        self.guards.push(v1::TxnGuard { key, kind: kind.into(), version, ..Default::default() });
        self
    }

    fn check_amounts(&self) -> Result<(), Error> {
        let (items, guards) = (self.items.len(), self.guards.len());
        let guard_bytes = self.guards.iter().map(|it| it.key.len() + it.from.len() + it.to.len());
        let ranges = self.guards.iter().filter(|guard| is_range(guard)).count();
        let bytes: usize = self.items.iter().map(txn_item::size_bytes).chain(guard_bytes).sum();
        let (field, message) = if items + guards == 0 || items > TXN_KEYS {
            ("items", format!("must have 1 to {TXN_KEYS} changes, got {items}"))
        } else if guards > TXN_KEYS {
            ("guards", format!("must have at most {TXN_KEYS} guards, got {guards}"))
        } else if ranges > TXN_RANGES {
            ("guards", format!("must have at most {TXN_RANGES} ranges, got {ranges}"))
        } else if bytes > TXN_BYTES {
            ("items", format!("keys and values must total at most {TXN_BYTES} bytes, got {bytes}"))
        } else {
            return Ok(());
        };
        Err(Error::bad_request(field, message))
    }
}

fn is_range(guard: &v1::TxnGuard) -> bool {
    guard.kind() == v1::GuardKind::NoOtherKeys
}

fn check_guard(guard: &v1::TxnGuard) -> Result<(), Error> {
    if !is_range(guard) {
        return check_key(&guard.key);
    }
    let v1::TxnGuard { key: prefix, from, to, .. } = guard.clone();
    check_range(&range_of(Some(v1::KeyRange { prefix, from, to }))?)
}

/// Rejects a range that a transaction cannot guard.
pub(crate) fn check_range(range: &KeyRange) -> Result<(), Error> {
    range.check()?;
    let prefix = range.key_prefix();
    if routing_key(prefix).len() == prefix.len() {
        let message = format!(
            "must contain a complete {{tag}} in a transaction, like {{room7}}/, got {}",
            display_key(prefix)
        );
        return Err(Error::bad_request("prefix", message));
    }
    Ok(())
}

/// Whether a call can change keys. A transaction without changes is retried like a read, without an operation id.
pub(crate) fn is_mutation(message: &Message) -> bool {
    message.spec().effect.is_mutation()
        && !matches!(message, Message::Txn(txn) if txn.items.is_empty())
}

/// Whether a `BadRequest` for `field` comes from a node that knows neither range guards nor checks without changes.
pub(crate) fn needs_newer_node(message: &Message, field: &str) -> bool {
    let Message::Txn(txn) = message else { return false };
    let first_range = txn.guards.iter().position(is_range);
    first_range.is_some_and(|index| field == format!("guards[{index}].kind"))
        || (field == "items" && txn.items.is_empty() && !txn.guards.is_empty())
}

impl IntoFuture for Txn {
    type Output = Result<Committed, TxnError>;
    type IntoFuture = BoxFuture<'static, Result<Committed, TxnError>>;

    /// Dropping the future cancels the call. A cancelled transaction may still commit.
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (reply, failure) = self.client.run(&self, self.deadline).await?;
            failure.map_or(Ok(reply), Err)
        })
    }
}

impl Call for Txn {
    /// A failed guard or increment is a regular reply, which has a receipt too.
    type Output = (Committed, Option<TxnError>);

    fn check(&self) -> Result<(), Error> {
        self.check_amounts()?;
        let mut seen = BTreeSet::new();
        for item in &self.items {
            txn_item::check(item)?;
            if !seen.insert(&item.key) {
                let key = display_key(&item.key);
                let message =
                    format!("a transaction may change each key only once, got {key} twice");
                return Err(Error::bad_request("items", message));
            }
        }
        self.guards.iter().try_for_each(check_guard)
    }

    fn fence(&self) -> Option<&Fence> {
        self.fence.as_ref()
    }

    fn needs_all_receipts(&self) -> bool {
        self.client.is_session()
    }

    fn message(&self) -> Message {
        let (items, guards) = (self.items.clone(), self.guards.clone());
        Message::Txn(v1::TxnRequest { header: None, items, guards, results: self.results })
    }

    fn decode(&self, answer: Answer, attempts: u32) -> Result<Self::Output, ConvertError> {
        let Answer::Transacted(reply) = answer else { return Err(unexpected_answer(&answer)) };
        if reply.committed && self.results {
            check_count("results", reply.results.len(), self.items.len())?;
        }
        let failure =
            (!reply.committed).then(|| TxnError::decode(reply.failure.unwrap_or_default()));
        let result = |v1::TxnResult { existed, value }| TxnResult { existed, value };
        let committed = Committed {
            receipt: receipt(reply.receipt)?,
            receipts: reply
                .receipts
                .into_iter()
                .map(Receipt::try_from)
                .collect::<Result<_, _>>()?,
            results: reply.results.into_iter().map(result).collect(),
            attempts,
        };
        Ok((committed, failure.transpose()?))
    }

    fn receipt((reply, _): &Self::Output) -> &Receipt {
        &reply.receipt
    }

    fn receipts((reply, _): &Self::Output) -> impl Iterator<Item = &Receipt> {
        std::iter::once(&reply.receipt).chain(&reply.receipts)
    }
}
