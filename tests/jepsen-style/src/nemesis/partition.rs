//! Network partition nemeses, which temporarily cut links between nodes at the proxy.
//!
//! A two-way partition either holds all traffic or resets and refuses connections, chosen at random for each step. A
//! one-way partition always holds traffic, so bytes flow in one direction only.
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

/// Time allowed for peers to reconnect after a heal. It normally takes a second or two.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for reset connections to close. It normally takes milliseconds.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The links that a step cuts, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Plan {
    ways: Vec<DirectedLink>,
    cut: Cut,
    about: String,
}

/// Installs a partition, keeps it while the clients run, and heals it.
pub(super) async fn step(nemesis: Nemesis, context: &mut StepContext<'_>) -> Result<Step> {
    let plan = random_plan(nemesis, *context.cluster.nodes().end(), context.random);
    if plan.ways.is_empty() {
        return Ok(Step::Skipped("the cluster has only one node".to_owned()));
    }
    let proxy = context.cluster.proxy().context("the cluster has no proxy")?;
    let connections = || -> usize {
        let pairs = plan.ways.iter().map(|(from, to)| proxy.connections(*from, *to));
        pairs.sum()
    };
    wait_until("the nodes to be partitioned are connected", RECONNECT_TIMEOUT, || async {
        connections() > 0
    })
    .await?;
    proxy.cut(&plan.ways, plan.cut);
    let kept = hold(&plan, context, connections).await;
    proxy.heal();
    kept?;
    Ok(Step::Installed(plan.about))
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
    let away = tokio::time::sleep(context.random_duration());
    context.wait_for_ops(context.random_op_count()).await?;
    away.await;
    context.cluster.ensure_no_bypass()
}

/// Chooses a random partition of the nodes 1 to `nodes`.
fn random_plan(nemesis: Nemesis, nodes: u16, random: &Random) -> Plan {
    let mut all: Vec<u16> = (1..=nodes).collect();
    // Shuffle the nodes, then cut the first ones off from the rest.
    for place in (1..all.len()).rev() {
        let other = usize::try_from(random.below(place as u64 + 1)).unwrap_or(place);
        all.swap(place, other);
    }
    let size = if nemesis == Nemesis::Halves { all.len() / 2 } else { 1 };
    let (some, rest) = all.split_at(size.min(all.len()));
    let out = some.iter().flat_map(|one| rest.iter().map(move |other| (*one, *other)));
    let out: Vec<DirectedLink> = out.collect();
    let back = out.iter().map(|(one, other)| (*other, *one));
    if nemesis == Nemesis::OneWay {
        let is_mute = random.below(2) == 0;
        let what = if is_mute { "no traffic from" } else { "no traffic to" };
        let ways = if is_mute { out.clone() } else { back.collect() };
        return Plan { ways, cut: Cut::Hold, about: format!("{what} nodes {some:?}") };
    }
    let cut = if random.below(2) == 0 { Cut::Hold } else { Cut::Reset };
    let ways = out.iter().copied().chain(back).collect();
    Plan { ways, cut, about: format!("nodes {some:?} from {rest:?} ({cut:?})") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plans(nemesis: Nemesis, nodes: u16) -> Vec<Plan> {
        (0..50).map(|seed| random_plan(nemesis, nodes, &Random::seeded(seed))).collect()
    }

    #[test]
    fn halves_are_cut_in_both_directions() {
        for plan in plans(Nemesis::Halves, 5) {
            let ways: BTreeSet<DirectedLink> = plan.ways.iter().copied().collect();
            assert_eq!((ways.len(), plan.ways.len()), (12, 12), "2 times 3 pairs");
            assert!(ways.iter().all(|(from, to)| from != to && ways.contains(&(*to, *from))));
        }
        let cuts: Vec<Cut> = plans(Nemesis::Halves, 5).into_iter().map(|plan| plan.cut).collect();
        assert!(cuts.contains(&Cut::Hold) && cuts.contains(&Cut::Reset));
    }

    #[test]
    fn isolated_node_is_cut_from_all_others() {
        let mut victims = BTreeSet::new();
        for plan in plans(Nemesis::Isolate, 3) {
            let victim = (1..=3).find(|node| plan.ways.iter().all(|(a, b)| a == node || b == node));
            let victim = victim.unwrap();
            assert_eq!(plan.ways.len(), 4);
            victims.insert(victim);
        }
        assert_eq!(victims, BTreeSet::from([1, 2, 3]), "every node should be chosen at least once");
    }

    #[test]
    fn one_way_cuts_one_direction_only() {
        let (mut mute, mut deaf) = (0, 0);
        for plan in plans(Nemesis::OneWay, 3) {
            assert_eq!((plan.ways.len(), plan.cut), (2, Cut::Hold));
            let from: BTreeSet<u16> = plan.ways.iter().map(|way| way.0).collect();
            if from.len() == 1 {
                mute += 1
            } else {
                deaf += 1
            }
            assert!(plan.ways.iter().all(|(from, to)| !plan.ways.contains(&(*to, *from))));
        }
        assert!(mute > 0 && deaf > 0, "{mute} outgoing and {deaf} incoming partitions");
        assert!(random_plan(Nemesis::Isolate, 1, &Random::seeded(1)).ways.is_empty());
    }
}
