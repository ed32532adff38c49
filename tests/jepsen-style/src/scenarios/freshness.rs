//! Checks that session and bounded reads stay fresh, and are rarely rejected, during kills and moves.
//!
//! Each client is a session that writes its own keys and reads all keys. The guarantees are:
//! - `session`: a session sees everything that it has written or read, from any replica and in any mode (R5), and never
//!   gets `HistoryLost`.
//! - `bounded(1s)`: the read reflects every write acknowledged more than a second before it was sent, and its receipt
//!   confirms that bound (R4).
//! - Neither mode returns a value that was not written.
//!
//! For the first 20 s there are no faults, and `any` reads sample the followers' staleness bounds. Then faults
//! alternate with calm periods. A fault either kills and restarts a node, or moves replicas by adding, draining or
//! undraining a node. It lasts until 2 s after the cluster is ready, which for moves means finished and balanced.
//! Rejected reads, those that still fail after retrying within their deadline, are counted per phase.
//!
//! # Pass criteria
//!
//! - No read violates its guarantee.
//! - At most 1% of reads are rejected in each phase, except during kills.
//! - In the healthy cluster, the p99 of follower staleness bounds is at most 250 ms. A failed read or a missing bound
//!   counts as infinite.
//! - Between faults, followers serve at least a third of the reads of each mode. Otherwise the run proves nothing.
//!   Clients rotate through a group's members, so followers normally serve two thirds.
//!
//! All required read counts refer to successful reads. `tracking` records writes and read results, and `nemesis`
//! injects the faults.

mod nemesis;
mod tracking;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{
    Client, Consistency, Error, ErrorKind, Found, MayHaveApplied, NodeId, Role, Session,
};
use annulus_runtime::{Clock, Env, Random};
use anyhow::{Result, ensure};
use parking_lot::Mutex;

use self::nemesis::Nemesis;
use self::tracking::{Count, Key, Kind, Phase, Tally};
use crate::client_tasks::ClientTasks;
use crate::cluster::Cluster;
use crate::process::wait_until;
use crate::workloads::number_of;

const NODES: u16 = 3;
/// Raft groups per node. Few, so that a rebalance takes one minute instead of five.
const LANES: u32 = 2;
/// Number of keys that each client writes.
const KEYS_EACH: usize = 4;
/// Interval between a client's operations. Unpaced clients would saturate the machine and measure their own load.
const PACE: Duration = Duration::from_millis(5);
/// On average, one in this many operations is a write.
const WRITES_ONE_IN: u64 = 10;
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline of one read. It is shorter than any fault, so reads fail during an election.
const READ_DEADLINE: Duration = Duration::from_secs(1);
const BOUND: Duration = Duration::from_secs(1);
const BOUND_US: u64 = 1_000_000;
const HEALTHY: Duration = Duration::from_secs(20);
/// Interval between two samples of the followers' staleness bounds.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Limit for the p99 staleness bound of healthy followers.
const HEALTHY_BOUND_US: u64 = 250_000;
/// Between faults, followers must serve at least one in this many reads of each mode.
const FOLLOWERS_ONE_IN: u64 = 3;
/// Time allowed for the clients to complete a required number of reads.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Kills a node with SIGKILL and restarts it.
    Kill,
    /// Moves replicas by adding, draining or undraining a node.
    Moves,
}

impl Fault {
    /// Parses a comma-separated list of fault names, or `none`. Returns `None` for an unknown name.
    #[must_use]
    pub fn list(names: &str) -> Option<Vec<Self>> {
        if names == "none" {
            return Some(Vec::new());
        }
        let known = |name: &str| match name {
            "kill" => Some(Self::Kill),
            "moves" => Some(Self::Moves),
            _ => None,
        };
        names.split(',').map(known).collect()
    }
}

#[derive(Clone, Debug)]
pub struct Options {
    pub program: PathBuf,
    /// Minimum number of successful reads, half in each mode.
    pub reads: u64,
    /// Number of clients. Each is a session that runs a closed loop.
    pub clients: u64,
    /// The faults to inject in rotation.
    pub faults: Vec<Fault>,
    /// Random seed for keys and fault targets. Timing is not reproducible.
    pub seed: u64,
}

struct Shared {
    clock: Clock,
    stop: AtomicBool,
    phase: Mutex<Phase>,
    /// The keys in use. Each client writes `KEYS_EACH` consecutive ones.
    keys: Vec<Mutex<Arc<Key>>>,
    writes: AtomicU64,
    /// Number of writes with an unknown outcome. The key of such a write is never used again.
    unknown_writes: AtomicU64,
    tally: Mutex<Tally>,
}

/// A client: its session, and the highest value that it has seen for each key.
struct Reader {
    shared: Arc<Shared>,
    session: Session,
    seen: BTreeMap<String, u64>,
}

pub async fn run(options: &Options) -> Result<()> {
    ensure!(options.clients > 0, "--clients must be at least 1");
    let env = Env::real()?;
    let mut cluster =
        Cluster::start_with_lanes(&options.program, NODES, "freshness", LANES).await?;
    let outcome = drive(&env, &mut cluster, options).await;
    if outcome.is_err() {
        cluster.keep();
    }
    outcome
}

async fn drive(env: &Env, cluster: &mut Cluster, options: &Options) -> Result<()> {
    let random = Random::seeded(options.seed);
    let shared = Arc::new(Shared::new(env.clock.clone(), options.clients)?);
    let mut client_tasks = ClientTasks::new(&env.tasks);
    for index in 0..options.clients {
        let reader = Reader {
            shared: Arc::clone(&shared),
            session: cluster.client().await?.session(),
            seen: BTreeMap::new(),
        };
        client_tasks.add(reader.run(index, Random::seeded(options.seed.wrapping_add(index + 1))));
    }
    let bounds = shared.watch_followers(&cluster.client().await?, &random).await;
    shared.begin(Phase::Calm);
    let bound_us = bounds.report()?;
    Nemesis::new(&shared, random).run(cluster, options).await?;
    shared.stop.store(true, Ordering::Relaxed);
    client_tasks.join().await?;
    shared.verdict(options.reads)?;
    ensure!(
        bound_us <= HEALTHY_BOUND_US,
        "staleness bounds of healthy followers: p99 {bound_us} us, limit {HEALTHY_BOUND_US} us"
    );
    println!("no read was staler than guaranteed");
    Ok(())
}

impl Shared {
    fn new(clock: Clock, clients: u64) -> Result<Self> {
        let keys = usize::try_from(clients)? * KEYS_EACH;
        let key = |index: usize| Mutex::new(Arc::new(Key::new(format!("fresh-{index}-0"))));
        Ok(Self {
            clock,
            stop: AtomicBool::new(false),
            phase: Mutex::default(),
            keys: (0..keys).map(key).collect(),
            writes: AtomicU64::new(0),
            unknown_writes: AtomicU64::new(0),
            tally: Mutex::default(),
        })
    }

    fn key(&self, index: usize) -> Arc<Key> {
        Arc::clone(&self.keys[index].lock())
    }

    fn some_place(&self, random: &Random) -> usize {
        random.below(self.keys.len() as u64) as usize
    }

    /// Replaces the key at `index` with a new one, after a write with an unknown outcome.
    fn renew(&self, index: usize) {
        let suffix = self.unknown_writes.fetch_add(1, Ordering::Relaxed) + 1;
        *self.keys[index].lock() = Arc::new(Key::new(format!("fresh-{index}-{suffix}")));
    }

    fn begin(&self, phase: Phase) {
        *self.phase.lock() = phase;
    }

    fn now(&self) -> Phase {
        *self.phase.lock()
    }

    fn reads(&self, of: impl Fn(Phase, Kind) -> bool) -> Count {
        self.tally.lock().count(of)
    }

    /// Waits for `more` additional successful reads in the phases that `of` selects.
    async fn wait_for_reads(&self, more: u64, of: impl Fn(Phase) -> bool) -> Result<()> {
        let reads = || self.reads(|phase, _| of(phase)).succeeded;
        let until = reads() + more;
        wait_until("the clients complete more reads", PROGRESS_TIMEOUT, || async {
            reads() >= until
        })
        .await
    }

    /// Samples the staleness bounds that followers report.
    async fn watch_followers(&self, client: &Client, random: &Random) -> Bounds {
        let mut bounds = Bounds::default();
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let end_us = self.clock.monotonic_us() + HEALTHY.as_micros() as u64;
        while self.clock.monotonic_us() < end_us {
            ticker.tick().await;
            let name = self.key(self.some_place(random)).name.clone();
            let node = NodeId(random.below(u64::from(NODES)) as u32 + 1);
            let any = client.get(name).consistency(Consistency::Any).from_node(node);
            match any.deadline(READ_DEADLINE).await {
                Ok(found) if found.receipt.role == Role::Follower => {
                    match found.receipt.staleness_bound_us {
                        Some(bound_us) => bounds.known_us.push(bound_us),
                        None => bounds.unknown += 1,
                    }
                }
                Ok(_) => {}
                Err(_) => bounds.failed += 1,
            }
        }
        bounds
    }

    fn verdict(&self, min_reads: u64) -> Result<()> {
        let tally = self.tally.lock();
        for (name, phase) in Phase::ALL {
            let count = |kind: Kind| tally.count(|at, of| at == phase && of == kind);
            let (session, bounded) = (count(Kind::Session), count(Kind::Bounded));
            let errors: Vec<String> = tally
                .rejections
                .iter()
                .filter(|((at, _), _)| *at == phase)
                .map(|((_, error), times)| format!("{error} {times}"))
                .collect();
            println!(
                "{name}: {} session reads served, {}% by followers, {} rejected; {} bounded reads served, {}% by \
                    followers, {} rejected [{}]",
                session.succeeded,
                session.followers_percent(),
                session.rejected,
                bounded.succeeded,
                bounded.followers_percent(),
                bounded.rejected,
                errors.join(", ")
            );
        }
        println!(
            "{} writes, {} with an unknown outcome",
            self.writes.load(Ordering::Relaxed),
            self.unknown_writes.load(Ordering::Relaxed)
        );
        for violation in &tally.shown {
            println!("violation: {violation}");
        }
        ensure!(tally.violations == 0, "{} reads violated their guarantee", tally.violations);
        for kind in [Kind::Session, Kind::Bounded] {
            let succeeded = tally.count(|_, of| of == kind).succeeded;
            let wanted = min_reads.div_ceil(2);
            ensure!(
                succeeded >= wanted,
                "only {succeeded} {kind:?} reads succeeded, need {wanted}"
            );
            let calm = tally.count(|phase, of| (phase, of) == (Phase::Calm, kind));
            ensure!(
                calm.succeeded > 0 && calm.by_followers * FOLLOWERS_ONE_IN >= calm.succeeded,
                "followers served {} of {} {kind:?} reads between faults, need one in {FOLLOWERS_ONE_IN}",
                calm.by_followers,
                calm.succeeded
            );
        }
        for (name, phase) in Phase::ALL.into_iter().filter(|(_, phase)| *phase != Phase::Kill) {
            let count = tally.count(|at, _| at == phase);
            ensure!(
                count.rejected * 100 <= count.all(),
                "{name}: {} of {} reads were rejected, limit 1%",
                count.rejected,
                count.all()
            );
        }
        Ok(())
    }
}

/// Samples of the staleness bounds of healthy followers.
#[derive(Debug, Default)]
struct Bounds {
    known_us: Vec<u64>,
    unknown: u64,
    failed: u64,
}

impl Bounds {
    /// Returns a percentile of all samples in microseconds, or `u64::MAX` if that sample has no bound.
    fn percentile_us(&self, percent: u64) -> u64 {
        let samples = self.samples();
        let mut all_us = self.known_us.clone();
        all_us.resize(usize::try_from(samples).unwrap_or(usize::MAX), u64::MAX);
        all_us.sort_unstable();
        let index = (samples * percent / 100).min(samples.saturating_sub(1));
        all_us.get(usize::try_from(index).unwrap_or(usize::MAX)).copied().unwrap_or(u64::MAX)
    }

    /// Total number of samples, including failed reads and replies without a staleness bound.
    fn samples(&self) -> u64 {
        self.known_us.len() as u64 + self.unknown + self.failed
    }

    /// Prints the distribution and returns its p99 in microseconds.
    fn report(&self) -> Result<u64> {
        ensure!(!self.known_us.is_empty(), "no follower reported a staleness bound");
        let shown = |percent: u64| match self.percentile_us(percent) {
            u64::MAX => "unknown".to_owned(),
            bound_us => format!("{} ms", bound_us / 1000),
        };
        println!(
            "healthy: staleness bounds of {} `any` reads at followers: p50 {}, p99 {}, max {}; {} unknown, {} reads \
                failed",
            self.samples(),
            shown(50),
            shown(99),
            shown(100),
            self.unknown,
            self.failed
        );
        Ok(self.percentile_us(99))
    }
}

impl Reader {
    async fn run(mut self, client: u64, random: Random) {
        let own = client as usize * KEYS_EACH;
        let mut ticker = tokio::time::interval(PACE);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut turn = client;
        while !self.shared.stop.load(Ordering::Relaxed) {
            ticker.tick().await;
            if random.below(WRITES_ONE_IN) == 0 {
                self.write(own + random.below(KEYS_EACH as u64) as usize).await;
            } else {
                let kind = if turn.is_multiple_of(2) { Kind::Session } else { Kind::Bounded };
                turn += 1;
                self.read(self.shared.some_place(&random), kind).await;
            }
        }
    }

    async fn write(&mut self, index: usize) {
        let key = self.shared.key(index);
        let written = key.next();
        let put = self.session.put(key.name.clone(), written.to_string());
        match put.deadline(WRITE_DEADLINE).await {
            Ok(_) => {
                key.acknowledge(written, self.shared.clock.monotonic_us());
                self.shared.writes.fetch_add(1, Ordering::Relaxed);
                self.seen.insert(key.name.clone(), written);
            }
            Err(error) if error.may_have_applied == MayHaveApplied::No => {}
            Err(_) => self.shared.renew(index),
        }
    }

    async fn read(&mut self, index: usize, kind: Kind) {
        let (key, begin) = (self.shared.key(index), self.shared.now());
        let sent_us = self.shared.clock.monotonic_us();
        let seen = self.seen.get(&key.name).copied().unwrap_or(0);
        let (lower_bound, consistency) = match kind {
            Kind::Session => (seen, Consistency::Session),
            Kind::Bounded => {
                (key.lower_bound(sent_us.saturating_sub(BOUND_US)), Consistency::Bounded(BOUND))
            }
        };
        let get = self.session.get(key.name.clone()).consistency(consistency);
        let response = get.deadline(READ_DEADLINE).await;
        let phase = begin.until(self.shared.now());
        let checked = check_read(&key, kind, lower_bound, &response);
        if let Ok(Some(found)) = checked {
            self.seen.insert(key.name.clone(), found.max(seen));
        }
        let mut tally = self.shared.tally.lock();
        match &response {
            Ok(found) => tally.record_response(phase, kind, found.receipt.role),
            Err(error) => tally.rejected(phase, kind, error.kind.name()),
        }
        if let Err(problem) = checked {
            let name = &key.name;
            tally.violated(format!("{kind:?} read of {name} sent at {sent_us} us: {problem}"));
        }
    }
}

/// Validates one read. Returns the value read, `None` if the read was rejected, or a description of the violation.
fn check_read(
    key: &Key,
    kind: Kind,
    lower_bound: u64,
    response: &Result<Found, Error>,
) -> Result<Option<u64>, String> {
    let found = match response {
        Ok(found) => found,
        Err(Error { kind: ErrorKind::HistoryLost, .. }) => {
            return Err("the session got HistoryLost".to_owned());
        }
        Err(_) => return Ok(None),
    };
    let receipt = &found.receipt;
    let value_read = match &found.value {
        None => 0,
        Some(text) => number_of(found).ok_or_else(|| format!("{text:?} was never written"))?,
    };
    if value_read < lower_bound {
        return Err(format!("found {value_read}, expected {lower_bound} or later; {receipt:?}"));
    }
    if value_read > key.sent() {
        return Err(format!(
            "found {value_read}, but the last value sent is {}; {receipt:?}",
            key.sent()
        ));
    }
    let is_bound_confirmed =
        receipt.staleness_bound_us.is_some_and(|bound_us| bound_us <= BOUND_US);
    if kind == Kind::Bounded && !is_bound_confirmed {
        return Err(format!("the receipt does not confirm the staleness bound: {receipt:?}"));
    }
    Ok(Some(value_read))
}

#[cfg(test)]
mod tests;
