//! The key prefixes whose changes a shard records. Each is one row, keyed by the prefix:
//!
//! ```text
//! subscription   version u8 = 1 | since u64 | expiry time ms u64
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;

use annulus_engine::key::{self, Prefix, TABLE_HEADER, Table};
use annulus_engine::{Batch, EngineError, Reader};
use annulus_types::Revision;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::stored::{ShardHead, unreadable};

/// How long a subscription lasts unless it is renewed.
pub const SUBSCRIPTION_MS: u64 = 60 * 60 * 1_000;
/// A shard with this many prefixes subscribes to the empty prefix instead of another one.
const MAX_PREFIXES: usize = 256;
const ROW_VERSION: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subscription {
    /// The changes after this revision are recorded.
    pub since: Revision,
    /// When the subscription ends, on the shard's replicated clock.
    pub expires_ms: u64,
}

/// The subscriptions of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscriptions {
    by_prefix: BTreeMap<Bytes, Subscription>,
    next_expiry_ms: Option<u64>,
}

impl Subscriptions {
    /// The revision after which all changes under `prefix` are recorded; `None` if they are not.
    #[must_use]
    pub fn since(&self, prefix: &[u8]) -> Option<Revision> {
        self.covering(prefix).map(|(_, subscription)| subscription.since).min()
    }

    /// The longest subscribed prefix of `user_key`, which may be the whole key.
    #[must_use]
    pub fn longest_prefix<'a>(&'a self, user_key: &'a [u8]) -> Option<&'a Bytes> {
        self.covering(user_key).next().map(|(prefix, _)| prefix)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    pub(super) fn matches(&self, user_key: &[u8]) -> bool {
        let Some((lowest, _)) = self.by_prefix.first_key_value() else { return false };
        lowest.is_empty() || self.covering(user_key).next().is_some()
    }

    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.next_expiry_ms
    }

    /// The subscriptions for prefixes of `user_key`, longest first.
    fn covering<'a>(
        &'a self,
        user_key: &'a [u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a Subscription)> {
        let mut rest = Some(user_key);
        std::iter::from_fn(move || {
            loop {
                let probe = rest?;
                let up_to = (Bound::Unbounded, Bound::Included(probe));
                let (prefix, subscription) = self.by_prefix.range::<[u8], _>(up_to).next_back()?;
                let common = prefix.iter().zip(probe).take_while(|(a, b)| a == b).count();
                if common == prefix.len() {
                    rest = common.checked_sub(1).map(|shorter| &probe[..shorter]);
                    return Some((prefix, subscription));
                }
                // A longer prefix of the key would have sorted after this one.
                rest = Some(&probe[..common]);
            }
        })
    }

    pub(super) fn read(reader: &dyn Reader, prefix: Prefix) -> Result<Self, EngineError> {
        let mut all = Self::default();
        for row in reader.rows(key::table_range(prefix, Table::Subscriptions, &[]), false) {
            let (name, mut row) = row?;
            if row.len() != 17 || row.get_u8() != ROW_VERSION {
                return Err(unreadable("invalid subscription"));
            }
            let found = Subscription { since: Revision(row.get_u64()), expires_ms: row.get_u64() };
            all.by_prefix.insert(Bytes::copy_from_slice(&name[TABLE_HEADER..]), found);
        }
        all.find_next_expiry();
        Ok(all)
    }

    /// Adds or renews a subscription and returns its `since`. It inherits the history of those that cover it.
    pub(super) fn add(
        &mut self,
        shard: &ShardHead,
        watched: &[u8],
        now_ms: u64,
        batch: &mut Batch,
    ) -> Revision {
        let fits = self.by_prefix.len() < MAX_PREFIXES || self.by_prefix.contains_key(watched);
        let watched = if fits { watched } else { &[] };
        let since = self.since(watched).unwrap_or(shard.revision);
        let expires_ms = now_ms.saturating_add(SUBSCRIPTION_MS);
        let mut row = BytesMut::with_capacity(17);
        row.put_u8(ROW_VERSION);
        row.put_u64(since.0);
        row.put_u64(expires_ms);
        batch.put(key::table_row(shard.prefix, Table::Subscriptions, watched), row.freeze());
        self.by_prefix.insert(Bytes::copy_from_slice(watched), Subscription { since, expires_ms });
        self.find_next_expiry();
        since
    }

    pub(super) fn expire(&mut self, prefix: Prefix, now_ms: u64, batch: &mut Batch) {
        for (watched, _) in self.by_prefix.extract_if(.., |_, it| it.expires_ms <= now_ms) {
            batch.delete(key::table_row(prefix, Table::Subscriptions, &watched));
        }
        self.find_next_expiry();
    }

    fn find_next_expiry(&mut self) {
        self.next_expiry_ms = self.by_prefix.values().map(|it| it.expires_ms).min();
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn lookup_finds_exactly_the_prefixes_of_a_key(
            prefixes in btree_map(vec(0..3u8, 0..4), 0..99u64, 0..12),
            user_key in vec(0..3u8, 0..5),
        ) {
            let entry = |(prefix, since): (&Vec<u8>, &u64)| {
                (Bytes::from(prefix.clone()), Subscription { since: Revision(*since), expires_ms: 0 })
            };
            let all = Subscriptions { by_prefix: prefixes.iter().map(entry).collect(), next_expiry_ms: None };
            let found: Vec<u64> = all.covering(&user_key).map(|(_, it)| it.since.0).collect();
            let expected = prefixes.iter().rev().filter(|(prefix, _)| user_key.starts_with(prefix));
            prop_assert_eq!(found, expected.map(|(_, since)| *since).collect::<Vec<_>>());
        }
    }
}
