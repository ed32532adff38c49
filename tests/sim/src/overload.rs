//! Overload as a fault: all logs sync slowly, while the harness's flood sends writes with short deadlines.
//!
//! Computing takes no time here, so no load alone can overload a leader. With slow syncs, a write waits for up to two
//! entries, and many time out. The leaders then refuse calls of the flood and of the other workloads. The fault
//! overlaps with the seed's other faults, and the final checks compare the flood's keys with its outcomes.

#[cfg(test)]
mod tests;

use std::time::Duration;

use annulus_runtime::Random;
use tokio::time::{Instant, timeout};

use crate::clients::{find_cluster, workload_client};
use crate::invariants::Violation;
use crate::plan::{Fault, Plan, Span};
use crate::world::World;

const RULE: &str = "W4 a refusal hides no write";
/// Two such syncs exceed the 500 ms after which a timeout counts as overload.
const SYNC_MS: Span = Span { min: 300, max: 700 };
const OVERLOAD_MS: Span = Span { min: 3_000, max: 5_000 };
/// A leader stops refusing after 5 s, so some pauses let it stop and others do not.
const PAUSE_MS: Span = Span { min: 2_000, max: 8_000 };
/// Enough for over 32 open calls on most connections, which makes their callers heavy ones.
const CALLS_PER_SECOND: u64 = 400;
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// Adds periods of overload to the faults of a finished plan, and changes nothing else in it.
pub(crate) fn add_to(plan: &mut Plan, random: &Random, active: Duration) {
    let mut at_ms = random.below(PAUSE_MS.min);
    while u128::from(at_ms) < active.as_millis() {
        let for_ms = OVERLOAD_MS.draw(random);
        plan.faults.push((at_ms, Fault::Overload { sync_ms: SYNC_MS.draw(random), for_ms }));
        at_ms += for_ms + PAUSE_MS.draw(random);
    }
    plan.faults.sort_by_key(|(at_ms, _)| *at_ms);
}

/// Overloads the cluster for `span`, or until the faults stop.
pub(crate) async fn inject(world: &World, sync_ms: u64, span: Duration) {
    let end = Instant::now() + span;
    // One client has writers, and so retries after an unknown outcome. A refusal must not settle that attempt.
    let first = world.random.below(2);
    let connecting = async {
        [workload_client(world, first, true).await, workload_client(world, first + 1, false).await]
    };
    let Ok(clients) = timeout(span, Box::pin(connecting)).await else {
        return world.trace.line("flood", "cannot connect");
    };
    let slow_down = |by_ms| world.machines().iter().for_each(|machine| machine.set_backlog(by_ms));
    let is_over = || Instant::now() >= end || world.faults_stopped();
    let random = Random::seeded(world.random.u64());
    slow_down(sync_ms);
    tokio::join!(Box::pin(world.flood.run(&clients, &random, CALLS_PER_SECOND, is_over)), async {
        world.wait_until(span, is_over).await;
        slow_down(0);
    });
    world.trace.line("flood", world.flood.counts());
}

/// Checks the keys of the flood, if there was one. No transaction may be unfinished.
pub(crate) async fn check(world: &World) {
    let counts = world.flood.counts();
    if counts == Default::default() {
        return;
    }
    world.seen.lock().counts.flood = counts;
    let checking = async { world.flood.check(&find_cluster(world).await).await };
    match timeout(CHECK_TIMEOUT, Box::pin(checking)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => world.violation(Violation::new(RULE, format!("{error:#}"))),
        Err(_) => world.violation(Violation::new("liveness", "the flood's keys are unreadable")),
    }
}
