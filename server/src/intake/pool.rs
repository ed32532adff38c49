//! The request memory of one port: a pool for large messages, and one for the rest, which large ones cannot starve.
//!
//! A pool admits a message of any size unless it is full, so the largest cannot starve either, and the excess is one
//! message per thread. A full pool first evicts the calls whose clients have stalled.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use annulus_types::{Error, REQUEST_MEMORY};
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge, Opts, Registry};
use tokio::time::Instant;

use super::reader::Readers;

const LARGE_BYTES: usize = 512 * 1024;
pub(super) const SMALL: usize = 0;
/// A call may hold this much even if the pool is full. An open gRPC call uses about as much memory anyway.
pub(super) const FREE_BYTES: usize = 16 * 1024;
/// The pause after a search for stalled calls that did not make room.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_AFTER_MS: u32 = 20;

/// A number of bytes in each pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sizes(pub(super) [usize; 2]);

impl Sizes {
    /// The count for the pool that admits a message of `bytes`.
    pub(crate) fn pool_for(&mut self, bytes: usize) -> &mut usize {
        &mut self.0[pool_of(bytes)]
    }

    pub(super) fn add(&mut self, bytes: usize) {
        *self.pool_for(bytes) += bytes;
    }

    /// Adds the total of many small items.
    pub(crate) fn with_small(mut self, bytes: usize) -> Self {
        self.0[SMALL] += bytes;
        self
    }

    pub(crate) fn total(self) -> usize {
        self.0.iter().sum()
    }
}

fn pool_of(bytes: usize) -> usize {
    usize::from(bytes > LARGE_BYTES)
}

/// The memory for the requests of one port.
pub struct RequestMemory {
    /// The size of each pool.
    pub(super) limit: usize,
    used: [IntGauge; 2],
    pub(super) refusals: IntCounter,
    pub(super) readers: Readers,
    next_search: [Mutex<Instant>; 2],
}

impl RequestMemory {
    /// Creates two pools of `bytes` each, and adds their metrics to `registry`.
    pub fn new(bytes: usize, port: &str, registry: &Registry) -> prometheus::Result<Arc<Self>> {
        let gauge = |size| {
            let opts = Opts::new("annulus_request_memory_bytes", "Memory charged to requests.");
            let gauge =
                IntGauge::with_opts(opts.const_label("port", port).const_label("size", size))?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        let help = "Request messages that were refused or evicted for lack of memory.";
        let opts = Opts::new("annulus_request_memory_refusals_total", help);
        let refusals = IntCounter::with_opts(opts.const_label("port", port))?;
        registry.register(Box::new(refusals.clone()))?;
        Ok(Arc::new(Self {
            limit: bytes,
            used: [gauge("small")?, gauge("large")?],
            refusals,
            readers: Readers::default(),
            next_search: [(); 2].map(|()| Mutex::new(Instant::now())),
        }))
    }

    /// The error for a request that does not fit.
    pub(crate) fn exhausted() -> Error {
        Error::overloaded_at(REQUEST_MEMORY, RETRY_AFTER_MS)
    }

    pub(super) fn used(&self, pool: usize) -> usize {
        usize::try_from(self.used[pool].get()).unwrap_or(0)
    }

    /// Whether the calls that are admitted to a full pool have doubled it.
    pub(super) fn is_overdrawn(&self) -> bool {
        self.used(SMALL) / 2 > self.limit
    }

    /// Replaces the charge of one call.
    pub(super) fn change(&self, from: Sizes, to: Sizes) {
        for (used, (from, to)) in self.used.iter().zip(from.0.into_iter().zip(to.0)) {
            if from != to {
                used.add(to.wrapping_sub(from).cast_signed() as i64);
            }
        }
    }

    /// Whether there is room for a message of `bytes`, if necessary after evicting stalled calls.
    pub(super) fn make_room(&self, bytes: usize) -> bool {
        let pool = pool_of(bytes);
        let has_room = || self.used(pool) < self.limit;
        if has_room() {
            return true;
        }
        let now = Instant::now();
        let Some(mut next_search) = self.next_search[pool].try_lock().filter(|it| **it <= now)
        else {
            return false;
        };
        // A reader that is locked is making progress, or is the caller.
        let readers = self.readers.all();
        let mut stalled: Vec<_> =
            readers.iter().filter_map(|it| Some((it.try_lock()?.stall(pool, now)?, it))).collect();
        // Those closest to their end go last, so that senders on a slow link do not evict each other forever.
        stalled.sort_by_key(|(missing, _)| Reverse(*missing));
        for (_, reader) in stalled {
            if let Some(mut reader) = reader.try_lock() {
                reader.evict(pool, now);
            }
            if has_room() {
                return true;
            }
        }
        *next_search = now + SEARCH_INTERVAL;
        false
    }
}
