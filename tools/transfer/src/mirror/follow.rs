//! Turns a watch of the source into writes, deletes stale keys, and proves the lag.
//!
//! A copy is a watch with an initial listing, which rewrites every key that the source has. The keys whose version in
//! the target is still older than the copy are then stale.
//!
//! The lag is proven by asking the watch for progress. Its answer follows all writes that were acknowledged before.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{
    Change, ChangeKind, Error, ErrorKind, Position, RoutingTable, ShardId, WatchEvent, Watcher,
};
use annulus_runtime::BootTime;
use annulus_types::limits::BATCH_ITEMS;
use annulus_types::reserved::{RESTORE_MARKER, standby_as_of_ms};
use annulus_types::token_of;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::time::{Instant, timeout_at};

use super::marker::{Marker, is_local};
use super::writer::Writer;
use super::{Failure, Mirror, Side, at_source, at_target, recoveries};
use crate::fenced::Write;

/// How long changes are collected for one transaction, unless they have piled up during the last one.
const ROUND: Duration = Duration::from_millis(50);
/// An idle position must move too, because the source trims its history.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The time that the leaders get to finish an interrupted transaction, whose keys would look newer than the copy.
const RESOLVE_TIME: Duration = Duration::from_secs(2);
const RESTORE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PROGRESS_REQUESTS: usize = 32;

struct Follower<'a, 'w> {
    mirror: &'a Mirror,
    writer: &'w mut Writer<'a>,
    watcher: Watcher,
    source_routes: Arc<RoutingTable>,
    /// The changes of the revision that each shard has delivered in part.
    partial: BTreeMap<Option<ShardId>, Vec<Write>>,
    /// The unanswered requests for progress, and when they were made.
    requests: VecDeque<(u64, BootTime)>,
    /// Where the search for stale keys continues.
    page_token: Bytes,
}

/// Runs until a failure, and prepares the marker for the next attempt.
pub async fn run<'a>(mirror: &'a Mirror, mut writer: Writer<'a>) -> Result<Infallible, Failure> {
    let Err(mut failure) = follow(mirror, &mut writer).await;
    if matches!(failure.cause.kind, ErrorKind::Compacted { .. }) {
        // A restore and a recovery discard the history too. The target stays whole until the copy may start.
        wait_for_restore(mirror).await?;
        match check_source(mirror, &writer.marker).await {
            Ok(()) => {
                (writer.marker.position, writer.marker.is_listed) = (None, false);
                writer.commit(None).await?;
                mirror.status.send_modify(|status| status.resyncs += 1);
            }
            Err(other) => failure = other,
        }
    }
    if failure.cause.kind == ErrorKind::HistoryLost && failure.side == Side::Source {
        writer.marker.is_source_behind = true;
        writer.commit(None).await?;
    }
    Err(failure)
}

/// A copied restore marker would make the target pass for a standby or an unfinished restore.
fn is_mirrored(key: &[u8]) -> bool {
    !is_local(key) && key != RESTORE_MARKER
}

/// Fails with `HistoryLost` if the source has been recovered.
async fn check_source(mirror: &Mirror, marker: &Marker) -> Result<(), Failure> {
    let now = recoveries::of_source(&mirror.source, &mirror.prefix).await.map_err(at_source)?;
    if recoveries::has_risen(marker.source_recoveries, Some(now)) {
        return Err(at_source(Error::refused(ErrorKind::HistoryLost)));
    }
    Ok(())
}

/// A source that is being restored lacks keys, and an interrupted restore may never bring them back.
async fn wait_for_restore(mirror: &Mirror) -> Result<(), Failure> {
    loop {
        let problem = match mirror.source.get(RESTORE_MARKER).await.map(|found| found.value) {
            Ok(Some(marker)) if standby_as_of_ms(&marker).is_some() => {
                "the source is a standby that has not been promoted"
            }
            Ok(Some(_)) => "a restore of the source is unfinished",
            // The grants of a mirror need not cover this key.
            Err(error) if error.kind != ErrorKind::Forbidden => return Err(at_source(error)),
            _ => return Ok(()),
        };
        mirror.status.send_modify(|status| status.problem = Some(problem.to_owned()));
        tokio::time::sleep(RESTORE_POLL_INTERVAL).await;
    }
}

async fn follow<'a>(mirror: &'a Mirror, writer: &mut Writer<'a>) -> Result<Infallible, Failure> {
    let source_routes = mirror.source.routes().await.map_err(at_source)?;
    let watch = mirror.source.watch_prefix(mirror.prefix.clone());
    let watch = match &writer.marker.position {
        Some(text) => watch.resume(text.parse().map_err(at_target)?),
        None => {
            wait_for_restore(mirror).await?;
            let mut before = mirror.target.count(mirror.range()).await.map_err(at_target)?;
            if before.count > 0 {
                tokio::time::sleep(RESOLVE_TIME).await;
                before = mirror.target.count(mirror.range()).await.map_err(at_target)?;
            }
            let receipts = before.receipts.iter().filter(|_| before.count > 0);
            let revisions = receipts.map(|it| (it.shard.0, it.revision.0));
            (writer.marker.stale_up_to, writer.marker.is_listed) = (revisions.collect(), false);
            watch.initial()
        }
    };
    let watcher = watch.await.map_err(at_source)?;
    if writer.marker.position.is_none() {
        // A new watch notices only the recoveries that follow its start.
        check_source(mirror, &writer.marker).await?;
    }
    mirror.status.send_modify(|status| status.problem = None);
    let (partial, requests, page_token) = Default::default();
    Follower { mirror, writer, watcher, source_routes, partial, requests, page_token }.run().await
}

impl Follower<'_, '_> {
    async fn run(&mut self) -> Result<Infallible, Failure> {
        let (mut saved_at, mut took) = (Instant::now(), Duration::ZERO);
        loop {
            let is_sweeping = self.writer.marker.is_listed && self.writer.marker.is_copying();
            self.request_progress();
            let is_busy = is_sweeping || took >= ROUND;
            let as_of = self.collect(if is_busy { ROUND / 10 } else { ROUND }).await?;
            let collected_at = Instant::now();
            let has_changed = self.update_marker(as_of);
            if has_changed || !self.writer.is_empty() || saved_at.elapsed() >= SAVE_INTERVAL {
                self.writer.commit(Some(&self.watcher.position())).await?;
                saved_at = Instant::now();
            }
            took = collected_at.elapsed();
            if as_of.is_some() && self.writer.marker.is_whole() {
                self.mirror.status.send_modify(|status| status.as_of = as_of);
            }
            if is_sweeping {
                self.delete_stale_page().await?;
            }
        }
    }

    /// Records that the collected changes are complete up to `as_of`. Returns whether the marker must be saved now.
    fn update_marker(&mut self, as_of: Option<BootTime>) -> bool {
        let (marker, clock) = (&mut self.writer.marker, &self.mirror.clock);
        let before = (marker.is_source_copying, marker.as_of_ms.is_some());
        if self.mirror.upstream.borrow().is_copying {
            // Only a request from after the end of the source's own copy proves that all of it has arrived.
            self.requests.clear();
            marker.is_source_copying = true;
        } else if let Some(time) = as_of {
            let lag_ms = clock.boot().since(time).as_millis() as u64 + 1;
            marker.as_of_ms = Some(clock.wall_ms().saturating_sub(lag_ms));
            marker.is_source_copying = false;
        }
        before != (marker.is_source_copying, marker.as_of_ms.is_some())
    }

    fn request_progress(&mut self) {
        let now = self.mirror.clock.boot();
        let is_due = self.requests.back().is_none_or(|(_, at)| now.since(*at) >= PROGRESS_INTERVAL);
        // During a copy, the target lacks deletes that the watch does not report.
        let is_copying =
            self.writer.marker.is_copying() || self.mirror.upstream.borrow().is_copying;
        if is_due && self.requests.len() < MAX_PROGRESS_REQUESTS && !is_copying {
            self.requests.push_back((self.watcher.request_progress(), now));
        }
    }

    /// Passes the events of `span` to the writer. Returns the time up to which they are complete, if that has moved.
    async fn collect(&mut self, span: Duration) -> Result<Option<BootTime>, Failure> {
        let (end, mut as_of) = (Instant::now() + span, None);
        while Instant::now() < end {
            let before = self.watcher.position();
            let Ok(event) = timeout_at(end, self.watcher.next()).await else { break };
            match event.map_err(at_source)? {
                WatchEvent::Change(change) => self.add(change, &before).await?,
                WatchEvent::Synced => self.writer.marker.is_listed = true,
                WatchEvent::Progress(answered) => {
                    let count = self.requests.partition_point(|(id, _)| *id <= answered);
                    as_of = self.requests.drain(..count).next_back().map(|(_, at)| at).or(as_of);
                }
                _ => {}
            }
        }
        Ok(as_of)
    }

    async fn add(&mut self, change: Change, before: &Position) -> Result<(), Failure> {
        let shard = self.source_routes.shard_of(token_of(&change.key)).map(|it| it.id);
        let mut unit = self.partial.remove(&shard).unwrap_or_default();
        // A key that gets a lease may have been mirrored without one.
        let is_put = change.kind == ChangeKind::Put && !change.has_lease();
        if is_mirrored(&change.key) {
            let expiry = change.expires_in.map(|ttl| self.mirror.clock.boot().plus(ttl));
            unit.push(Write { key: change.key, value: is_put.then_some(change.value), expiry });
        }
        if !change.ends_revision {
            self.partial.insert(shard, unit);
            return Ok(());
        }
        let has_one_tag = unit.windows(2).all(|it| token_of(&it[0].key) == token_of(&it[1].key));
        if has_one_tag && unit.len() <= BATCH_ITEMS {
            return self.writer.add(unit, before).await;
        }
        // These keys have expired together, or were part of a range delete.
        for write in unit {
            self.writer.add(vec![write], before).await?;
        }
        Ok(())
    }

    /// The writer must be empty, so that no key changes between the scan and its delete.
    async fn delete_stale_page(&mut self) -> Result<(), Failure> {
        let (target, position) = (&self.mirror.target, self.watcher.position());
        let routes = target.routes().await.map_err(at_target)?;
        let scan = target.scan(self.mirror.range()).unordered().keys_only();
        let mut pages = scan.page_token(self.page_token.clone()).pages();
        let page = pages.try_next().await.map_err(at_target)?;
        drop(pages);
        let (entries, next) = page.map(|it| (it.entries, it.next_page_token)).unwrap_or_default();
        for entry in entries {
            let shard = routes.shard_of(token_of(&entry.key));
            let limit = shard.and_then(|it| self.writer.marker.stale_up_to.get(&it.id.0));
            if limit.is_some_and(|limit| entry.version.0 <= *limit) && is_mirrored(&entry.key) {
                self.writer.add(vec![Write::delete(entry.key)], &position).await?;
            }
        }
        match next {
            Some(token) => self.page_token = token,
            None => self.writer.marker.stale_up_to.clear(),
        }
        self.writer.commit(Some(&position)).await
    }
}
