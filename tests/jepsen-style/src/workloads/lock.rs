//! Lock workload: clients compete for a few locks, and make fenced writes while they hold one.
//!
//! Some holders pause past their TTL. The client library never stops renewing a lock, so these take it with the calls
//! that the library uses, a lease and a compare-and-swap. Such a holder writes once around the moment of expiry, and
//! again after a successor has acquired the lock.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{ErrorKind, Lock, Revision};
use annulus_runtime::Clock;
use annulus_types::Fence;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::paced::{Rounds, last_number};
use super::{ClientContext, Workload};
use crate::checkers::lock::{self, Call, Response, Summary};
use crate::journal::{Journal, Timing};

const TTL: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(5);
/// One round in this many tries to take a lock for a holder that pauses.
const PAUSE_ODDS: u64 = 5;
const MAX_WRITES: u64 = 4;

pub struct Locks {
    journal: Journal<Call, Response>,
    stored: Arc<Mutex<BTreeMap<u64, u64>>>,
    uses_fences: bool,
}

impl Locks {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), stored: Arc::default(), uses_fences: true }
    }

    /// Plants a bug, to show that the checker can fail: writes carry no fence.
    #[must_use]
    pub fn without_fences(self) -> Self {
        Self { uses_fences: false, ..self }
    }
}

impl Workload for Locks {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let (journal, uses_fences) = (self.journal.clone(), self.uses_fences);
        Box::pin(async move {
            let mut rounds = Rounds::default();
            while rounds.next(&ctx).await {
                let lock = ctx.random.below(lock_count(&ctx));
                let contender = Contender { ctx: &ctx, journal: &journal, lock, uses_fences };
                if !rounds.has_succeeded || ctx.random.below(PAUSE_ODDS) == 0 {
                    rounds.has_succeeded |= contender.pause_past_ttl().await.is_some();
                } else if let Some(held) = contender.acquire(ctx.random.below(4) > 0).await {
                    contender.work(held).await;
                }
            }
        })
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let stored = Arc::clone(&self.stored);
        Box::pin(async move {
            for lock in 0..lock_count(&ctx) {
                let entries = ctx.read_prefix(data_prefix(lock)).await?;
                stored.lock().extend(entries.iter().map(|it| (last_number(&it.key), it.version.0)));
            }
            Ok(())
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|call| matches!(call, Call::Write { .. }))
    }

    fn check(&self) -> Result<String> {
        let history = self.journal.entries().context("the history is incomplete")?;
        let Summary { acquisitions, applied, fenced } = lock::check(&history, &self.stored.lock())?;
        let summary =
            format!("{acquisitions} acquisitions, {applied} writes applied, {fenced} fenced");
        ensure!(applied.min(fenced) > 0, "the run proves nothing: {summary}");
        Ok(format!("tokens increased, and no superseded holder wrote: {summary}"))
    }
}

fn lock_count(ctx: &ClientContext) -> u64 {
    ctx.shape.clients.div_ceil(2)
}

fn data_prefix(lock: u64) -> String {
    format!("{{lock-{lock}}}/data/")
}

struct Contender<'a> {
    ctx: &'a ClientContext,
    journal: &'a Journal<Call, Response>,
    lock: u64,
    uses_fences: bool,
}

impl Contender<'_> {
    fn key(&self) -> String {
        self.ctx.run.key(format_args!("{{lock-{}}}/lock", self.lock))
    }

    async fn acquire(&self, waits: bool) -> Option<Lock> {
        let mut held = None;
        let acquiring = Box::pin(async {
            let acquire = self.ctx.client.lock(self.key()).ttl(TTL);
            held = if waits {
                acquire.acquire_within(MAX_WAIT).await?
            } else {
                acquire.try_acquire().await?
            };
            Ok(held.as_ref().map_or(Response::Busy, |held| Response::Token(held.token().0)))
        });
        self.ctx.record(self.journal, Call::Acquire { lock: self.lock }, acquiring).await;
        held
    }

    /// Writes under the lock, even if it is lost meanwhile, and releases it.
    async fn work(&self, held: Lock) {
        let (ctx, token) = (self.ctx, held.token().0);
        for _ in 0..=ctx.random.below(MAX_WRITES) {
            self.write(token).await;
            ctx.think().await;
            let call = Call::AskHandle { lock: self.lock, token };
            ctx.record_local(self.journal, call, || Response::Held(!held.is_lost()));
        }
        // After a failed release, the lock expires.
        drop(Box::pin(held.release()).await);
    }

    /// Returns `None` unless the paused holder got an answer to a write after it was superseded.
    async fn pause_past_ttl(&self) -> Option<Response> {
        let (ctx, deadline) = (self.ctx, self.ctx.shape.deadline);
        let acquiring = Box::pin(async {
            let lease = ctx.client.grant_lease(TTL).near(self.key()).deadline(deadline).await?;
            let cas = ctx.client.cas(self.key(), None, "").lease(lease.id);
            Ok(Response::Token(cas.deadline(deadline).await?.version.0))
        });
        let acquired = ctx.record(self.journal, Call::Acquire { lock: self.lock }, acquiring).await;
        let Response::Token(token) = acquired? else { return None };
        let racing = async {
            ctx.pause_up_to(TTL * 3 / 2).await;
            self.write(token).await;
        };
        let ((), successor) = tokio::join!(racing, self.acquire(true));
        let successor = successor?;
        let answer = self.write(token).await;
        self.work(successor).await;
        answer
    }

    async fn write(&self, token: u64) -> Option<Response> {
        let (ctx, lock, id) = (self.ctx, self.lock, self.ctx.run.fresh_value());
        let key = ctx.run.key(format_args!("{}{id}", data_prefix(lock)));
        let put = ctx.client.put(key, "").deadline(ctx.shape.deadline);
        let put =
            if self.uses_fences { put.fence(Fence::new(self.key(), Revision(token))) } else { put };
        let writing = Box::pin(async {
            match put.await {
                Err(error) if matches!(error.kind, ErrorKind::Fenced { .. }) => {
                    Ok(Response::Fenced)
                }
                written => written.map(|_| Response::Written),
            }
        });
        ctx.record(self.journal, Call::Write { lock, token, id }, writing).await
    }
}
