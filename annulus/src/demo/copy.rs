//! Reads the imported files back from the cluster and compares them byte for byte.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_client::{Client, Consistency, Error, KeyRange, NodeId, Receipt, Session};
use annulus_runtime::Env;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use super::files::SourceFile;

const CONCURRENT_GETS: usize = 32;
/// How long a lagging replica may take to catch up.
const LAG_TIMEOUT: Duration = Duration::from_secs(10);
const LAG_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadMode<'a> {
    /// Scans the leaders, which must return the latest acknowledged values.
    Linearizable,
    /// Scans any replicas that have caught up with this session.
    Session(&'a Session),
    /// Scans any replicas within this staleness bound. All files must be older than the bound.
    Bounded(Duration),
    /// Scans any replicas, which may return stale data.
    Any,
    /// Like `Any`, but gets each key from this node.
    AnyFrom(NodeId),
}

impl ReadMode<'_> {
    /// The mode in the syntax of `kvctl scan --consistency`.
    pub(super) fn mode(self) -> String {
        match self {
            Self::Linearizable => "linearizable".to_owned(),
            Self::Session(_) => "session".to_owned(),
            Self::Bounded(limit) => format!("bounded:{}ms", limit.as_millis()),
            Self::Any | Self::AnyFrom(_) => "any".to_owned(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReadBack {
    /// The number of files that were read back unchanged.
    pub(super) equal: u64,
    /// Whether an earlier attempt returned stale data.
    pub(super) is_late: bool,
    pub(super) us: u64,
    /// The highest staleness bound that a read reported.
    pub(super) age_us_max: Option<u64>,
    /// The nodes that served the reads.
    pub(super) nodes: BTreeSet<NodeId>,
    pub(super) problems: Vec<String>,
}

/// Reads `files` back and compares them. A mode that allows stale results is retried until it matches.
pub(super) async fn read_back(
    env: &Env,
    client: &Client,
    files: &[SourceFile],
    how: ReadMode<'_>,
) -> ReadBack {
    let began_us = env.clock.monotonic_us();
    let mut is_late = false;
    loop {
        let back = match fetch(client, files, how).await {
            Ok((values, receipts)) => compare(files, &values, &receipts, how),
            Err(error) => ReadBack { problems: vec![error.to_string()], ..ReadBack::default() },
        };
        let us = env.clock.monotonic_us().saturating_sub(began_us);
        let may_lag = matches!(how, ReadMode::Any | ReadMode::AnyFrom(_));
        if back.problems.is_empty() || !may_lag || u128::from(us) > LAG_TIMEOUT.as_micros() {
            return ReadBack { is_late, us, ..back };
        }
        is_late = true;
        tokio::time::sleep(LAG_RETRY_INTERVAL).await;
    }
}

async fn fetch(
    client: &Client,
    files: &[SourceFile],
    how: ReadMode<'_>,
) -> Result<(BTreeMap<Bytes, Bytes>, Vec<Receipt>), Error> {
    let (mut values, mut receipts) = (BTreeMap::new(), Vec::new());
    let all = client.scan(KeyRange::all());
    let scan = match how {
        ReadMode::Linearizable => all,
        ReadMode::Session(session) => session.scan(KeyRange::all()),
        ReadMode::Bounded(limit) => all.consistency(Consistency::Bounded(limit)),
        ReadMode::Any => all.consistency(Consistency::Any),
        ReadMode::AnyFrom(node) => {
            let gets = stream::iter(files).map(|file| async move {
                let get = client.get(file.key.clone()).consistency(Consistency::Any);
                get.from_node(node).await.map(|found| (file, found))
            });
            let mut gets = gets.buffer_unordered(CONCURRENT_GETS);
            while let Some((file, found)) = gets.try_next().await? {
                values.extend(found.value.map(|value| (file.key.clone().into(), value)));
                receipts.push(found.receipt);
            }
            return Ok((values, receipts));
        }
    };
    let mut pages = scan.unordered().pages();
    while let Some(page) = pages.try_next().await? {
        values.extend(page.entries.into_iter().map(|entry| (entry.key, entry.value)));
        receipts.extend(page.receipts);
    }
    Ok((values, receipts))
}

fn compare(
    files: &[SourceFile],
    values: &BTreeMap<Bytes, Bytes>,
    receipts: &[Receipt],
    how: ReadMode<'_>,
) -> ReadBack {
    let problem = |SourceFile { key, data }: &SourceFile| match values.get(key.as_bytes()) {
        Some(value) if value == data => None,
        Some(value) => Some(format!(
            "{key}: wrote {} bytes, but read {} different bytes",
            data.len(),
            value.len()
        )),
        None => Some(format!("{key}: was written, but is missing")),
    };
    let mut problems: Vec<String> = files.iter().filter_map(problem).collect();
    let equal = (files.len() - problems.len()) as u64;
    let ages_us = || receipts.iter().map(|receipt| receipt.staleness_bound_us);
    if let ReadMode::Bounded(limit) = how
        && !ages_us().all(|age_us| age_us.is_some_and(|us| u128::from(us) <= limit.as_micros()))
    {
        problems.push("a receipt has no staleness bound, or one above the limit".to_owned());
    }
    let nodes = receipts.iter().map(|receipt| receipt.node).collect();
    ReadBack {
        equal,
        age_us_max: ages_us().max().flatten(),
        nodes,
        problems,
        ..ReadBack::default()
    }
}
