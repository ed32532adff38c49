//! The boot history of peers, used to reject data directories that were rolled back or cloned (N1).
//!
//! A *boot* is one run of a node process. A node restored from an older copy of its data directory has lost votes and
//! log entries without knowing it, but its peers can detect that. Every ping and pong reports the directory's
//! incarnation, its boot count, a random boot id, the durable log position, and the position at which log recovery
//! ended in this boot. A peer is rejected if it reports:
//!
//! 1. a lower boot count: the directory was rolled back;
//! 2. the same boot count with another boot id: two copies of the directory were started;
//! 3. a new boot whose recovered log ends below a position that an earlier boot reported as durable: the log was rolled
//!    back;
//! 4. in a pong, a lower position than was known for the same boot when the ping was sent: the machine was rolled back
//!    together with its memory;
//! 5. an incarnation other than the recorded or admitted one. The manager decides which is valid
//!    ([`BootHistory::admit`]); until then, the first one seen is accepted;
//! 6. an incarnation that the manager once admitted and has since replaced.
//!
//! All cases but 5 are permanent: the directory is *dead*, and its node is notified. Cases 1 to 3 reject a single boot,
//! and another boot of the same incarnation may be valid. Case 4 rejects the whole incarnation and is persisted,
//! because its next report could look consistent again.
//!
//! # Admission
//!
//! The manager sends the admitted incarnation of each node along with the routing table. If it differs from the
//! recorded one, the recorded boot is dropped and only the admitted incarnation is accepted, even if it has never been
//! seen. A previously admitted incarnation is rejected permanently and cannot be admitted again. An incarnation that
//! was merely seen first is rejected but not declared dead, because the manager may be about to admit it.
//!
//! Admissions are applied in call order, so the caller must filter out stale ones. The node does that by ignoring
//! tables with a lower era, term or version than it has accepted (H6), and every admission increments the table
//! version. The members of a new manager admit each other when they are appointed, before its first table.
//!
//! # No false positives
//!
//! A node reports a position only after syncing it, and recovery of a genuine log never ends below such a position,
//! even after torn writes, corruption, rewrites or segment recycling (see [`annulus_wal::Wal::recovered_end`]). That
//! rules out case 3. Case 4 cannot occur either: a process reports increasing positions, and it builds a pong after the
//! ping was sent, hence after every report known at that time. Pings are exempt from case 4, because pings and pongs
//! use different connections and can be reordered.
//!
//! # Undetected rollbacks
//!
//! Only the loss of reported state can be detected. A rolled-back node is accepted if:
//!
//! - it lost only what it wrote after its last ping (sent every 100 ms), or if all peers lost power before they
//!   persisted that position (about a second);
//! - it booted twice before any peer saw the first boot. Every boot starts a new segment, so the second one recovers a
//!   log that ends there;
//! - its memory was rolled back too, until one of its pongs is checked, which every link does first. If its log has
//!   grown past the known position by then, the rollback is never detected.
//!
//! A clone of a running node's directory is rejected once the original reports a write made after the copy. Until then
//! the clone looks like a restart of the original: whichever of the two reports the next boot count first wins, and the
//! other is dead. The original therefore loses if it keeps running. Two machines cloned with their memory share one
//! boot, so a permanent rejection applies to both.
//!
//! # Invariants
//!
//! - A new boot is persisted before any of its messages is processed or answered. A higher log position takes effect
//!   immediately and is persisted within about a second.
//! - An admission is persisted before the admitted incarnation is accepted, and before the table is acknowledged,
//!   because the manager does not send it again.
//! - Messages from a replaced incarnation are processed only if they arrived before the admission.
//! - Writes are serialized and each stores the entire current history, so an older state never overwrites a newer one.
//! - The history loaded at startup is not known to be durable, because the previous process may have exited before its
//!   sync. It can reject peers immediately, but accepts none until it has been rewritten.
//!
//! # Failure
//!
//! A missing or corrupt file is treated as an empty history, and corruption is logged. Other peers still have their own
//! history, and the next table repeats the admissions. An I/O error or an unsupported version prevents startup instead,
//! so that the file is not overwritten. New boots get no reply while the file cannot be written.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_runtime::disk::replace_file;
use annulus_runtime::{BootTime, Disk, Env, OnEnd};
use annulus_types::NodeId;
use parking_lot::Mutex;

use crate::options::{OnDead, Options};

mod history;
#[cfg(test)]
mod tests;

pub use history::{BootReport, KnownBoot};
use history::{FILE, History, Verdict};

/// The maximum number of rejected boots tracked to deduplicate log messages. Beyond that, some are logged again.
const MAX_LOGGED_REJECTIONS: usize = 4096;
/// The minimum interval between writes that only persist higher log positions.
const POSITION_FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// In-memory changes are numbered to track which are durable. The state loaded at startup has this number.
const FIRST_CHANGE: u64 = 1;

/// The boot history is unreadable or has an unsupported version. Without it, a rolled-back peer would be accepted (N1).
#[derive(Debug, thiserror::Error)]
#[error("{file}: {reason}")]
pub struct UnreadableHistory {
    pub file: String,
    pub reason: String,
}

#[derive(Debug, thiserror::Error)]
pub enum BootCheckError {
    /// The peer's report contradicts its earlier reports, or names a data directory that the manager did not admit.
    #[error("{reason}")]
    Rejected {
        reason: String,
        /// Whether the rejection is permanent.
        dead: bool,
    },
    /// The peer is new or has restarted, and that could not be recorded on this node's disk.
    #[error("failed to record the peer's latest start on disk")]
    NotPersisted(#[source] io::Error),
}

struct State {
    history: History,
    changes: u64,
    /// Per node, the latest change since startup that must be durable before the node is accepted.
    required: BTreeMap<NodeId, u64>,
    /// The time of the last write that was triggered only by higher log positions.
    last_flush: BootTime,
    /// The rejected peer processes that were already logged, as node, data directory id and boot id.
    logged: BTreeSet<(NodeId, u64, u64)>,
}

impl State {
    /// Calls [`History::check`] and counts the resulting change.
    fn check(&mut self, node: NodeId, reported: BootReport, at_ping: Option<KnownBoot>) -> Verdict {
        let verdict = self.history.check(node, reported, at_ping);
        match verdict {
            Verdict::Unchanged | Verdict::Refused { .. } => {}
            Verdict::Newer { must_sync } => {
                self.changes += 1;
                if must_sync {
                    self.required.insert(node, self.changes);
                }
            }
            Verdict::RolledBack { .. } => self.changes += 1,
        }
        verdict
    }

    /// Records each node's admitted data directory id. Returns the number of the change that must become durable.
    fn admit(&mut self, admitted: &[(NodeId, u64)]) -> u64 {
        let mut needed = FIRST_CHANGE;
        for (node, incarnation) in admitted {
            if self.history.admit(*node, *incarnation) {
                let dir_id = format!("{incarnation:016x}");
                tracing::info!(peer = %node, folder = dir_id, "admitted a peer's data directory");
                self.changes += 1;
                self.required.insert(*node, self.changes);
            }
            needed = needed.max(self.required.get(node).copied().unwrap_or(FIRST_CHANGE));
        }
        needed
    }

    /// Returns true the first time a peer process is rejected, so that its retries are not logged.
    fn is_first_rejection(&mut self, node: NodeId, reported: BootReport) -> bool {
        if self.logged.len() >= MAX_LOGGED_REJECTIONS {
            self.logged.clear();
        }
        self.logged.insert((node, reported.incarnation, reported.boot_id))
    }
}

/// A durable record of each peer's data directory id, boot count and log position, to detect rollbacks and clones.
pub struct BootHistory {
    env: Env,
    dir: PathBuf,
    on_dead: OnDead,
    is_forgetful: bool,
    state: Mutex<State>,
    /// Serializes file writes. Lock it only on threads that may block on disk I/O.
    writing: Mutex<()>,
    /// The latest change known to be durable.
    durable: AtomicU64,
    is_failing: AtomicBool,
}

impl BootHistory {
    /// Returns whether the file in `dir` is corrupt, so that a start would discard it. Blocking.
    ///
    /// # Errors
    /// Fails if a start would fail.
    pub fn is_file_corrupt(disk: &dyn Disk, dir: &Path) -> Result<bool, UnreadableHistory> {
        Ok(History::read_intact(disk, dir)?.is_none())
    }

    /// Loads the history file. Blocking.
    ///
    /// # Errors
    /// Fails if the file exists but is unreadable or has an unsupported version.
    pub(crate) fn open(env: &Env, options: &Options) -> Result<Arc<Self>, UnreadableHistory> {
        let history = History::read(env.disk.as_ref(), &options.dir)?;
        let (required, last_flush) = (BTreeMap::new(), env.clock.boot());
        let logged = BTreeSet::new();
        let state = State { history, changes: FIRST_CHANGE, required, last_flush, logged };
        Ok(Arc::new(Self {
            env: env.clone(),
            dir: options.dir.clone(),
            on_dead: options.on_dead.clone(),
            is_forgetful: options.skips_boot_history,
            state: Mutex::new(state),
            writing: Mutex::new(()),
            durable: AtomicU64::new(0),
            is_failing: AtomicBool::new(false),
        }))
    }

    /// Returns the latest known boot (process run) of `node`. Call it before sending a ping, to validate the pong.
    pub(crate) fn known_boot(&self, node: NodeId) -> Option<KnownBoot> {
        self.state.lock().history.0.get(&node).and_then(|past| past.known)
    }

    /// Returns each node's accepted data directory id: the one that the manager admitted, or else the first one seen.
    #[must_use]
    pub fn accepted_incarnations(&self) -> Vec<(NodeId, u64)> {
        let state = self.state.lock();
        let accepted = state.history.0.iter().filter_map(|(node, past)| {
            let seen = past.known.map(|known| known.incarnation);
            Some((*node, past.admitted.or(seen)?))
        });
        accepted.collect()
    }

    /// Returns whether the manager has admitted a different data directory for `node`. If so, further messages on an
    /// already accepted link must be dropped.
    #[must_use]
    pub fn is_replaced(&self, node: NodeId, incarnation: u64) -> bool {
        self.state.lock().history.is_replaced(node, incarnation)
    }

    /// Persists the data directory id that the manager admitted for each node. The ids must come from a routing table
    /// at least as new as that of the previous call.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The admissions still apply in memory, but the new directories are not
    /// accepted until a write succeeds.
    pub async fn admit(self: &Arc<Self>, admitted: &[(NodeId, u64)]) -> io::Result<()> {
        if self.is_forgetful {
            return Ok(());
        }
        let needed = self.state.lock().admit(admitted);
        if needed <= self.durable.load(Ordering::SeqCst) {
            return Ok(());
        }
        let boot_history = Arc::clone(self);
        self.env.blocking.run_io(move || boot_history.store(needed)).await
    }

    /// Checks a peer's ping against its earlier reports, and records it. A peer's restart is durably recorded on
    /// return. Cancel-safe: the next call waits for a write that this one started.
    ///
    /// # Errors
    /// Fails if the peer is rejected or cannot be accepted yet.
    pub async fn check_ping(
        self: &Arc<Self>,
        node: NodeId,
        reported: BootReport,
    ) -> Result<(), BootCheckError> {
        self.check_pong(node, reported, None).await
    }

    /// Like [`Self::check_ping`], for a pong. `at_ping` is the peer's boot as known when the ping was sent.
    pub(crate) async fn check_pong(
        self: &Arc<Self>,
        node: NodeId,
        reported: BootReport,
        at_ping: Option<KnownBoot>,
    ) -> Result<(), BootCheckError> {
        if self.is_forgetful {
            return Ok(());
        }
        let (verdict, is_first_rejection, change) = {
            let mut state = self.state.lock();
            let verdict = state.check(node, reported, at_ping);
            let is_refused =
                matches!(verdict, Verdict::Refused { .. } | Verdict::RolledBack { .. });
            (verdict, is_refused && state.is_first_rejection(node, reported), state.changes)
        };
        let (reason, dead) = match verdict {
            Verdict::Unchanged | Verdict::Newer { .. } => return self.persist(node).await,
            Verdict::Refused { reason, dead } => (reason, dead),
            Verdict::RolledBack { reason } => {
                self.persist_in_background(change);
                (reason, true)
            }
        };
        if is_first_rejection {
            tracing::warn!(peer = %node, reason, dead, "rejected a peer");
        }
        Err(BootCheckError::Rejected { reason, dead })
    }

    /// Persists the record of `node`: immediately after its restart or admission, otherwise periodically.
    async fn persist(self: &Arc<Self>, node: NodeId) -> Result<(), BootCheckError> {
        let now = self.env.clock.boot();
        let (needed, latest_change, is_due) = {
            let mut state = self.state.lock();
            let needed = state.required.get(&node).copied().unwrap_or(FIRST_CHANGE);
            let durable = self.durable.load(Ordering::SeqCst);
            let is_due = needed <= durable
                && state.changes > durable
                && now.since(state.last_flush) >= POSITION_FLUSH_INTERVAL;
            if is_due {
                state.last_flush = now;
            }
            (needed, state.changes, is_due)
        };
        if needed > self.durable.load(Ordering::SeqCst) {
            let boot_history = Arc::clone(self);
            let stored = self.env.blocking.run_io(move || boot_history.store(needed)).await;
            return stored.map_err(BootCheckError::NotPersisted);
        }
        if is_due {
            self.persist_in_background(latest_change);
        }
        Ok(())
    }

    fn persist_in_background(self: &Arc<Self>, change: u64) {
        let boot_history = Arc::clone(self);
        self.env.tasks.spawn("peers file", OnEnd::Ignore, async move {
            let storing = Arc::clone(&boot_history);
            // `store` logs failures, and the next write includes this change.
            let _ = boot_history.env.blocking.run_io(move || storing.store(change)).await;
        });
    }

    /// Writes the entire history, unless `change` is already durable. Blocking.
    fn store(&self, change: u64) -> io::Result<()> {
        let _one_at_a_time = self.writing.lock();
        if self.durable.load(Ordering::SeqCst) >= change {
            return Ok(());
        }
        let (bytes, holds) = {
            let state = self.state.lock();
            (state.history.encode(), state.changes)
        };
        match replace_file(self.env.disk.as_ref(), &self.dir, FILE, &bytes) {
            Ok(()) => {
                self.durable.store(holds, Ordering::SeqCst);
                self.is_failing.store(false, Ordering::Relaxed);
                Ok(())
            }
            Err(error) => {
                // Every ping retries the write, so log only the first failure.
                if !self.is_failing.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        file = FILE,
                        %error,
                        "failed to write the boot history; new and restarted peers are not accepted until a write \
                            succeeds"
                    );
                }
                Err(error)
            }
        }
    }

    /// Handles a peer's permanent rejection of this node's data directory as rolled back, cloned or replaced.
    pub(crate) async fn on_declared_dead(&self, peer: NodeId, reason: &str) {
        tracing::error!(%peer, reason, "a peer permanently rejected this data directory");
        let (on_dead, reason) = (self.on_dead.clone(), reason.to_owned());
        let handled = self.env.blocking.run_io(move || {
            on_dead.run(&reason);
            Ok(())
        });
        if let Err(error) = handled.await {
            tracing::error!(%error, "failed to mark the data directory as dead");
        }
    }
}
