//! Judges the faults that slow one node down: that node must cost a caller no more than a dead one.
//!
//! The cluster gets 30 s to react, or 15 s if reads hang. The caller is measured for the rest of the minute, and again
//! after the node has been killed. Its forwarded calls enter only at the other nodes.
//!
//! Invariants during the first of those measurements, besides those of the observer:
//! - The caller has at least 0.7 of the rate that it has with the node dead, and at most twice the p99.
//! - No leader changes, and the slow node leads no group, not even the manager's.

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use annulus_types::NodeId;
use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::caller::{Caller, Speed};
use super::fault::{Kind, LastingFault};
use super::{
    DURATION, Options, PROMISE, Report, SAMPLE_INTERVAL, STABILITY_RULE, await_rest, leaders,
};
use crate::invariants::Violation;
use crate::plan::{Plan, Span};
use crate::world::{Exit, World};

const SPEED_RULE: &str = "a slow node costs no more than a dead one";
const MIN_RATE_RATIO: f64 = 0.7;
const MAX_P99_RATIO: u32 = 2;
/// The time after which calls must be fast again, unless reads hang.
const SLOW_PROMISE: Duration = Duration::from_secs(30);
/// No rule moves a leader this early in a fault.
const ONSET: Duration = Duration::from_secs(4);
/// Enough for a failover, if the node still leads when it is killed.
const FAILOVER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Comparison {
    node: NodeId,
    /// The time that the cluster had to react.
    promise: Duration,
    rested_after: Duration,
    still_leads: bool,
    onset: Speed,
    slow: Speed,
    dead: Speed,
}

impl Comparison {
    fn is_acceptable(&self, speed: Speed) -> bool {
        speed.calls_per_s >= MIN_RATE_RATIO * self.dead.calls_per_s
            && speed.p99 <= MAX_P99_RATIO * self.dead.p99
    }

    fn violations(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        if !self.is_acceptable(self.slow) {
            let detail = format!("{}, but {} with the node dead", self.slow, self.dead);
            violations.push(Violation::new(SPEED_RULE, detail));
        }
        if self.rested_after > self.promise {
            let detail = format!("a leader changed after {:?}", self.rested_after);
            violations.push(Violation::new(STABILITY_RULE, detail));
        }
        if self.still_leads {
            let detail = format!("node {} still leads", self.node);
            violations.push(Violation::new(STABILITY_RULE, detail));
        }
        violations
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { onset, slow, dead, .. } = self;
        let rested_ms = self.rested_after.as_millis();
        write!(f, "{onset} at first, leaders at rest after {rested_ms} ms, ")?;
        write!(f, "then {slow}, and {dead} with the node dead")
    }
}

/// Gives every node the engine that can read slowly, and a local network. With more jitter everywhere, the faulty node
/// would not be five times slower than its peers.
pub(super) fn adapt(mut plan: Plan) -> Plan {
    plan.latency_ms = Span { min: 1, max: 3 };
    for machine in &mut plan.machines {
        machine.keeps_engine = true;
    }
    plan
}

pub(super) async fn simulate(world: &Arc<World>, options: Options) -> Result<Report> {
    await_rest(world).await?;
    let fault = LastingFault::draw(world, options.kind);
    let promise = if options.kind == Kind::HungReads { PROMISE } else { SLOW_PROMISE };
    let comparison = Box::pin(compare(world, fault, promise, DURATION - promise)).await?;
    for violation in comparison.violations() {
        world.violation(violation);
    }
    let violations = world.seen.lock().violations.clone();
    Ok(Report { options, fault, resumed_after: None, comparison: Some(comparison), violations })
}

/// Injects the fault, and measures for `window` once `promise` has passed. Then kills the node, and measures again.
async fn compare(
    world: &Arc<World>,
    fault: LastingFault,
    promise: Duration,
    window: Duration,
) -> Result<Comparison> {
    let node = fault.node;
    let mut healthy = world.node_ids();
    healthy.retain(|other| *other != node);
    let caller = Box::pin(Caller::connect(world, &healthy)).await.context("before the fault")?;
    // The fault must not always meet the same phase of the nodes' timers.
    sleep(Duration::from_millis(world.random.below(1_000))).await;
    fault.start(world, promise + window);
    let began = Instant::now();
    let calling = async {
        let onset = caller.run(world, ONSET).await;
        caller.run(world, promise.saturating_sub(began.elapsed())).await;
        (onset, caller.run(world, window).await)
    };
    let ((onset, slow), changed_after) =
        tokio::join!(calling, last_leader_change(world, promise + window));
    let rested_after = changed_after.unwrap_or_default();
    let still_leads = leaders(world).values().any(|(leader, _)| *leader == node);

    world.net.heal_all();
    world.end_process(node, None, Exit::Kill);
    sleep(FAILOVER).await;
    let dead = caller.run(world, window / 2).await;
    // Otherwise a cluster that serves nothing would pass.
    ensure!(dead.p99 < Duration::from_millis(200), "only {dead} with node {node} dead");
    Ok(Comparison { node, promise, rested_after, still_leads, onset, slow, dead })
}

/// Watches for `span`, and returns when a group last changed its leader or term, or lost or regained its lease.
async fn last_leader_change(world: &World, span: Duration) -> Option<Duration> {
    let began = Instant::now();
    let mut known = leaders(world);
    let mut changed_after = None;
    while began.elapsed() < span {
        sleep(SAMPLE_INTERVAL).await;
        let current = leaders(world);
        if current != known {
            known = current;
            changed_after = Some(began.elapsed());
        }
    }
    changed_after
}
