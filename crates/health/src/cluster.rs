//! Builds the views for `status`, `nodes`, `groups` and `shards` from one [`StatusReply`](v1::StatusReply). Does no
//! I/O.
//!
//! The reply combines two sources. The routing table gives the *intended* state: shards, groups, members and preferred
//! leaders. The nodes' reports give the *observed* state: leaders, replica progress and shard sizes. A group therefore
//! has a leader only if a replica reports that it leads with a valid lease (R1), whatever the table says. A member
//! counts as running only if its node responded and runs that exact replica.
//!
//! Unknown nodes, leaders and lags are `None`. Sizes are 0 for a node or shard without a report, because the JSON
//! format promises numbers there; the node's `state` is then `down`.

mod catch_up;
mod majority;
mod reach;

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_types::{ClusterId, Error, ErrorKind, GroupId, token};
use serde::Serialize;

pub use self::catch_up::{Baseline, Blocker};
pub use self::majority::LostMajority;
pub(crate) use self::majority::Repair;

/// The figures of `kvctl status`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StatusView {
    pub cluster_id: String,
    pub table_version: u64,
    /// Whether moves are paused; `None` if the manager did not respond.
    pub paused: Option<bool>,
    pub manager: ManagerView,
    pub nodes: Vec<NodeView>,
    pub groups: GroupCounts,
    pub shards: ShardCounts,
}

/// The manager's Raft group, as `status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ManagerView {
    pub leader: Option<u32>,
    pub members: Vec<u32>,
}

/// A node, in `status` and `nodes`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct NodeView {
    pub id: u32,
    pub addr: String,
    pub peer_addr: String,
    pub http_addr: String,
    pub zone: String,
    pub weight: f64,
    /// `removed`, `down`, `draining` or `up`. `down` means that the node did not respond or the manager considers it
    /// down. Without the manager's overview, only `up` and `down` occur.
    pub state: &'static str,
    /// Whether a peer hears the node. It is then running, even if its state is `down`.
    pub is_heard: bool,
    /// Number of shards with a replica on this node.
    pub shards: usize,
    /// Number of shards whose preferred leader is this node.
    pub homes: usize,
    /// Number of shards that this node leads.
    pub leaders: usize,
    /// Number of replicas that are catching up.
    pub catching_up: usize,
    pub bytes: u64,
    pub disk_free_bytes: u64,
}

impl NodeView {
    /// The state for people to read: a node that is down, but that a peer hears, is `unreachable`.
    #[must_use]
    pub fn label(&self) -> &'static str {
        if self.state == "down" && self.is_heard { "unreachable" } else { self.state }
    }
}

/// Group counts by health, excluding the manager's group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupCounts {
    pub total: usize,
    pub healthy: usize,
    pub no_leader: usize,
    pub catching_up: usize,
}

/// Shard counts by the health of their groups. A shard can be under-replicated, leaderless and moving at once. A
/// healthy shard has a leader, and as many voters as it should have, all running and up to date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ShardCounts {
    pub total: usize,
    pub healthy: usize,
    pub under_replicated: usize,
    pub no_leader: usize,
    pub moving: usize,
    pub catching_up: usize,
}

/// A row of `kvctl groups`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupView {
    pub id: u64,
    pub home: u32,
    pub lane: u32,
    pub leader: Option<u32>,
    pub term: u64,
    pub members: Vec<MemberView>,
    pub shards: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemberView {
    pub node: u32,
    pub replica_id: u64,
    pub role: &'static str,
    /// How many applied log entries the member trails the leader by, or the most advanced replica if there is none.
    pub lag: Option<u64>,
    /// Whether the member's node is draining. Shown only in tables.
    #[serde(skip)]
    pub draining: bool,
    /// `current`, `lagging`, `learner`, `unreachable` or `missing`. Shown only in the console.
    #[serde(skip)]
    pub state: &'static str,
}

/// A row of `kvctl shards`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ShardView {
    pub id: u64,
    pub slice: u32,
    pub start: u32,
    pub end: u32,
    pub epoch: u64,
    pub group: u64,
    /// The group's short name: its preferred leader and its number on that node. Shown only in tables.
    #[serde(skip)]
    pub lane: Option<(u32, u32)>,
    pub leader: Option<u32>,
    pub revision: u64,
    pub bytes: u64,
    /// The size of the watch history, if the node reports it.
    pub history_bytes: Option<u64>,
    pub keys: u64,
    pub replicas: Vec<MemberView>,
}

/// A status reply, indexed for lookups.
#[derive(Debug)]
pub struct Cluster<'a> {
    reply: &'a v1::StatusReply,
    table: &'a v1::RoutingTable,
    baseline: Baseline,
    /// How many voters the groups should have, if any node says so.
    pub(crate) wanted: Option<v1::WantedVoters>,
    /// Node reports by node id.
    nodes: BTreeMap<u32, &'a v1::NodeStatus>,
    /// Replica reports and the reporting node, by group and replica id.
    replicas: BTreeMap<(u64, u64), (u32, &'a v1::ReplicaStatus)>,
    /// Shard reports by shard and node id.
    shards: BTreeMap<(u64, u32), &'a v1::ShardStatus>,
    /// The ids of each group's shards, sorted by token range.
    hosted: BTreeMap<u64, Vec<u64>>,
}

/// The health of a group, which its shards share.
#[derive(Clone, Copy, Debug)]
struct Health {
    leader: Option<u32>,
    /// No voter is missing from the membership, and all are running.
    all_voters_running: bool,
    /// A voter is catching up.
    catching_up: bool,
    /// The group has a learner, or a replica replacement is in progress.
    moving: bool,
}

impl Health {
    fn is_healthy(self) -> bool {
        self.leader.is_some() && self.all_voters_running && !self.catching_up
    }
}

impl<'a> Cluster<'a> {
    /// Indexes a reply. Fails with `NotReady` if the responding node has no routing table yet.
    pub fn new(reply: &'a v1::StatusReply) -> Result<Self, Error> {
        let Some(table) = &reply.table else {
            return Err(Error::refused(ErrorKind::NotReady {
                reason: "the node has not received the routing table from the manager yet"
                    .to_owned(),
            }));
        };
        let mut cluster = Self {
            reply,
            table,
            baseline: Baseline::default(),
            wanted: majority::wanted_voters(reply),
            nodes: BTreeMap::new(),
            replicas: BTreeMap::new(),
            shards: BTreeMap::new(),
            hosted: BTreeMap::new(),
        };
        for status in &reply.nodes {
            // A report without a node id cannot be indexed.
            let Some(info) = &status.info else { continue };
            cluster.nodes.insert(info.id, status);
            for replica in &status.replicas {
                cluster.replicas.insert((replica.group, replica.replica), (info.id, replica));
            }
            for shard in &status.shards {
                cluster.shards.insert((shard.shard, info.id), shard);
            }
        }
        for shard in &table.shards {
            cluster.hosted.entry(shard.group).or_default().push(shard.id);
        }
        Ok(cluster)
    }

    /// Like [`Cluster::new`], but voters that have not reached the log indexes in `baseline` count as catching up.
    pub(crate) fn since(reply: &'a v1::StatusReply, baseline: &Baseline) -> Result<Self, Error> {
        Ok(Self { baseline: baseline.clone(), ..Self::new(reply)? })
    }

    #[must_use]
    pub fn status(&self) -> StatusView {
        let health: BTreeMap<u64, Health> =
            self.table.groups.iter().map(|group| (group.id, self.health(group))).collect();
        let groups = |wanted: fn(Health) -> bool| {
            health.values().copied().filter(|&health| wanted(health)).count()
        };
        // A shard whose group is missing from the table has no leader and no replicas.
        let unknown_group =
            Health { leader: None, all_voters_running: false, catching_up: false, moving: false };
        let shards = |wanted: fn(Health) -> bool| {
            let of = |group: u64| health.get(&group).copied().unwrap_or(unknown_group);
            self.table.shards.iter().filter(|shard| wanted(of(shard.group))).count()
        };
        let nodes = self.nodes();
        StatusView {
            cluster_id: cluster_id(&self.table.cluster_id),
            table_version: self.table.version,
            paused: self.reply.overview.as_ref().map(|overview| overview.paused),
            manager: ManagerView {
                leader: match &self.reply.overview {
                    Some(_) => self.reply.manager_leader,
                    None => self.leader(GroupId::MANAGER.0).map(|(node, _)| node),
                },
                members: self.reply.manager.iter().map(|member| member.node).collect(),
            },
            nodes,
            groups: GroupCounts {
                total: health.len(),
                healthy: groups(Health::is_healthy),
                no_leader: groups(|health| health.leader.is_none()),
                catching_up: groups(|health| health.catching_up),
            },
            shards: ShardCounts {
                total: self.table.shards.len(),
                healthy: shards(Health::is_healthy),
                under_replicated: shards(|health| !health.all_voters_running),
                no_leader: shards(|health| health.leader.is_none()),
                catching_up: shards(|health| health.catching_up),
                moving: shards(|health| health.moving),
            },
        }
    }

    /// All nodes in id order: those in the routing table, those that responded but are not in it yet, and removed ones.
    /// Only the id of a removed node is known, unless the node still responds.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeView> {
        let placed: BTreeMap<u32, &v1::NodeInfo> =
            self.table.nodes.iter().map(|info| (info.id, info)).collect();
        let ids: BTreeSet<u32> = placed
            .keys()
            .chain(self.nodes.keys())
            .copied()
            .chain(self.overviews().filter(|node| is_removed(node)).map(|node| node.node))
            .collect();
        ids.into_iter().filter_map(|id| self.node(id, placed.get(&id).copied())).collect()
    }

    /// All data groups in id order.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupView> {
        self.table.groups.iter().map(|group| self.group(group)).collect()
    }

    /// Lists the shards by token range, limited to those with a replica on `node` if one is given. Fails with
    /// `BadRequest` for an unknown node.
    pub fn shards(&self, node: Option<u32>) -> Result<Vec<ShardView>, Error> {
        if let Some(id) = node {
            let known = self.table.nodes.iter().any(|info| info.id == id);
            if !known && !self.nodes.contains_key(&id) {
                return Err(Error::bad_request("node", format!("the cluster has no node {id}")));
            }
        }
        let groups: BTreeMap<u64, &v1::GroupRoute> =
            self.table.groups.iter().map(|group| (group.id, group)).collect();
        let here = |view: &ShardView| {
            node.is_none_or(|id| view.replicas.iter().any(|replica| replica.node == id))
        };
        let views = self
            .table
            .shards
            .iter()
            .map(|shard| self.shard(shard, groups.get(&shard.group).copied()));
        Ok(views.filter(here).collect())
    }

    fn node(&self, id: u32, placed: Option<&v1::NodeInfo>) -> Option<NodeView> {
        let status = self.nodes.get(&id).copied();
        let reported = status.and_then(|status| status.info.as_ref());
        // The manager decides zone and weight. Addresses come from the node itself, which may have restarted with
        // different ones.
        let overview = self.overviews().find(|node| node.node == id);
        let unknown = v1::NodeInfo { id, ..v1::NodeInfo::default() };
        let only_removed = overview.is_some_and(is_removed).then_some(&unknown);
        let intended = placed.or(reported).or(only_removed)?;
        let addresses = reported.unwrap_or(intended);
        let shards_where = |wanted: &dyn Fn(&v1::GroupRoute) -> bool| -> usize {
            self.count_shards(self.table.groups.iter().filter(|it| wanted(it)).map(|it| it.id))
        };
        Some(NodeView {
            id,
            addr: addresses.addr.clone(),
            peer_addr: addresses.peer_addr.clone(),
            http_addr: addresses.http_addr.clone(),
            zone: intended.zone.clone(),
            weight: f64::from(intended.weight) / 100.0,
            state: node_state(status.is_some(), overview),
            is_heard: self.is_heard(id),
            shards: shards_where(&|group| group.members.iter().any(|member| member.node == id)),
            homes: shards_where(&|group| group.home == id),
            leaders: shards_where(&|group| {
                self.leader(group.id).is_some_and(|(node, _)| node == id)
            }),
            catching_up: self.catching_up().filter(|node| *node == id).count(),
            bytes: status.map_or(0, |status| status.engine_bytes),
            disk_free_bytes: status.map_or(0, |status| status.disk_free_bytes),
        })
    }

    /// The manager's view of each node; empty if the manager did not respond.
    fn overviews(&self) -> impl Iterator<Item = &'a v1::NodeOverview> {
        self.reply.overview.iter().flat_map(|overview| &overview.nodes)
    }

    /// Whether the manager reports a replica replacement in progress for `group`.
    fn is_replacing_replica(&self, group: u64) -> bool {
        let moves = self.reply.overview.iter().flat_map(|overview| &overview.moves);
        let mut begun = moves.filter(|step| step.state() != v1::MoveState::Planned);
        begun.any(|step| step.group == group && step.kind() == v1::MoveKind::Reseat)
    }

    fn group(&self, route: &v1::GroupRoute) -> GroupView {
        let reported = self.replicas_of(route.id).map(|(_, replica)| replica.term).max();
        GroupView {
            id: route.id,
            home: route.home,
            lane: route.lane,
            leader: self.leader(route.id).map(|(node, _)| node),
            term: reported.unwrap_or(0).max(route.term),
            members: self.members(route),
            shards: self.hosted.get(&route.id).cloned().unwrap_or_default(),
        }
    }

    fn shard(&self, route: &v1::ShardRoute, group: Option<&v1::GroupRoute>) -> ShardView {
        let count = u32::try_from(self.table.shards.len()).unwrap_or(u32::MAX).max(1);
        let (start, end) = token::slice_bounds(route.slice, count);
        let leader = self.leader(route.group).map(|(node, _)| node);
        let state = self.shard_state(route, leader);
        ShardView {
            id: route.id,
            slice: route.slice,
            start: start.0,
            end: end.0,
            epoch: state.map_or(0, |state| state.epoch).max(route.epoch),
            group: route.group,
            lane: group.map(|group| (group.home, group.lane)),
            leader,
            revision: state.map_or(0, |state| state.revision),
            bytes: state.map_or(0, |state| state.bytes),
            history_bytes: state.and_then(|state| state.history_bytes),
            keys: state.map_or(0, |state| state.keys),
            replicas: group.map(|group| self.members(group)).unwrap_or_default(),
        }
    }

    /// The leader's report on a shard, or else the report with the highest revision.
    fn shard_state(
        &self,
        route: &v1::ShardRoute,
        leader: Option<u32>,
    ) -> Option<&'a v1::ShardStatus> {
        let of_leader = leader.and_then(|node| self.shards.get(&(route.id, node)).copied());
        let of_any = || {
            let reported = self.shards.range((route.id, 0)..=(route.id, u32::MAX));
            reported.map(|(_, state)| *state).max_by_key(|state| state.revision)
        };
        of_leader.or_else(of_any)
    }

    fn members(&self, route: &v1::GroupRoute) -> Vec<MemberView> {
        let leader = self.leader(route.id).map(|(_, replica)| replica);
        let max_applied = match leader {
            Some(leader) => Some(leader.applied_index),
            None => self.replicas_of(route.id).map(|(_, replica)| replica.applied_index).max(),
        };
        let view = |member: &v1::MemberRoute| {
            let reported =
                self.replicas.get(&(route.id, member.replica)).map(|(_, reported)| *reported);
            // A replica that has halted after a fatal error does not report a meaningful log index.
            let reported = reported.filter(|reported| reported.halted.is_empty());
            let role = if leader.is_some_and(|leader| leader.replica == member.replica) {
                "leader"
            } else if member.learner {
                "learner"
            } else {
                "follower"
            };
            let state = match self.running(route.id, member) {
                _ if member.learner => "learner",
                None if self.is_out_of_reach(member.node) => "unreachable",
                None => "missing",
                Some(_) if self.is_catching_up(route.id, member) => "lagging",
                Some(_) => "current",
            };
            MemberView {
                state,
                node: member.node,
                replica_id: member.replica,
                role,
                lag: reported.zip(max_applied).map(|(reported, max_applied)| {
                    max_applied.saturating_sub(reported.applied_index)
                }),
                draining: self.overviews().any(|node| node.node == member.node && node.draining),
            }
        };
        route.members.iter().map(view).collect()
    }

    fn health(&self, route: &v1::GroupRoute) -> Health {
        let runs = |member: &v1::MemberRoute| self.running(route.id, member).is_some();
        Health {
            leader: self.leader(route.id).map(|(node, _)| node),
            all_voters_running: route.members.iter().filter(|member| !member.learner).all(runs)
                && self.too_few_voters(route.id, &route.members).is_none(),
            catching_up: route.members.iter().any(|member| self.is_catching_up(route.id, member)),
            moving: route.members.iter().any(|member| member.learner)
                || self.is_replacing_replica(route.id),
        }
    }

    /// The leader of `group` and its node. Reports are not simultaneous, so two replicas may claim leadership; the
    /// higher term wins. A sealed leader serves nothing, so it counts only once the merge's new group has the shards.
    pub(crate) fn leader(&self, group: u64) -> Option<(u32, &'a v1::ReplicaStatus)> {
        self.replicas_of(group)
            .filter(|(_, replica)| {
                replica.role() == v1::Role::Leader && replica.gate_open && replica.halted.is_empty()
            })
            .max_by_key(|(_, replica)| replica.term)
            .filter(|_| !self.awaits_child(group))
    }

    /// The groups that `node` leads. Its followers speak for a leader that is out of reach or has no lease just now.
    pub(crate) fn groups_led_by(&self, node: u32) -> Vec<u64> {
        let leader_of = |group| {
            if let Some((leader, _)) = self.leader(group) {
                return Some(leader);
            }
            self.replicas_of(group).map(|(_, replica)| (replica.term, replica.leader)).max()?.1
        };
        let groups = self.memberships().map(|(group, _)| group);
        groups.filter(|group| leader_of(*group) == Some(node)).collect()
    }

    /// Whether a merge has ended the group, and no node has given its shards to the new group yet.
    pub(crate) fn awaits_child(&self, group: u64) -> bool {
        let is_given = |&shard: &u64| {
            self.shards.range((shard, 0)..=(shard, u32::MAX)).any(|(_, it)| it.group != group)
        };
        self.replicas_of(group).any(|(_, replica)| replica.is_sealed)
            && !self.hosted.get(&group).into_iter().flatten().any(is_given)
    }

    pub(crate) fn has_manager_leader(&self) -> bool {
        self.reply.overview.is_some() || self.leader(GroupId::MANAGER.0).is_some()
    }

    pub(crate) fn count_shards(&self, groups: impl Iterator<Item = u64>) -> usize {
        groups.map(|group| self.hosted.get(&group).map_or(0, Vec::len)).sum()
    }

    fn replicas_of(&self, group: u64) -> impl Iterator<Item = (u32, &'a v1::ReplicaStatus)> {
        self.replicas.range((group, 0)..=(group, u64::MAX)).map(|(_, reported)| *reported)
    }
}

fn is_removed(node: &v1::NodeOverview) -> bool {
    node.state() == v1::NodeState::Removed
}

/// Combines whether a node responded with the manager's view of it.
fn node_state(responded: bool, overview: Option<&v1::NodeOverview>) -> &'static str {
    match overview.map(|node| (node.state(), node.draining)) {
        Some((v1::NodeState::Removed, _)) => "removed",
        Some((v1::NodeState::Down, _)) => "down",
        _ if !responded => "down",
        Some((v1::NodeState::Up, true)) => "draining",
        Some((v1::NodeState::Up, false)) | None => "up",
    }
}

/// Formats the cluster id as hexadecimal; empty if the id is malformed.
fn cluster_id(bytes: &[u8]) -> String {
    <[u8; 16]>::try_from(bytes).map(|id| ClusterId(id).to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
