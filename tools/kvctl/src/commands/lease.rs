//! `lease`: grants, renews, lists, inspects and revokes leases.
//!
//! A lease that has ended is a result, not an error. The exit code is then 1, except for `revoke`.

use std::time::Duration;

use annulus_client::{Client, Error, LeaseId, LeaseStatus, ListedLease};
use annulus_text::encoding::Encoding;
use annulus_text::json::BytesField;
use annulus_text::table::{Table, numbers, or_dash, pairs, words};
use annulus_text::units::parse_duration;
use bytes::Bytes;
use clap::{Args, Subcommand};
use futures_util::TryStreamExt as _;
use serde::Serialize;

use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Format, print};

pub const HELP: &str = r#"Examples:
  LEASE=$(kvctl lease grant --ttl 10s -o value)
  kvctl put services/web/1 10.0.0.7 --lease "$LEASE"
  kvctl lease keep-alive "$LEASE" &
  kvctl lease list
  kvctl lease inspect "$LEASE" --keys
  kvctl lease revoke "$LEASE"

Exit codes:
  1  the lease has ended (inspect, keep-alive)
  4  keep-alive lost the lease while it was running"#;

#[derive(Debug, Args)]
pub struct Lease {
    #[command(subcommand)]
    command: LeaseCommand,
}

#[derive(Debug, Subcommand)]
enum LeaseCommand {
    /// Create a lease and print its id
    Grant {
        /// The lease ends if it is not renewed for this long: 1s to 24h
        #[arg(long, value_name = "TIME", value_parser = parse_ttl, default_value = "30s")]
        ttl: Duration,
    },
    /// Renew a lease until this command is stopped
    KeepAlive {
        #[command(flatten)]
        lease: LeaseArg,
        /// Renew it once and exit
        #[arg(long)]
        once: bool,
    },
    /// List the leases with their TTL, remaining time and owner
    List,
    /// Show how long a lease has left
    Inspect {
        #[command(flatten)]
        lease: LeaseArg,
        /// Also list the keys that are attached to it
        #[arg(long)]
        keys: bool,
    },
    /// End a lease and delete its keys
    Revoke(LeaseArg),
}

#[derive(Debug, Args)]
struct LeaseArg {
    /// The id that `lease grant` printed
    #[arg(value_name = "ID")]
    id: String,
}

impl LeaseArg {
    fn parse(&self) -> Result<LeaseId, Error> {
        Ok(self.id.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}').parse()?)
    }
}

/// Parses the TTL of a lease or lock.
pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    use annulus_types::limits::{MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS};
    let range = Duration::from_millis(MIN_LEASE_TTL_MS)..=Duration::from_millis(MAX_LEASE_TTL_MS);
    let ttl = parse_duration(text)?;
    if range.contains(&ttl) { Ok(ttl) } else { Err("must be 1s to 24h".to_owned()) }
}

/// JSON output of `lease`.
#[derive(Debug, Serialize)]
struct LeaseView {
    lease: String,
    alive: bool,
    ttl_ms: u128,
    remaining_ms: u128,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<BytesField>>,
}

/// JSON output of `lease list`.
#[derive(Debug, Serialize)]
struct ListedView {
    lease: String,
    ttl_ms: u128,
    remaining_ms: u128,
    owner: Option<String>,
}

pub async fn lease(context: &Context, args: &Lease) -> Result<Answer, Error> {
    let client = context.connect_for_bulk();
    let mut keys = None;
    let status = match &args.command {
        LeaseCommand::Grant { ttl } => client.await?.grant_lease(*ttl).await?,
        LeaseCommand::List => {
            let leases: Vec<_> = client.await?.list_leases().try_collect().await?;
            return Ok(list_answer(context.format, &leases));
        }
        LeaseCommand::Inspect { lease, keys: with_keys } => {
            let id = lease.parse()?;
            let client = client.await?;
            // The keys are read first, so that a lease that is reported alive cannot have lost any by ending.
            if *with_keys {
                keys = Some(sorted_keys(&client, id).await?);
            }
            client.inspect_lease(id).await?
        }
        LeaseCommand::Revoke(lease) => {
            let id = lease.parse()?;
            let status = client.await?.revoke_lease_for(id, "kvctl lease revoke".into()).await?;
            return Ok(status_answer(context, &status, None));
        }
        LeaseCommand::KeepAlive { lease, once } => {
            let id = lease.parse()?;
            let client = client.await?;
            let status = client.keep_alive(id).await?;
            if status.alive && !once {
                let lease = client.hold_lease(id).await?;
                // The lease must be renewed, and its loss noticed, even if nobody reads the output.
                let announce = print(std::io::stdout(), status_answer(context, &status, None).out);
                let loss = tokio::select! {
                    biased;
                    _ = announce => lease.lost().await,
                    loss = lease.lost() => loss,
                };
                lease.detach();
                return Ok(report_loss(&loss.to_string()));
            }
            status
        }
    };
    let code = if status.alive { exit::DONE } else { exit::NO };
    Ok(Answer { code, ..status_answer(context, &status, keys.as_deref()) })
}

/// The keys of a lease in byte order.
pub async fn sorted_keys(client: &Client, lease: LeaseId) -> Result<Vec<Bytes>, Error> {
    let mut keys: Vec<_> = client.lease_keys(lease).try_collect().await?;
    keys.sort();
    Ok(keys)
}

pub fn show_time(span: Duration) -> String {
    humantime::format_duration(span).to_string()
}

fn list_answer(format: Format, leases: &[ListedLease]) -> Answer {
    let view = |lease: &ListedLease| ListedView {
        lease: lease.id.to_string(),
        ttl_ms: lease.ttl.as_millis(),
        remaining_ms: lease.remaining.as_millis(),
        owner: lease.owner.clone(),
    };
    Answer::list(format, &leases.iter().map(view).collect::<Vec<_>>(), |views| {
        if format == Format::Value {
            return views.iter().flat_map(|view| [&view.lease, "\n"]).collect();
        }
        let mut table =
            Table::new([words("lease"), numbers("ttl"), numbers("remaining"), words("owner")]);
        for ListedLease { id, ttl, remaining, owner, .. } in leases {
            let owner = owner.as_ref().map(|name| Encoding::Text.cell(name.as_bytes()).0);
            table.row([id.to_string(), show_time(*ttl), show_time(*remaining), or_dash(owner)]);
        }
        table.to_string()
    })
}

fn status_answer(context: &Context, status: &LeaseStatus, keys: Option<&[Bytes]>) -> Answer {
    let view = LeaseView {
        lease: status.id.to_string(),
        alive: status.alive,
        ttl_ms: status.ttl.as_millis(),
        remaining_ms: status.remaining.as_millis(),
        keys: keys.map(|keys| keys.iter().map(|key| BytesField::new("key", key)).collect()),
    };
    let shown = keys.into_iter().flatten().map(|key| context.encoding.cell(key).0);
    Answer::one(context.format, &view, |view| match (context.format, view.alive) {
        (Format::Value, _) if keys.is_some() => shown.map(|key| key + "\n").collect(),
        (Format::Value, _) => format!("{}\n", view.lease),
        (_, false) => format!("lease {} has ended\n", view.lease),
        (_, true) => {
            let mut lines = vec![
                ("lease", view.lease.clone()),
                ("ttl", show_time(status.ttl)),
                ("remaining", show_time(status.remaining)),
            ];
            lines.extend(keys.map(|keys| ("keys", keys.len().to_string())));
            lines.extend(shown.map(|key| ("", key)));
            pairs(&lines)
        }
    })
}

/// An exit code with one line on standard error.
pub fn failure(code: u8, message: &str) -> Answer {
    Answer { err: format!("kvctl: {message}\n"), code, ..Answer::default() }
}

/// Like [`failure`], for a lost lease. A successor may start at any moment, so nothing may delay the exit.
pub fn report_loss(message: &str) -> Answer {
    crate::signals::set_hurried(true);
    failure(exit::UNKNOWN, message)
}
