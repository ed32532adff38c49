//! Paces a new replica while it applies the entries that were written during its copy.
//!
//! A paced copy is slow, so it leaves a long backlog. At full speed, that backlog would take most of a small node's CPU
//! time from the groups that the node already serves.
//!
//! Invariant: a voter is never paced, and any other replica for at most [`MAX_PACED_TIME`], so it always catches up.

use std::time::Duration;

use annulus_runtime::BootTime;

use super::StateMachine;

const MAX_PACED_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct CatchUp {
    first_pause: Option<BootTime>,
    /// When the current run of entries began, and the CPU time that it has taken. `None` unless it is paced.
    pub(super) run: Option<(BootTime, Duration)>,
}

impl StateMachine {
    /// Begins a run of entries, which [`Self::yield_after_run`] pays for.
    pub(super) fn begin_run(&mut self) {
        self.catch_up.run = None;
        if self.state.membership.voter_ids().any(|voter| voter == self.replica.me.0) {
            return;
        }
        let Some(now) = self.store.pacer.now() else { return };
        if self.catch_up.first_pause.is_none_or(|first| now.since(first) < MAX_PACED_TIME) {
            self.catch_up.run = Some((now, Duration::ZERO));
        }
    }

    /// Lets the other tasks of this thread run, and begins the next run.
    pub(super) async fn yield_after_run(&mut self) {
        tokio::task::yield_now().await;
        if let Some((began, cpu)) = self.catch_up.run {
            self.catch_up.first_pause.get_or_insert(began);
            self.store.pacer.pay_for_catch_up(self.replica.group, cpu, began).await;
        }
        self.begin_run();
    }
}
