//! The `Admin` service: bootstrap, adoption, cluster status, and operator requests to the manager.
//!
//! Tools can connect to any node, so requests for the manager are forwarded to its leader. A request is forwarded at
//! most once: if the second node is not the leader either, it returns `NotLeader`. The deadline is propagated, and
//! errors are returned unchanged. A replica comparison is forwarded in the same way to the leader of its group (see
//! `verify`), but the first node follows one redirect.
//!
//! Failure: if there is no leader or it is unreachable, the error states that nothing was applied. If the connection
//! breaks after the request was sent, the outcome is unknown.

mod access;

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::{Authority, Caller};
use annulus_proto::convert::{error_of, header_of, status_of};
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::admin_server::Admin;
use annulus_proto::{AdminRequest, v1};
use annulus_server::deadline::{deadline_of, working_limit};
use annulus_shard_manager::Manager;
use annulus_types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE, MAX_VERIFY_DEADLINE};
use annulus_types::{Error, ErrorKind, GroupId, NodeId};
use futures_util::future::BoxFuture;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use self::access::Permit;
use crate::bootstrap::Bootstrapper;
use crate::bootstrap::adoption::Adopter;
use crate::forwarding::{forwarded_request, is_forwarded};
use crate::lost_nodes;
use crate::report::diagnostics::Diagnostics;
use crate::report::history::Recorder;
use crate::report::status::StatusReporter;
use crate::report::verify;
use crate::view::{ClusterView, ManagerLeader};

pub(crate) struct AdminService {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) bootstrap: Arc<Bootstrapper>,
    pub(crate) adoption: Arc<Adopter>,
    pub(crate) status: Arc<StatusReporter>,
    pub(crate) diagnostics: Arc<Diagnostics>,
    pub(crate) recorder: Arc<Recorder>,
}

fn to_status(error: Error) -> Status {
    annulus_runtime::logging::log_failure("admin", &error);
    status_of(&error)
}

fn not_leader(leader: Option<NodeId>) -> Status {
    to_status(Error::refused(ErrorKind::NotLeader { leader }))
}

fn missing(field: &str) -> Error {
    Error::bad_request(field, "is missing")
}

fn audit_detail(change: Option<String>, dry_run: bool) -> String {
    format!("{}{}", if dry_run { "dry run: " } else { "" }, change.unwrap_or_default())
}

/// A request handler that runs on the local manager. [`RemoteHandler`] is its counterpart for forwarding.
type LocalHandler<Q, R> = fn(Arc<Manager>, Q, Caller) -> BoxFuture<'static, Result<R, Error>>;
type RemoteHandler<Q, R> =
    fn(AdminClient<Channel>, Request<Q>) -> BoxFuture<'static, Result<Response<R>, Status>>;

/// An authorized request, without its message.
struct Call {
    /// The time available for handling the request, including any forwarding.
    limit: Duration,
    was_forwarded: bool,
    permit: Permit,
}

/// The place where a request for the manager runs.
enum Target {
    Local(Arc<Manager>),
    Remote(Box<Relay>),
}

/// A connection over which one request is forwarded.
struct Relay {
    client: AdminClient<Channel>,
    limit: Duration,
    on_behalf_of: String,
}

impl Relay {
    async fn send<Q: AdminRequest, R>(
        self,
        mut message: Q,
        remote: RemoteHandler<Q, R>,
    ) -> Result<R, Status> {
        let header = message.header().cloned().unwrap_or_default();
        message.set_header(v1::RequestHeader { on_behalf_of: self.on_behalf_of, ..header });
        let result = remote(self.client, forwarded_request(message, self.limit)).await;
        // Drop the response metadata, which belongs to the other connection.
        result.map(Response::into_inner).map_err(|status| to_status(error_of(&status)))
    }
}

// The compiler copies the generic methods for each RPC, so they leave all the work to the others.
impl AdminService {
    /// Authorizes a request, and validates its header.
    fn open<Q: AdminRequest>(&self, method: &str, request: &Request<Q>) -> Result<Call, Status> {
        let header = request.get_ref().header();
        let permit = Permit::check(method, request.extensions(), header)?;
        self.admit(permit, request.metadata(), header)
    }

    fn admit(
        &self,
        permit: Permit,
        metadata: &MetadataMap,
        header: Option<&v1::RequestHeader>,
    ) -> Result<Call, Status> {
        let timeout = deadline_of(metadata).unwrap_or(DEFAULT_DEADLINE).min(MAX_DEADLINE);
        let header = header_of(header).map_err(to_status)?;
        self.view.serving.get(&header).map_err(to_status)?;
        Ok(Call { limit: working_limit(timeout), was_forwarded: is_forwarded(metadata), permit })
    }

    /// Handles a request locally if this node is the manager's leader, and forwards it otherwise. `detail` describes
    /// the request in the audit log.
    ///
    /// The future is boxed here, so that the compiler proves only once that it is `Send`. That proof takes seconds.
    fn on_manager_leader<Q: AdminRequest + Send + 'static, R: Send + 'static>(
        &self,
        (method, detail): (&'static str, String),
        request: Request<Q>,
        local: LocalHandler<Q, R>,
        remote: RemoteHandler<Q, R>,
    ) -> BoxFuture<'_, Result<Response<R>, Status>> {
        Box::pin(async move {
            let call = self.open(method, &request)?;
            let message = request.into_inner();
            let audit = call.permit.begin_audit(detail);
            let result = match Box::pin(self.find_manager(&call)).await {
                Ok(Target::Local(manager)) => {
                    local(manager, message, call.permit.caller.clone()).await.map_err(to_status)
                }
                Ok(Target::Remote(relay)) => relay.send(message, remote).await,
                Err(status) => Err(status),
            };
            audit.end(result.as_ref().err());
            result.map(Response::new)
        })
    }

    async fn find_manager(&self, call: &Call) -> Result<Target, Status> {
        match self.view.manager_leader() {
            ManagerLeader::Here(manager) => Ok(Target::Local(manager)),
            ManagerLeader::At(leader) => {
                let relay = self.relay_to(leader, "the manager", call).await?;
                Ok(Target::Remote(Box::new(relay)))
            }
            ManagerLeader::Unknown => Err(not_leader(None)),
        }
    }

    /// Connects to `leader`, unless the request was already forwarded. `what` names the group for error messages.
    async fn relay_to(&self, leader: NodeId, what: &str, call: &Call) -> Result<Relay, Status> {
        if call.was_forwarded {
            return Err(not_leader(Some(leader)));
        }
        let Some(info) = self.view.book.find(leader) else { return Err(not_leader(Some(leader))) };
        let clock = &self.view.local.env.clock;
        let started_us = clock.monotonic_us();
        let connecting = tokio::time::timeout(call.limit, self.view.connect_admin(leader));
        let Ok(Some(client)) = connecting.await else {
            let addr = info.peer_addr;
            let own = self.view.local.info.id;
            let reason = format!(
                "node {own} cannot reach node {leader} ({addr}), the last known leader of {what}; try another node, \
                 and run `kvctl doctor`"
            );
            return Err(to_status(Error::not_ready(reason)));
        };
        let spent = Duration::from_micros(clock.monotonic_us().saturating_sub(started_us));
        let on_behalf_of = call.permit.caller.forwarded_as();
        Ok(Relay { client, limit: call.limit.saturating_sub(spent), on_behalf_of })
    }
}

/// Generates the [`Admin`] methods that run on the manager's leader, each from one manager call. They have the
/// signature that `async_trait` produces for an `async fn`.
macro_rules! manager_methods {
    ($($name:ident($request:ident) -> $reply:ident: |$manager:ident, $parsed:pat_param| $body:expr;)+) => {$(
        fn $name<'s, 'f>(
            &'s self,
            request: Request<v1::$request>,
        ) -> BoxFuture<'f, Result<Response<v1::$reply>, Status>>
        where
            's: 'f,
            Self: 'f,
        {
            let mut arguments = request.get_ref().to_owned();
            arguments.header = None;
            self.on_manager_leader(
                (stringify!($request).trim_end_matches("Request"), format!("{arguments:?}")),
                request,
                |$manager, $parsed, _| Box::pin(async move { $body }),
                |mut admin, parsed| Box::pin(async move { admin.$name(parsed).await }),
            )
        }
    )+};
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn init(
        &self,
        request: Request<v1::InitRequest>,
    ) -> Result<Response<v1::InitReply>, Status> {
        let permit = Permit::check("Init", request.extensions(), None)?;
        let request = request.get_ref();
        let work = async { self.bootstrap.init(request, None).await.map_err(to_status) };
        permit.audit(format!("{request:?}"), Box::pin(work)).await.map(Response::new)
    }

    async fn init_with_auth(
        &self,
        request: Request<v1::InitRequest>,
    ) -> Result<Response<v1::InitReply>, Status> {
        let permit = Permit::check("InitWithAuth", request.extensions(), None)?;
        let (request, admin) = (request.get_ref(), Some(&permit.caller));
        let work = async { self.bootstrap.init(request, admin).await.map_err(to_status) };
        permit.audit(format!("{request:?}"), Box::pin(work)).await.map(Response::new)
    }

    async fn adopt_nodes(
        &self,
        request: Request<v1::AdoptNodesRequest>,
    ) -> Result<Response<v1::AdoptNodesReply>, Status> {
        let permit = Permit::check("AdoptNodes", request.extensions(), None)?;
        let timeout = deadline_of(request.metadata()).unwrap_or(MAX_DEADLINE).min(MAX_DEADLINE);
        let (limit, request) = (working_limit(timeout), request.into_inner());
        let v1::AdoptNodesRequest { dry_run, force, from, .. } = &request;
        let detail = format!("dry_run={dry_run} force={force} from_export={}", !from.is_empty());
        let adopting = Box::pin(self.adoption.adopt_nodes(request, limit));
        permit.audit(detail, async { adopting.await.map_err(to_status) }).await.map(Response::new)
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusReply>, Status> {
        Permit::check("Status", request.extensions(), request.get_ref().header.as_ref())?;
        let deadline = deadline_of(request.metadata());
        let request = request.get_ref();
        let header = header_of(request.header.as_ref()).map_err(to_status)?;
        self.view.serving.get(&header).map_err(to_status)?;
        let reply = Box::pin(self.status.collect_within(request.local, deadline)).await;
        reply.map(Response::new).map_err(to_status)
    }

    async fn diagnostics(
        &self,
        request: Request<v1::DiagnosticsRequest>,
    ) -> Result<Response<v1::DiagnosticsReply>, Status> {
        self.open("Diagnostics", &request)?;
        Box::pin(self.diagnostics.collect(request.get_ref()))
            .await
            .map(Response::new)
            .map_err(to_status)
    }

    async fn hot(
        &self,
        request: Request<v1::HotRequest>,
    ) -> Result<Response<v1::HotReply>, Status> {
        let call = self.open("Hot", &request)?;
        let reply = Box::pin(self.diagnostics.hot(request.get_ref(), &call.permit.caller)).await;
        reply.map(Response::new).map_err(to_status)
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryReply>, Status> {
        self.open("History", &request)?;
        Ok(Response::new(self.recorder.own_history()))
    }

    manager_methods! {
        overview(OverviewRequest) -> OverviewReply: |manager, _| manager.overview().await;
        change_node(ChangeNodeRequest) -> ChangeReply: |manager, parsed| match (parsed.change, parsed.surplus) {
            (Some(change), None) => manager.change_node(change, parsed.dry_run).await,
            (None, Some(surplus)) => manager.set_surplus(surplus, parsed.dry_run).await,
            (Some(_), Some(_)) => Err(Error::bad_request("surplus", "cannot be combined with `change`")),
            (None, None) => Err(missing("change")),
        };
        get_settings(GetSettingsRequest) -> ClusterSettings: |manager, _| manager.settings().await;
        change_settings(ChangeSettingsRequest) -> ChangeReply: |manager, parsed| match parsed.settings {
            Some(settings) => manager.change_settings(settings, parsed.dry_run).await,
            None => Err(missing("settings")),
        };
        get_placement(GetPlacementRequest) -> PlacementSettings: |manager, _| manager.placement().await;
        change_placement(ChangePlacementRequest) -> ChangePlacementReply: |manager, parsed| match parsed.change {
            Some(change) => manager.change_placement(change, parsed.dry_run).await,
            None => Err(missing("change")),
        };
        get_quotas(GetQuotasRequest) -> QuotaStatus: |manager, _| manager.quota_status().await;
        plan_rebalance(PlanRebalanceRequest) -> RebalancePlan: |manager, _| manager.plan().await;
        apply_rebalance(ApplyRebalanceRequest) -> ChangeReply: |manager, parsed| {
            manager.apply_plan(parsed.plan, parsed.dry_run).await
        };
        pause_rebalance(PauseRebalanceRequest) -> ChangeReply: |manager, parsed| {
            let settings = v1::SettingsChange { paused: Some(parsed.paused), ..Default::default() };
            manager.change_settings(settings, parsed.dry_run).await
        };
        list_moves(ListMovesRequest) -> ListMovesReply: |manager, parsed| {
            manager.moves(parsed.ended).await.map(|moves| v1::ListMovesReply { moves })
        };
        cancel_move(CancelMoveRequest) -> ChangeReply: |manager, parsed| {
            manager.cancel_move(parsed.id, parsed.dry_run).await
        };
        move_leader(MoveLeaderRequest) -> ChangeReply: |manager, parsed| {
            manager.move_leader(parsed.group, parsed.node, parsed.dry_run).await
        };
        balance_leaders(BalanceLeadersRequest) -> ChangeReply: |manager, parsed| {
            manager.balance_leaders(parsed.dry_run).await
        };
        export_manager(ExportManagerRequest) -> ExportManagerReply: |manager, _| {
            manager.export().await.map(|state| v1::ExportManagerReply { state })
        };
        explain(ExplainRequest) -> ExplainReply: |manager, parsed| manager.explain(parsed.about).await;
        add_note(AddNoteRequest) -> ChangeReply: |manager, parsed| manager.add_note(parsed.what, parsed.why).await;
        finish_upgrade(FinishUpgradeRequest) -> UpgradeStatus: |manager, _| manager.finish_upgrade().await;
        get_growth(GetGrowthRequest) -> GrowthStatus: |manager, _| manager.growth().await;
        change_growth(ChangeGrowthRequest) -> ChangeReply: |manager, parsed|
        match (parsed.settings, parsed.merge_after_ms, parsed.balance) {
            (Some(settings), None, None) => manager.change_growth(settings, parsed.dry_run).await,
            (None, Some(ms), None) => manager.set_merge_after(ms, parsed.dry_run).await,
            (None, None, Some(change)) => manager.change_balance(change, parsed.dry_run).await,
            (None, None, None) => Err(missing("settings")),
            (_, _, None) => {
                Err(Error::bad_request("merge_after_ms", "cannot be combined with `settings`; send two requests"))
            }
            _ => Err(Error::bad_request("balance", "cannot be combined with another change; send two requests")),
        };
        what_if(WhatIfRequest) -> WhatIfReply: |manager, parsed| manager.what_if(parsed).await;
    }

    async fn recover(
        &self,
        request: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverReply>, Status> {
        let call = self.open("Recover", &request)?;
        let message = request.into_inner();
        let detail = format!("{:?}", v1::RecoverRequest { header: None, ..message.clone() });
        let recovering = Box::pin(self.recover_groups(&call, message));
        call.permit.audit(detail, recovering).await.map(Response::new)
    }

    async fn get_auth(
        &self,
        request: Request<v1::GetAuthRequest>,
    ) -> Result<Response<v1::AuthStatus>, Status> {
        let from_manager = self.on_manager_leader(
            ("GetAuth", String::new()),
            request,
            |manager, _, _| Box::pin(async move { manager.auth_status().await }),
            |mut admin, parsed| Box::pin(async move { admin.get_auth(parsed).await }),
        );
        let mut reply = from_manager.await?;
        self.authority.add_privileged_names(reply.get_mut());
        Ok(reply)
    }

    async fn change_auth(
        &self,
        request: Request<v1::ChangeAuthRequest>,
    ) -> Result<Response<v1::AuthStatus>, Status> {
        let v1::ChangeAuthRequest { change, dry_run, .. } = request.get_ref();
        let change = change.as_ref().and_then(|it| it.change.as_ref()).map(annulus_auth::describe);
        let detail = audit_detail(change, *dry_run);
        let local: LocalHandler<v1::ChangeAuthRequest, v1::AuthStatus> =
            |manager, parsed, caller| {
                Box::pin(async move {
                    let change =
                        parsed.change.and_then(|it| it.change).ok_or_else(|| missing("change"))?;
                    manager.change_auth(change, parsed.dry_run, caller.is_admin()).await
                })
            };
        let remote: RemoteHandler<v1::ChangeAuthRequest, v1::AuthStatus> =
            |mut admin, parsed| Box::pin(async move { admin.change_auth(parsed).await });
        let mut reply =
            self.on_manager_leader(("ChangeAuth", detail), request, local, remote).await?;
        self.authority.add_privileged_names(reply.get_mut());
        Ok(reply)
    }

    async fn change_quota(
        &self,
        request: Request<v1::ChangeQuotaRequest>,
    ) -> Result<Response<v1::QuotaStatus>, Status> {
        let v1::ChangeQuotaRequest { change, dry_run, .. } = request.get_ref();
        let change = change.as_ref().and_then(|it| it.change.as_ref());
        let detail = audit_detail(change.map(annulus_auth::quota::describe), *dry_run);
        let local: LocalHandler<v1::ChangeQuotaRequest, v1::QuotaStatus> = |manager, parsed, _| {
            Box::pin(async move {
                let change =
                    parsed.change.and_then(|it| it.change).ok_or_else(|| missing("change"))?;
                manager.change_quota(change, parsed.dry_run).await
            })
        };
        let remote: RemoteHandler<v1::ChangeQuotaRequest, v1::QuotaStatus> =
            |mut admin, parsed| Box::pin(async move { admin.change_quota(parsed).await });
        self.on_manager_leader(("ChangeQuota", detail), request, local, remote).await
    }

    async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIReply>, Status> {
        let Call { permit, .. } = self.open("WhoAmI", &request)?;
        let message = request.into_inner();
        let declared = message.declaration.is_some();
        if let Some(declaration) = message.declaration {
            permit.caller.declare(declaration).map_err(to_status)?;
        }
        let mut reply = permit.caller.who_am_i().map_err(to_status)?;
        if let Some(serving) = self.view.serving.peek() {
            reply.quotas = serving.quotas.of_caller(&reply);
            reply.knows_quotas = true;
        }
        Ok(Response::new(v1::WhoAmIReply { declared, ..reply }))
    }

    async fn get_upgrade(
        &self,
        request: Request<v1::GetUpgradeRequest>,
    ) -> Result<Response<v1::UpgradeStatus>, Status> {
        let from_manager = self.on_manager_leader(
            ("GetUpgrade", String::new()),
            request,
            |manager, _, _| Box::pin(async move { manager.upgrade_status().await }),
            |mut admin, parsed| Box::pin(async move { admin.get_upgrade(parsed).await }),
        );
        match from_manager.await {
            // The manager's leader still runs an older release.
            Err(status) if status.code() == Code::Unimplemented => {
                self.status.upgrade_status_from_links().map(Response::new).ok_or(status)
            }
            reply => reply,
        }
    }

    async fn verify(
        &self,
        request: Request<v1::VerifyRequest>,
    ) -> Result<Response<v1::VerifyReply>, Status> {
        let mut call = self.open("Verify", &request)?;
        if let Some(timeout) = deadline_of(request.metadata()) {
            call.limit = working_limit(timeout.min(MAX_VERIFY_DEADLINE));
        }
        let message = request.into_inner();
        let detail = format!("group {}", message.group);
        let verifying = Box::pin(self.verify_group(&call, message));
        call.permit.audit(detail, verifying).await.map(Response::new)
    }
}

impl AdminService {
    async fn recover_groups(
        &self,
        call: &Call,
        message: v1::RecoverRequest,
    ) -> Result<v1::RecoverReply, Status> {
        match Box::pin(self.find_manager(call)).await? {
            Target::Local(manager) => {
                let env = &self.view.local.env;
                lost_nodes::recover(env, &manager, message, call.limit).await.map_err(to_status)
            }
            Target::Remote(relay) => {
                let remote: RemoteHandler<v1::RecoverRequest, v1::RecoverReply> =
                    |mut admin, parsed| Box::pin(async move { admin.recover(parsed).await });
                relay.send(message, remote).await
            }
        }
    }

    async fn verify_group(
        &self,
        call: &Call,
        message: v1::VerifyRequest,
    ) -> Result<v1::VerifyReply, Status> {
        let id = GroupId(message.group);
        match self.view.leader_of(id).map_err(to_status)? {
            verify::Leader::Here(group) => {
                let compared = Box::pin(group.verify_voters(call.limit)).await;
                let compared = compared.map_err(to_status)?;
                Ok(verify::reply_of(&compared))
            }
            verify::Leader::At(leader) => {
                let remote: RemoteHandler<v1::VerifyRequest, v1::VerifyReply> =
                    |mut admin, parsed| Box::pin(async move { admin.verify(parsed).await });
                let group = format!("group {id}");
                let clock = &self.view.local.env.clock;
                let started_us = clock.monotonic_us();
                let relay = self.relay_to(leader, &group, call).await?;
                let result = relay.send(message.clone(), remote).await;
                // A node that does not hear the group's leader can only guess, and would guess the same next time.
                let refusal = result.as_ref().err().map(|status| error_of(status).kind);
                let Some(ErrorKind::NotLeader { leader: Some(leader) }) = refusal else {
                    return result;
                };
                let mut relay = self.relay_to(leader, &group, call).await?;
                let spent = Duration::from_micros(clock.monotonic_us().saturating_sub(started_us));
                relay.limit = call.limit.saturating_sub(spent);
                relay.send(message, remote).await
            }
            verify::Leader::Unknown => Err(not_leader(None)),
        }
    }
}
