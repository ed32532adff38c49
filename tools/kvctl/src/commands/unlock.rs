//! `unlock`: ends the current acquisition of a lock or election by revoking its lease.
//!
//! The user confirms one acquisition. If the lock changes hands while the prompt is open, nothing is changed.

use std::time::Duration;

use annulus_client::{Error, LeaseId, LockStatus};
use annulus_text::encoding::Encoding;
use annulus_text::json::BytesField;
use annulus_types::token_of;
use bytes::Bytes;
use clap::Args;
use serde::Serialize;

use crate::commands::lease::{failure, sorted_keys};
use crate::consent::{self, Consent};
use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Format};

pub const HELP: &str = "\
The command revokes the holder's lease, which also deletes the lease's other keys. The holder's fenced writes
fail at once, and the next waiter gets the lock. The holder itself notices within a third of its TTL.
If the lock's key was deleted and the first ticket blocks the queue, the command revokes that ticket's lease.

Examples:
  kvctl lock nightly-report --status
  kvctl unlock nightly-report
  kvctl unlock nightly-report --token 12 --yes

Exit codes:
  1  nothing was changed: the lock is free, has another token, or changed hands meanwhile
  2  the key is not a lock";

/// A message names at most this many keys.
const MAX_NAMED_KEYS: usize = 10;
/// The listing of the lease's keys needs every shard. It gets half of `--timeout`, and at most this long.
const MAX_LISTING_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct Unlock {
    /// Key of the lock or election
    #[arg(value_name = "K")]
    key: String,
    /// Unlock only if the holder has this fencing token
    #[arg(long, value_name = "N")]
    token: Option<u64>,
    #[command(flatten)]
    pub consent: Consent,
}

/// JSON output of `unlock`.
#[derive(Debug, Serialize)]
struct UnlockView {
    /// Null if the lock had no holder, and its first ticket blocked the queue.
    token: Option<u64>,
    lease: String,
    /// The keys that go with the lease, besides the lock and its ticket. Null if they are unknown.
    other_keys: Option<Vec<BytesField>>,
    /// Why they are unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    other_keys_unknown: Option<String>,
    dry_run: bool,
}

/// The other keys of a lease, or the reason why they are unknown.
type Others = Result<Vec<Bytes>, String>;

pub async fn unlock(context: &Context, args: &Unlock) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let client = context.connect_for_bulk().await?;
    let status = client.inspect_lock(key).await?;
    let name = quoted(context.encoding, &status.key);
    let unchanged =
        |why: &str| Ok(failure(exit::NO, &format!("the lock {name} {why}; nothing was changed")));
    let token = status.holder.as_ref().map(|holder| holder.token.0);
    match (args.token, token) {
        (None, _) => check_is_lock(&status)?,
        (Some(expected), Some(token)) if expected == token => {}
        (Some(_), Some(token)) => return unchanged(&format!("is held with token {token}")),
        (Some(_), None) => return unchanged("has no holder"),
    }
    let Some((lease, ticket)) = status.blocker() else {
        let Some(first) = status.queue.first() else { return unchanged("is free") };
        let ticket = quoted(context.encoding, &first.ticket);
        return unchanged(&format!(
            "is blocked by the key {ticket}, which has no lease; delete it"
        ));
    };
    let limit = (context.limit / 2).min(MAX_LISTING_TIME);
    let others: Others = match tokio::time::timeout(limit, sorted_keys(&client, lease)).await {
        Ok(Ok(keys)) => {
            Ok(keys.into_iter().filter(|key| *key != status.key && Some(key) != ticket).collect())
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("not every shard answered in time".to_owned()),
    };
    let change = describe(context.encoding, &status, lease, &others);
    let dry_run = args.consent.dry_run;
    if !consent::confirm(&args.consent, &format!("revoke {change}")).await? {
        return Ok(consent::declined());
    }
    if !dry_run && !client.force_unlock(&status).await? {
        return unchanged("has changed hands");
    }
    let view = UnlockView {
        token,
        lease: lease.to_string(),
        other_keys: others
            .as_ref()
            .ok()
            .map(|keys| keys.iter().map(|key| BytesField::new("key", key)).collect()),
        other_keys_unknown: others.err(),
        dry_run,
    };
    Ok(Answer::one(context.format, &view, |_| match context.format {
        Format::Value => format!("{lease}\n"),
        _ if dry_run => format!("would revoke {change}\n"),
        _ => format!("revoked {change}\n"),
    }))
}

/// Tells a lock from another leased key by the traces of the lock recipe: a ticket, or a lease that was placed by the
/// key's hash. A client need not leave either, so `--token` skips this check.
fn check_is_lock(status: &LockStatus) -> Result<(), Error> {
    let Some(holder) = &status.holder else { return Ok(()) };
    let is_placed = holder.lease.token().0 == token_of(&status.key).0.max(1);
    if is_placed || holder.ticket.is_some() || !status.queue.is_empty() {
        return Ok(());
    }
    let message = format!(
        "is not a lock: it has no tickets, and its lease {} was not granted for it; if it is one, add --token {}",
        holder.lease, holder.token
    );
    Err(Error::bad_request("key", message))
}

/// For example `the lease 5c1e09af-8d20b7e4-12, which holds the lock "job" with token 13 and has no other keys`.
fn describe(encoding: Encoding, status: &LockStatus, lease: LeaseId, others: &Others) -> String {
    let name = quoted(encoding, &status.key);
    let role = match &status.holder {
        Some(holder) if holder.value.is_empty() => {
            format!("holds the lock {name} with token {}", holder.token)
        }
        Some(holder) => {
            let value = quoted(encoding, &holder.value);
            format!("holds the lock {name} as {value} with token {}", holder.token)
        }
        None => format!("is first in the queue of the free lock {name}"),
    };
    let others = match others {
        Ok(others) => others,
        Err(why) => {
            return format!(
                "the lease {lease}, which {role} and takes its other keys with it, which are unknown ({why})"
            );
        }
    };
    let named: Vec<_> = others.iter().take(MAX_NAMED_KEYS).map(|it| quoted(encoding, it)).collect();
    let more = if others.len() > named.len() { ", …" } else { "" };
    let keys = match others.len() {
        0 => "has no other keys".to_owned(),
        1 => format!("takes 1 other key with it ({})", named[0]),
        count => format!("takes {count} other keys with it ({}{more})", named.join(", ")),
    };
    format!("the lease {lease}, which {role} and {keys}")
}

fn quoted(encoding: Encoding, bytes: &[u8]) -> String {
    match encoding.show(bytes) {
        (text, true) => format!("base64:{text}"),
        (text, false) => format!("{text:?}"),
    }
}
