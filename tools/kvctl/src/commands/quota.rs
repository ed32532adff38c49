//! `quota`: shows and changes the limits of key prefixes. [`preview`] describes the effect of a change.
//!
//! A change is validated by the manager and described in full before the user is asked. It succeeds once it is stored,
//! and the output names the nodes that do not have it yet.

mod preview;

use annulus_client::Error;
use annulus_proto::v1;
use annulus_proto::v1::quota_change::Change;
use annulus_text::encoding::Encoding;
use annulus_text::json::BytesField;
use annulus_text::table::{Table, commas, numbers, or_dash, words};
use annulus_text::units::{count_in, human_bytes};
use annulus_transfer::Connection;
use annulus_transfer::mirror::{limit_warning, record_cache};
use annulus_transfer::usage::{Amount, find, measure};
use annulus_types::reserved::{RESTORE_MARKER, standby_as_of_ms};
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;

use self::preview::{Preview, prefix_text, small_cache_warning};
use crate::commands::admin::admin;
use crate::consent::{self, Consent};
use crate::context::Context;
use crate::errors::nothing_applied;
use crate::exit;
use crate::options::parse_size;
use crate::output::{Answer, Format};
use crate::transfer::{connect, lines};

pub const HELP: &str = "\
At a limit, puts, increments and appends under the prefix are refused, and kvctl exits with 3. Reads and deletes
still work. With --evict, the least recently used keys are deleted instead. Bytes are those of keys and values,
before replication. A quota without limits only counts. `set` replaces the whole quota, so repeat the options that
should stay. It first measures a prefix that is not counted yet, for up to --timeout.

Examples:
  kvctl quota set shop/ --bytes 10GiB --keys 5_000_000
  kvctl quota set logs/
  kvctl quota set redis/1/ --bytes 2GiB --evict --dry-run
  kvctl quota list
  kvctl quota remove shop/";

#[derive(Debug, Args)]
pub struct Quota {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Add a quota, or replace the whole quota of a prefix
    Set(QuotaSet),
    /// List the quotas with their usage
    List,
    /// Remove a quota and keep its keys; exits with 1 if there is none
    Remove(QuotaTarget),
}

#[derive(Debug, Args)]
struct QuotaTarget {
    /// The text that the keys start with; it is not a pattern
    #[arg(value_name = "PREFIX")]
    prefix: String,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limit").multiple(true))]
struct QuotaSet {
    /// Limit on the size of the keys and values, such as 10GiB or 500MB
    #[arg(long, value_name = "SIZE", group = "limit", value_parser = parse_bytes)]
    bytes: Option<u64>,
    /// Limit on the number of keys
    #[arg(long, value_name = "N", group = "limit", value_parser = parse_keys)]
    keys: Option<u64>,
    /// Make the prefix a cache: delete the least recently used keys above a limit, including those it holds now
    #[arg(long, requires = "limit")]
    evict: bool,
    #[command(flatten)]
    target: QuotaTarget,
}

fn parse_bytes(text: &str) -> Result<u64, String> {
    at_least_one(parse_size(text)?)
}

fn parse_keys(text: &str) -> Result<u64, String> {
    at_least_one(count_in(0..=u64::MAX)(text)?)
}

fn at_least_one(limit: u64) -> Result<u64, String> {
    if limit == 0 { Err("must be at least 1; omit it for no limit".to_owned()) } else { Ok(limit) }
}

impl Quota {
    /// The flags of a change, or `None` for `list`.
    pub fn consent(&self) -> Option<&Consent> {
        match &self.command {
            QuotaCommand::Set(QuotaSet { target, .. }) | QuotaCommand::Remove(target) => {
                Some(&target.consent)
            }
            QuotaCommand::List => None,
        }
    }
}

#[derive(Debug, Serialize)]
struct QuotaView {
    #[serde(flatten)]
    prefix: BytesField,
    #[serde(skip)]
    cell: String,
    max_bytes: Option<u64>,
    max_keys: Option<u64>,
    evict: bool,
    keys: u64,
    bytes: u64,
    is_complete: bool,
    is_full: bool,
}

impl QuotaView {
    fn new(encoding: Encoding, usage: &v1::QuotaUsage) -> Self {
        let quota = usage.quota.clone().unwrap_or_default();
        Self {
            prefix: BytesField::new("prefix", &quota.prefix),
            cell: encoding.cell(&quota.prefix).0,
            max_bytes: quota.max_bytes,
            max_keys: quota.max_keys,
            evict: quota.evict,
            keys: usage.keys,
            bytes: usage.bytes,
            is_complete: usage.is_complete,
            is_full: usage.is_full,
        }
    }

    /// The usage of the nearer limit, rounded down.
    fn percent(&self) -> Option<u128> {
        let of =
            |used: u64, limit: Option<u64>| (100 * u128::from(used)).checked_div(limit?.into());
        of(self.keys, self.max_keys).max(of(self.bytes, self.max_bytes))
    }

    fn state(&self) -> &'static str {
        match (self.is_full, self.is_complete) {
            (false, true) => "ok",
            (true, true) => "full",
            (false, false) => "incomplete",
            (true, false) => "full, incomplete",
        }
    }
}

#[derive(Debug, Serialize)]
struct ChangeView {
    change: String,
    dry_run: bool,
    before: Option<QuotaView>,
    after: Option<QuotaView>,
    /// The keys and bytes that a cache would evict at once.
    loss: Option<Amount>,
    warnings: Vec<String>,
    pending_nodes: Vec<u32>,
}

pub async fn quota(context: &Context, args: &Quota) -> Result<Answer, Error> {
    let (target, set) = match &args.command {
        QuotaCommand::List => {
            let status = admin(context).await?.quotas().await?;
            return Ok(list(context.format, context.encoding, &status));
        }
        QuotaCommand::Set(set) => (&set.target, Some(set)),
        QuotaCommand::Remove(target) => (target, None),
    };
    let prefix = context.encoding.decode("prefix", &target.prefix)?;
    let change = match set {
        Some(set) => Change::Set(v1::Quota {
            prefix,
            max_bytes: set.bytes,
            max_keys: set.keys,
            evict: set.evict,
        }),
        None => Change::Remove(prefix),
    };
    // An invalid prefix or limit needs no connection.
    annulus_auth::quota::apply(&mut v1::AuthPolicy::default(), &change)?;
    Box::pin(submit(context, &change, &target.consent)).await
}

async fn submit(context: &Context, change: &Change, consent: &Consent) -> Result<Answer, Error> {
    let (Change::Set(v1::Quota { prefix, .. }) | Change::Remove(prefix)) = change;
    let connection = connect(context).await?;
    let client = &connection.client;
    let (admin, encoding) = (client.admin(), context.encoding);
    let mut status = admin.change_quota(change.clone(), true).await.map_err(nothing_applied)?;
    let current = admin.quotas().await.map_err(nothing_applied)?;
    let before = find(&current.quotas, prefix);
    let old = before.and_then(|it| it.quota.as_ref());
    let preview = match (change, old) {
        (Change::Set(quota), _) => Box::pin(examine(context, &connection, quota, before)).await?,
        (Change::Remove(_), Some(old)) => Preview::of_removal(encoding, old),
        (Change::Remove(_), None) => {
            let prefix = prefix_text(encoding, prefix);
            let err = format!("there is no quota for exactly {prefix}; nothing was changed\n");
            return Ok(Answer { err, code: exit::NO, ..Answer::default() });
        }
    };
    let mut err = consent::warn(&preview.warnings);
    if !consent::confirm(consent, &preview.change).await? {
        return Ok(consent::declined());
    }
    if !consent.dry_run {
        // A restore or a standby may have begun during the measurement or the prompt.
        if matches!(change, Change::Set(quota) if quota.has_limit())
            && let Ok(found) = client.get(RESTORE_MARKER).await
        {
            refuse_restore(found.value.as_deref())?;
        }
        status = admin.change_quota(change.clone(), false).await?;
        err += &pending_note(&status);
        if let Change::Set(quota) = change
            && quota.evict
            && let Err(error) = Box::pin(record_cache(&connection, quota)).await
        {
            err += &lines(
                "warning",
                [format!("a stopped mirror may still count its copy as whole: {}", error.kind)],
            );
        }
    }
    let view = ChangeView {
        change: preview.change,
        dry_run: consent.dry_run,
        before: before.map(|it| QuotaView::new(encoding, it)),
        after: find(&status.quotas, prefix).map(|it| QuotaView::new(encoding, it)),
        loss: preview.loss,
        warnings: preview.warnings,
        pending_nodes: if consent.dry_run { Vec::new() } else { status.pending_nodes },
    };
    let head = if view.dry_run { "would " } else { "done: " };
    let answer = Answer::one(context.format, &view, |view| format!("{head}{}\n", view.change));
    Ok(Answer { err, ..answer })
}

/// Finds out what `quota` would do to the keys of its prefix. A group that is down only causes warnings, so that a
/// limit can be raised during an outage.
async fn examine(
    context: &Context,
    connection: &Connection,
    quota: &v1::Quota,
    before: Option<&v1::QuotaUsage>,
) -> Result<Preview, Error> {
    let client = &connection.client;
    let mut warnings = Vec::from_iter(Box::pin(limit_warning(connection, quota)).await);
    let mut used = before.map_or(Amount::UNKNOWN, Amount::from);
    if quota.has_limit() {
        match client.get(RESTORE_MARKER).await {
            Ok(found) => refuse_restore(found.value.as_deref())?,
            Err(error) => warnings.push(format!(
                "a limit would break a running restore or a standby, and the check for those failed: {}",
                nothing_applied(error).kind
            )),
        }
        let warning;
        (used, warning) = Box::pin(measure(client, context.limit, quota, before)).await;
        warnings.extend(warning);
        let groups = client.routes().await.map_or(1, |table| table.groups.len());
        warnings.extend(small_cache_warning(quota, used, groups as u64));
    }
    let old = before.and_then(|it| it.quota.as_ref());
    let mut preview = Preview::of_set(context.encoding, old, quota, used);
    preview.warnings.extend(warnings);
    Ok(preview)
}

/// Fails if the restore's marker exists, because a limit would refuse or evict the keys that are being restored.
fn refuse_restore(marker: Option<&[u8]>) -> Result<(), Error> {
    let message = match marker.map(standby_as_of_ms) {
        None => return Ok(()),
        Some(Some(_)) => {
            "the cluster is a standby, which must hold every key of its source; set limits after \
             `kvctl restore DEST --promote`"
        }
        Some(None) => {
            "a restore is running or was interrupted; set limits once it has finished (see `kvctl doctor`)"
        }
    };
    Err(Error::bad_request("cluster", message))
}

fn pending_note(status: &v1::QuotaStatus) -> String {
    let nodes = &status.pending_nodes;
    let note = || format!("these nodes may still apply older quotas: {}", commas(nodes));
    lines("note", (!nodes.is_empty()).then(note))
}

fn list(format: Format, encoding: Encoding, status: &v1::QuotaStatus) -> Answer {
    let views: Vec<_> = status.quotas.iter().map(|it| QuotaView::new(encoding, it)).collect();
    let mut err = pending_note(status);
    if format == Format::Table && views.iter().any(|it| !it.is_complete) {
        err.push_str(
            "note: incomplete figures may be too low or outdated, because a shard is still being counted or has no \
             leader\n",
        );
    }
    Answer { err, ..Answer::list(format, &views, table) }
}

fn table(views: &[QuotaView]) -> String {
    if views.is_empty() {
        return "no quotas; `kvctl quota set PREFIX` starts counting a prefix\n".to_owned();
    }
    let table = Table::of(
        views,
        [
            (words("prefix"), |it| it.cell.clone()),
            (numbers("keys"), |it| it.keys.to_string()),
            (numbers("max keys"), |it| or_dash(it.max_keys)),
            (numbers("bytes"), |it| human_bytes(it.bytes)),
            (numbers("max bytes"), |it| or_dash(it.max_bytes.map(human_bytes))),
            (numbers("used"), |it| or_dash(it.percent().map(|percent| format!("{percent}%")))),
            (words("at limit"), |it| {
                or_dash(it.percent().map(|_| if it.evict { "evict" } else { "refuse" }))
            }),
            (words("state"), |it| it.state().to_owned()),
        ],
    );
    table.to_string()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;

    use super::*;
    use crate::testing::{document, text};

    fn usage(prefix: &'static [u8], max_keys: Option<u64>, keys: u64) -> v1::QuotaUsage {
        let quota =
            v1::Quota { prefix: Bytes::from_static(prefix), max_keys, ..Default::default() };
        v1::QuotaUsage {
            quota: Some(quota),
            keys,
            bytes: keys << 10,
            is_complete: max_keys.is_some(),
            is_full: max_keys.is_some_and(|max| keys >= max),
        }
    }

    #[test]
    fn list_marks_full_prefixes_and_incomplete_figures() {
        let quotas = vec![usage(b"shop/", Some(10), 12), usage(b"\xff", None, 3)];
        let status = v1::QuotaStatus { quotas, pending_nodes: vec![2] };
        let answer = list(Format::Table, Encoding::Text, &status);
        let expected = "\
prefix       keys  max keys     bytes  max bytes  used  at limit  state
shop/          12        10  12.0 KiB          -  120%  refuse    full
base64:/w==     3         -   3.0 KiB          -     -  -         incomplete
";
        assert_eq!(text(&answer), expected);
        assert!(answer.err.contains("older quotas: 2\nnote: incomplete figures"), "{}", answer.err);
        assert_eq!(
            document(&list(Format::Json, Encoding::Text, &status))[1],
            json!({
                "prefix_base64": "/w==", "max_bytes": null, "max_keys": null, "evict": false,
                "keys": 3, "bytes": 3_072, "is_complete": false, "is_full": false,
            })
        );
    }

    #[test]
    fn limit_is_refused_during_a_restore() {
        assert_eq!(refuse_restore(None), Ok(()));
        let error = refuse_restore(Some(b"restoring")).unwrap_err();
        assert!(error.to_string().contains("a restore is running"), "{error}");
    }
}
