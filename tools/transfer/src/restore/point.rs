//! Restores the state at a moment: a backup, and then the steps of the log that lead on from it.
//!
//! Invariants:
//! - All steps are verified before the cluster is changed.
//! - Every TTL is the one that remained at that moment, also for the keys of the backup.

use annulus_client::Error;
use annulus_runtime::Clock;
use futures_util::{StreamExt, stream};

use super::job::Job;
use super::pace;
use super::replay::{Replay, base_mark, record_ttl_ms};
use crate::backup::Identities;
use crate::backup::catalog::Chain;
use crate::backup::dest::{Dest, damage, with_remark};
use crate::backup::log::{Log, Mark, Path, StepId, When, time_text};
use crate::backup::record::Record;
use crate::errors::internal;
use crate::fenced::Write;
use crate::observer::Stage;

/// A moment that a destination can restore.
#[derive(Debug)]
#[non_exhaustive]
pub struct RestorePoint {
    pub(super) chain: Chain,
    pub(super) path: Path,
    /// Whether the caller named the backup, and with it the cluster.
    pub(super) is_named: bool,
}

impl RestorePoint {
    /// Finds the last moment at or before `when`. `id` names the backup to start from. It needs no cluster.
    pub async fn find(
        dest: &Dest,
        when: When,
        id: Option<&str>,
        identities: &Identities,
    ) -> Result<Self, Error> {
        if dest.ids().await?.is_empty() {
            return Err(dest.no_backup().await);
        }
        let path = Box::pin(Log::load(dest)).await?.path(when, id)?;
        let base = path.base.as_ref().ok_or_else(|| internal("the path has no backup"))?;
        let chain = Chain::find(dest, Some(&base.to_string())).await?.unlock(identities)?;
        Ok(Self { chain, path, is_named: id.is_some() })
    }
}

/// The part of a restore that came from the log.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Replayed {
    /// The Unix time of the restored state.
    pub moment_ms: u64,
    pub steps: u64,
    /// Puts and deletes. A dry run and a partial restore do not count them.
    pub changes: u64,
}

/// The verified steps after a backup, which may be none.
pub struct Tail<'a>(Replay<'a>);

impl<'a> Tail<'a> {
    pub async fn verify(job: &'a Job<'_>, steps: &'a [StepId]) -> Result<Self, Error> {
        let dest = job.dest;
        let base = base_mark(dest, &job.chain, steps).await?;
        let meter =
            (!steps.is_empty()).then(|| dest.meter(Stage::VerifyingLog, steps.len() as u64));
        let count = || meter.iter().for_each(|meter| meter.advance(1));
        match Replay::check(dest, &job.chain.identities, base, steps, count).await {
            (replay, Ok(())) => Ok(Self(replay)),
            (replay, Err(error)) if damage(&error).is_some() => {
                let time = time_text(replay.to.time_ms);
                Err(with_remark(
                    error,
                    &format!("the nearest earlier time that works is --at {time}"),
                ))
            }
            (_, Err(error)) => Err(error),
        }
    }

    /// The marks of the backup and of the last step.
    pub fn into_marks(self) -> (Mark, Mark) {
        (self.0.from, self.0.to)
    }

    /// The TTL of a record of the backup after the last step, or 0 for none.
    pub fn ttl_ms(&self, record: &Record) -> u64 {
        record_ttl_ms(record, &self.0.from, &self.0.to)
    }

    /// Returns the number of writes.
    pub async fn replay(&self, job: &Job<'_>) -> Result<u64, Error> {
        if self.0.steps.is_empty() {
            return Ok(0);
        }
        let (client, limit) = (&job.connection.client, job.connection.timeout);
        let meter = &job.dest.observer().start(Stage::Replaying, 0);
        let apply = move |write: Write| async move {
            meter.advance(1);
            let Some((value, ttl)) = write.at(Clock::real().boot()) else {
                return pace::write(client, limit, || client.delete(write.key.clone())).await;
            };
            let put = client.put(write.key, value);
            let put = if let Some(ttl) = ttl { put.ttl(ttl) } else { put };
            pace::write(client, limit, || put.clone()).await
        };
        let sized = |write: Write| {
            let size_bytes = write.size_bytes();
            Ok((write, size_bytes))
        };
        let write = move |writes: Vec<Write>| {
            pace::run(stream::iter(writes).map(sized).boxed(), limit, apply)
        };
        self.0.run(&self.0.to, write).await
    }
}
