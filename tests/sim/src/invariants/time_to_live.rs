//! W5: a key with a TTL never expires early, and does expire eventually.
//!
//! Each key is written and read by a single client. Expiry uses the group's replicated clock. That follows the leader's
//! clock, which may run faster than the simulation's clock.

use std::time::Duration;

use super::Violation;

const RULE: &str = "W5 time to live";
/// The highest clock rate in any plan, in thousandths of the simulation's clock rate.
const FASTEST_PER_MILLE: u32 = 1100;

/// Checks that a missing key did not expire early. Its put started `since` ago, and no client deleted it.
pub(crate) fn check_expired(key: &str, ttl: Duration, since: Duration) -> Option<Violation> {
    if since * FASTEST_PER_MILLE / 1000 >= ttl {
        return None;
    }
    let detail = format!(
        "{key} expired after {} ms, but its TTL was {} ms",
        since.as_millis(),
        ttl.as_millis()
    );
    Some(Violation::new(RULE, detail))
}

/// Reports a key that still exists long after its TTL and after all faults have ended.
pub(crate) fn never_expired(key: &str) -> Violation {
    Violation::new(RULE, format!("{key} never expired"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_a_violation_only_if_it_is_early() {
        let ms = Duration::from_millis;
        for (since, is_violation) in
            [(ms(0), true), (ms(900), true), (ms(910), false), (ms(5000), false)]
        {
            assert_eq!(check_expired("key", ms(1000), since).is_some(), is_violation, "{since:?}");
        }
    }
}
