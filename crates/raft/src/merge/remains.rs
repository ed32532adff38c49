//! Finishes the merges that a node cannot finish alone (M8), and destroys their sources (M9).
//!
//! A child is *settled* on a node that has applied an entry after its base state, because a majority then has the
//! shards durably. The child's state names its sources, so a node destroys them once its own replica is settled.
//!
//! A node that missed the merge, or lost a source, does not know of the child. It therefore asks other nodes about
//! every replica that stays sealed, failed or without a leader. The replies show whether a merge has ended that group,
//! and how far the child has come.
//!
//! # Invariants
//!
//! - An empty child is opened only in a data directory that has a voter of a source, so its id has never voted (N1).
//! - The engine is synced before a source is destroyed.
//! - The first source is destroyed before the second, whose tombstone it would take for an abort (M5).
//! - A frozen source neither asks nor is destroyed. It is a spare copy of a recovery (H8).
//! - The delays only spare a slow voter a snapshot. They decide nothing.
//!
//! # Failure
//!
//! Each round starts from the stored replicas, so it continues whatever a crash or an error has interrupted. A group
//! remembers only its own origin. The sources of a node that has no replica of their child therefore stay if that child
//! has ended too, which the manager prevents.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::Route;
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::BootTime;
use annulus_types::{GroupId, NodeId, ReplicaId};
use annulus_wal::StreamId;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use super::build::ChildBuilder;
use crate::group::Group;
use crate::membership::retire::{Keep, REPLY_TIMEOUT, Retirement, proves_removal};
use crate::storage::children::BASE;
use crate::types::merge::{ended, has_ended};
use crate::weaken::Weaken;

/// How long a replica may be sealed, failed or without a leader before its node asks for a child.
const ASK_AFTER: Duration = Duration::from_secs(2);
/// How long the sources are kept for a voter that has not opened the child. This crate's tests wait less.
const KEEP_FOR: Duration = Duration::from_secs(if cfg!(test) { 5 } else { 60 });

/// Lists the nodes that may have a group's shards, in addition to the members that its replica knows.
type Owners<'a> = &'a (dyn Fn(GroupId) -> Vec<NodeId> + Sync);

/// Returns the oldest log segment to keep, if the node wants to free the older ones.
type OldestWantedSegment = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// Another node's description of a child. It has the child's origin.
type Answer = (NodeId, v1::MembershipReply);

/// Looks after the replicas of groups that a merge may have ended.
pub struct Remains {
    retirement: Arc<Retirement>,
    builder: Arc<ChildBuilder>,
    oldest_wanted_segment: OldestWantedSegment,
    /// Since when each child has been settled with its sources in place, and each other replica has been in doubt.
    since: Mutex<BTreeMap<StreamId, BootTime>>,
}

impl Remains {
    pub(crate) fn new(
        retirement: Arc<Retirement>,
        builder: Arc<ChildBuilder>,
        oldest_wanted_segment: OldestWantedSegment,
    ) -> Self {
        Self { retirement, builder, oldest_wanted_segment, since: Mutex::default() }
    }

    /// Runs one round, and returns the groups whose replicas it has destroyed. Call it about once a second, and only
    /// after trying to open all stored replicas. `owners` lists further nodes that may have a group's shards.
    pub fn resolve<'a>(&'a self, owners: Owners<'a>) -> BoxFuture<'a, Vec<GroupId>> {
        Box::pin(async move {
            let mut destroyed = Vec::new();
            for origin in self.finished_merges(owners).await {
                if let Err(error) = self.destroy_sources(&origin, &mut destroyed).await {
                    tracing::warn!(child = origin.child, %error, "cannot destroy the sources of a merge yet");
                }
            }
            destroyed
        })
    }

    /// The merges whose sources may be destroyed on this node. Schedules the empty children of the others.
    async fn finished_merges(&self, owners: Owners<'_>) -> Vec<v1::AppliedMerge> {
        let Retirement { env, stores, registry, .. } = &*self.retirement;
        let now = env.clock.boot();
        let (earlier, mut since) = (self.since.lock().clone(), BTreeMap::new());
        let mut age = |stream: StreamId| {
            let first_seen = earlier.get(&stream).copied().unwrap_or(now);
            since.insert(stream, first_seen);
            now.since(first_seen)
        };
        let (mut finished, mut explained) = (Vec::new(), BTreeSet::new());
        for child in registry.groups().into_iter().filter(|group| self.is_settled(group)) {
            let Some(origin) = child.origin() else { continue };
            let sources = self.sources_of(&origin).unwrap_or_else(|error| {
                tracing::warn!(child = origin.child, %error, "cannot list the sources of a merge");
                Vec::new()
            });
            if sources.is_empty() {
                continue;
            }
            let is_due =
                age(child.stream()) >= KEEP_FOR || sources.iter().any(|it| self.pins_log(*it));
            explained.extend(sources);
            if is_due || self.all_members_have(&child, &origin).await {
                finished.push(Arc::unwrap_or_clone(origin));
            }
        }
        let mut doubtful = stores.wal.streams();
        doubtful
            .retain(|&it| !explained.contains(&it) && self.is_in_doubt(it) && age(it) >= ASK_AFTER);
        *self.since.lock() = since;
        let searches = doubtful.into_iter().map(|source| self.search(source, owners));
        for answers in join_all(searches).await {
            finished.extend(self.act_on(&answers));
        }
        finished
    }

    fn is_settled(&self, child: &Group) -> bool {
        let is_early = self.builder.weaken.is(Weaken::RetireBeforeSettled);
        (child.applied_index() > BASE.index || is_early) && child.check_trusted().is_ok()
    }

    /// Whether the source keeps log segments that the node wants to free. Entries before a seal are purged as usual.
    fn pins_log(&self, source: StreamId) -> bool {
        let Retirement { stores, registry, .. } = &*self.retirement;
        let Some(segment) = (self.oldest_wanted_segment)() else { return false };
        // A corrupt log keeps all segments.
        let Ok(log) = stores.wal.log(source) else { return true };
        let seal = registry.replica(source).and_then(|group| group.seal());
        log.last_below(segment) >= Some(seal.map_or(0, |seal| seal.index))
    }

    /// Whether a merge may have ended the replica's group without this node having a settled child.
    fn is_in_doubt(&self, stream: StreamId) -> bool {
        let Retirement { env, stores, registry, links, .. } = &*self.retirement;
        let is_working = |group: Arc<Group>| {
            let has_leader = group.replica.lease.is_valid(env.clock.boot())
                || group.has_heard_leader(links.options().timing.lease);
            has_leader && group.seal().is_none() && group.check_trusted().is_ok()
        };
        // The next round reads the row again after an error.
        stream.group != GroupId::MANAGER
            && !registry.replica(stream).is_some_and(is_working)
            && !stores.is_frozen(stream).unwrap_or(true)
    }

    /// This node's replicas of the groups that the merge has ended, in the order of their destruction. The sources of a
    /// source come before it, because nothing else names them. They survive until a later merge if, for example, a
    /// crash interrupts their destruction after the node has stopped reporting them.
    fn sources_of(&self, origin: &v1::AppliedMerge) -> io::Result<Vec<StreamId>> {
        let Retirement { stores, registry, .. } = &*self.retirement;
        let stored = stores.wal.streams();
        let mut sources = Vec::new();
        for group in ended(origin).map(|source| GroupId(source.group)) {
            if let Some(earlier) = registry.group(group).and_then(|it| it.origin()) {
                sources.extend(self.sources_of(&earlier)?);
            }
            for stream in stored.iter().copied().filter(|stream| stream.group == group) {
                if !stores.is_frozen(stream)? {
                    sources.push(stream);
                }
            }
        }
        Ok(sources)
    }

    /// Whether all of the child's other members have its shards, so that none of them needs the sources any more.
    async fn all_members_have(&self, child: &Group, origin: &v1::AppliedMerge) -> bool {
        let Some(first) = origin.sources.first() else { return true };
        let others = self.other_nodes(child.replica.members.all().into_values());
        let source = StreamId { group: GroupId(first.group), replica: child.replica() };
        self.ask(source, &others).await.len() == others.len()
    }

    /// Asks the replica's fellow members for a child of its group, and then the `owners`.
    async fn search(&self, source: StreamId, owners: Owners<'_>) -> Vec<Answer> {
        let open = self.retirement.registry.replica(source);
        let members = open.map(|group| group.replica.members.all()).unwrap_or_default();
        let members = self.other_nodes(members.into_values());
        let answers = self.ask(source, &members).await;
        if !answers.is_empty() {
            return answers;
        }
        self.ask(source, &(&self.other_nodes(owners(source.group)) - &members)).await
    }

    fn other_nodes(&self, nodes: impl IntoIterator<Item = NodeId>) -> BTreeSet<NodeId> {
        let me = self.retirement.links.options().info.id;
        nodes.into_iter().filter(|node| *node != me).collect()
    }

    /// Returns the replies of those `nodes` that have a child of the group, with its shards.
    async fn ask(&self, source: StreamId, nodes: &BTreeSet<NodeId>) -> Vec<Answer> {
        let links = &self.retirement.links;
        let route = Route { group: source.group, from: source.replica, to: ReplicaId(0) };
        let limit = REPLY_TIMEOUT + links.round_trip() * 2;
        let ask = |node: NodeId| async move {
            let request = Body::Membership(v1::MembershipRequest { hurry: false, of_child: true });
            let reply = tokio::time::timeout(limit, links.request(node, route, request)).await;
            let Ok(Ok(Body::MembershipReply(reply))) = reply else { return None };
            let is_child = reply.origin.as_ref().is_some_and(|it| has_ended(it, source.group));
            is_child.then_some((node, reply))
        };
        join_all(nodes.iter().copied().map(ask)).await.into_iter().flatten().collect()
    }

    /// Schedules an empty child if the answers allow it (M8). Returns the merge if this node has no part in the child,
    /// so that the sources may go (M9).
    fn act_on(&self, answers: &[Answer]) -> Option<v1::AppliedMerge> {
        let origin = answers.first()?.1.origin.as_ref()?;
        let applied = answers.iter().filter_map(|(_, reply)| reply.work.as_ref());
        let is_settled = applied.map(|work| work.applied_index).any(|index| index > BASE.index);
        let Some(child) = self.own_child(origin) else {
            // The local replicas were not among the last voters of their groups.
            return is_settled.then(|| origin.clone());
        };
        if answers.iter().any(|(node, it)| proves_removal(it, *node, child.replica, BASE.index)) {
            return Some(origin.clone());
        }
        let weaken = self.builder.weaken;
        let is_due = is_settled
            || self.builder.has_lost_a_source(origin)
            || weaken.is(Weaken::EmptyChildTooEarly);
        if is_due && !weaken.is(Weaken::NoEmptyChild) {
            match self.retirement.stores.children.add_empty(child, self.has_open_voter(origin)) {
                Ok(true) => {
                    tracing::info!(group = %child.group, "opening an empty replica of a merged group");
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(group = %child.group, %error, "cannot open a replica of a merged group");
                }
            }
        }
        None
    }

    /// The replica of the child that the merge has assigned to a voter of a source in this data directory.
    fn own_child(&self, origin: &v1::AppliedMerge) -> Option<StreamId> {
        let stored = self.retirement.stores.wal.streams();
        let stream =
            |group, replica| StreamId { group: GroupId(group), replica: ReplicaId(replica) };
        ended(origin).find_map(|source| {
            let mut pairs = source.replicas.iter();
            let own = pairs.find(|pair| stored.contains(&stream(source.group, pair.parent)))?;
            Some(stream(origin.child, own.child))
        })
    }

    /// Whether a voter that the merge names is open on this node. Every such voter is older than the child.
    fn has_open_voter(&self, origin: &v1::AppliedMerge) -> bool {
        origin.sources.iter().any(|source| {
            let open = self.retirement.registry.group(GroupId(source.group));
            open.is_some_and(|it| source.replicas.iter().any(|pair| pair.parent == it.replica().0))
        })
    }

    async fn destroy_sources(
        &self,
        origin: &v1::AppliedMerge,
        destroyed: &mut Vec<GroupId>,
    ) -> io::Result<()> {
        self.retirement.stores.sync_engine().await?;
        for source in self.sources_of(origin)? {
            self.retirement.destroy(source, Keep::IfFrozen).await.map_err(io::Error::other)?;
            destroyed.push(source.group);
        }
        Ok(())
    }
}
