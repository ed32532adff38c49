//! A node is down while more is overwritten than the logs hold. The run measures the cost of its return.
//!
//! An open loop of puts and gets runs through three spans: before the node starts, while it is refilled, and afterwards.
//! The node leads no group meanwhile, so that the waits are not those of a change of leader.
//!
//! Bounds: every group's state is sent once; no node needs 64 MiB more than when it was idle; the 99th percentile
//! of the waits is at most twice that of the calmer other span; no operation fails, and the replicas are equal.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::{Env, Random};
use anyhow::{Result, ensure};
use tokio::time::Instant;

use super::flood::{Flood, Volume};
use super::open_loop::OpenLoop;
use super::passed;
use crate::cluster::{Cluster, Layout, READY};
use crate::process::{WorkDir, wait_until};

const AWAY: u16 = 3;
const MORE_MIB: u64 = 64;
const SLOWER: u32 = 2;
/// Files of snapshots hold keys, versions and checksums beside the values: bytes for each key, at most.
const ROW_BYTES: u64 = 80;
/// The length of a span without a refill.
const SPAN: Duration = Duration::from_secs(5);
/// Nodes that write no more than this in a second are at rest.
const CALM_MIB: u64 = 20;
/// Between two looks at the nodes during the refill.
const LOOK: Duration = Duration::from_millis(250);

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The binary.
    pub program: PathBuf,
    /// The puts while the node is down. Every key has a value before.
    pub volume: Volume,
    /// Operations a second of the open loop.
    pub rate: u64,
    /// A folder on another device for the data of the returning node, which otherwise shares the disk of the others.
    pub away_dir: Option<PathBuf>,
}

/// Runs the scenario.
///
/// # Errors
/// When a bound does not hold, or the run itself fails.
pub async fn run(options: &Options) -> Result<()> {
    let away = options.away_dir.as_ref().map(|dir| WorkDir::new_in(dir, "refill")).transpose()?;
    let folders = away.iter().map(|dir| (AWAY, dir.path().to_owned())).collect();
    let layout = Layout { folders, ..Layout::default() };
    let mut cluster = Cluster::start_as(&options.program, "refill", &layout).await?;
    Box::pin(drive(&mut cluster, options)).await.inspect_err(|_| cluster.keep())
}

async fn drive(cluster: &mut Cluster, options: &Options) -> Result<()> {
    let (env, client, volume) = (Env::real()?, cluster.warm_client().await?, options.volume);
    let first = Volume { puts: volume.keys, ..volume };
    Flood::start(&env, client.clone(), first, 1).await?.ended().await?;
    client.admin().pause_rebalance(true, false).await?;
    let idle_away = cluster.gauges(AWAY)?.resident_mib;
    cluster.kill(AWAY)?;
    let flood = Flood::start(&env, client.clone(), volume, 2).await?;
    flood.ended().await?;

    let load = OpenLoop::start(&env, client.clone(), options.rate, Random::seeded(1));
    let before = at_rest(&env, cluster, &[1, 2], &load).await?;
    let idle = [cluster.gauges(1)?.resident_mib, cluster.gauges(2)?.resident_mib, idle_away];
    let began = Instant::now();
    cluster.start_node(AWAY)?;
    let peaks = refilled(cluster, &client).await?;
    let (took, during) = (began.elapsed(), load.begin_span());
    let after = at_rest(&env, cluster, &[1, 2, AWAY], &load).await?;
    load.finish().await?;

    let mut sent = 0;
    for node in cluster.nodes() {
        sent += cluster.metric(node, "annulus_move_state_sent_bytes_total").await?;
    }
    let live = volume.keys * (volume.value_bytes + ROW_BYTES);
    println!(
        "{} MiB overwritten, {} MiB live: {} MiB of snapshots sent, back after {took:.1?}",
        (flood.done() * volume.value_bytes) >> 20,
        live >> 20,
        sent >> 20
    );
    println!(
        "p99 before {before:.1?}, during {:.1?}, after {after:.1?}; longest {during}",
        during.p99
    );
    println!("MiB resident by node: idle {idle:?}, during the refill at most {peaks:?}");
    println!("{} keys read back, nothing acknowledged is lost", flood.check().await?);
    for group in &client.routes().await?.groups {
        let compared = client.admin().verify(group.id.0).await?;
        let digest = compared.leader.unwrap_or_default().digest;
        let equal = compared.others.iter().filter(|other| other.digest == digest).count();
        ensure!(equal == 2, "the replicas of group {} are not equal", group.id);
    }
    ensure!(sent > 0, "the logs held everything, and no snapshot was sent: raise --puts");
    ensure!(sent <= live + live / 20, "a snapshot was sent more than once");
    let is_flat = idle.iter().zip(&peaks).all(|(idle, peak)| *peak <= idle + MORE_MIB);
    ensure!(is_flat, "a node needed more than {MORE_MIB} MiB above idle");
    ensure!(
        during.p99 <= before.min(after) * SLOWER,
        "p99 is more than {SLOWER} times that at rest"
    );
    Ok(())
}

/// The 99th percentile of a span that begins when the engines of these nodes have finished their compactions.
async fn at_rest(env: &Env, cluster: &Cluster, nodes: &[u16], load: &OpenLoop) -> Result<Duration> {
    let written =
        || nodes.iter().map(|node| Ok(cluster.gauges(*node)?.written_mib)).sum::<Result<u64>>();
    let is_calm = || async {
        let before = written()?;
        passed(env, Duration::from_secs(1)).await?;
        anyhow::Ok(written()? - before <= CALM_MIB)
    };
    wait_until("compactions end; a lower --rate helps", 3 * READY, || async {
        is_calm().await.is_ok_and(|is| is)
    })
    .await?;
    load.begin_span();
    passed(env, SPAN).await?;
    Ok(load.begin_span().p99)
}

/// The applied index of each group at a node; empty if it does not answer.
async fn applied(client: &Client, node: u16) -> BTreeMap<u64, u64> {
    let nodes = client.status(false).await.unwrap_or_default().nodes.into_iter();
    let own = nodes.filter(|own| own.info.as_ref().is_some_and(|info| info.id == u32::from(node)));
    own.flat_map(|own| own.replicas).map(|held| (held.group, held.applied_index)).collect()
}

/// Waits until the node has applied what the others have now. Returns the most memory of each node meanwhile, MiB.
async fn refilled(cluster: &Cluster, client: &Client) -> Result<Vec<u64>> {
    wait_until("the node serves", READY, || async { !applied(client, AWAY).await.is_empty() })
        .await?;
    let mut wanted = applied(client, 1).await;
    ensure!(!wanted.is_empty(), "node 1 does not answer");
    let mut peaks = vec![0; cluster.nodes().len()];
    let mut looks = tokio::time::interval(LOOK);
    let end = Instant::now() + 10 * READY;
    while !wanted.is_empty() {
        ensure!(looks.tick().await < end, "{} groups are not refilled", wanted.len());
        for (node, peak) in cluster.nodes().zip(&mut peaks) {
            *peak = cluster.gauges(node)?.resident_mib.max(*peak);
        }
        let reached = applied(client, AWAY).await;
        wanted.retain(|group, index| reached.get(group) < Some(index));
    }
    Ok(peaks)
}
