//! The rules about slow nodes: their cause, the groups that they still lead, and the majorities that need them.
//!
//! A node decides for itself that it is slow, after several seconds, so one sample is enough. It can only ask not to
//! lead, so every statement about its leaderships comes from the replicas' reports.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1::{self, SlowCause};
use annulus_text::units::counted;
use annulus_types::GroupId;

use crate::cluster::Cluster;
use crate::finding::Finding;
use crate::nodes::{HUNG_SYNC_US, MAX_SYNC_US, sync_us};
use crate::sample::Sample;
use crate::text::{age_text, millis, name_groups, name_nodes};

pub(crate) fn asks_not_to_lead(node: &v1::NodeDiagnostics) -> bool {
    node.has_slow_disk || node.slowness.is_some()
}

#[must_use]
pub fn has_hung_reads(node: &v1::NodeDiagnostics) -> bool {
    node.slowness.is_some_and(|slowness| slowness.cause() == SlowCause::HungReads)
}

/// Such a node may lack CPU time, which makes its disk seem slow too.
pub(crate) fn replies_late(node: &v1::NodeDiagnostics) -> bool {
    node.slowness
        .is_some_and(|slowness| slowness.cause() == SlowCause::Replies && !slowness.is_recovering)
}

/// Names the node, the cause and its figure.
fn describe(id: u32, slowness: v1::Slowness) -> String {
    let own = millis(slowness.own_us);
    let peers = millis(slowness.peer_us);
    match (slowness.cause(), slowness.is_recovering) {
        (SlowCause::Replies, false) => {
            format!("Node {id} replies {own} late; its peers reply {peers} late.")
        }
        (SlowCause::Replies, true) => {
            format!("Node {id} recently replied much later than its peers; its delay is now {own}.")
        }
        (SlowCause::Reads, false) => {
            format!("Node {id} takes {own} to read a key from its disk; its peers take {peers}.")
        }
        // A follower may read nothing, so its present figure proves nothing.
        (SlowCause::Reads, true) => {
            format!("Node {id} recently read from its disk much more slowly than its peers.")
        }
        (SlowCause::HungReads, _) => {
            let age = age_text(slowness.own_us / 1_000);
            format!("Node {id} has a read from its disk that has hung for {age}.")
        }
        // A later release may add causes.
        (SlowCause::Unspecified, _) => {
            format!("Node {id} takes {own} where its peers take {peers}.")
        }
    }
}

pub(crate) fn slow_node(
    sample: &Sample,
    cluster: &Cluster<'_>,
    id: u32,
    node: &v1::NodeDiagnostics,
) -> Option<Finding> {
    let slowness = node.slowness?;
    let problem = format!("{} {}", describe(id, slowness), leaderships(sample, cluster, id, node));
    let remedy = match slowness.cause() {
        SlowCause::Replies | SlowCause::Unspecified => {
            "Check the node's CPU limit and other users of its cores, and its network for delay and packet loss with \
                `mtr`. `kvctl hot` shows whether the load is uneven."
        }
        SlowCause::Reads => {
            "Check the disk with `iostat -x 1` for other users, throttling and errors, and whether the node has as \
                much memory as its peers."
        }
        SlowCause::HungReads => {
            "Check the disk and the kernel's log, and stop no other node. Replace the node if the disk has failed."
        }
    };
    let action = if slowness.is_recovering {
        format!(
            "Wait: the finding ends within ten minutes if the node stays fast. The fault may return with the load, \
                though. {remedy}"
        )
    } else {
        remedy.to_owned()
    };
    let hangs = has_hung_reads(node);
    Some(Finding::new("slow-node", Some(id), problem, action).critical_if(hangs).degrades_if(hangs))
}

/// Says what a node that asks not to lead still leads, and why.
pub(crate) fn leaderships(
    sample: &Sample,
    cluster: &Cluster<'_>,
    id: u32,
    node: &v1::NodeDiagnostics,
) -> String {
    let led = cluster.groups_led_by(id);
    if led.is_empty() {
        return "It avoids leadership, and leads no group.".to_owned();
    }
    let overview = sample.status.overview.as_ref();
    let mut moves = overview.iter().flat_map(|overview| &overview.moves);
    let running =
        moves.find(|step| step.state() != v1::MoveState::Planned && led.contains(&step.group));
    let groups = cluster.memberships().filter(|(group, _)| led.contains(group));
    let slow_voter = groups.flat_map(|(_, members)| members).find(|member| {
        member.node != id
            && !member.learner
            && sample.measured(member.node).is_some_and(asks_not_to_lead)
    });
    let hangs =
        has_hung_reads(node) || node.sync.is_some_and(|sync| sync.pending_us >= HUNG_SYNC_US);
    let why = if hangs {
        "It hands a group over as soon as another voter is fit to lead.".to_owned()
    } else if !cluster.has_manager_leader() {
        "The manager has no leader, so it cannot move leaderships.".to_owned()
    } else if overview.is_some_and(|overview| overview.paused) {
        "Moves are paused until `kvctl rebalance resume`.".to_owned()
    } else if let Some(step) = running {
        format!("A group keeps its leader during a move, and move {} is running.", step.id)
    } else if let Some(voter) = slow_voter {
        format!("Node {} is slow too, so too few fast voters may be left to take over.", voter.node)
    } else {
        // The manager reports neither its pins nor which requests it ignores.
        "One leadership moves per second, unless `kvctl leader move` has pinned it, the node is overloaded, or no \
            other voter can lead."
            .to_owned()
    };
    format!("It asks not to lead, but still leads {}. {why}", name_groups(&led))
}

/// The nodes that maintenance should not rely on, each with a sentence about its cause.
#[derive(Debug, Default)]
pub struct SlowNodes(BTreeMap<u32, String>);

impl SlowNodes {
    /// Includes the nodes that are recovering, because the load may bring their fault back.
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a v1::NodeDiagnostics>) -> Self {
        let mut slow = BTreeMap::new();
        for node in nodes {
            let id = node.info.as_ref().map_or(0, |info| info.id);
            let own_us = sync_us(node).unwrap_or(0);
            if let Some(slowness) = node.slowness {
                slow.insert(id, describe(id, slowness));
            } else if node.has_slow_disk || own_us >= MAX_SYNC_US {
                let own = millis(own_us);
                slow.insert(
                    id,
                    format!("Node {id} has been slow to sync its log, and now takes {own}."),
                );
            }
        }
        Self(slow)
    }

    /// Names the nodes that are running, but are missing from `measured`. The slowest nodes are among them.
    pub fn unchecked<'a>(
        measured: impl IntoIterator<Item = &'a v1::NodeDiagnostics>,
        cluster: &Cluster<'_>,
    ) -> Option<String> {
        let mut missing: Vec<u32> = cluster.running_nodes().collect();
        for info in measured.into_iter().flat_map(|node| &node.info) {
            missing.retain(|id| *id != info.id);
        }
        (!missing.is_empty()).then(|| format!("{} did not answer in time", name_nodes(&missing)))
    }

    /// The cause and its figure, if the node is slow.
    #[must_use]
    pub fn cause(&self, node: u32) -> Option<&str> {
        self.0.get(&node).map(String::as_str)
    }

    /// Warns if a group that loses the nodes in `leaving` keeps a majority only with a slow voter.
    #[must_use]
    pub fn majority_warning(&self, cluster: &Cluster<'_>, leaving: &[u32]) -> Option<String> {
        let mut groups = Vec::new();
        let mut needed = BTreeSet::new();
        for (group, members) in cluster.memberships() {
            let voters = members.iter().filter(|member| !member.learner);
            if !voters.clone().any(|voter| leaving.contains(&voter.node)) {
                continue;
            }
            let majority = voters.clone().count() / 2 + 1;
            let remaining = voters.filter(|voter| {
                let runs =
                    cluster.running(group, voter).is_some() || cluster.is_out_of_reach(voter.node);
                runs && !leaving.contains(&voter.node)
            });
            let (slow, fast): (Vec<u32>, Vec<u32>) =
                remaining.map(|voter| voter.node).partition(|node| self.0.contains_key(node));
            if fast.len() < majority && fast.len() + slow.len() >= majority {
                groups.push(group);
                needed.extend(slow);
            }
        }
        if groups.is_empty() {
            return None;
        }
        let groups = name_groups(&groups);
        let leaving = name_nodes(leaving);
        let effect =
            format!("without {leaving}, the majority of {groups} would depend on a slow node");
        Some(self.with_causes(&effect, needed))
    }

    /// Warns if a group that shrinks to `factor` voters could keep too many slow ones.
    #[must_use]
    pub fn replication_warning(&self, cluster: &Cluster<'_>, factor: u32) -> Option<String> {
        let mut needed = BTreeSet::new();
        for (_, members) in cluster.memberships().filter(|(group, _)| *group != GroupId::MANAGER.0)
        {
            let slow =
                members.iter().map(|member| member.node).filter(|node| self.0.contains_key(node));
            if 2 * slow.clone().count() >= factor as usize {
                needed.extend(slow);
            }
        }
        let replicas = counted(factor.into(), "replica");
        let effect = format!("with {replicas}, a group's majority may depend on a slow node");
        (!needed.is_empty()).then(|| self.with_causes(&effect, needed))
    }

    /// Warns that `kvctl leader balance` skips the slow nodes.
    #[must_use]
    pub fn balance_warning(&self) -> Option<String> {
        let causes: Vec<&str> = self.0.values().map(String::as_str).collect();
        let effect = "leaders may not return to a slow node until it has recovered.";
        (!causes.is_empty()).then(|| format!("{effect} {}", causes.join(" ")))
    }

    fn with_causes(&self, effect: &str, nodes: BTreeSet<u32>) -> String {
        let causes: Vec<&str> = nodes.into_iter().filter_map(|node| self.cause(node)).collect();
        format!("{effect}, which delays writes. {} Run `kvctl doctor`.", causes.join(" "))
    }
}
