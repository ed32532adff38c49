//! The state that the services of a node share, and the lookup of a key's shard and group.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_auth::Authority;
use annulus_proto::convert::{Header, SnapshotToken};
use annulus_raft::{Group, Host};
use annulus_runtime::Env;
use annulus_types::error::NO_QUORUM_CAUSE;
use annulus_types::{ClusterId, Error, ErrorKind, GroupRoute, NodeId, SessionToken, Token};

use crate::forwarding::Forward;
use crate::leases::Leases;
use crate::quotas::Quotas;
use crate::shards::{Shard, Shards};
use crate::snapshots::Snapshots;
use crate::tables::Tables;
use crate::transactions::Transactions;

/// The delay after which a starting member asks callers to try again.
const STARTING_RETRY_MS: u32 = 20;

/// Everything that a node needs to serve requests. It exists once the node belongs to a cluster.
pub struct Serving {
    pub env: Env,
    pub host: Arc<Host>,
    pub shards: Arc<Shards>,
    pub tables: Arc<Tables>,
    pub node: NodeId,
    /// Forwards the calls that this node cannot serve.
    pub forward: Arc<dyn Forward>,
    /// Decides what each caller may do.
    pub authority: Arc<Authority>,
    pub leases: Leases,
    pub transactions: Transactions,
    pub quotas: Arc<Quotas>,
    pub snapshots: Snapshots,
}

/// Holds the serving state, and is empty until the node belongs to a cluster and has started its Raft host.
#[derive(Default)]
pub struct ServingCell {
    serving: OnceLock<Arc<Serving>>,
    knows_cluster: AtomicBool,
}

impl ServingCell {
    /// Starts serving. Later calls have no effect.
    pub fn set(&self, serving: Arc<Serving>) {
        let _ = self.serving.set(serving);
    }

    /// Records that the node belongs to a cluster, or has found one to join.
    pub fn mark_cluster_known(&self) {
        self.knows_cluster.store(true, Ordering::Relaxed);
    }

    /// Whether the node knows that its cluster exists. It must then never advise creating one.
    #[must_use]
    pub fn knows_cluster(&self) -> bool {
        self.knows_cluster.load(Ordering::Relaxed)
    }

    /// The error for a request that arrives before the node can serve it.
    #[must_use]
    pub fn not_ready(&self) -> Error {
        if self.knows_cluster() {
            return still_starting("this node is starting");
        }
        Error::not_ready("this node belongs to no cluster yet; run annulus init")
    }

    /// Returns `None` until the node serves.
    #[must_use]
    pub fn peek(&self) -> Option<&Arc<Serving>> {
        self.serving.get()
    }

    /// Returns the serving state after checking the request's cluster id.
    ///
    /// # Errors
    /// `NotReady` until the node serves. `WrongCluster` if the header or one of its tokens names another cluster.
    pub fn get(&self, header: &Header) -> Result<&Arc<Serving>, Error> {
        let serving = self.serving.get().ok_or_else(|| self.not_ready())?;
        let actual = serving.cluster();
        let session = header.session.as_ref().map(SessionToken::cluster);
        let snapshot = header.snapshot.as_ref().map(SnapshotToken::cluster);
        if [header.cluster, session, snapshot]
            .into_iter()
            .flatten()
            .any(|expected| expected != actual)
        {
            return Err(Error::refused(ErrorKind::WrongCluster { actual }));
        }
        Ok(serving)
    }
}

/// The error of a starting member. Its `retry_after_ms` tells clients that waiting helps.
pub(crate) fn still_starting(reason: &str) -> Error {
    Error { retry_after_ms: STARTING_RETRY_MS, ..Error::not_ready(reason) }
}

/// The error for a shard that is not on this node. It has no routing table, because one message can cause thousands of
/// these errors. The code that sends them replaces one with [`Serving::stale_route_with_table`].
pub(crate) fn stale_route() -> Error {
    Error::refused(ErrorKind::StaleRoute { routes: None })
}

impl Serving {
    pub(crate) fn cluster(&self) -> ClusterId {
        self.host.options().own.cluster
    }

    /// The shard that owns the key hash `token`, and its group, if this node hosts them. Does no disk I/O (R3).
    pub(crate) fn find(&self, token: Token) -> Option<(Arc<Shard>, Arc<Group>)> {
        let shard = self.shards.find(token).filter(|shard| shard.owns(token))?;
        let group = self.host.group(shard.group)?;
        Some((shard, group))
    }

    /// Returns `NotReady` if the routing table assigns the shard to a local group that is not open yet, or that does
    /// not have the shard: it has yet to apply its creation, or has just split.
    fn not_ready_yet(&self, token: Token) -> Option<Error> {
        let id = self.tables.current()?.shard_of(token)?.group;
        let Some(group) = self.host.group(id) else {
            let is_held = self.host.stored_replicas().iter().any(|(held, _)| *held == id);
            let is_lost = self.host.absent().iter().any(|(absent, ..)| *absent == id);
            let reason = "the replica on this node is being opened";
            return (is_held && !is_lost).then(|| Error::not_ready(reason));
        };
        Some(group.check_caught_up().err().unwrap_or_else(|| {
            let reason = "the shard is being created or is moving to a new group".to_owned();
            Error::not_ready(reason)
        }))
    }

    pub(crate) fn locate(&self, token: Token) -> Result<(Arc<Shard>, Arc<Group>), Error> {
        self.find(token).ok_or_else(|| self.not_ready_yet(token).unwrap_or_else(stale_route))
    }

    pub(crate) fn stale_route_with_table(&self) -> Error {
        let routes = self.tables.annotated(&self.host).map(Box::new);
        Error::refused(ErrorKind::StaleRoute { routes })
    }

    /// The text of `error` for a caller without a routing table. `token` is that of the call's key, if it has one.
    ///
    /// `NoQuorum` has no field for its cause, so this adds what the node knows about its links.
    pub(crate) fn describe_error(&self, error: &Error, token: Option<Token>) -> String {
        let (ErrorKind::NoQuorum, Some(table)) = (&error.kind, self.tables.current()) else {
            return error.to_string();
        };
        let leader = token.and_then(|token| self.forward.known_leader(token));
        let shard = token.and_then(|token| table.shard_of(token));
        let mut unreachable = Vec::new();
        for node in table.nodes.iter().filter(|node| self.host.capabilities(node.id).is_none()) {
            let is_member =
                |group: &GroupRoute| group.members.iter().any(|member| member.node == node.id);
            match shard {
                Some(shard) if leader == Some(node.id) => unreachable.push(format!(
                    "node {} (the last known leader of shard {})",
                    node.id, shard.id
                )),
                Some(shard) if !table.group(shard.group).is_some_and(is_member) => {}
                _ => unreachable.push(format!("node {}", node.id)),
            }
        }
        if unreachable.is_empty() {
            return error.to_string();
        }
        format!(
            "{NO_QUORUM_CAUSE}; node {} cannot reach {}; try another node, and run `kvctl doctor`",
            self.node,
            unreachable.join(", ")
        )
    }

    /// Logs an internal error under a random id, and returns an error with that id for the caller.
    pub(crate) fn internal_error(
        &self,
        what: &'static str,
        error: &dyn std::error::Error,
    ) -> Error {
        let id = format!("{:016x}", self.env.random.u64());
        tracing::error!(id, what, error = %error, "internal error");
        Error::unknown(ErrorKind::Internal { id })
    }
}
