//! This node's copy of the routing table. The manager pushes it, and the node persists it and serves it to clients.
//!
//! ```text
//! file `routes`   version u8 = 1 | crc32 of the rest u32 | RoutingTable (protobuf)
//! ```
//!
//! # Invariants
//!
//! - A table replaces only a lower version, and is durable before [`Tables::install`] returns.
//! - Individual routes never go backwards (H7). A shard keeps the route with the higher epoch, and a group the one with
//!   the higher membership index, then term. This matters after the manager has lost state, when a table with a higher
//!   version can contain older routes.
//!
//! A corrupt file is ignored with a warning, because routes are only hints and the manager pushes the table again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_proto::v1;
use annulus_raft::{Group, Host};
use annulus_runtime::disk::{read_file, replace_file};
use annulus_runtime::{Disk, Env};
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{
    GroupRoute, MemberRole, MemberRoute, NodeId, NodeInfo, RoutingTable, TableVersion,
};
use prost::Message as _;
use tokio::sync::watch;

const FILE: &str = "routes";
const VERSION: u8 = 1;

/// Holds and persists the current routing table.
pub struct Tables {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    current: watch::Sender<Option<Arc<RoutingTable>>>,
}

impl Tables {
    /// Loads the stored table, if there is one.
    pub fn open(env: &Env, dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        let mut table = None;
        if env.disk.exists(&path)? {
            let bytes = read_file(env.disk.as_ref(), &path, DECODE_BYTES as u64)?;
            table = decode(&bytes);
            if table.is_none() {
                tracing::warn!(file = %path.display(), "ignoring the corrupt routing table file");
            }
        }
        Ok(Self {
            disk: Arc::clone(&env.disk),
            dir: dir.to_owned(),
            current: watch::Sender::new(table.map(Arc::new)),
        })
    }

    /// Returns whether the stored table is corrupt, so that [`Tables::open`] would ignore it. Fails if that would fail.
    pub fn is_file_corrupt(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        let path = dir.join(FILE);
        Ok(disk.exists(&path)? && decode(&read_file(disk, &path, DECODE_BYTES as u64)?).is_none())
    }

    /// The current table, or `None` if the node has not received one yet.
    #[must_use]
    pub fn current(&self) -> Option<Arc<RoutingTable>> {
        self.current.borrow().clone()
    }

    /// The current table's version, or 0 without a table.
    #[must_use]
    pub fn version(&self) -> TableVersion {
        self.current.borrow().as_ref().map_or(TableVersion(0), |table| table.version)
    }

    /// Subscribes to changes of the table.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<Arc<RoutingTable>>> {
        self.current.subscribe()
    }

    /// Merges and stores `table` if it is newer than the current one. Blocks on disk I/O. After an error, the current
    /// table is unchanged.
    pub fn install(&self, table: RoutingTable) -> io::Result<()> {
        let current = self.current();
        let table = match current {
            Some(current) if table.version <= current.version => return Ok(()),
            Some(current) => merged(&current, table),
            None => table,
        };
        let body = v1::RoutingTable::from(&table).encode_to_vec();
        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&crc32fast::hash(&body).to_be_bytes());
        bytes.extend_from_slice(&body);
        replace_file(self.disk.as_ref(), &self.dir, FILE, &bytes)?;
        self.current.send_if_modified(|current| {
            let newer = current.as_ref().is_none_or(|old| old.version < table.version);
            if newer {
                *current = Some(Arc::new(table));
            }
            newer
        });
        Ok(())
    }

    /// The current table, updated with leaders, terms and memberships from the local replicas and with addresses from
    /// the address book.
    #[must_use]
    pub fn annotated(&self, host: &Host) -> Option<RoutingTable> {
        let mut table = RoutingTable::clone(self.current()?.as_ref());
        for route in &mut table.groups {
            if let Some(group) = host.group(route.id) {
                annotate(route, view_of(&group));
            }
        }
        for node in &mut table.nodes {
            if let Some(info) = host.address_book().find(node.id) {
                // The zone and weight are the manager's, because operators change them there.
                *node =
                    NodeInfo { zone: std::mem::take(&mut node.zone), weight: node.weight, ..info };
            }
        }
        Some(table)
    }
}

/// Returns `table`, but keeps the routes that are newer in `current` (H7).
fn merged(current: &RoutingTable, mut table: RoutingTable) -> RoutingTable {
    for shard in &mut table.shards {
        // Route epochs are comparable only for the same shard and hash range.
        let known = current.shards.get(shard.slice as usize).filter(|known| known.id == shard.id);
        if let Some(known) = known.filter(|it| it.slice == shard.slice && it.epoch > shard.epoch) {
            *shard = known.clone();
        }
    }
    for route in &mut table.groups {
        let incoming = (route.membership_index, route.term);
        let known = current.group(route.id);
        if let Some(known) = known.filter(|it| (it.membership_index, it.term) > incoming) {
            route.members.clone_from(&known.members);
            route.membership_index = known.membership_index;
            route.leader = known.leader;
            route.term = known.term;
        }
    }
    table.add_missing_groups(current);
    table
}

/// A local replica's view of its group.
struct ReplicaView {
    leader: Option<NodeId>,
    term: u64,
    membership_index: u64,
    members: Vec<MemberRoute>,
}

fn view_of(group: &Group) -> ReplicaView {
    let status = group.status();
    let role = |voter| if voter { MemberRole::Voter } else { MemberRole::Learner };
    let members = status.members.iter().map(|member| MemberRoute {
        node: member.node,
        replica: member.replica,
        role: role(member.voter),
    });
    ReplicaView {
        leader: status.leader,
        term: status.term,
        membership_index: status.membership_index,
        members: members.collect(),
    }
}

/// Updates a route from a replica's view, unless the replica is behind the table (H7).
fn annotate(route: &mut GroupRoute, view: ReplicaView) {
    if (view.membership_index, view.term) < (route.membership_index, route.term) {
        return;
    }
    route.leader = view.leader;
    route.term = view.term;
    if view.membership_index == route.membership_index || view.members.is_empty() {
        return;
    }
    route.membership_index = view.membership_index;
    let home = route.home;
    route.members = view.members;
    route.members.sort_by_key(|member| (member.node != home, member.node, member.replica));
}

fn decode(bytes: &[u8]) -> Option<RoutingTable> {
    let (head, body) = bytes.split_at_checked(5)?;
    let crc = u32::from_be_bytes(head.get(1..5)?.try_into().ok()?);
    if head.first() != Some(&VERSION) || crc32fast::hash(body) != crc {
        return None;
    }
    v1::RoutingTable::decode(body).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use annulus_types::{Epoch, GroupId, ReplicaId, ShardId, ShardRoute};

    use super::*;

    fn member(node: u32) -> MemberRoute {
        let replica = ReplicaId(u64::from(100 + node));
        MemberRoute { node: NodeId(node), replica, role: MemberRole::Voter }
    }

    fn route(nodes: &[u32], membership_index: u64, term: u64) -> GroupRoute {
        GroupRoute {
            id: GroupId(7),
            home: NodeId(1),
            lane: 0,
            members: nodes.iter().map(|node| member(*node)).collect(),
            leader: None,
            term,
            membership_index,
        }
    }

    fn table(version: u64, group: GroupRoute, epoch: u64, hosted_by: u64) -> RoutingTable {
        let shard = ShardRoute {
            id: ShardId(0),
            slice: 0,
            parent: None,
            epoch: Epoch(epoch),
            group: GroupId(hosted_by),
        };
        let (shards, groups) = (vec![shard], vec![group]);
        RoutingTable { version: TableVersion(version), shards, groups, ..RoutingTable::default() }
    }

    fn nodes(route: &GroupRoute) -> Vec<u32> {
        route.members.iter().map(|member| member.node.0).collect()
    }

    #[test]
    fn merging_routing_tables_keeps_the_routes_that_are_newer_in_the_old_table() {
        let current = table(5, route(&[1, 2, 4], 40, 0), 3, 8);
        // The manager lost state: its table has a higher version but older routes.
        let back = merged(&current, table(9, route(&[1, 2, 3], 12, 0), 2, 7));
        assert_eq!(back.version, TableVersion(9));
        assert_eq!((nodes(&back.groups[0]), back.groups[0].membership_index), (vec![1, 2, 4], 40));
        assert_eq!((back.shards[0].epoch, back.shards[0].group), (Epoch(3), GroupId(8)));
        let on = merged(&current, table(6, route(&[1, 3, 4], 41, 0), 4, 9));
        assert_eq!((nodes(&on.groups[0]), on.shards[0].group), (vec![1, 3, 4], GroupId(9)));
        // On a tie, the new table wins.
        let same = merged(&current, table(6, route(&[1, 2], 40, 0), 3, 7));
        assert_eq!((nodes(&same.groups[0]), same.shards[0].group), (vec![1, 2], GroupId(7)));
    }

    #[test]
    fn merging_routing_tables_keeps_the_group_of_a_shard_that_has_split_off() {
        let child = GroupRoute { id: GroupId(8), ..route(&[1, 2, 3], 1, 0) };
        let both = merged(&table(5, child.clone(), 2, 8), table(9, route(&[1, 2, 3], 12, 0), 1, 7));
        assert_eq!(both.group(both.shards[0].group), Some(&child));
    }

    fn view(nodes: &[u32], membership_index: u64) -> ReplicaView {
        let mut members: Vec<MemberRoute> = nodes.iter().map(|node| member(*node)).collect();
        for member in members.iter_mut().filter(|member| member.node == NodeId(9)) {
            member.role = MemberRole::Learner;
        }
        ReplicaView { leader: Some(NodeId(2)), term: 3, membership_index, members }
    }

    #[test]
    fn local_replica_updates_its_groups_route_unless_it_is_behind_the_table() {
        let mut same = route(&[1, 2, 3], 12, 0);
        annotate(&mut same, view(&[1, 2, 3], 12));
        assert_eq!((same.leader, same.term, nodes(&same)), (Some(NodeId(2)), 3, vec![1, 2, 3]));
        let mut ahead = route(&[1, 2, 3], 12, 0);
        annotate(&mut ahead, view(&[9, 3, 1], 13));
        assert_eq!((ahead.membership_index, nodes(&ahead)), (13, vec![1, 3, 9]));
        assert_eq!(ahead.members[2].role, MemberRole::Learner);
        let mut behind = route(&[1, 2, 4], 40, 0);
        annotate(&mut behind, view(&[1, 2, 3], 12));
        assert_eq!(behind, route(&[1, 2, 4], 40, 0));
    }
}
