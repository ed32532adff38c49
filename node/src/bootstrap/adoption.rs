//! Adoption creates a new manager for existing nodes (H4 to H6): `annulus init --adopt`.
//!
//! It replaces a manager that has lost its state or permanently lost its majority. One node, the *coordinator*, drives
//! it, and the pure function [`annulus_shard_manager::adopt`] makes the decisions. Data groups are unaffected: they
//! keep their replicas and keep serving.
//!
//! # Steps
//!
//! 1. The coordinator surveys every reachable node that is named in the request or in any node's address book. It
//!    rejects the request if the nodes cannot be adopted, if a node that it missed still serves clients (H8 e) and,
//!    unless forced, if a manager is working or no majority responds. Nothing has changed yet, and a dry run ends here.
//! 2. It generates a manager incarnation, picks an era above all known eras, and persists both with the request.
//! 3. The coordinator, and then every reachable node, persists the new manager epoch and removes its replicas of
//!    previous managers (see `manager_epoch`) before it reports its state. No previous manager can change these nodes
//!    any more, so their reports stay valid, and it has lost every voter that responded.
//! 4. The coordinator builds the manager state from the reports and persists it.
//! 5. It appoints the members of the new manager group. Each persists the state, admits the other members' data
//!    directories and creates its replica. The first member is appointed last and initialises the group.
//! 6. The group's leader proposes the state as its first entry. The coordinator is done when it receives the new
//!    manager's routing table.
//!
//! # Invariants
//!
//! - No member is appointed before the state is durable on the coordinator, so each epoch has one initial state.
//! - Two partitioned coordinators may pick the same era. The higher incarnation then wins wherever both are known: the
//!   other adoption aborts, or its manager is removed.
//! - A replica is created only in the incarnation of the data directory that was surveyed (N1), and only on a node that
//!   follows the new epoch.
//! - A node that missed step 3 learns the era from the first peer or manager that it contacts. Until then it may hold a
//!   replica of a previous manager. Such nodes can elect a leader among themselves while they are isolated, but no
//!   other node accepts its commands.
//!
//! # Failure
//!
//! Every step is retried until it succeeds, even across a restart of the coordinator. A restarted coordinator first
//! checks whether another adoption has started. An adoption aborts if any node has persisted a later epoch. In that
//! case, or if the coordinator or a chosen member is lost, run the adoption again, which starts a new era. Between
//! steps 3 and 6 there is no manager, which blocks only management operations.

mod checks;
mod member;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_client::lost_nodes::Action;
use annulus_peers::ManagerEpoch;
use annulus_proto::convert::cluster_bytes;
use annulus_proto::v1;
use annulus_runtime::{Env, OnEnd};
use annulus_shard_manager::adopt::{
    AdoptError, NodeSurvey, Orphan, Report, adopt, next_era, report,
};
use annulus_shard_manager::state::{StateExt, id_of};
use annulus_types::{Error, ErrorKind, MayHaveApplied, NodeId, RoutingTable};
use tokio::sync::watch;

use self::checks::{
    check_majority, check_replication, read_export, reject_if_manager_running,
    reject_if_superseded, rejection,
};
use self::survey::{COMMAND_TIMEOUT, CallError, Rpc, call, resolve, survey_all};
use crate::bootstrap;
use crate::control::replicas::Replicas;
use crate::local::Local;
use crate::lost_nodes;
use crate::report::replicas::ReplicaReporter;
use crate::view::ClusterView;

/// The time that the manager group gets to elect a leader before it is considered lost.
const ELECTION_WAIT: Duration = Duration::from_millis(1_500);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of attempts to generate an unused manager id. About one adoption in a million needs a retry.
const MAX_INCARNATION_ATTEMPTS: usize = 8;

enum AttemptError {
    Retryable(Error),
    /// The adoption can never succeed.
    Fatal(Error),
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        let is_over = match &error.kind {
            ErrorKind::BadRequest { field, .. } => field == "era",
            ErrorKind::WrongCluster { .. } => true,
            _ => false,
        };
        if is_over { Self::Fatal(error) } else { Self::Retryable(error) }
    }
}

#[derive(Clone, Debug)]
enum Progress {
    /// Still running, with a description of what it is waiting for.
    Working(String),
    /// Finished. The result is `None` if the manager state was built before a restart.
    Done(Option<Box<v1::AdoptNodesReply>>),
    Failed(Error),
}

/// Persists the adoption. A failed write may still have reached the disk; the adoption then resumes at the next start.
fn store(local: &Local, adoption: &v1::Adoption) -> Result<(), Error> {
    let stored = local.data_dir.lock().store_adoption(adoption);
    stored.map_err(|error| {
        let reason = format!("cannot store the adoption record: {error}");
        Error::unknown(ErrorKind::NotReady { reason })
    })
}

fn epoch_of(adoption: &v1::Adoption) -> ManagerEpoch {
    ManagerEpoch { era: adoption.era, incarnation: adoption.incarnation }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    New,
    /// The adoption started before the coordinator's last restart.
    Resumed,
}

/// This node's part in adoptions: as the coordinator here, and as a participant in `member`.
pub(crate) struct Adopter {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) reporter: Arc<ReplicaReporter>,
}

impl Adopter {
    /// Creates a new manager, or only reports its initial state in a dry run. Once the adoption is persisted, dropping
    /// the future does not cancel it.
    pub(crate) async fn adopt_nodes(
        self: &Arc<Self>,
        request: v1::AdoptNodesRequest,
        limit: Duration,
    ) -> Result<v1::AdoptNodesReply, Error> {
        let Some(host) = self.view.host() else {
            if self.view.serving.knows_cluster() {
                return Err(self.view.serving.not_ready());
            }
            return Err(Error::not_ready(
                "this node belongs to no cluster yet; send the request to a cluster member",
            ));
        };
        let started_us = self.local.env.clock.monotonic_us();
        let cluster = host.options().own.cluster;
        check_replication(request.replication)?;
        let from = read_export(&request.from, cluster)?;
        let (peers, unknown) = resolve(&self.local.env, &request.endpoints).await;
        let mut replies = Box::pin(survey_all(&self.local, &self.view.book, &peers, None)).await?;
        if !request.force {
            reject_if_manager_running(&replies)?;
            tokio::time::sleep(ELECTION_WAIT).await;
            replies = Box::pin(survey_all(&self.local, &self.view.book, &peers, None)).await?;
            reject_if_manager_running(&replies)?;
        }
        let reports = reports_of(&replies)?;
        let era = next_era(&reports, from.as_ref());
        let state = build_initial_state(
            &self.local.env,
            &reports,
            from.as_ref(),
            (era, request.replication),
        )?;
        let planned = reply_of(&reports, from.as_ref(), &state);
        let running = lost_nodes::probe(&self.local.env, &state, &planned.silent, limit).await;
        running.check(Action::Adoption, &planned.silent)?;
        check_majority(&state, request.force)?;
        let era_before = planned.era_before;
        if request.dry_run {
            return Ok(v1::AdoptNodesReply { unknown, ..planned });
        }
        let responders =
            replies.values().filter_map(|reply| reply.heartbeat.as_ref()?.info.as_ref());
        let responders = responders.map(|info| info.peer_addr.clone());
        let adoption = v1::Adoption {
            cluster_id: cluster_bytes(cluster),
            era,
            incarnation: state.incarnation,
            maker: self.local.info.id.0,
            peers: peers
                .into_iter()
                .chain(responders)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
            from,
            forced: request.force,
            state: None,
            replication: request.replication,
        };
        store(&self.local, &adoption)?;
        let (working, mut progress) =
            watch::channel(Progress::Working("the adoption has just started".to_owned()));
        let task = Arc::clone(self).run_adoption(adoption, working, Origin::New);
        self.local.env.tasks.spawn("adoption", OnEnd::Ignore, task);

        let spent =
            Duration::from_micros(self.local.env.clock.monotonic_us().saturating_sub(started_us));
        let is_over = |progress: &Progress| !matches!(progress, Progress::Working(_));
        let ended = async { progress.wait_for(is_over).await.is_ok() };
        // Whether the adoption finished, the deadline expired or the node is stopping, `progress` holds the reply.
        let _ = tokio::time::timeout(limit.saturating_sub(spent), ended).await;
        let now = progress.borrow().clone();
        match now {
            Progress::Done(adopted) => {
                let adopted = adopted.map_or(planned, |adopted| *adopted);
                Ok(v1::AdoptNodesReply { unknown, era_before, ..adopted })
            }
            Progress::Failed(error) => {
                Err(Error { may_have_applied: MayHaveApplied::Unknown, ..error })
            }
            Progress::Working(why) => {
                let reason =
                    format!("era {era} has started, but its manager is not running yet: {why}");
                Err(Error::unknown(ErrorKind::NotReady { reason }))
            }
        }
    }

    /// Resumes an unfinished adoption that this node coordinates, in the background. Discards it if it was superseded.
    pub(crate) fn resume(self: &Arc<Self>) {
        let Some(adoption) =
            self.local.data_dir.lock().adoption().filter(|it| it.maker == self.local.info.id.0)
        else {
            return;
        };
        let epoch = epoch_of(&adoption);
        if self.replicas.fences.epoch() > epoch {
            return self.discard(&adoption);
        }
        if adoption.state.as_ref().is_some_and(|state| self.is_manager_running(epoch, state)) {
            return;
        }
        tracing::info!(era = adoption.era, "resuming the adoption");
        let (progress, _) = watch::channel(Progress::Working(String::new()));
        let task = Arc::clone(self).run_adoption(adoption, progress, Origin::Resumed);
        self.local.env.tasks.spawn("adoption", OnEnd::Ignore, task);
    }

    /// Retries an adoption until its manager is running, a later adoption supersedes it, or the node stops.
    async fn run_adoption(
        self: Arc<Self>,
        mut adoption: v1::Adoption,
        progress: watch::Sender<Progress>,
        origin: Origin,
    ) {
        let era = adoption.era;
        let mut adopted = None;
        while !self.local.env.tasks.is_stopping() {
            let step = Box::pin(self.try_advance(&mut adoption, &mut adopted, origin)).await;
            match step {
                Ok(true) => {
                    tracing::info!(era, "the new manager is running");
                    progress.send_replace(Progress::Done(adopted));
                    return;
                }
                Ok(false) => {
                    let why =
                        "waiting for the new manager to elect a leader and send its routing table"
                            .to_owned();
                    progress.send_replace(Progress::Working(why));
                }
                Err(AttemptError::Retryable(error)) => {
                    tracing::info!(era, %error, "the adoption is incomplete; retrying");
                    progress.send_replace(Progress::Working(error.to_string()));
                }
                Err(AttemptError::Fatal(error)) => {
                    tracing::warn!(era, %error, "the adoption was aborted without creating a manager; run it again");
                    self.discard(&adoption);
                    progress.send_replace(Progress::Failed(error));
                    return;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Attempts adoption steps 3 to 6 (see the module docs), and returns whether the new manager is running.
    /// Idempotent.
    async fn try_advance(
        &self,
        adoption: &mut v1::Adoption,
        adopted: &mut Option<Box<v1::AdoptNodesReply>>,
        origin: Origin,
    ) -> Result<bool, AttemptError> {
        let epoch = epoch_of(adoption);
        if origin == Origin::Resumed {
            let replies =
                Box::pin(survey_all(&self.local, &self.view.book, &adoption.peers, None)).await?;
            reject_if_superseded(&replies, epoch)?;
        }
        self.replicas.observe_epoch(epoch).await?;
        if adoption.state.is_none() {
            let replies =
                Box::pin(survey_all(&self.local, &self.view.book, &adoption.peers, Some(epoch)))
                    .await?;
            let reports = reports_of(&replies)?;
            let from = adoption.from.as_ref();
            let state = state_of(&reports, from, epoch, adoption.replication)
                .map_err(|error| AttemptError::Fatal(rejection(&error)))?;
            check_majority(&state, adoption.forced)?;
            *adopted = Some(Box::new(reply_of(&reports, from, &state)));
            let complete = v1::Adoption { state: Some(state), ..adoption.clone() };
            store(&self.local, &complete)?;
            *adoption = complete;
        }
        let Some(state) = &adoption.state else { return Ok(false) };
        if self.is_manager_running(epoch, state) {
            return Ok(true);
        }
        Box::pin(self.appoint_all(adoption, state)).await?;
        let mut tables = self.view.tables.watch();
        let is_new = |table: &Option<Arc<RoutingTable>>| {
            table.as_ref().is_some_and(|table| table.version.0 >= state.table_version)
        };
        let held = async { tables.wait_for(is_new).await.is_ok() };
        let is_held = tokio::time::timeout(RETRY_DELAY, held).await.unwrap_or(false);
        // Check the epoch too, because another manager's table may have an equally high version.
        Ok(is_held && self.is_manager_running(epoch, state))
    }

    async fn appoint_all(
        &self,
        adoption: &v1::Adoption,
        state: &v1::ManagerState,
    ) -> Result<(), AttemptError> {
        let members = state.manager.as_ref().map(|group| group.members.clone()).unwrap_or_default();
        // Appoint the member that initialises the group last, because the others must exist to vote for it.
        for member in members.iter().rev() {
            let id = member.node;
            let record = state.node(id);
            let current = self.view.book.find(NodeId(id)).map(|info| info.peer_addr);
            let known = || Some(record?.info.as_ref()?.peer_addr.clone());
            let Some(addr) = current.or_else(known) else {
                return Err(AttemptError::Retryable(Error::not_ready(format!(
                    "no address of node {id} is known"
                ))));
            };
            let request = v1::AppointRequest {
                adoption: Some(adoption.clone()),
                node: id,
                incarnation: record.map_or(0, |record| record.incarnation),
            };
            let order: Rpc<v1::AppointReply> =
                Box::new(|mut client| Box::pin(async move { client.appoint(request).await }));
            match call(&self.local.env, &addr, COMMAND_TIMEOUT, order).await {
                Ok(v1::AppointReply {}) => {}
                Err(CallError::Unreachable(why)) => {
                    return Err(AttemptError::Retryable(Error::not_ready(why)));
                }
                Err(CallError::Rejected(error)) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns whether this node has received a routing table from the new manager. Earlier managers never issue table
    /// versions that high.
    fn is_manager_running(&self, epoch: ManagerEpoch, state: &v1::ManagerState) -> bool {
        self.replicas.fences.epoch() == epoch && self.view.tables.version().0 >= state.table_version
    }

    /// Deletes the file of a failed adoption, unless a newer adoption has replaced it.
    fn discard(&self, adoption: &v1::Adoption) {
        let is_same = |it: &v1::Adoption| epoch_of(it) == epoch_of(adoption);
        if !self.local.data_dir.lock().adoption().as_ref().is_some_and(is_same) {
            return;
        }
        if let Err(error) = self.local.data_dir.lock().remove_adoption() {
            // The next start resumes the adoption, fails again, and retries the deletion.
            tracing::info!(%error, "failed to delete the file of an aborted adoption");
        }
    }
}

/// Builds the new manager's state. `replication` overrides the replication factor derived from `reports` and `from`.
fn state_of(
    reports: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
    epoch: ManagerEpoch,
    replication: Option<u32>,
) -> Result<v1::ManagerState, AdoptError> {
    let state = adopt(reports, from, epoch.era, epoch.incarnation)?;
    let replication = replication.unwrap_or(state.replication);
    Ok(v1::ManagerState { replication, ..state })
}

/// Builds the new manager's state with a random incarnation (id prefix) that no existing id uses.
fn build_initial_state(
    env: &Env,
    reports: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
    (era, replication): (u64, Option<u32>),
) -> Result<v1::ManagerState, Error> {
    let mut last = AdoptError::NoResponse;
    for _ in 0..MAX_INCARNATION_ATTEMPTS {
        let epoch = ManagerEpoch { era, incarnation: bootstrap::random_incarnation(env) };
        match state_of(reports, from, epoch, replication) {
            Ok(state) => return Ok(state),
            Err(error @ AdoptError::Incarnation(_)) => last = error,
            Err(error) => return Err(rejection(&error)),
        }
    }
    Err(rejection(&last))
}

fn reply_of(
    reports: &[NodeSurvey],
    from: Option<&v1::ManagerState>,
    state: &v1::ManagerState,
) -> v1::AdoptNodesReply {
    let Report { orphans, taken, overruled } = report(reports, from, state);
    let ids = |wanted: v1::NodeState| {
        let nodes = state.nodes.iter().filter(|node| node.state() == wanted);
        nodes.map(id_of).collect::<Vec<u32>>()
    };
    let count = |many: usize| u32::try_from(many).unwrap_or(u32::MAX);
    let to_wire =
        |it: Orphan| v1::StrayReplica { group: it.group, replica: it.replica, node: it.node };
    v1::AdoptNodesReply {
        cluster_id: state.cluster_id.clone(),
        era_before: reports.iter().map(|report| report.heartbeat.era).max().unwrap_or(0),
        era: state.era,
        nodes: ids(v1::NodeState::Up),
        silent: ids(v1::NodeState::Down),
        unknown: Vec::new(),
        groups: count(state.groups.len()),
        shards: count(state.shards.len()),
        strays: orphans.into_iter().map(to_wire).collect(),
        manager: state.manager.as_ref().map(|group| group.members.clone()).unwrap_or_default(),
        taken,
        overruled,
        replication: state.replication,
    }
}

fn reports_of(replies: &BTreeMap<u32, v1::SurveyReply>) -> Result<Vec<NodeSurvey>, Error> {
    let mut reports = Vec::with_capacity(replies.len());
    for reply in replies.values() {
        let Some(heartbeat) = reply.heartbeat.clone() else { continue };
        let table = reply.table.clone().map(RoutingTable::try_from).transpose()?;
        let incarnations = reply.admitted.iter().map(|it| (it.node, it.incarnation)).collect();
        reports.push(NodeSurvey { heartbeat, table, incarnations, policy: reply.policy.clone() });
    }
    Ok(reports)
}
