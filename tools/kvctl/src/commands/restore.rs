//! `restore`. A failure or a stop signal after the first change exits with 4, and the command can then be run again.

mod follow;

use std::net::SocketAddr;

use annulus_client::{Error, ErrorKind, MayHaveApplied};
use annulus_runtime::Env;
use annulus_text::units::counted;
use annulus_transfer::backup::log::{When, time_text};
use annulus_transfer::backup::{BackupId, Chain, Identities, damage};
use annulus_transfer::restore::{
    Counts, Keys, Options, Plan, Promotion, Replayed, Report, RestorePoint, parse_when,
};
use clap::{ArgGroup, Args};
use serde::Serialize;
use serde_json::json;

use crate::consent::{self, Consent, unread};
use crate::context::Context;
use crate::output::{Answer, Format};
use crate::signals::setup_failed;
use crate::transfer::{Selection, connect, keys_text, lines, report};

pub const HELP: &str = "\
The cluster can have any number of nodes and shards. Stop its clients first. The backup is verified before
anything is written, and the cluster is checked against the backup's digest afterwards. Keys get new versions,
and the TTLs that they had left at the time of the backup. If a restore is interrupted, run it again with --force,
which deletes all keys first.

With --prefix, clients can keep running. Only the missing keys with that prefix are created, and none is deleted.
--missing does the same for all keys. Add --at to take the keys from the moment before a mistake. They are written
one by one, each only with its value at that moment.

--at, --follow and --promote use the log of `kvctl backup DEST --follow`. --at restores the last moment at or before
a time, with whole transactions. --follow keeps an empty cluster as a standby until Ctrl-C, and retries through
outages. Nothing else may write to a standby. --promote applies the rest of the log and makes it an ordinary cluster;
if that is interrupted, run it again. A promoted cluster cannot be promoted to a later state.

--timeout applies to each request. See `kvctl backup --help` for the S3 settings.

Examples:
  kvctl restore backups
  kvctl restore backups --id 3 --access --settings
  kvctl restore s3://my-bucket/annulus --force --yes
  kvctl restore backups --prefix user: --dry-run
  kvctl restore backups --at 2027-01-31T14:04:00+01:00
  kvctl restore backups --at 2027-01-31T13:04:00Z --prefix orders/
  kvctl restore s3://my-bucket/annulus --follow --endpoints west:7400
  kvctl restore s3://my-bucket/annulus --promote --endpoints west:7400";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("setup").multiple(true).conflicts_with("live"))]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub struct Restore {
    #[command(flatten)]
    selection: Selection,
    /// Only create the missing keys that start with this prefix; the cluster may be in use
    #[arg(long, value_name = "P", group = "live")]
    prefix: Vec<String>,
    /// Like --prefix, for all keys
    #[arg(long, group = "live")]
    missing: bool,
    /// Delete all keys in the cluster first. With --prefix or --missing, delete nothing, but overwrite the keys that differ
    #[arg(long)]
    force: bool,
    /// Also restore users, roles and API tokens, and enable access control if it was enabled
    #[arg(long, group = "setup")]
    access: bool,
    /// Also restore the quotas and the cluster settings, except `paused`, `replication` and `leader_zones`
    #[arg(long, group = "setup")]
    settings: bool,
    /// Restore only what --access and --settings select, and leave the keys alone
    #[arg(long, requires = "setup", conflicts_with_all = ["force", "live"])]
    no_keys: bool,
    /// Restore the state at this time, such as 2027-01-31T14:04:00Z, or `latest`
    #[arg(long, value_name = "TIME", conflicts_with = "no_keys")]
    at: Option<String>,
    /// Keep this cluster as a standby. If DEST has several clusters, --id names any backup of the one to follow
    #[arg(long, conflicts_with_all = ["live", "setup", "force", "no_keys", "at", "promote", "dry_run", "yes"])]
    follow: bool,
    /// With --follow, serve /metrics at this IP address and port, without TLS
    #[arg(long, value_name = "ADDR")]
    http_listen: Option<SocketAddr>,
    /// Fail over to this standby, at the latest moment or at --at. It stops following for good
    #[arg(long, conflicts_with_all = ["live", "force", "no_keys", "id"])]
    promote: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Restore {
    /// Says what to do before a restore with an unknown outcome is run again.
    #[must_use]
    pub fn check_hint(&self) -> &'static str {
        if self.follow || self.promote {
            return "check `kvctl doctor`";
        }
        let is_full = self.prefix.is_empty() && !self.missing && !self.no_keys;
        if is_full { "add --force, which deletes all keys first" } else { "check `kvctl status`" }
    }

    fn options(&self, context: &Context) -> Result<Options, Error> {
        let mut options = Options::default();
        options.keys = match &self.prefix[..] {
            [] if self.missing => Keys::Missing,
            [] if self.no_keys => Keys::None,
            [] => Keys::All,
            [text] => Keys::prefix(context.encoding.decode("prefix", text)?, text)?,
            _ => {
                return Err(Error::bad_request(
                    "prefix",
                    "is repeated; run one restore per prefix",
                ));
            }
        };
        options.force = self.force;
        options.preapproved = self.consent.yes;
        options.access = self.access;
        options.settings = self.settings;
        options.dry_run = self.consent.dry_run;
        Ok(options)
    }
}

pub async fn restore(context: &Context, args: &Restore) -> Result<Answer, Error> {
    if args.follow {
        return Box::pin(follow::run(context, &args.selection, args.http_listen)).await;
    }
    // Clap does not enforce a requirement that conflicts with another argument.
    if args.http_listen.is_some() {
        return Err(Error::bad_request("http-listen", "needs --follow"));
    }
    let when = args.at.as_deref().map(parse_when).transpose()?;
    if args.promote {
        return Box::pin(promote(context, args, when.unwrap_or(When::Latest))).await;
    }
    // The error for a damaged step already names a time that works, and another backup would not help.
    let is_backup = |problem: &&str| !problem.contains("--at ");
    let remedy = if when.is_some() && args.selection.id.is_none() {
        "if `kvctl backup list` now shows that backup as damaged, run this again to use an earlier backup and the \
         log; otherwise pass the --id of another backup"
    } else {
        "find another backup with `kvctl backup list`, and pass its --id"
    };
    Box::pin(run(context, args, when)).await.map_err(|error| {
        match damage(&error).filter(is_backup) {
            Some(problem) if error.may_have_applied == MayHaveApplied::No => {
                Error::bad_request("file", format!("{problem}; {remedy}"))
            }
            _ => error,
        }
    })
}

async fn run(context: &Context, args: &Restore, when: Option<When>) -> Result<Answer, Error> {
    let options = args.options(context)?;
    let identities = Identities::load(&args.selection.identity).await?;
    let dest = args.selection.location.open(context).await?;
    let id = args.selection.id.as_deref();
    let connection;
    let plan = if let Some(when) = when {
        let point = Box::pin(RestorePoint::find(&dest, when, id, &identities)).await?;
        connection = connect(context).await?;
        Plan::at(&connection, &dest, point, &options).await?
    } else {
        let chain = Chain::find(&dest, id).await?.unlock(&identities)?;
        connection = connect(context).await?;
        Plan::new(&connection, &dest, chain, &options).await?
    };

    let mut notes = unread(&plan.notes);
    let change = plan.change.clone();
    let answer = if plan.needs_consent && !consent::confirm(&args.consent, &change).await? {
        consent::declined()
    } else {
        let done = plan.run().await?;
        notes.push_str(&consent::warn(done.warning.as_slice()));
        if done.left_out > 0 {
            let keys = keys_text(done.left_out);
            notes.extend([format!(
                "note: left out {keys} of a mirror, the autoscaler or a promotion\n"
            )]);
        }
        answer(context, args, &change, &done)
    };
    Ok(Answer { err: notes + &answer.err, ..answer })
}

async fn promote(context: &Context, args: &Restore, when: When) -> Result<Answer, Error> {
    let (options, owner) =
        (args.options(context)?, Env::real().map_err(setup_failed)?.random.u64());
    let identities = Identities::load(&args.selection.identity).await?;
    let dest = args.selection.location.open(context).await.map_err(|mut error| {
        if let ErrorKind::BadRequest { message, .. } = &mut error.kind {
            message.push_str("; if DEST is lost for good, pass an empty directory instead");
        }
        error
    })?;
    let connection = connect(context).await?;
    let plan = Promotion::new(&connection, &dest, &identities, when, &options).await?;
    let (notes, change, dry_run) = (unread(&plan.notes), plan.change.clone(), options.dry_run);
    if plan.needs_consent && !consent::confirm(&args.consent, &change).await? {
        let declined = consent::declined();
        return Ok(Answer { err: notes + &declined.err, ..declined });
    }
    let done = Box::pin(plan.run(owner)).await?;
    let (moment, steps) = (time_text(done.moment_ms), counted(done.steps, "more step"));
    let text = match (done.was_promoted, dry_run) {
        (true, _) => format!("already promoted at the state of {moment}\n"),
        (false, true) => format!("would promote at the state of {moment}, after {steps}\n"),
        (false, false) => format!("promoted at the state of {moment}, after {steps}\n"),
    };
    let view = json!({
        "moment": moment, "moment_ms": done.moment_ms, "cluster": done.cluster, "steps": done.steps,
        "changes": done.changes, "already_promoted": done.was_promoted, "dry_run": dry_run,
    });
    let setup = if dry_run {
        lines("dry run", [format!("would {change}")])
    } else {
        lines("done", done.setup)
    };
    Ok(Answer { err: notes + &setup, ..Answer::one(context.format, &view, |_| text) })
}

fn answer(context: &Context, args: &Restore, change: &str, done: &Report) -> Answer {
    let dry_run = args.consent.dry_run;
    let steps = done.steps.iter().flat_map(|step| ["done: ", step, "\n"]).collect();
    if let Some(counts) = done.counts {
        counts_answer(context.format, args, done, counts)
    } else if args.no_keys {
        let view = json!({ "id": done.backup.id, "changes": done.steps, "dry_run": dry_run });
        let text = if dry_run { format!("would {change}\n") } else { steps };
        Answer::one(context.format, &view, |_| text)
    } else if let Some(Replayed { moment_ms, steps: count, changes, .. }) = done.replayed {
        let (moment, id) = (time_text(moment_ms), &done.backup.id);
        let (verb, err) = match dry_run {
            true => ("would restore", format!("dry run: would {change}\n")),
            false => ("restored", steps),
        };
        let text = format!(
            "{verb} the state of {moment} from backup {id} and {}\n",
            counted(count, "step")
        );
        let view = json!({
            "moment": moment, "moment_ms": moment_ms, "id": id, "cluster": done.backup.cluster, "steps": count,
            "changes": changes, "dry_run": dry_run,
        });
        Answer { err, ..Answer::one(context.format, &view, |_| text) }
    } else if dry_run {
        let err = format!("dry run: would {change}\n");
        Answer { err, ..report(context, "would restore", &done.backup, None) }
    } else {
        Answer { err: steps, ..report(context, "restored", &done.backup, None) }
    }
}

/// The result of `--prefix` or `--missing`.
fn counts_answer(format: Format, args: &Restore, done: &Report, counts: Counts) -> Answer {
    #[derive(Serialize)]
    struct View<'a> {
        id: &'a BackupId,
        #[serde(flatten)]
        counts: Counts,
        #[serde(flatten)]
        moment: Option<serde_json::Value>,
        dry_run: bool,
    }
    let backup = &done.description;
    let Counts { restored, overwritten, equal, kept, expired, .. } = counts;
    let mut err = String::new();
    if args.consent.dry_run && matches!(format, Format::Json | Format::Jsonl) {
        err.extend([format!("dry run: compared the cluster with {backup}\n")]);
    }
    if restored + overwritten == 0 && done.replayed.is_some() {
        err.push_str("note: this moment has nothing to restore; if the keys were already deleted, pass an earlier --at\n");
    } else if restored + overwritten == 0 && args.selection.id.is_none() {
        err.push_str(
            "note: the latest backup has nothing to restore; if it was taken after the keys were deleted, \
             choose an earlier one with --id\n",
        );
    }
    if kept > 0 {
        let why = match args.force {
            true => "they have a lease, or were written during the restore",
            false => "--force overwrites them",
        };
        err.extend([format!("note: kept keys that differ from the backup ({kept}); {why}\n")]);
    }
    let moment = done.replayed.map(|Replayed { moment_ms, steps, .. }| {
        json!({ "moment": time_text(moment_ms), "moment_ms": moment_ms, "cluster": done.backup.cluster, "steps": steps })
    });
    let view = View { id: &done.backup.id, counts, moment, dry_run: args.consent.dry_run };
    let answer = Answer::one(format, &view, |view| {
        let verb = if view.dry_run { "would restore" } else { "restored" };
        format!(
            "{verb} {} from {backup}\n{restored} missing, {overwritten} overwritten, {equal} already equal, \
             {kept} different and kept, {expired} expired\n",
            keys_text(restored + overwritten)
        )
    });
    Answer { err, ..answer }
}
