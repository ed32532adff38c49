//! Tests with hand-written histories, and with random histories that are cross-checked by brute force.

use std::fmt::Write;

use super::*;

const DONE: Outcome = Outcome::Ok(Value::Done);
const SWAPPED: Outcome = Outcome::Ok(Value::Swapped(true));
const MISMATCH: Outcome = Outcome::Ok(Value::Swapped(false));

fn saw(value: u64) -> Outcome {
    Outcome::Ok(Value::Read(Some(value)))
}

const ABSENT: Outcome = Outcome::Ok(Value::Read(None));

fn on(key: &str, call: Call, outcome: Outcome, invoked_us: u64, completed_us: u64) -> Operation {
    Operation {
        process: invoked_us,
        key: key.to_owned(),
        call,
        invoked_us,
        completed_us: (outcome != Outcome::Unknown).then_some(completed_us),
        outcome,
    }
}

fn write(value: u64, outcome: Outcome, invoked_us: u64, completed_us: u64) -> Operation {
    on("k", Call::Write(value), outcome, invoked_us, completed_us)
}

fn read(outcome: Outcome, invoked_us: u64, completed_us: u64) -> Operation {
    on("k", Call::Read, outcome, invoked_us, completed_us)
}

fn cas(from: u64, to: u64, outcome: Outcome, invoked_us: u64, completed_us: u64) -> Operation {
    on("k", Call::Cas { from, to }, outcome, invoked_us, completed_us)
}

fn delete(outcome: Outcome, invoked_us: u64, completed_us: u64) -> Operation {
    on("k", Call::Delete, outcome, invoked_us, completed_us)
}

fn run_checker(operations: Vec<Operation>) -> Verdict {
    check(&History::new(operations), STEP_LIMIT)
}

#[track_caller]
fn assert_good(operations: Vec<Operation>) {
    if let Err(error) = run_checker(operations).into_result() {
        panic!("{error}");
    }
}

/// Asserts that the counterexample consists of exactly the operations at the indices `expected`.
#[track_caller]
fn assert_bad(operations: Vec<Operation>, expected: &[usize]) -> Counterexample {
    let mut wanted: Vec<Operation> = expected.iter().map(|&at| operations[at].clone()).collect();
    wanted.sort_by_key(|operation| operation.invoked_us);
    match run_checker(operations) {
        Verdict::Violation(counterexample) => {
            assert_eq!(counterexample.operations, wanted, "{counterexample}");
            *counterexample
        }
        other => panic!("expected a violation, got {other:?}"),
    }
}

#[test]
fn sequential_history_is_linearizable() {
    assert_good(vec![]);
    assert_good(vec![
        read(ABSENT, 0, 1),
        write(1, DONE, 2, 3),
        read(saw(1), 4, 5),
        write(2, DONE, 6, 7),
        read(saw(2), 8, 9),
        read(saw(2), 10, 11),
    ]);
}

#[test]
fn all_readers_must_agree_on_the_order_of_concurrent_writes() {
    let overlapping = || vec![write(1, DONE, 0, 10), write(2, DONE, 0, 10)];
    let with = |reads: [Operation; 2]| {
        let mut all = overlapping();
        all.extend(reads);
        all
    };
    assert_good(with([read(saw(1), 2, 4), read(saw(2), 5, 9)]));
    assert_good(with([read(saw(2), 2, 4), read(saw(1), 5, 9)]));
    assert_good(with([read(saw(2), 11, 12), read(saw(2), 13, 14)]));
    assert_bad(with([read(saw(2), 11, 12), read(saw(1), 13, 14)]), &[0, 2, 3]);
    // The value is observed while the write is in flight, then disappears.
    assert_bad(vec![write(1, DONE, 0, 10), read(saw(1), 2, 3), read(ABSENT, 4, 5)], &[1, 2]);
}

#[test]
fn stale_read_is_a_violation() {
    let history = vec![
        write(1, DONE, 0, 1),
        read(saw(1), 2, 3),
        write(2, DONE, 4, 5),
        read(saw(1), 6, 7),
        read(saw(2), 8, 9),
    ];
    match run_checker(history.clone()) {
        Verdict::Violation(counterexample) => {
            assert_eq!(counterexample.operations.len(), 3, "{counterexample}");
            assert!(counterexample.operations.contains(&history[3]), "{counterexample}");
        }
        other => panic!("expected a violation, got {other:?}"),
    }
}

#[test]
fn lost_write_is_a_violation() {
    assert_bad(vec![write(1, DONE, 0, 1), read(ABSENT, 2, 3)], &[0, 1]);
    assert_bad(vec![write(1, DONE, 0, 1), write(2, DONE, 2, 3), read(saw(1), 4, 5)], &[0, 1, 2]);
}

#[test]
fn reading_a_value_before_it_is_written_is_a_violation() {
    assert_bad(vec![write(1, DONE, 0, 1), read(saw(9), 2, 3), read(saw(1), 4, 5)], &[1]);
    let future = assert_bad(vec![read(saw(5), 0, 1), write(5, DONE, 2, 3)], &[0]);
    assert_eq!(
        future.related,
        [write(5, DONE, 2, 3)],
        "the counterexample should show the related write"
    );
}

#[test]
fn failed_write_has_no_effect() {
    let failed = write(2, Outcome::Failed, 2, 3);
    assert_good(vec![write(1, DONE, 0, 1), failed.clone(), read(saw(1), 4, 5)]);
    let shown = assert_bad(vec![write(1, DONE, 0, 1), failed.clone(), read(saw(2), 4, 5)], &[2]);
    assert_eq!(shown.related, [failed]);
    assert_good(vec![write(1, DONE, 0, 1), delete(Outcome::Failed, 2, 3), read(saw(1), 4, 5)]);
    assert_bad(
        vec![write(1, DONE, 0, 1), cas(1, 2, Outcome::Failed, 2, 3), read(saw(2), 4, 5)],
        &[2],
    );
}

#[test]
fn indeterminate_write_may_take_effect_late_or_never() {
    let unknown = || vec![write(1, DONE, 0, 1), write(2, Outcome::Unknown, 2, 3)];
    let with = |reads: &[Operation]| {
        let mut all = unknown();
        all.extend_from_slice(reads);
        all
    };
    assert_good(with(&[read(saw(1), 10, 11), read(saw(1), 100, 101)]));
    assert_good(with(&[read(saw(1), 10, 11), read(saw(2), 20, 21)]));
    assert_good(with(&[read(saw(2), 10, 11), read(saw(2), 20, 21)]));
    let flip = with(&[read(saw(1), 10, 11), read(saw(2), 20, 21), read(saw(1), 30, 31)]);
    assert_bad(flip, &[2, 3, 4]);
    // The write cannot take effect before it was sent.
    assert_bad(vec![read(saw(2), 0, 1), write(2, Outcome::Unknown, 2, 3)], &[0]);
    // The write may also be applied late and overwrite an acknowledged write.
    assert_good(with(&[write(3, DONE, 10, 11), read(saw(3), 12, 13), read(saw(2), 14, 15)]));
}

#[test]
fn indeterminate_delete_or_cas_may_or_may_not_take_effect() {
    for final_read in [saw(1), ABSENT] {
        assert_good(vec![
            write(1, DONE, 0, 1),
            delete(Outcome::Unknown, 2, 3),
            read(final_read, 4, 5),
        ]);
    }
    for final_read in [saw(1), saw(2)] {
        assert_good(vec![
            write(1, DONE, 0, 1),
            cas(1, 2, Outcome::Unknown, 2, 3),
            read(final_read, 4, 5),
        ]);
    }
    let chain = |last| {
        vec![
            write(1, DONE, 0, 1),
            cas(1, 2, Outcome::Unknown, 2, 3),
            cas(2, 3, Outcome::Unknown, 2, 3),
            read(saw(last), 4, 5),
        ]
    };
    assert_good(chain(3));
    assert_bad(chain(4), &[3]);
}

#[test]
fn reads_without_a_response_are_ignored() {
    assert_good(vec![
        write(1, DONE, 0, 1),
        read(Outcome::Failed, 2, 3),
        read(Outcome::Unknown, 2, 3),
        read(saw(1), 4, 5),
    ]);
}

#[test]
fn cas_must_succeed_exactly_when_the_expected_value_matches() {
    assert_good(vec![
        write(1, DONE, 0, 1),
        cas(1, 2, SWAPPED, 2, 3),
        cas(1, 3, MISMATCH, 4, 5),
        read(saw(2), 6, 7),
    ]);
    assert_bad(vec![write(1, DONE, 0, 1), cas(2, 3, SWAPPED, 2, 3)], &[1]);
    assert_bad(vec![write(1, DONE, 0, 1), cas(1, 3, MISMATCH, 2, 3)], &[0, 1]);
    assert_good(vec![cas(1, 3, MISMATCH, 2, 3), read(ABSENT, 4, 5)]);
    // Lost update: two swaps from the same value cannot both succeed.
    assert_bad(
        vec![write(1, DONE, 0, 1), cas(1, 2, SWAPPED, 2, 9), cas(1, 3, SWAPPED, 2, 9)],
        &[1, 2],
    );
}

#[test]
fn cas_from_no_value_must_succeed_exactly_when_the_key_is_absent() {
    assert_good(vec![cas(NO_VALUE, 1, SWAPPED, 0, 1), cas(NO_VALUE, 2, MISMATCH, 2, 3)]);
    assert_bad(vec![cas(NO_VALUE, 1, MISMATCH, 0, 1)], &[0]);
    assert_bad(vec![cas(NO_VALUE, 1, SWAPPED, 0, 9), cas(NO_VALUE, 2, SWAPPED, 0, 9)], &[0, 1]);
}

#[test]
fn indeterminate_write_can_explain_a_cas_mismatch() {
    let mismatch = cas(1, 2, MISMATCH, 10, 11);
    let first = write(1, DONE, 0, 1);
    assert_good(vec![first.clone(), write(9, Outcome::Unknown, 2, 3), mismatch.clone()]);
    let restored = read(saw(1), 12, 13);
    assert_bad(vec![first, write(9, Outcome::Unknown, 2, 3), mismatch, restored], &[0, 2, 3]);
}

#[test]
fn read_after_a_completed_delete_must_find_no_value() {
    assert_good(vec![write(1, DONE, 0, 1), delete(DONE, 2, 3), read(ABSENT, 4, 5)]);
    assert_bad(vec![write(1, DONE, 0, 1), delete(DONE, 2, 3), read(saw(1), 4, 5)], &[0, 1, 2]);
}

#[test]
fn operations_sharing_a_timestamp_are_concurrent() {
    assert_good(vec![write(1, DONE, 0, 5), read(ABSENT, 5, 6)]);
    assert_bad(vec![write(1, DONE, 0, 5), read(ABSENT, 6, 7)], &[0, 1]);
}

#[test]
fn keys_are_checked_independently() {
    let elsewhere = |call, outcome, at| on("other", call, outcome, at, at + 1);
    assert_good(vec![
        write(1, DONE, 0, 1),
        elsewhere(Call::Read, ABSENT, 2),
        elsewhere(Call::Write(2), DONE, 4),
        read(saw(1), 6, 7),
    ]);
    let counterexample =
        assert_bad(vec![write(1, DONE, 0, 1), elsewhere(Call::Read, saw(1), 2)], &[1]);
    assert_eq!((counterexample.key.as_str(), counterexample.total), ("other", 1));
}

#[test]
fn response_of_the_wrong_type_is_a_violation() {
    assert_bad(vec![write(1, DONE, 0, 1), read(DONE, 2, 3)], &[1]);
}

#[test]
fn search_that_exceeds_its_step_limit_gives_no_verdict() {
    let good = vec![write(1, DONE, 0, 1), write(2, DONE, 2, 3), read(saw(2), 4, 5)];
    let bad = vec![write(1, DONE, 0, 1), write(2, DONE, 2, 3), read(saw(1), 4, 5)];
    for history in [good, bad] {
        let verdict = check(&History::new(history), 0);
        assert!(
            matches!(&verdict, Verdict::Indeterminate { keys } if *keys == ["k"]),
            "{verdict:?}"
        );
        assert!(verdict.into_result().is_err());
    }
}

#[test]
fn counterexample_lists_its_operations_and_the_related_writes() {
    let counterexample = assert_bad(
        vec![
            write(1, DONE, 0, 1),
            write(7, Outcome::Failed, 2, 3),
            read(saw(7), 4, 5),
            read(saw(1), 6, 7),
        ],
        &[2],
    );
    let mut expected = String::new();
    writeln!(expected, "key \"k\": these 1 of 4 operations cannot be linearized").unwrap();
    writeln!(expected, "  {:>12} - {:>12} us  process 4    read: 7", 4, 5).unwrap();
    writeln!(expected, "related writes of the observed values:").unwrap();
    write!(expected, "  {:>12} - {:>12} us  process 2    write 7: failed, not applied", 2, 3)
        .unwrap();
    assert_eq!(counterexample.to_string(), expected);
}

/// Reference checker that tries every order.
fn has_order(operations: &[Operation]) -> bool {
    fn place(operations: &[Operation], placed: u32, state: Option<u64>) -> bool {
        let is_open = |at: usize| placed & (1 << at) == 0;
        let must = |op: &Operation| matches!(op.outcome, Outcome::Ok(_));
        if (0..operations.len()).all(|at| !is_open(at) || !must(&operations[at])) {
            return true;
        }
        (0..operations.len()).filter(|&at| is_open(at)).any(|at| {
            let op = &operations[at];
            let is_late = (0..operations.len()).any(|other| {
                let other_one = &operations[other];
                is_open(other)
                    && must(other_one)
                    && other_one.completed_us.is_some_and(|end| end < op.invoked_us)
            });
            if is_late {
                return false;
            }
            let after = match (op.call, op.outcome) {
                (_, Outcome::Failed) | (Call::Read, Outcome::Unknown) => return false,
                (Call::Write(value), _) => Some(value),
                (Call::Delete, _) => None,
                (Call::Read, outcome) => {
                    if outcome != Outcome::Ok(Value::Read(state)) {
                        return false;
                    }
                    state
                }
                (Call::Cas { from, to }, outcome) => {
                    let matches = state.unwrap_or(NO_VALUE) == from;
                    if outcome != Outcome::Unknown
                        && outcome != Outcome::Ok(Value::Swapped(matches))
                    {
                        return false;
                    }
                    if matches { Some(to) } else { state }
                }
            };
            place(operations, placed | (1 << at), after)
        })
    }
    place(operations, 0, None)
}

fn random_operation(rng: &mut fastrand::Rng, values: u64) -> Operation {
    let invoked_us = rng.u64(..12);
    let completed_us = invoked_us + rng.u64(..6);
    let (call, feasibility) = match rng.u8(..8) {
        0..=2 => (Call::Write(rng.u64(..values)), DONE),
        3..=5 => {
            let value = rng.u64(..=values);
            (Call::Read, Outcome::Ok(Value::Read((value < values).then_some(value))))
        }
        6 => {
            let from = if rng.u8(..4) == 0 { NO_VALUE } else { rng.u64(..values) };
            let call = Call::Cas { from, to: rng.u64(..values) };
            (call, Outcome::Ok(Value::Swapped(rng.bool())))
        }
        _ => (Call::Delete, DONE),
    };
    let outcome = match rng.u8(..16) {
        0..=2 => Outcome::Unknown,
        3 => Outcome::Failed,
        _ => feasibility,
    };
    on("k", call, outcome, invoked_us, completed_us)
}

#[test]
fn checker_agrees_with_brute_force_on_small_random_histories() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..6_000 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let values = rng.u64(2..6);
        let count = rng.usize(1..8);
        let history: Vec<Operation> =
            (0..count).map(|_| random_operation(&mut rng, values)).collect();
        match run_checker(history.clone()) {
            Verdict::Linearizable => {
                assert!(
                    has_order(&history),
                    "seed {seed}: accepted the non-linearizable history {history:#?}"
                );
                good += 1;
            }
            Verdict::Violation(counterexample) => {
                assert!(
                    !has_order(&history),
                    "seed {seed}: rejected the linearizable history {history:#?}"
                );
                assert!(!has_order(&counterexample.operations), "seed {seed}: {counterexample}");
                bad += 1;
            }
            Verdict::Indeterminate { .. } => panic!("seed {seed}: the search hit its step limit"),
        }
    }
    assert!(
        good > 1_000 && bad > 1_000,
        "expected over 1000 histories of each kind, got {good} linearizable and {bad} non-linearizable"
    );
}

/// The state of a client of the simulated store.
#[derive(Clone, Copy)]
enum Client {
    Idle,
    /// The operation was sent but has not taken effect yet.
    Sent(usize),
    /// The operation took effect, and the response is in flight.
    Answered(usize, Outcome),
}

/// Generates a history that is linearizable by construction: each operation takes effect between its invocation and its
/// response. `lost_per_mille` in 1000 operations get no response, and half of those may take effect later.
fn simulate(
    rng: &mut fastrand::Rng,
    keys: u64,
    count: usize,
    lost_per_mille: u32,
) -> Vec<Operation> {
    let mut state: BTreeMap<String, u64> = BTreeMap::new();
    let mut operations: Vec<Operation> = Vec::new();
    let mut clients = [Client::Idle; 10];
    let mut delayed: Vec<usize> = Vec::new();
    let mut now_us = 0;
    let mut apply = |operation: &Operation| {
        let current = state.get(&operation.key).copied();
        match operation.call {
            Call::Write(value) => {
                state.insert(operation.key.clone(), value);
                DONE
            }
            Call::Delete => {
                state.remove(&operation.key);
                DONE
            }
            Call::Read => Outcome::Ok(Value::Read(current)),
            Call::Cas { from, to } => {
                let matches = current == Some(from);
                if matches {
                    state.insert(operation.key.clone(), to);
                }
                Outcome::Ok(Value::Swapped(matches))
            }
        }
    };
    while operations.len() < count || clients.iter().any(|op| !matches!(op, Client::Idle)) {
        now_us += 1;
        if !delayed.is_empty() && rng.u8(..20) == 0 {
            let late = delayed.swap_remove(rng.usize(..delayed.len()));
            apply(&operations[late]);
        }
        let client = &mut clients[rng.usize(..10)];
        *client = match *client {
            Client::Idle if operations.len() == count => Client::Idle,
            Client::Idle => {
                let fresh = operations.len() as u64;
                let call = match rng.u8(..20) {
                    0..=8 => Call::Write(fresh),
                    9..=16 => Call::Read,
                    17 | 18 => Call::Cas { from: fresh - rng.u64(..=fresh.min(40)), to: fresh },
                    _ => Call::Delete,
                };
                let key = format!("key {}", rng.u64(..keys));
                operations.push(on(&key, call, Outcome::Unknown, now_us, 0));
                Client::Sent(operations.len() - 1)
            }
            Client::Sent(at) if rng.u32(..1_000) < lost_per_mille => {
                if rng.bool() {
                    delayed.push(at);
                }
                Client::Idle
            }
            Client::Sent(at) => Client::Answered(at, apply(&operations[at])),
            Client::Answered(at, outcome) => {
                operations[at].outcome = outcome;
                operations[at].completed_us = Some(now_us);
                Client::Idle
            }
        };
    }
    operations
}

/// Makes a read in the middle of the history return the value of a much older acknowledged write.
fn make_stale(operations: &mut [Operation]) {
    let middle = operations.len() / 2;
    let is_read = |op: &Operation| matches!(op.outcome, Outcome::Ok(Value::Read(Some(_))));
    let stale = (middle..operations.len()).find(|&at| is_read(&operations[at])).unwrap();
    let Operation { key, invoked_us, .. } = operations[stale].clone();
    let overwritten = operations[..stale]
        .iter()
        .rev()
        .filter(|op| op.key == key && matches!(op.call, Call::Write(_)))
        .filter(|op| op.completed_us.is_some_and(|end| end < invoked_us))
        .nth(30)
        .unwrap();
    let Call::Write(value) = overwritten.call else { unreachable!("the filter keeps only writes") };
    operations[stale].outcome = saw(value);
}

#[test]
fn long_histories_are_checked_within_the_step_limit() {
    for (keys, count, lost_per_mille) in [(100_u64, 100_000, 2_u32), (1, 10_000, 2), (1, 4_000, 50)]
    {
        let mut rng = fastrand::Rng::with_seed(keys + u64::from(lost_per_mille));
        let mut operations = simulate(&mut rng, keys, count, lost_per_mille);
        assert_good(operations.clone());
        make_stale(&mut operations);
        match run_checker(operations) {
            Verdict::Violation(counterexample) => {
                assert!(counterexample.operations.len() <= 4, "{counterexample}");
            }
            other => panic!("{keys} keys, {count} operations: {other:?}"),
        }
    }
}
