//! One attempt to take a cut, in four rounds (R6).
//!
//! 1. *Prepare* finds a leader with enough disk space for every group. Writes continue, so a dead or full node is found
//!    before anything is paused. A node that leads nothing is waited for only briefly.
//! 2. *Drain* pauses new transactions and waits for the current ones, because a partly applied one fails the cut. Other
//!    writes continue. Only nodes that asked for it in the first round take part, so older releases never see it.
//! 3. *Hold* pauses the writes of all groups.
//! 4. *Cut* captures the groups, and resumes writes and transactions.
//!
//! A mark and the cut of a snapshot have the same rounds without a copy. They use their own actions, which an older node
//! refuses.
//!
//! # Invariants
//!
//! - No cut is requested before every hold is confirmed.
//! - The captured shards cover every token exactly once, whatever the routing table says (H7).
//!
//! # Failure
//!
//! Each leader checks its own hold and leadership, so a slow or dead coordinator can only make the attempt fail. After
//! a failure the nodes are released. If that message is lost, drains and holds lapse and copies expire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::cluster_bytes;
use annulus_proto::v1::{self, BackupAction};
use annulus_types::disk::NO_ROOM_REMEDY;
use annulus_types::{Error, ErrorKind, NodeId};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::copies::IS_PAUSED;
use super::{BackupService, DRAIN_HOLDS, micros};
use crate::serving::Serving;
use crate::snapshots::Claim;

/// How long a node may take to prepare or release, in addition to the time on the network.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the boots of nodes that lead nothing. They may be the only leaders of the next cut.
const FOLLOWER_WAIT: Duration = Duration::from_millis(100);

pub(super) struct Coordinator {
    service: BackupService,
    serving: Arc<Serving>,
    id: u64,
    hold: Duration,
    /// The base of an incremental backup. An older leader ignores it, and copies every value.
    base: Vec<v1::BaseRevision>,
    deadline: Instant,
    /// Each leader's reply to *Prepare*, with the groups that it must hold. Empty until every group has a leader.
    leaders: Mutex<BTreeMap<NodeId, v1::ControlBackupReply>>,
    /// The boots that each node has reported last.
    boots: Mutex<BTreeMap<NodeId, v1::NodeBoots>>,
    /// The snapshots that the next round is for.
    snapshots: Mutex<Vec<v1::SnapshotClaim>>,
}

impl Coordinator {
    pub(super) fn new(
        service: &BackupService,
        serving: &Arc<Serving>,
        hold: Duration,
        base: Vec<v1::BaseRevision>,
        deadline: Instant,
    ) -> Self {
        let (service, serving, id) =
            (service.clone(), Arc::clone(serving), serving.env.random.u64());
        Self {
            service,
            serving,
            id,
            hold,
            base,
            deadline,
            leaders: Mutex::default(),
            boots: Mutex::default(),
            snapshots: Mutex::default(),
        }
    }

    pub(super) async fn take(&self) -> Result<v1::TakeBackupReply, Error> {
        *self.leaders.lock() = self.prepare(BackupAction::Prepare).await?;
        self.pause(BackupAction::Hold).await?;
        self.capture(BackupAction::Cut, self.deadline).await
    }

    /// Returns an error only if nothing was paused. After a failure in the reply, the nodes must be released.
    pub(super) async fn mark(&self) -> Result<v1::MarkReply, Error> {
        *self.leaders.lock() = self.prepare(BackupAction::PrepareMark).await?;
        let started = Instant::now();
        let paused = self.pause(BackupAction::HoldMark).await;
        // Nodes resume when the next request reaches them, and at the latest when their drain lapses.
        let pause = started.elapsed().min(self.hold * (DRAIN_HOLDS + 1));
        let cut = match paused {
            Ok(()) => {
                let deadline = self.deadline.min(self.node_deadline() + self.hold);
                self.capture(BackupAction::Mark, deadline).await
            }
            Err(error) => Err(error),
        };
        Ok(mark_reply(cut, pause, self.hold))
    }

    /// Runs the first round for snapshots, and returns the ids that a leader has no room for.
    pub(super) async fn prepare_snapshots(
        &self,
        claims: &[Claim],
    ) -> Result<BTreeSet<Bytes>, Error> {
        *self.snapshots.lock() = claims.iter().map(Claim::encode).collect();
        let mut leaders = self.prepare(BackupAction::PrepareSnapshot).await?;
        let refused = leaders.values_mut().flat_map(|reply| reply.refused.drain(..)).collect();
        *self.leaders.lock() = leaders;
        Ok(refused)
    }

    /// Runs the other rounds for the snapshots that fit. After a failure, release the nodes and close the snapshots.
    pub(super) async fn cut_snapshots(
        &self,
        claims: &[Claim],
    ) -> Result<v1::TakeBackupReply, Error> {
        *self.snapshots.lock() = claims.iter().map(Claim::encode).collect();
        self.pause(BackupAction::HoldSnapshot).await?;
        self.capture(BackupAction::CutSnapshot, self.node_deadline() + self.hold).await
    }

    /// The nodes that the first round has found.
    pub(super) fn leaders(&self) -> Vec<NodeId> {
        self.leaders.lock().keys().copied().collect()
    }

    /// Ends snapshots on one node.
    pub(super) async fn close_snapshots(
        &self,
        node: NodeId,
        claims: &[Claim],
    ) -> Result<(), Error> {
        *self.snapshots.lock() = claims.iter().map(Claim::encode).collect();
        let deadline = self.deadline.min(self.node_deadline());
        self.ask(node, BackupAction::CloseSnapshot, Vec::new(), deadline).await.1.map(drop)
    }

    /// Drains the transactions, and then holds all groups with the action `hold`.
    async fn pause(&self, hold: BackupAction) -> Result<(), Error> {
        let within = |limit| self.deadline.min(Instant::now() + limit);
        self.round(BackupAction::Drain, within(self.hold * DRAIN_HOLDS)).await?;
        self.round(hold, within(self.hold)).await.map(drop)
    }

    async fn capture(
        &self,
        action: BackupAction,
        deadline: Instant,
    ) -> Result<v1::TakeBackupReply, Error> {
        let cuts = self.round(action, deadline).await?;
        let write_pause_us = cuts.iter().map(|cut| cut.write_pause_us).max().unwrap_or_default();
        let mut shards: Vec<_> = cuts.into_iter().flat_map(|cut| cut.shards).collect();
        shards.sort_unstable_by_key(|shard| shard.first_token);
        if !covers_all_tokens(&shards) {
            return Err(Error::not_ready(
                "some shards are being created or are moving to a new group",
            ));
        }
        let cluster_id = cluster_bytes(self.serving.host.options().own.cluster);
        let nodes = self.boots.lock().values().cloned().collect();
        Ok(v1::TakeBackupReply { cluster_id, backup_id: self.id, write_pause_us, shards, nodes })
    }

    /// Ends the drains and holds, and drops the copies of a failed attempt.
    pub(super) async fn release(&self) {
        if let Err(error) = self.round(BackupAction::Release, self.node_deadline()).await {
            tracing::debug!(%error, "failed to release a backup; it will expire");
        }
    }

    fn node_deadline(&self) -> Instant {
        Instant::now() + NODE_TIMEOUT + self.serving.host.round_trip() * 4
    }

    /// Returns the groups that each node leads.
    async fn prepare(
        &self,
        action: BackupAction,
    ) -> Result<BTreeMap<NodeId, v1::ControlBackupReply>, Error> {
        let table = self.serving.tables.current().ok_or_else(no_table)?;
        let mut missing: BTreeSet<u64> = table.shards.iter().map(|shard| shard.group.0).collect();
        let deadline = self.deadline.min(self.node_deadline());
        let storage = table.nodes.iter().filter(|node| node.storage);
        let mut replies: FuturesUnordered<_> =
            storage.map(|node| self.ask(node.id, action, Vec::new(), deadline)).collect();
        let (mut leaders, mut failures) = (BTreeMap::new(), BTreeMap::new());
        while let Some((node, reply)) = replies.next().await {
            match reply {
                Ok(mut reply) => {
                    reply.groups.retain(|group| missing.remove(group));
                    leaders.extend((!reply.groups.is_empty()).then_some((node, reply)));
                }
                Err(error) => drop(failures.insert(node, error)),
            }
            if missing.is_empty() {
                if action != BackupAction::PrepareSnapshot {
                    let _ = timeout(FOLLOWER_WAIT, replies.count()).await;
                }
                return Ok(leaders);
            }
        }
        Err(unprepared(action, &missing, &failures))
    }

    /// Sends `action` to all leaders that need it, and returns their replies if all succeed.
    async fn round(
        &self,
        action: BackupAction,
        deadline: Instant,
    ) -> Result<Vec<v1::ControlBackupReply>, Error> {
        let mut leaders = self.leaders.lock().clone();
        leaders.retain(|_, leader| action != BackupAction::Drain || leader.needs_drain);
        let asked =
            leaders.into_iter().map(|(node, it)| self.ask(node, action, it.groups, deadline));
        let (mut replies, mut failures) = (Vec::new(), BTreeMap::new());
        for (node, reply) in join_all(asked).await {
            match reply {
                Ok(reply) => replies.push(reply),
                Err(error) => drop(failures.insert(node, error)),
            }
        }
        if failures.is_empty() {
            Ok(replies)
        } else {
            Err(interrupted(action, &failures, self.hold))
        }
    }

    async fn ask(
        &self,
        node: NodeId,
        action: BackupAction,
        groups: Vec<u64>,
        deadline: Instant,
    ) -> (NodeId, Result<v1::ControlBackupReply, Error>) {
        let cluster_id = cluster_bytes(self.serving.host.options().own.cluster);
        let needs_base = matches!(action, BackupAction::Prepare | BackupAction::Cut);
        let request = v1::ControlBackupRequest {
            header: Some(v1::RequestHeader { cluster_id, ..Default::default() }),
            backup_id: self.id,
            node: node.0,
            relayed: false,
            action: action.into(),
            groups,
            hold_ms: u32::try_from(self.hold.as_millis()).unwrap_or(u32::MAX),
            stored: false,
            log_report: None,
            base: if needs_base { self.base.clone() } else { Vec::new() },
            snapshots: self.snapshots.lock().clone(),
        };
        let mut reply = self.service.serve_control(request, deadline).await;
        if let Ok(reply) = &mut reply
            && let Some(boots) = reply.boots.take()
        {
            self.boots.lock().insert(node, boots);
        }
        (node, reply)
    }
}

pub(super) fn no_table() -> Error {
    Error::not_ready("this node has not received the routing table yet")
}

/// The reply to a mark whose drain and hold rounds took `pause`.
fn mark_reply(
    cut: Result<v1::TakeBackupReply, Error>,
    pause: Duration,
    hold: Duration,
) -> v1::MarkReply {
    let (pause, failure) = match cut {
        Ok(v1::TakeBackupReply { cluster_id, shards, write_pause_us, nodes, .. }) => {
            let pause_us = micros(pause).max(write_pause_us);
            return v1::MarkReply {
                cluster_id,
                shards,
                pause_us,
                write_pause_us,
                failure: String::new(),
                nodes,
            };
        }
        Err(Error { kind: ErrorKind::NotReady { reason }, .. }) => (pause, reason),
        // A hold may have lasted until it lapsed.
        Err(error) => (pause.max(hold), error.to_string()),
    };
    v1::MarkReply { pause_us: micros(pause).max(1), failure, ..Default::default() }
}

/// Whether `shards`, in token order, have neither a gap nor an overlap.
fn covers_all_tokens(shards: &[v1::BackupShard]) -> bool {
    let end = shards.iter().try_fold(0, |next, shard| {
        (u64::from(shard.first_token) == next).then(|| u64::from(shard.last_token) + 1)
    });
    end == Some(1 << 32)
}

/// The error for groups whose leader did not prepare.
fn unprepared(
    action: BackupAction,
    groups: &BTreeSet<u64>,
    failures: &BTreeMap<NodeId, Error>,
) -> Error {
    let old = failures.iter().filter(|(_, error)| match &error.kind {
        ErrorKind::BadRequest { field, .. } => field == "action",
        kind => *kind == ErrorKind::Unimplemented,
    });
    let old = list(old.map(|(node, _)| format!("node {node}")));
    if !old.is_empty() && action == BackupAction::PrepareSnapshot {
        return Error::refused(ErrorKind::Unimplemented);
    }
    if !old.is_empty() && action == BackupAction::PrepareMark {
        return Error::not_ready(format!(
            "the release on {old} has no marks; upgrade every node first"
        ));
    }
    if !old.is_empty() {
        let message = format!("the release on {old} has no backups; upgrade every node first");
        return Error::bad_request("backup", message);
    }
    let (plural, groups) = (if groups.len() == 1 { "" } else { "s" }, list(groups.iter()));
    let leaderless = format!("no leader is available for group{plural} {groups}");
    let mut reasons: Vec<_> = failures.iter().map(reason).collect();
    // A leader that lacks disk space or is paused does not prepare either. Only the text shows that cause.
    if !reasons.iter().any(|reason| reason.contains(NO_ROOM_REMEDY) || reason.contains(IS_PAUSED)) {
        reasons.insert(0, leaderless);
    }
    Error::not_ready(reasons.join("; "))
}

/// The error for a failed round. It is `DeadlineExceeded` if a longer hold may help.
fn interrupted(action: BackupAction, failures: &BTreeMap<NodeId, Error>, hold: Duration) -> Error {
    if failures.values().all(|error| matches!(error.kind, ErrorKind::DeadlineExceeded { .. })) {
        let slow = list(failures.keys().map(|node| format!("node {node}")));
        let stage = if action == BackupAction::Drain {
            format!("waiting for the transactions on {slow} to finish; see `kvctl doctor`")
        } else {
            format!("waiting for {slow} with writes held for {} ms", hold.as_millis())
        };
        return Error::refused(ErrorKind::DeadlineExceeded { stage });
    }
    Error::not_ready(failures.iter().map(reason).collect::<Vec<_>>().join("; "))
}

fn reason((node, error): (&NodeId, &Error)) -> String {
    match &error.kind {
        ErrorKind::NotReady { reason } => format!("node {node}: {reason}"),
        ErrorKind::DeadlineExceeded { .. } => format!("node {node}: no reply in time"),
        other => format!("node {node}: {other}"),
    }
}

fn list(items: impl Iterator<Item = impl ToString>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{late, mark_hold};

    #[test]
    fn shards_must_cover_every_token_exactly_once() {
        let covers = |bounds: &[(u32, u32)]| {
            let shard = |&(first_token, last_token)| v1::BackupShard {
                first_token,
                last_token,
                ..Default::default()
            };
            covers_all_tokens(&bounds.iter().map(shard).collect::<Vec<_>>())
        };
        assert!(covers(&[(0, u32::MAX)]) && covers(&[(0, 9), (10, u32::MAX)]));
        assert!(!covers(&[]) && !covers(&[(0, 9)]) && !covers(&[(10, u32::MAX)]));
        assert!(!covers(&[(0, 9), (11, u32::MAX)]) && !covers(&[(0, 9), (0, 9), (10, u32::MAX)]));
    }

    #[test]
    fn errors_name_the_slow_missing_and_old_nodes() {
        let hold = Duration::from_millis(250);
        let mut failures = BTreeMap::from([(NodeId(2), late(NodeId(2)))]);
        let stage = "waiting for node 2 with writes held for 250 ms".to_owned();
        assert_eq!(
            interrupted(BackupAction::Hold, &failures, hold).kind,
            ErrorKind::DeadlineExceeded { stage }
        );
        let drain = interrupted(BackupAction::Drain, &failures, hold).to_string();
        assert!(drain.contains("transactions on node 2"), "{drain}");

        failures.insert(NodeId(3), Error::not_ready("the node is unreachable"));
        let reasons = "node 2: no reply in time; node 3: the node is unreachable";
        assert_eq!(interrupted(BackupAction::Cut, &failures, hold), Error::not_ready(reasons));
        let groups = BTreeSet::from([5, 7]);
        let reasons = format!("no leader is available for groups 5, 7; {reasons}");
        assert_eq!(
            unprepared(BackupAction::Prepare, &groups, &failures),
            Error::not_ready(reasons)
        );

        let full =
            BTreeMap::from([(NodeId(1), Error::not_ready("free up space or enlarge the disk"))]);
        assert_eq!(
            unprepared(BackupAction::Prepare, &groups, &full),
            Error::not_ready("node 1: free up space or enlarge the disk")
        );

        failures.insert(NodeId(4), Error::refused(ErrorKind::Unimplemented));
        let message = "the release on node 4 has no backups; upgrade every node first";
        assert_eq!(
            unprepared(BackupAction::Prepare, &groups, &failures),
            Error::bad_request("backup", message)
        );
    }

    #[test]
    fn mark_names_a_node_that_does_not_know_its_actions() {
        let refusal = Error::bad_request("action", "must be RENEW or RELEASE");
        let failures = BTreeMap::from([(NodeId(2), refusal), (NodeId(3), late(NodeId(3)))]);
        assert_eq!(
            unprepared(BackupAction::PrepareMark, &BTreeSet::from([5]), &failures),
            Error::not_ready("the release on node 2 has no marks; upgrade every node first")
        );
    }

    #[test]
    fn mark_reports_its_pause_whether_it_fails_or_not() {
        let (ms, hold) = (Duration::from_millis, mark_hold(Duration::ZERO));
        let cut = v1::TakeBackupReply { write_pause_us: 9_000, ..Default::default() };
        let reply = mark_reply(Ok(cut), ms(3), hold);
        assert_eq!((reply.pause_us, reply.failure.as_str()), (9_000, ""));

        let failures = BTreeMap::from([(NodeId(2), late(NodeId(2)))]);
        let stuck =
            mark_reply(Err(interrupted(BackupAction::Drain, &failures, hold)), ms(750), hold);
        assert!(stuck.pause_us == 750_000 && stuck.failure.contains("transactions on node 2"));
        let killed = mark_reply(Err(Error::not_ready("unreachable")), Duration::ZERO, hold);
        assert_eq!((killed.pause_us, killed.failure.as_str()), (1, "unreachable"));
    }

    #[test]
    fn hold_of_a_mark_grows_with_the_round_trip() {
        let hold_ms = |round_trip_ms| mark_hold(Duration::from_millis(round_trip_ms)).as_millis();
        assert_eq!([0, 150, 900].map(hold_ms), [250, 700, 1_000]);
    }
}
