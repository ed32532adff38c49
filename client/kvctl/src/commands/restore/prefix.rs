//! `restore --prefix`: puts the missing keys of one prefix back into a live cluster.
//!
//! A first pass verifies the backup and compares it with the cluster, and a second one writes.
//!
//! Invariants:
//! - Every write is conditional, and no key is deleted.
//! - `--force` overwrites a key only if it has no lease, and has not been written since the first pass began.
//! - A key expires when it would have expired had it never been deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use annulus_client::{Error, ErrorKind, KeyRange, Revision};
use annulus_runtime::Clock;
use annulus_types::ShardId;
use bytes::Bytes;
use futures_util::TryStreamExt;
use serde::Serialize;

use super::choice::keys_text;
use super::pace::{self, retry};
use super::{Job, partly_applied};
use crate::commands::backup::manifest::BackupId;
use crate::commands::backup::reader::Reader;
use crate::commands::backup::record::Record;
use crate::commands::consent;
use crate::errors::nothing_applied;
use crate::output::{Answer, Format};
use crate::values::Encoding;

/// The backup's keys with the prefix, by outcome.
#[derive(Debug, Default, Serialize)]
struct Counts {
    restored: AtomicU64,
    overwritten: AtomicU64,
    equal: AtomicU64,
    /// Keys that differ from the backup and were not overwritten.
    kept: AtomicU64,
    /// Keys whose TTL has run out since the backup.
    expired: AtomicU64,
}

impl Counts {
    fn get(&self) -> [u64; 5] {
        [&self.restored, &self.overwritten, &self.equal, &self.kept, &self.expired]
            .map(|it| it.load(Relaxed))
    }
}

/// Rejects an empty prefix, which is usually an unset shell variable.
pub fn parse(encoding: Encoding, text: &str) -> Result<KeyRange, Error> {
    let range = KeyRange::prefix(encoding.decode("prefix", text)?);
    if range.is_all() {
        return Err(Error::bad_request("prefix", "is empty; pass --missing for all keys"));
    }
    Ok(range.check().map(|()| range)?)
}

pub async fn restore(job: &mut Job<'_>, range: &KeyRange) -> Result<Answer, Error> {
    let (args, dry_run) = (job.args, job.args.consent.dry_run);
    let text = args.prefix.first().map_or("", String::as_str);
    check_access(job, range.key_prefix()).await?;
    let mut replaceable = Replaceable::default();
    if args.force {
        let read = retry(job.context.limit, |deadline| Replaceable::read(job, range, deadline));
        replaceable = read.await.map_err(nothing_applied)?;
    }
    let mut counts = pass(job, range, &replaceable, false).await.map_err(nothing_applied)?;
    if counts.get() == [0; 5] {
        let pattern = if text.ends_with('*') { " (a prefix is not a pattern)" } else { "" };
        let message = format!(
            "{} has no key with prefix {text:?}{pattern}; if it was taken after the keys were deleted, \
             choose an earlier one with --id",
            job.description
        );
        return Err(Error::bad_request("prefix", message));
    }
    let [missing, different, ..] = counts.get();
    let change = format!(
        "create {} and overwrite {different} with prefix {text:?} from {}",
        keys_text(missing),
        job.description
    );
    if !job.confirm(args.force, &change).await? {
        return Ok(consent::declined());
    }
    if !dry_run && missing + different > 0 {
        let write = async { pass(job, range, &replaceable, true).await.map_err(partly_applied) };
        counts = job.change("run it again", Box::pin(write)).await?;
    }
    Ok(answer(job, &counts))
}

fn answer(job: &Job<'_>, counts: &Counts) -> Answer {
    #[derive(Serialize)]
    struct View<'a> {
        id: &'a BackupId,
        #[serde(flatten)]
        counts: &'a Counts,
        dry_run: bool,
    }
    let (args, backup) = (job.args, &job.description);
    let [restored, overwritten, equal, kept, expired] = counts.get();
    let mut err = String::new();
    if args.consent.dry_run && matches!(job.context.format, Format::Json | Format::Jsonl) {
        err.extend([format!("dry run: compared the cluster with {backup}\n")]);
    }
    if restored + overwritten == 0 && !args.selection.has_id() {
        err.push_str(
            "note: the latest backup has nothing to restore; if it was taken after the keys were deleted, \
             choose an earlier one with --id\n",
        );
    }
    if kept > 0 {
        let why = match args.force {
            true => "they have a lease, or were written during the restore",
            false => "--force overwrites them",
        };
        err.extend([format!("note: kept keys that differ from the backup ({kept}); {why}\n")]);
    }
    let view = View { id: &job.chain.backup.id, counts, dry_run: args.consent.dry_run };
    let answer = Answer::one(job.context.format, &view, |view| {
        let verb = if view.dry_run { "would restore" } else { "restored" };
        format!(
            "{verb} {} from {backup}\n{restored} missing, {overwritten} overwritten, {equal} already equal, \
             {kept} different and kept, {expired} expired\n",
            keys_text(restored + overwritten)
        )
    });
    Answer { err, ..answer }
}

/// Fails before the backup is read, and in a dry run too, if the caller may not read and write the whole prefix.
async fn check_access(job: &Job<'_>, prefix: &[u8]) -> Result<(), Error> {
    let caller = super::setup::caller(job).await?;
    let grants = || caller.grants.iter().filter(|grant| prefix.starts_with(&grant.prefix));
    if caller.enabled && !(grants().any(|it| it.read) && grants().any(|it| it.write)) {
        return Err(Error::refused(ErrorKind::Forbidden));
    }
    Ok(())
}

/// The existing keys that may be overwritten. The default has none.
#[derive(Default)]
struct Replaceable {
    /// The revision of each shard before `leased` was read. A later write may have attached a lease.
    position: BTreeMap<ShardId, Revision>,
    leased: BTreeSet<Bytes>,
}

impl Replaceable {
    async fn read(job: &Job<'_>, range: &KeyRange, deadline: Duration) -> Result<Self, Error> {
        let receipts = job.client.count(range.clone()).deadline(deadline).await?.receipts;
        let position = receipts.iter().map(|receipt| (receipt.shard, receipt.revision)).collect();
        let entries =
            job.client.scan(range.clone()).unordered().keys_only().deadline(deadline).stream();
        let leased = entries.try_filter_map(|entry| {
            // A copy, because the key shares the memory of its whole page.
            std::future::ready(Ok(entry.has_lease.then(|| Bytes::copy_from_slice(&entry.key))))
        });
        Ok(Self { position, leased: leased.try_collect().await? })
    }
}

/// Reads the whole backup, and counts the outcome of each key in `range`. Changes the cluster only if `writes` is set.
async fn pass(
    job: &Job<'_>,
    range: &KeyRange,
    replaceable: &Replaceable,
    writes: bool,
) -> Result<Counts, Error> {
    let limit = job.context.limit;
    let (counts, clock) = (Counts::default(), Clock::real());
    let label = if writes { "restoring" } else { "verifying" };
    let reader = Reader::open(&job.dest, &job.chain, label).await?;
    let visit = |Record { key, value, ttl_ms, .. }| {
        let (counts, value) = (&counts, value.unwrap_or_default());
        let age_ms = clock.wall_ms().saturating_sub(job.chain.backup.created_ms);
        let ttl = (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms.saturating_sub(age_ms)));
        async move {
            let count = loop {
                if ttl == Some(Duration::ZERO) {
                    break &counts.expired;
                }
                let found = retry(limit, |_| job.client.get(key.clone())).await?;
                let is_older =
                    replaceable.position.get(&found.receipt.shard) >= Some(&found.version);
                let (expected, count) = match found.value {
                    None => (None, &counts.restored),
                    Some(live) if live == value && found.expires_in.is_some() == ttl.is_some() => {
                        break &counts.equal;
                    }
                    Some(_) if is_older && !replaceable.leased.contains(&key) => {
                        (Some(found.version), &counts.overwritten)
                    }
                    Some(_) => break &counts.kept,
                };
                if !writes {
                    break count;
                }
                let cas = job.client.cas(key.clone(), expected, value.clone());
                let cas = if let Some(ttl) = ttl { cas.ttl(ttl) } else { cas };
                match retry(limit, |_| cas.clone()).await {
                    Ok(_) => break count,
                    Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => {}
                    Err(error) => return Err(error),
                }
            };
            count.fetch_add(1, Relaxed);
            Ok(())
        }
    };
    pace::for_each(reader, range.key_prefix(), limit, visit).await?;
    Ok(counts)
}
