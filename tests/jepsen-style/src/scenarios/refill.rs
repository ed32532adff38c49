//! Measures the cost of catching up a node that was down while more data was overwritten than the logs retain.
//!
//! An open loop of puts and gets is measured before, during and after the catch-up, which begins once the returning
//! node serves. That node leads no group, so leader changes do not affect the latencies.
//!
//! Pass criteria: each group's snapshot is sent once, no node uses more than 64 MiB above its idle memory, p90 during
//! the catch-up is at most 10 ms or twice the lower of the other two, no operation fails, and all replicas are equal.
//! The p99 is only reported. In a span of a few seconds, a single pause of the disk decides it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::Client;
use anyhow::{Result, ensure};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::MissedBound;
use super::setup::{Volume, on_cluster, positive};
use crate::cluster::{Cluster, Layout, READY};
use crate::load::{Load, Spec};
use crate::process::{WorkDir, wait_for, wait_until};
use crate::program::Program;

const AWAY: u16 = 3;
const MAX_EXTRA_MIB: u64 = 64;
const MAX_SLOWDOWN: u32 = 2;
/// A p90 up to this long always passes, because twice a normal one can be shorter than a scheduler's time slice.
const MIN_P90_BOUND: Duration = Duration::from_millis(10);
/// Upper bound on a snapshot's overhead per key, for the key, version and checksum.
const ROW_BYTES: u64 = 80;
/// Duration of the baseline measurements before and after the catch-up.
const SPAN: Duration = Duration::from_secs(5);
/// The nodes count as idle if together they write at most this many MiB per second.
const MAX_IDLE_WRITE_MIB: u64 = 20;
/// Polling interval during the catch-up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Number of puts
    #[arg(long, value_name = "N", default_value_t = 21_600, value_parser = positive())]
    puts: u64,
    #[command(flatten)]
    volume: Volume,
    /// Operations per second during the catch-up
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = positive())]
    rate: u64,
    /// Put the data of that node in this directory, such as one on another disk
    #[arg(long, value_name = "DIR")]
    away_dir: Option<PathBuf>,
}

pub async fn run(options: &Options) -> Result<()> {
    let away = options.away_dir.as_ref().map(|dir| WorkDir::new_in(dir, "refill")).transpose()?;
    let data_dirs = away.iter().map(|dir| (AWAY, dir.path().to_owned())).collect();
    let layout = Layout { data_dirs, ..Layout::default() };
    on_cluster(&options.program, "refill", layout, async |cluster| drive(cluster, options).await)
        .await
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let (client, volume) = (cluster.warm_client().await?, options.volume);
    let mut flood = volume.flood(&client).await?;
    flood.resume_for(volume.rounded(volume.keys));
    flood.join().await?;
    client.admin().pause_rebalance(true, false).await?;
    let idle_away = cluster.gauges(AWAY)?.resident_mib;
    cluster.kill(AWAY)?;
    flood.resume_for(volume.rounded(options.puts));
    flood.join().await?;

    let mut load = Load::start(Spec::open_loop(options.rate, 1), vec![client.clone()]);
    let before = baseline_p90(cluster, &[1, 2], &load).await?;
    let idle = [cluster.gauges(1)?.resident_mib, cluster.gauges(2)?.resident_mib, idle_away];
    cluster.start_node(AWAY)?;
    wait_until("the node is serving", READY, || async { !applied(&client, AWAY).await.is_empty() })
        .await?;
    // The start of a process takes CPU time from the other nodes, which a machine of its own would not.
    load.begin_span();
    let began = Instant::now();
    let peaks = wait_caught_up(cluster, &client).await?;
    let (took, during) = (began.elapsed(), load.begin_span());
    let after = baseline_p90(cluster, &[1, 2, AWAY], &load).await?;
    load.finish(&client).await?;
    load.ensure_no_failures()?;

    let mut sent = 0;
    for node in cluster.nodes() {
        sent += cluster.metric(node, "annulus_move_state_sent_bytes_total").await?;
    }
    let live = volume.keys * (volume.value_bytes + ROW_BYTES);
    println!(
        "{} MiB overwritten, {} MiB live: {} MiB of snapshots sent, caught up after {took:.1?}",
        (volume.rounded(options.puts) * volume.value_bytes) >> 20,
        live >> 20,
        sent >> 20
    );
    println!(
        "p90 latency before the catch-up {before:.1?}, during {:.1?}, after {after:.1?}",
        during.p90()
    );
    println!("p99 latency during the catch-up {:.1?}; max {during}", during.p99());
    println!("MiB resident by node: idle {idle:?}, peak during the catch-up {peaks:?}");
    flood.finish(&client).await?;
    for group in &client.routes().await?.groups {
        let compared = client.admin().verify(group.id.0).await?;
        let digest = compared.leader.unwrap_or_default().digest;
        let equal = compared.others.iter().filter(|other| other.digest == digest).count();
        ensure!(equal == 2, "the replicas of group {} are not equal", group.id);
    }
    ensure!(sent > 0, "no snapshot was sent because the logs retained everything; increase --puts");
    ensure!(sent <= live + live / 20, "a snapshot was sent more than once");
    let is_memory_bounded =
        idle.iter().zip(&peaks).all(|(idle, peak)| *peak <= idle + MAX_EXTRA_MIB);
    ensure!(is_memory_bounded, "a node used more than {MAX_EXTRA_MIB} MiB above its idle memory");
    let bound = MIN_P90_BOUND.max(before.min(after) * MAX_SLOWDOWN);
    ensure!(
        during.p90() <= bound,
        MissedBound(format!("p90 latency during the catch-up is more than {bound:.1?}"))
    );
    Ok(())
}

/// Waits for compactions on `nodes` to finish, then measures the baseline p90.
async fn baseline_p90(cluster: &Cluster, nodes: &[u16], load: &Load) -> Result<Duration> {
    let written =
        || nodes.iter().map(|node| Ok(cluster.gauges(*node)?.written_mib)).sum::<Result<u64>>();
    wait_for("compactions finish (try a lower --rate)", 3 * READY, || async {
        let before = written()?;
        sleep(Duration::from_secs(1)).await;
        let mib = written()? - before;
        ensure!(mib <= MAX_IDLE_WRITE_MIB, "the nodes write {mib} MiB/s");
        Ok(())
    })
    .await?;
    load.begin_span();
    sleep(SPAN).await;
    Ok(load.begin_span().p90())
}

/// Returns the applied index of each group on a node, or an empty map if the node does not respond.
async fn applied(client: &Client, node: u16) -> BTreeMap<u64, u64> {
    let nodes = client.status(false).await.unwrap_or_default().nodes.into_iter();
    let own = nodes.filter(|own| own.info.as_ref().is_some_and(|info| info.id == u32::from(node)));
    own.flat_map(|own| own.replicas).map(|held| (held.group, held.applied_index)).collect()
}

/// Waits until the returning node reaches node 1's current applied indexes. Returns each node's peak memory in MiB.
async fn wait_caught_up(cluster: &Cluster, client: &Client) -> Result<Vec<u64>> {
    let mut wanted = applied(client, 1).await;
    ensure!(!wanted.is_empty(), "node 1 does not respond");
    let mut peaks = vec![0; cluster.nodes().len()];
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    let end = Instant::now() + 10 * READY;
    while !wanted.is_empty() {
        ensure!(ticker.tick().await < end, "{} groups did not catch up in time", wanted.len());
        for (node, peak) in cluster.nodes().zip(&mut peaks) {
            *peak = cluster.gauges(node)?.resident_mib.max(*peak);
        }
        let reached = applied(client, AWAY).await;
        wanted.retain(|group, index| reached.get(group) < Some(index));
    }
    Ok(peaks)
}
