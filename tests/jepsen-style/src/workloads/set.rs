//! Set workload: clients add elements by putting separate keys, and by appending to shared lists with compare-and-swap.
//! All elements are read back and checked at the end.
//!
//! Lists form a few series, called *rows*. When a list grows too long, clients move on to the next list of its series,
//! which keeps appends cheap. An append that loses a race is definitely not applied and its element is never retried,
//! so that element must not appear.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_runtime::Clock;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::context::{ClientContext, SETUP_DEADLINE, Workload, completion_of, number_of, text_of};
use crate::checkers::Violations;
use crate::checkers::acknowledged::{Finding, Findings};
use crate::checkers::set::{self, Add, Found};
use crate::journal::{Completion, Entry, Journal, Timing};

/// The name of the collection formed by all single-element keys.
const KEYS: &str = "keys";
/// Size at which clients move on to the next list.
const LIST_BYTES: usize = 4096;
/// Number of lists that are appended to at the same time. Few, so that appends conflict.
const ROWS: u64 = 4;
/// Number of keys read back per call.
const READ_BATCH_KEYS: usize = 200;

pub struct Set {
    journal: Journal<Add, ()>,
    /// The highest sequence number of any list created so far.
    newest: Arc<AtomicU64>,
    found: Arc<Mutex<Vec<Found>>>,
}

impl Set {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), newest: Arc::default(), found: Arc::default() }
    }
}

impl Workload for Set {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let (journal, newest) = (self.journal.clone(), Arc::clone(&self.newest));
        let lists = vec![0; usize::try_from(ROWS).unwrap_or(0)];
        Box::pin(Worker { ctx, journal, newest, lists }.work())
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let (newest, found) = (self.newest.load(Ordering::Relaxed), Arc::clone(&self.found));
        Box::pin(async move {
            let mut all = vec![read_keys(&ctx).await?];
            for row in 0..ROWS {
                for number in 0..=newest {
                    all.push(read_list(&ctx, list(row, number)).await?);
                }
            }
            *found.lock() = all;
            Ok(())
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        let adds = self.journal.entries().context("the history is incomplete")?;
        ensure!(!adds.is_empty(), "no operation was recorded");
        let found = self.found.lock();
        set::check(&adds, &found).map_err(|findings| explain(&findings, &adds))?;
        let elements: usize = found.iter().map(|found| found.elements.len()).sum();
        Ok(format!(
            "no acknowledged element was lost: {elements} of {} attempted elements are present",
            adds.len()
        ))
    }
}

/// Describes the findings, and for a lost element also its write.
fn explain(findings: &Findings, adds: &[Entry<Add, ()>]) -> Violations {
    let adds: BTreeMap<String, _> =
        adds.iter().map(|add| (add.call.element.to_string(), add)).collect();
    let describe_lost = |finding: &Finding| {
        let Finding::Lost { key, value } = finding else { return None };
        let add = adds.get(value)?;
        let key = if key == KEYS { key_of(add.call.element) } else { key.clone() };
        Some(format!(
            "lost write: client {} wrote {value} to {key}, and got an acknowledgement at {:.6} s, \
             but the final read does not have it",
            add.process,
            add.completed_us? as f64 / 1e6
        ))
    };
    Violations(
        findings.0.iter().map(|it| describe_lost(it).unwrap_or_else(|| it.to_string())).collect(),
    )
}

fn list(row: u64, number: u64) -> String {
    format!("list-{row}-{number}")
}

fn key_of(element: u64) -> String {
    format!("set-{element}")
}

/// Reads every key that may hold an element, and returns the elements found.
async fn read_keys(ctx: &ClientContext) -> Result<Found> {
    let keys: Vec<String> = ctx.run.values().map(key_of).collect();
    let mut elements = Vec::new();
    for batch in keys.chunks(READ_BATCH_KEYS) {
        let responses = ctx
            .client
            .multi_get(batch.iter().map(|key| ctx.run.key(key)))
            .deadline(SETUP_DEADLINE)
            .await?;
        for (key, response) in batch.iter().zip(&responses) {
            if response.value.is_some() {
                let element: Option<u64> = number_of(response);
                let element =
                    element.with_context(|| format!("{key} does not hold a valid element"))?;
                ensure!(*key == key_of(element), "{key} holds the wrong element {element}");
                elements.push(element);
            }
        }
    }
    Ok(Found { collection: KEYS.to_owned(), elements, is_ordered: false })
}

async fn read_list(ctx: &ClientContext, key: String) -> Result<Found> {
    let response = ctx.client.get(ctx.run.key(&key)).deadline(SETUP_DEADLINE).await?;
    let text = text_of(&response)?.unwrap_or_default();
    let elements: Result<Vec<u64>, _> =
        text.split_ascii_whitespace().map(str::parse::<u64>).collect();
    let elements = elements.with_context(|| format!("{key} is not a valid list: {text:?}"))?;
    Ok(Found { collection: key, elements, is_ordered: true })
}

struct Worker {
    ctx: ClientContext,
    journal: Journal<Add, ()>,
    newest: Arc<AtomicU64>,
    /// For each series of lists, the number of the list to append to.
    lists: Vec<u64>,
}

impl Worker {
    async fn work(mut self) {
        while self.ctx.proceeds().await {
            let end = match self.ctx.random.below(2) {
                0 => Some(self.put().await),
                _ => self.append().await,
            };
            if let Some(end) = end {
                self.ctx.run.count(&end);
            }
        }
    }

    async fn put(&self) -> Completion<()> {
        let element = self.ctx.run.fresh_value();
        let call = Add { collection: KEYS.to_owned(), element };
        let ticket = self.journal.invoke(self.ctx.process, call);
        let end = match self.ctx.put(&key_of(element), element.to_string()).await {
            Ok(_) => Completion::Ok(()),
            Err(error) => completion_of(&error),
        };
        self.journal.complete(ticket, end.clone());
        end
    }

    /// Appends an element to a random list. Returns `None`, without trying, if that list is full or unreadable.
    async fn append(&mut self) -> Option<Completion<()>> {
        let row = self.ctx.random.below(ROWS);
        let number = self.lists.get_mut(usize::try_from(row).ok()?)?;
        let key = list(row, *number);
        let Ok(found) = self.ctx.get(&key).await else { return Some(Completion::Failed) };
        // A corrupt value stays part of the list, so the final read reports it.
        let text = found.value.as_deref().unwrap_or_default();
        if text.len() >= LIST_BYTES {
            *number += 1;
            self.newest.fetch_max(*number, Ordering::Relaxed);
            return None;
        }
        let element = self.ctx.run.fresh_value();
        let version = found.value.is_some().then_some(found.version);
        let call = Add { collection: key.clone(), element };
        let ticket = self.journal.invoke(self.ctx.process, call);
        let end = match self.ctx.cas(&key, version, format!("{text} {element}"), None).await {
            Ok(_) => Completion::Ok(()),
            Err(error) => completion_of(&error),
        };
        self.journal.complete(ticket, end.clone());
        Some(end)
    }
}
