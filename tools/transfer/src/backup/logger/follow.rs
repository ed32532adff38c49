//! Reads a watch of all keys, and divides its changes into steps at the marks.
//!
//! Invariants:
//! - The watch starts before the first mark, and is not read while a mark is requested. Every change that was read
//!   before a mark therefore precedes it.
//! - A step ends only once the watch has answered a request for progress that followed its mark.
//! - No step ends while the cluster is being restored, because it then has only a part of its keys.
//! - No step has changes from both sides of a restart of all nodes, unless they were read after it. The watch
//!   reconnects by itself, and would not notice a rollback that the revisions have made up for.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use annulus_client::{
    ChangeKind, Client, Error, ErrorKind, Marks, Position, Revision, WatchEvent, Watcher,
};
use annulus_types::reserved::{RESTORE_MARKER, standby_as_of_ms};
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pace::Pace;
use super::status::Activity;
use super::upload::{Content, Job, Queue, persist};
use super::{LOST_FILES, Logger, describe, not_ready};
use crate::backup::boots::{self, NodeBoots};
use crate::backup::log::{Change, History, Lineage, Mark, Step, newest_backup, newest_step};
use crate::connection::check_reports_leases;
use crate::errors::internal;

const FILE_BYTES: usize = 8 << 20;
/// How often an idle watch is left, to see whether the logger should stop.
const TICK: Duration = Duration::from_millis(100);
/// A longer wait for progress is reported as a problem.
const QUIET_WAIT: Duration = Duration::from_secs(5);
/// An idle watch is asked for progress once per interval, but not more often than this.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Why the watch was given up.
pub enum End {
    Failed(Box<Error>),
    /// The cluster is a standby or is being restored, so there is nothing to store.
    Restoring(Box<Error>),
    Fatal(Box<Error>),
}

impl From<Error> for End {
    fn from(error: Error) -> Self {
        Self::Failed(Box::new(error))
    }
}

/// The outcome of earlier watches.
#[derive(Default)]
pub struct Resumption {
    /// The cluster no longer has the changes after this state.
    dead_end: Option<(History, u128)>,
    /// The history in which the cluster was behind a watch.
    lost: Option<History>,
    /// The boots at the latest mark, which may not have been stored.
    boots: Vec<NodeBoots>,
}

/// The changes since a mark that are not queued yet.
struct Draft {
    from: Arc<Mark>,
    token: u32,
    data: Vec<u8>,
    changes: u64,
}

impl Draft {
    async fn add(&mut self, queue: &Queue, change: &Change) -> Result<(), Error> {
        let length = change.encoded_len();
        if self.data.len() + prost::length_delimiter_len(length) + length > FILE_BYTES {
            self.flush(queue).await?;
        }
        self.changes += 1;
        change.encode_length_delimited(&mut self.data).map_err(internal)
    }

    async fn flush(&mut self, queue: &Queue) -> Result<(), Error> {
        let mut data = std::mem::take(&mut self.data);
        if data.is_empty() {
            return Ok(());
        }
        data.shrink_to_fit();
        queue.push(self.job(Content::Data(data))).await
    }

    fn job(&self, content: Content) -> Job {
        Job { from: Arc::clone(&self.from), token: self.token, content }
    }
}

struct Recorder<'a> {
    logger: &'a Logger<'a>,
    queue: Queue,
    pace: &'a mut Pace,
    resumption: &'a mut Resumption,
    marks: Marks,
    lineage: Lineage,
    has_log: bool,
    /// `None` until the first mark of a new run.
    draft: Option<Draft>,
}

/// Follows one watch. Succeeds once the logger is stopping and its last step is queued.
pub async fn run(
    logger: &Logger<'_>,
    queue: Queue,
    pace: &mut Pace,
    resumption: &mut Resumption,
) -> Result<(), End> {
    let (client, dest) = (&logger.connection.client, logger.dest);
    let cluster = client.routes().await?.cluster;
    // These can fail for a long time, so they precede the requests to the destination.
    check_not_restoring(client).await?;
    Box::pin(check_reports_leases(client, b"")).await.map_err(|error| match error.kind {
        ErrorKind::Unimplemented => {
            not_ready("the log needs state machine version 4; finish the cluster's upgrade")
        }
        _ => error,
    })?;
    let newest = persist(logger, || newest_step(dest, cluster)).await?;
    let step = match &newest {
        Some(id) => logger.unless_damaged(Step::load(dest, id).await.map(Some)).await?,
        None => None,
    };
    let backup = logger.unless_damaged(Box::pin(newest_backup(dest, cluster)).await).await?;
    let packing = step.as_ref().map(|step| &step.packing);
    let packing = packing.or(backup.as_ref().map(|chain| &chain.backup.packing));
    if packing.is_some_and(|it| it.is_encrypted()) && !logger.packing.is_encrypted() {
        logger.warn_once(
            "the new steps are not encrypted, unlike the files before them; pass --encrypt-to to encrypt them",
        );
    }
    let has_stored = logger.status.borrow().steps > 0;
    // Only the start looks at the keys, so that other writers cannot cause one backup after another. A forgotten
    // `--encrypt-to` must not copy all keys in the clear.
    if !has_stored
        && logger.packing.is_encrypted()
        && step.as_ref().is_some_and(|it| it.packing.recipients != logger.packing.recipients)
    {
        logger.has_new_keys.store(true, Relaxed);
    }
    if has_stored && newest.is_none() {
        logger.warn_once(LOST_FILES);
    }
    let end = step.map(|step| step.to);
    let lineage = persist(logger, || Lineage::load(dest, cluster)).await?;
    if let Some(warning) = &lineage.warning {
        if end.is_some() {
            // A run continues only from a step that the next mark is compared with.
            return Err(not_ready(warning).into());
        }
        logger.warn_once(warning);
    }
    if let Some(end) = &end
        && resumption.boots.is_empty()
    {
        resumption.boots.clone_from(&end.boots);
    }
    let resumed = end.filter(|end| Some(end.moment().state()) > resumption.dead_end);
    let (marks, has_log) = (client.marks(), has_stored || newest.is_some());
    let mut recorder =
        Recorder { logger, queue, pace, resumption, marks, lineage, has_log, draft: None };
    recorder.draft = resumed.map(|from| recorder.draft(Arc::new(from)));
    let ended = Box::pin(recorder.run()).await;
    if let Err(End::Failed(error)) = &ended {
        if error.kind == ErrorKind::HistoryLost {
            recorder.resumption.lost = recorder.draft.as_ref().map(|draft| draft.from.history);
        }
        if matches!(error.kind, ErrorKind::Compacted { .. } | ErrorKind::HistoryLost) {
            return Err(
                recorder.end_run("the cluster no longer has all changes since the last step")
            );
        }
    }
    ended
}

impl Recorder<'_> {
    async fn run(&mut self) -> Result<(), End> {
        let mut watcher = self.watch().await?;
        self.logger.needs_mark.store(true, Relaxed);
        loop {
            self.read_until_due(&mut watcher).await?;
            let is_last = self.logger.is_stopping.load(Relaxed);
            let requested_at = self.logger.env.clock.boot();
            let Some(mark) = self.take_mark(is_last).await? else { continue };
            let (to, is_first) = (Arc::new(mark), self.draft.is_none());
            let mut next = self.draft(Arc::clone(&to));
            if is_first {
                // This empty step lets a restart continue the run.
                self.draft = Some(self.draft(Arc::clone(&to)));
                self.logger.status.send_modify(|status| status.gaps += u64::from(self.has_log));
            } else {
                self.read_until_progress(&mut watcher, &mut next).await?;
                if !has_reached(&watcher.position(), &to.revisions) {
                    return Err(
                        self.end_run("the watch has not delivered all changes up to a mark")
                    );
                }
                if self.logger.env.clock.boot().since(requested_at) >= QUIET_WAIT {
                    // The cluster may have restarted since the mark, which only another mark shows.
                    while self.take_mark(is_last).await?.is_none() {
                        let due = if is_last {
                            self.pace.due_when_stopping()
                        } else {
                            self.pace.due(true)
                        };
                        sleep_until(due).await;
                    }
                }
            }
            if let Some(mut done) = self.draft.replace(next) {
                done.flush(&self.queue).await?;
                let content =
                    Content::Manifest { to, requested_at, changes: done.changes, is_first };
                self.queue.push(done.job(content)).await?;
            }
            self.logger.set_problem(Activity::Following, None);
            self.logger.set_problem(Activity::Probing, None);
            if is_last {
                return Ok(());
            }
        }
    }

    async fn watch(&mut self) -> Result<Watcher, End> {
        let watch = self.logger.connection.client.watch_prefix("");
        if let Some(Draft { from, .. }) = &self.draft {
            let revisions = from.revisions.iter().copied().map(Revision);
            return Ok(watch
                .resume(Position::of_all_keys(from.history.cluster, revisions))
                .await?);
        }
        // The watch reports only the restores that begin after its start.
        let watcher = watch.await?;
        check_not_restoring(&self.logger.connection.client).await?;
        Ok(watcher)
    }

    fn draft(&self, from: Arc<Mark>) -> Draft {
        Draft { from, token: self.logger.env.random.u64() as u32, data: Vec::new(), changes: 0 }
    }

    /// Makes the next watch begin a new run, unless another logger has come further.
    fn end_run(&mut self, reason: &str) -> End {
        if let Some(draft) = &self.draft {
            self.resumption.dead_end = Some(draft.from.moment().state());
        }
        not_ready(reason).into()
    }

    /// An idle cluster gets few marks, so requests for progress find out meanwhile whether it still works.
    async fn read_until_due(&mut self, watcher: &mut Watcher) -> Result<(), End> {
        let probe_interval = self.logger.interval.max(MIN_PROBE_INTERVAL);
        let (mut probed_at, mut unanswered) = (Instant::now(), None::<u64>);
        loop {
            let has_changes = self.draft.as_ref().is_some_and(|draft| draft.changes > 0);
            let due = match self.logger.is_stopping.load(Relaxed) {
                true => self.pace.due_when_stopping(),
                false => self.pace.due(has_changes || self.logger.needs_mark.load(Relaxed)),
            };
            let now = Instant::now();
            if now >= due {
                return Ok(());
            }
            if unanswered.is_none() && !has_changes && now >= probed_at + probe_interval {
                (probed_at, unanswered) = (now, Some(watcher.request_progress()));
            }
            let Ok(event) = timeout_at(due.min(now + TICK), watcher.next()).await else {
                if unanswered.is_some() && now >= probed_at + QUIET_WAIT {
                    let problem = "the cluster does not answer; see `kvctl status`".to_owned();
                    self.logger.set_problem(Activity::Probing, Some(problem));
                }
                continue;
            };
            match event? {
                WatchEvent::Change(change) => self.add(change, None).await?,
                WatchEvent::Progress(answered) if unanswered.is_none_or(|it| answered >= it) => {
                    unanswered = None;
                    self.logger.set_problem(Activity::Probing, None);
                }
                _ => {}
            }
        }
    }

    /// Reads all changes up to the mark at which `next` starts.
    async fn read_until_progress(
        &mut self,
        watcher: &mut Watcher,
        next: &mut Draft,
    ) -> Result<(), End> {
        let (request, mut report_at) = (watcher.request_progress(), Instant::now() + QUIET_WAIT);
        loop {
            if Instant::now() >= report_at {
                let problem = "the changes up to the last mark have not all arrived".to_owned();
                self.logger.set_problem(Activity::Following, Some(problem));
                report_at = Instant::now() + QUIET_WAIT;
            }
            let Ok(event) = timeout_at(report_at, watcher.next()).await else { continue };
            match event? {
                WatchEvent::Change(change) => self.add(change, Some(&mut *next)).await?,
                WatchEvent::Progress(answered) if answered >= request => return Ok(()),
                _ => {}
            }
        }
    }

    async fn add(
        &mut self,
        event: annulus_client::Change,
        next: Option<&mut Draft>,
    ) -> Result<(), End> {
        if event.key == RESTORE_MARKER && event.kind == ChangeKind::Put {
            return Err(self.end_run("a restore into the cluster has begun"));
        }
        let (key, version) = (&event.key, event.version.0);
        let draft = next.filter(|next| !next.from.includes(key, version)).or(self.draft.as_mut());
        // The watch of a new run starts before its first mark.
        let Some(draft) = draft.filter(|draft| !draft.from.includes(key, version)) else {
            return Ok(());
        };
        // Backups omit the keys with a lease.
        let is_put = event.kind == ChangeKind::Put && !event.has_lease();
        let deadline_ms = event.deadline_ms().or_else(|| {
            // An older node reports only the TTL. This estimate is late rather than early.
            let ttl = event.expires_in?.saturating_add(self.logger.connection.timeout);
            let elapsed_ms = self.logger.env.clock.wall_ms().saturating_sub(draft.from.time_ms);
            let now_ms = draft.from.shard_time_ms(key)?.saturating_add(elapsed_ms);
            Some(now_ms.saturating_add(ttl.as_millis() as u64))
        });
        let deadline_ms = deadline_ms.filter(|_| is_put).unwrap_or(0);
        let change =
            Change { key: event.key, version, deadline_ms, value: is_put.then_some(event.value) };
        Ok(draft.add(&self.queue, &change).await?)
    }

    /// Makes one attempt. Returns `None` if it is to be repeated.
    async fn take_mark(&mut self, is_last: bool) -> Result<Option<Mark>, End> {
        let (logger, started) = (self.logger, Instant::now());
        let was_needed = logger.needs_mark.swap(false, Relaxed);
        let taken = Box::pin(self.marks.take()).await;
        let (time_ms, now, jitter) =
            (logger.env.clock.wall_ms(), Instant::now(), logger.env.random.u64());
        let taken = match taken {
            Ok(taken) => taken,
            Err(failure) if logger.is_final(&failure.error) => return Err(failure.error.into()),
            Err(failure) => {
                let took = now - started;
                let pause = pause_of(failure.pause, took, logger.connection.timeout);
                match pause {
                    Some(pause) => self.pace.failed(now, pause, took, jitter),
                    None => self.pace.timed_out(now),
                }
                if is_last {
                    self.pace.failed_when_stopping(now, pause.unwrap_or(took));
                }
                logger.needs_mark.fetch_or(was_needed, Relaxed);
                logger.status.send_modify(|status| {
                    status.mark_failures += 1;
                    status.write_pause += failure.pause;
                });
                let problem = format!("a mark failed: {}", describe(&failure.error));
                logger.set_problem(Activity::Following, Some(problem));
                return Ok(None);
            }
        };
        logger.status.send_modify(|status| status.write_pause += taken.write_pause);
        let epochs =
            taken.shards.iter().map(|shard| shard.recovery_epoch).fold(0, u64::saturating_add);
        let mut mark = Mark {
            history: History { cluster: taken.cluster, epochs },
            time_ms,
            revisions: taken.shards.iter().map(|shard| shard.revision.0).collect(),
            shard_times_ms: taken.shards.iter().map(|shard| shard.time_ms).collect(),
            boots: boots::latest(taken.boots()),
        };
        let admitted = Box::pin(self.lineage.admit(logger.dest, &mut mark, taken.boots())).await;
        admitted.map_err(|error| End::Fatal(Box::new(error)))?;
        if self.resumption.lost == Some(mark.history) {
            let error = Box::pin(Lineage::close(logger.dest, mark.history)).await;
            return Err(End::Fatal(Box::new(error)));
        }
        self.lineage.extend(&mark);
        let earlier = std::mem::replace(&mut self.resumption.boots, mark.boots.clone());
        if boots::have_all_changed(&earlier, &mark.boots) {
            let reason =
                "all nodes have restarted, so the changes since the last step are read again";
            return Err(not_ready(reason).into());
        }
        self.pace.succeeded(now, taken.pause, jitter);
        match self.draft.as_ref().map(|draft| mark.continues(&draft.from)) {
            Some(Err(reason)) => Err(self.end_run(reason)),
            _ => Ok(Some(mark)),
        }
    }
}

async fn check_not_restoring(client: &Client) -> Result<(), End> {
    let marker = client.get(RESTORE_MARKER).await?.value;
    let reason = match marker.map(|marker| standby_as_of_ms(&marker)) {
        Some(Some(_)) => "the cluster is a standby that has not been promoted",
        Some(None) => "a restore into the cluster is unfinished",
        None => return Ok(()),
    };
    Err(End::Restoring(Box::new(not_ready(reason))))
}

/// The pause of a failed attempt. It is unknown if the attempt used up its `timeout` without a reply.
fn pause_of(reported: Duration, took: Duration, timeout: Duration) -> Option<Duration> {
    let has_timed_out = reported.is_zero() && took >= timeout / 10 * 9;
    (!has_timed_out).then_some(reported)
}

/// Whether a watch has passed the `revisions` of a mark. An answer for progress moves it also in idle shards.
fn has_reached(position: &Position, revisions: &[u64]) -> bool {
    let mut reached = position.revisions();
    revisions.iter().all(|wanted| reached.next().is_some_and(|it| it.0 >= *wanted))
}

#[cfg(test)]
mod tests {
    use annulus_types::ClusterId;

    use super::*;

    #[test]
    fn attempt_that_times_out_has_an_unknown_pause() {
        let ms = Duration::from_millis;
        for (reported, took, pause) in
            [(0, 1_100, Some(0)), (0, 10_000, None), (7, 10_000, Some(7))]
        {
            assert_eq!(pause_of(ms(reported), ms(took), ms(10_000)), pause.map(ms));
        }
    }

    #[test]
    fn watch_must_reach_the_mark_in_every_shard() {
        let position = Position::of_all_keys(ClusterId([1; 16]), [Revision(3), Revision(9)]);
        assert!(has_reached(&position, &[3, 7]));
        assert!(!has_reached(&position, &[4, 7]));
        assert!(!has_reached(&position, &[3, 7, 1]));
    }
}
