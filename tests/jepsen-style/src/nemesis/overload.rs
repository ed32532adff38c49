//! The overload nemesis: all nodes get a tenth of the CPU time, and a [`Flood`] exceeds what is left of their capacity.
//!
//! The capacity depends on the machine, so the flood doubles its rate until both puts and transactions are refused. It
//! keeps that rate for one more round. After the recovery, the step checks the flood's keys and deletes them.

use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::Random;
use anyhow::{Context as _, Result};
use tokio::time::Instant;

use super::{Nemesis, Step, StepContext};
use crate::cluster::READY;
use crate::faults::nodes;
use crate::flood::Flood;

const CALLS_PER_SECOND: [u64; 6] = [500, 1_000, 2_000, 4_000, 8_000, 16_000];
/// Long enough for two entries with timeouts, after which a leader refuses writes.
const ROUND: Duration = Duration::from_secs(4);

pub(super) async fn step(context: &mut StepContext<'_>) -> Result<Step> {
    let flood = Flood::new(context.run.key(format_args!("flood-{:x}/", context.random.u64())));
    // A refusal must not settle an earlier attempt of a client with writers, nor of a node that forwards.
    let builder = Client::builder().endpoints(context.cluster.endpoints());
    let clients = [
        context.cluster.warm_client().await?,
        builder.clone().exactly_once(false).connect().await?,
        builder.forwarding().connect().await?,
    ];
    let victims = context.cluster.nodes();
    let rate = tokio::select! {
        biased;
        Err(error) = nodes::starve(context.cluster, victims.clone()) => return Err(error),
        rate = Box::pin(raise_until_refused(&flood, &clients, context.random)) => rate,
    };
    for node in victims {
        context.cluster.resume(node)?;
    }
    context.wait_for_recovery(Nemesis::Overload).await?;
    // This writes to every shard, behind all that the flood has left in the queues.
    let client = context.cluster.warm_client().await?;
    Box::pin(flood.check(&client)).await?;
    client.delete_range(flood.range()).deadline(READY).await.context("cannot delete the flood")?;
    let counts = flood.counts();
    Ok(match rate {
        Some(rate) => Step::Installed(format!("{rate} calls per second, {counts}")),
        None => Step::Skipped(format!("the highest rate ended with {counts}")),
    })
}

/// Returns the rate that made the nodes refuse both puts and transactions, if any did.
async fn raise_until_refused(flood: &Flood, clients: &[Client], random: &Random) -> Option<u64> {
    let run_round = async |rate| {
        let end = Instant::now() + ROUND;
        flood.run(clients, random, rate, || Instant::now() >= end).await;
    };
    for rate in CALLS_PER_SECOND {
        run_round(rate).await;
        let counts = flood.counts();
        if counts.refused_puts > 0 && counts.refused_transactions > 0 {
            run_round(rate).await;
            return Some(rate);
        }
    }
    None
}
