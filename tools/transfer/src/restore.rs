//! Loads a backup with ordinary writes, so the number of nodes and shards may differ.
//!
//! `choice` checks that the latest backup is the one that the user means. `full` replaces all keys, and `prefix` puts
//! some back into a live cluster. `setup` restores the access policy and the settings. `point` continues a full restore
//! with steps of the log, which `replay` reads. `state` merges a backup and steps for `prefix`.
//!
//! A standby is a restore that has not finished. `follow` keeps one and `promote` ends it. Both write through
//! `standby`, and have their own invariants.
//!
//! Invariants:
//! - The cluster is not changed until the backup has been verified, and the cluster is known to accept the restore.
//! - Keys are deleted or overwritten only with [`Options::force`].
//! - The access policy is restored before the keys that it protects, and the `quotas` after them.
//! - The keys of a mirror, of the autoscaler and of a promotion are never restored.
//!
//! A failure or a cancellation after the first change has an unknown outcome. The restore can then be run again.

mod access;
mod choice;
mod follow;
mod full;
mod job;
mod marker;
mod pace;
mod point;
mod prefix;
mod promote;
mod quotas;
mod replay;
mod setup;
mod standby;
mod state;
mod time;

use annulus_client::{Error, KeyRange};
use annulus_text::units::counted;
use tokio::time::timeout;

use self::choice::keys_text;
pub use self::follow::{Follower, FollowerStatus, Phase};
use self::full::Target;
use self::job::Job;
pub use self::job::{Keys, Options};
use self::point::Tail;
pub use self::point::{Replayed, RestorePoint};
use self::prefix::Comparison;
pub use self::prefix::Counts;
pub use self::promote::{Promotion, PromotionReport};
use self::setup::Setup;
pub use self::time::parse_when;
use crate::backup::catalog::Chain;
use crate::backup::dest::Dest;
use crate::backup::log::{Path, StepId, time_text};
use crate::backup::manifest::Summary;
use crate::backup::reader;
use crate::connection::Connection;
use crate::errors::{nothing_applied, partly_applied};
use crate::mirror::writing_to;
use crate::quotas::Limits;

/// A mirror only reads its source, so the cluster cannot tell whether it has one.
const MIRROR_WARNING: &str = "warning: if a mirror reads this cluster, it replaces its copy with the restored keys; \
    stop it first if that copy may be newer than the backup";
const TARGET_WARNING: &str = "warning: a mirror writes to these keys and will not notice the restore, so its copy \
    will differ from its source; fail over first, or reset the mirror afterwards, which undoes the restore";
const STANDBY_WARNING: &str = "warning: this cluster is a standby, which the restore destroys; stop its follower \
    first, or use --promote instead to keep its keys";
const UNLISTED_LOG_NOTE: &str =
    "note: the log could not be listed, so it may have later writes than this backup";

/// A restore that the cluster is known to accept.
#[non_exhaustive]
pub struct Plan<'a> {
    /// Says what [`Self::run`] does, as in `delete all 7 keys and restore backup ...`.
    pub change: String,
    /// Whether the restore may replace keys, the access policy or settings, so that a user should confirm it.
    pub needs_consent: bool,
    /// Lines for the user to read first. Each starts with `note:` or `warning:`.
    pub notes: Vec<String>,
    job: Job<'a>,
    work: Work,
    /// The backup and steps that lead to the moment, in a restore to one.
    path: Option<Path>,
}

enum Work {
    Full(Target, Setup),
    Prefix(Box<Comparison>, Limits),
    Setup(Setup),
}

/// The result of a restore, or the expected result after a dry run.
#[derive(Debug)]
#[non_exhaustive]
pub struct Report {
    pub backup: Summary,
    /// The backup's id, age, cluster and key count.
    pub description: String,
    /// Describes the changes to the access policy and the settings.
    pub steps: Vec<String>,
    /// Present with [`Keys::Missing`] and [`Keys::Prefix`].
    pub counts: Option<Counts>,
    /// The backup's keys that belong to a mirror, the autoscaler or a promotion. A dry run with [`Keys::All`] does not
    /// count them.
    pub left_out: u64,
    /// Present after [`Plan::at`].
    pub replayed: Option<Replayed>,
    /// Names a cache that was set on the keys of a partial restore while it ran.
    pub warning: Option<String>,
}

impl<'a> Plan<'a> {
    /// Inspects the cluster, and changes nothing. An encrypted `chain` needs [`Chain::unlock`] first.
    pub async fn new(
        connection: &'a Connection,
        dest: &'a Dest,
        chain: Chain,
        options: &'a Options,
    ) -> Result<Self, Error> {
        options.check()?;
        let mut notes = chain.warnings();
        let opened = Box::pin(Job::open(connection, dest, chain, options, &mut notes)).await;
        let job = opened.map_err(nothing_applied)?;
        let mut has_later_log = false;
        if !job.chain.is_named && !matches!(options.keys, Keys::None) {
            match timeout(connection.timeout, Box::pin(job.later_log_time())).await {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(time))) => {
                    has_later_log = true;
                    notes.push(format!(
                        "note: the log has later writes than this backup, up to {time}; restore with \
                         --at latest, which gets them or names the nearest time that works"
                    ));
                }
                _ => notes.push(UNLISTED_LOG_NOTE.to_owned()),
            }
        }
        match &options.keys {
            Keys::All => Box::pin(Self::full(job, notes)).await,
            Keys::Missing | Keys::Prefix { .. } => {
                Box::pin(Self::prefix(job, notes, &[], has_later_log)).await
            }
            Keys::None => {
                let setup = Setup::plan(&job, &mut notes).await?;
                let change = format!("restore no keys of {}{}", job.description, setup.text());
                Ok(Self {
                    change,
                    needs_consent: true,
                    notes,
                    job,
                    work: Work::Setup(setup),
                    path: None,
                })
            }
        }
    }

    /// Like [`Self::new`], for the state at a moment. It rejects [`Keys::None`].
    pub async fn at(
        connection: &'a Connection,
        dest: &'a Dest,
        point: RestorePoint,
        options: &'a Options,
    ) -> Result<Self, Error> {
        options.check()?;
        if matches!(options.keys, Keys::None) {
            return Err(Error::bad_request(
                "at",
                "applies only to keys; choose a backup with --id",
            ));
        }
        let RestorePoint { chain, path, is_named } = point;
        let mut notes: Vec<_> = path.warnings.iter().map(|it| format!("warning: {it}")).collect();
        let opened = Box::pin(Job::open(connection, dest, chain, options, &mut notes)).await;
        let mut job = opened.map_err(nothing_applied)?;
        if !is_named {
            notes.extend(Box::pin(job.check_cluster_at(path.moment.time_ms)).await?);
        }
        let (time, steps) =
            (time_text(path.moment.time_ms), counted(path.steps.len() as u64, "step"));
        job.description = format!("the state of {time} from {} and {steps}", job.description);
        job.is_to_moment = true;
        let plan = match options.keys {
            Keys::All => Box::pin(Self::full(job, notes)).await?,
            _ => Box::pin(Self::prefix(job, notes, &path.steps, false)).await?,
        };
        Ok(Self { path: Some(path), ..plan })
    }

    /// Leaves the verification, which can take long, until after a refusal or a prompt.
    async fn full(job: Job<'a>, mut notes: Vec<String>) -> Result<Self, Error> {
        let target = Target::inspect(&job, job.options.force).await?;
        target.check(&job).await?;
        notes.extend(quotas::check_target(&job).await?);
        if target.is_standby {
            notes.push(STANDBY_WARNING.to_owned());
        } else if target.has_marker() {
            let note = "note: this takes over from a restore that is running or was interrupted";
            notes.push(note.to_owned());
        }
        let setup = Setup::plan(&job, &mut notes).await?;
        let keys = target.keys();
        if keys > 0 {
            notes.push(MIRROR_WARNING.to_owned());
        }
        let whose = if target.is_standby { " of this standby" } else { "" };
        let delete = (keys > 0).then(|| format!("delete all {}{whose} and ", keys_text(keys)));
        let change =
            format!("{}restore {}{}", delete.unwrap_or_default(), job.description, setup.text());
        let needs_consent = keys > 0 || job.options.access || job.options.settings;
        Ok(Self { change, needs_consent, notes, job, work: Work::Full(target, setup), path: None })
    }

    async fn prefix(
        job: Job<'a>,
        mut notes: Vec<String>,
        steps: &[StepId],
        has_later_log: bool,
    ) -> Result<Self, Error> {
        let (range, text) = match &job.options.keys {
            Keys::Prefix { range, text } => (range.clone(), text.as_str()),
            _ => (KeyRange::all(), ""),
        };
        let prefix = range.key_prefix().clone();
        let comparison = Comparison::read(&job, range, text, steps, has_later_log).await?;
        let Counts { restored, overwritten, .. } = comparison.counts;
        if restored + overwritten > 0 && !writing_to(job.connection, &prefix).await.is_empty() {
            notes.push(TARGET_WARNING.to_owned());
        }
        let mut limits = Limits::default();
        if restored + overwritten > 0 {
            limits = Limits::of_prefix(job.connection, &prefix).await;
            notes.extend(limits.warning().map(|text| format!("warning: {text}")));
        }
        if overwritten > 0 {
            notes.push(MIRROR_WARNING.to_owned());
        }
        let change = format!(
            "create {} and overwrite {overwritten} with prefix {text:?} from {}",
            keys_text(restored),
            job.description
        );
        let needs_consent = job.options.force;
        let work = Work::Prefix(Box::new(comparison), limits);
        Ok(Self { change, needs_consent, notes, job, work, path: None })
    }

    /// Restores the backup. A dry run only completes its verification.
    pub async fn run(self) -> Result<Report, Error> {
        let job = self.job;
        let mut replayed = self.path.as_ref().map(|path| Replayed {
            moment_ms: path.moment.time_ms,
            steps: path.steps.len() as u64,
            changes: 0,
        });
        let mut warning = None;
        let (steps, counts, left_out) = match self.work {
            Work::Full(target, setup) => {
                let steps = self.path.as_ref().map_or(&[][..], |path| &path.steps);
                let (left_out, changes) =
                    Box::pin(replace_all(&job, target, &setup, steps)).await?;
                replayed = replayed.map(|replayed| Replayed { changes, ..replayed });
                (setup.steps(), None, left_out)
            }
            Work::Prefix(comparison, limits) => {
                let left_out = comparison.left_out;
                let counts = Box::pin(comparison.apply(&job)).await?;
                if !job.options.dry_run {
                    warning = limits.late_warning(job.connection).await;
                }
                (Vec::new(), Some(counts), left_out)
            }
            Work::Setup(setup) => {
                if !job.options.dry_run {
                    let work = async {
                        setup.apply(&job).await?;
                        setup.apply_quotas(&job).await
                    };
                    job.change("run it again", Box::pin(work)).await?;
                }
                (setup.steps(), None, 0)
            }
        };
        Ok(Report {
            backup: job.chain.summary(),
            description: job.description,
            steps,
            counts,
            left_out,
            replayed,
            warning,
        })
    }
}

/// Returns the number of keys left out, and that of the writes from `steps`.
async fn replace_all(
    job: &Job<'_>,
    before: Target,
    setup: &Setup,
    steps: &[StepId],
) -> Result<(u64, u64), Error> {
    reader::verify_records(job.dest, &job.chain).await?;
    let tail = Box::pin(Tail::verify(job, steps)).await?;
    if job.options.dry_run {
        return Ok((0, 0));
    }
    let may_delete = job.options.force && (job.options.preapproved || before.keys() > 0);
    let mut target = before.refresh(job, may_delete).await?;
    // A limit may have been set during the prompt or the verification.
    quotas::check_target(job).await?;
    let work = async {
        setup.apply(job).await?;
        let marked = target.mark(job).await;
        let marker = if setup.is_empty() { marked? } else { marked.map_err(partly_applied)? };
        let counts = target.replace(job, marker, &tail).await.map_err(partly_applied)?;
        setup.apply_quotas(job).await.map(|()| counts)
    };
    job.change("run it again with --force, which deletes all keys first", Box::pin(work)).await
}
