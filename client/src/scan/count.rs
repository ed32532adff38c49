//! Counts the keys of a range.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::limits::SCAN_SLICES;
use annulus_types::token::MICRO_SLICES;
use annulus_types::{Consistency, KeyRange, Receipt};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{Partition, Source};
use crate::client::Client;
use crate::error::Error;
use crate::session::Session;

/// Lower than for a scan, because each call reads many more rows.
const MAX_CONCURRENT_CALLS: usize = 32;

impl Client {
    /// Counts the keys that [`Client::scan`] would return. Counting all keys reads only one number per shard; any other
    /// range takes time proportional to its size.
    pub fn count(&self, range: KeyRange) -> Count {
        Count { source: Source::new(self, range) }
    }
}

impl Session {
    /// Like [`Client::count`], but defaults to session consistency.
    pub fn count(&self, range: KeyRange) -> Count {
        self.client.count(range)
    }
}

/// The result of a [`Count`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyCount {
    /// The number of keys.
    pub count: u64,
    /// One receipt for each shard that can hold keys of the range.
    pub receipts: Vec<Receipt>,
}

/// A count of keys, created by [`Client::count`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
#[non_exhaustive]
pub struct Count {
    pub(crate) source: Source,
}

impl Count {
    /// See [`Scan::consistency`](crate::Scan::consistency).
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.source.consistency = consistency;
        self
    }

    /// See [`Get::strict`](crate::Get::strict).
    pub fn strict(mut self, strict: bool) -> Self {
        self.source.strict = strict;
        self
    }

    /// See [`Scan::deadline`](crate::Scan::deadline).
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.source.deadline = Some(deadline);
        self
    }

    /// With `whole_shards`, counts all keys of the shards that the range touches, which reads no rows.
    pub(crate) async fn run(self, whole_shards: bool) -> Result<KeyCount, Error> {
        let max_slices = if whole_shards { MICRO_SLICES } else { SCAN_SLICES.into() };
        let partitions = stream::iter(self.source.partitions(max_slices).await?);
        let counts = partitions.map(|partition| {
            self.count_in(if whole_shards {
                Partition { slices: 0, ..partition }
            } else {
                partition
            })
        });
        let mut counts = counts.buffer_unordered(MAX_CONCURRENT_CALLS).boxed();
        let (mut count, mut receipts) = (0, BTreeMap::new());
        while let Some((found, receipt)) = counts.try_next().await? {
            count += found;
            receipts.insert(receipt.shard, receipt);
        }
        Ok(KeyCount { count, receipts: receipts.into_values().collect() })
    }

    async fn count_in(&self, partition: Partition) -> Result<(u64, Receipt), Error> {
        let (mut count, mut range) = (0, self.source.range.clone());
        loop {
            let request = v1::ScanSlicesRequest { count_only: true, ..partition.request(&range) };
            let read = self.source.read(request).await?;
            count += read.count;
            match read.remaining {
                Some(remaining) => range = remaining,
                None => return Ok((count, read.receipt)),
            }
        }
    }
}

impl IntoFuture for Count {
    type Output = Result<KeyCount, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        if self.source.client.is_forwarding() {
            return Box::pin(self.source.count_at_endpoint());
        }
        let is_all = self.source.range.is_all();
        Box::pin(self.run(is_all))
    }
}
