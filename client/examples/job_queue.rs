//! A job queue: a producer appends jobs, and two workers share them. Each job's result is stored exactly once,
//! unless the disks are full.
//!
//! A worker locks a job while it runs it. If the worker dies, its lock expires and the job is still in the queue.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example job_queue -- [HOST:PORT]...
//! ```

use annulus_client::{Client, Error, ErrorKind, KeyRange};
use futures_util::TryStreamExt as _;

// The common `{jobs}` tag lets one batch change a job and its result, fenced by the job's lock.
const QUEUE: &str = "example:{jobs}:queue/";
const RESULTS: &str = "example:{jobs}:results/";
const LOCKS: &str = "example:{jobs}:locks/";
const JOBS: u64 = 6;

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
        let job = client.append(QUEUE, format!("resize photo {photo}")).await?;
        assert_eq!(job.number, photo);
    }

    let (first, second) =
        tokio::try_join!(Box::pin(work(client, "worker 1")), Box::pin(work(client, "worker 2")))?;
    assert_eq!(first + second, JOBS);
    assert_eq!(client.count(KeyRange::prefix(RESULTS)).await?.count, JOBS);
    assert_eq!(client.count(KeyRange::prefix(QUEUE)).await?.count, 0);
    Ok(())
}

/// Goes through the queue once, oldest job first, and returns the number of jobs that this worker finished. A real
/// worker would repeat this, and use `watch_prefix` to wait for new jobs.
async fn work(client: &Client, worker: &'static str) -> Result<u64, Error> {
    let mut finished = 0;
    let mut jobs = client.scan(KeyRange::prefix(QUEUE)).stream();
    while let Some(job) = jobs.try_next().await? {
        let number = String::from_utf8_lossy(&job.key[QUEUE.len()..]).into_owned();
        let Some(lock) = client.lock(format!("{LOCKS}{number}")).try_acquire().await? else {
            continue;
        };
        // Another worker may have finished the job since the scan.
        if client.get(job.key.clone()).await?.value.is_some() {
            println!("{worker}: {:?}", job.value);
            let result_key = format!("{RESULTS}{number}");
            let finish = client.batch().delete(job.key.clone()).put(result_key, worker);
            match finish.fence(lock.fence()).await {
                Ok(_) => {}
                // A full disk accepts locks and deletions, so the queue can drain if its results go elsewhere.
                Err(error) if matches!(error.kind, ErrorKind::DiskFull) => {
                    eprintln!("the disk is full; the result of job {number} is {worker:?}");
                    client.delete(job.key).fence(lock.fence()).await?;
                }
                Err(error) => return Err(error),
            }
            finished += 1;
        }
        lock.release().await?;
    }
    Ok(finished)
}
