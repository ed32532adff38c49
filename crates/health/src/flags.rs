//! Compares the zone and weight that a node was started with to the manager's record of the node.
//!
//! The record always applies, because a stale flag must not overrule `kvctl node zone` or `kvctl node weight`. A flag
//! with its default value is ignored, because the operator may not have set it.

use annulus_proto::v1;

use crate::finding::{Advice, Finding};
use crate::sample::Sample;
use crate::text::shell_quote;

/// In hundredths, like all weights.
const DEFAULT_WEIGHT: u32 = 100;
const APPLY: &str = "then `kvctl rebalance plan`, and `kvctl rebalance apply` with the plan's id. \
    Otherwise correct the node's configuration and restart it.";

/// Reports a node whose `--zone` is not its recorded zone.
#[must_use]
pub fn zone_differs(id: u32, flag: &str, recorded: &str) -> Option<Finding> {
    if flag.is_empty() || flag == recorded {
        return None;
    }
    let recorded = match recorded {
        "" => "no zone".to_owned(),
        zone => format!("the zone {zone:?}"),
    };
    let problem = format!(
        "Node {id} was started with the zone {flag:?}, but replicas are placed as if it had {recorded}."
    );
    let separator = if flag.starts_with('-') { "-- " } else { "" };
    let action = format!(
        "If {flag:?} is right, run `kvctl node zone {id} {separator}{}`, {APPLY}",
        shell_quote(flag)
    );
    Some(Finding::new("zone-differs", Some(id), problem, action))
}

/// Reports a node whose `--weight` is not its recorded weight.
#[must_use]
pub fn weight_differs(id: u32, flag: u32, recorded: u32) -> Option<Advice> {
    if flag == DEFAULT_WEIGHT || flag == recorded {
        return None;
    }
    let flag = f64::from(flag) / 100.0;
    let recorded = f64::from(recorded) / 100.0;
    let reason = format!(
        "Node {id} was started with the weight {flag}, but its recorded weight of {recorded} applies."
    );
    let action = format!("If {flag} is right, run `kvctl node weight {id} {flag}`, {APPLY}");
    Some(Advice { kind: "weight-differs", node: Some(id), reasons: vec![reason], action })
}

pub fn check(sample: &Sample) -> Vec<Finding> {
    with_records(sample)
        .filter_map(|(own, record)| zone_differs(own.id, &own.zone, &record.zone))
        .collect()
}

pub fn advise(sample: &Sample) -> Vec<Advice> {
    with_records(sample)
        .filter_map(|(own, record)| weight_differs(own.id, own.weight, record.weight))
        .collect()
}

/// Pairs each responding node's own values with its record.
fn with_records(sample: &Sample) -> impl Iterator<Item = (&v1::NodeInfo, &v1::NodeInfo)> {
    sample.all_reported().filter_map(|(id, node)| {
        let record = sample.members().find(|record| record.id == id)?;
        Some((node.info.as_ref()?, record))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{evidence, summary};
    use crate::{Verdict, diagnose};

    #[test]
    fn differing_flags_are_reported_in_a_healthy_cluster() {
        let evidence = evidence(3, |sample| {
            let own = sample.status.nodes[2].info.as_mut().unwrap();
            own.zone = "east".to_owned();
            own.weight = 250;
        });
        assert_eq!(summary(&evidence), "zone-differs 3, weight-differs 3");
        let report = diagnose(&evidence).unwrap();
        assert_eq!(report.verdict, Verdict::Healthy);
        assert!(report.findings[0].action.contains("`kvctl node zone 3 east`"));
        assert!(report.advice[0].action.contains("`kvctl node weight 3 2.5`"));
    }

    #[test]
    fn default_and_equal_flags_are_ignored() {
        assert!(zone_differs(1, "", "east").is_none());
        assert!(zone_differs(1, "east", "east").is_none());
        assert!(weight_differs(1, 100, 50).is_none());
        assert!(weight_differs(1, 50, 50).is_none());
    }

    #[test]
    fn command_can_be_pasted_into_a_shell() {
        for (zone, arguments) in [("a'$b", r"'a'\''$b'"), ("-a", "-- -a")] {
            let action = zone_differs(1, zone, "east").unwrap().action;
            assert!(action.contains(&format!("`kvctl node zone 1 {arguments}`")), "{action}");
        }
    }
}
