//! Limits the CPU time that rebalancing takes from requests.
//!
//! A rebalance adds capacity only when it ends, but the nodes that give replicas away pay for every row that they
//! export, hash and delete. That work shares what the node's other work leaves of [`BUSY_PERCENT`] of its cores, and at
//! least [`MIN_PERCENT`], so that it finishes on a saturated node too. The engine's merges are paced for as long, so
//! that none takes half of a small quota. They have the first claim on the spare time and a minimum of their own,
//! because merges that fall too far behind catch up at full speed. A new replica applies its backlog with at least
//! [`MIN_CATCH_UP_PERCENT`], because it must outrun its group's writes.
//!
//! Only the groups that the manager names yield, and only while it keeps naming them. Repairs, drains and the moves of
//! an older manager therefore keep their pace.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::CpuBudget;
use annulus_runtime::{BootTime, Clock};
use annulus_types::GroupId;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

const BUSY_PERCENT: u64 = 80;
const MIN_PERCENT: u64 = 10;
const MIN_CATCH_UP_PERCENT: u64 = 25;
/// How long an update lasts. A node gets two per second, but an overloaded one can miss them for several seconds.
const UPDATE_TTL: Duration = Duration::from_secs(10);
/// The CPU use is measured over at least this time.
const MIN_SAMPLE: Duration = Duration::from_millis(250);
/// No chunk waits for longer, so a copy never looks stalled.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// A pause checks this often whether pacing has ended.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The CPU time of the process, and the cores that it may use.
#[derive(Clone, Copy, Debug)]
pub struct CpuUse {
    pub used: Duration,
    pub millicores: u32,
}

#[derive(Clone, Copy)]
enum Account {
    Rebalance,
    Merges,
    CatchUp,
}

/// The budget that all rebalancing on a node shares.
#[derive(Debug, Default)]
pub struct Pacer {
    budget: Mutex<Option<Budget>>,
}

#[derive(Debug)]
struct Budget {
    clock: Clock,
    groups: BTreeSet<GroupId>,
    expires: BootTime,
    /// In millionths of a core, by [`Account`].
    shares: [u64; 3],
    /// Whether the last measurement left no more than the minimum share.
    is_tight: bool,
    /// When the work so far is paid for, by [`Account`].
    paid_until: [BootTime; 3],
    /// The time and the process's CPU time at the last measurement, and each account's CPU time since then.
    sampled: (BootTime, Duration),
    paced: [Duration; 3],
}

impl Budget {
    fn measure(&mut self, cpu: CpuUse) {
        let (now, (sampled_at, used_before)) = (self.clock.boot(), self.sampled);
        let elapsed = now.since(sampled_at);
        if elapsed < MIN_SAMPLE {
            return;
        }
        let share_of = |used: Duration| (used.as_micros() * 1_000_000 / elapsed.as_micros()) as u64;
        let paced: Duration = self.paced.iter().sum();
        let other = share_of(cpu.used.saturating_sub(used_before).saturating_sub(paced));
        let merges = share_of(self.paced[Account::Merges as usize]);
        let spare = percent(cpu, BUSY_PERCENT).saturating_sub(other);
        let min = percent(cpu, MIN_PERCENT);
        self.shares[Account::Merges as usize] = spare.max(min);
        let rest = spare.saturating_sub(merges);
        self.shares[Account::Rebalance as usize] = rest.max(min);
        self.shares[Account::CatchUp as usize] = rest.max(percent(cpu, MIN_CATCH_UP_PERCENT));
        self.is_tight = spare <= min;
        self.sampled = (now, cpu.used);
        self.paced = Default::default();
    }

    /// Whether the work of `group` yields. Deleted rows and merges have no group.
    fn applies_to(&self, group: Option<GroupId>) -> bool {
        self.clock.boot() < self.expires && group.is_none_or(|group| self.groups.contains(&group))
    }
}

/// A percentage of the node's cores, in millionths of a core.
fn percent(cpu: CpuUse, percent: u64) -> u64 {
    u64::from(cpu.millicores.max(1)) * 10 * percent
}

impl Pacer {
    /// Lets the work of `groups` yield for the next seconds.
    pub(crate) fn update(&self, clock: &Clock, groups: BTreeSet<GroupId>, cpu: CpuUse) {
        let (mut budget, now) = (self.budget.lock(), clock.boot());
        let budget = budget.get_or_insert_with(|| Budget {
            clock: clock.clone(),
            groups: BTreeSet::new(),
            expires: now,
            // The shares start at their minimum, until the node has been measured.
            shares: [MIN_PERCENT, MIN_PERCENT, MIN_CATCH_UP_PERCENT].map(|min| percent(cpu, min)),
            is_tight: false,
            paid_until: [now; 3],
            sampled: (now, cpu.used),
            paced: Default::default(),
        });
        budget.groups = groups;
        budget.expires = now.plus(UPDATE_TTL);
        budget.measure(cpu);
    }

    /// Ends all pauses.
    pub fn stop(&self) {
        *self.budget.lock() = None;
    }

    /// Starts to meter this thread's work for `group`, or for the deletion of rows that no group has any more. Call the
    /// result on the same thread after each chunk. It blocks until the chunk is paid for.
    pub fn meter(self: &Arc<Self>, group: Option<GroupId>) -> impl FnMut() + Send + use<> {
        Arc::clone(self).meter_on(Account::Rebalance, group)
    }

    fn meter_on(self: Arc<Self>, account: Account, group: Option<GroupId>) -> impl FnMut() + Send {
        let mut started = (thread_cpu_time(), self.now());
        move || {
            let (cpu_before, since) = started;
            let cpu = thread_cpu_time().saturating_sub(cpu_before);
            if let Some(until) = self.charge(account, group, cpu, since) {
                while let Some(left) = self.left(group, until) {
                    std::thread::sleep(left.min(RECHECK_INTERVAL));
                }
            }
            started = (thread_cpu_time(), self.now());
        }
    }

    /// Waits until entries of `group` that a new replica began to apply at `since` are paid for.
    pub(crate) async fn pay_for_catch_up(&self, group: GroupId, cpu: Duration, since: BootTime) {
        let Some(until) = self.charge(Account::CatchUp, Some(group), cpu, Some(since)) else {
            return;
        };
        while let Some(left) = self.left(Some(group), until) {
            tokio::time::sleep(left.min(RECHECK_INTERVAL)).await;
        }
    }

    /// The time, unless nothing is paced.
    pub(crate) fn now(&self) -> Option<BootTime> {
        self.budget.lock().as_ref().map(|budget| budget.clock.boot())
    }

    /// Accounts for a chunk that began at `since`, and returns when it is paid for. Idle time earns no credit.
    fn charge(
        &self,
        account: Account,
        group: Option<GroupId>,
        cpu: Duration,
        since: Option<BootTime>,
    ) -> Option<BootTime> {
        let mut budget = self.budget.lock();
        let budget = budget.as_mut().filter(|budget| budget.applies_to(group))?;
        let now = budget.clock.boot();
        let share = budget.shares[account as usize];
        let price = Duration::from_micros(cpu.as_micros() as u64 * 1_000_000 / share);
        budget.paced[account as usize] += cpu;
        let paid_until = &mut budget.paid_until[account as usize];
        *paid_until = (*paid_until).max(since.unwrap_or(now)).plus(price).min(now.plus(MAX_PAUSE));
        Some(*paid_until)
    }

    /// The rest of a pause, unless it is over or pacing has ended.
    fn left(&self, group: Option<GroupId>, until: BootTime) -> Option<Duration> {
        let budget = self.budget.lock();
        let budget = budget.as_ref().filter(|budget| budget.applies_to(group))?;
        Some(until.since(budget.clock.boot())).filter(|left| !left.is_zero())
    }
}

impl CpuBudget for Pacer {
    fn is_tight(&self) -> bool {
        self.budget.lock().as_ref().is_some_and(|budget| budget.is_tight && budget.applies_to(None))
    }

    fn start_meter(self: Arc<Self>) -> Box<dyn FnMut() + Send> {
        Box::new(self.meter_on(Account::Merges, None))
    }
}

pub(crate) fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const GROUP: Option<GroupId> = Some(GroupId(7));

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Updates the pacer of a node with one core.
    fn update(pacer: &Pacer, clock: &Clock, used_ms: u64) {
        let cpu = CpuUse { used: ms(used_ms), millicores: 1_000 };
        pacer.update(clock, GROUP.into_iter().collect(), cpu);
    }

    /// The pause after a chunk that has just ended, and took no wall time.
    fn pause(pacer: &Pacer, group: Option<GroupId>, cpu_ms: u64) -> Option<Duration> {
        pacer.left(group, pacer.charge(Account::Rebalance, group, ms(cpu_ms), None)?)
    }

    #[tokio::test(start_paused = true)]
    async fn rebalancing_gets_what_other_work_leaves_but_at_least_its_minimum() {
        for (other_ms, pause_ms) in [(0, 125), (400, 250), (700, 1_000), (880, 1_000)] {
            let (pacer, clock) = (Pacer::default(), Clock::simulated(1_000, 0));
            update(&pacer, &clock, 0);
            assert_eq!(pause(&pacer, GROUP, 100), Some(ms(1_000)));
            assert!(!pacer.is_tight(), "an idle node must not abandon a rewrite");
            advance(ms(1_000)).await;
            update(&pacer, &clock, other_ms + 100);
            assert_eq!(pause(&pacer, GROUP, 100), Some(ms(pause_ms)), "{other_ms}");
            assert_eq!(pacer.is_tight(), other_ms >= 700);
            advance(UPDATE_TTL).await;
            assert!(!pacer.is_tight(), "the rebalance has ended");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn copies_get_only_the_spare_time_that_merges_leave() {
        for (merges_ms, pause_ms) in [(0, 200), (250, 400), (500, 1_000)] {
            let (pacer, clock) = (Pacer::default(), Clock::simulated(1_000, 0));
            update(&pacer, &clock, 0);
            pacer.charge(Account::Merges, None, ms(merges_ms), None);
            advance(ms(1_000)).await;
            update(&pacer, &clock, 300 + merges_ms);
            assert_eq!(pause(&pacer, GROUP, 100), Some(ms(pause_ms)), "{merges_ms}");
            let until = pacer.charge(Account::Merges, None, ms(100), None).unwrap();
            let is_paid_up = merges_ms == 0;
            assert!(
                !is_paid_up || pacer.left(None, until) == Some(ms(200)),
                "merges get all of it"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn catch_up_gets_a_quarter_of_a_busy_node_and_only_in_a_named_group() {
        for (other_ms, group, pause_ms) in [(1_000, 7, 400), (300, 7, 200), (1_000, 8, 0)] {
            let (pacer, clock) = (Pacer::default(), Clock::simulated(1_000, 0));
            update(&pacer, &clock, 0);
            advance(ms(1_000)).await;
            update(&pacer, &clock, other_ms);
            let began = clock.boot();
            pacer.pay_for_catch_up(GroupId(group), ms(100), began).await;
            assert_eq!(clock.boot().since(began), ms(pause_ms), "{other_ms} ms, group {group}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn copies_share_an_account_and_no_pause_looks_like_a_stall() {
        let (pacer, clock) = (Pacer::default(), Clock::simulated(1_000, 0));
        update(&pacer, &clock, 0);
        let since = pacer.now();
        advance(ms(150)).await;
        let until = pacer.charge(Account::Rebalance, GROUP, ms(20), since).unwrap();
        assert_eq!(pacer.left(GROUP, until), Some(ms(50)), "the chunk's own time counts");
        assert_eq!(pause(&pacer, None, 20), Some(ms(250)));
        assert_eq!(pause(&pacer, GROUP, 60_000), Some(MAX_PAUSE));
        let until = pacer.charge(Account::Merges, None, ms(20), None).unwrap();
        assert_eq!(pacer.left(None, until), Some(ms(200)), "a merge does not wait for the copies");
    }

    #[tokio::test(start_paused = true)]
    async fn only_named_groups_yield_and_only_while_the_manager_names_them() {
        let (pacer, clock) = (Pacer::default(), Clock::simulated(1_000, 0));
        assert_eq!(pause(&pacer, None, 30), None);
        update(&pacer, &clock, 0);
        assert_eq!(pause(&pacer, Some(GroupId(8)), 30), None);
        let until = clock.boot().plus(2 * UPDATE_TTL);
        advance(UPDATE_TTL).await;
        assert_eq!(pacer.left(GROUP, until), None);
        update(&pacer, &clock, 0);
        assert!(pacer.left(GROUP, until).is_some());
        pacer.stop();
        assert_eq!(pacer.left(GROUP, until), None);
    }

    #[test]
    fn meter_blocks_its_thread_until_the_work_is_paid_for() {
        let (pacer, clock) = (Arc::<Pacer>::default(), Clock::real());
        let started = clock.boot();
        update(&pacer, &clock, 0);
        let mut pay = pacer.meter(GROUP);
        let until = thread_cpu_time() + ms(10);
        while thread_cpu_time() < until {}
        pay();
        assert!(clock.boot().since(started) >= ms(100));
    }
}
