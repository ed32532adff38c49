//! Measures the time from the release of a lock until the next holder has it, for a short and a long queue.
//!
//! Each holder is replaced by a new waiter. Joining the queue is not timed.

use std::time::Duration;

use annulus_client::{Client, KeyRange, Revision};
use annulus_harness::cluster::READY;
use annulus_harness::process::wait_until;
use anyhow::{Context as _, Result, bail};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::annulus::Annulus;
use crate::args::Handover;
use crate::host::Host;
use crate::table::{markdown, median};

const HANDOVERS: usize = 200;
/// Lets the newest waiters open their watches.
const SETTLE: Duration = Duration::from_millis(50);

/// Measures and prints the table.
pub async fn run(args: &Handover) -> Result<()> {
    let annulus = Annulus::start(&args.program).await?;
    let client = &annulus.patient().client;
    // As in a cluster that has been in use, the lease ids in a queue then have the same length.
    client.advance_revisions(Revision(1_000_000)).await?;
    let mut rows = vec![["waiters", "p50 ms", "mean ms"].map(str::to_owned).to_vec()];
    for (round, waiters) in [10, 1_000, 10, 1_000].into_iter().enumerate() {
        let times = Box::pin(handovers_ms(client, &format!("{{{round}}}"), waiters)).await?;
        let mean = times.iter().sum::<f64>() / times.len() as f64;
        let p50 = median(times).unwrap_or_default();
        rows.push(vec![waiters.to_string(), format!("{p50:.2}"), format!("{mean:.2}")]);
    }
    println!("\n{}\n{}", Host::read(), markdown(&rows));
    Ok(())
}

/// Returns the times of the waiters that joined a full queue.
async fn handovers_ms(client: &Client, key: &str, waiters: usize) -> Result<Vec<f64>> {
    let acquire = || client.lock(key.to_owned()).into_future();
    let has_keys = async |range: KeyRange, count: usize| {
        let is_reached =
            || async { client.count(range.clone()).await.is_ok_and(|it| it.count == count as u64) };
        wait_until("the queue has its length", READY, is_reached).await
    };
    let (mut holder, mut line, mut times) = (acquire().await?, FuturesUnordered::new(), Vec::new());
    while times.len() < waiters + HANDOVERS {
        while line.len() < waiters {
            line.extend((0..10.min(waiters - line.len())).map(|_| acquire()));
            // The first holder has no ticket.
            let tickets = line.len() + usize::from(!times.is_empty());
            let queued = async {
                has_keys(KeyRange::prefix(format!("{key}/waiters/")), tickets).await?;
                sleep(SETTLE).await;
                anyhow::Ok(())
            };
            tokio::select! {
                early = line.next() => bail!("a waiter returned while the lock was held: {early:?}"),
                queued = queued => queued?,
            }
        }
        for _ in 0..5 {
            let started = Instant::now();
            let (released, next) = tokio::join!(holder.release(), line.next());
            released?;
            holder = next.context("the queue is empty")??;
            times.push(started.elapsed().as_secs_f64() * 1e3);
        }
    }
    drop((line, holder));
    has_keys(KeyRange::prefix(key.to_owned()), 0).await?;
    Ok(times.split_off(waiters))
}
