//! Administrative calls. The protobuf definitions document the messages, and `client::admin` routes and retries them.

use std::time::Duration;

use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::explain_request::About;
use annulus_proto::{AdminRequest, v1};
use annulus_types::{ErrorKind, MayHaveApplied, limits};
use tonic::Request;

use crate::channels::{Channel, Limits, ReplyFuture, timed};
use crate::client::Client;
use crate::client::admin::AnyReply;
use crate::error::Error;
use crate::retry::Access;

/// Cluster administration, created by [`Client::admin`]. Cheap to clone.
///
/// Methods that change the cluster take a `dry_run` flag, which reports the decision without applying it.
///
/// # Errors
/// Every method fails if the responsible leader cannot be reached before the deadline. An invalid change fails with
/// `BadRequest`.
///
/// Queries and dry runs are retried until the deadline. A change is retried only while no attempt can have been
/// applied. If an error reports an unknown outcome, check [`Admin::overview`] or [`Admin::moves`].
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
    deadline: Option<Duration>,
}

type Rpc<Q, R> = fn(AdminClient<Channel>, Request<Q>) -> ReplyFuture<R>;

/// Builds a closure that sends a request to the RPC method `$call`.
macro_rules! rpc {
    ($call:ident) => {
        |mut admin, request| Box::pin(async move { admin.$call(request).await })
    };
}

/// The length of a declaration's detail that an audit record keeps.
const MAX_DETAIL_BYTES: usize = 1_024;

/// A dry run changes nothing, so it is retried like a read.
fn access(dry_run: bool) -> Access {
    if dry_run { Access::Read } else { Access::Write }
}

impl Client {
    /// Returns a handle for cluster administration.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone(), deadline: None }
    }

    /// Returns the identity and permissions that a node sees for this client. Needs no role.
    ///
    /// # Errors
    /// `Unauthenticated` if the credentials are invalid.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIReply, Error> {
        self.admin().call(Access::Read, v1::WhoAmIRequest::default(), rpc!(who_am_i)).await
    }
}

impl Admin {
    /// Tells a node's audit log that this client starts an `action` that consists of ordinary calls. Returns `false` if
    /// the node does not confirm that. Not part of the stable API.
    #[doc(hidden)]
    pub async fn declare(&self, action: &str, detail: &str) -> Result<bool, Error> {
        let detail = detail[..detail.floor_char_boundary(MAX_DETAIL_BYTES)].to_owned();
        let declaration = Some(v1::Declaration { action: action.to_owned(), detail });
        let message = v1::WhoAmIRequest { header: None, declaration };
        match self.call(Access::Read, message, rpc!(who_am_i)).await {
            Ok(reply) => Ok(reply.declared),
            // `WhoAmI` refuses an invalid token even while access control is off, and the action's own calls do not.
            Err(Error { kind: ErrorKind::Unimplemented | ErrorKind::Unauthenticated, .. }) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Sets the deadline of each call, including retries. Defaults to the client's deadline and is capped at 60 s,
    /// except for [`Admin::verify`].
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn call<Q: AdminRequest, R: Send + 'static>(
        &self,
        access: Access,
        message: Q,
        rpc: Rpc<Q, R>,
    ) -> Result<R, Error> {
        self.call_within(self.client.span(self.deadline), access, message, rpc).await
    }

    async fn call_within<Q: AdminRequest, R: Send + 'static>(
        &self,
        span: Duration,
        access: Access,
        message: Q,
        rpc: Rpc<Q, R>,
    ) -> Result<R, Error> {
        let send = move |channel: Channel, header: v1::RequestHeader, limit: Limits| {
            let mut message = message.clone();
            message.set_header(header);
            let admin = AdminClient::new(channel).max_decoding_message_size(limits::DECODE_BYTES);
            let sending = rpc(admin, timed(message, limit));
            Box::pin(async { Ok(sending.await?.map(|reply| Box::new(reply) as AnyReply)) })
                as ReplyFuture<AnyReply>
        };
        let reply = Box::pin(self.client.run_admin(access, span, &send)).await?;
        Ok(*reply.downcast().expect("`rpc` returns an R"))
    }

    /// Returns the manager's view of the nodes and of the work in progress.
    pub async fn overview(&self) -> Result<v1::OverviewReply, Error> {
        let message = v1::OverviewRequest::default();
        self.call(Access::Read, message, rpc!(overview)).await
    }

    /// Returns each node's measurements of its disk, links, limits and requests. Needs no manager. With `probe_disk`,
    /// idle nodes measure their disks with a few small writes.
    ///
    /// # Errors
    /// `Unimplemented` if all reachable nodes run a release without this call.
    pub async fn diagnostics(&self, probe_disk: bool) -> Result<v1::DiagnosticsReply, Error> {
        let message = v1::DiagnosticsRequest { header: None, local: false, probe_disk };
        self.call(Access::Read, message, rpc!(diagnostics)).await
    }

    /// Returns the keys and shards with the most requests in the last few seconds, at most `limit` (1 to 100) of each.
    /// Needs no manager.
    ///
    /// # Errors
    /// `Unimplemented` if all reachable nodes run a release without this call.
    pub async fn hot(&self, limit: u32) -> Result<v1::HotReply, Error> {
        let message = v1::HotRequest { header: None, local: false, limit };
        self.call(Access::Read, message, rpc!(hot)).await
    }

    /// Drains a node, stops a drain, removes a node, or changes its weight or zone.
    pub async fn change_node(
        &self,
        change: v1::NodeChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let message = v1::ChangeNodeRequest { change: Some(change), dry_run, ..Default::default() };
        self.call(access(dry_run), message, rpc!(change_node)).await
    }

    /// Drains a node for a scale-down or, if `surplus` is false, cancels such a drain. A drain that an operator asked
    /// for is left as it is. The reply has no decisions if nothing changed.
    ///
    /// # Errors
    /// `BadRequest` until the upgrade to state machine version 4 is finished.
    pub async fn set_surplus(&self, node: u32, surplus: bool) -> Result<v1::ChangeReply, Error> {
        let surplus = Some(v1::SurplusChange { node, surplus });
        let message = v1::ChangeNodeRequest { surplus, ..Default::default() };
        self.call(Access::Write, message, rpc!(change_node)).await
    }

    /// Returns the cluster settings.
    pub async fn settings(&self) -> Result<v1::ClusterSettings, Error> {
        let message = v1::GetSettingsRequest::default();
        self.call(Access::Read, message, rpc!(get_settings)).await
    }

    /// Changes the given cluster settings.
    pub async fn change_settings(
        &self,
        settings: v1::SettingsChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let message = v1::ChangeSettingsRequest { header: None, settings: Some(settings), dry_run };
        self.call(access(dry_run), message, rpc!(change_settings)).await
    }

    /// Returns the replication factor and the leader zones.
    ///
    /// # Errors
    /// `Unimplemented` if the manager runs a release without this call.
    pub async fn placement(&self) -> Result<v1::PlacementSettings, Error> {
        self.call(Access::Read, v1::GetPlacementRequest::default(), rpc!(get_placement)).await
    }

    /// Changes the replication factor or the leader zones. Returns before the resulting moves have finished. The reply
    /// has warnings, such as the failures that a lower factor no longer survives, so make a dry run first.
    ///
    /// # Errors
    /// `BadRequest` until the upgrade to state machine version 5 is finished. `Unimplemented` if the manager runs a
    /// release without this call.
    pub async fn change_placement(
        &self,
        change: v1::PlacementChange,
        dry_run: bool,
    ) -> Result<v1::ChangePlacementReply, Error> {
        let message = v1::ChangePlacementRequest { header: None, change: Some(change), dry_run };
        self.call(access(dry_run), message, rpc!(change_placement)).await
    }

    /// Computes a rebalance plan without starting it. The plan skips groups that already have a move in progress.
    ///
    /// # Errors
    /// `NotReady` if moves in progress leave nothing to plan.
    pub async fn plan_rebalance(&self) -> Result<v1::RebalancePlan, Error> {
        let message = v1::PlanRebalanceRequest::default();
        self.call(Access::Read, message, rpc!(plan_rebalance)).await
    }

    /// Starts a plan returned by [`Admin::plan_rebalance`].
    ///
    /// # Errors
    /// `BadRequest` if the plan is out of date.
    pub async fn apply_rebalance(
        &self,
        plan: u64,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let message = v1::ApplyRebalanceRequest { header: None, plan, dry_run };
        self.call(access(dry_run), message, rpc!(apply_rebalance)).await
    }

    /// Pauses or resumes all moves.
    pub async fn pause_rebalance(
        &self,
        paused: bool,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let message = v1::PauseRebalanceRequest { header: None, paused, dry_run };
        self.call(access(dry_run), message, rpc!(pause_rebalance)).await
    }

    /// Lists the moves, ordered by id. Includes finished moves if `ended` is set.
    pub async fn moves(&self, ended: bool) -> Result<Vec<v1::Move>, Error> {
        let message = v1::ListMovesRequest { header: None, ended };
        let listed = self.call(Access::Read, message, rpc!(list_moves));
        listed.await.map(|reply: v1::ListMovesReply| reply.moves)
    }

    /// Rolls back a move that has not started to change the membership.
    pub async fn cancel_move(&self, id: u64, dry_run: bool) -> Result<v1::ChangeReply, Error> {
        let message = v1::CancelMoveRequest { header: None, id, dry_run };
        self.call(access(dry_run), message, rpc!(cancel_move)).await
    }

    /// Transfers a group's leadership to the member on `node` and pins it there until [`Admin::balance_leaders`].
    pub async fn move_leader(
        &self,
        group: u64,
        node: u32,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let message = v1::MoveLeaderRequest { header: None, group, node, dry_run };
        self.call(access(dry_run), message, rpc!(move_leader)).await
    }

    /// Returns the leadership of every group to its home node (its preferred leader).
    pub async fn balance_leaders(&self, dry_run: bool) -> Result<v1::ChangeReply, Error> {
        let message = v1::BalanceLeadersRequest { header: None, dry_run };
        self.call(access(dry_run), message, rpc!(balance_leaders)).await
    }

    /// Exports the manager's entire state as an encoded `ManagerState`.
    pub async fn export_manager(&self) -> Result<v1::ExportManagerReply, Error> {
        let message = v1::ExportManagerRequest::default();
        self.call(Access::Read, message, rpc!(export_manager)).await
    }

    /// Lists the manager's decisions and moves for one node, group or shard, or all of them if `about` is `None`.
    ///
    /// # Errors
    /// `BadRequest` if that node, group or shard does not exist.
    pub async fn explain(&self, about: Option<About>) -> Result<v1::ExplainReply, Error> {
        let message = v1::ExplainRequest { header: None, about };
        self.call(Access::Read, message, rpc!(explain)).await
    }

    /// Adds a tool's decision and its reason to the manager's history, which the console's timeline shows.
    ///
    /// # Errors
    /// `BadRequest` if `what` is empty, or if either text has over 500 bytes or a control character. `Unimplemented` if
    /// the manager runs a release without this call.
    pub async fn add_note(&self, what: &str, why: &str) -> Result<(), Error> {
        let (what, why) = (what.to_owned(), why.to_owned());
        let message = v1::AddNoteRequest { header: None, what, why };
        self.call(Access::Write, message, rpc!(add_note)).await.map(|_: v1::ChangeReply| ())
    }

    /// Returns the cluster's state machine version, the versions that its nodes support, and the groups that lag
    /// behind.
    ///
    /// # Errors
    /// `Unimplemented` if all reachable nodes run a release without this call.
    pub async fn upgrade_status(&self) -> Result<v1::UpgradeStatus, Error> {
        let message = v1::GetUpgradeRequest::default();
        self.call(Access::Read, message, rpc!(get_upgrade)).await
    }

    /// Irreversibly upgrades the cluster to the newest state machine version, after which older releases cannot run in
    /// it. Returns before the groups have followed. Always safe to retry.
    ///
    /// # Errors
    /// `BadRequest` if a node runs an older release or does not respond.
    pub async fn finish_upgrade(&self) -> Result<v1::UpgradeStatus, Error> {
        let message = v1::FinishUpgradeRequest::default();
        self.call(Access::Write, message, rpc!(finish_upgrade)).await
    }

    /// Returns the growth settings, and the finished, running and planned splits and merges.
    ///
    /// # Errors
    /// `Unimplemented` if the manager runs a release that cannot split groups.
    pub async fn growth(&self) -> Result<v1::GrowthStatus, Error> {
        self.call(Access::Read, v1::GetGrowthRequest::default(), rpc!(get_growth)).await
    }

    /// Changes whether the manager splits groups, or the size at which it does.
    pub async fn change_growth(
        &self,
        settings: v1::GrowthChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let settings = Some(settings);
        let message = v1::ChangeGrowthRequest { settings, dry_run, ..Default::default() };
        self.call(access(dry_run), message, rpc!(change_growth)).await
    }

    /// Sets how long the nodes must have been unchanged before groups merge. Zero turns merging off.
    ///
    /// # Errors
    /// `BadRequest` if the manager runs a release that cannot merge groups.
    pub async fn set_merge_after(
        &self,
        time: Duration,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        // An older manager would only report that `settings` is missing.
        if self.growth().await?.merge_after_ms.is_none() {
            let message = "the manager runs a release that cannot merge groups; upgrade it first";
            return Err(Error::bad_request("merge_after", message));
        }
        // Rounding down could turn merging off.
        let ms = u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        let message =
            v1::ChangeGrowthRequest { merge_after_ms: Some(ms), dry_run, ..Default::default() };
        self.call(access(dry_run), message, rpc!(change_growth)).await
    }

    /// Changes whether the manager balances shards, sizes or loads, or how long an imbalance must last.
    ///
    /// # Errors
    /// `BadRequest` if a value is invalid, or if the cluster's upgrade is not finished.
    pub async fn change_balance(
        &self,
        change: v1::BalanceChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        // An older manager would only report that `settings` is missing.
        if self.growth().await?.balance.is_none() {
            let message =
                "a node runs a release that balances only shards; upgrade all nodes first";
            return Err(Error::bad_request("balance", message));
        }
        let message =
            v1::ChangeGrowthRequest { balance: Some(change), dry_run, ..Default::default() };
        self.call(access(dry_run), message, rpc!(change_growth)).await
    }

    /// Returns the access policy, and the version of it that each node enforces.
    pub async fn auth(&self) -> Result<v1::AuthStatus, Error> {
        self.call(Access::Read, v1::GetAuthRequest::default(), rpc!(get_auth)).await
    }

    /// Changes the access policy. Nodes enforce the change shortly afterwards.
    pub async fn change_auth(
        &self,
        change: v1::auth_change::Change,
        dry_run: bool,
    ) -> Result<v1::AuthStatus, Error> {
        let change = Some(v1::AuthChange { change: Some(change) });
        let message = v1::ChangeAuthRequest { header: None, change, dry_run };
        self.call(access(dry_run), message, rpc!(change_auth)).await
    }

    /// Returns the quotas and their usage.
    ///
    /// # Errors
    /// `Unimplemented` if the manager runs a release without quotas.
    pub async fn quotas(&self) -> Result<v1::QuotaStatus, Error> {
        self.call(Access::Read, v1::GetQuotasRequest::default(), rpc!(get_quotas)).await
    }

    /// Sets or removes the quota of a prefix. A new quota replaces the whole previous one. With `evict`, the cluster
    /// deletes keys until the prefix is within its limits.
    ///
    /// # Errors
    /// `BadRequest` until the upgrade to state machine version 5 is finished. `Unimplemented` if the manager runs a
    /// release without quotas.
    pub async fn change_quota(
        &self,
        change: v1::quota_change::Change,
        dry_run: bool,
    ) -> Result<v1::QuotaStatus, Error> {
        let change = Some(v1::QuotaChange { change: Some(change) });
        let message = v1::ChangeQuotaRequest { header: None, change, dry_run };
        self.call(access(dry_run), message, rpc!(change_quota)).await
    }

    /// Runs the planner on a hypothetical cluster.
    pub async fn what_if(&self, change: v1::WhatIfRequest) -> Result<v1::WhatIfReply, Error> {
        self.call(Access::Read, change, rpc!(what_if)).await
    }

    /// Starts rebuilding every group that has no majority without the lost nodes, or reports the progress of that
    /// recovery. Writes that no surviving replica has are lost. Always safe to retry.
    pub async fn recover(&self, request: v1::RecoverRequest) -> Result<v1::RecoverReply, Error> {
        self.call(access(request.dry_run), request, rpc!(recover)).await
    }

    /// Checks that a group's voters hold the same data, by comparing digests taken at one log entry.
    ///
    /// Each voter reads all of the group's data and changes nothing. That can take long, so the deadline may be up to
    /// a day, but a refused call is retried for only 60 s. A voter that is unreachable, stalled or busy with other
    /// digests gets the verdict `Unknown`. Dropping the future cancels the call.
    ///
    /// # Errors
    /// `BadRequest` if the group does not exist. `NoQuorum` or `NotReady` if the group has no leader, or the leader's
    /// digest is not ready in time.
    pub async fn verify(&self, group: u64) -> Result<v1::VerifyReply, Error> {
        let message = v1::VerifyRequest { header: None, group };
        let span = self
            .deadline
            .unwrap_or(self.client.uncapped_deadline())
            .min(limits::MAX_VERIFY_DEADLINE);
        // `Access::Read` would time out each attempt too early, and retry while the first scan is still running.
        let request = self.call_within(span, Access::Write, message, rpc!(verify));
        let nothing = MayHaveApplied::No;
        request.await.map_err(|error| Error { may_have_applied: nothing, op: None, ..error })
    }
}
