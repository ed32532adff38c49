//! The records in a backup's data files, and the digest that identifies a set of keys and values.
//!
//! `docs/backup-format.md` specifies both. They are stored data, so they must never change.

use annulus_types::limits::{KEY_BYTES, MAX_TTL_MS, VALUE_BYTES};
use annulus_types::token_of;
use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// One key. A data file is a sequence of length-delimited records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Record {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(uint64, tag = "2")]
    pub version: u64,
    #[prost(fixed32, tag = "3")]
    pub value_crc32: u32,
    /// The TTL that remained at the cut, or 0 if the key does not expire.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// `None` if the value is in the base backup.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub value: Option<Bytes>,
}

/// The sort key of records: micro-slice, then key. It does not depend on the number of shards.
pub type Position = (u16, Bytes);

impl Record {
    /// Decodes and validates the first record in `data`, and advances `data` past it. The record owns its bytes, so it
    /// does not keep the file in memory.
    pub fn read(data: &mut &[u8]) -> Result<Self, String> {
        let record = Self::decode_length_delimited(data).map_err(|error| error.to_string())?;
        if record.key.is_empty() || record.key.len() > KEY_BYTES {
            return Err(format!("a key has {} bytes, not 1 to {KEY_BYTES}", record.key.len()));
        }
        if record.ttl_ms > MAX_TTL_MS {
            return Err(format!("a TTL exceeds {MAX_TTL_MS} ms"));
        }
        match &record.value {
            Some(value) if value.len() > VALUE_BYTES => {
                Err(format!("a value exceeds {VALUE_BYTES} bytes"))
            }
            Some(value) if crc32fast::hash(value) != record.value_crc32 => {
                Err("a value does not match its checksum".to_owned())
            }
            _ => Ok(record),
        }
    }

    pub fn position(&self) -> Position {
        (token_of(&self.key).micro_slice(), self.key.clone())
    }
}

/// The key counts and the digest of a backup or a cluster. The order in which keys are added does not matter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Contents {
    pub keys: u64,
    pub keys_with_ttl: u64,
    /// Excludes keys with a TTL, because they may expire between a restore and its check.
    pub digest: Hash,
}

impl Contents {
    pub(crate) fn add(&mut self, key: &[u8], value_crc32: u32, has_ttl: bool) {
        self.keys += 1;
        if has_ttl {
            self.keys_with_ttl += 1;
        } else {
            let hash = Hash::of(&[key, &value_crc32.to_be_bytes()].concat());
            self.digest.0 = self.digest.0.wrapping_add(hash.0);
        }
    }

    /// Adds the keys of `other`.
    pub(crate) fn merge(&mut self, other: Self) {
        self.keys += other.keys;
        self.keys_with_ttl += other.keys_with_ttl;
        self.digest.0 = self.digest.0.wrapping_add(other.digest.0);
    }
}

/// A 64-bit XXH3 hash, or a sum of them. Its text form is 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
#[non_exhaustive]
pub struct Hash(u64);

impl Hash {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(xxh3_64(bytes))
    }
}

impl std::fmt::Display for Hash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<Hash> for String {
    fn from(hash: Hash) -> Self {
        hash.to_string()
    }
}

impl TryFrom<String> for Hash {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}
