//! Set checker: several clients add unique elements, and the final contents must match.
//!
//! A *collection* is either a shared list that clients append to by compare-and-swap, or all the keys that hold one
//! element each. A list has many writers, so its order is checked against real time: an element must precede every
//! element that was sent after its acknowledgement.
//!
//! - An acknowledged element must appear exactly once.
//! - An element with an unknown outcome (W4) may appear at most once. It may have been applied late, so it only has to
//!   follow the elements that were acknowledged before it was sent.
//! - An element that failed or was never sent must be absent.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::acknowledged::{Finding, Findings};
use crate::journal::{Completion, Entry};

/// Adds an element to a collection. Each element is added only once per run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Add {
    pub collection: String,
    pub element: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub collection: String,
    pub elements: Vec<u64>,
    /// Whether `elements` is in insertion order.
    pub is_ordered: bool,
}

/// Compares the final contents `found` with the recorded `adds`.
pub fn check(adds: &[Entry<Add, ()>], found: &[Found]) -> Result<(), Findings> {
    let mut findings = Vec::new();
    let mut sent: BTreeMap<(&str, u64), &Entry<Add, ()>> = BTreeMap::new();
    for add in adds {
        let Add { collection, element } = &add.call;
        if sent.insert((collection.as_str(), *element), add).is_some() {
            let (key, value) = (collection.clone(), element.to_string());
            findings.push(Finding::Ambiguous { key, value });
        }
    }
    let mut seen: BTreeSet<(&str, u64)> = BTreeSet::new();
    for collection in found {
        check_one(collection, &sent, &mut seen, &mut findings);
    }
    for (send_index, add) in &sent {
        if add.response().is_some() && !seen.contains(send_index) {
            let (key, value) = (send_index.0.to_owned(), send_index.1.to_string());
            findings.push(Finding::Lost { key, value });
        }
    }
    Findings::verdict(findings)
}

fn check_one<'a>(
    found: &'a Found,
    sent: &BTreeMap<(&str, u64), &Entry<Add, ()>>,
    seen: &mut BTreeSet<(&'a str, u64)>,
    findings: &mut Vec<Finding>,
) {
    // The most recently sent element seen so far.
    let mut newest: Option<&Entry<Add, ()>> = None;
    for &element in &found.elements {
        let send_index = (found.collection.as_str(), element);
        let (key, value) = (found.collection.clone(), element.to_string());
        let Some(&add) = sent.get(&send_index) else {
            findings.push(Finding::NeverSent { key, value });
            continue;
        };
        if !seen.insert(send_index) {
            findings.push(Finding::Repeated { key, value });
            continue;
        }
        if add.end == Completion::Failed {
            findings.push(Finding::Resurrected { key, value });
        } else if let (Some(newest), Some((_, done_us))) = (newest, add.response())
            && found.is_ordered
            && newest.invoked_us > done_us
        {
            let by = newest.call.element.to_string();
            findings.push(Finding::Overtaken { key, value, by });
        }
        if newest.is_none_or(|newest| newest.invoked_us < add.invoked_us) {
            newest = Some(add);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(
        element: u64,
        end: Completion<()>,
        invoked_us: u64,
        completed_us: u64,
    ) -> Entry<Add, ()> {
        let call = Add { collection: "list".to_owned(), element };
        Entry { process: 1, call, invoked_us, completed_us: Some(completed_us), end }
    }

    /// Adds of the elements 1 to 5: 1 and 2 are concurrent, 3 has an unknown outcome, 4 failed, and 5 is last.
    fn sent() -> Vec<Entry<Add, ()>> {
        vec![
            add(1, Completion::Ok(()), 0, 10),
            add(2, Completion::Ok(()), 5, 15),
            add(3, Completion::Unknown, 16, 20),
            add(4, Completion::Failed, 17, 21),
            add(5, Completion::Ok(()), 30, 40),
        ]
    }

    fn run_checker(elements: &[u64], is_ordered: bool) -> Vec<String> {
        let elements = elements.to_vec();
        let found = Found { collection: "list".to_owned(), elements, is_ordered };
        match check(&sent(), &[found]) {
            Ok(()) => Vec::new(),
            Err(Findings(findings)) => findings
                .iter()
                .map(|finding| finding.to_string().replacen("\"list\": ", "", 1))
                .collect(),
        }
    }

    #[test]
    fn valid_final_contents_are_accepted() {
        for good in [vec![1, 2, 5], vec![2, 1, 5], vec![1, 2, 3, 5], vec![1, 2, 5, 3]] {
            assert_eq!(run_checker(&good, true), [""; 0], "{good:?}");
        }
        assert_eq!(
            run_checker(&[5, 2, 1], false),
            [""; 0],
            "an unordered collection accepts any order"
        );
    }

    #[test]
    fn lost_duplicate_unexpected_and_reordered_elements_are_reported() {
        for (bad, expected) in [
            (vec![1, 5], "acknowledged \"2\" is lost"),
            (vec![1, 2, 2, 5], "\"2\" appears twice"),
            (vec![1, 2, 3, 3, 5], "\"3\" appears twice"),
            (vec![1, 2, 4, 5], "\"4\" is present but was reported as not applied"),
            (vec![1, 2, 5, 9], "\"9\" is present but was never sent"),
            (vec![1, 5, 2], "\"2\" appears after \"5\", which was sent later"),
            (vec![1, 3, 2, 5], "\"2\" appears after \"3\", which was sent later"),
        ] {
            assert_eq!(run_checker(&bad, true), [expected], "{bad:?}");
        }
    }

    #[test]
    fn missing_and_unexpected_collections_are_reported() {
        let Err(Findings(findings)) = check(&sent(), &[]) else { panic!("expected lost elements") };
        assert_eq!(findings.len(), 3);
        let other = Found { collection: "other".to_owned(), elements: vec![1], is_ordered: true };
        let Err(Findings(findings)) = check(&[], &[other]) else {
            panic!("expected an element that was never sent")
        };
        assert!(matches!(findings[..], [Finding::NeverSent { .. }]), "{findings:?}");
    }

    #[test]
    fn element_added_twice_fails_the_check() {
        let twice = [add(1, Completion::Ok(()), 0, 1), add(1, Completion::Ok(()), 2, 3)];
        let found = Found { collection: "list".to_owned(), elements: vec![1], is_ordered: true };
        let Err(Findings(findings)) = check(&twice, &[found]) else {
            panic!("expected a finding for the duplicate add")
        };
        assert!(matches!(findings[..], [Finding::Ambiguous { .. }]), "{findings:?}");
    }
}
