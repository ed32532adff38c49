//! Workload for the read modes that need no leader: `session`, `bounded` and `any`.
//!
//! Each client is one session. It is the only writer of some keys, to which it writes 1, 2, 3, ..., and it reads all
//! keys. After a write with an unknown outcome it switches to a new key, so that each key's writes stay totally
//! ordered. Keys with the same tag share a shard, and a client writes several of them, which tests ordering across
//! keys. `HistoryLost` is recorded as a response for the checker, not as a failure.

use std::collections::HashSet;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Consistency, Error, ErrorKind, Session};
use annulus_runtime::Clock;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use serde_json::json;

use super::calls::{Stored, get_in_python};
use super::context::{ClientContext, Shape, Workload, completion_of};
use crate::checkers::modes::{self, Call, Mode, Response};
use crate::journal::{Completion, Journal, Timing};
use crate::python::{self, Object};

/// Number of distinct routing keys.
const TAGS: u64 = 4;
/// The staleness bounds that `bounded` reads request.
const LIMITS_MS: [u64; 3] = [200, 500, 1000];

pub struct Modes {
    journal: Journal<Call, Response>,
    /// For each key index, how often the key was replaced after a write with an unknown outcome.
    replacements: Arc<Vec<AtomicU64>>,
}

impl Modes {
    #[must_use]
    pub fn new(shape: Shape, clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        let replacements = (0..shape.keys).map(|_| AtomicU64::new(0)).collect();
        Self { journal: Journal::new(clock, sink), replacements: Arc::new(replacements) }
    }
}

impl Workload for Modes {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let own: Vec<u64> =
            (0..ctx.shape.keys).filter(|slot| slot % ctx.shape.clients == ctx.process).collect();
        let written = vec![0; self.replacements.len()];
        let (journal, replacements) = (self.journal.clone(), Arc::clone(&self.replacements));
        Box::pin(async move {
            // Starting a session needs no request. If it still fails, the check finds no reads.
            let Ok(session) = AnySession::start(&ctx).await else { return };
            Worker { ctx, session, journal, replacements, own, written }.work().await;
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        let entries = self.journal.entries().context("the history is incomplete")?;
        let reads = entries.iter().filter_map(|entry| match (&entry.call, entry.response()) {
            (Call::Read { mode, .. }, Some(_)) => Some(std::mem::discriminant(mode)),
            _ => None,
        });
        let modes: HashSet<_> = reads.collect();
        ensure!(modes.len() == 3, "the run proves nothing: a read mode never succeeded");
        let modes::Counts { any, bounded, session } = modes::check(&entries)?;
        Ok(format!(
            "{session} session, {bounded} bounded and {any} `any` reads kept their guarantees"
        ))
    }
}

enum AnySession {
    /// With the deadline of its calls.
    Rust(Session, Duration),
    Python(Object),
}

impl AnySession {
    async fn start(ctx: &ClientContext) -> Result<Self, Error> {
        Ok(match &ctx.python {
            Some(python) => Self::Python(python.open("session", json!({})).await?),
            None => Self::Rust(ctx.client.session(), ctx.shape.deadline),
        })
    }

    async fn put(&self, key: String, value: String) -> Result<u64, Error> {
        match self {
            Self::Rust(session, deadline) => {
                Ok(session.put(key, value).deadline(*deadline).await?.version.0)
            }
            Self::Python(session) => session.call("put", json!({"key": key, "value": value})).await,
        }
    }

    async fn get(&self, key: String, consistency: Consistency) -> Result<Stored, Error> {
        match self {
            Self::Rust(session, deadline) => {
                let get = session.get(key).consistency(consistency).deadline(*deadline);
                Ok(Stored::from(&get.await?))
            }
            Self::Python(session) => {
                get_in_python(session, key, python::consistency(&consistency)).await
            }
        }
    }
}

struct Worker {
    ctx: ClientContext,
    session: AnySession,
    journal: Journal<Call, Response>,
    replacements: Arc<Vec<AtomicU64>>,
    /// Indices of the keys that this client writes.
    own: Vec<u64>,
    /// The last sequence number written to each key.
    written: Vec<u64>,
}

impl Worker {
    async fn work(mut self) {
        while self.ctx.proceeds().await {
            let (random, owned) = (&self.ctx.random, self.own.len() as u64);
            let own = usize::try_from(random.below(owned)).ok().and_then(|at| self.own.get(at));
            let any_slot = random.below(self.ctx.shape.keys);
            let limit_ms = LIMITS_MS[random.below(LIMITS_MS.len() as u64) as usize];
            let end = match (random.below(10), own.copied()) {
                (0..3, Some(slot)) => self.write(slot).await,
                (0..6, _) => self.read(any_slot, Mode::Session).await,
                (6..8, _) => self.read(any_slot, Mode::Bounded { limit_ms }).await,
                _ => self.read(any_slot, Mode::Any).await,
            };
            self.ctx.run.count(&end);
        }
    }

    fn key_of(&self, slot: u64) -> String {
        let replacements = usize::try_from(slot).ok().and_then(|slot| self.replacements.get(slot));
        let replacements =
            replacements.map_or(0, |replacements| replacements.load(Ordering::Relaxed));
        format!("{{modes-{}}}:{slot}-{replacements}", slot % TAGS)
    }

    async fn write(&mut self, slot: u64) -> Completion<Response> {
        let key = self.key_of(slot);
        let at = usize::try_from(slot).unwrap_or(0);
        self.written[at] += 1;
        let sequence = self.written[at];
        let call = Call::Write { key: key.clone(), sequence };
        let ticket = self.journal.invoke(self.ctx.process, call);
        let put = self.session.put(self.ctx.run.key(key), sequence.to_string());
        let end = match put.await {
            Ok(_) => Completion::Ok(Response::Written),
            Err(error) => completion_of(&error),
        };
        self.journal.complete(ticket, end.clone());
        if end == Completion::Unknown {
            self.written[at] = 0;
            self.replacements[at].fetch_add(1, Ordering::Relaxed);
        }
        end
    }

    async fn read(&self, slot: u64, mode: Mode) -> Completion<Response> {
        let key = self.key_of(slot);
        let consistency = match mode {
            Mode::Any => Consistency::Any,
            Mode::Bounded { limit_ms } => Consistency::Bounded(Duration::from_millis(limit_ms)),
            Mode::Session => Consistency::Session,
        };
        let ticket = self.journal.invoke(self.ctx.process, Call::Read { key: key.clone(), mode });
        let end = match self.session.get(self.ctx.run.key(key), consistency).await {
            // A non-numeric value maps to a number that was never written, so the checker reports it.
            Ok(found) => Completion::Ok(Response::Saw(found.seen().unwrap_or(0))),
            Err(error) if error.kind == ErrorKind::HistoryLost => {
                Completion::Ok(Response::HistoryLost)
            }
            Err(error) => completion_of(&error),
        };
        self.journal.complete(ticket, end.clone());
        end
    }
}
