//! Checker for the read modes that need no leader: `session`, `bounded` and `any` (R4, R5).
//!
//! Each key has a single writer, which writes 1, 2, 3, ... one at a time and abandons the key after a write with an
//! unknown outcome. A key's writes are therefore ordered by their numbers, and only the last can be in doubt. Each
//! client is one session. Keys with the same prefix before the colon are in the same shard.
//!
//! - *any*: the value comes from a write that began before the read completed and did not definitely fail.
//! - *bounded*: like `any`, and the read reflects every write acknowledged more than the bound ago. All clients run in
//!   one process and share a clock.
//! - *session*: like `any`, and the value is at least the session's *lower bound* for the key, the highest value that
//!   the session has written or read (read your writes, monotonic reads). Reading a write also inherits the lower
//!   bounds that the writing session had in that shard when it sent the write (monotonic writes, writes follow reads).
//!   `HistoryLost` is a violation (R5), because no test here restores a shard or forces its recovery.
//!
//! A history without a successful read in each mode proves nothing and fails the check.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Violations;
use crate::journal::{Completion, Entry};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Served by any replica, however stale.
    Any,
    /// At most `limit_ms` stale.
    Bounded { limit_ms: u64 },
    /// At least as new as everything the session has seen.
    Session,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// Writes the key's next sequence number, starting at 1.
    Write {
        key: String,
        sequence: u64,
    },
    Read {
        key: String,
        mode: Mode,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    Written,
    /// The sequence number that was read, or 0 if the key is absent.
    Saw(u64),
    /// The server reported that the state the session has seen no longer exists.
    HistoryLost,
}

/// Number of successful reads in each mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub any: u64,
    pub bounded: u64,
    pub session: u64,
}

/// For each key, the lowest sequence number that a session may read.
type LowerBounds<'a> = BTreeMap<&'a str, u64>;

/// Returns the prefix that keys of the same shard share.
fn shard_prefix(key: &str) -> &str {
    key.split(':').next().unwrap_or(key)
}

/// Checks every read against the guarantees of its mode.
pub fn check(entries: &[Entry<Call, Response>]) -> Result<Counts, Violations> {
    let mut checker = Checker::default();
    // Replay all invocations and completions in time order.
    let mut events: Vec<(u64, usize, bool)> = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        events.push((entry.invoked_us, at, false));
        events.extend(entry.completed_us.map(|ended_us| (ended_us, at, true)));
    }
    events.sort_unstable();
    for (_, at, is_end) in events {
        let entry = &entries[at];
        match &entry.call {
            Call::Write { key, sequence } if is_end => checker.write_ended(entry, key, *sequence),
            Call::Write { key, sequence } => checker.write_begun(entry, key, *sequence),
            Call::Read { key, mode } if is_end => checker.read_ended(at, entry, key, *mode),
            Call::Read { key, .. } => checker.read_begun(at, entry, key),
        }
    }
    let Counts { any, bounded, session } = checker.counts;
    for (count, mode) in [(any, "any"), (bounded, "bounded"), (session, "session")] {
        if count == 0 {
            checker.violations.push(format!("no `{mode}` read succeeded"));
        }
    }
    Violations::verdict(checker.violations).map(|()| checker.counts)
}

#[derive(Default)]
struct Checker<'a> {
    /// All writes invoked so far.
    writes: BTreeMap<(&'a str, u64), WriteInfo<'a>>,
    /// The acknowledgement time and sequence number of each key's writes, in ascending order.
    acknowledged: BTreeMap<&'a str, Vec<(u64, u64)>>,
    /// For each session, the lowest sequence number that it may read from each key.
    lower_bounds: BTreeMap<u64, LowerBounds<'a>>,
    /// For each read in flight, the lowest sequence number that its session allowed when the read was invoked.
    lower_bound_at_invoke: BTreeMap<usize, u64>,
    counts: Counts,
    violations: Vec<String>,
}

struct WriteInfo<'a> {
    is_failed: bool,
    /// The minimum sequence numbers that a session must see in this shard's keys once it has read this write.
    inherited_bounds: LowerBounds<'a>,
}

impl<'a> Checker<'a> {
    fn write_begun(&mut self, entry: &'a Entry<Call, Response>, key: &'a str, sequence: u64) {
        let lower_bounds = self.lower_bounds.entry(entry.process).or_default();
        let inherited_bounds = lower_bounds
            .iter()
            .filter(|(other, _)| shard_prefix(other) == shard_prefix(key))
            .map(|(other, lower_bound)| (*other, *lower_bound))
            .collect();
        let written = WriteInfo { is_failed: entry.end == Completion::Failed, inherited_bounds };
        if self.writes.insert((key, sequence), written).is_some() {
            self.violations.push(format!("{key}: the workload wrote {sequence} twice"));
        }
    }

    fn write_ended(&mut self, entry: &'a Entry<Call, Response>, key: &'a str, sequence: u64) {
        if let Some((Response::Written, ended_us)) = entry.response() {
            self.acknowledged.entry(key).or_default().push((ended_us, sequence));
            raise_lower_bound(self.lower_bounds.entry(entry.process).or_default(), key, sequence);
        }
    }

    fn read_begun(&mut self, at: usize, entry: &'a Entry<Call, Response>, key: &'a str) {
        let lower_bounds = self.lower_bounds.entry(entry.process).or_default();
        self.lower_bound_at_invoke.insert(at, lower_bounds.get(key).copied().unwrap_or(0));
    }

    fn read_ended(
        &mut self,
        at: usize,
        entry: &'a Entry<Call, Response>,
        key: &'a str,
        mode: Mode,
    ) {
        let lower_bound_at_invoke = self.lower_bound_at_invoke.remove(&at).unwrap_or(0);
        let Some((response, ended_us)) = entry.response() else { return };
        let saw = match response {
            Response::Saw(saw) => *saw,
            Response::HistoryLost => {
                let process = entry.process;
                self.violations.push(format!(
                    "{key}: process {process} got HistoryLost at {ended_us} us in read mode {mode:?}"
                ));
                return;
            }
            Response::Written => return,
        };
        let shown = format!(
            "{key}: process {} read {saw} between {} and {ended_us} us in mode {mode:?}",
            entry.process, entry.invoked_us
        );
        match self.writes.get(&(key, saw)) {
            None if saw == 0 => {}
            None => self.violations.push(format!("{shown}: that value had not been written")),
            Some(written) if written.is_failed => {
                self.violations.push(format!("{shown}: that write was reported as not applied"));
            }
            Some(_) => {}
        }
        match mode {
            Mode::Any => self.counts.any += 1,
            Mode::Bounded { limit_ms } => {
                self.counts.bounded += 1;
                let acknowledged =
                    self.acknowledged.get(key).map(Vec::as_slice).unwrap_or_default();
                let count = acknowledged
                    .partition_point(|(at_us, _)| at_us + limit_ms * 1000 < entry.invoked_us);
                let min = count.checked_sub(1).map_or(0, |last| acknowledged[last].1);
                if saw < min {
                    self.violations
                        .push(format!("{shown}: write {min} is older than the staleness bound"));
                }
            }
            Mode::Session => {
                self.counts.session += 1;
                if saw < lower_bound_at_invoke {
                    self.violations.push(format!(
                        "{shown}: the session had already seen {lower_bound_at_invoke}"
                    ));
                }
            }
        }
        let lower_bounds = self.lower_bounds.entry(entry.process).or_default();
        raise_lower_bound(lower_bounds, key, saw);
        if let Some(written) = self.writes.get(&(key, saw)) {
            for (&other, &lower_bound) in &written.inherited_bounds {
                raise_lower_bound(lower_bounds, other, lower_bound);
            }
        }
    }
}

fn raise_lower_bound<'a>(lower_bounds: &mut LowerBounds<'a>, key: &'a str, to: u64) {
    let lower_bound = lower_bounds.entry(key).or_default();
    *lower_bound = to.max(*lower_bound);
}

#[cfg(test)]
mod tests;
