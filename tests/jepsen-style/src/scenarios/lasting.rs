//! Keeps one fault in place, and checks that the cluster serves despite it.
//!
//! Each fault gets a new cluster of three nodes and is never healed. It hits node 1, which leads a data group and the
//! manager. One client routes directly, and one per node has its calls forwarded there (`calls`). The faults
//! that only slow the node down have their own callers and criteria (`slow_node`).
//!
//! # Pass criteria
//!
//! - Every kind of call succeeds within 15 s of the fault, and none fails afterwards. Backups start at that time.
//! - Node 1 is exempt while it fails `/readyz?serving`, except after a broken link. The others must pass that check.
//! - No acknowledged write is lost.
//! - Leaders hand over because of a broken link or a closed port. No other fault counts as a broken link.
//! - In a further cluster, a node with a hung disk stays within its memory bound while more than that is written.

mod calls;
mod slow_node;

use std::ffi::OsString;
use std::fmt;
use std::time::Duration;

use annulus_client::Client;
use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum, value_parser};
use tokio::time::Instant;

use self::calls::{Caller, MAX_RESUME, Way};
use super::setup::{Seed, Volume, on_cluster};
use crate::cluster::{Cluster, Layout, READY};
use crate::faults::{links, packet_loss, small_disk, status};
use crate::load::{Load, Spec};
use crate::process::{WorkDir, ticker, wait_for, wait_until};
use crate::program::Program;
use crate::proxy::Cut;
use crate::unsynced::Unsynced;

const VICTIM: u16 = 1;
/// The other end of the broken link.
const PEER: u16 = 2;
/// Few shards keep the repeated watches and backups cheap.
const SHARDS: u32 = 16;
/// The `memory` setting. It is small, so that the writes exceed it before a node with a hung disk exits after 30 s.
const MEMORY_MIB: u64 = 128;
const MAX_PEAK_MIB: u64 = MEMORY_MIB * 3 / 2;
const ROUND_TRIP: Duration = Duration::from_millis(100);
const LARGE_WRITES: Volume = Volume { keys: 48, value_bytes: 256 << 10, clients: 6 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// No traffic passes between two nodes
    BrokenLink,
    /// A node accepts no peer connections, but still dials out
    ClosedPort,
    /// A node gets SIGKILL
    DeadNode,
    /// A node gets SIGSTOP
    PausedNode,
    /// All disk writes of a node block; needs a C compiler and a dynamically linked binary
    HungDisk,
    /// A node has too little space to accept log entries; needs user namespaces
    FullDisk,
    /// Slow: a node runs for 10 ms in every 100 ms
    StarvedNode,
    /// Slow: round trips to a node take at least 100 ms
    SlowNetwork,
    /// Slow: a node loses 20% of its packets; needs user namespaces, ip and iptables
    PacketLoss,
    /// Slow: a node's table reads take 200 ms; needs the same as hung-disk
    SlowReads,
    /// Slow: a node's table reads block; needs the same as hung-disk
    HungReads,
    /// Slow: a node's syncs take 500 ms; needs the same as hung-disk
    SlowSyncs,
}

/// The faults that take a node or a link out of service. All others are slow faults.
const OUTAGES: &[Fault] = &[
    Fault::BrokenLink,
    Fault::ClosedPort,
    Fault::DeadNode,
    Fault::PausedNode,
    Fault::HungDisk,
    Fault::FullDisk,
];

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    program: Program,
    /// Faults to test, each on its own cluster [default: all but the slow ones]
    #[arg(long, value_name = "NAME,...", value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Nodes in the cluster of a slow fault
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(3..=5))]
    nodes: u16,
    /// How long each fault stays; hung reads always stay for 28 s, and other slow faults for at least 40 s
    #[arg(long, value_name = "N", default_value_t = 45, value_parser = value_parser!(u64).range(20..=600))]
    seconds: u64,
    #[command(flatten)]
    seed: Seed,
}

impl Options {
    /// The command line that tests only `fault`.
    fn arguments_for(&self, fault: Fault) -> Result<Vec<OsString>> {
        let Self { program, faults: _, nodes, seconds, seed } = self;
        let seed = seed.get();
        let words = format!(
            "lasting --faults {fault} --nodes {nodes} --seconds {seconds} --seed {seed} --program"
        );
        Ok(words.split(' ').map(OsString::from).chain([program.find()?.into_os_string()]).collect())
    }
}

pub async fn run(options: &Options) -> Result<()> {
    let faults = if options.faults.is_empty() { OUTAGES } else { &options.faults };
    let mut failed = Vec::new();
    for &fault in faults {
        if let Err(error) = Box::pin(check(fault, options)).await {
            println!("{fault} failed: {error:#}");
            failed.push(fault.to_string());
        }
    }
    ensure!(failed.is_empty(), "the checks failed for {}", failed.join(", "));
    Ok(())
}

async fn check(fault: Fault, options: &Options) -> Result<()> {
    if fault == Fault::PacketLoss && !packet_loss::is_isolated() {
        return packet_loss::run_isolated(&options.arguments_for(fault)?);
    }
    if !OUTAGES.contains(&fault) {
        return Box::pin(slow_node::check(fault, options)).await;
    }
    println!("{fault}, for {} s:", options.seconds);
    let rig = Rig::prepare(fault, &options.program)?;
    on_cluster(&rig.program, "lasting", rig.layout.clone(), async |cluster| {
        check_calls(cluster, &rig, options).await
    })
    .await?;
    if fault != Fault::HungDisk {
        return Ok(());
    }
    // The large writes saturate a small machine, which would distort the times of the other calls.
    let rig = Rig::prepare(fault, &options.program)?;
    on_cluster(&rig.program, "lasting-memory", rig.layout.clone(), async |cluster| {
        check_memory(cluster, &rig).await
    })
    .await
}

/// The setup that one cluster needs for a fault.
struct Rig {
    fault: Fault,
    program: Program,
    layout: Layout,
    unsynced: Option<Unsynced>,
    _dir: WorkDir,
}

impl Rig {
    fn prepare(fault: Fault, program: &Program) -> Result<Self> {
        let dir = WorkDir::new("lasting-disk")?;
        let variables = vec![("ANNULUS_MEMORY".to_owned(), format!("{MEMORY_MIB}MiB"))];
        let mut layout = Layout { shards: SHARDS, lanes: 1, variables, ..Layout::default() };
        let mut program = program.find()?;
        let mut unsynced = None;
        match fault {
            Fault::BrokenLink | Fault::ClosedPort | Fault::SlowNetwork => layout.proxied = true,
            Fault::DeadNode | Fault::PausedNode | Fault::StarvedNode | Fault::PacketLoss => {}
            Fault::HungDisk | Fault::SlowReads | Fault::HungReads | Fault::SlowSyncs => {
                // Every node loads the library, but it affects only this directory.
                let data = dir.path().join("data");
                let library = unsynced.insert(Unsynced::begin(dir.path())?);
                layout.variables.extend(library.variables(&data));
                layout.data_dirs.insert(VICTIM, data);
            }
            Fault::FullDisk => program = small_disk::wrap(&program, dir.path())?,
        }
        Ok(Self { fault, program: Program::at(&program), layout, unsynced, _dir: dir })
    }

    fn inject(&self, cluster: &mut Cluster) -> Result<()> {
        let proxy = cluster.proxy().context("the cluster has no proxy");
        match self.fault {
            Fault::BrokenLink => {
                proxy?.cut(&[(VICTIM, PEER), (PEER, VICTIM)], Cut::Hold);
                cluster.ensure_no_bypass()
            }
            Fault::ClosedPort => {
                proxy?.close_port(VICTIM);
                cluster.ensure_no_bypass()
            }
            Fault::DeadNode => cluster.kill(VICTIM),
            Fault::PausedNode => cluster.pause(VICTIM),
            Fault::HungDisk => self.inject_into_disk("stall"),
            Fault::FullDisk => small_disk::fill(cluster, VICTIM),
            // These need continuous work, which `slow_node` does.
            Fault::StarvedNode | Fault::PacketLoss => Ok(()),
            Fault::SlowNetwork => {
                let links = cluster.nodes().flat_map(|peer| [(VICTIM, peer), (peer, VICTIM)]);
                proxy?.cut(&Vec::from_iter(links), Cut::Delay(ROUND_TRIP / 2));
                cluster.ensure_no_bypass()
            }
            Fault::SlowReads => self.inject_into_disk("slow-reads"),
            Fault::HungReads => self.inject_into_disk("hung-reads"),
            Fault::SlowSyncs => self.inject_into_disk("slow-syncs"),
        }
    }

    fn inject_into_disk(&self, fault: &str) -> Result<()> {
        let unsynced = self.unsynced.as_ref().context("no library was preloaded")?;
        unsynced.check_loaded()?;
        unsynced.set_fault(fault, true)
    }
}

/// Waits until every node leads a data group, and the victim also leads the manager.
async fn place_leaders(cluster: &Cluster, client: &Client) -> Result<()> {
    cluster.wait_homes(client).await?;
    wait_for("the victim leads the manager", READY, || async {
        let leaders = status::leaders(&client.status(false).await?);
        let is_leader = leaders.get(&0).is_some_and(|(node, _)| *node == u32::from(VICTIM));
        if !is_leader {
            client.admin().move_leader(0, VICTIM.into(), false).await?;
        }
        ensure!(is_leader, "the transfer has not finished");
        Ok(())
    })
    .await
}

async fn check_calls(cluster: &mut Cluster, rig: &Rig, options: &Options) -> Result<()> {
    let client = cluster.warm_client().await?;
    let mut ways = vec![Way::direct(cluster).await?];
    for node in cluster.nodes() {
        // A new node passes this check a moment after it is ready.
        wait_until("the node serves", READY, || cluster.is_serving(node)).await?;
        let may_drop_out = node == VICTIM && rig.fault != Fault::BrokenLink;
        ways.push(Way::forwarded(cluster, node, may_drop_out).await?);
    }
    let callers = Caller::prepare_all(cluster, &ways).await?;
    let spec = Spec { seed: options.seed.get(), ..Spec::inserts() }.every_ms(250);
    let mut load = Load::start(spec, ways.iter().map(|way| way.client.clone()).collect());
    load.wait_for_ops(20).await?;
    place_leaders(cluster, &client).await?;

    rig.inject(cluster)?;
    let length = Duration::from_secs(options.seconds);
    let served = Box::pin(calls::check(cluster, &ways, callers, length)).await;
    // A lost write is the worse finding, so it is reported first.
    load.finish(&client).await?;
    served?;
    match rig.fault {
        Fault::BrokenLink | Fault::ClosedPort => links::ensure_handed_over(cluster),
        _ => links::ensure_none_broken(cluster),
    }
}

/// Writes three times the memory bound, or until the victim exits.
async fn check_memory(cluster: &mut Cluster, rig: &Rig) -> Result<()> {
    let client = cluster.warm_client().await?;
    place_leaders(cluster, &client).await?;
    let mut flood = LARGE_WRITES.flood(&client).await?;
    let mut peak_mib = cluster.peak_mib(VICTIM)?;
    rig.inject(cluster)?;
    flood.resume();
    let began = Instant::now();
    let mut ticks = ticker(Duration::from_millis(100));
    let mut written_mib = 0;
    while written_mib < 3 * MAX_PEAK_MIB && began.elapsed() < READY {
        ticks.tick().await;
        let Ok(current_mib) = cluster.peak_mib(VICTIM) else { break };
        peak_mib = current_mib;
        written_mib = (flood.total().succeeded * LARGE_WRITES.value_bytes) >> 20;
    }
    println!(
        "{written_mib} MiB were written in {:.1?}; node {VICTIM} used at most {peak_mib} MiB, limit {MAX_PEAK_MIB}",
        began.elapsed()
    );
    flood.finish(&client).await?;
    ensure!(peak_mib <= MAX_PEAK_MIB, "node {VICTIM} used {peak_mib} MiB, limit {MAX_PEAK_MIB}");
    let slowest = Duration::from_micros(flood.total().longest_us);
    println!("the slowest large write took {slowest:.1?}");
    ensure!(slowest <= MAX_RESUME, "a large write took {slowest:.1?}, limit {MAX_RESUME:?}");
    ensure!(
        written_mib > MAX_PEAK_MIB,
        "only {written_mib} MiB were written while the disk hung, so the run proves nothing about memory"
    );
    Ok(())
}
