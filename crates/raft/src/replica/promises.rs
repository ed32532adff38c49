//! A follower's vote promises, and its last contact with a leader.
//!
//! The vote request of a leadership transfer overrides a promise. Two checks under one lock keep it from ending a
//! promise that another leader relies on (R1 e). If the confirmation comes first, [`Promises::admit_transfer`] rejects
//! the request. If the request comes first, [`Promises::may_confirm`] withholds the confirmation. openraft has a
//! similar check, but the lease model covers only these two.

use std::time::Duration;

use annulus_runtime::{BootTime, Clock};
use annulus_wal::Vote;
use parking_lot::Mutex;

/// After a vote is synced, the next step of the election gets this many times as long, up to [`MAX_ELECTION_WAIT`].
const ELECTION_WAIT_FACTOR: u32 = 3;
/// Limits the delay that a single long stall can add to the next election.
const MAX_ELECTION_WAIT: Duration = Duration::from_secs(3);

/// When this replica last accepted a message from a leader, and that leader's term and id (R1 a).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderContact {
    pub(crate) at: BootTime,
    pub(crate) vote: Vote,
    /// The first message since the last gap of more than `timing.lease`.
    resumed_at: BootTime,
    /// The last message that came after two leases without such a gap.
    pub(super) steady_at: Option<BootTime>,
}

/// The last saved vote, and the pending vote requests of leadership transfers that may replace it.
#[derive(Debug, Default)]
struct Votes {
    saved: Option<Vote>,
    saved_at: Option<BootTime>,
    /// When the vote became durable; `None` until then.
    synced_at: Option<BootTime>,
    /// The candidate's term and id for each [`PendingTransfer`].
    pending: Vec<Vote>,
}

/// Guards a leadership transfer's vote request. Hold it until openraft has replied: a granted vote is saved by then.
#[must_use]
pub(crate) struct PendingTransfer<'a> {
    votes: &'a Mutex<Votes>,
    candidate: Vote,
}

impl Drop for PendingTransfer<'_> {
    fn drop(&mut self) {
        let pending = &mut self.votes.lock().pending;
        if let Some(index) = pending.iter().position(|vote| *vote == self.candidate) {
            pending.swap_remove(index);
        }
    }
}

/// The state that decides whether a replica may vote, campaign or confirm a heartbeat.
#[derive(Debug)]
pub(crate) struct Promises {
    clock: Clock,
    lease: Duration,
    last_contact: Mutex<Option<LeaderContact>>,
    resigned: Mutex<Option<Vote>>,
    votes: Mutex<Votes>,
    /// The term and id of the last leader that asked this replica to take over leadership.
    transfer_from: Mutex<Option<Vote>>,
    /// The replica neither grants nor requests votes before this time (N3).
    quarantine_until: BootTime,
}

impl Promises {
    /// `quarantine` is how long from now the replica abstains from elections.
    pub(super) fn new(clock: Clock, lease: Duration, quarantine: Duration) -> Self {
        let quarantine_until = clock.boot().plus(quarantine);
        Self {
            clock,
            lease,
            last_contact: Mutex::default(),
            resigned: Mutex::default(),
            votes: Mutex::default(),
            transfer_from: Mutex::default(),
            quarantine_until,
        }
    }

    /// Whether the replica still abstains from votes and pre-votes after a restart (N3).
    pub(crate) fn is_quarantined(&self) -> bool {
        self.clock.boot() < self.quarantine_until
    }

    pub(crate) fn record_leader_contact(&self, vote: Vote) {
        let (mut contact, at) = (self.last_contact.lock(), self.clock.boot());
        let recent = contact.filter(|last| at.since(last.at) <= self.lease);
        let resumed_at = recent.map_or(at, |last| last.resumed_at);
        let is_steady = at.since(resumed_at) > self.lease * 2;
        let steady_at = if is_steady { Some(at) } else { contact.and_then(|last| last.steady_at) };
        *contact = Some(LeaderContact { at, vote, resumed_at, steady_at });
    }

    pub(crate) fn leader_resigned(&self, vote: Vote) {
        *self.resigned.lock() = Some(vote);
    }

    pub(crate) fn has_resigned(&self, last_contact: LeaderContact) -> bool {
        *self.resigned.lock() == Some(last_contact.vote)
    }

    pub(crate) fn last_contact(&self) -> Option<LeaderContact> {
        *self.last_contact.lock()
    }

    /// The time since the last accepted message from a leader.
    pub(crate) fn leader_silence_ms(&self) -> Option<u64> {
        Some(self.clock.boot().since(self.last_contact()?.at).as_millis() as u64)
    }

    pub(crate) fn vote_saved(&self, vote: Vote, now: BootTime) {
        let mut votes = self.votes.lock();
        votes.saved = Some(vote);
        votes.saved_at = Some(now);
        votes.synced_at = None;
    }

    pub(crate) fn vote_synced(&self, now: BootTime) {
        self.votes.lock().synced_at = Some(now);
    }

    /// Whether the last vote's election may still be waiting for disks, judging by the time that this replica's sync
    /// took. The replica then neither requests nor grants a pre-vote.
    ///
    /// An election syncs four votes in a row, and the election timers run meanwhile. Without this wait, replicas with
    /// slow disks would outbid each other forever, and their votes would keep the disks busy.
    pub(crate) fn awaits_election(&self) -> bool {
        let votes = self.votes.lock();
        let Some(saved_at) = votes.saved_at else { return false };
        let Some(synced_at) = votes.synced_at else { return true };
        let wait = (synced_at.since(saved_at) * ELECTION_WAIT_FACTOR).min(MAX_ELECTION_WAIT);
        self.clock.boot().since(synced_at) < wait
    }

    /// Records the vote recovered from the log at startup.
    pub(crate) fn vote_restored(&self, vote: Vote) {
        self.votes.lock().saved = Some(vote);
    }

    pub(crate) fn saved_term(&self) -> Option<u64> {
        self.votes.lock().saved.map(|vote| vote.term)
    }

    pub(crate) fn vote_saved_at(&self) -> Option<BootTime> {
        self.votes.lock().saved_at
    }

    /// Whether a heartbeat that openraft has accepted may be confirmed: `leader` (term and id) is the last saved vote,
    /// and no pending leadership transfer can replace that vote.
    pub(crate) fn may_confirm(&self, leader: Vote) -> bool {
        let votes = self.votes.lock();
        let is_higher = |vote: &Vote| (vote.term, vote.leader) > (leader.term, leader.leader);
        votes.saved == Some(leader) && !votes.pending.iter().any(is_higher)
    }

    /// Admits the vote request of a leadership transfer if this replica still follows the leader `from` that started
    /// it, or has already voted for the candidate in that term.
    pub(crate) fn admit_transfer(
        &self,
        candidate: Vote,
        from: Vote,
    ) -> Option<PendingTransfer<'_>> {
        let mut votes = self.votes.lock();
        if votes.saved != Some(from) && votes.saved != Some(candidate) {
            return None;
        }
        votes.pending.push(candidate);
        Some(PendingTransfer { votes: &self.votes, candidate })
    }

    pub(crate) fn record_transfer(&self, from: Vote) {
        *self.transfer_from.lock() = Some(from);
    }

    pub(crate) fn transfer_from(&self) -> Option<Vote> {
        *self.transfer_from.lock()
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::ReplicaId;

    use super::*;

    fn vote(term: u64, leader: u64, committed: bool) -> Vote {
        Vote { term, leader: ReplicaId(leader), committed }
    }

    #[test]
    fn transfer_overrides_only_the_vote_promise_to_the_leader_that_started_it() {
        let clock = Clock::real();
        let promises = Promises::new(clock.clone(), Duration::ZERO, Duration::ZERO);
        let save = |vote| promises.vote_saved(vote, clock.boot());
        let (asking, newer, wanted) = (vote(5, 1, true), vote(6, 1, true), vote(6, 2, false));
        let is_admitted = || promises.admit_transfer(wanted, asking).is_some();
        assert!(!is_admitted(), "the replica does not follow the initiator");
        save(asking);
        assert!(is_admitted());
        save(newer);
        assert!(!is_admitted(), "the replica now follows a newer leader");
        save(wanted);
        assert!(is_admitted(), "a retry of the same request is admitted");
    }

    #[test]
    fn pending_transfer_blocks_confirming_heartbeats_of_a_leader_it_could_depose() {
        let clock = Clock::real();
        let promises = Promises::new(clock.clone(), Duration::ZERO, Duration::ZERO);
        let save = |vote| promises.vote_saved(vote, clock.boot());
        let (asking, newer, wanted) = (vote(5, 1, true), vote(6, 1, true), vote(6, 2, false));
        save(asking);
        assert!(!promises.may_confirm(newer), "the leader's term is not saved yet");
        let [first, repeated] = [(); 2].map(|()| promises.admit_transfer(wanted, asking).unwrap());
        save(newer);
        drop(first);
        assert!(!promises.may_confirm(newer));
        drop(repeated);
        assert!(promises.may_confirm(newer), "both requests were rejected");

        let _pending = promises.admit_transfer(wanted, newer).unwrap();
        let winner = vote(6, 2, true);
        save(winner);
        assert!(promises.may_confirm(winner), "the transfer's own winner is confirmed");
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_of_a_leader_without_a_quorum_are_no_steady_contact() {
        let (clock, step) = (Clock::simulated(1_000, 0), Duration::from_millis(100));
        let promises = Promises::new(clock.clone(), step * 6, Duration::ZERO);
        let send = async |heartbeats| {
            for _ in 0..heartbeats {
                tokio::time::advance(step).await;
                promises.record_leader_contact(Vote::default());
            }
            promises.last_contact().unwrap().steady_at
        };
        let steady_at = send(20).await;
        assert_eq!(steady_at, Some(clock.boot()));
        for _ in 0..5 {
            tokio::time::advance(step * 12).await;
            assert_eq!(send(7).await, steady_at);
        }
        assert_eq!(send(7).await, Some(clock.boot()));
    }
}
