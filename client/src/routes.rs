//! The route cache, which picks the node for each attempt. Pure: the caller fetches tables and passes in the monotonic
//! time.
//!
//! It holds the newest routing table, the leaders learned from replies since then, and the nodes recently found down.
//!
//! Invariants:
//! - H7: routes are hints, and a wrong one only costs a redirect. The shard route with the higher epoch wins, as does
//!   the group route with the higher (membership index, term).
//! - A table from another cluster never replaces the cached one.
//! - A node that is down is tried last, for one second or until it replies. If all nodes are down, all are tried.
//! - One broken connection or one late reply does not mark a node down. Under load or with short deadlines, that would
//!   drive every caller away from a leader that is merely busy.
//! - Calls for a node that is unreachable at its advertised address go through another node (`fallback`).

mod balance;
mod fallback;
mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_ring::placement::MAX_WEIGHT;
use annulus_ring::{Ring, RingNode};
use annulus_runtime::names::unpinned;
use annulus_types::{
    ClusterId, GroupId, GroupRoute, MemberRole, Mode, NodeId, Receipt, Role, RoutingTable, ShardId,
    TableVersion, Token,
};

pub use self::balance::ReplicaPolicy;
pub(crate) use self::balance::{Balancer, ReadOutcome};
pub(crate) use self::stalls::ReadKind;

/// How long a down node is tried last: long enough to cover a failover (1 s), and short enough to find a restarted node
/// quickly.
const AVOID_US: u64 = 1_000_000;
/// A node is marked down after it leaves all requests unanswered for this long.
const MAX_SILENCE_US: u64 = 1_000_000;
/// Failures within this window count as one broken connection, because all calls on a connection fail together.
const SAME_BREAK_US: u64 = 10_000;
/// Minimum interval between routing table refreshes.
const MIN_REFRESH_INTERVAL_US: u64 = 200_000;

/// The nodes that may serve a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selector {
    /// The leader of the key's group.
    Leader,
    /// Any member. The balancer chooses the first, and `turn` is its round-robin counter.
    Any { turn: usize, kind: ReadKind },
    /// Any member that is fresh enough, chosen like [`Self::Any`]. Retries try the leader last, because it is the
    /// busiest member and the most likely to succeed.
    Replica { turn: usize, kind: ReadKind },
    /// Only this node.
    Node(NodeId),
    /// The node that keeps the shard for a snapshot. Unlike [`Self::Node`], another node may forward the call.
    Keeper(NodeId),
}

impl Selector {
    /// The kind of the read, if the balancer chooses its replica.
    pub(crate) fn balanced_kind(self) -> Option<ReadKind> {
        match self {
            Self::Any { kind, .. } | Self::Replica { kind, .. } => Some(kind),
            Self::Leader | Self::Node(_) | Self::Keeper(_) => None,
        }
    }

    pub(crate) fn for_scan(mut self) -> Self {
        if let Self::Any { kind, .. } | Self::Replica { kind, .. } = &mut self {
            *kind = ReadKind::Scan;
        }
        self
    }
}

/// The destination of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) shard: ShardId,
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    /// The node's client address, or the forwarding node's if `is_detour` is set.
    pub(crate) addr: String,
    /// Whether the node at `addr` should forward the call.
    pub(crate) is_detour: bool,
    /// The latest Raft term seen in a reply from the group's leader, at the time this target was chosen.
    pub(crate) term: u64,
}

/// The observed health of a node.
#[derive(Debug, Default)]
struct Health {
    /// The time of the last reply.
    last_reply_us: u64,
    /// When the oldest request that is still unanswered was sent. Reset by any reply.
    silent_since_us: Option<u64>,
    /// When a connection to the node first broke during a request. Reset by any reply.
    broken_us: Option<u64>,
    /// The node is tried last until this time.
    avoided_until_us: u64,
}

/// The cached routing table, leader hints and node health.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    /// The addresses that the client was configured with.
    endpoints: Vec<String>,
    /// If set, all calls go to the endpoint with this index, which forwards them.
    current_endpoint: Option<usize>,
    table: Option<Arc<RoutingTable>>,
    /// Leaders learned from replies since each group's route last changed. `None` means that the table's leader is
    /// wrong or unresponsive.
    leaders: BTreeMap<GroupId, Option<NodeId>>,
    /// For each group, the latest Raft term seen in a reply from its leader.
    terms: BTreeMap<GroupId, u64>,
    health: BTreeMap<NodeId, Health>,
    /// Nodes that have answered at their advertised addresses.
    reached: BTreeSet<NodeId>,
    /// When each node's advertised address started failing.
    outages: BTreeMap<NodeId, u64>,
    /// If set, gives the address to use for a node instead of its advertised address.
    address_of: Option<fn(NodeId) -> String>,
    /// The newest table version seen in any reply, and the node that reported it.
    newest: TableVersion,
    newest_from: Option<NodeId>,
    /// The address that most recently provided a table.
    last_source: Option<String>,
    /// The table may be out of date, although no newer version is known.
    stale: bool,
    requested_us: Option<u64>,
    pub(crate) balancer: Balancer,
    /// Why the last first table was not adopted, if the endpoints have led to different clusters.
    pub(crate) disagreement: Option<String>,
}

impl RouteCache {
    pub(crate) fn new(endpoints: Vec<String>) -> Self {
        Self { endpoints, ..Self::default() }
    }

    pub(crate) fn with_addresses(self, address_of: Option<fn(NodeId) -> String>) -> Self {
        Self { address_of, ..self }
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    pub(crate) fn table(&self) -> Option<&Arc<RoutingTable>> {
        self.table.as_ref()
    }

    /// The cluster id, once it is known.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.table.as_ref().map(|table| table.cluster).filter(|cluster| !cluster.is_unset())
    }

    /// The cached table's version, or 0 without a table.
    pub(crate) fn version(&self) -> TableVersion {
        self.table.as_ref().map(|table| table.version).unwrap_or_default()
    }

    /// Picks the node for the key hash `token`, after `last` failed. Returns `None` if the table has no suitable node.
    pub(crate) fn target(
        &self,
        token: Token,
        selector: Selector,
        last: Option<NodeId>,
        now_us: u64,
    ) -> Option<Target> {
        if self.is_forwarding() && !matches!(selector, Selector::Node(_)) {
            return self.endpoint_target(token);
        }
        let table = self.table.as_ref()?;
        let shard = table.shard_of(token)?;
        let group = table.group(shard.group)?;
        let at = |node: NodeId| {
            let addr = table.node(node)?.addr.clone();
            let term = self.term(group.id);
            Some(Target { shard: shard.id, group: group.id, node, addr, is_detour: false, term })
        };
        let votes_only = match selector {
            Selector::Node(node) | Selector::Keeper(node) => return at(node),
            Selector::Leader => true,
            Selector::Any { .. } | Selector::Replica { .. } => false,
        };
        if votes_only
            && let Some(leader) = self.leader_of(group.id)
            && self.is_usable(leader, now_us)
            && (Some(leader) != last || self.is_bypassed(leader, now_us))
        {
            return at(leader);
        }
        if let (Selector::Any { turn, kind } | Selector::Replica { turn, kind }, None) =
            (selector, last)
        {
            let replicas = group.members.iter().filter(|member| !self.avoids(member.node, now_us));
            let replicas = replicas.filter_map(|member| table.node(member.node)).collect();
            if let Some(node) = self.balancer.pick(replicas, kind, turn, now_us) {
                return at(node);
            }
        }
        let mut members: Vec<NodeId> = Vec::new();
        for member in &group.members {
            let is_eligible = !votes_only || member.role == MemberRole::Voter;
            // A node is listed twice while its lost replica is rebuilt in place. Retries would never get past it.
            if is_eligible && table.node(member.node).is_some() && !members.contains(&member.node) {
                members.push(member.node);
            }
        }
        if let Selector::Replica { turn, .. } = selector {
            let order = leader_last(members, turn, self.leader_of(group.id));
            let tried = last.and_then(|last| order.iter().position(|node| *node == last));
            let start = tried.map_or(0, |place| place + 1);
            // On a retry, also try replicas that are reachable only by forwarding: one may be the only fresh one.
            let is_skipped = |node| {
                if last.is_some() {
                    !self.is_usable(node, now_us)
                } else {
                    self.avoids(node, now_us)
                }
            };
            return at(in_turn(&order, start, is_skipped)?);
        }
        let start = match (last, selector) {
            (Some(last), _) => {
                members.iter().position(|node| *node == last).map_or(0, |place| place + 1)
            }
            (None, Selector::Any { turn, .. }) => turn,
            (None, _) => 0,
        };
        let node = in_turn(&members, start, |node| self.avoids(node, now_us))?;
        if Some(node) == last && !votes_only {
            // The only directly reachable member has failed, so try one that is reachable by forwarding.
            return at(in_turn(&members, start, |node| !self.is_usable(node, now_us))?);
        }
        at(node)
    }

    /// Records that `addr` provided a table.
    pub(crate) fn set_last_source(&mut self, addr: &str) {
        self.last_source = Some(addr.to_owned());
    }

    /// The endpoints, starting with the one that last provided a table, or with that record of its name.
    pub(crate) fn endpoints_from_last_source(&self) -> Vec<String> {
        let is_endpoint = |addr: &&String| self.endpoints.iter().any(|it| it == unpinned(addr));
        let first = self.last_source.as_ref().filter(is_endpoint);
        let others = self.endpoints.iter().filter(|addr| Some(*addr) != first);
        first.into_iter().chain(others).cloned().collect()
    }

    /// Addresses to fetch a table from, best first: the node that reported a newer version, the previous source, the
    /// endpoints, then the other nodes. Down nodes come last.
    pub(crate) fn sources(&self, now_us: u64) -> Vec<String> {
        if self.is_forwarding() {
            return self.endpoints_in_turn().cloned().collect();
        }
        let nodes = self.table.as_ref().map(|table| table.nodes.as_slice()).unwrap_or_default();
        let newest_from = nodes.iter().filter(|node| Some(node.id) == self.newest_from);
        let mut sources: Vec<&String> = Vec::new();
        for addr in newest_from
            .map(|node| &node.addr)
            .chain(&self.last_source)
            .chain(&self.endpoints)
            .chain(nodes.iter().map(|node| &node.addr))
        {
            if !sources.contains(&addr) {
                sources.push(addr);
            }
        }
        // The sort is stable, so it otherwise keeps the order above.
        sources.sort_by_key(|addr| {
            nodes.iter().any(|node| node.addr == **addr && self.avoids(node.id, now_us))
        });
        sources.into_iter().cloned().collect()
    }

    /// Whether the next call should fetch a table first.
    pub(crate) fn refresh_due(&self, now_us: u64) -> bool {
        let Some(table) = &self.table else { return true };
        let wanted = self.stale || self.newest > table.version;
        let rested = self
            .requested_us
            .is_none_or(|asked| now_us.saturating_sub(asked) >= MIN_REFRESH_INTERVAL_US);
        wanted && rested
    }

    /// Records the start of a fetch.
    pub(crate) fn start_refresh(&mut self, now_us: u64) {
        self.requested_us = Some(now_us);
    }

    /// Merges a table into the cache and returns whether anything changed.
    pub(crate) fn adopt(&mut self, mut offered: RoutingTable) -> bool {
        if self.cluster().is_some_and(|cluster| cluster != offered.cluster) {
            return false;
        }
        if let Some(address_of) = self.address_of {
            offered.nodes.iter_mut().for_each(|node| node.addr = address_of(node.id));
        }
        self.stale = false;
        self.newest = self.newest.max(offered.version);
        let Some(held) = &self.table else {
            self.table = Some(Arc::new(offered));
            return true;
        };
        let merged = merge(held, offered);
        if merged == **held {
            return false;
        }
        self.leaders.retain(|group, _| held.group(*group) == merged.group(*group));
        let addr = |table: &RoutingTable, node| table.node(node).map(|info| info.addr.clone());
        self.health.retain(|node, _| addr(held, *node) == addr(&merged, *node));
        self.table = Some(Arc::new(merged));
        true
    }

    /// The latest Raft term seen in a reply from the group's leader, or 0 if there was none.
    pub(crate) fn term(&self, group: GroupId) -> u64 {
        self.terms.get(&group).copied().unwrap_or_default()
    }

    /// Records a successful reply. Returns whether it is the first from a newly elected leader.
    pub(crate) fn answered(&mut self, target: &Target, receipt: &Receipt, now_us: u64) -> bool {
        if !target.is_detour {
            self.mark_alive(target.node, now_us);
        }
        let mut is_elected = false;
        // A deposed leader may still call itself leader in other reads, so trust only writes and linearizable reads.
        let is_confirmed = matches!(receipt.mode, Mode::Write | Mode::Linearizable);
        if receipt.role == Role::Leader && is_confirmed {
            self.leaders.insert(target.group, Some(receipt.node));
            let term = self.terms.entry(target.group).or_default();
            is_elected = receipt.term > *term;
            *term = receipt.term.max(*term);
        }
        if receipt.table_version > self.newest {
            self.newest = receipt.table_version;
            self.newest_from = (!target.is_detour).then_some(receipt.node);
        }
        is_elected
    }

    /// Records any reply from the node, including an error.
    pub(crate) fn mark_alive(&mut self, node: NodeId, now_us: u64) {
        self.reached.insert(node);
        let health = Health { last_reply_us: now_us, ..Health::default() };
        self.health.insert(node, health);
    }

    /// Records that a connection broke during a request. The node is marked down only if another connection breaks
    /// before it replies.
    pub(crate) fn broken(&mut self, target: &Target, now_us: u64) {
        // The node may have restarted at another address.
        self.stale = true;
        let health = self.health.entry(target.node).or_default();
        let since_us = now_us.saturating_sub(*health.broken_us.get_or_insert(now_us));
        if since_us > SAME_BREAK_US {
            self.mark_down(target, now_us);
        }
    }

    /// Marks the node down.
    pub(crate) fn mark_down(&mut self, target: &Target, now_us: u64) {
        self.health.entry(target.node).or_default().avoided_until_us =
            now_us.saturating_add(AVOID_US);
        self.not_leading(target);
        // The node may have restarted at another address, which does not change the table version.
        self.stale = true;
        if self.newest_from == Some(target.node) {
            self.newest_from = None;
        }
    }

    /// Records that a request timed out after `waited_us`.
    pub(crate) fn timed_out(&mut self, target: &Target, waited_us: u64, now_us: u64) {
        let requested_us = now_us.saturating_sub(waited_us);
        let health = self.health.entry(target.node).or_default();
        if health.last_reply_us > requested_us {
            return;
        }
        let silent_since_us = *health.silent_since_us.get_or_insert(requested_us);
        if now_us.saturating_sub(silent_since_us) >= MAX_SILENCE_US {
            self.mark_down(target, now_us);
        }
    }

    /// Records a `NotLeader` reply. Returns whether it named a usable leader.
    pub(crate) fn redirected(
        &mut self,
        target: &Target,
        leader: Option<NodeId>,
        now_us: u64,
    ) -> bool {
        match leader {
            Some(leader) if leader != target.node => {
                self.leaders.insert(target.group, Some(leader));
                // A node that has joined since the last refresh has no address yet.
                self.stale |= self.table.as_ref().is_some_and(|table| table.node(leader).is_none());
                self.is_usable(leader, now_us)
            }
            _ => {
                self.not_leading(target);
                false
            }
        }
    }

    /// Records that the node does not serve the shard. Returns whether the `offered` table changed the cached routes.
    pub(crate) fn rerouted(&mut self, offered: Option<&RoutingTable>) -> bool {
        let learned = offered.is_some_and(|table| self.adopt(table.clone()));
        self.stale |= !learned;
        learned
    }

    /// Sends the group's next call to the voter after `target`, for a caller that keeps no state between its attempts.
    pub(crate) fn pass_over(&mut self, token: Token, target: &Target, now_us: u64) {
        if let Some(next) = self.target(token, Selector::Leader, Some(target.node), now_us) {
            self.leaders.insert(next.group, Some(next.node));
        }
    }

    pub(crate) fn not_leading(&mut self, target: &Target) {
        if self.leader_of(target.group) == Some(target.node) {
            self.leaders.insert(target.group, None);
        }
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        match self.leaders.get(&group) {
            Some(learned) => *learned,
            None => self.table.as_ref()?.group(group)?.leader,
        }
    }

    /// Whether the node is tried last, because it is considered down or is reachable only by forwarding.
    pub(crate) fn avoids(&self, node: NodeId, now_us: u64) -> bool {
        self.health.get(&node).is_some_and(|health| now_us < health.avoided_until_us)
            || self.is_bypassed(node, now_us)
    }

    fn is_usable(&self, node: NodeId, now_us: u64) -> bool {
        let has_address = self.table.as_ref().is_some_and(|table| table.node(node).is_some());
        has_address && (!self.avoids(node, now_us) || self.is_bypassed(node, now_us))
    }
}

/// The first member at or after `start`, wrapping around, that is not avoided. Falls back to the member at `start`.
fn in_turn(members: &[NodeId], start: usize, avoided: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    if members.is_empty() {
        return None;
    }
    let (before, from) = members.split_at(start % members.len());
    let mut turn = from.iter().chain(before).copied();
    let first = from.first().copied();
    turn.find(|node| !avoided(*node)).or(first)
}

/// Rotates the members by `turn` and moves the leader to the end, unless it comes first.
fn leader_last(mut members: Vec<NodeId>, turn: usize, leader: Option<NodeId>) -> Vec<NodeId> {
    if members.is_empty() {
        return members;
    }
    let places = members.len();
    members.rotate_left(turn % places);
    if let Some(place) = members.iter().skip(1).position(|node| Some(*node) == leader) {
        let node = members.remove(place + 1);
        members.push(node);
    }
    members
}

/// Takes the table with the higher version, or `offered` on a tie, and keeps any newer routes from the other.
fn merge(held: &RoutingTable, offered: RoutingTable) -> RoutingTable {
    let (mut newer, older) = if offered.version >= held.version {
        (offered, held.clone())
    } else {
        (held.clone(), offered)
    };
    if newer.shards.len() == older.shards.len() {
        for (route, other) in newer.shards.iter_mut().zip(&older.shards) {
            if other.epoch > route.epoch {
                *route = other.clone();
            }
        }
    }
    for route in &mut newer.groups {
        let Some(other) = older.group(route.id) else { continue };
        let age = |route: &GroupRoute| (route.membership_index, route.term);
        if age(other) > age(route) {
            // The manager chooses the home, so only the table's version tells which one is newer.
            let (home, lane) = (route.home, route.lane);
            *route = GroupRoute { home, lane, ..other.clone() };
            route.members.sort_by_key(|member| member.node != home);
        } else if age(other) == age(route) && route.leader.is_none() {
            // A term has at most one leader, so keep the known one.
            route.leader = other.leader;
        }
    }
    newer.add_missing_groups(&older);
    newer
}

/// Returns the storage nodes of `table` in their order on the hash ring, starting at `token`.
///
/// Starting at a shard's first token, this is the order of preference for its initial placement. The routing table
/// shows where the shard actually is.
#[must_use]
pub fn ring_walk(table: &RoutingTable, token: Token) -> Vec<NodeId> {
    let nodes: Vec<RingNode> = table
        .nodes
        .iter()
        .filter(|node| node.storage)
        // The ring's memory grows with the weight, so clamp invalid weights.
        .map(|node| RingNode { id: node.id, weight: node.weight.min(MAX_WEIGHT) })
        .collect();
    Ring::new(&nodes).walk(token).collect()
}

#[cfg(test)]
mod tests;
