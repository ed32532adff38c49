//! A node's access control state: the current policy, the JWT keys and the audit log.
//!
//! Failure: a JWKS file or audit log that is unusable at startup is an error. A JWKS file that becomes unusable later
//! is logged once, and the previous keys stay in use.

mod setup;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_proto::v1;
use annulus_runtime::disk::read_input;
use annulus_runtime::{Clock, Disk, Env, OnEnd};
use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::{mpsc, watch};

use crate::audit::output::Output;
use crate::audit::{self, Audit};
use crate::jwt::{Jwks, JwtOptions};
use crate::policy::Policy;

const JWKS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_JWKS_BYTES: u64 = 1024 * 1024;

/// A node's access control settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether the node refuses connections without TLS. Only then can it enforce a policy.
    pub requires_tls: bool,
    /// The common names of the client certificates that always have the admin role.
    pub admin_names: Vec<String>,
    /// The names that mark a certificate as a node's. Only for display: the transport checks them.
    pub node_names: Vec<String>,
    pub jwt: Option<JwtOptions>,
    /// The file or stream for audit records; `-` is standard output. Without one, they go to the node's log.
    pub audit_log: Option<PathBuf>,
}

/// A file that the settings name is unusable.
#[derive(Debug, thiserror::Error)]
#[error("{setting}: cannot use {}: {reason}", path.display())]
pub struct OpenError {
    setting: &'static str,
    path: PathBuf,
    reason: String,
}

#[derive(Clone, Copy)]
pub(crate) enum Refusal {
    Unauthenticated,
    Forbidden,
    RateLimited,
}

/// Authenticates a node's callers and decides what they may do.
pub struct Authority {
    pub(crate) clock: Clock,
    pub(crate) options: Options,
    pub(crate) policy: ArcSwap<Policy>,
    pub(crate) jwks: ArcSwapOption<Jwks>,
    pub(crate) audit: Audit,
    /// Signals a new policy or key set.
    pub(crate) changed: watch::Sender<()>,
    /// Indexed by [`Refusal`].
    pub(crate) refusals: [AtomicU64; 3],
    /// Whether the policy is enabled or awaited. Checks read only this while access control is off.
    pub(crate) is_enforced: AtomicBool,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates an authority without files or tasks. It accepts no JWTs, and audits to the node's log.
    #[must_use]
    pub fn new(clock: Clock, options: Options) -> Arc<Self> {
        Self::with_queue(clock, options, None)
    }

    pub(crate) fn with_queue(
        clock: Clock,
        options: Options,
        queue: Option<mpsc::Sender<String>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            audit: Audit::new(clock.clone(), queue),
            clock,
            is_enforced: AtomicBool::new(options.requires_tls),
            options,
            policy: ArcSwap::default(),
            jwks: ArcSwapOption::empty(),
            changed: watch::Sender::new(()),
            refusals: Default::default(),
        })
    }

    /// Reads the JWKS file, opens the audit log, and spawns the tasks that maintain them. Blocks on disk I/O.
    pub fn open(env: &Env, options: Options) -> Result<Arc<Self>, OpenError> {
        let open = |path| Output::open(path).map_err(|error| unusable_audit_log(path, &error));
        let output = options.audit_log.as_deref().map(open);
        let output = output.transpose()?;
        let (sender, queue) = mpsc::channel(audit::QUEUE_RECORDS);
        let sender = output.is_some().then_some(sender);
        let authority = Self::with_queue(env.clock.clone(), options, sender);
        if let Some(output) = output {
            let (own, own_env) = (Arc::clone(&authority), env.clone());
            let draining = async move { own.audit.drain(own_env, output, queue).await };
            env.tasks.spawn("audit log", OnEnd::Ignore, draining);
        }
        if let Some(jwt) = authority.options.jwt.clone() {
            let file = read_jwks(&*env.disk, &jwt);
            if let Err(reason) = authority.load_jwks(&file, &jwt) {
                return Err(OpenError { setting: "jwks-file", path: jwt.jwks_file, reason });
            }
            let reloading = Arc::clone(&authority).reload_jwks(env.clone(), jwt, file);
            env.tasks.spawn_until_stop("JWKS reload", reloading);
        }
        let own = Arc::clone(&authority);
        env.tasks.spawn_until_stop("audit summary", async move { own.audit.summarise().await });
        Ok(authority)
    }

    fn load_jwks(&self, file: &JwksFile, options: &JwtOptions) -> Result<(), String> {
        let jwks = Jwks::parse(file.as_ref().map_err(String::clone)?, options)?;
        self.jwks.store(Some(Arc::new(jwks)));
        self.changed.send_replace(());
        Ok(())
    }

    async fn reload_jwks(self: Arc<Self>, env: Env, options: JwtOptions, mut last: JwksFile) {
        let mut ticker = env.clock.interval(JWKS_CHECK_INTERVAL);
        loop {
            ticker.tick().await;
            let (disk, own) = (Arc::clone(&env.disk), options.clone());
            match env.blocking.run(move || read_jwks(&*disk, &own)).await {
                Ok(file) if file != last => last = file,
                _ => continue,
            }
            let file = options.jwks_file.display();
            match self.load_jwks(&last, &options) {
                Ok(()) => tracing::info!(%file, "reloaded the JWKS file"),
                Err(reason) => {
                    tracing::warn!(%file, reason, "cannot use the JWKS file; keeping the previous keys")
                }
            }
        }
    }

    /// Replaces the policy, also for existing callers. Must not be called concurrently.
    pub fn install(&self, policy: v1::AuthPolicy) {
        let is_enabled = policy.enabled;
        let policy = Policy::new(policy, &self.policy.load(), &self.clock);
        self.policy.store(Arc::new(policy));
        self.is_enforced.store(is_enabled, Ordering::Release);
        self.changed.send_replace(());
    }

    /// The installed policy, including its token hashes.
    #[must_use]
    pub fn policy(&self) -> Option<Arc<v1::AuthPolicy>> {
        self.policy.load().source.clone()
    }

    #[must_use]
    pub fn policy_version(&self) -> Option<u64> {
        self.policy().map(|policy| policy.version)
    }

    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.is_enforced.load(Ordering::Acquire) && self.policy.load().is_enabled()
    }

    /// Whether the node requires TLS and has no policy, so that it cannot know whom to serve.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.options.requires_tls && self.policy.load().source.is_none()
    }

    /// Adds the names of the certificates that have every right at this node.
    pub fn add_privileged_names(&self, status: &mut v1::AuthStatus) {
        let v1::PrivilegedNames { admins, nodes } = status.privileged.get_or_insert_default();
        for (all, own) in [(admins, &self.options.admin_names), (nodes, &self.options.node_names)] {
            all.extend_from_slice(own);
            all.sort();
            all.dedup();
        }
    }

    /// The number of records that could not be written to the audit log, and went to the node's log instead.
    #[must_use]
    pub fn lost_audit_records(&self) -> u64 {
        self.audit.lost.load(Ordering::Relaxed)
    }

    /// The number of refused calls, by reason.
    #[must_use]
    pub fn refusals(&self) -> [(&'static str, u64); 3] {
        let count = |refusal: Refusal| self.refusals[refusal as usize].load(Ordering::Relaxed);
        [
            ("unauthenticated", count(Refusal::Unauthenticated)),
            ("forbidden", count(Refusal::Forbidden)),
            ("rate_limited", count(Refusal::RateLimited)),
        ]
    }
}

fn unusable_audit_log(path: &Path, error: &std::io::Error) -> OpenError {
    let reason = format!(
        "{error}; it must be a writable file in an existing directory, or - for standard output"
    );
    OpenError { setting: "audit-log", path: path.to_owned(), reason }
}

/// The contents of the JWKS file, or the reason why it cannot be read.
type JwksFile = Result<Vec<u8>, String>;

fn read_jwks(disk: &dyn Disk, options: &JwtOptions) -> JwksFile {
    read_input(disk, &options.jwks_file, MAX_JWKS_BYTES).map_err(|error| error.to_string())
}
