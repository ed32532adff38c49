//! Lock workload: clients compete for a few locks, and make fenced writes while they hold one.
//!
//! Some holders pause past their TTL. The client library never stops renewing a lock, so these take it with the calls
//! that the library uses, a lease and a compare-and-swap. Such a holder writes once around the moment of expiry, and
//! again after a successor has acquired the lock.
//!
//! A Python client works inside the lock's `with` block. It sometimes enters the same lock object again, after the
//! block or from another thread or task during it. An HTTP client renews its lock to learn whether it still holds it.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Error, ErrorKind, Lock, Revision};
use annulus_runtime::Clock;
use annulus_types::Fence;
use anyhow::{Context, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use hyper::Method;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use super::calls::lease_id;
use super::context::{ClientContext, Workload};
use super::paced::{Rounds, last_number};
use crate::checkers::lock::{self, Call, Response, Summary};
use crate::http::HttpClient;
use crate::journal::{Journal, Timing};
use crate::python::Object;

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
        let Summary { acquisitions, applied, fenced, reuses } =
            lock::check(&history, &self.stored.lock())?;
        let reuses =
            if reuses > 0 { format!(", {reuses} lock objects reused") } else { String::new() };
        let summary = format!(
            "{acquisitions} acquisitions, {applied} writes applied, {fenced} fenced{reuses}"
        );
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

enum Held {
    Rust(Lock),
    /// A lock object, and a `with` block of it that is running.
    Python {
        lock: Object,
        block: Block,
    },
    /// The parameter that names the lease, and the token.
    Http(String, u64),
}

/// A running `with` block of a Python lock.
struct Block {
    object: Object,
    /// The token of the lock's fence, as read inside the block.
    token: u64,
}

impl Block {
    /// Enters `lock` in a new thread or task. Returns `None` if it refuses.
    async fn enter(lock: &Object) -> Result<Option<Self>, Error> {
        let object = lock.open("enter", json!({})).await?;
        Ok(object.ask::<Option<u64>>("token").await?.map(|token| Self { object, token }))
    }
}

struct Contender<'a> {
    ctx: &'a ClientContext,
    journal: &'a Journal<Call, Response>,
    lock: u64,
    uses_fences: bool,
}

impl Contender<'_> {
    fn name(&self) -> String {
        format!("{{lock-{}}}/lock", self.lock)
    }

    fn key(&self) -> String {
        self.ctx.run.key(self.name())
    }

    async fn acquire(&self, waits: bool) -> Option<Held> {
        let mut held = None;
        let acquiring = Box::pin(async {
            held = self.take(waits).await?;
            Ok(match &held {
                Some(Held::Rust(lock)) => Response::Token(lock.token().0),
                Some(Held::Python { block, .. }) => Response::Token(block.token),
                Some(Held::Http(_, token)) => Response::Token(*token),
                None => Response::Busy,
            })
        });
        self.ctx.record(self.journal, Call::Acquire { lock: self.lock }, acquiring).await;
        held
    }

    async fn take(&self, waits: bool) -> Result<Option<Held>, Error> {
        if let Some(http) = self.ctx.http() {
            let taken = self.take_over_http(http, waits).await?;
            return Ok(taken.map(|(lease, token)| Held::Http(lease, token)));
        }
        let Some(python) = &self.ctx.python else {
            let acquire = self.ctx.client.lock(self.key()).ttl(TTL);
            let lock = if waits {
                acquire.acquire_within(MAX_WAIT).await?
            } else {
                acquire.try_acquire().await?
            };
            return Ok(lock.map(Held::Rust));
        };
        let wait = if waits { MAX_WAIT.as_secs() } else { 0 };
        let arguments = json!({"key": self.key(), "ttl": TTL.as_secs(), "wait": wait});
        let lock = match python.open("lock", arguments).await {
            Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => return Ok(None),
            lock => lock?,
        };
        let Some(block) = Block::enter(&lock).await? else {
            return lock.ask::<()>("release").await.map(|()| None);
        };
        Ok(Some(Held::Python { lock, block }))
    }

    async fn take_over_http(
        &self,
        http: &HttpClient,
        waits: bool,
    ) -> Result<Option<(String, u64)>, Error> {
        let end = Instant::now() + if waits { MAX_WAIT } else { Duration::ZERO };
        let (key, mut parameter) = (self.key(), format!("ttl={}s", TTL.as_secs()));
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let claim = http.lock(Method::POST, &key, &parameter, Some(left)).await?;
            parameter = format!("lease={}", claim.lease);
            if let Some(token) = claim.token {
                return Ok(Some((parameter, token)));
            }
            if Instant::now() >= end {
                return http.lock(Method::DELETE, &key, &parameter, None).await.map(|_| None);
            }
        }
    }

    /// Writes under the lock, even if it is lost meanwhile, and releases it. After a failed release, it expires.
    async fn work(&self, held: Held) {
        match held {
            Held::Rust(lock) => {
                self.write_some(lock.token().0, || async { lock.is_lost() }).await;
                drop(Box::pin(lock.release()).await);
            }
            Held::Http(lease, token) => {
                let (http, key) =
                    (self.ctx.http().expect("the lock was taken over HTTP"), self.key());
                let send = |method| Box::pin(http.lock(method, &key, &lease, None));
                self.write_some(token, || async { send(Method::PUT).await.is_err() }).await;
                drop(send(Method::DELETE).await);
            }
            Held::Python { lock, block } => {
                let first = Box::pin(self.run_block(&lock, block));
                let second = Box::pin(self.enter_again(&lock));
                match self.ctx.random.below(4) {
                    0 => first.then(|()| second).await,
                    1 => join(first, second).map(|_| ()).await,
                    _ => first.await,
                }
            }
        }
    }

    async fn run_block(&self, lock: &Object, block: Block) {
        self.write_some(block.token, || async { lock.ask("lost").await.unwrap_or(true) }).await;
        drop(block.object.ask::<()>("leave").await);
    }

    async fn enter_again(&self, lock: &Object) {
        let mut block = None;
        let entering = Box::pin(async {
            block = Block::enter(lock).await?;
            Ok(block.as_ref().map_or(Response::Busy, |block| Response::Token(block.token)))
        });
        self.ctx.record(self.journal, Call::EnterAgain { lock: self.lock }, entering).await;
        if let Some(block) = block {
            self.run_block(lock, block).await;
        }
    }

    async fn write_some<F: Future<Output = bool>>(&self, token: u64, is_lost: impl Fn() -> F) {
        let ctx = self.ctx;
        for _ in 0..=ctx.random.below(MAX_WRITES) {
            self.write(token).await;
            ctx.think().await;
            let call = Call::AskHandle { lock: self.lock, token };
            ctx.record_local(self.journal, call, is_lost().map(|it| Response::Held(!it))).await;
        }
    }

    /// Returns `None` unless the paused holder got an answer to a write after it was superseded.
    async fn pause_past_ttl(&self) -> Option<Response> {
        let (ctx, deadline) = (self.ctx, self.ctx.shape.deadline);
        let acquiring = Box::pin(async {
            if let Some(http) = ctx.http() {
                let taken = self.take_over_http(http, true).await?;
                return Ok(taken.map_or(Response::Busy, |(_, token)| Response::Token(token)));
            }
            let lease = if let Some(python) = &ctx.python {
                let grant = python.call::<String>("grant_lease", json!({"ttl": TTL.as_secs()}));
                lease_id(&grant.await?)?
            } else {
                ctx.client.grant_lease(TTL).near(self.key()).deadline(deadline).await?.id
            };
            Ok(Response::Token(ctx.cas(&self.name(), None, String::new(), Some(lease)).await?))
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
        let name = format!("{}{id}", data_prefix(lock));
        let fence = self.uses_fences.then(|| Fence::new(self.key(), Revision(token)));
        let writing = Box::pin(async {
            if let Some(http) = ctx.http() {
                let guard = json!({"op": "expect_version", "key": self.key(), "version": token});
                let put = json!({"op": "put", "key": ctx.run.key(&name), "value": ""});
                return match http.txn(&[guard, put]).await {
                    Err(error) if matches!(error.kind, ErrorKind::PreconditionFailed { .. }) => {
                        Ok(Response::Fenced)
                    }
                    written => written.map(|_| Response::Written),
                };
            }
            match ctx.put_under(&name, String::new(), None, fence).await {
                Err(error) if matches!(error.kind, ErrorKind::Fenced { .. }) => {
                    Ok(Response::Fenced)
                }
                written => written.map(|_| Response::Written),
            }
        });
        ctx.record(self.journal, Call::Write { lock, token, id }, writing).await
    }
}
