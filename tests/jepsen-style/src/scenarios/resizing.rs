//! The load and the pass criteria that `moves` and `growth` share.
//!
//! Each client gets, puts and increments its own preloaded keys. Optional *probes* write one more key per group
//! continuously, to measure how long a leader change blocks writes. Their failures count like any others.

use std::fmt;
use std::time::Duration;

use annulus_client::{Client, StatusReply};
use anyhow::{Context as _, Result, ensure};

use super::setup::Seed;
use crate::cluster::{Cluster, READY};
use crate::faults::{status, waits};
use crate::load::{Count, Counters, Keys, Load, Op, Spec, tags_by_group};

/// The deadline of a request, plus the overrun that is allowed on a busy machine.
const MAX_LATENCY: Duration = Duration::from_secs(6);
const MIN_VALUE_BYTES: usize = 16;
/// Minimum number of calls per client between start and stop. A few hundred are typical.
const MIN_CALLS: u64 = 20;
/// Counters per client.
const COUNTERS: u64 = 64;

/// Validates the options and describes the load.
pub fn spec(keys: u64, value_bytes: usize, clients: u64, seed: Seed) -> Result<Spec> {
    ensure!(
        keys >= clients,
        "--keys must be at least the number of clients ({clients}), got {keys}"
    );
    ensure!(
        value_bytes >= MIN_VALUE_BYTES,
        "--value-bytes must be at least {MIN_VALUE_BYTES}, got {value_bytes}"
    );
    let mix = vec![(Op::Get, 5), (Op::Put, 3), (Op::Increment, 2)];
    let counters = Counters::PerCaller(COUNTERS);
    Ok(Spec { mix, counters, value_bytes, ..Spec::steady(keys, seed.get()) })
}

pub struct Workload {
    pub load: Load,
    /// Has no callers before [`Workload::add_probes`].
    pub probes: Load,
    clients: Vec<Client>,
    /// Each client's counters when the load was last resumed.
    resumed: Vec<annulus_client::Stats>,
    /// The calls and retries of the clients in all completed steps, as the client library counts them.
    pub calls: u64,
    pub retries: u64,
}

impl Workload {
    /// Connects the clients and writes every key once.
    pub async fn preload(cluster: &Cluster, spec: &Spec, clients: u64) -> Result<Self> {
        let clients = cluster.clients(clients).await?;
        let load = Load::new(spec.clone(), clients.clone());
        load.preload().await?;
        let probes = Load::new(Spec::inserts(), Vec::new());
        Ok(Self { load, probes, clients, resumed: Vec::new(), calls: 0, retries: 0 })
    }

    /// Adds one probe per group, and returns their number.
    pub async fn add_probes(&mut self, cluster: &Cluster) -> Result<u64> {
        let tags = tags_by_group(&*cluster.client().await?.routes().await?);
        let groups = tags.len() as u64;
        let spec = Spec { prefix: "probe-", keys: Keys::Owned(groups), tags, ..Spec::inserts() };
        self.probes = Load::new(spec, cluster.clients(groups).await?);
        self.probes.preload().await?;
        Ok(groups)
    }

    pub fn keys(&self) -> u64 {
        (self.load.written_keys() + self.probes.written_keys()) as u64
    }

    pub fn total(&self) -> Count {
        self.load.total().plus(&self.probes.total())
    }

    pub fn resume(&mut self) {
        self.resumed = self.clients.iter().map(Client::stats).collect();
        self.load.resume();
        self.probes.resume();
    }

    /// Stops the load, waits until `nodes` have no orphans, and reads back every key. Fails if a client made too few
    /// calls or the key counts of the shard leaders differ from the writes. Wrong values fail only the verdict.
    pub async fn end_step(&mut self, cluster: &Cluster, nodes: &[u16]) -> Result<()> {
        tokio::try_join!(self.load.stop(), self.probes.stop())?;
        for (now, before) in self.clients.iter().map(Client::stats).zip(&self.resumed) {
            let calls = now.calls - before.calls;
            ensure!(calls >= MIN_CALLS, "a client made only {calls} calls, need {MIN_CALLS}");
            self.calls += calls;
            self.retries += now.retries - before.retries;
        }
        waits::no_orphans(cluster, nodes).await?;
        cluster.wait_ready().await?;
        let reader = cluster.client().await?;
        self.load.read_back(&reader).await?;
        self.probes.read_back(&reader).await?;
        let count = |it: &StatusReply| status::live_keys(it).context("a shard has no leader");
        let held =
            waits::until(&reader, "every leader reports its key count", READY, count).await?;
        let keys = self.keys();
        ensure!(held == keys, "{keys} keys were written, but the shard leaders hold {held}");
        Ok(())
    }

    /// Prints the first failed requests, and reports every violated criterion, including those in `violated`.
    pub fn verdict(&self, mut violated: Vec<String>) -> Result<()> {
        for load in [&self.load, &self.probes] {
            load.stats().failures.iter().for_each(|failure| eprintln!("{failure}"));
            violated.extend(load.anomalies().ensure_none().err().map(|error| error.to_string()));
        }
        let longest = Duration::from_micros(self.total().longest_us);
        if longest > MAX_LATENCY {
            violated.push(format!("a request exceeded its deadline: it took {longest:?}"));
        }
        ensure!(violated.is_empty(), "{}", violated.join("; "));
        println!("all pass criteria are met");
        Ok(())
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { calls, retries, .. } = *self;
        let Count { rejected, unknown, longest_us, .. } = self.total();
        let (load, probes) = (self.load.anomalies(), self.probes.anomalies());
        write!(
            f,
            "{calls} requests, {} failed ({rejected} rejected, {unknown} unknown), {retries} retries ({:.3}%), the \
             slowest took {} ms; {} keys: {} lost, {} duplicated, {} wrong",
            rejected + unknown,
            retries as f64 * 100.0 / calls.max(1) as f64,
            longest_us / 1_000,
            self.keys(),
            load.lost + probes.lost,
            load.duplicated,
            load.wrong + probes.wrong
        )
    }
}
