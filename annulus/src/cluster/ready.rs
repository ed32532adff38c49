//! Waits until a cluster is usable, without writing to it.
//!
//! The probe is a linearizable read of one key per shard. Like a write, such a read needs a leader that a majority has
//! just confirmed (R1). The keys need not exist.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, RoutingTable};
use annulus_runtime::Env;
use futures_util::stream::{self, StreamExt as _};

use super::POLL_INTERVAL;

const MAX_CONCURRENT_PROBES: usize = 64;

/// When a starting cluster became writable, as readings of the monotonic clock.
#[derive(Clone, Debug)]
pub struct Ready {
    pub table: Arc<RoutingTable>,
    /// When the first shard became writable.
    pub first_us: u64,
    /// When the last shard became writable.
    pub all_us: u64,
}

fn not_ready(reason: String) -> Error {
    Error::refused(ErrorKind::NotReady { reason })
}

struct Deadline<'a> {
    env: &'a Env,
    end_us: u64,
}

impl<'a> Deadline<'a> {
    fn new(env: &'a Env, limit: Duration) -> Self {
        let span_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        Self { env, end_us: env.clock.monotonic_us().saturating_add(span_us) }
    }

    fn left(&self) -> Duration {
        Duration::from_micros(self.end_us.saturating_sub(self.env.clock.monotonic_us()))
    }
}

/// Connects to a cluster. `endpoints` must list all nodes.
///
/// Waits until the routing table contains no other address, because nodes that restarted on new ports must first tell
/// each other. Returns the last error if `limit` expires.
pub async fn connect(env: &Env, endpoints: &[String], limit: Duration) -> Result<Client, Error> {
    let limit = Deadline::new(env, limit);
    loop {
        let error = match try_to_connect(env, endpoints).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        if limit.left().is_zero() {
            return Err(error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn try_to_connect(env: &Env, endpoints: &[String]) -> Result<Client, Error> {
    let builder = Client::builder().endpoints(endpoints.iter().cloned());
    let client = builder.env(env.clone()).connect().await?;
    let table = client.routes().await?;
    if let Some(moved) = table.nodes.iter().find(|node| !endpoints.contains(&node.addr)) {
        let (id, addr) = (moved.id, &moved.addr);
        return Err(not_ready(format!("the routing table still lists node {id} at {addr}")));
    }
    if table.shards.is_empty() {
        return Err(not_ready("the routing table is empty".to_owned()));
    }
    Ok(client)
}

/// Waits until every shard is writable. Returns the error of the first shard that is not ready within `limit`.
pub async fn wait_ready(env: &Env, client: &Client, limit: Duration) -> Result<Ready, Error> {
    let limit = Deadline::new(env, limit);
    let table = client.routes().await?;
    let keys = table.key_in_each_shard("probe");
    if keys.len() != table.shards.len() {
        return Err(not_ready("could not find a probe key for every shard".to_owned()));
    }
    let mut probes = stream::iter(keys)
        .map(|key| {
            let probe = client.get(key).deadline(limit.left());
            async move { probe.await }
        })
        .buffer_unordered(MAX_CONCURRENT_PROBES);
    let mut first_us = None;
    while let Some(answer) = probes.next().await {
        answer?;
        first_us.get_or_insert_with(|| env.clock.monotonic_us());
    }
    drop(probes);
    let all_us = env.clock.monotonic_us();
    Ok(Ready { table, first_us: first_us.unwrap_or(all_us), all_us })
}
