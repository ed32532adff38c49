//! `backup`, `backup verify` and `backup list`.
//!
//! A destination ([`dest`]) holds any number of backups. Each consists of data files ([`record`]) and a [`manifest`].
//! [`writer`] creates a backup, [`catalog`] finds one, and [`reader`] reads it for `verify` and `restore`.
//! `docs/backup-format.md` specifies the files.

pub mod catalog;
pub mod dest;
pub mod manifest;
pub mod reader;
pub mod record;
mod s3;
mod writer;

use annulus_client::Error;
use clap::{Args, Subcommand};
use serde::Serialize;

use self::catalog::Chain;
use self::dest::{Dest, Location, damage};
use self::manifest::{BackupId, Manifest, time_text};
use self::record::Contents;
use crate::commands::Context;
use crate::errors::{self, exit};
use crate::output::{Answer, Table, numbers, words};
use crate::units::human_bytes;

pub const HELP: &str = "\
A backup holds all keys as they were at one instant, and is taken while the cluster serves requests. DEST can
hold many backups. An interrupted backup does not affect the others. --timeout applies to each request.

For s3://BUCKET/PATH, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and if needed AWS_SESSION_TOKEN,
AWS_REGION and AWS_ENDPOINT_URL.

Examples:
  kvctl backup backups
  kvctl backup backups --incremental
  kvctl backup s3://my-bucket/annulus
  kvctl backup list backups
  kvctl backup verify backups";

const VERIFY_HELP: &str = "\
Reads every file of the backup and of the earlier backups that it depends on. Needs no cluster.

Examples:
  kvctl backup verify backups
  kvctl backup verify backups --id 3

Exit codes:
  0  the backup can be restored
  1  a file is missing, truncated or corrupt
See `kvctl --help` for the other codes.";

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, disable_help_subcommand = true)]
pub struct Backup {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    #[command(flatten)]
    location: Option<Location>,
    /// Store only the values that changed since the latest backup in DEST
    #[arg(long)]
    incremental: bool,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Check that a backup is complete and undamaged; exits with 1 if it is not
    #[command(after_help = VERIFY_HELP)]
    Verify(Selection),
    /// List the backups in DEST, oldest first
    #[command(after_help = "Example:\n  kvctl backup list backups", visible_alias = "ls")]
    List(Location),
}

/// The arguments that select one backup.
#[derive(Debug, Args)]
pub struct Selection {
    #[command(flatten)]
    location: Location,
    /// Id or number of the backup, from `kvctl backup list` [default: the latest complete backup]
    #[arg(long)]
    id: Option<String>,
}

impl Selection {
    pub async fn open(&self, context: &Context) -> Result<(Dest, Chain), Error> {
        let dest = Dest::open(&self.location, false, context.limit).await?;
        let chain = Chain::find(&dest, self.id.as_deref()).await?;
        Ok((dest, chain))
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
}

impl Summary {
    fn of(manifest: &Manifest) -> Self {
        Self {
            base: manifest.base.clone(),
            cluster: manifest.cluster.clone(),
            created: time_text(manifest.created_ms),
            contents: manifest.contents,
            stored_bytes: manifest.stored_bytes(),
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
        let noun = if keys == 1 { "key" } else { "keys" };
        let size = human_bytes(summary.stored_bytes);
        let pause =
            pause_ms.map(|ms| format!("writes paused for {ms:.1} ms\n")).unwrap_or_default();
        format!("{verb} {kind} backup {id}: {keys} {noun}, {size}, digest {digest}\n{pause}")
    })
}

pub async fn backup(context: &Context, args: &Backup) -> Result<Answer, Error> {
    match (&args.command, &args.location, args.incremental) {
        (None, Some(location), incremental) => take(context, location, incremental).await,
        (Some(BackupCommand::Verify(selection)), None, false) => verify(context, selection).await,
        (Some(BackupCommand::List(location)), None, false) => list(context, location).await,
        _ => Err(Error::bad_request(
            "arguments",
            "expected `backup DEST [--incremental]`, `backup verify DEST` or `backup list DEST`",
        )),
    }
}

async fn take(context: &Context, location: &Location, incremental: bool) -> Result<Answer, Error> {
    let dest = Dest::open(location, true, context.limit).await?;
    let client = context.connect_for_bulk().await?;
    let taken = Box::pin(writer::take(&client, &dest, incremental)).await?;
    let pause_ms = taken.write_pause.as_micros() as f64 / 1_000.0;
    let note = |text: &String| format!("note: {}\n", text.replace(char::is_control, " "));
    let err = taken.notes.iter().map(note).collect();
    Ok(Answer { err, ..report(context, "created", &taken.manifest, Some(pause_ms)) })
}

async fn verify(context: &Context, selection: &Selection) -> Result<Answer, Error> {
    let verified = async {
        let (dest, chain) = selection.open(context).await?;
        reader::verify(&dest, &chain).await.map(|()| chain)
    };
    match verified.await {
        Ok(chain) => {
            Ok(Answer { err: chain.warnings(), ..report(context, "verified", &chain.backup, None) })
        }
        Err(error) if damage(&error).is_some() => {
            Ok(Answer { code: exit::NO, ..errors::answer(&error, context.format, &[], "") })
        }
        Err(error) => Err(error),
    }
}

async fn list(context: &Context, location: &Location) -> Result<Answer, Error> {
    #[derive(Serialize)]
    struct Row {
        id: BackupId,
        state: &'static str,
        #[serde(flatten)]
        summary: Option<Summary>,
    }
    fn cell(row: &Row, text: fn(&Summary) -> Option<String>) -> String {
        row.summary.as_ref().and_then(text).unwrap_or_else(|| "-".to_owned())
    }
    let dest = Dest::open(location, false, context.limit).await?;
    let mut rows = Vec::new();
    for id in dest.ids().await? {
        let (state, summary) = match catalog::load(&dest, &id).await {
            Ok(Some(manifest)) => ("complete", Some(Summary::of(&manifest))),
            Ok(None) => ("incomplete", None),
            Err(error) if damage(&error).is_some() => ("unreadable", None),
            Err(error) => return Err(error),
        };
        rows.push(Row { id, state, summary });
    }
    Ok(Answer::list(context.format, &rows, |rows| {
        let table = Table::of(
            rows,
            [
                (words("ID"), |row| row.id.to_string()),
                (words("STATE"), |row| row.state.to_owned()),
                (numbers("BASE"), |row| cell(row, |s| Some(s.base.as_ref()?.number.to_string()))),
                (numbers("KEYS"), |row| cell(row, |s| Some(s.contents.keys.to_string()))),
                (numbers("SIZE"), |row| cell(row, |s| Some(human_bytes(s.stored_bytes)))),
                (words("DIGEST"), |row| cell(row, |s| Some(s.contents.digest.to_string()))),
            ],
        );
        table.to_string()
    }))
}

#[cfg(test)]
mod tests;
