//! The interface that a node's services use to deliver heartbeats, read the state and propose commands.
//!
//! [`Manager`] is a cheap handle to this node's replica of group 0. Only the leader serves calls. Other replicas return
//! `NotLeader`, with the leader if they know it. Operator requests are in `operators`, and background work is in
//! [`driver`](crate::io::driver).
//!
//! Invariants: observed state belongs to one term and is discarded with it. A heartbeat from a rejected node
//! changes nothing, and the reply gives the reason (N1). Followers decide nothing.

use std::sync::Arc;
use std::time::Duration;

use annulus_peers::ManagerEpoch;
use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_proto::v1::manager_command::Command;
use annulus_raft::{Group, Host};
use annulus_runtime::Env;
use annulus_types::{Error, ErrorKind, NodeId, Role, ShardId};
use parking_lot::{Mutex, MutexGuard};

use crate::io::auth;
use crate::io::channels::Channels;
use crate::policy::adopt::held_replicas;
use crate::policy::executor::Now;
use crate::policy::observed::{HEARTBEAT_TIMEOUT_MS, INCARNATION_TIMEOUT_MS, ObservedState};
use crate::policy::usage::Usage;
use crate::policy::{rebuild, slow_marks, yielding};
use crate::stored::command::Outcome;
use crate::stored::command::nodes::{Admission, admission, last_copy, outdated};
use crate::stored::machine::{ManagerMachine, operation_of, outcome_of};
use crate::stored::state::StateExt;

/// How long to wait for a proposal to be applied. After a timeout its outcome is unknown.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to this node's replica of group 0.
pub struct Manager {
    pub(crate) env: Env,
    pub(crate) host: Arc<Host>,
    pub(crate) group: Arc<Group>,
    pub(crate) machine: Arc<ManagerMachine>,
    pub(crate) channels: Channels,
    leader_state: Mutex<LeaderState>,
    /// Held while a data directory is replaced, so that the last two copies of a group cannot go at once.
    replacing: tokio::sync::Mutex<()>,
}

/// The leader's in-memory state for one term.
#[derive(Default)]
pub(crate) struct LeaderState {
    pub term: u64,
    pub observations: ObservedState,
    pub usage: Usage,
    /// The stored state of the driver's last round, if that round had nothing to propose.
    pub idle_in: Option<Arc<v1::ManagerState>>,
    /// The moves that the last automatic plan left out for lack of disk space.
    pub shortages: Vec<v1::SpaceShortage>,
    /// The kinds of imbalance for which the balancer has found no better placement.
    pub futile: Vec<v1::BalanceMode>,
    /// The last reading of the monotonic clock and the group's replicated clock.
    last: Now,
}

impl LeaderState {
    /// Reads the monotonic and the replicated clock. The replicated clock advances only with log entries, so between
    /// entries it is extrapolated from the monotonic clock, as the next entry will do.
    fn read(&mut self, mono_ms: u64, applied_ms: u64) -> Now {
        let elapsed_ms = mono_ms.saturating_sub(self.last.mono_ms);
        let group_ms = applied_ms.max(self.last.group_ms.saturating_add(elapsed_ms));
        self.last = Now { mono_ms, group_ms };
        self.last
    }

    /// Records the heartbeat of an admitted node, and fills in its reply.
    fn accept(
        &mut self,
        state: &v1::ManagerState,
        request: &v1::HeartbeatRequest,
        now_ms: u64,
        reply: &mut v1::HeartbeatReply,
    ) {
        self.observations.record_heartbeat(request, now_ms);
        if let Some(led) = &request.led_shards {
            self.observations.meter.record(state, led, now_ms);
        }
        let now = Now { mono_ms: now_ms, ..self.last };
        slow_marks::record(state, &mut self.observations, request, now);
        let (observed, id) = (&self.observations, request.info.as_ref().map_or(0, |info| info.id));
        reply.peer_sync_us = request.sync_us.and_then(|_| observed.peer_sync_us(state, id, now_ms));
        reply.admitted = true;
        reply.yielding_groups = yielding::groups(state, observed, now.group_ms);
        reply.policy = auth::update_for(state, request);
        reply.quota_totals = self.usage.record(state, &request.groups, now_ms);
        let is_heard =
            |node: &v1::NodeRecord| observed.silent_ms(node, now_ms) < HEARTBEAT_TIMEOUT_MS;
        let has_leader = |group: u64| observed.leaders(state, now_ms).contains_key(&group);
        rebuild::report(state, request, &is_heard, &has_leader, reply);
    }
}

impl Manager {
    pub(crate) fn new(
        env: Env,
        host: Arc<Host>,
        group: Arc<Group>,
        machine: Arc<ManagerMachine>,
    ) -> Self {
        let (channels, leader_state, replacing) = Default::default();
        Self { env, host, group, machine, channels, leader_state, replacing }
    }

    /// The term in which this node leads group 0, or `NotLeader`.
    pub fn leading(&self) -> Result<u64, Error> {
        if let (Role::Leader, term) = self.group.role() {
            return Ok(term);
        }
        let own = self.host.options().own.info.id;
        let leader = self.group.status().leader.filter(|node| *node != own);
        Err(Error::refused(ErrorKind::NotLeader { leader }))
    }

    /// The locally applied state, or `NotReady` before bootstrap.
    pub fn state(&self) -> Result<Arc<v1::ManagerState>, Error> {
        self.machine.state().ok_or_else(|| Error::not_ready("the cluster is still bootstrapping"))
    }

    /// Proposes an admission, or returns its refusal if it would cost the last copy of a group.
    async fn admit(&self, term: u64, admit: v1::AdmitNode) -> Result<Option<Admission>, Error> {
        let (id, incarnation) = (admit.info.as_ref().map_or(0, |info| info.id), admit.incarnation);
        let replaces = self.state()?.node(id).is_some_and(|it| it.incarnation != incarnation);
        let _turn = if replaces { Some(self.replacing.lock().await) } else { None };
        let state = self.state()?;
        let corrupt = self.leader_state(term)?.0.observations.corrupt(&state);
        if let Some(reason) = last_copy(&state, id, incarnation, &corrupt) {
            return Ok(Some(Admission::Refused { reason, dead: false }));
        }
        self.propose(Command::Admit(admit)).await.map(|_| None)
    }

    /// Locks the leader's state for `term` and reads the clocks. Rejects a caller from an earlier term.
    pub(crate) fn leader_state(
        &self,
        term: u64,
    ) -> Result<(MutexGuard<'_, LeaderState>, Now), Error> {
        let mono_ms = self.env.clock.monotonic_us() / 1_000;
        let mut leader_state = self.leader_state.lock();
        if leader_state.term > term {
            return Err(Error::refused(ErrorKind::NotLeader { leader: None }));
        }
        if leader_state.term < term {
            let last = Now { mono_ms, group_ms: 0 };
            let observations = ObservedState::new(mono_ms);
            *leader_state = LeaderState { term, observations, last, ..Default::default() };
        }
        let now = leader_state.read(mono_ms, self.group.group_time_ms());
        Ok((leader_state, now))
    }

    /// Proposes a change and waits until it is applied. Dropping the future does not cancel the proposal.
    ///
    /// # Errors
    /// The state machine's rejection, with `may_have_applied = NO`, or an error from [`Group::propose`].
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, Error> {
        let operation = operation_of(&v1::ManagerCommand { command: Some(command) });
        let proposed = self.group.propose(ShardId(0), operation, PROPOSE_TIMEOUT).await?;
        let outcome = outcome_of(proposed.reply)?;
        for decision in &outcome.decisions {
            tracing::info!(what = %decision.what, why = %decision.why, "manager decision");
        }
        Ok(outcome)
    }

    /// Handles a node's heartbeat. If the node is not admitted, the reply says so; that is not an error.
    ///
    /// # Errors
    /// `NotLeader`, `WrongCluster`, or `NotReady` if the admission is not stored in time or the node knows a newer
    /// manager.
    pub async fn heartbeat(
        &self,
        request: &v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatReply, Error> {
        // A node without a policy serves by this reply, so a deposed leader must not tell it that there is none.
        let (term, state) = if request.requires_tls && request.policy_version.is_none() {
            self.read().await?
        } else {
            (self.leading()?, self.state()?)
        };
        if request.cluster_id != state.cluster_id {
            let actual = cluster_of(&state.cluster_id)?;
            return Err(Error::refused(ErrorKind::WrongCluster { actual }));
        }
        let reported = ManagerEpoch { era: request.era, incarnation: request.manager_incarnation };
        if reported > (ManagerEpoch { era: state.era, incarnation: state.incarnation }) {
            let reason = format!("a newer manager ({reported}) has replaced this one");
            return Err(Error::not_ready(reason));
        }
        let Some(info) = &request.info else {
            return Err(Error::bad_request("info", "is missing"));
        };
        let own = &self.host.options().own;
        if let Some(reason) = own.lease_mismatch(NodeId(info.id), request.lease_ms) {
            tracing::info!(node = info.id, %reason, "node admission rejected");
            return Ok(v1::HeartbeatReply { reason, ..Default::default() });
        }
        let machine_version = self.group.machine_version();
        if let Some(reason) = outdated(info.id, request.machine_version, machine_version) {
            tracing::info!(node = info.id, %reason, "node admission rejected");
            return Ok(v1::HeartbeatReply { reason, ..Default::default() });
        }
        if let Some(reply) = auth::reject_plain_text(&state, request) {
            tracing::info!(node = info.id, reason = %reply.reason, "node admission rejected");
            return Ok(reply);
        }
        let former_silent = {
            let (leader_state, now) = self.leader_state(term)?;
            let known = state.node(info.id);
            known.is_some_and(|node| {
                leader_state.observations.silent_ms(node, now.mono_ms) >= INCARNATION_TIMEOUT_MS
            })
        };
        let check = |state: &Arc<v1::ManagerState>| {
            admission(state, info, request.incarnation, former_silent)
        };
        let mut verdict = (check(&state), state);
        if verdict.0 == Admission::Enter {
            let (info, incarnation) = (Some(info.clone()), request.incarnation);
            let held = held_replicas(request, &verdict.1.groups, &verdict.1.shards);
            let machine_version = request.machine_version;
            let admit = v1::AdmitNode { info, incarnation, former_silent, held, machine_version };
            let refusal = self.admit(term, admit).await?;
            let state = self.state()?;
            verdict = (refusal.unwrap_or_else(|| check(&state)), state);
        }
        let (verdict, state) = verdict;
        let mut reply = v1::HeartbeatReply {
            table_version: state.table_version,
            era: state.era,
            manager_incarnation: state.incarnation,
            term,
            ..Default::default()
        };
        match verdict {
            Admission::Known => {
                let (mut leader_state, now) = self.leader_state(term)?;
                reply.machine_version = machine_version.into();
                leader_state.accept(&state, request, now.mono_ms, &mut reply);
            }
            Admission::Refused { reason, dead } => {
                tracing::info!(node = info.id, %reason, dead, "node admission rejected");
                reply.reason = reason;
                reply.dead = dead;
            }
            // The node's record changed concurrently.
            Admission::Enter => {
                let reason = "the node's admission changed concurrently".to_owned();
                return Err(Error::not_ready(reason));
            }
        }
        Ok(reply)
    }
}
