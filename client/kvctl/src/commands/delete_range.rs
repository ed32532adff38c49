//! `delete` with `--prefix`, `--from`, `--to` or `--all`.
//!
//! The count that the user confirms also fixes the position of the delete, so keys written while the prompt is open
//! survive.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyRange};
use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1;
use serde_json::json;

use crate::args::Delete;
use crate::commands::scan::key_range;
use crate::commands::{Context, consent};
use crate::output::Answer;
use crate::values::Encoding;

/// A range delete does not need the manager, so it does not wait long for it.
const VERSION_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn delete_range(context: &Context, args: &Delete) -> Result<Answer, Error> {
    let range = range_of(context.encoding, args)?;
    let client = context.connect_for_bulk().await?;
    // Under access control, the caller may lack the role for this check, and the refusal would be audited.
    if !context.uses_tls() {
        check_version(&client, context.limit).await?;
    }
    let counted = client.count(range.clone()).await?;
    let change = format!("delete {}", describe(counted.count, args));
    if args.consent.dry_run {
        let view = json!({ "deleted": 0, "count": counted.count, "dry_run": true });
        return Ok(Answer::one(context.format, &view, |_| format!("would {change}\n")));
    }
    // Ask even if there are no keys, so that a script without --yes fails on its first run.
    if !consent::confirm(&args.consent, &change).await? {
        return Ok(consent::declined());
    }
    let deleted = client.delete_range(range).as_of(&counted).await?.deleted;
    let text = |_: &_| format!("deleted {}\n", describe(deleted, args));
    Ok(Answer::one(context.format, &json!({ "deleted": deleted }), text))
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
