//! Compares transfers between two random accounts: Annulus's `Txn` and `transact`, and etcd's guarded `Txn`.
//!
//! Each client moves one unit at a time, and never overdraws an account. A transfer includes its retries after
//! conflicts, and counts as an error if it misses the default deadline. The total is checked after each measurement.

use std::time::Duration;

use annulus_client::{Client, KeyRange};
use annulus_harness::process::{Process, WorkDir};
use annulus_load::record::latencies;
use annulus_runtime::{Env, OnEnd, Random};
use annulus_types::limits::DEFAULT_DEADLINE;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::annulus::Annulus;
use crate::args::Transfer;
use crate::etcd::{self, Etcd, Leader};
use crate::host::{Host, version_of};
use crate::preload::{MAX_CHUNK_KEYS, Preload};
use crate::round::{PREFIX, WARM_UP};
use crate::table::{markdown, median, thousands};
use crate::usage::settle;

/// High enough that no account runs empty.
const OPENING_BALANCE: u64 = 1_000_000_000;

/// A store, and a way to transfer in it.
#[derive(Clone)]
enum Bank {
    Txn(Client),
    Transact(Client),
    Etcd(Leader),
}

impl Bank {
    fn name(&self) -> &'static str {
        match self {
            Self::Txn(_) => "Annulus, Txn",
            Self::Transact(_) => "Annulus, transact",
            Self::Etcd(_) => "etcd, guarded Txn",
        }
    }

    async fn transfer(&self, keys: &[Bytes; 2]) -> Result<()> {
        let [from, to] = keys;
        match self {
            Self::Txn(client) => {
                client.txn().incr_min(from.clone(), -1, 0).incr(to.clone(), 1).await?;
            }
            Self::Transact(client) => {
                let transfer = client.transact(|tx| async move {
                    let found = tx.get_many(keys.clone()).await?;
                    let old = [0, 1].map(|index| found[index].value.clone().unwrap_or_default());
                    let [debited, credited] = move_one(old)?;
                    tx.put(from.clone(), debited);
                    tx.put(to.clone(), credited);
                    anyhow::Ok(())
                });
                transfer.await?;
            }
            Self::Etcd(leader) => {
                timeout(DEFAULT_DEADLINE, leader.update(keys, move_one)).await??
            }
        }
        Ok(())
    }

    async fn total(&self, accounts: u64) -> Result<u64> {
        let (range, mut total) = (KeyRange::prefix(PREFIX), 0);
        let mut add = |value: Bytes| balance(&value).map(|balance| total += balance);
        match self {
            Self::Txn(client) | Self::Transact(client) => {
                let mut entries = client.scan(range).unordered().stream();
                while let Some(entry) = entries.try_next().await? {
                    add(entry.value)?;
                }
            }
            Self::Etcd(leader) => leader.page_through(&range, accounts, |_, it| add(it)).await?,
        }
        Ok(total)
    }
}

fn account(number: u64) -> Bytes {
    format!("{PREFIX}{number}").into()
}

fn balance(value: &[u8]) -> Result<u64> {
    str::from_utf8(value)?.parse().context("invalid balance")
}

fn move_one([from, to]: [Bytes; 2]) -> Result<[Bytes; 2]> {
    let debited = balance(&from)?.checked_sub(1).context("the account is empty")?;
    Ok([debited, balance(&to)? + 1].map(|balance| balance.to_string().into()))
}

async fn open_accounts(store: &impl Preload, accounts: u64) -> Result<()> {
    let opening = Bytes::from(OPENING_BALANCE.to_string());
    let rows: Vec<_> = (0..accounts).map(|number| (account(number), opening.clone())).collect();
    for chunk in rows.chunks(MAX_CHUNK_KEYS) {
        store.write_chunk(chunk.to_vec()).await.context("cannot create the accounts")?;
    }
    Ok(())
}

/// One client's part of a measurement.
#[derive(Default)]
struct Tally {
    /// Transfers that finished within the measured period.
    transfers: u64,
    /// Includes the transfer that outlasts the period, which may be the slowest.
    latencies_us: Vec<u64>,
    errors: u64,
    last_error: Option<anyhow::Error>,
}

async fn run_client(
    bank: Bank,
    random: Random,
    accounts: u64,
    [start, end]: [Instant; 2],
) -> Tally {
    let (mut tally, mut began) = (Tally::default(), Instant::now());
    while began < end {
        let from = random.below(accounts);
        let to = (from + 1 + random.below(accounts - 1)) % accounts;
        let outcome = bank.transfer(&[from, to].map(account)).await;
        let now = Instant::now();
        if let Err(error) = outcome {
            tally.errors += 1;
            tally.last_error = Some(error);
        } else if now >= start {
            tally.transfers += u64::from(now < end);
            tally.latencies_us.push((now - began).as_micros() as u64);
        }
        began = now;
    }
    tally
}

/// Returns transfers per second, the p50 and p99 in milliseconds, the errors, and the fewest transfers of any client.
async fn measure(env: &Env, bank: &Bank, args: &Transfer) -> Result<[f64; 5]> {
    let start = Instant::now() + WARM_UP;
    let period = [start, start + Duration::from_secs(args.seconds)];
    let (done, mut tallies) = mpsc::channel(args.in_flight);
    for _ in 0..args.in_flight {
        let (random, done) = (Random::seeded(env.random.u64()), done.clone());
        let client = Box::pin(run_client(bank.clone(), random, args.accounts, period));
        env.tasks.spawn("bench transfers", OnEnd::Ignore, async move {
            // Sending fails only if the benchmark was cancelled.
            let _ = done.send(client.await).await;
        });
    }
    drop(done);
    let (mut all, mut fewest, mut latencies_us) = (Tally::default(), u64::MAX, latencies());
    for _ in 0..args.in_flight {
        let tally = tallies.recv().await.context("a client has crashed")?;
        fewest = fewest.min(tally.transfers);
        all.transfers += tally.transfers;
        all.errors += tally.errors;
        all.last_error = all.last_error.or(tally.last_error);
        tally.latencies_us.into_iter().for_each(|us| latencies_us.saturating_record(us));
    }
    let (name, rate) = (bank.name(), all.transfers as f64 / args.seconds as f64);
    let [p50, p99] = [0.5, 0.99].map(|it| latencies_us.value_at_quantile(it) as f64 / 1e3);
    eprintln!("{name}: {rate:.0} transfers/s, p50 {p50:.1} ms, p99 {p99:.1} ms");
    if let Some(error) = all.last_error {
        eprintln!("{name}: {} errors, such as: {error:#}", all.errors);
    }
    ensure!(all.transfers > 0, "{name}: no transfer succeeded");
    Ok([rate, p50, p99, all.errors as f64, fewest as f64])
}

fn row(bank: &Bank, rounds: &[[f64; 5]]) -> Vec<String> {
    let column = |index: usize| rounds.iter().map(move |round| round[index]);
    let [rate, p50, p99] = [0, 1, 2].map(|it| median(column(it).collect()).unwrap_or_default());
    let [errors, fewest] = [column(3).sum(), column(4).fold(f64::MAX, f64::min)].map(thousands);
    let name = bank.name().to_owned();
    vec![name, thousands(rate), format!("{p50:.1}"), format!("{p99:.1}"), errors, fewest]
}

/// Measures and prints the table. Fails if the total of all accounts changes.
pub async fn run(args: &Transfer) -> Result<()> {
    let &Transfer { accounts, in_flight, rounds, .. } = args;
    let (env, annulus) = (Env::real()?, Annulus::start(&args.program).await?);
    let (cluster, mut processes) = (annulus.patient(), annulus.nodes.process_ids());
    open_accounts(&cluster, accounts).await?;
    let mut banks = vec![Bank::Txn(cluster.client.clone()), Bank::Transact(cluster.client)];
    let (dir, etcd_version) = (WorkDir::new("etcd")?, version_of(&args.etcd).await);
    let etcd;
    if etcd_version.is_some() {
        etcd = Etcd::start(&args.etcd, &dir).await?;
        let leader = etcd.leader().await?;
        open_accounts(&leader, accounts).await?;
        banks.push(Bank::Etcd(leader));
        processes.extend(etcd.members.iter().map(Process::id));
    }
    let mut results = vec![Vec::new(); banks.len()];
    for _ in 0..rounds {
        for (bank, results) in banks.iter().zip(&mut results) {
            results.push(measure(&env, bank, args).await?);
            settle(&env, bank.name(), &processes).await?;
            let (total, expected) = (bank.total(accounts).await?, accounts * OPENING_BALANCE);
            ensure!(total == expected, "{}: the total is {total}, not {expected}", bank.name());
        }
    }

    println!("\n{}", Host::read());
    etcd::print_version(etcd_version.as_deref());
    println!("{accounts} accounts, {in_flight} in flight, medians across rounds: {rounds}");
    println!(
        "Errors are summed. The last column is the fewest transfers of any client in any round.\n"
    );
    let head = ["store", "transfers/s", "p50 ms", "p99 ms", "errors", "fewest"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(banks.iter().zip(&results).map(|(bank, rounds)| row(bank, rounds)));
    println!("{}", markdown(&rows));
    Ok(())
}
