//! Measures one client with and without a near cache, on zipfian reads with 1 % writes.
//!
//! The two take turns on one cluster. Each cached measurement starts with an empty cache, so its misses count. This
//! does not use the common load generator, which validates every read and would cost more than a hit.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Cache, Client};
use annulus_load::Distribution;
use annulus_runtime::{Env, Random};
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::annulus::Annulus;
use crate::args;
use crate::host::Host;
use crate::round::{PREFIX, VALUE_BYTES};
use crate::table::{markdown, median, thousands};
use crate::usage::settle;

const KEYS: u64 = 10_000;
const VALUE: &[u8] = &[b'x'; VALUE_BYTES];
const WRITE_ONE_IN: u64 = 100;

/// Measures and prints the table.
pub async fn run(args: &args::Cache) -> Result<()> {
    let env = Env::real()?;
    let annulus = Annulus::start(&args.program).await?;
    let (client, length) = (annulus.patient().client, Duration::from_secs(args.seconds));
    let keys: Arc<[Bytes]> = (0..KEYS).map(|number| format!("{PREFIX}{number}").into()).collect();
    for keys in keys.chunks(500) {
        try_join_all(keys.iter().map(|key| client.put(key.clone(), VALUE).into_future())).await?;
    }
    let head = ["in flight", "without cache/s", "with cache/s", "ratio", "hits %"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for &in_flight in &args.in_flight {
        let [mut plain, mut cached, mut hits] = [const { Vec::new() }; 3];
        for _ in 0..args.rounds {
            settle(&env, "Annulus", &annulus.nodes.process_ids()).await?;
            let mut load = Load { client: client.clone(), cache: None, keys: Arc::clone(&keys) };
            plain.push(load.throughput(&env, in_flight, length).await?);
            let cache = client.cache(PREFIX).await?;
            load.cache = Some(cache.clone());
            cached.push(load.throughput(&env, in_flight, length).await?);
            let stats = cache.stats();
            hits.push(100.0 * stats.hits as f64 / (stats.hits + stats.misses) as f64);
        }
        eprintln!("{in_flight} in flight: {plain:.0?}/s and {cached:.0?}/s");
        let [plain, cached, hits] = [plain, cached, hits].map(|it| median(it).unwrap_or_default());
        let (ratio, hits) = (format!("{:.1}", cached / plain), format!("{hits:.1}"));
        rows.push(vec![in_flight.to_string(), thousands(plain), thousands(cached), ratio, hits]);
    }
    println!("\n{}", Host::read());
    println!("{KEYS} keys, medians across rounds: {}\n\n{}", args.rounds, markdown(&rows));
    Ok(())
}

#[derive(Clone)]
struct Load {
    client: Client,
    cache: Option<Cache>,
    keys: Arc<[Bytes]>,
}

impl Load {
    /// Returns the operations per second of `in_flight` callers.
    async fn throughput(&self, env: &Env, in_flight: usize, length: Duration) -> Result<f64> {
        let started = Instant::now();
        let caller = |_| self.clone().call(Random::seeded(env.random.u64()), started + length);
        let callers: JoinSet<_> = (0..in_flight).map(caller).collect();
        let operations = callers.join_all().await.into_iter().sum::<Result<u64>>()?;
        Ok(operations as f64 / started.elapsed().as_secs_f64())
    }

    /// Runs one operation at a time until `end`, and returns their number.
    async fn call(self, random: Random, end: Instant) -> Result<u64> {
        let mut operations = 0;
        while Instant::now() < end {
            operations += 1;
            let key = &self.keys[Distribution::Zipfian.pick(&random, KEYS) as usize];
            if random.below(WRITE_ONE_IN) == 0 {
                self.client.put(key.clone(), VALUE).await?;
                continue;
            }
            let value = match &self.cache {
                Some(cache) => cache.get(key).await?.value,
                None => self.client.get(key.clone()).await?.value,
            };
            ensure!(value.as_deref() == Some(VALUE), "wrong value for {key:?}");
        }
        Ok(operations)
    }
}
