//! The deterministic simulation: a whole cluster on one thread, in simulated time, driven by a seed.
//!
//! The production node and client code runs on simulated disks, networks, clocks and random numbers. One or three nodes
//! form a cluster, which grows to four or five and splits its groups; every fifth seed keeps fixed groups instead. Then
//! one node is drained, one is wiped and rejoins, and the manager is replaced. Groups merge before the first join and
//! after the drain. Meanwhile clients, scans, snapshots, backups, watches, leases, locks and transactions run,
//! processes are killed or paused, power and syncs fail, and links are partitioned or delayed. Disks fill up and
//! wall clocks jump. Half of the seeds corrupt engines or logs instead of wiping a node. Half of the clients route
//! their calls, and the others let any node forward them. Three of four seeds also change quotas and run a cache. One
//! in six has large and hot tags, which the manager balances.
//! Invariants are checked every 20 simulated milliseconds and at the end. One command replays a failing seed exactly.
//! With `--voters N` above 3, the cluster starts with N nodes and N replicas per group, and one node joins.
//! With `--overload`, slow syncs and a flood of writes also make the leaders refuse calls.
//!
//! Each seed then keeps one fault in place for a minute on a new cluster, and demands progress meanwhile (`lasting`).
//! A third cluster has small, unequal disks, which its repairs and moves must not fill (`tight_disks`).
//!
//! # Determinism
//!
//! Everything runs on one thread with tokio's paused clock, which advances only when all tasks are idle. The seed
//! determines tokio's `select!` order (`--cfg tokio_unstable`), openraft's random numbers (`crates/raft` scopes them
//! per group) and all other random numbers. The trace contains no memory addresses, thread ids or process ids.
//!
//! Other possible sources of nondeterminism:
//! - *Randomly seeded hash maps* in `server` (the keys of an entry), openraft (extensions) and axum (routes) are used
//!   only for lookups, so iteration order never matters. h2 keeps its streams in an index map, and all other maps in
//!   openraft and Annulus are ordered.
//! - *`std::time::Instant`*: h2 forgets a reset stream after one second of real time, and then responds to late frames
//!   for it. Two runs could differ if a network hold took a second of real time, but a hold of two simulated seconds
//!   normally takes less. hyper reads the clock only for keep-alive and adaptive windows, which are disabled.
//! - *`SystemTime`*: hyper uses it for the `date` header, whose compressed length varies. Nodes set the header from
//!   their own clock, except in the response to a call that timed out.
//! - *Process-wide counters*, such as tokio's task ids, never influence a decision.
//! - *Threads* are not used. The simulated engines need none, and a task drives the log.
//!
//! tokio's timers have millisecond resolution, so every event happens on a whole millisecond.
//!
//! # Limitations
//!
//! - Real disk engines do their own file I/O, so `engine` models their crash behaviour instead. Races between threads,
//!   command line flags and signals are not covered either; `tests/jepsen-style` runs real processes.
//! - A paused node has no network and no log, but its timers still fire.
//! - The manager is replaced only while all nodes are up and intact, and no move is in progress.
//! - No seed removes a node, changes a weight, or loses a majority permanently. Recovery, splits of large groups and
//!   the replacement of a dead node are tested only without random faults.
//! - A full disk fails writes to the log and to other files, but to the engine only in `tight_disks`.
//! - A hung disk stalls only the log. Slow and hung reads hold up only their caller, and no task of the node.
//! - Computing takes no time. A starved node sends and receives in bursts, whatever its load.
//! - Under other faults, no group has corrupt replicas on two nodes. Only holes in data hit several nodes in one run.
//!   Snapshot files are never corrupted. A cluster that splits loses a whole engine without its log only in a merge.
//! - Scans read pages far below the size limit. Counts and range deletes are not run.
//! - No shard has enough keys for the count of a prefix to take more than a few entries.
//! - An expired writer is not reported as a violation, although no writer should expire here.
//!
//! # Reading order
//!
//! 1. [`cli`], `plan` (derived from the seed) and `phases` (the sequence of a run).
//! 2. `world`, `machine` and `process`: the simulated cluster.
//! 3. `operator`, `faults`, `split_faults`, `merges`, `corruption` and `overload`: the disruptions. `clients`,
//!    `requests`, `scans`, `backups`, `coordination`, `usage` and `skew`: the workload.
//! 4. `observer`, `idle`, `final_checks` and `leftovers`, which run the checks in `invariants`.
//! 5. [`scenario`] and `wire`, which produce message traces for the documentation.
//! 6. `directed`, `merge_cases` and `copy_tests`: runs that follow a script instead of a seed.

mod backups;
pub mod cli;
mod clients;
mod coordination;
#[cfg(test)]
mod copy_tests;
mod corruption;
mod directed;
mod engine;
mod faults;
mod final_checks;
#[cfg(test)]
mod forwarding_tests;
#[cfg(test)]
mod growth_tests;
mod idle;
mod invariants;
mod lasting;
mod leftovers;
mod machine;
mod merge_cases;
mod merges;
mod observer;
mod operator;
mod overload;
mod phases;
mod plan;
mod process;
mod requests;
mod routes;
mod scans;
pub mod scenario;
mod skew;
mod split_faults;
mod tight_disks;
mod trace;
mod usage;
mod wire;
mod world;

use std::fmt;
use std::time::Duration;

use annulus_harness::flood::FloodCounts;
use anyhow::Context as _;
use tokio::runtime::RngSeed;

use routes::Size;
use trace::Trace;

pub use invariants::Violation;

/// Stack size of the simulation thread. Unoptimised futures are large.
const STACK_BYTES: usize = 32 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Determines every random choice.
    pub seed: u64,
    /// How long clients run under faults, in simulated time.
    pub active: Duration,
    /// The replication factor.
    pub voters: u32,
    /// How all workloads reach the cluster. By default, each has clients of both kinds.
    pub via: Option<Via>,
    /// Whether periods of overload are added to the seed's faults.
    pub has_overload: bool,
    /// Whether to print trace lines as they are recorded.
    pub prints: bool,
    /// A bug to plant, to show that a checker can fail.
    pub bug: Option<Bug>,
}

/// How a client reaches the node that executes its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// It sends the call there, using its routing table.
    Routed,
    /// It sends the call to any node, which forwards it.
    Forwarded,
}

impl Via {
    /// The value of `--via`.
    fn name(self) -> &'static str {
        match self {
            Self::Routed => "routed",
            Self::Forwarded => "forwarded",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// An engine's range read omits the row at its start.
    ScanSkipsStart,
    /// An engine does not store watch history, so a node can serve only the changes that it has in memory.
    HistoryIsLost,
    /// The nodes' clocks run twice as fast as the clients', so leases end after half their TTL.
    LeaseEndsEarly,
    /// An engine does not delete leased keys.
    LeasedKeyStays,
    /// Lock holders and transactions send their writes without a fence.
    FenceIsOmitted,
    /// An engine loses the first key of each log of the append workload.
    AppendLosesKey,
    /// An engine does not report the holes that it has mended, so a start sets no replica aside (E7).
    HoleIsIgnored,
}

impl Options {
    /// The default duration of the fault phase.
    pub const ACTIVE: Duration = Duration::from_secs(24);

    #[must_use]
    pub fn new(seed: u64) -> Self {
        let voters = Size::DEFAULT.voters;
        Self {
            seed,
            active: Self::ACTIVE,
            voters,
            via: None,
            has_overload: false,
            prints: false,
            bug: None,
        }
    }

    /// Returns the command that replays this run.
    #[must_use]
    pub fn replay(&self) -> String {
        let Self { seed, voters, .. } = self;
        let via = self.via.map(|via| format!(" --via {}", via.name())).unwrap_or_default();
        let overload = if self.has_overload { " --overload" } else { "" };
        if self.active == Self::ACTIVE {
            format!("cargo xtask sim --voters {voters}{via}{overload} --seed {seed} --trace")
        } else {
            let seconds = self.active.as_secs();
            format!(
                "cargo xtask sim --voters {voters}{via}{overload} --seed {seed} --seconds {seconds} --trace"
            )
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Operations that got a successful reply or a version mismatch.
    pub answered: u64,
    /// Operations that were definitely not applied.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    pub faults: u64,
    /// Holes and flipped log bytes.
    pub corruptions: u64,
    /// Transactions that committed under a fence.
    pub fenced_commits: u64,
    /// Moves completed by the manager.
    pub moves: u64,
    /// Snapshots that were read completely and checked.
    pub snapshots: u64,
    pub scans: ScanCounts,
    pub splits: SplitCounts,
    pub merges: MergeCounts,
    pub backups: BackupCounts,
    pub quotas: QuotaCounts,
    pub balance: BalanceCounts,
    pub flood: FloodCounts,
}

/// How often the manager stored the shards' sizes and loads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BalanceCounts {
    pub sizes: u64,
    pub loads: u64,
    /// Changes of either kind before the fault phase ended.
    pub under_faults: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaCounts {
    /// Quotas that were set or removed under faults.
    pub changes: u64,
    /// Quotas that were set under faults, and were still in place when their usage was checked.
    pub kept: u64,
    /// Keys of the cache that were written, and were missing at the end.
    pub evicted: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitCounts {
    /// Groups that were created by a split.
    pub total: u64,
    /// Splits that were applied before the fault phase ended.
    pub under_faults: u64,
    /// Faults that were injected at a chosen stage of a split.
    pub aimed_faults: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeCounts {
    /// Groups that were created by a merge.
    pub total: u64,
    /// Merges that the second source did not join (M5).
    pub aborted: u64,
    /// Merges whose child was opened before the fault phase ended.
    pub under_faults: u64,
    /// Faults that were injected at a chosen stage of a merge.
    pub aimed_faults: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupCounts {
    /// Backups that were read completely and checked.
    pub completed: u64,
    /// Completed backups during which a group was split.
    pub during_splits: u64,
    pub failed: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanCounts {
    /// Scans that reached their last page and were checked.
    pub completed: u64,
    /// Completed scans during which a process was killed or lost power.
    pub during_kills: u64,
    /// Completed scans during which a replica was being replaced.
    pub during_moves: u64,
    /// Pages that failed and were requested again.
    pub retried_pages: u64,
}

#[derive(Clone, Debug)]
pub struct Report {
    pub options: Options,
    /// Empty if the run passed.
    pub violations: Vec<Violation>,
    pub counts: Counts,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// Every event, in order.
    pub trace: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts {
            answered,
            failed,
            unknown,
            faults,
            corruptions,
            fenced_commits,
            moves,
            snapshots,
            scans,
            splits,
            merges,
            backups,
            quotas,
            balance,
            flood,
        } = self.counts;
        let ScanCounts { completed, during_kills, during_moves, retried_pages } = scans;
        let verdict = if self.violations.is_empty() { "ok" } else { "FAILED" };
        write!(
            f,
            "seed {}: {verdict}, {answered} answered, {failed} failed, {unknown} unknown, \
             {faults} faults, {corruptions} corruptions, {fenced_commits} fenced commits, \
             {moves} moves, {snapshots} snapshots, {completed} scans \
             ({during_kills} during kills, {during_moves} during moves, {retried_pages} pages retried), \
             {splits}, {merges}, {backups}, {quotas}, {balance}, {} simulated ms",
            self.options.seed,
            self.simulated.as_millis()
        )?;
        if self.options.has_overload {
            write!(f, "; the flood had {flood}")?;
        }
        Ok(())
    }
}

impl fmt::Display for SplitCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { total, under_faults, aimed_faults } = self;
        write!(f, "{total} splits ({under_faults} under faults, {aimed_faults} aimed faults)")
    }
}

impl fmt::Display for MergeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { total, aborted, under_faults, aimed_faults } = self;
        write!(
            f,
            "{total} merges ({aborted} aborted, {under_faults} under faults, {aimed_faults} aimed faults)"
        )
    }
}

impl fmt::Display for BackupCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { completed, during_splits, failed } = self;
        write!(f, "{completed} backups ({during_splits} during splits, {failed} more failed)")
    }
}

impl fmt::Display for QuotaCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { changes, kept, evicted } = self;
        write!(f, "{changes} quota changes ({kept} quotas kept, {evicted} keys evicted)")
    }
}

impl fmt::Display for BalanceCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sizes, loads, under_faults } = self;
        write!(
            f,
            "sizes stored {sizes} times and loads {loads} times ({under_faults} before the faults ended)"
        )
    }
}

/// Runs one simulation on a dedicated thread and runtime.
///
/// # Errors
/// Fails if the thread or runtime cannot be created, or if the simulation panics. Invariant violations are returned in
/// the report instead.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let options = options.clone();
    run_on_thread(options.seed, move || async move {
        phases::simulate(&options, Trace::new(options.prints)).await
    })
}

/// Runs a future in simulated time, on a dedicated thread and runtime.
fn run_on_thread<T: Send + 'static, Fut: Future<Output = T>>(
    seed: u64,
    make_future: impl FnOnce() -> Fut + Send + 'static,
) -> anyhow::Result<T> {
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
            .build()
            .context("cannot create the simulation's runtime")?;
        Ok(runtime.block_on(Box::pin(make_future())))
    };
    let thread = std::thread::Builder::new().name("simulation".to_owned()).stack_size(STACK_BYTES);
    match thread.spawn(run).context("cannot spawn the simulation's thread")?.join() {
        Ok(outcome) => outcome,
        Err(_) => anyhow::bail!("the simulation panicked, see above"),
    }
}
