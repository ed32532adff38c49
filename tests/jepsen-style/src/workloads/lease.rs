//! Lease workload: each client repeatedly takes a lease, attaches keys in different shards, and looks for signs that
//! the lease has ended while the client library renews it.
//!
//! The client then revokes the lease, or stops renewing it like a dead owner. It also writes one more key, which races
//! with the end of the lease and must disappear too.
//!
//! The Python package renews a lease until it is revoked. A Python client therefore takes the leases that it will
//! abandon by their id, and renews them only with its own keep-alives.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Error, Lease};
use annulus_runtime::Clock;
use annulus_types::LeaseId;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::calls::lease_id;
use super::context::{ClientContext, SETUP_DEADLINE, Workload};
use super::paced::Rounds;
use crate::checkers::lease::{self, Action, Call, Response, Summary};
use crate::journal::{Journal, Timing};
use crate::python::Object;

/// The start of every leased key.
pub const PREFIX: &str = "leased/";
const TTL_MS: std::ops::Range<u64> = 1_000..3_000;
/// The number of keys that are written at the start of a lease.
const KEYS: u64 = 2;
const FINAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct Leases {
    journal: Journal<Call, Response>,
    remaining: Arc<Mutex<Vec<String>>>,
}

impl Leases {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), remaining: Arc::default() }
    }
}

impl Workload for Leases {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let journal = self.journal.clone();
        Box::pin(async move {
            let mut rounds = Rounds::default();
            while rounds.next(&ctx).await {
                let revokes = rounds.has_succeeded && ctx.random.below(2) == 0;
                rounds.has_succeeded |= run_lease(&ctx, &journal, revokes).await.is_some();
            }
        })
    }

    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let remaining = Arc::clone(&self.remaining);
        Box::pin(async move {
            let deadline = Instant::now() + SETUP_DEADLINE;
            loop {
                let entries = ctx.read_prefix(PREFIX.to_owned()).await?;
                if entries.is_empty() || Instant::now() >= deadline {
                    let keys = entries.iter().map(|entry| entry.key.escape_ascii().to_string());
                    *remaining.lock() = keys.collect();
                    return Ok(());
                }
                sleep(FINAL_POLL_INTERVAL).await;
            }
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|call| call.action != Action::AskHandle)
    }

    fn check(&self) -> Result<String> {
        let history = self.journal.entries().context("the history is incomplete")?;
        let Summary { promises, expired, revoked, keys } =
            lease::check(&history, &self.remaining.lock())?;
        let summary =
            format!("{promises} promises, {expired} expired, {revoked} revoked, {keys} keys");
        ensure!(promises.min(expired).min(keys) > 0, "the run proves nothing: {summary}");
        Ok(format!("no lease ended early, and no key outlived its lease: {summary}"))
    }
}

/// Runs one lease from its grant to its end. Returns `None` unless a key was written and then disappeared.
async fn run_lease(
    ctx: &ClientContext,
    journal: &Journal<Call, Response>,
    revokes: bool,
) -> Option<()> {
    let ttl_ms = TTL_MS.start + ctx.random.below(TTL_MS.end - TTL_MS.start);
    let (number, ttl) = (ctx.run.fresh_value(), Duration::from_millis(ttl_ms));
    let promise = Response::Promised { ms: ttl_ms * 3 / 4 };
    let mut granted = None;
    let grant = Box::pin(async {
        granted = Some(Handle::grant(ctx, ttl, revokes).await?);
        Ok(promise)
    });
    ctx.record(journal, Call { lease: number, action: Action::Grant }, grant).await;
    let (id, handle) = granted?;
    let mut owner = Owner { ctx, journal, number, id, handle, promise };
    let mut written = None;
    for key in 0..KEYS {
        if owner.perform(Action::Put { key }).await == Some(Response::Done) {
            written = Some(key);
        }
    }
    owner.hold(Duration::from_millis(ctx.random.below(2 * ttl_ms))).await;
    if let Some(Handle::Rust(lease)) = owner.handle.take_if(|it| matches!(it, Handle::Rust(_))) {
        lease.detach();
    }
    owner.perform(if revokes { Action::Revoke } else { Action::KeepAlive }).await;
    owner.perform(Action::Put { key: KEYS }).await;
    let (key, deadline) = (written?, Instant::now() + 3 * ttl);
    while Instant::now() < deadline {
        if owner.perform(Action::Get { key }).await == Some(Response::Absent) {
            return Some(());
        }
        ctx.think().await;
    }
    None
}

/// A lease that a client library renews.
enum Handle {
    Rust(Lease),
    Python(Object),
}

impl Handle {
    async fn grant(
        ctx: &ClientContext,
        ttl: Duration,
        revokes: bool,
    ) -> Result<(LeaseId, Option<Self>), Error> {
        let arguments = json!({"ttl": ttl.as_secs_f64()});
        match &ctx.python {
            None => ctx.client.lease(ttl).await.map(|lease| (lease.id(), Some(Self::Rust(lease)))),
            Some(python) if revokes => {
                let lease = python.open("lease", arguments).await?;
                Ok((lease_id(&lease.ask::<String>("id").await?)?, Some(Self::Python(lease))))
            }
            Some(python) => {
                Ok((lease_id(&python.call::<String>("grant_lease", arguments).await?)?, None))
            }
        }
    }

    async fn ask(&self) -> Response {
        let is_lost = match self {
            Self::Rust(lease) => lease.is_lost(),
            Self::Python(lease) => lease.ask("lost").await.unwrap_or(true),
        };
        if is_lost { Response::Done } else { Response::Promised { ms: 0 } }
    }
}

struct Owner<'a> {
    ctx: &'a ClientContext,
    journal: &'a Journal<Call, Response>,
    number: u64,
    id: LeaseId,
    handle: Option<Handle>,
    /// The promise of a confirmed keep-alive.
    promise: Response,
}

impl Owner<'_> {
    /// Observes the lease for `span`, or until the client library reports it lost.
    async fn hold(&self, span: Duration) {
        let (ctx, started) = (self.ctx, Instant::now());
        while started.elapsed() < span && !ctx.run.is_over() {
            ctx.think().await;
            let action = match ctx.random.below(4) {
                0 => Action::Inspect,
                1 => Action::KeepAlive,
                _ => Action::Get { key: ctx.random.below(KEYS) },
            };
            self.perform(action).await;
            let call = Call { lease: self.number, action: Action::AskHandle };
            if let Some(handle) = &self.handle
                && ctx.record_local(self.journal, call, handle.ask()).await == Response::Done
            {
                return;
            }
        }
    }

    async fn perform(&self, action: Action) -> Option<Response> {
        let call = Call { lease: self.number, action };
        self.ctx.record(self.journal, call, Box::pin(self.send(action))).await
    }

    async fn send(&self, action: Action) -> Result<Response, Error> {
        let (client, deadline) = (&self.ctx.client, self.ctx.shape.deadline);
        let name = |key| format!("{PREFIX}{}/{key}", self.number);
        let if_alive = |is_alive, response| if is_alive { response } else { Response::Ended };
        let lease = json!({"lease": self.id.to_string()});
        Ok(match (action, &self.ctx.python) {
            (Action::Put { key }, _) => {
                match self.ctx.put_under(&name(key), String::new(), Some(self.id), None).await {
                    Err(error) if error.is_lease_ended() => Response::Ended,
                    written => written.map(|_| Response::Done)?,
                }
            }
            (Action::Get { key }, _) => {
                self.ctx.get(&name(key)).await?.value.map_or(Response::Absent, |_| Response::Done)
            }
            (Action::KeepAlive, None) => {
                if_alive(client.keep_alive(self.id).deadline(deadline).await?.alive, self.promise)
            }
            (Action::KeepAlive, Some(python)) => {
                if_alive(python.call("keep_alive", lease).await?, self.promise)
            }
            (Action::Revoke, _) => {
                match &self.handle {
                    Some(Handle::Python(lease)) => lease.ask::<()>("revoke").await?,
                    _ => client.revoke_lease(self.id).deadline(deadline).await.map(drop)?,
                }
                Response::Done
            }
            (Action::Inspect | Action::Grant | Action::AskHandle, None) => {
                let status = client.inspect_lease(self.id).deadline(deadline).await?;
                if_alive(status.alive, Response::Done)
            }
            (Action::Inspect | Action::Grant | Action::AskHandle, Some(python)) => {
                let remaining: Option<f64> = python.call("inspect_lease", lease).await?;
                if_alive(remaining.is_some(), Response::Done)
            }
        })
    }
}
