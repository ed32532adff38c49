//! The phase with a lasting fault: one fault stays in place for a minute, and the cluster must serve meanwhile.
//!
//! The other phases heal every fault before they demand progress. This one starts a new cluster of three to seven
//! nodes, so it can be replayed alone. The manager replaces a node that is down for 20 s.
//!
//! Invariants, besides those of the observer:
//! - After 15 s, every kind of call succeeds at every node that passes the serving check. Only the faulty node may fail
//!   that check, and neither end of a broken link may. A node with a closed peer port forwards calls in either case.
//! - Under a network fault, no replica moves. After 15 s no leader changes, and no other replica calls itself leader.
//! - Under any other fault, no node counts a broken link.
//!
//! The faults that only slow a node down have other invariants, which `slow` describes.

mod caller;
mod fault;
mod probe;
mod slow;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{GroupId, NodeId};
use anyhow::{Context as _, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, sleep_until};

pub(crate) use self::fault::Kind;
use self::fault::LastingFault;
use self::probe::Probe;
use crate::clients::find_cluster;
use crate::invariants::Violation;
use crate::plan::{Growth, Plan};
use crate::routes::Size;
use crate::trace::Trace;
use crate::world::World;
use crate::{directed, idle, run_on_thread};

const PROGRESS_RULE: &str = "progress under a lasting fault";
const STABILITY_RULE: &str = "stability under a lasting fault";

const DURATION: Duration = Duration::from_secs(60);
/// The time after which calls must succeed again.
const PROMISE: Duration = Duration::from_secs(15);
const DOWN_AFTER_MS: u64 = 20_000;
const MAX_NODES: u32 = 7;
/// Longer than in the other phases, because samples would be much of the cost of a quiet cluster.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between the rounds of calls that must succeed.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// One round in this many has every kind of call. The others have only puts.
const ROUNDS_PER_FULL_ROUND: u32 = 4;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) seed: u64,
    pub(crate) voters: u32,
    pub(crate) kind: Kind,
    pub(crate) ignores_broken_links: bool,
    pub(crate) prints: bool,
}

impl Options {
    /// Returns the command that replays this phase.
    pub(crate) fn replay(self) -> String {
        let Self { seed, voters, .. } = self;
        let kind = self.kind.name();
        let flag = if self.ignores_broken_links { " --ignore-broken-links" } else { "" };
        format!("cargo xtask sim --voters {voters} --lasting {kind}{flag} --seed {seed} --trace")
    }

    fn size(self) -> Size {
        let nodes = self.voters + (self.seed % u64::from(MAX_NODES + 1 - self.voters)) as u32;
        Size { voters: self.voters, initial_nodes: nodes, nodes }
    }
}

#[derive(Debug)]
pub(crate) struct Report {
    options: Options,
    fault: LastingFault,
    /// The time until puts to all groups succeeded again at all nodes. `None` if that took more than [`PROMISE`].
    pub(crate) resumed_after: Option<Duration>,
    /// Takes the place of `resumed_after` under a slow fault.
    comparison: Option<slow::Comparison>,
    /// Empty if the phase passed.
    pub(crate) violations: Vec<Violation>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.violations.is_empty() { "ok" } else { "FAILED" };
        let nodes = self.options.size().nodes;
        write!(
            f,
            "seed {}: {verdict}, {nodes} nodes, lasting {}, ",
            self.options.seed, self.fault
        )?;
        if let Some(comparison) = &self.comparison {
            return write!(f, "{comparison}");
        }
        match self.resumed_after {
            Some(time) => write!(f, "calls resumed after {} ms", time.as_millis()),
            None => f.write_str("calls did not resume in time"),
        }
    }
}

/// Runs the phase on a dedicated thread. Fails if the cluster does not work before the fault.
pub(crate) fn run(options: Options) -> Result<Report> {
    run_on_thread(options.seed, move || async move {
        let world = World::new(options.seed, Trace::new(options.prints), |random| {
            let drawn = Plan::draw(random, options.size(), Growth::Off, Duration::ZERO);
            let plan = Plan {
                latency_ms: drawn.latency_ms,
                machines: drawn.machines,
                ignores_broken_links: options.ignores_broken_links,
                ..quiet_plan(options.size())
            };
            if options.kind.is_slow() { slow::adapt(plan) } else { plan }
        });
        world.trace.line("plan", &world.plan);
        let report = Box::pin(simulate(&world, options)).await;
        world.end().await;
        report
    })?
}

fn quiet_plan(size: Size) -> Plan {
    Plan {
        sample_interval: SAMPLE_INTERVAL,
        has_default_timing: true,
        ..Plan::quiet(size, Growth::Off)
    }
}

async fn simulate(world: &Arc<World>, options: Options) -> Result<Report> {
    ensure!(Box::pin(world.bootstrap()).await, "the cluster did not start");
    if options.kind.is_slow() {
        return Box::pin(slow::simulate(world, options)).await;
    }
    let mut probes = Box::pin(prepare(world)).await.context("before the fault")?;
    // The fault must not always meet the same phase of the nodes' timers.
    sleep(Duration::from_millis(world.random.below(1_000))).await;
    let fault = LastingFault::draw(world, options.kind);
    fault.start(world, DURATION);
    let began = Instant::now();

    let mut resumed_after = None;
    let progress = async {
        let obliged = probes.iter().filter(|probe| fault.must_answer(probe.node));
        let outages = join_all(obliged.map(|probe| probe.measure_outage(PROMISE))).await;
        if !outages.contains(&None) {
            resumed_after = outages.into_iter().flatten().max();
        }
        Box::pin(check_progress(world, &mut probes, fault, began)).await?;
        ensure!(resumed_after.is_some(), "puts still failed after {PROMISE:?}");
        Ok(())
    };
    let stability = async {
        if options.kind.is_network_fault() {
            check_placement_stays(world).await
        } else {
            check_no_link_breaks(world, DURATION).await
        }
    };
    let record = |rule, result: Result<()>| {
        if let Err(error) = result {
            let detail = format!("after {} ms: {error:#}", began.elapsed().as_millis());
            world.violation(Violation::new(rule, detail));
        }
    };
    tokio::join!(async { record(PROGRESS_RULE, Box::pin(progress).await) }, async {
        record(STABILITY_RULE, Box::pin(stability).await)
    },);
    let violations = world.seen.lock().violations.clone();
    Ok(Report { options, fault, resumed_after, comparison: None, violations })
}

async fn await_rest(world: &World) -> Result<()> {
    let is_at_rest = || are_leaders_at_home(world) && idle::pending_work(world).is_none();
    ensure!(world.wait_until(directed::TIMEOUT, is_at_rest).await, "the cluster stays busy");
    Ok(())
}

/// Waits until the new cluster is at rest, and connects a probe to each node.
async fn prepare(world: &World) -> Result<Vec<Probe>> {
    await_rest(world).await?;
    let change = v1::SettingsChange { down_after_ms: Some(DOWN_AFTER_MS), ..Default::default() };
    let client = Box::pin(find_cluster(world)).await;
    Box::pin(client.admin().change_settings(change, false)).await?;
    try_join_all(world.node_ids().into_iter().map(|node| Probe::connect(world, node))).await
}

/// Runs rounds of calls at every node from [`PROMISE`] on, and returns the first failure.
async fn check_progress(
    world: &World,
    probes: &mut [Probe],
    fault: LastingFault,
    began: Instant,
) -> Result<()> {
    let may_leaders_move = !fault.kind.is_network_fault();
    for round in 0_u32.. {
        let start = PROMISE + ROUND_INTERVAL * round;
        if start >= DURATION {
            break;
        }
        sleep_until(began + start).await;
        // Only one backup can take its cut at a time.
        let backup_turn = tokio::sync::Mutex::new(());
        let check = async |probe: &mut Probe| -> Result<()> {
            let node = probe.node;
            let process = world.machine(node).process();
            if !probe.is_serving(world).await {
                world.trace.line("probe", format_args!("node {node} fails the serving check"));
                ensure!(!fault.must_serve(node), "node {node} fails the serving check");
                if !fault.must_answer(node) {
                    return Ok(());
                }
            }
            let value = round.to_string();
            let result = if round.is_multiple_of(ROUNDS_PER_FULL_ROUND) {
                Box::pin(probe.call_everything(&value, &backup_turn, may_leaders_move)).await
            } else {
                probe.put(&value).await
            };
            // A full disk may stop its node during the calls. The supervisor reports any other exit.
            if process.is_none_or(|process| process.is_exiting(world)) {
                return Ok(());
            }
            result.with_context(|| format!("at node {node}"))
        };
        try_join_all(probes.iter_mut().map(|probe| Box::pin(check(probe)))).await?;
        world.trace.line("probe", format_args!("round {round} has passed"));
    }
    Ok(())
}

/// Repeats `check` for `span`, and returns its first failure.
async fn throughout(span: Duration, check: impl Fn() -> Result<()>) -> Result<()> {
    let end = Instant::now() + span;
    while Instant::now() < end {
        check()?;
        sleep(SAMPLE_INTERVAL).await;
    }
    Ok(())
}

async fn check_no_link_breaks(world: &World, span: Duration) -> Result<()> {
    throughout(span, || {
        for process in world.processes() {
            let count = process.host().map_or(0, |host| host.broken_links());
            ensure!(count == 0, "node {} counts {count} broken links", process.id);
        }
        Ok(())
    })
    .await
}

/// Checks that no replica moves for [`DURATION`], and that no leader changes after [`PROMISE`].
async fn check_placement_stays(world: &World) -> Result<()> {
    let replicas = || -> Vec<_> {
        let hosts = world.processes().into_iter().filter_map(|process| process.host());
        hosts.map(|host| host.stored_replicas()).collect()
    };
    let initial = replicas();
    sleep(PROMISE).await;
    let settled = leaders(world);
    throughout(DURATION - PROMISE, || {
        ensure!(replicas() == initial, "replicas moved from {initial:?} to {:?}", replicas());
        let current = leaders(world);
        ensure!(current == settled, "leaders and terms changed from {settled:?} to {current:?}");
        for process in world.processes() {
            for group in process.host().iter().flat_map(|host| host.groups()) {
                let status = group.status();
                ensure!(
                    settled.contains_key(&status.group),
                    "group {} has no leader",
                    status.group
                );
                ensure!(
                    status.lease_valid || status.leader != Some(process.id),
                    "node {} still calls itself the leader of group {}",
                    process.id,
                    status.group
                );
            }
        }
        Ok(())
    })
    .await
}

/// The node and term of each leader that has a valid lease.
fn leaders(world: &World) -> BTreeMap<GroupId, (NodeId, u64)> {
    let statuses = idle::leaders(&world.processes()).into_values();
    statuses.filter_map(|status| Some((status.group, (status.leader?, status.term)))).collect()
}

fn are_leaders_at_home(world: &World) -> bool {
    let leaders = leaders(world);
    let mut groups = world.initial_table.get().into_iter().flat_map(|table| &table.groups);
    groups.all(|group| leaders.get(&group.id).is_some_and(|(node, _)| *node == group.home))
}
