//! A simple reference model of the log, and scripts that run against both the model and the real log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use annulus_runtime::Random;
use annulus_types::{GroupId, ReplicaId};
use bytes::Bytes;

use super::disk::TestDisk;
use crate::weaken::Weakened;
use crate::{
    Completion, Entry, EntryId, GroupLog, LogState, Options, Position, StreamId, Vote, Wal,
    WalError, Writer,
};

pub(super) const DIR: &str = "/node/wal";

pub(super) fn stream(number: u64) -> StreamId {
    StreamId { group: GroupId(number), replica: ReplicaId(100 + number) }
}

pub(super) fn id(term: u64, leader: u64, index: u64) -> EntryId {
    EntryId { term, leader: ReplicaId(leader), index }
}

/// An entry whose payload is derived from its id.
pub(super) fn entry(id: EntryId, len: usize) -> Entry {
    let seed = (id.term * 31 + id.leader.0 * 7 + id.index) as u8;
    let payload: Vec<u8> = (0..len).map(|at| seed.wrapping_add(at as u8)).collect();
    Entry { id, membership: false, payload: Bytes::from(payload) }
}

/// An entry that is a membership change if its index is a multiple of three.
pub(super) fn mixed(id: EntryId, len: usize) -> Entry {
    Entry { membership: id.index.is_multiple_of(3), ..entry(id, len) }
}

pub(super) fn vote(term: u64) -> Vote {
    Vote { term, leader: ReplicaId(term % 3), committed: term % 2 == 1 }
}

pub(super) fn options() -> Options {
    Options { segment_bytes: 32 << 10, tail_bytes: 1 << 20, checked_bytes: u64::MAX }
}

/// Options with which recovery uses segment indexes wherever possible.
pub(super) fn indexed_options() -> Options {
    Options { checked_bytes: 0, ..options() }
}

pub(super) fn open_with(
    disk: &TestDisk,
    options: &Options,
    weakened: Weakened,
) -> Result<(Wal, Writer), WalError> {
    let random = Random::seeded(disk.next_seed());
    let disk = Arc::new(disk.clone());
    Wal::open_weakened(disk, Path::new(DIR), options, move || random.u64(), weakened)
}

pub(super) fn open(disk: &TestDisk) -> (Wal, Writer) {
    open_with(disk, &options(), Weakened::default()).unwrap()
}

/// Opens a log with one replica.
pub(super) fn begin() -> (TestDisk, Wal, Writer, GroupLog) {
    let disk = TestDisk::default();
    let (wal, mut writer) = open(&disk);
    wal.create(stream(1), ignored());
    writer.step().unwrap();
    let log = wal.log(stream(1)).unwrap();
    (disk, wal, writer, log)
}

pub(super) fn counted(count: &Arc<AtomicUsize>) -> Completion {
    let count = Arc::clone(count);
    Box::new(move |outcome| {
        if outcome.is_ok() {
            count.fetch_add(1, Ordering::SeqCst);
        }
    })
}

pub(super) fn ignored() -> Completion {
    Box::new(|_| {})
}

#[derive(Clone, Debug)]
pub(super) enum Op {
    Create(StreamId),
    Destroy(StreamId),
    Vote(StreamId, Vote),
    Committed(StreamId, EntryId),
    Append(StreamId, Vec<Entry>),
    Truncate(StreamId, Option<EntryId>),
    Purge(StreamId, EntryId),
    Reset(StreamId, EntryId),
    Upgrade(StreamId),
    /// Lets the writer write one batch.
    Write,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ModelLog {
    pub(super) state: LogState,
    pub(super) entries: BTreeMap<u64, Entry>,
    /// The latest membership change among the dropped entries.
    pub(super) membership_below: Option<EntryId>,
}

impl ModelLog {
    fn end(&mut self) {
        let stored = self.entries.last_key_value().map(|(_, entry)| entry.id);
        self.state.last = stored.or(self.state.purged);
        let mut newest_first = self.entries.values().rev();
        let stored = newest_first.find(|entry| entry.membership).map(|entry| entry.id);
        self.state.membership = stored.or(self.membership_below);
    }

    /// Drops the entries up to `upto`. If the log held `upto`, all dropped membership entries remain valid; otherwise
    /// only the committed ones do.
    fn begin_after(&mut self, upto: EntryId) {
        let kept = self.entries.split_off(&(upto.index + 1));
        let was_stored = self.entries.contains_key(&upto.index);
        let committed = self.state.committed.map(|id| id.index);
        let dropped = std::mem::replace(&mut self.entries, kept);
        for entry in dropped.into_values() {
            if entry.membership && (was_stored || Some(entry.id.index) <= committed) {
                self.membership_below = Some(entry.id);
            }
        }
        self.state.purged = Some(upto);
        self.end();
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Model {
    pub(super) logs: BTreeMap<StreamId, ModelLog>,
    pub(super) tombstones: BTreeSet<StreamId>,
}

impl Model {
    fn log(&mut self, stream: StreamId) -> &mut ModelLog {
        self.logs.get_mut(&stream).unwrap()
    }

    pub(super) fn apply(&mut self, op: &Op) {
        match op {
            Op::Create(stream) => {
                self.logs.insert(*stream, ModelLog::default());
            }
            Op::Destroy(stream) => {
                self.logs.remove(stream);
                self.tombstones.insert(*stream);
            }
            Op::Vote(stream, vote) => self.log(*stream).state.vote = Some(*vote),
            Op::Committed(stream, id) => self.log(*stream).state.committed = Some(*id),
            Op::Append(stream, entries) => {
                let log = self.log(*stream);
                log.entries.extend(entries.iter().map(|entry| (entry.id.index, entry.clone())));
                log.end();
            }
            Op::Truncate(stream, after) => {
                let log = self.log(*stream);
                log.entries.retain(|index, _| after.is_some_and(|after| *index <= after.index));
                log.end();
            }
            Op::Purge(stream, upto) => self.log(*stream).begin_after(*upto),
            Op::Reset(stream, after) => {
                let log = self.log(*stream);
                log.begin_after(*after);
                if log.state.committed.is_some_and(|committed| committed.index > after.index) {
                    log.state.committed = Some(*after);
                }
            }
            Op::Upgrade(_) | Op::Write => {}
        }
    }
}

pub(super) fn observe_log(wal: &Wal, stream: StreamId) -> Result<ModelLog, WalError> {
    let log = wal.log(stream)?;
    let entries =
        log.entries(log.state().purged.map_or(0, |id| id.index + 1)..u64::MAX, usize::MAX)?;
    let entries: BTreeMap<u64, Entry> =
        entries.into_iter().map(|entry| (entry.id.index, entry)).collect();
    let flagged = entries.values().filter(|entry| entry.membership).map(|entry| entry.id);
    let (flagged, listed) = (flagged.collect::<Vec<_>>(), log.memberships());
    if flagged != listed {
        return Err(WalError::Rejected {
            reason: format!("memberships {listed:?} != {flagged:?}"),
        });
    }
    let membership_below = log.membership_below();
    Ok(ModelLog { state: log.state(), entries, membership_below })
}

pub(super) fn observe(wal: &Wal) -> Result<Model, String> {
    let mut model = Model::default();
    for stream in wal.streams() {
        let log = observe_log(wal, stream).map_err(|error| format!("{stream}: {error}"))?;
        model.logs.insert(stream, log);
    }
    model.tombstones = wal.tombstones().into_iter().collect();
    Ok(model)
}

/// The result of running a script, which may have stopped early.
pub(super) struct Run {
    /// The state before the first operation and after each one.
    pub(super) models: Vec<Model>,
    /// The number of operations acknowledged, directly or by a later acknowledgement.
    pub(super) acknowledged: usize,
    pub(super) recycled: u64,
    /// The last durable position that the log reported.
    pub(super) reported: Position,
}

impl Run {
    pub(super) fn last(&self) -> &Model {
        self.models.last().unwrap()
    }

    /// Whether `observed` is a state between the last acknowledged and the last submitted operation.
    pub(super) fn allows(&self, observed: &Model) -> bool {
        self.models[self.acknowledged..].contains(observed)
    }
}

/// Runs a script to its end or until the disk fails.
pub(super) fn play(disk: &TestDisk, script: &[Op], weakened: Weakened) -> Run {
    let mut models = vec![Model::default()];
    let acknowledged = Arc::new(AtomicUsize::new(0));
    let (mut recycled, mut reported) = (0, Position::default());
    if let Ok((wal, mut writer)) = open_with(disk, &options(), weakened) {
        for (nth, op) in script.iter().enumerate() {
            let so_far = Arc::clone(&acknowledged);
            let done: Completion = Box::new(move |outcome| {
                if outcome.is_ok() {
                    so_far.fetch_max(nth + 1, Ordering::SeqCst);
                }
            });
            let log = |stream: &StreamId| wal.log(*stream).unwrap();
            match op {
                Op::Create(stream) => wal.create(*stream, done),
                Op::Destroy(stream) => wal.destroy(*stream, done),
                Op::Vote(stream, vote) => log(stream).save_vote(*vote, done),
                Op::Committed(stream, id) => log(stream).save_committed(*id),
                Op::Append(stream, entries) => log(stream).append(entries.clone(), done),
                Op::Truncate(stream, after) => log(stream).truncate_after(*after),
                Op::Purge(stream, upto) => log(stream).purge(*upto),
                Op::Reset(stream, after) => log(stream).reset(*after, done),
                Op::Upgrade(stream) => log(stream).upgrade_version(done),
                Op::Write => {
                    if writer.step().is_err() {
                        break;
                    }
                }
            }
            let mut model = models.last().unwrap().clone();
            model.apply(op);
            models.push(model);
        }
        recycled = wal.stats().recycled;
        reported = wal.durable_position();
    }
    Run { models, acknowledged: acknowledged.load(Ordering::SeqCst), recycled, reported }
}

/// A hand-written scenario that covers all record kinds of a healthy log. One replica votes early and then stays idle.
/// Another fills segments and is purged, so that a segment is recycled. A third changes leader and is truncated, reset
/// and destroyed. A segment holds six blocks.
pub(super) fn scenario() -> Vec<Op> {
    let (quiet, busy, other) = (stream(1), stream(2), stream(3));
    let big = |index| vec![mixed(id(2, 7, index), 9000)];
    let mut ops = vec![
        Op::Create(quiet),
        Op::Create(busy),
        Op::Vote(quiet, vote(4)),
        Op::Append(quiet, vec![mixed(id(4, 7, 0), 10)]),
        Op::Write,
    ];
    for index in 0..5 {
        ops.push(Op::Append(busy, big(index)));
        ops.push(Op::Write);
    }
    ops.extend([
        Op::Committed(busy, id(2, 7, 4)),
        Op::Create(other),
        Op::Vote(other, vote(2)),
        Op::Append(other, (0..4).map(|index| mixed(id(2, 8, index), 300)).collect()),
        Op::Write,
        // Another leader in the same term.
        Op::Truncate(other, Some(id(2, 8, 1))),
        Op::Append(other, vec![mixed(id(2, 9, 2), 700)]),
        Op::Vote(other, vote(3)),
        Op::Write,
        Op::Purge(quiet, id(4, 7, 0)),
        Op::Purge(busy, id(2, 7, 4)),
        Op::Purge(other, id(2, 9, 2)),
        Op::Write,
        Op::Append(busy, big(5)),
        Op::Write,
        Op::Append(busy, big(6)),
        Op::Append(other, vec![mixed(id(5, 9, 3), 40), mixed(id(5, 9, 4), 0)]),
        Op::Write,
        Op::Reset(other, id(6, 9, 20)),
        Op::Append(other, vec![mixed(id(6, 9, 21), 5000)]),
        Op::Write,
        Op::Destroy(other),
        Op::Vote(busy, vote(5)),
        Op::Write,
    ]);
    ops
}

pub(super) fn random_script(seed: u64, len: usize) -> Vec<Op> {
    let random = Random::seeded(seed);
    let below = |limit: usize| random.below(limit as u64) as usize;
    let mut model = Model::default();
    let mut ops = Vec::new();
    let mut term = 1;
    while ops.len() < len {
        let stream = stream(1 + random.below(4));
        let Some(log) = model.logs.get(&stream) else {
            if model.tombstones.contains(&stream) {
                ops.push(Op::Write);
            } else {
                ops.push(Op::Create(stream));
                model.apply(&Op::Create(stream));
            }
            continue;
        };
        let next = log.state.last.map_or(0, |last| last.index + 1);
        let stored: Vec<EntryId> = log.entries.values().map(|entry| entry.id).collect();
        let one = stored.get(below(stored.len().max(1))).copied();
        let op = match (below(100), one) {
            (0..=9, _) => {
                term += 1;
                Op::Vote(stream, vote(term))
            }
            (10..=49, _) => {
                let sizes = [0, 30, 400, 508, 700, 4100, 9000];
                let leader = 7 + random.below(3);
                let ids = (next..=next + random.below(3)).map(|index| id(term, leader, index));
                Op::Append(stream, ids.map(|id| mixed(id, sizes[below(sizes.len())])).collect())
            }
            (50..=55, Some(one)) => Op::Committed(stream, one),
            (56..=61, one) => Op::Truncate(stream, one.or(log.state.purged)),
            (62..=72, Some(one)) => Op::Purge(stream, one),
            // Purge beyond the end of the log.
            (73, _) => Op::Purge(stream, id(term, 8, next + 2)),
            (74..=75, _) => Op::Reset(stream, id(term, 7, next + 10)),
            (76, _) => Op::Destroy(stream),
            _ => Op::Write,
        };
        model.apply(&op);
        ops.push(op);
    }
    // Force a final batch, so that operations that do not trigger one are written too.
    ops.extend([Op::Create(stream(9)), Op::Write]);
    ops
}
