//! Keeps a starting node unready until its own replicas are rebuilt and have [caught up](super::catch_up).
//!
//! The node sees for itself which of its voters are closed or halted. Only the manager knows the replicas that were
//! lost with a previous data directory, and heartbeat replies carry their number.
//!
//! # Invariants
//!
//! - The file `rebuilding` exists while the manager reports missing replicas. It is written before the node joins the
//!   cluster, so a restart needs no manager to know whether it must wait.
//! - Replies are ignored after the first one without missing replicas. A failure at run time does not restart the wait.
//! - Every wait has a reason, which `/readyz` shows.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_raft::Host;
use annulus_types::{GroupId, GroupRoute, MemberRole, NodeId, Role, RoutingTable};
use annulus_wal::StreamId;

use super::catch_up::CatchUp;
use super::lookups;
use crate::data_dir::records;
use crate::local::Local;
use crate::state::startup::{FILE, OPENING, Startup};
use crate::store::Store;
use crate::view::ClusterView;

/// Handles the reply to the heartbeat of an admitted node. Must not be called concurrently.
pub(crate) async fn record_reply(local: &Local, startup: &Startup, reply: &v1::HeartbeatReply) {
    startup.set_obstacle(&reply.rebuild_obstacle);
    let missing = reply.missing_replicas;
    let before = {
        let mut state = startup.0.lock();
        if state.is_complete {
            return;
        }
        (state.is_complete, state.is_refused) = (missing == 0, false);
        std::mem::replace(&mut state.missing, missing)
    };
    if (before == 0) == (missing == 0) {
        return;
    }
    let (disk, dir) = (Arc::clone(&local.env.disk), local.options.data_dir.clone());
    let stored = local.env.blocking.run_io(move || match missing {
        0 => disk.remove_file(&dir.join(FILE)).and_then(|()| disk.sync_dir(&dir)),
        _ => records::write(&*disk, &dir, FILE, &missing),
    });
    match (stored.await, missing) {
        (Err(error), _) => tracing::warn!(%error, file = FILE, "failed to update a file"),
        (Ok(()), 0) => tracing::info!("all replicas of this node are rebuilt"),
        (Ok(()), _) => tracing::info!(missing, "unready until the replicas are rebuilt"),
    }
}

/// Examines the node's replicas. The health task owns it.
#[derive(Default)]
pub(super) struct StartupCheck {
    /// Created once no replica is missing, so that it covers the rebuilt ones.
    catch_up: Option<CatchUp>,
    has_passed: bool,
}

impl StartupCheck {
    pub(super) fn run(&mut self, startup: &Startup, view: &ClusterView, store: &Store) {
        let waiting_for = self.waiting_for(startup, view, store);
        self.has_passed |= waiting_for.is_none();
        startup.0.lock().waiting_for = waiting_for;
    }

    fn waiting_for(
        &mut self,
        startup: &Startup,
        view: &ClusterView,
        store: &Store,
    ) -> Option<String> {
        let (Some(host), Some(table)) = (view.host(), view.tables.current()) else {
            return Some(OPENING.to_owned());
        };
        if startup.0.lock().missing > 0 {
            *self = Self::default();
            return Some(OPENING.to_owned());
        }
        if !self.has_passed
            && let Some(group) = broken_voter(view.local.info.id, store, &host, &table)
        {
            self.catch_up = None;
            return Some(
                startup.explain(&format!("its replica of group {group} is not rebuilt yet")),
            );
        }
        let catch_up = self.catch_up.get_or_insert_with(|| CatchUp::new(&host));
        let is_pending = catch_up.is_pending(&host);
        if !self.has_passed
            && let Some(reason) = waiting_for_names(catch_up, &host, &table)
        {
            return Some(reason);
        }
        if is_pending {
            return Some("its replicas are catching up".to_owned());
        }
        if self.has_passed {
            return None;
        }
        // The voters of a new cluster serve nothing until their groups have had a leader.
        let mut voters = host.groups();
        voters.retain(|it| it.status().role != Role::Learner && it.status().halted.is_none());
        if voters.len() > 1 {
            voters.retain(|group| group.id() != GroupId::MANAGER);
        }
        let is_new = !voters.is_empty() && voters.iter().all(|it| it.check_caught_up().is_err());
        is_new.then(|| "none of its groups has had a leader yet".to_owned())
    }
}

/// Returns a reason to wait if slow lookups may be why the node has not reached its leaders, or any other node.
fn waiting_for_names(catch_up: &CatchUp, host: &Host, table: &RoutingTable) -> Option<String> {
    let is_alone = table.nodes.len() > 1 && !table.nodes.iter().any(|node| host.is_linked(node.id));
    let is_caught_up = catch_up.is_complete(host);
    if is_caught_up && !is_alone {
        return None;
    }
    let lookups = lookups::of_peers(table);
    let Some(slowest) = lookups.iter().max_by_key(|lookup| (!lookup.is_resolved, lookup.took))
    else {
        // A node with nothing to catch up on gets here before its first lookups can count as slow.
        let is_connecting = is_caught_up && catch_up.is_early(host, Duration::ZERO);
        return is_connecting.then(|| "is connecting to the other nodes".to_owned());
    };
    if slowest.is_resolved && !catch_up.is_early(host, slowest.took) {
        return None;
    }
    let seconds = slowest.took.as_secs_f64();
    Some(format!("its name lookups are slow: {} has taken {seconds:.1} s", slowest.name))
}

/// Returns a group in which this node's voter is not running, and which has other voters to rebuild it from.
fn broken_voter(node: NodeId, store: &Store, host: &Host, table: &RoutingTable) -> Option<GroupId> {
    let unsplit = store.unsplit_children(host, table);
    let tombstones = host.wal().tombstones();
    // The whole group may have panicked, and then the wait would never end. The manager decides about these replicas.
    let panicked = host.panicked();
    let is_broken = |route: &&GroupRoute| {
        let voters = || route.members.iter().filter(|it| it.role == MemberRole::Voter);
        let running = host.group(route.id).filter(|it| it.status().halted.is_none());
        let running = running.map(|group| group.replica());
        let mut own = voters().filter(|it| it.node == node).map(|it| it.replica);
        // Frozen replicas never serve again (H8). A table that lists a destroyed replica is outdated (H4, M9).
        let has_ended = |replica| {
            host.recovery().is_frozen(route.id, replica)
                || panicked.contains(&StreamId { group: route.id, replica })
                || tombstones.contains(&StreamId { group: route.id, replica })
        };
        voters().count() > 1 && own.any(|own| running != Some(own) && !has_ended(own))
    };
    table.groups.iter().filter(|route| !unsplit.contains(&route.id)).find(is_broken).map(|it| it.id)
}
