//! The handle through which a closure reads and writes. It fetches the keys that its buffer lacks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1::{ScanSlicesRequest, TxnItem};
use annulus_types::limits::SCAN_REPLY_BYTES;
use annulus_types::{Consistency, ErrorKind, KeyRange, token_of};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;

use super::buffer::{Buffer, RangePage, RangeQuery, ScanStep, TxnValue};
use crate::calls::{ScanSlices, txn_item};
use crate::channels::Deadline;
use crate::client::Client;
use crate::error::Error;
use crate::scan::ScanEntry;

/// Bounds the replies that can still arrive once a run has reached its size limit.
const MAX_CONCURRENT_READS: usize = 128;

/// One run of the closure of [`Client::transact`]. It commits only if no clone outlives the closure.
///
/// Reads are repeatable and see the run's own writes. Writes are buffered, and may change a key several times. A run
/// can read 1,000 keys with 3 MiB of values, and write 1,000 keys with 4 MiB, including the keys that it read.
///
/// A failed read, an invalid write or a rejected increment fails the transaction with that error, whatever the closure
/// returns.
#[derive(Clone, Debug)]
pub struct Transaction(Arc<Run>);

#[derive(Debug)]
struct Run {
    client: Client,
    deadline: Deadline,
    buffer: Mutex<Buffer>,
}

impl Transaction {
    pub(super) fn new(client: Client, deadline: Deadline, buffer: Buffer) -> Self {
        Self(Arc::new(Run { client, deadline, buffer: Mutex::new(buffer) }))
    }

    /// Reads a key. The transaction commits only if the key is then still unchanged, or still absent.
    ///
    /// # Errors
    /// Fails like [`Client::get`], or if the run has already failed.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<TxnValue, Error> {
        let key = key.into();
        self.load(key.clone()).await;
        Ok(self.0.buffer.lock().value(&key)?)
    }

    /// Reads several keys concurrently, and returns the results in the order of `keys`.
    ///
    /// # Errors
    /// See [`Transaction::get`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<TxnValue>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        self.load_all(keys.iter().cloned().collect()).await;
        let buffer = self.0.buffer.lock();
        keys.iter().map(|key| Ok(buffer.value(key)?)).collect()
    }

    /// Lists the keys of a range in ascending order, including the run's own writes. The transaction commits only if no
    /// key of the range has been created, changed or deleted since. The range's prefix must contain a complete `{tag}`.
    ///
    /// A run can scan 16 separate ranges. Each of them, and each stored key in it, counts as one of its 1,000 reads.
    /// Until `kvctl upgrade finish` has enabled range guards, the transaction fails with [`ErrorKind::Unimplemented`],
    /// unless it writes nothing and all its reads come from one reply.
    ///
    /// ```no_run
    /// # use annulus_client::{Client, KeyRange, TxnError};
    /// # async fn example(client: Client) -> Result<(), TxnError> {
    /// let join = client.transact(|tx| async move {
    ///     if tx.scan(KeyRange::prefix("{team}/")).limit(5).await?.len() < 5 {
    ///         tx.put("{team}/ada", "");
    ///     }
    ///     Ok::<_, TxnError>(())
    /// });
    /// join.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, range: KeyRange) -> TxnScan {
        TxnScan { tx: self.clone(), query: RangeQuery { range, limit: u64::MAX, reverse: false } }
    }

    /// Sets a key, and removes its TTL or lease.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.write(txn_item::put(key.into(), value.into(), None));
    }

    /// Sets a key that expires `ttl` after the commit.
    pub fn put_with_ttl(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) {
        self.write(txn_item::put(key.into(), value.into(), Some(ttl)));
    }

    /// Sets a key, which keeps its expiry time or lease.
    pub fn put_keep_ttl(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.write(txn_item::put_keep_ttl(key.into(), value.into()));
    }

    /// Deletes a key. Deleting a missing key is not an error.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.write(txn_item::delete(key.into()));
    }

    /// Adds `delta` to a number, like [`Txn::incr`](crate::Txn::incr). If the run does nothing else with the key, it
    /// is not read, and so cannot cause a rerun.
    pub fn incr(&self, key: impl Into<Bytes>, delta: i64) {
        self.incr_within(key, delta, None, None);
    }

    /// Like [`Transaction::incr`], but fails the transaction if the sum is below `min`.
    pub fn incr_min(&self, key: impl Into<Bytes>, delta: i64, min: i64) {
        self.incr_within(key, delta, Some(min), None);
    }

    /// Like [`Transaction::incr`], but fails the transaction if the sum is above `max`.
    pub fn incr_max(&self, key: impl Into<Bytes>, delta: i64, max: i64) {
        self.incr_within(key, delta, None, Some(max));
    }

    /// Like [`Transaction::incr`], with optional inclusive bounds for the sum.
    pub fn incr_within(
        &self,
        key: impl Into<Bytes>,
        delta: i64,
        min: Option<i64>,
        max: Option<i64>,
    ) {
        self.write(txn_item::incr(key.into(), delta, min, max));
    }

    fn write(&self, item: TxnItem) {
        self.0.buffer.lock().write(item);
    }

    /// Reads a key into the buffer if necessary. An error goes into the buffer too.
    async fn load(&self, key: Bytes) {
        if self.0.buffer.lock().try_load(&key) {
            return;
        }
        let get = self.0.client.get(key.clone()).consistency(Consistency::Linearizable);
        let found = async { get.deadline(self.time_left()?).await }.await;
        self.0.buffer.lock().fetched(key, found.map(TxnValue::of));
    }

    async fn load_all(&self, keys: BTreeSet<Bytes>) {
        if !keys.is_empty() {
            stream::iter(keys)
                .for_each_concurrent(MAX_CONCURRENT_READS, |key| self.load(key))
                .await;
        }
    }

    /// Sends a single request. A page of [`Client::scan`] can combine several, and so need not show one instant.
    async fn fetch_page(&self, query: &RangeQuery) -> Result<RangePage, Error> {
        let request = ScanSlicesRequest {
            token: token_of(query.range.key_prefix()).0,
            slices: 1,
            range: Some((&query.range).into()),
            reverse: query.reverse,
            limit: query.limit as u32,
            max_bytes: SCAN_REPLY_BYTES as u32,
            ..Default::default()
        };
        let (client, consistency) = (&self.0.client, Consistency::Linearizable);
        let call = ScanSlices {
            client,
            consistency: &consistency,
            strict: false,
            snapshot: None,
            request,
        };
        let read = client.run(&call, Some(self.time_left()?)).await?;
        let entries = read.entries.into_iter().map(|entry| {
            let ScanEntry { key, value, version, expires_in, .. } = entry.into();
            (key, TxnValue { value: Some(value), version, expires_in })
        });
        Ok(RangePage { entries: entries.collect(), remaining: read.remaining })
    }

    /// Ends the run. For a commit, it first reads the keys whose writes cannot be combined without their value.
    pub(super) async fn end(&self, will_commit: bool) -> Buffer {
        loop {
            let keys = {
                let mut buffer = self.0.buffer.lock();
                let keys = buffer.uncombined();
                if keys.is_empty() || !will_commit || buffer.check().is_err() {
                    return buffer.end();
                }
                keys
            };
            self.load_all(keys).await;
        }
    }

    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub(super) fn time_left(&self) -> Result<Duration, Error> {
        let stage = || "running the transaction's closure".to_owned();
        self.0
            .deadline
            .left()
            .ok_or_else(|| Error::refused(ErrorKind::DeadlineExceeded { stage: stage() }))
    }
}

/// A scan within a transaction, created by [`Transaction::scan`].
///
/// It fails like [`Transaction::get`]. If it contradicts an earlier read of the run, it fails with
/// [`ErrorKind::PreconditionFailed`], and the closure is rerun.
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited"]
#[non_exhaustive]
pub struct TxnScan {
    tx: Transaction,
    query: RangeQuery,
}

impl TxnScan {
    /// Stops after this many keys, which must be at least 1. Changes beyond the last key fetched cause no rerun.
    pub fn limit(mut self, limit: u64) -> Self {
        self.query.limit = limit;
        self
    }

    /// Returns keys in descending order.
    pub fn reverse(mut self) -> Self {
        self.query.reverse = true;
        self
    }
}

impl IntoFuture for TxnScan {
    type Output = Result<Vec<(Bytes, TxnValue)>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { tx, query } = self;
        Box::pin(async move {
            loop {
                let step = tx.0.buffer.lock().scan(&query)?;
                let fetch = match step {
                    ScanStep::Done(entries) => return Ok(entries),
                    ScanStep::Fetch(fetch) => fetch,
                };
                let page = Box::pin(tx.fetch_page(&fetch)).await;
                tx.0.buffer.lock().scanned(fetch, page);
            }
        })
    }
}
