//! `MGET`, `EXISTS`, `TOUCH`, `DEL` and `UNLINK` beyond the limits of one call to the cluster.
//!
//! With more than 1,000 keys they are divided into calls, and are atomic only per key. Each call has its own
//! deadline, and none starts after [`LARGE_COMMAND_TIME`].
//!
//! A read of up to 1,000 keys stays atomic, however large the values are. After reading all keys in chunks, it reads
//! the *unstable* ones in one atomic read, which is the instant of the result. It then reads the others again: an
//! unchanged version proves that the key had its value at that instant. A key is unstable if it has been seen to
//! change, or if it is missing, because it can then come and go unnoticed.

use std::collections::BTreeSet;

use annulus_client::{Client, Error, ErrorKind, Found, MayHaveApplied, Revision, Token, Txn};
use annulus_types::limits::{TXN_GET_BYTES, TXN_KEYS};
use annulus_types::token::token_of;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::job::Job;
use crate::limits::{LARGE_COMMAND_TIME, LARGE_READS, LARGE_REPLY_BYTES, RETRY_TIME};
use crate::reply::{Outcome, Reply, failure};
use crate::view::stored_key;

const MAX_CONCURRENT_DELETES: usize = 128;

/// Bounds the memory that the process takes for replies that it is still collecting.
static READ_PERMITS: Semaphore = Semaphore::const_new(LARGE_READS);

/// Executes a large job, or a read whose values exceed one atomic read. Returns `None` for any other command.
pub async fn large(client: &Client, job: &Job) -> Option<Reply> {
    let command = job.plain_command()?;
    let deadline = Instant::now() + LARGE_COMMAND_TIME;
    let outcome = match command.spec.name {
        "mget" | "exists" | "touch" => {
            Box::pin(read(client, job, &command.args[1..], deadline)).await
        }
        "del" | "unlink" if job.is_large() => Box::pin(delete(client, &job.keys, deadline)).await,
        _ => return None,
    };
    Some(outcome.into())
}

fn too_slow() -> String {
    format!("the command did not finish in {LARGE_COMMAND_TIME:?}; send fewer keys at a time")
}

async fn read(client: &Client, job: &Job, names: &[Bytes], deadline: Instant) -> Outcome {
    let permit = timeout_at(deadline, READ_PERMITS.acquire()).await;
    let _permit = permit.map_err(|_| format!("TRYAGAIN {}", too_slow()))?;
    let mut reader = Reader {
        client,
        deadline,
        keys: &job.keys,
        keeps_values: job.name() == "mget",
        seen: vec![(Revision(0), None); job.keys.len()],
        value_bytes: 0,
        chunk_keys: TXN_KEYS,
    };
    if job.is_large() {
        reader.read_except(&BTreeSet::new()).await?;
    } else {
        reader.read_atomically().await?;
    }
    let values = names.iter().map(|name| {
        let index = job.keys.binary_search(&stored_key(job.db, name)).ok()?;
        reader.seen[index].1.clone()
    });
    if !reader.keeps_values {
        return Ok(Reply::count(values.flatten().count()));
    }
    let reply = Reply::Array(values.map(Reply::value).collect());
    check_reply_size(reply.size()).map(|()| reply)
}

fn check_reply_size(bytes: usize) -> Outcome<()> {
    if bytes > LARGE_REPLY_BYTES {
        return Err(format!(
            "ERR a reply may have at most {LARGE_REPLY_BYTES} bytes; ask for less"
        ));
    }
    Ok(())
}

/// Reads `keys`, which its methods identify by their indexes.
struct Reader<'a> {
    client: &'a Client,
    deadline: Instant,
    keys: &'a [Bytes],
    keeps_values: bool,
    /// The latest version and value of each key. Values are empty unless they are kept.
    seen: Vec<(Revision, Option<Bytes>)>,
    value_bytes: usize,
    /// Adapts to the size of the values.
    chunk_keys: usize,
}

impl Reader<'_> {
    async fn read_atomically(&mut self) -> Outcome<()> {
        let retry_until = Instant::now() + RETRY_TIME;
        while Instant::now() < retry_until {
            self.read_except(&BTreeSet::new()).await?;
            let mut unstable: BTreeSet<usize> =
                (0..self.keys.len()).filter(|index| self.seen[*index].1.is_none()).collect();
            loop {
                let indexes = Vec::from_iter(unstable.iter().copied());
                let Some(found) = self.fetch(&indexes).await? else { break };
                self.record(&indexes, found)?;
                let changed = self.read_except(&unstable).await?;
                if changed.is_empty() {
                    return Ok(());
                } else if Instant::now() >= retry_until {
                    break;
                }
                unstable.extend(changed);
            }
        }
        Err(format!("TRYAGAIN the keys kept changing for {RETRY_TIME:?}; read fewer at a time"))
    }

    /// Reads all other keys in chunks. Returns those that have changed.
    async fn read_except(&mut self, skipped: &BTreeSet<usize>) -> Outcome<Vec<usize>> {
        let indexes = Vec::from_iter((0..self.keys.len()).filter(|index| !skipped.contains(index)));
        let (mut rest, mut changed) = (&indexes[..], Vec::new());
        while !rest.is_empty() {
            let (chunk, later) = rest.split_at(rest.len().min(self.chunk_keys));
            let Some(found) = self.fetch(chunk).await? else {
                self.chunk_keys = chunk.len().div_ceil(4);
                continue;
            };
            let bytes: usize = found.iter().map(|it| it.value.as_ref().map_or(0, Bytes::len)).sum();
            if bytes <= TXN_GET_BYTES / 3 {
                self.chunk_keys = TXN_KEYS.min(2 * self.chunk_keys);
            }
            changed.extend(self.record(chunk, found)?);
            rest = later;
        }
        Ok(changed)
    }

    /// Reads keys at one instant, or returns `None` if their values are too large for that. A multi-get would have no
    /// bound on its size.
    async fn fetch(&self, indexes: &[usize]) -> Outcome<Option<Vec<Found>>> {
        if indexes.is_empty() {
            return Ok(Some(Vec::new()));
        }
        if Instant::now() >= self.deadline {
            return Err(format!("TRYAGAIN {}", too_slow()));
        }
        let keys = Vec::from_iter(indexes.iter().map(|index| self.keys[*index].clone()));
        match self.client.txn_get(keys).await {
            Err(Error { kind: ErrorKind::BadRequest { field, .. }, .. })
                if field == "keys" && indexes.len() > 1 =>
            {
                Ok(None)
            }
            result => result.map(Some).map_err(failure),
        }
    }

    /// Returns the keys that have changed.
    fn record(&mut self, indexes: &[usize], found: Vec<Found>) -> Outcome<Vec<usize>> {
        let size = |value: Option<&Bytes>| value.map_or(0, Bytes::len);
        let mut changed = Vec::new();
        for (&index, found) in indexes.iter().zip(found) {
            if self.seen[index].0 == found.version {
                continue;
            }
            // A slice would keep the node's whole reply in memory.
            let value = found.value.map(|value| {
                if self.keeps_values { Bytes::copy_from_slice(&value) } else { Bytes::new() }
            });
            self.value_bytes += size(value.as_ref());
            self.value_bytes -= size(self.seen[index].1.as_ref());
            self.seen[index] = (found.version, value);
            changed.push(index);
        }
        check_reply_size(self.value_bytes).map(|()| changed)
    }
}

/// After a failure or the deadline it starts no more calls, but waits for the running ones, so that they cannot undo a
/// later write.
async fn delete(client: &Client, keys: &[Bytes], deadline: Instant) -> Outcome {
    let mut waiting = Vec::from_iter(keys.iter().map(|key| (token_of(key), key.clone())));
    waiting.sort_unstable();
    let mut running = FuturesUnordered::new();
    let (mut deleted, mut is_unknown, mut first_error) = (0, false, None::<Error>);
    loop {
        while first_error.is_none()
            && running.len() < MAX_CONCURRENT_DELETES
            && Instant::now() < deadline
        {
            let Some(txn) = next_deletion(client, &mut waiting) else { break };
            running.push(txn.into_future());
        }
        let Some(result) = running.next().await else { break };
        match result.map_err(Error::from) {
            Ok(committed) => deleted += committed.results.iter().filter(|it| it.existed).count(),
            Err(error) => {
                is_unknown |= error.may_have_applied != MayHaveApplied::No;
                first_error = first_error.or(Some(error));
            }
        }
    }
    let cause = match first_error {
        None if waiting.is_empty() => return Ok(Reply::count(deleted)),
        None => too_slow(),
        Some(error) if deleted == 0 && !is_unknown => return Err(failure(error)),
        Some(error) => error.to_string(),
    };
    Err(format!(
        "ERR partly applied: at least {deleted} keys were deleted, and others may remain: {cause}"
    ))
}

/// Takes the last keys that have the same token, because deleting them together needs no locks.
fn next_deletion(client: &Client, sorted: &mut Vec<(Token, Bytes)>) -> Option<Txn> {
    let token = sorted.last()?.0;
    let count = sorted.iter().rev().take(TXN_KEYS).take_while(|(it, _)| *it == token).count();
    let keys = sorted.split_off(sorted.len() - count);
    Some(keys.into_iter().fold(client.txn().results(), |txn, (_, key)| txn.delete(key)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::commands::Command;

    #[tokio::test]
    async fn no_call_starts_after_the_deadline() {
        // This node never answers, so a call would end with another error.
        let node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = node.local_addr().unwrap().to_string();
        let client = Client::builder().endpoints([endpoint]).connect_lazily().unwrap();
        let args = vec![Bytes::from("mget"), Bytes::from("k")];
        let commands = vec![Command::parse(args.clone()).unwrap()];
        let job = Job::new(0, commands, None, &Arc::new(Semaphore::new(1))).unwrap();

        let error = Box::pin(read(&client, &job, &args[1..], Instant::now())).await.unwrap_err();
        assert_eq!(error, format!("TRYAGAIN {}", too_slow()));
        let error = Box::pin(delete(&client, &job.keys, Instant::now())).await.unwrap_err();
        assert!(error.starts_with("ERR partly applied") && error.ends_with(&too_slow()), "{error}");
    }
}
