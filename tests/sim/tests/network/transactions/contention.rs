//! Many callers at one key, stuck locks, and atomic reads beside writers.

use super::*;

/// Runs `callers` loops of `call` for `span` of simulated time, and returns how many calls ended within it.
async fn run(callers: usize, span: Duration, call: impl AsyncFn(usize)) -> usize {
    let end = Instant::now() + span;
    let caller = async |index| {
        let mut done = 0;
        while Instant::now() < end {
            call(index).await;
            done += usize::from(Instant::now() < end);
        }
        done
    };
    join_all((0..callers).map(caller)).await.into_iter().sum()
}

#[tokio::test(start_paused = true)]
async fn callers_at_hot_keys_queue_instead_of_aborting_each_other() {
    let bank = Bank::open(Cluster::default()).await;
    let order = async |caller| {
        let txn = bank.client.txn().incr(format!("customer{caller}"), 1);
        txn.incr(bank.key(1), -1).incr(bank.key(2), 1).await.unwrap();
    };
    let commits = run(48, ms(600), order).await;
    let conflicts = bank.conflicts().await;
    assert!(
        commits >= 10 && conflicts <= 4 * (commits + 48),
        "{commits} commits, {conflicts} conflicts"
    );
    let balances = bank.balances().await;
    assert_eq!(balances[0], format!("-{}", balances[1]));
}

#[tokio::test(start_paused = true)]
async fn guards_share_their_lock_and_starve_no_writer() {
    let bank = Bank::open(Cluster::default()).await;
    let guarded = async |caller| {
        let txn = bank.client.txn().incr(format!("own{caller}"), 1);
        txn.expect_present(bank.key(3)).await.unwrap();
    };
    run(12, ms(100), guarded).await;
    assert_eq!(bank.conflicts().await, 0);
    let writers = async {
        reach("guards share the lock", || bank.sharers(3).len() > 1).await;
        bank.client.incr(bank.key(3), 1).await.unwrap();
        bank.transfer().await;
    };
    select! {
        biased;
        () = Box::pin(writers) => {}
        _ = Box::pin(run(12, ms(1_000), guarded)) => panic!("a writer starved"),
    }
}

#[tokio::test(start_paused = true)]
async fn lock_that_is_shared_without_a_gap_admits_a_put_and_a_revocation() {
    let bank = Bank::open(Cluster::default()).await;
    let (client, lock) = (&bank.client, bank.key(3));
    let lease = client.grant_lease(ms(30_000)).near(&lock).await.unwrap().id;
    let is_shared = || !bank.sharers(3).is_empty();
    join!(bank.share_until_closed(3), async {
        reach("the lock is shared", is_shared).await;
        client.put(lock.clone(), "holder").lease(lease).await.unwrap();
    });
    join!(bank.share_until_closed(3), async {
        reach("the lock is shared again", is_shared).await;
        client.revoke_lease(lease).await.unwrap();
    });
    assert_eq!(client.get(lock).await.unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn callers_of_a_stuck_key_leave_their_other_keys_free() {
    for is_home in [true, false] {
        let bank = Bank::open(Cluster::default()).await;
        let (client, stuck, shop) = (&bank.client, bank.key(1), bank.key(2));
        let outage = bank.hold(3);
        bank.lock(&stuck).await;
        let payments = (0..8).map(|caller| {
            let first = if is_home { stuck.clone() } else { format!("{{{shop}}}{caller}") };
            let second = if is_home { shop.clone() } else { stuck.clone() };
            client.txn().incr(first, 1).incr(second, 1).deadline(ms(20_000)).into_future()
        });
        let (paid, ()) = join!(join_all(payments), async {
            sleep(ms(1_000)).await;
            for _ in 0..20 {
                client.incr(shop.clone(), 0).deadline(ms(200)).await.unwrap();
                assert_eq!(bank.rows(Intents), 1);
                sleep(ms(100)).await;
            }
            drop(outage);
        });
        assert!(paid.iter().all(Result::is_ok), "{paid:?}");
        assert_eq!(bank.balances().await[0], "8");
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_a_stuck_transaction_guards_is_not_read_after_its_ttl() {
    let bank = Bank::open(Cluster::default()).await;
    let (client, session) = (&bank.client, format!("{{{}}}session", bank.key(1)));
    client.put(session.clone(), "in").ttl(ms(1_000)).await.unwrap();
    let outage = bank.hold(3);
    let guards = vec![v1::TxnGuard { key: session.clone().into(), ..Default::default() }];
    bank.abandon(annulus_server::intents::Part { guards, ..Default::default() }).await;
    assert!(client.get(session.clone()).await.unwrap().value.is_some());
    sleep(ms(1_100)).await;
    client.get(session.clone()).deadline(ms(300)).await.unwrap_err();
    let scan = client.scan(KeyRange::prefix(session.clone())).deadline(ms(300));
    scan.stream().try_collect::<Vec<_>>().await.unwrap_err();
    drop(outage);
    until("the key expires", async || client.get(session.clone()).await.unwrap().value.is_none())
        .await;
}

#[tokio::test(start_paused = true)]
async fn atomic_read_of_one_shard_between_decide_and_finish_is_not_torn() {
    let bank = Bank::open(Cluster::default()).await;
    let (client, payer, node) = (&bank.client, bank.key(1), bank.cluster.node(1));
    let shard = |key: &String| node.shards().find(token_of(key.as_bytes())).unwrap().id;
    let mut neighbours =
        (0..1_000).map(|n| format!("s{n}")).filter(|it| shard(it) == shard(&payer));
    let (payee, gate) = (neighbours.next().unwrap(), neighbours.next().unwrap());
    client.put(payee.clone(), "0").await.unwrap();
    // A read waits only for the intents that it finds at first. This one delays its fetch, and the transfer's do not.
    let _outage = bank.hold(3);
    bank.lock(&gate).await;
    let keys = [payer.clone(), payee.clone(), gate.clone()];
    let interleave = async {
        bank.reach_waits(1, 2).await;
        let slow_prepare = bank.hold(2);
        let transfer = client.txn().incr(payer.clone(), -2).incr(payee.clone(), 1);
        let (paid, ()) = join!(transfer.incr(bank.key(2), 1).into_future(), async {
            bank.reach_rows(Intents, 2).await;
            // One entry gets the `Decide` and the end of the gate's lock. The payee's `Finish` needs another.
            let (home, group) = (bank.hold(1), bank.group(1, 1));
            drop(slow_prepare);
            join!(bank.unlock(&gate), async {
                reach("both steps are queued", || group.queued().0 >= 2).await;
                drop(home);
            });
        });
        paid.unwrap();
    };
    let (plain, atomic, ()) =
        join!(client.multi_get(keys.clone()), client.txn_get(keys), Box::pin(interleave));
    // The multi-get is fetched once and at the same instant, so it shows what the atomic read saw first.
    for (found, expected) in [(plain.unwrap(), ["-2", "0"]), (atomic.unwrap(), ["-2", "1"])] {
        assert_eq!([0, 1].map(|index: usize| found[index].value.clone().unwrap()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn atomic_read_locks_nothing_for_unrelated_removals_or_one_hot_key() {
    let bank = Bank::open(Cluster::default()).await;
    let client = &bank.client;
    let missing = [1, 2, 3].map(|account| format!("{{{}}}missing", bank.key(account)));
    let steps = async || bank.steps(1).await + bank.steps(2).await + bank.steps(3).await;
    let before = steps().await;
    let traffic = async |caller: usize| match caller {
        0 | 1 => drop(client.incr(bank.key(1), 1).await.unwrap()),
        2..=4 => {
            let other = format!("{{{}}}other", bank.key(caller as u8 - 1));
            client.put(other, "").ttl(ms(1)).await.unwrap();
        }
        _ => drop(client.txn_get([&bank.cluster.keys[..], &missing].concat()).await.unwrap()),
    };
    run(8, ms(300), traffic).await;
    assert_eq!(steps().await, before);
}
