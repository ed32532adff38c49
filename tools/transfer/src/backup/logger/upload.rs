//! Stores the files of steps in the order in which they are queued, and retries each until it is stored.
//!
//! Invariants:
//! - A manifest follows all data files of its step, and the manifest of the step before.
//! - The queue holds at most [`QUEUE_BYTES`]. Beyond that, the watch waits and the cluster's history fills instead.

use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::BootTime;
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::sleep;

use super::status::Activity;
use super::{Logger, RETRY_DELAY, describe, not_ready};
use crate::backup::dest::ABANDONED_AFTER_MS;
use crate::backup::log::{Folder, Mark, Step, StepFile, StepId, data_name, folder_for};
use crate::errors::{StorageFailure, internal};

const QUEUE_BYTES: usize = 256 << 20;
const QUEUE_JOBS: usize = 4_096;
/// A request that takes longer is reported as a problem.
const QUIET_WAIT: Duration = Duration::from_secs(5);
/// A prune may have deleted the data files of a step that has been open for this long.
const LONG_OPEN: Duration = Duration::from_millis(ABANDONED_AFTER_MS / 6);

/// A file of the step that starts at `from` and has this `token`.
pub struct Job {
    pub from: Arc<Mark>,
    pub token: u32,
    pub content: Content,
}

pub enum Content {
    Data(Vec<u8>),
    Manifest { to: Arc<Mark>, requested_at: BootTime, changes: u64, is_first: bool },
}

pub type Jobs = mpsc::Receiver<(Job, OwnedSemaphorePermit)>;

pub struct Queue {
    jobs: mpsc::Sender<(Job, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
}

pub fn queue() -> (Queue, Jobs) {
    let (jobs, receiver) = mpsc::channel(QUEUE_JOBS);
    (Queue { jobs, room: Arc::new(Semaphore::new(QUEUE_BYTES)) }, receiver)
}

impl Queue {
    /// Waits for room.
    pub async fn push(&self, job: Job) -> Result<(), Error> {
        let bytes = match &job.content {
            Content::Data(data) => data.capacity(),
            Content::Manifest { to, .. } => 16 * to.revisions.len(),
        };
        let room =
            Arc::clone(&self.room).acquire_many_owned(bytes as u32).await.map_err(internal)?;
        self.jobs.send((job, room)).await.map_err(internal)
    }
}

/// A step without a manifest.
struct Open {
    folder: Arc<Folder>,
    files: Vec<StepFile>,
    since: BootTime,
}

/// Returns once the queue is dropped and empty.
pub async fn run(logger: &Logger<'_>, mut jobs: Jobs) -> Result<(), Error> {
    let (dest, clock) = (logger.dest, &logger.env.clock);
    let (mut steps, mut is_start) = (BTreeMap::<(u128, u32), Open>::new(), true);
    while let Some((Job { from, token, content }, _room)) = jobs.recv().await {
        let place = from.place();
        let mut open = match steps.remove(&(place, token)) {
            Some(open) => open,
            None => {
                let folder = persist(logger, || folder_for(dest, from.history, place)).await?;
                Open { folder, files: Vec::new(), since: clock.boot() }
            }
        };
        let dir = open.folder.dir(dest);
        let (to, requested_at, changes, is_first) = match content {
            Content::Manifest { to, requested_at, changes, is_first } => {
                (to, requested_at, changes, is_first)
            }
            Content::Data(data) => {
                let (xxh3, data) = logger.packing.pack_and_hash(data).await?;
                let (file, data) =
                    (dir.join(&data_name(place, token, open.files.len())), Bytes::from(data));
                persist(logger, || file.write(data.clone())).await?;
                open.files.push(StepFile { bytes: data.len() as u64, xxh3 });
                steps.insert((place, token), open);
                continue;
            }
        };
        let Open { folder, files, since } = open;
        if !files.is_empty() && clock.boot().since(since) >= LONG_OPEN {
            let entries = persist(logger, || dir.list()).await?;
            let has =
                |name: String| entries.binary_search_by(|entry| entry.name.cmp(&name)).is_ok();
            if !(0..files.len()).map(|index| data_name(place, token, index)).all(has) {
                return Err(not_ready("the files of an unfinished step were deleted"));
            }
        }
        let id = StepId {
            from: place,
            to: to.place(),
            time_ms: to.time_ms,
            folder,
            token,
            files: files.len() as u32,
            is_first,
            is_damaged: false,
        };
        let (from, to, packing) =
            (from.revisions.clone(), Mark::clone(&to), logger.packing.clone());
        let step = Step { id, from, to, changes, files, packing };
        let (file, data) = (step.id.manifest(dest), Bytes::from(step.encode()));
        persist(logger, || file.write(data.clone())).await?;
        let is_resumed = !is_first && logger.status.borrow().steps == 0;
        if is_resumed {
            let file = dir.join(&step.id.resumed_name());
            persist(logger, || file.write(Bytes::new())).await?;
        }
        logger.status.send_modify(|status| {
            status.changes += changes;
            status.stored_bytes += step.stored_bytes() + data.len() as u64;
            status.add_step(step.id.moment(), requested_at, std::mem::take(&mut is_start));
        });
    }
    Ok(())
}

/// Repeats a request to the destination until it succeeds, and reports the problem meanwhile.
pub async fn persist<T, F: Future<Output = Result<T, Error>>>(
    logger: &Logger<'_>,
    request: impl Fn() -> F,
) -> Result<T, Error> {
    let mut has_failed = false;
    loop {
        let mut attempt = Box::pin(request());
        let result = tokio::select! {
            result = &mut attempt => result,
            () = sleep(QUIET_WAIT), if !has_failed => {
                let problem = format!("{} is slow or unavailable", logger.dest.name);
                logger.set_problem(Activity::Uploading, Some(problem));
                attempt.await
            }
        };
        let failure = result.as_ref().err().and_then(StorageFailure::of);
        let is_full = matches!(failure, Some((StorageFailure::Full, _)));
        logger.status.send_if_modified(|it| replace(&mut it.is_dest_full, is_full) != is_full);
        match result {
            Err(error) if !logger.is_final(&error) => {
                logger.set_problem(Activity::Uploading, Some(describe(&error)));
            }
            result => {
                logger.set_problem(Activity::Uploading, None);
                return result;
            }
        }
        has_failed = true;
        sleep(RETRY_DELAY).await;
        // After an outage, a large file gets its extra time only once the store has answered again.
        let _ = Box::pin(logger.dest.check_access()).await;
    }
}
