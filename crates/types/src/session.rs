//! Session tokens (R5), which record the highest revision that a session has seen of each shard.
//!
//! A client keeps one token per session, updates it from every receipt, and sends it with each `session` read. A
//! replica serves that read only from a state that is at least as new. To all other code the token is opaque bytes:
//!
//! ```text
//! version u8 = 1 | cluster 16 bytes | per shard: shard u64, revision u64 | CRC-32 of all preceding bytes u32
//! ```
//!
//! Numbers are big-endian, shards are in ascending order, and unseen shards are omitted, so equal tokens have equal
//! bytes. The checksum detects accidental corruption. It does not prevent forgery, but a forged token can only delay
//! its own session.
//!
//! # Invariants
//!
//! - Revisions in a token never decrease. [`SessionToken::merge`] takes the maximum per shard, and
//!   [`SessionToken::observe`] does the same for one receipt.
//! - A token never exceeds [`limits::SESSION_TOKEN_BYTES`], so it can always be sent. That fits [`MAX_SHARDS`] (4,094)
//!   shards. A cluster has at most 1,024 shards at a time (16,405 bytes), so only a session that outlives several
//!   splits of all shards could fill its token. It then gets [`SessionError::Full`], because dropping a shard would
//!   break the session guarantee.
//! - A token belongs to one cluster, because revisions are meaningless in any other (W2).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::limits::{self, SESSION_TOKEN_BYTES};
use crate::{ClusterId, Receipt, Revision, ShardId};

const VERSION: u8 = 1;
const CLUSTER_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
const SHARD_BYTES: usize = 16;
/// The encoded size of an empty token.
const EMPTY_BYTES: usize = 1 + CLUSTER_BYTES + CRC_BYTES;

/// The maximum number of shards in a token.
pub const MAX_SHARDS: usize = (SESSION_TOKEN_BYTES - EMPTY_BYTES) / SHARD_BYTES;

// All shards of a cluster must fit, even if the limits change.
const _: () = assert!(limits::SHARDS as usize <= MAX_SHARDS);

/// An error from updating a session token. The token is left unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The tokens belong to different clusters.
    #[error("cannot merge a session of cluster {other} into a session of cluster {own}")]
    OtherCluster {
        /// The cluster of this token.
        own: ClusterId,
        /// The cluster of the other token.
        other: ClusterId,
    },
    /// The token already tracks the maximum number of shards.
    #[error("the session token is full: it can track at most {max} shards", max = MAX_SHARDS)]
    Full,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadSessionToken {
    #[error("must be at most {max} bytes, got {0}", max = SESSION_TOKEN_BYTES)]
    TooLong(usize),
    /// The token has an invalid length.
    #[error("is truncated")]
    CutShort,
    #[error("has unsupported version {0}")]
    Version(u8),
    #[error("does not match its checksum")]
    Checksum,
    /// The shards are not in ascending order, or a revision is 0.
    #[error("has unsorted shards or a zero revision")]
    Order,
}

/// The highest revision that a session has seen of each shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionToken {
    cluster: ClusterId,
    /// The highest revision seen per shard. Shards at revision 0 are omitted.
    seen: BTreeMap<ShardId, Revision>,
}

impl SessionToken {
    #[must_use]
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, seen: BTreeMap::new() }
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the highest revision seen of `shard`, or 0 if there is none.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Revision {
        self.seen.get(&shard).copied().unwrap_or_default()
    }

    /// Returns the number of shards that the token tracks.
    #[must_use]
    pub fn shards(&self) -> usize {
        self.seen.len()
    }

    /// Records the revision of a receipt, which must come from the token's cluster.
    ///
    /// # Errors
    /// Returns [`SessionError::Full`] if there is no room for the shard.
    pub fn observe(&mut self, receipt: &Receipt) -> Result<(), SessionError> {
        let Receipt { shard, revision, .. } = *receipt;
        if revision == Revision(0) {
            return Ok(());
        }
        if !self.seen.contains_key(&shard) && self.seen.len() >= MAX_SHARDS {
            return Err(SessionError::Full);
        }
        self.advance(shard, revision);
        Ok(())
    }

    /// Merges another token into this one, keeping the higher revision of each shard.
    pub fn merge(&mut self, other: &Self) -> Result<(), SessionError> {
        if self.cluster != other.cluster {
            return Err(SessionError::OtherCluster { own: self.cluster, other: other.cluster });
        }
        let added = other.seen.keys().filter(|shard| !self.seen.contains_key(*shard)).count();
        if self.seen.len() + added > MAX_SHARDS {
            return Err(SessionError::Full);
        }
        for (shard, revision) in &other.seen {
            self.advance(*shard, *revision);
        }
        Ok(())
    }

    fn advance(&mut self, shard: ShardId, revision: Revision) {
        let seen = self.seen.entry(shard).or_default();
        *seen = revision.max(*seen);
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(EMPTY_BYTES + SHARD_BYTES * self.seen.len());
        out.put_u8(VERSION);
        out.put_slice(&self.cluster.0);
        for (shard, revision) in &self.seen {
            out.put_u64(shard.0);
            out.put_u64(revision.0);
        }
        out.put_u32(crc32fast::hash(&out));
        out.freeze()
    }

    /// Decodes and validates a token.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadSessionToken> {
        if bytes.len() > SESSION_TOKEN_BYTES {
            return Err(BadSessionToken::TooLong(bytes.len()));
        }
        // Check the version first, because a later format may have a different trailer.
        match bytes.first() {
            Some(&VERSION) => {}
            Some(version) => return Err(BadSessionToken::Version(*version)),
            None => return Err(BadSessionToken::CutShort),
        }
        let Some((body, crc)) = bytes.split_last_chunk::<CRC_BYTES>() else {
            return Err(BadSessionToken::CutShort);
        };
        if crc32fast::hash(body) != u32::from_be_bytes(*crc) {
            return Err(BadSessionToken::Checksum);
        }
        let cluster = body.get(1..).and_then(<[u8]>::split_first_chunk::<CLUSTER_BYTES>);
        let Some((cluster, shards)) = cluster else { return Err(BadSessionToken::CutShort) };
        let (pairs, []) = shards.as_chunks::<SHARD_BYTES>() else {
            return Err(BadSessionToken::CutShort);
        };
        let mut seen: BTreeMap<ShardId, Revision> = BTreeMap::new();
        for pair in pairs {
            let mut pair = pair.as_slice();
            let (shard, revision) = (ShardId(pair.get_u64()), Revision(pair.get_u64()));
            let ascends = seen.last_key_value().is_none_or(|(last, _)| *last < shard);
            if !ascends || revision == Revision(0) {
                return Err(BadSessionToken::Order);
            }
            seen.insert(shard, revision);
        }
        Ok(Self { cluster: ClusterId(*cluster), seen })
    }
}

// Aliases that keep the names of earlier releases working.
#[doc(hidden)]
pub use self::MAX_SHARDS as SHARDS_MOST;

#[cfg(test)]
mod tests;
