//! Decides when a follower lists its destination next.
//!
//! S3 bills each listing, so a bucket is polled about twice per step, and less often the longer the source is idle.
//! This delays only the standby's readers, because a promotion lists the log itself.

use std::time::Duration;

use tokio::time::Instant;

pub const MIN_WAIT: Duration = Duration::from_secs(1);
/// Half of the logger's default interval.
const MAX_BUSY_WAIT: Duration = Duration::from_secs(5);
/// Half of the time between the steps of an idle source.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(30);

pub struct Polling {
    is_billed: bool,
    /// When a poll last found changed keys.
    changed_at: Instant,
    /// The time between the last two such polls.
    spacing: Duration,
}

impl Polling {
    pub fn new(now: Instant, is_billed: bool) -> Self {
        Self { is_billed, changed_at: now, spacing: Duration::ZERO }
    }

    pub fn found_changes(&mut self, now: Instant) {
        self.spacing = now - self.changed_at;
        self.changed_at = now;
    }

    /// The time from a poll at `now` to the next one.
    pub fn wait(&self, now: Instant) -> Duration {
        if !self.is_billed {
            return MIN_WAIT;
        }
        let shortest = (self.spacing / 2).clamp(MIN_WAIT, MAX_BUSY_WAIT);
        ((now - self.changed_at) / 2).clamp(shortest, MAX_IDLE_WAIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the polls of an hour in which changes arrive every `period_s` seconds.
    fn polls_per_hour(polling: &mut Polling, now: &mut Instant, period_s: u64) -> u64 {
        let start = *now;
        let mut polls = 0;
        let mut seen = 0;
        while (*now - start).as_secs() < 3_600 {
            let arrived = (*now - start).as_secs() / period_s;
            if arrived > seen {
                seen = arrived;
                polling.found_changes(*now);
            }
            polls += 1;
            *now += polling.wait(*now);
        }
        polls
    }

    #[test]
    fn bucket_is_polled_about_as_often_as_steps_arrive() {
        let mut now = Instant::now();
        let mut polling = Polling::new(now, true);
        for (period_s, expected) in [(u64::MAX, 120..135), (1, 3_500..3_601), (10, 360..900)] {
            let polls = polls_per_hour(&mut polling, &mut now, period_s);
            assert!(expected.contains(&polls), "{polls} polls with changes every {period_s} s");
        }
        assert_eq!(polls_per_hour(&mut Polling::new(now, false), &mut now, u64::MAX), 3_600);
    }
}
