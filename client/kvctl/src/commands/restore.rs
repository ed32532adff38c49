//! `restore`: loads a backup with ordinary writes, so the number of nodes and shards may differ.
//!
//! [`choice`] checks that the latest backup is the one that the user means. [`full`] replaces all keys, and [`prefix`]
//! puts some back into a live cluster. [`setup`] restores the access policy and the settings.
//!
//! Invariants:
//! - The cluster is not changed until the backup has been verified, and the cluster is known to accept the restore.
//! - Keys are deleted or overwritten only with `--force` and the user's confirmation.
//! - The access policy is restored before the keys that it protects.
//!
//! A failure or a stop signal after the first change exits with 4. The command can then be run again.

mod access;
mod choice;
mod full;
mod pace;
mod prefix;
mod setup;

use std::io::{IsTerminal, Write};

use annulus_client::{Client, Error, ErrorKind, KeyRange, MayHaveApplied};
use annulus_runtime::Clock;
use clap::{ArgGroup, Args};
use serde_json::json;

use self::choice::Candidate;
use self::full::Target;
use self::setup::Setup;
use crate::args::Consent;
use crate::commands::backup::catalog::Chain;
use crate::commands::backup::dest::{Dest, damage};
use crate::commands::backup::{Selection, reader, report};
use crate::commands::{Context, consent};
use crate::errors::nothing_applied;
use crate::files::stop_signal;
use crate::output::Answer;

pub const HELP: &str = "\
The cluster can have any number of nodes and shards. Stop its clients first. The backup is verified before
anything is written, and the cluster is checked against the backup's digest afterwards. Keys get new versions,
and the TTLs that they had left at the time of the backup. If a restore is interrupted, run it again with --force.

With --prefix, clients can keep running. Only the missing keys with that prefix are created, and none is deleted.
--missing does the same for all keys.

--timeout applies to each request. See `kvctl backup --help` for the S3 settings.

Examples:
  kvctl restore backups
  kvctl restore backups --id 3 --access --settings
  kvctl restore s3://my-bucket/annulus --force --yes
  kvctl restore backups --prefix user: --dry-run";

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
    /// Also restore the cluster settings, except `paused`
    #[arg(long, group = "setup")]
    settings: bool,
    /// Restore only what --access and --settings select, and leave the keys alone
    #[arg(long, requires = "setup", conflicts_with_all = ["force", "live"])]
    no_keys: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Restore {
    /// Says what to do before a restore with an unknown outcome is run again.
    #[must_use]
    pub fn check_hint(&self) -> &'static str {
        let is_full = self.prefix.is_empty() && !self.missing && !self.no_keys;
        if is_full { "add --force" } else { "check `kvctl status`" }
    }
}

/// The chosen backup and the cluster that it is restored into.
struct Job<'a> {
    context: &'a Context,
    args: &'a Restore,
    client: Client,
    /// The cluster's id, as a manifest has it.
    cluster: String,
    dest: Dest,
    chain: Chain,
    /// The backup's id, age, cluster and key count.
    description: String,
    /// Lines for standard error that have not been printed yet.
    notes: String,
}

pub async fn restore(context: &Context, args: &Restore) -> Result<Answer, Error> {
    let prefix = match &args.prefix[..] {
        [] => args.missing.then(KeyRange::all),
        [text] => Some(prefix::parse(context.encoding, text)?),
        _ => return Err(Error::bad_request("prefix", "is repeated; run one restore per prefix")),
    };
    let with_remedy = |error: Error| match damage(&error) {
        Some(problem) if error.may_have_applied == MayHaveApplied::No => Error::bad_request(
            "file",
            format!("{problem}; find another backup with `kvctl backup list`, and pass its --id"),
        ),
        _ => error,
    };
    let opened = Box::pin(Job::open(context, args)).await;
    let mut job = opened.map_err(nothing_applied).map_err(with_remedy)?;
    let answer = match prefix {
        Some(prefix) => Box::pin(prefix::restore(&mut job, &prefix)).await,
        None if args.no_keys => Box::pin(restore_setup(&mut job)).await,
        None => Box::pin(restore_all(&mut job)).await,
    };
    let answer = answer.map_err(with_remedy)?;
    Ok(Answer { err: job.notes + &answer.err, ..answer })
}

async fn restore_all(job: &mut Job<'_>) -> Result<Answer, Error> {
    let args = job.args;
    // Refuse or ask before the verification, which can take long.
    let before = Target::inspect(job, args.force).await?;
    before.check(job).await?;
    if before.has_marker() {
        job.notes
            .push_str("note: this takes over from a restore that is running or was interrupted\n");
    }
    let setup = Setup::plan(job).await?;
    let keys = before.keys();
    let delete = (keys > 0).then(|| format!("delete all {} and ", choice::keys_text(keys)));
    let change =
        format!("{}restore {}{}", delete.unwrap_or_default(), job.description, setup.text());
    if !job.confirm(keys > 0 || args.access || args.settings, &change).await? {
        return Ok(consent::declined());
    }
    reader::verify_records(&job.dest, &job.chain).await?;
    let backup = &job.chain.backup;
    if args.consent.dry_run {
        let err = format!("dry run: would {change}\n");
        return Ok(Answer { err, ..report(job.context, "would restore", backup, None) });
    }
    let target = before.refresh(job, args.force && (args.consent.yes || keys > 0)).await?;
    let work = async {
        setup.apply(job).await?;
        let marked = target.mark(job).await;
        let marker = if setup.is_empty() { marked? } else { marked.map_err(partly_applied)? };
        target.replace(job, marker).await.map_err(partly_applied)
    };
    job.change("run it again with --force", Box::pin(work)).await?;
    Ok(Answer { err: setup.summary(), ..report(job.context, "restored", backup, None) })
}

async fn restore_setup(job: &mut Job<'_>) -> Result<Answer, Error> {
    let setup = Setup::plan(job).await?;
    let change = format!("restore no keys of {}{}", job.description, setup.text());
    if !job.confirm(true, &change).await? {
        return Ok(consent::declined());
    }
    let dry_run = job.args.consent.dry_run;
    if !dry_run {
        job.change("run it again", Box::pin(setup.apply(job))).await?;
    }
    let view = json!({ "id": job.chain.backup.id, "changes": setup.steps, "dry_run": dry_run });
    Ok(Answer::one(job.context.format, &view, |_| {
        if dry_run { format!("would {change}\n") } else { setup.summary() }
    }))
}

impl<'a> Job<'a> {
    async fn open(context: &'a Context, args: &'a Restore) -> Result<Self, Error> {
        let (dest, chain) = args.selection.open(context).await?;
        let client = context.connect_for_bulk().await?;
        let cluster = client.routes().await?.cluster.to_string();
        let (chosen, now_ms) = (Candidate::of(&chain.backup), Clock::real().wall_ms());
        let mut notes = chain.warnings();
        if !args.selection.has_id() {
            let earlier = choice::earlier(&dest, &chosen).await?;
            notes.extend(choice::check(&chosen, &earlier, &cluster, args.no_keys, now_ms)?);
        }
        let description = format!("backup {} ({})", chosen.id, chosen.facts(&cluster, now_ms));
        Ok(Self { context, args, client, cluster, dest, chain, description, notes })
    }

    /// Shows the notes so far to a user at a terminal, and asks for confirmation if it `is_needed`.
    async fn confirm(&mut self, is_needed: bool, change: &str) -> Result<bool, Error> {
        let mut err = std::io::stderr();
        if err.is_terminal() && err.write_all(self.notes.as_bytes()).is_ok() {
            self.notes.clear();
        }
        Ok(!is_needed || consent::confirm(&self.args.consent, change).await?)
    }

    /// Declares the restore to the audit log, and runs the `work` that changes the cluster until it ends or a stop
    /// signal arrives.
    async fn change<T>(
        &self,
        remedy: &str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let Restore { prefix, missing, force, access, settings, no_keys, .. } = self.args;
        let detail = format!(
            "force={force} missing={missing} access={access} settings={settings} no_keys={no_keys} {}, \
                prefix={prefix:?}",
            self.description
        );
        self.client.admin().declare("restore", &detail).await.map_err(nothing_applied)?;
        self.dest.be_patient();
        tokio::select! {
            () = stop_signal() => {
                let reason = format!("the restore was interrupted and is incomplete; {remedy}");
                Err(Error::unknown(ErrorKind::NotReady { reason }))
            }
            done = work => done,
        }
    }
}

/// Marks an error that follows a change. The operation id of one write would say nothing about the others.
fn partly_applied(error: Error) -> Error {
    Error { may_have_applied: MayHaveApplied::Unknown, op: None, ..error }
}
