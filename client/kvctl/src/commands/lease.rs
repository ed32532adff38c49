//! `lease`: grants, renews, inspects and revokes leases.
//!
//! A lease that has ended is a result, not an error. The exit code is then 1, except for `revoke`.

use std::time::Duration;

use annulus_client::{Error, LeaseId, LeaseStatus};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::args::parse_duration;
use crate::commands::Context;
use crate::errors::exit;
use crate::output::{Answer, Format, pairs};

pub const HELP: &str = r#"Examples:
  LEASE=$(kvctl lease grant --ttl 10s -o value)
  kvctl put services/web/1 10.0.0.7 --lease "$LEASE"
  kvctl lease keep-alive "$LEASE" &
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
    /// Show how long a lease has left
    Inspect(LeaseArg),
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
}

pub async fn lease(context: &Context, args: &Lease) -> Result<Answer, Error> {
    let client = context.connect_for_bulk();
    let status = match &args.command {
        LeaseCommand::Grant { ttl } => client.await?.grant_lease(*ttl).await?,
        LeaseCommand::Inspect(lease) => {
            let id = lease.parse()?;
            client.await?.inspect_lease(id).await?
        }
        LeaseCommand::Revoke(lease) => {
            let id = lease.parse()?;
            return Ok(status_answer(context.format, &client.await?.revoke_lease(id).await?));
        }
        LeaseCommand::KeepAlive { lease, once } => {
            let id = lease.parse()?;
            let client = client.await?;
            let status = client.keep_alive(id).await?;
            if status.alive && !once {
                let lease = client.hold_lease(id).await?;
                // The lease must be renewed even if nobody reads the output.
                let _ = status_answer(context.format, &status).deliver();
                let loss = lease.lost().await;
                lease.detach();
                return Ok(failure(exit::UNKNOWN, &loss.to_string()));
            }
            status
        }
    };
    let code = if status.alive { exit::DONE } else { exit::NO };
    Ok(Answer { code, ..status_answer(context.format, &status) })
}

fn status_answer(format: Format, status: &LeaseStatus) -> Answer {
    let view = LeaseView {
        lease: status.id.to_string(),
        alive: status.alive,
        ttl_ms: status.ttl.as_millis(),
        remaining_ms: status.remaining.as_millis(),
    };
    let show = |span| humantime::format_duration(span).to_string();
    Answer::one(format, &view, |view| match (format, view.alive) {
        (Format::Value, _) => format!("{}\n", view.lease),
        (_, false) => format!("lease {} has ended\n", view.lease),
        (_, true) => pairs(&[
            ("lease", view.lease.clone()),
            ("ttl", show(status.ttl)),
            ("remaining", show(status.remaining)),
        ]),
    })
}

/// An exit code with one line on standard error.
pub fn failure(code: u8, message: &str) -> Answer {
    Answer { err: format!("kvctl: {message}\n"), code, ..Answer::default() }
}
