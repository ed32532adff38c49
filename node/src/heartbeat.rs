//! Sends a heartbeat with the node's identity and replica reports to the manager every half second.
//!
//! To find the manager's leader, the node follows a redirect if it has one, then tries the last known leader, and
//! otherwise cycles through the nodes with the manager role ([`LeaderSearch`]). Attempts have a short timeout and are
//! retried forever, so a lost reply only causes a delay.
//!
//! Heartbeats also carry the latency of the disk, whether the node is too slow to lead (`slowness`), and whether it
//! has used up its CPU time (`cpu`). Leaders add the usage of quotas, and replies have the cluster's totals.
//!
//! # Joining
//!
//! A node with an empty data directory belongs to no cluster. If its join list agrees on one, it asks that cluster
//! for admission by sending a heartbeat without reports. It persists the cluster id and starts its Raft host *only
//! after the manager admits it*, so until then it can still take part in an `annulus init`. A wiped node joins the same
//! way, as a new incarnation of a known node id (N1). The manager admits it once the previous incarnation is down or
//! silent, and rejects that incarnation from then on.
//!
//! # Failure
//!
//! A node that is not admitted logs each new reason once and keeps retrying, because the reason may be temporary. Its
//! existing replicas keep serving, since the data path never needs the manager. If the manager declares its incarnation
//! dead, the node marks its data directory and stops.

mod cpu;
mod slowness;

use std::sync::Arc;
use std::time::Duration;

use annulus_health::{weight_differs, zone_differs};
use annulus_peers::{ManagerEpoch, Speeds};
use annulus_proto::convert::{cluster_of, error_of};
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_raft::CpuUse;
use annulus_runtime::Blocking;
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{ClusterId, Error, ErrorKind, GroupId, NodeId};
use tonic::transport::Channel;

use self::cpu::CpuMeter;
use self::slowness::{SlowDisk, SlowNode};
use crate::bootstrap::choice::ClusterChooser;
use crate::bootstrap::discovery::{self, JoinObstacle};
use crate::control::policy::PolicyUpdater;
use crate::control::replicas::Replicas;
use crate::join::HostStarter;
use crate::local::Local;
use crate::report::diagnostics::Diagnostics;
use crate::report::health::Readiness;
use crate::report::replicas::ReplicaReporter;
use crate::report::startup;
use crate::view::ClusterView;
use crate::{cgroup, process};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The interval for a few seconds after the quotas have changed, or when a prefix is about to overshoot its limit.
const HURRIED_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for connecting, and again for the call, unless `timing.election-min` is longer.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(400);
/// The delay after the first failed attempt. It doubles up to [`HEARTBEAT_INTERVAL`].
const MIN_BACKOFF: Duration = Duration::from_millis(50);
/// The number of failed passes over the join list before a warning is logged. The other nodes may still be starting.
const JOIN_FAILURES_BEFORE_WARNING: u32 = 6;
/// The maximum number of consecutive redirects to follow without a delay.
const MAX_IMMEDIATE_REDIRECTS: u32 = 2;
const NO_MANAGER: &str = "the manager does not respond";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    /// The manager's leader replied, whether or not it admitted the node.
    Answered,
    /// The target is not the manager's leader. Holds the leader that it named, if any.
    Redirected(Option<NodeId>),
    /// The target was unreachable or returned another error.
    Failed,
}

/// Chooses the target of the next heartbeat. Does no I/O.
#[derive(Debug, Default)]
struct LeaderSearch {
    /// The manager's leader, if it answered the last heartbeat.
    known: Option<NodeId>,
    /// The node named by the last redirect.
    hint: Option<NodeId>,
    /// The node that the last heartbeat was sent to.
    last: Option<NodeId>,
    /// The number of attempts since the last success.
    failures: u32,
}

impl LeaderSearch {
    /// Returns the next target. `managers` must be sorted by id. A redirect may point to a node outside that list.
    fn next(&mut self, managers: &[NodeId]) -> Option<NodeId> {
        let round_robin = || {
            let is_later = |id: &&NodeId| self.last.is_none_or(|last| **id > last);
            managers.iter().find(is_later).or(managers.first()).copied()
        };
        let next = self.hint.or(self.known).or_else(round_robin);
        self.hint = None;
        self.last = next.or(self.last);
        next
    }

    /// Records the outcome of an attempt, and returns the delay before the next one.
    fn record(&mut self, target: NodeId, attempt: Attempt) -> Duration {
        if attempt == Attempt::Answered {
            *self = Self { known: Some(target), last: Some(target), ..Self::default() };
            return HEARTBEAT_INTERVAL;
        }
        self.known = None;
        self.failures = self.failures.saturating_add(1);
        if let Attempt::Redirected(hint) = attempt {
            self.hint = hint.filter(|hint| *hint != target);
            if self.hint.is_some() && self.failures <= MAX_IMMEDIATE_REDIRECTS {
                return Duration::ZERO;
            }
        }
        let doublings = self.failures.saturating_sub(1).min(8);
        (MIN_BACKOFF * (1_u32 << doublings)).min(HEARTBEAT_INTERVAL)
    }
}

pub(crate) struct HeartbeatSender {
    local: Arc<Local>,
    view: Arc<ClusterView>,
    replicas: Arc<Replicas>,
    reporter: Arc<ReplicaReporter>,
    readiness: Arc<Readiness>,
    diagnostics: Arc<Diagnostics>,
    starter: Arc<HostStarter>,
    policy: PolicyUpdater,
    search: LeaderSearch,
    /// The cached connection to the last target, with its address.
    connection: Option<(NodeId, String, Channel)>,
    /// The last logged reason why the node is not admitted.
    logged_reason: Option<String>,
    /// The number of consecutive rounds in which no node in the join list responded.
    join_failures: u32,
    chooser: ClusterChooser,
    /// The last logged reason why the join list is not trusted.
    logged_doubt: Option<String>,
    disk: SlowDisk,
    speed: SlowNode,
    cpu: CpuMeter,
    /// The warnings about the node's zone and weight that are logged and still apply.
    flag_warnings: Vec<String>,
}

impl HeartbeatSender {
    pub(crate) fn new(
        view: Arc<ClusterView>,
        replicas: Arc<Replicas>,
        reporter: Arc<ReplicaReporter>,
        readiness: Arc<Readiness>,
        diagnostics: Arc<Diagnostics>,
        starter: Arc<HostStarter>,
        policy: PolicyUpdater,
    ) -> Self {
        Self {
            local: Arc::clone(&view.local),
            view,
            replicas,
            reporter,
            readiness,
            diagnostics,
            starter,
            policy,
            search: LeaderSearch::default(),
            connection: None,
            logged_reason: None,
            join_failures: 0,
            chooser: ClusterChooser::default(),
            logged_doubt: None,
            disk: SlowDisk::default(),
            speed: SlowNode::default(),
            cpu: CpuMeter::default(),
            flag_warnings: Vec::new(),
        }
    }

    /// Sends heartbeats until the node stops.
    pub(crate) async fn run(mut self) {
        while !self.local.env.tasks.is_stopping() {
            let pause = Box::pin(self.round()).await;
            self.view.set_last_manager_leader(self.search.known);
            // A probe waits for at most one interval, so it does not delay the next heartbeat.
            let probe = async {
                if self.disk.needs_probe() && pause == HEARTBEAT_INTERVAL {
                    Box::pin(self.diagnostics.probe_disk()).await;
                }
            };
            tokio::select! {
                _ = async { tokio::join!(tokio::time::sleep(pause), probe) } => {}
                _ = self.local.env.tasks.stop_requested() => {}
            }
        }
        // A paused deletion would delay the shutdown.
        self.pace_rebalancing(&[]);
    }

    /// Warns if the node's zone or weight differs from its record, once for each difference.
    fn compare_flags(&mut self) {
        let own = &self.local.info;
        let Some(table) = self.view.tables.current() else { return };
        let Some(record) = table.nodes.iter().find(|record| record.id == own.id) else { return };
        let mut warnings = Vec::new();
        if let Some(finding) = zone_differs(own.id.0, &own.zone, &record.zone) {
            warnings.push(format!("{} {}", finding.problem, finding.action));
        }
        if let Some(advice) = weight_differs(own.id.0, own.weight, record.weight) {
            warnings.push(format!("{} {}", advice.reasons.join(" "), advice.action));
        }
        for warning in warnings.iter().filter(|warning| !self.flag_warnings.contains(warning)) {
            tracing::warn!("{warning}");
        }
        self.flag_warnings = warnings;
    }

    /// Sends one heartbeat, and returns the delay before the next one.
    async fn round(&mut self) -> Duration {
        let request = match self.view.host() {
            Some(host) => {
                let speeds = host.speeds();
                self.compare_speeds(&speeds);
                let is_cpu_used_up = self.measure_cpu();
                self.disk.allow_for_cpu(&speeds, is_cpu_used_up == Some(true));
                let slowness = slowness::reported(self.speed.slowness(), self.disk.is_slow());
                v1::HeartbeatRequest {
                    sync_us: slowness::sync_us(&host.sync_latency()),
                    has_slow_disk: self.disk.is_slow() || slowness.is_some(),
                    slow_cause: slowness.unwrap_or_default().cause,
                    is_recovering: slowness.is_some_and(|slowness| slowness.is_recovering),
                    is_cpu_used_up,
                    ..self.reporter.heartbeat(&host)
                }
            }
            None => match self.find_cluster_to_join().await {
                Some(cluster) => self.reporter.empty_heartbeat(cluster),
                None => return HEARTBEAT_INTERVAL,
            },
        };
        let Some(target) = self.search.next(&self.managers()) else {
            self.readiness.startup.set_obstacle(NO_MANAGER);
            return HEARTBEAT_INTERVAL;
        };
        let (mut has_new_policy, mut is_hurried, sync_us) = (false, false, request.sync_us);
        let usage = |report: &v1::GroupReport| Some((GroupId(report.group), report.usage.clone()?));
        let sent: Vec<_> = request.groups.iter().filter_map(usage).collect();
        let attempt = match self.call(target, request).await {
            Ok((cluster, mut reply)) => {
                // The totals must not look fresh after a wait for the disk.
                is_hurried = self.update_quotas(&sent, &reply);
                self.handle_reply(cluster, &reply).await;
                self.compare_disks(sync_us, reply.peer_sync_us);
                self.compare_flags();
                self.pace_rebalancing(&reply.yielding_groups);
                // A policy belongs to a cluster, so it is stored only after the node has joined.
                has_new_policy = self.view.host().is_some() && self.policy.update(&mut reply).await;
                Attempt::Answered
            }
            Err(Error { kind: ErrorKind::NotLeader { leader }, .. }) => Attempt::Redirected(leader),
            Err(error) => {
                tracing::debug!(asked = %target, %error, "heartbeat failed");
                Attempt::Failed
            }
        };
        if attempt != Attempt::Answered && self.search.failures > MAX_IMMEDIATE_REDIRECTS {
            self.readiness.startup.set_obstacle(NO_MANAGER);
        }
        if attempt == Attempt::Failed {
            self.connection = None;
        }
        let pause = self.search.record(target, attempt);
        let pause = if is_hurried { HURRIED_INTERVAL } else { pause };
        // Report a new policy at once, because the administrator's call waits for it.
        if has_new_policy { Duration::ZERO } else { pause }
    }

    /// Passes on the quotas and totals of a reply, and returns whether the next heartbeat should follow early.
    fn update_quotas(
        &self,
        sent: &[(GroupId, v1::GroupUsage)],
        reply: &v1::HeartbeatReply,
    ) -> bool {
        let Some(serving) = self.view.serving.peek() else { return false };
        let installed = self.policy.current();
        if let Some(policy) = reply.policy.as_ref().or(installed.as_deref()) {
            serving.quotas.set_policy(policy);
        }
        serving.quotas.on_heartbeat(sent, &reply.quota_totals)
    }

    /// Lets the copies of `groups` yield to requests. Work takes no time in a simulation, so nothing is paced there.
    fn pace_rebalancing(&self, groups: &[u64]) {
        let is_real = self.local.env.blocking == Blocking::Aside;
        let Some(host) = self.view.host().filter(|_| is_real) else { return };
        if groups.is_empty() {
            return host.pacer().stop();
        }
        host.pace_rebalancing(groups, cpu_use());
    }

    /// Returns whether the node has used up its CPU time. Simulated nodes share a process, so they never know.
    fn measure_cpu(&mut self) -> Option<bool> {
        let now_ms = self.local.env.clock.monotonic_us() / 1_000;
        if self.local.env.blocking == Blocking::Aside {
            self.cpu.update(now_ms, cpu_use);
        }
        self.cpu.is_used_up(now_ms)
    }

    /// Updates whether the node asks not to lead because of its replies or lookups.
    fn compare_speeds(&mut self, speeds: &Speeds) {
        let has_changed = self.speed.record(speeds, self.local.env.clock.monotonic_us() / 1_000);
        self.diagnostics.set_slowness(self.speed.slowness());
        if !has_changed {
            return;
        }
        match self.speed.slowness() {
            Some(slowness) => tracing::warn!(
                cause = ?slowness.cause(),
                own_us = slowness.own_us,
                peer_us = slowness.peer_us,
                "this node is slow, and asks not to lead"
            ),
            None => tracing::info!("this node's replies and reads are no longer slow"),
        }
    }

    /// Updates whether the node asks not to lead because of its syncs.
    fn compare_disks(&mut self, sync_us: Option<u64>, peer_sync_us: Option<u64>) {
        if !self.disk.record(sync_us, peer_sync_us, self.local.env.clock.monotonic_us() / 1_000) {
            return;
        }
        self.diagnostics.set_slow_disk(self.disk.is_slow());
        if self.disk.is_slow() {
            tracing::warn!(
                sync_us,
                peer_sync_us,
                "the disk is slow, so this node asks not to lead"
            );
        } else {
            tracing::info!(sync_us, "the disk is no longer slow");
        }
    }

    /// Finds the cluster to join. Warns once per outage if no node in the join list responds.
    async fn find_cluster_to_join(&mut self) -> Option<ClusterId> {
        let on_wait = |reason: &str| {
            self.starter.mark_cluster_known();
            self.readiness.startup.set_obstacle(reason);
        };
        let finding = discovery::find_cluster_to_join(
            &self.local,
            &self.view.book,
            &mut self.chooser,
            on_wait,
        );
        match Box::pin(finding).await {
            Ok(cluster) => {
                self.join_failures = 0;
                if self.logged_doubt.take().is_some() {
                    self.readiness.startup.set_obstacle("");
                }
                if cluster.is_some() {
                    self.starter.mark_cluster_known();
                } else if !self.view.serving.knows_cluster() {
                    self.readiness
                        .startup
                        .set_obstacle("run `annulus init`, or check the join list");
                }
                cluster
            }
            Err(JoinObstacle::Doubt(reason)) => {
                self.join_failures = 0;
                self.readiness.startup.set_obstacle(&reason);
                if self.logged_doubt.as_ref() != Some(&reason) {
                    tracing::warn!(reason, "waiting to join, because the join list is in doubt");
                    self.logged_doubt = Some(reason);
                }
                None
            }
            Err(JoinObstacle::Silence(reasons)) => {
                self.join_failures += 1;
                self.readiness.startup.set_obstacle("no node in the join list responds");
                if self.join_failures == JOIN_FAILURES_BEFORE_WARNING {
                    tracing::warn!(
                        reasons,
                        "cannot find a cluster: no node in the join list responds; retrying"
                    );
                }
                None
            }
        }
    }

    /// Returns the nodes that could be the manager's leader, sorted by id.
    fn managers(&self) -> Vec<NodeId> {
        let own = self.local.info.id;
        let has_local_manager = self.view.manager().is_some();
        let known = self.view.book.all().into_iter();
        let managers = known.filter(|info| info.manager && (info.id != own || has_local_manager));
        managers.map(|info| info.id).collect()
    }

    async fn call(
        &mut self,
        target: NodeId,
        request: v1::HeartbeatRequest,
    ) -> Result<(ClusterId, v1::HeartbeatReply), Error> {
        let cluster = cluster_of(&request.cluster_id)?;
        let Some(info) = self.view.book.find(target) else {
            return Err(Error::not_ready(format!("no address of node {target} is known")));
        };
        let addr = info.peer_addr;
        let limit = HEARTBEAT_TIMEOUT.max(self.local.options.timing.election_min);
        let silent = || Error::not_ready(format!("no response from the node at {addr}"));
        let channel = match self.connection.take() {
            Some((id, at, channel)) if id == target && at == addr => channel,
            _ => {
                let connecting = annulus_peers::channel(&self.local.env, &addr);
                // Connecting with TLS takes three round trips instead of one.
                let round_trips = if self.local.options.tls.is_some() { 3 } else { 1 };
                tokio::time::timeout(limit * round_trips, connecting)
                    .await
                    .ok()
                    .and_then(Result::ok)
                    .ok_or_else(silent)?
            }
        };
        self.connection = Some((target, addr.clone(), channel.clone()));
        let mut client = PeerClient::new(channel).max_encoding_message_size(DECODE_BYTES);
        // A joining node gets a longer timeout: its admission needs a Raft commit, and it has no latency estimate yet.
        let is_joining = self.view.opening_host().is_none();
        let limit = if is_joining { limit * 4 } else { self.view.with_latency(limit) };
        let response = tokio::time::timeout(limit, client.heartbeat(request)).await;
        let response = response.map_err(|_| silent())?.map_err(|status| error_of(&status))?;
        Ok((cluster, response.into_inner()))
    }

    /// Handles a heartbeat reply. The sender belongs to `cluster`, because other clusters reject the heartbeat.
    async fn handle_reply(&mut self, cluster: ClusterId, reply: &v1::HeartbeatReply) {
        if reply.dead {
            let (local, reason) = (Arc::clone(&self.local), reply.reason.clone());
            let blocking = local.env.blocking;
            // Writing the marker blocks on disk I/O.
            let marked = blocking.run(move || local.mark_dead_and_stop(&reason));
            if let Err(error) = marked.await {
                tracing::error!(%error, "failed to mark the data directory as dead");
            }
            return;
        }
        if !reply.admitted {
            self.readiness.startup.record_refusal(&reply.reason);
            if self.logged_reason.as_ref() != Some(&reply.reason) {
                tracing::warn!(reason = reply.reason, "the manager does not admit this node");
                self.logged_reason = Some(reply.reason.clone());
            }
            return;
        }
        if self.logged_reason.take().is_some() {
            tracing::info!("the manager has admitted this node");
        }
        Box::pin(startup::record_reply(&self.local, &self.readiness.startup, reply)).await;
        if self.view.host().is_none()
            && let Err(error) = Box::pin(self.starter.join(cluster)).await
        {
            tracing::error!(%cluster, %error, "failed to join the cluster");
            self.local.env.tasks.request_stop("failed to join the cluster");
            return;
        }
        if let Some(host) = self.view.host() {
            host.upgrade_groups(reply.machine_version);
        }
        let epoch = ManagerEpoch { era: reply.era, incarnation: reply.manager_incarnation };
        if epoch > self.replicas.fences.epoch()
            && let Err(error) = Box::pin(self.replicas.observe_epoch(epoch)).await
        {
            tracing::warn!(%error, "failed to enter the manager's new epoch");
        }
    }
}

fn cpu_use() -> CpuUse {
    let millicores = cgroup::millicores(&cgroup::read).unwrap_or_else(|| process::cores() * 1_000);
    CpuUse { used: Duration::from_micros(process::cpu_us()), millicores }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANAGERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn try_next(search: &mut LeaderSearch, attempt: Attempt) -> (u32, u128) {
        let target = search.next(&MANAGERS).unwrap();
        let pause = search.record(target, attempt);
        (target.0, pause.as_millis())
    }

    #[test]
    fn heartbeats_stay_with_the_known_leader_and_follow_redirects_immediately() {
        use Attempt::{Answered, Failed, Redirected};
        let mut search = LeaderSearch::default();
        assert_eq!(try_next(&mut search, Redirected(Some(NodeId(3)))), (1, 0));
        assert_eq!(try_next(&mut search, Answered), (3, 500));
        assert_eq!(try_next(&mut search, Answered), (3, 500));
        // The leader dies. The next node still redirects to it at first, and later to its successor.
        assert_eq!(try_next(&mut search, Failed), (3, 50));
        assert_eq!(try_next(&mut search, Redirected(Some(NodeId(3)))), (1, 0));
        assert_eq!(try_next(&mut search, Failed), (3, 200));
        assert_eq!(try_next(&mut search, Redirected(Some(NodeId(2)))), (1, 400));
        assert_eq!(try_next(&mut search, Answered), (2, 500));
    }

    #[test]
    fn manager_nodes_are_tried_in_turn_with_backoff() {
        let mut search = LeaderSearch::default();
        let targets: Vec<_> = (0..6).map(|_| try_next(&mut search, Attempt::Failed)).collect();
        assert_eq!(targets, [(1, 50), (2, 100), (3, 200), (1, 400), (2, 500), (3, 500)]);
        // A node's redirect to itself is ignored.
        assert_eq!(try_next(&mut search, Attempt::Redirected(Some(NodeId(1)))), (1, 500));
        assert_eq!(try_next(&mut search, Attempt::Redirected(None)), (2, 500));
        assert_eq!(LeaderSearch::default().next(&[]), None);
    }

    #[test]
    fn heartbeats_back_off_when_nodes_keep_redirecting_to_each_other() {
        let mut search = LeaderSearch::default();
        let turn = |search: &mut LeaderSearch| {
            let target = search.next(&MANAGERS).unwrap();
            let other = NodeId(3 - target.0);
            search.record(target, Attempt::Redirected(Some(other))).as_millis()
        };
        let pauses: Vec<_> = (0..5).map(|_| turn(&mut search)).collect();
        assert_eq!(pauses, [0, 0, 200, 400, 500]);
    }
}
