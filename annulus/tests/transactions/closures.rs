//! Tests of `transact`. A closure causes its own conflicts by writing through the client.

use std::time::Duration;

use annulus_client::{Client, Error, Transaction, TxnError, TxnValue};
use futures_util::future::join_all;
use tokio::sync::Notify;

use super::{HOUR, assert_refused, keys, read};

pub async fn check(client: &Client) {
    Box::pin(writes_of_one_key_apply_in_order(client)).await;
    Box::pin(failed_run_changes_nothing(client)).await;
    Box::pin(changed_read_causes_a_rerun(client)).await;
    Box::pin(new_call_does_not_overtake_a_rerun(client)).await;
    Box::pin(result_of_an_inconsistent_run_is_discarded(client)).await;
}

fn number(read: &TxnValue) -> i64 {
    read.value.as_ref().map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap())
}

async fn writes_of_one_key_apply_in_order(client: &Client) {
    client.txn().put_with_ttl("w1", "5", HOUR).put_with_ttl("w2", "5", HOUR).await.unwrap();
    let call = client.transact(|tx| async move {
        tx.incr("w1", 1);
        tx.delete("w2");
        assert_eq!(tx.get("w2").await?.value, None);
        tx.incr("w2", 2);
        tx.put_with_ttl("w3", "1", HOUR);
        tx.put_keep_ttl("w3", "3");
        tx.incr_max("w4", 5, 5);
        tx.incr_min("w4", -1, 4);
        (0..2_000).for_each(|_| tx.incr("w5", 1));
        tx.get_many(["w1", "w2", "w3", "w1"]).await
    });
    let seen = call.await.unwrap();
    let seen: Vec<_> = seen.iter().map(|it| (number(it), it.expires_in.is_some())).collect();
    assert_eq!(seen, [(6, true), (2, false), (3, true), (6, true)]);
    assert_eq!(read(client, "w1 w2 w3 w4 w5").await, "6 2 3 4 2000");
    let stored = client.txn_get(["w1", "w2", "w3"]).await.unwrap();
    assert!(stored.iter().map(|it| it.expires_in.is_some()).eq([true, false, true]));
    let leaked = client.transact(|tx| async move {
        tx.delete("w1");
        Ok::<_, Error>(tx)
    });
    assert_refused(leaked.await, "BadRequest", "still in use");
    assert_eq!(read(client, "w1").await, "6");
}

async fn failed_run_changes_nothing(client: &Client) {
    client.put("padded", "0".repeat(21)).await.unwrap();
    let fails = async |words: &str, write: fn(&Transaction)| {
        let call = client.transact(|tx| async move {
            tx.put("untouched", "");
            write(&tx);
            // A later write must not hide a rejected increment.
            tx.put("padded", "0");
            tx.delete("none");
            Ok::<_, TxnError>(())
        });
        let error = call.await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    };
    fails("out of bounds", |tx| tx.incr_min("none", -1, 0)).await;
    fails("out of bounds", |tx| tx.incr_min("unread", -1, 0)).await;
    fails("not a 64-bit integer", |tx| tx.incr("padded", 1)).await;
    fails("4096", |tx| tx.delete("")).await;
    fails("1000 writes", |tx| keys("k", 1_000).into_iter().for_each(|key| tx.delete(key))).await;
    let own = client.transact(|tx| async move {
        tx.put("untouched", "");
        Err::<(), _>(anyhow::Error::new(std::fmt::Error))
    });
    assert!(own.await.unwrap_err().is::<std::fmt::Error>());
    assert_eq!(read(client, "untouched").await, "-");
}

async fn changed_read_causes_a_rerun(client: &Client) {
    let copy_after = |conflicts| {
        client.transact(move |tx| async move {
            let source = tx.get("source").await?;
            client.incr("source", 1).max(conflicts).await?;
            assert_eq!(tx.get("source").await?, source, "reads are repeatable");
            tx.put("copy", number(&source).to_string());
            Ok::<_, TxnError>(())
        })
    };
    copy_after(2).await.unwrap();
    copy_after(i64::MAX).deadline(Duration::from_millis(200)).await.unwrap_err();
    assert_eq!(read(client, "copy").await, "2");
}

async fn new_call_does_not_overtake_a_rerun(client: &Client) {
    let (mut runs, rerun_has_read, new_call_has_read) = (0, &Notify::new(), &Notify::new());
    let double = client.transact(|tx| {
        runs += 1;
        async move {
            let old = number(&tx.get("turns").await?);
            if runs == 1 {
                client.put("turns", "5").await?;
            } else if runs == 2 {
                rerun_has_read.notify_one();
                new_call_has_read.notified().await;
                // Without the queue, the new call's commit would precede this write in the same shard.
                client.put("{turns}-later", "").await?;
            }
            tx.put("turns", (old * 2).to_string());
            Ok::<_, TxnError>(())
        }
    });
    let add_one = client.transact(|tx| async move {
        tx.put("turns", (number(&tx.get("turns").await?) + 1).to_string());
        new_call_has_read.notify_one();
        Ok::<_, TxnError>(())
    });
    let later = async {
        rerun_has_read.notified().await;
        add_one.await
    };
    tokio::try_join!(double.into_future(), later).unwrap();
    assert_eq!(read(client, "turns").await, "11");
}

async fn result_of_an_inconsistent_run_is_discarded(client: &Client) {
    for fails_on_mismatch in [false, true] {
        let mut runs = 0;
        let audit = client.transact(|tx| {
            runs += 1;
            // Only the second run reads a key that is not in its snapshot.
            let other = if runs == 1 { "y" } else { "z" };
            async move {
                let first = number(&tx.get("x").await?);
                client.txn().incr("x", 1).incr("y", 1).incr("z", 1).await?;
                let difference = number(&tx.get(other).await?) - first;
                anyhow::ensure!(difference == 0 || !fails_on_mismatch);
                Ok(difference)
            }
        });
        assert_eq!((audit.await.unwrap(), runs), (0, 3));
    }
}

pub async fn every_task_progresses_on_ten_accounts(client: &Client) {
    let accounts = &keys("account", 10);
    let pair = |task: usize| [task % 10, (task + 1 + task / 10 % 9) % 10];
    let transfer = async |task| {
        let call = client.transact(|tx| async move {
            let [from, to] = pair(task).map(|index| accounts[index].clone());
            let balances = tx.get_many([from.clone(), to.clone()]).await?;
            tx.put(from, (number(&balances[0]) - 1).to_string());
            tx.put(to, (number(&balances[1]) + 1).to_string());
            Ok::<_, TxnError>(())
        });
        call.await.unwrap();
    };
    join_all((0..30).map(transfer)).await;
    let mut expected = [0; 10];
    for [from, to] in (0..30).map(pair) {
        expected[from] -= 1;
        expected[to] += 1;
    }
    let balances = client.transact(|tx| async move { tx.get_many(accounts.clone()).await });
    assert_eq!(balances.await.unwrap().iter().map(number).collect::<Vec<_>>(), expected);
}
