//! `backup verify`.

use std::collections::BTreeSet;

use annulus_client::Error;
use clap::Args;

use super::catalog::Chain;
use super::dest::{Dest, damage};
use super::manifest::BackupId;
use super::packing::Identities;
use super::{Selection, lines, reader, report, survey};
use crate::commands::Context;
use crate::errors::{self, exit};
use crate::output::Answer;

pub const HELP: &str = "\
Reads every file of the backup and of the earlier backups that it depends on. Needs no cluster. A damaged backup
is marked as such in DEST, until it passes again.

Examples:
  kvctl backup verify backups
  kvctl backup verify backups --id 3
  kvctl backup verify backups --all
  kvctl backup verify backups --identity key.txt

Exit codes:
  0  the backup can be restored
  1  it cannot, for example because a file is missing, truncated or corrupt
See `kvctl --help` for the other codes.";

#[derive(Debug, Args)]
pub struct Verify {
    #[command(flatten)]
    selection: Selection,
    /// Verify and list all backups; incomplete ones are only listed
    #[arg(long, conflicts_with = "id")]
    all: bool,
    /// Only compare the files with their checksums, which needs no secret key
    #[arg(long, conflicts_with = "identity")]
    checksums_only: bool,
}

pub async fn verify(context: &Context, args: &Verify) -> Result<Answer, Error> {
    let verified = async {
        let identities = Identities::load(&args.selection.identity).await?;
        let dest = Dest::open(&args.selection.location, false, context.limit).await?;
        if args.all {
            return args.verify_all(context, &dest, &identities).await;
        }
        let chain = Chain::find(&dest, args.selection.id.as_deref()).await?;
        let verb = if args.checksums_only { "verified the checksums of" } else { "verified" };
        let answer = Answer { err: chain.warnings(), ..report(context, verb, &chain.backup, None) };
        args.check(&dest, chain, &identities).await.map(|_| answer)
    };
    match Box::pin(verified).await {
        Err(error) if damage(&error).is_some() => {
            Ok(Answer { code: exit::NO, ..errors::answer(&error, context.format, &[], "") })
        }
        verified => verified,
    }
}

impl Verify {
    /// Returns the backups of `chain` that pass, and fails unless the newest is among them.
    async fn check(
        &self,
        dest: &Dest,
        chain: Chain,
        keys: &Identities,
    ) -> Result<Vec<BackupId>, Error> {
        if !self.checksums_only {
            return reader::verify(dest, &chain.unlock(keys, ", or --checksums-only")?).await;
        }
        reader::verify_checksums(dest, &chain).await?;
        // The mark may stand for damage that no checksum shows.
        if let Some(id) = chain.marked.first() {
            let problem = "failed its last verification; verify it without --checksums-only";
            return Err(Error::bad_request("file", format!("backup {id} {problem}")));
        }
        Ok(chain.manifests().map(|manifest| manifest.id.clone()).collect())
    }

    async fn verify_all(
        &self,
        context: &Context,
        dest: &Dest,
        identities: &Identities,
    ) -> Result<Answer, Error> {
        let mut entries = survey::survey(dest).await?;
        if entries.is_empty() {
            return Err(dest.no_backup().await);
        }
        let mut intact = BTreeSet::new();
        // Newest first, because a chain that passes includes its bases.
        for entry in entries.iter_mut().rev() {
            let Some(manifest) = entry.manifest.clone() else { continue };
            entry.problem = None;
            if !intact.contains(&entry.id) {
                let checked =
                    async { self.check(dest, Chain::of(dest, manifest).await?, identities).await };
                intact.extend(entry.note(checked.await)?.unwrap_or_default());
            }
        }
        let mut answer = survey::list(context.format, &entries);
        let damaged = entries.iter().filter(|entry| entry.problem.is_some()).count();
        if damaged > 0 || intact.is_empty() {
            let total = entries.len();
            let error = match damaged {
                0 => format!("{} holds no complete backup", dest.name),
                _ => format!("{damaged} of {total} backups cannot be restored"),
            };
            answer.err += &lines("error", [error]);
            answer.code = exit::NO;
        }
        Ok(answer)
    }
}
