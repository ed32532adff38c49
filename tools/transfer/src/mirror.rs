//! Keeps a copy of a prefix in another cluster. `docs/operations/mirror.md` is its manual.
//!
//! `follow` reads a watch of the source, and `writer` applies its changes in transactions that also update the
//! `marker`, a key in the target that holds the watch's position.
//!
//! Invariants:
//! - Every write is guarded by the marker's version. A delayed request or a paused mirror therefore changes nothing.
//! - [`Status::as_of`] is a time before which every write that the source acknowledged has reached the target.
//!   It is known only while the target is whole.
//! - After a recovery of either cluster or a rollback of the source, the mirror copies nothing until it is reset.
//!
//! After a failure, the mirror rewrites the marker and resumes from it, so an unknown outcome needs no inquiry.

mod findings;
mod follow;
mod inbound;
mod marker;
pub(crate) mod recoveries;
mod writer;

use std::convert::Infallible;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyRange, Revision};
use annulus_runtime::{BootTime, Clock};
use annulus_text::units::counted;
use annulus_types::reserved::LOCAL_PREFIXES;
use bytes::Bytes;
use tokio::sync::watch;

use self::findings::Findings;
pub use self::findings::record_cache;
pub use self::inbound::{Inbound, inbound, limit_warning};
pub(crate) use self::inbound::{incomplete_note, writing_to};
pub(crate) use self::marker::is_local;
use self::marker::{Marker, refusal};
use self::writer::Writer;
use crate::connection::{Connection, check_reports_leases};
use crate::{quotas, standby};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a running mirror checks for a loop, an unfinished copy into the source, and a recovered target.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Ends every error that mentions `--reset`, because the target may have the only copy.
pub const RESET_ADVICE: &str = "If the target may be the better copy, fail over to it, and leave this mirror stopped. \
    Otherwise --reset lets the mirror replace the target's keys; compare the key counts first with --reset --dry-run";

/// The cluster that an error comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Source,
    Target,
}

#[derive(Debug)]
#[non_exhaustive]
pub struct Failure {
    pub side: Side,
    pub cause: Box<Error>,
}

fn at_source(cause: impl Into<Error>) -> Failure {
    Failure { side: Side::Source, cause: Box::new(cause.into()) }
}

fn at_target(cause: impl Into<Error>) -> Failure {
    Failure { side: Side::Target, cause: Box::new(cause.into()) }
}

impl Failure {
    fn is_final(&self) -> bool {
        use ErrorKind as Kind;
        let kind = &self.cause.kind;
        matches!(kind, Kind::BadRequest { .. } | Kind::Forbidden | Kind::Unauthenticated)
            || matches!(kind, Kind::Unimplemented | Kind::HistoryLost | Kind::WrongCluster { .. })
    }
}

#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Status {
    /// Whether the first copy or a resynchronisation is unfinished, here or earlier in a chain. `None` until the
    /// marker has been read.
    pub is_copying: Option<bool>,
    /// The target is at least as recent as the source was at this time.
    pub as_of: Option<BootTime>,
    pub changes: u64,
    pub resyncs: u64,
    /// The failure that is being retried.
    pub problem: Option<String>,
    /// Says that the target has limits on the mirrored keys, or could not be checked for them.
    pub warning: Option<String>,
}

impl Status {
    /// An upper bound on the lag, if one is known.
    #[must_use]
    pub fn lag(&self, clock: &Clock) -> Option<Duration> {
        self.as_of.map(|time| clock.boot().since(time))
    }
}

/// The number of keys under the prefix in each cluster.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KeyCounts {
    pub source: u64,
    pub target: u64,
}

/// The mirrors that write these keys to the source.
#[derive(Debug, Default)]
struct Upstream {
    /// The clusters from which the source gets the keys, and the source itself.
    clusters: Vec<String>,
    /// Whether the source is an unfinished copy.
    is_copying: bool,
}

#[derive(Debug)]
pub struct Mirror {
    source: Client,
    target: Client,
    prefix: Bytes,
    /// Tells this run from others.
    id: u64,
    clock: Clock,
    status: watch::Sender<Status>,
    upstream: watch::Sender<Upstream>,
    findings: watch::Sender<Findings>,
}

impl Mirror {
    /// `id` must be random.
    pub fn new(source: Client, target: Client, prefix: Bytes, id: u64) -> Result<Self, Error> {
        marker::check_prefix(&prefix)?;
        let (status, upstream) = (watch::Sender::default(), watch::Sender::default());
        Ok(Self {
            source,
            target,
            prefix,
            id,
            clock: Clock::real(),
            status,
            upstream,
            findings: watch::Sender::default(),
        })
    }

    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Makes the checks of [`Self::reset`], and counts the keys. It changes nothing.
    pub async fn preview_reset(&self) -> Result<KeyCounts, Failure> {
        self.inspect().await?;
        self.check_source_version().await?;
        let source = self.count_keys(&self.source).await.map_err(at_source)?;
        Ok(KeyCounts { source, target: self.target_keys().await? })
    }

    /// Lets the next run replace the target's keys, and stops a running mirror. Returns the number of those keys.
    pub async fn reset(&self) -> Result<u64, Failure> {
        let (fresh, _) = self.inspect().await?;
        self.check_source_version().await?;
        let keys = self.target_keys().await?;
        self.target.put(marker::key(&self.prefix), fresh.encode()).await.map_err(at_target)?;
        Ok(keys)
    }

    /// Runs until a failure that no retry can mend. It may be dropped at any time.
    pub async fn run(&self) -> Failure {
        let target = self.target_connection();
        let warn = |limits: &quotas::Limits| self.note_limits(limits);
        warn(&quotas::Limits::of_prefix(&target, &self.prefix).await);
        tokio::select! {
            failure = self.keep_mirroring() => failure,
            never = quotas::watch(&target, &self.prefix, warn) => match never {},
        }
    }

    async fn keep_mirroring(&self) -> Failure {
        let mut has_claimed = false;
        loop {
            let Err(failure) = Box::pin(self.attempt(&mut has_claimed)).await;
            if failure.is_final() {
                return failure;
            }
            if matches!(failure.cause.kind, ErrorKind::PreconditionFailed { .. }) {
                // The next attempt finds out what has happened to the marker.
                if !has_claimed {
                    let problem = "another mirror keeps writing; stop it if this lasts".to_owned();
                    self.status.send_modify(|status| status.problem = Some(problem));
                }
                continue;
            }
            let side = if failure.side == Side::Source { "source" } else { "target" };
            let problem = Some(format!("the {side} failed: {}", failure.cause.kind));
            self.status.send_modify(|status| status.problem = problem);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt(&self, has_claimed: &mut bool) -> Result<Infallible, Failure> {
        if !*has_claimed {
            self.check_source_version().await?;
        }
        let (fresh, stored) = self.inspect().await?;
        if let Some((stored, _)) = &stored {
            self.findings.send_modify(|findings| {
                findings.may_differ |= stored.may_differ;
                if !*has_claimed {
                    findings.source_boots.clone_from(&stored.source_boots);
                }
            });
        }
        let key = marker::name(&self.prefix);
        let (marker, version) = match stored {
            None if *has_claimed => return Err(refusal(format!("its key {key} was deleted"))),
            Some((stored, _)) if *has_claimed && stored.owner != self.id => {
                return Err(refusal("another `kvctl mirror` has taken over, or has reset it"));
            }
            Some((stored, version)) if stored.connects_like(&fresh) => {
                (self.resume(stored, version, &fresh).await?, version)
            }
            Some((Marker { source, target, .. }, _)) => {
                return Err(refusal(format!(
                    "its key {key} is that of a mirror from cluster {source} to {target}. {RESET_ADVICE}"
                )));
            }
            None => match self.target_keys().await? {
                0 => (fresh, Revision(0)),
                keys => {
                    return Err(refusal(format!(
                        "it has {} with this prefix, which the copy would replace. {RESET_ADVICE}",
                        counted(keys, "key")
                    )));
                }
            },
        };
        let claimed = marker.clone();
        let mut writer = Writer::claim(self, marker, version).await?;
        *has_claimed = true;
        // This follows the claim, so that no other mirror can have stored later boots.
        if self.is_source_rolled_back().await? {
            writer.marker.is_source_behind = true;
            writer.commit(None).await?;
            return Err(at_source(Error::refused(ErrorKind::HistoryLost)));
        }
        tokio::select! {
            ended = follow::run(self, writer) => ended,
            ended = self.keep_checking(&claimed) => ended,
            failure = self.wait_for_rollback() => Err(failure),
        }
    }

    /// Returns the marker to go on with. If either cluster has lost writes, it notes that in the marker, and fails.
    async fn resume(
        &self,
        stored: Marker,
        version: Revision,
        fresh: &Marker,
    ) -> Result<Marker, Failure> {
        let mut marker = Marker { owner: self.id, ..stored };
        if recoveries::has_risen(marker.target_recoveries, fresh.target_recoveries) {
            if marker.is_listed {
                Writer::claim(self, Marker { is_listed: false, ..marker }, version).await?;
            }
            return Err(refusal(format!(
                "it has been recovered, so it may lack keys. {RESET_ADVICE}"
            )));
        }
        let lost = || at_source(Error::refused(ErrorKind::HistoryLost));
        if marker.is_source_behind {
            return Err(lost());
        }
        if recoveries::has_risen(marker.source_recoveries, fresh.source_recoveries) {
            Writer::claim(self, Marker { is_source_behind: true, ..marker }, version).await?;
            return Err(lost());
        }
        marker.source_recoveries = fresh.source_recoveries;
        marker.target_recoveries = fresh.target_recoveries;
        Ok(marker)
    }

    /// Checks both clusters. Returns the marker of a new mirror, and the stored one with its version.
    async fn inspect(&self) -> Result<(Marker, Option<(Marker, Revision)>), Failure> {
        let source = self.source.routes().await.map_err(at_source)?.cluster.to_string();
        let target = self.target.routes().await.map_err(at_target)?.cluster.to_string();
        if source == target {
            return Err(refusal("it is the source cluster itself; name another one"));
        }
        standby::refuse_writes(&self.target_connection()).await.map_err(at_target)?;
        self.trace_upstream(source.clone(), &target).await?;
        let of_source =
            recoveries::of_source(&self.source, &self.prefix).await.map_err(at_source)?;
        let of_target =
            recoveries::of_target(&self.target, &self.prefix).await.map_err(at_target)?;
        // A running mirror keeps changing the marker, so a takeover must read it last.
        let mut stored = None;
        for (prefix, marker, version) in
            marker::overlapping(&self.target, &self.prefix).await.map_err(at_target)?
        {
            if prefix != self.prefix {
                return Err(refusal(format!(
                    "another mirror writes to some of these keys; to end it, delete the key {} there",
                    marker::name(&prefix)
                )));
            }
            stored = Some((marker, version));
        }
        let fresh = Marker {
            source,
            target,
            upstream: self.upstream.borrow().clusters.clone(),
            owner: self.id,
            source_recoveries: Some(of_source),
            target_recoveries: Some(of_target),
            ..Marker::default()
        };
        Ok((fresh, stored))
    }

    fn target_connection(&self) -> Connection {
        // A target without TLS answers that it has no access control.
        Connection { client: self.target.clone(), timeout: CHECK_INTERVAL, uses_tls: true }
    }

    async fn check_source_version(&self) -> Result<(), Failure> {
        check_reports_leases(&self.source, &self.prefix).await.map_err(at_source)
    }

    async fn trace_upstream(&self, source: String, target: &str) -> Result<(), Failure> {
        let (mut all, mut is_copying) = (vec![source.clone()], false);
        for (prefix, marker, _) in
            marker::overlapping(&self.source, &self.prefix).await.map_err(at_source)?
        {
            if marker.target != source {
                continue;
            }
            if marker.upstream.iter().any(|cluster| cluster == target) {
                let why = format!(
                    "it is a mirror of the target, so this would be a loop; to end that mirror, delete the key {} there",
                    marker::name(&prefix)
                );
                return Err(at_source(Error::bad_request("source", why)));
            }
            is_copying |= !marker.is_whole() || marker.may_differ;
            all.extend(marker.upstream);
        }
        all.sort_unstable();
        all.dedup();
        self.upstream.send_replace(Upstream { clusters: all, is_copying });
        Ok(())
    }

    /// At any time, another mirror can close a loop or start a copy into the source, or the target can be recovered.
    async fn keep_checking(&self, marker: &Marker) -> Result<Infallible, Failure> {
        let mut had_problem = false;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let problem = match self.trace_upstream(marker.source.clone(), &marker.target).await {
                Err(failure) if failure.is_final() => return Err(failure),
                // The watch waits for the source in silence.
                Err(failure) => Some(format!("the source failed: {}", failure.cause.kind)),
                Ok(()) => self
                    .upstream
                    .borrow()
                    .is_copying
                    .then(|| "the source is itself an unfinished copy".to_owned()),
            };
            if std::mem::replace(&mut had_problem, problem.is_some()) || had_problem {
                self.status.send_modify(|status| status.problem = problem);
            }
            // A target that does not answer cannot be shown to be whole.
            let failure: Error = match recoveries::of_target(&self.target, &self.prefix).await {
                Ok(now) if !recoveries::has_risen(marker.target_recoveries, Some(now)) => continue,
                Ok(_) => {
                    self.status.send_modify(|it| (it.is_copying, it.as_of) = (Some(true), None));
                    annulus_types::Error::not_ready("it has been recovered").into()
                }
                Err(error) if error.kind == ErrorKind::Overloaded => continue,
                Err(error) => error,
            };
            // The next attempt examines both clusters.
            return Err(at_target(failure));
        }
    }

    /// The number of keys that a copy would replace.
    async fn target_keys(&self) -> Result<u64, Failure> {
        self.count_keys(&self.target).await.map_err(at_target)
    }

    async fn count_keys(&self, client: &Client) -> Result<u64, Error> {
        let mut keys = client.count(self.range()).await?.count;
        for local in LOCAL_PREFIXES.into_iter().filter(|it| it.starts_with(&self.prefix)) {
            keys = keys.saturating_sub(client.count(KeyRange::prefix(local)).await?.count);
        }
        Ok(keys)
    }

    fn range(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.clone())
    }
}
