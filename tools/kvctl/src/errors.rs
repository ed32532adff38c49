//! Turns an error into an exit code and either a one-line message or a JSON document.
//!
//! Invariant (W4): every failure exit code except 4 promises that nothing was applied, and is used only if the error
//! guarantees that. Both an unknown outcome and an applied change whose result was lost exit with 4, because a blind
//! retry would be wrong in either case. Read-only commands cannot apply anything, so their errors pass through
//! [`nothing_applied`] first. An import from Redis that skips keys has not failed: it prints its result, and exits
//! with 1.
//!
//! If the error has an operation id, every format includes it. The one-line message also gives the `op status` command
//! that resolves it. The errors of that command describe the operation, not the lookup, so they pass through
//! [`in_doubt`].

use annulus_client::{Error, OpIdText};
use annulus_text::error::ErrorView;
use annulus_text::json::json_line;
use annulus_transfer::StorageFailure;
pub use annulus_transfer::nothing_applied;
use annulus_types::error::NO_QUORUM_CAUSE;
use annulus_types::{ErrorKind, Limit, MayHaveApplied};
use serde::Serialize;

use crate::exit;
use crate::output::{Answer, Format};

#[must_use]
pub fn exit_code(error: &Error) -> u8 {
    if error.may_have_applied != MayHaveApplied::No {
        return exit::UNKNOWN;
    }
    if let Some((failure, _)) = StorageFailure::of(error) {
        let is_denied = matches!(failure, StorageFailure::Denied | StorageFailure::RedisDenied);
        return if is_denied { exit::DENIED } else { exit::UNAVAILABLE };
    }
    match error.kind {
        ErrorKind::BadRequest { ref field, .. } if field == "tls" => exit::DENIED,
        // A full prefix is like a full disk: the same command works once there is room.
        ErrorKind::BadRequest { .. } if error.kind.is_prefix_full() => exit::UNAVAILABLE,
        ErrorKind::BadRequest { .. } if error.kind.is_lease_ended() => exit::NO,
        ErrorKind::PreconditionFailed { .. } | ErrorKind::Fenced { .. } => exit::NO,
        ErrorKind::BadRequest { .. }
        | ErrorKind::WrongCluster { .. }
        | ErrorKind::Unimplemented => exit::USAGE,
        ErrorKind::Unauthenticated | ErrorKind::Forbidden => exit::DENIED,
        ErrorKind::OutcomeUnknown => exit::UNKNOWN,
        ErrorKind::NotLeader { .. }
        | ErrorKind::StaleRoute { .. }
        | ErrorKind::Moving { .. }
        | ErrorKind::NoQuorum
        | ErrorKind::Overloaded
        | ErrorKind::TooStale { .. }
        | ErrorKind::WriterExpired
        | ErrorKind::OpIdReused
        | ErrorKind::HistoryLost
        | ErrorKind::Compacted { .. }
        | ErrorKind::Lagged { .. }
        | ErrorKind::NotReady { .. }
        | ErrorKind::ShardHalted { .. }
        | ErrorKind::DiskFull
        | ErrorKind::UnsupportedVersion
        | ErrorKind::DeadlineExceeded { .. }
        | ErrorKind::Cancelled
        | ErrorKind::Internal { .. } => exit::UNAVAILABLE,
    }
}

/// Formats `error` for output. `check_hint` tells the user how to check the current state.
#[must_use]
pub fn answer(error: &Error, format: Format, endpoints: &[String], check_hint: &str) -> Answer {
    let err = match format {
        Format::Table | Format::Value => line(error, endpoints, &advice_for(error, check_hint)),
        Format::Json | Format::Jsonl => document(error),
    };
    Answer { err, code: exit_code(error), ..Answer::default() }
}

/// Marks the failure of a lookup of `op`. Whatever its cause, it says nothing about whether `op` was applied.
#[must_use]
pub fn in_doubt(error: Error, op: OpIdText) -> Error {
    Error { may_have_applied: MayHaveApplied::Unknown, op: Some(op), ..error }
}

/// Formats an `error` that is [`in_doubt`]. Its advice is for the lookup.
#[must_use]
pub fn failed_lookup(error: &Error, format: Format, endpoints: &[String]) -> Answer {
    let err = match format {
        Format::Table | Format::Value => {
            let advice = advice_for(&nothing_applied(error.clone()), "check `kvctl status`");
            line(error, endpoints, &format!("do not repeat it yet; for this lookup, {advice}"))
        }
        Format::Json | Format::Jsonl => document(error),
    };
    Answer { err, code: exit_code(error), ..Answer::default() }
}

/// Formats the refusal of a `user` who has no role at all.
#[must_use]
pub fn no_role(error: &Error, format: Format, user: &str) -> Answer {
    let message = format!(
        "{}: user {user:?} has no role; an admin can grant one with `kvctl auth user add {user:?} ROLE`",
        error.kind
    );
    refusal(error, format, message, ())
}

/// Formats an `error` with the command's own message, and adds the `details` to its JSON.
#[must_use]
pub fn refusal(error: &Error, format: Format, message: String, details: impl Serialize) -> Answer {
    let err = match format {
        Format::Table | Format::Value => format!("error: {message}; {}\n", outcome(error)),
        Format::Json | Format::Jsonl => document_with(error, message, details),
    };
    Answer { err, code: exit_code(error), ..Answer::default() }
}

/// Formats a clap error: help on standard output, or a usage error. `suggestion` replaces clap's message.
#[must_use]
pub fn arguments(
    error: &clap::Error,
    suggestion: Option<String>,
    json: bool,
    may_have_applied: MayHaveApplied,
) -> Answer {
    let as_json = |message: String| {
        document(&Error { may_have_applied, ..Error::bad_request("arguments", message) })
    };
    if let Some(suggestion) = suggestion {
        let err = if json { as_json(suggestion) } else { format!("error: {suggestion}\n") };
        return Answer { err, code: exit::USAGE, ..Answer::default() };
    }
    if !error.use_stderr() {
        return Answer::text(error.to_string());
    }
    let full = error.to_string();
    let err = if json {
        let what = full.split("\n\n").next().unwrap_or_default();
        let what = one_line(what.strip_prefix("error: ").unwrap_or(what));
        as_json(what)
    } else {
        full
    };
    Answer { err, code: exit::USAGE, ..Answer::default() }
}

/// Formats one line: the error, the endpoints, whether the change was applied, and advice.
fn line(error: &Error, endpoints: &[String], advice: &str) -> String {
    let kind = kind_name(error);
    let place = match error.kind {
        ErrorKind::BadRequest { .. } => kind.to_owned(),
        _ => format!("{kind}, endpoints {}", endpoints.join(", ")),
    };
    let what = match &error.kind {
        // The reason already names its subject, such as a node, an address or the routing table.
        ErrorKind::NotReady { reason } => one_line(reason),
        ErrorKind::BadRequest { message, .. } if error.kind.is_prefix_full() => one_line(message),
        // The advice has the remedy.
        ErrorKind::NoQuorum => NO_QUORUM_CAUSE.to_owned(),
        _ => one_line(&cause(error)),
    };
    format!("error: {what} ({place}); {}; {advice}\n", outcome(error))
}

fn outcome(error: &Error) -> &'static str {
    match error.may_have_applied {
        MayHaveApplied::No => "nothing was applied",
        // Only an import or a restore meets a full prefix after some of its writes.
        MayHaveApplied::Yes if error.kind.is_prefix_full() => "only a part was applied",
        MayHaveApplied::Yes => "the change was applied",
        MayHaveApplied::Unknown => "the change may have been applied",
    }
}

fn kind_name(error: &Error) -> &'static str {
    StorageFailure::of(error).map_or(error.kind.name(), |(failure, _)| failure.kind_name())
}

/// Describes the limit that was hit, or else the kind of error.
fn cause(error: &Error) -> String {
    let limit = Limit::describe(&error.kind, error.retry_after_ms);
    limit.map_or_else(|| error.kind.to_string(), |(_, text)| text)
}

/// Joins `text` into one line, whatever control characters a node put into it.
fn one_line(text: &str) -> String {
    let lines = text.split(char::is_control).map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(" ")
}

fn advice_for(error: &Error, check_hint: &str) -> String {
    // The error does not tell a lost majority from a broken link. `status` shows the first, and `doctor` both.
    let reached_no_leader =
        matches!(error.kind, ErrorKind::NoQuorum | ErrorKind::NotLeader { leader: None });
    let and_status = if reached_no_leader { ", and see `kvctl status` for the cause" } else { "" };
    match (error.may_have_applied, &error.op) {
        (MayHaveApplied::No, _) => {}
        (MayHaveApplied::Yes, _) if error.kind.is_prefix_full() => {
            return "run it again once `kvctl quota list` shows room".to_owned();
        }
        (MayHaveApplied::Yes, None) => return format!("{check_hint} to see the result"),
        (MayHaveApplied::Yes, Some(op)) => {
            return format!("run `kvctl op status {op}` to see its version");
        }
        (MayHaveApplied::Unknown, None) => {
            return format!("{check_hint} before retrying{and_status}");
        }
        (MayHaveApplied::Unknown, Some(op)) => {
            return format!("run `kvctl op status {op}` before retrying{and_status}");
        }
    }
    if let Some((failure, _)) = StorageFailure::of(error) {
        return failure.advice().to_owned();
    }
    let advice = match &error.kind {
        _ if reached_no_leader => {
            "run `kvctl status` to see which nodes are down and how to recover, or `kvctl doctor` for broken links"
        }
        ErrorKind::NotLeader { .. }
        | ErrorKind::StaleRoute { .. }
        | ErrorKind::Moving { .. }
        | ErrorKind::NoQuorum => "try again, or check `kvctl status`",
        ErrorKind::NotReady { .. } => "try again, or check --endpoints and `kvctl status`",
        ErrorKind::OutcomeUnknown => return format!("{check_hint} before retrying"),
        ErrorKind::Overloaded
        | ErrorKind::WriterExpired
        | ErrorKind::OpIdReused
        | ErrorKind::Cancelled => "try again",
        ErrorKind::TooStale { .. } => "try again, or use a different --consistency",
        ErrorKind::PreconditionFailed { .. } => return format!("{check_hint} before retrying"),
        ErrorKind::Fenced { .. } => "acquire the lock again",
        ErrorKind::HistoryLost => {
            "start a new session with a different --session file, or a new watch with --initial"
        }
        ErrorKind::Compacted { .. } | ErrorKind::Lagged { .. } => {
            "watch again with --initial, and without the old position"
        }
        ErrorKind::ShardHalted { .. } => "check the log of the node that responded",
        ErrorKind::DiskFull => "free disk space (deletes are still accepted)",
        ErrorKind::BadRequest { field, .. } if field == "file" => "check the file and try again",
        ErrorKind::BadRequest { field, .. } if field == "path" => "check the path and try again",
        ErrorKind::BadRequest { field, .. }
            if matches!(&**field, "upgrade" | "growth" | "merge_after" | "balance") =>
        {
            "check `kvctl upgrade status`"
        }
        ErrorKind::BadRequest { .. } if error.kind.is_prefix_full() => {
            "reads and deletes still work, and `kvctl quota list` shows the usage"
        }
        ErrorKind::BadRequest { field, .. } if field == "disks" => "check `kvctl doctor`",
        ErrorKind::BadRequest { field, .. } if field == "force" => "add --force to go ahead",
        ErrorKind::BadRequest { field, .. } if field == "tls" => {
            "check --ca, --cert, --key and the host names in --endpoints"
        }
        kind if kind.is_lease_ended() => "get a new lease with `kvctl lease grant`",
        ErrorKind::BadRequest { .. } => "fix the command (see --help)",
        ErrorKind::WrongCluster { .. } => "use endpoints from a single cluster",
        ErrorKind::UnsupportedVersion => "use a kvctl version that matches the cluster",
        ErrorKind::DeadlineExceeded { .. } => {
            "check the endpoints, or try again with a longer --timeout"
        }
        ErrorKind::Unauthenticated => {
            "pass --cert and --key, or a token that is neither expired nor revoked in --token-file"
        }
        ErrorKind::Forbidden => {
            "see your permissions with `kvctl auth whoami`, and ask an admin for `kvctl auth user add USER ROLE`"
        }
        ErrorKind::Unimplemented => "check `kvctl upgrade status`",
        ErrorKind::Internal { .. } => "search the node logs for the id of this error",
    };
    match error.retry_after_ms {
        0 => advice.to_owned(),
        ms => format!("wait {ms} ms, then {advice}"),
    }
}

/// Formats the fields of `ErrorDetail` as a one-line JSON document.
fn document(error: &Error) -> String {
    json_line(&view_of(error))
}

fn document_with(error: &Error, message: String, details: impl Serialize) -> String {
    let mut view = view_of(error);
    view.message = message;
    json_line(&view.with(details))
}

fn view_of(error: &Error) -> ErrorView {
    let mut view = ErrorView::of(&annulus_types::Error {
        kind: error.kind.clone(),
        may_have_applied: error.may_have_applied,
        retry_after_ms: error.retry_after_ms,
    });
    view.op = error.op.map(|op| op.to_string());
    if let Some((failure, message)) = StorageFailure::of(error) {
        let has_reason =
            matches!(failure, StorageFailure::Unavailable | StorageFailure::RedisUnavailable);
        let reason = has_reason.then_some(("reason", message));
        let fields = [("source", failure.source())].into_iter().chain(reason);
        view.kind = failure.kind_name();
        view.own = fields.map(|(name, value)| (name.to_owned(), value.into())).collect();
    }
    view
}

#[cfg(test)]
mod tests;
