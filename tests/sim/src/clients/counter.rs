//! The counter workload. An increment that is applied twice shows up in the sum.

use std::time::Duration;

use super::{Client, OP_TIMEOUT};
use crate::invariants::Violation;
use crate::requests::{OpResult, classify_error};

/// Number of counter keys. They are only ever incremented.
const COUNTER_KEYS: u64 = 3;

fn counter_name(index: u64) -> String {
    format!("tally-{index}")
}

impl Client {
    /// Adds 1 to a random counter.
    pub(super) async fn increment(&self) {
        let name = counter_name(self.random.below(COUNTER_KEYS));
        let prior_sum = self.world.seen.lock().counters.sent(&name);
        let result = match self.library.incr(name.clone(), 1).deadline(OP_TIMEOUT).await {
            Ok(counted) => Ok(counted.sum().unwrap_or_default()),
            Err(error) => Err(classify_error(&error)),
        };
        match &result {
            Ok(sum) => self.trace(format_args!("{name} incremented to {sum}")),
            Err(result) => self.trace(format_args!("{name} incremented: {result}")),
        }
        self.count(result.as_ref().err());
        let mut seen = self.world.seen.lock();
        let violation = match result {
            Ok(sum) => seen.counters.added(&name, prior_sum, sum),
            Err(OpResult::Failed) => {
                seen.counters.rejected(&name);
                None
            }
            Err(_) => None,
        };
        drop(seen);
        self.report(violation);
    }

    pub(crate) async fn check_counters(&self, limit: Duration) {
        for name in (0..COUNTER_KEYS).map(counter_name) {
            let violation = match self.library.incr(name.clone(), 0).deadline(limit).await {
                Ok(counted) => {
                    let sum = counted.sum().unwrap_or_default();
                    self.world.seen.lock().counters.check(&name, sum)
                }
                Err(error) => {
                    let detail = format!("{name} is unreadable after all faults ended: {error}");
                    Some(Violation::new("liveness", detail))
                }
            };
            self.report(violation);
        }
    }
}
