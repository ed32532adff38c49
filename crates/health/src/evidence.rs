//! The samples of a cluster, and the decision whether they are enough.
//!
//! A quick check adds samples with [`Evidence::push`] until [`Evidence::is_conclusive`], with [`PAUSES`] between them.
//! An idle, healthy cluster needs one sample, and a problem that may be brief needs a second of them.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::Error;

use crate::capacity::busy_nodes;
use crate::cluster::{Baseline, Cluster};
use crate::finding::Finding;
use crate::groups::GRACE;
use crate::sample::Sample;
use crate::{
    clocks, corruption, data, groups, links, nodes, overload, panics, setup, slowness, transactions,
};

/// The pauses before the further samples of a quick check. The first three add up to the grace period.
pub const PAUSES: [Duration; 5] = [
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_millis(600),
    Duration::from_millis(500),
    Duration::from_millis(500),
];
/// An older sample does not show that a problem has lasted, because it may have gone and come back.
const MAX_GAP: Duration = Duration::from_secs(3);
/// The bounds of the period over which rates are measured.
const MIN_RATE_PERIOD: Duration = Duration::from_secs(3);
const MAX_RATE_PERIOD: Duration = Duration::from_secs(30);

/// Everything that an observer has learned about the cluster.
#[derive(Debug, Default)]
pub struct Evidence {
    /// A problem counts only if all of these show it. Oldest first.
    pub samples: Vec<Sample>,
    /// Samples from before `samples`, which serve only to measure rates. Oldest first.
    pub older: Vec<Sample>,
    /// A new rebalance plan. `None` while moves, splits or merges are running or due, or without a manager.
    pub plan: Option<v1::RebalancePlan>,
    pub upgrade: Option<v1::UpgradeStatus>,
    /// Needed only for advice on the shard count and on uneven sizes and loads.
    pub growth: Option<v1::GrowthStatus>,
    /// Needed only for advice on listings without a tag.
    pub listings: Vec<v1::HotListing>,
}

impl Evidence {
    /// Adds a sample, and keeps only those that are needed to cover the last second and to measure rates.
    pub fn push(&mut self, sample: Sample) {
        let age = |earlier: &Sample| sample.since(earlier);
        let first = self.samples.iter().rposition(|it| age(it) >= GRACE).unwrap_or(0);
        let stale = self.samples.iter().filter(|it| age(it) > MAX_GAP).count();
        self.older.extend(self.samples.drain(..first.max(stale)));
        let first = self.older.iter().rposition(|it| age(it) >= MIN_RATE_PERIOD).unwrap_or(0);
        self.older.drain(..first);
        self.older.retain(|it| age(it) <= MAX_RATE_PERIOD);
        self.samples.push(sample);
    }

    /// Whether every problem in the latest sample is certain, so that another sample would tell nothing new.
    #[must_use]
    pub fn is_conclusive(&self) -> bool {
        let (Some(first), Some(last)) = (self.samples.first(), self.samples.last()) else {
            return false;
        };
        let (Ok(cluster), Ok((lasting, recent))) = (self.cluster(), self.findings()) else {
            return true;
        };
        let missed_manager = self.overview().is_none() && cluster.has_manager_leader();
        let must_watch = missed_manager || lasting.iter().any(|finding| finding.can_be_brief);
        recent.is_empty() && (!must_watch || last.since(first) >= GRACE)
    }

    /// Whether the latest sample shows a problem that has not lasted long enough to count.
    #[must_use]
    pub fn has_new_problem(&self) -> bool {
        self.findings().is_ok_and(|(_, recent)| !recent.is_empty())
    }

    /// Whether a node has more work than it can finish. Every further request to the cluster may then be slow.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        !overload::check(self).is_empty() || !overload::busy_and_failing(self).is_empty()
    }

    /// The latest sample, indexed. Fails with `NotReady` if there is no cluster yet.
    pub fn cluster(&self) -> Result<Cluster<'_>, Error> {
        let last = self.samples.last().ok_or_else(|| Error::not_ready("no node has responded"))?;
        self.cluster_at(last)
    }

    /// Whether the manager responded and had no moves, so that a rebalance plan is worth asking for.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let mut overviews = self.samples.iter().filter_map(|it| it.status.overview.as_ref());
        self.overview().is_some() && overviews.all(|overview| overview.moves.is_empty())
    }

    /// The latest reply of the manager.
    #[must_use]
    pub fn overview(&self) -> Option<&v1::OverviewReply> {
        self.samples.iter().rev().find_map(|sample| sample.status.overview.as_ref())
    }

    /// The sample since which rates are measured, if one is old enough.
    pub(crate) fn rate_start(&self) -> Option<&Sample> {
        let (last, first) = (self.samples.last()?, self.older.first().or(self.samples.first())?);
        (last.since(first) >= MIN_RATE_PERIOD).then_some(first)
    }

    /// The problems that have lasted, and those in the latest sample that an earlier one does not show.
    pub(crate) fn findings(&self) -> Result<(Vec<Finding>, Vec<Finding>), Error> {
        let is_overloaded = self.is_overloaded();
        let period = self.rate_start().zip(self.samples.last());
        let busy = period.map(|(first, last)| busy_nodes(first, last)).unwrap_or_default();
        let check = |sample| {
            let cluster = self.cluster_at(sample)?;
            let mut groups = groups::check(sample, &cluster);
            if is_overloaded {
                groups::doubt_unseen_leaders(sample, &cluster, &mut groups);
            }
            panics::advise_restart(sample, &cluster, &mut groups);
            let data = data::check(sample, &cluster);
            let transactions = transactions::check(sample);
            let (nodes, setup) = (nodes::check(sample, &cluster, &busy), setup::check(sample));
            let corruption = corruption::check(sample, &cluster);
            let links = links::check(sample, &cluster);
            Ok([groups, data, corruption, transactions, links, nodes, clocks::check(sample), setup]
                .concat())
        };
        let mut seen = self.samples.iter().map(check).collect::<Result<Vec<_>, Error>>()?;
        let latest = seen.pop().unwrap_or_default();
        let (lasting, recent): (Vec<_>, Vec<_>) = latest.into_iter().partition(|finding| {
            !finding.is_new
                && seen.iter().all(|earlier| earlier.iter().any(|it| it.is_same_problem(finding)))
        });
        Ok(([self.self_reported()?, lasting].concat(), recent))
    }

    /// A node that is slow or keeps crashing may miss any sample, so its newest reply decides.
    fn self_reported(&self) -> Result<Vec<Finding>, Error> {
        let mut findings = Vec::new();
        let mut judged = BTreeSet::new();
        for sample in self.samples.iter().rev() {
            let cluster = self.cluster_at(sample)?;
            for (id, node) in sample.all_measured() {
                if judged.insert(id) {
                    findings.extend(slowness::slow_node(sample, &cluster, id, node));
                    findings.extend(nodes::crashes(id, node));
                    findings.extend(overload::slowed_by_compaction(id, node));
                }
            }
        }
        Ok(findings)
    }

    /// Measures lag against the latest sample that is a second older, or else against the first.
    fn cluster_at<'a>(&'a self, sample: &'a Sample) -> Result<Cluster<'a>, Error> {
        let earlier = self.samples.iter().rfind(|it| sample.since(it) >= GRACE);
        let baseline = Baseline::of(&earlier.or(self.samples.first()).unwrap_or(sample).status);
        Cluster::since(&sample.status, &baseline)
    }
}
