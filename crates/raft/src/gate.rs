//! The gate of a replica: open while it may answer linearizable reads as the leader (rules R1 a–d, R2).
//!
//! # Why not openraft's lease
//!
//! openraft's *follower* half is a sound promise: whoever accepted a frame of a leader votes for
//! nobody else for one lease. Its *leader* half is not: a late acknowledgement of an old append is
//! credited with the send time of a newer request that never arrived, so lease reads, ReadIndex and
//! metrics may claim a quorum that is long gone. Here only this counts: our heartbeat client stamps
//! a frame with boot time `t0` as it leaves, and the answer *to that very frame* confirms
//! (vote, follower, `t0`).
//!
//! # The argument
//!
//! Let `T` be the latest moment such that a quorum of the voters of the membership last appended
//! confirmed a `t0 >= T`. Each of them renewed its promise after `T`, so none votes for another
//! before `T + lease` on its own clock. Every quorum that could elect another leader contains one of
//! them. Clock rates may differ by a factor of 4/3, so until `T + 0.75 * lease` on *this* clock
//! nobody else leads, and what this replica has applied is the newest acknowledged state.
//!
//! A transfer overrides promises. This leader latches before its own. An earlier leader's transfer cannot elect its
//! target, which lacks this leader's committed entry, and cannot end a confirmed promise (R1 e, `replica::promises`).
//!
//! # Invariants
//!
//! - `open_until` is positive only while the vote that this replica saved last is its own committed
//!   one, an entry of its own term is applied, and the gate is not latched.
//! - Once latched for a vote, never open for it again; `T` stands still and later confirms are
//!   ignored. The caller has done everything that can fail before it latches.
//! - `T` is computed from confirms of the present vote alone (a deposed leader that is elected again
//!   starts from nothing).
//! - The membership counts from its *append*, before the entry leaves.
//!
//! The core is pure; [`Gate`] adds the lock, the atomics of the fast path and a watch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_runtime::BootTime;
use annulus_types::ReplicaId;
use annulus_wal::{EntryId, Vote};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::weaken::{Weaken, Weakened};

/// Timing that every replica of a cluster shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The followers' promise: openraft's `election_timeout_max`.
    pub(crate) lease: Duration,
    /// How long a leader without a quorum is silent between tries (R1 a).
    pub(crate) silence: Duration,
}

impl Lease {
    fn gate(self) -> Duration {
        self.lease * 3 / 4
    }
}

/// Promises keep a leader sending for so long after the last answer of a follower. One whose disk hangs promises
/// for ever, and a leader with nobody else could commit nothing and would not make room for one who can.
const PROMISES_COUNT: Duration = Duration::from_secs(30);

/// The signs of life that a leader has from a follower.
#[derive(Clone, Copy, Debug, Default)]
struct Signs {
    /// When the newest frame left that the follower has confirmed, by a promise or an answer.
    confirmed: Option<BootTime>,
    /// When the newest frame left that it has answered, which takes a disk that works.
    answered: Option<BootTime>,
    /// When its last answer to anything came.
    replied: Option<BootTime>,
    /// When the last sign came that keeps the leader sending.
    heard: Option<BootTime>,
}

#[derive(Debug)]
struct Leading {
    vote: Vote,
    since: BootTime,
    signs: BTreeMap<ReplicaId, Signs>,
    own_entry_applied: bool,
    latched: bool,
}

/// What readers may rely on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// The vote under which this replica leads; `None` when it does not, or its gate was latched by
    /// another's vote.
    pub(crate) leading: Option<Vote>,
    /// `T`: `BootTime(u64::MAX)` for a group of this one voter.
    pub(crate) horizon: Option<BootTime>,
    /// The gate is open before this moment, microseconds of boot time; 0 is shut.
    pub(crate) open_until_us: u64,
    /// Shut until the end of the term.
    pub(crate) latched: bool,
    /// An entry of this leadership's own is applied.
    pub(crate) own_entry_applied: bool,
}

/// The pure part.
#[derive(Debug)]
pub(crate) struct Core {
    me: ReplicaId,
    lease: Lease,
    configs: Vec<BTreeSet<ReplicaId>>,
    leading: Option<Leading>,
    weaken: Weakened,
}

impl Core {
    pub(crate) fn new(me: ReplicaId, lease: Lease, weaken: Weakened) -> Self {
        Self { me, lease, configs: Vec::new(), leading: None, weaken }
    }

    /// A membership was appended: its voters count from now on.
    pub(crate) fn membership_appended(&mut self, configs: Vec<BTreeSet<ReplicaId>>) {
        if self.weaken.is(Weaken::IgnoreMembership) && !self.configs.is_empty() {
            return;
        }
        self.configs = configs;
    }

    /// A vote is about to be saved. Our own committed vote begins a leadership; another's is a
    /// promise that ends ours.
    pub(crate) fn vote_saved(&mut self, vote: Vote, now: BootTime) {
        if vote.committed && vote.leader == self.me {
            let same = self.leading.as_ref().is_some_and(|leading| leading.vote == vote);
            if !same {
                self.leading = Some(Leading {
                    vote,
                    since: now,
                    signs: BTreeMap::new(),
                    own_entry_applied: false,
                    latched: false,
                });
            }
            return;
        }
        if self.weaken.is(Weaken::NoLatchOnVote) {
            return;
        }
        self.leading = None;
    }

    /// The frame that left at `t0` under `vote` was answered by `follower` at `now`.
    pub(crate) fn confirmed(
        &mut self,
        vote: Vote,
        follower: ReplicaId,
        t0: BootTime,
        now: BootTime,
    ) {
        self.promised(vote, follower, t0, now);
        self.replied(vote, follower, now);
        if let Some(signs) = self.signs(vote, follower) {
            signs.answered = signs.answered.max(Some(t0));
        }
    }

    /// The same before the answer, which waits for the follower's disk.
    pub(crate) fn promised(
        &mut self,
        vote: Vote,
        follower: ReplicaId,
        t0: BootTime,
        now: BootTime,
    ) {
        let t0 = if self.weaken.is(Weaken::CreditReplyTime) { now } else { t0 };
        let any = self.weaken.is(Weaken::AnyVoteConfirms);
        let Some(leading) = &mut self.leading else { return };
        if leading.vote != vote && !any {
            return;
        }
        let signs = leading.signs.entry(follower).or_default();
        let replied = signs.replied.map_or(leading.since, |at| at.max(leading.since));
        if now.since(replied) <= PROMISES_COUNT {
            signs.heard = signs.heard.max(Some(now));
        }
        if !leading.latched {
            signs.confirmed = signs.confirmed.max(Some(t0));
        }
    }

    /// A follower replied to a frame sent under `vote`. Keeps the leader from falling silent; confirms nothing.
    pub(crate) fn replied(&mut self, vote: Vote, follower: ReplicaId, now: BootTime) {
        if let Some(signs) = self.signs(vote, follower) {
            signs.replied = signs.replied.max(Some(now));
            signs.heard = signs.heard.max(Some(now));
        }
    }

    fn signs(&mut self, vote: Vote, follower: ReplicaId) -> Option<&mut Signs> {
        let leading = self.leading.as_mut().filter(|leading| leading.vote == vote)?;
        Some(leading.signs.entry(follower).or_default())
    }

    /// An entry was applied.
    pub(crate) fn applied(&mut self, id: EntryId) {
        if let Some(leading) = &mut self.leading
            && leading.vote.term == id.term
            && leading.vote.leader == id.leader
        {
            leading.own_entry_applied = true;
        }
    }

    /// Shuts the gate for the rest of the term; `false` when this replica does not lead.
    pub(crate) fn latch(&mut self) -> bool {
        if self.weaken.is(Weaken::NoLatchOnTransfer) {
            return self.leading.is_some();
        }
        self.leading.as_mut().map(|leading| leading.latched = true).is_some()
    }

    /// The most that a quorum of every config has reached, by what `reached` says of each member.
    fn quorum<T: Ord + Copy>(&self, reached: impl Fn(ReplicaId) -> T) -> Option<T> {
        let of_config = |config: &BTreeSet<ReplicaId>| {
            let mut all: Vec<T> = config.iter().copied().map(&reached).collect();
            all.sort_unstable();
            // As many are behind it as a majority needs.
            all.get((config.len().max(1) - 1) / 2).copied()
        };
        let all: Option<Vec<T>> = self.configs.iter().map(of_config).collect();
        all?.into_iter().min()
    }

    /// The latest moment that a quorum of every config has reached, by each member's `moment`.
    fn quorum_moment(&self, moment: impl Fn(ReplicaId) -> Option<BootTime>) -> Option<BootTime> {
        let own = Some(BootTime(u64::MAX));
        self.quorum(|id| if id == self.me { own } else { moment(id) }).flatten()
    }

    /// Who keeps a config of `configs` from a majority of voters that answered a frame which left at
    /// `since` or later; nobody when each of them has one. Promises do not count: entries need disks. `None` when this
    /// replica does not lead under `vote`, or is latched and hears no confirms any more.
    fn silent(
        &self,
        vote: Vote,
        configs: &[BTreeSet<ReplicaId>],
        since: BootTime,
    ) -> Option<BTreeSet<ReplicaId>> {
        let leading = self.leading.as_ref().filter(|it| it.vote == vote && !it.latched)?;
        let is_silent = |id: &ReplicaId| {
            let answered = leading.signs.get(id).and_then(|signs| signs.answered);
            *id != self.me && answered.is_none_or(|moment| moment < since)
        };
        let mut silent = BTreeSet::new();
        for config in configs {
            let missing: BTreeSet<ReplicaId> = config.iter().copied().filter(is_silent).collect();
            if 2 * (config.len() - missing.len()) <= config.len() {
                silent.extend(missing);
            }
        }
        Some(silent)
    }

    /// Whether a frame may be sent now (R1 a, silence): a leader that no quorum has answered for one
    /// lease would renew its followers' promise for ever and nobody could be elected.
    pub(crate) fn may_send(&self, now: BootTime) -> bool {
        let Some(leading) = &self.leading else { return true };
        let heard = self
            .quorum_moment(|id| leading.signs.get(&id)?.heard)
            .map_or(leading.since, |moment| moment.max(leading.since));
        let gap = now.since(heard);
        if gap <= self.lease.lease {
            return true;
        }
        let cycle = self.lease.silence + self.lease.lease;
        let into = (gap - self.lease.lease).as_micros() % cycle.as_micros().max(1);
        into >= self.lease.silence.as_micros()
    }

    pub(crate) fn view(&self) -> View {
        let Some(leading) = &self.leading else { return View::default() };
        let horizon = self.quorum_moment(|id| leading.signs.get(&id)?.confirmed);
        let open = !leading.latched && leading.own_entry_applied;
        let open_until_us = match horizon {
            Some(horizon) if open => horizon.plus(self.lease.gate()).0,
            _ => 0,
        };
        View {
            leading: Some(leading.vote),
            horizon,
            open_until_us,
            latched: leading.latched,
            own_entry_applied: leading.own_entry_applied,
        }
    }
}

/// The gate of one replica, shared by its log adapter, its peer clients and its readers.
#[derive(Debug)]
pub(crate) struct Gate {
    weaken: Weakened,
    core: Mutex<Core>,
    open_until_us: AtomicU64,
    /// See [`Gate::vouched`]; 0 for none.
    vouched_us: AtomicU64,
    published: AtomicU64,
    view: watch::Sender<View>,
    /// Woken by every [`Gate::change`], also by one that the view does not show.
    changed: Notify,
}

impl Gate {
    pub(crate) fn new(core: Core) -> Self {
        Self {
            weaken: core.weaken,
            core: Mutex::new(core),
            open_until_us: AtomicU64::new(0),
            vouched_us: AtomicU64::new(0),
            published: AtomicU64::new(0),
            view: watch::Sender::new(View::default()),
            changed: Notify::new(),
        }
    }

    /// Changes the core and publishes what follows from it. The atomics are stored under the lock, so
    /// that two changes cannot publish in the wrong order.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Core) -> T) -> T {
        let mut core = self.core.lock();
        let result = change(&mut core);
        let view = core.view();
        self.open_until_us.store(view.open_until_us, Ordering::SeqCst);
        let vouched = view.horizon.filter(|_| view.own_entry_applied);
        self.vouched_us.store(vouched.map_or(0, |since| since.0), Ordering::SeqCst);
        self.view.send_if_modified(|current| {
            let differs = *current != view;
            *current = view;
            differs
        });
        self.changed.notify_waiters();
        result
    }

    /// See [`Core::replied`]. Nothing that readers rely on changes.
    pub(crate) fn replied(&self, vote: Vote, follower: ReplicaId, now: BootTime) {
        self.core.lock().replied(vote, follower, now);
    }

    /// See [`Core::applied`]: only the first entry of a leadership matters, and its vote was saved before.
    pub(crate) fn applied(&self, id: EntryId) {
        let view = self.view();
        if view.leading.is_some() && !view.own_entry_applied {
            self.change(|core| core.applied(id));
        }
    }

    /// Waits for the next [`Gate::change`], from this call on, not from the first poll.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// See [`Core::silent`]. What others confirm counts for a membership that is not appended yet, too.
    pub(crate) fn silent(
        &self,
        vote: Vote,
        configs: &[BTreeSet<ReplicaId>],
        since: BootTime,
    ) -> Option<BTreeSet<ReplicaId>> {
        self.core.lock().silent(vote, configs, since)
    }

    /// The highest index that a majority of the voters has reached, by what `reached` says of each; `None` while no
    /// membership is known.
    pub(crate) fn quorum(&self, reached: impl Fn(ReplicaId) -> u64) -> Option<u64> {
        self.core.lock().quorum(reached)
    }

    /// The followers' promise, and so how long their silence is borne.
    pub(crate) fn lease(&self) -> Duration {
        self.core.lock().lease.lease
    }

    pub(crate) fn may_send(&self, now: BootTime) -> bool {
        self.core.lock().may_send(now)
    }

    /// The first of the two loads of a gate read.
    pub(crate) fn is_open(&self, now: BootTime) -> bool {
        now.0 < self.open_until_us.load(Ordering::SeqCst)
    }

    /// R4: this leadership vouches that everything is applied here that was acknowledged before this
    /// moment, which is `T` once an entry of its own is applied. A quorum accepted a frame of it that
    /// left at `T` or later, so until `T` nobody led above it. `BootTime(u64::MAX)` for a sole voter.
    pub(crate) fn vouched(&self) -> Option<BootTime> {
        match self.vouched_us.load(Ordering::SeqCst) {
            0 => None,
            since => Some(BootTime(since)),
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    pub(crate) fn view(&self) -> View {
        *self.view.borrow()
    }

    /// R2: raised to the `leader_commit` of every frame before it leaves.
    pub(crate) fn publish(&self, commit: u64) {
        self.published.fetch_max(commit, Ordering::SeqCst);
    }

    /// Whether a leader's resignation counts: always, but in a test of what it is good for.
    pub(crate) fn minds_resignation(&self) -> bool {
        !self.weaken.is(Weaken::IgnoreResignation)
    }

    /// Whether heartbeats ask for a promise before the answer: always, but in a test of what it is good for.
    pub(crate) fn wants_promises(&self) -> bool {
        !self.weaken.is(Weaken::AwaitDisks)
    }

    pub(crate) fn published(&self) -> u64 {
        if self.weaken.is(Weaken::IgnorePublished) {
            return 0;
        }
        self.published.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests;
