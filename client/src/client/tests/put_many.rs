//! Tests of bulk writes whose puts are delayed, refused or never answered.

use std::iter::repeat_n;

use annulus_types::Error as NodeError;
use bytes::Bytes;

use super::super::*;
use super::cluster::started;
use super::fake::{Action, unknown};

const TWICE: [(&str, &str); 3] = [("twice", "first"), ("other", "v"), ("twice", "last")];

#[tokio::test(start_paused = true)]
async fn slow_put_holds_up_only_the_entries_with_its_key() {
    let (cluster, client) = started().await;
    client.put("warm", "v").await.unwrap();
    cluster.script(2, [Action::Delay(Duration::from_millis(100))]);
    let entries = TWICE.into_iter().chain([("later", "v")]);
    assert_eq!(client.put_many(entries).await, Ok(4));
    assert_eq!(cluster.shard().changes[3..], ["twice", "twice"]);
    assert_eq!(client.get("twice").await.unwrap().value.unwrap(), "last");
}

#[tokio::test(start_paused = true)]
async fn entry_is_not_sent_after_a_put_of_its_key_has_an_unknown_outcome() {
    let (cluster, _) = started().await;
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    client.put("warm", "v").await.unwrap();
    cluster.script(2, [unknown()]);
    let error = client.put_many(TWICE).await.unwrap_err();
    let failures: Vec<_> =
        error.failures.iter().map(|failure| (failure.index, failure.error.clone())).collect();
    let in_doubt = Error::unknown(ErrorKind::OutcomeUnknown);
    assert_eq!(failures, [(0, in_doubt), (2, Error::refused(ErrorKind::Cancelled))]);
    assert_eq!(error.taken, 3);
    assert_eq!(cluster.shard().changes, ["warm", "other"]);
}

#[tokio::test(start_paused = true)]
async fn put_that_is_refused_until_its_deadline_starts_again_only_if_others_were_written() {
    let (cluster, client) = started().await;
    let refusal = NodeError { retry_after_ms: 60_000, ..NodeError::refused(ErrorKind::Overloaded) };
    cluster.script(2, [Action::Reject(refusal.clone())]);
    assert_eq!(client.put_many([("a", "v"), ("b", "v")]).await, Ok(2));
    assert_eq!(cluster.shard().changes.len(), 2);

    cluster.script_all(&Action::Reject(refusal));
    let error = Error::from(client.put_many([("a", "v"), ("b", "v")]).await.unwrap_err());
    assert_eq!((error.kind, error.may_have_applied), (ErrorKind::Overloaded, MayHaveApplied::No));
}

/// Serves an endless load with these delays and then never again. Returns how many entries were unfinished by then.
async fn window_after(delays: impl Iterator<Item = Duration>, value_bytes: usize) -> usize {
    let (cluster, _) = started().await;
    let client = cluster.builder().exactly_once(false).connect().await.unwrap();
    cluster.script(2, delays.map(Action::Delay).chain(repeat_n(Action::Hang, 5_000)));
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let entries = (0_u32..).map(|number| (format!("{number:08}"), value.clone()));
    let error = client.put_many(entries).await.unwrap_err();
    assert_eq!(error.taken, cluster.shard().changes.len() + error.failures.len());
    error.failures.len()
}

#[tokio::test(start_paused = true)]
async fn window_is_bounded_by_count_and_by_bytes() {
    assert_eq!(window_after(repeat_n(Duration::ZERO, 2_100), 1).await, 1_024);
    assert_eq!(window_after(repeat_n(Duration::ZERO, 1_200), (32 << 10) - 8).await, 512);
}

#[tokio::test(start_paused = true)]
async fn window_shrinks_while_puts_are_slow() {
    let fast = repeat_n(Duration::ZERO, 200);
    let slow = repeat_n(Duration::from_millis(1_200), 600);
    assert_eq!(window_after(fast.chain(slow), 1).await, 16);
}
