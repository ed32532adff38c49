//! `backup` and its subcommands.

mod follow;
mod list;
mod no_room;
mod prune;
mod verify;

use annulus_client::{Error, ErrorKind};
use annulus_transfer::backup::{self as library, PrunePlan};
use clap::{Args, Subcommand};

use self::follow::Follow;
use self::list::List;
use self::prune::{Prune, Retention};
use self::verify::Verify;
use crate::context::Context;
use crate::errors;
use crate::output::Answer;
use crate::transfer::{Location, connect, lines, report};

pub const HELP: &str = "\
A backup holds all keys as they were at one instant, and is taken while the cluster serves requests. DEST can
hold many backups. An interrupted backup does not affect the others. --timeout applies to each request.

With --follow, it keeps a log of the changes until Ctrl-C, and retries through outages. It takes a backup only if the
log has no base backup, so schedule regular backups with --keep too, which also prune the log. It prints a line when
its state changes, and every 10 s. It exits with 3 if it cannot store a last step within 25 s, or on a second Ctrl-C.

For s3://BUCKET/PATH, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and if needed AWS_SESSION_TOKEN,
AWS_REGION and AWS_ENDPOINT_URL.

Examples:
  kvctl backup backups
  kvctl backup backups --incremental --keep 14
  kvctl backup backups --compress --encrypt-to \"$(age-keygen -y key.txt)\"
  kvctl backup s3://my-bucket/annulus
  kvctl backup backups --follow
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
    #[command(flatten)]
    follow: Follow,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Check that a backup is complete and undamaged; exits with 1 if it is not
    #[command(after_help = verify::HELP)]
    Verify(Verify),
    /// List the backups in DEST, oldest first
    #[command(after_help = list::HELP, visible_alias = "ls")]
    List(List),
    /// Delete old backups, without breaking a chain
    #[command(after_help = prune::HELP)]
    Prune(Prune),
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
struct Options {
    /// Store only the values that changed since the latest backup in DEST
    #[arg(long)]
    incremental: bool,
    /// Do not read the earlier backups to check them; run `kvctl backup verify` regularly instead
    #[arg(long, requires = "incremental")]
    trust_base: bool,
    #[command(flatten)]
    packing: Packing,
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
struct Packing {
    /// Compress the backup with zstd
    #[arg(long = "compress")]
    compressed: bool,
    /// Encrypt the backup to this public key from `age-keygen`; may be repeated
    #[arg(long = "encrypt-to", value_name = "KEY")]
    recipients: Vec<String>,
}

pub async fn backup(context: &Context, args: &Backup) -> Result<Answer, Error> {
    let has_options = args.options != Options::default()
        || args.retention != Retention::default()
        || args.follow != Follow::default();
    match (&args.command, &args.location, has_options) {
        (None, Some(location), _) if args.follow.follow => {
            Box::pin(keep_log(context, location, args)).await
        }
        (None, Some(location), _) => Box::pin(take(context, location, args)).await,
        (Some(BackupCommand::Verify(args)), None, false) => verify::verify(context, args).await,
        (Some(BackupCommand::Prune(args)), None, false) => {
            Box::pin(prune::prune(context, args)).await
        }
        (Some(BackupCommand::List(args)), None, false) => Box::pin(list::list(context, args)).await,
        _ => Err(Error::bad_request(
            "arguments",
            "expected `backup DEST [OPTIONS]` or `backup verify|list|prune DEST [OPTIONS]`",
        )),
    }
}

async fn keep_log(context: &Context, location: &Location, args: &Backup) -> Result<Answer, Error> {
    let Options { incremental, packing, .. } = &args.options;
    if *incremental || args.retention != Retention::default() {
        return Err(Error::bad_request(
            "follow",
            "takes no regular backups, so it cannot be combined with --incremental, --keep or --keep-within; \
             schedule `kvctl backup DEST --keep N` beside it, which also prunes the log",
        ));
    }
    let packing = library::Packing::new(packing.compressed, &packing.recipients)?;
    follow::run(context, location, &args.follow, packing).await
}

async fn take(context: &Context, location: &Location, args: &Backup) -> Result<Answer, Error> {
    let Options { incremental, trust_base, packing } = &args.options;
    let mut options = library::Options::default();
    options.incremental = *incremental;
    options.trust_base = *trust_base;
    options.packing = library::Packing::new(packing.compressed, &packing.recipients)?;
    let dest = location.create(context).await?;
    let connection = connect(context).await?;
    let taken = match Box::pin(library::take(&connection, &dest, &options)).await {
        Ok(taken) => taken,
        Err(error) => return no_room::answer(&error, context.format).ok_or(error),
    };
    let mut notes = taken.notes;
    let pause_ms = taken.write_pause.as_micros() as f64 / 1_000.0;
    let mut answer = report(context, "created", &taken.summary, Some(pause_ms));
    if args.retention != Retention::default() {
        let pruned = async {
            let mut plan = PrunePlan::new(&dest, &args.retention.get()).await?;
            plan.run(&dest).await.map(|()| plan)
        };
        // The copy has listened for stop signals, so they no longer end the process.
        let pruned = tokio::select! {
            biased;
            () = dest.observer().cancelled() => Err(Error::refused(ErrorKind::Cancelled)),
            pruned = Box::pin(pruned) => pruned,
        };
        match pruned {
            Ok(plan) => {
                notes.push(format!("deleted {}", prune::summary(&plan)));
                notes.extend(plan.notes);
                answer.err += &lines("warning", plan.warnings);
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
