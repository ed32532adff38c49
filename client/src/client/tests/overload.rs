//! Tests of a client that offers a node more than it can serve.

use annulus_types::limits::PIPELINE_CALLS;
use annulus_types::{Error as NodeError, Limit};
use tokio::time::{Instant, sleep};

use super::super::*;
use super::cluster::started;
use super::fake::{Action, unknown};

const SECOND: Duration = Duration::from_secs(1);

fn refusal() -> Action {
    Action::Reject(NodeError::asking_for_less(Limit::WriteQueue, 500))
}

#[tokio::test(start_paused = true)]
async fn refused_write_waits_as_asked_without_holding_its_place_in_the_window() {
    let (cluster, client) = started().await;
    cluster.script(2, [refusal()]);
    let start = Instant::now();
    client.put("k", "v").await.unwrap();
    assert!(start.elapsed() >= SECOND * 3 / 2, "{:?}", start.elapsed());
    let last = *cluster.shard().op_ids.last().unwrap();
    assert_eq!((last.seq, last.lowest_unacked), (2, 2), "the first id was given up");
}

#[tokio::test(start_paused = true)]
async fn refused_retry_keeps_its_id_if_an_earlier_attempt_may_have_been_applied() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::LoseReply]);
    cluster.script(3, [refusal()]);
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.shard().changes, ["k"]);
    assert!(cluster.shard().op_ids.iter().all(|op| op.seq == 1));
}

#[tokio::test(start_paused = true)]
async fn write_that_timed_out_and_was_then_refused_does_not_blame_the_quorum() {
    let (cluster, client) = started().await;
    client.put("k", "v").await.unwrap();
    cluster.script(2, [unknown()]);
    cluster.script_all(&Action::Reject(NodeError::asking_for_less(Limit::WriteQueue, 0)));
    let error = client.put("k", "w").deadline(SECOND * 4).await.unwrap_err();
    assert_eq!(error.limit(), Some(Limit::WriteQueue), "{error}");
    assert_eq!(error.may_have_applied, MayHaveApplied::No);
}

#[tokio::test(start_paused = true)]
async fn client_does_not_send_more_to_a_group_that_has_just_asked_for_less() {
    let (cluster, client) = started().await;
    cluster.script(2, [refusal()]);
    let short = SECOND / 2;
    client.put("a", "v").deadline(short).await.unwrap_err();
    let error = client.put("b", "v").deadline(short / 2).await.unwrap_err();
    assert_eq!(error.limit(), Some(Limit::WriteQueue), "{error}");
    assert_eq!(cluster.received(), [0, 1, 0]);
    client.get("a").await.expect("reads are not throttled");
}

#[tokio::test(start_paused = true)]
async fn renewal_overtakes_a_full_pipeline_and_calls_without_enough_time_are_not_sent() {
    let (cluster, client) = started().await;
    let calls = 3 * PIPELINE_CALLS;
    cluster.script(2, vec![Action::Delay(SECOND * 6 / 10); PIPELINE_CALLS - 64]);
    let flood = (0..calls).map(|_| client.get("k").deadline(SECOND * 14 / 10).into_future());
    let flood: Vec<_> = flood.map(tokio::spawn).collect();
    sleep(SECOND / 10).await;
    let start = Instant::now();
    client.for_renewals().get("lock").await.unwrap();
    assert!(start.elapsed() < SECOND / 10, "the renewal waited for {:?}", start.elapsed());

    cluster.script(2, vec![Action::Delay(SECOND * 6 / 10); calls]);
    let results = join_all(flood).await;
    let errors: Vec<_> = results.into_iter().filter_map(|result| result.unwrap().err()).collect();
    assert_eq!(errors.len(), calls - 2 * (PIPELINE_CALLS - 64), "two rounds fit the deadline");
    assert!(errors.iter().all(|error| error.limit() == Some(Limit::Pipeline)), "{}", errors[0]);
    assert_eq!(cluster.received()[1], calls - errors.len() + 1);
}
