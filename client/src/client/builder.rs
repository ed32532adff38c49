//! Configures and connects a [`Client`].

use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_runtime::{Env, Network};
use annulus_tls::ClientTls;
use annulus_types::{ClusterId, ErrorKind, NodeId, limits};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::exactly_once::WriterPool;
use super::{Client, Inner};
use crate::cached::Caches;
use crate::channels::{Bearer, Channels, TokenSource};
use crate::error::Error;
use crate::poll::Doubt;
use crate::retry::RetryBudget;
use crate::routes::{Balancer, ReplicaPolicy, RouteCache};
use crate::stats::Counters;

const DEFAULT_RETRY_PERCENT: u32 = 10;

impl Client {
    /// Returns a builder with default settings.
    #[must_use]
    pub fn builder() -> Builder {
        Builder {
            endpoints: Vec::new(),
            deadline: limits::DEFAULT_DEADLINE,
            env: None,
            network: None,
            address_of: None,
            cluster: None,
            doubt: None,
            exactly_once: true,
            is_forwarding: false,
            tls: None,
            token: None,
            replica_policy: ReplicaPolicy::default(),
            zone: None,
            retry_percent: DEFAULT_RETRY_PERCENT,
        }
    }
}

/// Configures a [`Client`]. Created by [`Client::builder`].
#[derive(Clone, Debug)]
pub struct Builder {
    endpoints: Vec<String>,
    deadline: Duration,
    env: Option<Env>,
    network: Option<Arc<dyn Network>>,
    address_of: Option<fn(NodeId) -> String>,
    /// The cluster of all clients from this builder and its clones, if they must have the same one.
    cluster: Option<Arc<OnceLock<ClusterId>>>,
    doubt: Option<Arc<Doubt>>,
    exactly_once: bool,
    is_forwarding: bool,
    tls: Option<ClientTls>,
    token: Option<TokenSource>,
    replica_policy: ReplicaPolicy,
    zone: Option<String>,
    retry_percent: u32,
}

impl Builder {
    /// Sets the client addresses (`host:port`) of one or more nodes. The client discovers the other nodes from them.
    #[must_use]
    pub fn endpoints<I, S>(mut self, endpoints: I) -> Self
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the default deadline for calls and for [`Builder::connect`]. Defaults to 5 s and is capped at 60 s,
    /// except for [`Client::backup`] and [`crate::Admin::verify`].
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Connects to every node with TLS. There is no fallback to plain text.
    #[must_use]
    pub fn tls(mut self, tls: ClientTls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Authenticates with an API token or a JWT. Requires [`Builder::tls`].
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(TokenSource::Text(token.into()));
        self
    }

    /// Authenticates with the token in a file. The client notices within a second when the file is replaced, so this
    /// suits short-lived JWTs of one user. Requires [`Builder::tls`].
    #[must_use]
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(TokenSource::File(path.into()));
        self
    }

    /// Sets how session, bounded and `Any` reads are spread over the replicas. Defaults to [`ReplicaPolicy::Latency`].
    ///
    /// With every policy, a circuit breaker excludes a node for a second after five consecutive failures, and then
    /// admits one read at a time until one succeeds.
    #[must_use]
    pub fn replica_policy(mut self, policy: ReplicaPolicy) -> Self {
        self.replica_policy = policy;
        self
    }

    /// Sets the client's zone. Reads that any replica may serve then prefer healthy replicas in that zone.
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Sets the retry budget, as a percentage of the calls. Defaults to 10.
    ///
    /// The budget pays for retries after `Overloaded`, and for those of a call that has failed six times. It holds up
    /// to 1,000 retries. Once it is spent, calls wait about a second between attempts, and still use their deadline.
    #[must_use]
    pub fn retry_budget(mut self, percent: u32) -> Self {
        self.retry_percent = percent;
        self
    }

    /// Overrides the environment's network.
    #[must_use]
    pub fn network(mut self, network: Arc<dyn Network>) -> Self {
        self.network = Some(network);
        self
    }

    /// Sets the source of time, randomness and networking, for example in a simulation. Defaults to the operating
    /// system.
    #[must_use]
    pub fn env(mut self, env: Env) -> Self {
        self.env = Some(env);
        self
    }

    /// Sets whether mutations get operation ids, which make them safe to retry after an unknown outcome. Defaults to
    /// `true`.
    ///
    /// Without ids, the first mutation in each shard saves the round trip that opens a writer, but an unknown outcome
    /// is returned to the caller immediately.
    #[must_use]
    pub fn exactly_once(mut self, exactly_once: bool) -> Self {
        self.exactly_once = exactly_once;
        self
    }

    /// Sends every call to an endpoint, which forwards it, as stock gRPC stubs do. This costs an extra hop. The
    /// client uses the endpoints in the order given, and moves to the next when one fails.
    ///
    /// The node merges scans, counts and watches. Each watcher has its own connection, and during an initial listing its
    /// position advances only once per reply. Calls to a chosen node still go to that node.
    #[must_use]
    pub fn forwarding(mut self) -> Self {
        self.is_forwarding = true;
        self
    }

    /// Configures the client that a node uses to forward calls. Not part of the stable API. It connects to
    /// `address_of(node)` instead of the advertised address, and never asks another node to forward.
    #[doc(hidden)]
    #[must_use]
    pub fn inside_node(mut self, address_of: fn(NodeId) -> String) -> Self {
        self.address_of = Some(address_of);
        self
    }

    /// Binds all clients from this builder and its clones to the cluster that the first of them finds. Not part of the
    /// stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn same_cluster(mut self) -> Self {
        self.cluster = Some(Arc::default());
        self
    }

    /// Makes the clients wait for a second answer if the first may come from an outdated record. Not part of the stable
    /// API.
    #[doc(hidden)]
    #[must_use]
    pub fn long_running(mut self) -> Self {
        self.doubt = Some(Arc::default());
        self
    }

    /// Connects and fetches the routing table from the first endpoint that has one. If the cluster is not initialized
    /// yet, or the user has no role, this still succeeds, and the first call fetches the table.
    ///
    /// The other endpoints must not belong to another cluster. Silent ones delay this check by about a second.
    ///
    /// # Errors
    /// Fails if an endpoint is not a valid `host:port`. It is `NotReady` if none responds before the deadline, or if
    /// they lead to different clusters until then. A TLS handshake that fails at every endpoint is `BadRequest` for
    /// the field `tls`, with the cause.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.connect_lazily()?;
        client.inner.first_contact().await?;
        Ok(client)
    }

    /// Like [`Builder::connect`], but contacts no node before the first call. Not part of the stable API.
    #[doc(hidden)]
    pub fn connect_lazily(self) -> Result<Client, Error> {
        let endpoints = addresses(&self.endpoints)?;
        if self.tls.is_none() {
            let needs_tls = |what: &str| {
                Error::bad_request(
                    "tls",
                    format!("{what} needs TLS; provide the cluster's CA certificate"),
                )
            };
            if self.token.is_some() {
                return Err(needs_tls("a token"));
            }
            if self.endpoints.iter().any(|endpoint| endpoint.trim().starts_with("https://")) {
                return Err(needs_tls("an https:// endpoint"));
            }
        }
        let mut env = match self.env {
            Some(env) => env,
            None => Env::real().map_err(|error| {
                Error::refused(ErrorKind::Internal {
                    id: format!("cannot get random numbers: {error}"),
                })
            })?,
        };
        if let Some(network) = self.network {
            env.network = network;
        }
        if let Some(tls) = self.tls {
            env.network = tls.wrap(env.network);
        }
        let bearer = self.token.map(|source| Bearer::new(&env.clock, source)).transpose()?;
        let start = env.random.below(u64::from(u16::MAX));
        let channels = Channels::new(
            &env,
            self.address_of.is_some(),
            bearer.unwrap_or_default(),
            self.cluster.unwrap_or_default(),
        );
        channels.set_witnesses(endpoints.clone());
        let mut routes = RouteCache::new(endpoints)
            .with_addresses(self.address_of)
            .with_forwarding(self.is_forwarding);
        routes.balancer = Balancer::new(self.replica_policy, self.zone, start << 32);
        let inner = Inner {
            channels,
            doubt: self.doubt,
            deadline: self.deadline.min(limits::MAX_DEADLINE),
            uncapped_deadline: self.deadline,
            cache: Arc::new(Mutex::new(routes)),
            elected: Notify::new(),
            refreshing: Arc::default(),
            turn: AtomicUsize::new(usize::try_from(start).unwrap_or(0)),
            exactly_once: self.exactly_once,
            watch_links: crate::watch_link::Links::default(),
            writer_pool: WriterPool::default(),
            throttle: Default::default(),
            retry_budget: RetryBudget::new(self.retry_percent),
            rerun_queues: Default::default(),
            near_caches: Caches::default(),
            counters: Counters::default(),
            env,
        };
        Ok(Client { inner: Arc::new(inner), session: None, probes: None, is_urgent: false })
    }
}

/// Validates the endpoints and normalizes them to `host:port`.
pub(super) fn addresses(endpoints: &[String]) -> Result<Vec<String>, Error> {
    let refused = |message: String| Error::bad_request("endpoints", message);
    let mut addresses = Vec::new();
    for endpoint in endpoints {
        let bare = endpoint.trim();
        let bare = bare
            .strip_prefix("http://")
            .or_else(|| bare.strip_prefix("https://"))
            .unwrap_or(bare)
            .trim_end_matches('/');
        let is_address = bare
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !is_address {
            return Err(refused(format!(
                "expected host:port, such as 127.0.0.1:7400, got {endpoint:?}"
            )));
        }
        addresses.push(bare.to_owned());
    }
    if addresses.is_empty() {
        return Err(refused("at least one endpoint is required".to_owned()));
    }
    Ok(addresses)
}
