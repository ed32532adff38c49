//! The interface of a workload, and the state that its clients share.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_client::{Client, Error, Found, MayHaveApplied};
use annulus_runtime::Random;
use anyhow::{Context as _, Result};
use futures_util::future::BoxFuture;

use crate::gateways::Gateway;
use crate::http::HttpClient;
use crate::journal::{Completion, Timing};
use crate::python::Object;

/// Deadline for the setup and the final reads, which run without faults and must succeed.
pub(super) const SETUP_DEADLINE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Number of clients, each a closed loop.
    pub clients: u64,
    /// Number of shared keys, at least 2.
    pub keys: u64,
    /// Number of nodes at the start of the run. Their ids start at 1.
    pub nodes: u32,
    /// Deadline of one operation.
    pub deadline: Duration,
    /// The longest pause between two operations of the watch, lease, lock, append and transaction workloads.
    pub max_pause: Duration,
}

#[derive(Clone)]
pub struct ClientContext {
    /// The client's number, starting at 0. The setup and the final reads use `shape.clients`.
    pub process: u64,
    pub client: Client,
    /// The Python client that makes the workloads' calls instead of `client`.
    pub python: Option<Arc<Object>>,
    pub random: Random,
    pub shape: Shape,
    pub run: Arc<Run>,
}

/// One run of a workload, including its recorded history. Clients are spawned as tasks, so the returned futures are
/// `'static`.
pub trait Workload: Send + Sync {
    /// Writes the initial state before the clients start.
    fn open(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        drop(ctx);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Runs one client until the run stops and its current operation has completed.
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()>;

    /// Reads the final state after the clients have finished and the cluster is healed.
    fn close(&self, ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        drop(ctx);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the completed requests, without those that wait by design, such as for a lock.
    fn timings(&self) -> Vec<Timing>;

    /// Checks the history and summarises what was verified. Fails on a violation or an inconclusive history.
    fn check(&self) -> Result<String>;
}

/// Operation counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub succeeded: u64,
    /// Definitely not applied.
    pub failed: u64,
    /// May or may not have been applied.
    pub unknown: u64,
}

impl Counts {
    #[must_use]
    pub fn total(self) -> u64 {
        self.succeeded + self.failed + self.unknown
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { succeeded, failed, unknown } = self;
        write!(f, "{succeeded} succeeded, {failed} definitely not applied, {unknown} unknown")
    }
}

impl ClientContext {
    /// The Redis gateway that takes the workloads' calls instead of `client`.
    pub(super) fn gateway(&self) -> Option<&Gateway> {
        let gateways = self.run.gateways.get()?;
        gateways.get((self.process as usize).checked_rem(gateways.len())?)
    }

    /// The HTTP client that makes the workload's calls instead of `client`.
    pub(super) fn http(&self) -> Option<&HttpClient> {
        self.run.http_clients.get()?.get(self.process as usize)
    }

    /// Pauses for the run's think time, and returns whether to send another operation.
    pub(super) async fn proceeds(&self) -> bool {
        if !self.run.think.is_zero() {
            self.pause_up_to(self.run.think).await;
        }
        !self.run.is_over()
    }
}

/// State shared by the clients of one run.
pub struct Run {
    /// The Redis gateways, if any. They are set before the clients start.
    pub(crate) gateways: OnceLock<Vec<Gateway>>,
    /// With `--via http`, one for each client. They are set before the clients start.
    pub(crate) http_clients: OnceLock<Vec<HttpClient>>,
    prefix: String,
    think: Duration,
    stop: AtomicBool,
    next_value: AtomicU64,
    succeeded: AtomicU64,
    failed: AtomicU64,
    unknown: AtomicU64,
}

impl Default for Run {
    fn default() -> Self {
        Self::new()
    }
}

impl Run {
    #[must_use]
    pub fn new() -> Self {
        Self::under("", Duration::ZERO)
    }

    /// Creates a run whose keys start with `prefix`, and whose closed loops pause for up to `think`.
    #[must_use]
    pub fn under(prefix: &str, think: Duration) -> Self {
        Self {
            gateways: OnceLock::new(),
            http_clients: OnceLock::new(),
            prefix: prefix.to_owned(),
            think,
            stop: AtomicBool::new(false),
            next_value: AtomicU64::new(1),
            succeeded: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
        }
    }

    /// Returns the key, or the start of a range, that `name` has in this run.
    pub fn key(&self, name: impl fmt::Display) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Tells the clients to stop after their current operation.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns whether the clients should stop.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            succeeded: self.succeeded.load(Ordering::Relaxed),
            failed: self.failed.load(Ordering::Relaxed),
            unknown: self.unknown.load(Ordering::Relaxed),
        }
    }

    /// Returns a value that is unique within the run. Values are consecutive, starting at 1.
    pub fn fresh_value(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// The range of values returned by [`Run::fresh_value`] so far.
    #[must_use]
    pub fn values(&self) -> std::ops::Range<u64> {
        1..self.next_value.load(Ordering::Relaxed)
    }

    pub fn count<A>(&self, end: &Completion<A>) {
        let counter = match end {
            Completion::Ok(_) => &self.succeeded,
            Completion::Failed => &self.failed,
            Completion::Unknown => &self.unknown,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Maps an error to the outcome to record.
pub(super) fn completion_of<A>(error: &Error) -> Completion<A> {
    match error.may_have_applied {
        MayHaveApplied::No => Completion::Failed,
        MayHaveApplied::Yes | MayHaveApplied::Unknown => Completion::Unknown,
    }
}

/// Returns the value as text, or `None` if the key is absent.
pub(super) fn text_of(found: &Found) -> Result<Option<&str>> {
    let value = found.value.as_deref();
    value.map(|value| std::str::from_utf8(value).context("a value is not valid UTF-8")).transpose()
}

/// Stands for a non-numeric value that a read returned. No write uses this number, so checkers report it.
pub(crate) const NO_NUMBER: u64 = u64::MAX;

/// Returns the number that a read saw, [`NO_NUMBER`] for a non-numeric value, or `None` if the key is absent.
pub(crate) fn seen_in(found: &Found) -> Option<u64> {
    found.value.as_ref().map(|_| number_of(found).unwrap_or(NO_NUMBER))
}

/// Parses the value as a number. Returns `None` if the key is absent or the value is not numeric.
pub(crate) fn number_of<N: std::str::FromStr>(found: &Found) -> Option<N> {
    std::str::from_utf8(found.value.as_deref()?).ok()?.parse().ok()
}
