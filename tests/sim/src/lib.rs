//! The deterministic simulation: a whole cluster in one thread, in simulated time, decided by a
//! seed.
//!
//! Nodes and the client library are those that ship, on a disk, a network, a clock and random numbers that a
//! seed decides. Three nodes are made a cluster; a fourth one joins, one is drained, one is wiped and comes back, and a
//! new manager takes the place of the former, while clients work, processes die, power goes, syncs fail and paths are
//! cut; every 20 simulated milliseconds, and at the end, the invariants are asked. A seed that fails is replayed by
//! one command, to the same microsecond. With `--voters N`, the cluster starts with N nodes and N replicas per group.
//!
//! # What makes two runs equal
//!
//! One thread and tokio's paused clock, which moves only when no task can go on; tokio's own
//! choices (`select!`) from the seed (`--cfg tokio_unstable`); openraft's random numbers from the
//! node's (`crates/raft` scopes each group); every other number from sequences that the seed
//! begins. The trace names no address, no thread and no id of the operating system.
//!
//! Where else chance could come from, and why it does not:
//! - *Hash maps with random keys*: in `server` (the keys of an entry), openraft (extensions) and
//!   axum (routes). They are looked up by key; nothing is decided by an order of iteration. HTTP/2
//!   keeps its streams in an index map, openraft and we use ordered maps.
//! - *`std::time::Instant`* in h2: it forgets a stream that was given up after a second of real time, and then
//!   answers what still comes for it. So two runs may differ when a path is held that long, on a machine that needs
//!   a second for it: a hold of two simulated seconds takes less than one. hyper reads the clock for keep-alive and
//!   adaptive windows, which are off.
//! - *`SystemTime`* in hyper: the `date` of a response, whose packed length varies. Nodes set it by their own
//!   clock, apart from the answer to a call that timed out.
//! - *Counters of the process*, as for tokio's task ids: nothing is decided by their values.
//! - *Threads*: none; the engines have none and the log is driven by a task.
//!
//! Timers of tokio have whole milliseconds, so everything here happens at one.
//!
//! # What it does not show
//!
//! - Disk engines do their own files and are not here, but one that comes back as they do (`engine`); neither is anything that needs threads to go wrong, the flags
//!   of the binary or its signals. `tests/jepsen-style` runs real processes.
//! - A new manager is made only while nothing is under way and all nodes are there.
//! - No node is removed, no weight changes, no node stays down until it is replaced, and no group loses its
//!   majority for good.
//! - A writer that the client library has to replace is no violation, though nothing here should end one.
//!
//! Reading order: [`cli`], `plan` (what a seed decides), `course` (what happens in a run), `world`, `machine` and `process` (a
//! node), `operator` (what is asked of the cluster), `faults`, `clients` and `ask`, `observer`, `rest` and
//! `judgement` (when the invariants are asked), `invariants` (what must hold, one file each). [`story`] and `wire`
//! tell message by message what a cluster does.

mod ask;
pub mod cli;
mod clients;
mod course;
mod engine;
mod faults;
mod invariants;
mod judgement;
mod machine;
mod observer;
mod operator;
mod plan;
mod process;
mod rest;
mod routes;
pub mod story;
mod trace;
mod wire;
mod world;

use std::fmt;
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::RngSeed;

use routes::Size;
use trace::Trace;

pub use invariants::Violation;

/// The stack of the thread that runs everything. Unoptimised futures are large.
const STACK_BYTES: usize = 32 << 20;

/// One run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Decides everything.
    pub seed: u64,
    /// How long clients work under faults, in simulated time.
    pub active: Duration,
    /// The replication factor, and the number of nodes at the start.
    pub voters: u32,
    /// Print the trace as it grows.
    pub prints: bool,
}

impl Options {
    /// Clients work this long unless told otherwise.
    pub const ACTIVE: Duration = Duration::from_secs(24);

    /// A run of the usual length.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { seed, active: Self::ACTIVE, voters: Size::DEFAULT.voters, prints: false }
    }

    /// The command that runs it again.
    #[must_use]
    pub fn replay(&self) -> String {
        let Self { seed, voters, .. } = self;
        if self.active == Self::ACTIVE {
            format!("cargo xtask sim --voters {voters} --seed {seed} --trace")
        } else {
            let seconds = self.active.as_secs();
            format!(
                "cargo run -p annulus-sim -- --voters {voters} --seed {seed} --seconds {seconds} --trace"
            )
        }
    }
}

/// What a run counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Operations that were answered.
    pub answered: u64,
    /// Operations that were certainly not applied.
    pub failed: u64,
    /// Operations of which nobody can tell.
    pub unknown: u64,
    /// Faults that were inflicted.
    pub faults: u64,
    /// Moves of the manager that were done.
    pub moves: u64,
}

/// What came of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The run.
    pub options: Options,
    /// Everything that must not be.
    pub violations: Vec<Violation>,
    /// What was done.
    pub counts: Counts,
    /// The simulated time that it took.
    pub simulated: Duration,
    /// Every event, in order.
    pub trace: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { answered, failed, unknown, faults, moves } = self.counts;
        let verdict = if self.violations.is_empty() { "ok" } else { "FAILED" };
        write!(
            f,
            "seed {}: {verdict}, {answered} answered, {failed} failed, {unknown} unknown, \
             {faults} faults, {moves} moves, {} simulated ms",
            self.options.seed,
            self.simulated.as_millis()
        )
    }
}

/// Runs one simulation to its end, on a thread and a runtime of its own.
///
/// # Errors
/// When the thread or the runtime cannot be made, or the run itself panicked. What is wrong with
/// the product is in the report.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let options = options.clone();
    on_a_thread(options.seed, move || async move {
        course::simulate(&options, Trace::new(options.prints)).await
    })
}

/// Runs something in simulated time, on a thread and a runtime of its own.
fn on_a_thread<T: Send + 'static, Course: Future<Output = T>>(
    seed: u64,
    course: impl FnOnce() -> Course + Send + 'static,
) -> anyhow::Result<T> {
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
            .build()
            .context("no runtime for the simulation")?;
        Ok(runtime.block_on(Box::pin(course())))
    };
    let thread = std::thread::Builder::new().name("simulation".to_owned()).stack_size(STACK_BYTES);
    match thread.spawn(run).context("no thread for the simulation")?.join() {
        Ok(outcome) => outcome,
        Err(_) => anyhow::bail!("the simulation has panicked, see above"),
    }
}
