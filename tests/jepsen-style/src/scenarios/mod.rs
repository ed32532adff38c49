//! Scenarios: one question each, put to real processes, with figures and a verdict.
//!
//! A scenario brings its own clients, faults and bounds; what it needs to know of a cluster it sees as
//! every client does. It prints what it measured and fails when a bound is violated, when it could not
//! ask its question (nobody led, nothing was written, no follower was ahead), or when a client of it
//! ended early. A failed one keeps the folder of its cluster.
//!
//! They judge nothing that a checker over a recorded history would judge better: where operations of
//! several clients on one key meet, `run` and the checkers are the place.
//!
//! Shared tools are here too: [`wire`], a network that can be cut and listened to, [`lossy`], one that loses
//! replies, [`cutting`], one that cuts connections inside messages, [`steady`], a load whose every answer is
//! judged, [`flood`], puts at full speed, `open_loop`, operations at a fixed rate, `counters`, which show whether an
//! increment took effect once, and `seats`, the replicas that nodes hold and should hold.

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
pub mod restarts;
mod seats;
pub mod slow;
pub mod steady;
pub mod stuck;
pub mod upgrade;
pub mod wire;

use std::time::Duration;

use annulus_runtime::Env;
use anyhow::Result;

use crate::cluster::READY;
use crate::process::wait_until;

/// Waits until so much time has passed.
async fn passed(env: &Env, span: Duration) -> Result<()> {
    let end_us = env.clock.monotonic_us() + u64::try_from(span.as_micros())?;
    wait_until("the time is over", span + READY, || {
        std::future::ready(env.clock.monotonic_us() >= end_us)
    })
    .await
}
