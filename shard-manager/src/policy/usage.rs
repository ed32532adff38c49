//! Adds up the usage of each quota's prefix from the figures that group leaders report per shard. Pure.
//!
//! The figures live in the memory of the manager's leader. A new leader collects them within a heartbeat interval.
//!
//! # Invariants
//!
//! - A total counts each shard at most once, whichever group reports it, so splits and merges need no special case.
//! - A shard that stops reporting keeps its last figure, and makes the total incomplete.
//! - Figures are kept only for the prefixes of the stored policy and the shards of the table.

use std::collections::BTreeMap;

use annulus_proto::v1;
use bytes::Bytes;

use crate::policy::observed::REPORT_TTL_MS;
use crate::stored::state::quotas_of;

/// The usage of one prefix in one shard.
#[derive(Clone, Copy, Debug)]
struct Figure {
    /// The shard's epoch and revision, which order its figures.
    position: (u64, u64),
    keys: u64,
    bytes: u64,
    is_counted: bool,
    is_behind: bool,
    at_ms: u64,
}

/// The newest figures of each prefix, indexed by shard id, which is the slice number.
#[derive(Debug, Default)]
pub(crate) struct Usage(BTreeMap<Bytes, Vec<Option<Figure>>>);

impl Usage {
    /// Records the reports of one heartbeat at `now_ms` on the monotonic clock, and returns the total of every quota.
    pub(crate) fn record(
        &mut self,
        state: &v1::ManagerState,
        reports: &[v1::GroupReport],
        now_ms: u64,
    ) -> Vec<v1::QuotaTotal> {
        let quotas = quotas_of(state);
        self.0.retain(|prefix, _| quotas.iter().any(|quota| quota.prefix == *prefix));
        for quota in quotas {
            self.0.entry(quota.prefix.clone()).or_insert_with(|| vec![None; state.shards.len()]);
        }
        for group in reports.iter().filter_map(|report| report.usage.as_ref()) {
            for reported in &group.prefixes {
                if let Some(figures) = self.0.get_mut(&reported.prefix) {
                    update(figures, group, reported, now_ms);
                }
            }
        }
        quotas.iter().map(|quota| self.total(&quota.prefix, now_ms)).collect()
    }

    /// The total of a prefix. It is zero and incomplete if the prefix has no figures.
    pub(crate) fn total(&self, prefix: &Bytes, now_ms: u64) -> v1::QuotaTotal {
        let mut total = v1::QuotaTotal { prefix: prefix.clone(), ..Default::default() };
        let Some(figures) = self.0.get(prefix) else { return total };
        let mut complete = 0;
        for figure in figures.iter().flatten() {
            let is_fresh = now_ms.saturating_sub(figure.at_ms) <= REPORT_TTL_MS;
            total.keys = total.keys.saturating_add(figure.keys);
            total.bytes = total.bytes.saturating_add(figure.bytes);
            total.is_behind |= is_fresh && figure.is_behind;
            complete += usize::from(is_fresh && figure.is_counted);
        }
        total.is_complete = complete == figures.len();
        total
    }
}

/// Stores the figures of a report that are not older than the known ones. A shard that lacks a figure is skipped.
fn update(
    figures: &mut [Option<Figure>],
    group: &v1::GroupUsage,
    reported: &v1::PrefixUsage,
    at_ms: u64,
) {
    let positions = group.epochs.iter().copied().zip(group.revisions.iter().copied());
    let amounts = reported.keys.iter().copied().zip(reported.bytes.iter().copied());
    for ((shard, position), (keys, bytes)) in group.shards.iter().zip(positions).zip(amounts) {
        let Some(known) = usize::try_from(*shard).ok().and_then(|at| figures.get_mut(at)) else {
            continue;
        };
        if known.is_none_or(|known| known.position <= position) {
            let (is_counted, is_behind) = (!reported.counting.contains(shard), reported.is_behind);
            *known = Some(Figure { position, keys, bytes, is_counted, is_behind, at_ms });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    const PREFIX: &[u8] = b"a/";

    /// A cluster of two shards with one quota.
    fn cluster() -> v1::ManagerState {
        let mut state = from_plan(&v1::Plan { shards: 2, lanes: 1, ..plan_of(1) }).unwrap();
        let quotas = vec![v1::Quota { prefix: PREFIX.into(), ..Default::default() }];
        state.auth = Some(v1::AuthPolicy { quotas, ..Default::default() });
        state
    }

    /// The report of a group whose shards are all at `position`, each with `keys` keys of 10 bytes.
    fn report(shards: &[u64], position: (u64, u64), keys: u64) -> v1::GroupReport {
        let each = |value| vec![value; shards.len()];
        let (prefix, keys, bytes) = (PREFIX.into(), each(keys), each(10 * keys));
        let usage = v1::GroupUsage {
            shards: shards.to_vec(),
            epochs: each(position.0),
            revisions: each(position.1),
            prefixes: vec![v1::PrefixUsage { prefix, keys, bytes, ..Default::default() }],
        };
        v1::GroupReport { usage: Some(usage), ..Default::default() }
    }

    #[test]
    fn each_shard_counts_once_with_its_newest_figure() {
        let (state, mut usage) = (cluster(), Usage::default());
        let mut keys_after = |report, now_ms| {
            let total = usage.record(&state, &[report], now_ms).remove(0);
            assert_eq!(total.bytes, 10 * total.keys);
            (total.keys, total.is_complete)
        };
        assert_eq!(keys_after(report(&[0], (1, 5), 3), 0), (3, false));
        assert_eq!(keys_after(report(&[0, 1], (1, 5), 4), 0), (8, true));
        // A split gives shard 1 to a child, and the parent's earlier report arrives late.
        assert_eq!(keys_after(report(&[1], (2, 5), 6), 0), (10, true));
        assert_eq!(keys_after(report(&[0, 1], (1, 4), 1), 0), (10, true));
        // Shard 0 falls silent, while shard 1 still changes the total.
        assert_eq!(keys_after(report(&[1], (2, 9), 7), REPORT_TTL_MS + 1), (11, false));
        assert_eq!(keys_after(report(&[2, u64::MAX], (9, 9), 7), REPORT_TTL_MS + 1), (11, false));
    }

    #[test]
    fn flags_follow_fresh_reports_and_a_removed_quota_is_forgotten() {
        let (state, mut usage) = (cluster(), Usage::default());
        let mut behind = report(&[0, 1], (1, 1), 2);
        let prefix = &mut behind.usage.as_mut().unwrap().prefixes[0];
        (prefix.counting, prefix.is_behind) = (vec![1], true);
        let total = usage.record(&state, std::slice::from_ref(&behind), 0).remove(0);
        assert_eq!((total.keys, total.is_complete, total.is_behind), (4, false, true));
        assert!(!usage.total(&total.prefix, REPORT_TTL_MS + 1).is_behind);

        let without = v1::ManagerState { auth: None, ..state.clone() };
        assert!(usage.record(&without, &[behind], 0).is_empty());
        assert_eq!(usage.record(&state, &[], 0)[0].keys, 0);
    }
}
