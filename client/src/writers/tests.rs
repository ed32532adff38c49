//! Unit and randomized tests of sequence number assignment.

use annulus_runtime::Random;

use super::*;

const SHARD: ShardId = ShardId(5);
const OTHER: ShardId = ShardId(6);
const TOKEN: Token = Token(77);

fn with_window(window: u64) -> Writers {
    Writers { window, ..Writers::default() }
}

/// Creates a `Writers` in which writer `id` is open in `shard` and its first mutation has completed.
fn open_in(shard: ShardId, id: u64) -> Writers {
    let mut writers = with_window(4);
    assert_eq!(writers.admit(shard), Admission::Open);
    let first = writers.opened(shard, shard, Revision(id), TOKEN);
    writers.finish(&first, Fate::Settled);
    writers
}

fn ticket(writers: &mut Writers, shard: ShardId) -> Ticket {
    match writers.admit(shard) {
        Admission::Go(ticket) => ticket,
        other => panic!("{other:?}"),
    }
}

#[test]
fn one_call_opens_the_writer_session_while_the_others_wait() {
    let mut writers = Writers::default();
    assert_eq!(writers.admit(SHARD), Admission::Open);
    assert_eq!(writers.admit(SHARD), Admission::Wait);
    assert_eq!(writers.admit(OTHER), Admission::Open, "shards are independent");

    let first = writers.opened(SHARD, SHARD, Revision(9), TOKEN);
    assert_eq!(
        first,
        Ticket { shard: SHARD, writer: Revision(9), seq: 1, lowest_unacked: 1 },
        "the call that opened the writer goes first"
    );
    assert_eq!(ticket(&mut writers, SHARD).seq, 2);
    assert_eq!(writers.admit(OTHER), Admission::Wait);
}

#[test]
fn another_call_opens_the_writer_session_if_the_first_call_fails() {
    let mut writers = Writers::default();
    assert_eq!(writers.admit(SHARD), Admission::Open);
    writers.not_opened(SHARD);
    assert_eq!(writers.admit(SHARD), Admission::Open);
    writers.opened(SHARD, SHARD, Revision(9), TOKEN);
    writers.not_opened(SHARD);
    assert_eq!(ticket(&mut writers, SHARD).seq, 2, "a late failure report is ignored");
}

#[test]
fn lowest_unacked_number_stays_correct_when_calls_finish_out_of_order() {
    let mut writers = open_in(SHARD, 9);
    let [two, three] = [(); 2].map(|()| ticket(&mut writers, SHARD));
    assert_eq!((two.seq, two.lowest_unacked), (2, 2));
    assert_eq!((three.seq, three.lowest_unacked), (3, 2));
    assert!(!writers.finish(&three, Fate::Settled), "sequence number 2 is still unacknowledged");
    assert_eq!(ticket(&mut writers, SHARD).lowest_unacked, 2);
    assert!(writers.finish(&two, Fate::Settled));
    assert_eq!(ticket(&mut writers, SHARD).lowest_unacked, 4);
}

#[test]
fn full_window_blocks_new_mutations_until_the_oldest_one_finishes() {
    let mut writers = open_in(SHARD, 9);
    let tickets = [(); 4].map(|()| ticket(&mut writers, SHARD));
    assert_eq!(writers.admit(SHARD), Admission::Wait);
    assert!(!writers.finish(&tickets[3], Fate::Settled));
    assert_eq!(writers.admit(SHARD), Admission::Wait, "the oldest mutation is still pending");
    assert!(writers.finish(&tickets[0], Fate::Settled));
    let next = ticket(&mut writers, SHARD);
    assert_eq!((next.seq, next.lowest_unacked), (6, 3));
    assert_eq!(writers.admit(SHARD), Admission::Wait);
}

#[test]
fn writer_session_takes_no_new_mutations_after_an_unknown_outcome() {
    let mut writers = open_in(SHARD, 9);
    let [two, three] = [(); 2].map(|()| ticket(&mut writers, SHARD));
    assert!(writers.finish(&three, Fate::InDoubt));
    assert_eq!(writers.admit(SHARD), Admission::Open);
    writers.opened(SHARD, SHARD, Revision(10), TOKEN);
    assert!(!writers.finish(&two, Fate::Settled), "its writer session was replaced");
    assert!(!writers.finish(&two, Fate::InDoubt));
    let next = ticket(&mut writers, SHARD);
    assert_eq!((next.writer, next.seq, next.lowest_unacked), (Revision(10), 2, 1));
}

#[test]
fn expired_writer_session_is_replaced_only_once() {
    let mut writers = open_in(SHARD, 9);
    let [two, three] = [(); 2].map(|()| ticket(&mut writers, SHARD));
    assert!(writers.finish(&two, Fate::Expired));
    assert_eq!(writers.admit(SHARD), Admission::Open);
    writers.opened(SHARD, SHARD, Revision(10), TOKEN);
    assert!(!writers.finish(&three, Fate::Expired), "its writer session was replaced");
    assert_eq!(ticket(&mut writers, SHARD).writer, Revision(10));
}

#[test]
fn writer_session_belongs_to_the_shard_in_the_reply_not_the_one_requested() {
    let mut writers = open_in(OTHER, 8);
    assert_eq!(writers.admit(SHARD), Admission::Open);
    let first = writers.opened(SHARD, OTHER, Revision(9), TOKEN);
    assert_eq!((first.shard, first.writer), (OTHER, Revision(9)));
    assert_eq!(ticket(&mut writers, OTHER).writer, Revision(9));
    assert_eq!(writers.admit(SHARD), Admission::Open);
}

#[test]
fn only_writer_sessions_without_mutations_in_flight_are_taken_for_closing() {
    let mut writers = open_in(SHARD, 9);
    assert_eq!(writers.admit(OTHER), Admission::Open);
    let busy = writers.opened(OTHER, OTHER, Revision(3), Token(8));
    assert_eq!(writers.admit(ShardId(7)), Admission::Open);
    assert_eq!(writers.take_idle(), [(TOKEN, Revision(9))]);
    assert!(writers.take_idle().is_empty());
    assert_eq!(writers.admit(SHARD), Admission::Open);
    writers.finish(&busy, Fate::Settled);
    assert_eq!(writers.take_idle(), [(Token(8), Revision(3))]);
}

/// A reference model of the sequence numbers issued so far.
#[derive(Default)]
struct Model {
    last: BTreeMap<Revision, u64>,
    in_flight: Vec<Ticket>,
    in_doubt: Vec<Ticket>,
    opening: BTreeSet<ShardId>,
    next_id: u64,
}

impl Model {
    fn check(&mut self, ticket: &Ticket, window: u64) {
        let Ticket { writer, seq, lowest_unacked, .. } = *ticket;
        let last = self.last.insert(writer, seq).unwrap_or(0);
        assert_eq!(seq, last + 1, "numbers must be consecutive: {ticket:?}");
        assert!(lowest_unacked >= 1 && lowest_unacked <= seq, "{ticket:?}");
        assert!(seq - lowest_unacked < window, "{ticket:?}");
        for wanted in self.in_flight.iter().chain(&self.in_doubt) {
            let is_passed = wanted.writer == writer && wanted.seq < lowest_unacked;
            assert!(!is_passed, "{ticket:?} acknowledges {wanted:?}, whose result is unknown");
        }
        self.in_flight.push(*ticket);
    }

    /// Whether a call for `shard` must wait: the window of its newest writer is full.
    fn is_full(&self, shard: ShardId, window: u64) -> bool {
        let Some(newest) =
            self.in_flight.iter().filter(|t| t.shard == shard).map(|t| t.writer).max()
        else {
            return false;
        };
        let of_newest = self.in_flight.iter().filter(|t| t.writer == newest);
        let lowest = of_newest.map(|t| t.seq).min().unwrap_or(0);
        self.last[&newest] + 1 - lowest >= window
    }
}

#[test]
fn random_operations_preserve_the_invariants() {
    const WINDOW: u64 = 5;
    const SHARDS: u64 = 3;
    let mut waited = 0;
    for seed in 0..200 {
        let random = Random::seeded(seed);
        let (mut writers, mut model) = (with_window(WINDOW), Model::default());
        for _ in 0..300 {
            let shard = ShardId(random.below(SHARDS));
            match random.below(20) {
                0..10 => match writers.admit(shard) {
                    Admission::Go(ticket) => {
                        assert_eq!(ticket.shard, shard, "seed {seed}");
                        model.check(&ticket, WINDOW);
                    }
                    Admission::Open => {
                        assert!(
                            model.opening.insert(shard),
                            "seed {seed}: two calls open a writer at once"
                        );
                    }
                    Admission::Wait => {
                        let is_right =
                            model.opening.contains(&shard) || model.is_full(shard, WINDOW);
                        assert!(is_right, "seed {seed}: a call waits without a reason");
                        waited += 1;
                    }
                },
                10..12 if model.opening.remove(&shard) => {
                    // Writer ids are revisions, so they increase.
                    model.next_id += 1;
                    let id = Revision(model.next_id);
                    let ticket = writers.opened(shard, shard, id, TOKEN);
                    model.check(&ticket, WINDOW);
                }
                12 if model.opening.remove(&shard) => writers.not_opened(shard),
                13..19 if !model.in_flight.is_empty() => {
                    let place = random.below(model.in_flight.len() as u64) as usize;
                    let ticket = model.in_flight.swap_remove(place);
                    let fate = match random.below(12) {
                        0 => Fate::InDoubt,
                        1 => Fate::Expired,
                        _ => Fate::Settled,
                    };
                    writers.finish(&ticket, fate);
                    if fate == Fate::InDoubt {
                        model.in_doubt.push(ticket);
                    }
                }
                19 => {
                    for (_, id) in writers.take_idle() {
                        let is_busy = model.in_flight.iter().any(|ticket| ticket.writer == id);
                        let is_asked = model.in_doubt.iter().any(|ticket| ticket.writer == id);
                        assert!(!is_busy && !is_asked, "seed {seed}: {id} must not be closed");
                    }
                }
                _ => {}
            }
        }
    }
    assert!(waited > 100, "too few calls had to wait: {waited}");
}

#[test]
fn call_that_waits_for_a_full_window_names_the_limit() {
    let (mut writers, shard) = (Writers::default(), ShardId(1));
    assert_eq!(writers.admit(shard), Admission::Open);
    assert!(!writers.obstacle(shard).contains("limit"));
    writers.opened(shard, shard, Revision(1), Token(0));
    while writers.admit(shard) != Admission::Wait {}
    assert!(writers.obstacle(shard).contains("limit of 1024 unacknowledged writes"));
}
