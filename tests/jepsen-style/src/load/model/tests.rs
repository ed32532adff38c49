//! Plants one bug at a time in the replies, and expects the model to name it.

use super::Anomaly::{Duplicated, Lost, Wrong};
use super::*;

const ID: u64 = 7;
const BYTES: usize = 24;
const ACKNOWLEDGED: Option<MayHaveApplied> = None;
const REJECTED: Option<MayHaveApplied> = Some(MayHaveApplied::No);
const UNKNOWN: Option<MayHaveApplied> = Some(MayHaveApplied::Unknown);

/// The model after session 0 has sent writes with these outcomes. Write `n` completes at `100 * n` µs.
fn after(op: Op, outcomes: &[Option<MayHaveApplied>]) -> Model {
    let mut model = Model::new(BYTES);
    for (number, outcome) in (1..).zip(outcomes) {
        let call = model.begin(op, ID, Some(0), 0);
        if let Some(may_have_applied) = outcome {
            let mut error = Error::refused(ErrorKind::NoQuorum);
            error.may_have_applied = *may_have_applied;
            model.failed(call, &error).unwrap();
        } else {
            let reply = if op == Op::Put { Reply::Written } else { Reply::Sum(Some(number)) };
            model.succeeded(call, &reply, 100 * number as u64).unwrap();
        }
    }
    model
}

fn found(put: u64, staleness_bound_us: Option<u64>) -> Reply {
    Reply::Read { value: (put > 0).then(|| value_of(ID, put, BYTES).into()), staleness_bound_us }
}

/// Runs one operation of session 1.
fn answer(model: &mut Model, op: Op, reply: &Reply) -> Verdict {
    let call = model.begin(op, ID, Some(1), 0);
    model.succeeded(call, reply, 0)
}

/// The puts that a read may return.
fn legal(model: &Model, op: Op, session: u64, now_us: u64) -> Vec<u64> {
    let is_legal = |put: &u64| {
        let mut model = model.clone();
        let call = model.begin(op, ID, Some(session), now_us);
        model.succeeded(call, &found(*put, Some(BOUND_US)), now_us).is_ok()
    };
    (0..10).filter(is_legal).collect()
}

#[test]
fn read_returns_the_settled_or_a_later_unknown_write() {
    let mixed = [ACKNOWLEDGED, REJECTED, UNKNOWN, ACKNOWLEDGED, UNKNOWN, REJECTED, UNKNOWN];
    assert_eq!(legal(&after(Op::Put, &mixed), Op::Get, 0, 0), [4, 5, 7]);
    assert_eq!(legal(&after(Op::Put, &[]), Op::Get, 0, 0), [0]);
    assert_eq!(legal(&after(Op::Put, &[UNKNOWN]), Op::Get, 0, 0), [0, 1]);
}

#[test]
fn lost_write_and_stale_read_are_detected() {
    let mut model = after(Op::Put, &[ACKNOWLEDGED; 2]);
    for put in [0, 1] {
        let verdict = answer(&mut model, Op::Get, &found(put, None));
        assert_eq!(verdict, Err(Lost { found: put, min: 2 }));
    }
}

#[test]
fn rejected_write_is_read_back_and_must_not_appear() {
    let mut model = after(Op::Put, &[REJECTED]);
    assert_eq!(model.keys().collect::<Vec<_>>(), [Key::Register(ID)]);
    assert!(matches!(answer(&mut model, Op::Get, &found(1, None)), Err(Wrong(_))));
    assert_eq!(legal(&model, Op::Get, 0, 0), [0]);
}

#[test]
fn reading_an_unknown_write_rules_out_only_earlier_ones() {
    let mut model = after(Op::Put, &[UNKNOWN; 3]);
    answer(&mut model, Op::Get, &found(2, None)).unwrap();
    assert_eq!(legal(&model, Op::Get, 0, 0), [2, 3]);
}

#[test]
fn foreign_torn_and_corrupt_values_are_detected_in_every_mode() {
    let mut model = after(Op::Put, &[ACKNOWLEDGED]);
    let good = value_of(ID, 1, BYTES);
    let mut values = vec![good.clone(); BYTES];
    values.iter_mut().enumerate().for_each(|(at, value)| value[at] ^= 1);
    values.extend([value_of(ID + 1, 1, BYTES), good[..BYTES - 1].to_vec(), Vec::new()]);
    for value in values {
        let reply = Reply::Read { value: Some(value.into()), staleness_bound_us: Some(0) };
        for op in [Op::Get, Op::SessionGet, Op::BoundedGet, Op::CounterGet] {
            assert_eq!(answer(&mut model, op, &reply), Err(NEVER_WRITTEN));
        }
    }
}

#[test]
fn session_must_see_what_it_wrote_or_read_in_any_mode() {
    let mut model = after(Op::Put, &[ACKNOWLEDGED; 3]);
    assert_eq!(legal(&model, Op::SessionGet, 0, 0), [3]);
    assert_eq!(legal(&model, Op::SessionGet, 1, 0), [0, 1, 2, 3]);
    for put in [2, 1] {
        answer(&mut model, Op::BoundedGet, &found(put, Some(0))).unwrap();
        assert_eq!(legal(&model, Op::SessionGet, 1, 0), [2, 3]);
    }
    let call = model.begin(Op::SessionGet, ID, Some(1), 0);
    assert!(model.failed(call, &Error::refused(ErrorKind::NoQuorum)).is_ok());
    assert!(model.failed(call, &Error::refused(ErrorKind::HistoryLost)).is_err());
}

#[test]
fn bounded_read_must_reflect_older_writes_and_confirm_its_bound() {
    let mut model = after(Op::Put, &[ACKNOWLEDGED, ACKNOWLEDGED, REJECTED, ACKNOWLEDGED]);
    let oldest = |since_us| legal(&model, Op::BoundedGet, 1, BOUND_US + since_us)[0];
    assert_eq!([99, 100, 101, 200, 201, 400, 401, 9_000].map(oldest), [0, 0, 1, 1, 2, 2, 4, 4]);
    for bound_us in [None, Some(BOUND_US + 1)] {
        assert!(matches!(answer(&mut model, Op::BoundedGet, &found(4, bound_us)), Err(Wrong(_))));
    }
    model.acknowledged_before(ID, 9_000);
    assert!(model.acknowledged_before(ID, 300) <= 2, "dropping records must not raise the bound");
}

#[test]
fn lost_duplicate_and_rejected_increments_are_detected() {
    let mut model = after(Op::Increment, &[ACKNOWLEDGED, REJECTED, UNKNOWN, UNKNOWN]);
    let mut read = |text: Option<&str>| model.read(Key::Counter(ID), text.map(str::as_bytes));
    assert_eq!(read(None), Err(Lost { found: 0, min: 1 }));
    assert_eq!(read(Some("4")), Err(Duplicated { found: 4, max: 3 }));
    assert_eq!((read(Some("1")), read(Some("2"))), (Ok(()), Ok(())));
    assert_eq!(read(Some("1")), Err(Lost { found: 1, min: 2 }));
    let mut increment = |sum| answer(&mut model, Op::Increment, &Reply::Sum(sum));
    assert_eq!(increment(Some(3)), Ok(()));
    assert_eq!(increment(Some(5)), Err(Duplicated { found: 5, max: 4 }));
    assert_eq!(increment(Some(5)), Err(Lost { found: 5, min: 6 }));
    assert_eq!(increment(None), Err(NEVER_WRITTEN));
}

#[test]
fn concurrent_increments_must_return_distinct_values_and_add_up() {
    let check = |sums: [i64; 3], last: &[u8]| {
        let mut model = Model::default();
        for (call, sum) in sums.map(|sum| (model.begin(Op::Increment, ID, None, 0), sum)) {
            model.succeeded(call, &Reply::Sum(Some(sum)), 0)?;
        }
        model.read(Key::Counter(ID), Some(last))
    };
    assert_eq!(check([3, 1, 2], b"3"), Ok(()));
    assert!(matches!(check([3, 1, 1], b"3"), Err(Lost { .. })));
    assert!(matches!(check([3, 1, 2], b"2"), Err(Lost { .. })));
    assert!(matches!(check([4, 1, 2], b"4"), Err(Duplicated { .. })));
    assert!(matches!(check([3, 1, 2], b"4"), Err(Duplicated { .. })));
}

#[test]
fn anomalies_are_counted_by_kind_and_fail_the_run() {
    let mut anomalies = Anomalies::default();
    anomalies.note(Ok(()), || panic!("a correct reply needs no description"));
    anomalies.ensure_none().unwrap();
    let lost = Lost { found: 0, min: 1 };
    for anomaly in [lost, lost, Duplicated { found: 2, max: 1 }, NEVER_WRITTEN].repeat(5) {
        anomalies.note(Err(anomaly), || "a key".to_owned());
    }
    let error = anomalies.ensure_none().unwrap_err().to_string();
    assert!(error.contains("10 lost or stale, 5 duplicated, 5 wrong"), "{error}");
    assert_eq!(error.matches("a key").count(), MAX_EXAMPLES);
}
