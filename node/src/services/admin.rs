//! The `Admin` service: the birth, a new manager (`adoption`), the state of the cluster, and what operators
//! ask of the manager.
//!
//! Requests that only the manager can answer go to its leader. A tool talks to any node, so a node that
//! does not have the leader passes the request on to the one that has, once: a node that gets it in this
//! way, and does not lead either, says `NotLeader`. The caller's deadline goes with it, and errors come
//! back as they were said. A comparison of replicas goes in the same way to the leader of the group that
//! it is about (`verify`).
//!
//! Failure: when nobody leads, or the leader cannot be reached, the answer says so, and that nothing was
//! changed. A connection that breaks after the request left it leaves the outcome unknown.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::{error_of, header_of, status_of};
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::admin_server::Admin;
use annulus_proto::{Headed, v1};
use annulus_server::deadline::{deadline_of, working_limit};
use annulus_shard_manager::Manager;
use annulus_types::limits::{DEADLINE_DEFAULT, DEADLINE_MOST};
use annulus_types::{Error, ErrorKind, GroupId, NodeId};
use futures_util::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::birth::{self, adoption};
use crate::relay::{is_passed_on, passed_on};
use crate::report::verify;
use crate::{Lead, Node};

/// See the module.
pub(crate) struct AdminService(pub(crate) Arc<Node>);

fn refuse(error: Error) -> Status {
    status_of(&error)
}

fn not_leader(leader: Option<NodeId>) -> Status {
    refuse(Error::refused(ErrorKind::NotLeader { leader }))
}

fn missing(field: &str) -> Error {
    Error::bad_request(field, "is missing")
}

/// What a request asks the manager itself, and what another node is asked for it.
type Here<Q, R> = fn(Arc<Manager>, Q) -> BoxFuture<'static, Result<R, Error>>;
type There<Q, R> =
    fn(AdminClient<Channel>, Request<Q>) -> BoxFuture<'static, Result<Response<R>, Status>>;

/// What a request says beside its message.
struct Asked<Q> {
    message: Q,
    /// For the work here, or for the way to another node and its work.
    limit: Duration,
    is_passed_on: bool,
}

impl AdminService {
    /// Reads a request and judges its header.
    fn open<Q: Headed>(&self, request: Request<Q>) -> Result<Asked<Q>, Status> {
        let whole = deadline_of(request.metadata()).unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MOST);
        let limit = working_limit(whole);
        let is_passed_on = is_passed_on(&request);
        let message = request.into_inner();
        let header = header_of(message.header()).map_err(refuse)?;
        self.0.serving.get(&header).map_err(refuse)?;
        Ok(Asked { message, limit, is_passed_on })
    }

    /// Has a request answered where the manager's leader is.
    async fn at_leader<Q: Headed, R>(
        &self,
        request: Request<Q>,
        here: Here<Q, R>,
        there: There<Q, R>,
    ) -> Result<Response<R>, Status> {
        let asked = self.open(request)?;
        match self.0.lead() {
            Lead::Here(manager) => {
                here(manager, asked.message).await.map(Response::new).map_err(refuse)
            }
            Lead::At(leader) => self.at_node(leader, "the manager", asked, there).await,
            Lead::Unknown => Err(not_leader(None)),
        }
    }

    /// Passes a request on to the node that leads `what`, unless it was passed on already.
    async fn at_node<Q, R>(
        &self,
        leader: NodeId,
        what: &str,
        asked: Asked<Q>,
        there: There<Q, R>,
    ) -> Result<Response<R>, Status> {
        let Asked { message, limit, is_passed_on } = asked;
        if is_passed_on {
            return Err(not_leader(Some(leader)));
        }
        let Some(info) = self.0.book.find(leader) else { return Err(not_leader(Some(leader))) };
        let clock = &self.0.env.clock;
        let began_us = clock.monotonic_us();
        let Ok(Some(client)) = tokio::time::timeout(limit, self.0.admin_at(leader)).await else {
            let addr = info.peer_addr;
            let reason = format!("node {leader} ({addr}), which leads {what}, cannot be reached");
            return Err(refuse(Error::not_ready(reason)));
        };
        let spent = Duration::from_micros(clock.monotonic_us().saturating_sub(began_us));
        let answered = there(client, passed_on(message, limit.saturating_sub(spent))).await;
        // What the transport adds belongs to that connection.
        let answered = answered.map(|response| Response::new(response.into_inner()));
        answered.map_err(|status| refuse(error_of(&status)))
    }
}

/// Makes the methods of [`Admin`] that are answered where the manager's leader is, each from what the manager does.
/// They have the signature that `async_trait` gives to an `async fn`.
macro_rules! of_manager {
    ($($name:ident($request:ident) -> $reply:ident: |$manager:ident, $asked:pat_param| $answer:expr;)+) => {$(
        fn $name<'s, 'f>(
            &'s self,
            request: Request<v1::$request>,
        ) -> BoxFuture<'f, Result<Response<v1::$reply>, Status>>
        where
            's: 'f,
            Self: 'f,
        {
            Box::pin(self.at_leader(
                request,
                |$manager, $asked| Box::pin(async move { $answer }),
                |mut admin, asked| Box::pin(async move { admin.$name(asked).await }),
            ))
        }
    )+};
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn init(
        &self,
        request: Request<v1::InitRequest>,
    ) -> Result<Response<v1::InitReply>, Status> {
        let reply = birth::init(&self.0, request.get_ref()).await;
        reply.map(Response::new).map_err(refuse)
    }

    async fn adopt_nodes(
        &self,
        request: Request<v1::AdoptNodesRequest>,
    ) -> Result<Response<v1::AdoptNodesReply>, Status> {
        let whole = deadline_of(request.metadata()).unwrap_or(DEADLINE_MOST).min(DEADLINE_MOST);
        let (limit, request) = (working_limit(whole), request.into_inner());
        let reply = Box::pin(adoption::adopt_nodes(&self.0, request, limit)).await;
        reply.map(Response::new).map_err(refuse)
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusReply>, Status> {
        let request = request.get_ref();
        let header = header_of(request.header.as_ref()).map_err(refuse)?;
        self.0.serving.get(&header).map_err(refuse)?;
        let reply = Box::pin(self.0.status(request.local)).await;
        reply.map(Response::new).map_err(refuse)
    }

    of_manager! {
        overview(OverviewRequest) -> OverviewReply: |manager, _| manager.overview().await;
        change_node(ChangeNodeRequest) -> ChangeReply: |manager, asked| match asked.change {
            Some(change) => manager.change_node(change, asked.dry_run).await,
            None => Err(missing("change")),
        };
        get_settings(GetSettingsRequest) -> ClusterSettings: |manager, _| manager.settings().await;
        change_settings(ChangeSettingsRequest) -> ChangeReply: |manager, asked| match asked.settings {
            Some(settings) => manager.change_settings(settings, asked.dry_run).await,
            None => Err(missing("settings")),
        };
        plan_rebalance(PlanRebalanceRequest) -> RebalancePlan: |manager, _| manager.plan().await;
        apply_rebalance(ApplyRebalanceRequest) -> ChangeReply: |manager, asked| {
            manager.apply_plan(asked.plan, asked.dry_run).await
        };
        pause_rebalance(PauseRebalanceRequest) -> ChangeReply: |manager, asked| {
            let settings = v1::SettingsChange { paused: Some(asked.paused), ..Default::default() };
            manager.change_settings(settings, asked.dry_run).await
        };
        list_moves(ListMovesRequest) -> ListMovesReply: |manager, asked| {
            manager.moves(asked.ended).await.map(|moves| v1::ListMovesReply { moves })
        };
        cancel_move(CancelMoveRequest) -> ChangeReply: |manager, asked| {
            manager.cancel_move(asked.id, asked.dry_run).await
        };
        move_leader(MoveLeaderRequest) -> ChangeReply: |manager, asked| {
            manager.move_leader(asked.group, asked.node, asked.dry_run).await
        };
        balance_leaders(BalanceLeadersRequest) -> ChangeReply: |manager, asked| {
            manager.balance_leaders(asked.dry_run).await
        };
        export_manager(ExportManagerRequest) -> ExportManagerReply: |manager, _| {
            manager.export().await.map(|state| v1::ExportManagerReply { state })
        };
        explain(ExplainRequest) -> ExplainReply: |manager, asked| manager.explain(asked.about).await;
    }

    async fn verify(
        &self,
        request: Request<v1::VerifyRequest>,
    ) -> Result<Response<v1::VerifyReply>, Status> {
        let asked = self.open(request)?;
        let id = GroupId(asked.message.group);
        match self.0.leader_of(id).map_err(refuse)? {
            verify::Leader::Here(group) => {
                let compared = Box::pin(group.verify_voters(asked.limit)).await;
                let compared = compared.map_err(refuse)?;
                Ok(Response::new(verify::reply_of(&compared)))
            }
            verify::Leader::At(leader) => {
                let there: There<v1::VerifyRequest, v1::VerifyReply> =
                    |mut admin, asked| Box::pin(async move { admin.verify(asked).await });
                self.at_node(leader, &format!("group {id}"), asked, there).await
            }
            verify::Leader::Unknown => Err(not_leader(None)),
        }
    }
}
