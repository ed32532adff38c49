//! Gives up history before a nearly full disk stops writes (N4).
//!
//! Replicas must hold the same rows, so the leader decides from the free space that its voters report, and proposes
//! `TrimHistory`. Writes stop below one reserve of free space. Before that, the history shrinks in two stages:
//!
//! 1. A shard drops the rows that its readers have passed once less than two reserves are free. If it records all keys,
//!    the threshold is 1.5 reserves, because a backup logger that restarts needs rows that it has already read.
//! 2. The shard drops the other rows too if the free space stays below 1.5 reserves. A reader that needed them fails
//!    with `Compacted`.
//!
//! # Invariants
//!
//! - The state machine keeps the last 30 s, whatever a leader proposes.
//! - The first stage precedes the second, even if the free space falls at once.
//! - A small history is left alone, because its readers would lose their positions for no gain.
//!
//! A failed proposal is repeated in the next round, because its cause remains.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_raft::Group;
use annulus_types::features::TRIM_HISTORY_VERSION;
use annulus_types::token::MICRO_SLICES;
use annulus_types::{DiskReserve, Revision, ShardId};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use super::feed::Feeds;
use crate::operation::{Op, TrimHistory};
use crate::serving::{Serving, ServingCell};
use crate::shards::{Shard, Shards};

const ROUND: Duration = Duration::from_secs(1);
/// Rows must be unneeded in this many rounds in a row, so that readers can reconnect, also to a new leader.
const UNNEEDED_ROUNDS: usize = 4;
/// The second stage needs this many urgent rounds in a row, because a compaction or the first stage may free the space.
const URGENT_ROUNDS: usize = 8;
/// The histories that are left alone take at most this fraction (1/16) of a reserve in all.
const SMALL_HISTORY_DIVISOR: u64 = 16;

/// A shard's recent rounds, in all of which a voter was short of space. Pure.
#[derive(Default)]
struct Shortage {
    rounds: usize,
    urgent_rounds: usize,
    /// A ring of the revisions up to which no reader needed the history.
    unneeded: [Revision; UNNEEDED_ROUNDS],
}

impl Shortage {
    fn record(&mut self, unneeded_through: Revision, is_urgent: bool) {
        self.unneeded[self.rounds % UNNEEDED_ROUNDS] = unneeded_through;
        self.rounds += 1;
        self.urgent_rounds = if is_urgent { self.urgent_rounds + 1 } else { 0 };
    }

    /// The revision up to which a shard of `micro_slices` gives up its history for `disk`, which is short of space.
    fn release(&self, disk: &v1::NodeSpace, history_bytes: u64, micro_slices: u16) -> Revision {
        let bytes_per_slice = disk.reserve_bytes / SMALL_HISTORY_DIVISOR / u64::from(MICRO_SLICES);
        if history_bytes <= bytes_per_slice * u64::from(micro_slices) {
            return Revision(0);
        }
        let cannot_wait = disk.is_full && self.rounds > UNNEEDED_ROUNDS;
        if cannot_wait || (is_urgent(disk) && self.urgent_rounds >= URGENT_ROUNDS) {
            return Revision(u64::MAX);
        }
        self.unneeded.into_iter().min().unwrap_or_default()
    }
}

fn is_tight(disk: &v1::NodeSpace) -> bool {
    disk.reserve_bytes > 0 && disk.free_bytes < DiskReserve::reported(disk.reserve_bytes).tight()
}

fn is_urgent(disk: &v1::NodeSpace) -> bool {
    disk.reserve_bytes > 0 && disk.free_bytes < DiskReserve::reported(disk.reserve_bytes).urgent()
}

pub(super) async fn run(serving: &ServingCell, feeds: &Feeds) {
    let mut shortages = BTreeMap::new();
    loop {
        let end = Instant::now() + ROUND;
        if let Some(serving) = serving.peek() {
            run_round(serving, feeds, &mut shortages, end).await;
        }
        sleep_until(end).await;
    }
}

async fn run_round(
    serving: &Serving,
    feeds: &Feeds,
    shortages: &mut BTreeMap<ShardId, Shortage>,
    end: Instant,
) {
    let shards = &serving.shards;
    let mut earlier = std::mem::take(shortages);
    let mut jobs = Vec::new();
    for group in serving.host.groups() {
        if !group.is_leader() || group.machine_version() < TRIM_HISTORY_VERSION {
            continue;
        }
        let disks = short_disks(serving, &group);
        if disks.is_empty() {
            continue;
        }
        let is_any_urgent = disks.iter().any(is_urgent);
        let mut releases = Vec::new();
        for shard in shards.all().into_iter().filter(|shard| shard.group == group.id()) {
            let Some(head) = shards.cached_head(shard.group, shard.id) else { continue };
            let history = shards.history_summary(&shard);
            let mut shortage = earlier.remove(&shard.id).unwrap_or_default();
            shortage
                .record(feeds.unneeded_through(shard.id, &history, is_any_urgent), is_any_urgent);
            let wanted =
                disks.iter().map(|disk| shortage.release(disk, history.head.bytes, head.count));
            let through = wanted.max().unwrap_or_default();
            shortages.insert(shard.id, shortage);
            releases.push((shard, through));
        }
        jobs.push(async move { trim(shards, &group, &releases, end).await });
    }
    join_all(jobs).await;
}

/// The disks of the group's voters that have less than two reserves free, or too little room for a compaction.
fn short_disks(serving: &Serving, group: &Group) -> Vec<v1::NodeSpace> {
    let members = group.membership().members;
    let voters = members.iter().filter(|member| member.voter);
    let disks = voters.filter_map(|voter| serving.host.space_of(voter.node));
    disks.filter(|disk| disk.is_full || is_tight(disk)).collect()
}

/// Trims each shard up to its revision. An entry removes only some rows, so this repeats while it makes progress.
async fn trim(shards: &Shards, group: &Group, releases: &[(Arc<Shard>, Revision)], end: Instant) {
    let mut oldest_before = Vec::new();
    while Instant::now() < end {
        let mut oldest_rows = Vec::new();
        let mut due = Vec::new();
        for (shard, through) in releases {
            let Some(head) = shards.cached_head(shard.group, shard.id) else { continue };
            let history = shards.history_summary(shard).head;
            if history.can_trim(*through, head.shard_time_ms(group.estimated_time_ms())) {
                let trim = TrimHistory { token: shard.first_token(), through: *through };
                oldest_rows.push(history.first);
                due.push((shard.id, Op::TrimHistory(trim).encode()));
            }
        }
        if due.is_empty() || oldest_rows == oldest_before {
            return;
        }
        oldest_before = oldest_rows;
        let proposals = due.into_iter().map(|(shard, body)| group.propose(shard, body, ROUND));
        if let Some(error) = join_all(proposals).await.into_iter().find_map(Result::err) {
            tracing::debug!(group = %group.id(), %error, "trimming the history failed and will be repeated");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn disk(free_mib: u64) -> v1::NodeSpace {
        v1::NodeSpace { free_bytes: free_mib * MIB, reserve_bytes: 128 * MIB, is_full: false }
    }

    #[test]
    fn history_is_released_in_stages() {
        let mut shortage = Shortage::default();
        for round in 1..URGENT_ROUNDS {
            shortage.record(Revision(7), true);
            let expected = if round < UNNEEDED_ROUNDS { 0 } else { 7 };
            assert_eq!(shortage.release(&disk(0), MIB, 8).0, expected, "round {round}");
        }
        shortage.record(Revision(u64::MAX), true);
        assert_eq!(shortage.release(&disk(192), MIB, 8).0, 7, "the reader may reconnect");
        assert_eq!(shortage.release(&disk(191), MIB, 8).0, u64::MAX);
        assert_eq!(shortage.release(&disk(0), MIB / 16, 8).0, 0, "a small history stays");

        shortage.record(Revision(7), false);
        shortage.record(Revision(7), true);
        assert_eq!(shortage.release(&disk(191), MIB, 8).0, 7, "a brief dip costs no position");
        let full = v1::NodeSpace { is_full: true, ..disk(127) };
        assert_eq!(shortage.release(&full, MIB, 8).0, u64::MAX);
    }
}
