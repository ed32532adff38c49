//! Stores and installs the access policies that heartbeat replies carry.
//!
//! A node enforces its stored policy from its first request, without the manager. A node that requires TLS and has no
//! stored policy serves no clients until the manager has admitted it. If that reply has no policy, the cluster has
//! none, and the node stores an empty one.
//!
//! Failure: a node does not start if the file is corrupt, and does not run with an enabled policy unless it requires
//! TLS. A policy that cannot be stored is enforced anyway, and stored after a later heartbeat.

use std::io;
use std::sync::Arc;

use annulus_auth::Authority;
use annulus_proto::v1;
use annulus_runtime::{Disk, Env};
use anyhow::{Context as _, ensure};

use crate::Options;
use crate::data_dir::records;
use crate::local::Local;

const FILE: &str = "policy";
const NEEDS_TLS: &str = "access control is enabled in this cluster, so the node must run with TLS and --tls-mode \
    require; to turn TLS off, first run `kvctl auth disable` while all nodes are up";

/// Creates the node's authority with the stored policy. Blocks on disk I/O.
pub(crate) fn open(env: &Env, options: &Options) -> anyhow::Result<Arc<Authority>> {
    let stored = read(&*env.disk, options)?;
    let authority = Authority::open(env, options.auth.clone())?;
    if let Some(policy) = stored {
        authority.install(policy);
    }
    Ok(authority)
}

/// Returns the stored policy, if any. Fails if the node cannot start with it. Blocks on disk I/O.
pub(crate) fn read(disk: &dyn Disk, options: &Options) -> anyhow::Result<Option<v1::AuthPolicy>> {
    let stored = match records::read::<v1::AuthPolicy>(disk, &options.data_dir, FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read.with_context(|| {
            format!(
                "cannot read the access policy in {}; delete that file and start again, and the node fetches the \
                    policy from the manager",
                options.data_dir.join(FILE).display()
            )
        })?),
    };
    ensure!(options.auth.requires_tls || !stored.as_ref().is_some_and(|it| it.enabled), NEEDS_TLS);
    Ok(stored)
}

/// Applies heartbeat replies. The heartbeat task owns it, so updates never overlap.
pub(crate) struct PolicyUpdater {
    local: Arc<Local>,
    authority: Arc<Authority>,
    /// Whether the installed policy is missing from the disk.
    is_unsaved: bool,
}

impl PolicyUpdater {
    pub(crate) fn new(local: Arc<Local>, authority: Arc<Authority>) -> Self {
        Self { local, authority, is_unsaved: false }
    }

    pub(crate) fn current(&self) -> Option<Arc<v1::AuthPolicy>> {
        self.authority.policy()
    }

    /// Returns whether it installed a new policy. The manager sends one only if it is newer than the node's.
    pub(crate) async fn update(&mut self, reply: &mut v1::HeartbeatReply) -> bool {
        let is_empty = reply.admitted && self.authority.is_waiting();
        let new = reply.policy.take().or_else(|| is_empty.then(v1::AuthPolicy::default));
        let Some(policy) = new else {
            if let Some(policy) = self.authority.policy().filter(|_| self.is_unsaved) {
                self.is_unsaved = store(&self.local, &policy).await.is_err();
            }
            return false;
        };
        let (version, enabled) = (policy.version, policy.enabled);
        // A slow disk must not delay a revocation. The next heartbeat, which confirms the policy, waits for the disk.
        self.authority.install(policy.clone());
        let stored = store(&self.local, &policy).await;
        self.is_unsaved = stored.is_err();
        if let Err(error) = stored {
            tracing::error!(%error, "cannot store the access policy, so a restart would lose it; retrying");
        }
        tracing::info!(version, enabled, "installed the access policy");
        if enabled && !self.local.options.auth.requires_tls {
            tracing::error!("{NEEDS_TLS}");
            self.local.env.tasks.request_stop("access control needs --tls-mode require");
        }
        true
    }
}

pub(crate) async fn store(local: &Local, policy: &v1::AuthPolicy) -> io::Result<()> {
    let (disk, dir, policy) =
        (Arc::clone(&local.env.disk), local.options.data_dir.clone(), policy.clone());
    local.env.blocking.run_io(move || records::write(&*disk, &dir, FILE, &policy)).await
}
