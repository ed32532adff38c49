//! Decides when a frozen replica is no longer needed as a spare copy. Pure.
//!
//! The decision follows from the routing table and the reports alone, so it needs no record of the recovery and
//! survives an adoption. The copies of a shard that survived are the frozen ones and the one that was rebuilt. A silent
//! node may have another. All of them stay until the shard's group has that many working voters, or is as large as it
//! can become.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;

use super::survey::Survey;
use crate::policy::observed::ReplicaObservation;
use crate::stored::state::{StateExt, find_member, id_of, is_up};

/// A replica of an abandoned group, with its shards if they are known.
pub(super) struct Spare<'a> {
    pub seen: &'a ReplicaObservation,
    pub shards: Option<&'a [v1::ShardEpoch]>,
}

/// The spares of which every shard has enough newer copies.
pub(super) fn replaced<'a>(
    survey: Survey<'_>,
    spares: &[Spare<'a>],
) -> Vec<&'a ReplicaObservation> {
    let state = survey.state;
    let storage = state.nodes.iter().filter(|node| {
        node.state() != v1::NodeState::Removed && node.info.as_ref().is_some_and(|it| it.storage)
    });
    let most = storage.clone().count().min(state.replication as usize);
    let mut unknown: BTreeSet<u32> =
        storage.filter(|node| !is_up(node) || !survey.is_reporting(node)).map(id_of).collect();
    let mut holders: BTreeMap<u64, BTreeSet<u32>> = BTreeMap::new();
    for Spare { seen, shards } in spares {
        unknown.extend(shards.is_none().then_some(seen.node));
        for it in shards.unwrap_or_default() {
            holders.entry(it.shard).or_default().insert(seen.node);
        }
    }
    let copies = current_copies(survey);
    let is_replaced = |old: &v1::ShardEpoch| {
        let survived = 1 + holders[&old.shard].union(&unknown).count();
        let current = copies.get(&old.shard);
        current.is_some_and(|&(epoch, count)| epoch > old.epoch && count >= survived.min(most))
    };
    let can_go = |spare: &&Spare<'_>| {
        state.group(spare.seen.report.group).is_none()
            && spare.shards.is_some_and(|shards| shards.iter().all(is_replaced))
    };
    spares.iter().filter(can_go).map(|spare| spare.seen).collect()
}

/// For each shard whose group has a leader: its epoch, and the number of working voters that have it at that epoch.
fn current_copies(survey: Survey<'_>) -> BTreeMap<u64, (u64, usize)> {
    let state = survey.state;
    let leaders = survey.observed.leaders(state, survey.now_ms);
    let led = state.shards.iter().filter(|route| leaders.contains_key(&route.group));
    let mut copies: BTreeMap<u64, (u64, usize)> =
        led.map(|route| (route.id, (route.epoch, 0))).collect();
    for ReplicaObservation { report, absent, .. } in survey.reports() {
        let member = state.group(report.group).and_then(|it| find_member(it, report.replica));
        if *absent || !report.halted.is_empty() || member.is_none_or(|it| it.learner) {
            continue;
        }
        for it in &report.shards {
            if let Some((epoch, count)) = copies.get_mut(&it.shard) {
                *count += usize::from(*epoch == it.epoch);
            }
        }
    }
    copies
}
