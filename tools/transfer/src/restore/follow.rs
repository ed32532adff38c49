//! Keeps a standby: copies the newest backup of a source, and then applies each new step of its log.
//!
//! Invariants:
//! - A cluster becomes a standby only if it has no keys and no limits, and was not promoted.
//! - The follower stops after a recovery of its own cluster, which may have undone a promotion.
//! - The follower never leaves the history of its last state, because the standby may be the better copy.
//! - Steps are never skipped. Beyond a gap or damage, the standby goes on from a later backup.
//!
//! After a failure, the follower rewrites the marker and resumes from it, so an unknown outcome needs no inquiry.

mod polling;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use annulus_client::{Error, ErrorKind, KeyRange, Revision};
use annulus_types::ClusterId;
use annulus_types::reserved::{AUTOSCALER_KEYS, RESTORE_MARKER};
use futures_util::TryStreamExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::polling::{MIN_WAIT, Polling};
use super::full::revision_above;
use super::marker::{Role, StandbyMarker, refusal};
use super::standby::{Standby, is_rolled_back, take_mark};
use crate::backup::catalog::Chain;
use crate::backup::dest::{Dest, damage, is_archived};
use crate::backup::log::{self, Ahead, Mark, time_text};
use crate::backup::manifest::{BackupId, REVISION_JUMP};
use crate::backup::{self, Identities, reader};
use crate::connection::Connection;
use crate::errors::StorageFailure;
use crate::mirror::recoveries;
use crate::quotas;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A log without a step for this long has stopped, so newer backups are applied instead.
pub const QUIET_LOG: Duration = Duration::from_secs(150);
/// Finding damage can mean reading a whole backup, so the next attempt waits twice as long as that took, up to this.
const MAX_DAMAGE_DELAY: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    #[default]
    Starting,
    /// The destination has no backup to begin with.
    Waiting,
    /// A backup is being verified or applied.
    Copying,
    Following,
}

impl Phase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Waiting => "waiting",
            Self::Copying => "copying",
            Self::Following => "following",
        }
    }
}

#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct FollowerStatus {
    pub phase: Phase,
    /// The Unix time of the last state that was applied completely.
    pub as_of_ms: Option<u64>,
    pub steps: u64,
    /// Puts and deletes, including those of copies.
    pub changes: u64,
    /// The number of backups that were applied.
    pub copies: u64,
    /// The failure that is being retried.
    pub problem: Option<String>,
    /// Says that the standby has got limits, or could not be checked for them.
    pub warning: Option<String>,
}

/// Keeps a cluster as a standby.
pub struct Follower<'a> {
    connection: &'a Connection,
    dest: &'a Dest,
    identities: &'a Identities,
    /// A backup of the cluster to follow.
    wanted: Option<&'a str>,
    /// A random id of this process.
    owner: u64,
    status: watch::Sender<FollowerStatus>,
    has_claimed: bool,
    /// Whether the destination is known to hold the source's backups.
    has_seen_source: bool,
    verified: Option<BackupId>,
    /// When the current round began.
    polled_at: Instant,
    polling: Polling,
}

impl<'a> Follower<'a> {
    /// `wanted` is the id or number of any backup of the source. `owner` must be random.
    pub fn new(
        connection: &'a Connection,
        dest: &'a Dest,
        identities: &'a Identities,
        wanted: Option<&'a str>,
        owner: u64,
    ) -> Self {
        let (status, polled_at) = (watch::Sender::default(), Instant::now());
        Self {
            connection,
            dest,
            identities,
            wanted,
            owner,
            status,
            has_claimed: false,
            has_seen_source: false,
            verified: None,
            polled_at,
            polling: Polling::new(polled_at, dest.name.starts_with("s3://")),
        }
    }

    pub fn status(&self) -> watch::Receiver<FollowerStatus> {
        self.status.subscribe()
    }

    /// Runs until a permanent failure. It may be dropped at any time.
    pub async fn run(mut self) -> Error {
        let connection = self.connection;
        let status = self.status.clone();
        let warn = |limits: &quotas::Limits| {
            let warning = limits.copy_warning();
            status.send_modify(|status| {
                status.warning = warning.map(|text| format!("warning: {text}"))
            });
        };
        tokio::select! {
            error = self.keep_following() => error,
            never = quotas::watch(connection, b"", warn) => match never {},
        }
    }

    async fn keep_following(&mut self) -> Error {
        loop {
            let Err(error) = Box::pin(self.attempt()).await;
            if is_final(&error) {
                return error;
            }
            // After a lost fence, the next attempt finds out what has happened to the marker.
            if !matches!(error.kind, ErrorKind::PreconditionFailed { .. }) {
                self.report(Some(match &error.kind {
                    ErrorKind::BadRequest { message, .. } => message.clone(),
                    kind => format!("the cluster failed: {kind}"),
                }));
                let spent = damage(&error).map(|_| self.polled_at.elapsed()).unwrap_or_default();
                let wait = self.polling.wait(Instant::now());
                sleep((spent * 2).clamp(wait, MAX_DAMAGE_DELAY)).await;
            }
        }
    }

    fn report(&self, problem: Option<String>) {
        self.status.send_modify(|status| status.problem = problem);
    }

    fn publish(&self, marker: &StandbyMarker) {
        self.status.send_modify(|status| {
            status.as_of_ms = marker.state.as_ref().map(|state| state.time_ms);
            status.phase = if marker.state.is_some() { Phase::Following } else { Phase::Copying };
        });
    }

    async fn attempt(&mut self) -> Result<Infallible, Error> {
        self.polled_at = Instant::now();
        let (connection, status) = (self.connection, self.status.clone());
        let (marker, version) = Box::pin(self.inspect()).await?;
        let count = move |keys: u64| status.send_modify(|status| status.changes += keys);
        let mut standby = Standby::claim(connection, self.dest, marker, version, &count).await?;
        self.has_claimed = true;
        // Keys may have arrived between the inspection and the claim.
        if !standby.marker.has_begun() && Box::pin(has_keys(connection)).await? {
            standby.end(None).await?;
            return Err(not_empty());
        }
        self.publish(&standby.marker);
        let (mut moved_at, mut checked_at) = (Instant::now(), Instant::now());
        let mut next_poll_at = Instant::now();
        loop {
            if Instant::now() >= next_poll_at {
                self.polled_at = Instant::now();
                let is_quiet = moved_at.elapsed() >= QUIET_LOG;
                let place = standby.marker.state.as_ref().map(Mark::place);
                let copies = self.status.borrow().copies;
                let has_moved = Box::pin(self.advance(&mut standby, is_quiet)).await?;
                if has_moved || is_quiet {
                    moved_at = Instant::now();
                }
                if standby.marker.state.as_ref().map(Mark::place) != place {
                    self.polling.found_changes(self.polled_at);
                }
                // The steps after a backup are applied at once.
                if self.status.borrow().copies == copies {
                    next_poll_at = self.polled_at + self.polling.wait(self.polled_at);
                }
            }
            let has_recovered = checked_at.elapsed() >= CHECK_INTERVAL && {
                checked_at = Instant::now();
                Box::pin(recoveries::of_source(&connection.client, b"")).await?
                    != standby.marker.recoveries
            };
            let current = connection.client.get(RESTORE_MARKER).await?.version;
            if has_recovered || current != standby.version() {
                return Err(Error::refused(ErrorKind::PreconditionFailed {
                    current: Some(current),
                }));
            }
            // The marker is checked between polls too, so that the follower exits soon after a promotion.
            sleep_until(next_poll_at.min(Instant::now() + MIN_WAIT)).await;
        }
    }

    /// Returns the marker to go on with, and the version that it replaces.
    async fn inspect(&self) -> Result<(StandbyMarker, Revision), Error> {
        let connection = self.connection;
        let recoveries = Box::pin(recoveries::of_source(&connection.client, b"")).await?;
        // That backup may have been pruned since the standby began, so only a new standby needs it.
        let wanted = match self.wanted.filter(|_| !self.has_claimed) {
            Some(id) => Box::pin(Chain::find(self.dest, Some(id))).await.map(Some),
            None => Ok(None),
        };
        let wanted = wanted.map(|chain| chain.map(|it| Mark::of(&it.backup).history.cluster));
        // A running follower keeps changing the marker, so a takeover must read it last.
        let role = Box::pin(Role::read(connection)).await?;
        if let Role::Standby(marker, _) = &role {
            marker.check_recoveries(recoveries)?;
        }
        let (marker, version) = match role {
            Role::Promoted(promoted, _) => {
                let advice = "so it is no standby any more; leave this follower stopped";
                return Err(refusal(format!("{}, {advice}", promoted.describe())));
            }
            Role::Restoring => {
                return Err(refusal(
                    "a restore is running or was interrupted, and has taken over the cluster",
                ));
            }
            Role::Ordinary if self.has_claimed => {
                return Err(refusal(
                    "it is no standby any more: its marker was deleted, so it may hold half a transaction; delete \
                     all its keys and follow again, or fail over with `kvctl restore DEST --at latest --force`",
                ));
            }
            Role::Ordinary => (Box::pin(self.first_marker(wanted.clone()?)).await?, Revision(0)),
            Role::Standby(marker, _) if marker.is_promoting => {
                return Err(refusal(
                    "it is being promoted, and that has taken over; if `kvctl restore DEST --promote` was \
                     interrupted, run it again",
                ));
            }
            Role::Standby(marker, _) if self.has_claimed && marker.owner != self.owner => {
                return Err(refusal("another `kvctl restore` has taken over"));
            }
            Role::Standby(marker, version) => (*marker, version),
        };
        if !self.has_claimed {
            let source = marker.source.cluster;
            if matches!(wanted, Ok(Some(wanted)) if wanted != source) {
                return Err(Error::bad_request(
                    "id",
                    format!("this standby follows another cluster, {source}"),
                ));
            }
            let detail = format!("follow=true source={source}");
            connection.client.admin().declare("restore", &detail).await?;
        }
        Ok((StandbyMarker { owner: self.owner, recoveries, ..marker }, version))
    }

    async fn first_marker(&self, wanted: Option<ClusterId>) -> Result<StandbyMarker, Error> {
        let client = &self.connection.client;
        if Box::pin(has_keys(self.connection)).await? {
            return Err(not_empty());
        }
        let source = match wanted {
            Some(cluster) => cluster,
            None => self.only_cluster().await?,
        };
        if source == client.routes().await?.cluster {
            return Err(refusal(format!(
                "the backups in {} are its own; name another cluster",
                self.dest.name
            )));
        }
        if let Some(current) = Box::pin(quotas::read(self.connection)).await? {
            quotas::refuse_limits(&current)?;
        } else {
            let warning = quotas::unknown_warning(quotas::NEEDS_ROLE);
            self.status.send_modify(|status| status.warning = Some(warning));
        }
        let chain = self.newest(source).await?.unlock(self.identities)?;
        // A wrong key fails here, before the cluster is changed.
        reader::configuration(self.dest, &chain).await?;
        // Resuming a copy needs a mark, so nodes without them must show now.
        take_mark(self.connection).await?;
        let floor = revision_above(&chain.backup, &client.count(KeyRange::all()).await?, false)?.0;
        let source = Mark::of(&chain.backup).history;
        Ok(StandbyMarker {
            owner: 0,
            source,
            floor,
            recoveries: 0,
            state: None,
            applying: None,
            is_promoting: false,
        })
    }

    async fn only_cluster(&self) -> Result<ClusterId, Error> {
        let backups = backup::list(self.dest).await?.into_iter().filter_map(|entry| entry.manifest);
        let newest: BTreeMap<_, _> =
            backups.map(|it| (Mark::of(&it).history.cluster, it.id.number)).collect();
        if newest.len() <= 1 {
            return newest.into_keys().next().ok_or_else(|| self.no_backup(""));
        }
        let choices: Vec<_> =
            newest.iter().map(|(cluster, id)| format!("--id {id} for {cluster}")).collect();
        let (name, choices) = (&self.dest.name, choices.join(" or "));
        Err(Error::bad_request(
            "id",
            format!("{name} has backups of several clusters; pass {choices}"),
        ))
    }

    async fn newest(&self, source: ClusterId) -> Result<Chain, Error> {
        let chain = log::newest_backup(self.dest, source).await?;
        chain.ok_or_else(|| self.no_backup(&format!(" of cluster {source}")))
    }

    fn no_backup(&self, whose: &str) -> Error {
        if !self.has_claimed {
            self.status.send_modify(|status| status.phase = Phase::Waiting);
        }
        Error::bad_request("dest", format!("{} has no complete backup{whose} yet", self.dest.name))
    }

    /// Applies whatever is next, and returns whether there was anything.
    async fn advance(&mut self, standby: &mut Standby<'_>, is_quiet: bool) -> Result<bool, Error> {
        let Some(state) = standby.marker.state.clone() else {
            let chain = self.newest(standby.marker.source.cluster).await?;
            return Box::pin(self.copy(standby, chain)).await.map(|()| true);
        };
        let Ahead { steps, beyond, .. } = self.poll(&state).await?;
        let obstacle = match Box::pin(self.apply(standby, &steps)).await {
            Ok(()) if !steps.is_empty() => {
                self.has_seen_source = true;
                return Ok(true);
            }
            Ok(()) => match beyond {
                Some(end)
                    if end.history != state.history
                        || end.place - state.place() >= REVISION_JUMP.into() =>
                {
                    return Err(diverged("the source was restored or recovered", &state));
                }
                Some(_) => Some(Error::bad_request(
                    "dest",
                    format!(
                        "the log has no step after {}, and no later backup has finished",
                        time_text(state.time_ms)
                    ),
                )),
                // A problem ends only once the destination has been seen to hold the source's backups.
                None if is_quiet
                    || !self.has_seen_source
                    || self.status.borrow().problem.is_some() =>
                {
                    None
                }
                None => return Ok(false),
            },
            Err(error) if damage(&error).is_some() => Some(error),
            Err(error) => return Err(error),
        };
        let state = standby.marker.state.clone().unwrap_or(state);
        let chain = self.newest(state.history.cluster).await?;
        let mark = Mark::of(&chain.backup);
        if mark.moment().state() > state.moment().state() {
            if let Err(why) = mark.continues(&state) {
                return Err(diverged(
                    &format!("the source was restored or recovered ({why})"),
                    &state,
                ));
            }
            if obstacle.is_some() || is_quiet {
                return Box::pin(self.copy(standby, chain)).await.map(|()| true);
            }
        }
        obstacle.map_or(Ok(()), Err)?;
        self.has_seen_source = true;
        let has_ended = is_rolled_back(self.dest, state.history).await?;
        let problem = "the source was rolled back, so this log has ended; promote the standby if it is the better \
                       copy, and otherwise delete all its keys and follow the source's new destination";
        self.report(has_ended.then(|| problem.to_owned()));
        Ok(false)
    }

    /// The destination retries in silence for a minute, so a slow answer is reported here.
    async fn poll(&self, state: &Mark) -> Result<Ahead, Error> {
        let moment = state.moment();
        let mut listing = Box::pin(log::steps_after(self.dest, &moment));
        if let Ok(ahead) = timeout(self.connection.timeout, &mut listing).await {
            return ahead;
        }
        self.report(Some(format!("{} does not answer", self.dest.name)));
        listing.await
    }

    async fn apply(
        &self,
        standby: &mut Standby<'_>,
        mut steps: &[log::StepId],
    ) -> Result<(), Error> {
        while !steps.is_empty() {
            let before = steps.len();
            let applied = standby.apply_some(&mut steps, self.identities).await;
            if steps.len() < before {
                self.status.send_modify(|status| status.steps += (before - steps.len()) as u64);
                self.publish(&standby.marker);
                self.report(None);
            }
            applied?;
        }
        Ok(())
    }

    async fn copy(&mut self, standby: &mut Standby<'_>, chain: Chain) -> Result<(), Error> {
        let chain = chain.unlock(self.identities)?;
        self.status.send_modify(|status| status.phase = Phase::Copying);
        if self.verified.as_ref() != Some(&chain.backup.id) {
            reader::verify_records(self.dest, &chain).await?;
            self.verified = Some(chain.backup.id.clone());
        }
        self.report(None);
        let moment = Mark::of(&chain.backup).moment();
        let ahead = Box::pin(log::steps_after(self.dest, &moment)).await?;
        standby.copy(&chain, &ahead.steps).await?;
        self.status.send_modify(|status| status.copies += 1);
        self.publish(&standby.marker);
        Ok(())
    }
}

/// Whether the cluster has a key that a copy would delete, or that a mirror owns.
async fn has_keys(connection: &Connection) -> Result<bool, Error> {
    let mut entries = connection.client.scan(KeyRange::all()).unordered().keys_only().stream();
    while let Some(entry) = entries.try_next().await? {
        if entry.key != RESTORE_MARKER && !entry.key.starts_with(AUTOSCALER_KEYS) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn not_empty() -> Error {
    refusal(
        "it has keys, and is no standby; check --endpoints, because only an empty cluster can become one",
    )
}

fn diverged(why: &str, state: &Mark) -> Error {
    let time = time_text(state.time_ms);
    refusal(format!(
        "{why}, so the standby stays at the state of {time}; if that is the better copy, use --promote --at {time}, \
         and otherwise delete all its keys and follow again"
    ))
}

/// Problems of the destination can pass or be repaired, and so can outages of the cluster.
fn is_final(error: &Error) -> bool {
    match &error.kind {
        ErrorKind::BadRequest { field, .. } => {
            let is_storage = StorageFailure::of(error).is_some() || is_archived(error);
            !is_storage && damage(error).is_none() && field != "dest"
        }
        ErrorKind::Forbidden
        | ErrorKind::Unauthenticated
        | ErrorKind::Unimplemented
        | ErrorKind::WrongCluster { .. } => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outages_and_damage_are_retried_but_refusals_are_not() {
        for error in [
            StorageFailure::Unavailable.error("s3"),
            StorageFailure::Denied.error("s3"),
            Error::bad_request("file", "is missing"),
            Error::unknown(ErrorKind::OutcomeUnknown),
            Error::refused(ErrorKind::DiskFull),
        ] {
            assert!(!is_final(&error), "{error}");
        }
        for error in
            [not_empty(), Error::bad_request("identity", ""), Error::refused(ErrorKind::Forbidden)]
        {
            assert!(is_final(&error), "{error}");
        }
    }
}
