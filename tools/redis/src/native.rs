//! Shortcuts for commands that one call of the client library can execute, without a prior read or a conflict.
//!
//! They give the same replies as `strings`, to which they leave all bad arguments.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, IncrResult};
use annulus_types::limits::{MAX_TTL_MS, VALUE_BYTES};

use crate::args::{NOT_AN_INTEGER, OVERFLOW, integer};
use crate::job::Job;
use crate::reply::{Outcome, Reply, failure};
use crate::strings;

/// Returns `None` if the job has no shortcut.
pub async fn execute(client: &Client, job: &Job) -> Option<Outcome> {
    let (command, key) = (job.plain_command()?, job.keys.first()?.clone());
    let result = match (command.spec.name, &command.args[1..]) {
        ("get", _) => client.get(key).await.map(|found| Reply::value(found.value)),
        ("set", [_, value]) if value.len() <= VALUE_BYTES => {
            client.put(key, value.clone()).await.map(|_| Reply::OK)
        }
        ("incr" | "incrby" | "decr" | "decrby", _) => client
            .incr(key, strings::delta(&command.args).ok()?)
            .await
            .map(|counted| match counted.result {
                IncrResult::Done => Reply::Integer(counted.value),
                IncrResult::OutOfBounds => Reply::Error(OVERFLOW.to_owned()),
                IncrResult::NotANumber => Reply::Error(NOT_AN_INTEGER.to_owned()),
            }),
        (name @ ("expire" | "pexpire"), [_, time]) => {
            let ms = integer(time).ok()?.checked_mul(if name == "expire" { 1_000 } else { 1 })?;
            let ms = u64::try_from(ms).ok().filter(|ms| (1..=MAX_TTL_MS).contains(ms))?;
            match client.expire(key, Duration::from_millis(ms)).await {
                Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => {
                    Ok(Reply::Integer(0))
                }
                result => result.map(|_| Reply::Integer(1)),
            }
        }
        ("del" | "unlink", _) => {
            let txn = job.keys.iter().fold(client.txn(), |txn, key| txn.delete(key.clone()));
            let results =
                txn.results().await.map(|committed| committed.results).map_err(Error::from);
            results
                .map(|results| Reply::count(results.iter().filter(|result| result.existed).count()))
        }
        _ => return None,
    };
    Some(result.map_err(failure))
}
