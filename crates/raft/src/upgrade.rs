//! Upgrades a group's state machine version with a control entry (W8).
//!
//! A replica that does not support the version halts at that entry, so the entry is proposed only when every node
//! supports it. The manager decides that and admits no older node afterwards. It upgrades its own group first, then
//! lets the other groups follow through its heartbeat replies ([`Upgrades`]).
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
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use annulus_peers::MIN_MACHINE_VERSION;
use annulus_runtime::{OnEnd, Tasks};
use annulus_types::{Error, ErrorKind, GroupId};
use tokio::sync::oneshot;

use crate::group::Group;
use crate::registry::Registry;

/// The timeout for in-flight entries to be applied before the upgrade.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl Group {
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
        let newest = self.links.options().capabilities.machine_version;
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
        self.propose_control(self.control_header(version).encode_upgrade()).await.map(drop)
    }
}

/// Brings this node's groups to the state machine version that the manager announces.
pub(crate) struct Upgrades {
    tasks: Tasks,
    registry: Arc<Registry>,
    /// The highest version that this node supports.
    supported_version: u16,
    /// The version in the manager's last heartbeat reply, or 0 before the first one.
    announced_version: AtomicU16,
}

impl Upgrades {
    pub(crate) fn new(tasks: Tasks, registry: Arc<Registry>, supported_version: u16) -> Self {
        Self { tasks, registry, supported_version, announced_version: 0.into() }
    }

    pub(crate) fn cluster_version(&self) -> Option<u16> {
        let announced = self.announced_version.load(Ordering::Relaxed);
        let local = self.registry.groups().into_iter().map(|group| group.machine_version());
        let upgraded = local.filter(|version| *version > MIN_MACHINE_VERSION);
        upgraded.chain((announced != 0).then_some(announced)).max()
    }

    pub(crate) fn upgrade_groups(&self, version: u32) {
        let known = self.supported_version;
        let version = u16::try_from(version).map_or(known, |version| version.min(known));
        self.announced_version.store(version.max(MIN_MACHINE_VERSION), Ordering::Relaxed);
        for group in self.registry.groups() {
            let is_due = group.id() != GroupId::MANAGER
                && group.machine_version() < version
                && group.require_lease().is_ok()
                && group.replica.control_entry_lock.try_lock().is_ok();
            if !is_due {
                continue;
            }
            self.tasks.spawn("version upgrade", OnEnd::Ignore, async move {
                if let Err(error) = group.upgrade_version(version, || Ok(())).await {
                    tracing::info!(group = %group.id(), version, %error, "version upgrade failed and will be retried");
                }
            });
        }
    }
}
