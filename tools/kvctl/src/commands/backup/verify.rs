//! `backup verify`.

use annulus_client::Error;
use annulus_text::units::{counted, human_bytes};
use annulus_transfer::backup::log::{Log, Survey};
use annulus_transfer::backup::{self, Chain, Check, Dest, Identities, damage, is_archived};
use clap::Args;

use super::list;
use crate::context::Context;
use crate::output::Answer;
use crate::transfer::{Selection, lines, report};
use crate::{errors, exit};

pub const HELP: &str = "\
Reads every file of the backup and of the earlier backups that it depends on. Needs no cluster. A damaged backup
is marked as such in DEST, until it passes again. Without --id, it also reads every step of the log.

Examples:
  kvctl backup verify backups
  kvctl backup verify backups --id 3
  kvctl backup verify backups --all
  kvctl backup verify backups --identity key.txt

Exit codes:
  0  the backup can be restored, and the log is undamaged
  1  a file of either is missing, truncated, corrupt or archived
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
        let dest = args.selection.location.open(context).await?;
        let check = if args.checksums_only { Check::Checksums } else { Check::Records(identities) };
        if args.all {
            let answer = verify_all(context, &dest, &check).await?;
            return Ok(verify_log(context, &dest, &check, answer).await);
        }
        let chain = Chain::find(&dest, args.selection.id.as_deref()).await?;
        let verb = if args.checksums_only { "verified the checksums of" } else { "verified" };
        let err = chain.warnings().into_iter().map(|line| line + "\n").collect();
        let answer = Answer { err, ..report(context, verb, &chain.summary(), None) };
        backup::verify(&dest, chain, &check).await?;
        if args.selection.id.is_some() {
            Ok(answer)
        } else {
            Ok(verify_log(context, &dest, &check, answer).await)
        }
    };
    match Box::pin(verified).await {
        Err(error) if damage(&error).is_some() || is_archived(&error) => {
            Ok(Answer { code: exit::NO, ..errors::answer(&error, context.format, &[], "") })
        }
        verified => verified,
    }
}

/// Adds the result for the log, if there is one, to the `answer` for the backups.
async fn verify_log(context: &Context, dest: &Dest, check: &Check, mut answer: Answer) -> Answer {
    let survey = match Box::pin(survey_log(dest, check)).await {
        Ok(Some(survey)) => survey,
        Ok(None) => return answer,
        Err(error) => {
            let failure = errors::answer(&error, context.format, &[], "");
            answer.err += &lines("note", ["the log could not be verified".to_owned()]);
            answer.err += &failure.err;
            let is_no = answer.code == exit::NO || damage(&error).is_some() || is_archived(&error);
            return Answer { code: if is_no { exit::NO } else { failure.code }, ..answer };
        }
    };
    answer.err += &(list::span_notes(&survey) + &list::findings(&survey));
    if survey.damaged == 0 {
        let (steps, size) =
            (counted(survey.steps as u64, "step"), human_bytes(survey.verified_bytes));
        answer.err += &lines("note", [format!("verified the log: {steps}, {size}")]);
    } else {
        let problems = counted(survey.damaged as u64, "problem");
        let advice = "put the files back from a copy, or take a new backup and prune the older ones, which also \
            deletes every earlier restorable time";
        answer.err += &lines("error", [format!("the log has {problems}; {advice}")]);
        answer.code = exit::NO;
    }
    answer
}

async fn survey_log(dest: &Dest, check: &Check) -> Result<Option<Survey>, Error> {
    let Some(log) = Box::pin(Log::load_if_present(dest)).await? else { return Ok(None) };
    Box::pin(log.verify(dest, check)).await.map(Some)
}

async fn verify_all(context: &Context, dest: &Dest, check: &Check) -> Result<Answer, Error> {
    let entries = backup::verify_all(dest, check).await?;
    let mut answer = list::answer(context.format, &entries);
    let damaged = entries.iter().filter(|entry| entry.problem.is_some()).count();
    if damaged > 0 || entries.iter().all(|entry| entry.summary().is_none()) {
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
