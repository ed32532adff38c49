//! A flood of puts and transactions with short deadlines, which overloads a slowed cluster. The overload nemesis and
//! the simulation share it.
//!
//! The flood is an open loop: it starts calls at a fixed rate, whatever happens to the earlier ones. Each call writes
//! keys of its own, which nothing overwrites, so the stored keys show every call that was ever applied.
//!
//! Invariants that [`Flood::check`] verifies:
//! - A call that failed as not applied has no key (W4), and an acknowledged call has all of its keys.
//! - A transaction with an unknown outcome has both of its keys or neither.
//!
//! A call that is dropped in flight has an unknown outcome.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use annulus_client::{Bytes, Client, Error, KeyRange, MayHaveApplied};
use annulus_runtime::Random;
use anyhow::{Context as _, Result};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use crate::checkers::Violations;
use crate::process::ticker;

const WAVES_PER_SECOND: u64 = 20;
/// A leader starts to refuse once writes time out after 500 ms or more. It then refuses the shortest deadlines first.
const DEADLINE_MS: std::ops::Range<u64> = 100..1_500;
/// One call in this many is a transaction of two keys.
const TRANSACTION_ODDS: u64 = 4;
const SCAN_DEADLINE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Acknowledged,
    /// Not applied, because an overloaded node asks for less. A write that only expires in a queue does not count.
    Refused,
    /// Not applied, for another reason.
    Failed,
    Unknown,
}

impl Outcome {
    fn of(result: Result<(), Error>) -> Self {
        let Err(Error { kind, may_have_applied, retry_after_ms, .. }) = result else {
            return Self::Acknowledged;
        };
        let error = annulus_types::Error { kind, may_have_applied, retry_after_ms };
        match may_have_applied {
            MayHaveApplied::No if error.asks_for_less() => Self::Refused,
            MayHaveApplied::No => Self::Failed,
            MayHaveApplied::Yes | MayHaveApplied::Unknown => Self::Unknown,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Call {
    is_transaction: bool,
    outcome: Outcome,
}

/// The calls of a flood by their final outcome, after the client's retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FloodCounts {
    pub acknowledged: u64,
    pub refused_puts: u64,
    pub refused_transactions: u64,
    /// Calls that were not applied for another reason than a refusal.
    pub failed: u64,
    pub unknown: u64,
}

impl fmt::Display for FloodCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, refused_puts, refused_transactions, failed, unknown } = self;
        write!(
            f,
            "{refused_puts} puts and {refused_transactions} transactions refused \
             ({acknowledged} calls acknowledged, {failed} failed otherwise, {unknown} unknown)"
        )
    }
}

#[derive(Debug)]
pub struct Flood {
    prefix: String,
    /// A call's position is its number, which is part of its keys.
    calls: Mutex<Vec<Call>>,
}

impl Flood {
    /// Creates a flood whose keys start with `prefix`. Nothing else may write there.
    #[must_use]
    pub fn new(prefix: String) -> Self {
        Self { prefix, calls: Mutex::default() }
    }

    /// Starts `calls_per_second` calls until `is_over` returns true, and then waits for their outcomes. The clients
    /// take turns.
    pub async fn run(
        &self,
        clients: &[Client],
        random: &Random,
        calls_per_second: u64,
        is_over: impl Fn() -> bool,
    ) {
        let mut waves = ticker(Duration::from_millis(1_000 / WAVES_PER_SECOND));
        let mut turns = clients.iter().cycle();
        let mut in_flight = FuturesUnordered::new();
        while !is_over() {
            tokio::select! {
                biased;
                _ = waves.tick() => {
                    for client in turns.by_ref().take((calls_per_second / WAVES_PER_SECOND) as usize) {
                        in_flight.push(self.call(client, random));
                    }
                }
                Some(()) = in_flight.next() => {}
            }
        }
        in_flight.collect::<()>().await;
    }

    async fn call(&self, client: &Client, random: &Random) {
        let is_transaction = random.below(TRANSACTION_ODDS) == 0;
        let deadline_ms = DEADLINE_MS.start + random.below(DEADLINE_MS.end - DEADLINE_MS.start);
        let deadline = Duration::from_millis(deadline_ms);
        let number = {
            let mut calls = self.calls.lock();
            calls.push(Call { is_transaction, outcome: Outcome::Unknown });
            calls.len() - 1
        };
        let [first, second] = self.keys(number);
        let result = if is_transaction {
            let transaction = client.txn().put(first, "").put(second, "");
            transaction.deadline(deadline).await.map(drop).map_err(Error::from)
        } else {
            client.put(first, "").deadline(deadline).await.map(drop)
        };
        self.calls.lock()[number].outcome = Outcome::of(result);
    }

    /// A put writes only the first key.
    fn keys(&self, number: usize) -> [Bytes; 2] {
        ["a", "b"].map(|suffix| format!("{}{number}{suffix}", self.prefix).into())
    }

    /// The range of all keys of the flood.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.clone())
    }

    #[must_use]
    pub fn counts(&self) -> FloodCounts {
        let mut counts = FloodCounts::default();
        for call in self.calls.lock().iter() {
            match call.outcome {
                Outcome::Acknowledged => counts.acknowledged += 1,
                Outcome::Refused if call.is_transaction => counts.refused_transactions += 1,
                Outcome::Refused => counts.refused_puts += 1,
                Outcome::Failed => counts.failed += 1,
                Outcome::Unknown => counts.unknown += 1,
            }
        }
        counts
    }

    /// Compares the stored keys with the outcomes of the calls. The flood must have ended.
    pub async fn check(&self, client: &Client) -> Result<()> {
        let scan = async || -> Result<BTreeSet<Bytes>> {
            let entries = client.scan(self.range()).keys_only().deadline(SCAN_DEADLINE).stream();
            let keys = entries.map_ok(|entry| entry.key).try_collect().await;
            keys.context("cannot read the keys of the flood")
        };
        // A transaction with an unknown outcome may commit during a scan, which then sees only one of its keys.
        let earlier = scan().await?;
        let later = scan().await?;
        Ok(Violations::verdict(self.violations(&earlier, &later))?)
    }

    /// Takes the results of two consecutive scans.
    fn violations(&self, earlier: &BTreeSet<Bytes>, later: &BTreeSet<Bytes>) -> Vec<String> {
        let mut violations = Vec::new();
        for (number, call) in self.calls.lock().iter().enumerate() {
            let keys = self.keys(number);
            let keys = if call.is_transaction { &keys[..] } else { &keys[..1] };
            let was_visible = keys.iter().any(|key| earlier.contains(key));
            let is_visible = keys.iter().any(|key| later.contains(key));
            let is_complete = keys.iter().all(|key| later.contains(key));
            let problem = match call.outcome {
                Outcome::Refused if was_visible || is_visible => "was refused, but is visible",
                Outcome::Failed if was_visible || is_visible => "was not applied, but is visible",
                Outcome::Acknowledged if !is_complete => "was acknowledged, but is lost",
                Outcome::Unknown if was_visible && !is_complete => "was visible, but lacks a key",
                _ => continue,
            };
            violations.push(format!("the write of {keys:?} {problem}"));
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use annulus_client::Limit;

    use super::*;

    /// Checks one transaction. Each scan is given as the number of the transaction's keys that it has found.
    fn is_violation(outcome: Outcome, earlier: usize, later: usize) -> bool {
        let flood = Flood::new("flood/".to_owned());
        flood.calls.lock().push(Call { is_transaction: true, outcome });
        let scan = |count| flood.keys(0).into_iter().take(count).collect();
        !flood.violations(&scan(earlier), &scan(later)).is_empty()
    }

    #[test]
    fn expiry_in_a_queue_is_no_refusal() {
        let expired = annulus_types::Error::overloaded(Limit::WriteQueue, 20);
        assert_eq!(Outcome::of(Err(expired.into())), Outcome::Failed);
        let refused = annulus_types::Error::asking_for_less(Limit::WriteQueue, 0);
        assert_eq!(Outcome::of(Err(refused.into())), Outcome::Refused);
    }

    #[test]
    fn write_that_was_not_applied_must_never_be_visible() {
        for outcome in [Outcome::Refused, Outcome::Failed] {
            assert!(!is_violation(outcome, 0, 0), "{outcome:?}");
            assert!(is_violation(outcome, 0, 1), "{outcome:?}, and applied late");
            assert!(is_violation(outcome, 2, 0), "{outcome:?}, and visible for a while");
        }
    }

    #[test]
    fn acknowledged_write_must_be_complete_and_an_unknown_one_atomic() {
        assert!(!is_violation(Outcome::Acknowledged, 2, 2));
        assert!(is_violation(Outcome::Acknowledged, 0, 0), "lost");
        assert!(!is_violation(Outcome::Unknown, 0, 0), "never applied");
        assert!(!is_violation(Outcome::Unknown, 1, 2), "committed during the first scan");
        assert!(is_violation(Outcome::Unknown, 1, 1), "torn");
    }
}
