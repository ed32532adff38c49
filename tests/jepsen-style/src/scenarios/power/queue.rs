//! A queue of large, incompressible values, whose deleted entries make the engines sweep.
//!
//! Each step adds one entry and deletes the oldest, in one batch. A step that a crash has interrupted is repeated, so
//! the exact contents are known after every completed step. No completed delete is repeated, which would hide a
//! revived entry.

use std::time::Duration;

use annulus_client::{Client, KeyRange};
use anyhow::{Result, ensure};
use futures_util::TryStreamExt as _;

use crate::cluster::READY;
use crate::process::ticker;

const PREFIX: &str = "{queue}/";
const VALUE_BYTES: usize = 128 << 10;
/// This is 24 memtables of the smallest size, so entries reach the last level before they are deleted.
const BACKLOG: u64 = 768;
/// Limits the writes to about 8 MiB per second, so that log purges keep up.
const STEP_INTERVAL: Duration = Duration::from_millis(16);

pub(super) struct Queue {
    client: Client,
    completed_steps: u64,
}

impl Queue {
    /// Creates a queue with its full backlog.
    pub(super) async fn fill(client: Client) -> Result<Self> {
        let mut queue = Self { client, completed_steps: 0 };
        queue.advance(BACKLOG).await?;
        Ok(queue)
    }

    /// Runs this many steps. It may be cancelled.
    pub(super) async fn advance(&mut self, steps: u64) -> Result<()> {
        let mut pace = ticker(STEP_INTERVAL);
        for _ in 0..steps {
            pace.tick().await;
            let number = self.completed_steps;
            let mut batch = self.client.batch().put(key(number), value(number));
            if let Some(oldest) = number.checked_sub(BACKLOG) {
                batch = batch.delete(key(oldest));
            }
            batch.deadline(READY).await?;
            self.completed_steps += 1;
        }
        Ok(())
    }

    pub(super) fn deleted_entries(&self) -> u64 {
        self.completed_steps - BACKLOG
    }

    /// Completes any interrupted step, and checks that exactly the backlog exists.
    pub(super) async fn check_keys(&mut self) -> Result<()> {
        self.advance(1).await?;
        let scan = self.client.scan(KeyRange::prefix(PREFIX)).keys_only().deadline(READY);
        let entries: Vec<_> = scan.stream().try_collect().await?;
        for (number, entry) in (self.deleted_entries()..).zip(&entries) {
            let wanted = key(number);
            ensure!(entry.key >= wanted, "the deleted entry {:?} exists again", entry.key);
            ensure!(entry.key == wanted, "the entry {wanted} is lost");
        }
        let count = entries.len() as u64;
        ensure!(count == BACKLOG, "the queue has {count} entries instead of {BACKLOG}");
        Ok(())
    }

    pub(super) async fn check_values(&self) -> Result<()> {
        for number in self.deleted_entries()..self.completed_steps {
            let found = self.client.get(key(number)).deadline(READY).await?;
            let is_intact = found.value.is_some_and(|stored| stored == value(number));
            ensure!(is_intact, "the entry {} has lost its value", key(number));
        }
        Ok(())
    }
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:020}")
}

fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    fastrand::Rng::with_seed(number).fill(&mut value);
    value
}
