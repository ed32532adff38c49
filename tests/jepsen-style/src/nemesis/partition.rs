//! Network nemeses, which temporarily cut or delay links between nodes at the proxy.
//!
//! A two-way partition either holds all traffic or resets and refuses connections, chosen at random for each step. A
//! one-way partition always holds traffic, so bytes flow in one direction only. A delay slows down either one node's
//! links or all links, in both directions.
//!
//! A partition counts as installed if the affected nodes were connected through the proxy beforehand and no connection
//! bypasses the proxy. The proxy itself guarantees that no byte passes after the cut. Victims are random, so leaders
//! are hit too.

use std::time::Duration;

use annulus_runtime::Random;
use anyhow::{Context, Result};

use super::{Nemesis, Step, StepContext};
use crate::process::wait_until;
use crate::proxy::{Cut, DirectedLink};

/// Time allowed for peers to reconnect after a partition heals. It normally takes a second or two.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for reset connections to close. It normally takes milliseconds.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// From a slow network to one in which leases and elections time out.
const DELAY_MS: std::ops::Range<u64> = 20..600;

/// The links that a fault affects, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Plan {
    links: Vec<DirectedLink>,
    cut: Cut,
    description: String,
}

/// Installs a partition, keeps it while the clients run, and heals it.
pub(super) async fn step(nemesis: Nemesis, context: &mut StepContext<'_>) -> Result<Step> {
    let plan = random_plan(nemesis, *context.cluster.nodes().end(), context.random);
    if plan.links.is_empty() {
        return Ok(Step::Skipped("the cluster has only one node".to_owned()));
    }
    let proxy = context.cluster.proxy().context("the cluster has no proxy")?;
    let connections = || -> usize {
        let pairs = plan.links.iter().map(|(from, to)| proxy.connections(*from, *to));
        pairs.sum()
    };
    wait_until("the nodes to be partitioned are connected", RECONNECT_TIMEOUT, || async {
        connections() > 0
    })
    .await?;
    proxy.cut(&plan.links, plan.cut);
    let kept = hold(&plan, context, connections).await;
    proxy.heal();
    kept?;
    Ok(Step::Installed(plan.description))
}

/// Confirms that the partition is in effect and keeps it for a random duration.
async fn hold(
    plan: &Plan,
    context: &StepContext<'_>,
    connections: impl Fn() -> usize,
) -> Result<()> {
    if plan.cut == Cut::Reset {
        wait_until("the connections are closed", CLOSE_TIMEOUT, || async { connections() == 0 })
            .await?;
    }
    context.cluster.ensure_no_bypass()?;
    let timer = tokio::time::sleep(context.random_duration());
    if let Cut::Delay(delay) = plan.cut {
        // A few round trips. Hundreds of operations over slow links would take minutes.
        tokio::time::sleep(8 * delay).await;
    } else {
        context.wait_for_progress().await?;
    }
    timer.await;
    context.cluster.ensure_no_bypass()
}

/// Chooses a random partition of the nodes 1 to `nodes`.
fn random_plan(nemesis: Nemesis, nodes: u16, random: &Random) -> Plan {
    let mut all: Vec<u16> = (1..=nodes).collect();
    // Shuffle the nodes, then cut the first ones off from the rest.
    for index in (1..all.len()).rev() {
        let other = usize::try_from(random.below(index as u64 + 1)).unwrap_or(index);
        all.swap(index, other);
    }
    let size = if nemesis == Nemesis::Halves { all.len() / 2 } else { 1 };
    let (cut_off, rest) = all.split_at(size.min(all.len()));
    let out = cut_off.iter().flat_map(|one| rest.iter().map(move |other| (*one, *other)));
    let out: Vec<DirectedLink> = out.collect();
    let back = out.iter().map(|(one, other)| (*other, *one));
    if nemesis == Nemesis::OneWay {
        let is_outgoing = random.below(2) == 0;
        let what = if is_outgoing { "no traffic from" } else { "no traffic to" };
        let links = if is_outgoing { out.clone() } else { back.collect() };
        return Plan { links, cut: Cut::Hold, description: format!("{what} nodes {cut_off:?}") };
    }
    if nemesis == Nemesis::Delay {
        let delay =
            Duration::from_millis(DELAY_MS.start + random.below(DELAY_MS.end - DELAY_MS.start));
        let slow = if random.below(2) == 0 { cut_off } else { &all };
        let pairs = all.iter().flat_map(|from| all.iter().map(move |to| (*from, *to)));
        let links =
            pairs.filter(|(from, to)| from != to && (slow.contains(from) || slow.contains(to)));
        let description = format!("{delay:?} on the links of nodes {slow:?}");
        return Plan { links: links.collect(), cut: Cut::Delay(delay), description };
    }
    let cut = if random.below(2) == 0 { Cut::Hold } else { Cut::Reset };
    let links = out.iter().copied().chain(back).collect();
    Plan { links, cut, description: format!("nodes {cut_off:?} cut off from {rest:?} ({cut:?})") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plans(nemesis: Nemesis, nodes: u16) -> Vec<Plan> {
        (0..50).map(|seed| random_plan(nemesis, nodes, &Random::seeded(seed))).collect()
    }

    #[test]
    fn partition_into_halves_blocks_both_directions() {
        for plan in plans(Nemesis::Halves, 5) {
            let links: BTreeSet<DirectedLink> = plan.links.iter().copied().collect();
            assert_eq!((links.len(), plan.links.len()), (12, 12), "2 times 3 pairs");
            assert!(links.iter().all(|(from, to)| from != to && links.contains(&(*to, *from))));
        }
        let cuts: Vec<Cut> = plans(Nemesis::Halves, 5).into_iter().map(|plan| plan.cut).collect();
        assert!(cuts.contains(&Cut::Hold) && cuts.contains(&Cut::Reset));
    }

    #[test]
    fn isolated_node_is_cut_off_from_all_others() {
        let mut victims = BTreeSet::new();
        for plan in plans(Nemesis::Isolate, 3) {
            let victim =
                (1..=3).find(|node| plan.links.iter().all(|(a, b)| a == node || b == node));
            let victim = victim.unwrap();
            assert_eq!(plan.links.len(), 4);
            victims.insert(victim);
        }
        assert_eq!(victims, BTreeSet::from([1, 2, 3]), "every node should be chosen at least once");
    }

    #[test]
    fn delay_affects_the_links_of_one_node_or_all_links() {
        let plans = plans(Nemesis::Delay, 3);
        assert!(plans.iter().all(|plan| matches!(plan.cut, Cut::Delay(_))));
        let sizes: BTreeSet<usize> = plans.iter().map(|plan| plan.links.len()).collect();
        assert_eq!(sizes, BTreeSet::from([4, 6]));
    }

    #[test]
    fn one_way_partition_blocks_only_one_direction() {
        let (mut outgoing, mut incoming) = (0, 0);
        for plan in plans(Nemesis::OneWay, 3) {
            assert_eq!((plan.links.len(), plan.cut), (2, Cut::Hold));
            let from: BTreeSet<u16> = plan.links.iter().map(|link| link.0).collect();
            if from.len() == 1 {
                outgoing += 1
            } else {
                incoming += 1
            }
            assert!(plan.links.iter().all(|(from, to)| !plan.links.contains(&(*to, *from))));
        }
        assert!(
            outgoing > 0 && incoming > 0,
            "{outgoing} outgoing and {incoming} incoming partitions"
        );
        assert!(random_plan(Nemesis::Isolate, 1, &Random::seeded(1)).links.is_empty());
    }
}
