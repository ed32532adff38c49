//! The states, steps and properties of the timed model. `main.rs` describes its scope and runs the checks.
//!
//! Times are stored as remaining ticks on each replica's own clock, and logs as relative positions. So the state space
//! is finite without any limit on time, writes or restarts. A step that is not allowed yields no state.

use stateright::{Model, Property};

/// The duration of a vote promise, in ticks of the follower's clock.
pub const PROMISE: u8 = 4;
/// The duration of the leader lease, in ticks of the leader's clock: three quarters of a vote promise.
pub const LEASE: u8 = 3;
/// A slow clock misses one in this many ticks, so the rates differ by a factor of 4/3.
const SLOW_TICK_INTERVAL: u8 = 4;
/// The highest term. The first leader's term is 1.
const LAST_TERM: u8 = 2;
const ALL: [usize; 3] = [0, 1, 2];

/// The main safety property.
pub const NEWEST: &str = "a lease read returns the newest acknowledged value";
/// Raft's leader completeness, as a sanity check of the model's elections and logs.
pub const COMPLETE: &str = "a leader that can commit holds every acknowledged write";
/// This and the next two are reachability checks, which show that the model is not vacuous.
pub const LEASE_VALID: &str = "a lease becomes valid";
pub const LATER_LEASE_VALID: &str = "a later leader's lease becomes valid";
pub const TRANSFERRED: &str = "a leader elected by a transfer commits";

/// A part of the rule that a test disables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weaken {
    /// R1 a: a confirmation counts from the arrival of the reply.
    CreditReplyTime,
    /// R1 c: the lease survives a vote for another candidate.
    NoRevokeOnVote,
    /// R1 c: the lease survives the start of a transfer.
    NoRevokeOnTransfer,
    /// N3: a restarted replica votes immediately.
    NoQuarantine,
    /// R1 b: the lease may be valid before an entry of the leader's own term is applied.
    NoOwnEntry,
}

/// The model's parameters: the rule under test and the clocks.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The lease duration in ticks.
    pub lease: u8,
    pub weaken: Option<Weaken>,
    /// The replica with the slow clock, if any. Each element gives one initial state.
    pub slow: Vec<Option<usize>>,
}

impl Rule {
    fn without(&self, part: Weaken) -> bool {
        self.weaken == Some(part)
    }
}

/// A term and a candidate's id. A term may have several leaders; the higher replica id wins (L1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Ballot {
    term: u8,
    leader: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Leading {
    ballot: Ballot,
    own_entry: bool,
    revoked: bool,
    /// The remaining lease ticks. The leader and either follower form a quorum, so the newest heartbeat confirmation
    /// determines the lease.
    lease_left: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    Candidate,
    Leader(Leading),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Replica {
    /// The vote saved last; it survives a restart.
    ballot: Ballot,
    /// Whether the candidate in `ballot` is known to have won its election.
    committed: bool,
    /// The remaining ticks in which this replica neither campaigns nor votes, except in a leadership transfer: the
    /// longer of its vote promise (R1) and its wait after a restart (N3).
    bound: u8,
    /// The end of the log, as a position in the sequence of committed entries.
    log: u8,
    role: Role,
}

/// A heartbeat in flight, or its reply once it is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Frame {
    to: usize,
    ballot: Ballot,
    /// The lease ticks that a confirmation of this heartbeat would still grant.
    lease_left: u8,
    accepted: bool,
}

/// A vote request in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Request {
    ballot: Ballot,
    log: u8,
    transfer: bool,
}

/// A leader's message that tells `to` to campaign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Transfer {
    ballot: Ballot,
    to: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct State {
    slow: Option<usize>,
    phase: u8,
    replicas: [Replica; 3],
    /// Indexed by sender.
    frames: [Option<Frame>; 3],
    /// Indexed by candidate.
    requests: [Option<Request>; 3],
    transfer: Option<Transfer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Tick,
    /// Sends a heartbeat. Any earlier one still in flight is lost.
    Send {
        from: usize,
        to: usize,
    },
    /// This leader's heartbeat arrives.
    Accept {
        from: usize,
    },
    /// The reply to this leader's heartbeat arrives.
    Confirm {
        from: usize,
    },
    /// Leader and follower both append the next entry, which commits it.
    Commit {
        leader: usize,
        follower: usize,
    },
    CatchUp {
        leader: usize,
        follower: usize,
    },
    /// The leader revokes its lease, then announces a transfer to `to`.
    Transfer {
        from: usize,
        to: usize,
    },
    DeliverTransfer {
        replica: usize,
    },
    Campaign {
        replica: usize,
    },
    /// The voter grants the candidate's request. One grant makes a majority.
    Vote {
        candidate: usize,
        voter: usize,
    },
    Restart {
        replica: usize,
    },
}

fn others(replica: usize) -> impl Iterator<Item = usize> {
    ALL.into_iter().filter(move |other| *other != replica)
}

impl State {
    /// The initial state: replica 0 leads term 1, all replicas hold its entry, and no promise is active.
    fn first(slow: Option<usize>) -> Self {
        let ballot = Ballot { term: 1, leader: 0 };
        let follower = Replica { ballot, committed: true, bound: 0, log: 0, role: Role::Follower };
        let leading = Leading { ballot, own_entry: true, revoked: false, lease_left: 0 };
        let leader = Replica { role: Role::Leader(leading), ..follower };
        Self {
            slow,
            phase: 0,
            replicas: [leader, follower, follower],
            frames: [None; 3],
            requests: [None; 3],
            transfer: None,
        }
    }

    /// The leader state that the replica's lease belongs to.
    fn leading(&self, replica: usize) -> Option<Leading> {
        match self.replicas[replica].role {
            Role::Leader(leading) => Some(leading),
            Role::Follower | Role::Candidate => None,
        }
    }

    /// The leader state under which the replica acts. It differs from [`State::leading`] only with
    /// `Weaken::NoRevokeOnVote`, where a lease outlives its leader.
    fn acting(&self, replica: usize) -> Option<Leading> {
        let Replica { ballot, committed, .. } = self.replicas[replica];
        self.leading(replica).filter(|leading| committed && leading.ballot == ballot)
    }

    fn newest(&self) -> u8 {
        let [first, second, third] = self.replicas;
        first.log.max(second.log).max(third.log)
    }

    /// Whether the replica's lease is valid (R1 b).
    fn has_lease(&self, replica: usize, rule: &Rule) -> bool {
        self.leading(replica).is_some_and(|leading| {
            let applied = leading.own_entry || rule.without(Weaken::NoOwnEntry);
            applied && !leading.revoked && leading.lease_left > 0
        })
    }

    fn reads_are_newest(&self, rule: &Rule) -> bool {
        let newest = self.newest();
        ALL.into_iter()
            .all(|replica| !self.has_lease(replica, rule) || self.replicas[replica].log == newest)
    }

    fn leaders_are_complete(&self) -> bool {
        let newest = self.newest();
        ALL.into_iter().all(|replica| {
            let Some(leading) = self.acting(replica) else { return true };
            let followed =
                others(replica).any(|other| self.replicas[other].ballot <= leading.ballot);
            !followed || self.replicas[replica].log == newest
        })
    }

    fn later_leader_has_lease(&self, rule: &Rule) -> bool {
        ALL.into_iter().any(|replica| {
            self.has_lease(replica, rule)
                && self.leading(replica).is_some_and(|leading| leading.ballot.term > 1)
        })
    }

    fn transfer_succeeded(&self) -> bool {
        ALL.into_iter().any(|replica| {
            let request = self.requests[replica].filter(|request| request.transfer);
            let leading = self.acting(replica).filter(|leading| leading.own_entry);
            match (request, leading) {
                (Some(request), Some(leading)) => request.ballot == leading.ballot,
                _ => false,
            }
        })
    }

    fn tick(&mut self) {
        let missed = if self.phase == SLOW_TICK_INTERVAL - 1 { self.slow } else { None };
        for replica in ALL {
            let step = u8::from(missed != Some(replica));
            let own = &mut self.replicas[replica];
            own.bound = own.bound.saturating_sub(step);
            if let Role::Leader(leading) = &mut own.role {
                leading.lease_left = leading.lease_left.saturating_sub(step);
            }
            if let Some(frame) = &mut self.frames[replica] {
                frame.lease_left = frame.lease_left.saturating_sub(step);
            }
        }
        if self.slow.is_some() {
            self.phase = (self.phase + 1) % SLOW_TICK_INTERVAL;
        }
    }

    /// Called before a vote for another replica is saved (R1 c).
    fn end_leadership(&mut self, replica: usize, rule: &Rule) {
        let own = &mut self.replicas[replica];
        let is_leader = matches!(own.role, Role::Leader(_));
        if !(is_leader && rule.without(Weaken::NoRevokeOnVote)) {
            own.role = Role::Follower;
        }
    }

    /// A follower accepts a message from a leader and renews its vote promise.
    fn follow(&mut self, follower: usize, ballot: Ballot, rule: &Rule) -> bool {
        if self.replicas[follower].ballot > ballot {
            return false;
        }
        self.end_leadership(follower, rule);
        let own = &mut self.replicas[follower];
        own.ballot = ballot;
        own.committed = true;
        own.bound = PROMISE;
        true
    }

    fn accept(&mut self, from: usize, rule: &Rule) -> bool {
        let Some(frame) = self.frames[from] else { return false };
        self.frames[from] = Some(Frame { accepted: true, ..frame });
        !frame.accepted && self.follow(frame.to, frame.ballot, rule)
    }

    /// Extends the lease by a heartbeat reply (R1 a).
    fn confirm(&mut self, from: usize, rule: &Rule) -> bool {
        let Some(frame) = self.frames[from].take() else { return false };
        let worth =
            if rule.without(Weaken::CreditReplyTime) { rule.lease } else { frame.lease_left };
        if let Role::Leader(leading) = &mut self.replicas[from].role
            && leading.ballot == frame.ballot
            && !leading.revoked
        {
            leading.lease_left = leading.lease_left.max(worth);
        }
        frame.accepted
    }

    fn commit(&mut self, leader: usize, follower: usize, rule: &Rule) -> bool {
        let next = self.newest() + 1;
        let Some(leading) = self.acting(leader) else { return false };
        if self.replicas[leader].log + 1 != next || !self.follow(follower, leading.ballot, rule) {
            return false;
        }
        self.replicas[leader].log = next;
        self.replicas[follower].log = next;
        self.replicas[leader].role = Role::Leader(Leading { own_entry: true, ..leading });
        true
    }

    fn catch_up(&mut self, leader: usize, follower: usize, rule: &Rule) -> bool {
        let Some(leading) = self.acting(leader) else { return false };
        let followed = self.follow(follower, leading.ballot, rule);
        self.replicas[follower].log = self.replicas[leader].log;
        followed
    }

    fn begin_transfer(&mut self, from: usize, to: usize, rule: &Rule) -> bool {
        let Some(leading) = self.acting(from) else { return false };
        let revoked = !rule.without(Weaken::NoRevokeOnTransfer);
        self.replicas[from].role = Role::Leader(Leading { revoked, ..leading });
        self.transfer = Some(Transfer { ballot: leading.ballot, to });
        true
    }

    /// A leadership transfer message cancels the vote promise of a replica that still follows its sender.
    fn deliver_transfer(&mut self, replica: usize) -> bool {
        let Some(Transfer { ballot, to }) = self.transfer else { return false };
        let own = &mut self.replicas[replica];
        if own.ballot != ballot || !own.committed {
            return false;
        }
        own.bound = 0;
        if replica == to {
            if ballot.term >= LAST_TERM {
                return false;
            }
            self.transfer = None;
            self.campaign(replica, true);
        }
        true
    }

    fn campaign(&mut self, replica: usize, transfer: bool) {
        let own = &mut self.replicas[replica];
        own.ballot = Ballot { term: own.ballot.term + 1, leader: replica };
        own.committed = false;
        own.bound = 0;
        own.role = Role::Candidate;
        self.requests[replica] = Some(Request { ballot: own.ballot, log: own.log, transfer });
    }

    fn vote(&mut self, candidate: usize, voter: usize, rule: &Rule) -> bool {
        let Some(request) = self.requests[candidate] else { return false };
        let Replica { ballot, committed, bound, log, .. } = self.replicas[voter];
        let is_from_own_leader = committed && ballot.leader == candidate;
        let refused = bound > 0 && !request.transfer && !is_from_own_leader;
        if refused || request.ballot <= ballot || request.log < log {
            return false;
        }
        self.end_leadership(voter, rule);
        let own = &mut self.replicas[voter];
        own.ballot = request.ballot;
        own.committed = false;
        own.bound = 0;
        let winner = &mut self.replicas[candidate];
        if winner.role == Role::Candidate && winner.ballot == request.ballot {
            let ballot = request.ballot;
            winner.committed = true;
            winner.role =
                Role::Leader(Leading { ballot, own_entry: false, revoked: false, lease_left: 0 });
        }
        true
    }

    /// N3: a restarted replica forgets its vote promise, and abstains for the same duration instead.
    fn restart(&mut self, replica: usize, rule: &Rule) {
        let own = &mut self.replicas[replica];
        own.bound = if rule.without(Weaken::NoQuarantine) { 0 } else { PROMISE };
        own.role = Role::Follower;
    }

    /// Drops irrelevant details, so that equivalent states compare equal.
    fn normalize(&mut self, rule: &Rule) {
        for replica in ALL {
            if self.frames[replica].is_some_and(|frame| !self.frame_matters(replica, frame, rule)) {
                self.frames[replica] = None;
            }
            self.normalize_request(replica);
            if let Role::Leader(leading) = &mut self.replicas[replica].role
                && leading.revoked
            {
                leading.lease_left = 0;
            }
        }
        if let Some(Transfer { ballot, .. }) = self.transfer {
            let follows = |other: usize| {
                let own = &self.replicas[other];
                own.committed && own.ballot == ballot
            };
            if !others(ballot.leader).any(follows) {
                self.transfer = None;
            }
        }
        self.renumber_logs();
    }

    /// A heartbeat that cannot extend a lease only renews its receiver's vote promise, so it can be dropped. A current
    /// leader can do the same with a new heartbeat whose reply is lost, and a promise to a deposed leader only
    /// restricts the receiver.
    fn frame_matters(&self, from: usize, frame: Frame, rule: &Rule) -> bool {
        let awaited = self
            .leading(from)
            .is_some_and(|leading| leading.ballot == frame.ballot && !leading.revoked);
        let counts = if frame.accepted {
            frame.lease_left > 0 || rule.without(Weaken::CreditReplyTime)
        } else {
            frame.lease_left > 0 && self.replicas[frame.to].ballot <= frame.ballot
        };
        awaited && counts
    }

    /// Drops a vote request that no voter can grant, or whose candidate has given up, unless it belongs to a transfer
    /// and so still cancels vote promises. A candidate that cannot be elected becomes a follower.
    fn normalize_request(&mut self, candidate: usize) {
        let Some(request) = self.requests[candidate] else { return };
        let own = self.replicas[candidate];
        let is_campaigning = own.role == Role::Candidate && own.ballot == request.ballot;
        let grantable = others(candidate).any(|voter| {
            let voter = &self.replicas[voter];
            voter.ballot < request.ballot && voter.log <= request.log
        });
        if !(grantable && (is_campaigning || request.transfer)) {
            self.requests[candidate] = None;
            if is_campaigning {
                self.replicas[candidate].role = Role::Follower;
            }
        }
    }

    /// Renumbers log positions from 0, because only their order matters.
    fn renumber_logs(&mut self) {
        let requested = self.requests.iter().flatten().map(|request| request.log);
        let mut logs: Vec<u8> =
            self.replicas.iter().map(|replica| replica.log).chain(requested).collect();
        logs.sort_unstable();
        logs.dedup();
        let rank = |log: u8| logs.iter().fold(0u8, |below, other| below + u8::from(*other < log));
        for replica in &mut self.replicas {
            replica.log = rank(replica.log);
        }
        for request in self.requests.iter_mut().flatten() {
            request.log = rank(request.log);
        }
    }

    /// The actions of a leader that has not started a transfer.
    fn leader_actions(&self, leader: usize, leading: Leading, actions: &mut Vec<Action>) {
        for other in others(leader) {
            actions.push(Action::Send { from: leader, to: other });
            let log = self.replicas[leader].log;
            let follower = &self.replicas[other];
            if follower.ballot <= leading.ballot {
                actions.push(Action::Commit { leader, follower: other });
                if follower.log < log {
                    actions.push(Action::CatchUp { leader, follower: other });
                }
            }
            // H3: leadership is transferred only to a fully caught-up voter, one transfer at a time.
            if leading.own_entry && follower.log == log && self.transfer.is_none() {
                actions.push(Action::Transfer { from: leader, to: other });
            }
        }
    }
}

impl Model for Rule {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        self.slow.iter().map(|slow| State::first(*slow)).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.push(Action::Tick);
        for replica in ALL {
            let own = &state.replicas[replica];
            match state.acting(replica) {
                Some(leading) => {
                    let begun =
                        state.transfer.is_some_and(|transfer| transfer.ballot == leading.ballot);
                    if !leading.revoked && !begun {
                        state.leader_actions(replica, leading, actions);
                    }
                }
                None if own.bound == 0 && own.ballot.term < LAST_TERM => {
                    actions.push(Action::Campaign { replica });
                }
                None => {}
            }
            // A restart without an active vote promise would only restrict the replica, so it is not explored.
            if own.bound > 0 {
                actions.push(Action::Restart { replica });
            }
            match state.frames[replica] {
                Some(Frame { accepted: true, .. }) => {
                    actions.push(Action::Confirm { from: replica });
                }
                Some(_) => actions.push(Action::Accept { from: replica }),
                None => {}
            }
            if state.requests[replica].is_some() {
                let votes = others(replica).map(|voter| Action::Vote { candidate: replica, voter });
                actions.extend(votes);
            }
        }
        if let Some(Transfer { ballot, .. }) = state.transfer {
            actions
                .extend(others(ballot.leader).map(|replica| Action::DeliverTransfer { replica }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = *last;
        let is_allowed = match action {
            Action::Tick => {
                next.tick();
                true
            }
            Action::Send { from, to } => {
                let ballot = next.replicas[from].ballot;
                let frame = Frame { to, ballot, lease_left: self.lease, accepted: false };
                next.frames[from] = Some(frame);
                true
            }
            Action::Accept { from } => next.accept(from, self),
            Action::Confirm { from } => next.confirm(from, self),
            Action::Commit { leader, follower } => next.commit(leader, follower, self),
            Action::CatchUp { leader, follower } => next.catch_up(leader, follower, self),
            Action::Transfer { from, to } => next.begin_transfer(from, to, self),
            Action::DeliverTransfer { replica } => next.deliver_transfer(replica),
            Action::Campaign { replica } => {
                next.campaign(replica, false);
                true
            }
            Action::Vote { candidate, voter } => next.vote(candidate, voter, self),
            Action::Restart { replica } => {
                next.restart(replica, self);
                true
            }
        };
        next.normalize(self);
        is_allowed.then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(NEWEST, |rule, state| state.reads_are_newest(rule)),
            Property::<Self>::always(COMPLETE, |_, state| state.leaders_are_complete()),
            Property::<Self>::sometimes(LEASE_VALID, |rule, state| {
                ALL.into_iter().any(|replica| state.has_lease(replica, rule))
            }),
            Property::<Self>::sometimes(LATER_LEASE_VALID, |rule, state| {
                state.later_leader_has_lease(rule)
            }),
            Property::<Self>::sometimes(TRANSFERRED, |_, state| state.transfer_succeeded()),
        ]
    }
}
