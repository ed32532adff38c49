//! Tests how the client limits the requests that it sends to struggling nodes.

use annulus_types::{KeyRange, Limit};
use futures_util::TryStreamExt as _;

use super::fake::PipelineMode;
use super::*;

#[tokio::test(start_paused = true)]
async fn spent_retry_budget_dampens_a_retry_storm_and_fails_no_call() {
    const CALLS: u64 = 200;
    const OUTAGE: Duration = Duration::from_secs(3);
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    while client.inner.retry_budget.withdraw(0) {}
    cluster.script_all(&Action::Reject(NodeError::refused(ErrorKind::Overloaded)));
    let calls = join_all((0..CALLS).map(|_| client.get("k").into_future()));
    let outage = async {
        tokio::time::sleep(OUTAGE).await;
        cluster.clear_scripts();
        client.stats().retries
    };
    let (results, retries) = tokio::join!(calls, outage);
    assert!(results.iter().all(Result::is_ok));
    // The normal backoff would allow about 22 retries for each call. The budget allows a tenth of the calls and 100 a
    // second, and the other calls retry about once a second.
    let limit = CALLS / 10 + (100 + CALLS) * OUTAGE.as_secs();
    assert!((CALLS..=limit).contains(&retries), "{retries} retries, limit {limit}");
}

#[tokio::test(start_paused = true)]
async fn replica_that_refuses_reads_is_skipped_until_it_recovers() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    let client = cluster.client().await;
    let read_30_times = || async {
        for _ in 0..30 {
            let bounded = Consistency::Bounded(Duration::from_secs(1));
            client.get("k").consistency(bounded).await.unwrap();
        }
        cluster.received()[1]
    };
    let too_stale = NodeError::refused(ErrorKind::TooStale { limit_us: 1, actual_us: None });
    cluster.script(2, vec![Action::Reject(too_stale); 5]);
    assert_eq!(read_30_times().await, 5);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(read_30_times().await, 15);
}

#[tokio::test(start_paused = true)]
async fn scan_slows_down_under_a_rate_limit_and_fails_only_without_progress() {
    let cluster = Cluster::start(Some(table(1, Some(1))));
    (1..=3).for_each(|id| cluster.node(id).state.lock().pipeline_mode = PipelineMode::Unknown);
    let client = cluster.client().await;
    let scan = client.scan(KeyRange::all()).unordered().deadline(Duration::from_secs(2));
    let limited = Action::Reject(NodeError::overloaded(Limit::Rate, 100));
    let one_in_16 = |n| if n % 16 == 15 { Action::RunFirst(|_| {}) } else { limited.clone() };
    cluster.script(1, (0..1_000).map(one_in_16));
    assert_eq!(scan.clone().stream().try_next().await, Ok(None));

    cluster.script_all(&limited);
    assert_eq!(scan.stream().try_next().await.unwrap_err().limit(), Some(Limit::Rate));
}
