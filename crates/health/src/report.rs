//! Applies all rules, and sums up the findings in a verdict and a headline.

use annulus_types::Error;
use serde::Serialize;

use crate::backup_log::BackupLog;
use crate::capacity;
use crate::cluster::Cluster;
use crate::evidence::Evidence;
use crate::finding::{Advice, Finding, Verdict};
use crate::forecast::Capacity;
use crate::sample::Sample;
use crate::storage::NodeStorage;
use crate::text::name_nodes;
use crate::{
    balance, clocks, data, flags, group_count, groups, nodes, overload, quotas, shard_count, space,
};

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub verdict: Verdict,
    /// The verdict with its reasons, in one line.
    #[serde(skip)]
    pub headline: String,
    /// Critical findings first.
    pub findings: Vec<Finding>,
    pub advice: Vec<Advice>,
    pub storage: Vec<NodeStorage>,
    pub capacity: Capacity,
    pub backup_log: BackupLog,
    /// The checks that could not run, with the reasons.
    pub skipped: Vec<String>,
}

/// Applies all rules. Fails with `NotReady` if there is no cluster yet.
pub fn diagnose(evidence: &Evidence) -> Result<Report, Error> {
    let cluster = evidence.cluster()?;
    let last = evidence.samples.last().expect("the cluster is that of the last sample");
    let (mut findings, recent) = evidence.findings()?;
    let verdict = findings.iter().map(|finding| finding.verdict).max().unwrap_or_default();
    // After a failure, the plan consists of repairs.
    let plan = evidence.plan.as_ref().filter(|_| verdict == Verdict::Healthy);
    findings.extend(plan.and_then(groups::pending_rebalance));
    findings.extend(evidence.upgrade.as_ref().and_then(nodes::unfinished_upgrade));
    findings.extend(quotas::check(last));
    let backup_log = BackupLog::of(&last.diagnostics);
    // A former source that has become a standby cannot continue its log.
    if !findings.iter().any(|finding| finding.check == "standby") {
        findings.extend(backup_log.finding());
    }
    let first = evidence.rate_start();
    findings.extend(first.into_iter().flat_map(|first| capacity::check(first, last)));
    // These nodes may have missed the first or the last sample.
    for busy in overload::busy_and_failing(evidence) {
        if !findings.iter().any(|other| other.check == busy.check && other.node == busy.node) {
            findings.push(busy);
        }
    }
    for overloaded in overload::check(evidence) {
        findings.retain(|other| other.check != "failing-requests" || other.node != overloaded.node);
        findings.push(overloaded);
    }
    crate::stranded::advise(last, &cluster, &mut findings);
    findings.sort_by_key(|finding| finding.severity);
    let forecast = Capacity::of(last);
    let measured = evidence.growth.as_ref().and_then(|growth| growth.balance.as_ref());
    let mut advice = first
        .map(|first| capacity::advise(first, last, &findings, &forecast, measured))
        .unwrap_or_default();
    advice.extend(evidence.growth.iter().flat_map(|it| shard_count::advise(last, &cluster, it)));
    if let Some(growth) = &evidence.growth {
        advice.extend(group_count::advise(last, &cluster, growth, evidence.plan.as_ref()));
    }
    if !last.shortages().is_empty() {
        advice.retain(|advice| advice.kind != "drain-node");
    }
    advice.extend(space::advise(last, evidence.plan.as_ref()));
    advice.extend(measured.into_iter().flat_map(balance::advise));
    advice.extend(flags::advise(last));
    advice.extend(crate::listings::advise(&evidence.listings));
    Ok(Report {
        verdict,
        headline: headline(verdict, &findings, &cluster),
        advice,
        storage: NodeStorage::of_all(last, &cluster),
        capacity: forecast,
        backup_log,
        skipped: recent.iter().map(unconfirmed).chain(skipped(evidence, last, &cluster)).collect(),
        findings,
    })
}

fn headline(verdict: Verdict, findings: &[Finding], cluster: &Cluster<'_>) -> String {
    let status = cluster.status();
    if verdict == Verdict::Unavailable && cluster.may_be_cut_off() {
        return format!(
            "Some data is unavailable from here: {} of {} groups have no leader within reach. Either the node that \
                was asked is cut off, or at least half of the nodes are down.",
            status.groups.no_leader, status.groups.total
        );
    }
    let mut down: Vec<u32> = Vec::new();
    let mut reasons: Vec<String> = Vec::new();
    for finding in findings.iter().filter(|finding| finding.verdict == Verdict::Degraded) {
        let id = finding.node.unwrap_or_default();
        let reason = match finding.check {
            "node-down" => {
                down.push(id);
                continue;
            }
            "replica-lag" if finding.groups.len() == 1 => {
                format!("1 replica on node {id} is catching up")
            }
            "replica-lag" => {
                format!("{} replicas on node {id} are catching up", finding.groups.len())
            }
            "replica-halted" | "replica-missing" | "under-replicated" => {
                "some replicas are missing".to_owned()
            }
            "node-unreachable" => format!("node {id} is running but unreachable"),
            "no-manager"
                if status.manager.members.iter().any(|id| cluster.is_out_of_reach(*id)) =>
            {
                "the manager is out of reach".to_owned()
            }
            "no-manager" => "the manager has no leader".to_owned(),
            "corrupt-data" => format!("node {id} has a corrupt file"),
            "link-down" => format!("node {id} lacks a link"),
            "slow-disk" | "slow-node" => format!("the disk of node {id} hangs"),
            "disk-full" => format!("the disk of node {id} is full"),
            "repair-needs-space" => "a repair waits for disk space".to_owned(),
            "restore-incomplete" => "a restore is incomplete".to_owned(),
            "standby" => "the standby's first copy is incomplete".to_owned(),
            "stuck-transaction" => "a transaction is stuck".to_owned(),
            "certificate-expiry" => format!("a certificate of node {id} has expired"),
            other => other.to_owned(),
        };
        if !reasons.contains(&reason) {
            reasons.push(reason);
        }
    }
    if !down.is_empty() {
        let are = if down.len() == 1 { "is" } else { "are" };
        reasons.insert(0, format!("{} {are} down", name_nodes(&down)));
    }
    for finding in findings.iter().filter(|finding| finding.verdict == Verdict::Healthy) {
        match (finding.check, finding.node) {
            ("slow-node", Some(id)) => reasons.push(format!("node {id} is slow, or recently was")),
            ("overloaded", Some(id)) => reasons.push(format!("node {id} is overloaded")),
            ("node-crashing", Some(id)) => reasons.push(format!("node {id} keeps crashing")),
            _ => {}
        }
    }
    let reasons: String = reasons.iter().flat_map(|reason| ["; ", reason]).collect();
    let has = |check| findings.iter().any(|it| it.check == check && it.verdict != Verdict::Healthy);
    let well = format!("All data is available, and all replicas are up to date{reasons}.");
    match (verdict, findings.iter().filter(|it| it.is_problem()).count()) {
        (Verdict::Healthy, 0) => well,
        (Verdict::Healthy, 1) => format!("{well} 1 problem needs attention."),
        (Verdict::Healthy, count) => format!("{well} {count} problems need attention."),
        (Verdict::Degraded, _)
            if has("restore-incomplete") || has("standby") || has("stuck-transaction") =>
        {
            format!("Every shard has a leader{reasons}.")
        }
        (Verdict::Degraded, _) if has("disk-full") => format!("All data can be read{reasons}."),
        (Verdict::Degraded, _) => format!("All data is available{reasons}."),
        (Verdict::Unavailable, _) => format!(
            "Some data is unavailable: {} of {} groups have no leader{reasons}.",
            status.groups.no_leader, status.groups.total
        ),
    }
}

fn unconfirmed(finding: &Finding) -> String {
    let at = finding.node.map(|id| format!(" on node {id}")).unwrap_or_default();
    format!("whether {}{at} lasts (it has just appeared; check again)", finding.check)
}

fn skipped(evidence: &Evidence, last: &Sample, cluster: &Cluster<'_>) -> Vec<String> {
    let mut skipped = Vec::new();
    let mut of_nodes = |checks: &str, ids: &[u32], reason: &str| {
        if !ids.is_empty() {
            skipped.push(format!("{checks} of {} ({reason})", name_nodes(ids)));
        }
    };
    let measured = "disk latency, links, limits, certificates and CPU";
    let outdated = &last.diagnostics.outdated;
    of_nodes(measured, outdated, "older release");
    let unmeasured = |id: &u32| !outdated.contains(id) && last.measured(*id).is_none();
    let silent: Vec<u32> = last.diagnostics.silent.iter().copied().filter(unmeasured).collect();
    of_nodes(measured, &silent, "no response");
    of_nodes("clock", &clocks::older_nodes(last), "older release");
    // The full disk of an older node is an estimate.
    let is_older = |id| last.measured(id).is_some_and(|node| node.setup.is_none());
    let unknown = last.all_reported();
    let unknown =
        unknown.filter(|(id, it)| it.is_disk_full.is_none_or(|full| full && is_older(*id)));
    let unknown: Vec<u32> = unknown.map(|(id, _)| id).collect();
    of_nodes("files, settings, memory and rejected writes", &unknown, "older release");
    let balance = match evidence.overview() {
        None => "replica balance (the manager did not respond)",
        Some(_) if !evidence.is_at_rest() => "replica balance (moves are running)",
        Some(_) => "replica balance (splits or merges are due, or the manager's plan came late)",
    };
    let whole = [
        (
            cluster.wanted.is_none(),
            "number of copies (the manager's nodes did not respond, or run an older release)",
        ),
        (
            data::marker_shard(last).is_none(),
            "unfinished restore (its shard did not respond, or a node runs an older release)",
        ),
        (evidence.plan.is_none(), balance),
        (evidence.upgrade.is_none(), "unfinished upgrade (the manager did not report it)"),
        (
            evidence.rate_start().is_none() && evidence.is_overloaded(),
            "CPU use and failing requests over three seconds (the overloaded nodes replied too slowly)",
        ),
        (
            evidence.rate_start().is_none() && !evidence.is_overloaded(),
            "CPU use and failing requests (they take three seconds to measure; run `kvctl doctor`)",
        ),
        (
            evidence.rate_start().is_some_and(|first| !capacity::has_same_leaders(first, last)),
            "failing requests (groups or their leaders have just changed)",
        ),
    ];
    skipped.extend(whole.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
    skipped.extend(evidence.growth.as_ref().and_then(balance::skipped));
    skipped.extend(quotas::skipped(last));
    skipped
}
