//! The inputs that all steps of a restore share: the options, the chosen backup and the cluster.

use annulus_client::{Error, ErrorKind, KeyRange};
use annulus_runtime::Clock;
use bytes::Bytes;

use super::choice::{self, Candidate};
use crate::backup::catalog::Chain;
use crate::backup::dest::Dest;
use crate::backup::log::{Mark, StepId, steps_after, time_text};
use crate::connection::Connection;
use crate::errors::nothing_applied;

/// The default restores all keys into an empty cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    pub keys: Keys,
    /// With [`Keys::All`], deletes the cluster's keys first. Otherwise overwrites the keys that differ.
    pub force: bool,
    /// Lets `force` delete keys even if the cluster had none when the plan was made.
    pub preapproved: bool,
    /// Also restores users, roles and API tokens. Applies to [`Keys::All`] and [`Keys::None`].
    pub access: bool,
    /// Like `access`, for the quotas, and the settings except `paused`, the replication factor and leader zones.
    pub settings: bool,
    /// Checks everything, but changes nothing.
    pub dry_run: bool,
}

/// The keys to restore.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Keys {
    /// Makes the cluster equal to the backup. No other client may write meanwhile.
    #[default]
    All,
    /// Creates the keys that a live cluster lacks, and deletes none.
    Missing,
    /// Like `Missing`, for one prefix. See [`Keys::prefix`].
    #[non_exhaustive]
    Prefix { range: KeyRange, text: String },
    /// Leaves the keys alone.
    None,
}

impl Options {
    pub(super) fn check(&self) -> Result<(), Error> {
        let is_partial = matches!(self.keys, Keys::Missing | Keys::Prefix { .. });
        if is_partial && (self.access || self.settings) {
            let remedy = "restore the access policy and the settings with all keys or with none";
            return Err(Error::bad_request("keys", remedy));
        }
        Ok(())
    }
}

impl Keys {
    /// Rejects an empty prefix, which is usually an unset shell variable. `text` stands for the prefix in messages.
    pub fn prefix(prefix: Bytes, text: &str) -> Result<Self, Error> {
        let range = KeyRange::prefix(prefix);
        if range.is_all() {
            return Err(Error::bad_request("prefix", "is empty; pass --missing for all keys"));
        }
        range.check()?;
        Ok(Self::Prefix { range, text: text.to_owned() })
    }
}

/// The chosen backup and the cluster that it is restored into.
pub struct Job<'a> {
    pub connection: &'a Connection,
    pub options: &'a Options,
    /// The cluster's id, as a manifest has it.
    pub cluster: String,
    pub dest: &'a Dest,
    pub chain: Chain,
    /// The backup's id, age, cluster and key count.
    pub description: String,
    /// Whether the restore is to a moment of the log.
    pub is_to_moment: bool,
}

impl<'a> Job<'a> {
    pub async fn open(
        connection: &'a Connection,
        dest: &'a Dest,
        chain: Chain,
        options: &'a Options,
        notes: &mut Vec<String>,
    ) -> Result<Self, Error> {
        let cluster = connection.client.routes().await?.cluster.to_string();
        let (chosen, now_ms) = (Candidate::of(&chain.backup), Clock::real().wall_ms());
        if !chain.is_named {
            let earlier = choice::others(dest, |id| *id < chosen.id).await?;
            let no_keys = matches!(options.keys, Keys::None);
            notes.extend(choice::check(&chosen, &earlier, &cluster, no_keys, now_ms)?);
            notes.extend(earlier.clusters_warning(&chosen, &cluster, now_ms));
        }
        let description = format!("backup {} ({})", chosen.id, chosen.facts(&cluster, now_ms));
        Ok(Self { connection, options, cluster, dest, chain, description, is_to_moment: false })
    }

    /// Fails or warns if the destination has other clusters than the one that can be restored to `moment_ms`.
    pub async fn check_cluster_at(&self, moment_ms: u64) -> Result<Option<String>, Error> {
        let chosen = Candidate::of(&self.chain.backup);
        let others = choice::others(self.dest, |id| *id != chosen.id).await?;
        choice::check_moment(&chosen, moment_ms, &others, &self.cluster, Clock::real().wall_ms())
    }

    /// The newest time of the log, if it has writes that the backup lacks.
    pub async fn later_log_time(&self) -> Result<Option<String>, Error> {
        let base = Mark::of(&self.chain.backup).moment();
        let ahead = Box::pin(steps_after(self.dest, &base)).await?;
        let end = ahead.beyond.or_else(|| ahead.steps.last().map(StepId::moment));
        Ok(end.filter(|end| end.state() > base.state()).map(|end| time_text(end.time_ms)))
    }

    /// Declares the restore to the audit log, and runs the `work` that changes the cluster until it ends or is
    /// cancelled.
    pub async fn change<T>(
        &self,
        remedy: &str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let Options { keys, force, access, settings, .. } = self.options;
        let (missing, no_keys) = (matches!(keys, Keys::Missing), matches!(keys, Keys::None));
        let prefix = if let Keys::Prefix { text, .. } = keys { vec![text] } else { Vec::new() };
        let detail = format!(
            "force={force} missing={missing} access={access} settings={settings} no_keys={no_keys} {}, \
                prefix={prefix:?}",
            self.description
        );
        change(self.connection, self.dest, &detail, remedy, work).await
    }
}

/// Like [`Job::change`]. `detail` is for the audit log.
pub async fn change<T>(
    connection: &Connection,
    dest: &Dest,
    detail: &str,
    remedy: &str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    connection.client.admin().declare("restore", detail).await.map_err(nothing_applied)?;
    dest.be_patient();
    tokio::select! {
        () = dest.observer().cancelled() => {
            let reason = format!("the restore was interrupted and is incomplete; {remedy}");
            Err(Error::unknown(ErrorKind::NotReady { reason }))
        }
        done = work => done,
    }
}
