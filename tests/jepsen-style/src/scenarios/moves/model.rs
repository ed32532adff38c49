//! A model of the values that each key may hold, derived from the outcomes of its writes. Does no I/O.
//!
//! One client writes and reads each key sequentially. A read must therefore return the last acknowledged write, or a
//! later write with an unknown outcome (W4).
//!
//! - A *register* value is derived entirely from the key and the write's sequence number, so a torn or corrupt value is
//!   detectable.
//! - A *counter* is only incremented by 1. A value that is too low means a lost increment, and one that is too high a
//!   duplicate (W3).
//!
//! Reading an older number than the last acknowledged one counts as a lost write. Once a read observes a write with an
//! unknown outcome, that write counts as acknowledged and earlier ones may not reappear.
//!
//! The model assumes that an unknown write never takes effect after the client's next write. This holds when processes
//! are killed rather than paused: no request outlives its connection, and a log entry that outlives its leader precedes
//! all entries of the next leader.

/// Size of the header of every value, which holds the key and the sequence number.
pub(super) const HEAD_BYTES: usize = 16;

/// The result of checking a value that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Correct,
    /// An acknowledged write is missing.
    Lost,
    /// An increment was applied more than once.
    Duplicated,
    /// The value was never written, or its write was rejected.
    Wrong,
}

/// The model of a key that holds sequence-numbered values.
#[derive(Clone, Debug, Default)]
pub(super) struct Register {
    /// The last sequence number that was acknowledged or read, or 0 if there is none.
    acknowledged: u64,
    /// The last sequence number assigned to a write.
    last: u64,
    /// Writes sent after `acknowledged` whose outcome is unknown.
    unknown: Vec<u64>,
}

impl Register {
    /// Returns the sequence number for the next write.
    pub(super) fn begin(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    pub(super) fn acknowledged(&mut self, number: u64) {
        self.acknowledged = number;
        self.unknown.clear();
    }

    pub(super) fn record_unknown(&mut self, number: u64) {
        self.unknown.push(number);
    }

    /// Checks the sequence number that a read returned (`None` if it found no key). Once a write with an unknown
    /// outcome has been read, it counts as acknowledged.
    pub(super) fn check(&mut self, found: Option<u64>) -> Verdict {
        match found {
            None if self.acknowledged == 0 => Verdict::Correct,
            None => Verdict::Lost,
            Some(number) if number == self.acknowledged => Verdict::Correct,
            Some(number) if self.unknown.contains(&number) => {
                self.acknowledged = number;
                self.unknown.retain(|later| *later > number);
                Verdict::Correct
            }
            Some(number) if number < self.acknowledged => Verdict::Lost,
            Some(_) => Verdict::Wrong,
        }
    }
}

/// The model of a counter: the range of its possible values.
#[derive(Clone, Debug, Default)]
pub(super) struct Counter {
    min: i64,
    max: i64,
}

impl Counter {
    /// Records an acknowledged increment and checks the value that it returned.
    pub(super) fn acknowledged(&mut self, sum: i64) -> Verdict {
        let mut with = Self { min: self.min + 1, max: self.max + 1 };
        let verdict = with.check(Some(sum));
        (self.min, self.max) = (sum, sum);
        verdict
    }

    /// Records an increment with an unknown outcome.
    pub(super) fn record_unknown(&mut self) {
        self.max += 1;
    }

    /// Checks the value that a read returned (`None` if it found no key). That value becomes the new minimum.
    pub(super) fn check(&mut self, found: Option<i64>) -> Verdict {
        let found = found.unwrap_or(0);
        if found < self.min {
            Verdict::Lost
        } else if found > self.max {
            Verdict::Duplicated
        } else {
            self.min = found;
            Verdict::Correct
        }
    }
}

/// Builds the value for write `number` of a key. Its length is `bytes`, but at least [`HEAD_BYTES`].
pub(super) fn value_of(key: u64, number: u64, bytes: usize) -> Vec<u8> {
    let mut value = Vec::with_capacity(bytes.max(HEAD_BYTES) + 8);
    value.extend_from_slice(&key.to_be_bytes());
    value.extend_from_slice(&number.to_be_bytes());
    let mut random = fastrand::Rng::with_seed(key.rotate_left(32) ^ number);
    while value.len() < bytes {
        value.extend_from_slice(&random.u64(..).to_be_bytes());
    }
    value.truncate(bytes.max(HEAD_BYTES));
    value
}

/// Returns the number of the write that produced `value`, or `None` if no write could have produced it.
pub(super) fn number_of(key: u64, value: &[u8], bytes: usize) -> Option<u64> {
    let number = value.get(8..HEAD_BYTES)?.try_into().ok().map(u64::from_be_bytes)?;
    (value == value_of(key, number, bytes)).then_some(number)
}

/// Counts of incorrect reads by kind.
#[derive(Clone, Debug, Default)]
pub(super) struct Anomalies {
    pub(super) lost: u64,
    pub(super) duplicated: u64,
    pub(super) wrong: u64,
    /// Descriptions of the first few incorrect reads.
    pub(super) examples: Vec<String>,
}

const MAX_EXAMPLES: usize = 10;

impl Anomalies {
    pub(super) fn note(&mut self, verdict: Verdict, what: impl FnOnce() -> String) {
        match verdict {
            Verdict::Correct => return,
            Verdict::Lost => self.lost += 1,
            Verdict::Duplicated => self.duplicated += 1,
            Verdict::Wrong => self.wrong += 1,
        }
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(format!("{verdict:?}: {}", what()));
        }
    }

    pub(super) fn is_none(&self) -> bool {
        self.lost == 0 && self.duplicated == 0 && self.wrong == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn register_must_hold_the_last_acknowledged_or_a_later_indeterminate_write() {
        let mut register = Register::default();
        assert_eq!(register.check(None), Verdict::Correct);
        let first = register.begin();
        register.acknowledged(first);
        let unknown = register.begin();
        register.record_unknown(unknown);
        let rejected = register.begin();
        assert_eq!((first, unknown, rejected), (1, 2, 3));
        assert_eq!(register.check(Some(first)), Verdict::Correct);
        assert_eq!(register.check(Some(rejected)), Verdict::Wrong);
        assert_eq!(register.check(None), Verdict::Lost);
        assert_eq!(register.check(Some(unknown)), Verdict::Correct);
        assert_eq!(
            register.check(Some(first)),
            Verdict::Lost,
            "the indeterminate write was already observed"
        );
        assert_eq!(register.check(Some(unknown)), Verdict::Correct);
        let next = register.begin();
        register.acknowledged(next);
        assert_eq!(register.check(Some(next)), Verdict::Correct);
        assert_eq!(register.check(Some(unknown)), Verdict::Lost, "a later write was acknowledged");
    }

    #[test]
    fn reading_an_indeterminate_write_rules_out_only_earlier_writes() {
        let mut register = Register::default();
        for _ in 0..3 {
            let number = register.begin();
            register.record_unknown(number);
        }
        assert_eq!(register.check(Some(2)), Verdict::Correct);
        assert_eq!(register.check(Some(1)), Verdict::Lost);
        assert_eq!(register.check(None), Verdict::Lost);
        assert_eq!(register.check(Some(3)), Verdict::Correct);
        assert_eq!(register.check(Some(2)), Verdict::Lost);
    }

    #[test]
    fn counter_model_detects_lost_and_duplicate_increments() {
        let mut counter = Counter::default();
        assert_eq!(counter.acknowledged(1), Verdict::Correct);
        assert_eq!(counter.check(Some(1)), Verdict::Correct);
        assert_eq!(counter.check(Some(2)), Verdict::Duplicated);
        assert_eq!(counter.check(None), Verdict::Lost);
        counter.record_unknown();
        assert_eq!(counter.check(Some(1)), Verdict::Correct);
        assert_eq!(counter.check(Some(2)), Verdict::Correct);
        assert_eq!(
            counter.check(Some(1)),
            Verdict::Lost,
            "the indeterminate increment was already observed"
        );
        assert_eq!(counter.acknowledged(3), Verdict::Correct, "the pending increment was applied");
        assert_eq!(counter.check(Some(2)), Verdict::Lost);
        assert_eq!(counter.acknowledged(5), Verdict::Duplicated);
        assert_eq!(counter.acknowledged(5), Verdict::Lost);
    }

    #[test]
    fn value_identifies_the_write_that_produced_it_unless_corrupted() {
        for bytes in [16, 24, 100] {
            let value = value_of(7, 9, bytes);
            assert_eq!(value.len(), bytes);
            assert_eq!(number_of(7, &value, bytes), Some(9));
            assert_eq!(number_of(8, &value, bytes), None, "the value belongs to another key");
            assert_eq!(number_of(7, &value[..bytes - 1], bytes), None);
            for at in 0..bytes {
                let mut other = value.clone();
                other[at] ^= 1;
                let is_other_write = bytes == HEAD_BYTES && at >= 8;
                assert_eq!(number_of(7, &other, bytes).is_some(), is_other_write, "{bytes} {at}");
            }
        }
    }

    #[test]
    fn anomalies_are_counted_by_kind() {
        let mut anomalies = Anomalies::default();
        anomalies.note(Verdict::Correct, || panic!("a correct read needs no description"));
        assert!(anomalies.is_none());
        for verdict in [Verdict::Lost, Verdict::Lost, Verdict::Duplicated, Verdict::Wrong] {
            anomalies.note(verdict, || "a key".to_owned());
        }
        assert_eq!((anomalies.lost, anomalies.duplicated, anomalies.wrong), (2, 1, 1));
        assert_eq!(anomalies.examples[0], "Lost: a key");
        assert!(!anomalies.is_none());
    }
}
