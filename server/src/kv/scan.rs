//! Executes `ScanSlices`, the part of a scan that reads one shard.
//!
//! A read of no keys first proves that the replica is fresh enough for the request's mode. A replica's state only moves
//! forward, so the proof also covers the rows that are read afterwards. The receipt describes that later state (R3),
//! and its staleness bound includes the time of the scan (R4). A scan that yields to other requests therefore waits
//! before the proof.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::{Consistency, Error, Receipt, Role};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::admit::Context;
use super::budget::Charge;
use super::fetch::ShardKeys;
use super::read::{GroupRead, MissingResult, ReadScope};
use super::{KvService, freshness};
use crate::operation::Scan;
use crate::operation::scan_slices::SliceScan;
use crate::serving::stale_route;
use crate::shards::Scanned;
use crate::weaken::Weakened;

/// A call for at most this many keys of a shard never yields.
const MAX_SHORT_KEYS: u64 = 128;
/// A reply of this size belongs to a large scan. Clients ask for at least twice as much.
pub(super) const MIN_LARGE_BYTES: usize = 4 * 1024;

/// Whether a call may be part of a scan of many keys. Counts are exempt, because one call can outlast any pause.
pub(super) fn may_yield(scan: &SliceScan) -> bool {
    scan.limit > MAX_SHORT_KEYS
        && scan.slices > 0
        && !scan.count_only
        && scan.range.token().is_none()
}

/// The count of a whole shard includes keys outside the range that the caller was permitted.
pub(super) fn hides_count(context: &Context, scan: &SliceScan) -> bool {
    scan.slices == 0 && !scan.range.is_all() && context.caller.is_enforced()
}

impl KvService {
    pub(super) async fn run_scan(
        &self,
        context: &Context,
        scan: Scan,
        charge: &Charge<'_>,
    ) -> Result<Answer, Error> {
        match scan {
            Scan::Slices(scan) if context.header.snapshot.is_some() => {
                Box::pin(self.scan_snapshot(context, scan, charge)).await.map(Answer::Scanned)
            }
            Scan::SnapshotKey(key) => {
                Box::pin(self.get_from_snapshot(context, key, charge)).await.map(Answer::Found)
            }
            Scan::Slices(scan) => {
                self.read_slices(context, scan, charge).await.map(Answer::Scanned)
            }
            Scan::Atomic(keys) => {
                charge.add(0)?;
                let serving = self.serving.get(&context.header)?;
                let reply = v1::TxnGetReply {
                    results: Box::pin(serving.read_atomically(context, keys, charge)).await?,
                };
                charge.restart();
                charge.add(prost::Message::encoded_len(&reply)).map(|()| Answer::TxnRead(reply))
            }
            Scan::Leases(lookup) => Box::pin(self.look_up_leases(context, lookup, charge)).await,
        }
    }

    async fn read_slices(
        &self,
        context: &Context,
        scan: SliceScan,
        charge: &Charge<'_>,
    ) -> Result<v1::ScanSlicesReply, Error> {
        let serving = self.serving.get(&context.header)?;
        let (pacer, yields) = (&serving.shards.scan_pacer, may_yield(&scan));
        let is_linearizable = context.header.consistency == Consistency::Linearizable;
        if yields && is_linearizable {
            // A scan that waits for a stuck transaction must not hold the turn of all others.
            serving.wait_for_range(&serving.locate(scan.token)?.0, &scan, context.deadline).await?;
        }
        let _turn = if yields { Box::pin(pacer.wait_turn(context.deadline)).await } else { None };
        let (shard, group) = serving.locate(scan.token)?;
        // The time from `started` adds to the staleness.
        super::read::refresh_if_idle(&group, context).await;
        let started = serving.env.clock.boot();
        let room = &Mutex::new(0);
        let scope = ReadScope { readers: &self.readers, serving, context, room, charge };
        let no_keys = Arc::new(ShardKeys::new(Arc::clone(&shard), Vec::new(), &context.header));
        let proven = GroupRead { scope, group: Arc::clone(&group) }.run(&[no_keys]).await.pop();
        let proven =
            proven.ok_or_else(|| serving.internal_error("scan failed", &MissingResult))??;
        if is_linearizable {
            serving.wait_for_range(&shard, &scan, context.deadline).await?;
        }

        let hides_count = hides_count(context, &scan);
        let shards = Arc::clone(&serving.shards);
        let has_tag = scan.range.token().is_some();
        let scanners = if has_tag { &self.tag_scanners } else { &self.scanners };
        let token = shard.first_token();
        let observer = (!has_tag).then(|| Arc::clone(&self.observer));
        let job = move || {
            let Some(observer) = observer else { return shards.scan(&shard, &scan) };
            // The time is taken on the scanner's thread, so the wait in its queue does not count.
            let started = Instant::now();
            let scanned = shards.scan(&shard, &scan);
            if let Ok(Some(scanned)) = &scanned {
                observer.scanned(&scan, &scanned.reply, started.elapsed());
            }
            scanned
        };
        let job_started = Instant::now();
        let scanned = scanners.run(context.deadline, 0, job).await?.map_err(|error| {
            group.distrust(&error.to_string());
            serving.internal_error("scan failed", &error)
        })?;
        let Scanned { head, shard_time_ms, reply } =
            scanned.ok_or_else(stale_route)?.at(group.estimated_time_ms());
        if is_linearizable {
            let overdue = reply.entries.iter().filter(|entry| entry.expires_in_ms == 1);
            serving.check_overdue(overdue.map(|entry| &entry.key))?;
        }
        let reply_bytes = reply.size();
        if yields && reply_bytes >= MIN_LARGE_BYTES {
            pacer.note_large_scan(job_started);
        }
        charge.add(reply_bytes)?;
        if is_linearizable && proven.receipt.role == Role::Leader {
            serving.shards.leader_requests.add_read_bytes(token, reply_bytes);
        }

        let staleness_bound_us =
            proven.receipt.staleness_bound_us.map(|age_us| age_us + group.age_us(started));
        if let Consistency::Bounded(limit) = context.header.consistency {
            let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
            freshness::bounded(limit_us, staleness_bound_us, Weakened::default())?;
        }
        let (epoch, revision) = (head.epoch, head.revision);
        let receipt =
            Receipt { epoch, revision, staleness_bound_us, shard_time_ms, ..proven.receipt };
        let count = if hides_count { 0 } else { reply.count };
        Ok(v1::ScanSlicesReply { receipt: Some((&receipt).into()), count, ..reply })
    }
}
