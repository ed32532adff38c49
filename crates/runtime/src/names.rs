//! Looks up host names, so that a slow name server only delays connections.
//!
//! Callers connect with timeouts that are shorter than a slow lookup, and then try again. A lookup therefore runs to
//! its end even if nobody waits for it, and its answer serves the next attempt. Every attempt also asks for a new
//! lookup, so a changed record is followed as soon as the name server reports it.
//!
//! Invariants:
//! - A process has at most one lookup per name in progress, on at most `MAX_THREADS` threads. These are not the
//!   runtime's, which would wait for them at its shutdown.
//! - An earlier answer is used only if the current lookup is slow, and only while the answer is recent or a connection
//!   to the name is open.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::threads;

/// A lookup that takes this long counts as slow. It outlasts the timeout of a heartbeat.
const SLOW_LOOKUP: Duration = Duration::from_millis(400);
/// How long a lookup may take before an earlier answer stands in for it.
const FRESH_ANSWER_WAIT: Duration = Duration::from_millis(100);
/// How long a name without connections is remembered after its last lookup.
const RETENTION: Duration = Duration::from_secs(30);
const MAX_THREADS: usize = 32;

/// Shared by the whole process, because a program that retries may create a new client for each attempt.
pub(crate) static SYSTEM: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(|host| Ok((host, 0).to_socket_addrs()?.collect())));

/// A name whose latest lookup was slow, or still is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowLookup {
    pub name: String,
    /// The duration of the last lookup, or the age of the current one if that is greater.
    pub took: Duration,
    /// Whether an address is known for the name.
    pub is_resolved: bool,
}

/// The recent slow lookups of this process, slowest first.
#[must_use]
pub fn slow_lookups() -> Vec<SlowLookup> {
    SYSTEM.slow_lookups()
}

/// The recent slow lookup of the host in `addr` (`host:port`), if there is one.
#[must_use]
pub fn slow_lookup_of(addr: &str) -> Option<SlowLookup> {
    let (host, _) = addr.rsplit_once(':')?;
    SYSTEM.state.lock().names.get(host)?.slow_lookup(host)
}

/// Text to append to a timeout at `addr`. It is empty unless a slow lookup explains the timeout.
#[must_use]
pub fn timeout_cause(addr: &str) -> String {
    let Some(lookup) = slow_lookup_of(addr) else { return String::new() };
    let seconds = lookup.took.as_secs_f64();
    format!(" (looking up its name has taken {seconds:.1} s; check the name servers)")
}

/// Removes the suffix of a *pinned* address, `host:port#ip`, which leads to one record of a name. TLS still verifies
/// the name.
#[must_use]
pub fn unpinned(addr: &str) -> &str {
    addr.split_once('#').map_or(addr, |(name, _)| name)
}

/// The addresses of a name, with any port.
type Answer = Result<Vec<SocketAddr>, Arc<io::Error>>;
type Query = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

pub(crate) struct Resolver {
    /// Blocking.
    query: Box<Query>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    names: BTreeMap<String, Name>,
    /// The names whose lookup waits for a thread.
    queue: VecDeque<String>,
    threads: usize,
}

#[derive(Default)]
struct Name {
    running: Option<Running>,
    last: Option<Finished>,
    hold: Hold,
}

struct Running {
    started: Instant,
    answer: watch::Sender<Option<Answer>>,
}

struct Finished {
    ended: Instant,
    took: Duration,
    /// `None` if the lookup failed.
    addrs: Option<Vec<SocketAddr>>,
}

/// Keeps the last answer for a name usable. Each connection to the name has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hold(Arc<()>);

impl Name {
    fn is_in_use(&self) -> bool {
        self.running.is_some() || self.recent().is_some() || Arc::strong_count(&self.hold.0) > 1
    }

    fn recent(&self) -> Option<&Finished> {
        self.last.as_ref().filter(|last| last.ended.elapsed() < RETENTION)
    }

    fn slow_lookup(&self, name: &str) -> Option<SlowLookup> {
        let last_took = self.recent().map(|last| last.took);
        let running_for = self.running.as_ref().map(|running| running.started.elapsed());
        let took = last_took.max(running_for).filter(|took| *took >= SLOW_LOOKUP)?;
        let is_resolved = self.last.as_ref().is_some_and(|last| last.addrs.is_some());
        Some(SlowLookup { name: name.to_owned(), took, is_resolved })
    }
}

/// The addresses to connect to.
#[derive(Debug)]
pub(crate) struct Resolved {
    pub(crate) addrs: Vec<SocketAddr>,
    pub(crate) hold: Option<Hold>,
    /// The lookup in progress, if `addrs` come from an earlier one.
    newer: Option<Pending>,
}

impl Resolved {
    /// Returns the new addresses if a lookup in progress finds that the record has changed. Otherwise stays pending.
    pub(crate) async fn changed(&self) -> Vec<SocketAddr> {
        if let Some(mut newer) = self.newer.clone()
            && let Ok(addrs) = newer.wait().await
            && addrs.iter().any(|addr| !self.addrs.contains(addr))
        {
            return addrs;
        }
        std::future::pending().await
    }
}

#[derive(Clone, Debug)]
struct Pending {
    answer: watch::Receiver<Option<Answer>>,
    port: u16,
}

impl Pending {
    async fn wait(&mut self) -> io::Result<Vec<SocketAddr>> {
        let answer = self.answer.wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
        match answer.expect("the lookup has ended") {
            Ok(addrs) => Ok(with_port(addrs, self.port)),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        }
    }
}

fn with_port(mut addrs: Vec<SocketAddr>, port: u16) -> Vec<SocketAddr> {
    for addr in &mut addrs {
        addr.set_port(port);
    }
    addrs
}

impl Resolver {
    pub(crate) fn new(
        query: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self { query: Box::new(query), state: Mutex::default() })
    }

    /// Resolves `addr` (`host:port`). Dropping the future does not cancel the lookup.
    pub(crate) async fn resolve(self: &Arc<Self>, addr: &str) -> io::Result<Resolved> {
        let literal = |addr| Resolved { addrs: vec![addr], hold: None, newer: None };
        if let Ok(addr) = addr.parse() {
            return Ok(literal(addr));
        }
        let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "expected host:port");
        let (host, port) = unpinned(addr).rsplit_once(':').ok_or_else(invalid)?;
        let port = port.parse().map_err(|_| invalid())?;
        let host = addr.split_once('#').map_or(host, |(_, ip)| ip);
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(literal(SocketAddr::new(ip, port)));
        }

        let (mut pending, started, earlier, hold) = {
            let mut state = self.state.lock();
            state.begin(host);
            let name = &state.names[host];
            let running = name.running.as_ref().expect("the lookup has begun");
            let earlier = name.last.as_ref().and_then(|last| last.addrs.clone());
            let pending = Pending { answer: running.answer.subscribe(), port };
            (pending, running.started, earlier, name.hold.clone())
        };
        self.add_thread_if_needed();
        let Some(earlier) = earlier else {
            return Ok(Resolved { addrs: pending.wait().await?, hold: Some(hold), newer: None });
        };
        let (addrs, newer) = match timeout_at(started + FRESH_ANSWER_WAIT, pending.wait()).await {
            Ok(fresh) => (fresh?, None),
            Err(_) => (with_port(earlier, port), Some(pending)),
        };
        Ok(Resolved { addrs, hold: Some(hold), newer })
    }

    /// See [`crate::Network::look_up`].
    pub(crate) async fn records(self: &Arc<Self>, addr: &str) -> Vec<String> {
        let mut ips = Vec::new();
        for found in self.resolve(addr).await.map(|it| it.addrs).unwrap_or_default() {
            if !ips.contains(&found.ip()) {
                ips.push(found.ip());
            }
        }
        // One host can have an address of each IP version.
        let ipv4_count = ips.iter().filter(|ip| ip.is_ipv4()).count();
        if ipv4_count <= 1 && ips.len() - ipv4_count <= 1 {
            return Vec::new();
        }
        ips.iter().map(|ip| format!("{addr}#{ip}")).collect()
    }

    fn add_thread_if_needed(self: &Arc<Self>) {
        {
            let mut state = self.state.lock();
            let lookups = state.names.values().filter(|name| name.running.is_some()).count();
            if state.threads >= lookups.min(MAX_THREADS) {
                return;
            }
            state.threads += 1;
        }
        let resolver = Arc::clone(self);
        threads::spawn_detached("name lookup", move || resolver.work());
    }

    /// Runs lookups until the queue is empty. Blocking.
    fn work(&self) {
        let mut state = self.state.lock();
        while let Some(host) = state.queue.pop_front() {
            drop(state);
            let answer = (self.query)(&host).map_err(Arc::new);
            state = self.state.lock();
            state.finish(&host, answer);
        }
        state.threads -= 1;
    }

    fn slow_lookups(&self) -> Vec<SlowLookup> {
        let state = self.state.lock();
        let mut slow: Vec<_> =
            state.names.iter().filter_map(|(host, name)| name.slow_lookup(host)).collect();
        slow.sort_by_key(|lookup| std::cmp::Reverse(lookup.took));
        slow
    }
}

impl State {
    /// Queues a lookup of `host`, unless one is in progress.
    fn begin(&mut self, host: &str) {
        self.names.retain(|_, name| name.is_in_use());
        let name = self.names.entry(host.to_owned()).or_default();
        if name.running.is_none() {
            name.running =
                Some(Running { started: Instant::now(), answer: watch::Sender::new(None) });
            self.queue.push_back(host.to_owned());
        }
    }

    fn finish(&mut self, host: &str, answer: Answer) {
        let name = self.names.get_mut(host).expect("a name is kept during its lookup");
        let running = name.running.take().expect("a queued name has a lookup");
        let addrs = answer.as_ref().ok().cloned();
        name.last =
            Some(Finished { ended: Instant::now(), took: running.started.elapsed(), addrs });
        running.answer.send_replace(Some(answer));
    }
}

#[cfg(test)]
mod tests;
