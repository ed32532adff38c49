//! Acts on corruption while the node runs (E7): distrusts the replicas in a hole, exits so that the next start can mend
//! the table, and deletes the corrupt files that earlier starts have set aside. It also acts on [`panics`].
//!
//! # Invariants
//!
//! - The node exits to mend a table only if every group in which it votes has a leader, and an intact majority without
//!   it. Nodes with corrupt tables take turns. Until then its distrusted replicas keep voting.
//! - A corrupt copy is deleted once all replicas of the node work. If the disk is too full to rebuild them, it is
//!   deleted once a majority of each affected group agrees on a digest.
//!
//! The cluster is queried only while one of these decisions is pending.

mod panics;

use std::sync::Arc;
use std::time::Duration;

use annulus_health::Cluster;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_runtime::blocking::in_place;
use annulus_types::GroupId;
use tokio::time::{sleep, timeout};

use crate::data_dir::corruption::CorruptionLog;
use crate::local::Local;
use crate::report::monitor::{Assessment, Monitor};
use crate::space;
use crate::store::Store;
use crate::view::ClusterView;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between two queries of the cluster. A decision needs two in a row that allow it.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces `QUERY_INTERVAL` while a copy is still needed, which may last for days.
const COPY_INTERVAL: Duration = Duration::from_secs(5);
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(800);
const DIGEST_TIMEOUT: Duration = Duration::from_secs(60 * 60);

pub(crate) struct Containment {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) store: Store,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) log: Arc<CorruptionLog>,
}

impl Containment {
    /// Never returns.
    pub(crate) async fn run(self) {
        tokio::join!(
            self.watch(),
            self.exit_to_mend(),
            self.exit_after_panic(),
            self.delete_copies()
        );
    }

    async fn watch(&self) {
        let mut ticker = self.local.env.clock.interval(CHECK_INTERVAL);
        loop {
            ticker.tick().await;
            if let Some(host) = self.view.host() {
                self.check(&host);
            }
        }
    }

    /// Distrusts the replicas in holes, and records all corruption that the node knows of.
    fn check(&self, host: &Host) {
        let record = |place: &str, groups: &[GroupId], awaits_restart| {
            in_place(|| self.log.record(place, groups, awaits_restart));
        };
        let groups = host.groups();
        for damage in self.store.engine.damage() {
            let (place, mut affected) = (damage.file.display().to_string(), Vec::new());
            for group in groups.iter().filter(|it| self.store.shards.is_affected(&damage, it.id()))
            {
                group.distrust(&format!("{place} is corrupt"));
                affected.push(group.id());
            }
            record(&place, &affected, true);
        }
        let in_log = |file: &str| self.local.options.data_dir.join("log").join(file);
        if let Some(file) = host.wal().corrupt_file() {
            record(&in_log(&file).display().to_string(), &[], false);
        }
        for stream in host.wal().streams() {
            if let Some(damage) = host.wal().damage(stream) {
                record(&in_log(&damage.file).display().to_string(), &[stream.group], false);
            }
        }
        let history = self.log.recent();
        for group in groups.iter().filter(|group| group.distrusted().is_some()) {
            if !history.iter().any(|it| it.awaits_restart && it.groups.contains(&group.id().0)) {
                record(&format!("replica {}", group.replica()), &[group.id()], false);
            }
        }
        if !history.is_empty() || !self.log.copies().is_empty() {
            in_place(|| self.log.refresh());
        }
    }

    async fn exit_to_mend(&self) {
        let mut was_allowed = false;
        loop {
            sleep(QUERY_INTERVAL).await;
            let is_allowed = self.log.recent().iter().any(|it| it.awaits_restart)
                && Box::pin(self.monitor.assess())
                    .await
                    .is_some_and(|it| it.next_to_restart == Some(self.local.info.id.0));
            if is_allowed && was_allowed {
                let reason = "a table of the engine is corrupt, and the next start will mend it";
                return self.exit(reason).await;
            }
            was_allowed = is_allowed;
        }
    }

    async fn exit(&self, reason: &str) {
        if let Some(host) = self.view.host() {
            Box::pin(host.transfer_leaderships(self.view.with_latency(TRANSFER_TIMEOUT))).await;
        }
        tracing::error!("exiting: {reason}");
        self.local.env.tasks.request_stop(reason);
    }

    async fn delete_copies(&self) {
        let mut were_unneeded = false;
        while !self.log.copies().is_empty() {
            sleep(if were_unneeded { QUERY_INTERVAL } else { COPY_INTERVAL }).await;
            let are_unneeded = match Box::pin(self.monitor.assess()).await {
                Some(assessment) => Box::pin(self.are_copies_unneeded(&assessment)).await,
                None => false,
            };
            if are_unneeded && were_unneeded {
                let log = Arc::clone(&self.log);
                let deleted = self.local.env.blocking.run_io(move || log.delete_copies()).await;
                if let Err(error) = deleted {
                    return tracing::warn!(%error, "failed to delete a corrupt copy");
                }
            }
            were_unneeded = are_unneeded;
        }
    }

    async fn are_copies_unneeded(&self, Assessment { sample, .. }: &Assessment) -> bool {
        let own = self.local.info.id;
        let (Ok(cluster), Some(disk)) = (Cluster::new(&sample.status), sample.measured(own.0))
        else {
            return false;
        };
        let Some(unrepaired) = cluster.unrepaired_groups(own.0) else { return false };
        let bytes: u64 = disk.damaged_copies.iter().map(|copy| copy.bytes).sum();
        let reserve = space::reserve(&self.local.options).on(disk.disk_total_bytes);
        if !unrepaired.is_empty() && disk.disk_free_bytes >= bytes + reserve.tight() {
            return false;
        }
        for group in unrepaired {
            let agrees = timeout(DIGEST_TIMEOUT, Box::pin(self.majority_agrees(group))).await;
            if agrees != Ok(Some(true)) {
                return false;
            }
        }
        true
    }

    async fn majority_agrees(&self, group: u64) -> Option<bool> {
        let mut admin = self.view.connect_admin(self.local.info.id).await?;
        let reply = admin.verify(v1::VerifyRequest { header: None, group }).await.ok()?;
        let others = reply.into_inner().others;
        let equal = others.iter().filter(|it| it.verdict() == v1::Verdict::Equal).count();
        Some(2 * (equal + 1) > others.len() + 1)
    }
}
