//! Measures the CPU time that live leases cost each node, and how soon the keys of dead owners disappear.
//!
//! Each lease has one key and is renewed by the client library. After the CPU measurement, some owners send a last
//! keep-alive and stop. A watch reports the deletion of their keys.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Client, KeyRange, Lease, WatchEvent};
use annulus_harness::cluster::READY;
use annulus_runtime::Env;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, timeout};

use crate::annulus::Annulus;
use crate::args::Leases;
use crate::host::Host;
use crate::round::PREFIX;
use crate::table::{markdown, median, thousands};
use crate::usage::busy_cores;

const GRANTS_IN_FLIGHT: usize = 256;
const DEAD_OWNERS: usize = 100;

/// Measures and prints the table.
pub async fn run(args: &Leases) -> Result<()> {
    let env = Env::real()?;
    let annulus = Annulus::start(&args.program).await?;
    let (client, ttl) = (&annulus.patient().client, Duration::from_secs(args.ttl_seconds));
    let grant = |number| async move {
        let (key, lease) = (Bytes::from(format!("{PREFIX}{number}")), client.lease(ttl).await?);
        client.put(key.clone(), "owner").lease(lease.id()).deadline(READY).await?;
        anyhow::Ok((key, lease))
    };
    let grants = stream::iter(0..args.leases).map(grant).buffer_unordered(GRANTS_IN_FLIGHT);
    let mut owners: Vec<(Bytes, Lease)> = grants.try_collect().await?;

    eprintln!("measuring {} leases for {} s", args.leases, args.seconds);
    let (period, processes) = (Duration::from_secs(args.seconds), annulus.nodes.process_ids());
    let cores =
        try_join_all(processes.chunks(1).map(|node| busy_cores(&env, node, period))).await?;
    let keys = client.count(KeyRange::prefix(PREFIX)).await?.count;
    ensure!(keys == args.leases, "only {keys} of {} keys survived", args.leases);
    let dead = owners.split_off(owners.len().saturating_sub(DEAD_OWNERS));
    let delays = timeout(ttl + READY, Box::pin(deletion_delays_ms(client, dead, ttl))).await;
    let delays = delays.context("the keys of dead owners did not disappear")??;
    owners.into_iter().for_each(|(_, lease)| lease.detach());

    let head = ["leases", "TTL s", "CPU % of each node", "deletion p50 ms", "deletion max ms"];
    let cpu: Vec<_> = cores.iter().map(|cores| format!("{:.1}", cores * 100.0)).collect();
    let max = delays.iter().copied().fold(f64::MIN, f64::max);
    let [p50, max] = [median(delays).unwrap_or_default(), max].map(|ms| format!("{ms:.0}"));
    let row =
        vec![thousands(args.leases as f64), args.ttl_seconds.to_string(), cpu.join(", "), p50, max];
    println!("\n{}\n{}", Host::read(), markdown(&[head.map(str::to_owned).to_vec(), row]));
    Ok(())
}

/// Returns the time from one TTL after each owner sent its last keep-alive until its key was deleted.
async fn deletion_delays_ms(
    client: &Client,
    dead: Vec<(Bytes, Lease)>,
    ttl: Duration,
) -> Result<Vec<f64>> {
    let mut watcher = client.watch_prefix(PREFIX).await?;
    let (mut renewed, mut delays) = (BTreeMap::new(), Vec::new());
    for (key, lease) in dead {
        let id = lease.id();
        lease.detach();
        renewed.insert(key, Instant::now());
        ensure!(client.keep_alive(id).await?.alive, "lease {id} ended early");
    }
    while !renewed.is_empty() {
        if let WatchEvent::Change(change) = watcher.next().await? {
            let sent = renewed.remove(&change.key).context("a live owner lost its key")?;
            delays.push((sent.elapsed().as_secs_f64() - ttl.as_secs_f64()) * 1e3);
        }
    }
    Ok(delays)
}
