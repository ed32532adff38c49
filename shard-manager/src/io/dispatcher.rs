//! Sends routing tables and commands to nodes.
//!
//! Each call runs in its own task with a deadline, so an unresponsive node blocks nothing else. The progress of a copy
//! extends its deadline. At most one table push per node and a bounded number of commands are in flight. A command's
//! result is recorded only in the term that sent it.
//!
//! A lost call is treated like a rejection. All calls are idempotent and are retried.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_peers::ManagerEpoch;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_runtime::OnEnd;
use annulus_types::{Error, ErrorKind};
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::io::manager::Manager;
use crate::policy::node_command::{NodeCommand, Response};
use crate::stored::state::{StateExt as _, id_of, is_up};

const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The delays before a failed routing table push is retried: `(node is up, node is down)`.
const PUSH_RETRY_MS: (u64, u64) = (500, 5_000);
const MAX_COMMANDS_IN_FLIGHT: usize = 64;

type NodeIncarnation = (u32, u64);

#[derive(Default)]
struct PushState {
    /// The table version that the node last reported.
    held: u64,
    /// When the node last accepted a routing table.
    accepted_ms: u64,
    is_busy: bool,
    /// The time and term of the last failed push.
    failed: Option<(u64, u64)>,
}

/// The identity of the manager that sends a command. Nodes use it to reject stale commands (H6).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Issuer {
    pub epoch: ManagerEpoch,
    /// The term of the leader of group 0.
    pub term: u64,
}

/// Makes the calls that the driver decides on, and tracks the table pushes to each node.
pub(crate) struct Dispatcher {
    manager: Arc<Manager>,
    pushed: Mutex<BTreeMap<NodeIncarnation, PushState>>,
}

impl Dispatcher {
    pub(crate) fn new(manager: Arc<Manager>) -> Self {
        Self { manager, pushed: Mutex::default() }
    }

    /// Resets the push state, because a new term must not trust the versions reported to an earlier one.
    pub(crate) fn forget_pushes(&self) {
        let mut pushed = self.pushed.lock();
        pushed.retain(|_, pushed| pushed.is_busy);
        for pushed in pushed.values_mut() {
            pushed.held = 0;
        }
    }

    /// Sends a command, unless too many are in flight.
    pub(crate) fn send(self: &Arc<Self>, request: NodeCommand, by: Issuer) {
        let key = request.key();
        {
            let Ok((mut leader_state, now)) = self.manager.leader_state(by.term) else { return };
            if leader_state.observations.busy() >= MAX_COMMANDS_IN_FLIGHT {
                return;
            }
            leader_state.observations.sent(key, now.mono_ms);
        }
        tracing::debug!(to = request.node, group = request.group, act = ?key.kind, "sending a command to a node");
        let this = Arc::clone(self);
        self.manager.env.tasks.spawn("manager command", OnEnd::Ignore, async move {
            let extension = || match this.manager.leader_state(by.term) {
                Ok((leader_state, now)) => leader_state.observations.extension(&key, now.mono_ms),
                Err(_) => Duration::ZERO,
            };
            let call = this.call(&request, by);
            let result = await_reply(key.kind.timeout(), extension, call).await;
            if let Err(error) = &result {
                this.manager.channels.disconnect(request.node);
                let (node, group) = (request.node, request.group);
                tracing::info!(node, group, act = ?key.kind, %error, "a command to a node failed");
            }
            if let Ok((mut leader_state, now)) = this.manager.leader_state(by.term) {
                leader_state.observations.record_response(
                    key,
                    Response::from(&result),
                    now.mono_ms,
                );
            }
        });
    }

    async fn client(&self, node: u32) -> Result<PeerClient<Channel>, Error> {
        self.manager.channels.client(&self.manager.env, &self.manager.host, node).await
    }

    async fn call(&self, target: &NodeCommand, by: Issuer) -> Result<v1::CommandReply, Error> {
        let request = v1::CommandRequest {
            era: by.epoch.era,
            term: by.term,
            generation: target.generation,
            node: target.node,
            incarnation: target.incarnation,
            group: target.group,
            manager_incarnation: by.epoch.incarnation,
            knows_under_way: true,
            command: Some(target.command.clone()),
        };
        let mut client = self.client(target.node).await?;
        let result = client.command(request).await;
        result.map(tonic::Response::into_inner).map_err(|status| error_of(&status))
    }

    /// Pushes the table to every node that has an older one. `reported` holds each node's table version from its last
    /// heartbeat, and the time of that heartbeat.
    pub(crate) fn push_table(
        self: &Arc<Self>,
        state: &Arc<v1::ManagerState>,
        term: u64,
        reported: &BTreeMap<u32, (u64, u64)>,
        now_ms: u64,
    ) {
        let listed = |node: &&v1::NodeRecord| node.state() != v1::NodeState::Removed;
        let incarnations: Vec<NodeIncarnation> = state.nodes.iter().map(incarnation_of).collect();
        let mut pushed = self.pushed.lock();
        pushed.retain(|target, pushed| pushed.is_busy || incarnations.contains(target));
        for node in state.nodes.iter().filter(listed) {
            let (id, incarnation) = incarnation_of(node);
            let known = pushed.entry((id, incarnation)).or_default();
            if let Some((version, _)) =
                reported.get(&id).filter(|(_, at_ms)| *at_ms > known.accepted_ms)
            {
                known.held = *version;
            }
            let retry_ms = if is_up(node) { PUSH_RETRY_MS.0 } else { PUSH_RETRY_MS.1 };
            let is_backing_off = known.failed.is_some_and(|(at_ms, in_term)| {
                in_term == term && now_ms.saturating_sub(at_ms) < retry_ms
            });
            if known.is_busy || is_backing_off || known.held >= state.table_version {
                continue;
            }
            known.is_busy = true;
            let request = push_of(state, node, term);
            let this = Arc::clone(self);
            self.manager.env.tasks.spawn("table push", OnEnd::Ignore, async move {
                let result = this.push(request).await;
                this.pushed((id, incarnation), term, result);
            });
        }
    }

    async fn push(&self, request: v1::PushRequest) -> Result<u64, Error> {
        let mut client = self.client(request.node).await?;
        match tokio::time::timeout(PUSH_TIMEOUT, client.push(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner().table_version),
            Ok(Err(status)) => Err(error_of(&status)),
            Err(_) => {
                let stage = "waiting for the node".to_owned();
                Err(Error::unknown(ErrorKind::DeadlineExceeded { stage }))
            }
        }
    }

    fn pushed(&self, target: NodeIncarnation, term: u64, result: Result<u64, Error>) {
        if let Err(error) = &result {
            self.manager.channels.disconnect(target.0);
            tracing::info!(node = target.0, %error, "cannot push the routing table to a node");
        }
        let now_ms = self.manager.env.clock.monotonic_us() / 1_000;
        let mut pushed = self.pushed.lock();
        let known = pushed.entry(target).or_default();
        known.is_busy = false;
        match result {
            Ok(version) => {
                (known.held, known.accepted_ms) = (version, now_ms);
                known.failed = None;
            }
            Err(_) => known.failed = Some((now_ms, term)),
        }
    }
}

/// Waits for `call` until `timeout`, and then for as long as `extension` grants more time.
async fn await_reply<T>(
    mut timeout: Duration,
    extension: impl Fn() -> Duration,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let mut call = Box::pin(call);
    while !timeout.is_zero() {
        match tokio::time::timeout(timeout, &mut call).await {
            Ok(result) => return result,
            Err(_) => timeout = extension(),
        }
    }
    let stage = "waiting for the node".to_owned();
    Err(Error::unknown(ErrorKind::DeadlineExceeded { stage }))
}

fn incarnation_of(node: &v1::NodeRecord) -> NodeIncarnation {
    (id_of(node), node.incarnation)
}

/// Builds the message for a node: its routing table and the admitted data directory id of every node (N1).
fn push_of(state: &v1::ManagerState, node: &v1::NodeRecord, term: u64) -> v1::PushRequest {
    let (id, incarnation) = incarnation_of(node);
    v1::PushRequest {
        era: state.era,
        term,
        node: id,
        incarnation,
        table: Some(table_for(state, node)),
        admitted: state.admitted(),
        manager_incarnation: state.incarnation,
    }
}

/// The table to send to one node. It omits that node's lost replicas, which must not be recreated under their old
/// ids (N1).
fn table_for(state: &v1::ManagerState, node: &v1::NodeRecord) -> v1::RoutingTable {
    let own = id_of(node);
    let mut table = v1::RoutingTable::from(&state.table());
    for group in &mut table.groups {
        group.members.retain(|member| member.node != own || !node.lost.contains(&member.replica));
    }
    table
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1::manager_command::Command as Change;

    use super::*;
    use crate::policy::node_command::{CommandKey, CommandKind};
    use crate::policy::observed::ObservedState;
    use crate::stored::state::from_plan;
    use crate::testing::{node_of, plan_of, put};

    fn admitted(push: &v1::PushRequest) -> Vec<NodeIncarnation> {
        push.admitted.iter().map(|target| (target.node, target.incarnation)).collect()
    }

    /// Waits for a command that is never answered, while its node reports progress for an hour. Returns the seconds
    /// until the timeout.
    async fn seconds_until_timeout(kind: CommandKind) -> u64 {
        let key = CommandKey { group: 7, generation: 1, node: 1, kind, about: 9, index: 0 };
        let started = tokio::time::Instant::now();
        let extension = || {
            let now_ms = started.elapsed().as_secs() * 1_000;
            let idle_ms = now_ms.saturating_sub(3_600_000);
            let report = v1::GroupReport {
                group: 7,
                role: v1::Role::Leader.into(),
                gate_open: true,
                copies: vec![v1::CopyProgress { replica: 9, idle_ms, ..Default::default() }],
                ..Default::default()
            };
            let heartbeat = v1::HeartbeatRequest { groups: vec![report], ..Default::default() };
            let mut observations = ObservedState::new(0);
            observations.record_heartbeat(&heartbeat, now_ms);
            observations.extension(&key, now_ms)
        };
        await_reply::<()>(kind.timeout(), extension, std::future::pending()).await.unwrap_err();
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_of_a_copy_counts_from_its_last_progress() {
        assert_eq!(seconds_until_timeout(CommandKind::Seed).await, 3_600 + 600);
        assert_eq!(seconds_until_timeout(CommandKind::Verify).await, 3_600 + 120);
        assert_eq!(seconds_until_timeout(CommandKind::Create).await, 10);
    }

    #[test]
    fn table_push_includes_the_admitted_data_directory_ids() {
        let mut state = from_plan(&plan_of(4)).unwrap();
        let before = push_of(&state, &state.nodes[0], 6);
        assert_eq!((before.era, before.term, before.node, before.incarnation), (1, 6, 1, 7));
        assert_eq!(admitted(&before), [(1, 7), (2, 7), (3, 7), (4, 7)]);

        // Only the node's data directory id changes; the addresses and the table's contents stay the same.
        let admit = v1::AdmitNode {
            info: Some(node_of(2)),
            incarnation: 8,
            former_silent: true,
            ..Default::default()
        };
        put(&mut state, Change::Admit(admit), 5_000).unwrap();
        let after = push_of(&state, &state.nodes[0], 6);
        assert_eq!(admitted(&after), [(1, 7), (2, 8), (3, 7), (4, 7)]);
        let (before, after) = (before.table.unwrap(), after.table.unwrap());
        assert_eq!(before.nodes, after.nodes);
        assert!(after.version > before.version, "nodes accept only a higher table version");
        // The table sent to that node is addressed to its new data directory id.
        assert_eq!(push_of(&state, &state.nodes[1], 6).incarnation, 8);

        // Nodes whose data directory id is unknown are omitted, and so are removed nodes.
        state.nodes[2].incarnation = 0;
        state.nodes[3].set_state(v1::NodeState::Removed);
        assert_eq!(admitted(&push_of(&state, &state.nodes[0], 6)), [(1, 7), (2, 8)]);
    }
}
