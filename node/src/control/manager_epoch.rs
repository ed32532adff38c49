//! Advances the node's manager epoch and removes its replicas of previous managers (H6).
//!
//! A node learns of a later epoch from a routing table push, a heartbeat reply, a peer's ping, or the coordinator of an
//! adoption. All of these paths lead here. Within one era the higher incarnation wins, so nodes that follow different
//! managers converge as soon as they communicate.
//!
//! # Steps
//!
//! 1. The epoch is persisted (see `fences`). Commands from previous managers are now rejected.
//! 2. The Raft host enters the epoch. It no longer opens replicas of previous managers or accepts their messages.
//! 3. If this node has the state of a previous manager, it is backed up to `manager-era-N.bak` in the data directory,
//!    where N is its era. The format is that of `kvctl manager export`, so `annulus init --adopt --from` can read it.
//! 4. The replica is destroyed: the log gets a tombstone, and its rows are deleted from the engine.
//!
//! This applies only to group 0. Data groups are never destroyed this way (H4), and keep serving without a manager.
//!
//! # Failure
//!
//! If step 1 fails, nothing has changed. The other steps are retried every second, and at startup before any replica is
//! opened. A crash between two steps leaves a replica whose messages are ignored. If the backup cannot be written, the
//! replica is kept because it may be the last copy, and the adoption has to wait. The backup contains only the locally
//! applied state, so other nodes may have a newer one. An unreadable state is not backed up.

use std::sync::Arc;
use std::time::Duration;

use annulus_peers::ManagerEpoch;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_runtime::disk::replace_file;
use annulus_types::{Error, GroupId};
use prost::Message as _;

use super::replicas::Replicas;
use crate::local::Local;

/// The interval between checks for leftover replicas of previous managers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Replicas {
    /// Until the node stops, enters any later manager epoch that peers report and removes previous managers' replicas.
    pub(crate) async fn watch_epoch(self: Arc<Self>, host: Arc<Host>) {
        let mut peer_epoch = host.options().own.watch_peer_epoch();
        let mut ticker = self.local.env.clock.interval(CHECK_INTERVAL);
        while !self.local.env.tasks.is_stopping() {
            tokio::select! {
                changed = peer_epoch.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                _ = ticker.tick() => {}
                _ = self.local.env.tasks.stop_requested() => return,
            }
            let (received, known) = (*peer_epoch.borrow_and_update(), self.fences.epoch());
            let epoch = received.max(known);
            if epoch == known && host.deposed().is_empty() {
                continue;
            }
            if let Err(error) = Box::pin(self.observe_epoch(epoch)).await {
                tracing::warn!(%error, era = epoch.era, "failed to remove a previous manager; retrying");
            }
        }
    }

    /// Like [`Self::enter_epoch`], but acquires `change_lock` first. Not cancel-safe.
    pub(crate) async fn observe_epoch(&self, epoch: ManagerEpoch) -> Result<(), Error> {
        let _change_guard = self.change_lock.lock().await;
        Box::pin(self.enter_epoch(epoch)).await
    }

    /// Persists a manager epoch and removes the replicas of previous managers. The caller must hold `change_lock`.
    /// Idempotent, but not cancel-safe.
    ///
    /// # Errors
    /// Returns `BadRequest` on `era` for an earlier epoch, or `NotReady` if a step failed and will be retried.
    pub(crate) async fn enter_epoch(&self, epoch: ManagerEpoch) -> Result<(), Error> {
        if epoch != self.fences.epoch() {
            let fences = Arc::clone(&self.fences);
            let stored = self.local.env.blocking.run(move || fences.accept_epoch(epoch)).await;
            stored.map_err(|error| Error::not_ready(error.to_string()))??;
            tracing::info!(
                era = epoch.era,
                incarnation = epoch.incarnation,
                "entered a new manager epoch"
            );
        }
        let Some(host) = self.view.host() else { return Ok(()) };
        host.enter_manager_epoch(self.fences.epoch());
        self.remove_previous_managers(&host).await
    }

    /// Backs up and destroys the replicas of previous managers. The caller must hold `change_lock`. Not cancel-safe.
    pub(crate) async fn remove_previous_managers(&self, host: &Arc<Host>) -> Result<(), Error> {
        for replica in host.deposed() {
            self.back_up_manager_state().await?;
            Box::pin(host.retirement().depose(replica)).await?;
            self.forget(host, GroupId::MANAGER);
            tracing::warn!(%replica, era = host.manager_epoch().era, "removed a replica of a previous manager");
        }
        Ok(())
    }

    /// Backs up the state of the previous manager, if there is one.
    async fn back_up_manager_state(&self) -> Result<(), Error> {
        let state = match self.machines.state(self.store.engine.as_ref()) {
            Ok(Some(state)) => state,
            Ok(None) => return Ok(()),
            Err(error) => {
                tracing::error!(%error, "the previous manager's state is unreadable; skipping its backup");
                return Ok(());
            }
        };
        let local = Arc::clone(&self.local);
        let written = self.local.env.blocking.run(move || write_backup(&local, &state)).await;
        let written = written.map_err(|error| Error::not_ready(error.to_string()))?;
        written.map_err(|error| {
            Error::not_ready(format!("cannot back up the previous manager's state: {error}"))
        })
    }
}

/// Writes the backup file. Blocking.
fn write_backup(local: &Local, state: &v1::ManagerState) -> std::io::Result<()> {
    let (name, dir) = (format!("manager-era-{}.bak", state.era), &local.options.data_dir);
    replace_file(local.env.disk.as_ref(), dir, &name, &state.encode_to_vec())?;
    let file = dir.join(&name);
    tracing::warn!(file = %file.display(), "backed up the previous manager's state");
    Ok(())
}
