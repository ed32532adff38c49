//! The memory bound across all connections.
//!
//! Each connection has an [`Account`], and everything that it holds is covered by a [`Charge`]. An account's *load* is
//! the bytes that it holds, plus the room that it expects its replies to need. Load only slows a connection down.
//!
//! - Above three quarters of the limit, a connection with a load of over 64 KiB starts no new request.
//! - Large requests take turns in the last quarter, so that they do not all arrive at once.
//! - When the bytes held exceed the limit, the connections that hold the most are closed.
//!
//! A running command expects its largest possible reply, unless the connection's recent replies were all small. An open
//! `MULTI` block is never paused, nor is a request that has its turn. The bound leaves out the encoded calls to the
//! nodes, and the queued transactions of a closed connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::keyspace::Listings;
use crate::limits::SMALL_HOLDING_BYTES;

#[derive(Debug)]
pub struct Memory {
    pub limit_bytes: usize,
    /// Belongs to no connection, and has a bound of its own.
    pub listings: Listings,
    held_bytes: IntGauge,
    load_bytes: AtomicUsize,
    relieved: Notify,
    /// Has one permit per byte.
    turns: Arc<Semaphore>,
    /// By connection id, without the connections that have been told to close.
    usages: Mutex<HashMap<i64, Arc<Usage>>>,
}

#[derive(Debug, Default)]
struct Usage {
    held_bytes: AtomicUsize,
    load_bytes: AtomicUsize,
    evicted: Notify,
}

impl Memory {
    pub fn new(limit_bytes: usize, held_bytes: IntGauge) -> Self {
        let limit_bytes = limit_bytes.min(Semaphore::MAX_PERMITS);
        Self {
            limit_bytes,
            listings: Listings::default(),
            held_bytes,
            load_bytes: AtomicUsize::new(0),
            relieved: Notify::new(),
            turns: Arc::new(Semaphore::new(limit_bytes / 4)),
            usages: Mutex::default(),
        }
    }

    pub fn account(self: &Arc<Self>, id: i64) -> Arc<Account> {
        let usage = Arc::<Usage>::default();
        self.usages.lock().insert(id, Arc::clone(&usage));
        Arc::new(Account { memory: Arc::clone(self), id, usage })
    }

    /// Waits for room to receive a value. The input buffer doubles as it grows, so it can take twice the length.
    pub async fn turn(&self, value_bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from((2 * value_bytes).min(self.limit_bytes / 4)).ok()?;
        Arc::clone(&self.turns).acquire_many_owned(permits).await.ok()
    }

    /// Waits until the load is, or has been, at most three quarters of the limit.
    pub async fn relief(&self) {
        let relieved = self.relieved.notified();
        if self.is_high(self.load_bytes.load(SeqCst)) {
            relieved.await;
        }
    }

    fn is_high(&self, load_bytes: usize) -> bool {
        load_bytes > self.limit_bytes / 4 * 3
    }

    /// Evicts the largest connections until the others fit. Those evicted earlier are about to free their memory.
    fn evict(&self) {
        let mut usages = self.usages.lock();
        loop {
            let sizes = usages.iter().map(|(id, usage)| (usage.held_bytes.load(SeqCst), *id));
            if sizes.clone().map(|(bytes, _)| bytes).sum::<usize>() <= self.limit_bytes {
                return;
            }
            if let Some(largest) = sizes.max().and_then(|(_, id)| usages.remove(&id)) {
                largest.evicted.notify_one();
            }
        }
    }
}

/// One connection's share of the memory.
#[derive(Debug)]
pub struct Account {
    memory: Arc<Memory>,
    id: i64,
    usage: Arc<Usage>,
}

impl Account {
    pub fn charge(self: &Arc<Self>, held_bytes: usize, expected_bytes: usize) -> Charge {
        let mut charge = Charge { account: Arc::clone(self), held_bytes: 0, load_bytes: 0 };
        charge.set(held_bytes, expected_bytes);
        charge
    }

    pub fn held_bytes(&self) -> usize {
        self.usage.held_bytes.load(SeqCst)
    }

    pub fn must_slow_down(&self) -> bool {
        self.usage.load_bytes.load(SeqCst) > SMALL_HOLDING_BYTES
            && self.memory.is_high(self.memory.load_bytes.load(SeqCst))
    }

    /// Waits until the connection must close.
    pub async fn evicted(&self) {
        self.usage.evicted.notified().await;
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.memory.usages.lock().remove(&self.id);
    }
}

/// Bytes that count against an account until this is dropped.
#[derive(Debug)]
pub struct Charge {
    account: Arc<Account>,
    held_bytes: usize,
    load_bytes: usize,
}

impl Charge {
    pub fn set(&mut self, held_bytes: usize, expected_bytes: usize) {
        let (Account { memory, usage, .. }, load_bytes) =
            (&*self.account, held_bytes + expected_bytes);
        // The differences wrap around when they are negative, and so do the additions.
        let held = held_bytes.wrapping_sub(std::mem::replace(&mut self.held_bytes, held_bytes));
        let load = load_bytes.wrapping_sub(std::mem::replace(&mut self.load_bytes, load_bytes));
        if load != 0 {
            usage.load_bytes.fetch_add(load, SeqCst);
            let before = memory.load_bytes.fetch_add(load, SeqCst);
            if memory.is_high(before) && !memory.is_high(before.wrapping_add(load)) {
                memory.relieved.notify_waiters();
            }
        }
        if held != 0 {
            usage.held_bytes.fetch_add(held, SeqCst);
            memory.held_bytes.add(held.cast_signed() as i64);
            if held.cast_signed() > 0 && memory.held_bytes.get() > memory.limit_bytes as i64 {
                memory.evict();
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    fn memory() -> Arc<Memory> {
        Arc::new(Memory::new(100 * MIB, IntGauge::new("held", "Bytes.").unwrap()))
    }

    #[test]
    fn only_large_accounts_slow_down_above_three_quarters() {
        let memory = memory();
        let [small, large] = [1, 2].map(|id| memory.account(id));
        let _small = small.charge(SMALL_HOLDING_BYTES, 0);
        let mut charge = large.charge(74 * MIB, 0);
        assert!(!large.must_slow_down());

        charge.set(74 * MIB, 100 * MIB);
        assert!(large.must_slow_down() && !small.must_slow_down());
        assert!(large.evicted().now_or_never().is_none(), "expected bytes close nobody");

        let mut relief = Box::pin(memory.relief());
        assert!((&mut relief).now_or_never().is_none());
        drop(charge);
        assert!(relief.now_or_never().is_some());
    }

    #[test]
    fn the_limit_evicts_the_largest_account_and_no_more() {
        let memory = memory();
        let accounts = [1, 2, 3].map(|id| memory.account(id));
        let charges = [(0, 40), (1, 50), (2, 20), (2, 20)]
            .map(|(index, mib)| accounts[index].charge(mib * MIB, 0));
        let evicted = accounts.each_ref().map(|it| it.evicted().now_or_never().is_some());
        assert_eq!(evicted, [false, true, false]);

        drop((charges, accounts));
        assert_eq!((memory.held_bytes.get(), memory.load_bytes.load(SeqCst)), (0, 0));
        assert!(memory.usages.lock().is_empty());
    }
}
