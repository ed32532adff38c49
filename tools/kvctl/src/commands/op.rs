//! `op status`: resolves an operation with an unknown outcome.
//!
//! The exit code is 0 if the operation was applied, 1 if it was not and never will be, and 4 if the outcome is no
//! longer known. Every failure of the lookup exits with 4 too, because 3 and 5 would mean that nothing was applied.

use annulus_client::{Error, OpIdText, OpReport, OpState};
use annulus_text::receipt::ReceiptView;
use annulus_text::table::pairs;
use annulus_types::MayHaveApplied;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Format};

pub const HELP: &str = "Example:\n  kvctl op status ID";

#[derive(Debug, Args)]
pub struct Op {
    #[command(subcommand)]
    pub command: OpCommand,
}

#[derive(Debug, Subcommand)]
pub enum OpCommand {
    /// Check whether an operation with an unknown outcome was applied
    #[command(after_help = "\
The result is final: if the operation has not been applied, the cluster rejects it from now on. Results are
kept for ten minutes after the last use of the client session that sent the operation. A shard with more than
8,192 sessions may drop them after one minute.

Exit codes:
  0  applied
  1  not applied, and never will be
  2  invalid command line
  4  the outcome is no longer known, or the lookup failed; the operation may have been applied")]
    Status(OpStatus),
}

#[derive(Debug, Args)]
pub struct OpStatus {
    /// Operation id from the error message (op1-…)
    #[arg(value_name = "ID")]
    pub id: OpIdText,
}

/// JSON output of `op status`. Only an applied operation has a version, revision or value.
#[derive(Debug, Serialize)]
struct OpView {
    op: String,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// The new value, for `incr`.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
    receipt: ReceiptView,
}

pub async fn op(context: &Context, args: &Op) -> Result<Answer, Error> {
    let OpCommand::Status(args) = &args.command;
    let client = context.connect().await?;
    let report = client.op_status(args.id).deadline(context.budget()).await;
    // The caller recognizes a missing role or certificate by the plain refusal, and then marks it as in doubt again.
    let report = report.map_err(|error| Error {
        may_have_applied: MayHaveApplied::No,
        op: None,
        ..error
    })?;
    Ok(status_answer(context.format, &args.id, &report))
}

/// The state's JSON name, explanation and exit code.
fn describe(state: OpState) -> (&'static str, &'static str, u8) {
    match state {
        OpState::Applied => ("applied", "the operation was applied", exit::DONE),
        OpState::Failed => ("failed", "the condition failed; nothing was changed", exit::NO),
        OpState::NotApplied => {
            ("not_applied", "not applied and never will be; it is safe to retry", exit::NO)
        }
        OpState::Settled => {
            ("settled", "the client received the result, which is no longer stored", exit::UNKNOWN)
        }
        OpState::Ended => {
            let meaning = "expired: the operation can no longer be applied, but may have been applied earlier";
            ("ended", meaning, exit::UNKNOWN)
        }
    }
}

fn status_answer(format: Format, id: &OpIdText, report: &OpReport) -> Answer {
    let (state, meaning, code) = describe(report.state);
    let is_applied = report.state == OpState::Applied;
    let view = OpView {
        op: id.to_string(),
        state,
        version: is_applied.then_some(report.version.0),
        revision: is_applied.then_some(report.revision.0),
        value: report.value,
        receipt: (&report.receipt).into(),
    };
    let answer = Answer::one(format, &view, |view| {
        let mut lines = vec![("state", view.state.to_owned()), ("meaning", meaning.to_owned())];
        let numbers = [("version", view.version), ("revision", view.revision)];
        let numbers = numbers.into_iter().filter_map(|(name, number)| Some((name, number?)));
        lines.extend(numbers.map(|(name, number)| (name, number.to_string())));
        lines.extend(view.value.map(|value| ("value", value.to_string())));
        pairs(&lines)
    });
    Answer { code, ..answer }
}

#[cfg(test)]
mod tests {
    use annulus_client::{ClusterId, Revision, ShardId, Token};
    use serde_json::json;

    use super::*;
    use crate::testing::{document, receipt_json, text, write_receipt};

    fn id() -> OpIdText {
        OpIdText {
            cluster: ClusterId([0xab; 16]),
            shard: ShardId(5),
            writer: Revision(7),
            seq: 2,
            token: Token(1),
        }
    }

    fn answer(format: Format, state: OpState) -> Answer {
        let is_applied = state == OpState::Applied;
        let revision = Revision(if is_applied { 12 } else { 0 });
        let value = is_applied.then_some(-3);
        let receipt = write_receipt();
        let report = OpReport { state, version: revision, revision, value, receipt, attempts: 1 };
        status_answer(format, &id(), &report)
    }

    #[test]
    fn applied_operation_is_shown_with_its_version_revision_and_value() {
        let json = answer(Format::Json, OpState::Applied);
        assert_eq!(
            document(&json),
            json!({
                "op": id().to_string(),
                "state": "applied",
                "version": 12,
                "revision": 12,
                "value": -3,
                "receipt": receipt_json("write", "log"),
            })
        );
        assert_eq!(json.code, 0);
        assert_eq!(
            text(&answer(Format::Table, OpState::Applied)),
            "state     applied\n\
             meaning   the operation was applied\n\
             version   12\n\
             revision  12\n\
             value     -3\n"
        );
    }

    #[test]
    fn every_operation_state_has_a_name_and_an_exit_code() {
        for (state, word, code) in [
            (OpState::Applied, "applied", 0),
            (OpState::Failed, "failed", 1),
            (OpState::NotApplied, "not_applied", 1),
            (OpState::Settled, "settled", 4),
            (OpState::Ended, "ended", 4),
        ] {
            let answer = answer(Format::Json, state);
            let view = document(&answer);
            assert_eq!((view["state"].as_str(), answer.code), (Some(word), code));
            assert_eq!(view.get("version").is_some(), state == OpState::Applied, "{word}");
        }
    }

    #[test]
    fn output_for_an_unapplied_operation_says_that_a_retry_is_safe() {
        assert_eq!(
            text(&answer(Format::Table, OpState::NotApplied)),
            "state    not_applied\n\
             meaning  not applied and never will be; it is safe to retry\n"
        );
    }
}
