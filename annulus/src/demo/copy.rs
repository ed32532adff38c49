//! Imports files into the cluster, reads them back and compares them byte for byte.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Client, Consistency, NodeId, Receipt, Session};
use annulus_runtime::Env;
use futures_util::stream::{self, StreamExt as _};

use super::files::SourceFile;
use super::text::progress;

const CONCURRENCY: usize = 32;
const MAX_PUT_ATTEMPTS: u64 = 3;
/// How long a lagging replica may take to catch up, per key.
const LAG_TIMEOUT: Duration = Duration::from_secs(10);
const LAG_RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Imported {
    /// The number of files sent, acknowledged or not. Files are sent in list order.
    pub(super) files: usize,
    pub(super) bytes: u64,
    pub(super) us: u64,
    pub(super) retries: u64,
    /// One entry per failed file.
    pub(super) problems: Vec<String>,
}

/// Puts `files` in order through `session`, until `limit` expires.
pub(super) async fn import(
    env: &Env,
    session: &Session,
    files: &[SourceFile],
    limit: Duration,
) -> Imported {
    let clock = &env.clock;
    let began_us = clock.monotonic_us();
    let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
    let progress = progress("imported", files.len());
    let in_time = |_: &&SourceFile| {
        std::future::ready(clock.monotonic_us().saturating_sub(began_us) < limit_us)
    };
    let mut puts = stream::iter(files)
        .take_while(in_time)
        .map(|file| async move { (file, put(session, file).await) })
        .buffer_unordered(CONCURRENCY);
    let mut imported = Imported::default();
    while let Some((file, outcome)) = puts.next().await {
        progress.inc(1);
        imported.files += 1;
        imported.bytes += file.data.len() as u64;
        match outcome {
            Ok(retries) => imported.retries += retries,
            Err(problem) => imported.problems.push(problem),
        }
    }
    drop(puts);
    imported.us = clock.monotonic_us().saturating_sub(began_us);
    imported
}

/// Puts a file and returns the number of retries. Retrying after an unknown outcome is safe, because nobody else writes
/// this key.
async fn put(session: &Session, file: &SourceFile) -> Result<u64, String> {
    let mut retries = 0;
    loop {
        match session.put(file.key.clone(), file.data.clone()).await {
            Ok(_) => return Ok(retries),
            Err(error) if retries + 1 == MAX_PUT_ATTEMPTS => {
                return Err(format!("{}: {error}", file.key));
            }
            Err(_) => retries += 1,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadMode<'a> {
    /// Reads from the leader, which must return the latest acknowledged value.
    Linearizable,
    /// Reads from any replica that has applied this session's writes.
    Session(&'a Session),
    /// Reads from any replica within this staleness bound. All files must be older than the bound.
    Bounded(Duration),
    /// Reads from any replica, which may return stale data.
    Any,
    /// Like `Any`, but reads only from this node.
    AnyFrom(NodeId),
}

impl ReadMode<'_> {
    /// The mode in the syntax of `kvctl get --consistency`.
    pub(super) fn mode(self) -> String {
        match self {
            Self::Linearizable => "linearizable".to_owned(),
            Self::Session(_) => "session".to_owned(),
            Self::Bounded(limit) => format!("bounded:{}ms", limit.as_millis()),
            Self::Any | Self::AnyFrom(_) => "any".to_owned(),
        }
    }

    /// Whether the mode allows stale results.
    fn may_lag(self) -> bool {
        matches!(self, Self::Any | Self::AnyFrom(_))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReadBack {
    /// The number of files that were read back unchanged.
    pub(super) equal: u64,
    /// The number of files that were stale at first and matched after a retry.
    pub(super) late: u64,
    pub(super) us: u64,
    /// The highest staleness bound that a bounded read reported.
    pub(super) age_us_max: Option<u64>,
    /// Matching reads per serving node.
    pub(super) by_node: BTreeMap<NodeId, u64>,
    /// One entry per failed file.
    pub(super) problems: Vec<String>,
}

/// A read that returned the file's exact contents.
struct Equal {
    node: NodeId,
    /// Whether an earlier attempt returned stale data.
    is_late: bool,
    age_us: Option<u64>,
}

/// Reads `files` back and compares them.
pub(super) async fn read_back(
    env: &Env,
    client: &Client,
    files: &[SourceFile],
    how: ReadMode<'_>,
) -> ReadBack {
    let began_us = env.clock.monotonic_us();
    let progress = progress("read back", files.len());
    let mut reads = stream::iter(files)
        .map(|file| compare(env, client, file, how))
        .buffer_unordered(CONCURRENCY);
    let mut back = ReadBack::default();
    while let Some(outcome) = reads.next().await {
        progress.inc(1);
        match outcome {
            Ok(Equal { node, is_late, age_us }) => {
                back.equal += 1;
                back.late += u64::from(is_late);
                back.age_us_max = back.age_us_max.max(age_us);
                *back.by_node.entry(node).or_default() += 1;
            }
            Err(problem) => back.problems.push(problem),
        }
    }
    drop(reads);
    back.us = env.clock.monotonic_us().saturating_sub(began_us);
    back
}

async fn compare(
    env: &Env,
    client: &Client,
    file: &SourceFile,
    how: ReadMode<'_>,
) -> Result<Equal, String> {
    let began_us = env.clock.monotonic_us();
    let mut is_late = false;
    loop {
        let key = file.key.clone();
        let get = match how {
            ReadMode::Linearizable => client.get(key),
            ReadMode::Session(session) => session.get(key),
            ReadMode::Bounded(limit) => client.get(key).consistency(Consistency::Bounded(limit)),
            ReadMode::Any => client.get(key).consistency(Consistency::Any),
            ReadMode::AnyFrom(node) => {
                client.get(key).consistency(Consistency::Any).from_node(node)
            }
        };
        let problem = match get.await {
            Ok(found) => match &found.value {
                Some(value) if *value == file.data => {
                    let age_us = match how {
                        ReadMode::Bounded(limit) => {
                            Some(age_within(&found.receipt, limit, &file.key)?)
                        }
                        _ => None,
                    };
                    return Ok(Equal { node: found.receipt.node, is_late, age_us });
                }
                Some(value) => {
                    let (got, wrote) = (value.len(), file.data.len());
                    format!("wrote {wrote} bytes, but read {got} different bytes")
                }
                None => "was written, but is missing".to_owned(),
            },
            Err(error) => error.to_string(),
        };
        let waited_us = env.clock.monotonic_us().saturating_sub(began_us);
        if !how.may_lag() || u128::from(waited_us) > LAG_TIMEOUT.as_micros() {
            return Err(format!("{}: {problem}", file.key));
        }
        is_late = true;
        tokio::time::sleep(LAG_RETRY_INTERVAL).await;
    }
}

/// Returns the staleness bound that a read reported, or an error if it is missing or exceeds `limit`.
fn age_within(receipt: &Receipt, limit: Duration, key: &str) -> Result<u64, String> {
    match receipt.staleness_bound_us {
        Some(age_us) if u128::from(age_us) <= limit.as_micros() => Ok(age_us),
        Some(age_us) => Err(format!("{key}: the result may be {age_us} µs stale")),
        None => Err(format!("{key}: the receipt has no staleness bound")),
    }
}
