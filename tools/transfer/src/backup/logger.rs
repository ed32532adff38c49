//! Writes the log: follows all changes of a cluster, and stores them in steps.
//!
//! Three activities share one task. `follow` reads a watch and takes marks, at the times that `pace` allows. `upload`
//! stores the files behind a bounded queue. This module restarts both after a failure, and takes a backup whenever
//! none leads to the end of the log.
//!
//! Invariants:
//! - A *run* continues only from a stored step. If the cluster no longer has the changes after it, a new run begins.
//! - The status reports only states that can be restored.
//! - Once a step is stored, only a rollback or a replacement of the cluster ends the logger. It retries all else.

mod follow;
mod pace;
mod report;
mod status;
mod upload;

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use annulus_client::{Error, ErrorKind};
use annulus_runtime::Env;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::follow::{End, Resumption};
use self::pace::{BackupPace, Pace};
pub use self::status::LoggerStatus;
use self::status::{Activity, Cover};
use super::dest::{Dest, damage};
use super::log::{Mark, Moment, leads_to, newest_backup};
use super::packing::Packing;
use super::writer::{Options, take};
use crate::connection::Connection;
use crate::errors::{StorageFailure, internal};

const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3_600);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time for the last step. By default, Kubernetes kills a process after 30 s.
const STOP_TIME: Duration = Duration::from_secs(25);
/// How often the logger looks whether a backup still leads to the end of the log.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const LOST_FILES: &str = "steps were deleted or damaged, so the log has a gap until the next backup; \
    `kvctl backup list DEST --log` shows the times that can still be restored";
const LOST_BACKUP: &str = "the newest backup was deleted or is damaged, so the log takes another";

/// Keeps the log of one cluster in a destination.
#[derive(Debug)]
pub struct Logger<'a> {
    connection: &'a Connection,
    dest: &'a Dest,
    packing: Packing,
    interval: Duration,
    env: Env,
    status: watch::Sender<LoggerStatus>,
    is_stopping: AtomicBool,
    /// Asks for a mark although no key has changed.
    needs_mark: AtomicBool,
    /// Asks for a backup, because the steps before the start were encrypted to other keys.
    has_new_keys: AtomicBool,
}

impl<'a> Logger<'a> {
    /// Checks the time between two marks.
    pub fn check_interval(interval: Duration) -> Result<(), Error> {
        if INTERVALS.contains(&interval) {
            return Ok(());
        }
        let interval = humantime::format_duration(interval);
        Err(Error::bad_request("interval", format!("must be between 100ms and 1h, got {interval}")))
    }

    /// `dest` comes from [`Dest::create`].
    pub fn new(
        connection: &'a Connection,
        dest: &'a Dest,
        packing: Packing,
        interval: Duration,
    ) -> Result<Self, Error> {
        Self::check_interval(interval)?;
        let env = Env::real().map_err(internal)?;
        let (status, is_stopping, needs_mark, has_new_keys) = Default::default();
        Ok(Self {
            connection,
            dest,
            packing,
            interval,
            env,
            status,
            is_stopping,
            needs_mark,
            has_new_keys,
        })
    }

    #[must_use]
    pub fn status(&self) -> watch::Receiver<LoggerStatus> {
        self.status.subscribe()
    }

    /// Runs until the destination's observer cancels it. It then succeeds if every write before that is restorable.
    pub async fn run(&self) -> Result<(), Error> {
        let work = async {
            self.keep_following().await?;
            let mut status = self.status();
            let is_settled = |it: &LoggerStatus| {
                matches!(it.cover, Cover::From(_) | Cover::Missing) && !it.is_taking_backup
            };
            let cover = status.wait_for(is_settled).await.map_err(internal)?.cover;
            match cover {
                Cover::From(_) => Ok(()),
                _ if self.has_new_keys.load(Relaxed) => Err(not_ready(
                    "stopped before a backup for the new keys was complete, so the new identity is not enough for a \
                     restore; take a backup with the new --encrypt-to",
                )),
                _ => Err(not_ready(
                    "stopped before a backup was complete, so the end of the log cannot be restored",
                )),
            }
        };
        let stop = async {
            self.dest.observer().cancelled().await;
            self.is_stopping.store(true, Relaxed);
            sleep(STOP_TIME).await;
            let cause =
                self.status.borrow().problem().map(|it| format!(": {it}")).unwrap_or_default();
            let message = format!(
                "stopped without a last step, so the log may lack the latest writes{cause}"
            );
            let failure = self.status.borrow().storage_failure();
            Err(match failure {
                Some(failure) => failure.error(message),
                None => not_ready(message),
            })
        };
        tokio::select! {
            ended = Box::pin(work) => ended?,
            ended = stop => return ended,
            never = Box::pin(self.keep_backed_up()) => match never {},
            never = Box::pin(report::keep_reporting(self)) => match never {},
        }
        Box::pin(report::report_stop(self)).await;
        Ok(())
    }

    /// Returns once the last step is stored.
    async fn keep_following(&self) -> Result<(), Error> {
        let (mut pace, mut resumption) = (Pace::new(self.interval), Resumption::default());
        loop {
            let (queue, jobs) = upload::queue();
            // The queue is emptied even if the watch has ended.
            let follow =
                async { Ok(Box::pin(follow::run(self, queue, &mut pace, &mut resumption)).await) };
            let ended = tokio::try_join!(follow, Box::pin(upload::run(self, jobs)));
            let error = match ended {
                Ok((Ok(()), ())) => return Ok(()),
                Ok((Err(End::Fatal(error)), ())) => return Err(*error),
                Ok((Err(End::Restoring(error)), ())) if self.is_stopping.load(Relaxed) => {
                    let cause = describe(&error);
                    return Err(not_ready(format!("stopped without a last step: {cause}")));
                }
                Ok((Err(End::Failed(error) | End::Restoring(error)), ())) => *error,
                Err(error) => error,
            };
            if self.is_final(&error) {
                return Err(error);
            }
            self.set_problem(Activity::Following, Some(describe(&error)));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Whether `error` ends the logger. A wrong setting or a missing right should show at the start, but must not end a
    /// log that works again once it is put right.
    fn is_final(&self, error: &Error) -> bool {
        let is_mistake = match StorageFailure::of(error) {
            Some((failure, _)) => failure == StorageFailure::Denied,
            None => matches!(
                error.kind,
                ErrorKind::BadRequest { .. } | ErrorKind::Forbidden | ErrorKind::Unauthenticated
            ),
        };
        matches!(error.kind, ErrorKind::WrongCluster { .. })
            || (is_mistake && self.status.borrow().steps == 0)
    }

    fn set_problem(&self, activity: Activity, problem: Option<String>) {
        self.status.send_if_modified(|status| status.set_problem(activity, problem));
    }

    async fn keep_backed_up(&self) -> Infallible {
        let (mut status, mut pace) = (self.status(), BackupPace::new(Instant::now()));
        let (mut failure, mut retry_delay) = (None::<String>, RETRY_DELAY);
        loop {
            let (start, end) = {
                let status = status.borrow();
                (status.starts, status.stored.map(|(moment, _)| moment))
            };
            let was_stopping = self.is_stopping.load(Relaxed);
            let covered = match end {
                Some(end) => self.check_cover(start, &end).await,
                None => Ok(true),
            };
            let now = Instant::now();
            retry_delay = match covered {
                Ok(_) => RETRY_DELAY,
                Err(_) => (retry_delay * 2).min(CHECK_INTERVAL),
            };
            let (wait, problem) = match covered {
                Ok(true) => {
                    pace.covered(now);
                    failure = None;
                    (CHECK_INTERVAL, None)
                }
                Ok(false) if self.is_stopping.load(Relaxed) => (CHECK_INTERVAL, None),
                Ok(false) if now < pace.next_backup_at() => {
                    let delayed = || "the last backup was recent, so the next one waits".to_owned();
                    let problem = failure.clone().unwrap_or_else(delayed);
                    (CHECK_INTERVAL.min(pace.next_backup_at() - now), Some(problem))
                }
                Ok(false) => {
                    self.set_problem(Activity::BackingUp, failure.take());
                    let error = self.back_up(start).await.err();
                    pace.attempted(Instant::now(), error.is_none());
                    let error = error.filter(|error| error.kind != ErrorKind::Cancelled);
                    failure = error.map(|error| format!("the backup failed: {}", describe(&error)));
                    (Duration::ZERO, failure.clone())
                }
                Err(error) => {
                    let problem =
                        format!("the base backup cannot be checked: {}", describe(&error));
                    (if was_stopping { RETRY_DELAY } else { retry_delay }, Some(problem))
                }
            };
            self.set_problem(Activity::BackingUp, problem);
            let has_news = |it: &LoggerStatus| {
                it.starts != start || self.is_stopping.load(Relaxed) != was_stopping
            };
            let _ = timeout(wait, status.wait_for(has_news)).await;
        }
    }

    /// Finds out and records whether a backup leads to `end`.
    async fn check_cover(&self, start: u64, end: &Moment) -> Result<bool, Error> {
        let was_covered = matches!(self.status.borrow().cover, Cover::From(_));
        let (mut cover, mut has_backup) = Box::pin(self.find_cover(end)).await?;
        if was_covered && cover == Cover::Missing {
            // A prune may have deleted files between two listings.
            (cover, has_backup) = Box::pin(self.find_cover(end)).await?;
        }
        let mut is_lost = false;
        self.status.send_modify(|status| {
            is_lost = status.set_cover(start, cover);
            status.gaps += u64::from(is_lost && has_backup);
        });
        if is_lost {
            self.tell("warning", if has_backup { LOST_FILES } else { LOST_BACKUP });
        }
        Ok(cover != Cover::Missing)
    }

    /// Also returns whether the newest backup is usable.
    async fn find_cover(&self, end: &Moment) -> Result<(Cover, bool), Error> {
        let Some(base) = self.newest_intact_backup(end).await? else {
            return Ok((Cover::Missing, false));
        };
        let is_covered =
            !self.has_new_keys.load(Relaxed) && leads_to(self.dest, &base, end).await?;
        Ok((if is_covered { Cover::From(base) } else { Cover::Missing }, true))
    }

    async fn back_up(&self, start: u64) -> Result<(), Error> {
        self.status.send_modify(|status| status.is_taking_backup = true);
        let options =
            Options { incremental: true, trust_base: false, packing: self.packing.clone() };
        let taken = Box::pin(take(self.connection, self.dest, &options)).await;
        self.status.send_modify(|status| {
            status.is_taking_backup = false;
            if taken.is_ok() {
                status.backups += 1;
                status.set_cover(start, Cover::Taken);
            }
        });
        let taken = taken?;
        self.has_new_keys.store(false, Relaxed);
        for note in taken.notes.iter().chain([&format!("created backup {}", taken.summary.id)]) {
            self.tell("note", note);
        }
        self.needs_mark.store(true, Relaxed);
        Ok(())
    }

    /// The moment of the newest backup of the cluster of `end`, unless that backup cannot be restored.
    async fn newest_intact_backup(&self, end: &Moment) -> Result<Option<Moment>, Error> {
        let found = Box::pin(newest_backup(self.dest, end.history.cluster)).await;
        let chain = self.unless_damaged(found).await?;
        Ok(chain
            .filter(|chain| chain.marked.is_empty())
            .map(|chain| Mark::of(&chain.backup).moment()))
    }

    /// Turns the damage of a file into a warning. The logger then does without that file.
    async fn unless_damaged<T>(&self, found: Result<Option<T>, Error>) -> Result<Option<T>, Error> {
        let Err(error) = &found else { return found };
        let Some(problem) = damage(error).or_else(|| self.dest.obstacle(error)) else {
            return found;
        };
        if damage(error).is_none() {
            // An outage of the whole destination says nothing about this file.
            Box::pin(self.dest.check_access()).await?;
        }
        self.warn_once(problem);
        Ok(None)
    }

    fn warn_once(&self, warning: &str) {
        if self.status.send_if_modified(|status| status.note_warning(warning)) {
            self.tell("warning", warning);
        }
    }

    fn tell(&self, label: &str, text: &str) {
        self.dest.observer().notice(&format!("{label}: {}", text.replace(char::is_control, " ")));
    }
}

fn not_ready(reason: impl Into<String>) -> Error {
    Error::refused(ErrorKind::NotReady { reason: reason.into() })
}

/// Words a failure that is being retried.
fn describe(error: &Error) -> String {
    match &error.kind {
        ErrorKind::BadRequest { message: text, .. } | ErrorKind::NotReady { reason: text } => {
            text.clone()
        }
        kind => format!("the cluster failed: {kind}"),
    }
}
