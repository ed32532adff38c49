//! The replicated state machine of group 0.
//!
//! ```text
//! operation   ManagerCommand (protobuf)
//! reply       ManagerOutcome (protobuf)
//! state       version u8 = 2 | ManagerState (protobuf)
//! snapshot    one file, with at most one row: `state` -> state
//! ```
//!
//! [`command`](crate::stored::command) defines what commands do. This module decodes them from the log, writes the
//! result to the engine, and notifies watchers. The state is a single row that is rewritten in full, because it is
//! small and changes rarely.
//!
//! Invariants:
//!
//! - The state that [`ManagerMachine::state`] returns is already in the engine.
//! - The first committed bootstrap creates the cluster and later ones are rejected, so any leader may propose it again.
//! - Every replica rejects an undecodable command in the same way (W8).

use std::ops::Range;
use std::sync::Arc;

use annulus_engine::{Batch, Engine, EngineError, Row, key};
use annulus_proto::v1;
use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command;
use annulus_raft::{ApplyContext, FileSpec, Import, Machine, Operation};
use annulus_types::features::{
    ACCESS_CONTROL_VERSION, BALANCE_VERSION, COUNTING_VERSION, MERGE_VERSION, PLACEMENT_VERSION,
    QUOTA_VERSION, RECOVERY_VERSION, SPLIT_VERSION, SPREAD_VERSION, SURPLUS_VERSION,
};
use annulus_types::{Error, GroupId, ShardId};
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;

use crate::stored::command::nodes::outdated;
use crate::stored::command::{Outcome, Rejection, apply, spreading};

const STATE_VERSION: u8 = 2;
/// The ids of a snapshot's only file and only row.
const FILE: u64 = 0;
const STATE_ROW: &[u8] = b"state";

#[must_use]
pub fn operation_of(command: &v1::ManagerCommand) -> Bytes {
    Bytes::from(command.encode_to_vec())
}

/// Decodes the state machine's reply. An error means that the command was rejected and changed nothing.
pub fn outcome_of(reply: Bytes) -> Result<Outcome, Error> {
    let Ok(outcome) = v1::ManagerOutcome::decode(reply) else {
        // Treat an undecodable reply as success, because it came from an applied log entry.
        return Ok(Outcome::default());
    };
    match outcome.refused {
        Some(detail) => Err(Error::from(detail)),
        None => Ok(Outcome { id: outcome.id, decisions: outcome.decisions }),
    }
}

fn reply_of(result: &Result<Outcome, Rejection>) -> Bytes {
    let reply = match result {
        Ok(Outcome { id, decisions }) => {
            v1::ManagerOutcome { id: *id, decisions: decisions.clone(), refused: None }
        }
        Err(rejection) => {
            let refused = v1::ErrorDetail::from(&Error::from(rejection));
            v1::ManagerOutcome { refused: Some(refused), ..Default::default() }
        }
    };
    Bytes::from(reply.encode_to_vec())
}

/// Rejects a command that is newer than the entry's state machine version, and the admission of a node that does not
/// support that version (W8).
fn check_version(command: &v1::ManagerCommand, version: u16) -> Result<(), Rejection> {
    let needed = match &command.command {
        Some(Command::Growth(growth)) => match &growth.command {
            Some(Growth::CountShards(_)) => COUNTING_VERSION,
            Some(Growth::StartMerge(_) | Growth::FailMerge(_) | Growth::MergeAfterMs(_)) => {
                MERGE_VERSION
            }
            Some(Growth::Balance(_) | Growth::ShardStats(_)) => BALANCE_VERSION,
            _ => SPLIT_VERSION,
        },
        Some(Command::AddMoves(plan)) if plan.shard_stats.is_some() => BALANCE_VERSION,
        Some(Command::Recovery(_)) => RECOVERY_VERSION,
        Some(Command::Auth(_)) => ACCESS_CONTROL_VERSION,
        Some(Command::Surplus(_)) => SURPLUS_VERSION,
        Some(Command::Quota(_)) => QUOTA_VERSION,
        Some(Command::Placement(_)) => PLACEMENT_VERSION,
        _ => 0,
    };
    if version < needed {
        let message = format!("the command needs state machine version {needed}");
        return Err(Rejection::Stale(message));
    }
    let Some(Command::Admit(admit)) = &command.command else { return Ok(()) };
    let node = admit.info.as_ref().map_or(0, |info| info.id);
    outdated(node, admit.machine_version, version).map_or(Ok(()), |why| Err(Rejection::Stale(why)))
}

pub struct ManagerMachine {
    state: watch::Sender<Option<Arc<v1::ManagerState>>>,
    next: Mutex<Option<Arc<v1::ManagerState>>>,
}

fn state_key() -> Bytes {
    key::record(GroupId::MANAGER, ShardId(0), 0, &[])
}

fn unreadable(reason: impl std::fmt::Display) -> EngineError {
    EngineError::Failed { action: "read the manager's state", reason: reason.to_string() }
}

fn decode(stored: &Bytes) -> Result<v1::ManagerState, EngineError> {
    if stored.first() != Some(&STATE_VERSION) {
        return Err(unreadable("unknown format version"));
    }
    v1::ManagerState::decode(stored.slice(1..)).map_err(unreadable)
}

fn encode(state: &v1::ManagerState) -> Bytes {
    let body = state.encode_to_vec();
    let mut stored = BytesMut::with_capacity(1 + body.len());
    stored.put_u8(STATE_VERSION);
    stored.put_slice(&body);
    stored.freeze()
}

impl ManagerMachine {
    /// Loads the state from the engine.
    pub fn open(engine: &dyn Engine) -> Result<Arc<Self>, EngineError> {
        let stored = engine.get(&[&state_key()])?.into_iter().next().flatten();
        let state = stored.as_ref().map(decode).transpose()?.map(Arc::new);
        Ok(Arc::new(Self { state: watch::Sender::new(state), next: Mutex::new(None) }))
    }

    /// The locally applied state, or `None` before bootstrap.
    #[must_use]
    pub fn state(&self) -> Option<Arc<v1::ManagerState>> {
        self.state.borrow().clone()
    }

    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<Arc<v1::ManagerState>>> {
        self.state.subscribe()
    }

    fn apply_one(&self, body: &Bytes, at: &ApplyContext) -> Bytes {
        let result = self.try_one(body, at);
        match &result {
            // The reason may quote a token that was typed in place of a name.
            Err(Rejection::Auth(_)) => {
                tracing::debug!("a change of the access policy or a quota was rejected")
            }
            Err(rejection) => {
                tracing::debug!(refusal = %rejection, "a manager command was rejected")
            }
            Ok(_) => {}
        }
        reply_of(&result)
    }

    fn try_one(&self, body: &Bytes, at: &ApplyContext) -> Result<Outcome, Rejection> {
        // Decode from a slice to copy the data, so that the state does not pin the entry's buffer.
        let command = v1::ManagerCommand::decode(body.as_ref())
            .map_err(|error| Rejection::Malformed(error.to_string()))?;
        check_version(&command, at.version)?;
        let mut next = self.next.lock();
        let before = next.clone().or_else(|| self.state());
        let (mut after, outcome) = apply(before.as_deref(), &command, at.group_time_ms)?;
        if let Some(before) = before.filter(|_| at.version >= SPREAD_VERSION) {
            spreading::adopt_if_due(&before, &command, &mut after);
        }
        *next = Some(Arc::new(after));
        Ok(outcome)
    }
}

impl Machine for ManagerMachine {
    fn apply(
        &self,
        at: &ApplyContext,
        operations: Vec<Operation>,
        batch: &mut Batch,
    ) -> Result<Vec<Bytes>, EngineError> {
        let replies =
            operations.iter().map(|operation| self.apply_one(&operation.body, at)).collect();
        if let Some(next) = self.next.lock().as_ref() {
            batch.put(state_key(), encode(next));
        }
        Ok(replies)
    }

    fn batch_visible(&self, _group_time_ms: u64) {
        if let Some(state) = self.next.lock().take() {
            self.state.send_replace(Some(state));
        }
    }

    fn files(&self) -> Vec<FileSpec> {
        vec![FileSpec { id: FILE, ranges: vec![range()] }]
    }

    fn export(&self, _file: u64, (key, value): Row) -> Result<Row, EngineError> {
        if key != state_key() {
            return Err(unreadable("unexpected row in the manager's key range"));
        }
        Ok((Bytes::from_static(STATE_ROW), value))
    }

    fn import(self: Arc<Self>) -> Box<dyn Import> {
        Box::new(Incoming { machine: self, received: None })
    }

    fn destroy(&self, batch: &mut Batch) {
        batch.delete(state_key());
        drop(self.next.lock().take());
        self.state.send_if_modified(|state| state.take().is_some());
    }
}

/// A snapshot being imported. The state is small, so it stays in memory until it replaces the current one.
struct Incoming {
    machine: Arc<ManagerMachine>,
    received: Option<(Bytes, Arc<v1::ManagerState>)>,
}

impl Import for Incoming {
    fn rows(&mut self, file: u64, rows: Vec<Row>, _: &mut Batch) -> Result<(), EngineError> {
        for (name, stored) in rows {
            if file != FILE || name != STATE_ROW {
                return Err(unreadable("unexpected row in the snapshot"));
            }
            let state = Arc::new(decode(&stored)?);
            self.received = Some((stored, state));
        }
        Ok(())
    }

    fn switch(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        match &self.received {
            Some((stored, _)) => batch.put(state_key(), stored.clone()),
            None => batch.delete(state_key()),
        }
        Ok(())
    }

    fn switched(self: Box<Self>) {
        let Self { machine, received } = *self;
        machine.state.send_replace(received.map(|(_, state)| state));
    }
}

/// The key range of the manager's state.
#[must_use]
pub fn range() -> Range<Bytes> {
    key::records_range(GroupId::MANAGER)
}

#[cfg(test)]
mod tests {
    use annulus_engine::MemoryEngine;
    use annulus_raft::EntryId;
    use annulus_types::{ErrorKind, ReplicaId};

    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    fn first() -> v1::ManagerCommand {
        let state = from_plan(&plan_of(1)).unwrap();
        v1::ManagerCommand { command: Some(Command::Bootstrap(state)) }
    }

    fn paused(paused: bool) -> v1::ManagerCommand {
        let change = v1::SettingsChange { paused: Some(paused), ..Default::default() };
        v1::ManagerCommand { command: Some(Command::Settings(change)) }
    }

    fn at(group_time_ms: u64, version: u16) -> ApplyContext {
        let id = EntryId { term: 1, leader: ReplicaId(1), index: 1 };
        ApplyContext {
            group: GroupId::MANAGER,
            id,
            version,
            group_time_ms,
            wall_ms: 0,
            has_split: false,
            needs_replies: true,
            hints: None,
        }
    }

    /// Applies the commands as one log entry of state machine version 1.
    fn entry(
        engine: &MemoryEngine,
        machine: &ManagerMachine,
        commands: &[v1::ManagerCommand],
    ) -> Vec<Result<Outcome, Error>> {
        entry_of(engine, machine, commands, 1)
    }

    fn entry_of(
        engine: &MemoryEngine,
        machine: &ManagerMachine,
        commands: &[v1::ManagerCommand],
        version: u16,
    ) -> Vec<Result<Outcome, Error>> {
        let operations = commands
            .iter()
            .map(|command| Operation { shard: ShardId(0), body: operation_of(command) })
            .collect();
        let mut batch = Batch::default();
        let replies = machine.apply(&at(7, version), operations, &mut batch).unwrap();
        engine.apply(batch).unwrap();
        machine.batch_visible(0);
        replies.into_iter().map(outcome_of).collect()
    }

    /// Creates an engine and a state machine, optionally bootstrapped.
    fn open_machine(is_bootstrapped: bool) -> (MemoryEngine, Arc<ManagerMachine>) {
        let engine = MemoryEngine::new();
        let machine = ManagerMachine::open(&engine).unwrap();
        if is_bootstrapped {
            assert!(entry(&engine, &machine, &[first()])[0].is_ok());
        }
        (engine, machine)
    }

    #[test]
    fn commands_in_one_log_entry_are_applied_in_order_and_persisted() {
        let (engine, machine) = open_machine(false);
        let results = entry(&engine, &machine, &[paused(true), first(), first(), paused(true)]);
        let refused = |result: &Result<Outcome, Error>| match result {
            Err(Error { kind: ErrorKind::NotReady { reason }, .. }) => reason.clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(refused(&results[0]), "there is no cluster yet");
        assert_eq!(refused(&results[2]), "the cluster already exists");
        assert_eq!(results[3].as_ref().unwrap().decisions[0].at_ms, 7);
        let state = machine.state().unwrap();
        assert!(state.settings.unwrap().paused);
        let reopened = ManagerMachine::open(&engine).unwrap();
        assert_eq!(reopened.state(), Some(state));
    }

    #[test]
    fn outdated_node_is_rejected_after_a_version_upgrade() {
        let (engine, machine) = open_machine(true);
        let admit = |id, machine_version| {
            let info = Some(crate::testing::node_of(id));
            let admit =
                v1::AdmitNode { info, incarnation: 7, machine_version, ..Default::default() };
            v1::ManagerCommand { command: Some(Command::Admit(admit)) }
        };
        assert!(entry(&engine, &machine, &[admit(8, 0)])[0].is_ok());
        let results = entry_of(&engine, &machine, &[admit(9, 0), admit(9, 1), admit(9, 2)], 2);
        for refused in &results[..2] {
            let Err(Error { kind: ErrorKind::NotReady { reason }, .. }) = refused else {
                panic!("{refused:?}");
            };
            assert!(reason.contains("upgrade that node"), "{reason}");
        }
        assert!(results[2].is_ok());
    }

    #[test]
    fn growth_command_needs_its_state_machine_version() {
        let (engine, machine) = open_machine(true);
        let command = Some(v1::growth_command::Command::Approve(true));
        let approve =
            [v1::ManagerCommand { command: Some(Command::Growth(v1::GrowthCommand { command })) }];
        assert!(entry_of(&engine, &machine, &approve, SPLIT_VERSION - 1)[0].is_err());
        assert_eq!(machine.state().unwrap().growth, None);
        assert!(entry_of(&engine, &machine, &approve, SPLIT_VERSION)[0].is_ok());
    }

    #[test]
    fn merge_setting_needs_its_state_machine_version() {
        let (engine, machine) = open_machine(true);
        let command = Some(Growth::MergeAfterMs(0));
        let set =
            [v1::ManagerCommand { command: Some(Command::Growth(v1::GrowthCommand { command })) }];
        assert!(entry_of(&engine, &machine, &set, MERGE_VERSION - 1)[0].is_err());
        assert!(entry_of(&engine, &machine, &set, MERGE_VERSION)[0].is_ok());
    }

    #[test]
    fn quotas_and_placement_need_version_5() {
        let (engine, machine) = open_machine(true);
        let quota = v1::Quota { prefix: Bytes::from_static(b"a/"), ..Default::default() };
        let quota = v1::QuotaChange { change: Some(v1::quota_change::Change::Set(quota)) };
        let placement = v1::PlacementChange { replication: Some(1), leader_zones: None };
        let commands = [Command::Quota(quota), Command::Placement(placement)]
            .map(|command| v1::ManagerCommand { command: Some(command) });
        let before = machine.state();
        assert!(entry_of(&engine, &machine, &commands, 4).iter().all(Result::is_err));
        assert_eq!(machine.state(), before);
        for decisions in [1, 0] {
            for result in entry_of(&engine, &machine, &commands, 5) {
                assert_eq!(result.unwrap().decisions.len(), decisions);
            }
        }
        let policy = machine.state().unwrap().auth.clone().unwrap();
        assert_eq!((policy.era, policy.version, policy.enabled), (1, 1, false));
    }

    #[test]
    fn undecodable_command_is_rejected_without_effect() {
        let (engine, machine) = open_machine(true);
        let before = machine.state();
        let operation = Operation { shard: ShardId(0), body: Bytes::from_static(b"\xff\xff") };
        let mut batch = Batch::default();
        let replies = machine.apply(&at(9, 1), vec![operation], &mut batch).unwrap();
        engine.apply(batch).unwrap();
        machine.batch_visible(0);
        assert!(outcome_of(replies[0].clone()).is_err());
        assert_eq!(machine.state(), before);
    }

    #[test]
    fn destroying_the_state_machine_removes_its_whole_state() {
        for state in [true, false] {
            let (engine, machine) = open_machine(state);
            let mut batch = Batch::default();
            machine.destroy(&mut batch);
            engine.apply(batch).unwrap();
            assert_eq!(*machine.watch().borrow(), None);
            assert!(engine.rows(range(), 9).unwrap().is_empty());
        }
    }

    #[test]
    fn installing_a_snapshot_replaces_any_existing_state() {
        for (source, target) in [(true, false), (false, true), (false, false)] {
            let (from, exporting) = open_machine(source);
            let (into, importing) = open_machine(target);
            let mut import = Arc::clone(&importing).import();
            for FileSpec { id, ranges } in exporting.files() {
                for range in ranges {
                    let rows = from.rows(range, 9).unwrap().into_iter();
                    let rows = rows.map(|row| exporting.export(id, row).unwrap()).collect();
                    import.rows(id, rows, &mut Batch::default()).unwrap();
                }
            }
            let mut batch = Batch::default();
            import.switch(&mut batch).unwrap();
            into.apply(batch).unwrap();
            import.switched();
            assert_eq!(importing.state(), exporting.state());
            let reopened = ManagerMachine::open(&into).unwrap();
            assert_eq!(reopened.state(), exporting.state());
        }
    }
}
