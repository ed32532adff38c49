//! The arguments and output that `backup`, `restore`, `import` and `export` share. [`annulus_transfer`] does the work.

use std::path::PathBuf;

use annulus_client::{Client, Error};
use annulus_text::units::{counted, human_bytes};
use annulus_transfer::backup::{self, BackupId, Contents, Dest, Summary};
use annulus_transfer::{Connection, CopyError};
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::errors;
use crate::output::{Answer, Format};
use crate::progress::observer;

pub async fn connect(context: &Context) -> Result<Connection, Error> {
    Ok(connection_of(context, context.connect_for_bulk().await?))
}

/// See [`Context::connect_for_service`].
pub async fn connect_to_follow(context: &Context) -> Result<Connection, Error> {
    Ok(connection_of(context, context.connect_for_service().await?))
}

fn connection_of(context: &Context, client: Client) -> Connection {
    let mut connection = Connection::new(client, context.limit);
    connection.uses_tls = context.uses_tls();
    connection
}

#[derive(Debug, Args)]
pub struct Location {
    /// Directory or s3://BUCKET/PATH that holds the backups
    #[arg(value_name = "DEST")]
    dest: PathBuf,
    /// Get S3 credentials from the IAM role of this instance, container or pod
    #[arg(long)]
    s3_role: bool,
}

impl Location {
    pub async fn open(&self, context: &Context) -> Result<Dest, Error> {
        Dest::open(&self.get(), context.limit, observer()).await
    }

    pub async fn create(&self, context: &Context) -> Result<Dest, Error> {
        Dest::create(&self.get(), context.limit, observer()).await
    }

    fn get(&self) -> backup::Location {
        let mut location = backup::Location::new(&self.dest);
        location.s3_role = self.s3_role;
        location
    }
}

/// The arguments that select one backup.
#[derive(Debug, Args)]
pub struct Selection {
    #[command(flatten)]
    pub location: Location,
    /// Id or number of the backup, from `kvctl backup list` [default: the latest finished one]
    #[arg(long)]
    pub id: Option<String>,
    /// File with the secret key of an encrypted backup, from `age-keygen`; may be repeated
    #[arg(long, value_name = "FILE")]
    pub identity: Vec<PathBuf>,
}

/// Formats the result of `backup`, `backup verify` or `restore`. `verb` says what was done.
pub fn report(context: &Context, verb: &str, summary: &Summary, pause_ms: Option<f64>) -> Answer {
    #[derive(Serialize)]
    struct View<'a> {
        id: &'a BackupId,
        #[serde(flatten)]
        summary: &'a Summary,
        #[serde(skip_serializing_if = "Option::is_none")]
        write_pause_ms: Option<f64>,
    }
    let view = View { id: &summary.id, summary, write_pause_ms: pause_ms };
    Answer::one(context.format, &view, |View { id, summary, .. }| {
        let Contents { keys, digest, .. } = summary.contents;
        let kind = if summary.base.is_some() { "incremental" } else { "full" };
        let kind =
            format!("{}{kind}", if summary.packing.is_encrypted() { "encrypted " } else { "" });
        let keys = keys_text(keys);
        let size = human_bytes(summary.stored_bytes);
        let pause =
            pause_ms.map(|ms| format!("writes paused for {ms:.1} ms\n")).unwrap_or_default();
        format!("{verb} {kind} backup {id}: {keys}, {size}, digest {digest}\n{pause}")
    })
}

/// Formats messages for standard error, one per line.
pub fn lines(label: &str, messages: impl IntoIterator<Item = String>) -> String {
    let line = |text: String| format!("{label}: {}\n", text.replace(char::is_control, " "));
    messages.into_iter().map(line).collect()
}

pub fn keys_text(keys: u64) -> String {
    counted(keys, "key")
}

/// The result of an import or export.
pub fn summary_line(verb: &str, keys: u64, bytes: u64, resumed: u64) -> String {
    let keys = keys_text(keys);
    let resumed = if resumed == 0 { String::new() } else { format!(", resumed after {resumed}") };
    format!("{verb} {keys} ({}){resumed}\n", human_bytes(bytes))
}

/// Adds `notes` to standard error, unless the output is JSON.
pub fn with_notes(mut answer: Answer, format: Format, notes: &[String]) -> Answer {
    if format == Format::Table {
        answer.err.extend(notes.iter().map(|note| format!("note: {note}\n")));
    }
    answer
}

/// Reports a failed import or export. `hint` tells the user how to check the current state.
pub fn failed(context: &Context, error: CopyError, hint: &str) -> Result<Answer, Error> {
    if !error.has_started && error.notes.is_empty() {
        return Err(*error.cause);
    }
    let answer = errors::answer(&error.cause, context.format, &context.endpoints, hint);
    Ok(with_notes(answer, context.format, &error.notes))
}

#[cfg(test)]
mod tests {
    use annulus_transfer::files::io_error;
    use rustix::io::Errno;

    use super::*;
    use crate::errors::answer;

    #[test]
    fn io_errors_differ_in_exit_code_kind_and_advice() {
        for (errno, code, kind, advice) in [
            (Errno::NOSPC, 3, "DiskFull", "free space"),
            (Errno::DQUOT, 3, "DiskFull", "free space"),
            (Errno::FBIG, 3, "DiskFull", "free space"),
            (Errno::IO, 3, "NotReady", "try again"),
            (Errno::STALE, 3, "NotReady", "try again"),
            (Errno::ACCESS, 5, "Forbidden", "permissions"),
            (Errno::ROFS, 5, "Forbidden", "permissions"),
            (Errno::NOENT, 2, "BadRequest", "check the path"),
            (Errno::LOOP, 2, "BadRequest", "check the path"),
        ] {
            let error = io_error("write", "out/a", &errno.into());
            assert!(!error.is_retryable());
            let line = answer(&error, Format::Table, &["node:1".to_owned()], "");
            assert_eq!(line.code, code, "{}", line.err);
            for expected in ["cannot write out/a: ", kind, advice] {
                assert!(line.err.contains(expected), "{}", line.err);
            }
            for about_the_cluster in ["endpoints", "deletes", "whoami", "replica"] {
                assert!(!line.err.contains(about_the_cluster), "{}", line.err);
            }
            let json = answer(&error, Format::Json, &[], "").err;
            let json: serde_json::Value = serde_json::from_str(&json).unwrap();
            assert_eq!(json["kind"], kind);
            assert_eq!(json["source"] == "storage", code != 2, "{json}");
            assert!(json["message"].as_str().unwrap().starts_with("cannot write out/a: "));
        }
    }
}
