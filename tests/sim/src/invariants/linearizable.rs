//! R1 to R3, W4: the client history is linearizable, with one register per key.
//!
//! Uses the same checker as the harness for real processes. An undecided history counts as a failure.

use annulus_harness::checkers::linearizable::{self, STEP_LIMIT};
use annulus_harness::history::History;

use super::Violation;

const RULE: &str = "R1 linearizable";

pub(crate) fn check(history: &History) -> Option<Violation> {
    let verdict = linearizable::check(history, STEP_LIMIT).into_result();
    verdict.err().map(|error| Violation::new(RULE, format!("{error:#}")))
}

#[cfg(test)]
mod tests {
    use annulus_harness::history::{Call, Operation, Outcome, Value};

    use super::*;

    #[test]
    fn stale_read_is_a_violation() {
        let operation = |call, at_us, outcome| Operation {
            process: 1,
            key: "key".to_owned(),
            call,
            invoked_us: at_us,
            completed_us: Some(at_us + 1),
            outcome,
        };
        let write = operation(Call::Write(4), 1, Outcome::Ok(Value::Done));
        let read = |value| operation(Call::Read, 3, Outcome::Ok(Value::Read(value)));
        assert!(check(&History::new(vec![write.clone(), read(Some(4))])).is_none());
        assert!(check(&History::new(vec![write, read(None)])).is_some());
    }
}
