//! `lock`: runs a command while holding a lock.
//!
//! Standard output belongs to the command, and its exit code becomes that of `kvctl`. If the lock is lost, the command
//! is stopped before the lock is released, and the exit code is 4.

mod process;

use std::ffi::OsString;
use std::time::Duration;

use annulus_client::{Acquire, Client, Error, LeaseId, Revision};
use bytes::Bytes;
use clap::Args;
use tokio::process::Command;

use self::process::Running;
pub use self::process::Signals;
use crate::args::parse_duration;
use crate::commands::Context;
use crate::commands::lease::{failure, parse_ttl};
use crate::errors::exit;
use crate::output::Answer;

pub const HELP: &str = r#"The command gets these environment variables:
  ANNULUS_FENCE       KEY@TOKEN, for the --fence option of writes
  ANNULUS_LOCK_KEY    the lock's key
  ANNULUS_LOCK_TOKEN  the fencing token
  ANNULUS_LOCK_LEASE  the lock's lease

--timeout bounds each request, but neither the wait nor the command.

Examples:
  kvctl lock nightly-report --ttl 30s -- ./report.sh
  kvctl lock '{stock}/lock' --try -- sh -c 'kvctl put "{stock}/n" 7 --fence "$ANNULUS_FENCE"'

The exit code is that of the command, or:
  1    the lock is taken (--try, --wait)
  4    the lock was lost, and the command was stopped
  126  the command could not be started
  127  the command was not found"#;

/// Lists the locks of all enclosing `kvctl lock` commands, as words of the form `HEXKEY@TOKEN@LEASE`.
const HELD_VARIABLE: &str = "ANNULUS_LOCKS_HELD";
/// The longest time between SIGTERM and SIGKILL.
const MAX_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct Lock {
    /// Key of the lock
    #[arg(value_name = "K")]
    key: String,
    /// How long the lock outlives a dead holder: 1s to 24h
    #[arg(long, value_name = "TIME", value_parser = parse_ttl, default_value = "30s")]
    ttl: Duration,
    /// Exit with 1 instead of waiting if the lock is taken
    #[arg(long = "try", conflicts_with = "wait")]
    is_try: bool,
    /// Exit with 1 if the lock is still taken after this time [default: wait without a limit]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Command to run, with its arguments
    #[arg(value_name = "CMD", last = true, required = true)]
    command: Vec<OsString>,
}

pub async fn lock(context: &Context, args: &Lock) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let client = context.connect_for_bulk().await?;
    let mut signals = Signals::listen().await?;
    if let Some((token, lease)) = inherited(&client, &key).await? {
        // The enclosing `kvctl lock` renews the lock, and stops this process with the rest of its command.
        return Ok(match Running::start(command(args, &key, token, lease), false) {
            Ok(mut running) => running.wait(&mut signals).await,
            Err(answer) => answer,
        });
    }
    let request = client.lock(key.clone()).ttl(args.ttl);
    let acquired = if args.is_try {
        request.try_acquire().await?.ok_or(exit::NO)
    } else {
        wait_for(request, args.wait, &mut signals).await?
    };
    let lock = match acquired {
        Ok(lock) => lock,
        Err(code) => return Ok(failure(code, &format!("the lock {:?} is taken", args.key))),
    };
    let mut answer = match Running::start(command(args, &key, lock.token(), lock.lease()), true) {
        Ok(mut running) => {
            let ended = tokio::select! {
                biased;
                loss = lock.lost() => Err(loss),
                answer = running.wait(&mut signals) => Ok(answer),
            };
            match ended {
                Ok(answer) => answer,
                Err(loss) => {
                    // A lock that could not be renewed has a quarter of its TTL left.
                    running.stop((args.ttl / 8).min(MAX_GRACE)).await;
                    let message =
                        format!("lost the lock {:?} and stopped the command: {loss}", args.key);
                    failure(exit::UNKNOWN, &message)
                }
            }
        }
        Err(answer) => answer,
    };
    if let Err(error) = lock.release().await {
        answer.err += &format!("kvctl: could not release the lock, which will expire: {error}\n");
    }
    Ok(answer)
}

/// Waits for a lock until `limit` has passed or a signal arrives. The inner error is the exit code in those cases.
pub async fn wait_for(
    request: Acquire,
    limit: Option<Duration>,
    signals: &mut Signals,
) -> Result<Result<annulus_client::Lock, u8>, Error> {
    let mut code = exit::NO;
    let give_up = async {
        let limit = limit.unwrap_or(Duration::MAX);
        if let Ok(signal) = tokio::time::timeout(limit, signals.next()).await {
            code = process::code_of_signal(signal.as_raw());
        }
    };
    let lock = Box::pin(request.acquire_until(give_up)).await?;
    Ok(lock.ok_or(code))
}

/// The token and lease with which an enclosing `kvctl lock` holds this lock, if one does.
async fn inherited(client: &Client, key: &Bytes) -> Result<Option<(Revision, LeaseId)>, Error> {
    let held = std::env::var(HELD_VARIABLE).unwrap_or_default();
    let Some((token, lease)) = find_held(&held, key) else { return Ok(None) };
    // A background process can outlive the command that held the lock.
    Ok((client.get(key.clone()).await?.version == token).then_some((token, lease)))
}

fn find_held(held: &str, key: &[u8]) -> Option<(Revision, LeaseId)> {
    let prefix = format!("{}@", hex::encode(key));
    let (token, lease) =
        held.split(' ').find_map(|it| it.strip_prefix(&prefix))?.split_once('@')?;
    Some((Revision(token.parse().ok()?), lease.parse().ok()?))
}

fn command(args: &Lock, key: &[u8], token: Revision, lease: LeaseId) -> Command {
    let mut words = args.command.iter();
    let mut command = Command::new(words.next().expect("clap requires a command"));
    let outer = std::env::var(HELD_VARIABLE).unwrap_or_default();
    command
        .args(words)
        .env("ANNULUS_FENCE", format!("{}@{token}", args.key))
        .env("ANNULUS_LOCK_KEY", &args.key)
        .env("ANNULUS_LOCK_TOKEN", token.to_string())
        .env("ANNULUS_LOCK_LEASE", lease.to_string())
        .env(HELD_VARIABLE, format!("{}@{token}@{lease} {outer}", hex::encode(key)));
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_entry_for_a_key_is_found_and_malformed_ones_are_ignored() {
        let lease = "5c1e09af-8d20b7e4-12";
        let held = format!("6162@9@{lease} 61@7@{lease} 61@3@{lease} 62@x@{lease} 63@4 ");
        assert_eq!(find_held(&held, b"a"), Some((Revision(7), lease.parse().unwrap())));
        for key in ["b", "c", "d"] {
            assert_eq!(find_held(&held, key.as_bytes()), None, "{key}");
        }
    }
}
