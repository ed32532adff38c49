//! Clients whose state must outlast splits, moves and merges: transactions, held locks, one watch and keys with a TTL.
//!
//! No request may fail. The keys are deleted at the end, so that the scenario can count its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{ChangeKind, Client, KeyRange, WatchEvent};
use annulus_runtime::{Clock, Random};
use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::process::wait_until;
use crate::workloads::paced::last_number;
use crate::workloads::{ClientContext, Kind, Run, Shape};

const PREFIX: &str = "witness/";
const TRANSFERS: Shape = Shape {
    clients: 2,
    keys: 16,
    nodes: 0,
    deadline: Duration::from_secs(5),
    max_pause: Duration::from_millis(200),
};
/// Enough locks that some are in a group that merges.
const LOCKS: u64 = 8;
const LOCK_TTL: Duration = Duration::from_secs(10);
const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// With these two, about 100 keys are waiting to expire at any time.
const TTL: Duration = Duration::from_secs(5);
const PUT_INTERVAL: Duration = Duration::from_millis(50);
/// Group clocks count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(10);
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `work` beside the witnesses, and fails if one of them does.
pub(super) async fn beside<T>(
    client: &Client,
    seed: u64,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let run = Arc::new(Run::under(PREFIX, Duration::ZERO));
    let working = async {
        let result = work.await;
        run.stop();
        result
    };
    let locks = try_join_all((0..LOCKS).map(|lock| hold_lock(client, &run, lock)));
    let (result, ..) = tokio::try_join!(
        working,
        Box::pin(async { transfer(client, &run, seed).await.context("transfers") }),
        Box::pin(async { locks.await.context("held locks") }),
        Box::pin(async { watch_expiry(client, &run).await.context("watched keys with a TTL") }),
    )?;
    client.delete_range(KeyRange::prefix(PREFIX)).await.context("cannot delete the witnesses")?;
    Ok(result)
}

async fn transfer(client: &Client, run: &Arc<Run>, seed: u64) -> Result<()> {
    let bank = Kind::Transfer.begin(TRANSFERS, Clock::real(), Box::new(std::io::sink()));
    let context = |process: u64| ClientContext {
        process,
        client: client.clone(),
        python: None,
        random: Random::seeded(seed.wrapping_add(process)),
        shape: TRANSFERS,
        run: Arc::clone(run),
    };
    bank.open(context(TRANSFERS.clients)).await?;
    join_all((0..TRANSFERS.clients).map(|process| bank.client(context(process)))).await;
    bank.close(context(TRANSFERS.clients)).await?;
    bank.check()?;
    let counts = run.counts();
    ensure!(counts.succeeded == counts.total(), "some requests failed: {counts}");
    Ok(())
}

/// Holds a lock until the run is over. Its fence must stay valid, and a rival must not get it.
async fn hold_lock(client: &Client, run: &Run, number: u64) -> Result<()> {
    let key = |name: &str| run.key(format_args!("{{held-{number}}}/{name}"));
    let acquire = || Box::pin(client.lock(key("lock")).ttl(LOCK_TTL).try_acquire());
    let lock = acquire().await?.context("the lock is not free")?;
    loop {
        let is_last = run.is_over();
        client.put(key("data"), "").fence(lock.fence()).await?;
        ensure!(!lock.is_lost(), "lock {number} was lost");
        if is_last {
            ensure!(acquire().await?.is_none(), "lock {number} has two holders");
            return Ok(Box::pin(lock.release()).await?);
        }
        sleep(LOCK_CHECK_INTERVAL).await;
    }
}

/// Puts keys with a TTL. One watch must deliver the put and then the expiry of each, exactly once and not early.
async fn watch_expiry(client: &Client, run: &Run) -> Result<()> {
    let prefix = run.key("expiring/");
    let mut watcher = client.watch_prefix(prefix.clone()).await?;
    // For each key that has not expired: when its put was sent, and whether the watch has delivered that.
    let pending = Mutex::new(BTreeMap::<u64, (Instant, bool)>::new());
    let writing = async {
        for number in (0..).take_while(|_| !run.is_over()) {
            pending.lock().insert(number, (Instant::now(), false));
            client.put(format!("{prefix}{number}"), "").ttl(TTL).await?;
            sleep(PUT_INTERVAL).await;
        }
        let have_expired = || std::future::ready(pending.lock().is_empty());
        let waited = wait_until("all keys have expired", EXPIRY_TIMEOUT, have_expired).await;
        waited.with_context(|| format!("events are missing for {:?}", pending.lock().keys()))
    };
    let watching = async {
        loop {
            let WatchEvent::Change(change) = watcher.next().await? else { continue };
            let (number, mut pending) = (last_number(&change.key), pending.lock());
            match (change.kind, pending.remove(&number)) {
                (ChangeKind::Put, Some((sent, false))) => {
                    pending.insert(number, (sent, true));
                }
                (ChangeKind::Expire, Some((sent, true))) => {
                    let lived = sent.elapsed();
                    ensure!(lived + ROUNDING >= TTL, "key {number} expired after {lived:?}");
                }
                (kind, _) => bail!("the {kind:?} of key {number} follows a gap, or is a duplicate"),
            }
        }
    };
    tokio::select! {
        result = writing => result,
        result = watching => result,
    }
}
