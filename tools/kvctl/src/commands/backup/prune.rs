//! `backup prune`.

use annulus_client::Error;
use annulus_text::units::{Duration, count_in, counted, human_bytes};
use annulus_transfer::backup::{self, BackupId, PrunePlan};
use clap::Args;
use serde::Serialize;

use crate::consent::{self, Consent};
use crate::context::Context;
use crate::output::Answer;
use crate::transfer::{Location, lines};

pub const HELP: &str = "\
A backup stays if either option keeps it, or if one that stays depends on it. Each cluster's backups are counted
separately. Its newest one always stays, and so does the newest from before a drop to half the keys or fewer.
These are checked before anything is deleted. The log loses the steps that end before the oldest backup that stays.
With a log, --keep-within also keeps the last backup before that period, so that all of it stays restorable.
Needs no cluster.

Examples:
  kvctl backup prune backups --keep 7 --dry-run
  kvctl backup prune backups --keep 7 --keep-within 30d --yes";

#[derive(Debug, Default, PartialEq, Eq, Args)]
#[command(group = clap::ArgGroup::new("limits").multiple(true))]
pub struct Retention {
    /// Delete old backups, but keep the newest N complete ones
    #[arg(long, group = "limits", value_name = "N", value_parser = count_in(1..=u32::MAX))]
    keep: Option<u32>,
    /// Delete old backups, but keep every moment of this period restorable, such as 30d
    #[arg(long, group = "limits", value_name = "AGE")]
    keep_within: Option<Duration>,
    /// Also delete the old backups from before a mass deletion or a rollback
    #[arg(long, requires = "limits")]
    accept_deletions: bool,
}

impl Retention {
    pub fn get(&self) -> backup::Retention {
        let mut retention = backup::Retention::default();
        retention.keep = self.keep;
        retention.keep_within = self.keep_within.map(Duration::get);
        retention.accept_deletions = self.accept_deletions;
        retention
    }
}

#[derive(Debug, Args)]
pub struct Prune {
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    retention: Retention,
    #[command(flatten)]
    consent: Consent,
}

pub async fn prune(context: &Context, args: &Prune) -> Result<Answer, Error> {
    #[derive(Serialize)]
    struct View<'a> {
        deleted: &'a [BackupId],
        kept: &'a [BackupId],
        deleted_bytes: u64,
        deleted_steps: u64,
        deleted_log_bytes: u64,
        dry_run: bool,
    }
    if args.retention == Retention::default() {
        return Err(Error::bad_request("keep", "pass --keep N, --keep-within AGE or both"));
    }
    let dest = args.location.open(context).await?;
    let mut plan = PrunePlan::new(&dest, &args.retention.get()).await?;
    let dry_run = args.consent.dry_run;
    if !dry_run {
        let (count, kept) = (plan.deleted.len(), plan.kept.len());
        let steps = (plan.deleted_steps > 0)
            .then(|| format!(" and {} of the log", counted(plan.deleted_steps, "step")));
        let change = format!(
            "delete {count} of {} backups{} in {}",
            count + kept,
            steps.unwrap_or_default(),
            dest.name
        );
        if (count > 0 || plan.deleted_steps > 0)
            && !consent::confirm(&args.consent, &change).await?
        {
            return Ok(consent::declined());
        }
        plan.run(&dest).await?;
    }
    let PrunePlan {
        ref deleted, ref kept, deleted_bytes, deleted_steps, deleted_log_bytes, ..
    } = plan;
    let view = View { deleted, kept, deleted_bytes, deleted_steps, deleted_log_bytes, dry_run };
    let answer = Answer::one(context.format, &view, |_| {
        let verb = if dry_run { "would delete" } else { "deleted" };
        let ids = plan.deleted.iter().rev().map(|id| format!("{verb} {id}\n"));
        format!("{}{verb} {}\n", ids.collect::<String>(), summary(&plan))
    });
    Ok(Answer { err: lines("note", plan.notes) + &lines("warning", plan.warnings), ..answer })
}

pub fn summary(plan: &PrunePlan) -> String {
    let (count, size) = (plan.deleted.len(), human_bytes(plan.deleted_bytes));
    let log = match plan.deleted_steps + plan.deleted_log_bytes {
        0 => String::new(),
        _ => format!(
            ", and {} of the log, {}",
            counted(plan.deleted_steps, "step"),
            human_bytes(plan.deleted_log_bytes)
        ),
    };
    format!("{count} of {} backups, {size}{log}", count + plan.kept.len())
}
