//! Moves a standby from one state of its source to a later one, for a follower or a promotion.
//!
//! Steps rewrite the keys that they name. A backup is compared with a scan, so it can follow any state: an empty
//! cluster, an interrupted copy, or the state before a gap.
//!
//! Invariants:
//! - Every write is fenced by the marker's version.
//! - The marker names a place before the first key of that place is written, and a state after its last key.
//! - Revisions are advanced before the first put, and no state of the source reaches them.
//! - TTLs count from the last mark that intact steps lead to, so an old backup or step does not prolong them.
//!
//! After any failure, the caller must claim the marker again.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyRange, Revision, ScanEntry, ScanPage};
use annulus_runtime::Clock;
use annulus_text::json::json_line;
use annulus_types::reserved::{PROMOTED_KEY, RESTORE_MARKER};
use annulus_types::token::MICRO_SLICES;
use annulus_types::token_of;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use super::full::advance;
use super::marker::{Promoted, StandbyMarker, refusal};
use super::pace::retry;
use super::replay::{Replay, base_mark, is_reserved, last_mark, record_ttl_ms};
use crate::backup::Identities;
use crate::backup::catalog::Chain;
use crate::backup::dest::Dest;
use crate::backup::log::{History, Mark, StepId, rollback_name};
use crate::backup::reader::Reader;
use crate::backup::record::Record;
use crate::connection::Connection;
use crate::fenced::{FencedWriter, Write, divide};
use crate::observer::Stage;

const CONCURRENT_TRANSACTIONS: usize = 4;
/// A copy writes once it has collected this many keys or bytes.
const COPY_KEYS: usize = 32_000;
const COPY_BYTES: usize = 16 << 20;
/// The number of micro-slices whose first pages are read together.
const SCANNED_SLICES: u32 = 16;
/// The marker moves on after this many files or steps, which bounds the work that a crash repeats.
const ROUND_FILES: u32 = 16;
const ROUND_STEPS: usize = 1_000;
const MARK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The exclusive right to write to a standby.
pub struct Standby<'a> {
    connection: &'a Connection,
    dest: &'a Dest,
    writer: FencedWriter<'a>,
    pub marker: StandbyMarker,
    /// Receives the number of keys of each transaction.
    on_written: &'a (dyn Fn(u64) + Sync),
}

impl<'a> Standby<'a> {
    /// Stores `marker` in place of `version`, which fences off all earlier writes, unless the cluster is promoted.
    pub async fn claim(
        connection: &'a Connection,
        dest: &'a Dest,
        marker: StandbyMarker,
        version: Revision,
        on_written: &'a (dyn Fn(u64) + Sync),
    ) -> Result<Self, Error> {
        let mut writer = FencedWriter::new(&connection.client, RESTORE_MARKER.into(), version);
        Box::pin(writer.commit(marker.encode(), &[], &[PROMOTED_KEY])).await?;
        Ok(Self { connection, dest, writer, marker, on_written })
    }

    pub fn version(&self) -> Revision {
        self.writer.version
    }

    pub async fn save(&mut self) -> Result<(), Error> {
        Box::pin(self.writer.commit(self.marker.encode(), &[], &[])).await
    }

    /// Removes the marker, and stores `promoted` in the same transaction.
    pub async fn end(self, promoted: Option<&Promoted>) -> Result<(), Error> {
        let mut txn = self.writer.guarded().delete(RESTORE_MARKER);
        if let Some(promoted) = promoted {
            txn = txn.put(PROMOTED_KEY, json_line(promoted));
        }
        txn.await.map(drop).map_err(Error::from)
    }

    /// Applies the first of `steps`, and removes them from the slice. If one is damaged, it applies those before it.
    pub async fn apply_some(
        &mut self,
        steps: &mut &[StepId],
        identities: &Identities,
    ) -> Result<(), Error> {
        let state =
            self.marker.state.clone().ok_or_else(|| refusal("its first copy is unfinished"))?;
        let all = *steps;
        let round = &all[..round_length(all.iter().map(|step| step.files))];
        let (replay, checked) =
            Box::pin(Replay::check(self.dest, identities, state, round, || {})).await;
        if !replay.steps.is_empty() {
            if replay.steps.iter().any(|step| step.files > 0) {
                let rest = if checked.is_ok() { &all[replay.steps.len()..] } else { &all[..0] };
                let later = last_mark(self.dest, before_damage(rest)).await?;
                self.begin(&replay.to).await?;
                let (this, end) = (&*self, later.as_ref().unwrap_or(&replay.to));
                Box::pin(replay.run(end, |writes| this.write(writes))).await?;
            }
            self.marker.reach(replay.to);
            self.save().await?;
            *steps = &all[replay.steps.len()..];
        }
        checked
    }

    /// Makes the keys equal to those of `chain`, which must have been verified. `steps` are those that follow it.
    pub async fn copy(&mut self, chain: &Chain, steps: &[StepId]) -> Result<(), Error> {
        let (connection, mark) = (self.connection, Mark::of(&chain.backup));
        if self.marker.state.is_none() {
            // Every owner uses the marker's floor, so this changes nothing if it is delayed.
            Box::pin(advance(connection, Revision(self.marker.floor))).await?;
        }
        if self.marker.applying.is_some() {
            // A transaction of an earlier owner may be committed but unfinished, and a scan would miss its writes.
            // A mark waits for all such transactions, and the fence lets no further one commit.
            take_mark(connection).await?;
        }
        let from = base_mark(self.dest, chain, steps).await?;
        let end = last_mark(self.dest, before_damage(steps)).await?.unwrap_or_else(|| from.clone());
        self.begin(&mark).await?;
        Box::pin(self.merge(chain, &from, &end)).await?;
        self.marker.applying = None;
        self.marker.reach(mark);
        self.save().await
    }

    async fn begin(&mut self, mark: &Mark) -> Result<(), Error> {
        if mark.revisions.iter().any(|revision| *revision >= self.marker.floor) {
            return Err(refusal(
                "the source's versions have reached the standby's own, so a client's old version could match after \
                 a promotion; start a new standby",
            ));
        }
        self.marker.begin(mark.place());
        self.save().await
    }

    async fn merge(&self, chain: &Chain, from: &Mark, end: &Mark) -> Result<(), Error> {
        let mut reader = Reader::open(self.dest, chain, Stage::Restoring).await?;
        let mut entries = scan(&self.connection.client, self.connection.timeout);
        let (mut record, mut entry) = (reader.next().await?, entries.try_next().await?);
        let (mut writes, mut bytes) = (Vec::new(), 0);
        while record.is_some() || entry.is_some() {
            let (wanted, found) = take_first(&mut record, &mut entry);
            if wanted.is_some() {
                record = reader.next().await?;
            }
            if found.is_some() {
                entry = entries.try_next().await?;
            }
            let wanted = wanted.map(|it| Record { ttl_ms: record_ttl_ms(&it, from, end), ..it });
            if let Some(write) = difference(wanted, found) {
                bytes += write.size_bytes();
                writes.push(write);
            }
            if writes.len() >= COPY_KEYS || bytes >= COPY_BYTES {
                self.write(std::mem::take(&mut writes)).await?;
                bytes = 0;
            }
        }
        self.write(writes).await
    }

    /// The keys must be distinct.
    async fn write(&self, mut writes: Vec<Write>) -> Result<(), Error> {
        // Transactions lock tokens, so in this order only neighbours can meet.
        writes.sort_by_cached_key(|write| token_of(&write.key));
        let runs = &divide(&writes);
        let commit = |index: usize| async move {
            let run = runs[index];
            retry(self.connection.timeout, |_| self.writer.write(run)).await?;
            (self.on_written)(run.len() as u64);
            Ok::<_, Error>(())
        };
        let indexes = stream::iter(0..runs.len()).map(Ok);
        indexes.try_for_each_concurrent(CONCURRENT_TRANSACTIONS, commit).await
    }
}

/// Takes a mark of the standby itself. It retries until the timeout, and only a denial is a permanent error.
pub async fn take_mark(connection: &Connection) -> Result<(), Error> {
    let (marks, started) = (connection.client.marks(), Instant::now());
    loop {
        let Err(failure) = Box::pin(marks.take()).await else { return Ok(()) };
        let reason = match &failure.error.kind {
            ErrorKind::Forbidden | ErrorKind::Unauthenticated | ErrorKind::WrongCluster { .. } => {
                return Err(failure.error);
            }
            ErrorKind::NotReady { reason } => reason.clone(),
            kind => kind.to_string(),
        };
        if started.elapsed() >= connection.timeout {
            let reason = format!("the standby cannot take a mark: {reason}");
            return Err(Error::refused(ErrorKind::NotReady { reason }));
        }
        sleep(MARK_RETRY_DELAY).await;
    }
}

/// Whether the log of `history` has ended, because its cluster was found to be rolled back.
pub async fn is_rolled_back(dest: &Dest, history: History) -> Result<bool, Error> {
    let name = rollback_name(history);
    Ok(dest.log().list().await?.iter().any(|entry| entry.name == name))
}

/// The steps before the first one that is known to be damaged, where the standby may have to stop.
fn before_damage(steps: &[StepId]) -> &[StepId] {
    &steps[..steps.iter().position(|step| step.is_damaged).unwrap_or(steps.len())]
}

/// The number of steps to apply at once, given the number of files of each.
fn round_length(files: impl Iterator<Item = u32>) -> usize {
    let mut total: u32 = 0;
    let has_room = |files: &u32| {
        let before = total;
        total = total.saturating_add(*files);
        before < ROUND_FILES
    };
    files.take(ROUND_STEPS).take_while(has_room).count()
}

/// All keys, in the order of a backup. No request is in flight between two entries, so the caller may take its time.
fn scan(client: &Client, limit: Duration) -> BoxStream<'_, Result<ScanEntry, Error>> {
    let page = move |slice: u32, token: Bytes| {
        Box::pin(retry(limit, move |deadline| {
            let scan = client.scan(KeyRange::all()).slices(slice..slice + 1).deadline(deadline);
            let mut pages = scan.page_token(token.clone()).pages();
            async move { pages.try_next().await }
        }))
    };
    let whole_slice = move |(slice, first): (u32, Option<ScanPage>)| {
        let start = (first, None::<Bytes>);
        let pages = stream::try_unfold(start, move |(first, token)| async move {
            let next = match token {
                Some(token) => page(slice, token).await?,
                None => first,
            };
            Ok::<_, Error>(next.map(|page| (page.entries, (None, page.next_page_token))))
        });
        // A forwarding client reads all slices.
        let is_own =
            move |entry: &ScanEntry| u32::from(token_of(&entry.key).micro_slice()) == slice;
        let own = move |mut entries: Vec<ScanEntry>| {
            entries.retain(is_own);
            stream::iter(entries).map(Ok::<_, Error>)
        };
        pages.map_ok(own).try_flatten()
    };
    let group = move |first: u32| async move {
        let slices = first..first + SCANNED_SLICES;
        let pages = try_join_all(slices.clone().map(|slice| page(slice, Bytes::new()))).await?;
        Ok::<_, Error>(stream::iter(slices.zip(pages)).flat_map(whole_slice))
    };
    stream::iter((0..MICRO_SLICES).step_by(SCANNED_SLICES as usize))
        .then(group)
        .try_flatten()
        .boxed()
}

/// Takes whichever comes first in the order of a backup, or both if they have the same key.
fn take_first(
    record: &mut Option<Record>,
    entry: &mut Option<ScanEntry>,
) -> (Option<Record>, Option<ScanEntry>) {
    let (Some(wanted), Some(found)) = (&*record, &*entry) else {
        return (record.take(), entry.take());
    };
    let order = wanted.position().cmp(&(token_of(&found.key).micro_slice(), found.key.clone()));
    (record.take_if(|_| order.is_le()), entry.take_if(|_| order.is_ge()))
}

/// The write that turns a key of the standby into that of the backup, unless they are equal.
fn difference(wanted: Option<Record>, found: Option<ScanEntry>) -> Option<Write> {
    let write = match wanted {
        // A copy, because the key shares the memory of its whole page.
        None => Write::delete(Bytes::copy_from_slice(&found?.key)),
        Some(Record { key, value, ttl_ms, .. }) => {
            let value = value.unwrap_or_default();
            let is_equal =
                |it: ScanEntry| it.value == value && it.expires_in.is_none() && !it.has_lease;
            if ttl_ms == 0 && found.is_some_and(is_equal) {
                return None;
            }
            let expiry =
                (ttl_ms > 0).then(|| Clock::real().boot().plus(Duration::from_millis(ttl_ms)));
            Write { key, value: Some(value), expiry }
        }
    };
    (!is_reserved(&write.key)).then_some(write)
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;

    use super::*;

    #[test]
    fn round_ends_after_enough_files_or_steps_and_is_never_empty() {
        assert_eq!(round_length([u32::MAX, 1].into_iter()), 1);
        assert_eq!(round_length([0, 10, 10, 10].into_iter()), 3);
        assert_eq!(round_length(std::iter::repeat(0)), ROUND_STEPS);
    }

    #[test]
    fn merge_writes_exactly_the_keys_that_differ() {
        let record = |(key, ttl_ms): (&'static str, u64)| Record {
            key: key.into(),
            ttl_ms,
            value: Some("new".into()),
            ..Record::default()
        };
        let entry = |(key, value, expires_in_ms): (&'static str, &'static str, u64)| {
            let (key, value) = (key.into(), value.into());
            ScanEntry::from(v1::ScanEntry { key, value, expires_in_ms, ..Default::default() })
        };
        let own = "annulus/{standby}/promoted";
        let mut records =
            [("same", 0), ("changed", 0), ("added", 0), ("renewed", 9), ("persisted", 0), (own, 0)]
                .map(record);
        let mut entries = [
            ("same", "new", 0),
            ("changed", "old", 0),
            ("deleted", "old", 0),
            ("renewed", "new", 1),
            ("persisted", "new", 1),
            ("annulus/restore-in-progress", "standby 0", 0),
        ]
        .map(entry);
        records.sort_by_key(Record::position);
        entries.sort_by_key(|it| (token_of(&it.key).micro_slice(), it.key.clone()));
        let (mut records, mut entries) = (records.into_iter(), entries.into_iter());
        let (mut record, mut entry, mut writes) = (records.next(), entries.next(), Vec::new());
        while record.is_some() || entry.is_some() {
            let (wanted, found) = take_first(&mut record, &mut entry);
            writes.extend(difference(wanted, found).map(|it| (it.key, it.value.is_some())));
            (record, entry) = (record.or_else(|| records.next()), entry.or_else(|| entries.next()));
        }
        writes.sort();
        let expected = ["added", "changed", "deleted", "persisted", "renewed"];
        assert_eq!(writes, expected.map(|key| (Bytes::from(key), key != "deleted")));
    }
}
