//! Shortcuts for commands that one call of the client library can execute, without a prior read or a conflict.
//!
//! They give the same replies as `strings`, to which they leave all bad arguments.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, IncrResult};
use annulus_types::limits::{MAX_TTL_MS, VALUE_BYTES};

use crate::args::{NOT_AN_INTEGER, OVERFLOW, integer};
use crate::job::Job;
use crate::reply::{Outcome, Reply, failure};
use crate::strings;

/// A kind of command of which several in a row, on one key, need only one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    Get,
    Set,
    /// Increments of one sign, so that no partial sum overflows unless the total does.
    Add {
        is_negative: bool,
    },
}

impl GroupKind {
    pub fn of(job: &Job) -> Option<Self> {
        let command = job.plain_command()?;
        match (command.spec.name, &command.args[1..]) {
            ("get", _) => Some(Self::Get),
            ("set", [_, value]) if value.len() <= VALUE_BYTES => Some(Self::Set),
            ("incr" | "incrby" | "decr" | "decrby", _) => {
                Some(Self::Add { is_negative: strings::delta(&command.args).ok()? < 0 })
            }
            _ => None,
        }
    }
}

/// Executes jobs of one kind and key with one call. Returns `None` if nothing was changed and they must run singly.
pub async fn execute_group(client: &Client, jobs: &[Arc<Job>]) -> Option<Vec<Reply>> {
    let last = jobs.last()?;
    if matches!(GroupKind::of(last)?, GroupKind::Get | GroupKind::Set) {
        return Some(vec![Reply::from(execute(client, last).await?); jobs.len()]);
    }
    let (mut total, mut partial_sums) = (0_i64, Vec::new());
    for job in jobs {
        total = total.checked_add(strings::delta(&job.plain_command()?.args).ok()?)?;
        partial_sums.push(total);
    }
    match client.incr(last.keys.first()?.clone(), total).await {
        Ok(counted) => {
            let before = counted.sum()? - total;
            Some(partial_sums.into_iter().map(|sum| Reply::Integer(before + sum)).collect())
        }
        Err(error) => Some(vec![Reply::Error(failure(error)); jobs.len()]),
    }
}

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
