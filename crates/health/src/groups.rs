//! The rules about replicas and their placement: availability, lag, balance and zones.

mod replacement;

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_proto::v1;
use annulus_ring::LeaderZones;
use annulus_types::GroupId;

pub(crate) use self::replacement::join_flags;
use crate::cluster::{Cluster, NodeView, Repair, StatusView};
use crate::finding::{Finding, Severity, Verdict};
use crate::sample::{Sample, placement_of};
use crate::slowness::asks_not_to_lead;
use crate::text::{commas, name_nodes};
use crate::{manager_zones, space};

/// A replica may trail its group for this long, and a group may take this long to change its leader.
pub const GRACE: Duration = Duration::from_secs(1);
/// Leaderships need some time to return to a node that has started.
const MIN_UPTIME_MS: u64 = 60_000;
/// The most shards that a node may lead, as a percentage of those whose preferred leader it is.
const MAX_LEADERS_PERCENT: usize = 150;
/// Overload excuses a leader without a lease or a reply for this long.
const OVERLOAD_GRACE: Duration = Duration::from_secs(10);

const ADOPT: &str = "Too many replicas of the manager are corrupt. If this lasts for over a minute, run \
    `annulus init --adopt --force` to create a new one.";

/// Precedes any advice to give up nodes if they may be on the other side of a partition.
const ASK_OTHERS: &str =
    "The node that was asked may be cut off from the missing nodes, so ask them first.";
const REPAIR_LINKS: &str = "Enough voters are running, so a leader can be elected. Repair their links, start any \
    nodes that are down, and read the logs if it lasts.";

/// The steps for the data groups that need an operator, if there are any.
fn manual_repair(sample: &Sample, cluster: &Cluster<'_>) -> Option<String> {
    let repair = |group: &v1::GroupRoute| cluster.repair_of(group.id, &group.members);
    let worst = sample.groups().map(repair).max().filter(|it| *it >= Repair::Recover)?;
    // One recovery erases the corrupt copies of all these groups.
    let ids = sample.groups().filter(|it| repair(it) >= Repair::Recover);
    let ids = ids.map(|group| group.id.to_string()).collect::<Vec<_>>().join(",");
    let (cause, recover) = match worst {
        Repair::Salvage => (
            "A group has no intact copy. Restart one of its nodes, which rebuilds the replica if its log is complete. \
                If that does not help",
            "kvctl recover --allow-empty",
        ),
        _ => (
            "A group has too few intact replicas to repair itself. If this lasts for over a minute",
            "kvctl recover",
        ),
    };
    Some(format!(
        "{cause}, stop the clients that write and let the other groups finish their repairs. Stop each node with a \
            corrupt copy in turn, run `annulus debug salvage FILE --group {ids} --data-dir DIR` with a new file, and \
            start it again. If this finding still names the same groups, run `{recover}`, which erases the corrupt \
            copies. Then run `kvctl import --if-absent FILE` for each file, the highest `applied_index` first."
    ))
}

pub fn check(sample: &Sample, cluster: &Cluster<'_>) -> Vec<Finding> {
    let status = cluster.status();
    let mut findings = Vec::new();
    findings.extend(leaderless(sample, cluster, &status));
    findings.extend(no_manager(sample, cluster));
    let down = || status.nodes.iter().filter(|node| node.state == "down");
    findings.extend(down().map(|node| absent_node(sample, cluster, node)));
    let members = cluster.memberships().flat_map(|(_, members)| members);
    let mut hosts: BTreeSet<u32> = members.map(|member| member.node).collect();
    hosts.retain(|id| down().all(|node| node.id != *id));
    findings.extend(hosts.into_iter().flat_map(|id| voters_on(sample, cluster, id)));
    findings.extend(paused(sample));
    findings.extend(uneven_leaders(sample, &status));
    findings.extend(zones(sample).or_else(|| manager_zones::check(sample)));
    findings.extend(outside_leader_zone(sample));
    findings
}

fn leaderless(sample: &Sample, cluster: &Cluster<'_>, status: &StatusView) -> Option<Finding> {
    let ids = sample.groups().map(|group| group.id);
    let groups: Vec<u64> = ids.filter(|id| cluster.leader(*id).is_none()).collect();
    let (shards, total) = (status.shards.no_leader, status.shards.total);
    (!groups.is_empty()).then(|| {
        // A corrupt leader renews its lease, but it serves neither reads nor writes.
        let is_corrupt = cluster
            .mostly_corrupt_groups()
            .into_iter()
            .any(|id| groups.contains(&id) && !cluster.has_intact_leader(id));
        let (what, leader) =
            if is_corrupt { ("Requests", "intact leader") } else { ("Writes", "leader") };
        let leaderless = sample.groups().filter(|group| groups.contains(&group.id));
        let scope = scope(cluster, leaderless.flat_map(|group| &group.members));
        let problem = format!(
            "{what} to {shards} of {total} shards fail, because their groups have no {leader}{scope}."
        );
        let action = manual_repair(sample, cluster).unwrap_or_else(|| {
            if cluster.lost_majority().is_none() {
                return REPAIR_LINKS.to_owned();
            }
            let action = "Start the nodes that are down, or repair their links. If they are lost for good, see \
                `kvctl recover --help`.";
            with_caution(cluster, action)
        });
        let finding = Finding::new("no-leader", None, problem, action).critical_if(true);
        // Every leadership transfer, split and merge leaves a group without a lease for a moment.
        let can_be_brief = cluster.lost_majority().is_none();
        let was_led = |id: &u64| was_led_within(sample, *id, GRACE) && !cluster.awaits_child(*id);
        let is_new = can_be_brief && !is_corrupt && groups.iter().all(was_led);
        let finding = finding.brief_if(can_be_brief).in_groups(groups);
        Finding { verdict: Verdict::Unavailable, is_new, ..finding }
    })
}

/// Qualifies "no leader" if one of these members may be leading unseen.
fn scope<'a>(
    cluster: &Cluster<'_>,
    mut members: impl Iterator<Item = &'a v1::MemberRoute>,
) -> &'static str {
    if cluster.may_be_partitioned() || members.any(|member| cluster.is_out_of_reach(member.node)) {
        " that the asked node can reach"
    } else {
        ""
    }
}

fn with_caution(cluster: &Cluster<'_>, action: &str) -> String {
    if cluster.may_be_partitioned() { format!("{ASK_OTHERS} {action}") } else { action.to_owned() }
}

/// A staleness bound proves that the group had a leader that long ago. A busy leader loses and renews its lease all the
/// time, so every sample may happen to miss it.
fn was_led_within(sample: &Sample, group: u64, period: Duration) -> bool {
    let replicas = sample.all_measured().flat_map(|(_, node)| &node.replicas);
    let mut bounds_us = replicas.filter(|it| it.group == group).filter_map(|it| it.staleness_us);
    bounds_us.any(|us| u128::from(us) < period.as_micros())
}

/// An overloaded leader renews its lease late and replies late, so a few samples can all miss the lease or the reply.
pub fn doubt_unseen_leaders(sample: &Sample, cluster: &Cluster<'_>, findings: &mut [Finding]) {
    let may_be_led = |group: &u64| {
        let has_leader = cluster.has_intact_leader(*group) || cluster.has_unseen_leader(*group);
        let grace = if has_leader { OVERLOAD_GRACE } else { GRACE };
        was_led_within(sample, *group, grace)
            && !cluster.awaits_child(*group)
            && !cluster.mostly_corrupt_groups().contains(group)
    };
    for finding in findings.iter_mut().filter(|finding| finding.can_be_brief) {
        finding.is_new |= match finding.check {
            "no-leader" => finding.groups.iter().all(may_be_led),
            "no-manager" => may_be_led(&GroupId::MANAGER.0),
            _ => false,
        };
    }
}

fn no_manager(sample: &Sample, cluster: &Cluster<'_>) -> Option<Finding> {
    (!cluster.has_manager_leader()).then(|| {
        let members = &sample.status.manager;
        let problem = format!(
            "The manager has no leader{}. Reads and writes do not need it, but no replica is repaired or moved \
                without it.",
            scope(cluster, members.iter())
        );
        let start = "Start a majority of the manager's nodes. If they are lost for good, see `annulus init --help` for \
            `--adopt`.";
        let action = match cluster.repair_of(GroupId::MANAGER.0, members) {
            Repair::Recover | Repair::Salvage => ADOPT.to_owned(),
            _ if cluster.may_have_lost_manager() => with_caution(cluster, start),
            _ => REPAIR_LINKS.to_owned(),
        };
        let may_elect =
            members.is_empty() || cluster.missing_majority(GroupId::MANAGER.0, members).is_none();
        Finding::new("no-manager", None, problem, action).degrades_if(true).brief_if(may_elect)
    })
}

fn absent_node(sample: &Sample, cluster: &Cluster<'_>, node: &NodeView) -> Finding {
    let id = node.id;
    let has_responded = sample.all_reported().any(|(other, _)| other == id);
    let sign = if has_responded { "the manager gets no heartbeats" } else { "it does not respond" };
    let name = format!("Node {id} ({})", node.addr.escape_debug());
    if node.is_heard {
        let sign = if has_responded { sign } else { "it does not answer the node that was asked" };
        let problem = format!("{name} is running, because a peer hears it, but {sign}.");
        let action = "Repair its links if any are down. Otherwise check its log, disk and CPU.";
        let finding = Finding::new("node-unreachable", Some(id), problem, action);
        return finding.critical_if(true).degrades_if(true).brief_if(true);
    }
    let may_be_running = has_responded || cluster.may_be_partitioned();
    let state = if may_be_running { "counts as down" } else { "is down" };
    let problem = format!("{name} {state}: {sign}.");
    let start = "Start the node, or check its log and network.";
    let action = if has_responded {
        "The node is running. Check its log, and its link to the manager's leader.".to_owned()
    } else if cluster.may_be_cut_off() || cluster.was_heard(id) {
        with_caution(cluster, start)
    } else {
        let advice = replacement::advice(sample, cluster, id);
        with_caution(cluster, &format!("{start} If it is lost for good, {advice}"))
    };
    let mut managed = sample.status.overview.iter().flat_map(|overview| &overview.nodes);
    let may_be_late = managed.any(|it| it.node == id && it.state() == v1::NodeState::Up);
    let finding = Finding::new("node-down", Some(id), problem, action);
    finding.critical_if(true).degrades_if(true).brief_if(may_be_late)
}

/// Checks the voters on a node that is not down. Replicas that are no members, such as the spare copies of a recovery
/// and those that a move leaves behind, are no fault.
fn voters_on(sample: &Sample, cluster: &Cluster<'_>, id: u32) -> impl Iterator<Item = Finding> {
    let (mut halted, mut missing, mut lagging) = (Vec::new(), Vec::new(), Vec::new());
    for (group, members) in cluster.memberships() {
        for member in members.iter().filter(|member| member.node == id && !member.learner) {
            match cluster.reported(group, member) {
                None => missing.push(group),
                Some(replica) if !replica.halted.is_empty() => {
                    halted.push((cluster.repair_of(group, members), replica));
                }
                Some(_) if cluster.is_catching_up(group, member) => lagging.push(group),
                Some(_) => {}
            }
        }
    }
    let outlook = space::repair_outlook(sample);
    let halted = halted.into_iter().rev().max_by_key(|(repair, _)| *repair).map(|(repair, replica)| {
        let problem = format!(
            "The replica of group {} on node {id} is out of service: {}.",
            replica.group,
            replica.halted.escape_debug().to_string().replace("\\'", "'")
        );
        let manual = manual_repair(sample, cluster).unwrap_or_default();
        let automatic = format!(
            "Check the node's log and disk. The manager replaces the replica once the group has a majority without \
                it{outlook}"
        );
        let action = match repair {
            Repair::Automatic => automatic.as_str(),
            Repair::StartNodes => "Start or replace the group's nodes that are down. The replica is replaced next.",
            _ if replica.group == GroupId::MANAGER.0 => ADOPT,
            Repair::Recover | Repair::Salvage => &manual,
        };
        Finding::new("replica-halted", Some(id), problem, action).critical_if(true)
    });
    let missing = (!missing.is_empty()).then(|| {
        let problem = format!("Node {id} lacks its replica in {} of its groups.", missing.len());
        let action = format!(
            "The manager rebuilds replicas, for example after a disk was replaced{outlook} Stop no other node until \
                the rebuild has finished."
        );
        Finding::new("replica-missing", Some(id), problem, action).in_groups(missing)
    });
    let lagging = (!lagging.is_empty()).then(|| {
        let problem = format!("Node {id} is more than a second behind in {} of its groups.", lagging.len());
        let action = "After a restart, wait while the lag in `kvctl groups` shrinks. Otherwise check the node's disk, \
            links and CPU, and stop no other node until it has caught up.";
        Finding::new("replica-lag", Some(id), problem, action).in_groups(lagging)
    });
    // The reports and the routing table are not of the same moment, so moves and splits show all three briefly.
    [halted, missing, lagging].into_iter().flatten().map(|it| it.degrades_if(true).brief_if(true))
}

fn paused(sample: &Sample) -> Option<Finding> {
    sample.status.overview.as_ref().filter(|overview| overview.paused).map(|_| {
        let problem = "Moves are paused, so no replica is repaired or rebalanced, and no leadership is moved.";
        Finding::new("moves-paused", None, problem, "Run `kvctl rebalance resume`.")
    })
}

pub fn pending_rebalance(plan: &v1::RebalancePlan) -> Option<Finding> {
    (!plan.steps.is_empty()).then(|| {
        let problem = format!(
            "Replicas are not spread according to the nodes' weights and zones. Moves needed: {}; running: none.",
            plan.steps.len()
        );
        let action = "Run `kvctl rebalance plan`, and then `kvctl rebalance apply` with the plan's id.";
        Finding::new("replica-imbalance", None, problem, action)
    })
}

/// Reports nothing if a failure, a restart, a move, a broken link, a slow node or a full disk explains the imbalance.
fn uneven_leaders(sample: &Sample, status: &StatusView) -> Vec<Finding> {
    let can_lead = |node: &NodeView| {
        let measured = sample.measured(node.id);
        node.state == "up"
            && !sample.all_reported().any(|(id, it)| id == node.id && it.is_disk_full())
            && measured.is_some_and(|it| it.uptime_ms >= MIN_UPTIME_MS && !asks_not_to_lead(it))
            && !measured.is_some_and(|node| node.peers.iter().any(|link| link.is_broken))
    };
    let is_moving =
        sample.status.overview.as_ref().is_none_or(|overview| !overview.moves.is_empty());
    if is_moving || !status.nodes.iter().all(|node| node.state == "removed" || can_lead(node)) {
        return Vec::new();
    }
    let shards = sample.status.table.as_ref().map_or(&[][..], |table| &table.shards);
    let preferred = leader_zones(sample).map(|zones| {
        let groups = sample.groups().map(|group| (group.id, group.home, &group.members[..]));
        zones.preferred_leaders(groups, shards, |_| true)
    });
    let finding = |&NodeView { id, leaders, homes, .. }: &NodeView| {
        let share = preferred.as_ref().map_or(homes, |preferred| {
            shards.iter().filter(|shard| preferred.get(&shard.group) == Some(&id)).count()
        });
        if leaders * 100 <= share * MAX_LEADERS_PERCENT {
            return None;
        }
        let problem =
            format!("Node {id} leads {leaders} shards, but is the preferred leader of {share}.");
        let action = "Run `kvctl leader balance`, unless you moved these leaderships on purpose.";
        Some(Finding::new("leader-imbalance", Some(id), problem, action).brief_if(true))
    };
    status.nodes.iter().filter_map(finding).collect()
}

/// The setting `leader_zones`, unless it is off or no node reports it.
pub fn leader_zones(sample: &Sample) -> Option<LeaderZones<'_>> {
    LeaderZones::new(&placement_of(&sample.status)?.leader_zones, sample.members())
}

/// A zone without nodes is a mistake. With more zones than replicas, though, some groups are expected to miss it.
fn outside_leader_zone(sample: &Sample) -> Option<Finding> {
    let zones = leader_zones(sample)?;
    let shortfall = zones.shortfall(sample.groups().map(|group| &group.members[..]))?;
    let problem = format!("The setting `leader_zones` is not met: {shortfall}.");
    if zones.is_first_empty() {
        let action = "Add a node in that zone, or choose another with `kvctl settings set leader_zones`. \
            `kvctl nodes` shows the zones.";
        return Some(Finding::new("leader-zone", None, problem, action));
    }
    let is_moving = sample.status.overview.as_ref().is_some_and(|it| !it.moves.is_empty());
    let action = "Run `kvctl rebalance plan`. If it has no moves, add nodes to that zone, or raise the replication \
        factor to the number of zones.";
    let finding = Finding::new("leader-zone", None, problem, action);
    (!is_moving).then_some(Finding { severity: Severity::Info, ..finding })
}

/// A cluster in a single zone, and a group that is too small to survive any failure, are deliberate.
fn zones(sample: &Sample) -> Option<Finding> {
    let stores = || sample.members().filter(|info| info.storage);
    let zones: BTreeSet<&str> = stores().map(|info| info.zone.as_str()).collect();
    if zones.len() < 2 {
        return None;
    }
    let unset: Vec<u32> =
        stores().filter(|info| info.zone.is_empty()).map(|info| info.id).collect();
    if !unset.is_empty() {
        let problem =
            format!("No zone is set for {}, although other nodes have one.", name_nodes(&unset));
        let action =
            "Run `kvctl node zone ID ZONE` for each, and then `kvctl rebalance plan` and `apply`.";
        return Some(Finding::new("missing-zone", None, problem, action));
    }
    let is_vital = |zone: &&&str| {
        let mut data = sample.groups().map(|group| &group.members);
        data.any(|members| {
            let voters = || members.iter().filter(|member| !member.learner);
            let inside = voters().filter(|member| sample.zone(member.node) == **zone).count();
            voters().count() >= 3 && 2 * inside >= voters().count()
        })
    };
    let vital: Vec<String> =
        zones.iter().filter(is_vital).map(|zone| format!("{zone:?}")).collect();
    (!vital.is_empty()).then(|| {
        let problem = format!(
            "Some groups lose their majority if one of these zones fails: {}.",
            commas(vital)
        );
        let action = if zones.len() < 3 {
            "Add a node in a third zone; `kvctl what-if` predicts the result."
        } else {
            "Run `kvctl rebalance plan`. If it has no moves, add nodes to the smallest zones."
        };
        Finding::new("zone-majority", None, problem, action)
    })
}
