//! Transactions that put one register, delete another and put a key with a TTL, fenced by the version of a third.
//!
//! Each part is an operation in the history of its own register. A fence that holds counts as a read of the value
//! with that version, so a commit under an outdated fence is a stale read. The registers are separate from the others,
//! because a transaction does not return the revision of each change, which `invariants::acknowledged` needs.

use annulus_client::{Error, ErrorKind, Fence, MayHaveApplied};
use annulus_harness::history::{Call, Outcome, Value};

use super::{Client, OP_TIMEOUT, key_name};
use crate::Bug;
use crate::requests::{Request, classify_error};

/// The number of registers for transactions. They follow the plan's keys.
pub(crate) const TXN_KEYS: u64 = 5;

impl Client {
    pub(super) async fn transact(&mut self) {
        let (first, offset) = (self.world.plan.keys, self.random.below(TXN_KEYS));
        let [lock, put, deleted] = [0, 1, 2].map(|it| first + (offset + it) % TXN_KEYS);
        // Without this read, the fence is often outdated.
        if self.random.below(2) == 0 {
            self.read(lock).await;
        }
        if !self.seen.contains_key(&lock) {
            let (number, body) = self.unique_value();
            self.operate(lock, Call::Write(number), Request::Put { body }, OP_TIMEOUT).await;
        }
        let (held, (number, body)) = (self.seen.get(&lock).copied(), self.unique_value());
        let ttl_key = self.new_ttl_key();
        let mut txn = self.library.txn().deadline(OP_TIMEOUT);
        // The first change decides the coordinator, and is the only one that takes no lock.
        let start = self.random.below(3);
        for turn in start..start + 3 {
            txn = match turn % 3 {
                0 => txn.put(key_name(put), body.clone()),
                1 => txn.delete(key_name(deleted)),
                _ => txn.put_with_ttl(ttl_key.name.clone(), "held", ttl_key.ttl),
            };
        }
        let mut parts =
            vec![(put, Call::Write(number), Value::Done), (deleted, Call::Delete, Value::Done)];
        if let Some((value, version)) = held {
            parts.push((lock, Call::Read, Value::Read(Some(value))));
            if self.world.plan.machines[0].bug != Some(Bug::FenceIsOmitted) {
                txn = txn.fence(Fence::new(key_name(lock), version));
            }
        }
        let recorder = &self.world.recorder;
        let invoke =
            |(index, call, value)| (recorder.invoke(self.id, &key_name(index), call), value);
        let operations: Vec<_> = parts.into_iter().map(invoke).collect();
        let error = txn.await.err().map(Error::from);
        for (operation, value) in operations {
            let outcome = match error.as_ref().map(|error| error.may_have_applied) {
                None => Outcome::Ok(value),
                Some(MayHaveApplied::No) => Outcome::Failed,
                Some(_) => Outcome::Unknown,
            };
            recorder.complete(operation, outcome);
        }
        let result = error.as_ref().map_or("committed", |error| error.kind.name());
        let fence = held.map(|(value, _)| (lock, value));
        self.trace(format_args!(
            "put {number} in {put}, delete {deleted} and put {}, fence {fence:?}: {result}",
            ttl_key.name
        ));
        if error.is_none() {
            self.ttl_key.get_or_insert(ttl_key);
            self.world.seen.lock().counts.fenced_commits += u64::from(held.is_some());
        }
        let failure = error.filter(|error| !matches!(error.kind, ErrorKind::Fenced { .. }));
        let failure = failure.as_ref().map(classify_error);
        self.count(failure.as_ref());
        self.report(failure.and_then(|failure| failure.violation(&self.world)));
        self.read(if self.random.below(2) == 0 { put } else { deleted }).await;
    }

    async fn read(&mut self, index: u64) {
        self.operate(index, Call::Read, Request::Read { strict: false }, OP_TIMEOUT).await;
    }
}
