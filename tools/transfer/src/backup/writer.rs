//! Takes a backup: chooses its base, copies one cut of the cluster, checks the result, and then writes the manifest.
//!
//! Invariants:
//! - The manifest is written after all files are durable. A backup without one is incomplete.
//! - All records are those of one cut. If a node loses its copy, a new cut is taken.
//! - An incremental backup whose chain fails its check becomes a full backup. That takes a new cut, because the nodes
//!   have left the base's values out of their copies.
//! - A backup changes other backups only to mark them as damaged, or to remove those that were abandoned.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_client::{Backup, BackupShard, Client, Error, ErrorKind};
use annulus_runtime::{Clock, Env};
use annulus_types::{Revision, ShardId};

use super::catalog::{self, Chain, MAX_CHAIN};
use super::configuration::capture;
use super::copy::{Files, Part};
use super::dest::{Dest, damage};
use super::log::{Lineage, Mark};
use super::manifest::{
    BackupId, CONFIGURATION, DataFile, MANIFEST, MARKER, Manifest, REVISION_JUMP, Shard, Summary,
};
use super::packing::Packing;
use super::record::Contents;
use super::{boots, prune, reader};
use crate::connection::{Connection, take_cut};
use crate::errors::{StorageFailure, internal};
use crate::mirror::incomplete_note;

/// The limit on cuts that bring the backup no further than an earlier one.
const MAX_FRUITLESS_CUTS: u32 = 5;
/// The time for removing the files of a failed backup. The next backup removes the rest.
const CLEAN_UP_TIME: Duration = Duration::from_secs(10);

/// The default is a full backup without compression or encryption.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Stores only the values that changed since the latest backup in the destination.
    pub incremental: bool,
    /// Does not read the bases of an incremental backup to check them.
    pub trust_base: bool,
    pub packing: Packing,
}

/// A completed backup.
#[derive(Debug)]
#[non_exhaustive]
pub struct Taken {
    pub summary: Summary,
    /// How long the cluster paused its writes for the cut.
    pub write_pause: Duration,
    /// Messages for the user, such as the reason for a full copy.
    pub notes: Vec<String>,
}

/// Backs up all keys as of one instant, with the access policy and the settings. `dest` comes from [`Dest::create`].
pub async fn take(connection: &Connection, dest: &Dest, options: &Options) -> Result<Taken, Error> {
    let ((configuration, mut notes), incomplete) =
        tokio::join!(Box::pin(capture(connection)), Box::pin(incomplete_note(connection, b"")));
    notes.extend(incomplete);
    let env = Env::real().map_err(internal)?;
    let ids = dest.ids().await?;
    let number = ids.last().map_or(1, |last| last.number + 1);
    let id = BackupId::new(number, env.clock.wall_ms(), env.random.u64() as u32);
    notes.extend(prune::remove_abandoned(dest, &ids).await);
    if let Some(last) = ids.last().filter(|_| !options.packing.is_encrypted())
        && let Ok(Some(last)) = catalog::load(dest, last).await
        && last.packing.is_encrypted()
    {
        notes.push("this backup is not encrypted, unlike the previous one".to_owned());
    }
    // This also proves that the destination is writable before the cluster pauses its writes.
    let _claim = dest.begin(&id).await?;
    let files = Files::new(dest, &id, &options.packing);
    let mut writer = Writer {
        dest,
        id: &id,
        options,
        files,
        base: None,
        full_reason: None,
        parts: Vec::new(),
        cut: None,
        notes,
    };
    let copied = tokio::select! {
        biased;
        () = dest.observer().cancelled() => Err(Error::refused(ErrorKind::Cancelled)),
        copied = Box::pin(writer.run(&connection.client, &ids, configuration)) => copied,
    };
    let Writer { cut, notes, files, full_reason, .. } = writer;
    let stored = match copied {
        // A write that fails may still take effect, so the files stay.
        Ok(manifest) => dest.write(&id, MANIFEST, manifest.encode()).await.map(|()| manifest),
        Err(error) => {
            // The marker stays if an abandoned write may still arrive.
            let is_settled = !files.has_data()
                && error.kind != ErrorKind::Cancelled
                && StorageFailure::of(&error).is_none();
            let removed = dest.remove_unused(&id, |file| file != MARKER || is_settled);
            let _ = tokio::time::timeout(CLEAN_UP_TIME, removed).await;
            Err(explain_full(error, full_reason))
        }
    };
    let write_pause = cut.as_ref().map(Backup::write_pause).unwrap_or_default();
    match cut {
        Some(cut) if stored.is_ok() => cut.finish().await,
        Some(cut) => cut.release().await,
        None => {}
    }
    let manifest = stored?;
    let used: BTreeSet<&str> = manifest.all_files().map(|file| &*file.name).collect();
    dest.remove_unused(&id, |file| file != MANIFEST && !used.contains(file)).await;
    Ok(Taken { summary: Summary::of(&manifest), write_pause, notes })
}

/// A full copy may not fit on nodes that have room for an incremental one, so its failure says why it was needed.
fn explain_full(mut error: Error, full_reason: Option<String>) -> Error {
    if let ErrorKind::NotReady { reason } = &mut error.kind
        && let Some(full_reason) = full_reason
    {
        *reason = format!("{reason}; a full backup is needed, because {full_reason}");
    }
    error
}

struct Writer<'a> {
    dest: &'a Dest,
    id: &'a BackupId,
    options: &'a Options,
    files: Files<'a>,
    /// The base of an incremental backup.
    base: Option<Manifest>,
    /// Why an incremental backup has no base.
    full_reason: Option<String>,
    parts: Vec<Part>,
    /// The cut that is being copied, which the caller must finish or release.
    cut: Option<Backup>,
    notes: Vec<String>,
}

impl Writer<'_> {
    async fn run(
        &mut self,
        client: &Client,
        earlier: &[BackupId],
        configuration: Vec<u8>,
    ) -> Result<Manifest, Error> {
        if self.options.incremental {
            self.find_base(earlier).await?;
        }
        let configuration = self.files.store(CONFIGURATION.to_owned(), configuration).await?;
        let (mut fruitless, mut furthest) = (0, 0);
        let cluster = client.routes().await?.cluster;
        if let Some(base) = &self.base
            && let Err(reason) = check_source(base, &cluster.to_string(), &self.options.packing)
        {
            self.drop_base(reason);
        }
        let lineage = Box::pin(Lineage::load(self.dest, cluster)).await?;
        self.notes.extend(lineage.warning.clone());
        let mut earlier_boots = Vec::new();
        let mut rollbacks = 0;
        loop {
            if let Some(cut) = self.cut.take() {
                cut.release().await;
            }
            let base = self.base_revisions();
            let cut = self.cut.insert(take_cut(client, &base, self.dest.observer()).await?);
            let keys: u64 = cut.shards().iter().map(|shard| shard.keys).sum();
            let mut empty = describe(cut, self.id, &self.options.packing, &configuration);
            let mut mark = Mark::of(&empty);
            Box::pin(lineage.admit(self.dest, &mut mark, cut.boots())).await?;
            // New writes may hide the rollback that an earlier cut has shown.
            rollbacks = mark.history.rollbacks().max(rollbacks);
            empty.rollbacks = rollbacks;
            if boots::have_lost(cut.boots(), &earlier_boots) {
                self.parts.clear();
            }
            earlier_boots = mark.boots;
            let error = match self.copy_and_check(empty).await {
                Ok(None) => {
                    assert!(self.base.is_none(), "only a dropped base resets the limit on cuts");
                    (fruitless, furthest) = (0, 0);
                    continue;
                }
                Ok(Some(manifest)) => {
                    if let leased @ 1.. = keys.saturating_sub(manifest.contents.keys) {
                        self.notes.push(format!("keys with a lease are not backed up: {leased}"));
                    }
                    return Ok(manifest);
                }
                Err(error) => error,
            };
            let copied = self.parts.iter().filter(|part| part.is_copied()).count();
            fruitless += u32::from(copied <= furthest);
            furthest = furthest.max(copied);
            let saw_restore = self.files.saw_restore.load(Ordering::Relaxed);
            if saw_restore || !error.is_retryable() || fruitless >= MAX_FRUITLESS_CUTS {
                return Err(error);
            }
            self.notes.push(format!("continued with a new cut: {error}"));
        }
    }

    async fn find_base(&mut self, ids: &[BackupId]) -> Result<(), Error> {
        match Chain::latest(self.dest, ids).await {
            Ok(Some(chain)) if chain.manifests().count() >= MAX_CHAIN => {
                self.drop_base(&format!("a chain has at most {MAX_CHAIN} backups"));
            }
            Ok(Some(chain)) => match chain.marked.first() {
                Some(id) => self.drop_base(&format!("backup {id} failed its verification")),
                None => self.base = Some(chain.backup),
            },
            Ok(None) => self.drop_base("the destination has no complete backup"),
            Err(error) => match damage(&error).or_else(|| self.dest.obstacle(&error)) {
                Some(message) => self.drop_base(message),
                None => return Err(error),
            },
        }
        Ok(())
    }

    fn base_revisions(&self) -> Vec<(ShardId, Revision)> {
        let shards = self.base.iter().flat_map(|base| &base.shards);
        shards.map(|shard| (ShardId(shard.id), Revision(shard.revision))).collect()
    }

    fn drop_base(&mut self, reason: &str) {
        self.base = None;
        self.full_reason = Some(reason.to_owned());
        self.parts.clear();
        self.notes.push(format!("took a full backup, because {reason}"));
    }

    /// Copies the current cut. `empty` is its manifest without records. Returns `None` after dropping the base.
    async fn copy_and_check(&mut self, empty: Manifest) -> Result<Option<Manifest>, Error> {
        if let Some(Err(reason)) = self.base.as_ref().map(|base| check_base(base, &empty)) {
            self.drop_base(reason);
            return Ok(None);
        }
        let cut = self.cut.as_ref().ok_or_else(|| internal("the backup has no cut"))?;
        if self.parts.is_empty() {
            self.parts = Part::divide(cut.shards());
        }
        let base = self.base.as_ref();
        let mut manifest = Manifest { base: base.map(|base| base.id.clone()), ..empty };
        self.files.copy(cut, base, &mut self.parts, &mut manifest).await?;
        match self.check(manifest).await {
            Err(error) if self.base.is_some() => {
                let problem = damage(&error).or_else(|| self.dest.obstacle(&error));
                self.drop_base(problem.unwrap_or(&error.kind.to_string()));
                Ok(None)
            }
            checked => checked.map(Some),
        }
    }

    /// Checks that the backup can be restored, as far as that is possible without a secret key.
    async fn check(&self, manifest: Manifest) -> Result<Manifest, Error> {
        let chain = Chain::of(self.dest, manifest).await?;
        if !chain.bases.is_empty() && !self.options.trust_base {
            if chain.backup.packing.is_encrypted() {
                reader::verify_checksums(self.dest, &chain).await?;
            } else {
                reader::verify(self.dest, &chain).await?;
            }
        }
        Ok(chain.backup)
    }
}

/// The manifest of `cut`, without its records.
fn describe(cut: &Backup, id: &BackupId, packing: &Packing, configuration: &DataFile) -> Manifest {
    let shard = |shard: &BackupShard| Shard {
        id: shard.id.0,
        first_token: shard.first_token.0,
        last_token: shard.last_token.0,
        revision: shard.revision.0,
        recovery_epoch: cut.recovery_epoch(shard),
        time_ms: cut.shard_time_ms(shard),
    };
    Manifest {
        id: id.clone(),
        base: None,
        cluster: cut.cluster().to_string(),
        created_ms: Clock::real().wall_ms(),
        contents: Contents::default(),
        shards: cut.shards().iter().map(shard).collect(),
        boots: boots::latest(cut.boots()),
        rollbacks: 0,
        files: Vec::new(),
        configuration: Some(configuration.clone()),
        packing: packing.clone(),
    }
}

/// The part of [`check_base`] that needs no cut.
fn check_source(base: &Manifest, cluster: &str, packing: &Packing) -> Result<(), &'static str> {
    if base.cluster != cluster {
        Err("the previous backup is from another cluster")
    } else if base.packing != *packing {
        Err("the previous backup has other settings for compression or encryption")
    } else {
        Ok(())
    }
}

/// Checks that `next` continues the history of `base`, so that `base` has every value with an older version.
pub(super) fn check_base(base: &Manifest, next: &Manifest) -> Result<(), &'static str> {
    let layout = |shard: &Shard| (shard.id, shard.first_token, shard.last_token);
    let any = |is: fn(&Shard, &Shard) -> bool| {
        base.shards.iter().zip(&next.shards).any(|(old, new)| is(old, new))
    };
    check_source(base, &next.cluster, &next.packing)?;
    if !base.shards.iter().map(layout).eq(next.shards.iter().map(layout)) {
        Err("the shards have changed since the previous backup")
    // A base without epochs is usable only if the shard has never been recovered.
    } else if any(|old, new| new.recovery_epoch != Some(old.recovery_epoch.unwrap_or(0))) {
        Err("shards may have been recovered after the previous backup")
    } else if base.rollbacks != next.rollbacks || any(|old, new| new.revision < old.revision) {
        Err("the cluster was rolled back after the previous backup")
    } else if any(|old, new| new.revision - old.revision >= REVISION_JUMP) {
        Err("the cluster was restored after the previous backup")
    } else {
        Ok(())
    }
}
