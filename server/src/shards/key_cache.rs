//! Caches the version, length and deadline of recently written keys, which is all that a write needs of the old row.
//! A counter without a deadline has its number cached instead, for increments.
//!
//! A key takes 32 bytes, so the cache holds far more keys than the engine's caches. It stores a 96-bit fingerprint
//! instead of the key. The hash is keyed with a per-process secret, so clients cannot aim for a collision, and the
//! chance of one is below 2^-70 per lookup.
//!
//! The table is set-associative: a fingerprint selects a bucket, and a full bucket drops its oldest key. It is divided
//! into stripes, which are locked and doubled one at a time, so a small data set uses little memory. No key is
//! dropped before its stripe has its full size, so a simulation with few keys does not depend on the secret.
//!
//! # Invariants
//!
//! - A key with a lease is never cached, because a slot has no room for the lease.
//! - Every log entry stores the new state of all keys that it changes. Nothing else changes the rows of a live shard.
//! - An engine key includes the shard's prefix, which is never reused. A snapshot or a destroyed replica therefore
//!   needs no invalidation.

use annulus_types::Revision;
use parking_lot::Mutex;

use crate::editor::{Fingerprint, KeyState};

const STRIPES: usize = 256;
const WAYS: usize = 8;
const IS_NUMBER: u32 = 1 << 31;

/// The part of a fingerprint that a slot stores.
type ShortFingerprint = [u32; 3];

#[derive(Clone, Copy, Default)]
struct Slot {
    fingerprint: ShortFingerprint,
    /// Includes the flag [`IS_NUMBER`].
    value_bytes: u32,
    /// 0 in an empty slot. Versions start at 1.
    version: u64,
    deadline_or_number: u64,
}

/// The used slots come first, newest first.
type Bucket = [Slot; WAYS];

pub(super) struct KeyCache {
    stripes: Vec<Mutex<Vec<Bucket>>>,
    max_buckets_per_stripe: usize,
}

/// The bucket of a fingerprint in a stripe. Doubling a stripe spreads each bucket over two.
fn bucket_of(stripe: &mut [Bucket], fingerprint: ShortFingerprint) -> &mut Bucket {
    &mut stripe[((u64::from(fingerprint[1]) * stripe.len() as u64) >> 32) as usize]
}

impl KeyCache {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            stripes: (0..STRIPES).map(|_| Mutex::new(vec![Bucket::default()])).collect(),
            max_buckets_per_stripe: max_bytes / STRIPES / size_of::<Bucket>(),
        }
    }

    fn locate(&self, Fingerprint(hash): Fingerprint) -> (ShortFingerprint, &Mutex<Vec<Bucket>>) {
        let fingerprint = [hash as u32, (hash >> 32) as u32, (hash >> 64) as u32];
        (fingerprint, &self.stripes[(hash >> 96) as usize % STRIPES])
    }

    /// The state of an existing key, with its number if that is known. `None` means that the engine must be asked.
    pub(super) fn get(&self, key: Fingerprint) -> Option<KeyState> {
        let (fingerprint, stripe) = self.locate(key);
        let mut stripe = stripe.lock();
        let mut used = bucket_of(&mut stripe, fingerprint).iter().take_while(|it| it.version != 0);
        used.find(|slot| slot.fingerprint == fingerprint).map(|slot| {
            let is_number = slot.value_bytes & IS_NUMBER != 0;
            KeyState {
                version: Revision(slot.version),
                value_bytes: (slot.value_bytes & !IS_NUMBER).into(),
                number: is_number.then_some(slot.deadline_or_number.cast_signed()),
                deadline_ms: if is_number { 0 } else { slot.deadline_or_number },
                lease: None,
            }
        })
    }

    /// Stores the current state of a key, which is `None` if the key does not exist.
    pub(super) fn set(&self, key: Fingerprint, state: Option<KeyState>) {
        if self.max_buckets_per_stripe == 0 {
            return;
        }
        let (fingerprint, stripe) = self.locate(key);
        let mut stripe = stripe.lock();
        let bucket = bucket_of(&mut stripe, fingerprint);
        if let Some(at) = bucket.iter().position(|slot| slot.fingerprint == fingerprint) {
            bucket.copy_within(at + 1.., at);
            bucket[WAYS - 1] = Slot::default();
        }
        let Some(KeyState { version, value_bytes, number, deadline_ms, lease: None }) = state
        else {
            return;
        };
        let Ok(value_bytes @ ..IS_NUMBER) = u32::try_from(value_bytes) else { return };
        let (value_bytes, deadline_or_number) = match number {
            Some(number) if deadline_ms == 0 => (value_bytes | IS_NUMBER, number.cast_unsigned()),
            _ => (value_bytes, deadline_ms),
        };
        while stripe.len() < self.max_buckets_per_stripe
            && bucket_of(&mut stripe, fingerprint)[WAYS - 1].version != 0
        {
            let buckets = (stripe.len() * 2).min(self.max_buckets_per_stripe);
            let old = std::mem::replace(&mut *stripe, vec![Bucket::default(); buckets]);
            let oldest_first = old.into_iter().flatten().rev().filter(|slot| slot.version != 0);
            oldest_first.for_each(|slot| insert(&mut stripe, slot));
        }
        insert(
            &mut stripe,
            Slot { fingerprint, value_bytes, version: version.0, deadline_or_number },
        );
    }
}

fn insert(stripe: &mut [Bucket], slot: Slot) {
    let bucket = bucket_of(stripe, slot.fingerprint);
    bucket.copy_within(..WAYS - 1, 1);
    bucket[0] = slot;
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use annulus_runtime::Random;

    use super::*;

    /// Writes and deletes random keys, and returns the share of the existing ones that the cache knows.
    fn hit_rate(cache: &KeyCache, keys: u64) -> f64 {
        let (random, mut model) = (Random::seeded(1), HashMap::new());
        for step in 1..=4 * keys {
            let key = Fingerprint::of(&random.below(keys).to_be_bytes());
            let known = model.get(&key).copied().flatten();
            assert!(cache.get(key).is_none_or(|cached| Some(cached) == known), "step {step}");
            let number = (random.below(2) == 0).then(|| random.u64().cast_signed());
            let deadline_ms = random.below(2) * random.u64();
            let state = KeyState {
                version: Revision(step),
                value_bytes: random.below(1 << 20),
                number,
                deadline_ms,
                lease: None,
            };
            let state = (random.below(5) > 0).then_some(state);
            cache.set(key, state);
            let number = number.filter(|_| deadline_ms == 0);
            let state = state.map(|state| KeyState { number, ..state });
            assert_eq!(cache.get(key), state);
            model.insert(key, state);
        }
        model.retain(|_, state| state.is_some());
        model.keys().filter(|key| cache.get(**key).is_some()).count() as f64 / model.len() as f64
    }

    fn bytes(cache: &KeyCache) -> usize {
        cache.stripes.iter().map(|stripe| size_of_val(&stripe.lock()[..])).sum()
    }

    #[test]
    fn cache_grows_with_the_keys_up_to_its_limit_and_is_never_stale() {
        let roomy = KeyCache::new(64 << 20);
        assert!(hit_rate(&roomy, 10_000) > 0.99);
        assert!(bytes(&roomy) < 2 << 20, "{}", bytes(&roomy));

        let small = KeyCache::new(3 << 16);
        assert!((0.3..0.5).contains(&hit_rate(&small, 20_000)));
        assert_eq!(bytes(&small), 3 << 16);
    }
}
