//! Tests the client's counters.

use annulus_types::Error as NodeError;

use super::super::*;
use super::cluster::started;
use super::fake::{Action, not_leader};

#[tokio::test(start_paused = true)]
async fn attempts_after_the_first_are_counted_as_retries() {
    let (cluster, client) = started().await;
    client.put("k", "v").await.unwrap();
    client.get("k").await.unwrap();
    let quiet = Stats { calls: 2, attempts: 2, ..Stats::default() };
    assert_eq!(client.stats(), quiet);

    cluster.script(2, [Action::LoseReply]);
    let written = client.put("k", "w").await.unwrap();
    let leader = written.receipt.node.0;
    let other = leader % 3 + 1;
    cluster.script(leader, [not_leader(Some(other))]);
    let found = client.clone().get("k").await.unwrap();
    assert_eq!((written.attempts, found.attempts), (2, 2));
    assert_eq!(client.stats(), Stats { calls: 4, attempts: 6, retries: 2, unknown: 0 });
    assert_eq!(cluster.client().await.stats(), Stats::default(), "clients have separate counters");
}

#[tokio::test(start_paused = true)]
async fn failure_to_open_a_writer_session_counts_as_an_attempt() {
    let (cluster, client) = started().await;
    cluster.script_writer_calls(2, [not_leader(Some(3))]);
    let written = client.put("k", "v").await.unwrap();
    assert_eq!((written.attempts, written.receipt.node.0), (2, 3));
    assert_eq!(client.stats(), Stats { calls: 1, attempts: 2, retries: 1, unknown: 0 });
}

#[tokio::test(start_paused = true)]
async fn rejected_call_is_not_counted_as_an_unknown_outcome() {
    let (cluster, _) = started().await;
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    cluster.script(2, [Action::Reject(NodeError::unknown(ErrorKind::OutcomeUnknown))]);
    client.put("k", "v").await.unwrap_err();
    cluster.script(2, [Action::Reject(NodeError::bad_request("value", "too long"))]);
    client.put("k", "v").await.unwrap_err();
    assert_eq!(client.stats(), Stats { calls: 2, attempts: 2, retries: 0, unknown: 1 });
}

#[tokio::test(start_paused = true)]
async fn multi_get_counts_as_one_call_per_key() {
    let (cluster, client) = started().await;
    cluster.node(2).state.lock().max_reply_keys = Some(2);
    client.multi_get(["a", "b", "c"]).await.unwrap();
    let left_out = Stats { calls: 3, attempts: 3, ..Stats::default() };
    assert_eq!(client.stats(), left_out, "re-requesting an omitted key is not a retry");

    cluster.script(2, [not_leader(Some(3))]);
    client.multi_get(["a", "b"]).await.unwrap();
    assert_eq!(client.stats(), Stats { calls: 5, attempts: 7, retries: 2, unknown: 0 });
}
