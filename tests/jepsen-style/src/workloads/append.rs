//! Append workload: clients append unique values to a few shared logs, which are read at the end.

use std::io::Write;
use std::sync::Arc;

use annulus_client::Error;
use annulus_runtime::Clock;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;

use super::context::{ClientContext, Workload};
use super::paced::{Rounds, last_number};
use crate::checkers::append::{self, Logs};
use crate::checkers::set::Add;
use crate::journal::{Journal, Timing};

/// The start of every key of a log.
pub const PREFIX: &str = "appended/";
const LOGS: u64 = 3;

pub struct Appends {
    journal: Journal<Add, u64>,
    logs: Arc<Mutex<Logs>>,
}

impl Appends {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), logs: Arc::default() }
    }
}

impl Workload for Appends {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let journal = self.journal.clone();
        Box::pin(async move {
            let mut rounds = Rounds::default();
            while rounds.next(&ctx).await {
                let (collection, element) =
                    (prefix_of(ctx.random.below(LOGS)), ctx.run.fresh_value());
                let appending = Box::pin(append(&ctx, ctx.run.key(&collection), element));
                let number = ctx.record(&journal, Add { collection, element }, appending).await;
                rounds.has_succeeded |= number.is_some();
            }
        })
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let logs = Arc::clone(&self.logs);
        Box::pin(async move {
            for prefix in (0..LOGS).map(prefix_of) {
                let entries = ctx.read_prefix(prefix.clone()).await?;
                let log = entries.iter().map(|it| (last_number(&it.key), last_number(&it.value)));
                logs.lock().insert(prefix, log.collect());
            }
            Ok(())
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        let history = self.journal.entries().context("the history is incomplete")?;
        let logs = self.logs.lock();
        append::check(&history, &logs)?;
        let values: usize = logs.values().map(|log| log.len()).sum();
        ensure!(values > 0, "the run proves nothing: no append was applied");
        Ok(format!("every append was applied at most once and in order: {values} values"))
    }
}

async fn append(ctx: &ClientContext, prefix: String, element: u64) -> Result<u64, Error> {
    let value = element.to_string();
    match &ctx.python {
        Some(python) => python.call("append", json!({"prefix": prefix, "value": value})).await,
        None => Ok(ctx.client.append(prefix, value).deadline(ctx.shape.deadline).await?.number),
    }
}

fn prefix_of(log: u64) -> String {
    format!("{PREFIX}{{log-{log}}}/")
}
