//! The worker of the queue example finishes each job once, among many others and after workers die, stall or hang.

use std::cell::Cell;
use std::time::Duration;

use annulus_client::{Bytes, Client, KeyRange, ScanEntry};
use annulus_harness::cluster::{Cluster, READY};
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;

use crate::support::{connect, program};
use crate::usage::job_queue::{LOCKS, QUEUE, RESULTS, work};

async fn start_with_jobs(jobs: u64) -> (Cluster, Client) {
    let cluster = Cluster::start(program(), 1, "queue").await.unwrap();
    let client = connect(&cluster).await;
    try_join_all((0..jobs).map(|_| client.append(QUEUE, "job").into_future())).await.unwrap();
    (cluster, client)
}

async fn results(client: &Client) -> Vec<ScanEntry> {
    client.scan(KeyRange::prefix(RESULTS)).stream().try_collect().await.unwrap()
}

async fn echo(job: Bytes) -> Bytes {
    job
}

fn first_lock() -> String {
    format!("{LOCKS}{:020}", 1)
}

#[tokio::test]
async fn many_workers_lose_few_claims() {
    const JOBS: u64 = 300;
    let (_cluster, client) = start_with_jobs(JOBS).await;
    let tallies = try_join_all((0..8).map(|_| work(&client, echo, READY))).await.unwrap();
    assert_eq!(tallies.iter().map(|tally| tally.finished).sum::<u64>(), JOBS);
    assert_eq!(results(&client).await.len() as u64, JOBS);
    // Workers that all ask for the oldest job lose several claims per job.
    let lost: u64 = tallies.iter().map(|tally| tally.lost).sum();
    assert!(lost < JOBS / 2, "{lost} claims were lost");
}

#[tokio::test]
async fn single_worker_keeps_the_order_and_takes_over_from_a_dead_one() {
    let (_cluster, client) = start_with_jobs(10).await;
    let unrenewed = client.grant_lease(Duration::from_secs(2)).await.unwrap();
    client.put(first_lock(), "").lease(unrenewed.id).await.unwrap();
    let tally = work(&client, echo, READY).await.unwrap();
    assert_eq!((tally.finished, tally.lost), (10, 0));
    assert!(results(&client).await[1..].is_sorted_by_key(|result| result.version));
}

#[tokio::test]
async fn completion_by_a_worker_that_lost_its_lock_does_not_count() {
    let (_cluster, client) = start_with_jobs(1).await;
    let stall = async |_| {
        // The lock ends, as it would while this worker is paused, and another worker runs the job.
        client.delete(first_lock()).await.unwrap();
        assert_eq!(Box::pin(work(&client, echo, READY)).await.unwrap().finished, 1);
        Bytes::from("late")
    };
    let tally = work(&client, stall, READY).await.unwrap();
    assert_eq!((tally.finished, tally.lost), (0, 1));
    assert_eq!(results(&client).await[0].value, "job");
}

#[tokio::test]
async fn job_that_hangs_is_run_again() {
    let (_cluster, client) = start_with_jobs(1).await;
    let runs = Cell::new(0);
    let hang_once = async |job| {
        if runs.replace(runs.get() + 1) == 0 {
            std::future::pending::<()>().await;
        }
        job
    };
    let workers = (0..2).map(|_| work(&client, &hang_once, Duration::from_millis(200)));
    let tallies = try_join_all(workers).await.unwrap();
    assert_eq!(tallies.iter().map(|tally| tally.finished).sum::<u64>(), 1);
    assert_eq!(runs.get(), 2);
}
