//! Histories with known verdicts.

use super::*;
use crate::checkers::in_sequence;

type Step = (Call, Completion<Found>);

const A: Booking = Booking { room: 0, start: 1, end: 3, id: 1 };
/// Overlaps `A`.
const B: Booking = Booking { room: 0, start: 2, end: 4, id: 2 };
const C: Booking = Booking { room: 0, start: 5, end: 6, id: 3 };

/// A transaction that scans rooms 0 and 1.
fn step(action: Action, seen: &[Booking]) -> Step {
    let in_room = |room: u64| Vec::from_iter(seen.iter().copied().filter(|it| it.room == room));
    let scans = vec![Scan::new(0, 0, 10), Scan::new(1, 0, 10)];
    (Call { scans, action }, Completion::Ok(vec![in_room(0), in_room(1)]))
}

fn book(booking: Booking, seen: &[Booking]) -> Step {
    step(Action::Book(booking), seen)
}

fn cancel(booking: Booking, seen: &[Booking]) -> Step {
    step(Action::Cancel(booking), seen)
}

fn read(seen: &[Booking]) -> Step {
    step(Action::Read, seen)
}

fn read_last(seen: Booking) -> Step {
    let scans = vec![Scan { limit: Some(1), reverse: true, ..Scan::new(0, 0, 10) }];
    (Call { scans, action: Action::Read }, Completion::Ok(vec![vec![seen]]))
}

fn unknown((call, _): Step) -> Step {
    (call, Completion::Unknown)
}

/// A history in which the first operation ends together with the operation `last`.
fn concurrent_until(last: usize, steps: impl IntoIterator<Item = Step>) -> Vec<Operation> {
    let mut history = in_sequence(steps);
    history[0].completed_us = history[last].completed_us;
    history
}

#[track_caller]
fn assert_fails(history: &[Operation], expected: &str) {
    let error = check(history).unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn serializable_histories_pass() {
    check(&in_sequence([
        book(A, &[]),
        book(B, &[A]),
        // This insert applies late, and the cancellation at once.
        unknown(book(C, &[A])),
        read(&[A]),
        read_last(C),
        unknown(cancel(C, &[A, C])),
        cancel(A, &[A]),
        cancel(A, &[]),
        read(&[]),
    ]))
    .unwrap();
    // An unknown cancellation can apply late, or never.
    for last in [read(&[]), read(&[A])] {
        check(&in_sequence([book(A, &[]), unknown(cancel(A, &[A])), read(&[A]), last])).unwrap();
    }
    // The first insert can follow the cancellation.
    check(&concurrent_until(2, [book(B, &[]), book(A, &[]), cancel(A, &[A]), read(&[B])])).unwrap();
    assert_fails(&in_sequence([book(A, &[])]), "proves nothing");
}

#[test]
fn phantom_is_found_even_if_nobody_sees_the_overlap() {
    for other in [B, Booking { room: 1, ..B }] {
        // The cancellations read only the slot where their own booking starts.
        let cancel_alone = |it: Booking| {
            let scans = vec![Scan::new(it.room, it.start, it.start + 1)];
            (Call { scans, action: Action::Cancel(it) }, Completion::Ok(vec![vec![it]]))
        };
        for first in [book(A, &[]), unknown(book(A, &[]))] {
            let steps = [first, book(other, &[]), cancel_alone(A), cancel_alone(other), read(&[])];
            assert_fails(&concurrent_until(1, steps), "Book 0 -(rw on key 2)-> Book 1");
        }
    }
}

#[test]
fn each_wrong_result_is_a_violation() {
    let refused = Booking { id: 4, ..B };
    for (steps, expected) in [
        (vec![book(A, &[]), read(&[])], "Read 1 -(rw on key 1)->"),
        (vec![book(A, &[]), cancel(A, &[A]), read(&[A])], "Read 2 -(rw on key 1)->"),
        (vec![book(A, &[]), unknown(cancel(A, &[A])), read(&[]), read(&[A])], "dependency cycle"),
        (vec![book(A, &[]), cancel(A, &[A]), cancel(A, &[A])], "dependency cycle"),
        (vec![book(A, &[]), book(C, &[A]), read_last(A)], "Read 2 -(rw on key 3)->"),
        (vec![book(A, &[]), book(B, &[]), read(&[A, B])], "overlapping bookings"),
        (vec![book(A, &[]), book(C, &[A]), read(&[C, A])], "range, order or limit"),
        (vec![book(A, &[]), book(refused, &[A]), read(&[refused])], "no earlier operation"),
    ] {
        assert_fails(&in_sequence(steps), expected);
    }
}
