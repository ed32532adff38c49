//! Says when short listings without a tag keep a node busy.
//!
//! This is advice instead of a finding, because the listings work, and only other keys make them cheaper.

use std::collections::BTreeMap;

use annulus_proto::v1;
use annulus_text::encoding::Encoding;

use crate::finding::Advice;

/// The cores that the listings of all prefixes together must keep busy on one node.
const COSTLY_CORES: f64 = 0.25;

pub fn advise(listings: &[v1::HotListing]) -> Option<Advice> {
    let mut by_node = BTreeMap::<u32, Vec<(f64, &v1::HotListing)>>::new();
    for listing in listings {
        for part in &listing.nodes {
            by_node.entry(part.node).or_default().push((part.cores, listing));
        }
    }
    let reasons: Vec<_> = by_node.iter().filter_map(|(node, parts)| reason(*node, parts)).collect();
    if reasons.is_empty() {
        return None;
    }
    let action = "Give the keys that are listed together the same `{tag}`, or watch a prefix instead of polling it. \
        `kvctl hot` lists the prefixes, and docs/modelling.md#choose-tags-first explains the choice."
        .to_owned();
    Some(Advice { kind: "costly-listings", node: None, reasons, action })
}

fn reason(node: u32, parts: &[(f64, &v1::HotListing)]) -> Option<String> {
    let cores: f64 = parts.iter().map(|(cores, _)| cores).sum();
    if cores < COSTLY_CORES {
        return None;
    }
    let (_, costliest) = parts.iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
    let prefix = match costliest.prefix.as_deref() {
        None => "the prefix (hidden)".to_owned(),
        Some([]) => "no prefix".to_owned(),
        Some(prefix) => format!("the prefix `{}`", Encoding::Text.cell(prefix).0),
    };
    Some(format!(
        "Listings without a tag keep {cores:.2} cores busy on node {node}. The costliest have {prefix}, and run {:.1} \
            times per second.",
        costliest.listings_per_second
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::evidence;
    use crate::{Evidence, Verdict, diagnose};

    fn listing(prefix: Option<&'static str>, parts: &[(u32, f64)]) -> v1::HotListing {
        v1::HotListing {
            prefix: prefix.map(Into::into),
            listings_per_second: 20.0,
            cores: parts.iter().map(|(_, cores)| cores).sum(),
            nodes: parts.iter().map(|&(node, cores)| v1::NodeCores { node, cores }).collect(),
        }
    }

    #[test]
    fn quarter_of_a_core_on_one_node_gives_advice_and_leaves_the_cluster_healthy() {
        let spread = listing(Some("user:"), &[(1, 0.2), (2, 0.2), (3, 0.2)]);
        assert!(advise(std::slice::from_ref(&spread)).is_none());

        let listings = vec![spread, listing(Some("job/"), &[(2, 0.1)])];
        let report = diagnose(&Evidence { listings, ..evidence(3, |_| {}) }).unwrap();
        assert_eq!(report.verdict, Verdict::Healthy);
        assert_eq!(report.advice[0].kind, "costly-listings");
        assert_eq!(
            report.advice[0].reasons,
            [
                "Listings without a tag keep 0.30 cores busy on node 2. The costliest have the prefix `user:`, and run \
                20.0 times per second."
            ]
        );
    }

    #[test]
    fn prefix_may_be_hidden_or_empty_and_cannot_control_the_terminal() {
        for (prefix, shown) in [
            (None, "the prefix (hidden),"),
            (Some(""), "no prefix,"),
            (Some("a\nb/"), "`a\\nb/`"),
            (Some("\x1b[2J"), "`base64:G1sySg==`"),
        ] {
            let advice = advise(&[listing(prefix, &[(1, 0.25)])]).unwrap();
            assert!(advice.reasons[0].contains(shown), "{:?}", advice.reasons);
        }
    }
}
