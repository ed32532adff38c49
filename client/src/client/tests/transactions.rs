//! Tests of transactions whose replies are lost, and of the new calls at a node of an older release.

use annulus_types::{Error as NodeError, Fence, KeyRange};

use super::super::*;
use super::cluster::started;
use super::fake::{Action, unknown};
use super::shard::Shard;

#[tokio::test(start_paused = true)]
async fn closure_is_not_rerun_after_an_unknown_outcome() {
    let (cluster, client) = started().await;
    cluster.script(2, [unknown()]);
    cluster.script(3, [Action::RunFirst(Shard::expire_writers)]);
    let mut runs = 0;
    let call = client.transact(|tx| {
        runs += 1;
        tx.put("a", "v");
        async { Ok::<_, Error>(()) }
    });
    let error = call.await.unwrap_err();
    assert_eq!(
        (runs, error.may_have_applied, error.op.is_some()),
        (1, MayHaveApplied::Unknown, true)
    );
}

#[tokio::test(start_paused = true)]
async fn status_request_confirms_a_commit_unless_results_or_receipts_are_needed() {
    let (cluster, client) = started().await;
    cluster.script_all(&Action::ExecuteAndHang);
    let session = client.session();
    assert_eq!(session.put("a", "v").keep_ttl().await.unwrap().version, Revision(5));
    assert_eq!(
        client.txn().put("a", "v").put("b", "v").await.unwrap().receipt.revision,
        Revision(6)
    );
    for txn in [client.txn().results(), session.txn().put("b", "v")] {
        assert_eq!(
            txn.put("a", "v").await.unwrap_err().may_have_applied(),
            MayHaveApplied::Unknown
        );
    }
}

#[tokio::test(start_paused = true)]
async fn ranges_of_a_run_without_writes_are_checked_like_a_read() {
    let (cluster, client) = started().await;
    let scan = |prefixes: &'static [&'static str]| {
        client.transact(move |tx| async move {
            for prefix in prefixes {
                tx.scan(KeyRange::prefix(*prefix)).await?;
            }
            tx.get("{a}1").await
        })
    };
    scan(&["{a}", "{a}"]).await.unwrap();
    assert_eq!(cluster.received(), [0, 1, 0], "a lone scan needs no check");
    let serve = Action::RunFirst(|_| {});
    cluster.script(2, [serve.clone(), serve, unknown()]);
    scan(&["{a}", "{b}"]).await.unwrap();
    assert_eq!(cluster.received().iter().sum::<usize>(), 5);
    assert_eq!(cluster.nodes[0].shard.lock().opened, 0);
}

#[tokio::test(start_paused = true)]
async fn range_guard_at_an_older_node_names_the_upgrade_command() {
    let (cluster, client) = started().await;
    for (txn, field) in [(client.txn(), "items"), (client.txn().put("a", "v"), "guards[1].kind")] {
        cluster.script(2, [Action::Reject(NodeError::bad_request(field, "is invalid"))]);
        let txn = txn.expect_absent("a").expect_no_other_keys(KeyRange::prefix("{a}"));
        let error = txn.await.unwrap_err();
        assert!(error.to_string().contains("kvctl upgrade finish"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejection_by_an_older_node_names_the_upgrade_command() {
    let (cluster, client) = started().await;
    cluster.script(
        2,
        [Action::Reject(NodeError::bad_request("fence", "must have the same routing key"))],
    );
    let fenced = client.put("a", "v").fence(Fence::new("lock", Revision(1))).await.unwrap_err();
    for error in
        [fenced, client.persist("a").await.unwrap_err(), client.txn_get(["a"]).await.unwrap_err()]
    {
        assert!(error.to_string().contains("kvctl upgrade finish"), "{error}");
        assert_eq!(error.may_have_applied, MayHaveApplied::No);
    }
}
