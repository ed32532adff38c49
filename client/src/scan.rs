//! Scans and counts over a key range.
//!
//! Keys are spread over 1,024 micro-slices by their hash, so a range can have keys in every shard. A scan divides the
//! slices into *partitions* of up to eight within one shard, and reads each with ordinary calls, which are routed and
//! retried like a get. `merge` decides what to read and combines the replies. Nodes keep no state between calls.

mod count;
mod merge;
mod page_token;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::limits::{KEY_BYTES, SCAN_SLICES};
use annulus_types::token::MICRO_SLICES;
use annulus_types::{Consistency, ErrorKind, KeyRange, Receipt, Revision, Token};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};

pub use self::count::{Count, KeyCount};
use self::merge::{Merge, Order};
use crate::calls::{ScanSlices, SlicesRead, SnapshotRef};
use crate::client::Client;
use crate::error::Error;
use crate::session::Session;

/// Limits the queue at the nodes, so that a call does not spend its deadline behind others of the same scan.
const MAX_CONCURRENT_CALLS: usize = 64;
/// A page that has entries ends after this many rounds of calls, even if it is not full. Nodes read every value, so a
/// full page of keys alone could otherwise stand for gigabytes.
const MAX_PAGE_ROUNDS: u32 = 4;

impl Client {
    /// Lists the keys of a range with their values, by default in ascending order.
    ///
    /// A key that exists throughout the scan appears exactly once. A key that is created or deleted meanwhile appears
    /// at most once. To read all keys at one instant, use [`Client::snapshot`]. A scan fails if a shard is unavailable.
    ///
    /// A range whose keys share a `{tag}` is read from one shard, which is much cheaper than merging all of them.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// use annulus_client::KeyRange;
    /// use futures_util::TryStreamExt;
    ///
    /// let mut newest = client.scan(KeyRange::prefix("{ada}:post/")).reverse().limit(10).stream();
    /// while let Some(entry) = newest.try_next().await? {
    ///     println!("{:?} = {:?}", entry.key, entry.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, range: KeyRange) -> Scan {
        Scan {
            source: Source::new(self, range),
            reverse: false,
            unordered: false,
            keys_only: false,
            delimiter: Bytes::new(),
            limit: u64::MAX,
            page_token: Bytes::new(),
            slices: 0..MICRO_SLICES,
        }
    }
}

impl Session {
    /// Like [`Client::scan`], but defaults to session consistency.
    pub fn scan(&self, range: KeyRange) -> Scan {
        self.client.scan(range)
    }
}

/// A key that a scan found, or the common prefix of several keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanEntry {
    /// The key or common prefix.
    pub key: Bytes,
    /// The value. Empty with [`Scan::keys_only`].
    pub value: Bytes,
    /// The key's version.
    pub version: Revision,
    /// The CRC-32 of the value, also with [`Scan::keys_only`].
    pub value_crc32: u32,
    /// The remaining TTL, at least 1 ms, or `None` if the key does not expire. See [`Found`](crate::Found).
    pub expires_in: Option<Duration>,
    /// Whether `key` is a common prefix that ends with the [delimiter](Scan::delimiter). The other fields are then
    /// empty.
    pub is_prefix: bool,
    /// Whether the key is attached to a lease.
    pub has_lease: bool,
}

impl From<v1::ScanEntry> for ScanEntry {
    fn from(entry: v1::ScanEntry) -> Self {
        let v1::ScanEntry { key, value, version, value_crc32, expires_in_ms, is_prefix, has_lease } =
            entry;
        let expires_in = (expires_in_ms != 0).then(|| Duration::from_millis(expires_in_ms));
        Self {
            key,
            value,
            version: Revision(version),
            value_crc32,
            expires_in,
            is_prefix,
            has_lease,
        }
    }
}

/// Consecutive entries of a scan, about 2 MiB at most.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScanPage {
    /// The entries. Only the last page can be empty.
    pub entries: Vec<ScanEntry>,
    /// Continues the scan after this page; see [`Scan::page_token`]. `None` if the range has no more keys.
    pub next_page_token: Option<Bytes>,
    /// The latest receipt of each shard that was read since the previous page.
    pub receipts: Vec<Receipt>,
}

/// The range and read options that scans and counts have in common.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    pub(crate) client: Client,
    pub(crate) range: KeyRange,
    pub(crate) consistency: Consistency,
    pub(crate) strict: bool,
    pub(crate) snapshot: Option<Arc<SnapshotRef>>,
    pub(crate) deadline: Option<Duration>,
    /// The number of requests that have succeeded.
    pub(crate) served: Arc<AtomicU64>,
}

/// Adjacent micro-slices of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Partition {
    first: u32,
    slices: u32,
}

impl Partition {
    fn clip(self, to: &Range<u32>) -> Option<Self> {
        let (first, end) = (self.first.max(to.start), to.end.min(self.first + self.slices));
        (first < end).then(|| Self { first, slices: end - first })
    }

    fn request(self, range: &KeyRange) -> v1::ScanSlicesRequest {
        let token = Token::of_micro_slice(self.first as u16).0;
        let range = Some(range.into());
        v1::ScanSlicesRequest { token, slices: self.slices, range, ..Default::default() }
    }
}

impl Source {
    fn new(client: &Client, range: KeyRange) -> Self {
        let consistency = client.default_consistency();
        let (client, served) = (client.clone(), Arc::default());
        Self { client, range, consistency, strict: false, snapshot: None, deadline: None, served }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.snapshot.is_some() {
            SnapshotRef::check(&self.consistency, self.strict)?;
        }
        Ok(self.range.check()?)
    }

    /// Divides the slices that can hold keys of the range into partitions of at most `max_slices`.
    async fn partitions(&self, max_slices: u32) -> Result<Vec<Partition>, Error> {
        self.check()?;
        if self.range.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(token) = self.range.token() {
            return Ok(vec![Partition { first: token.micro_slice().into(), slices: 1 }]);
        }
        let shards = self.client.shard_count(self.deadline).await?;
        let slices = (MICRO_SLICES / shards).min(max_slices);
        let firsts = (0..MICRO_SLICES).step_by(slices as usize);
        Ok(firsts.map(|first| Partition { first, slices }).collect())
    }

    /// Under a rate limit, a request can lose to the others of its scan until its deadline. It then starts again.
    async fn read(&self, request: v1::ScanSlicesRequest) -> Result<SlicesRead, Error> {
        let Self { client, consistency, strict, served, .. } = self;
        let snapshot = self.snapshot.as_deref();
        let call = ScanSlices { client, consistency, strict: *strict, snapshot, request };
        loop {
            let before = served.load(Relaxed);
            match client.run(&call, self.deadline).await {
                Err(Error { kind: ErrorKind::Overloaded, .. })
                    if served.load(Relaxed) != before => {}
                read => return read.inspect(|_| _ = served.fetch_add(1, Relaxed)),
            }
        }
    }
}

/// A scan, created by [`Client::scan`]. Start it with [`Scan::stream`] or [`Scan::pages`].
#[derive(Clone, Debug)]
#[must_use = "a scan does nothing until its stream is polled"]
#[non_exhaustive]
pub struct Scan {
    pub(crate) source: Source,
    pub(crate) reverse: bool,
    pub(crate) unordered: bool,
    pub(crate) keys_only: bool,
    pub(crate) delimiter: Bytes,
    pub(crate) limit: u64,
    pub(crate) page_token: Bytes,
    pub(crate) slices: Range<u32>,
}

impl Scan {
    /// Returns keys in descending order.
    pub fn reverse(self) -> Self {
        Self { reverse: true, ..self }
    }

    /// Returns keys in no particular order, which is faster. Cannot be combined with [`Self::reverse`] or
    /// [`Self::delimiter`].
    pub fn unordered(self) -> Self {
        Self { unordered: true, ..self }
    }

    /// Omits the values.
    pub fn keys_only(self) -> Self {
        Self { keys_only: true, ..self }
    }

    /// Folds the keys that contain `delimiter` after the range's prefix into one entry per common prefix, like
    /// directories.
    pub fn delimiter(self, delimiter: impl Into<Bytes>) -> Self {
        Self { delimiter: delimiter.into(), ..self }
    }

    /// Stops after this many entries, which must be at least 1.
    pub fn limit(self, limit: u64) -> Self {
        Self { limit, ..self }
    }

    /// Continues after the page that returned this [`ScanPage::next_page_token`]. A token is valid in any client and
    /// does not expire. The range, order and delimiter must be the same.
    pub fn page_token(self, page_token: impl Into<Bytes>) -> Self {
        Self { page_token: page_token.into(), ..self }
    }

    /// Reads only these micro-slices. A forwarding client ignores this. Not part of the stable API.
    #[doc(hidden)]
    pub fn slices(self, slices: Range<u32>) -> Self {
        Self { slices, ..self }
    }

    /// Sets the read consistency, which applies to each shard separately. Defaults to [`Consistency::Linearizable`], or
    /// to [`Consistency::Session`] in a session.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.source.consistency = consistency;
        self
    }

    /// See [`Get::strict`](crate::Get::strict).
    pub fn strict(mut self, strict: bool) -> Self {
        self.source.strict = strict;
        self
    }

    /// Sets the deadline of each request, including retries. The scan as a whole has none. Capped at 60 s.
    /// Under a rate limit, a request fails only if no other request of the scan succeeds within that time.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.source.deadline = Some(deadline);
        self
    }

    /// Returns the entries one by one. The stream ends after an error.
    pub fn stream(self) -> BoxStream<'static, Result<ScanEntry, Error>> {
        let entries = |page: ScanPage| stream::iter(page.entries.into_iter().map(Ok));
        self.pages().map_ok(entries).try_flatten().boxed()
    }

    /// Returns the entries in pages, at least one. The stream ends after an error; continue with the last page's token.
    pub fn pages(self) -> BoxStream<'static, Result<ScanPage, Error>> {
        if self.source.client.is_forwarding() {
            return self.pages_at_endpoint();
        }
        let next = |pager: Option<Pager>| async {
            let Some(mut pager) = pager else { return Ok(None) };
            let (entries, next_page_token, receipts) = pager.next_page().await?;
            let entries = entries.into_iter().map(ScanEntry::from).collect();
            let has_more = next_page_token.is_some() && pager.scan.limit > 0;
            Ok(Some((ScanPage { entries, next_page_token, receipts }, has_more.then_some(pager))))
        };
        let pages = move |pager| stream::try_unfold(Some(pager), next);
        stream::once(self.start()).map_ok(pages).try_flatten().boxed()
    }

    pub(crate) fn order(&self) -> Result<Order, Error> {
        if self.limit == 0 {
            return Err(Error::bad_request("limit", "must be at least 1"));
        }
        if self.delimiter.len() > KEY_BYTES {
            let message =
                format!("must be at most {KEY_BYTES} bytes, got {}", self.delimiter.len());
            return Err(Error::bad_request("delimiter", message));
        }
        match (self.unordered, self.reverse) {
            (false, false) => Ok(Order::Ascending),
            (false, true) => Ok(Order::Descending),
            (true, false) if self.delimiter.is_empty() => Ok(Order::ByPartition),
            (true, _) => {
                Err(Error::bad_request("unordered", "cannot be combined with reverse or delimiter"))
            }
        }
    }

    pub(crate) async fn start(self) -> Result<Pager, Error> {
        let order = self.order()?;
        let partitions = self.source.partitions(SCAN_SLICES.into()).await?;
        let partitions: Vec<_> = partitions.iter().filter_map(|it| it.clip(&self.slices)).collect();
        let mut query =
            page_token::query_hash(&self.source.range, order, &self.delimiter, &partitions);
        if let Some(snapshot) = &self.source.snapshot {
            // A page token must not continue on other data.
            query ^= crc32fast::hash(&snapshot.token.id());
        }
        let last = page_token::decode(&self.page_token, query)?;
        let merge = Merge::new(&partitions, &self.source.range, order, last.as_ref());
        Ok(Pager { scan: self, query, merge })
    }
}

/// A running scan. Its `limit` counts down.
pub(crate) struct Pager {
    scan: Scan,
    query: u32,
    merge: Merge,
}

impl Pager {
    /// Returns the entries, next page token and receipts of the next page.
    pub(crate) async fn next_page(
        &mut self,
    ) -> Result<(Vec<v1::ScanEntry>, Option<Bytes>, Vec<Receipt>), Error> {
        let Self { scan, query, merge } = self;
        let (mut receipts, mut rounds) = (BTreeMap::new(), 0);
        while (rounds < MAX_PAGE_ROUNDS || !merge.has_output())
            && let Some(requests) = merge.requests(scan.limit)
        {
            rounds += 1;
            let scan = &*scan;
            let reads = stream::iter(requests).map(|(cursor, request)| async move {
                let (keys_only, delimiter) = (scan.keys_only, scan.delimiter.clone());
                let request = v1::ScanSlicesRequest { keys_only, delimiter, ..request };
                scan.source.read(request).await.map(|read| (cursor, read))
            });
            let mut reads = reads.buffer_unordered(MAX_CONCURRENT_CALLS).boxed();
            while let Some((cursor, read)) = reads.try_next().await? {
                merge.fill(cursor, read.entries, read.remaining, read.next_bytes);
                receipts.insert(read.receipt.shard, read.receipt);
            }
            merge.advance();
        }
        let entries = merge.take_page(scan.limit);
        scan.limit -= entries.len() as u64;
        let last = entries.last().filter(|_| !merge.is_finished());
        let token = last.map(|last| page_token::encode(last, *query));
        Ok((entries, token, receipts.into_values().collect()))
    }
}
