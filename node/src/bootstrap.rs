//! Bootstraps a new cluster (H5).
//!
//! The node that receives `init` coordinates the bootstrap:
//!
//! 1. It generates the cluster id and the manager incarnation, and persists the plan.
//! 2. Every planned node persists the cluster id and any first access policy ([`access`]), or rejects them.
//! 3. Once all have accepted, the coordinator creates the replicas of the manager group and initialises the group on
//!    exactly one node. The manager takes over from there.
//!
//! Nodes create the initial replicas of the data groups when they receive the first manager's routing tables. Tables
//! from a later era never create replicas ([`crate::control::replicas::creates_initial_replicas`]).
//!
//! A node that joins later looks up the cluster of the nodes in its join list, and persists that cluster id only after
//! the manager admits it (see `discovery`, `choice` and `heartbeat`).
//!
//! Failure: the plan is persisted first and every step is idempotent. A coordinator that crashes resumes at its next
//! start, and a second `init` returns the same cluster.

pub(crate) mod access;
pub(crate) mod adoption;
pub(crate) mod choice;
pub(crate) mod discovery;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_auth::{Authority, Caller};
use annulus_peers::MAX_MACHINE_VERSION;
use annulus_proto::convert::cluster_bytes;
use annulus_proto::v1;
use annulus_raft::GroupSpec;
use annulus_runtime::{Env, OnEnd};
use annulus_shard_manager::{initial_replicas, table_of};
use annulus_types::features::SPLIT_VERSION;
use annulus_types::{
    ClusterId, Error, GroupId, MemberRole, MemberRoute, NodeId, NodeInfo, ReplicaId,
};

use self::discovery::{describe_others, peer, with_timeout};
use crate::control::replicas::{FIRST_ERA, Replicas};
use crate::local::Local;
use crate::store::Store;
use crate::view::{ClusterView, check_cluster};

/// The default number of groups per node in a cluster that cannot split them. It leaves room for nodes to join.
const FIXED_LANES: u32 = 4;

/// Generates the random 21-bit id (incarnation) of a new manager (H5). Never returns 0, which means "unknown".
pub(crate) fn random_incarnation(env: &Env) -> u32 {
    let others = env.random.below((1 << 21) - 1);
    1 + u32::try_from(others).unwrap_or(0)
}

/// Creates a new cluster, as its coordinator or as a member of the first manager group.
pub(crate) struct Bootstrapper {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) store: Store,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) authority: Arc<Authority>,
}

impl Bootstrapper {
    /// Creates the cluster, or returns the one that this node already belongs to. With an `admin`, access control must
    /// be on in either case.
    pub(crate) async fn init(
        &self,
        request: &v1::InitRequest,
        admin: Option<&Caller>,
    ) -> Result<v1::InitReply, Error> {
        let plan = {
            let _change_guard = self.replicas.change_lock.lock().await;
            let identity = self.local.data_dir.lock().identity();
            let unfinished =
                self.local.data_dir.lock().plan().filter(|_| self.view.tables.current().is_none());
            if let Some(plan) = unfinished {
                if admin.is_some() {
                    access::check_plan(&plan)?;
                }
                // Resume a bootstrap that an earlier, possibly interrupted, call started.
                drop(_change_guard);
                self.execute_plan(&plan).await?;
                return Ok(v1::InitReply { cluster_id: plan.cluster_id, created: false });
            }
            if !identity.cluster.is_unset() {
                if admin.is_some() {
                    access::check_enabled(self.local.info.id, &self.authority)?;
                }
                let cluster_id = cluster_bytes(identity.cluster);
                return Ok(v1::InitReply { cluster_id, created: false });
            }
            let plan = self.build_plan(request, admin).await?;
            self.store_plan(&plan)?;
            plan
        };
        self.execute_plan(&plan).await?;
        Ok(v1::InitReply { cluster_id: plan.cluster_id, created: true })
    }

    async fn build_plan(
        &self,
        request: &v1::InitRequest,
        admin: Option<&Caller>,
    ) -> Result<v1::Plan, Error> {
        if admin.is_some() {
            access::check_node(self.local.info.id.0, Some(self.local.options.auth.requires_tls))?;
        }
        let or = |value, default| if value == 0 { default } else { value };
        let own = v1::PlannedNode {
            info: Some((&self.local.info).into()),
            incarnation: self.local.data_dir.lock().identity().incarnation,
        };
        let mut nodes = BTreeMap::from([(self.local.info.id.0, own)]);
        let newest = u32::from(MAX_MACHINE_VERSION);
        let mut machine_version = or(request.max_machine_version, newest).min(newest);
        let mut can_split = self.store.engine.is_crash_safe() || !self.local.info.storage;
        for reply in describe_others(&self.local).await? {
            let Some(info) = reply.info else {
                return Err(Error::not_ready("a node in the join list did not report its id"));
            };
            if admin.is_some() {
                access::check_node(info.id, reply.requires_tls)?;
            }
            // Older releases report 0, so a cluster that includes one starts at version 1.
            machine_version = machine_version.min(reply.machine_version);
            can_split &= reply.can_split || !info.storage;
            let id = info.id;
            let planned = v1::PlannedNode { info: Some(info), incarnation: reply.incarnation };
            let duplicate = nodes
                .insert(id, planned.clone())
                .filter(|duplicate| duplicate.incarnation != planned.incarnation);
            if duplicate.is_some() {
                return Err(Error::bad_request(
                    "join",
                    format!("two nodes have id {id}; change one"),
                ));
            }
        }
        let growth = request.lanes == 0 && can_split && machine_version >= u32::from(SPLIT_VERSION);
        let mut plan = v1::Plan {
            cluster_id: cluster_bytes(ClusterId(self.local.env.random.identity())),
            era: FIRST_ERA,
            incarnation: random_incarnation(&self.local.env),
            shards: or(request.shards, 128),
            lanes: or(request.lanes, if growth { 1 } else { FIXED_LANES }),
            replication: or(request.replication, 3),
            nodes: nodes.into_values().collect(),
            machine_version,
            growth,
            auth: None,
        };
        if let Some(admin) = admin {
            access::secure(&mut plan, admin)?;
        }
        // Validate the settings first: a persisted plan with invalid settings could never finish.
        table_of(&plan).map_err(|error| Error::bad_request("settings", error.to_string()))?;
        Ok(plan)
    }

    /// Assigns the planned nodes to the cluster and creates the manager group (bootstrap steps 2 and 3). Idempotent.
    async fn execute_plan(&self, plan: &v1::Plan) -> Result<(), Error> {
        let nodes: Vec<NodeInfo> = plan
            .nodes
            .iter()
            .filter_map(|planned| planned.info.clone())
            .map(NodeInfo::from)
            .collect();
        for info in &nodes {
            let mut client = peer(&self.local.env, &info.peer_addr).await?;
            let request = v1::AdoptRequest {
                cluster_id: plan.cluster_id.clone(),
                founder: self.local.info.id.0,
                policy: plan.auth.as_ref().and_then(|auth| auth.policy.clone()),
            };
            with_timeout(&info.peer_addr, client.adopt(request)).await?;
        }
        let managers: Vec<NodeId> =
            nodes.iter().filter(|info| info.manager).map(|info| info.id).collect();
        let replicas = initial_replicas(plan.incarnation, &managers);
        let members: Vec<v1::MemberRoute> = replicas
            .iter()
            .map(|(replica, node)| {
                let role = MemberRole::Voter;
                v1::MemberRoute::from(&MemberRoute { node: *node, replica: *replica, role })
            })
            .collect();
        // Create the replica that initialises the group last, because the others must exist to vote for it.
        for (position, (replica, member)) in replicas.iter().enumerate().rev() {
            let Some(info) = nodes.iter().find(|info| info.id == *member) else { continue };
            let mut client = peer(&self.local.env, &info.peer_addr).await?;
            let request = v1::FoundRequest {
                plan: Some(plan.clone()),
                node: member.0,
                replica: replica.0,
                members: members.clone(),
                initialise: position == 0,
            };
            with_timeout(&info.peer_addr, client.found(request)).await?;
        }
        Ok(())
    }

    /// Creates this node's replica of the manager group.
    pub(crate) async fn found(&self, request: v1::FoundRequest) -> Result<(), Error> {
        let Some(plan) = request.plan else { return Err(Error::bad_request("plan", "is missing")) };
        let _change_guard = self.replicas.change_lock.lock().await;
        let host = self.view.joined_host()?;
        check_cluster(&host, &plan.cluster_id)?;
        self.local
            .data_dir
            .lock()
            .check_incarnation(request.node, planned_incarnation(&plan, request.node))?;
        if self.local.data_dir.lock().plan().is_none() {
            self.store_plan(&plan)?;
        }
        for planned in &plan.nodes {
            if let Some(info) = &planned.info {
                self.view.book.record_from_table(&[info.clone().into()]);
            }
        }
        let initial_members = if request.initialise {
            let member = |m: &v1::MemberRoute| (ReplicaId(m.replica), NodeId(m.node));
            request.members.iter().map(member).collect()
        } else {
            BTreeMap::new()
        };
        let spec = GroupSpec {
            group: GroupId::MANAGER,
            replica: ReplicaId(request.replica),
            initial_members,
        };
        self.replicas
            .open_replica(&host, spec)
            .await
            .map_err(|error| Error::not_ready(error.to_string()))?;
        Ok(())
    }

    fn store_plan(&self, plan: &v1::Plan) -> Result<(), Error> {
        let stored = self.local.data_dir.lock().store_plan(plan);
        stored
            .map_err(|error| Error::not_ready(format!("cannot store the bootstrap plan: {error}")))
    }

    /// Resumes an unfinished bootstrap in the background.
    pub(crate) fn resume(self: &Arc<Self>) {
        let Some(plan) = self.local.data_dir.lock().plan() else { return };
        if self.view.tables.current().is_some() {
            return;
        }
        let this = Arc::clone(self);
        self.local.env.tasks.spawn("bootstrap", OnEnd::Ignore, async move {
            let mut ticker = tokio::time::interval(Duration::from_millis(500));
            while this.view.tables.current().is_none() && !this.local.env.tasks.is_stopping() {
                ticker.tick().await;
                if let Err(error) = this.execute_plan(&plan).await {
                    tracing::info!(%error, "the cluster bootstrap is incomplete; retrying");
                }
            }
        });
    }
}

fn planned_incarnation(plan: &v1::Plan, node: u32) -> Option<u64> {
    let named =
        |planned: &&v1::PlannedNode| planned.info.as_ref().is_some_and(|info| info.id == node);
    plan.nodes.iter().find(named).map(|planned| planned.incarnation)
}
