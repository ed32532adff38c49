//! The rules about prefixes that are full or nearly full.
//!
//! Invariant: a quota concerns one application, and not the cluster. Its findings name no node and leave the verdict
//! unchanged, so they delay no restart and no scaling.

use annulus_proto::v1;
use annulus_text::units::human_bytes;

use crate::finding::Finding;
use crate::sample::{Sample, percent};
use crate::text::commas;

const NEAR_LIMIT_PERCENT: u64 = 90;

pub fn check(sample: &Sample) -> Vec<Finding> {
    sample.diagnostics.quotas.iter().filter_map(finding).collect()
}

/// Names the prefixes with a limit whose figures are too incomplete to rule out a finding.
pub fn skipped(sample: &Sample) -> Option<String> {
    let quotas = sample.diagnostics.quotas.iter();
    let unknown = quotas.filter(|usage| !usage.is_complete && finding(usage).is_none());
    let limited = unknown.filter_map(|usage| usage.quota.as_ref()).filter(|it| it.has_limit());
    let names = commas(limited.map(name));
    (!names.is_empty()).then(|| {
        format!("usage of {names} (still being counted, or the manager or a group does not report)")
    })
}

/// A backtick would start a command in the text of a finding.
fn name(quota: &v1::Quota) -> String {
    format!("\"{}\"", quota.label().replace('`', "\\x60"))
}

fn finding(usage: &v1::QuotaUsage) -> Option<Finding> {
    let quota = usage.quota.as_ref()?;
    let bytes = quota.max_bytes.map(|limit| {
        let figures = format!("{} of {}", human_bytes(usage.bytes), human_bytes(limit));
        (percent(usage.bytes, limit), figures)
    });
    let keys = quota
        .max_keys
        .map(|limit| (percent(usage.keys, limit), format!("{} of {limit} keys", usage.keys)));
    let (used_percent, figures) = bytes.max(keys)?;
    let name = name(quota);
    let holds = format!("it holds {figures} ({used_percent}%)");
    let make_room = "Delete keys under the prefix, or raise its limit with `kvctl quota set`.";
    let (check, problem, action) = match (usage.is_full, quota.evict) {
        (true, true) => (
            "quota-full",
            format!("The cache {name} refuses writes, because eviction cannot keep up: {holds}."),
            "Write less to it, delete its leased keys, or raise its limit with `kvctl quota set`.",
        ),
        (true, false) => (
            "quota-full",
            format!("The prefix {name} is full and refuses writes: {holds}."),
            make_room,
        ),
        (false, false) if used_percent >= NEAR_LIMIT_PERCENT => {
            ("quota-near-limit", format!("The prefix {name} is nearly full: {holds}."), make_room)
        }
        (false, _) => return None,
    };
    Some(Finding::new(check, None, problem, action))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{evidence, summary};
    use crate::{Evidence, Verdict, diagnose};

    fn using(keys: u64, evict: bool, is_full: bool) -> Evidence {
        let (max_bytes, max_keys) = (Some(1 << 20), Some(100));
        let quota = Some(v1::Quota { prefix: "a`\n".into(), max_bytes, max_keys, evict });
        let usage = v1::QuotaUsage { quota, keys, bytes: 9, is_complete: true, is_full };
        evidence(3, |it| it.diagnostics.quotas = vec![usage.clone()])
    }

    #[test]
    fn prefix_is_reported_from_ninety_percent_and_a_cache_only_if_it_refuses_writes() {
        for (keys, evict, is_full, expected) in [
            (89, false, false, ""),
            (90, false, false, "quota-near-limit"),
            (100, false, true, "quota-full"),
            (500, true, false, ""),
            (125, true, true, "quota-full"),
        ] {
            assert_eq!(summary(&using(keys, evict, is_full)), expected, "{keys}");
        }
    }

    #[test]
    fn prefix_that_has_just_filled_up_does_not_make_the_cluster_wait() {
        let mut evidence = using(101, false, true);
        evidence.samples[0].diagnostics.quotas.clear();
        assert!(evidence.is_conclusive() && !evidence.has_new_problem());
        let report = diagnose(&evidence).unwrap();
        assert_eq!(report.verdict, Verdict::Healthy);
        let expected =
            r#"The prefix "a\x60\n" is full and refuses writes: it holds 101 of 100 keys (101%)."#;
        assert_eq!(report.findings[0].problem, expected);
    }

    #[test]
    fn incomplete_usage_is_a_skipped_check() {
        let mut evidence = using(0, false, false);
        let is_skipped = |evidence: &Evidence| {
            diagnose(evidence).unwrap().skipped.iter().any(|it| it.starts_with("usage of \"a"))
        };
        assert!(!is_skipped(&evidence));
        evidence.samples[3].diagnostics.quotas[0].is_complete = false;
        assert!(is_skipped(&evidence));
    }
}
