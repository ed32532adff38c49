//! The second part of the bank workload: transfers between accounts in many shards, and audits from snapshots.
//!
//! Each client makes transfers, and beside them opens snapshots and scans them in small pages, in both directions. Some
//! snapshots are read slowly, so that faults strike while they are open. The accounts need no setup.
//!
//! The cluster paces its cuts, so it may refuse every snapshot of a short run. Opens and scans therefore do not count
//! as the run's operations, and the run does not wait for them when it is over.

mod source;

use std::io::Write;
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::Clock;
use anyhow::{Context as _, Result, ensure};
use futures_util::future::BoxFuture;
use serde_json::json;
use tokio::time::sleep;

use self::source::Source;
use super::context::{ClientContext, Workload};
use crate::checkers::snapshots::{self, Call, Response, Summary, account_name, counter_name};
use crate::journal::{Completion, Journal, Timing};
use crate::python::instance;

const PREFIX: &str = "bank/";
/// Every page asks every shard, so a scan must have few of them.
const MAX_ACCOUNTS: u64 = 32;
const MAX_AMOUNT: u64 = 50;
/// Each client's longest pauses are these times the number of clients, which keeps the total load low.
const TRANSFER_PAUSE: Duration = Duration::from_millis(50);
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause before each page of a slow reader.
const PAGE_PAUSE: Duration = Duration::from_secs(1);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A bug to plant in the readers, to show that the checker can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotBug {
    /// The readers use plain scans.
    LiveData,
    /// The cut is older than the call, as if the call had joined a running one.
    EarlyCut,
}

#[derive(Clone)]
pub struct Snapshots {
    journal: Journal<Call, Response>,
    min_checked: u64,
    bug: Option<SnapshotBug>,
}

impl Snapshots {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), min_checked: 0, bug: None }
    }

    /// Makes a run with fewer checked snapshots inconclusive.
    #[must_use]
    pub fn requiring(self, min_checked: u64) -> Self {
        Self { min_checked, ..self }
    }

    #[must_use]
    pub fn with_bug(self, bug: SnapshotBug) -> Self {
        Self { bug: Some(bug), ..self }
    }

    /// Checks the history so far.
    pub fn summary(&self) -> Result<Summary> {
        let history = self.journal.entries().context("the history is incomplete")?;
        Ok(snapshots::check(&history)?)
    }

    async fn make_transfers(&self, ctx: &ClientContext) {
        let max_pause = ctx.shape.max_pause.max(TRANSFER_PAUSE * ctx.shape.clients as u32);
        loop {
            ctx.pause_up_to(max_pause).await;
            if ctx.run.is_over() {
                return;
            }
            ctx.record(&self.journal, Call::Transfer, Box::pin(transfer(ctx))).await;
        }
    }

    /// Opens one snapshot, and scans it until a scan fails or there are enough.
    async fn audit(&self, ctx: &ClientContext) {
        let mut early = None;
        if self.bug == Some(SnapshotBug::EarlyCut) {
            early = Box::pin(Source::open(ctx)).await.ok();
            sleep(SNAPSHOT_PAUSE).await;
        }
        let ticket = self.journal.invoke(ctx.process, Call::Open);
        let opened = match early {
            Some(source) => Ok(source),
            None if self.bug == Some(SnapshotBug::LiveData) => Ok(Source::live(ctx)),
            None => Box::pin(Source::open(ctx)).await,
        };
        let response = match &opened {
            Ok(_) => Response::Done,
            Err(error) => failure(error, Vec::new()),
        };
        self.journal.complete(ticket, Completion::Ok(response));
        let Ok(source) = opened else { return };

        // A slow reader's first scan is fast too, so that its snapshot is checked even if a fault ends it.
        let scans = if ctx.random.below(3) == 0 { 4 } else { 2 };
        let first = ctx.random.below(2);
        for number in 0..scans {
            let is_reverse = (first + number) % 2 == 1;
            let ticket = self.journal.invoke(ctx.process, Call::Scan { is_reverse });
            let response = Box::pin(scan(ctx, &source, is_reverse, number >= 2)).await;
            let has_failed = matches!(response, Response::Error { .. });
            self.journal.complete(ticket, Completion::Ok(response));
            if has_failed {
                break;
            }
        }
        Box::pin(source.close()).await;
    }
}

impl Workload for Snapshots {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let this = self.clone();
        Box::pin(async move {
            let auditing = async {
                loop {
                    ctx.pause_up_to(SNAPSHOT_PAUSE * ctx.shape.clients as u32).await;
                    Box::pin(this.audit(&ctx)).await;
                }
            };
            let until_over = async {
                tokio::select! {
                    biased;
                    () = run_is_over(&ctx) => {}
                    () = auditing => {}
                }
            };
            tokio::join!(this.make_transfers(&ctx), until_over);
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|call| *call == Call::Transfer)
    }

    fn check(&self) -> Result<String> {
        let summary = self.summary()?;
        let required = self.min_checked;
        ensure!(summary.checked >= required, "too few snapshots, {required} required: {summary}");
        Ok(summary.to_string())
    }
}

async fn run_is_over(ctx: &ClientContext) {
    while !ctx.run.is_over() {
        sleep(STOP_POLL_INTERVAL).await;
    }
}

fn failure(error: &Error, partial: Vec<(String, String)>) -> Response {
    let kind = if error.is_snapshot_ended() { "SnapshotEnded" } else { error.kind.name() };
    Response::Error { kind, message: error.to_string(), partial }
}

fn accounts(ctx: &ClientContext) -> u64 {
    ctx.shape.keys.min(MAX_ACCOUNTS)
}

async fn transfer(ctx: &ClientContext) -> Result<Response, Error> {
    let accounts = accounts(ctx);
    let from = ctx.random.below(accounts);
    let to = (from + 1 + ctx.random.below(accounts - 1)) % accounts;
    let amount = 1 + ctx.random.below(MAX_AMOUNT) as i64;
    let items =
        [(account_name(from), -amount), (account_name(to), amount), (counter_name(ctx.process), 1)];
    let items = items.map(|(name, by)| (ctx.run.key(format_args!("{PREFIX}{name}")), by));
    if let Some(http) = ctx.http() {
        http.txn(&items.map(|(key, by)| json!({"op": "incr", "key": key, "by": by}))).await?;
    } else if let Some(python) = &ctx.python {
        let items = items.map(|(key, by)| instance("Incr", &json!([key, by, null])));
        python.call::<serde_json::Value>("txn", json!({"items": items})).await?;
    } else {
        let empty = ctx.client.txn().deadline(ctx.shape.deadline);
        items.into_iter().fold(empty, |txn, (key, by)| txn.incr(key, by)).await?;
    }
    Ok(Response::Done)
}

/// Reads all accounts and counters, in two to four pages.
async fn scan(
    ctx: &ClientContext,
    source: &Source<'_>,
    is_reverse: bool,
    is_slow: bool,
) -> Response {
    let prefix = ctx.run.key(PREFIX);
    let keys = accounts(ctx) + ctx.shape.clients;
    let limit = keys.div_ceil(2 + ctx.random.below(3));
    let mut entries = Vec::new();
    let mut cursor = Some(Vec::new());
    // A scan that repeats itself would never end. The checker reports its duplicates.
    while let Some(position) = cursor
        && entries.len() as u64 <= keys
    {
        if is_slow {
            ctx.pause_up_to(PAGE_PAUSE).await;
        }
        let page = match source.page(&prefix, is_reverse, limit, position).await {
            Ok(page) => page,
            Err(error) => return failure(&error, entries),
        };
        for (key, value) in page.entries {
            entries.push((key.strip_prefix(&prefix).unwrap_or(&key).to_owned(), value));
        }
        cursor = page.next;
    }
    Response::Entries(entries)
}
