//! Tests of range guards and of scans in `transact`. A closure causes its own conflicts by writing through the client.

use annulus_client::{Client, Error, KeyRange, TxnError, TxnScan};
use futures_util::future::try_join_all;

use super::{MIB, assert_refused, read};

pub async fn check(client: &Client) {
    Box::pin(guard_allows_only_guarded_keys(client)).await;
    Box::pin(scan_merges_own_writes(client)).await;
    Box::pin(only_a_change_in_the_scanned_part_causes_a_rerun(client)).await;
    Box::pin(run_without_writes_sees_one_instant(client)).await;
}

/// The entries as `key=value`, without the keys' tag.
async fn list(scan: TxnScan) -> Result<String, Error> {
    let entries = scan.await?;
    let entries = entries.iter().map(|(key, it)| {
        let (_, name) = str::from_utf8(key).unwrap().split_once('}').unwrap();
        format!("{name}={}", str::from_utf8(it.value.as_deref().unwrap()).unwrap())
    });
    Ok(entries.collect::<Vec<_>>().join(" "))
}

async fn guard_allows_only_guarded_keys(client: &Client) {
    client.put("{g}b", "").await.unwrap();
    let range = || KeyRange::prefix("{g}");
    for txn in [client.txn(), client.txn().incr("guarded", 1)] {
        let error = txn.clone().expect_no_other_keys(range()).await.unwrap_err();
        assert!(matches!(&error, TxnError::Guard { key, index: 0, .. } if key == "{g}"), "{error}");
        txn.clone().expect_no_other_keys(range().to("{g}b")).await.unwrap();
        txn.expect_no_other_keys(range()).expect_present("{g}b").await.unwrap();
    }
    assert_eq!(read(client, "guarded").await, "2");
    let many =
        std::iter::repeat_n(range(), 17).fold(client.txn(), |txn, it| txn.expect_no_other_keys(it));
    assert_refused(many.await, "BadRequest", "16 ranges");
    let untagged = || KeyRange::prefix("{g");
    assert_refused(client.txn().expect_no_other_keys(untagged()).await, "BadRequest", "{tag}");
    let scan = client.transact(|tx| tx.scan(untagged()).into_future());
    assert_refused(scan.await, "BadRequest", "{tag}");
}

async fn scan_merges_own_writes(client: &Client) {
    client.txn().put("{m}a", "1").put("{m}c", "3").put("{m}e", "5").await.unwrap();
    let call = client.transact(|tx| async move {
        let all = || tx.scan(KeyRange::prefix("{m}"));
        tx.delete("{m}a");
        tx.put("{m}b", "2");
        tx.incr("{m}c", 1);
        tx.incr("{m}f", 6);
        assert_eq!(list(all().limit(2)).await?, "b=2 c=4");
        assert_eq!(list(all().reverse().limit(2)).await?, "f=6 e=5");
        list(all()).await
    });
    assert_eq!(call.await.unwrap(), "b=2 c=4 e=5 f=6");
    assert_eq!(read(client, "{m}a {m}b {m}c {m}f").await, "- 2 4 6");
}

async fn only_a_change_in_the_scanned_part_causes_a_rerun(client: &Client) {
    client.txn().put("{p}b", "0").put("{p}d", "0").put("{p}f", "0").await.unwrap();
    // The run hides `b`, and so has to read up to `d`.
    for (changed, expected_runs) in [("{p}e", 1), ("{p}c", 2), ("{p}b", 2)] {
        client.put("{p}b", "0").await.unwrap();
        let mut runs = 0;
        let call = client.transact(|tx| {
            runs += 1;
            async move {
                let first = || list(tx.scan(KeyRange::prefix("{p}")).limit(1));
                tx.delete("{p}b");
                let seen = first().await?;
                if runs == 1 {
                    client.put(changed, "1").await?;
                }
                assert_eq!(first().await?, seen, "scans are repeatable");
                Ok::<_, Error>(())
            }
        });
        call.await.unwrap();
        assert_eq!(runs, expected_runs, "{changed}");
    }
}

async fn run_without_writes_sees_one_instant(client: &Client) {
    // A second scan of the same tag finds the conflict itself. One of another tag leaves it to the final check.
    for (first, second) in [("{r}a", "{r}"), ("{s}a", "{t}")] {
        let mut runs = 0;
        let call = client.transact(|tx| {
            runs += 1;
            async move {
                let before = tx.scan(KeyRange::prefix(first)).await?.len();
                if runs == 1 {
                    client.txn().put(first, "").put("{t}a", "").await?;
                }
                Ok::<_, Error>((before, tx.scan(KeyRange::prefix(second)).await?.len()))
            }
        });
        assert_eq!((call.await.unwrap(), runs), ((1, 1), 2));
    }
}

pub async fn scan_continues_after_a_full_reply(client: &Client) {
    let keys = ["{large}1", "{large}2", "{large}3"];
    keys.iter()
        .fold(client.txn(), |txn, key| txn.put(*key, vec![0; MIB / 2 + MIB / 4]))
        .await
        .unwrap();
    let call = client.transact(|tx| tx.scan(KeyRange::prefix("{large}")).reverse().into_future());
    assert!(
        call.await
            .unwrap()
            .iter()
            .map(|(key, _)| &key[..])
            .eq(keys.map(str::as_bytes).into_iter().rev())
    );
}

pub async fn concurrent_bookers_never_exceed_the_capacity(client: &Client) {
    let book = |guest: u32| {
        let call = client.transact(move |tx| async move {
            let is_free = tx.scan(KeyRange::prefix("{seats}")).await?.len() < 5;
            if is_free {
                tx.put(format!("{{seats}}{guest}"), "");
            }
            Ok::<_, Error>(u32::from(is_free))
        });
        call.into_future()
    };
    assert_eq!(try_join_all((0..20).map(book)).await.unwrap().iter().sum::<u32>(), 5);
    assert_eq!(client.count(KeyRange::prefix("{seats}")).await.unwrap().count, 5);
}
