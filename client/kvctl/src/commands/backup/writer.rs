//! Takes a backup: copies one cut of the cluster into data files, and then writes the manifest.
//!
//! Invariants:
//! - A backup writes only to its own new directory, and never writes a file name twice.
//! - The manifest is written after all data files are durable. A backup without one is incomplete.
//! - All records come from one cut. If a node fails during the copy, the copy starts again with a new cut.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Backup, BackupEntry, BackupShard, Client, Error, ErrorKind, Revision};
use annulus_runtime::Env;
use futures_util::{TryStreamExt, stream};
use prost::Message;
use tokio::sync::mpsc;

use super::catalog::{Chain, MAX_CHAIN};
use super::dest::{Dest, damage};
use super::manifest::{
    BackupId, DATA_SUFFIX, DataFile, MANIFEST, MARKER, Manifest, REVISION_JUMP, Shard,
};
use super::reader::progress_bar;
use super::record::{Contents, Hash, Record};

const FULL_FILE_BYTES: usize = 8 << 20;
/// Smaller, because a reader holds one file of every backup in the chain.
const INCREMENTAL_FILE_BYTES: usize = 2 << 20;
const CONCURRENT_UPLOADS: usize = 3;
const MAX_CUTS: u32 = 5;

/// A completed backup.
pub struct Taken {
    pub manifest: Manifest,
    pub write_pause: Duration,
    /// Messages for the user, such as the reason for a full copy.
    pub notes: Vec<String>,
}

pub async fn take(client: &Client, dest: &Dest, incremental: bool) -> Result<Taken, Error> {
    let env = Env::real().map_err(|e| Error::refused(ErrorKind::Internal { id: e.to_string() }))?;
    let ids = dest.ids().await?;
    let number = ids.last().map_or(1, |last| last.number + 1);
    let id = BackupId::new(number, env.clock.wall_ms(), env.random.u64() as u32);
    let mut writer = Writer { env, dest, id: &id, base: None, next_file: 0, notes: Vec::new() };
    if incremental {
        writer.find_base(&ids).await?;
    }
    // This also proves that the destination is writable before the cluster pauses its writes.
    dest.write(&id, MARKER, Vec::new()).await?;
    match writer.copy_with_retries(client).await {
        Ok((manifest, cut)) => {
            let write_pause = cut.write_pause();
            if let Err(error) = dest.write(&id, MANIFEST, manifest.encode()).await {
                cut.release().await;
                return Err(error);
            }
            cut.finish().await;
            let used: BTreeSet<&str> = manifest.files.iter().map(|file| &*file.name).collect();
            dest.remove_unused(&id, |file| file != MANIFEST && !used.contains(file)).await;
            Ok(Taken { manifest, write_pause, notes: writer.notes })
        }
        Err(error) => {
            // The marker stays if an abandoned upload may still arrive.
            dest.remove_unused(&id, |file| file != MARKER || writer.next_file == 0).await;
            Err(error)
        }
    }
}

struct Writer<'a> {
    env: Env,
    dest: &'a Dest,
    id: &'a BackupId,
    /// The base of an incremental backup.
    base: Option<Manifest>,
    next_file: u64,
    notes: Vec<String>,
}

impl Writer<'_> {
    async fn find_base(&mut self, ids: &[BackupId]) -> Result<(), Error> {
        match Chain::latest(self.dest, ids).await {
            Ok(Some(chain)) if chain.manifests().count() < MAX_CHAIN => {
                self.base = Some(chain.backup);
            }
            Ok(Some(_)) => self.drop_base(&format!("a chain has at most {MAX_CHAIN} backups")),
            Ok(None) => self.drop_base("the destination has no complete backup"),
            Err(error) => match damage(&error) {
                Some(message) => self.drop_base(message),
                None => return Err(error),
            },
        }
        Ok(())
    }

    fn drop_base(&mut self, reason: &str) {
        self.base = None;
        self.notes.push(format!("took a full backup, because {reason}"));
    }

    /// Returns the manifest with its cut, which the caller must finish or release.
    async fn copy_with_retries(&mut self, client: &Client) -> Result<(Manifest, Backup), Error> {
        let mut cuts = 0;
        loop {
            cuts += 1;
            let cut = client.backup().await?;
            let error = match self.copy(&cut).await {
                Ok(manifest) => return Ok((manifest, cut)),
                Err(error) => error,
            };
            cut.release().await;
            if !error.is_retryable() || cuts >= MAX_CUTS {
                return Err(error);
            }
            self.notes.push(format!("started again with a new cut: {error}"));
        }
    }

    /// Stores the data files of `cut`, and returns their manifest.
    async fn copy(&mut self, cut: &Backup) -> Result<Manifest, Error> {
        let mut manifest = Manifest {
            id: self.id.clone(),
            base: None,
            cluster: cut.cluster().to_string(),
            created_ms: self.env.clock.wall_ms(),
            contents: Contents::default(),
            shards: cut.shards().iter().map(shard_of).collect(),
            files: Vec::new(),
        };
        if let Some(Err(reason)) = self.base.as_ref().map(|base| check_base(base, &manifest)) {
            self.drop_base(reason);
        }
        manifest.base = self.base.as_ref().map(|base| base.id.clone());
        let (dest, id) = (self.dest, self.id);
        let (sender, mut receiver) = mpsc::channel::<(String, Vec<u8>)>(1);
        let uploads =
            stream::poll_fn(|context| receiver.poll_recv(context).map(|file| file.map(Ok)))
                .try_for_each_concurrent(CONCURRENT_UPLOADS, |(name, data)| async move {
                    dest.write(id, &name, data).await
                });
        tokio::try_join!(self.fill_files(cut, &mut manifest, sender), uploads)?;
        Ok(manifest)
    }

    /// Reads the shards in token order, and sends their records to `uploads` as files.
    async fn fill_files(
        &mut self,
        cut: &Backup,
        manifest: &mut Manifest,
        uploads: mpsc::Sender<(String, Vec<u8>)>,
    ) -> Result<(), Error> {
        let limit = if self.base.is_some() { INCREMENTAL_FILE_BYTES } else { FULL_FILE_BYTES };
        let progress = progress_bar("backing up", cut.shards().iter().map(|s| s.bytes).sum());
        let mut data = Vec::with_capacity(limit);
        for (index, shard) in cut.shards().iter().enumerate() {
            let omit_up_to = self.base.as_ref().map(|base| Revision(base.shards[index].revision));
            let mut pages = cut.read(shard, omit_up_to);
            while let Some(page) = pages.try_next().await? {
                progress.inc(shard.bytes * page.entries.len() as u64 / shard.keys.max(1));
                for record in page.entries.into_iter().map(record_of) {
                    manifest.contents.add(&record.key, record.value_crc32, record.ttl_ms > 0);
                    let encoded = record.encode_length_delimited_to_vec();
                    if data.len() + encoded.len() > limit {
                        let full = std::mem::replace(&mut data, Vec::with_capacity(limit));
                        manifest.files.push(self.send(full, &uploads).await?);
                    }
                    data.extend_from_slice(&encoded);
                }
            }
        }
        if !data.is_empty() {
            manifest.files.push(self.send(data, &uploads).await?);
        }
        Ok(())
    }

    async fn send(
        &mut self,
        data: Vec<u8>,
        uploads: &mpsc::Sender<(String, Vec<u8>)>,
    ) -> Result<DataFile, Error> {
        let name = format!("{:06}{DATA_SUFFIX}", self.next_file);
        self.next_file += 1;
        let file = DataFile { name: name.clone(), bytes: data.len() as u64, xxh3: Hash::of(&data) };
        uploads.send((name, data)).await.map_err(|_| Error::refused(ErrorKind::Cancelled))?;
        Ok(file)
    }
}

/// Checks that `next` continues the history of `base`, so that `base` has every value with an older version.
pub(super) fn check_base(base: &Manifest, next: &Manifest) -> Result<(), &'static str> {
    let layout = |shard: &Shard| (shard.id, shard.first_token, shard.last_token);
    let continues = |(old, new): (&Shard, &Shard)| {
        new.revision.checked_sub(old.revision).is_some_and(|step| step < REVISION_JUMP)
    };
    if base.cluster != next.cluster {
        Err("the previous backup is from another cluster")
    } else if !base.shards.iter().map(layout).eq(next.shards.iter().map(layout)) {
        Err("the shards have changed since the previous backup")
    } else if !base.shards.iter().zip(&next.shards).all(continues) {
        Err("the cluster was restored or rolled back after the previous backup")
    } else {
        Ok(())
    }
}

fn shard_of(shard: &BackupShard) -> Shard {
    Shard {
        id: shard.id.0,
        first_token: shard.first_token.0,
        last_token: shard.last_token.0,
        revision: shard.revision.0,
    }
}

fn record_of(entry: BackupEntry) -> Record {
    Record {
        key: entry.key,
        version: entry.version.0,
        value_crc32: entry.value_crc32,
        ttl_ms: entry.expires_in.map_or(0, |ttl| (ttl.as_millis() as u64).max(1)),
        value: entry.value,
    }
}
