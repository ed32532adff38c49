//! Decides whether a node switches to the files on disk.
//!
//! The files are applied as one set, so a half-finished rotation changes nothing. Polling their contents also notices
//! replaced symbolic links, which is how Kubernetes updates a secret. Rejected files are checked again at every poll,
//! because time alone can make them valid.
//!
//! The removal of a CA always applies, even if other nodes still use it. Otherwise, the holder of a leaked key could
//! keep it trusted, and nodes that get a new CA and certificate in one step would wait for each other.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Shared;
use super::loaded::{Files, Loaded};
use crate::error::TlsError;

/// Files on disk that a node refuses to reload, so that it still uses earlier ones.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RejectedFiles {
    /// Names the file and its problem.
    pub reason: String,
    /// Whether the node could not start with them. Otherwise it would, but some clients or nodes would refuse it.
    pub blocks_start: bool,
}

impl Shared {
    /// With `must_settle`, acts only on files that are the same as at the previous call. A file that is being written
    /// can be valid and yet lack a CA.
    pub(super) fn reload(&self, must_settle: bool) {
        let mut last_read = self.last_read.lock();
        let files = Files::read(&*self.disk, &self.options);
        let has_settled = last_read.replace(files.clone()).as_ref() == Some(&files);
        if must_settle && !has_settled {
            return;
        }
        let rejected = self.apply(files).err().map(Arc::new);
        let previous = self.rejected.swap(rejected.clone());
        if let Some(rejected) = rejected.filter(|new| Some(new) != previous.as_ref()) {
            let error = &rejected.reason;
            tracing::warn!(%error, "cannot reload the TLS files; the previous ones stay in use");
        }
    }

    fn apply(&self, files: Result<Files, TlsError>) -> Result<(), RejectedFiles> {
        let unusable = |error: TlsError| RejectedFiles { reason: error.0, blocks_start: true };
        let (files, old) = (files.map_err(unusable)?, self.loaded.load_full());
        if files == old.files {
            return Ok(());
        }
        let new = Loaded::new(files, &self.options, &self.clock).map_err(unusable)?;
        let (hosts, now_ms) = (Some(&self.options.hosts[..]), self.clock.wall_ms());
        // Any usable certificate is better than one that every node refuses.
        if old.accepts_as_node(&old, now_ms) {
            let known = old.chain.flaws(hosts, now_ms);
            let mut flaws = new.chain.flaws(hosts, now_ms).into_iter();
            if let Some((_, error)) = flaws.find(|new| known.iter().all(|old| old.0 != new.0)) {
                return Err(RejectedFiles { reason: error.0, blocks_start: false });
            }
            if !new.accepts_as_node(&old, now_ms) {
                tracing::warn!(
                    "the new CA file does not trust this node's previous certificate; nodes that still have one from \
                        that CA cannot connect to this node"
                );
            }
        }
        self.loaded.store(Arc::new(new));
        self.generation.fetch_add(1, Ordering::Release);
        tracing::info!("reloaded the TLS files");
        Ok(())
    }
}
