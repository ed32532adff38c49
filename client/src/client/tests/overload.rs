//! Tests of a client that offers a node more than it can serve.

use annulus_types::limits::PIPELINE_CALLS;
use annulus_types::{Error as NodeError, Limit};
use tokio::time::{Instant, sleep};

use super::super::*;
use super::cluster::started;
use super::fake::{Action, unknown};

const SECOND: Duration = Duration::from_secs(1);
/// The calls that fill a pipeline.
const ROUND: usize = PIPELINE_CALLS - 64;

/// Sends gets with these deadlines at once, and returns their errors.
async fn errors_of(client: &Client, deadlines: Vec<Duration>) -> Vec<Error> {
    let gets = deadlines.into_iter().map(|span| client.get("k").deadline(span).into_future());
    join_all(gets).await.into_iter().filter_map(Result::err).collect()
}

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
async fn refused_write_is_retried_at_the_leader_and_not_through_a_follower() {
    let (cluster, client) = started().await;
    cluster.script(2, [refusal(), Action::Reject(NodeError::overloaded(Limit::Transactions, 20))]);
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.received(), [0, 3, 0]);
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
async fn room_in_a_busy_group_goes_to_a_new_write_and_not_to_one_that_has_waited() {
    let (cluster, client) = started().await;
    client.put("first", "v").await.unwrap();
    let wait = Action::Reject(NodeError::overloaded(Limit::WriteQueue, 300));
    cluster.script(2, [Action::Delay(SECOND / 10), wait, refusal()]);
    let put_at = async |ms, key: &'static str| {
        sleep(Duration::from_millis(ms)).await;
        client.put(key, "v").deadline(SECOND).await
    };
    let puts = [(0, "served"), (10, "waiting"), (20, "refused"), (400, "new")];
    join_all(puts.map(|(ms, key)| put_at(ms, key))).await;
    assert_eq!(cluster.shard().changes, ["first", "served", "new"]);
}

#[tokio::test(start_paused = true)]
async fn renewal_overtakes_a_full_pipeline() {
    let (cluster, client) = started().await;
    cluster.script(2, vec![Action::Delay(SECOND); ROUND]);
    let renewal = async {
        sleep(SECOND / 10).await;
        let start = Instant::now();
        client.for_renewals().get("lock").await.unwrap();
        start.elapsed()
    };
    let (errors, waited) = tokio::join!(errors_of(&client, vec![SECOND * 5; 2 * ROUND]), renewal);
    assert!(waited < SECOND / 10, "the renewal waited for {waited:?}");
    assert_eq!(errors, []);
}

#[tokio::test(start_paused = true)]
async fn calls_without_enough_time_are_not_sent_but_only_once_one_has_timed_out() {
    let (cluster, client) = started().await;
    let step = SECOND * 6 / 10;
    cluster.script(2, vec![Action::Delay(step); 2 * ROUND]);
    let mut deadlines = vec![step * 8 / 3; 2 * ROUND + 1];
    assert_eq!(
        errors_of(&client, deadlines.clone()).await,
        [],
        "the last call is served in its remaining 0.4 s"
    );

    cluster.script(2, vec![Action::Delay(step); 3 * ROUND]);
    deadlines.push(step / 2);
    let before = cluster.received()[1];
    let limits: Vec<_> = errors_of(&client, deadlines).await.iter().map(Error::limit).collect();
    assert_eq!(limits, [Some(Limit::Pipeline), None]);
    assert_eq!(cluster.received()[1] - before, 2 * ROUND);
}
