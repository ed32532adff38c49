//! Converts times on the manager's replicated clock to ages.
//!
//! That clock never runs ahead, but it loses time when the manager changes its leader, so one offset does not fit all
//! its history. Seeing the clock at some value proves that everything up to that value has happened. Each such sighting
//! gives a lower bound for an event's age, and a sighting under the event's own leader gives the age itself.

use std::collections::VecDeque;

/// Offsets that differ by less than this are taken to be of one leader.
const SAME_OFFSET_MS: i64 = 2_000;
/// The time that a replica may need after its start to apply the entries that it has missed.
const CATCH_UP_MS: u64 = 5_000;
const MAX_SIGHTINGS: usize = 64;

#[derive(Default)]
pub(crate) struct ManagerClock {
    /// Oldest first.
    sightings: VecDeque<Sighting>,
    /// Events before this time on the boot clock may be older than they seem.
    watched_since_ms: u64,
}

struct Sighting {
    clock_ms: u64,
    /// The boot clock minus the manager's clock.
    offset_ms: i64,
}

impl ManagerClock {
    /// Notes that the last applied entry has the time `clock_ms`.
    pub(crate) fn observe(&mut self, clock_ms: u64, now_ms: u64) {
        let mut offset_ms = now_ms.cast_signed() - clock_ms.cast_signed();
        match self.sightings.back() {
            _ if clock_ms == 0 => return,
            Some(last) if clock_ms == last.clock_ms => return,
            Some(last) if clock_ms > last.clock_ms => {
                if offset_ms < last.offset_ms + SAME_OFFSET_MS {
                    offset_ms = offset_ms.min(last.offset_ms);
                    self.sightings.pop_back();
                }
            }
            // This is the first sighting, or the manager was replaced and has a new clock.
            _ => {
                self.sightings.clear();
                let is_new = clock_ms <= CATCH_UP_MS;
                self.watched_since_ms = if is_new { 0 } else { now_ms + CATCH_UP_MS };
            }
        }
        if self.sightings.len() == MAX_SIGHTINGS {
            self.sightings.pop_front();
        }
        self.sightings.push_back(Sighting { clock_ms, offset_ms });
    }

    /// The age of the time `clock_ms`, and whether it may be older. `None` if the clock has not reached that time.
    pub(crate) fn age(&self, clock_ms: u64, now_ms: u64) -> Option<(u64, bool)> {
        let later = self.sightings.iter().filter(|it| it.clock_ms >= clock_ms);
        let at_ms = later.map(|it| it.offset_ms).min()? + clock_ms.cast_signed();
        let may_be_older = self.watched_since_ms > 0 && at_ms < self.watched_since_ms.cast_signed();
        Some(((now_ms.cast_signed() - at_ms).max(0).cast_unsigned(), may_be_older))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_keep_their_age_when_a_new_leader_loses_time() {
        let mut clock = ManagerClock::default();
        clock.observe(1_000, 101_000);
        clock.observe(60_000, 160_900);
        // After an idle hour, a new leader continues only 10 s later.
        clock.observe(70_000, 3_760_000);
        let age = |clock_ms| clock.age(clock_ms, 3_761_000);
        assert_eq!(age(60_000), Some((3_601_000, false)));
        assert_eq!(age(70_000), Some((1_000, false)));
        assert_eq!(age(70_001), None);
    }

    #[test]
    fn events_from_before_a_restart_may_be_older() {
        let mut clock = ManagerClock::default();
        clock.observe(500_000, 1_000);
        clock.observe(520_000, 21_000);
        assert_eq!(clock.age(400_000, 21_000), Some((120_000, true)));
        assert_eq!(clock.age(520_000, 21_000), Some((0, false)));
    }
}
