//! Transfer workload: a bank with a tag per account. Clients move money with `txn` and `transact`, and audit all
//! accounts with `txn_get`. Through a Redis gateway, they use `EVAL`, `WATCH` with `MULTI`, and `MGET` instead. Over
//! HTTP, the audits use the Rust client.
//!
//! An account's prefix holds its balance, and the counter of each transfer from it. The counter's key describes the
//! transfer, so a backup can be checked without the history.

use std::io::Write;
use std::sync::Arc;

use annulus_client::{BackupEntry, Error, ErrorKind, TxnError};
use annulus_runtime::Clock;
use anyhow::{Context as _, Result, bail};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;

use super::calls::Stored;
use super::context::{ClientContext, SETUP_DEADLINE, Workload};
use super::paced::Turns;
use crate::checkers::transfer::{self, Call, Ledger, OPENING, Response, Transfer};
use crate::http::HttpClient;
use crate::journal::{Journal, Timing};
use crate::python::instance;

const PREFIX: &str = "transfer/{account-";
/// An audit may have to lock all accounts at once.
const MAX_ACCOUNTS: u64 = 100;
/// Large enough that accounts often run out of money.
const MAX_AMOUNT: u64 = 50;
const MAX_FINAL_READS: usize = 10;

/// A bug to plant in the transfers by `txn`, to show that the checker can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferBug {
    /// The target account gets its money in a separate, plain increment.
    Torn,
    /// The transaction is sent twice.
    Repeated,
    /// The transaction is reported as committed, but never sent.
    Lost,
}

pub struct Transfers {
    journal: Journal<Call, Response>,
    /// The number of accounts, and the final state.
    last: Arc<Mutex<(usize, Ledger)>>,
    bug: Option<TransferBug>,
}

impl Transfers {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), last: Arc::default(), bug: None }
    }

    #[must_use]
    pub fn with_bug(self, bug: TransferBug) -> Self {
        Self { bug: Some(bug), ..self }
    }
}

impl Workload for Transfers {
    fn open(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let mut opening = ctx.client.txn().deadline(SETUP_DEADLINE);
            for key in balance_keys(&ctx) {
                opening = opening.expect_absent(key.clone()).put(key, OPENING.to_string());
            }
            match opening.await {
                // The setup may be repeated after an unknown outcome.
                Ok(_) | Err(TxnError::Guard { .. }) => Ok(()),
                Err(error) => Err(error).context("cannot create the accounts"),
            }
        })
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let (journal, bug) = (self.journal.clone(), self.bug);
        let calls: [fn(Transfer) -> Call; 4] =
            [Call::Txn, Call::Txn, Call::Transact, |_| Call::Audit];
        Box::pin(async move {
            let mut turns = Turns::new(&calls);
            while let Some(call) = turns.next(&ctx).await {
                let call = call(random_transfer(&ctx));
                let response = ctx.record(&journal, call, Box::pin(perform(&ctx, call, bug))).await;
                turns.end(response.is_some_and(|it| it != Response::Refused));
            }
        })
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let last = Arc::clone(&self.last);
        Box::pin(async move {
            // Scans are not atomic, and a transfer with an unknown outcome may still arrive.
            let mut ledger = read_ledger(&ctx).await?;
            for _ in 1..MAX_FINAL_READS {
                if std::mem::replace(&mut ledger, read_ledger(&ctx).await?) == ledger {
                    *last.lock() = (accounts(&ctx) as usize, ledger);
                    return Ok(());
                }
            }
            bail!("the accounts changed between each of {MAX_FINAL_READS} reads")
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        let history = self.journal.entries().context("the history is incomplete")?;
        let (accounts, ledger) = &*self.last.lock();
        transfer::check(&history, *accounts, ledger)
    }
}

/// Checks the bank in a full backup, if it has one, and returns the number of transfers in it.
pub fn check_backup(entries: &[BackupEntry]) -> Result<usize> {
    let mut ledger = Ledger::default();
    for entry in entries {
        add_entry(&mut ledger, &entry.key, entry.value.as_deref().unwrap_or_default())?;
    }
    ledger.check().context("the bank in a backup is inconsistent")?;
    Ok(ledger.applied.len())
}

async fn read_ledger(ctx: &ClientContext) -> Result<Ledger> {
    let mut ledger = Ledger::default();
    for account in 0..accounts(ctx) {
        for entry in ctx.read_prefix(prefix_of(account)).await? {
            add_entry(&mut ledger, &entry.key, &entry.value)?;
        }
    }
    Ok(ledger)
}

/// Adds a key to the ledger, unless it belongs to another workload.
fn add_entry(ledger: &mut Ledger, key: &[u8], value: &[u8]) -> Result<()> {
    let key = String::from_utf8_lossy(key);
    let Some((_, name)) = key.split_once(PREFIX) else { return Ok(()) };
    let number = String::from_utf8_lossy(value).parse();
    let number = number.with_context(|| format!("{key} does not hold a number"))?;
    match Vec::from_iter(name.split(['}', '/']))[..] {
        [account, "", "balance"] => ledger.balances.insert(account.parse()?, number),
        [from, "", to, amount, id] => {
            let (id, from, to, amount) = (id.parse()?, from.parse()?, to.parse()?, amount.parse()?);
            ledger.applied.insert(Transfer { id, from, to, amount }, number)
        }
        _ => bail!("nobody wrote the key {key}"),
    };
    Ok(())
}

fn accounts(ctx: &ClientContext) -> u64 {
    ctx.shape.keys.min(MAX_ACCOUNTS)
}

fn prefix_of(account: u64) -> String {
    format!("{PREFIX}{account}}}/")
}

fn balance_key(ctx: &ClientContext, account: u64) -> String {
    ctx.run.key(prefix_of(account) + "balance")
}

fn balance_keys(ctx: &ClientContext) -> Vec<String> {
    (0..accounts(ctx)).map(|account| balance_key(ctx, account)).collect()
}

/// The keys of a transfer's source, target and counter.
fn keys_of(ctx: &ClientContext, Transfer { id, from, to, amount }: Transfer) -> [String; 3] {
    let counter = ctx.run.key(format_args!("{}{to}/{amount}/{id}", prefix_of(from)));
    [balance_key(ctx, from), balance_key(ctx, to), counter]
}

fn random_transfer(ctx: &ClientContext) -> Transfer {
    let accounts = accounts(ctx);
    let from = ctx.random.below(accounts);
    let to = (from + 1 + ctx.random.below(accounts - 1)) % accounts;
    Transfer {
        id: ctx.run.fresh_value(),
        from,
        to,
        amount: 1 + ctx.random.below(MAX_AMOUNT) as i64,
    }
}

async fn perform(
    ctx: &ClientContext,
    call: Call,
    bug: Option<TransferBug>,
) -> Result<Response, Error> {
    let has_moved = match (call, ctx.gateway()) {
        (Call::Audit, _) => {
            let found = ctx.txn_get(balance_keys(ctx)).await?;
            return Ok(Response::Balances(found.iter().filter_map(Stored::number).collect()));
        }
        (Call::Txn(transfer), Some(gateway)) => {
            gateway.transfer_by_script(&keys_of(ctx, transfer), transfer.amount).await?
        }
        (Call::Transact(transfer), Some(gateway)) => {
            gateway.transfer_by_watch(&keys_of(ctx, transfer), transfer.amount).await?
        }
        (Call::Transact(transfer), None) => by_transact(ctx, transfer).await?,
        (Call::Txn(transfer), None) => match by_txn(ctx, transfer, bug).await {
            Err(error) if matches!(error.kind, ErrorKind::PreconditionFailed { .. }) => false,
            result => result.map(|()| true)?,
        },
    };
    Ok(if has_moved { Response::Moved } else { Response::Refused })
}

async fn by_txn(
    ctx: &ClientContext,
    transfer: Transfer,
    bug: Option<TransferBug>,
) -> Result<(), Error> {
    let ([source, target, counter], amount) = (keys_of(ctx, transfer), transfer.amount);
    let mut items = [(source, -amount), (counter, 1), (target, amount)];
    // The first key is the home, so the bound fails either there or at another participant.
    if bug.is_none() && ctx.random.below(2) == 0 {
        items.reverse();
    }
    if let Some(http) = ctx.http() {
        let steps = items.map(|(key, by)| json!({"op": "incr", "key": key, "by": by, "min": 0}));
        return http.txn(&steps).await.map(drop);
    }
    if let Some(python) = &ctx.python {
        let items = items.map(|(key, by)| instance("Incr", &json!([key, by, 0])));
        return python.call::<serde_json::Value>("txn", json!({"items": items})).await.map(drop);
    }
    let txn = |items: &[(String, i64)]| {
        let empty = ctx.client.txn().deadline(ctx.shape.deadline);
        items.iter().fold(empty, |txn, (key, by)| txn.incr_min(key.clone(), *by, 0))
    };
    match bug {
        None => drop(txn(&items).await?),
        Some(TransferBug::Torn) => {
            txn(&items[..2]).await?;
            ctx.think().await;
            ctx.client.incr(items[2].0.clone(), amount).await?;
        }
        Some(TransferBug::Repeated) => drop([txn(&items).await?, txn(&items).await?]),
        Some(TransferBug::Lost) => {}
    }
    Ok(())
}

/// Returns whether the source account had enough money.
async fn by_transact(ctx: &ClientContext, transfer: Transfer) -> Result<bool, Error> {
    let (keys, amount) = (keys_of(ctx, transfer), transfer.amount);
    if let Some(http) = ctx.http() {
        return by_guards(http, &keys, amount).await;
    }
    if let Some(python) = &ctx.python {
        let arguments =
            json!({"body": "transfer", "keys": keys[..2], "counter": keys[2], "amount": amount});
        return python.call("transact", arguments).await;
    }
    let moving = ctx.client.transact(|tx| {
        let [source, target, counter] = keys.clone();
        async move {
            let found = tx.get_many([source.clone(), target.clone()]).await?;
            // The audits report an account without a number.
            let balance = |at: usize| Stored::from(&found[at]).number::<i64>().unwrap_or(0);
            let has_enough = balance(0) >= amount;
            if has_enough {
                tx.put(source, (balance(0) - amount).to_string());
                tx.put(target, (balance(1) + amount).to_string());
                tx.incr(counter, 1);
            }
            Ok(has_enough)
        }
    });
    moving.deadline(ctx.shape.deadline).await
}

/// Like [`by_transact`], with one attempt whose conditions are the versions that it has read.
async fn by_guards(http: &HttpClient, keys: &[String; 3], amount: i64) -> Result<bool, Error> {
    let [source, target, counter] = keys;
    let mut steps = vec![json!({"op": "incr", "key": counter, "by": 1})];
    for (key, by) in [(source, -amount), (target, amount)] {
        let (value, version) = http.get(key).await?.unwrap_or_default();
        let balance = String::from_utf8_lossy(&value).parse().unwrap_or(0) + by;
        if balance < 0 {
            return Ok(false);
        }
        steps.push(json!({"op": "expect_version", "key": key, "version": version}));
        steps.push(json!({"op": "put", "key": key, "value": balance.to_string()}));
    }
    http.txn(&steps).await.map(|_| true)
}
