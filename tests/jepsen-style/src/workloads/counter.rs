//! Counter workload: increments and reads of shared counters.
//!
//! The client library retries an increment under the same operation id until it knows the outcome (W3). Amounts are
//! small and positive, so a counter never decreases and a duplicate shows up as an unexplained sum.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;

use annulus_client::Error;
use annulus_runtime::Clock;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;

use super::calls::Stored;
use super::context::{ClientContext, SETUP_DEADLINE, Workload, completion_of};
use crate::checkers::counter::{self, Call, Response};
use crate::journal::{Completion, Journal, Timing};

const MAX_AMOUNT: u64 = 9;

pub struct Counter {
    journal: Journal<Call, Response>,
    last: Arc<Mutex<BTreeMap<String, i64>>>,
}

impl Counter {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), last: Arc::default() }
    }
}

impl Workload for Counter {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        Box::pin(work(ctx, self.journal.clone()))
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let last = Arc::clone(&self.last);
        Box::pin(async move {
            for number in 0..ctx.shape.keys {
                let key = key_of(number);
                let found = ctx.client.get(ctx.run.key(&key)).deadline(SETUP_DEADLINE).await?;
                let value = value_of(&Stored::from(&found))
                    .with_context(|| format!("{key} does not hold a number"))?;
                last.lock().insert(key, value);
            }
            Ok(())
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        let entries = self.journal.entries().context("the history is incomplete")?;
        ensure!(!entries.is_empty(), "no operation was recorded");
        let last = self.last.lock();
        counter::check(&entries, &last)?;
        let sum: i64 = last.values().sum();
        Ok(format!(
            "every increment was applied at most once: total {sum} in {} counters",
            last.len()
        ))
    }
}

fn key_of(number: u64) -> String {
    format!("counter-{number}")
}

/// Parses a counter's value. An absent key counts as 0.
fn value_of(found: &Stored) -> Response {
    if found.value.is_none() { Some(0) } else { found.number() }
}

async fn add(ctx: &ClientContext, name: &str, amount: i64) -> Result<Response, Error> {
    let key = ctx.run.key(name);
    if let Some(gateway) = ctx.gateway() {
        return gateway.command(&ctx.random, "INCRBY", &key, Some(amount.to_string())).await;
    }
    if let Some(http) = ctx.http() {
        let committed = http.txn(&[json!({"op": "incr", "key": key, "by": amount})]).await?;
        return Ok(committed["keys"][0]["value"].as_i64());
    }
    match &ctx.python {
        Some(python) => python.call("incr", json!({"key": key, "delta": amount})).await,
        None => Ok(ctx.client.incr(key, amount).deadline(ctx.shape.deadline).await?.sum()),
    }
}

async fn work(ctx: ClientContext, journal: Journal<Call, Response>) {
    while ctx.proceeds().await {
        let key = key_of(ctx.random.below(ctx.shape.keys));
        let end = if ctx.random.below(3) == 0 {
            let ticket = journal.invoke(ctx.process, Call::Read { key: key.clone() });
            let end = match ctx.get(&key).await {
                Ok(found) => Completion::Ok(value_of(&found)),
                Err(error) => completion_of(&error),
            };
            journal.complete(ticket, end.clone());
            end
        } else {
            let amount = i64::try_from(1 + ctx.random.below(MAX_AMOUNT)).unwrap_or(1);
            let ticket = journal.invoke(ctx.process, Call::Add { key: key.clone(), amount });
            let end = match add(&ctx, &key, amount).await {
                Ok(sum) => Completion::Ok(sum),
                Err(error) => completion_of(&error),
            };
            journal.complete(ticket, end.clone());
            end
        };
        ctx.run.count(&end);
    }
}
