//! Turns steps of the log into batches of writes, for a restore to a moment and for a standby.
//!
//! Invariants:
//! - A batch has only the last change of each key, so its writes may run in any order, and a hot key costs one write.
//! - A batch is written completely before the next one starts.
//! - A TTL is what remains at the last mark that will be reached. Clocks of different clusters are never compared.
//! - Memory holds a few files and batches, however many steps there are.

use std::collections::HashMap;
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::{BootTime, Clock};
use annulus_types::limits::MAX_TTL_MS;
use annulus_types::reserved::RESTORE_MARKER;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use crate::backup::catalog::Chain;
use crate::backup::dest::{Dest, damage};
use crate::backup::log::{Change, Mark, Step, StepId};
use crate::backup::record::Record;
use crate::backup::{Check, Identities};
use crate::fenced::Write;
use crate::mirror::is_local;

const CONCURRENT_MANIFESTS: usize = 16;
const CONCURRENT_FILES: usize = 4;
/// A batch ends with the file in which it reaches this size.
const BATCH_BYTES: usize = 16 << 20;
/// The memory of a change, besides its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 160;

/// Whether a key belongs to the cluster that has it, and is neither restored nor deleted by a replay.
pub fn is_reserved(key: &[u8]) -> bool {
    is_local(key) || key == RESTORE_MARKER
}

/// The TTL that remains of `deadline_ms` at `time_ms`. A key that a mark still has is alive at that mark.
pub fn ttl_ms(deadline_ms: u64, time_ms: u64) -> u64 {
    deadline_ms.saturating_sub(time_ms).clamp(1, MAX_TTL_MS)
}

/// The TTL that a record of the backup at `from` has left at `to`, or 0 for none.
pub fn record_ttl_ms(record: &Record, from: &Mark, to: &Mark) -> u64 {
    if record.ttl_ms == 0 {
        return 0;
    }
    let times = from.shard_time_ms(&record.key).zip(to.shard_time_ms(&record.key));
    times.map_or(record.ttl_ms, |(from, to)| ttl_ms(from.saturating_add(record.ttl_ms), to))
}

/// The mark of a backup that `steps` follow.
pub async fn base_mark(dest: &Dest, chain: &Chain, steps: &[StepId]) -> Result<Mark, Error> {
    let mut base = Mark::of(&chain.backup);
    if base.shard_times_ms.is_empty() {
        // These times are later than the backup's, so no key expires early.
        let first = last_mark(dest, &steps[..steps.len().min(1)]).await?;
        base.shard_times_ms = first.map(|mark| mark.shard_times_ms).unwrap_or_default();
    }
    Ok(base)
}

/// The end of the last step whose manifest is intact. Damage is reported when that step is applied.
pub async fn last_mark(dest: &Dest, mut steps: &[StepId]) -> Result<Option<Mark>, Error> {
    while let Some((last, earlier)) = steps.split_last() {
        match Box::pin(Step::load(dest, last)).await {
            Ok(step) => return Ok(Some(step.to)),
            Err(error) if damage(&error).is_some() => steps = earlier,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Steps whose files are known to be intact.
pub struct Replay<'a> {
    dest: &'a Dest,
    identities: &'a Identities,
    pub steps: &'a [StepId],
    pub from: Mark,
    pub to: Mark,
}

impl<'a> Replay<'a> {
    /// Reads all files of `steps`. Returns the replay of those before the first failure, and that failure.
    pub async fn check(
        dest: &'a Dest,
        identities: &'a Identities,
        from: Mark,
        steps: &'a [StepId],
        on_step: impl Fn(),
    ) -> (Self, Result<(), Error>) {
        let mut replay = Self { dest, identities, steps: &[], to: from.clone(), from };
        let read = move |step: Result<Step, Error>| async move {
            let step = step?;
            step.check(dest, &Check::Records(identities.clone())).await.map(|()| step)
        };
        let mut read = load(dest, steps.to_vec()).map(read).buffered(CONCURRENT_FILES).boxed();
        while let Some(step) = read.next().await {
            match step.and_then(|step| step.check_applies(dest, &replay.to).map(|()| step.to)) {
                Ok(to) => (replay.to, replay.steps) = (to, &steps[..=replay.steps.len()]),
                Err(error) => return (replay, Err(error)),
            }
            on_step();
        }
        (replay, Ok(()))
    }

    /// Passes the batches to `write`, and reads ahead meanwhile. TTLs count from `end`. Returns the number of writes.
    pub async fn run<F>(&self, end: &Mark, write: impl Fn(Vec<Write>) -> F) -> Result<u64, Error>
    where
        F: Future<Output = Result<(), Error>>,
    {
        let (sender, mut batches) = mpsc::channel(1);
        let reading = async move {
            let (mut files, mut batch) =
                (files(self.dest, self.identities, self.steps), Batch::default());
            while let Some(changes) = files.try_next().await? {
                batch.add(changes, &self.from);
                if batch.bytes >= BATCH_BYTES {
                    // The receiver ends only with an error, which ends this too.
                    let _ = sender.send(std::mem::take(&mut batch)).await;
                }
            }
            let _ = sender.send(batch).await;
            Ok::<_, Error>(())
        };
        let writing = async {
            let mut written = 0;
            while let Some(batch) = batches.recv().await {
                written += batch.changes.len() as u64;
                write(batch.into_writes(end, Clock::real().boot())).await?;
            }
            Ok(written)
        };
        Ok(tokio::try_join!(Box::pin(reading), Box::pin(writing))?.1)
    }
}

/// The changes of verified `steps`, one file at a time and in order.
pub fn files<'a>(
    dest: &'a Dest,
    identities: &'a Identities,
    steps: &[StepId],
) -> BoxStream<'a, Result<Vec<Change>, Error>> {
    let ids = steps.iter().filter(|id| id.files > 0).cloned().collect();
    let each_file = |step: Step| {
        stream::iter(0..step.files.len()).map(move |index| Ok::<_, Error>((step.clone(), index)))
    };
    let read = move |file: Result<(Step, usize), Error>| async move {
        let (step, index) = file?;
        step.read(dest, index, identities).await
    };
    let files = load(dest, ids).map_ok(each_file).try_flatten();
    files.map(read).buffered(CONCURRENT_FILES).boxed()
}

fn load(dest: &Dest, ids: Vec<StepId>) -> BoxStream<'_, Result<Step, Error>> {
    let load = move |id: StepId| async move { Step::load(dest, &id).await };
    stream::iter(ids).map(load).buffered(CONCURRENT_MANIFESTS).boxed()
}

#[derive(Default)]
struct Batch {
    /// The value and the deadline of each key.
    changes: HashMap<Bytes, (Option<Bytes>, u64)>,
    bytes: usize,
}

impl Batch {
    /// Adds the changes that `state` lacks.
    fn add(&mut self, changes: Vec<Change>, state: &Mark) {
        let size = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        for Change { key, version, deadline_ms, value } in changes {
            if state.includes(&key, version) || is_reserved(&key) {
                continue;
            }
            let key_bytes = key.len() + CHANGE_OVERHEAD_BYTES;
            self.bytes += key_bytes + size(&value);
            if let Some((replaced, _)) = self.changes.insert(key, (value, deadline_ms)) {
                self.bytes -= key_bytes + size(&replaced);
            }
        }
    }

    fn into_writes(self, mark: &Mark, now: BootTime) -> Vec<Write> {
        let write = |(key, (value, deadline_ms)): (Bytes, (Option<Bytes>, u64))| {
            let time_ms = mark.shard_time_ms(&key).filter(|_| deadline_ms > 0);
            let ttl = time_ms.map(|time_ms| Duration::from_millis(ttl_ms(deadline_ms, time_ms)));
            Write { key, value, expiry: ttl.map(|ttl| now.plus(ttl)) }
        };
        self.changes.into_iter().map(write).collect()
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::ClusterId;
    use annulus_types::reserved::PROMOTED_KEY;

    use super::*;
    use crate::backup::log::History;

    fn mark(revision: u64, shard_time_ms: u64) -> Mark {
        let history = History { cluster: ClusterId::default(), epochs: 0 };
        Mark {
            history,
            time_ms: 0,
            revisions: vec![revision],
            shard_times_ms: vec![shard_time_ms],
            boots: Vec::new(),
        }
    }

    fn change(
        key: &'static [u8],
        version: u64,
        value: Option<&'static str>,
        deadline_ms: u64,
    ) -> Change {
        Change { key: key.into(), version, deadline_ms, value: value.map(Bytes::from) }
    }

    #[test]
    fn batch_has_the_last_new_change_of_each_key_with_its_ttl_at_the_mark() {
        let changes = vec![
            change(b"old", 5, Some("x"), 0),
            change(b"gone", 6, Some("x"), 0),
            change(b"gone", 7, None, 0),
            change(b"kept", 8, Some("x"), 1_500),
            change(b"kept", 9, Some("y"), 0),
            change(b"due", 10, Some("x"), 900),
            change(b"later", 11, Some("x"), 4_000),
            change(PROMOTED_KEY, 12, Some("x"), 0),
            change(RESTORE_MARKER, 13, None, 0),
        ];
        let (mut batch, now) = (Batch::default(), BootTime::default());
        batch.add(changes, &mark(5, 0));
        let mut writes = batch.into_writes(&mark(13, 1_000), now);
        writes.sort_by_key(|write| write.key.clone());
        let found: Vec<_> = writes.iter().map(|write| (&write.key[..], write.at(now))).collect();
        let put = |value, ttl_ms: Option<u64>| {
            Some((Bytes::from(value), ttl_ms.map(Duration::from_millis)))
        };
        let expected: [(&[u8], _); 4] = [
            (b"due", put("x", Some(1))),
            (b"gone", None),
            (b"kept", put("y", None)),
            (b"later", put("x", Some(3_000))),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn hot_key_does_not_fill_a_batch() {
        let mut batch = Batch::default();
        batch.add(
            (1..1_000).map(|version| change(b"k", version, Some("v"), 0)).collect(),
            &mark(0, 0),
        );
        assert_eq!(batch.bytes, 2 + CHANGE_OVERHEAD_BYTES);
    }
}
