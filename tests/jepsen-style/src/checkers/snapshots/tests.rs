//! Tests of the snapshot checker on histories with known verdicts.

use super::*;

type Operation = Entry<Call, Response>;

fn operation(process: u64, call: Call, span_us: [u64; 2], end: Completion<Response>) -> Operation {
    Entry { process, call, invoked_us: span_us[0], completed_us: Some(span_us[1]), end }
}

/// Client 0 completes a transfer from 10 to 20 us, and client 1 from 30 to 40 us. Each sends another at 50 us, whose
/// outcome is unknown.
fn transfers() -> Vec<Operation> {
    vec![
        operation(0, Call::Transfer, [1, 2], Completion::Failed),
        operation(0, Call::Transfer, [10, 20], Completion::Ok(Response::Done)),
        operation(1, Call::Transfer, [30, 40], Completion::Ok(Response::Done)),
        operation(0, Call::Transfer, [50, 51], Completion::Unknown),
        operation(1, Call::Transfer, [50, 51], Completion::Unknown),
    ]
}

fn state(total: i64, counts: [i64; 2]) -> Vec<(String, String)> {
    let counters = (0..).map(counter_name).zip(counts).filter(|(_, count)| *count > 0);
    let entries = [(account_name(0), total - 7), (account_name(1), 7)].into_iter().chain(counters);
    entries.map(|(name, number)| (name, number.to_string())).collect()
}

fn scan(is_reverse: bool, mut entries: Vec<(String, String)>) -> Operation {
    if is_reverse {
        entries.reverse();
    }
    operation(0, Call::Scan { is_reverse }, [98, 99], Completion::Ok(Response::Entries(entries)))
}

fn snapshot(span_us: [u64; 2], entries: Vec<(String, String)>) -> Vec<Operation> {
    vec![operation(0, Call::Open, span_us, Completion::Ok(Response::Done)), scan(false, entries)]
}

fn failure(kind: &'static str) -> Vec<Operation> {
    let error = Response::Error { kind, message: "it broke".to_owned(), partial: Vec::new() };
    vec![operation(0, Call::Open, [3, 4], Completion::Ok(error))]
}

/// A reverse scan that fails after the last key of `entries`.
fn interrupted(mut entries: Vec<(String, String)>) -> Vec<Operation> {
    let partial = Vec::from_iter(entries.pop());
    let error = Response::Error { kind: "SnapshotEnded", message: String::new(), partial };
    vec![operation(0, Call::Scan { is_reverse: true }, [98, 99], Completion::Ok(error))]
}

#[test]
fn concurrent_and_unknown_transfers_may_be_present_or_absent() {
    let history = [
        transfers(),
        failure("Overloaded"),
        snapshot([11, 12], state(0, [0, 0])),
        snapshot([15, 35], state(0, [1, 1])),
        snapshot([60, 61], state(0, [1, 1])),
        snapshot([70, 71], state(0, [2, 1])),
        vec![scan(true, state(0, [2, 1]))],
        interrupted(state(0, [2, 1])),
    ];
    let errors = BTreeMap::from([("Overloaded", 1), ("SnapshotEnded", 1)]);
    assert_eq!(check(&history.concat()), Ok(Summary { checked: 3, errors }));
    assert!(check(&transfers()).unwrap().to_string().contains("proves nothing"));
}

#[test]
fn each_anomaly_is_a_violation() {
    let at_60 = |counts| snapshot([60, 65], state(0, counts));
    let unordered = state(0, [1, 1]).into_iter().rev().collect();
    for (operations, expected) in [
        (snapshot([60, 65], state(3, [1, 1])), "a total of 3"),
        (snapshot([60, 65], unordered), "out of order"),
        ([at_60([1, 1]), vec![scan(true, state(0, [2, 1]))]].concat(), "changed from"),
        (at_60([1, 0]), "client 1 had completed"),
        (at_60([3, 1]), "client 0 had not yet sent"),
        (snapshot([21, 29], state(0, [1, 1])), "client 1 had not yet sent"),
        (snapshot([5, 45], state(0, [0, 1])), "sent at 30 us, but not one acknowledged at 20 us"),
        ([at_60([2, 1]), at_60([1, 2])].concat(), "each lack a transfer"),
        ([at_60([2, 1]), snapshot([70, 75], state(0, [1, 1]))].concat(), "a later snapshot lacks"),
        ([at_60([1, 1]), interrupted(state(0, [1, 2]))].concat(), "failed after"),
        (failure("Internal"), "it broke"),
        (failure("BadRequest"), "it broke"),
    ] {
        let Violations(found) = check(&[transfers(), operations].concat()).unwrap_err();
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
}
