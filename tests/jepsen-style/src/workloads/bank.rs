//! Bank workload: transfers between accounts that share a routing key, and linearizable or `any` reads of all accounts.
//!
//! Each transfer is an atomic batch, conditional on the versions of both accounts. All clients contend for a few
//! accounts, so many transfers fail their precondition and are definitely not applied.

use std::io::Write;
use std::sync::Arc;

use annulus_client::{Consistency, Error, Revision};
use annulus_runtime::Clock;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;

use super::calls::Stored;
use super::context::{ClientContext, SETUP_DEADLINE, Workload, completion_of, number_of};
use crate::checkers::bank::{self, AccountBalances, Call, Response};
use crate::journal::{Completion, Journal, Timing};
use crate::python::{self, instance};

/// The initial balance of every account.
const OPENING: i64 = 100;
const MAX_AMOUNT: u64 = 20;

pub struct Bank {
    journal: Journal<Call, Response>,
    last: Arc<Mutex<Vec<i64>>>,
}

impl Bank {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), last: Arc::default() }
    }
}

impl Workload for Bank {
    fn open(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let mut opening = ctx.client.batch().deadline(SETUP_DEADLINE);
            for key in keys(&ctx) {
                opening = opening.put(key, OPENING.to_string());
            }
            opening.await.context("cannot create the accounts")?;
            Ok(())
        })
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        Box::pin(work(ctx, self.journal.clone()))
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let last = Arc::clone(&self.last);
        Box::pin(async move {
            let found = ctx.client.multi_get(keys(&ctx)).deadline(SETUP_DEADLINE).await?;
            let balances: Option<Vec<i64>> = found.iter().map(number_of::<i64>).collect();
            *last.lock() = balances.context("an account does not hold a number")?;
            Ok(())
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        let entries = self.journal.entries().context("the history is incomplete")?;
        let mut reads = entries.iter().filter(|it| it.call == Call::Read { is_linearizable: true });
        let has_read = reads.any(|read| read.response().is_some());
        ensure!(has_read, "the run proves nothing: no linearizable read succeeded");
        let expected = AccountBalances { opening: OPENING, last: self.last.lock().clone() };
        let snapshot_reads = bank::check(&entries, &expected)?;
        Ok(format!(
            "the total balance was conserved in {snapshot_reads} snapshot reads of all accounts"
        ))
    }
}

fn key_of(ctx: &ClientContext, account: u64) -> String {
    ctx.run.key(format_args!("{{bank}}:account-{account}"))
}

fn keys(ctx: &ClientContext) -> Vec<String> {
    (0..ctx.shape.keys).map(|account| key_of(ctx, account)).collect()
}

async fn work(ctx: ClientContext, journal: Journal<Call, Response>) {
    while ctx.proceeds().await {
        let end = match ctx.random.below(4) {
            0 => read(&ctx, &journal, Consistency::Linearizable).await,
            1 => read(&ctx, &journal, Consistency::Any).await,
            _ => match transfer(&ctx, &journal).await {
                Some(end) => end,
                // The source account is empty, so try again.
                None => continue,
            },
        };
        ctx.run.count(&end);
    }
}

async fn read(
    ctx: &ClientContext,
    journal: &Journal<Call, Response>,
    consistency: Consistency,
) -> Completion<Response> {
    let is_linearizable = consistency == Consistency::Linearizable;
    let ticket = journal.invoke(ctx.process, Call::Read { is_linearizable });
    let end = match multi_get(ctx, &keys(ctx), consistency).await {
        Ok(found) => Completion::Ok(Response::Balances {
            revisions: found.iter().map(|(_, revision)| *revision).collect(),
            balances: found.iter().map(|(account, _)| account.number()).collect(),
        }),
        Err(error) => completion_of(&error),
    };
    journal.complete(ticket, end.clone());
    end
}

/// Reads accounts in one call, each with the revision of the state that it comes from.
async fn multi_get(
    ctx: &ClientContext,
    keys: &[String],
    consistency: Consistency,
) -> Result<Vec<(Stored, u64)>, Error> {
    let Some(python) = &ctx.python else {
        let request = ctx.client.multi_get(keys.to_vec()).consistency(consistency);
        let found = request.deadline(ctx.shape.deadline).await?;
        return Ok(found.iter().map(|it| (Stored::from(it), it.receipt.revision.0)).collect());
    };
    let arguments = json!({"keys": keys, "consistency": python::consistency(&consistency)});
    let found: Vec<Option<Stored>> = python.call("multi_get", arguments).await?;
    // Python has no receipts. The newest version is the revision of the last transfer, and so identifies the state.
    let revision = found.iter().flatten().map(|it| it.version).max().unwrap_or(0);
    Ok(found.into_iter().map(|it| (it.unwrap_or_default(), revision)).collect())
}

/// Atomically sets the balances of accounts, given as key, expected version and balance. Returns the new revision.
async fn set_balances(ctx: &ClientContext, changes: [(String, u64, i64); 2]) -> Result<u64, Error> {
    if let Some(python) = &ctx.python {
        let items = changes.map(|(key, version, balance)| {
            let put = instance("Put", &json!([key, balance.to_string()]));
            [instance("Expect", &json!([key, version])), put]
        });
        return python.call("batch", json!({"items": items.as_flattened()})).await;
    }
    let mut batch = ctx.client.batch().deadline(ctx.shape.deadline);
    for (key, version, balance) in changes {
        batch = batch.expect_version(key.clone(), Revision(version)).put(key, balance.to_string());
    }
    Ok(batch.await?.receipt.revision.0)
}

/// Attempts one random transfer. Returns `None` if the source account is empty.
async fn transfer(
    ctx: &ClientContext,
    journal: &Journal<Call, Response>,
) -> Option<Completion<Response>> {
    let accounts = ctx.shape.keys;
    let from = ctx.random.below(accounts);
    let to = (from + 1 + ctx.random.below(accounts - 1)) % accounts;
    let keys = [key_of(ctx, from), key_of(ctx, to)];
    let request = multi_get(ctx, &keys, Consistency::Linearizable).await;
    let Ok(found) = request else { return Some(Completion::Failed) };
    let Ok([(source, _), (target, _)]) = <[_; 2]>::try_from(found) else {
        return Some(Completion::Failed);
    };
    let (source_balance, target_balance): (i64, i64) = (source.number()?, target.number()?);
    let wanted = i64::try_from(1 + ctx.random.below(MAX_AMOUNT)).unwrap_or(1);
    let amount = wanted.min(source_balance);
    if amount <= 0 {
        return None;
    }
    let index = |account: u64| usize::try_from(account).unwrap_or(0);
    let call = Call::Transfer { from: index(from), to: index(to), amount };
    let ticket = journal.invoke(ctx.process, call);
    let [source_key, target_key] = keys;
    let changes = [
        (source_key, source.version, source_balance - amount),
        (target_key, target.version, target_balance + amount),
    ];
    let end = match set_balances(ctx, changes).await {
        Ok(revision) => Completion::Ok(Response::Moved { revision }),
        Err(error) => completion_of(&error),
    };
    journal.complete(ticket, end.clone());
    Some(end)
}
