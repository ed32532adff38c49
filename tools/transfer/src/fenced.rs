//! Writes keys under the fence of a *marker*, the key in which a mirror or a standby keeps its state.
//!
//! Invariant: every write is guarded by the marker's version. Once the marker has been rewritten or deleted, a delayed
//! request or a paused process changes nothing. After an unknown outcome, the caller must therefore rewrite the marker
//! before it writes anything else.

use std::time::Duration;

use annulus_client::{Client, Error, Fence, Revision, Txn};
use annulus_runtime::{BootTime, Clock};
use annulus_types::limits::{TXN_BYTES, TXN_KEYS, VALUE_BYTES};
use bytes::Bytes;

/// A write gets this long even if the deadline of the client is shorter.
const MIN_DEADLINE: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub struct Write {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    pub expiry: Option<BootTime>,
}

impl Write {
    pub fn delete(key: Bytes) -> Self {
        Self { key, value: None, expiry: None }
    }

    pub fn size_bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// The value and TTL to put at `now`.
    pub fn at(&self, now: BootTime) -> Option<(Bytes, Option<Duration>)> {
        let ttl = self.expiry.map(|expiry| expiry.since(now));
        let is_live = ttl.is_none_or(|ttl| ttl >= Duration::from_millis(1));
        self.value.clone().filter(|_| is_live).map(|value| (value, ttl))
    }
}

/// Whether a transaction has room for these writes and a marker.
pub fn fits(keys: usize, bytes: usize) -> bool {
    keys < TXN_KEYS && bytes <= TXN_BYTES - VALUE_BYTES
}

/// Divides `writes` into the fewest runs that each fit into a transaction.
pub fn divide(mut writes: &[Write]) -> Vec<&[Write]> {
    let mut runs = Vec::new();
    while !writes.is_empty() {
        let (mut keys, mut bytes) = (1, writes[0].size_bytes());
        while let Some(next) = writes.get(keys).filter(|it| fits(keys + 1, bytes + it.size_bytes()))
        {
            (keys, bytes) = (keys + 1, bytes + next.size_bytes());
        }
        runs.push(&writes[..keys]);
        writes = &writes[keys..];
    }
    runs
}

pub struct FencedWriter<'a> {
    client: &'a Client,
    key: Bytes,
    /// The marker's version, or 0 if it does not exist.
    pub version: Revision,
}

impl<'a> FencedWriter<'a> {
    pub fn new(client: &'a Client, key: Bytes, version: Revision) -> Self {
        Self { client, key, version }
    }

    fn deadline(&self) -> Duration {
        self.client.uncapped_deadline().max(MIN_DEADLINE)
    }

    /// Starts a transaction that only guards the marker. Several of them can run at once.
    pub fn guarded(&self) -> Txn {
        self.client.txn().expect_version(self.key.clone(), self.version).deadline(self.deadline())
    }

    /// Stores `marker` with `writes`, if the keys in `absent` do not exist. This fences off all earlier writes.
    pub async fn commit(
        &mut self,
        marker: String,
        writes: &[Write],
        absent: &[&'static [u8]],
    ) -> Result<(), Error> {
        let txn = self.guarded().put(self.key.clone(), marker);
        let txn = absent.iter().fold(txn, |txn, key| txn.expect_absent(*key));
        self.version = with_writes(txn, writes).await?.receipt.revision;
        Ok(())
    }

    /// Commits `writes`, which must fit into a transaction, and leaves the marker as it is.
    pub async fn write(&self, writes: &[Write]) -> Result<(), Error> {
        with_writes(self.guarded(), writes).await.map(drop).map_err(Error::from)
    }

    /// Like [`Self::write`], for more bytes than a transaction takes. The keys must share a tag.
    pub async fn write_batch(&self, writes: Vec<Write>) -> Result<(), Error> {
        let batch = self.client.batch().fence(Fence::new(self.key.clone(), self.version));
        let now = Clock::real().boot();
        let batch = writes.into_iter().fold(batch, |batch, write| match write.at(now) {
            None => batch.delete(write.key),
            Some((value, None)) => batch.put(write.key, value),
            Some((value, Some(ttl))) => batch.put_with_ttl(write.key, value, ttl),
        });
        batch.deadline(self.deadline()).await?;
        Ok(())
    }
}

fn with_writes(txn: Txn, writes: &[Write]) -> Txn {
    let now = Clock::real().boot();
    writes.iter().fold(txn, |txn, write| match write.at(now) {
        None => txn.delete(write.key.clone()),
        Some((value, None)) => txn.put(write.key.clone(), value),
        Some((value, Some(ttl))) => txn.put_with_ttl(write.key.clone(), value, ttl),
    })
}

#[cfg(test)]
mod tests {
    use annulus_types::limits::KEY_BYTES;

    use super::*;

    #[test]
    fn many_keys_and_the_largest_values_are_divided_within_the_limits() {
        let lengths = |count, key_bytes, value_bytes| {
            let value = Some(Bytes::from(vec![0; value_bytes]));
            let write = Write { key: vec![1; key_bytes].into(), value, expiry: None };
            divide(&vec![write; count]).iter().map(|run| run.len()).collect::<Vec<_>>()
        };
        assert!(lengths(0, 1, 1).is_empty());
        assert_eq!(lengths(2_000, 1, 1), [999, 999, 2]);
        assert_eq!(lengths(5, KEY_BYTES, VALUE_BYTES), [2, 2, 1]);
        assert_eq!(lengths(800, KEY_BYTES, 0), [768, 32]);
    }
}
