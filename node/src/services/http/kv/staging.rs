//! Holds chunked bodies until their length is known, because the intake charges a message by its length (N7).
//!
//! A body grows by blocks from one budget. If no block is free, the body waits, and TCP holds its sender back. That is
//! safe with HTTP/1, where a connection buffers only a fixed amount.
//!
//! # Invariants
//!
//! - Besides the first block of each body, the memory is at most the budget and one body.
//! - One body at a time may *overdraw* the budget and is read to its end, so partial bodies cannot deadlock.
//! - Bodies get blocks in the order in which they asked, and a body that fits in one block never waits.
//! - A waiting body makes stalled senders give up their blocks. It is refused if it still gets none.

use std::time::Duration;

use annulus_types::{Error, REQUEST_MEMORY};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{interval, timeout};

const BLOCK_BYTES: usize = 64 * 1024;
/// Longer than it takes to find that a sender has stalled.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// How often a waiting body asks stalled senders for their blocks.
const DEMAND_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_AFTER_MS: u32 = 20;

/// The memory for the incomplete chunked bodies of a node.
pub(super) struct Staging {
    blocks: Semaphore,
    overdraft: Semaphore,
    demand: Notify,
}

impl Staging {
    pub(super) fn new(bytes: usize) -> Self {
        Self {
            blocks: Semaphore::new(bytes / BLOCK_BYTES),
            overdraft: Semaphore::new(1),
            demand: Notify::new(),
        }
    }

    /// The same error as when the intake has no room.
    pub(super) fn exhausted() -> Error {
        Error::overloaded_at(REQUEST_MEMORY, RETRY_AFTER_MS)
    }

    /// Returns when a body is waiting for memory.
    pub(super) async fn demanded(&self) {
        self.demand.notified().await;
    }

    pub(super) fn start_body(&self) -> StagedBody<'_> {
        StagedBody { staging: self, blocks: Vec::new(), permits: Vec::new(), overdraft: None }
    }

    async fn keep_demanding(&self) -> ! {
        let mut ticks = interval(DEMAND_INTERVAL);
        loop {
            ticks.tick().await;
            self.demand.notify_waiters();
        }
    }
}

/// The part of a body that has arrived. It keeps its share of the budget until it is dropped.
pub(super) struct StagedBody<'a> {
    staging: &'a Staging,
    blocks: Vec<Vec<u8>>,
    permits: Vec<SemaphorePermit<'a>>,
    overdraft: Option<SemaphorePermit<'a>>,
}

impl StagedBody<'_> {
    /// Whether the body holds memory that others could use.
    pub(super) fn is_charged(&self) -> bool {
        self.blocks.len() > 1
    }

    /// Fails if there was no memory for [`MAX_WAIT`].
    pub(super) async fn append(&mut self, mut data: &[u8]) -> Result<(), Error> {
        while !data.is_empty() {
            match self.blocks.last_mut() {
                Some(block) if block.len() < BLOCK_BYTES => {
                    let (piece, rest) = data.split_at(data.len().min(BLOCK_BYTES - block.len()));
                    block.extend_from_slice(piece);
                    data = rest;
                }
                _ => self.add_block().await?,
            }
        }
        Ok(())
    }

    pub(super) fn take_blocks(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.blocks)
    }

    async fn add_block(&mut self) -> Result<(), Error> {
        if !self.blocks.is_empty() && self.overdraft.is_none() {
            timeout(MAX_WAIT, self.reserve_block()).await.map_err(|_| Staging::exhausted())?;
        }
        self.blocks.push(Vec::with_capacity(BLOCK_BYTES));
        Ok(())
    }

    async fn reserve_block(&mut self) {
        let staging = self.staging;
        tokio::select! {
            biased;
            Ok(permit) = staging.blocks.acquire() => self.permits.push(permit),
            Ok(permit) = staging.overdraft.acquire() => self.overdraft = Some(permit),
            never = staging.keep_demanding() => never,
        }
    }
}
