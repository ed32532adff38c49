//! The keys that a log entry touches, and their state while it is applied.
//!
//! A key is hashed once, and its fingerprint then identifies it both here and in the key cache. The hash is keyed with
//! a per-process secret, so clients cannot aim for a collision. No result depends on a fingerprint's value.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, BuildHasherDefault, Hasher, RandomState};
use std::sync::LazyLock;

use annulus_engine::key::DATA_HEADER;
use annulus_types::{Revision, Token, token_of};
use bytes::Bytes;
use siphasher::sip128::SipHasher13;

use crate::stored::LeaseKey;

/// A 128-bit hash of an engine key. It differs between processes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Fingerprint(pub(crate) u128);

impl Fingerprint {
    pub(crate) fn of(row_key: &[u8]) -> Self {
        static HASHER: LazyLock<SipHasher13> = LazyLock::new(|| {
            let secret = RandomState::new();
            SipHasher13::new_with_keys(secret.hash_one(0), secret.hash_one(1))
        });
        Self(HASHER.hash(row_key).as_u128())
    }
}

/// Uses half of a fingerprint as its hash.
#[derive(Default)]
struct FingerprintHasher(u64);

impl Hasher for FingerprintHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.first_chunk().copied().map_or(0, u64::from_ne_bytes);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// A user's key as the engine stores it.
#[derive(Clone)]
pub(crate) struct RowKey {
    pub(crate) token: Token,
    pub(crate) bytes: Bytes,
    pub(crate) fingerprint: Fingerprint,
}

impl RowKey {
    pub(crate) fn new(token: Token, bytes: Bytes) -> Self {
        Self { token, fingerprint: Fingerprint::of(&bytes), bytes }
    }

    /// An engine key that was found in an index.
    pub(crate) fn indexed(bytes: Bytes) -> Self {
        Self::new(token_of(&bytes[DATA_HEADER..]), bytes)
    }
}

impl AsRef<[u8]> for RowKey {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The metadata of an existing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyState {
    pub(crate) version: Revision,
    pub(crate) value_bytes: u64,
    /// The value as a decimal number. A stored value is parsed only if an operation in the log entry needs it.
    pub(crate) number: Option<i64>,
    /// When the key expires on the shard's replicated clock, or 0 for never.
    pub(crate) deadline_ms: u64,
    pub(crate) lease: Option<LeaseKey>,
}

/// Where the state of a key comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StateSource {
    Cache,
    Engine,
    /// The leader's hint, which only a plain put may use.
    Hint,
    /// The log entry has changed the key.
    Change,
}

struct LoadedKey {
    row_key: Bytes,
    state: Option<KeyState>,
    source: StateSource,
}

/// The current state of every key that the log entry touches. A state of `None` means that the key does not exist.
pub(crate) struct KeyStates(HashMap<Fingerprint, LoadedKey, BuildHasherDefault<FingerprintHasher>>);

impl KeyStates {
    pub(crate) fn with_capacity(keys: usize) -> Self {
        Self(HashMap::with_capacity_and_hasher(keys, BuildHasherDefault::default()))
    }

    pub(crate) fn get(&self, key: &RowKey) -> Option<KeyState> {
        self.0.get(&key.fingerprint)?.state
    }

    /// Returns `None` if the key is not loaded.
    pub(crate) fn source(&self, key: &RowKey) -> Option<StateSource> {
        self.0.get(&key.fingerprint).map(|loaded| loaded.source)
    }

    /// Whether a key exists, or `None` if it is not loaded.
    pub(crate) fn exists(&self, row_key: &[u8]) -> Option<bool> {
        self.0.get(&Fingerprint::of(row_key)).map(|loaded| loaded.state.is_some())
    }

    pub(crate) fn set(&mut self, key: &RowKey, state: Option<KeyState>, source: StateSource) {
        self.0
            .entry(key.fingerprint)
            .and_modify(|loaded| (loaded.state, loaded.source) = (state, source))
            .or_insert_with(|| LoadedKey { row_key: key.bytes.clone(), state, source });
    }

    pub(crate) fn sorted_keys(&self) -> BTreeSet<Bytes> {
        self.0.values().map(|loaded| loaded.row_key.clone()).collect()
    }

    /// The states that the key cache has to learn, in no particular order.
    pub(crate) fn into_uncached(self) -> impl Iterator<Item = (Fingerprint, Option<KeyState>)> {
        self.0
            .into_iter()
            .filter(|(_, loaded)| {
                matches!(loaded.source, StateSource::Engine | StateSource::Change)
            })
            .map(|(fingerprint, loaded)| (fingerprint, loaded.state))
    }
}
