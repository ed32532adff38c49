//! Asks the other endpoints of a client whether they contradict its first answer. [`crate::agreement`] has the rule.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::names::unpinned;
use annulus_types::{ClusterId, NodeInfo};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::channels::Channels;
use crate::retry::Failure;

/// A single answer waits for a second one until this long after the start, or half of the client's deadline.
pub(crate) const SECOND_ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Two answers that agree wait for the other addresses until this long after the start.
const OTHER_ANSWERS_WAIT: Duration = Duration::from_millis(250);
/// How long a doubtful answer must last. The DNS of Kubernetes caches records for this long.
pub const DOUBT_PERIOD: Duration = Duration::from_secs(30);

/// Describes the disagreement, if `answers` name more than one cluster. Each is an address and its cluster.
#[must_use]
pub fn disagreement(answers: &[(&str, ClusterId)]) -> Option<String> {
    let (_, first) = answers.first()?;
    if answers.iter().all(|(_, cluster)| cluster == first) {
        return None;
    }
    let claims = answers.iter().map(|(addr, cluster)| format!("{addr} is in cluster {cluster}"));
    Some(describe(claims.collect()))
}

/// Whether connecting to `addr` takes a lookup.
pub(crate) fn is_name(addr: &str) -> bool {
    addr.parse::<SocketAddr>().is_err() && unpinned(addr) == addr
}

fn describe(mut claims: Vec<String>) -> String {
    claims.sort();
    let claims = claims.join(", ");
    format!(
        "the addresses lead to different clusters: {claims}; correct the list or its DNS records"
    )
}

/// Makes a long-running program distrust a single answer from an address that the cluster does not advertise. An
/// outdated record looks like that while the right nodes are down, starting or slow to resolve. So does an alias, so the
/// distrust ends. Holds the doubted cluster, and when it first answered.
#[derive(Debug, Default)]
pub(crate) struct Doubt(Mutex<Option<(ClusterId, Instant)>>);

impl Doubt {
    fn lasts(&self, cluster: ClusterId) -> bool {
        let mut doubted = self.0.lock();
        doubted.take_if(|(earlier, _)| *earlier != cluster);
        let (_, since) = doubted.get_or_insert_with(|| (cluster, Instant::now()));
        since.elapsed() < DOUBT_PERIOD
    }
}

/// One attempt to find out whether the endpoints of a client agree.
pub(crate) struct Poll {
    channels: Arc<Channels>,
    endpoints: BTreeSet<String>,
    started: Instant,
    client_deadline: Duration,
    doubt: Option<Arc<Doubt>>,
}

impl Poll {
    /// Starts to connect to all `endpoints`, so that their lookups and handshakes overlap with the first request.
    pub(crate) fn start(
        channels: &Arc<Channels>,
        endpoints: &[String],
        client_deadline: Duration,
        doubt: Option<Arc<Doubt>>,
    ) -> Self {
        for addr in endpoints {
            channels.open(addr);
        }
        Self {
            channels: Arc::clone(channels),
            endpoints: endpoints.iter().cloned().collect(),
            started: Instant::now(),
            client_deadline,
            doubt,
        }
    }

    /// Asks `addr` for its cluster, and gives up at `until`. An outdated record is cached, so it beats names that are
    /// slow to resolve. With `awaits_lookup`, such a name does not count as dead.
    async fn ask<'a>(
        &self,
        addr: &'a str,
        expected: ClusterId,
        until: Instant,
        awaits_lookup: bool,
    ) -> (&'a str, Result<ClusterId, Failure>) {
        let patience = async {
            sleep_until(until).await;
            if awaits_lookup {
                self.channels.look_up(addr).await;
                sleep(SECOND_ANSWER_WAIT.min(self.client_deadline / 2) / 2).await;
            }
        };
        tokio::select! {
            biased;
            answer = self.channels.identify(addr, expected) => (addr, answer),
            () = patience => (addr, Err(Failure::Unreachable("no reply".to_owned()))),
        }
    }

    /// Restarts the period for which a single answer must last.
    pub(crate) fn reset_doubt(&self) {
        if let Some(doubt) = &self.doubt {
            *doubt.0.lock() = None;
        }
    }

    /// Checks that no other endpoint contradicts `source`, which has named `cluster` and its `nodes`. The error is the
    /// disagreement.
    pub(crate) async fn confirm(
        &self,
        source: &str,
        cluster: ClusterId,
        nodes: &[NodeInfo],
    ) -> Result<(), String> {
        let is_advertised = |addr: &str| nodes.iter().any(|node| node.addr == unpinned(addr));
        let longest_wait = self.client_deadline / 2;
        // If all lookups are slow, the first answer is late too, and the others follow it closely.
        let mut until = Instant::now() + OTHER_ANSWERS_WAIT.min(longest_wait / 4);
        until = until.max(self.started + SECOND_ANSWER_WAIT.min(longest_wait));
        let mut pending = FuturesUnordered::new();
        for addr in self.endpoints.iter().filter(|addr| *addr != source) {
            let awaits_lookup = !is_advertised(source) && is_name(addr);
            pending.push(self.ask(addr, cluster, until, awaits_lookup));
        }
        let mut answers = vec![(source, cluster)];
        let mut refusing = Vec::new();
        loop {
            let next = match answers.len() {
                1 => pending.next().await,
                _ => timeout_at(until, pending.next()).await.unwrap_or_default(),
            };
            match next {
                Some((addr, Ok(found))) => answers.push((addr, found)),
                Some((addr, Err(Failure::Reported(_)))) if !is_advertised(addr) => {
                    refusing.push(addr)
                }
                Some(_) => {}
                None => break,
            }
            if answers.len() > 1 && disagreement(&answers).is_none() {
                until = self.started + OTHER_ANSWERS_WAIT.min(longest_wait);
            }
        }
        let mut problem = disagreement(&answers);
        // A cluster with access control does not name itself to a stranger. Two answers outweigh such a refusal, and
        // so does membership, because a node that is cut off may not know the newest users.
        if answers.len() == 1 && !refusing.is_empty() {
            let mut claims = vec![format!("{source} is in cluster {cluster}")];
            claims.extend(refusing.iter().map(|addr| format!("{addr} refuses the credentials")));
            problem = Some(describe(claims));
        }
        if problem.is_some() {
            self.reset_doubt();
        } else if answers.len() == 1
            && self.endpoints.len() > 1
            && !is_advertised(source)
            && self.doubt.as_ref().is_some_and(|doubt| doubt.lasts(cluster))
        {
            problem = Some(format!(
                "only {source} names a cluster, {cluster}, which does not advertise that address; attaching after {} s \
                 unless another address contradicts it",
                DOUBT_PERIOD.as_secs()
            ));
        }
        let Some(problem) = problem else { return Ok(()) };
        // Only a new connection follows a corrected record.
        for addr in answers.iter().map(|(addr, _)| *addr).chain(refusing) {
            self.channels.discard(addr);
        }
        Err(problem)
    }
}
