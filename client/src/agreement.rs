//! Chooses the cluster behind a list of addresses. Not part of the stable API.
//!
//! An outdated DNS record or a reused IP address can lead to a node of another cluster. A program therefore asks every
//! address, and attaches only if all that name a cluster name the same one. Addresses that are down or belong to no
//! cluster have no say.
//!
//! Invariant: a client never changes its cluster. Every later request names it, and other clusters refuse those.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_types::{ClusterId, ErrorKind, NodeInfo};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::channels::{Channels, Destination, Limits};
use crate::client::send_routes;
use crate::retry::Failure;
use crate::{Builder, Client, Error};

/// A single answer waits for a second one until this long after the start, or half of the client's deadline.
pub(crate) const SECOND_ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Two answers that agree wait for the other addresses until this long after the start.
const OTHER_ANSWERS_WAIT: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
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

    /// Checks that no other endpoint contradicts `source`, which has named `cluster` and its `nodes`. The error is the
    /// disagreement.
    pub(crate) async fn confirm(
        &self,
        source: &str,
        cluster: ClusterId,
        nodes: &[NodeInfo],
    ) -> Result<(), String> {
        let is_advertised = |addr: &str| nodes.iter().any(|node| node.addr == addr);
        let mut pending = FuturesUnordered::new();
        for addr in self.endpoints.iter().filter(|addr| *addr != source) {
            pending
                .push(async move { (addr.as_str(), self.channels.identify(addr, cluster).await) });
        }
        let longest_wait = self.client_deadline / 2;
        // If all lookups are slow, the first answer is late too, and the others follow it closely.
        let mut until = Instant::now() + OTHER_ANSWERS_WAIT.min(longest_wait / 4);
        until = until.max(self.started + SECOND_ANSWER_WAIT.min(longest_wait));
        let mut answers = vec![(source, cluster)];
        let mut refusing = Vec::new();
        while let Ok(Some((addr, answer))) = timeout_at(until, pending.next()).await {
            match answer {
                Ok(found) => answers.push((addr, found)),
                Err(Failure::Reported(_)) if !is_advertised(addr) => refusing.push(addr),
                Err(_) => {}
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

/// The replies of a list of endpoints.
#[derive(Debug, Default)]
pub struct Survey {
    /// The endpoints that belong to a cluster.
    pub members: Vec<(String, ClusterId)>,
    /// The endpoints whose nodes know of no cluster.
    pub unassigned: Vec<String>,
}

impl Survey {
    /// Asks each endpoint of `builder` once, and waits for slow lookups.
    ///
    /// # Errors
    /// Fails if the builder's settings are invalid.
    pub async fn take(builder: Builder) -> Result<Self, Error> {
        let client = builder.connect_lazily()?;
        let endpoints: BTreeSet<String> = client.endpoints().into_iter().collect();
        let replies =
            join_all(endpoints.iter().map(|addr| Box::pin(table_at(&client, addr)))).await;
        let mut survey = Self::default();
        for (addr, reply) in endpoints.into_iter().zip(replies) {
            match reply {
                Ok(table) => {
                    if let Ok(cluster) = cluster_of(&table.cluster_id) {
                        survey.members.push((addr, cluster));
                    }
                }
                // A member that is starting asks for a retry.
                Err(Failure::Reported(error))
                    if matches!(error.kind, ErrorKind::NotReady { .. })
                        && error.retry_after_ms == 0 =>
                {
                    survey.unassigned.push(addr);
                }
                Err(_) => {}
            }
        }
        Ok(survey)
    }

    /// See [`disagreement`].
    #[must_use]
    pub fn disagreement(&self) -> Option<String> {
        let members = self.members.iter().map(|(addr, cluster)| (addr.as_str(), *cluster));
        disagreement(&members.collect::<Vec<_>>())
    }
}

async fn table_at(client: &Client, addr: &str) -> Result<v1::RoutingTable, Failure> {
    client.env().network.look_up(addr).await;
    let limits = Limits::new(SECOND_ANSWER_WAIT, SECOND_ANSWER_WAIT).patient();
    let send = |channel, limits| send_routes(channel, v1::RequestHeader::default(), limits);
    client.channels().call(Destination::unchecked(addr), 0, limits, send).await
}

/// Connects a long-running program. It keeps trying while the endpoints disagree, and passes each new reason to
/// `on_wait`.
///
/// # Errors
/// See [`Builder::connect`].
pub async fn connect_when_agreed(
    builder: Builder,
    on_wait: impl Fn(&str),
) -> Result<Client, Error> {
    let (builder, mut shown) = (builder.long_running(), None);
    loop {
        let client = builder.clone().connect_lazily()?;
        let Err(error) = Box::pin(client.first_contact()).await else { return Ok(client) };
        let Some(reason) = client.last_disagreement() else { return Err(error.into()) };
        if shown.as_ref() != Some(&reason) {
            on_wait(&reason);
            shown = Some(reason);
        }
        sleep(RETRY_INTERVAL).await;
    }
}
