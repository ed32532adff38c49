//! Writes records with many puts in flight.
//!
//! Invariants:
//! - A put starts only after the previous put of the same key has been acknowledged, so the last record wins.
//! - The reported position advances in input order. Every record before it is written, or superseded by a later one.
//! - The window of puts in flight is bounded in bytes. It shrinks when puts are slow, so that they do not time out in
//!   a queue that the import itself created.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_types::limits::MAX_DEADLINE;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use super::record::Record;
use super::source::{Source, Summary};

/// The approximate memory of a put in flight, apart from its key and value.
const PUT_OVERHEAD_BYTES: usize = 4 * 1024;
const MIN_WINDOW_BYTES: usize = 64 * PUT_OVERHEAD_BYTES;
const MAX_WINDOW_BYTES: usize = 16 * 1024 * 1024;
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Records in input order, with their numbers.
pub type Batch = Vec<(u64, Record)>;

fn cost(record: &Record) -> usize {
    record.key.len() + record.value.len() + PUT_OVERHEAD_BYTES
}

/// Sends the records from number `first` on. Stops early if the receiver is dropped.
pub fn read_batches(
    source: &Source,
    first: u64,
    sender: &mpsc::Sender<Batch>,
) -> Result<Summary, String> {
    let send = |batch| {
        sender.blocking_send(without_superseded(batch)).map_err(|_| "the import stopped".to_owned())
    };
    let (mut batch, mut bytes) = (Batch::new(), 0);
    let summary = source.read(|number, record| {
        if number >= first {
            bytes += cost(&record);
            batch.push((number, record));
        }
        if bytes >= BATCH_BYTES {
            bytes = 0;
            send(std::mem::take(&mut batch))?;
        }
        Ok(())
    })?;
    send(batch).map(|()| summary)
}

/// Keeps the last record of each key. A frequently repeated key would otherwise cost a round trip per record.
fn without_superseded(mut batch: Batch) -> Batch {
    let mut seen = HashSet::with_capacity(batch.len());
    batch.reverse();
    batch.retain(|(_, record)| seen.insert(record.key.clone()));
    batch.reverse();
    batch
}

/// Writes all batches, and reports in `written` how many records are done. `timeout` is the deadline of each put.
pub async fn put_all(
    client: &Client,
    mut batches: mpsc::Receiver<Batch>,
    timeout: Duration,
    written: &watch::Sender<u64>,
) -> Result<(), Error> {
    let slow = timeout.min(MAX_DEADLINE) / 8;
    let (mut waiting, mut puts) = (VecDeque::<(u64, Record)>::new(), FuturesOrdered::new());
    let (mut keys_in_flight, mut bytes_in_flight, mut window) =
        (HashSet::new(), 0, MIN_WINDOW_BYTES);
    loop {
        while let Some((_, next)) = waiting.front()
            && bytes_in_flight < window
            && keys_in_flight.insert(next.key.clone())
            && let Some((number, record)) = waiting.pop_front()
        {
            let bytes = cost(&record);
            bytes_in_flight += bytes;
            // Under tokio's cooperative budget, the set would poll all ready puts again after every 128 replies.
            puts.push_back(unconstrained(async move {
                let (Record { key, value, ttl }, started) = (record, Instant::now());
                let put = client.put(key.clone(), value);
                let put = if let Some(ttl) = ttl { put.ttl(ttl) } else { put };
                put.await.map(|_| (number, key, bytes, started.elapsed()))
            }));
        }
        tokio::select! {
            biased;
            Some(batch) = batches.recv(), if waiting.is_empty() => waiting = batch.into(),
            Some(done) = puts.next() => {
                let (number, key, bytes, latency) = done?;
                keys_in_flight.remove(&key);
                bytes_in_flight -= bytes;
                window = if latency < slow { window + bytes } else { window.saturating_sub(bytes / 2) };
                window = window.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
                written.send_replace(number + 1);
            }
            else => return Ok(()),
        }
    }
}
