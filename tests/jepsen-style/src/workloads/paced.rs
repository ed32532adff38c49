//! Parts shared by the workloads that also run in the simulation: watch, lease, lock, append and the transactions.
//!
//! These workloads use only the client library and tokio's timers, and pause between operations, because every
//! simulated message costs real time.

use std::time::Duration;

use annulus_client::{Error, KeyRange, ScanEntry};
use anyhow::Result;
use futures_util::TryStreamExt as _;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::context::{ClientContext, NO_NUMBER, SETUP_DEADLINE, completion_of};
use crate::journal::{Completion, Journal};

/// Repeats a client's rounds until the run is over. A client without a successful round continues for up to
/// [`SETUP_DEADLINE`], so that even a short run under faults has something to check.
#[derive(Default)]
pub(super) struct Rounds {
    pub(super) has_succeeded: bool,
    over_since: Option<Instant>,
}

impl Rounds {
    /// Pauses, and returns whether to run another round.
    pub(super) async fn next(&mut self, ctx: &ClientContext) -> bool {
        ctx.think().await;
        !ctx.run.is_over()
            || !self.has_succeeded
                && self.over_since.get_or_insert_with(Instant::now).elapsed() < SETUP_DEADLINE
    }
}

/// [`Rounds`] of several kinds, in random order. Once the run is over, only the kinds without a success get turns.
pub(super) struct Turns<K> {
    rounds: Rounds,
    /// Each kind, and whether it has succeeded.
    kinds: Vec<(K, bool)>,
    current: usize,
}

impl<K: Copy> Turns<K> {
    pub(super) fn new(kinds: &[K]) -> Self {
        let kinds = kinds.iter().map(|kind| (*kind, false)).collect();
        Self { rounds: Rounds::default(), kinds, current: 0 }
    }

    /// Pauses, and returns the kind of the next round, if there is one.
    pub(super) async fn next(&mut self, ctx: &ClientContext) -> Option<K> {
        let missing = self.kinds.iter().position(|(_, has_succeeded)| !has_succeeded);
        self.rounds.has_succeeded = missing.is_none();
        let random = ctx.random.below(self.kinds.len() as u64) as usize;
        self.current = missing.filter(|_| ctx.run.is_over()).unwrap_or(random);
        self.rounds.next(ctx).await.then(|| self.kinds[self.current].0)
    }

    pub(super) fn end(&mut self, has_succeeded: bool) {
        self.kinds[self.current].1 |= has_succeeded;
    }
}

impl ClientContext {
    pub(super) async fn think(&self) {
        self.pause_up_to(self.shape.max_pause).await;
    }

    pub(super) async fn pause_up_to(&self, limit: Duration) {
        let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        sleep(Duration::from_millis(1 + self.random.below(limit_ms.max(1)))).await;
    }

    /// Runs and records one operation. Returns its response, or `None` after an error.
    pub(super) async fn record<C: Clone + Serialize, A: Clone + Serialize>(
        &self,
        journal: &Journal<C, A>,
        call: C,
        operation: impl Future<Output = Result<A, Error>>,
    ) -> Option<A> {
        let ticket = journal.invoke(self.process, call);
        let result = operation.await;
        let end = result.as_ref().map_or_else(completion_of, |it| Completion::Ok(it.clone()));
        self.run.count(&end);
        journal.complete(ticket, end);
        result.ok()
    }

    /// Records a question to the client library. It does not count as progress, because it needs no cluster.
    pub(super) async fn record_local<C: Clone + Serialize, A: Clone + Serialize>(
        &self,
        journal: &Journal<C, A>,
        call: C,
        answer: impl Future<Output = A>,
    ) -> A {
        let ticket = journal.invoke(self.process, call);
        let answer = answer.await;
        journal.complete(ticket, Completion::Ok(answer.clone()));
        answer
    }

    /// Reads all keys of the run that have a prefix, after the faults have ended.
    pub(super) async fn read_prefix(&self, prefix: String) -> Result<Vec<ScanEntry>> {
        let scan =
            self.client.scan(KeyRange::prefix(self.run.key(prefix))).deadline(SETUP_DEADLINE);
        Ok(scan.stream().try_collect().await?)
    }
}

/// Parses the number after the last slash, or returns [`NO_NUMBER`].
pub(crate) fn last_number(text: &[u8]) -> u64 {
    let last = text.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    std::str::from_utf8(last).ok().and_then(|last| last.parse().ok()).unwrap_or(NO_NUMBER)
}
