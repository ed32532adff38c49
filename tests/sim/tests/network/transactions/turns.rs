//! Calls that wait for their turn while the coordinator dies, a wide transaction queues, or a backup takes its cut.

use std::cell::Cell;

use annulus_types::limits::TXN_KEYS;

use super::*;

/// Runs `callers` loops of `call` until `work` has ended. Every call that began is completed.
async fn beside(callers: usize, call: impl AsyncFn(usize), work: impl Future<Output = ()>) {
    let is_over = Cell::new(false);
    let caller = async |index| {
        while !is_over.get() {
            call(index).await;
        }
    };
    join!(join_all((0..callers).map(caller)), async {
        work.await;
        is_over.set(true);
    });
}

fn number(value: Option<&[u8]>) -> i64 {
    std::str::from_utf8(value.unwrap()).unwrap().parse().unwrap()
}

async fn numbers(bank: &Bank, keys: Vec<String>) -> Vec<i64> {
    let found = bank.client.multi_get(keys).await.unwrap();
    found.iter().map(|it| number(it.value.as_deref())).collect()
}

/// Kills the coordinator while one transfer has the turn, before or after its commit point, and 40 wait.
async fn kill_with_waiters(is_decided: bool) {
    let bank = Bank::open(Cluster::with_timing(1)).await;
    let tallies: Vec<_> = (0..41).map(|caller| format!("{{{}}}{caller}", bank.key(1))).collect();
    let calls = tallies.iter().map(async |tally| {
        let txn = bank.client.txn().incr(bank.key(1), -2).incr(tally.clone(), 1);
        txn.incr(bank.key(2), 1).incr(bank.key(3), 1).await.unwrap();
        Instant::now()
    });
    let kill = async {
        let stall = if is_decided { bank.half_apply().await } else { bank.hold(3) };
        bank.reach_rows(Intents, 1).await;
        assert_eq!(bank.waits(2).await, 0, "the others must wait for a turn, not at the lock");
        bank.cluster.kill(1).await;
        drop(stall);
        Instant::now()
    };
    let (ended, killed) = join!(join_all(calls), Box::pin(kill));
    // The followers wait out the lease, and may need two elections, whose timeout is at most as long. Then the
    // resolver frees the locks. This is 3 s in total.
    let bound = bank.cluster.timing.lease * 3 + RESOLVER_ROUNDS;
    // The earliest reply may only replay the decided transfer.
    let resumed = ended.iter().filter(|at| (killed..killed + bound).contains(*at)).count();
    assert!(resumed > 1, "killed at {killed:?}, ended at {ended:?}");
    assert_eq!(bank.balances().await, ["-82", "41", "41"]);
    assert_eq!(numbers(&bank, tallies).await, [1; 41]);
}

#[tokio::test(start_paused = true)]
async fn waiters_of_a_coordinator_killed_before_its_decision_commit_once() {
    Box::pin(kill_with_waiters(false)).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_of_a_coordinator_killed_after_its_decision_commit_once() {
    Box::pin(kill_with_waiters(true)).await;
}

#[tokio::test(start_paused = true)]
async fn widest_transaction_gets_its_turn_among_transfers() {
    const HOT_KEYS: usize = 4;
    let bank = Bank::open(Cluster::default()).await;
    let payees: Vec<_> = (1..TXN_KEYS).map(|n| format!("payee{n}")).collect();
    let paid = vec![Cell::new(0_i64); payees.len()];
    // Each hot key has two callers, so it is never free, and the wide transaction must reserve one after another.
    let transfer = async |caller: usize| {
        let payee = caller % HOT_KEYS;
        bank.client.txn().incr(bank.key(1), -1).incr(payees[payee].clone(), 1).await.unwrap();
        paid[payee].set(paid[payee].get() + 1);
    };
    let wide = async {
        reach("the transfers run", || paid[..HOT_KEYS].iter().all(|it| it.get() > 0)).await;
        let txn = bank.client.txn().incr(bank.key(1), -i64::try_from(payees.len()).unwrap());
        payees.iter().fold(txn, |txn, payee| txn.incr(payee.clone(), 1)).await.unwrap();
    };
    Box::pin(beside(2 * HOT_KEYS, transfer, wide)).await;
    assert_eq!(bank.conflicts().await, 0, "every call must get its turn at the first attempt");
    let expected: Vec<_> = paid.iter().map(|it| it.get() + 1).collect();
    assert_eq!(numbers(&bank, payees).await, expected);
    assert_eq!(bank.balances().await[0], format!("-{}", expected.iter().sum::<i64>()));
}

#[tokio::test(start_paused = true)]
async fn backup_cuts_while_calls_wait_for_turns_and_share_a_lock() {
    let bank = Bank::open(Cluster::default()).await;
    let commits = Cell::new(0_i64);
    // Six callers queue for one payee. The others have their own accounts and coordinators, and all guard one key.
    let transfer = async |caller: usize| {
        let (payer, payee) = match caller {
            0..6 => (bank.key(1), bank.key(2)),
            _ => (format!("payer{caller}"), format!("payee{caller}")),
        };
        let txn = bank.client.txn().incr(payer, -1).incr(payee, 1);
        txn.expect_present(bank.key(3)).await.unwrap();
        commits.set(commits.get() + 1);
    };
    let copy = async {
        reach("guards share the lock", || commits.get() > 20 && bank.sharers(3).len() > 1).await;
        let acknowledged = commits.get();
        let backup = Box::pin(bank.client.backup()).await.unwrap();
        assert_eq!(backup.attempts(), 1, "the drain must leave no transfer half applied");
        let mut balances: Vec<i64> = Vec::new();
        for shard in backup.shards() {
            let pages = backup.read(shard, None).try_collect::<Vec<_>>().await.unwrap();
            let entries = pages.iter().flat_map(|page| &page.entries);
            balances.extend(entries.map(|entry| number(entry.value.as_deref())));
        }
        // The payer is the home, so every half-applied transfer would lower the sum.
        assert_eq!(balances.iter().sum::<i64>(), 0, "{balances:?}");
        let copied: i64 = balances.iter().filter(|balance| **balance > 0).sum();
        assert!(copied >= acknowledged, "{copied} of {acknowledged} transfers");
    };
    Box::pin(beside(14, transfer, Box::pin(copy))).await;
    let balances = bank.balances().await;
    assert_eq!(balances[0], format!("-{}", balances[1]));
}
