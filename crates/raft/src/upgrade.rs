//! Upgrades a group's state machine version with a control entry (W8).
//!
//! A replica that does not support the version halts at that entry, so the entry is proposed only when every node
//! supports it. The manager decides that and admits no older node afterwards. It upgrades its own group first, then
//! lets the other groups follow through its heartbeat replies ([`Host::upgrade_groups`]).
//!
//! # Invariants
//!
//! - Every entry after the upgrade entry has the new version: the leader proposes no other `Command` during the
//!   upgrade, and a new leader applies the upgrade before it proposes anything.
//! - The version never decreases.
//!
//! # Failure
//!
//! An upgrade with an unknown outcome is safe to retry.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_peers::MIN_MACHINE_VERSION;
use annulus_runtime::OnEnd;
use annulus_types::{Error, ErrorKind, GroupId};
use openraft::errors::{ClientWriteError, RaftError};
use tokio::sync::oneshot;

use crate::entry::ControlEntry;
use crate::group::Group;
use crate::host::Host;
use crate::types::Command;

/// The timeout for in-flight entries to be applied before the upgrade.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Group {
    /// The group's state machine version at the last applied entry.
    #[must_use]
    pub fn machine_version(&self) -> u16 {
        self.replica.progress.applied().machine_version
    }

    /// Upgrades the group's state machine version, unless it is already at least `version`. `precondition` runs
    /// while proposals are paused and all earlier ones are applied. Dropping the future does not cancel the upgrade.
    ///
    /// # Errors
    /// The error of `precondition`, or `BadRequest` for an unsupported version. After `NotLeader`, `NoQuorum` or
    /// `NotReady` nothing was proposed. After `OutcomeUnknown` the upgrade may have been applied.
    pub async fn upgrade_version(
        self: &Arc<Self>,
        version: u16,
        precondition: impl FnOnce() -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Error> {
        let (done, answer) = oneshot::channel();
        let group = Arc::clone(self);
        self.env.tasks.spawn("version upgrade", OnEnd::Ignore, async move {
            // The caller may have stopped waiting.
            let _ = done.send(Box::pin(group.propose_upgrade(version, precondition)).await);
        });
        answer.await.unwrap_or_else(|_| Err(Error::unknown(ErrorKind::OutcomeUnknown)))
    }

    async fn propose_upgrade(
        &self,
        version: u16,
        precondition: impl FnOnce() -> Result<(), Error> + Send,
    ) -> Result<(), Error> {
        let newest = self.links.own_capabilities().machine_version;
        if version > newest {
            let message = format!("this release supports versions up to {newest}, got {version}");
            return Err(Error::bad_request("machine_version", message));
        }
        self.check_alive()?;
        let _control_entry_lock = self.replica.control_entry_lock.lock().await;
        if self.machine_version() >= version {
            return Ok(());
        }
        self.require_lease()?;
        let _held = self.batcher.pause();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.batcher.idle()).await.is_err() {
            return Err(Error::refused(ErrorKind::NoQuorum));
        }
        precondition()?;
        let control = ControlEntry {
            version,
            // Reuse the last applied time: an upgrade does not advance the group's replicated clock (W5).
            group_time_ms: self.group_time_ms(),
            wall_ms: self.env.clock.wall_ms(),
        };
        match Box::pin(self.raft.client_write(Command(control.encode_upgrade()))).await {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(self.not_leader())
            }
            Err(_) => Err(Error::unknown(ErrorKind::OutcomeUnknown)),
        }
    }
}

impl Host {
    /// The cluster's state machine version, which all groups have or are about to get. It comes from the manager or from
    /// a local group that has been upgraded, and is `None` until there is either.
    #[must_use]
    pub fn cluster_version(&self) -> Option<u16> {
        let announced = self.announced_version.load(Ordering::Relaxed);
        let local = self.groups().into_iter().map(|group| group.machine_version());
        let upgraded = local.filter(|version| *version > MIN_MACHINE_VERSION);
        upgraded.chain((announced != 0).then_some(announced)).max()
    }

    /// Starts upgrading the storage groups that this node leads to `version`, capped at the highest supported version.
    /// Call this with the version in every heartbeat reply from the manager. The next call retries failures.
    pub fn upgrade_groups(self: &Arc<Self>, version: u32) {
        let known = self.options.own.capabilities.machine_version;
        let version = u16::try_from(version).map_or(known, |version| version.min(known));
        self.announced_version.store(version.max(MIN_MACHINE_VERSION), Ordering::Relaxed);
        for group in self.groups() {
            let is_due = group.id() != GroupId::MANAGER
                && group.machine_version() < version
                && group.require_lease().is_ok()
                && group.replica.control_entry_lock.try_lock().is_ok();
            if !is_due {
                continue;
            }
            self.env.tasks.spawn("version upgrade", OnEnd::Ignore, async move {
                if let Err(error) = group.upgrade_version(version, || Ok(())).await {
                    tracing::info!(group = %group.id(), version, %error, "version upgrade failed and will be retried");
                }
            });
        }
    }
}
