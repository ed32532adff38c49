//! The rules about the links between nodes. Each link is reported once, and each rule names a node at most once.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::Cluster;
use crate::finding::Finding;
use crate::sample::Sample;
use crate::text::{commas, millis, name_groups, name_nodes};

const MAX_LOCAL_ROUND_TRIP_US: u64 = 25_000;
const MAX_CROSS_ZONE_ROUND_TRIP_US: u64 = 100_000;
/// A slow link must also take this many times as long as the fastest link or request.
const SLOW_LINK_FACTOR: u64 = 3;

/// The ends of a link, the lower id first.
type Ends = (u32, u32);

fn ends(one: u32, other: u32) -> Ends {
    (one.min(other), one.max(other))
}

pub fn check(sample: &Sample, cluster: &Cluster<'_>) -> Vec<Finding> {
    // A node that is down has its own finding, and one that was removed needs none.
    let mut running: BTreeSet<u32> = sample.members().map(|info| info.id).collect();
    running
        .retain(|id| sample.all_reported().any(|(other, _)| other == *id) || cluster.is_heard(*id));
    let mut round_trips = BTreeMap::new();
    let mut down = BTreeSet::new();
    for (id, node) in sample.all_measured() {
        for link in node.peers.iter().filter(|link| running.contains(&link.node)) {
            if let Some(us) = link.round_trip_us {
                let worst_us = round_trips.entry(ends(id, link.node)).or_insert(us);
                *worst_us = us.max(*worst_us);
            } else {
                down.insert(ends(id, link.node));
            }
        }
    }
    let mut findings = slow_links(sample, &round_trips);
    let avoiding = avoiding_leadership(sample, &running);
    for (id, peers) in by_common_end(&down) {
        findings.push(link_down(cluster, id, &peers, &avoiding));
    }
    findings
}

fn slow_links(sample: &Sample, round_trips: &BTreeMap<Ends, u64>) -> Vec<Finding> {
    // A machine that is short of CPU time delays all links and requests alike, which is no fault of the network.
    let fastest_us = round_trips.values().copied().fold(sample.request_us, u64::min);
    let is_slow = |link: &Ends| {
        let is_local = sample.zone(link.0) == sample.zone(link.1);
        let limit_us =
            if is_local { MAX_LOCAL_ROUND_TRIP_US } else { MAX_CROSS_ZONE_ROUND_TRIP_US };
        round_trips[link] >= limit_us.max(fastest_us.saturating_mul(SLOW_LINK_FACTOR))
    };
    let slow = round_trips.keys().copied().filter(is_slow).collect();
    let mut findings = Vec::new();
    for (id, peers) in by_common_end(&slow) {
        let describe = |peer| format!("node {peer} ({})", millis(round_trips[&ends(id, peer)]));
        let peers = commas(peers.into_iter().map(describe));
        let problem = format!("Node {id} has a slow round trip to {peers}.");
        let action = "Check the network between these nodes with `ping` or `mtr`, and any proxy on their peer \
            ports. If they are in different locations, give them different zones. Leaders leave a node by themselves \
            only if it also has the finding `slow-node`; otherwise move them with `kvctl leader move`.";
        findings.push(Finding::new("slow-link", Some(id), problem, action).brief_if(true));
    }
    findings
}

fn link_down(cluster: &Cluster<'_>, id: u32, peers: &[u32], avoiding: &[u32]) -> Finding {
    let ends = avoiding.iter().copied().filter(|node| *node == id || peers.contains(node));
    let (relieved, leading): (Vec<u32>, Vec<u32>) =
        ends.partition(|node| cluster.groups_led_by(*node).is_empty());
    let mut effect = match &relieved[..] {
        [] => String::new(),
        [node] => format!(" Node {node} avoids leadership meanwhile."),
        nodes => format!(" Nodes {} avoid leadership meanwhile.", commas(nodes)),
    };
    effect.extend(leading.into_iter().map(|node| {
        let led = name_groups(&cluster.groups_led_by(node));
        format!(" Node {node} still leads {led}, until a better connected voter can take over.")
    }));
    let peers = name_nodes(peers);
    let problem = format!("Node {id} has no link to {peers}, although they are running.{effect}");
    let action = "Check firewalls, certificates and the peer addresses in `kvctl nodes`, and read the nodes' logs. If \
        the link keeps reconnecting, check the MTU: the path may drop large packets.";
    Finding::new("link-down", Some(id), problem, action).degrades_if(true).brief_if(true)
}

/// The nodes that count more broken links than the best connected one, and so try to hand their groups over.
fn avoiding_leadership(sample: &Sample, running: &BTreeSet<u32>) -> Vec<u32> {
    let mut counts = BTreeMap::new();
    for &id in running {
        let count = match sample.measured(id) {
            // A node of an older release, or one that is cut off, neither hands over nor takes over.
            Some(node) if !node.peers.iter().any(|link| link.is_heard) => continue,
            Some(node) => node.peers.iter().filter(|link| link.is_broken).count(),
            // Both ends count a broken link, so the peers can speak for a node that is out of reach.
            None => {
                let links = sample.all_measured().flat_map(|(_, node)| &node.peers);
                let links: Vec<_> = links.filter(|link| link.node == id).collect();
                // Only an older release sends no clock over a working link.
                let is_older = links.iter().any(|link| link.round_trip_us.is_some())
                    && links.iter().all(|link| link.clock_offset_ms.is_none());
                if is_older {
                    continue;
                }
                links.iter().filter(|link| link.is_broken).count()
            }
        };
        counts.insert(id, count);
    }
    let lowest = counts.values().copied().min().unwrap_or(0);
    counts.retain(|_, count| *count > lowest);
    counts.into_keys().collect()
}

/// Lists each link under the end that has more of them: that node is the likely cause.
fn by_common_end(links: &BTreeSet<Ends>) -> BTreeMap<u32, Vec<u32>> {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for &(one, other) in links {
        *counts.entry(one).or_default() += 1;
        *counts.entry(other).or_default() += 1;
    }
    let mut listed: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for &(one, other) in links {
        let (id, peer) = if counts[&other] > counts[&one] { (other, one) } else { (one, other) };
        listed.entry(id).or_default().push(peer);
    }
    listed
}
