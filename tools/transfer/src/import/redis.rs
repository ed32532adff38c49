//! Copies the string keys of a running Redis to the prefixes that the Redis gateway serves.
//!
//! The source keeps changing, so it is read only once, and there is no checkpoint.
//!
//! Invariants:
//! - Every key that `SCAN` returns is counted as imported, existing, expired or skipped.
//! - The `ttl` of a queued record counts from the start of the import. `Expiring` turns it into the remaining time.
//! - Memory use does not depend on the number of keys, or on the size of their values.

mod server;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, OpIdText, OpState};
use annulus_types::limits::{KEY_BYTES, MAX_TTL_MS, VALUE_BYTES};
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::server::{Entry, LAST_DATABASE};
pub use self::server::{Server, is_url};
use super::load::{Batch, Loader, Progress, Store, Stored};
use super::source::Summary;
use super::{Options, QUEUED_BATCHES, Report, report, warn_of_limits};
use crate::connection::{Connection, may_write};
use crate::errors::{CopyError, nothing_applied, partly_applied};
use crate::observer::{Meter, Observer, Stage};
use crate::quotas::Limits;
use crate::record::Record;
use crate::standby;

/// The gateway's limit, which is the same in every database.
const MAX_KEY_BYTES: usize = KEY_BYTES - "redis/15/".len();
/// The keys and bytes of one `MULTI` block. They keep its pause short, and are within the limits of a gateway.
const BATCH_KEYS: usize = 500;
const BATCH_BYTES: usize = 2 * VALUE_BYTES;
const MAX_EXAMPLES: usize = 3;
const MAX_EXAMPLE_BYTES: usize = 100;

/// The keys that were left out for one reason.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Skipped {
    pub count: u64,
    /// The first few keys, escaped, with their databases.
    pub examples: Vec<String>,
}

fn prefix(database: u32) -> String {
    format!("redis/{database}/")
}

/// Copies the keys of `server`. The copy is incomplete if the report has `skipped` keys.
pub async fn run(
    connection: &Connection,
    mut server: Server,
    options: &Options,
    observer: &dyn Observer,
) -> Result<Report, CopyError> {
    let (client, if_absent) = (&connection.client, options.if_absent);
    let databases = server.databases().await?;
    client.routes().await.map_err(nothing_applied)?;
    standby::refuse_writes(connection).await?;
    let targets: Vec<_> =
        databases.keys().filter(|it| **it <= LAST_DATABASE).map(|it| prefix(*it)).collect();
    if let Some(caller) = connection.caller().await.filter(|it| it.enabled)
        && let Some(denied) =
            targets.iter().find(|it| !may_write(&caller.grants, it.as_bytes(), if_absent))
    {
        let notes = vec![format!(
            "the import needs a grant for the prefix {denied}; or end the URL with /N to copy only database N"
        )];
        return Err(CopyError { notes, ..Error::refused(ErrorKind::Forbidden).into() });
    }
    let (mut limits, mut tally) = (Limits::read(connection).await, Tally::default());
    targets.iter().for_each(|prefix| limits.add_prefix(prefix.as_bytes()));
    warn_of_limits(&limits, options, observer, &mut tally.summary);
    if !options.dry_run {
        let detail = format!("{} to {}, if_absent={if_absent}", server.name, targets.join(" "));
        client.admin().declare("import", &detail).await.map_err(nothing_applied)?;
    }
    let meter =
        observer.start(if options.dry_run { Stage::Validating } else { Stage::Importing }, 0);
    meter.set_total(databases.values().sum());

    let store = Expiring { client, start: Instant::now(), expired: AtomicU64::new(0) };
    let (sender, batches) = mpsc::channel(QUEUED_BATCHES);
    let sender = (!options.dry_run).then_some(sender);
    let reader = Reader { server, sender, start: store.start, database: 0, tally };
    let (progress, watched) = watch::channel(Progress::default());
    let loader = Loader { store: &store, if_absent, timeout: connection.timeout };
    let reading = Box::pin(reader.read(databases.into_keys().collect(), &*meter));
    let (read, put) = tokio::join!(reading, loader.put_all(batches, &progress));
    let done = *watched.borrow();
    match put.and(read) {
        Ok(mut tally) => {
            if let Some(warning) = Box::pin(limits.late_warning(connection)).await {
                tally.summary.notes.add(warning);
            }
            Ok(tally.into_report(options, done, store.expired.into_inner()))
        }
        Err(error) => {
            // The loader has already said how much a full prefix left applied.
            let error = if done.created > 0 && !error.kind.is_prefix_full() {
                partly_applied(error)
            } else {
                Error { op: None, ..error }
            };
            let note = "the copy is incomplete; run the same command again to start over";
            Err(CopyError::interrupted(error, vec![note.to_owned()]))
        }
    }
}

/// Writes records with the TTL that they have left.
struct Expiring<'a> {
    client: &'a Client,
    start: Instant,
    /// The number of records that expired before their turn.
    expired: AtomicU64,
}

impl Store for Expiring<'_> {
    async fn write(&self, record: Record, if_absent: bool) -> Result<Stored, Error> {
        let ttl = record.ttl.map(|ttl| ttl.saturating_sub(self.start.elapsed()));
        if ttl == Some(Duration::ZERO) {
            self.expired.fetch_add(1, Ordering::Relaxed);
            // The loader takes this for a put that changed nothing.
            return Err(Error::refused(ErrorKind::PreconditionFailed { current: None }));
        }
        Store::write(self.client, Record { ttl, ..record }, if_absent).await
    }

    async fn status(&self, op: OpIdText) -> Result<OpState, Error> {
        Store::status(self.client, op).await
    }
}

#[derive(Default)]
struct Tally {
    /// The records that were read.
    summary: Summary,
    /// The keys that were gone when they were read.
    vanished: u64,
    skipped: BTreeMap<String, Skipped>,
}

impl Tally {
    /// `expired` of the records were not written, because their TTL had run out.
    fn into_report(self, options: &Options, done: Progress, expired: u64) -> Report {
        let Self { mut summary, vanished, skipped } = self;
        for (reason, Skipped { count, examples }) in &skipped {
            summary.notes.skipped += count;
            summary
                .notes
                .add(format!("skipped {count} ({reason}), such as {}", examples.join(", ")));
        }
        if summary.records + vanished + summary.notes.skipped == 0 {
            summary.notes.add("the input has no keys");
        }
        if !options.dry_run {
            summary.records -= expired;
            summary.value_bytes = done.created_bytes;
        }
        Report {
            expired: Some(vanished + expired),
            skipped_by_reason: Some(skipped),
            ..report(options, summary, 0, (!options.dry_run).then_some(done))
        }
    }
}

struct Reader {
    server: Server,
    /// `None` in a dry run.
    sender: Option<mpsc::Sender<Batch>>,
    start: Instant,
    database: u32,
    tally: Tally,
}

impl Reader {
    /// Sends the records of `databases`. Stops early if the receiver is dropped.
    async fn read(mut self, databases: Vec<u32>, meter: &dyn Meter) -> Result<Tally, Error> {
        for database in databases {
            self.database = database;
            let mut cursor = Some("0".to_owned());
            while let Some(position) = cursor {
                if self.sender.as_ref().is_some_and(mpsc::Sender::is_closed) {
                    return Ok(self.tally);
                }
                let keys;
                (cursor, keys) = self.server.scan(database, &position, BATCH_KEYS).await?;
                for keys in keys.chunks(BATCH_KEYS) {
                    for batch in self.plan(keys).await? {
                        self.copy(&batch).await?;
                    }
                    meter.advance(keys.len() as u64);
                }
            }
        }
        // A replica may have lost its primary meanwhile.
        self.server.check().await?;
        if self.server.is_full {
            let note = "Redis is at maxmemory and refused transactions, so values and TTLs were read \
                separately; keys that it evicted during the import may be missing";
            self.tally.summary.notes.add(note);
        }
        Ok(self.tally)
    }

    /// Skips the keys that cannot be copied, without fetching their values, and divides the others into batches.
    async fn plan<'k>(&mut self, keys: &'k [Vec<u8>]) -> Result<Vec<Vec<&'k [u8]>>, Error> {
        let mut fitting = Vec::new();
        for key in keys {
            if self.database > LAST_DATABASE {
                self.skip("database_above_15", key);
            } else if key.len() > MAX_KEY_BYTES {
                self.skip("key_too_large", key);
            } else {
                fitting.push(key.as_slice());
            }
        }
        let (mut batches, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
        let sizes = self.server.sizes(&fitting).await?;
        for (key, entry) in fitting.into_iter().zip(sizes) {
            let Some(size) = self.accept(key, entry, |size| *size) else { continue };
            bytes += key.len() + size;
            if bytes > BATCH_BYTES {
                batches.push(std::mem::take(&mut batch));
                bytes = key.len() + size;
            }
            batch.push(key);
        }
        batches.push(batch);
        Ok(batches)
    }

    async fn copy(&mut self, keys: &[&[u8]]) -> Result<(), Error> {
        let entries = self.server.values(keys).await?;
        let (now, prefix, mut batch) = (self.start.elapsed(), prefix(self.database), Batch::new());
        for (key, entry) in keys.iter().zip(entries) {
            // The key may have changed since `plan` saw it.
            let Some((value, ttl_ms)) = self.accept(key, entry, |it| it.0.len()) else { continue };
            if ttl_ms.is_some_and(|ms| ms > MAX_TTL_MS) {
                self.skip("ttl_too_long", key);
                continue;
            }
            let summary = &mut self.tally.summary;
            summary.value_bytes += value.len() as u64;
            let key = [prefix.as_bytes(), key].concat().into();
            let ttl = ttl_ms.map(|ms| now + Duration::from_millis(ms));
            batch.push((summary.records, Record { key, value: value.into(), ttl }));
            summary.records += 1;
        }
        if let Some(sender) = &self.sender {
            // If the loader has stopped, it reports why.
            let _ = sender.send(batch).await;
        }
        Ok(())
    }

    /// Returns the content of a string whose `size` is within the limit, and counts any other entry.
    fn accept<T>(&mut self, key: &[u8], entry: Entry<T>, size: fn(&T) -> usize) -> Option<T> {
        match entry {
            Entry::String(content) if size(&content) <= VALUE_BYTES => return Some(content),
            Entry::String(_) => self.skip("value_too_large", key),
            Entry::Other(kind) => self.skip(&kind.escape_default().to_string(), key),
            Entry::Absent => self.tally.vanished += 1,
        }
        None
    }

    fn skip(&mut self, reason: &str, key: &[u8]) {
        let skipped = self.tally.skipped.entry(reason.to_owned()).or_default();
        skipped.count += 1;
        if skipped.examples.len() < MAX_EXAMPLES {
            let start = key[..key.len().min(MAX_EXAMPLE_BYTES)].escape_ascii();
            let more = if key.len() > MAX_EXAMPLE_BYTES { "…" } else { "" };
            skipped.examples.push(format!("\"{start}\"{more} in database {}", self.database));
        }
    }
}
