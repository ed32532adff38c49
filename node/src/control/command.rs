//! Executes the manager's commands on a replica or group.
//!
//! A command is validated before it has any effect. It must target this node and this incarnation of its data directory
//! (N1), come from the current manager, and not be superseded by a newer command for the group (H6, see `fences`). It
//! then becomes one call to the Raft host or the group, bounded by the caller's deadline. The reply reports the
//! resulting state of the group.
//!
//! # Invariants
//!
//! - A command's fence is durable before the command has any effect. The fence is checked again after the command
//!   is marked as running, and after it waits for other changes on the node. So once a newer command of the same kind
//!   starts, no command that it fences off is running or can start.
//! - `create` makes an empty replica, which receives all its data from the group's leader. The creation is durable
//!   before the reply.
//! - `retire` and `cancel` destroy a replica only with the proofs that the host requires (H4).
//! - A node has at most one open replica per group.
//! - Retrying a running command does not start it again: the caller gets an "in progress" reply and retries later.
//!   Retrying a completed command is harmless.
//!
//! # Failure
//!
//! If the caller disconnects, the command still runs until it completes or its deadline expires. The reports of the
//! group's leader show whether it took effect. `seed` and `verify` have no deadline while they make progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::ManagerEpoch;
use annulus_proto::v1;
use annulus_proto::v1::command_request::Command;
use annulus_raft::{COPY_STALL_TIMEOUT, Change, Group, GroupSpec, Host, MembershipView};
use annulus_shard_manager::node_command::{CommandKind, IN_PROGRESS_PREFIX, WORSE_LINKS};
use annulus_types::{Error, GroupId, NodeId, ReplicaId};
use parking_lot::Mutex;

use super::fences::Fence;
use super::replicas::Replicas;
use crate::local::Local;
use crate::report::replicas::ReplicaReporter;
use crate::view::ClusterView;

/// The maximum time that a leadership transfer may block proposals, excluding network latency.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(1);

/// The commands in progress: at most one of each kind per group. Creating and destroying a replica count as one kind.
#[derive(Debug, Default)]
pub(crate) struct RunningCommands(Mutex<BTreeSet<(GroupId, CommandKind)>>);

impl RunningCommands {
    /// Marks a command as running until the guard is dropped. Returns `None` if the group is already running its kind.
    fn begin(self: &Arc<Self>, group: GroupId, kind: CommandKind) -> Option<SlotGuard> {
        let is_lifecycle =
            matches!(kind, CommandKind::Create | CommandKind::Retire | CommandKind::Cancel);
        let slot = (group, if is_lifecycle { CommandKind::Create } else { kind });
        let is_claimed = self.0.lock().insert(slot);
        is_claimed.then(|| SlotGuard { running: Arc::clone(self), slot })
    }
}

#[derive(Debug)]
struct SlotGuard {
    running: Arc<RunningCommands>,
    slot: (GroupId, CommandKind),
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.running.0.lock().remove(&self.slot);
    }
}

/// The command-specific parts of a reply.
#[derive(Debug, Default)]
struct Outcome {
    /// The membership that resulted from a membership change.
    membership: Option<MembershipView>,
    equal: bool,
    bytes: u64,
    frozen: Option<v1::FrozenReplica>,
}

pub(crate) struct Commands {
    local: Arc<Local>,
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    reporter: Arc<ReplicaReporter>,
    running: Arc<RunningCommands>,
}

impl Commands {
    pub(crate) fn new(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        replicas: Arc<Replicas>,
        reporter: Arc<ReplicaReporter>,
    ) -> Self {
        Self { local, view, replicas, reporter, running: Arc::default() }
    }

    /// Executes a command. `timeout` is the time left until the caller's deadline, if it set one. Not cancel-safe.
    pub(crate) async fn run(
        &self,
        request: v1::CommandRequest,
        limit: Option<Duration>,
    ) -> Result<v1::CommandReply, Error> {
        let Some(host) = self.view.host() else {
            return Err(Error::not_ready("this node is starting, or belongs to no cluster yet"));
        };
        self.local.data_dir.lock().check_incarnation(request.node, Some(request.incarnation))?;
        let Some(command) = request.command else {
            return Err(Error::bad_request("command", "is missing"));
        };
        let id = GroupId(request.group);
        let v1::CommandRequest { era, manager_incarnation, term, generation, .. } = request;
        let fence = Fence {
            epoch: ManagerEpoch { era, incarnation: manager_incarnation },
            term,
            generation,
        };
        self.accept(id, fence).await?;
        let kind = CommandKind::from(&command);
        let Some(_slot) = self.running.begin(id, kind) else {
            if request.knows_under_way {
                return Ok(v1::CommandReply { under_way: true, ..Default::default() });
            }
            let reason =
                format!("{IN_PROGRESS_PREFIX}: {kind} of group {id} is already in progress");
            return Err(Error::not_ready(reason));
        };
        self.replicas.fences.check(id, fence)?;
        let limit = limit.unwrap_or_else(|| kind.timeout());
        let outcome = Box::pin(self.execute(&host, (id, fence), command, limit)).await?;
        tracing::info!(group = %id, act = %kind, era, term, generation, "executed a manager command");
        let Outcome { membership, equal, bytes, frozen } = outcome;
        let report = host.group(id).map(|group| {
            let membership = membership.unwrap_or_else(|| group.membership());
            self.reporter.report(&group, membership)
        });
        Ok(v1::CommandReply { report, equal, bytes, frozen, under_way: false })
    }

    async fn accept(&self, group: GroupId, received: Fence) -> Result<(), Error> {
        let fences = Arc::clone(&self.replicas.fences);
        let accepted = self.local.env.blocking.run(move || fences.accept(group, received)).await;
        match accepted {
            Ok(accepted) => Ok(accepted?),
            Err(error) => Err(Error::not_ready(error.to_string())),
        }
    }

    async fn execute(
        &self,
        host: &Arc<Host>,
        (id, fence): (GroupId, Fence),
        command: Command,
        limit: Duration,
    ) -> Result<Outcome, Error> {
        let group = || {
            let reason =
                || Error::not_ready(format!("this node has no open replica of group {id}"));
            host.group(id).ok_or_else(reason)
        };
        let mut outcome = Outcome::default();
        match command {
            Command::Create(wanted) => {
                self.create(host, (id, fence), ReplicaId(wanted.replica), limit).await?;
            }
            Command::Seed(wanted) => {
                let to = member_of(wanted.to, "to")?;
                let limit = limit.min(COPY_STALL_TIMEOUT);
                outcome.bytes = Box::pin(group()?.seed(to, limit, wanted.keep_reserve)).await?;
            }
            Command::Change(wanted) => {
                let index = wanted.membership_index;
                let change = change_of(&wanted)?;
                let changed = Box::pin(group()?.change_membership(index, change, limit)).await?;
                outcome.membership = Some(changed);
            }
            Command::Verify(wanted) => {
                let member = member_of(wanted.seat, "seat")?;
                let limit = limit.min(COPY_STALL_TIMEOUT);
                outcome.equal = Box::pin(group()?.verify(member, limit)).await?;
            }
            Command::Transfer(wanted) => {
                let group = group()?;
                if host.has_worse_links(NodeId(wanted.to)) {
                    return Err(Error::not_ready(WORSE_LINKS));
                }
                // The transfer would pause writes in vain while it waits for the target.
                if host.is_unfit(NodeId(wanted.to), group.id()) {
                    let reason = "the target node is stopping, its disk hangs or its replica is out of service";
                    return Err(Error::not_ready(reason));
                }
                transfer_leadership(
                    &group,
                    NodeId(wanted.to),
                    limit.min(self.view.with_latency(MAX_TRANSFER_TIME)),
                )
                .await?;
            }
            Command::Retire(wanted) => {
                let replica = ReplicaId(wanted.replica);
                if host.stored_replicas().contains(&(id, replica)) {
                    let also = self.likely_members(id);
                    let floor = wanted.membership_index;
                    Box::pin(host.retirement().retire(id, replica, &also, floor, limit)).await?;
                } else {
                    // The replica was lost with an old data directory or never existed, so no safety check is needed.
                    Box::pin(host.retirement().cancel(id, replica)).await?;
                }
                self.replicas.forget_destroyed(host, id).await;
            }
            Command::Cancel(wanted) => {
                Box::pin(host.retirement().cancel(id, ReplicaId(wanted.replica))).await?;
                self.replicas.forget_destroyed(host, id).await;
            }
            Command::Split(wanted) => Box::pin(host.split(group()?, wanted)).await?,
            Command::Merge(wanted) => Box::pin(self.merge(host, (id, fence), wanted)).await?,
            Command::Freeze(wanted) => {
                let frozen = Box::pin(self.replicas.freeze(host, id, wanted)).await?;
                outcome.frozen = Some(frozen);
            }
            Command::Rebuild(wanted) => Box::pin(self.replicas.rebuild(host, id, &wanted)).await?,
            Command::Discard(wanted) => {
                Box::pin(self.replicas.discard(host, id, ReplicaId(wanted.replica))).await?;
            }
        }
        Ok(outcome)
    }

    /// Starts a merge, unless a newer command for its second group has fenced it off (H6).
    async fn merge(
        &self,
        host: &Host,
        (id, fence): (GroupId, Fence),
        wanted: v1::MergeGroups,
    ) -> Result<(), Error> {
        let second = match (&wanted.first, &wanted.second) {
            (Some(first), Some(second)) if first.group == id.0 => GroupId(second.group),
            _ => return Err(Error::bad_request("merge", "must name this group and a second one")),
        };
        self.accept(second, Fence { generation: wanted.second_generation, ..fence }).await?;
        host.merge(wanted).await
    }

    /// Returns nodes to ask for a group's membership, in addition to those that the local replica knows.
    fn likely_members(&self, id: GroupId) -> Vec<NodeId> {
        let table = self.view.tables.current();
        match table.as_ref().and_then(|table| table.group(id)) {
            Some(route) => route.members.iter().map(|member| member.node).collect(),
            // The routing table does not list the manager group.
            None => {
                let known = self.view.book.all().into_iter();
                known.filter(|info| info.manager).map(|info| info.id).collect()
            }
        }
    }

    /// Whether the group has a majority without this node's panicked replica, whose data is intact. The manager
    /// notices a dead voter only after seconds, so the nodes are asked now.
    async fn can_spare_panicked(&self, group: GroupId) -> Option<bool> {
        let mut admin = self.view.connect_admin(self.local.info.id).await?;
        let status = admin.status(v1::StatusRequest { header: None, local: false }).await.ok()?;
        let cluster = annulus_health::Cluster::new(status.get_ref()).ok()?;
        Some(cluster.has_reported_majority(group.0))
    }

    /// Creates an empty replica, unless it is already open. Another replica of the same group is closed if it has
    /// failed; if it is healthy, the command fails.
    async fn create(
        &self,
        host: &Arc<Host>,
        (id, fence): (GroupId, Fence),
        replica: ReplicaId,
        limit: Duration,
    ) -> Result<(), Error> {
        if replica.0 == 0 {
            return Err(Error::bad_request("replica", "is missing"));
        }
        let mut lock_wait = limit;
        let is_open = host.group(id).is_some_and(|group| group.replica() == replica);
        let has_panicked = !is_open && host.panicked().iter().any(|stream| stream.group == id);
        if has_panicked {
            let checked = tokio::time::timeout(limit, Box::pin(self.can_spare_panicked(id))).await;
            if checked != Ok(Some(true)) {
                return Err(Error::not_ready(
                    "the group may need the replica that has panicked here",
                ));
            }
            // The answer would go stale during a wait.
            lock_wait = Duration::ZERO;
        }
        // Only the wait for the lock has a timeout, because opening a replica must not be cancelled.
        let change_lock = tokio::time::timeout(lock_wait, self.replicas.change_lock.lock()).await;
        let _change_guard =
            change_lock.map_err(|_| Error::not_ready("the node is busy with other changes"))?;
        // A newer manager may have taken over while this command waited.
        self.replicas.fences.check(id, fence)?;
        // Close a failed replica that the new one replaces. A healthy replica is never closed.
        Box::pin(host.close_failed_replica(id, replica, has_panicked))
            .await
            .map_err(|error| Error::not_ready(error.to_string()))?;
        // Drop the cached state machine, which belongs to the closed replica.
        self.replicas.forget(host, id);
        let spec = GroupSpec { group: id, replica, initial_members: BTreeMap::new() };
        let opened = Box::pin(self.replicas.open_replica(host, spec)).await;
        opened.map(drop).map_err(|error| Error::not_ready(error.to_string()))
    }
}

fn member_of(member: Option<v1::Seat>, field: &str) -> Result<(ReplicaId, NodeId), Error> {
    let member = member.ok_or_else(|| Error::bad_request(field, "is missing"))?;
    Ok((ReplicaId(member.replica), NodeId(member.node)))
}

/// Transfers leadership to `to`, unless that node is already the leader.
async fn transfer_leadership(group: &Group, to: NodeId, limit: Duration) -> Result<(), Error> {
    let status = group.status();
    if status.lease_valid && status.leader == Some(to) {
        return Ok(());
    }
    Box::pin(group.transfer(to, limit)).await
}

fn change_of(wanted: &v1::ChangeMembership) -> Result<Change, Error> {
    let replica = |member: Option<v1::Seat>| member.map(|member| ReplicaId(member.replica));
    let add_learner = wanted.add_learner.map(|member| member_of(Some(member), "add_learner"));
    let change = Change {
        add_learner: add_learner.transpose()?,
        promote: replica(wanted.promote),
        remove: replica(wanted.remove),
    };
    if change == Change::default() {
        return Err(Error::bad_request("change", "must add, promote or remove a member"));
    }
    Ok(change)
}

#[cfg(test)]
mod tests {
    use annulus_types::ErrorKind;

    use super::*;
    use crate::control::fences::Fences;

    #[test]
    fn a_command_is_not_started_while_one_of_its_kind_is_running() {
        let running = Arc::new(RunningCommands::default());
        let first = running.begin(GroupId(1), CommandKind::Seed).unwrap();
        assert!(running.begin(GroupId(1), CommandKind::Seed).is_none());
        assert!(running.begin(GroupId(1), CommandKind::Change).is_some(), "other kinds may run");
        assert!(running.begin(GroupId(2), CommandKind::Seed).is_some(), "other groups may run");
        drop(first);
        assert!(running.begin(GroupId(1), CommandKind::Seed).is_some());
        let _retire = running.begin(GroupId(1), CommandKind::Retire).unwrap();
        assert!(
            running.begin(GroupId(1), CommandKind::Create).is_none(),
            "a replica must not be created while one is being retired"
        );
    }

    #[test]
    fn the_error_for_a_stale_command_names_the_stale_field() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(annulus_runtime::RealDisk);
        let fences = Fences::open(disk, dir.path()).unwrap();
        let epoch = ManagerEpoch { era: 1, incarnation: 5 };
        let fence = |term, generation| Fence { epoch, term, generation };
        fences.accept_epoch(epoch).unwrap();
        fences.accept(GroupId(7), fence(5, 3)).unwrap();
        let field =
            |received| match Error::from(fences.accept(GroupId(7), received).unwrap_err()).kind {
                ErrorKind::BadRequest { field, message } => (field, message),
                other => panic!("{other:?}"),
            };
        let (name, message) = field(fence(4, 9));
        assert_eq!(name, "term");
        assert!(
            message.starts_with("group 7 is fenced at era 1, term 5, generation 3"),
            "{message}"
        );
        assert_eq!(field(fence(5, 2)).0, "generation");
    }

    #[test]
    fn membership_change_is_decoded_and_must_not_be_empty() {
        let member = |replica, node| Some(v1::Seat { replica, node });
        let wanted = v1::ChangeMembership {
            membership_index: 9,
            promote: member(14, 4),
            remove: member(11, 1),
            ..Default::default()
        };
        let change = Change {
            promote: Some(ReplicaId(14)),
            remove: Some(ReplicaId(11)),
            ..Change::default()
        };
        assert_eq!(change_of(&wanted).unwrap(), change);
        let learner = v1::ChangeMembership { add_learner: member(14, 4), ..Default::default() };
        let added = change_of(&learner).unwrap().add_learner;
        assert_eq!(added, Some((ReplicaId(14), NodeId(4))));
        assert!(change_of(&v1::ChangeMembership::default()).is_err());
    }
}
