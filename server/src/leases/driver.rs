//! The background task of leases: it feeds the shards' changes to `timers` and `polls`, and runs their jobs.
//!
//! Jobs start only on a tick, so that they share log entries and messages. A job that fails is not retried here,
//! because its cause remains and brings it up again. The task sleeps while the node stores no lease and no leased key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_raft::Group;
use annulus_types::{GroupId, LeaseId, Role, ShardId};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;

use super::polls::{Job, Polls, Report};
use super::timers::Timers;
use super::{ask_home, end_leaderships, local_ms};
use crate::lease_table::LeaseKey;
use crate::operation::{EndLease, ExtendLease, Op, PurgeLease};
use crate::serving::Serving;
use crate::shards::{Shard, ShardLeases};

const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_PROBE: u64 = 4;
const TICKS_PER_EXTENSION: u64 = 10;
const JOB_TIMEOUT: Duration = Duration::from_secs(1);
/// Applies to proposals and to polls separately, so that an unavailable home does not delay the expiry of other leases.
const MAX_JOBS: usize = 4_096;

/// Ends due leases and purges their keys. Runs until it is dropped.
pub async fn run(serving: Arc<Serving>) {
    let mut changed = serving.shards.lease_signal();
    let mut ticks = serving.env.clock.interval(TICK);
    let mut driver = Driver::new(&serving);
    let mut is_active = true;
    loop {
        tokio::select! {
            biased;
            Some(()) = driver.proposals.next() => {}
            Some(done) = driver.jobs.next() => driver.finish(done),
            _ = ticks.tick(), if is_active => {
                changed.mark_unchanged();
                is_active = driver.tick();
            }
            // The shards outlive this task, so the channel is never closed.
            _ = changed.changed(), if !is_active => is_active = true,
        }
    }
}

/// A shard that this node leads.
struct Led {
    shard: Arc<Shard>,
    group: Arc<Group>,
    term: u64,
    /// Whether the leader lease is valid. Without it, holders cannot renew.
    is_confirmed: bool,
    table: ShardLeases,
}

enum Done {
    Asked(LeaseKey, Option<Report>),
    Probed(Option<Report>),
    Purged(LeaseKey),
}

struct Driver<'a> {
    serving: &'a Serving,
    polls: Polls,
    /// The shards whose changes are being followed, with the group and term in which that began.
    followed: BTreeMap<ShardId, (GroupId, u64)>,
    proposals: FuturesUnordered<BoxFuture<'a, ()>>,
    jobs: FuturesUnordered<BoxFuture<'a, Done>>,
    ticks: u64,
}

impl<'a> Driver<'a> {
    fn new(serving: &'a Serving) -> Self {
        Self {
            serving,
            polls: Polls::default(),
            followed: BTreeMap::new(),
            proposals: FuturesUnordered::new(),
            jobs: FuturesUnordered::new(),
            ticks: 0,
        }
    }

    /// Returns whether this node stores any lease or leased key. A follower keeps ticking, to notice its election.
    fn tick(&mut self) -> bool {
        let serving = self.serving;
        self.ticks += 1;
        // Roles are read under the lock, so that a leadership which a call has just begun is not taken for an old one.
        let mut homes = serving.leases.homes.lock();
        let Survey { present, leaderships, led, is_active } = survey(serving);
        let now_ms = local_ms(serving);
        end_leaderships(&mut homes, &leaderships, &present);
        let is_over = |shard: &ShardId, since: &mut (GroupId, u64)| {
            led.get(shard).is_none_or(|led| (led.shard.group, led.term) != *since)
        };
        let over: BTreeSet<_> = self.followed.extract_if(.., is_over).map(|it| it.0).collect();
        if !over.is_empty() {
            self.polls.forget(&over);
        }
        for (id, led) in &led {
            let is_unused = led.table.is_empty() && !homes.contains_key(&(led.shard.group, *id));
            if is_unused || !led.is_confirmed {
                continue;
            }
            let leadership = homes.entry((led.shard.group, *id)).or_default();
            if let Some(timers) = leadership.timers(led.term, now_ms) {
                self.follow(led, timers, now_ms);
                self.propose_due(led, timers, now_ms);
            }
        }
        drop(homes);
        self.start_jobs(&led, now_ms);
        is_active
    }

    /// Passes the shard's changes since the last tick to the timers and polls.
    fn follow(&mut self, led: &Led, timers: &mut Timers, now_ms: u64) {
        let shard = led.shard.id;
        let is_first = self.followed.insert(shard, (led.shard.group, led.term)).is_none();
        let Some(changes) = led.table.take_changes(is_first) else { return };
        if changes.is_all {
            timers.retain(&changes.leases.iter().map(|(lease, _)| *lease).collect(), now_ms);
            if !is_first {
                self.polls.forget(&BTreeSet::from([shard]));
            }
        }
        let weakened = self.serving.shards.weakened();
        for (lease, stored) in changes.leases {
            match stored {
                Some(stored) if is_first => timers.inherit(lease, stored.ttl_ms, now_ms, weakened),
                Some(stored) => timers.track(lease, stored.ttl_ms, now_ms),
                None => {
                    timers.remove(lease, now_ms);
                    self.polls.ended(lease, now_ms);
                }
            }
        }
        for (lease, is_used) in changes.used {
            if is_used {
                self.polls.attach(shard, lease, now_ms);
            } else {
                self.polls.detach(shard, lease);
            }
        }
    }

    fn propose_due(&mut self, led: &Led, timers: &mut Timers, now_ms: u64) {
        while self.proposals.len() < MAX_JOBS
            && let Some(lease) = timers.pop_due(now_ms)
        {
            let end = EndLease { lease, term: led.term, leader: led.group.replica() };
            self.proposals.push(propose(led, &Op::EndLease(end)));
        }
        while self.ticks.is_multiple_of(TICKS_PER_EXTENSION)
            && self.proposals.len() < MAX_JOBS
            && let Some(lease) = timers.pop_extension()
        {
            self.proposals.push(propose(led, &Op::ExtendLease(ExtendLease { lease })));
        }
    }

    fn start_jobs(&mut self, led: &BTreeMap<ShardId, Led>, now_ms: u64) {
        let serving = self.serving;
        if self.ticks.is_multiple_of(TICKS_PER_PROBE) {
            let probe = |lease| ask(serving, lease, true).map(Done::Probed).boxed();
            self.jobs.extend(self.polls.probes().map(probe));
        }
        while self.jobs.len() < MAX_JOBS
            && let Some(job) = self.polls.pop_due(now_ms)
        {
            self.jobs.push(match job {
                Job::Ask(lease) => {
                    ask(serving, lease, false).map(move |report| Done::Asked(lease, report)).boxed()
                }
                Job::Purge(lease, shards) => {
                    let purges = shards.iter().filter_map(|shard| led.get(shard)).map(|led| {
                        let token = led.shard.first_token();
                        propose(led, &Op::PurgeLease(PurgeLease { token, lease }))
                    });
                    join_all(purges).map(move |_| Done::Purged(lease)).boxed()
                }
            });
        }
    }

    fn finish(&mut self, done: Done) {
        let now_ms = local_ms(self.serving);
        match done {
            Done::Asked(lease, report) => self.polls.answered(lease, report, now_ms),
            Done::Probed(Some(report)) => self.polls.probed(&report, now_ms),
            Done::Probed(None) => {}
            Done::Purged(lease) => self.polls.purged(lease, now_ms),
        }
    }
}

#[derive(Default)]
struct Survey {
    /// The groups that are open or have shards on this node.
    present: BTreeSet<GroupId>,
    /// The shards of the groups that this node leads.
    leaderships: BTreeSet<(GroupId, ShardId)>,
    /// Those of them that are not just being replaced.
    led: BTreeMap<ShardId, Led>,
    /// Whether any shard of this node has a lease or a leased key.
    is_active: bool,
}

fn survey(serving: &Serving) -> Survey {
    let open = serving.host.groups();
    let present = open.iter().map(|group| group.id()).collect();
    let groups = open.into_iter().filter(|group| group.role().0 == Role::Leader);
    let groups: BTreeMap<_, _> =
        groups.map(|group| (group.id(), (group.status(), group))).collect();
    let mut survey = Survey { present, ..Survey::default() };
    // If two groups have a shard during a split, the one that serves it comes last (S8).
    for shard in serving.shards.all() {
        survey.present.insert(shard.group);
        let table = serving.shards.leases(&shard);
        survey.is_active |= table.as_ref().is_some_and(|table| !table.is_empty());
        let Some((status, group)) = groups.get(&shard.group) else { continue };
        survey.leaderships.insert((shard.group, shard.id));
        if let Some(table) = table {
            let (group, term, is_confirmed) = (Arc::clone(group), status.term, status.lease_valid);
            survey.led.insert(shard.id, Led { shard, group, term, is_confirmed, table });
        }
    }
    survey
}

fn propose(led: &Led, op: &Op) -> BoxFuture<'static, ()> {
    let (group, shard, body) = (Arc::clone(&led.group), led.shard.id, op.encode());
    Box::pin(async move {
        if let Err(error) = group.propose(shard, body, JOB_TIMEOUT).await {
            tracing::debug!(%shard, %error, "a lease operation failed and will be repeated");
        }
    })
}

async fn ask(serving: &Serving, lease: LeaseKey, list_revoked: bool) -> Option<Report> {
    let id = lease.id(serving.host.options().own.cluster);
    let reply = ask_home(serving, id, list_revoked, Instant::now() + JOB_TIMEOUT).await.ok()?;
    let receipt = reply.receipt?;
    let revoked = reply.revoked.iter().filter_map(|id| id.parse::<LeaseId>().ok());
    Some(Report {
        home: ShardId(receipt.shard),
        leadership: (receipt.epoch, receipt.term),
        remaining_ms: reply.alive.then_some(reply.remaining_ms),
        revoked: revoked.map(LeaseKey::from).collect(),
    })
}
