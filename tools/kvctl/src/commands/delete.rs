//! `delete`: deletes one key, or a range with `--prefix`, `--from`, `--to` or `--all`.
//!
//! The count that the user confirms also fixes the position of a range delete, so keys written while the prompt is
//! open survive. A standby's range that holds the marker is counted again, once the follower is fenced off.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyCount, KeyRange};
use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1;
use annulus_text::encoding::Encoding;
use annulus_transfer::{Connection, check_standby, is_standby};
use annulus_types::reserved::RESTORE_MARKER;
use annulus_types::{MayHaveApplied, Receipt, Revision};
use bytes::Bytes;
use clap::Args;
use serde_json::json;
use tokio::time::timeout;

use crate::commands::scan::key_range;
use crate::consent::{self, Consent};
use crate::context::Context;
use crate::options::FenceOption;
use crate::output::{Answer, Format};
use crate::receipt::write_view;
use crate::session::CommandSession;
use crate::transfer::connect;

pub const HELP: &str = "\
For a prefix or range, the command counts the keys and asks first. Keys written after the count survive.
The delete is not atomic: if it fails, run it again to delete the rest. --timeout applies to each request.

Examples:
  kvctl delete user:1
  kvctl delete user:1 --if-version 12
  kvctl delete --prefix session: --dry-run
  kvctl delete --from log/2025 --to log/2026 --yes
  kvctl delete --all";

/// A range delete does not need the manager, so it does not wait long for it.
const VERSION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the check for a standby may outlast the count of a range without the marker, where it only warns.
const STANDBY_CHECK_GRACE: Duration = Duration::from_millis(200);
const STANDBY_WARNING: &str = "warning: this cluster is a standby; its follower does not notice deleted keys, and \
    deleting its marker can leave half a transaction; to fail over, run `kvctl restore DEST --promote` instead";

/// The options of `delete` that select a range instead of one key.
const RANGE_OPTIONS: [&str; 4] = ["prefix", "from", "to", "all"];

#[derive(Debug, Args)]
#[command(mut_arg("fence", |fence| fence.conflicts_with_all(RANGE_OPTIONS)))]
pub struct Delete {
    /// Key to delete
    #[arg(
        value_name = "K",
        allow_negative_numbers = true,
        required_unless_present_any = RANGE_OPTIONS,
        conflicts_with_all = RANGE_OPTIONS,
        conflicts_with = "dry_run"
    )]
    pub key: Option<String>,
    /// Delete only if the key is at this version
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..),
        conflicts_with_all = RANGE_OPTIONS
    )]
    pub if_version: Option<u64>,
    #[command(flatten)]
    pub fence: FenceOption,
    /// Keep a session in this file, so that later reads in the session see this write. Use the file for one command at
    /// a time
    #[arg(long, value_name = "FILE", conflicts_with_all = RANGE_OPTIONS)]
    pub session: Option<PathBuf>,
    /// Delete the keys that start with this text; it is not a pattern
    #[arg(long, value_name = "P")]
    pub prefix: Option<String>,
    /// Delete this key and those after it, in byte order
    #[arg(long, value_name = "K")]
    pub from: Option<String>,
    /// Delete the keys before this one, in byte order
    #[arg(long, value_name = "K")]
    pub to: Option<String>,
    /// Delete every key in the cluster
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub consent: Consent,
}

pub async fn delete(context: &Context, args: &Delete) -> Result<Answer, Error> {
    let Some(key) = &args.key else { return delete_range(context, args).await };
    let key = context.encoding.decode_key(key)?;
    let fence = args.fence.decode(context.encoding)?;
    let stored = CommandSession::open(context, args.session.as_deref()).await?;
    if key == RESTORE_MARKER {
        let mut connection = Connection::new(stored.client.clone(), context.budget());
        connection.uses_tls = context.uses_tls();
        if Box::pin(check_standby(&connection)).await? {
            let message = "the cluster is a standby, and deleting its marker can leave half a transaction; to fail \
                over, run `kvctl restore DEST --promote`";
            return Err(Error::bad_request("cluster", message));
        }
    }
    let mut call = stored.session.delete(key.clone()).deadline(context.mutation_budget());
    if let Some(version) = args.if_version {
        call = call.if_version(Revision(version));
    }
    if let Some(fence) = fence {
        call = call.fence(fence);
    }
    let written = call.await?;
    stored.save(MayHaveApplied::Yes).await?;
    Ok(delete_answer(context.format, &key, written.version, &written.receipt))
}

fn delete_answer(format: Format, key: &Bytes, version: Revision, receipt: &Receipt) -> Answer {
    let view = write_view(key, version, receipt);
    Answer::one(format, &view, |_| {
        format!("deleted (revision {} of shard {})\n", receipt.revision.0, receipt.shard.0)
    })
}

async fn delete_range(context: &Context, args: &Delete) -> Result<Answer, Error> {
    let range = range_of(context.encoding, args)?;
    let connection = connect(context).await?;
    let client = &connection.client;
    // Under access control, the caller may lack the role for this check, and the refusal would be audited.
    if !context.uses_tls() {
        check_version(client, context.limit).await?;
    }
    let (counted, in_standby) = count(&connection, range.clone()).await?;
    let err =
        if in_standby { consent::unread(&[STANDBY_WARNING.to_owned()]) } else { String::new() };
    let whose = if in_standby { " of this standby" } else { "" };
    let change = format!("delete {}{whose}", describe(counted.count, args));
    if args.consent.dry_run {
        let view = json!({ "deleted": 0, "count": counted.count, "dry_run": true });
        let answer = Answer::one(context.format, &view, |_| format!("would {change}\n"));
        return Ok(Answer { err, ..answer });
    }
    // Ask even if there are no keys, so that a script without --yes fails on its first run.
    if !consent::confirm(&args.consent, &change).await? {
        return Ok(consent::declined());
    }
    let _ = std::io::stderr().write_all(err.as_bytes());
    // The standby may have been promoted while the prompt was open.
    let ends_standby = in_standby
        && range.contains(RESTORE_MARKER)
        && Box::pin(check_standby(&connection)).await?;
    let deleted = if ends_standby {
        Box::pin(delete_with_marker(client, range)).await?
    } else {
        client.delete_range(range).as_of(&counted).await?.deleted
    };
    let text = |_: &_| format!("deleted {}\n", describe(deleted, args));
    Ok(Answer::one(context.format, &json!({ "deleted": deleted }), text))
}

/// Deletes a standby's marker first. Its follower keeps rewriting it, so it would outlive the keys that it vouches for.
async fn delete_with_marker(client: &Client, range: KeyRange) -> Result<u64, Error> {
    client.delete(RESTORE_MARKER).await?;
    let partly_applied =
        |error: Error| Error { may_have_applied: MayHaveApplied::Unknown, op: None, ..error };
    let counted = client.count(range.clone()).await.map_err(partly_applied)?;
    Ok(client.delete_range(range).as_of(&counted).await.map_err(partly_applied)?.deleted + 1)
}

/// Also returns whether the cluster is known to be a standby.
async fn count(connection: &Connection, range: KeyRange) -> Result<(KeyCount, bool), Error> {
    if range.contains(RESTORE_MARKER) {
        let counted = connection.client.count(range).await?;
        return Ok((counted, Box::pin(check_standby(connection)).await?));
    }
    let mut counting = connection.client.count(range).into_future();
    let mut check = Box::pin(is_standby(connection));
    tokio::select! {
        in_standby = &mut check => Ok((counting.await?, in_standby)),
        counted = &mut counting => {
            let counted = counted?;
            Ok((counted, timeout(STANDBY_CHECK_GRACE, check).await.unwrap_or(false)))
        }
    }
}

/// Rejects a range that selects all keys by accident, for example through an unset shell variable.
fn range_of(encoding: Encoding, args: &Delete) -> Result<KeyRange, Error> {
    let options = [&args.prefix, &args.from, &args.to].map(Option::as_deref);
    let range = key_range(encoding, options)?;
    let empty = ["prefix", "from"].into_iter().zip(options).find(|(_, text)| *text == Some(""));
    match empty {
        _ if args.all && !range.is_all() => {
            Err(Error::bad_request("all", "cannot be combined with a prefix or range"))
        }
        Some((field, _)) if !args.all => {
            Err(Error::bad_request(field, "is empty; omit it, or pass --all to delete every key"))
        }
        _ if range.is_all() && !args.all => {
            Err(Error::bad_request("prefix", "selects every key; pass --all to delete them"))
        }
        _ => Ok(range),
    }
}

/// Fails before the count and the prompt if the cluster is known to be too old.
async fn check_version(client: &Client, limit: Duration) -> Result<(), Error> {
    let required = v1::PurgeRequest::default().spec().min_machine_version;
    match client.admin().deadline(limit.min(VERSION_CHECK_TIMEOUT)).upgrade_status().await {
        Ok(status) if status.version < required.into() => {
            Err(Error::refused(ErrorKind::Unimplemented))
        }
        _ => Ok(()),
    }
}

/// For example `3 keys with prefix "user:"`.
fn describe(count: u64, args: &Delete) -> String {
    let mut text = if count == 1 { "1 key".to_owned() } else { format!("{count} keys") };
    if args.all {
        return text + " in the whole cluster";
    }
    for (words, bound) in
        [("with prefix", &args.prefix), ("from", &args.from), ("before", &args.to)]
    {
        text.extend(bound.as_ref().map(|bound| format!(" {words} {bound:?}")));
    }
    if count == 0 && args.prefix.as_ref().is_some_and(|prefix| prefix.ends_with('*')) {
        text.push_str(" (a prefix is not a pattern)");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{document, text, write_receipt};

    #[test]
    fn output_of_delete_is_stable() {
        let receipt = write_receipt();
        let key = Bytes::from_static(b"k");
        let delete = delete_answer(Format::Jsonl, &key, Revision(0), &receipt);
        assert_eq!(document(&delete)["version"], json!(0));
        let delete = delete_answer(Format::Table, &key, Revision(0), &receipt);
        assert_eq!(text(&delete), "deleted (revision 40 of shard 5)\n");
    }
}
