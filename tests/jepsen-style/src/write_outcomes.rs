//! Tracks the outcomes of writes to distinct keys, and verifies them against the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Client, Error, MayHaveApplied, Written};
use anyhow::Result;
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::checkers::acknowledged::{self, Findings};

/// Number of keys read back concurrently.
const READ_CONCURRENCY: usize = 64;
/// Deadline for reading back one key. The faults are over by then, so only an unhealthy cluster needs longer.
const READ_DEADLINE: Duration = Duration::from_secs(30);

/// Written keys and values, grouped by outcome.
#[derive(Debug, Default)]
pub(crate) struct WriteOutcomes {
    pub(crate) acknowledged: BTreeMap<String, String>,
    pub(crate) unknown: BTreeMap<String, String>,
    pub(crate) rejected: BTreeMap<String, String>,
}

impl WriteOutcomes {
    pub(crate) fn record(&mut self, key: String, value: String, outcome: &Result<Written, Error>) {
        let map = match outcome {
            Ok(_) => &mut self.acknowledged,
            Err(error) if error.may_have_applied == MayHaveApplied::No => &mut self.rejected,
            Err(_) => &mut self.unknown,
        };
        map.insert(key, value);
    }

    /// Every key that was written.
    pub(crate) fn keys(&self) -> Vec<String> {
        let outcomes = [&self.acknowledged, &self.unknown, &self.rejected];
        outcomes.into_iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Fails if `found` lacks an acknowledged write or contains a rejected one.
    pub(crate) fn check(&self, found: &BTreeMap<String, String>) -> Result<(), Findings> {
        acknowledged::check(&self.acknowledged, &self.unknown, &self.rejected, found)
    }
}

/// Reads `keys` linearizably and returns those that exist. Fails if a read fails or a value is not UTF-8.
pub(crate) async fn read_back(
    client: &Client,
    keys: Vec<String>,
) -> Result<BTreeMap<String, String>> {
    let reads = futures_util::stream::iter(keys).map(|key| async move {
        let read = client.get(key.clone()).deadline(READ_DEADLINE).await?;
        let value = read.value.map(|value| String::from_utf8(value.to_vec())).transpose()?;
        anyhow::Ok(value.map(|value| (key, value)))
    });
    reads
        .buffer_unordered(READ_CONCURRENCY)
        .try_filter_map(|read| async { Ok(read) })
        .try_collect()
        .await
}
