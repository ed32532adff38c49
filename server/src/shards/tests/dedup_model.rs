//! Randomized test of deduplication (W3).
//!
//! Requests are lost, retried, delayed, duplicated and reordered, and replies are lost. Clients query statuses, writers
//! close or expire, and the replica restarts or is replaced through a snapshot. A mutation must take effect at most
//! once, and every reply must match its first outcome.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;

use super::dedup::{open, status, with_id};
use super::incr_and_batch::incr;
use super::*;
use crate::outcome::MutationStatus;
use crate::weaken::Weaken;

const CLIENTS: usize = 3;

/// A step of the scenario. Indexes are taken modulo the number of candidates.
#[derive(Clone, Debug)]
enum Event {
    /// A client sends a new mutation, after opening a writer if it has none.
    Issue(usize),
    /// A client retries an unacknowledged mutation.
    Resend(usize, usize),
    /// Applies some messages in one log entry. Each message's flags say whether a duplicate stays in flight and whether
    /// the reply arrives.
    Deliver(Vec<(usize, bool, bool)>),
    /// A message is lost.
    Lose(usize),
    /// A client queries the status of a mutation.
    QueryStatus(usize, usize),
    Close(usize),
    /// Ten idle minutes pass.
    Wait,
    Restart,
    Snapshot,
}

fn any_event() -> impl Strategy<Value = Event> {
    let client = 0..CLIENTS;
    let pair = (0..CLIENTS, any::<usize>());
    let delivery = (any::<usize>(), any::<bool>(), any::<bool>());
    prop_oneof![
        8 => client.clone().prop_map(Event::Issue),
        6 => pair.clone().prop_map(|(client, which)| Event::Resend(client, which)),
        12 => vec(delivery, 1..6).prop_map(Event::Deliver),
        2 => any::<usize>().prop_map(Event::Lose),
        2 => pair.prop_map(|(client, which)| Event::QueryStatus(client, which)),
        1 => client.prop_map(Event::Close),
        1 => Just(Event::Wait),
        1 => Just(Event::Restart),
        1 => Just(Event::Snapshot),
    ]
}

struct Client {
    writer: Revision,
    next_seq: u64,
    /// The sequence numbers without a reply.
    waiting: BTreeSet<u64>,
}

impl Client {
    fn lowest_unacked(&self) -> u64 {
        self.waiting.first().copied().unwrap_or(self.next_seq)
    }
}

#[derive(Clone)]
struct Message {
    client: usize,
    writer: Revision,
    seq: u64,
    op: Op,
}

struct World {
    fixture: Fixture,
    clients: Vec<Option<Client>>,
    in_flight: Vec<Message>,
    opened: u64,
    ended: BTreeSet<Revision>,
    /// The first outcome of every executed mutation.
    results: BTreeMap<(Revision, u64), Outcome>,
    /// The mutations that a status query reported as not applied.
    rejected: BTreeSet<(Revision, u64)>,
}

/// The mutation for a sequence number: usually an increment, sometimes a put-if-absent that only one can win.
fn mutation(seq: u64) -> Op {
    match seq % 4 {
        0 => cas("first", Expect::Absent, "x"),
        _ => incr("sum", 1),
    }
}

impl World {
    fn new() -> Self {
        Self {
            fixture: Fixture::new(),
            clients: (0..CLIENTS).map(|_| None).collect(),
            in_flight: Vec::new(),
            opened: 0,
            ended: BTreeSet::new(),
            results: BTreeMap::new(),
            rejected: BTreeSet::new(),
        }
    }

    fn step(&mut self, event: Event) -> Result<(), TestCaseError> {
        match event {
            Event::Issue(client) => self.issue(client),
            Event::Resend(client, which) => {
                if let Some(Client { waiting, .. }) = &self.clients[client]
                    && !waiting.is_empty()
                {
                    let seq = waiting.iter().nth(which % waiting.len()).copied();
                    self.send(client, seq.unwrap_or_default());
                }
            }
            Event::Deliver(picks) => self.deliver(picks)?,
            Event::Lose(place) if !self.in_flight.is_empty() => {
                self.in_flight.remove(place % self.in_flight.len());
            }
            Event::Lose(_) => {}
            Event::QueryStatus(client, which) => self.query_status(client, which)?,
            Event::Close(client) => {
                if let Some(Client { writer, .. }) = self.clients[client].take() {
                    self.fixture.one(Op::CloseWriter(op::CloseWriter { token: Token(0), writer }));
                    self.ended.insert(writer);
                }
            }
            Event::Wait => {
                self.fixture.later_ms += 600_000;
                self.fixture.apply(Vec::new());
                let clients = self.clients.iter_mut().filter_map(Option::take);
                self.ended.extend(clients.map(|client| client.writer));
            }
            Event::Restart => self.fixture = self.fixture.restarted(),
            Event::Snapshot => {
                let mut other = Fixture::new();
                install(&other, files_of(&self.fixture));
                other.index = self.fixture.index;
                other.later_ms = self.fixture.later_ms;
                self.fixture = other;
            }
        }
        Ok(())
    }

    fn issue(&mut self, client: usize) {
        if self.clients[client].is_none() {
            let writer = open(&mut self.fixture);
            self.opened += 1;
            self.clients[client] = Some(Client { writer, next_seq: 1, waiting: BTreeSet::new() });
        }
        if let Some(state) = &mut self.clients[client] {
            let seq = state.next_seq;
            state.next_seq += 1;
            state.waiting.insert(seq);
            self.send(client, seq);
        }
    }

    fn send(&mut self, client: usize, seq: u64) {
        if let Some(state) = &self.clients[client] {
            let op = with_id(state.writer, seq, state.lowest_unacked(), &mutation(seq));
            self.in_flight.push(Message { client, writer: state.writer, seq, op });
        }
    }

    fn deliver(&mut self, picks: Vec<(usize, bool, bool)>) -> Result<(), TestCaseError> {
        let mut messages = Vec::new();
        for (place, stays, arrives) in picks {
            if self.in_flight.is_empty() {
                break;
            }
            let place = place % self.in_flight.len();
            let message = self.in_flight[place].clone();
            if !stays {
                self.in_flight.remove(place);
            }
            messages.push((message, arrives));
        }
        let ops = messages.iter().map(|(message, _)| (SHARD, message.op.clone())).collect();
        let replies = self.fixture.apply(ops);
        for ((message, _), reply) in messages.iter().zip(replies) {
            self.check_reply(message, reply)?;
        }
        for (message, _) in messages.into_iter().filter(|(_, arrives)| *arrives) {
            if let Some(state) = &mut self.clients[message.client]
                && state.writer == message.writer
            {
                state.waiting.remove(&message.seq);
            }
        }
        Ok(())
    }

    fn check_reply(&mut self, message: &Message, reply: Outcome) -> Result<(), TestCaseError> {
        let name = (message.writer, message.seq);
        if self.ended.contains(&message.writer) {
            prop_assert_eq!(reply, Outcome::WriterExpired, "{:?}", name);
            return Ok(());
        }
        match reply {
            Outcome::Counted { .. } | Outcome::Done { .. } | Outcome::PreconditionFailed { .. } => {
                prop_assert!(
                    !self.rejected.contains(&name),
                    "{:?} ran after its status was \"not applied\"",
                    name
                );
                let first = self.results.entry(name).or_insert_with(|| reply.clone()).clone();
                prop_assert_eq!(reply, first, "{:?}", name);
            }
            Outcome::OpIdReused => {
                let state = self.clients[message.client].as_ref();
                let waits = state.is_some_and(|state| state.waiting.contains(&message.seq));
                let reported = self.rejected.contains(&name);
                prop_assert!(reported || !waits, "{:?} was rejected while unacknowledged", name);
            }
            other => return Err(TestCaseError::fail(format!("{name:?}: {other:?}"))),
        }
        Ok(())
    }

    fn query_status(&mut self, client: usize, which: usize) -> Result<(), TestCaseError> {
        let Some(Client { writer, next_seq, waiting }) = &self.clients[client] else {
            return Ok(());
        };
        let seq = 1 + which as u64 % (next_seq - 1);
        let (name, waits) = ((*writer, seq), waiting.contains(&seq));
        let status = status(&mut self.fixture, name.0, seq);
        let reported = match status {
            MutationStatus::Applied { version, revision, number } => {
                Some((version, revision, number))
            }
            _ => None,
        };
        match (status, self.results.get(&name)) {
            (MutationStatus::Applied { .. }, Some(Outcome::Done { version, revision, .. })) => {
                prop_assert_eq!(reported, Some((*version, *revision, None)), "{:?}", name);
            }
            (MutationStatus::Applied { .. }, Some(Outcome::Counted { number, at })) => {
                let expected = (at.revision, at.revision, Some(*number));
                prop_assert_eq!(reported, Some(expected), "{:?}", name);
            }
            (MutationStatus::Failed, Some(Outcome::PreconditionFailed { .. })) => {}
            (MutationStatus::NotApplied, None) => {
                self.rejected.insert(name);
            }
            (MutationStatus::Settled, _) => {
                prop_assert!(!waits, "{:?} was forgotten before its acknowledgement", name)
            }
            other => return Err(TestCaseError::fail(format!("{name:?}: {other:?}"))),
        }
        Ok(())
    }

    /// Delivers the remaining messages and checks the final state.
    fn end(&mut self) -> Result<(), TestCaseError> {
        while !self.in_flight.is_empty() {
            self.deliver(vec![(0, false, true)])?;
        }
        let count = |is: fn(&Outcome) -> bool| self.results.values().filter(|one| is(one)).count();
        let sums = count(|one| matches!(one, Outcome::Counted { .. }));
        let others = count(|one| matches!(one, Outcome::Done { .. }));
        let sum = self.fixture.read("sum").value.map(|value| value.value);
        let expected = (sums > 0).then(|| Bytes::from(sums.to_string()));
        prop_assert_eq!(sum, expected);
        prop_assert_eq!(usize::from(self.fixture.read("first").value.is_some()), others);
        prop_assert_eq!(self.fixture.revision(), self.opened + (sums + others) as u64);
        Ok(())
    }
}

fn run(mut world: World, events: Vec<Event>) -> Result<(), TestCaseError> {
    for event in events {
        world.step(event)?;
    }
    world.end()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn mutation_takes_effect_once_and_every_retry_gets_its_first_outcome(
        events in vec(any_event(), 1..120),
    ) {
        run(World::new(), events)?;
    }
}

/// Disables deduplication (W3).
#[test]
fn model_check_fails_if_deduplication_is_disabled() {
    let events = vec![Event::Issue(0), Event::Deliver(vec![(0, true, false), (0, true, false)])];
    assert!(run(World::new(), events.clone()).is_ok());
    let weakened = World::new();
    {
        let mut applied = weakened.fixture.machine.applied.lock();
        let state = applied.states.get_mut(&SHARD).unwrap();
        state.writers.weaken(Weaken::NoDeduplication);
    }
    assert!(run(weakened, events).is_err());
}
