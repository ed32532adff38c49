//! Keeps a client from sending an overloaded group much more than the group serves. Pure.
//!
//! Even a cheap refusal takes time from the calls that a node could serve. After a group has asked for less, the client
//! therefore sends it five writes for every four that it answers, and refuses the others itself, with the same error.
//! The surplus finds free capacity, and keeps the overload visible in the node's metrics. Writes that are short of time
//! are among the refused ones, because a timeout in flight wastes the node's work and may retire the shard's writer.
//!
//! Invariant: a second after a group's last refusal, the client sends it everything again.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use annulus_types::limits::OVERLOAD_RETRY_MS;
use annulus_types::{Error, ErrorKind, GroupId, Limit};
use parking_lot::Mutex;

const COST_PER_WRITE: u64 = 4;
const CREDIT_PER_ANSWER: u64 = 5;
const THROTTLE_US: u64 = OVERLOAD_RETRY_MS as u64 * 1_000;

/// A group, and whether the writes are transactions, which a node may refuse while it serves the others.
pub(crate) type Flow = (GroupId, bool);

#[derive(Debug)]
struct Throttled {
    refusal: Error,
    until_us: u64,
    credit: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Throttle {
    flows: Mutex<BTreeMap<Flow, Throttled>>,
    /// No flow is throttled from this time on, which spares healthy calls the lock.
    until_us: AtomicU64,
}

impl Throttle {
    /// Pays for a write, or returns the refusal that it would probably get. `roll` draws a random number.
    pub(crate) fn admit(
        &self,
        flow: Flow,
        is_short_of_time: bool,
        now_us: u64,
        roll: impl FnOnce() -> u64,
    ) -> Result<(), Error> {
        if now_us >= self.until_us.load(Relaxed) {
            return Ok(());
        }
        let mut flows = self.flows.lock();
        match flows.get_mut(&flow).filter(|throttled| now_us < throttled.until_us) {
            Some(throttled) if is_short_of_time || throttled.credit < COST_PER_WRITE => {
                return Err(throttled.refusal.asking_again(roll()));
            }
            Some(throttled) => throttled.credit -= COST_PER_WRITE,
            None => {}
        }
        Ok(())
    }

    /// Records the result of a write, with its error if it is one.
    pub(crate) fn record(&self, flow: Flow, error: Option<&Error>, now_us: u64) {
        if error.is_some_and(is_unserved) {
            return;
        }
        if let Some(refusal) = error.filter(|error| error.asks_for_less()) {
            let until_us = now_us + THROTTLE_US;
            let mut flows = self.flows.lock();
            flows.retain(|_, throttled| now_us < throttled.until_us);
            let credit = flows.get(&flow).map_or(0, |throttled| throttled.credit);
            flows.insert(flow, Throttled { refusal: refusal.clone(), until_us, credit });
            self.until_us.fetch_max(until_us, Relaxed);
        } else if now_us < self.until_us.load(Relaxed)
            && let Some(throttled) = self.flows.lock().get_mut(&flow)
        {
            throttled.credit += CREDIT_PER_ANSWER;
        }
    }
}

/// Whether a write ran out of time or found the pipeline full. Neither shows that the group has room.
fn is_unserved(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::DeadlineExceeded { .. })
        || error.limit() == Some(Limit::Pipeline)
}

#[cfg(test)]
mod tests {
    use annulus_types::MayHaveApplied;

    use super::*;

    const BUSY: Flow = (GroupId(1), false);

    #[test]
    fn refusal_limits_only_its_own_flow_to_a_little_more_than_is_answered_and_only_for_a_second() {
        let throttle = Throttle::default();
        let admitted = |flow, now_us| {
            (0..1_000).take_while(|_| throttle.admit(flow, false, now_us, || 0).is_ok()).count()
        };
        throttle.record(BUSY, Some(&Error::overloaded(Limit::WriteQueue, 20)), 0);
        assert_eq!(admitted(BUSY, 0), 1_000, "a short delay does not ask for less");

        throttle.record(BUSY, Some(&Error::asking_for_less(Limit::WriteQueue, 0)), 0);
        let refusal = throttle.admit(BUSY, false, 0, || 7).unwrap_err();
        assert_eq!(refusal.limit(), Some(Limit::WriteQueue));
        assert_eq!(refusal.may_have_applied, MayHaveApplied::No);
        assert_eq!(admitted((GroupId(2), false), 0), 1_000, "another group is not throttled");
        assert_eq!(admitted((GroupId(1), true), 0), 1_000, "transactions are not throttled");

        let timeout = Error::refused(ErrorKind::DeadlineExceeded { stage: String::new() });
        for unserved in [timeout, Error::overloaded(Limit::Pipeline, 20)] {
            throttle.record(BUSY, Some(&unserved), 0);
            assert_eq!(admitted(BUSY, 0), 0, "{unserved} earns no credit");
        }
        (0..100).for_each(|_| throttle.record(BUSY, None, 0));
        assert!(throttle.admit(BUSY, true, 0, || 0).is_err(), "credit is kept for calls with time");
        assert_eq!(admitted(BUSY, THROTTLE_US - 1), 125);
        assert!(throttle.admit(BUSY, true, THROTTLE_US, || 0).is_ok());
        assert_eq!(admitted(BUSY, THROTTLE_US), 1_000);
    }
}
