//! A model of one lease read in a group of any size, including membership changes (R1 b, R1 e).
//!
//! The timed model shows that a promise, or the quarantine that replaces it, outlasts the confirmation that the lease
//! counts. That concerns only the leader and one follower. This model takes it as given and drops time: every state is
//! a possible moment of the read, and each follower accepts at most one heartbeat, the one that still counts then. All
//! other messages of the leader create no promise, as if it had already expired.
//!
//! A former leader has started a transfer, and the observed leader was elected after it. Followers campaign with higher
//! ballots, either for that transfer or on their own. Messages may be lost or arrive at any later time. Unlike in the
//! timed model, a follower takes separate steps to accept a heartbeat, save its vote and confirm it, and to admit a
//! transfer request and decide it. Entries reach followers one by one, and a candidate uses the membership in its log.
//!
//! The property is that no rival has been elected while the lease is valid.
//!
//! # Reductions
//!
//! - The leader never votes or transfers: either revokes its lease, as the timed model checks.
//! - An elected rival does nothing, because its election alone violates the property.
//! - Ballots are ranks, and any follower may take any unused rank above its vote. This covers all orders of terms and
//!   replica ids, and makes followers interchangeable, so states list them in sorted order.
//! - A follower restarts only after it has confirmed. Before that, a restart equals lost messages.

use stateright::{Model, Property};

pub const EXCLUSIVE: &str = "no rival is elected while the lease is valid";

/// A term and candidate id, reduced to its rank among all such pairs.
type Ballot = u8;
const FORMER: Ballot = 0;
const LEADER: Ballot = 1;
const FIRST_RIVAL: Ballot = 2;

/// The number of the leader's entries in a log: its first entry, then the joint and the new membership.
type Log = u8;
const OWN_ENTRY: Log = 1;
const JOINT: Log = 2;
const UNIFORM: Log = 3;

/// A part of the rule that a test disables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omit {
    /// Followers confirm heartbeats while a transfer's vote request is pending, and only withhold the reply to a vote
    /// that ended a newer promise. Releases 0.1.1 and 0.1.2 behave like this.
    PendingCheck,
    /// Followers confirm a heartbeat before they have saved the leader's term.
    SavedCheck,
    /// Followers admit the vote request of a transfer started by any leader, not just their current one.
    OriginCheck,
    /// The lease is valid before the leader's first entry is committed.
    OwnEntry,
    /// The lease keeps counting the old membership.
    NewMembership,
    /// A restarted follower votes immediately.
    Quarantine,
}

/// The group under test.
#[derive(Clone, Copy, Debug)]
pub struct Quorums {
    /// Voters at the start, including the leader.
    pub voters: usize,
    /// Voters that the leader adds and removes in one joint change.
    pub added: usize,
    pub removed: usize,
    /// The maximum number of elections. All but one may be leadership transfers, each from a former leader.
    pub rivals: u8,
    pub omit: Option<Omit>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Member {
    #[default]
    Stays,
    Added,
    Removed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Heartbeat {
    #[default]
    InFlight,
    Accepted,
    Confirmed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Follower {
    member: Member,
    /// The vote in openraft's memory.
    vote: Ballot,
    /// The last vote passed to the log store.
    saved: Ballot,
    log: Log,
    heartbeat: Heartbeat,
    promised: bool,
    quarantined: bool,
    /// The vote requests of leadership transfers that openraft has yet to decide, as a bit set indexed by ballot.
    pending: u8,
    /// The granted votes that their candidates can count, as a bit set indexed by ballot.
    granted: u8,
}

impl Follower {
    fn is_free(&self) -> bool {
        !self.promised && !self.quarantined
    }

    /// Grants a vote, which also ends the vote promise, as in openraft.
    fn grant(self, ballot: Ballot) -> Self {
        let granted = self.granted | (1 << ballot);
        Self { vote: ballot, saved: ballot, promised: false, granted, ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Request {
    ballot: Ballot,
    log: Log,
    transfer: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The leader's log.
    log: Log,
    followers: Vec<Follower>,
    requests: Vec<Request>,
}

impl State {
    /// Whether the followers that satisfy `count`, and optionally the leader, are a quorum of the membership in `log`.
    fn is_quorum(&self, log: Log, with_leader: bool, count: impl Fn(&Follower) -> bool) -> bool {
        let is_majority_without = |outsider: Member| {
            let (mut voters, mut counted) = (1, u8::from(with_leader));
            for follower in self.followers.iter().filter(|follower| follower.member != outsider) {
                voters += 1;
                counted += u8::from(count(follower));
            }
            2 * counted > voters
        };
        (log > JOINT || is_majority_without(Member::Added))
            && (log < JOINT || is_majority_without(Member::Removed))
    }

    fn is_committed(&self) -> bool {
        self.is_quorum(self.log, true, |follower| follower.log == self.log)
    }

    fn is_elected(&self, request: &Request) -> bool {
        self.is_quorum(request.log, false, |follower| follower.granted & (1 << request.ballot) != 0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    AcceptHeartbeat,
    SaveVote,
    Confirm,
    AppendEntry,
    Restart,
    /// A restart that loses the leader's term: a follower may promise before that term is durable.
    PowerCut,
    Campaign(Request),
    Vote(Request),
    AdmitTransfer(Request),
    DecideTransfer(Request),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    AppendMembership,
    /// Any one of the followers that are in the given state takes the step.
    Follower(Follower, Step),
}

impl Quorums {
    fn omits(&self, part: Omit) -> bool {
        self.omit == Some(part)
    }

    fn last_entry(&self) -> Log {
        if self.added + self.removed == 0 { OWN_ENTRY } else { UNIFORM }
    }

    fn lease_is_valid(&self, state: &State) -> bool {
        let log = if self.omits(Omit::NewMembership) { OWN_ENTRY } else { state.log };
        state.is_quorum(log, true, |follower| follower.heartbeat == Heartbeat::Confirmed)
            && (state.log > OWN_ENTRY || state.is_committed() || self.omits(Omit::OwnEntry))
    }

    /// Calls `offer` with each step and whether `follower` can take it.
    fn steps(&self, state: &State, follower: &Follower, mut offer: impl FnMut(Step, bool)) {
        let Follower { vote, saved, log, heartbeat, pending, promised, .. } = *follower;
        let may_confirm = (saved == LEADER || self.omits(Omit::SavedCheck))
            && (pending == 0 || self.omits(Omit::PendingCheck));
        let may_restart = heartbeat == Heartbeat::Confirmed && promised;
        offer(Step::AcceptHeartbeat, heartbeat == Heartbeat::InFlight && vote <= LEADER);
        offer(Step::SaveVote, saved < vote);
        offer(Step::Confirm, heartbeat == Heartbeat::Accepted && may_confirm);
        offer(Step::AppendEntry, vote <= LEADER && log < state.log);
        offer(Step::Restart, may_restart);
        offer(Step::PowerCut, may_restart && log < OWN_ENTRY);
        for ballot in FIRST_RIVAL..FIRST_RIVAL + self.rivals {
            match state.requests.iter().find(|request| request.ballot == ballot) {
                None => {
                    let is_voter = follower.member != Member::Added || log >= JOINT;
                    let campaign = |transfer| Step::Campaign(Request { ballot, log, transfer });
                    offer(campaign(false), is_voter && vote < ballot && follower.is_free());
                    let transfers = state.requests.iter().filter(|it| it.transfer).count();
                    let is_asked = vote == FORMER && transfers + 1 < usize::from(self.rivals);
                    offer(campaign(true), is_voter && is_asked);
                }
                Some(&request) if !request.transfer => {
                    let is_eligible = vote < ballot && log <= request.log;
                    offer(Step::Vote(request), is_eligible && follower.is_free());
                }
                Some(&request) if pending & (1 << ballot) == 0 => {
                    let is_admitted = saved == FORMER || self.omits(Omit::OriginCheck);
                    offer(Step::AdmitTransfer(request), is_admitted);
                }
                Some(&request) => offer(Step::DecideTransfer(request), true),
            }
        }
    }

    fn take(&self, old: Follower, step: Step) -> Follower {
        let quarantined = !self.omits(Omit::Quarantine);
        let restarted =
            |vote| Follower { vote, saved: vote, promised: false, quarantined, pending: 0, ..old };
        match step {
            Step::AcceptHeartbeat => {
                Follower { vote: LEADER, heartbeat: Heartbeat::Accepted, promised: true, ..old }
            }
            Step::SaveVote => Follower { saved: old.vote, ..old },
            Step::Confirm => Follower { heartbeat: Heartbeat::Confirmed, ..old },
            Step::AppendEntry => Follower { vote: LEADER, saved: LEADER, log: old.log + 1, ..old },
            Step::Restart => restarted(old.saved),
            Step::PowerCut => restarted(FORMER),
            Step::Campaign(request) | Step::Vote(request) => old.grant(request.ballot),
            Step::AdmitTransfer(request) => {
                Follower { pending: old.pending | (1 << request.ballot), ..old }
            }
            Step::DecideTransfer(request) => {
                let decided = Follower { pending: old.pending & !(1 << request.ballot), ..old };
                if old.vote >= request.ballot || old.log > request.log {
                    decided
                } else if self.omits(Omit::PendingCheck) && old.vote != FORMER {
                    Follower { granted: old.granted, ..decided.grant(request.ballot) }
                } else {
                    decided.grant(request.ballot)
                }
            }
        }
    }
}

impl Model for Quorums {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let some = |member, count| vec![Follower { member, ..Follower::default() }; count];
        let followers = [
            some(Member::Stays, self.voters - 1 - self.removed),
            some(Member::Added, self.added),
            some(Member::Removed, self.removed),
        ];
        vec![State { log: OWN_ENTRY, followers: followers.concat(), requests: Vec::new() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.log < self.last_entry() && state.is_committed() {
            actions.push(Action::AppendMembership);
        }
        for equal in state.followers.chunk_by(Follower::eq) {
            self.steps(state, &equal[0], |step, is_enabled| {
                if is_enabled {
                    actions.push(Action::Follower(equal[0], step));
                }
            });
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        let Action::Follower(follower, step) = action else {
            next.log += 1;
            return Some(next);
        };
        *next.followers.iter_mut().find(|other| **other == follower)? = self.take(follower, step);
        next.followers.sort_unstable();
        if let Step::Campaign(request) = step {
            next.requests.push(request);
            next.requests.sort_unstable();
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(EXCLUSIVE, |model, state| {
                !model.lease_is_valid(state)
                    || !state.requests.iter().any(|it| state.is_elected(it))
            }),
            Property::<Self>::sometimes(
                "the lease becomes valid in the last membership",
                |model, state| state.log == model.last_entry() && model.lease_is_valid(state),
            ),
            Property::<Self>::sometimes("the transfer succeeds", |_, state| {
                state.requests.iter().any(|it| it.transfer && state.is_elected(it))
            }),
            Property::<Self>::sometimes("a rival with the leader's entry wins", |_, state| {
                state.requests.iter().any(|it| it.log >= OWN_ENTRY && state.is_elected(it))
            }),
        ]
    }
}
