//! Tests the retry decision for each kind of failure.

use annulus_types::NodeId;

use super::*;

fn no_leader() -> Failure {
    Failure::Reported(Error::refused(ErrorKind::NotLeader { leader: None }))
}

fn redirect() -> Failure {
    Failure::Reported(Error::refused(ErrorKind::NotLeader { leader: Some(NodeId(2)) }))
}

fn lost() -> Failure {
    Failure::NoReply(Error::unknown(ErrorKind::OutcomeUnknown))
}

fn unreachable() -> Failure {
    Failure::Unreachable("refused".to_owned())
}

#[test]
fn mutation_without_op_id_is_not_retried_after_unknown_outcome() {
    for (failure, kind) in [
        (lost(), ErrorKind::OutcomeUnknown),
        (Failure::Reported(Error::unknown(ErrorKind::NoQuorum)), ErrorKind::NoQuorum),
    ] {
        let mut retry = Retry::new(Access::Write, false);
        assert!(matches!(retry.after(no_leader(), false, 0), Step::After(_)));
        let step = retry.after(failure, false, 0);
        assert_eq!(step, Step::Fail(Error::unknown(kind)));
    }
}

#[test]
fn mutation_is_retried_after_retryable_rejections() {
    for kind in [
        ErrorKind::NotLeader { leader: None },
        ErrorKind::StaleRoute { routes: None },
        ErrorKind::Moving { to: None },
        ErrorKind::NoQuorum,
        ErrorKind::Overloaded,
        ErrorKind::NotReady { reason: String::new() },
    ] {
        let mut retry = Retry::new(Access::Write, false);
        let step = retry.after(Failure::Reported(Error::refused(kind.clone())), false, 0);
        assert!(matches!(step, Step::After(_)), "{kind:?}: {step:?}");
    }
    let mut retry = Retry::new(Access::Write, false);
    assert!(matches!(retry.after(unreachable(), false, 0), Step::After(_)));
}

#[test]
fn rate_limit_explains_a_last_attempt_that_ran_out_of_time() {
    let mut retry = Retry::new(Access::Read, false);
    retry.after(Failure::Reported(Error::overloaded(Limit::Rate, 100)), false, 0);
    retry.after(Failure::Delayed("waiting for a reply".to_owned()), false, 0);
    assert_eq!(retry.give_up().limit(), Some(Limit::Rate));
    retry.after(unreachable(), false, 0);
    assert_eq!(retry.give_up().kind, ErrorKind::NoQuorum);
}

#[test]
fn permanent_errors_are_not_retried() {
    for access in [Access::Read, Access::Write] {
        for kind in [
            ErrorKind::PreconditionFailed { current: None },
            ErrorKind::BadRequest { field: "key".to_owned(), message: String::new() },
            ErrorKind::DiskFull,
            ErrorKind::ShardHalted { file: String::new(), offset: 0 },
        ] {
            let error = Error::refused(kind);
            let step = Retry::new(access, false).after(Failure::Reported(error.clone()), false, 0);
            assert_eq!(step, Step::Fail(error));
        }
    }
}

#[test]
fn read_is_retried_after_a_lost_reply_and_never_has_an_unknown_outcome() {
    let mut retry = Retry::new(Access::Read, false);
    assert!(matches!(retry.after(lost(), false, 0), Step::After(_)));
    let late = ErrorKind::DeadlineExceeded { stage: "waiting".to_owned() };
    let step = retry.after(Failure::NoReply(Error::unknown(late)), false, 0);
    assert!(matches!(step, Step::After(_)));
    assert!(matches!(retry.after(lost(), false, 0), Step::After(_)));
    assert_eq!(retry.give_up(), Error::refused(ErrorKind::NoQuorum));

    let mut retry = Retry::new(Access::Read, false);
    assert!(matches!(retry.after(lost(), false, 0), Step::After(_)));
    let step = retry.after(Failure::Reported(Error::refused(ErrorKind::Forbidden)), false, 0);
    assert_eq!(step, Step::Fail(Error::refused(ErrorKind::Forbidden)));
}

#[test]
fn consecutive_redirects_without_backoff_are_bounded() {
    let mut retry = Retry::new(Access::Write, false);
    for _ in 0..2 {
        for _ in 0..MAX_REDIRECTS {
            assert_eq!(retry.after(redirect(), true, 0), Step::AtOnce);
        }
        assert!(matches!(retry.after(redirect(), true, 0), Step::After(_)));
    }
    assert_eq!(retry.attempts(), 2 * (MAX_REDIRECTS + 1));
}

#[test]
fn call_to_a_chosen_node_fails_instead_of_following_a_redirect() {
    let mut retry = Retry::new(Access::Read, true);
    assert!(matches!(retry.after(unreachable(), false, 0), Step::After(_)));
    assert!(matches!(retry.after(redirect(), true, 0), Step::Fail(_)));
}

#[test]
fn backoff_doubles_with_jitter_and_honors_retry_after() {
    let pauses = |roll: u64| {
        let mut backoff = Backoff::new();
        (0..6).map(|_| backoff.pause(roll).as_millis()).collect::<Vec<_>>()
    };
    assert_eq!(pauses(0), [10, 20, 40, 80, 100, 100]);
    // For a backoff step of n microseconds, the random number n / 2 gives the longest pause.
    let mut backoff = Backoff::new();
    assert_eq!(backoff.pause(10_000), Duration::from_millis(20));
    assert_eq!(backoff.pause(20_000), Duration::from_millis(40));

    let mut retry = Retry::new(Access::Write, false);
    let patient = Error { retry_after_ms: 700, ..Error::refused(ErrorKind::Overloaded) };
    let step = retry.after(Failure::Reported(patient), false, 0);
    assert_eq!(step, Step::After(Duration::from_millis(700)));
}

#[test]
fn timed_out_call_reports_the_error_of_its_last_attempt() {
    let ended_after = |failures: Vec<Failure>| {
        let mut retry = Retry::new(Access::Write, false);
        for failure in failures {
            assert!(matches!(retry.after(failure, false, 0), Step::After(_)));
        }
        retry.give_up()
    };
    let full = Error::refused(ErrorKind::Overloaded);
    assert_eq!(ended_after(vec![unreachable()]), Error::refused(ErrorKind::NoQuorum));
    assert_eq!(
        ended_after(vec![Failure::Reported(full.clone()), no_leader()]),
        Error::refused(ErrorKind::NoQuorum)
    );
    assert_eq!(ended_after(vec![no_leader(), Failure::Reported(full.clone())]), full);
    let never_tried = ended_after(Vec::new());
    assert!(matches!(never_tried.kind, ErrorKind::DeadlineExceeded { .. }));
    assert_eq!(never_tried.may_have_applied, MayHaveApplied::No);
}

#[test]
fn error_reply_takes_precedence_over_transport_failures() {
    let reported = Failure::Reported(Error::refused(ErrorKind::Forbidden));
    assert_eq!(Failure::combine(vec![unreachable(), reported.clone(), lost()]), reported);
    let other = Failure::Unreachable("b is down".to_owned());
    let expected = Failure::combine(vec![unreachable(), other, unreachable()]);
    let Failure::Unreachable(why) = &expected else { panic!("{expected:?}") };
    assert!(why.ends_with("; b is down"), "reasons must be deduplicated: {why}");
}

fn with_op_id() -> Retry {
    Retry::new(Access::WriteWithId, false)
}

fn reported(kind: ErrorKind) -> Failure {
    Failure::Reported(Error::refused(kind))
}

#[test]
fn mutation_with_op_id_is_retried_after_unknown_outcome() {
    let late = ErrorKind::DeadlineExceeded { stage: "waiting".to_owned() };
    let mut retry = with_op_id();
    for failure in [
        lost(),
        Failure::NoReply(Error::unknown(late.clone())),
        Failure::Reported(Error::unknown(ErrorKind::NoQuorum)),
        Failure::Reported(Error::unknown(ErrorKind::Internal { id: String::new() })),
        no_leader(),
        unreachable(),
        reported(late),
        reported(ErrorKind::Overloaded),
    ] {
        let step = retry.after(failure.clone(), false, 0);
        assert!(matches!(step, Step::After(_)), "{failure:?}: {step:?}");
        assert!(retry.in_doubt(), "later rejections must not clear an unknown outcome");
    }
    assert_eq!(retry.give_up(), Error::unknown(ErrorKind::OutcomeUnknown));
}

#[test]
fn deduplicated_result_resolves_the_unknown_outcome_of_earlier_attempts() {
    let failed = ErrorKind::PreconditionFailed { current: Some(annulus_types::Revision(7)) };
    let mut retry = with_op_id();
    assert!(matches!(retry.after(lost(), false, 0), Step::After(_)));
    let step = retry.after(reported(failed.clone()), false, 0);
    assert_eq!(step, Step::Fail(Error::refused(failed.clone())));

    // Without an operation id, the result describes only the second attempt.
    let mut retry = Retry::new(Access::Write, false);
    assert!(matches!(retry.after(lost(), false, 0), Step::Fail(_)));
    assert_eq!(
        retry.after(reported(failed.clone()), false, 0),
        Step::Fail(Error::unknown(failed)),
        "an unknown attempt followed by a rejection stays unknown"
    );
}

#[test]
fn expired_writer_session_is_replaced_only_if_no_attempt_can_have_been_applied() {
    let mut retry = with_op_id();
    assert!(matches!(retry.after(no_leader(), false, 0), Step::After(_)));
    for _ in 0..MAX_REDIRECTS {
        let step = retry.after(reported(ErrorKind::WriterExpired), false, 0);
        assert_eq!(step, Step::NewWriter(Duration::ZERO));
    }
    let step = retry.after(reported(ErrorKind::WriterExpired), false, 0);
    assert!(matches!(step, Step::NewWriter(pause) if pause > Duration::ZERO), "{step:?}");

    assert!(matches!(retry.after(lost(), false, 0), Step::After(_)));
    let step = retry.after(reported(ErrorKind::WriterExpired), false, 0);
    assert_eq!(step, Step::Fail(Error::unknown(ErrorKind::OutcomeUnknown)));
}

#[test]
fn outcome_stays_unknown_after_a_later_permanent_error() {
    for (kind, expected) in [
        (ErrorKind::DiskFull, ErrorKind::DiskFull),
        (ErrorKind::OpIdReused, ErrorKind::OpIdReused),
        (ErrorKind::Forbidden, ErrorKind::Forbidden),
    ] {
        let step = with_op_id().after(reported(kind.clone()), false, 0);
        assert_eq!(step, Step::Fail(Error::refused(expected.clone())));
        let mut retry = with_op_id();
        assert!(matches!(retry.after(lost(), false, 0), Step::After(_)));
        assert_eq!(retry.after(reported(kind), false, 0), Step::Fail(Error::unknown(expected)));
    }
    let unusable = Error {
        may_have_applied: MayHaveApplied::Yes,
        ..Error::refused(ErrorKind::Internal { id: "no receipt".to_owned() })
    };
    let mut retry = with_op_id();
    assert!(matches!(retry.after(lost(), false, 0), Step::After(_)));
    assert_eq!(retry.after(Failure::Reported(unusable.clone()), false, 0), Step::Fail(unusable));
}

#[test]
fn final_error_kind_depends_on_whether_the_call_may_have_been_applied() {
    use MayHaveApplied::{No, Unknown};
    let late = || ErrorKind::DeadlineExceeded { stage: "here".to_owned() };
    for (kind, applied, expected) in [
        (ErrorKind::OutcomeUnknown, No, ErrorKind::NoQuorum),
        (ErrorKind::NotLeader { leader: None }, No, ErrorKind::NoQuorum),
        (ErrorKind::NotLeader { leader: None }, Unknown, ErrorKind::OutcomeUnknown),
        (ErrorKind::NoQuorum, Unknown, ErrorKind::OutcomeUnknown),
        (ErrorKind::Overloaded, Unknown, ErrorKind::OutcomeUnknown),
        (ErrorKind::Overloaded, No, ErrorKind::Overloaded),
        (late(), Unknown, late()),
        (late(), No, late()),
    ] {
        let final_error = final_error(Error::refused(kind.clone()), applied);
        assert_eq!(
            (final_error.kind, final_error.may_have_applied),
            (expected, applied),
            "{kind:?}"
        );
    }
}

#[test]
fn end_of_the_deadline_is_reserved_for_the_status_request() {
    let ms = Duration::from_millis;
    let limit =
        |budget: TimeBudget, left: u64| budget.attempt(ms(left)).map(|limit| limit.as_millis());
    let budget = TimeBudget::of(ms(5_000));
    for (left, expected) in [
        (5_000, Some(2_000)),
        (2_300, Some(1_800)),
        // Near the deadline, an attempt gets half of the remaining time.
        (800, Some(400)),
        (502, Some(251)),
        (500, None),
        (0, None),
    ] {
        assert_eq!(limit(budget, left), expected, "{left}");
    }
    // With a short deadline, a quarter of it is reserved for the status request.
    let budget = TimeBudget::of(ms(100));
    assert_eq!((limit(budget, 100), limit(budget, 25)), (Some(75), None));
}

#[test]
fn failure_to_open_a_writer_session_is_retried_and_is_never_an_unknown_outcome() {
    let defect = ErrorKind::Internal { id: String::new() };
    for failure in [lost(), Failure::Reported(Error::unknown(defect)), unreachable(), no_leader()] {
        let mut retry = with_op_id();
        let step = retry.after(failure.clone().for_writer_open(), false, 0);
        assert!(matches!(step, Step::After(_)), "{failure:?}: {step:?}");
        assert!(!retry.in_doubt(), "{failure:?}");
    }
    let wrong =
        reported(ErrorKind::BadRequest { field: "token".to_owned(), message: String::new() });
    assert!(matches!(with_op_id().after(wrong.for_writer_open(), false, 0), Step::Fail(_)));
}

#[test]
fn timeout_inside_the_client_reports_what_the_call_was_waiting_for() {
    let mut retry = with_op_id();
    retry.waits("waiting for a writer");
    let error = retry.give_up();
    assert_eq!(error.may_have_applied, MayHaveApplied::No);
    assert!(
        matches!(error.kind, ErrorKind::DeadlineExceeded { ref stage } if stage.contains("writer"))
    );
}

#[test]
fn timeout_of_the_last_attempt_does_not_hide_earlier_errors() {
    let late = || {
        let stage = "waiting for the node".to_owned();
        Failure::NoReply(Error::refused(ErrorKind::DeadlineExceeded { stage }))
    };
    for kind in [ErrorKind::NoQuorum, ErrorKind::TooStale { limit_us: 1, actual_us: None }] {
        let mut retry = Retry::new(Access::Read, false);
        retry.after(Failure::Reported(Error::refused(kind.clone())), false, 0);
        retry.after(late(), false, 0);
        assert_eq!(retry.give_up().kind, kind);
    }
    let mut retry = Retry::new(Access::Read, false);
    retry.after(no_leader(), false, 0);
    retry.after(late(), false, 0);
    assert!(matches!(retry.give_up().kind, ErrorKind::DeadlineExceeded { .. }));
    for failure in [no_leader(), no_leader(), late()] {
        retry.after(failure, false, 0);
    }
    assert_eq!(retry.give_up().kind, ErrorKind::NoQuorum);
}

#[test]
fn redirects_between_refusals_do_not_blame_the_quorum() {
    let refusal = Error::overloaded(Limit::Pipeline, 20);
    let mut retry = Retry::new(Access::WriteWithId, false);
    for _ in 0..2 {
        retry.after(Failure::Reported(refusal.clone()), false, 0);
        retry.after(redirect(), true, 0);
        assert_eq!(retry.give_up(), refusal);
    }
    retry.after(no_leader(), false, 0);
    assert_eq!(retry.give_up().kind, ErrorKind::NoQuorum);
}
