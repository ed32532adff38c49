//! A job queue: a producer appends jobs, and eight workers share them. Each job's result is stored exactly once,
//! unless the disks are full.
//!
//! A worker locks a job while it runs it. If the worker dies or stalls, it loses the lock, and another one runs the
//! job. `docs/queues.md` explains the recipe and the order in which jobs start.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example job_queue -- [HOST:PORT]...
//! ```

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use annulus_client::{Bytes, Client, Error, ErrorKind, Fence, KeyRange, ScanEntry};
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

// The common `{jobs}` tag lets one batch change a job and its result, fenced by the job's lock.
pub const QUEUE: &str = "example:{jobs}:queue/";
pub const RESULTS: &str = "example:{jobs}:results/";
pub const LOCKS: &str = "example:{jobs}:locks/";
const LOCK_TTL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Competing workers choose among this many of the oldest free jobs. Allow about four per worker.
const MAX_SPREAD: usize = 128;
const JOBS: u64 = 40;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut endpoints: Vec<String> = std::env::args().skip(1).collect();
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:7400".to_owned());
    }
    let client = Client::connect(endpoints).await?;
    run(&client).await?;
    client.close().await;
    Ok(())
}

pub async fn run(client: &Client) -> Result<(), Error> {
    client.delete_range(KeyRange::prefix("example:{jobs}:")).await?;
    for photo in 1..=JOBS {
        let job = client.append(QUEUE, format!("photo {photo}")).await?;
        assert_eq!(job.number, photo);
    }

    let workers = (0..8).map(|_| work(client, resize, Duration::from_secs(60)));
    let tallies = try_join_all(workers).await?;
    for (worker, Tally { finished, lost }) in tallies.iter().enumerate() {
        println!("worker {worker} finished {finished} jobs and lost {lost}");
    }
    assert_eq!(tallies.iter().map(|tally| tally.finished).sum::<u64>(), JOBS);
    assert_eq!(client.count(KeyRange::prefix(RESULTS)).await?.count, JOBS);
    Ok(())
}

async fn resize(photo: Bytes) -> Bytes {
    sleep(Duration::from_millis(50)).await;
    [b"resized ", &photo[..]].concat().into()
}

#[derive(Debug, Default)]
pub struct Tally {
    pub finished: u64,
    /// The attempts that did not finish their job, mostly because another worker had locked it first.
    pub lost: u64,
}

/// Runs jobs until the queue is empty, each for at most `time_limit`. A service would keep polling.
pub async fn work(
    client: &Client,
    handle: impl AsyncFn(Bytes) -> Bytes,
    time_limit: Duration,
) -> Result<Tally, Error> {
    let mut tally = Tally::default();
    let mut spread = 1;
    loop {
        let locked = numbers(client, LOCKS, usize::MAX).await?;
        let mut free = numbers(client, QUEUE, locked.len() + spread).await?;
        if free.is_empty() {
            return Ok(tally);
        }
        free.retain(|number| locked.binary_search(number).is_err());
        free.truncate(spread);
        if free.is_empty() {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let random = RandomState::new().hash_one(()) as usize;
        if attempt(client, &free[random % free.len()], &handle, time_limit).await? {
            tally.finished += 1;
            spread = (spread - 1).max(1);
        } else {
            // If all workers kept asking for the oldest job, all but one would lose each time.
            tally.lost += 1;
            spread = MAX_SPREAD;
        }
    }
}

/// The first job numbers under `prefix`, in ascending order.
async fn numbers(
    client: &Client,
    prefix: &'static str,
    limit: usize,
) -> Result<Vec<String>, Error> {
    let entries = client.scan(KeyRange::prefix(prefix)).keys_only().limit(limit as u64).stream();
    let number =
        |entry: ScanEntry| String::from_utf8_lossy(&entry.key[prefix.len()..]).into_owned();
    entries.map_ok(number).try_collect().await
}

/// Locks and runs a job. Returns whether this worker finished it.
async fn attempt(
    client: &Client,
    number: &str,
    handle: &impl AsyncFn(Bytes) -> Bytes,
    time_limit: Duration,
) -> Result<bool, Error> {
    let acquire = client.lock(format!("{LOCKS}{number}")).ttl(LOCK_TTL);
    let Some(lock) = Box::pin(acquire.try_acquire()).await? else { return Ok(false) };
    let mut is_finished = false;
    // Another worker may have finished the job since the scan.
    if let Some(job) = client.get(format!("{QUEUE}{number}")).await?.value {
        // The lock is renewed in the background, so a job that hangs would keep it forever.
        if let Ok(result) = timeout(time_limit, handle(job)).await {
            match finish(client, number, result, lock.fence()).await {
                Ok(()) => is_finished = true,
                Err(Error { kind: ErrorKind::Fenced { .. }, .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
    lock.release().await?;
    Ok(is_finished)
}

async fn finish(client: &Client, number: &str, result: Bytes, fence: Fence) -> Result<(), Error> {
    let job_key = format!("{QUEUE}{number}");
    let batch = client.batch().delete(job_key.clone());
    match batch.put(format!("{RESULTS}{number}"), result.clone()).fence(fence.clone()).await {
        Ok(_) => Ok(()),
        // A full disk accepts locks and deletions, so the queue can drain if its results go elsewhere.
        Err(Error { kind: ErrorKind::DiskFull, .. }) => {
            eprintln!("the disk is full; the result of job {number} is {result:?}");
            client.delete(job_key).fence(fence).await.map(drop)
        }
        Err(error) => Err(error),
    }
}
