//! Transactions whose coordinator is deposed, delayed, abandoned or killed, and the calls that wait for their locks.

mod bank;
mod contention;
pub(super) mod splittable;
mod steps;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_client::{Error, ErrorKind, Fence, KeyRange, Limit, MayHaveApplied};
use annulus_engine::key::Table::{CommitRecords, Intents};
use annulus_proto::convert::error_of;
use annulus_proto::v1::backup_client::BackupClient;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::{self, BackupAction};
use annulus_simulated::Cut;
use annulus_types::token_of;
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tokio::{join, select};

use self::bank::{Bank, reach, within};
use super::cluster::{CLIENT, Cluster, host, until};
use super::ms;

const UNPAID: [&str; 3] = ["0", "0", "0"];
const PAID: [&str; 3] = ["-2", "1", "1"];
/// Long enough for a leader to ask about an intent several times.
const RESOLVER_ROUNDS: Duration = ms(1_200);

#[tokio::test(start_paused = true)]
async fn leader_that_returns_cannot_commit_an_attempt_that_was_aborted_meanwhile() {
    let bank = Bank::open(Cluster::default()).await;
    let (slow_prepare, began) = (bank.hold(3), Instant::now());
    join!(bank.transfer(), async {
        bank.reach_rows(Intents, 1).await;
        bank.move_leader(1, 1, 2).await;
        bank.reach_rows(Intents, 0).await;
        bank.move_leader(1, 2, 1).await;
        assert!(began.elapsed() < ms(900), "the first attempt must still wait for its last vote");
        drop(slow_prepare);
    });
    assert_eq!(bank.balances().await, PAID);
}

#[tokio::test(start_paused = true)]
async fn decide_that_commits_after_its_timeout_is_applied_everywhere() {
    let bank = Bank::open(Cluster::default()).await;
    let (home, world) = (bank.group(1, 1), &bank.cluster.world);
    let (result, ()) = join!(bank.transfer_once(1_000), async {
        let before = home.status().last_index;
        reach("the home logs the decision", || home.status().last_index > before).await;
        // The coordinator gets no acknowledgements, but could still send aborts.
        for follower in [2, 3] {
            world.cut_one_way(host(follower), host(1), Cut::Hold);
        }
    });
    assert_eq!(result.unwrap_err().may_have_applied, MayHaveApplied::Unknown);
    sleep(RESOLVER_ROUNDS).await;
    assert_eq!((bank.rows(Intents), bank.rows(CommitRecords)), (2, 0));
    world.heal_all();
    assert_eq!(bank.balances().await, PAID);
}

#[tokio::test(start_paused = true)]
async fn parked_decide_keeps_its_locks_and_commits_after_the_caller_disconnects() {
    let bank = Bank::open(Cluster::default()).await;
    bank.lock(&bank.key(1)).await;
    let (result, lock) = join!(bank.transfer_once(30_000), async {
        bank.reach_rows(Intents, 3).await;
        let lock = bank.hold(3);
        bank.reach_waits(1, 1).await;
        bank.cluster.world.reset_host(host(CLIENT));
        lock
    });
    result.unwrap_err();
    // Each of the two participants sends one `Resolve` per round. A round later, the lock would count as slow.
    let one_round = bank.steps(1).await + 2;
    let asked = async {
        while bank.steps(1).await < one_round {
            sleep(ms(20)).await;
        }
    };
    timeout(RESOLVER_ROUNDS, asked).await.unwrap();
    assert_eq!((bank.rows(Intents), bank.rows(CommitRecords)), (3, 0));
    drop(lock);
    assert_eq!(bank.balances().await, PAID);
    // The balances would also be right if the decision had given up its locks, and a second attempt had committed.
    assert_eq!(bank.conflicts().await, 0, "the parked decision itself must commit");
}

#[tokio::test(start_paused = true)]
async fn reads_of_a_half_applied_transfer_wait_and_other_gets_do_not() {
    let bank = Bank::open(Cluster::default()).await;
    let (client, payee) = (&bank.client, bank.key(2));
    client.delete(payee.clone()).await.unwrap();
    join!(bank.transfer(), async {
        let finish = bank.half_apply().await;
        assert_eq!(client.get(bank.key(1)).await.unwrap().value.unwrap(), "-2");
        let (get, many, atomic, scan, count, ()) = join!(
            client.get(payee.clone()),
            client.multi_get([bank.key(1), payee.clone()]),
            client.txn_get([bank.key(1), payee.clone()]),
            client.scan(KeyRange::prefix("k")).stream().try_collect::<Vec<_>>(),
            client.count(KeyRange::prefix("k")),
            async {
                // This key has the locked token. Its first get is sent along with the one that waits.
                let neighbour = format!("{{{payee}}}/other");
                assert_eq!(token_of(neighbour.as_bytes()), token_of(payee.as_bytes()));
                assert_eq!(client.get(neighbour.clone()).await.unwrap().attempts, 1);
                bank.reach_waits(2, 5).await;
                assert_eq!(client.get(neighbour).await.unwrap().attempts, 1);
                drop(finish);
            }
        );
        for found in [get.unwrap(), many.unwrap().remove(1), atomic.unwrap().remove(1)] {
            assert_eq!((found.value, found.attempts), (Some("1".into()), 1));
        }
        assert_eq!((scan.unwrap().len(), count.unwrap().count), (3, 3));
    });
}

/// Runs `change` while a get and an increment wait for each of `keys`. No client retries them.
async fn waiters_survive(bank: &Bank, keys: &[String], change: impl Future<Output = ()>) {
    let locks = bank.hold(3);
    join_all(keys.iter().map(|key| bank.lock(key))).await;
    let kv = KvClient::new(bank.connect(1).await);
    let gets = keys.iter().map(async |key| {
        let get = v1::GetRequest { key: key.clone().into(), ..Default::default() };
        kv.clone().get(within(60_000, get)).await.unwrap();
        Instant::now()
    });
    let increments = keys.iter().map(async |key| {
        let incr = v1::IncrRequest { key: key.clone().into(), delta: 1, ..Default::default() };
        kv.clone().incr(within(60_000, incr)).await.unwrap();
        Instant::now()
    });
    let (read, written, freed) = join!(join_all(gets), join_all(increments), async {
        bank.reach_waits(1, 2 * keys.len()).await;
        change.await;
        sleep(RESOLVER_ROUNDS).await;
        assert_eq!(bank.rows(Intents), keys.len());
        drop(locks);
        Instant::now()
    });
    for ended in read.iter().chain(&written) {
        assert!((freed..freed + RESOLVER_ROUNDS).contains(ended), "{ended:?}, freed at {freed:?}");
    }
    for found in bank.client.multi_get(keys.to_vec()).await.unwrap() {
        assert_eq!(found.value.unwrap(), "1");
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_restart_after_a_leader_change() {
    let bank = Bank::open(Cluster::default()).await;
    let change = async {
        bank.move_leader(1, 1, 2).await;
        bank.reach_waits(2, 1).await;
    };
    Box::pin(waiters_survive(&bank, &[bank.key(1)], change)).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_restart_after_a_split() {
    let bank = Bank::open(Cluster { engine: Some(splittable::engine), ..Cluster::default() }).await;
    let (node, parent) = (bank.cluster.node(1), bank.group(1, 1).id());
    let shard = |key: &String| node.shards().find(token_of(key.as_bytes())).unwrap();
    let own = (0..1_000).map(|n| format!("s{n}")).filter(|key| shard(key).group == parent);
    for key in own.clone().take(20) {
        bank.client.put(key, vec![0; 64 << 10]).await.unwrap();
    }
    let per_shard: BTreeMap<_, _> = own.map(|key| (shard(&key).id, key)).collect();
    let keys: Vec<_> = per_shard.into_values().collect();
    assert!(keys.len() > 1, "a group with one shard cannot split");
    let split = async {
        let growth = v1::GrowthChange { enabled: Some(true), max_group_bytes: Some(1 << 20) };
        Box::pin(bank.client.admin().change_growth(growth, false)).await.unwrap();
        let has_moved = || keys.iter().any(|key| shard(key).group != parent);
        reach("a locked key is in a new group", has_moved).await;
    };
    Box::pin(waiters_survive(&bank, &keys, split)).await;
}

#[tokio::test(start_paused = true)]
async fn stream_of_fenced_transactions_does_not_keep_an_expired_lock() {
    const TTL: Duration = ms(2_000);
    let bank = Bank::open(Cluster::default()).await;
    let (client, lock) = (&bank.client, bank.key(3));
    bank.cluster.world.set_latency(ms(10)..=ms(10));
    let began = Instant::now();
    let lease = client.grant_lease(TTL).near(&lock).await.unwrap().id;
    let token = client.put(lock.clone(), "holder").lease(lease).await.unwrap().version;
    let workers = (0..4).map(async |worker| {
        let (key, mut commits) = (format!("worker{worker}"), 0);
        let txn = client.txn().incr(key.clone(), 1).fence(Fence::new(lock.clone(), token));
        let error = loop {
            match txn.clone().await {
                Ok(_) => commits += 1,
                Err(error) => break Error::from(error),
            }
        };
        assert!(matches!(error.kind, ErrorKind::Fenced { .. }), "{error}");
        assert_eq!(client.get(key).await.unwrap().value.unwrap(), commits.to_string());
        commits
    });
    // The workers alone may leave a gap, in which the key could be purged without waiting in line.
    let overlap = async {
        Box::pin(bank.share_until_closed(3)).await;
        assert!(began.elapsed() >= TTL, "only the expiry may close the lock");
    };
    let (commits, ended) = join!(timeout(TTL * 2, join_all(workers)), timeout(TTL * 2, overlap));
    ended.unwrap();
    let commits = commits.unwrap();
    assert!(commits.iter().all(|count| *count > 5), "{commits:?}");
    assert_eq!(client.get(lock).await.unwrap().value, None);
}

#[tokio::test(start_paused = true)]
async fn release_of_a_lock_waits_for_a_fenced_transaction_and_fences_the_next() {
    let bank = Bank::open(Cluster::default()).await;
    let (client, lock) = (&bank.client, bank.key(3));
    let lease = client.grant_lease(ms(30_000)).near(&lock).await.unwrap().id;
    let token = client.put(lock.clone(), "holder").lease(lease).await.unwrap().version;
    let txn = client.txn().incr(bank.key(1), -1).incr(bank.key(2), 1);
    let txn = txn.fence(Fence::new(lock, token));
    let slow_prepare = bank.hold(2);
    let (first, next) = join!(txn.clone().into_future(), async {
        bank.reach_rows(Intents, 1).await;
        let mut release = client.revoke_lease(lease).into_future();
        select! {
            biased;
            _ = &mut release => panic!("the release returned while its fence still held"),
            () = bank.reach_waits(3, 1) => drop(slow_prepare),
        }
        release.await.unwrap();
        txn.clone().await
    });
    first.unwrap();
    let error = Error::from(next.unwrap_err());
    assert!(matches!(error.kind, ErrorKind::Fenced { .. }), "{error}");
    assert_eq!(client.get(bank.key(2)).await.unwrap().value.unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn transfers_to_an_unavailable_group_stop_locking_the_other_accounts() {
    let bank = Bank::open(Cluster::default()).await;
    let outage = bank.hold(3);
    // The coordinator learns of the outage from this transfer, which does lock account 2.
    let (first, ()) = join!(bank.transfer_once(1_000), bank.reach_rows(Intents, 1));
    first.unwrap_err();
    bank.settle().await;
    for _ in 0..2 {
        select! {
            biased;
            () = bank.reach_rows(Intents, 1) => panic!("account 2 was locked again"),
            result = bank.transfer_once(1_000) => {
                assert_eq!(result.unwrap_err().may_have_applied, MayHaveApplied::No);
            }
        }
    }
    drop(outage);
    bank.transfer_once(1_000).await.unwrap();
    assert_eq!(bank.balances().await, PAID);
}

#[tokio::test(start_paused = true)]
async fn atomic_reads_that_wait_for_a_lock_hold_only_their_share_of_reply_memory() {
    let bank = Bank::open(Cluster::default()).await;
    bank.client.put(bank.key(2), vec![7; 1 << 20]).await.unwrap();
    let outage = bank.hold(3);
    bank.lock(&bank.key(1)).await;
    let connection = KvClient::new(bank.connect(1).await);
    let read = async |limit_ms, accounts: &[u8]| {
        let keys = accounts.iter().map(|account| bank.key(*account).into()).collect();
        let request = within(limit_ms, v1::TxnGetRequest { header: None, keys });
        connection.clone().txn_get(request).await.map_err(|status| error_of(&status))
    };
    let (waiting, ()) = join!(join_all((0..9).map(|_| read(20_000, &[1, 2]))), async {
        until("the share is full", async || {
            read(200, &[2]).await.is_err_and(|error| error.limit() == Some(Limit::ReplyMemory))
        })
        .await;
        read(200, &[3]).await.expect("a small read is free");
        drop(outage);
    });
    for reply in waiting {
        assert_eq!(reply.unwrap().get_ref().results[1].value.len(), 1 << 20);
    }
}

#[tokio::test(start_paused = true)]
async fn large_atomic_reads_that_two_nodes_forward_to_each_other_do_not_deadlock() {
    let bank = Bank::open(Cluster::default()).await;
    for account in [1, 2] {
        bank.client.put(bank.key(account), vec![7; 1 << 20]).await.unwrap();
    }
    let read = async |[home, entry]: [u8; 2]| {
        let keys = vec![bank.key(home).into(), bank.key(entry).into()];
        let request = within(1_400, v1::TxnGetRequest { header: None, keys });
        KvClient::new(bank.connect(entry).await).txn_get(request).await.unwrap();
    };
    join_all([[1, 2], [2, 1]].repeat(6).into_iter().map(read)).await;
}

#[tokio::test(start_paused = true)]
async fn commit_by_another_leader_between_drain_and_hold_fails_the_cut() {
    let bank = Bank::open(Cluster::default()).await;
    let control = async |action: BackupAction| {
        let (action, groups) = (action.into(), vec![bank.group(1, 1).id().0]);
        let request = v1::ControlBackupRequest {
            node: 1,
            action,
            groups,
            hold_ms: 1_000,
            ..Default::default()
        };
        BackupClient::new(bank.connect(1).await).control(request).await
    };
    control(BackupAction::Drain).await.unwrap();
    bank.move_leader(1, 1, 3).await;
    // The client must know the new leader, or its transfer would wait at the drained node.
    bank.client.get(bank.key(1)).await.unwrap();
    join!(bank.transfer(), async {
        let _finish = bank.half_apply().await;
        bank.move_leader(1, 3, 1).await;
        control(BackupAction::Hold).await.unwrap();
        let refusal = control(BackupAction::Cut).await.unwrap_err();
        assert!(refusal.message().contains("still being applied"), "{refusal}");
    });
    assert_eq!(bank.balances().await, PAID);
    control(BackupAction::Hold).await.unwrap();
    control(BackupAction::Cut).await.unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    NotBegun,
    LockedThenAborted,
    LockedThenCommitted,
    Finished,
}

/// Kills the coordinator `after` a transfer begins. With the default timing, all keys must be writable within 5 s.
/// Also returns whether the transfer was acknowledged.
async fn kill_coordinator(after: Duration, is_silent: bool) -> (Fate, bool) {
    let bank = Bank::open(Cluster::with_timing(1)).await;
    let (reply, killed) = join!(timeout(after + ms(10), bank.transfer_once(5_000)), async {
        sleep(after).await;
        if is_silent {
            bank.cluster.freeze(1);
        }
        bank.cluster.kill(1).await;
        Instant::now()
    });
    // Lets the steps that are on their way take effect.
    sleep(ms(150)).await;
    let is_locked = bank.rows(Intents) > 0;
    bank.reach_rows(Intents, 0).await;
    let locked = killed.elapsed();
    let keys = bank.cluster.keys.iter().cloned();
    keys.fold(bank.client.txn(), |txn, key| txn.incr(key, 0)).await.unwrap();
    let writable = killed.elapsed();
    let balances = bank.balances().await;
    let case = format!("kill at {after:?}: locked {locked:?}, writable {writable:?}, {balances:?}");
    println!("{case}");
    assert!(writable <= ms(5_000), "{case}");
    let is_acknowledged = matches!(reply, Ok(Ok(())));
    assert!(balances == PAID || (balances == UNPAID && !is_acknowledged), "{case}");
    let fate = match (is_locked, balances == PAID) {
        (false, false) => Fate::NotBegun,
        (true, false) => Fate::LockedThenAborted,
        (true, true) => Fate::LockedThenCommitted,
        (false, true) => Fate::Finished,
    };
    (fate, is_acknowledged)
}

/// Kills a coordinator after every message delay of the protocol. Each case has its own runtime, which ends its nodes.
fn sweep_kills(is_silent: bool) {
    let mut seen = BTreeSet::new();
    // The caller needs 2 ms to connect. `Forget` is sent along with the acknowledgement.
    let is_complete = (3..40).map(ms).any(|after| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let (fate, is_acknowledged) =
            runtime.block_on(Box::pin(kill_coordinator(after, is_silent)));
        seen.insert(fate);
        is_acknowledged
    });
    let expected = [Fate::LockedThenAborted, Fate::LockedThenCommitted, Fate::Finished];
    assert!(is_complete && seen.is_superset(&expected.into()), "the sweep saw only {seen:?}");
}

#[test]
fn coordinator_killed_at_any_step_leaves_a_whole_transfer_and_no_lock() {
    sweep_kills(false);
}

#[test]
fn coordinator_that_loses_power_at_any_step_leaves_a_whole_transfer_and_no_lock() {
    sweep_kills(true);
}
