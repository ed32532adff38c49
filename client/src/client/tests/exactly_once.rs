//! Tests that mutations with operation ids take effect once and report their outcome correctly, even when replies are
//! lost.

use annulus_proto::convert::{IncrResult, OpState};
use annulus_types::{Error as NodeError, NodeId, ShardId};

use super::super::*;
use super::cluster::{Cluster, started};
use super::fake::{Action, not_leader, unknown};
use super::shard::Shard;

/// The writer id, sequence number and attempt number of every mutation that any node received.
fn op_ids(cluster: &Cluster) -> Vec<(u64, u64, u32)> {
    cluster.shard().op_ids.iter().map(|op| (op.writer, op.seq, op.attempt)).collect()
}

fn changes(cluster: &Cluster) -> Vec<String> {
    cluster.shard().changes.clone()
}

fn opened(cluster: &Cluster) -> usize {
    cluster.shard().opened
}

const MS: Duration = Duration::from_millis(1);

#[tokio::test(start_paused = true)]
async fn mutation_retried_after_a_lost_reply_is_applied_once() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::LoseReply]);
    let written = client.put("k", "v").await.unwrap();
    assert_eq!((written.version, written.receipt.revision), (Revision(5), Revision(5)));
    assert_eq!(written.attempts, 2);
    assert_eq!(op_ids(&cluster), [(4, 1, 0), (4, 1, 1)], "both attempts use the same operation id");
    assert_eq!(changes(&cluster), ["k"]);

    client.put("k", "w").await.unwrap();
    assert_eq!(op_ids(&cluster)[2..], [(4, 2, 0)]);
    assert_eq!((opened(&cluster), cluster.shard().op_ids[2].lowest_unacked), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn retry_goes_to_the_current_leader() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::LoseReply, not_leader(Some(1))]);
    cluster.script(3, [not_leader(Some(2))]);
    let written = client.put("k", "v").await.unwrap();
    assert_eq!((written.receipt.node, written.version), (NodeId(1), Revision(5)));
    assert_eq!((written.attempts, changes(&cluster).len()), (4, 1));
}

#[tokio::test(start_paused = true)]
async fn mutation_fails_over_from_a_silent_node_and_is_applied_once() {
    for silence in [Action::ExecuteAndHang, Action::Hang] {
        let (cluster, client) = started().await;
        cluster.script(2, [silence]);
        let start = tokio::time::Instant::now();
        let written = client.put("k", "v").await.unwrap();
        assert_eq!((written.attempts, written.version), (2, Revision(5)));
        assert!((2_000..2_300).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
        assert_eq!(changes(&cluster), ["k"]);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_reports_the_same_failed_precondition_as_the_first_attempt() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::LoseReply]);
    // By the second attempt the condition would hold.
    cluster.script(3, [Action::RunFirst(Shard::remove_everything)]);
    let error = client.cas("k", None, "v").await.unwrap_err();
    let current = Some(Revision(3));
    assert_eq!(error, Error::refused(ErrorKind::PreconditionFailed { current }));
    assert_eq!((op_ids(&cluster).len(), changes(&cluster).len()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn client_opens_a_new_writer_session_when_the_old_one_has_expired() {
    let (cluster, client) = started().await;
    client.put("k", "v").await.unwrap();
    cluster.shard().expire_writers();
    let written = client.put("k", "w").await.unwrap();
    assert_eq!((written.attempts, written.version), (2, Revision(7)));
    assert_eq!(op_ids(&cluster), [(4, 1, 0), (4, 2, 0), (6, 1, 0)]);
    assert_eq!((opened(&cluster), changes(&cluster).len()), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn mutation_with_an_unknown_outcome_is_never_resent_under_a_new_id() {
    let (cluster, client) = started().await;
    cluster.script(2, [unknown()]);
    cluster.script(3, [Action::RunFirst(Shard::expire_writers)]);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::OutcomeUnknown);
    assert_eq!(error.may_have_applied, MayHaveApplied::Unknown);
    let id = error.op.unwrap();
    assert_eq!((id.cluster, id.shard), (ClusterId([1; 16]), ShardId(0)));
    assert_eq!((id.writer, id.seq), (Revision(4), 1));
    assert_eq!(op_ids(&cluster), [(4, 1, 0), (4, 1, 1)]);
    assert_eq!((opened(&cluster), changes(&cluster).len()), (1, 0));

    assert_eq!(client.op_status(id).await.unwrap().state, OpState::Ended);
    client.put("k", "w").await.unwrap();
    assert_eq!((opened(&cluster), changes(&cluster).len()), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn status_request_recovers_a_lost_result_shortly_before_the_deadline() {
    let (cluster, client) = started().await;
    cluster.script_all(&Action::ExecuteAndHang);
    let start = tokio::time::Instant::now();
    let written = client.put("k", "v").deadline(3_000 * MS).await.unwrap();
    assert!((2_400..3_000).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    assert_eq!((written.version, written.receipt.revision), (Revision(5), Revision(5)));
    assert_eq!(changes(&cluster), ["k"]);

    let counted = client.incr("n", 7).deadline(1_000 * MS).await.unwrap();
    assert_eq!((counted.sum(), counted.version), (Some(7), Revision(6)));
    let batch = client.batch().put("{a}1", "v").delete("{a}2").deadline(1_000 * MS);
    assert_eq!(batch.await.unwrap().versions, [Revision(7), Revision(0)]);
    let deleted = client.delete("k").deadline(1_000 * MS).await.unwrap();
    assert_eq!((deleted.version, deleted.receipt.revision), (Revision(0), Revision(8)));
    assert_eq!(opened(&cluster), 1, "every outcome was resolved, so the writer is reused");
}

#[tokio::test(start_paused = true)]
async fn mutation_reported_as_not_applied_is_never_applied() {
    let (cluster, client) = started().await;
    cluster.script_all(&Action::Hang);
    let error = client.put("k", "v").deadline(1_000 * MS).await.unwrap_err();
    assert_eq!((error.may_have_applied, error.op), (MayHaveApplied::No, None), "{error:?}");
    let late = cluster.shard().op_ids[0];
    let executed = cluster.shard().once(Some(late), "put".to_owned(), |_| panic!("executed"));
    assert_eq!(executed.unwrap_err().kind, ErrorKind::OpIdReused);

    // A mutation that was executed but failed its condition is also reported as not applied.
    cluster.clear_scripts();
    cluster.script_all(&Action::ExecuteAndHang);
    let error = client.cas("k", None, "v").deadline(1_000 * MS).await.unwrap_err();
    assert_eq!((error.may_have_applied, error.op), (MayHaveApplied::No, None), "{error:?}");
    assert!(changes(&cluster).is_empty());
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_carries_an_id_for_a_later_status_request() {
    let (cluster, client) = started().await;
    client.put("k", "v").await.unwrap();
    cluster.script_all(&Action::ExecuteAndHang);
    for id in 1..=3 {
        cluster.script_writer_calls(id, std::iter::repeat_n(Action::Hang, 1_000));
    }
    let start = tokio::time::Instant::now();
    let error = client.put("k", "w").deadline(1_000 * MS).await.unwrap_err();
    assert!((1_000..1_010).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    assert_eq!(error.may_have_applied, MayHaveApplied::Unknown);
    let id = error.op.unwrap();
    assert!(error.to_string().ends_with(&format!("(operation {id})")), "{error}");
    assert_eq!(id.to_string().parse(), Ok(id));

    // A failed lookup says nothing about the mutation, even if the node refuses it outright.
    cluster.clear_scripts();
    let refusal = Action::Reject(NodeError::refused(ErrorKind::Forbidden));
    for node in 1..=3 {
        cluster.script_writer_calls(node, std::iter::repeat_n(refusal.clone(), 10));
    }
    let failed = client.op_status(id).await.unwrap_err();
    assert_eq!((failed.may_have_applied, failed.op), (MayHaveApplied::Unknown, Some(id)));
    let text = format!("permission denied; the outcome is still unknown (operation {id})");
    assert_eq!(failed.to_string(), text);

    // The shard keeps the result despite later mutations and `close`.
    cluster.clear_scripts();
    for _ in 0..3 {
        client.put("k", "x").await.unwrap();
    }
    assert_eq!(opened(&cluster), 2);
    client.close().await;
    assert_eq!(cluster.shard().writers.len(), 1, "the writer with the unknown outcome stays open");
    let other = cluster.client().await;
    let report = other.op_status(id).await.unwrap();
    assert_eq!((report.state, report.version), (OpState::Applied, Revision(6)));
    assert_eq!((report.revision, report.receipt.revision), (Revision(6), Revision(10)));
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_and_client_clones_share_one_writer_session() {
    let (cluster, client) = started().await;
    let clone = client.clone();
    let (one, two, three) = tokio::join!(
        client.put("a", "1").into_future(),
        client.put("b", "2").into_future(),
        clone.incr("c", 3).into_future()
    );
    assert!(one.is_ok() && two.is_ok() && three.is_ok());
    assert_eq!(opened(&cluster), 1);
    let mut seqs: Vec<u64> = cluster.shard().op_ids.iter().map(|op| op.seq).collect();
    seqs.sort_unstable();
    assert_eq!(seqs, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn losing_the_reply_to_open_writer_only_leaves_an_unused_writer_session() {
    let (cluster, client) = started().await;
    cluster.script_writer_calls(2, [Action::LoseReply]);
    let written = client.put("k", "v").await.unwrap();
    assert_eq!((written.attempts, written.version), (2, Revision(6)));
    assert_eq!((opened(&cluster), op_ids(&cluster)), (2, vec![(5, 1, 0)]));
}

#[tokio::test(start_paused = true)]
async fn waiting_call_opens_the_writer_session_if_the_call_opening_it_is_dropped() {
    let (cluster, client) = started().await;
    cluster.script_writer_calls(2, [Action::Hang]);
    let (dropped, other) = tokio::join!(
        tokio::time::timeout(100 * MS, client.put("a", "1").into_future()),
        client.put("b", "2").into_future()
    );
    assert!(dropped.is_err());
    assert_eq!(other.unwrap().version, Revision(5));
    assert_eq!((opened(&cluster), changes(&cluster)), (1, vec!["b".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn mutation_is_reported_as_not_applied_if_no_writer_session_can_be_opened() {
    let (cluster, client) = started().await;
    for id in 1..=3 {
        let full = Action::Reject(NodeError::refused(ErrorKind::Overloaded));
        cluster.script_writer_calls(id, std::iter::repeat_n(full, 1_000));
    }
    let error = client.put("k", "v").deadline(1_000 * MS).await.unwrap_err();
    assert_eq!(error, Error::refused(ErrorKind::Overloaded));
    assert!(op_ids(&cluster).is_empty());
}

#[tokio::test(start_paused = true)]
async fn call_that_stalls_while_opening_a_writer_session_does_not_block_others() {
    let (cluster, client) = started().await;
    cluster.script_writer_calls(2, [Action::Hang]);
    let mut aside = client.put("a", "1").into_future();
    assert!(tokio::time::timeout(10 * MS, &mut aside).await.is_err());
    let start = tokio::time::Instant::now();
    client.put("b", "2").await.unwrap();
    assert!(start.elapsed() < 1_100 * MS, "{:?}", start.elapsed());
    assert_eq!(aside.await.unwrap().version, Revision(6));
    assert_eq!((opened(&cluster), changes(&cluster).len()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn dropped_call_releases_its_sequence_number() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::Hang]);
    let put = client.put("k", "v").into_future();
    assert!(tokio::time::timeout(100 * MS, put).await.is_err());
    client.put("k", "w").await.unwrap();
    let name = cluster.shard().op_ids[1];
    assert_eq!((name.writer, name.seq, name.lowest_unacked), (4, 2, 2));
    assert_eq!(opened(&cluster), 1);
}

#[tokio::test(start_paused = true)]
async fn mutations_in_flight_are_limited_by_the_sequence_number_window() {
    const CALLS: usize = 1_100;
    let (cluster, client) = started().await;
    cluster.script(2, [Action::Hang]);
    let put = |n: usize| client.put(format!("key-{n}"), "v").deadline(30_000 * MS).into_future();
    let written = join_all((0..CALLS).map(put)).await;
    assert!(written.iter().all(Result::is_ok));
    let op_ids = cluster.shard().op_ids.clone();
    let widest = op_ids.iter().map(|op| op.seq - op.lowest_unacked).max();
    assert_eq!(widest, Some(limits::WRITER_WINDOW - 1), "the window must fill but not overflow");
    assert_eq!((changes(&cluster).len(), opened(&cluster)), (CALLS, 1));
}

#[tokio::test(start_paused = true)]
async fn close_ends_the_writer_sessions_and_the_next_mutation_opens_a_new_one() {
    let (cluster, client) = started().await;
    client.put("k", "v").await.unwrap();
    client.close().await;
    assert!(cluster.shard().writers.is_empty());
    client.put("k", "w").await.unwrap();
    assert_eq!(opened(&cluster), 2);

    for id in 1..=3 {
        cluster.script_writer_calls(id, std::iter::repeat_n(Action::Hang, 1_000));
    }
    let start = tokio::time::Instant::now();
    client.close().await;
    assert!(start.elapsed() < limits::DEFAULT_DEADLINE + 10 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn increment_is_applied_once_and_respects_its_bounds() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::LoseReply]);
    let counted = client.incr("n", 5).max(8).await.unwrap();
    assert_eq!((counted.sum(), counted.version), (Some(5), Revision(5)));

    let counted = client.incr("n", 5).min(0).max(8).await.unwrap();
    assert_eq!((counted.result, counted.value), (IncrResult::OutOfBounds, 5));
    assert_eq!((counted.sum(), counted.version), (None, Revision(0)));
    let counted = client.incr("k", 1).await.unwrap();
    assert_eq!((counted.result, counted.sum()), (IncrResult::NotANumber, None));
    assert_eq!(changes(&cluster), ["n"]);

    let error = client.incr("n", 1).min(2).max(1).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::BadRequest { ref field, .. } if field == "max"));
}

#[tokio::test(start_paused = true)]
async fn batch_is_applied_atomically_and_only_once() {
    let (cluster, client) = started().await;
    cluster.script(2, [Action::LoseReply]);
    let batch = || client.batch().put("{a}:1", "one").delete("{a}:2").expect_absent("{a}:3");
    let written = batch().await.unwrap();
    assert_eq!((written.versions, written.attempts), (vec![Revision(5), Revision(0)], 2));
    assert_eq!(changes(&cluster), ["{a}:1", "{a}:2"]);

    let guarded = batch().expect_present("{a}:1").expect_version("{a}:1", Revision(4));
    let current = Some(Revision(5));
    let failed = Error::refused(ErrorKind::PreconditionFailed { current });
    assert_eq!(guarded.await.unwrap_err(), failed);
    assert_eq!(changes(&cluster).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn invalid_batch_is_rejected_before_sending() {
    let (cluster, client) = started().await;
    let batch = || client.batch().put("{a}:1", "v");
    let long = format!("{{b}}:{}", "x".repeat(100));
    let many = (0..=1_000).fold(client.batch(), |batch, n| batch.put(format!("{{a}}:{n}"), "v"));
    let guarded = (0..=1_000).fold(batch(), |batch, _| batch.expect_absent("{a}:2"));
    for (batch, field, expected) in [
        (client.batch(), "keys", "got 0"),
        (client.batch().expect_absent("{a}:1"), "keys", "got 0"),
        (many, "keys", "got 1001"),
        (guarded, "guard_keys", "got 1001"),
        (batch().put("{b}:2", "v"), "keys", "\"{a}:1\" and \"{b}:2\""),
        (batch().expect_present("plain"), "keys", "\"{a}:1\" and \"plain\""),
        (batch().delete(long), "keys", "xxx\"…"),
        (batch().delete("{a}:1"), "keys", "\"{a}:1\" twice"),
        (batch().delete(""), "keys", "got 0"),
        (batch().put("{a}:2", vec![0_u8; 8 << 20]), "values", "8388608"),
    ] {
        let error = batch.await.unwrap_err();
        let ErrorKind::BadRequest { field: at, message } = &error.kind else { panic!("{error:?}") };
        assert_eq!((at.as_str(), error.may_have_applied), (field, MayHaveApplied::No));
        assert!(message.contains(expected), "{message}");
    }
    assert_eq!((cluster.received(), opened(&cluster)), ([0, 0, 0], 0));
}
