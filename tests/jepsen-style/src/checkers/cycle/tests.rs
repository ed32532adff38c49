//! Histories with known verdicts.

use super::*;
use crate::checkers::in_sequence;

type Step = (Call, Completion<Lists>);

fn lists(lists: &[(u64, &[u64])]) -> Lists {
    lists.iter().map(|(key, list)| (*key, list.to_vec())).collect()
}

fn read(seen: &[(u64, &[u64])]) -> Step {
    let call = Call { method: Method::TxnGet, guards: Lists::new(), appends: BTreeMap::new() };
    (call, Completion::Ok(lists(seen)))
}

fn write(element: u64, keys: &[u64], guards: &[(u64, &[u64])]) -> Step {
    let appends = keys.iter().map(|key| (*key, element)).collect();
    (Call { method: Method::Txn, guards: lists(guards), appends }, Completion::Ok(Lists::new()))
}

fn unknown((call, _): Step) -> Step {
    (call, Completion::Unknown)
}

fn concurrent(steps: impl IntoIterator<Item = Step>) -> Vec<Operation> {
    let overlapping = |it| Entry { completed_us: Some(1_000), ..it };
    in_sequence(steps).into_iter().map(overlapping).collect()
}

#[track_caller]
fn assert_fails(history: &[Operation], expected: &str) {
    let error = check(history).unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn serial_history_passes_only_with_every_method_and_a_guarded_key() {
    let mut history = in_sequence([
        read(&[(0, &[])]),
        write(1, &[0], &[(0, &[])]),
        read(&[(0, &[1]), (1, &[])]),
        write(2, &[1], &[(0, &[1]), (1, &[])]),
        write(3, &[0], &[(0, &[1])]),
        // One of these never applies, and the other applies late.
        unknown(write(4, &[1], &[(1, &[2])])),
        unknown(write(5, &[1], &[(1, &[2])])),
        read(&[(1, &[2])]),
        read(&[(0, &[1, 3]), (1, &[2, 5])]),
    ]);
    assert_fails(&history, "proves nothing: no Get");
    for (operation, method) in history.iter_mut().zip(Method::ALL) {
        operation.call.method = method;
    }
    check(&history).unwrap();
    history[3].call.guards.remove(&0);
    assert_fails(&history, "proves nothing: no transaction");
    assert_fails(&[], "proves nothing");
}

#[test]
fn write_skew_is_a_cycle_even_with_an_unknown_outcome() {
    let skewed = |key| write(key + 1, &[key], &[(0, &[]), (1, &[])]);
    let expected = "Txn 0 -(rw on key 1)-> Txn 1 -(rw on key 0)-> the first";
    assert_fails(&concurrent([skewed(0), skewed(1)]), expected);
    assert_fails(&concurrent([skewed(0), unknown(skewed(1)), read(&[(1, &[2])])]), expected);
}

#[test]
fn opposite_write_orders_and_torn_reads_are_cycles() {
    let both = |element| write(element, &[0, 1], &[]);
    let opposite = read(&[(0, &[1, 2]), (1, &[2, 1])]);
    assert_fails(&concurrent([both(1), both(2), opposite]), "(ww on key 0)-> Txn 1 -(ww on key 1)");
    let torn = read(&[(0, &[1]), (1, &[])]);
    assert_fails(&concurrent([unknown(both(1)), torn]), "(wr on key 0)-> TxnGet 1 -(rw on key 1)");
}

#[test]
fn stale_read_is_a_cycle_only_through_real_time() {
    let steps = [write(1, &[0], &[]), read(&[(1, &[])]), read(&[(0, &[])])];
    assert_fails(&in_sequence(steps.clone()), "Txn 0 -(real time)-> TxnGet 2 -(rw on key 0)");
    assert_fails(&concurrent(steps), "proves nothing");
}

#[test]
fn lists_must_agree_and_hold_each_committed_element_once() {
    let append = |element| write(element, &[0], &[]);
    for (last, expected) in [
        (read(&[(0, &[1, 3])]), "aborted read"),
        (read(&[(0, &[1, 1])]), "1 is repeated"),
        (read(&[(0, &[1, 9])]), "never written"),
        (read(&[(0, &[2])]), "lost update"),
        (write(4, &[0], &[(0, &[1, 4])]), "ran twice"),
    ] {
        let failed = (append(3).0, Completion::Failed);
        assert_fails(
            &concurrent([append(1), append(2), failed, read(&[(0, &[1])]), last]),
            expected,
        );
    }
}
