//! The autoscaler's view of the cluster: its storage nodes, their load, and any reason to hold still.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_health::{
    Evidence, Finding, Purpose, Sample, Verdict, diagnose, millicores, placement_of,
};
use annulus_proto::v1;
use annulus_types::DiskReserve;
use annulus_types::features::{BALANCE_VERSION, SURPLUS_VERSION};

use super::scaler::Load;
use crate::commands::growth;
use crate::commands::observe::{Depth, Observer};

/// A scale-in leaves the manager this many voters, or as many as it has.
const MANAGER_VOTERS: usize = 3;
/// The findings that prevent a scale-in. The first two are about space.
const BLOCKING_CHECKS: [&str; 4] = ["disk-full", "low-disk-space", "slow-node", "slow-disk"];

/// The space on a node's data disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    /// The node's own data and log.
    pub used: u64,
    pub free: u64,
    pub reserve: DiskReserve,
}

/// A storage node that has not been removed.
#[derive(Clone, Debug, Default)]
pub struct Member {
    pub id: u32,
    pub addr: String,
    pub zone: String,
    pub has_manager_role: bool,
    pub is_up: bool,
    pub is_draining: bool,
    /// The number of groups that have a member on the node, including the manager's.
    pub replicas: u32,
    pub weight: u32,
    /// The number of shards that have a replica on the node.
    pub shards: u32,
    pub disk: Option<Disk>,
    /// The name of the most serious finding that prevents a scale-in.
    pub blocking_finding: Option<&'static str>,
    /// Whether a drain has come to a stop, because this node lacks space for its copies.
    pub blocks_drain: bool,
}

impl Member {
    pub fn is_short_of_space(&self) -> bool {
        self.blocks_drain
            || self.blocking_finding.is_some_and(|check| BLOCKING_CHECKS[..2].contains(&check))
    }
}

#[derive(Debug, Default)]
pub struct View {
    /// In hexadecimal.
    pub cluster: String,
    pub nodes: Vec<Member>,
    /// The number of replicas that a group should have on these nodes.
    pub replication: usize,
    /// The setting `leader_zones`.
    pub leader_zones: Vec<String>,
    /// How many nodes with the manager role can leave.
    pub spare_managers: usize,
    /// Whether a move or split is running or due. Merges do not count, because they copy no data.
    pub is_moving: bool,
    /// Whether the manager knows a node that `nodes` lacks. This is also an obstacle.
    pub is_partial: bool,
    /// Why the count must not change now, apart from moves.
    pub obstacle: Option<String>,
    /// Whether nodes may be added despite the obstacle, because moves wait for disk space and would use them.
    pub may_add_space: bool,
    /// `None` if the manager runs an older release.
    pub balance: Option<v1::BalanceStatus>,
    /// Whether every node's release measures its shards, so that a gap in `balance` is brief.
    pub can_measure_shards: bool,
    pub sample: Sample,
}

impl View {
    /// Observes the cluster. The nodes in `leaving` are expected to drain and, once they are empty, to stop.
    pub async fn observe(client: &Client, limit: Duration, leaving: &[u32]) -> Result<Self, Error> {
        let observer = Observer::new(client, Depth::Quick, limit);
        let mut evidence = Box::pin(observer.until_conclusive()).await?;
        let Some(mut view) = evidence.samples.iter().rev().cloned().find_map(Self::of) else {
            let reason = format!("the manager did not respond. {}", diagnose(&evidence)?.headline);
            return Err(Error::refused(ErrorKind::NotReady { reason }));
        };
        let admin = client.admin();
        if let Some(growth) = growth::fetch(&admin).await? {
            if !growth.settled {
                view.is_moving = !is_only_merging(&growth, &admin.moves(true).await?);
            }
            view.balance = growth.balance;
        }
        let (settings, version) = (admin.settings().await?, admin.upgrade_status().await?.version);
        view.can_measure_shards = version >= u32::from(BALANCE_VERSION);
        for node in view.nodes.iter().filter(|it| it.replicas == 0 && leaving.contains(&it.id)) {
            forget(&mut evidence, node.id);
        }
        let report = diagnose(&evidence)?;
        view.add_blocking_findings(&report.findings);
        let is_foreign = |node: &&Member| node.is_draining && !leaving.contains(&node.id);
        let obstacle = if report.verdict != Verdict::Healthy {
            Some(format!("the cluster is {}. {}", report.verdict.name(), report.headline))
        } else if let Some(Member { id, .. }) = view.nodes.iter().find(is_foreign) {
            Some(format!("node {id} is drained by someone else; remove or undrain it"))
        } else if settings.paused {
            Some("moves are paused until `kvctl rebalance resume`".to_owned())
        } else if settings.rebalance_manual {
            Some("the setting `rebalance` is manual, so no move would start".to_owned())
        } else if version < u32::from(SURPLUS_VERSION) {
            Some("the upgrade is unfinished; see `kvctl upgrade status`".to_owned())
        } else {
            None
        };
        let can_move = !settings.paused
            && !settings.rebalance_manual
            && report.verdict != Verdict::Unavailable;
        let can_scale = !view.is_partial && version >= u32::from(SURPLUS_VERSION);
        let is_urgent = |shortage| Purpose::of(shortage) != Purpose::Rebalance;
        let lacks_space = view.sample.shortages().iter().any(is_urgent);
        view.may_add_space = can_move && can_scale && lacks_space;
        view.obstacle = view.obstacle.take().or(obstacle);
        Ok(view)
    }

    /// Why the count must not change to `target` now, apart from moves.
    pub fn obstacle_to(&self, target: u32) -> Option<&String> {
        if self.may_add_space && target > self.count() {
            return None;
        }
        self.obstacle.as_ref()
    }

    fn add_blocking_findings(&mut self, findings: &[Finding]) {
        for node in &mut self.nodes {
            let id = Some(node.id);
            let has = |check: &&str| findings.iter().any(|it| it.check == *check && it.node == id);
            node.blocking_finding = BLOCKING_CHECKS.into_iter().find(has);
        }
    }

    /// `None` without the manager's reply.
    fn of(sample: Sample) -> Option<Self> {
        let (table, overview) = (sample.status.table.as_ref()?, sample.status.overview.as_ref()?);
        let (mut nodes, mut managers, mut obstacle) = (Vec::new(), 0_usize, None);
        let shards_on = |id: u32| {
            let groups = table.groups.iter().filter(|it| it.members.iter().any(|it| it.node == id));
            let groups = BTreeSet::from_iter(groups.map(|group| group.id));
            table.shards.iter().filter(|shard| groups.contains(&shard.group)).count() as u32
        };
        for node in overview.nodes.iter().filter(|it| it.state() != v1::NodeState::Removed) {
            // The routing table comes from another node than the overview, and may be older or newer.
            let Some(info) = table.nodes.iter().find(|info| info.id == node.node) else {
                obstacle = Some(format!("node {} is joining or being removed", node.node));
                continue;
            };
            let space = sample.space(info.id);
            managers += usize::from(info.manager);
            let is_voter = overview.manager.iter().any(|member| member.node == info.id);
            let lacks_space = sample.shortages().iter().any(|shortage| {
                shortage.node == info.id && Purpose::of(shortage) == Purpose::Drain
            });
            nodes.extend(info.storage.then(|| Member {
                id: info.id,
                addr: info.addr.clone(),
                zone: info.zone.clone(),
                has_manager_role: info.manager,
                is_up: node.state() == v1::NodeState::Up,
                is_draining: node.draining,
                replicas: node.seats + u32::from(is_voter),
                weight: info.weight,
                shards: shards_on(info.id),
                disk: space.map(|it| Disk { used: it.used, free: it.free, reserve: it.reserve }),
                blocking_finding: None,
                blocks_drain: lacks_space && overview.moves.is_empty(),
            }));
        }
        let placement = placement_of(&sample.status);
        let voters = |group: &v1::GroupRoute| group.members.iter().filter(|it| !it.learner).count();
        let replication = match placement {
            Some(placement) => nodes.len().min(placement.replication as usize),
            // Older nodes do not report the factor, but cannot change it either.
            None => table.groups.iter().map(voters).max()?,
        };
        Some(Self {
            cluster: hex::encode(&table.cluster_id),
            nodes,
            replication,
            leader_zones: placement.map(|it| it.leader_zones.clone()).unwrap_or_default(),
            spare_managers: managers.saturating_sub(overview.manager.len().min(MANAGER_VOTERS)),
            is_moving: !overview.moves.is_empty(),
            is_partial: obstacle.is_some(),
            obstacle,
            may_add_space: false,
            balance: None,
            can_measure_shards: false,
            sample,
        })
    }

    pub fn count(&self) -> u32 {
        self.nodes.len() as u32
    }

    /// The load since an earlier sample. A node that has restarted meanwhile has no rates.
    pub fn load_since(&self, earlier: &Sample) -> Load {
        let ids_in = |zone: Option<&String>| -> Vec<u32> {
            let inside = self.nodes.iter().filter(|it| zone.is_none_or(|zone| it.zone == *zone));
            inside.map(|node| node.id).collect()
        };
        let zones = BTreeSet::from_iter(self.nodes.iter().map(|node| &node.zone));
        let of_zone = |zone: &&String| {
            let ids = ids_in(Some(*zone));
            (ids.len() as u32, self.load_of(&ids, earlier))
        };
        let has_leader_zone = zones.iter().any(|zone| self.leader_zones.contains(*zone));
        Load {
            has_waiting_repair: self.sample.has_waiting_repair(),
            full_zones: (zones.len() == self.replication).then_some(zones.len() as u32),
            by_zone: if has_leader_zone { zones.iter().map(of_zone).collect() } else { Vec::new() },
            ..self.load_of(&ids_in(None), earlier)
        }
    }

    /// The sum of each signal over these nodes.
    fn load_of(&self, ids: &[u32], earlier: &Sample) -> Load {
        let sample = &self.sample;
        let total = |part: &dyn Fn(u32) -> Option<f64>| -> Option<f64> {
            ids.iter().map(|id| part(*id)).sum()
        };
        let per_second = |id, counter: fn(&v1::NodeDiagnostics) -> Option<u64>| {
            let (before, after) = (earlier.measured(id)?, sample.measured(id)?);
            let elapsed_ms = after.uptime_ms.checked_sub(before.uptime_ms).filter(|ms| *ms > 0)?;
            Some(counter(after)?.checked_sub(counter(before)?)? as f64 * 1e3 / elapsed_ms as f64)
        };
        Load {
            cpu_percent: total(&|id| {
                let cores = f64::from(millicores(sample.measured(id)?)) / 1e3;
                Some(per_second(id, |node| Some(node.cpu_us))? / 1e4 / cores)
            }),
            disk_percent: total(&|id| {
                let space = sample.space(id)?;
                Some(100.0 * space.used as f64 / (space.used + space.free).max(1) as f64)
            }),
            requests_per_second: total(&|id| per_second(id, requests)),
            connections: total(&|id| Some(sample.measured(id)?.client_connections as f64)),
            ..Load::default()
        }
    }
}

/// Whether a cluster is unsettled only because of merges, and of the changes of home that prepare them. `moves`
/// includes the finished ones.
fn is_only_merging(growth: &v1::GrowthStatus, moves: &[v1::Move]) -> bool {
    let is_on = growth.enabled && growth.merge_after_ms.is_some_and(|ms| ms > 0);
    let (rehomes, others): (Vec<&v1::Move>, Vec<&v1::Move>) =
        moves.iter().partition(|it| it.kind() == v1::MoveKind::Rehome);
    let is_quiet = growth.planned.is_empty()
        && others
            .iter()
            .all(|it| matches!(it.state(), v1::MoveState::Done | v1::MoveState::Cancelled));
    // No merge is planned during a change of home or after the last merge. All three kinds share one sequence of ids.
    let merges = rehomes.iter().map(|it| it.id).chain(growth.merges.iter().map(|it| it.id));
    let rest = others.iter().map(|it| it.id).chain(growth.splits.iter().map(|it| it.id));
    let has_merges = !growth.planned_merges.is_empty() || merges.max() > rest.max();
    is_on && growth.merges_due_in_ms == 0 && is_quiet && has_merges
}

/// `None` if the node's request metrics are off.
fn requests(node: &v1::NodeDiagnostics) -> Option<u64> {
    Some(node.reads.as_ref()?.requests + node.writes.as_ref()?.requests)
}

/// Hides a node from the health checks.
fn forget(evidence: &mut Evidence, id: u32) {
    let is_other = |info: &Option<v1::NodeInfo>| info.as_ref().is_none_or(|info| info.id != id);
    for Sample { status, diagnostics, .. } in &mut evidence.samples {
        status.table.iter_mut().for_each(|table| table.nodes.retain(|node| node.id != id));
        status.overview.iter_mut().for_each(|it| it.nodes.retain(|node| node.node != id));
        status.nodes.retain(|node| is_other(&node.info));
        diagnostics.nodes.retain(|node| is_other(&node.info));
    }
}

#[cfg(test)]
mod tests {
    use annulus_health::fixture;

    use super::*;

    /// Three nodes, each of which uses one of its four cores and serves 200 requests per second.
    fn view_after(seconds: u64) -> View {
        let mut status = fixture::reply();
        let nodes = (1..=3).map(|node| v1::NodeOverview { node, seats: 2, ..Default::default() });
        let (nodes, manager) = (nodes.collect(), status.manager.clone());
        status.overview = Some(v1::OverviewReply { nodes, manager, ..Default::default() });
        let totals = v1::RequestTotals { requests: 100 * seconds, ..Default::default() };
        let measure = |node: &v1::NodeStatus| v1::NodeDiagnostics {
            info: node.info.clone(),
            uptime_ms: 1_000 * seconds,
            cpu_us: 1_000_000 * seconds,
            cores: 4,
            client_connections: 7,
            reads: Some(totals.clone()),
            writes: Some(totals.clone()),
            ..Default::default()
        };
        let nodes = status.nodes.iter().map(measure).collect();
        let diagnostics = v1::DiagnosticsReply { nodes, ..Default::default() };
        View::of(Sample { status, diagnostics, ..Sample::default() }).unwrap()
    }

    #[test]
    fn vote_in_the_manager_counts_as_a_replica() {
        let view = view_after(1);
        assert_eq!(view.nodes.iter().map(|node| node.replicas).collect::<Vec<_>>(), [3, 3, 2]);
        assert_eq!((view.replication, view.spare_managers), (3, 0));
    }

    #[test]
    fn settings_replace_the_inferred_factor_and_divide_the_load_by_zone() {
        let (earlier, mut sample) = (view_after(10).sample, view_after(20).sample);
        assert!(view_after(20).load_since(&earlier).by_zone.is_empty());
        let leader_zones = vec!["z1".to_owned()];
        sample.status.nodes[0].placement =
            Some(v1::PlacementSettings { replication: 2, leader_zones });
        let view = View::of(sample).unwrap();
        assert_eq!(view.replication, 2);
        let zones = view.load_since(&earlier).by_zone.into_iter();
        let zones = zones.map(|(nodes, load)| (nodes, load.cpu_percent.unwrap().round() as u32));
        assert_eq!(Vec::from_iter(zones), [(1, 25); 3]);
    }

    #[test]
    fn node_that_the_routing_table_lacks_is_joining() {
        let mut sample = view_after(1).sample;
        let joining = v1::NodeOverview { node: 4, ..Default::default() };
        sample.status.overview.as_mut().unwrap().nodes.push(joining);
        let view = View::of(sample).unwrap();
        assert_eq!((view.count(), view.is_partial), (3, true));
        assert_eq!(view.obstacle.unwrap(), "node 4 is joining or being removed");
    }

    #[test]
    fn merges_and_their_changes_of_home_do_not_count_as_moves() {
        use v1::MoveKind::{Rehome, Reseat};
        use v1::MoveState::{Cancelled, Done, Planned};

        let step = |id, kind: v1::MoveKind, state: v1::MoveState| v1::Move {
            id,
            kind: kind.into(),
            state: state.into(),
            ..Default::default()
        };
        let idle =
            v1::GrowthStatus { enabled: true, merge_after_ms: Some(1), ..Default::default() };
        let due = v1::GrowthStatus { planned_merges: vec![v1::Merge::default()], ..idle.clone() };
        let merges = vec![v1::Merge { id: 5, ..Default::default() }];
        let begun = v1::GrowthStatus { merges, ..idle.clone() };
        assert!(is_only_merging(&due, &[step(4, Reseat, Done)]));
        assert!(is_only_merging(&idle, &[step(4, Reseat, Done), step(6, Rehome, Planned)]));
        assert!(is_only_merging(&begun, &[step(4, Reseat, Done)]));

        assert!(!is_only_merging(&idle, &[]));
        assert!(!is_only_merging(&begun, &[step(6, Reseat, Planned), step(7, Rehome, Planned)]));
        assert!(!is_only_merging(&begun, &[step(6, Reseat, Cancelled)]), "the move is retried");
        for growth in [
            v1::GrowthStatus { planned: vec![v1::Split::default()], ..begun.clone() },
            v1::GrowthStatus { merges_due_in_ms: 1, ..begun.clone() },
            v1::GrowthStatus { merge_after_ms: Some(0), ..begun },
        ] {
            assert!(!is_only_merging(&growth, &[]), "{growth:?}");
        }
    }

    #[test]
    fn blocking_finding_belongs_to_its_node() {
        let (mut view, mut evidence) = (view_after(1), Evidence::default());
        view.sample.status.nodes[1].disk_free_bytes = 1;
        evidence.push(view.sample.clone());
        view.add_blocking_findings(&diagnose(&evidence).unwrap().findings);
        let short = view.nodes.iter().map(|node| (node.shards, node.is_short_of_space()));
        assert_eq!(Vec::from_iter(short), [(2, false), (2, true), (2, false)]);
    }

    #[test]
    fn slow_node_counts_like_a_slow_disk() {
        let mut view = view_after(1);
        view.sample.diagnostics.nodes[1].slowness = Some(v1::Slowness::default());
        let mut evidence = Evidence::default();
        evidence.push(view.sample.clone());
        view.add_blocking_findings(&diagnose(&evidence).unwrap().findings);
        assert_eq!(view.nodes[1].blocking_finding, Some("slow-node"));
    }

    #[test]
    fn node_is_short_of_space_once_a_drain_has_stopped_for_it() {
        let mut sample = view_after(1).sample;
        sample.status.nodes[0].shortages.push(v1::SpaceShortage {
            priority: 1,
            node: 2,
            ..Default::default()
        });
        assert!(View::of(sample.clone()).unwrap().nodes[1].is_short_of_space());
        sample.status.overview.as_mut().unwrap().moves.push(v1::Move::default());
        assert!(!View::of(sample).unwrap().nodes[1].is_short_of_space());
    }

    #[test]
    fn signal_is_missing_unless_every_node_reports_it() {
        let (earlier, mut view) = (view_after(10).sample, view_after(20));
        let signals = |view: &View| {
            let load = view.load_since(&earlier);
            [load.cpu_percent, load.disk_percent, load.requests_per_second, load.connections]
                .map(|total| total.map(|total| total.round() as u32))
        };
        assert_eq!(signals(&view), [Some(75), Some(83), Some(600), Some(21)]);
        assert_eq!(signals(&view_after(5)), [None, Some(83), None, Some(21)], "restarted");
        let mut limited = view_after(20);
        limited.sample.diagnostics.nodes[0].millicores = 500;
        assert_eq!(signals(&limited)[0], Some(250), "one core of work against half a core");
        view.sample.diagnostics.nodes[1].reads = None;
        assert_eq!(signals(&view), [Some(75), Some(83), None, Some(21)], "metrics are off");
        view.sample.diagnostics.nodes.pop();
        view.sample.status.nodes.pop();
        assert_eq!(signals(&view), [None; 4], "silent");
    }
}
