//! Notices two events that a watch does not report: a rollback of the source's disks after which the revisions have
//! overtaken the mirror's position, and a cache in the target.
//!
//! Invariant: the known boots are replaced only by ones that have passed the check.

use annulus_client::{Error, ErrorKind};
use annulus_proto::v1::Quota;

use super::{CHECK_INTERVAL, Failure, Mirror, at_source, marker};
use crate::backup::boots::{self, NodeBoots};
use crate::connection::{Connection, may_read};
use crate::quotas::Limits;

/// The results of the periodic checks, which every commit stores in the marker.
#[derive(Debug, Default)]
pub struct Findings {
    pub source_boots: Vec<NodeBoots>,
    pub may_differ: bool,
}

impl Mirror {
    /// Whether the source has lost its state of the last check. It cannot tell without read access to all keys.
    pub(super) async fn is_source_rolled_back(&self) -> Result<bool, Failure> {
        let source =
            Connection { client: self.source.clone(), timeout: CHECK_INTERVAL, uses_tls: true };
        let caller = Box::pin(source.caller()).await;
        if caller.is_some_and(|caller| caller.enabled && !may_read(&caller.grants, b"")) {
            return Ok(false);
        }
        let nodes = Box::pin(self.source.marks().boots()).await.map_err(at_source)?;
        if boots::have_lost(&nodes, &self.findings.borrow().source_boots) {
            return Ok(true);
        }
        if !nodes.is_empty() {
            self.findings.send_modify(|findings| findings.source_boots = boots::current(&nodes));
        }
        Ok(false)
    }

    /// Returns a failure once the source is rolled back, so that the next attempt records that and stops.
    pub(super) async fn wait_for_rollback(&self) -> Failure {
        let mut checked_changes = self.status.borrow().changes;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let changes = self.status.borrow().changes;
            match self.is_source_rolled_back().await {
                Ok(true) => break,
                Ok(false) => checked_changes = changes,
                // The other checks report an outage.
                Err(_) => {}
            }
        }
        // The watch reconnects by itself, so changes since the last check may be of the new history.
        let has_copied = self.status.borrow().changes != checked_changes;
        self.findings.send_modify(|findings| findings.may_differ |= has_copied);
        at_source(annulus_types::Error::not_ready("it has been rolled back"))
    }

    /// Updates the warning. Evicted keys stay missing, so it outlasts the cache.
    pub(super) fn note_limits(&self, limits: &Limits) {
        self.findings.send_modify(|findings| findings.may_differ |= limits.caches().is_some());
        let mut warnings = Vec::from_iter(limits.copy_warning());
        if self.findings.borrow().may_differ {
            warnings.push(
                "the copy may lack evicted keys until the mirror is reset without a cache"
                    .to_owned(),
            );
        }
        let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        self.status.send_modify(|status| status.warning = warning);
    }
}

/// Records the cache `quota` in the markers of the mirrors that write to it, because a stopped mirror would miss it.
pub async fn record_cache(connection: &Connection, quota: &Quota) -> Result<(), Error> {
    let client = &connection.client;
    for (prefix, mut stored, version) in marker::overlapping(client, &quota.prefix).await? {
        if stored.may_differ {
            continue;
        }
        stored.may_differ = true;
        // A conflict means that the mirror is running, and finds the cache by itself.
        if let Err(error) = client.cas(marker::key(&prefix), Some(version), stored.encode()).await
            && !matches!(error.kind, ErrorKind::PreconditionFailed { .. })
        {
            return Err(error);
        }
    }
    Ok(())
}
