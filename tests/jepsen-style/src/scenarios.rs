//! Scenarios: focused experiments on real processes, each with measurements and pass criteria.
//!
//! A scenario has its own clients, faults and limits, and observes the cluster like any other client. It prints its
//! measurements. It fails if a limit is exceeded, if a client exits early, or if the situation under test never
//! occurred (for example, no follower was ever ahead of its leader). A failed scenario keeps its cluster's directory.
//!
//! Concurrent operations of several clients on one key are better tested with `run` and the history checkers.
//!
//! Shared utilities:
//! - [`wire`]: a network that blocks addresses and records sent bytes.
//! - [`lossy`]: a network that drops replies.
//! - [`cutting`]: a network that cuts connections mid-message.
//! - `breakable`: the connection type behind `lossy` and `cutting`.
//! - [`steady`]: a load that verifies every response.
//! - [`flood`]: puts at full speed.
//! - `open_loop`: operations at a fixed rate.
//! - `counters`: increments that must apply exactly once.
//! - `replicas`: the actual and the assigned replicas of a node.

mod breakable;
pub mod containers;
mod counters;
pub mod cuts;
pub mod cutting;
pub mod dead;
pub mod deposed;
pub mod expiry;
pub mod failover;
pub mod flips;
pub mod flood;
pub mod freshness;
mod http2;
pub mod isolated;
pub mod lossy;
pub mod managerless;
pub mod moves;
pub mod once;
mod open_loop;
pub mod power;
pub mod refill;
mod replicas;
pub mod restarts;
pub mod slow;
pub mod steady;
pub mod stuck;
pub mod tls;
pub mod upgrade;
pub mod watchers;
pub mod wire;

use std::time::Duration;

use annulus_runtime::Env;
use anyhow::Result;

use crate::cluster::READY;
use crate::process::wait_until;

/// Waits for `span` on the environment's clock.
async fn sleep_for(env: &Env, span: Duration) -> Result<()> {
    let end_us = env.clock.monotonic_us() + u64::try_from(span.as_micros())?;
    wait_until("the duration has elapsed", span + READY, || {
        std::future::ready(env.clock.monotonic_us() >= end_us)
    })
    .await
}
