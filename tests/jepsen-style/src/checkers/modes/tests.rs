//! Valid and invalid histories, mostly with session 1 as the writer and session 2 as the reader.

use super::*;

/// `X` and `Y` are in the same shard, and `FAR` is in another.
const X: &str = "{a}:x";
const Y: &str = "{a}:y";
const FAR: &str = "{b}:z";
const BOUNDED: Mode = Mode::Bounded { limit_ms: 1 };

type One = Entry<Call, Response>;

/// Builds operation number `at`, which starts at `at` * 10 ms and takes 5 ms.
fn entry(process: u64, call: Call, end: Completion<Response>, at: u64) -> One {
    let invoked_us = at * 10_000;
    Entry { process, call, invoked_us, completed_us: Some(invoked_us + 5_000), end }
}

fn write(process: u64, key: &str, sequence: u64, end: Completion<Response>) -> impl Fn(u64) -> One {
    let call = Call::Write { key: key.to_owned(), sequence };
    move |at| entry(process, call.clone(), end.clone(), at)
}

fn wrote(process: u64, key: &str, sequence: u64) -> impl Fn(u64) -> One {
    write(process, key, sequence, Completion::Ok(Response::Written))
}

fn read(process: u64, key: &str, mode: Mode, saw: u64) -> impl Fn(u64) -> One {
    let call = Call::Read { key: key.to_owned(), mode };
    move |at| entry(process, call.clone(), Completion::Ok(Response::Saw(saw)), at)
}

/// Checks the operations as a sequential history, preceded by one read of a nonexistent key in each mode.
fn run_checker(operations: &[&dyn Fn(u64) -> One]) -> Vec<String> {
    let mut entries: Vec<One> = [Mode::Any, BOUNDED, Mode::Session]
        .into_iter()
        .zip(0..)
        .map(|(mode, at)| read(9, "{c}:k", mode, 0)(at))
        .collect();
    entries.extend(operations.iter().zip(3..).map(|(operation, at)| operation(at)));
    match check(&entries) {
        Ok(_) => Vec::new(),
        Err(Violations(violations)) => violations,
    }
}

#[track_caller]
fn assert_good(operations: &[&dyn Fn(u64) -> One]) {
    assert_eq!(run_checker(operations), [""; 0]);
}

#[track_caller]
fn assert_bad(operations: &[&dyn Fn(u64) -> One], fragment: &str) {
    let found = run_checker(operations);
    assert!(found.len() == 1 && found[0].contains(fragment), "{fragment}: {found:#?}");
}

#[test]
fn read_in_any_mode_may_be_stale_but_must_return_a_written_value() {
    let (one, two) = (wrote(1, X, 1), wrote(1, X, 2));
    let saw = |value| read(2, X, Mode::Any, value);
    assert_good(&[&one, &two, &saw(2), &saw(1), &saw(0)]);
    assert_bad(&[&one, &saw(2)], "had not been written");
    assert_bad(&[&one, &saw(2), &two], "had not been written");
    let failed = write(1, X, 2, Completion::Failed);
    assert_bad(&[&one, &failed, &saw(2)], "not applied");
    let unknown = write(1, X, 2, Completion::Unknown);
    assert_good(&[&one, &unknown, &saw(2), &saw(1)]);
}

#[test]
fn bounded_read_must_see_all_writes_older_than_its_staleness_bound() {
    let (one, two) = (wrote(1, X, 1), wrote(1, X, 2));
    let saw = |value| read(2, X, BOUNDED, value);
    assert_good(&[&one, &two, &saw(2)]);
    assert_bad(&[&one, &two, &saw(1)], "write 2 is older than the staleness bound");
    assert_bad(&[&one, &saw(0)], "write 1 is older than the staleness bound");
    // The write was acknowledged 5 ms before the read began.
    let wide = read(2, X, Mode::Bounded { limit_ms: 6 }, 1);
    assert_good(&[&one, &two, &wide]);
}

#[test]
fn session_must_read_its_own_writes() {
    let (one, two) = (wrote(1, X, 1), wrote(1, X, 2));
    let own = |value| read(1, X, Mode::Session, value);
    assert_good(&[&one, &two, &own(2)]);
    assert_bad(&[&one, &two, &own(1)], "the session had already seen 2");
    let other = read(2, X, Mode::Session, 1);
    assert_good(&[&one, &two, &other]);
    // A session need not see its own write if the outcome is unknown.
    let unknown = write(1, X, 2, Completion::Unknown);
    assert_good(&[&one, &unknown, &own(1)]);
}

#[test]
fn session_reads_are_monotonic() {
    let (one, two) = (wrote(1, X, 1), wrote(1, X, 2));
    let saw = |mode, value| read(2, X, mode, value);
    let (newer, older) = (saw(Mode::Session, 2), saw(Mode::Session, 1));
    assert_good(&[&one, &two, &older, &newer]);
    assert_bad(&[&one, &two, &newer, &older], "the session had already seen 2");
    // Session reads must also not go back behind a value that was read in another mode.
    assert_bad(&[&one, &two, &saw(Mode::Any, 2), &older], "the session had already seen 2");
}

#[test]
fn writes_of_a_session_must_become_visible_in_order() {
    let (first, second) = (wrote(1, X, 1), wrote(1, Y, 1));
    let saw_second = read(2, Y, Mode::Session, 1);
    let then = |value| read(2, X, Mode::Session, value);
    assert_good(&[&first, &second, &saw_second, &then(1)]);
    assert_bad(&[&first, &second, &saw_second, &then(0)], "the session had already seen 1");
    // There is no ordering guarantee across shards.
    let far = wrote(1, FAR, 1);
    let saw_far = read(2, FAR, Mode::Session, 1);
    assert_good(&[&first, &far, &saw_far, &then(0)]);
}

#[test]
fn reader_of_a_write_must_also_see_what_its_writer_had_read() {
    let cause = wrote(3, X, 1);
    let saw_cause = read(1, X, Mode::Session, 1);
    let effect = wrote(1, Y, 1);
    let saw_effect = read(2, Y, Mode::Session, 1);
    let then = |value| read(2, X, Mode::Session, value);
    assert_good(&[&cause, &saw_cause, &effect, &saw_effect, &then(1)]);
    assert_bad(
        &[&cause, &saw_cause, &effect, &saw_effect, &then(0)],
        "the session had already seen 1",
    );
    // Without the read in between, the two writes are not causally related.
    assert_good(&[&cause, &effect, &saw_effect, &then(0)]);
}

#[test]
fn history_that_is_empty_or_repeats_a_write_fails_the_check() {
    let Err(Violations(violations)) = check(&[]) else { panic!("an empty history should fail") };
    assert_eq!(violations.len(), 3, "{violations:?}");
    let twice = [wrote(1, X, 1), wrote(1, X, 1)];
    assert_bad(&[&twice[0], &twice[1]], "wrote 1 twice");
}

#[test]
fn history_lost_error_is_a_violation() {
    let call = Call::Read { key: X.to_owned(), mode: Mode::Session };
    let lost = move |at| entry(2, call.clone(), Completion::Ok(Response::HistoryLost), at);
    assert_bad(&[&wrote(1, X, 1), &lost], "got HistoryLost");
}
