//! The values that each key may hold, derived from the outcomes of its writes. Does no I/O.
//!
//! The puts of a register are sequential and numbered from 1, and 0 stands for an absent key. A value is derived
//! entirely from the key and that number, so a torn, corrupt or foreign value matches no put.
//!
//! - A linearizable read returns the *settled* put, the last one acknowledged or read, or a later one with an unknown
//!   outcome (W4).
//! - A `session` read reflects everything that the session has written or read, and never gets `HistoryLost` (R5).
//! - A `bounded` read reflects every put that was acknowledged more than the bound before it was sent, and its receipt
//!   confirms the bound (R4). Acknowledgements are timed on receipt, after the commit, so this never demands too much.
//! - The increments of a counter return distinct values. A value that is too low means a lost increment, and one that
//!   is too high a duplicate (W3).
//!
//! The model assumes that an unknown write never takes effect after the key's next write. This holds when processes
//! are killed rather than paused: no request outlives its connection, and a log entry that outlives its leader precedes
//! all entries of the next leader.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use annulus_client::{Error, ErrorKind, MayHaveApplied};
use anyhow::{Result, ensure};
use bytes::Bytes;

use super::spec::Op;

/// The staleness that a `bounded` read allows.
pub const BOUND_US: u64 = 1_000_000;
const MAX_EXAMPLES: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    Register(u64),
    Counter(u64),
}

/// An operation in flight.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub op: Op,
    /// The register or counter.
    pub id: u64,
    session: Option<u64>,
    /// The number of a put, or the lowest result that an increment, `session` read or `bounded` read may return.
    pub number: u64,
}

impl Call {
    pub fn key(self) -> Key {
        match self.op {
            Op::Increment | Op::CounterGet => Key::Counter(self.id),
            Op::Put | Op::Get | Op::SessionGet | Op::BoundedGet => Key::Register(self.id),
        }
    }
}

#[derive(Clone, Debug)]
pub enum Reply {
    Written,
    /// The counter's new value, or `None` if the node did not increment it.
    Sum(Option<i64>),
    Read {
        value: Option<Bytes>,
        staleness_bound_us: Option<u64>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// The result lacks a write that it must reflect.
    Lost {
        found: u64,
        min: u64,
    },
    /// An increment was applied twice, or although it was rejected.
    Duplicated {
        found: u64,
        max: u64,
    },
    Wrong(&'static str),
}

type Verdict = Result<(), Anomaly>;

const NEVER_WRITTEN: Anomaly = Anomaly::Wrong("the value was never written");

/// Counts of incorrect replies by kind, with descriptions of the first few.
#[derive(Clone, Debug, Default)]
pub struct Anomalies {
    pub lost: u64,
    pub duplicated: u64,
    pub wrong: u64,
    examples: Vec<String>,
}

impl Anomalies {
    pub fn note(&mut self, verdict: Verdict, what: impl FnOnce() -> String) {
        let Err(anomaly) = verdict else { return };
        match anomaly {
            Anomaly::Lost { .. } => self.lost += 1,
            Anomaly::Duplicated { .. } => self.duplicated += 1,
            Anomaly::Wrong(_) => self.wrong += 1,
        }
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(format!("\n  {anomaly:?}: {}", what()));
        }
    }

    pub fn ensure_none(&self) -> Result<()> {
        let (Self { lost, duplicated, wrong, .. }, examples) = (self, self.examples.concat());
        ensure!(
            examples.is_empty(),
            "incorrect replies: {lost} lost or stale, {duplicated} duplicated, {wrong} wrong{examples}"
        );
        Ok(())
    }
}

/// The incompressible value of put `number` of a register.
pub fn value_of(id: u64, number: u64, bytes: usize) -> Vec<u8> {
    let seed = BuildHasherDefault::<DefaultHasher>::default().hash_one((id, number));
    let mut value = vec![0; bytes];
    fastrand::Rng::with_seed(seed).fill(&mut value);
    value
}

#[derive(Clone, Debug, Default)]
struct Register {
    sent: u64,
    settled: u64,
    /// Puts after `settled` whose outcome is unknown.
    unknown: Vec<u64>,
}

impl Register {
    fn settle(&mut self, number: u64) {
        self.settled = number;
        self.unknown.retain(|later| *later > number);
    }
}

/// The range of a counter's possible values. `max` includes the increments in flight.
#[derive(Clone, Debug, Default)]
struct Counter {
    min: u64,
    max: u64,
    in_flight: u64,
    /// The results of increments that overlap those in flight.
    returned: BTreeSet<u64>,
}

impl Counter {
    fn acknowledge(&mut self, sum: u64, min: u64) -> Verdict {
        let min = if self.returned.insert(sum) { min } else { sum + 1 };
        let verdict = within(sum, min, self.max);
        self.min = self.min.max(sum);
        if self.in_flight == 0 {
            // Earlier increments with an unknown outcome can no longer take effect.
            let value = std::mem::take(&mut self.returned).pop_last().unwrap_or(sum);
            (self.min, self.max) = (value, value);
        }
        verdict
    }
}

fn within(found: u64, min: u64, max: u64) -> Verdict {
    if found < min {
        Err(Anomaly::Lost { found, min })
    } else if found > max {
        Err(Anomaly::Duplicated { found, max })
    } else {
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    value_bytes: usize,
    registers: BTreeMap<u64, Register>,
    counters: BTreeMap<u64, Counter>,
    /// The latest put that each session has seen of each register.
    seen: BTreeMap<(u64, u64), u64>,
    /// For each register of a session, the number and time of its recent acknowledged puts, oldest first.
    acknowledged: BTreeMap<u64, VecDeque<(u64, u64)>>,
    pub anomalies: Anomalies,
}

impl Model {
    pub fn new(value_bytes: usize) -> Self {
        Self { value_bytes, ..Self::default() }
    }

    /// Every key to which a write was sent, even if it was rejected.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        let registers = self.registers.keys().copied().map(Key::Register);
        registers.chain(self.counters.keys().copied().map(Key::Counter))
    }

    /// Records an operation before it is sent.
    pub fn begin(&mut self, op: Op, id: u64, session: Option<u64>, now_us: u64) -> Call {
        let number = match op {
            Op::Put => {
                let register = self.registers.entry(id).or_default();
                register.sent += 1;
                register.sent
            }
            Op::Increment => {
                let counter = self.counters.entry(id).or_default();
                counter.max += 1;
                counter.in_flight += 1;
                counter.min + 1
            }
            Op::SessionGet => session.and_then(|it| self.seen.get(&(it, id)).copied()).unwrap_or(0),
            Op::BoundedGet => self.acknowledged_before(id, now_us.saturating_sub(BOUND_US)),
            Op::Get | Op::CounterGet => 0,
        };
        Call { op, id, session, number }
    }

    /// Returns the last put acknowledged before `since_us`. Older records are dropped, so a later call with an earlier
    /// time may get a result that is too low, but never too high.
    fn acknowledged_before(&mut self, id: u64, since_us: u64) -> u64 {
        let puts = self.acknowledged.entry(id).or_default();
        while puts.get(1).is_some_and(|(_, at_us)| *at_us < since_us) {
            puts.pop_front();
        }
        puts.front().filter(|(_, at_us)| *at_us < since_us).map_or(0, |(number, _)| *number)
    }

    pub fn succeeded(&mut self, call: Call, reply: &Reply, now_us: u64) -> Verdict {
        let Call { op, id, session, number } = call;
        match reply {
            Reply::Written => {
                self.registers.entry(id).or_default().settle(number);
                if let Some(session) = session {
                    self.seen.insert((session, id), number);
                    self.acknowledged.entry(id).or_default().push_back((number, now_us));
                }
                Ok(())
            }
            Reply::Sum(sum) => {
                let counter = self.counters.entry(id).or_default();
                counter.in_flight -= 1;
                let sum = sum.and_then(|sum| u64::try_from(sum).ok()).ok_or(NEVER_WRITTEN)?;
                counter.acknowledge(sum, number)
            }
            Reply::Read { value, .. } if matches!(op, Op::Get | Op::CounterGet) => {
                self.read(call.key(), value.as_deref())
            }
            Reply::Read { value, staleness_bound_us } => {
                let found = self.put_of(id, value.as_deref())?;
                within(found, number, u64::MAX)?;
                if op == Op::BoundedGet && staleness_bound_us.is_none_or(|us| us > BOUND_US) {
                    return Err(Anomaly::Wrong("the receipt does not confirm the staleness bound"));
                }
                if let Some(session) = session {
                    let seen = self.seen.entry((session, id)).or_default();
                    *seen = found.max(*seen);
                }
                Ok(())
            }
        }
    }

    pub fn failed(&mut self, call: Call, error: &Error) -> Verdict {
        let is_rejected = error.may_have_applied == MayHaveApplied::No;
        if call.op == Op::Put && !is_rejected {
            self.registers.entry(call.id).or_default().unknown.push(call.number);
        } else if call.op == Op::Increment {
            let counter = self.counters.entry(call.id).or_default();
            counter.in_flight -= 1;
            counter.max -= u64::from(is_rejected);
        }
        if error.kind == ErrorKind::HistoryLost {
            return Err(Anomaly::Wrong("the session got HistoryLost"));
        }
        Ok(())
    }

    /// Checks a linearizable read that overlapped no write of its key. Older values may not reappear afterwards.
    pub fn read(&mut self, key: Key, value: Option<&[u8]>) -> Verdict {
        match key {
            Key::Register(id) => {
                let found = self.put_of(id, value)?;
                let Some(register) = self.registers.get_mut(&id) else { return Ok(()) };
                within(found, register.settled, u64::MAX)?;
                if found != register.settled && !register.unknown.contains(&found) {
                    return Err(Anomaly::Wrong("the write was reported as not applied"));
                }
                register.settle(found);
            }
            Key::Counter(id) => {
                let text = String::from_utf8_lossy(value.unwrap_or(b"0"));
                let found = text.parse().map_err(|_| NEVER_WRITTEN)?;
                let counter = self.counters.entry(id).or_default();
                within(found, counter.min, counter.max)?;
                counter.min = found;
            }
        }
        Ok(())
    }

    /// Returns the number of the put that wrote `value`.
    fn put_of(&self, id: u64, value: Option<&[u8]>) -> Result<u64, Anomaly> {
        let Some(value) = value else { return Ok(0) };
        let Register { sent, settled, unknown } = self.registers.get(&id).ok_or(NEVER_WRITTEN)?;
        // Very short values are not unique, so try the legal puts first.
        let mut puts = [settled].into_iter().chain(unknown).copied().chain((1..=*sent).rev());
        let wrote = |put: &u64| *put > 0 && value_of(id, *put, self.value_bytes) == value;
        puts.find(wrote).ok_or(NEVER_WRITTEN)
    }
}
