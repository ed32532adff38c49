//! This node's part of each backup: first a drain and a hold, then a copy of the groups that it led at the cut.
//!
//! One task per copy exports the views and then keeps the files, so a slow reader pins only disk space (E2). A mark
//! ends with its hold, and leaves nothing behind. The copy for an incremental backup lacks the values of its base. The
//! views for clients' snapshots go to [`crate::snapshots`].
//!
//! # Failure
//!
//! A copy is dropped when it is released, after a minute without contact, or when the node runs low on disk space (N4).
//! A restart loses only a copy that was still being written. A reader of a lost copy must take a new backup.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::Retained;
use annulus_proto::v1::{self, BackupAction};
use annulus_raft::Host;
use annulus_raft::cut::{Cut, CutFiles, HeldGroups, Hold};
use annulus_runtime::{BootTime, OnEnd, Tasks};
use annulus_types::disk::NO_ROOM_REMEDY;
use annulus_types::features::TRANSACTION_VERSION;
use annulus_types::{Error, ErrorKind, GroupId};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::pages::{self, ShardReader};
use super::{DRAIN_HOLDS, hold_limit, micros};
use crate::serving::Serving;
use crate::shards::CutShard;
use crate::snapshots::{self, Claim, DiskRoom};
use crate::transactions::Paused;

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_COPIES: usize = 16;
/// The longest time that a read waits for its shard's file before it returns an empty page.
const MAX_EXPORT_WAIT: Duration = Duration::from_secs(1);
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const IS_PAUSED: &str = "a backup, mark or other snapshot is pausing it";

/// The drains, holds and copies of a node, by backup id.
#[derive(Default)]
pub struct Copies {
    drains: Mutex<BTreeMap<u64, Paused>>,
    holds: Mutex<BTreeMap<u64, Held>>,
    copies: Mutex<BTreeMap<u64, Arc<NodeCopy>>>,
    boots: Option<v1::NodeBoots>,
}

enum Held {
    Backup(Hold),
    Mark(HeldGroups),
    /// With the time at which the hold began.
    Snapshots(HeldGroups, BootTime),
}

struct NodeCopy {
    /// One file per shard, with the shard's replicated clock at the cut. An error says why the files are gone.
    files: Mutex<Result<Arc<CutFiles>, String>>,
    contact: Notify,
    released: Notify,
}

/// The error for a backup that can no longer be read.
pub(super) fn lost(reason: impl Into<String>) -> Error {
    Error::bad_request("backup_id", reason)
}

fn lapsed() -> Error {
    Error::refused(ErrorKind::DeadlineExceeded { stage: "waiting for the coordinator".to_owned() })
}

fn prepared(serving: &Serving, led: &[GroupId]) -> v1::ControlBackupReply {
    let groups = serving.host.groups();
    v1::ControlBackupReply {
        groups: led.iter().map(|id| id.0).collect(),
        needs_drain: groups.iter().any(|it| it.machine_version() >= TRANSACTION_VERSION),
        ..Default::default()
    }
}

impl Copies {
    /// `boots` ends with the current boot.
    #[must_use]
    pub fn new(boots: Option<v1::NodeBoots>) -> Self {
        Self { boots, ..Self::default() }
    }

    /// Takes over the copies that the node had before its restart. Each gets another minute to be claimed.
    pub async fn inherit(self: &Arc<Self>, tasks: &Tasks, host: &Arc<Host>) {
        for files in host.cuts().inherit().await {
            tracing::info!(backup = files.id(), "kept the copy of a backup through a restart");
            self.spawn(tasks, host, files, None);
        }
    }

    pub(super) async fn control(
        self: &Arc<Self>,
        serving: &Serving,
        request: &v1::ControlBackupRequest,
    ) -> Result<v1::ControlBackupReply, Error> {
        let (id, mut reply) = (request.backup_id, v1::ControlBackupReply::default());
        match request.action() {
            BackupAction::Prepare => {
                self.check_room()?;
                let omit_up_to = pages::thinned_shards(&request.base)?;
                reply = prepared(serving, &serving.host.cuts().prepare(&omit_up_to).await?);
            }
            BackupAction::PrepareMark => {
                reply = prepared(serving, &serving.host.cuts().prepare_mark())
            }
            BackupAction::Drain => self.drain(serving, request).await?,
            BackupAction::PrepareSnapshot => reply = self.prepare_snapshots(serving, request)?,
            BackupAction::Hold | BackupAction::HoldMark | BackupAction::HoldSnapshot => {
                self.hold(serving, request).await?;
            }
            BackupAction::CutSnapshot => reply = self.cut_snapshots(serving, request).await?,
            BackupAction::CloseSnapshot => {
                serving.snapshots.close(&Claim::decode_all(&request.snapshots)?)?;
            }
            BackupAction::Cut => reply = self.cut(serving, id, &request.base).await?,
            BackupAction::Mark => reply = self.mark(serving, id).await?,
            BackupAction::Renew => drop(self.touch(id)?),
            BackupAction::Release => {
                self.drains.lock().remove(&id);
                self.holds.lock().remove(&id);
                if let Some(copy) = self.copies.lock().remove(&id) {
                    copy.released.notify_one();
                }
            }
            BackupAction::Unspecified | BackupAction::ReportLog => {
                return Err(Error::bad_request("action", "must be RENEW or RELEASE"));
            }
        }
        if matches!(
            request.action(),
            BackupAction::Prepare
                | BackupAction::PrepareMark
                | BackupAction::Cut
                | BackupAction::Mark
        ) {
            reply.boots = self.boots(serving);
        }
        Ok(reply)
    }

    fn boots(&self, serving: &Serving) -> Option<v1::NodeBoots> {
        let mut node = self.boots.clone()?;
        let durable = serving.host.wal().durable_position();
        let current = node.boots.last_mut()?;
        current.segment = durable.segment;
        current.offset = durable.offset;
        Some(node)
    }

    pub(super) fn has(&self, id: u64) -> bool {
        self.copies.lock().contains_key(&id)
    }

    fn check_room(&self) -> Result<(), Error> {
        if self.copies.lock().len() < MAX_COPIES {
            return Ok(());
        }
        Err(Error::not_ready(format!("{MAX_COPIES} other backups are open; try again later")))
    }

    /// Keeps transactions paused for as long as the other nodes may need to drain and then to hold.
    async fn drain(
        self: &Arc<Self>,
        serving: &Serving,
        request: &v1::ControlBackupRequest,
    ) -> Result<(), Error> {
        let (id, limit) = (request.backup_id, hold_limit(request.hold_ms)? * (DRAIN_HOLDS + 1));
        self.drains.lock().insert(id, serving.transactions.pause(limit));
        let copies = Arc::clone(self);
        serving.env.tasks.spawn("backup drain", OnEnd::Ignore, async move {
            sleep(limit).await;
            copies.drains.lock().remove(&id);
        });
        timeout(limit, serving.drain_transactions()).await.map_err(|_| {
            let stage = "waiting for transactions to finish".to_owned();
            Error::refused(ErrorKind::DeadlineExceeded { stage })
        })
    }

    async fn hold(
        self: &Arc<Self>,
        serving: &Serving,
        request: &v1::ControlBackupRequest,
    ) -> Result<(), Error> {
        let (id, limit) = (request.backup_id, hold_limit(request.hold_ms)?);
        let groups: Vec<GroupId> = request.groups.iter().copied().map(GroupId).collect();
        let cuts = serving.host.cuts();
        let hold = match request.action() {
            BackupAction::HoldMark => Held::Mark(cuts.hold_for_mark(&groups, limit)?),
            BackupAction::HoldSnapshot => {
                let since = serving.env.clock.boot();
                let held = cuts.hold_for_mark(&groups, limit)?;
                held.settle().await?;
                Held::Snapshots(held, since)
            }
            _ => {
                self.check_room()?;
                Held::Backup(cuts.hold(&groups, limit)?)
            }
        };
        self.holds.lock().insert(id, hold);
        // Writes resume without this task. It frees the hold's permit for views.
        let copies = Arc::clone(self);
        serving.env.tasks.spawn("backup hold", OnEnd::Ignore, async move {
            sleep(limit).await;
            copies.holds.lock().remove(&id);
        });
        Ok(())
    }

    fn take_hold(&self, id: u64) -> Option<Held> {
        // All groups are held by now, so a new transaction cannot reach any view.
        self.drains.lock().remove(&id);
        self.holds.lock().remove(&id)
    }

    async fn mark(&self, serving: &Serving, id: u64) -> Result<v1::ControlBackupReply, Error> {
        let Some(Held::Mark(groups)) = self.take_hold(id) else { return Err(lapsed()) };
        let (starts, pause) = groups.mark().await?;
        let described = pages::describe(serving.node, starts);
        let (shards, _) = described.map_err(|error| Error::not_ready(error.to_string()))?;
        Ok(v1::ControlBackupReply { shards, write_pause_us: micros(pause), ..Default::default() })
    }

    fn prepare_snapshots(
        &self,
        serving: &Serving,
        request: &v1::ControlBackupRequest,
    ) -> Result<v1::ControlBackupReply, Error> {
        let led = serving.host.cuts().prepare_mark();
        if led.is_empty() {
            // This node keeps no part, so its refusal could only hide the real obstacle.
            return Ok(prepared(serving, &led));
        }
        if !self.drains.lock().is_empty() || !self.holds.lock().is_empty() {
            return Err(Error::not_ready(IS_PAUSED));
        }
        let engine = serving.host.engine();
        // A view of no keys shares its memtables with the views of the cut, which also copy the write buffer.
        let empty = engine.view(Bytes::new()..Bytes::new());
        let mut shared = Retained::default();
        empty.map_err(|error| Error::not_ready(error.to_string()))?.add_retained(&mut shared);
        if let Some(room) = DiskRoom::of(&serving.host).filter(|room| !room.fits(u64::MAX)) {
            let all_bytes = || engine.stats().bytes + serving.snapshots.stats().disk_bytes;
            if !room.fits(shared.possible_disk_bytes()) || !room.fits(all_bytes()) {
                let reason = format!(
                    "a snapshot needs free space of twice the disk reserve; {NO_ROOM_REMEDY}"
                );
                return Err(Error::not_ready(reason));
            }
        }
        let claims = Claim::decode_all(&request.snapshots)?;
        let refused = serving.snapshots.refused(&claims, &shared, engine.backlog() as u64);
        Ok(v1::ControlBackupReply {
            refused: refused.iter().map(|id| Bytes::copy_from_slice(id)).collect(),
            ..prepared(serving, &led)
        })
    }

    async fn cut_snapshots(
        &self,
        serving: &Serving,
        request: &v1::ControlBackupRequest,
    ) -> Result<v1::ControlBackupReply, Error> {
        let id = request.backup_id;
        let Some(Held::Snapshots(groups, since)) = self.take_hold(id) else {
            return Err(lapsed());
        };
        let claims = Claim::decode_all(&request.snapshots)?;
        let (views, pause) = groups.views().await?;
        let starts = views.iter().map(|view| view.start.clone()).collect();
        let described = pages::describe(serving.node, starts);
        let (shards, _) = described.map_err(|error| Error::not_ready(error.to_string()))?;
        let kept: Result<Vec<CutShard>, _> = views.into_iter().map(CutShard::new).collect();
        let kept = kept.map_err(|error| Error::not_ready(error.to_string()))?;
        serving.snapshots.keep(snapshots::Cut::new(id, since, kept, &serving.host), &claims)?;
        Ok(v1::ControlBackupReply { shards, write_pause_us: micros(pause), ..Default::default() })
    }

    async fn cut(
        self: &Arc<Self>,
        serving: &Serving,
        id: u64,
        base: &[v1::BaseRevision],
    ) -> Result<v1::ControlBackupReply, Error> {
        let Some(Held::Backup(hold)) = self.take_hold(id) else { return Err(lapsed()) };
        let omit_up_to = pages::thinned_shards(base)?;
        let cut = hold.cut().await?;
        let starts = cut.starts().await;
        let described = starts.and_then(|starts| pages::describe(serving.node, starts));
        let (shards, shard_times_ms) =
            described.map_err(|error| Error::not_ready(error.to_string()))?;
        let write_pause_us = micros(cut.pause());
        tracing::info!(
            backup = id,
            shards = shards.len(),
            write_pause_us,
            "took a cut for a backup"
        );

        let files = cut.files(id, shard_times_ms, omit_up_to);
        self.spawn(&serving.env.tasks, &serving.host, files, Some(cut));
        Ok(v1::ControlBackupReply { shards, write_pause_us, ..Default::default() })
    }

    /// Starts the task that owns a copy. `cut` is `None` if an earlier process has written the files.
    fn spawn(self: &Arc<Self>, tasks: &Tasks, host: &Arc<Host>, files: CutFiles, cut: Option<Cut>) {
        let (id, files) = (files.id(), Arc::new(files));
        let (contact, released) = (Notify::new(), Notify::new());
        let copy =
            Arc::new(NodeCopy { files: Mutex::new(Ok(Arc::clone(&files))), contact, released });
        self.copies.lock().insert(id, Arc::clone(&copy));
        let fill = async move {
            match cut {
                Some(cut) => cut.export(&files).await,
                None => files.verify().await,
            }
        };
        let (copies, host, stop) = (Arc::clone(self), Arc::clone(host), tasks.clone());
        tasks.spawn("backup copy", OnEnd::Ignore, async move {
            tokio::select! {
                biased;
                () = copy.released.notified() => {}
                _ = stop.stop_requested() => {
                    // The copy stays listed, so that no reader is told that it is lost.
                    if copy.files.lock().as_ref().is_ok_and(|files| files.keep_for_restart()) {
                        return;
                    }
                }
                () = abandoned(&copy.contact) => {
                    tracing::info!(backup = id, "dropped a backup after a minute without contact");
                }
                never = Box::pin(copy.keep(id, fill, &host)) => match never {},
            }
            copies.copies.lock().remove(&id);
        });
    }

    /// Looks up a copy and postpones its expiry.
    fn touch(&self, id: u64) -> Result<Arc<NodeCopy>, Error> {
        let copy = self.copies.lock().get(&id).cloned().ok_or_else(|| {
            lost("the node has restarted too early to keep its copy, or has dropped it after a minute without contact")
        })?;
        copy.contact.notify_one();
        Ok(copy)
    }

    /// Returns a reader for a shard, or `None` if its file is not ready within `patience`.
    pub(super) async fn reader(
        &self,
        id: u64,
        shard: u64,
        omit_up_to: u64,
        patience: Duration,
    ) -> Result<Option<ShardReader>, Error> {
        let files = self.touch(id)?.files.lock().clone().map_err(lost)?;
        let Some(time_ms) = files.time_ms(shard) else {
            return Err(Error::bad_request(
                "shard",
                format!("this node did not copy shard {shard}"),
            ));
        };
        pages::check_omitted(files.omit_up_to(shard), omit_up_to)?;
        let ready = timeout(patience.min(MAX_EXPORT_WAIT), files.await_file(shard)).await;
        Ok(ready.ok().map(|()| ShardReader { files, shard, time_ms, omit_up_to }))
    }
}

impl NodeCopy {
    /// Runs `fill`, and keeps the files while the disk has room. After a failure, only the reason is kept.
    async fn keep(
        &self,
        id: u64,
        fill: impl Future<Output = io::Result<()>>,
        host: &Host,
    ) -> Infallible {
        let export = async {
            match fill.await {
                Ok(()) => std::future::pending().await,
                Err(error) => format!("its copy could not be written or is damaged: {error}"),
            }
        };
        let disk_is_low = async {
            while !host.is_short_of_disk() {
                sleep(DISK_CHECK_INTERVAL).await;
            }
            format!("the node is low on disk space; {NO_ROOM_REMEDY}")
        };
        let reason = tokio::select! {
            biased;
            reason = disk_is_low => reason,
            reason = export => reason,
        };
        tracing::warn!(backup = id, reason, "dropped the copy of a backup");
        *self.files.lock() = Err(reason);
        std::future::pending().await
    }
}

/// Resolves once there has been no `contact` for [`IDLE_TIMEOUT`].
async fn abandoned(contact: &Notify) {
    while timeout(IDLE_TIMEOUT, contact.notified()).await.is_ok() {}
}
