//! The retry budget: a token bucket that keeps a client from multiplying the load on a struggling cluster.
//!
//! Every call earns a fraction of a retry. A retry that the budget cannot pay for is delayed rather than refused, so
//! the budget never fails a call that the cluster could still serve in time.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The balance is kept in hundredths of a retry.
const RETRY_COST: u64 = 100;
/// Bounds the burst of retries that a client can save up. A new client starts with this balance.
const MAX_BALANCE: u64 = 1_000 * RETRY_COST;
/// The budget also earns one retry in this time, so that some calls keep looking for the end of an outage.
const FREE_RETRY_INTERVAL_US: u64 = 10_000;
/// The mean backoff of a retry that the budget cannot pay for.
const BACKOFF_US: u64 = 1_000_000;

#[derive(Debug)]
pub(crate) struct RetryBudget {
    percent: u64,
    balance: AtomicU64,
    last_free_us: AtomicU64,
}

impl RetryBudget {
    pub(crate) fn new(percent: u32) -> Self {
        Self { percent: percent.into(), balance: MAX_BALANCE.into(), last_free_us: 0.into() }
    }

    /// Credits a new call.
    pub(crate) fn deposit(&self) {
        if self.balance.load(Relaxed) < MAX_BALANCE {
            self.balance.fetch_add(self.percent, Relaxed);
        }
    }

    /// Pays for a retry, and returns whether the budget allowed it.
    pub(crate) fn withdraw(&self, now_us: u64) -> bool {
        let is_due = |last_us| (now_us >= last_us + FREE_RETRY_INTERVAL_US).then_some(now_us);
        self.last_free_us.try_update(Relaxed, Relaxed, is_due).is_ok()
            || self.balance.try_update(Relaxed, Relaxed, |it| it.checked_sub(RETRY_COST)).is_ok()
    }

    /// The backoff of a retry that the budget did not allow. It has jitter, so that calls do not return together, and
    /// leaves half of the time that is `left`.
    pub(crate) fn backoff(left: Duration, roll: u64) -> Duration {
        Duration::from_micros(BACKOFF_US / 2 + roll % BACKOFF_US).min(left / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_budget_allows_a_share_of_the_calls_and_a_trickle() {
        let budget = RetryBudget::new(10);
        let retries = |now_us| (0..).take_while(|_| budget.withdraw(now_us)).count();
        assert_eq!(retries(0), 1_000);
        (0..500).for_each(|_| budget.deposit());
        assert_eq!(retries(0), 50);
        assert_eq!(retries(FREE_RETRY_INTERVAL_US), 1);
    }
}
