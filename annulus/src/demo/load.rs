//! A light background load that shows what clients notice while the cluster changes.
//!
//! Each writer counts up under its own key, reads each value back linearizably, and pauses between rounds.
//! Every failed call is a problem, and so is a read that does not return the acknowledged value. After a failed write,
//! the key is not checked until the next write is acknowledged.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::Client;
use annulus_runtime::Env;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::files::SourceFile;

/// The pause between a writer's rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Load {
    /// The number of writes, including failed ones.
    pub(super) writes: u64,
    /// The number of reads, including failed ones.
    pub(super) reads: u64,
    /// The latency of the slowest write, during which its key was unwritable.
    pub(super) write_us_max: u64,
    pub(super) read_us_max: u64,
    pub(super) problems: Vec<String>,
    /// The final value of each key.
    pub(super) left: Vec<SourceFile>,
}

/// Writes to `keys` until `is_over` is set, then waits for the calls in flight.
pub(super) async fn run_load(
    env: &Env,
    client: &Client,
    keys: &[String],
    is_over: &AtomicBool,
) -> Load {
    let load = Mutex::new(Load::default());
    join_all(keys.iter().map(|key| run_writer(env, client, key, &load, is_over))).await;
    load.into_inner()
}

async fn run_writer(
    env: &Env,
    client: &Client,
    key: &str,
    load: &Mutex<Load>,
    is_over: &AtomicBool,
) {
    let clock = &env.clock;
    let mut count: u64 = 0;
    let mut kept: Option<Bytes> = None;
    while !is_over.load(Ordering::Relaxed) {
        count += 1;
        let data = Bytes::from(count.to_string());
        let began_us = clock.monotonic_us();
        let put = client.put(key.to_owned(), data.clone()).await;
        let took_us = clock.monotonic_us().saturating_sub(began_us);
        kept = put.is_ok().then_some(data);
        {
            let mut load = load.lock();
            load.writes += 1;
            load.write_us_max = load.write_us_max.max(took_us);
            if let Err(error) = put {
                load.problems.push(format!("{key} could not be set to {count}: {error}"));
            }
        }
        if let Some(expected) = &kept {
            let began_us = clock.monotonic_us();
            let got = client.get(key.to_owned()).await;
            let took_us = clock.monotonic_us().saturating_sub(began_us);
            let mut load = load.lock();
            load.reads += 1;
            load.read_us_max = load.read_us_max.max(took_us);
            match got {
                Ok(found) if found.value.as_ref() == Some(expected) => {}
                Ok(_) => load
                    .problems
                    .push(format!("{key} was set to {count}, but a read returned something else")),
                Err(error) => load.problems.push(format!("{key} could not be read: {error}")),
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    if let Some(data) = kept {
        load.lock().left.push(SourceFile { key: key.to_owned(), data });
    }
}
