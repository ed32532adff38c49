//! `lock`: runs a command while holding a lock.
//!
//! Standard output belongs to the command, and its exit code becomes that of `kvctl`. The lock is held until every
//! process that the command started has exited, except daemons. If the lock is lost, they are stopped, and the exit
//! code is 4.

mod process;
mod supervisor;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use annulus_client::{Acquire, Client, Error, LeaseId, LeaseLoss, Revision};
use annulus_text::units::parse_duration;
use bytes::Bytes;
use clap::Args;
use rustix::process::Signal;
use tokio::time::timeout;

use self::process::{Running, cannot_run, code_of_status};
use self::supervisor::{Event, PIPE_VARIABLE, Parent};
use crate::commands::lease::{failure, parse_ttl, report_loss};
use crate::context::Context;
use crate::exit;
use crate::output::Answer;
use crate::signals::code_of_signal;

pub const HELP: &str = r#"The lock is held until the command and every process that it started have exited. Daemons,
which start a new session and close their inherited file descriptors, do not count.

The command gets these environment variables:
  ANNULUS_FENCE       KEY@TOKEN, for the --fence option of writes to any key
  ANNULUS_LOCK_KEY    the lock's key
  ANNULUS_LOCK_TOKEN  the fencing token
  ANNULUS_LOCK_LEASE  the lock's lease

--timeout bounds each request, but neither the wait nor the command.

Examples:
  kvctl lock nightly-report --ttl 30s -- ./report.sh
  kvctl lock restock --try -- sh -c 'kvctl put stock 7 --fence "$ANNULUS_FENCE"'

The exit code is that of the command, or:
  1    the lock is taken (--try, --wait)
  4    the lock was lost; the command was stopped if it still ran
  126  the command could not be started
  127  the command was not found"#;

/// Lists the locks of all enclosing `kvctl lock` commands, as words of the form `HEXKEY@TOKEN@LEASE`.
const HELD_VARIABLE: &str = "ANNULUS_LOCKS_HELD";
/// The longest time between SIGTERM and SIGKILL.
const MAX_GRACE: Duration = Duration::from_secs(5);
const LAST_CHECK_DEADLINE: Duration = Duration::from_secs(2);
/// Lets the runtime deliver an event that is already pending.
const PENDING_WAIT: Duration = Duration::from_millis(1);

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
    /// Release the lock when the command itself exits, even if its background processes still run
    #[arg(long)]
    close: bool,
    /// Show the holder and the queue instead of taking the lock; exits with 1 if there is no holder
    #[arg(long, conflicts_with_all = ["ttl", "is_try", "wait", "close", "command"])]
    status: bool,
    /// Command to run, with its arguments
    #[arg(value_name = "CMD", last = true, required_unless_present = "status")]
    command: Vec<OsString>,
    /// False if another program runs `kvctl` as a library, with other arguments than its own.
    #[arg(skip)]
    pub owns_process: bool,
}

pub async fn lock(context: &Context, args: &Lock) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    if args.status {
        return super::lock_status::status(context, key).await;
    }
    if args.owns_process && std::env::var_os(PIPE_VARIABLE).is_some() {
        return Box::pin(supervise(context, args, key)).await;
    }
    let Some((token, lease)) = inherited(context, &key).await? else {
        if args.owns_process {
            return supervisor::run(args.ttl).await;
        }
        return Box::pin(supervise(context, args, key)).await;
    };
    // The enclosing `kvctl lock` renews the lock, and treats this process like the rest of its command.
    let mut command = tokio::process::Command::from(command(args, &key, token, lease));
    let status =
        if args.owns_process { Err(command.as_std_mut().exec()) } else { command.status().await };
    Ok(match status {
        Ok(status) => Answer { code: code_of_status(status), ..Answer::default() },
        Err(error) => cannot_run(command.as_std(), &error),
    })
}

/// Acquires the lock, runs the command and releases the lock.
async fn supervise(context: &Context, args: &Lock, key: Bytes) -> Result<Answer, Error> {
    let mut parent = Parent::open(args.ttl, args.owns_process)?;
    let mut connect = pin!(context.connect_for_bulk());
    let client = loop {
        tokio::select! {
            client = &mut connect => break client?,
            event = parent.next() => if let Some(code) = code_of_event(event) {
                return Ok(Answer { code, ..Answer::default() });
            },
        }
    };
    let request = client.lock(key.clone()).ttl(args.ttl);
    let lock = match acquire(request, args, &mut parent).await? {
        Ok(lock) => lock,
        Err(exit::NO) => {
            return Ok(failure(exit::NO, &format!("the lock {:?} is taken", args.key)));
        }
        Err(code) => return Ok(Answer { code, ..Answer::default() }),
    };
    parent.resist_job_control()?;
    let mut command = command(args, &key, lock.token(), lock.lease());
    let mut answer = match Running::start(&mut command, args.owns_process, args.close) {
        Ok(running) => attend(args, &client, &lock, running, &mut parent).await,
        Err(error) => cannot_run(&command, &error),
    };
    if let Err(error) = lock.release().await {
        answer.err += &format!("kvctl: could not release the lock, which will expire: {error}\n");
    }
    Ok(answer)
}

/// Acquires the lock, unless `--try`, `--wait` or a signal ends the attempt. The inner error is then the exit code.
async fn acquire(
    request: Acquire,
    args: &Lock,
    parent: &mut Parent,
) -> Result<Result<annulus_client::Lock, u8>, Error> {
    let mut expired = pin!(tokio::time::sleep(args.wait.unwrap_or(Duration::MAX)));
    loop {
        let (is_paused, mut event) = (parent.is_paused(), None);
        let give_up = async {
            event = tokio::select! {
                () = &mut expired => None,
                event = parent.next() => Some(event),
            };
        };
        // A paused waiter leaves the queue, and joins it again when it is resumed.
        let lock = if is_paused {
            give_up.await;
            None
        } else if args.is_try {
            drop(give_up);
            Box::pin(request.clone().try_acquire()).await?
        } else {
            Box::pin(request.clone().acquire_until(give_up)).await?
        };
        if let Some(lock) = lock {
            event = timeout(PENDING_WAIT, parent.next()).await.ok();
            if event.is_none() {
                return Ok(Ok(lock));
            }
            lock.release().await?;
        }
        if let Some(code) = event.map_or(Some(exit::NO), code_of_event) {
            return Ok(Err(code));
        }
    }
}

/// The exit code, if this event ends a wait.
fn code_of_event(event: Event) -> Option<u8> {
    match event {
        Event::Relayed(signal) | Event::Direct(signal) => Some(code_of_signal(signal.as_raw())),
        Event::Killed => Some(code_of_signal(Signal::KILL.as_raw())),
        Event::Paused | Event::Resumed => None,
    }
}

/// Passes signals on until the command's processes have exited, or stops them if the lock cannot be kept.
async fn attend(
    args: &Lock,
    client: &Client,
    lock: &annulus_client::Lock,
    mut running: Running,
    parent: &mut Parent,
) -> Answer {
    let reason = loop {
        tokio::select! {
            biased;
            loss = lock.lost() => break explain(loss),
            // A signal comes before the exit that it causes.
            event = parent.next() => match event {
                Event::Relayed(signal) => running.pass_on(signal, false),
                Event::Direct(signal) => running.pass_on(signal, true),
                Event::Paused => break "kvctl was paused for most of the TTL".to_owned(),
                Event::Killed => break "kvctl was killed".to_owned(),
                Event::Resumed => {}
            },
            code = running.wait() => return conclude(args, client, lock, code).await,
        }
    };
    // A lock that could not be renewed has a quarter of its TTL left.
    let is_stopped = running.stop((args.ttl / 8).min(MAX_GRACE)).await
        || tokio::select! {
            _ = lock.lost() => false,
            _ = running.wait() => true,
        };
    let outcome = if is_stopped { "stopped the command" } else { "could not stop the command" };
    report_loss(&format!("lost the lock {:?} and {outcome}: {reason}", args.key))
}

/// Returns the command's exit code, unless the lock was taken away since its last renewal. If the key cannot be read,
/// that renewal still counts.
async fn conclude(args: &Lock, client: &Client, lock: &annulus_client::Lock, code: u8) -> Answer {
    let held = client.holds_lock(lock.key(), lock.token(), lock.lease(), LAST_CHECK_DEADLINE).await;
    if matches!(held, Ok(false)) {
        let (key, reason) = (&args.key, explain(LeaseLoss::Ended));
        let message =
            format!("lost the lock {key:?} before the command exited with {code}: {reason}");
        return report_loss(&message);
    }
    Answer { code, ..Answer::default() }
}

/// Says why a lock was lost.
pub fn explain(loss: LeaseLoss) -> String {
    let other_cause = ", or the key was deleted or overwritten";
    format!("{loss}{}", if loss == LeaseLoss::Ended { other_cause } else { "" })
}

/// The token and lease with which an enclosing `kvctl lock` holds this lock, if one does.
async fn inherited(context: &Context, key: &Bytes) -> Result<Option<(Revision, LeaseId)>, Error> {
    let held = std::env::var(HELD_VARIABLE).unwrap_or_default();
    let Some((token, lease)) = find_held(&held, key) else { return Ok(None) };
    // The variable can outlive the lock, for example in a saved environment.
    let client = context.connect_for_bulk().await?;
    let is_held = client.holds_lock(key, token, lease, context.limit).await?;
    Ok(is_held.then_some((token, lease)))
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
        .env_remove(PIPE_VARIABLE)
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
