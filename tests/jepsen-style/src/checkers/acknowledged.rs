//! Durability checker: every acknowledged write survives the faults, and nothing else appears.
//!
//! Every key is written once, so the final state can be compared with the writes directly, without a search.
//!
//! - An acknowledged write must be present with its value.
//! - A write with an unknown outcome (W4) may be present or absent.
//! - A rejected write (definitely not applied) must be absent, and so must any value that was never sent.
//!
//! The checker reports all findings, because the pattern of losses helps to locate the bug. A workload that sends the
//! same write twice fails the check too.

use std::collections::BTreeMap;
use std::fmt;

const MAX_SHOWN: usize = 20;

/// The outcome of a write, as the client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOutcome {
    Acknowledged,
    /// The write may or may not have been applied.
    Unknown,
    /// The write was definitely not applied.
    Rejected,
}

/// A difference between the writes and the final state. For a list, `value` is an element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// An acknowledged write is missing.
    Lost { key: String, value: String },
    /// The key holds a different value than was written.
    Altered { key: String, sent: String, found: String },
    /// A write is present although it was reported as not applied.
    Resurrected { key: String, value: String },
    /// A value is present that no client sent.
    NeverSent { key: String, value: String },
    /// An element appears more than once.
    Repeated { key: String, value: String },
    /// Element `value` appears after element `by`, although `value` was acknowledged before `by` was sent.
    Overtaken { key: String, value: String, by: String },
    /// The workload sent the same write twice, which is a bug in the workload.
    Ambiguous { key: String, value: String },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost { key, value } => {
                write!(f, "{key:?}: acknowledged {value:?} is lost")
            }
            Self::Altered { key, sent, found } => {
                write!(f, "{key:?}: wrote {sent:?} but found {found:?}")
            }
            Self::Resurrected { key, value } => {
                write!(f, "{key:?}: {value:?} is present but was reported as not applied")
            }
            Self::NeverSent { key, value } => {
                write!(f, "{key:?}: {value:?} is present but was never sent")
            }
            Self::Repeated { key, value } => write!(f, "{key:?}: {value:?} appears twice"),
            Self::Overtaken { key, value, by } => {
                write!(f, "{key:?}: {value:?} appears after {by:?}, which was sent later")
            }
            Self::Ambiguous { key, value } => {
                write!(f, "{key:?}: the workload sent {value:?} twice, so the check is invalid")
            }
        }
    }
}

/// All findings of a failed check. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Findings(pub Vec<Finding>);

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} differences between the writes and the final state", self.0.len())?;
        for finding in self.0.iter().take(MAX_SHOWN) {
            write!(f, "\n  {finding}")?;
        }
        match self.0.len().saturating_sub(MAX_SHOWN) {
            0 => Ok(()),
            hidden => write!(f, "\n  and {hidden} more"),
        }
    }
}

impl std::error::Error for Findings {}

impl Findings {
    pub(super) fn verdict(findings: Vec<Finding>) -> Result<(), Self> {
        if findings.is_empty() { Ok(()) } else { Err(Self(findings)) }
    }
}

/// Compares the final state `found` with writes that each went to a distinct key.
pub fn check(
    acknowledged: &BTreeMap<String, String>,
    unknown: &BTreeMap<String, String>,
    rejected: &BTreeMap<String, String>,
    found: &BTreeMap<String, String>,
) -> Result<(), Findings> {
    let mut sent: BTreeMap<&str, (&str, WriteOutcome)> = BTreeMap::new();
    let mut findings = Vec::new();
    for (writes, outcome) in [
        (acknowledged, WriteOutcome::Acknowledged),
        (unknown, WriteOutcome::Unknown),
        (rejected, WriteOutcome::Rejected),
    ] {
        for (key, value) in writes {
            if sent.insert(key.as_str(), (value.as_str(), outcome)).is_some() {
                findings.push(Finding::Ambiguous { key: key.clone(), value: value.clone() });
            }
        }
    }
    for (key, (value, outcome)) in &sent {
        let (key, value) = ((*key).to_owned(), (*value).to_owned());
        match (found.get(&key), outcome) {
            (None, WriteOutcome::Acknowledged) => findings.push(Finding::Lost { key, value }),
            (None, WriteOutcome::Unknown | WriteOutcome::Rejected) => {}
            (Some(actual), WriteOutcome::Rejected) => {
                findings.push(Finding::Resurrected { key, value: actual.clone() });
            }
            (Some(actual), WriteOutcome::Acknowledged | WriteOutcome::Unknown) => {
                if *actual != value {
                    findings.push(Finding::Altered { key, sent: value, found: actual.clone() });
                }
            }
        }
    }
    for (key, value) in found {
        if !sent.contains_key(key.as_str()) {
            findings.push(Finding::NeverSent { key: key.clone(), value: value.clone() });
        }
    }
    Findings::verdict(findings)
}

#[cfg(test)]
mod tests {

    use super::*;

    const NO_FINDINGS: [Finding; 0] = [];

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// Checks `found` against three writes: `a` acknowledged, `b` unknown and `c` rejected.
    fn after_kills(found: &[(&str, &str)]) -> Vec<Finding> {
        let sent = [map(&[("a", "1")]), map(&[("b", "2")]), map(&[("c", "3")])];
        match check(&sent[0], &sent[1], &sent[2], &map(found)) {
            Ok(()) => Vec::new(),
            Err(Findings(findings)) => findings,
        }
    }

    #[test]
    fn write_with_an_unknown_outcome_may_be_present_or_missing() {
        assert_eq!(after_kills(&[("a", "1")]), NO_FINDINGS);
        assert_eq!(after_kills(&[("a", "1"), ("b", "2")]), NO_FINDINGS);
    }

    #[test]
    fn lost_altered_and_unexpected_keys_are_reported() {
        let (key, value) = ("a".to_owned(), "1".to_owned());
        assert_eq!(after_kills(&[]), [Finding::Lost { key, value }]);
        let altered = |key: &str, sent: &str| Finding::Altered {
            key: key.to_owned(),
            sent: sent.to_owned(),
            found: "9".to_owned(),
        };
        assert_eq!(after_kills(&[("a", "9"), ("b", "9")]), [altered("a", "1"), altered("b", "2")]);
        let value = "3".to_owned();
        assert_eq!(
            after_kills(&[("a", "1"), ("c", "3")]),
            [Finding::Resurrected { key: "c".to_owned(), value }]
        );
        let value = "4".to_owned();
        assert_eq!(
            after_kills(&[("a", "1"), ("d", "4")]),
            [Finding::NeverSent { key: "d".to_owned(), value }]
        );
    }

    #[test]
    fn key_recorded_with_two_outcomes_fails_the_check() {
        let one = map(&[("a", "1")]);
        let verdict = check(&one, &one, &BTreeMap::new(), &one);
        let ambiguous = Finding::Ambiguous { key: "a".to_owned(), value: "1".to_owned() };
        assert_eq!(verdict, Err(Findings(vec![ambiguous])));
    }

    #[test]
    fn long_report_is_truncated_and_counts_the_omitted_findings() {
        let found: BTreeMap<String, String> =
            (0..25).map(|number| (format!("{number:02}"), "x".to_owned())).collect();
        let none = BTreeMap::new();
        let text = check(&none, &none, &none, &found).unwrap_err().to_string();
        assert!(text.starts_with("25 differences"), "{text}");
        assert!(text.ends_with("and 5 more"), "{text}");
        assert_eq!(text.lines().count(), 22);
    }
}
