//! Paces a new replica while it applies the entries that were written during its copy.
//!
//! A paced copy is slow, so it leaves a long backlog. At full speed, that backlog would take most of a small node's CPU
//! time from the groups that the node already serves.
//!
//! Invariant: a replica is paced for at most [`MAX_PACED_TIME`], so it always catches up. Once it is promoted, it pays
//! only for the run of entries that it had begun.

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
        let Some(now) = self.store.pacer.now() else { return };
        // The log's membership counts, because a learner is promoted once it has the entries, not once it applies them.
        let (members, me) = (&self.replica.members, self.replica.me);
        if members.node_of(me).is_some() && !members.is_learner(me) {
            return;
        }
        if self.catch_up.first_pause.is_none_or(|first| now.since(first) < MAX_PACED_TIME) {
            self.catch_up.run = Some((now, Duration::ZERO));
        }
    }

    /// Lets the other tasks of this thread run, and begins the next run.
    pub(super) async fn yield_after_run(&mut self) {
        tokio::task::yield_now().await;
        if let Some((began, cpu)) = self.catch_up.run {
            self.catch_up.first_pause.get_or_insert(began);
            tokio::select! {
                biased;
                () = self.store.pacer.pay_for_catch_up(self.replica.group, cpu, began) => {}
                () = self.replica.health.until_ended() => {}
            }
        }
        self.begin_run();
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::{NodeId, ReplicaId};

    use super::*;
    use crate::CpuUse;
    use crate::testing::storage::openraft_suite::Stores;

    #[tokio::test(start_paused = true)]
    async fn replica_is_paced_until_its_promotion_is_in_the_log() {
        let stores = Stores::new();
        let (_log, mut machine) = stores.store().await;
        let (me, other) = (machine.replica.me, ReplicaId(9));
        let cpu = CpuUse { used: Duration::ZERO, millicores: 1_000 };
        machine.store.pacer.update(&machine.replica.clock, [machine.replica.group].into(), cpu);
        for (members, learners, is_paced) in [
            (vec![other], vec![], true),
            (vec![other, me], vec![me], true),
            (vec![other, me], vec![], false),
        ] {
            let members = members.into_iter().map(|replica| (replica, NodeId(1))).collect();
            machine.replica.members.set(members, learners.into_iter().collect());
            machine.begin_run();
            assert_eq!(machine.catch_up.run.is_some(), is_paced);
        }
    }
}
