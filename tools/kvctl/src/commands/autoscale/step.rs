//! One change of the node count, as a pure state machine whose state is stored in the cluster.
//!
//! A scale-out calls the hook and waits for the nodes. A scale-in drains its nodes, calls the hook, and removes them
//! once they are down. Removing them first would make a supervisor restart them as new nodes.
//!
//! Invariants:
//! - The hook of a scale-in runs only while its nodes are drained and empty, and all others are healthy.
//! - A scale-in starts only if each remaining disk has room, and is cancelled before the hook if one runs short.
//! - Once the hook may have run, no drain is cancelled, because the hook could take effect at any later time.
//! - Only the step's own nodes are removed.
//!
//! A hook that fails or has no effect is called again, unless it may have stopped the wrong node.

use std::collections::BTreeMap;

use annulus_text::table::commas;
use serde::{Deserialize, Serialize};

use super::disks::check_room;
use super::policy::Policy;
use super::view::{Member, View};

/// Stored as JSON, which later releases must be able to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// A restore can copy the key to a cluster that it does not describe.
    pub cluster: String,
    pub target: u32,
    /// Empty in a scale-out.
    pub leaving: Vec<u32>,
    pub phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    Planned,
    Draining,
    /// The hook may have run.
    Called,
    /// The hook has reported success.
    Confirmed,
    /// The hook must not run again.
    Halted,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Wait(String),
    Drain,
    CallHook,
    Remove(Vec<u32>),
    Halt(String),
    /// Forgets the step, after cancelling the drains of `undrain`.
    Cancel {
        undrain: Vec<u32>,
        why: String,
    },
    Finish,
}

impl Step {
    /// Plans a step towards `target`. A scale-in stops early at a node that cannot leave, and fails if none can.
    pub fn plan(
        policy: &Policy,
        view: &View,
        target: u32,
        by_ordinal: bool,
    ) -> Result<Self, String> {
        let mut staying: Vec<&Member> = view.nodes.iter().collect();
        let (mut leaving, mut spare_managers) = (Vec::new(), view.spare_managers);
        while staying.len() > target as usize {
            let next = next_to_leave(&staying, view.replication, spare_managers, by_ordinal);
            let next = next.and_then(|node| {
                let others = Vec::from_iter(staying.iter().copied().filter(|it| it.id != node.id));
                check_room(view, &others, policy.disk_percent).map(|()| node)
            });
            let node = match next {
                Ok(node) => node,
                Err(why) if leaving.is_empty() => return Err(why),
                Err(_) => break,
            };
            spare_managers -= usize::from(node.has_manager_role);
            leaving.push(node.id);
            staying.retain(|other| other.id != node.id);
        }
        let target = target.max(staying.len() as u32);
        Ok(Self { cluster: view.cluster.clone(), target, leaving, phase: Phase::Planned })
    }

    /// The next action. `may_repeat` says that an earlier call of the hook has had its time to take effect.
    pub fn next(&self, policy: &Policy, view: &View, may_repeat: bool) -> Action {
        if let Some(obstacle) = view.obstacle.as_ref().filter(|_| view.is_partial) {
            return Action::Wait(obstacle.clone());
        }
        let settled = if self.leaving.is_empty() {
            self.before_scale_out(policy, view)
        } else {
            self.before_scale_in(policy, view)
        };
        settled.unwrap_or_else(|| match view.obstacle_to(self.target) {
            Some(obstacle) => Action::Wait(obstacle.clone()),
            None if self.phase < Phase::Called || may_repeat => Action::CallHook,
            None => Action::Wait("the hook has until hook-timeout to take effect".into()),
        })
    }

    /// The action that takes precedence over the hook, if any.
    fn before_scale_out(&self, policy: &Policy, view: &View) -> Option<Action> {
        if view.count() >= self.target {
            return Some(Action::Finish);
        }
        let why = "the step exceeds max-nodes".to_owned();
        (self.target > policy.max_nodes).then_some(Action::Cancel { undrain: Vec::new(), why })
    }

    /// The action that takes precedence over the hook, if any.
    fn before_scale_in(&self, policy: &Policy, view: &View) -> Option<Action> {
        let (leaving, staying): (Vec<&Member>, Vec<&Member>) =
            view.nodes.iter().partition(|node| self.leaving.contains(&node.id));
        if leaving.is_empty() {
            return Some(Action::Finish);
        }
        let ids = |is_wanted: fn(&Member) -> bool| -> Vec<u32> {
            leaving.iter().filter(|node| is_wanted(node)).map(|node| node.id).collect()
        };
        let is_called = self.phase >= Phase::Called;
        let cancel = |why: String| {
            let undrain = if is_called { Vec::new() } else { ids(|node| node.is_draining) };
            Some(Action::Cancel { undrain, why })
        };
        if let Some(id) = ids(|node| !node.is_draining).first()
            && self.phase != Phase::Planned
        {
            return cancel(format!("the drain of node {id} was cancelled"));
        }
        let stopped = ids(|node| !node.is_up && node.replicas == 0);
        if self.phase >= Phase::Confirmed && !stopped.is_empty() {
            return Some(Action::Remove(stopped));
        }
        let by_hand =
            format!("stop and remove, or undrain, these nodes: {}", commas(ids(|_| true)));
        if self.phase == Phase::Halted {
            return Some(Action::Wait(format!("the step is halted; {by_hand}")));
        }
        let conflict = if let Some(Member { id, .. }) = staying.iter().find(|node| !node.is_up) {
            Some(format!("node {id}, which should stay, is down"))
        } else if staying.len() != self.target as usize {
            Some(format!("{} nodes would stay instead of {}", staying.len(), self.target))
        } else if self.target < policy.min_nodes {
            Some("the step is below min-nodes".to_owned())
        } else if self.phase == Phase::Planned && staying.len() < view.replication {
            Some(format!("each group needs {} nodes", view.replication))
        } else if self.phase == Phase::Planned {
            // A resumed step may have been planned long ago.
            check_room(view, &staying, policy.disk_percent).err()
        } else {
            let short = staying.iter().find(|node| !is_called && node.is_short_of_space());
            short.map(|node| format!("node {}, which should stay, is short of disk space", node.id))
        };
        let left: u32 = leaving.iter().map(|node| node.replicas).sum();
        match conflict {
            Some(why) if is_called => Some(Action::Halt(format!("{why}; {by_hand}"))),
            Some(why) => cancel(why),
            None if view.obstacle.is_some() => None,
            None if self.phase == Phase::Planned => Some(Action::Drain),
            None if left > 0 => Some(Action::Wait(format!("draining; replicas left: {left}"))),
            None => view.is_moving.then(|| Action::Wait("moves are running".to_owned())),
        }
    }
}

fn zone_sizes<'a>(nodes: impl IntoIterator<Item = &'a Member>) -> BTreeMap<&'a str, usize> {
    let mut sizes = BTreeMap::new();
    for node in nodes {
        *sizes.entry(node.zone.as_str()).or_default() += 1;
    }
    sizes
}

/// The zones of the nodes that are missing for `target`, each the smallest at its turn. The best leader zone
/// wins a tie. Only nodes that are up count, so a zone that has failed gets none. Empty without zones.
pub fn zones_to_add(view: &View, target: u32) -> Vec<String> {
    let mut sizes =
        zone_sizes(view.nodes.iter().filter(|node| node.is_up && !node.zone.is_empty()));
    let rank = |zone: &str| view.leader_zones.iter().take_while(|other| *other != zone).count();
    let add = |_| {
        let (zone, size) = sizes.iter_mut().min_by_key(|(zone, size)| (**size, rank(zone)))?;
        *size += 1;
        Some((*zone).to_owned())
    };
    (view.count()..target).filter_map(add).collect()
}

/// The N of an address such as `annulus-N.peers:7400`.
fn ordinal(node: &Member) -> Option<usize> {
    node.addr.split(['.', ':']).next()?.rsplit_once('-')?.1.parse().ok()
}

/// Chooses the highest id in a largest zone or, `by_ordinal`, the last pod if it is in one.
fn next_to_leave<'a>(
    nodes: &[&'a Member],
    replication: usize,
    spare_managers: usize,
    by_ordinal: bool,
) -> Result<&'a Member, String> {
    if nodes.len() <= replication {
        return Err(format!("each group needs {replication} nodes"));
    }
    let sizes = zone_sizes(nodes.iter().copied());
    let largest = sizes.values().copied().max().unwrap_or(0);
    if largest < 2 {
        return Err("each zone keeps a node".to_owned());
    }
    let mut candidates = nodes.to_vec();
    if by_ordinal {
        candidates.sort_by_key(|node| ordinal(node));
        if (0..).zip(&candidates).any(|(place, node)| ordinal(node) != Some(place)) {
            return Err(format!("--by-ordinal needs the hosts NAME-0 to NAME-{}", nodes.len() - 1));
        }
        candidates.drain(..nodes.len() - 1);
    }
    candidates.retain(|node| sizes[node.zone.as_str()] == largest);
    if candidates.is_empty() {
        return Err("removing the last pod would unbalance the zones".to_owned());
    }
    candidates.retain(|node| !node.has_manager_role || spare_managers > 0);
    let chosen = candidates.into_iter().max_by_key(|node| node.id);
    chosen.ok_or_else(|| "the manager would lose a voter".to_owned())
}

#[cfg(test)]
mod tests;
