//! `restore`: loads a backup into an empty cluster with ordinary puts, so the number of nodes and shards may differ.
//!
//! Invariants:
//! - The cluster is not changed until the whole backup has been verified.
//! - Keys are deleted only with `--force` and the user's confirmation.
//! - Revisions are advanced before the first put, so a version from before the restore never matches a restored key.
//! - The command succeeds only if a scan of the cluster has the backup's digest.
//!
//! A failure or Ctrl-C after the first change exits with 4. The cluster then holds a part of the backup, and `--force`
//! starts again.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyRange, MayHaveApplied, Revision};
use annulus_runtime::Clock;
use clap::Args;
use futures_util::{TryStreamExt, stream};
use tokio::sync::Semaphore;

use crate::args::Consent;
use crate::commands::backup::manifest::{Manifest, REVISION_JUMP};
use crate::commands::backup::reader::{self, Reader};
use crate::commands::backup::record::{Contents, Record};
use crate::commands::backup::{Selection, report};
use crate::commands::{Context, consent};
use crate::errors::nothing_applied;
use crate::output::{Answer, progress_line};

pub const HELP: &str = "\
The cluster can have any number of nodes and shards. Stop its clients first. The backup is verified before
anything is written, and the cluster is checked against the backup's digest afterwards. Keys get new versions,
and the TTLs that they had left at the time of the backup. --timeout applies to each request.

If a restore is interrupted, run it again with --force. See `kvctl backup --help` for the S3 settings.

Examples:
  kvctl restore backups
  kvctl restore backups --id 3
  kvctl restore s3://my-bucket/annulus --force --yes";

const MAX_PUTS_IN_FLIGHT: usize = 2_048;
/// The limit on the values in flight. It must exceed the largest value.
const MAX_BYTES_IN_FLIGHT: usize = 4 << 20;
/// The client retries within `--timeout`. Further attempts carry a long restore through a longer outage.
const MAX_PUT_ATTEMPTS: u32 = 3;

#[derive(Debug, Args)]
pub struct Restore {
    #[command(flatten)]
    selection: Selection,
    /// Delete all keys in the cluster first
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: Consent,
}

pub async fn restore(context: &Context, args: &Restore) -> Result<Answer, Error> {
    let (dest, chain) = args.selection.open(context).await?;
    let backup = &chain.backup;
    let client = context.connect_for_bulk().await?;
    // Refuse or ask before the verification, which can take long.
    let (keys, _) = inspect(&client, args.force).await?;
    if keys > 0 {
        let change = format!("delete all {keys} keys and restore backup {}", backup.id);
        if !consent::confirm(&args.consent, &change).await? {
            return Ok(consent::declined());
        }
    }
    reader::verify(&dest, &chain).await?;
    if args.consent.dry_run {
        let err = format!("{}dry run: {keys} keys would be deleted first\n", chain.warnings());
        return Ok(Answer { err, ..report(context, "would restore", backup, None) });
    }
    let (keys, revision) = inspect(&client, args.force && (args.consent.yes || keys > 0)).await?;
    // This precedes the delete, because it fails on a cluster that has not finished its upgrade.
    client.advance_revisions(first_revision(backup, revision, Clock::real().wall_ms())).await?;
    let replace = async {
        if keys > 0 {
            client.delete_range(KeyRange::all()).await?;
        }
        load(&client, Reader::open(&dest, &chain, "restoring").await?).await?;
        check(&client, backup.contents).await
    };
    let replaced = tokio::select! {
        replaced = Box::pin(replace) => replaced,
        Ok(()) = tokio::signal::ctrl_c() => Err(Error::refused(ErrorKind::Cancelled)),
    };
    replaced.map_err(|error| Error {
        may_have_applied: MayHaveApplied::Unknown,
        op: None,
        ..error
    })?;
    Ok(Answer { err: chain.warnings(), ..report(context, "restored", backup, None) })
}

/// Returns the cluster's key count and highest revision. Fails if it has keys, unless they may be deleted.
async fn inspect(client: &Client, may_delete: bool) -> Result<(u64, u64), Error> {
    let counted = client.count(KeyRange::all()).await.map_err(nothing_applied)?;
    if counted.count > 0 && !may_delete {
        let message = format!(
            "the cluster is not empty (key count: {}); pass --force to delete all its keys first, \
             including those of an interrupted restore",
            counted.count
        );
        return Err(Error::bad_request("force", message));
    }
    let revisions = counted.receipts.iter().map(|receipt| receipt.revision.0);
    Ok((counted.count, revisions.max().unwrap_or(0)))
}

/// A revision above any that the backed-up cluster or an earlier restore can have reached since the backup. A shard
/// uses less than one revision per microsecond.
fn first_revision(backup: &Manifest, cluster_revision: u64, now_ms: u64) -> Revision {
    let age_us = now_ms.saturating_sub(backup.created_ms).saturating_mul(1_000);
    let highest = backup.highest_revision().saturating_add(age_us).max(cluster_revision);
    Revision(highest.saturating_add(REVISION_JUMP))
}

async fn load(client: &Client, reader: Reader<'_>) -> Result<(), Error> {
    let budget = &Semaphore::new(MAX_BYTES_IN_FLIGHT);
    let records = stream::try_unfold(reader, |mut reader| async move {
        let Some(record) = reader.next().await? else { return Ok(None) };
        let bytes = record.key.len() + record.value.as_ref().map_or(0, |value| value.len());
        // The semaphore is never closed.
        let permit = budget.acquire_many(bytes as u32).await.ok();
        Ok(Some(((record, permit), reader)))
    });
    let loaded = records.try_for_each_concurrent(MAX_PUTS_IN_FLIGHT, |(record, permit)| async {
        let stored = put(client, record).await;
        drop(permit);
        stored
    });
    loaded.await
}

async fn put(client: &Client, record: Record) -> Result<(), Error> {
    let value = record.value.unwrap_or_default();
    let mut attempts = 0;
    loop {
        attempts += 1;
        let mut put = client.put(record.key.clone(), value.clone());
        if record.ttl_ms > 0 {
            put = put.ttl(Duration::from_millis(record.ttl_ms));
        }
        match put.await {
            Err(error)
                if error.may_have_applied == MayHaveApplied::No && attempts < MAX_PUT_ATTEMPTS => {}
            done => return done.map(drop),
        }
    }
}

/// Scans the cluster and compares it with the backup. Keys with a TTL may already have expired.
async fn check(client: &Client, expected: Contents) -> Result<(), Error> {
    let progress = progress_line("checking {wide_bar} {human_pos}/{human_len} keys");
    progress.set_length(expected.keys);
    let mut found = Contents::default();
    let mut pages = client.scan(KeyRange::all()).unordered().keys_only().pages();
    while let Some(page) = pages.try_next().await? {
        for entry in &page.entries {
            found.add(&entry.key, entry.value_crc32, entry.expires_in.is_some());
        }
        progress.set_position(found.keys);
    }
    if found.digest == expected.digest && found.keys_with_ttl <= expected.keys_with_ttl {
        return Ok(());
    }
    let message = format!(
        "the restored cluster has {} keys with digest {}, but the backup has {} with digest {}; \
         stop all clients that write to the cluster",
        found.keys, found.digest, expected.keys, expected.digest
    );
    Err(Error::bad_request("cluster", message))
}
