//! The states of the autoscaler that need a person, as metrics for `--http-listen`.
//!
//! Invariant: repeating a hook is not progress, so a step that only repeats its hook counts as stalled.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use annulus_runtime::Clock;

use super::step::{Phase, Step};
use super::view::View;
use crate::metrics::{Server, series};

#[derive(Debug, Default)]
pub struct Gauges {
    /// The count that the last reading needed, regardless of `max-nodes`.
    needed_nodes: u32,
    /// Whether a hook of the current step has failed or had no effect.
    pub has_hook_failed: bool,
    is_halted: bool,
    /// When the current step last made progress. `None` without a step.
    progressed_at: Option<Duration>,
    /// The number of nodes, and of the replicas on the leaving ones, at that time.
    progress: (u32, u32),
}

impl Gauges {
    /// A reading of a cluster that is not in order may lack the load of some nodes, so it cannot lower the count.
    pub fn set_needed(&mut self, nodes: u32, is_in_order: bool) {
        self.needed_nodes = if is_in_order { nodes } else { nodes.max(self.needed_nodes) };
    }

    /// Records whether a step is stored. It may be unreadable, or the cluster may not allow it to advance.
    pub fn set_has_step(&mut self, has_step: bool, now: Duration) {
        if has_step {
            self.progressed_at.get_or_insert(now);
        } else {
            *self = Self { needed_nodes: self.needed_nodes, ..Self::default() };
        }
    }

    pub fn track(&mut self, step: &Step, view: &View, now: Duration) {
        let leaving = view.nodes.iter().filter(|node| step.leaving.contains(&node.id));
        let progress = (view.count(), leaving.map(|node| node.replicas).sum());
        if progress != self.progress {
            (self.progress, self.progressed_at) = (progress, Some(now));
        }
        self.is_halted = step.phase == Phase::Halted;
    }

    fn page(&self, max_nodes: u32, now: Duration) -> String {
        let stalled_s = self.progressed_at.map_or(0, |at| now.saturating_sub(at).as_secs());
        let all: [(&str, &str, u64); 5] = [
            ("needed_nodes", "The nodes that the last reading needed", self.needed_nodes.into()),
            ("max_nodes", "The limit of the policy", max_nodes.into()),
            ("step_stalled_seconds", "The time since the current step made progress", stalled_s),
            ("step_halted", "1 if the current step waits for an operator", self.is_halted.into()),
            ("hook_failed", "1 if a hook of the current step failed", self.has_hook_failed.into()),
        ];
        String::from_iter(all.map(|(name, help, value)| {
            series(&format!("annulus_autoscale_{name}"), "gauge", help, value)
        }))
    }
}

/// The gauges, which the driver writes and the HTTP server reads.
#[derive(Debug, Default)]
pub struct Metrics(Mutex<Gauges>);

impl Metrics {
    pub fn gauges(&self) -> MutexGuard<'_, Gauges> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves `/metrics`, and never returns.
    pub async fn serve(&self, server: &Server, max_nodes: u32) {
        let clock = Clock::real();
        server.serve(|| self.gauges().page(max_nodes, Duration::from_micros(clock.boot().0))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::super::view::Member;
    use super::*;

    #[test]
    fn outage_does_not_lower_the_needed_nodes() {
        let mut gauges = Gauges::default();
        for (nodes, is_in_order, shown) in [(12, true, 12), (4, false, 12), (4, true, 4)] {
            gauges.set_needed(nodes, is_in_order);
            assert_eq!(gauges.needed_nodes, shown);
        }
    }

    #[test]
    fn step_is_stalled_until_a_replica_leaves_or_the_step_ends() {
        let (mut gauges, at) = (Gauges::default(), Duration::from_secs);
        let mut stalled_s = |phase: Option<Phase>, replicas, second| {
            gauges.set_has_step(phase.is_some(), at(second));
            if let Some(phase) = phase {
                let step = Step { cluster: String::new(), target: 0, leaving: vec![4], phase };
                let nodes = vec![Member { id: 4, replicas, ..Member::default() }];
                gauges.track(&step, &View { nodes, ..View::default() }, at(second));
            }
            let page = gauges.page(9, at(second));
            let series = "annulus_autoscale_step_stalled_seconds ";
            page.lines().find_map(|line| line.strip_prefix(series)?.parse::<u64>().ok()).unwrap()
        };
        assert_eq!(stalled_s(Some(Phase::Draining), 1, 10), 0);
        assert_eq!(stalled_s(Some(Phase::Draining), 1, 70), 60);
        assert_eq!(stalled_s(Some(Phase::Called), 0, 80), 0);
        assert_eq!(stalled_s(Some(Phase::Confirmed), 0, 500), 420);
        assert_eq!(stalled_s(None, 0, 600), 0);
    }
}
