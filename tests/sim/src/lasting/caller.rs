//! A caller that measures its rate and latency. It makes one call at a time, so one slow group holds up all its work.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use annulus_client::Client;
use annulus_types::NodeId;
use anyhow::Result;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::clients::find_cluster;
use crate::engine::COLD_PREFIX;
use crate::routes::client_addr;
use crate::world::World;

/// The shortest time between the starts of two calls.
const INTERVAL: Duration = Duration::from_millis(25);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Enough names to find a tag in every group.
const TAG_CANDIDATES: u32 = 500;

#[derive(Clone, Copy, Debug)]
pub(super) struct Speed {
    /// Counts only the calls that succeeded.
    pub(super) calls_per_s: f64,
    /// A call that failed counts as [`TIMEOUT`].
    pub(super) p99: Duration,
}

impl fmt::Display for Speed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} calls/s (p99 {} ms)", self.calls_per_s, self.p99.as_millis())
    }
}

pub(super) struct Caller {
    clients: Vec<Client>,
    /// One tag of each group.
    tags: Vec<String>,
}

impl Caller {
    /// Connects a client that routes its calls, and a forwarding client at each of `entry_nodes`.
    pub(super) async fn connect(world: &World, entry_nodes: &[NodeId]) -> Result<Self> {
        let mut clients = vec![Box::pin(find_cluster(world)).await];
        for node in entry_nodes {
            let builder = Client::builder().endpoints([client_addr(*node)]).env(world.env());
            clients.push(Box::pin(builder.forwarding().connect()).await?);
        }
        let mut by_group = BTreeMap::new();
        for number in 0..TAG_CANDIDATES {
            let tag = format!("{{{number}}}");
            by_group.entry(world.initial_route(tag.as_bytes()).group).or_insert(tag);
        }
        // A client's first write to a group takes longer, because it opens a writer.
        for client in &clients {
            for tag in by_group.values() {
                client.put(tag.clone(), "").await?;
            }
        }
        Ok(Self { clients, tags: by_group.into_values().collect() })
    }

    /// Makes calls for `span`.
    pub(super) async fn run(&self, world: &World, span: Duration) -> Speed {
        let began = Instant::now();
        let mut times = Vec::new();
        let mut successes = 0_u32;
        while times.is_empty() || began.elapsed() < span {
            let start = Instant::now();
            if let Ok(Ok(())) = timeout(TIMEOUT, Box::pin(self.call(world))).await {
                successes += 1;
                times.push(start.elapsed());
            } else {
                times.push(TIMEOUT);
            }
            sleep_until(start + INTERVAL).await;
        }
        times.sort_unstable();
        let speed = Speed {
            calls_per_s: f64::from(successes) / began.elapsed().as_secs_f64(),
            p99: times[(times.len() * 99).div_ceil(100) - 1],
        };
        world.trace.line("caller", speed);
        speed
    }

    /// Sends a put, or a get that needs the disk, through a random client to a random group.
    async fn call(&self, world: &World) -> Result<()> {
        let random = &world.random;
        let client = &self.clients[random.below(self.clients.len() as u64) as usize];
        let tag = &self.tags[random.below(self.tags.len() as u64) as usize];
        if random.below(2) == 0 {
            client.put(tag.clone(), "").await?;
            return Ok(());
        }
        let key = format!("{COLD_PREFIX}{tag}{}", random.u64());
        client.get(key.clone()).await?;
        for machine in world.machines() {
            let wait = machine.engine.cold_reads().take_wait(key.as_bytes());
            if let Some(wait) = wait {
                sleep(wait).await;
            }
        }
        Ok(())
    }
}
