//! Reads the keys that a prefix had in a backup, or at a moment of the log, without a cluster to replay the log into.
//!
//! A first reading of the steps finds the last change of each key. The backup then supplies the keys without a change,
//! and a second reading supplies the others. If too many keys have changed, this is repeated for one *window* of keys
//! after another. The windows follow the order of a backup, which is therefore read only once.
//!
//! Invariants:
//! - Each key that existed at the moment is sent once, with its value at the moment. No other key is sent.
//! - Memory holds a few files and the changed keys of one window. Nothing is written to disk, so encrypted data stays
//!   secret.

use std::collections::BTreeMap;

use annulus_client::Error;
use annulus_types::token_of;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc::Sender;

use super::job::Job;
use super::point::Tail;
use super::replay;
use crate::backup::log::{Change, Mark, StepId};
use crate::backup::reader::Reader;
use crate::backup::record::{Position, Record};
use crate::errors::internal;
use crate::observer::Stage;

const WINDOW_BYTES: usize = 64 << 20;
/// The memory of a key in a window, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 96;

/// The changes of all steps, file by file.
type Files<'a> = BoxStream<'a, Result<Vec<Change>, Error>>;

/// A key at the moment.
#[derive(Debug)]
pub struct Item {
    pub key: Bytes,
    pub value: Bytes,
    /// The TTL that remained, or 0 if the key does not expire.
    pub ttl_ms: u64,
}

/// The keys with a prefix in a job's backup, after verified steps, which may be none.
pub struct PastState {
    prefix: Bytes,
    steps: Vec<StepId>,
    from: Mark,
    to: Mark,
}

impl PastState {
    pub async fn verify(job: &Job<'_>, prefix: Bytes, steps: &[StepId]) -> Result<Self, Error> {
        let (from, to) = Box::pin(Tail::verify(job, steps)).await?.into_marks();
        Ok(Self { prefix, steps: steps.to_vec(), from, to })
    }

    /// The Unix time from which the TTLs count.
    pub fn time_ms(&self) -> u64 {
        self.to.time_ms
    }

    /// Sends all keys. It reads and verifies the whole backup, and reports that as `stage`.
    pub async fn send(
        &self,
        job: &Job<'_>,
        stage: Stage,
        output: Sender<Item>,
    ) -> Result<(), Error> {
        let reader = Reader::open(job.dest, &job.chain, stage).await?;
        let records = stream::try_unfold(reader, |mut reader| async move {
            Ok::<_, Error>(reader.next().await?.map(|record| (record, reader)))
        });
        let read_log = || replay::files(job.dest, &job.chain.identities, &self.steps);
        self.merge(records.boxed(), read_log, WINDOW_BYTES, output).await
    }

    async fn merge<'a>(
        &self,
        mut records: BoxStream<'_, Result<Record, Error>>,
        read_log: impl Fn() -> Files<'a>,
        window_bytes: usize,
        output: Sender<Item>,
    ) -> Result<(), Error> {
        let mut next_record = records.try_next().await?;
        let mut next_start = Some(Position::default());
        while let Some(start) = next_start {
            let mut window = Window { start, max_bytes: window_bytes, ..Window::default() };
            self.find_last_changes(read_log(), &mut window).await?;
            while let Some(record) = next_record.take_if(|record| window.covers(&record.position()))
            {
                if record.key.starts_with(&self.prefix)
                    && !window.last_changes.contains_key(&record.position())
                {
                    let ttl_ms = replay::record_ttl_ms(&record, &self.from, &self.to);
                    let item =
                        Item { key: record.key, value: record.value.unwrap_or_default(), ttl_ms };
                    output.send(item).await.map_err(internal)?;
                }
                next_record = records.try_next().await?;
            }
            self.send_changes(read_log(), window.last_changes.into_values().collect(), &output)
                .await?;
            next_start = window.end;
        }
        debug_assert!(next_record.is_none(), "the last window covers the rest of the backup");
        Ok(())
    }

    async fn find_last_changes(
        &self,
        mut files: Files<'_>,
        window: &mut Window,
    ) -> Result<(), Error> {
        let mut number = 0;
        while let Some(changes) = files.try_next().await? {
            for Change { key, version, .. } in changes {
                number += 1;
                // The first step may begin before the backup.
                if key.starts_with(&self.prefix) && !self.from.includes(&key, version) {
                    window.insert(key, number);
                }
            }
        }
        Ok(())
    }

    /// Sends the puts among the changes with the `wanted` numbers.
    async fn send_changes(
        &self,
        mut files: Files<'_>,
        mut wanted: Vec<u64>,
        output: &Sender<Item>,
    ) -> Result<(), Error> {
        wanted.sort_unstable();
        let mut wanted = wanted.into_iter().peekable();
        let mut number = 0;
        while wanted.peek().is_some() {
            let changes =
                files.try_next().await?.ok_or_else(|| internal("the log has become shorter"))?;
            for Change { key, value, deadline_ms, .. } in changes {
                number += 1;
                let is_wanted = wanted.next_if_eq(&number).is_some();
                if is_wanted && let Some(value) = value {
                    let ttl_ms = match self.to.shard_time_ms(&key) {
                        Some(time_ms) if deadline_ms > 0 => replay::ttl_ms(deadline_ms, time_ms),
                        _ => 0,
                    };
                    output.send(Item { key, value, ttl_ms }).await.map_err(internal)?;
                }
            }
        }
        Ok(())
    }
}

/// The changed keys in a range of positions. The range shrinks as far as is needed to stay within `max_bytes`.
#[derive(Default)]
struct Window {
    start: Position,
    /// Exclusive. `None` if the window reaches the last key.
    end: Option<Position>,
    /// The number of each key's last change, counted from the first step. Versions would not do, because steps may
    /// overlap.
    last_changes: BTreeMap<Position, u64>,
    bytes: usize,
    max_bytes: usize,
}

impl Window {
    fn covers(&self, position: &Position) -> bool {
        *position >= self.start && self.end.as_ref().is_none_or(|end| position < end)
    }

    fn insert(&mut self, key: Bytes, number: u64) {
        let size_bytes = key.len() + KEY_OVERHEAD_BYTES;
        debug_assert!(size_bytes <= self.max_bytes, "a window without a key makes no progress");
        let position = (token_of(&key).micro_slice(), key);
        if self.covers(&position) && self.last_changes.insert(position, number).is_none() {
            self.bytes += size_bytes;
        }
        while self.bytes > self.max_bytes
            && let Some((last, _)) = self.last_changes.pop_last()
        {
            self.bytes -= last.1.len() + KEY_OVERHEAD_BYTES;
            self.end = Some(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::backup::log::History;

    /// The value and the deadline of each key.
    type Model = BTreeMap<Bytes, (Bytes, u64)>;

    /// The only shard's clock equals its revision.
    fn mark(revision: u64) -> Mark {
        let history = History { cluster: Default::default(), epochs: 0 };
        Mark {
            history,
            time_ms: 0,
            revisions: vec![revision],
            shard_times_ms: vec![revision],
            boots: Vec::new(),
        }
    }

    fn random_change(random: &mut fastrand::Rng, version: u64) -> Change {
        let key = format!("{}/{}", random.char('a'..='b'), random.u8(..60)).into();
        let value = (random.u8(..3) > 0).then(|| version.to_string().into());
        let deadline_ms = if random.bool() { 1_000 + version } else { 0 };
        Change { key, version, deadline_ms, value }
    }

    fn state_after(changes: &[Change]) -> Model {
        let mut model = Model::new();
        for Change { key, value, deadline_ms, .. } in changes.iter().cloned() {
            match value {
                Some(value) => model.insert(key, (value, deadline_ms)),
                None => model.remove(&key),
            };
        }
        model
    }

    #[tokio::test]
    async fn each_key_is_sent_once_with_its_last_value_whatever_the_window() {
        for seed in 0..30 {
            let mut random = fastrand::Rng::with_seed(seed);
            let changes: Vec<_> =
                (1..=400).map(|version| random_change(&mut random, version)).collect();
            let mut records = Vec::new();
            for (key, (value, deadline_ms)) in state_after(&changes[..200]) {
                let ttl_ms = deadline_ms.saturating_sub(200);
                records.push(Record { key, value: Some(value), ttl_ms, ..Record::default() });
            }
            records.sort_by_key(Record::position);
            // The steps overlap with the backup and with each other.
            let read_log = || {
                stream::iter([Ok(changes[150..320].to_vec()), Ok(changes[280..].to_vec())]).boxed()
            };
            let state = PastState {
                prefix: "a/".into(),
                steps: Vec::new(),
                from: mark(200),
                to: mark(400),
            };
            let window_bytes = [100, 1_000, WINDOW_BYTES][seed as usize % 3];
            let (output, mut items) = mpsc::channel(changes.len());
            state
                .merge(stream::iter(records).map(Ok).boxed(), read_log, window_bytes, output)
                .await
                .unwrap();

            let mut expected = state_after(&changes);
            expected.retain(|key, _| key.starts_with(b"a/"));
            while let Some(Item { key, value, ttl_ms }) = items.recv().await {
                let deadline_ms = if ttl_ms > 0 { 400 + ttl_ms } else { 0 };
                assert_eq!(
                    Some((value, deadline_ms)),
                    expected.remove(&key),
                    "seed {seed}: {key:?}"
                );
            }
            assert!(expected.is_empty(), "seed {seed} omits {expected:?}");
        }
    }

    #[test]
    fn window_stays_within_its_memory() {
        let mut window = Window { max_bytes: 10 * (4 + KEY_OVERHEAD_BYTES), ..Window::default() };
        for number in 0..5_000 {
            window.insert(format!("{:04}", number % 1_000).into(), number);
        }
        assert_eq!(window.last_changes.len(), 10);
    }
}
