//! Reads keys together with their shard's metadata, from one state (R3).

use annulus_engine::{EngineError, key};
use annulus_raft::machine::{group_time_of, state_key};
use annulus_types::{NamespaceId, Token, token_of};
use bytes::Bytes;

use super::{Shard, Shards, decode_value, records};
use crate::stored::{LeaseKey, ShardHead, VALUE_HEADER_BYTES, Value, unreadable};
use crate::weaken::Weaken;

/// The result of reading one key, with the shard's metadata from the same state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRead {
    pub head: ShardHead,
    /// `None` if the key does not exist.
    pub value: Option<Value>,
}

/// The result of reading several keys of a shard from one state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysRead {
    pub head: ShardHead,
    pub shard_time_ms: u64,
    /// The values of the first keys, up to the size limit. `None` for a key that does not exist.
    pub values: Vec<Option<Value>>,
}

impl KeysRead {
    /// The total size of the values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.values.iter().flatten().map(|value| value.value.len()).sum()
    }
}

/// Where a read may get its data from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFrom {
    /// Only from cached rows.
    Memory,
    /// Also from disk, which blocks the thread.
    Disk,
}

/// The result of [`Shards::read_keys`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// The keys were read, up to the size limit.
    Found(KeysRead),
    /// The shard was replaced or does not own all of the keys. Look them up again.
    Replaced,
    /// Some rows are not cached.
    NotCached,
}

/// A shard's metadata and encoded values, all from one state.
struct RawRead {
    /// The shard's metadata, or `None` if the shard does not exist.
    head: Option<ShardHead>,
    group_time_ms: u64,
    found: Vec<Option<Bytes>>,
}

impl RawRead {
    /// `metadata` has the rows of [`metadata_keys`].
    fn decode(metadata: &[Option<Bytes>], found: Vec<Option<Bytes>>) -> Result<Self, EngineError> {
        let [Some(head), state] = metadata else {
            return Ok(Self { head: None, group_time_ms: 0, found: Vec::new() });
        };
        let head = Some(ShardHead::decode(head.clone()).map_err(unreadable)?);
        Ok(Self { head, group_time_ms: group_time_of(state.as_deref())?, found })
    }
}

fn metadata_keys(shard: &Shard) -> [Bytes; 2] {
    [records::head_key(shard.group, shard.id), state_key(shard.group)]
}

fn borrowed(keys: &[Bytes]) -> Vec<&[u8]> {
    keys.iter().map(AsRef::as_ref).collect()
}

impl Shards {
    /// Reads one key. Returns `None` if the shard was replaced or does not own the key; look it up again then.
    ///
    /// # Errors
    /// See [`Shards::read_keys`].
    pub fn read(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        user_key: &[u8],
    ) -> Result<Option<KeyRead>, EngineError> {
        Ok(match self.read_keys(shard, namespace, &[user_key], usize::MAX, ReadFrom::Disk)? {
            ReadResult::Found(KeysRead { head, values, .. }) => {
                Some(KeyRead { head, value: values.into_iter().next().flatten() })
            }
            ReadResult::Replaced | ReadResult::NotCached => None,
        })
    }

    /// Reads keys of a shard in order until the stored values reach `max_bytes`. The first key is always read.
    ///
    /// # Errors
    /// An engine error, a corrupt row or a checksum mismatch. The replica's state must not be trusted afterwards.
    pub fn read_keys(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        user_keys: &[&[u8]],
        max_bytes: usize,
        source: ReadFrom,
    ) -> Result<ReadResult, EngineError> {
        if !user_keys.is_empty() {
            self.scan_pacer.note_request();
        }
        let tokens: Vec<Token> = user_keys.iter().map(|user_key| token_of(user_key)).collect();
        let data: Vec<Bytes> = user_keys
            .iter()
            .zip(&tokens)
            .map(|(user_key, token)| key::data(shard.prefix, namespace, *token, user_key))
            .collect();
        match self.read_raw(shard, &borrowed(&data), max_bytes, source)? {
            Some(state) => self.checked(shard, &tokens, state),
            None => Ok(ReadResult::NotCached),
        }
    }

    /// Reads the keys of several shards in one call to the engine, so that their disk reads overlap. The values total
    /// a little more than `max_bytes` if any keys are left out.
    ///
    /// # Errors
    /// As for [`Shards::read_keys`], but the error may concern only one of the shards.
    pub(crate) fn read_together(
        &self,
        requests: &[(&Shard, &[Bytes])],
        namespace: NamespaceId,
        max_bytes: usize,
    ) -> Result<Vec<ReadResult>, EngineError> {
        let (mut metadata, mut tokens, mut data) = (Vec::new(), Vec::new(), Vec::new());
        for (shard, user_keys) in requests {
            metadata.extend(metadata_keys(shard));
            for user_key in *user_keys {
                let token = token_of(user_key);
                tokens.push(token);
                data.push(key::data(shard.prefix, namespace, token, user_key));
            }
        }
        let max_bytes =
            max_bytes.saturating_add(data.len() * (VALUE_HEADER_BYTES + LeaseKey::BYTES));
        let mut rows = self.engine.get_within(&borrowed(&metadata), &borrowed(&data), max_bytes)?;
        let mut found = rows.split_off(metadata.len()).into_iter();
        let (mut results, mut first) = (Vec::with_capacity(requests.len()), 0);
        for ((shard, user_keys), metadata) in requests.iter().zip(rows.chunks(2)) {
            let state = RawRead::decode(metadata, found.by_ref().take(user_keys.len()).collect())?;
            results.push(self.checked(shard, &tokens[first..][..user_keys.len()], state)?);
            first += user_keys.len();
        }
        Ok(results)
    }

    /// Whether a read of the key would miss the cache.
    pub(crate) fn needs_disk(&self, namespace: NamespaceId, user_key: &[u8]) -> bool {
        let token = token_of(user_key);
        let Some(shard) = self.find(token) else { return false };
        let row = key::data(shard.prefix, namespace, token, user_key);
        matches!(self.engine.get_cached(&[&row], &[], 0), Ok(None))
    }

    /// Checks that the shard still owns the keys, and decodes their values.
    fn checked(
        &self,
        shard: &Shard,
        tokens: &[Token],
        state: RawRead,
    ) -> Result<ReadResult, EngineError> {
        let RawRead { head: Some(head), group_time_ms, found } = state else {
            return Ok(ReadResult::Replaced);
        };
        if head.prefix != shard.prefix || !tokens.iter().all(|token| head.owns(*token)) {
            return Ok(ReadResult::Replaced);
        }
        let shard_time_ms = head.shard_time_ms(group_time_ms);
        let mut values = found.into_iter().map(decode_value).collect::<Result<Vec<_>, _>>()?;
        if self.weakened.is(Weaken::ReadsCheckTime) {
            let is_expired = |value: &Value| (1..=shard_time_ms).contains(&value.deadline_ms);
            for value in &mut values {
                if value.as_ref().is_some_and(is_expired) {
                    *value = None;
                }
            }
        }
        Ok(ReadResult::Found(KeysRead { head, shard_time_ms, values }))
    }

    /// Reads a shard's metadata, the group's replicated clock and the encoded values from one state. Returns `None` if
    /// the read is limited to memory and a row is not cached.
    fn read_raw(
        &self,
        shard: &Shard,
        data: &[&[u8]],
        max_bytes: usize,
        source: ReadFrom,
    ) -> Result<Option<RawRead>, EngineError> {
        let get = |always: &[&[u8]]| match source {
            ReadFrom::Memory => self.engine.get_cached(always, data, max_bytes),
            ReadFrom::Disk => self.engine.get_within(always, data, max_bytes).map(Some),
        };
        let cache = self.cache.read().get(&shard.group).cloned();
        if let Some(cache) = cache
            && let Some(cached) = cache.get(shard.id)
        {
            let Some(found) = get(&[])? else { return Ok(None) };
            if cache.is_current(&cached) {
                let (head, group_time_ms) = (Some(cached.head), cached.group_time_ms);
                return Ok(Some(RawRead { head, group_time_ms, found }));
            }
        }
        let Some(mut rows) = get(&borrowed(&metadata_keys(shard)))? else { return Ok(None) };
        let found = rows.split_off(2);
        RawRead::decode(&rows, found).map(Some)
    }
}
