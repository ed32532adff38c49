//! `backup` and its subcommands.
//!
//! A destination ([`dest`]) holds any number of backups. Each consists of data files ([`record`]), a [`configuration`]
//! and a [`manifest`]. [`writer`] creates a backup, [`catalog`] finds one, and [`reader`] reads it for `verify` and
//! `restore`. `docs/backup-format.md` specifies the files.

pub mod catalog;
pub mod configuration;
mod copy;
pub mod dest;
pub mod manifest;
mod packing;
mod prune;
pub mod reader;
pub mod record;
mod s3;
mod survey;
mod verify;
mod writer;

use std::path::PathBuf;

use annulus_client::{Error, ErrorKind};
use clap::{Args, Subcommand};
use serde::Serialize;

use self::catalog::Chain;
use self::dest::{Dest, Location};
use self::manifest::{BackupId, Manifest, time_text};
use self::packing::{Identities, Packing};
use self::prune::{Plan, Prune, Retention};
use self::record::Contents;
use self::verify::Verify;
use self::writer::Options;
use crate::commands::Context;
use crate::errors;
use crate::files::stop_signal;
use crate::output::Answer;
use crate::units::human_bytes;

pub const HELP: &str = "\
A backup holds all keys as they were at one instant, and is taken while the cluster serves requests. DEST can
hold many backups. An interrupted backup does not affect the others. --timeout applies to each request.

For s3://BUCKET/PATH, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and if needed AWS_SESSION_TOKEN,
AWS_REGION and AWS_ENDPOINT_URL.

Examples:
  kvctl backup backups
  kvctl backup backups --incremental --keep 14
  kvctl backup backups --compress --encrypt-to \"$(age-keygen -y key.txt)\"
  kvctl backup s3://my-bucket/annulus
  kvctl backup list backups
  kvctl backup verify backups";

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, disable_help_subcommand = true)]
pub struct Backup {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    #[command(flatten)]
    location: Option<Location>,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    retention: Retention,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Check that a backup is complete and undamaged; exits with 1 if it is not
    #[command(after_help = verify::HELP)]
    Verify(Verify),
    /// List the backups in DEST, oldest first
    #[command(after_help = "Example:\n  kvctl backup list backups", visible_alias = "ls")]
    List(Location),
    /// Delete old backups, without breaking a chain
    #[command(after_help = prune::HELP)]
    Prune(Prune),
}

/// The arguments that select one backup.
#[derive(Debug, Args)]
pub struct Selection {
    #[command(flatten)]
    location: Location,
    /// Id or number of the backup, from `kvctl backup list` [default: the latest finished one]
    #[arg(long)]
    id: Option<String>,
    /// File with the secret key of an encrypted backup, from `age-keygen`; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

impl Selection {
    pub async fn open(&self, context: &Context) -> Result<(Dest, Chain), Error> {
        let identities = Identities::load(&self.identity).await?;
        let dest = Dest::open(&self.location, false, context.limit).await?;
        let chain = Chain::find(&dest, self.id.as_deref()).await?.unlock(&identities, "")?;
        Ok((dest, chain))
    }

    pub fn has_id(&self) -> bool {
        self.id.is_some()
    }
}

/// The JSON fields that describe a complete backup.
#[derive(Debug, Serialize)]
pub struct Summary {
    base: Option<BackupId>,
    cluster: String,
    created: String,
    #[serde(flatten)]
    contents: Contents,
    stored_bytes: u64,
    #[serde(flatten)]
    packing: Packing,
}

impl Summary {
    fn of(manifest: &Manifest) -> Self {
        Self {
            base: manifest.base.clone(),
            cluster: manifest.cluster.clone(),
            created: time_text(manifest.created_ms),
            contents: manifest.contents,
            stored_bytes: manifest.stored_bytes(),
            packing: manifest.packing.clone(),
        }
    }
}

/// Formats the result of `backup`, `backup verify` or `restore`. `verb` says what was done.
pub fn report(context: &Context, verb: &str, manifest: &Manifest, pause_ms: Option<f64>) -> Answer {
    #[derive(Serialize)]
    struct View<'a> {
        id: &'a BackupId,
        #[serde(flatten)]
        summary: Summary,
        #[serde(skip_serializing_if = "Option::is_none")]
        write_pause_ms: Option<f64>,
    }
    let view = View { id: &manifest.id, summary: Summary::of(manifest), write_pause_ms: pause_ms };
    Answer::one(context.format, &view, |View { id, summary, .. }| {
        let Contents { keys, digest, .. } = summary.contents;
        let kind = if summary.base.is_some() { "incremental" } else { "full" };
        let kind =
            format!("{}{kind}", if summary.packing.is_encrypted() { "encrypted " } else { "" });
        let noun = if keys == 1 { "key" } else { "keys" };
        let size = human_bytes(summary.stored_bytes);
        let pause =
            pause_ms.map(|ms| format!("writes paused for {ms:.1} ms\n")).unwrap_or_default();
        format!("{verb} {kind} backup {id}: {keys} {noun}, {size}, digest {digest}\n{pause}")
    })
}

/// Formats messages for standard error, one per line.
fn lines(label: &str, messages: impl IntoIterator<Item = String>) -> String {
    let line = |text: String| format!("{label}: {}\n", text.replace(char::is_control, " "));
    messages.into_iter().map(line).collect()
}

pub async fn backup(context: &Context, args: &Backup) -> Result<Answer, Error> {
    let has_options = args.options != Options::default() || args.retention != Retention::default();
    match (&args.command, &args.location, has_options) {
        (None, Some(location), _) => Box::pin(take(context, location, args)).await,
        (Some(BackupCommand::Verify(args)), None, false) => verify::verify(context, args).await,
        (Some(BackupCommand::Prune(args)), None, false) => prune::prune(context, args).await,
        (Some(BackupCommand::List(location)), None, false) => {
            let dest = Dest::open(location, false, context.limit).await?;
            Ok(survey::list(context.format, &survey::survey(&dest).await?))
        }
        _ => Err(Error::bad_request(
            "arguments",
            "expected `backup DEST [OPTIONS]` or `backup verify|list|prune DEST [OPTIONS]`",
        )),
    }
}

async fn take(context: &Context, location: &Location, args: &Backup) -> Result<Answer, Error> {
    let options = Options { packing: args.options.packing.checked()?, ..args.options };
    let dest = Dest::open(location, true, context.limit).await?;
    let client = context.connect_for_bulk().await?;
    let (configuration, mut notes) = configuration::capture(context).await?;
    let taken = Box::pin(writer::take(&client, &dest, &options, configuration)).await?;
    notes.extend(taken.notes);
    let pause_ms = taken.write_pause.as_micros() as f64 / 1_000.0;
    let mut answer = report(context, "created", &taken.manifest, Some(pause_ms));
    if args.retention != Retention::default() {
        let pruned = async {
            let mut plan = Plan::new(&dest, &args.retention).await?;
            plan.run(&dest).await.map(|()| plan)
        };
        // The copy has listened for these signals, so they no longer end the process.
        let pruned = tokio::select! {
            () = stop_signal() => Err(Error::refused(ErrorKind::Cancelled)),
            pruned = Box::pin(pruned) => pruned,
        };
        match pruned {
            Ok(plan) => {
                notes.push(format!("deleted {}", plan.summary()));
                notes.extend(plan.notes);
            }
            Err(error) => {
                notes.push("the backup is complete, but deleting old ones failed".to_owned());
                let failure = errors::answer(&error, context.format, &[], "");
                answer = Answer { out: answer.out, ..failure };
            }
        }
    }
    Ok(Answer { err: lines("note", notes) + &answer.err, ..answer })
}

#[cfg(test)]
mod tests;
