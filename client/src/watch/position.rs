//! The position of a watch, and its text form:
//!
//! ```text
//! "w1" | base64url of: WatchPosition | CRC-32 of it, u32
//! ```

use std::fmt;
use std::str::FromStr;

use annulus_proto::v1;
use annulus_types::{ClusterId, Revision};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use prost::Message as _;

use crate::error::Error;

const VERSION: &str = "w1";

/// How far a watch has come, for [`Watch::resume`](crate::Watch::resume). Save it with `to_string`, and restore it with
/// `parse`. It is valid at any node of its cluster, and only for the same key or prefix.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Position(pub(crate) v1::WatchPosition);

impl Eq for Position {}

impl Position {
    /// The position of a watch that starts now in `shards` shards.
    pub(super) fn new(cluster: ClusterId, request: &v1::WatchRequest, shards: usize) -> Self {
        let listing = request.initial.then(v1::WatchListing::default);
        Self(v1::WatchPosition {
            cluster_id: Bytes::copy_from_slice(&cluster.0),
            target: crc32fast::hash(&[&[u8::from(request.prefix)], &request.key[..]].concat()),
            cursors: vec![v1::WatchCursor { revision: None, delivered: 0, listing }; shards],
            listing: request.initial,
        })
    }

    /// The position of a watch of all keys after one revision per shard, in token order. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn of_all_keys(cluster: ClusterId, revisions: impl IntoIterator<Item = Revision>) -> Self {
        let request = v1::WatchRequest { prefix: true, ..Default::default() };
        let cursor = |it: Revision| v1::WatchCursor { revision: Some(it.0), ..Default::default() };
        let mut position = Self::new(cluster, &request, 0);
        position.0.cursors.extend(revisions.into_iter().map(cursor));
        position
    }

    /// The last revision of each shard that was delivered whole, in token order. Not part of the stable API.
    #[doc(hidden)]
    pub fn revisions(&self) -> impl Iterator<Item = Revision> + '_ {
        self.0.cursors.iter().map(|cursor| Revision(cursor.revision.unwrap_or(0)))
    }

    /// Moves back to the start of each revision that was delivered in part. Not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn before_partial_revisions(mut self) -> Self {
        self.0.cursors.iter_mut().for_each(|cursor| cursor.delivered = 0);
        self
    }

    /// Checks that this position can replace `fresh`.
    pub(super) fn check(&self, fresh: &Self) -> Result<(), Error> {
        let (own, fresh) = (&self.0, &fresh.0);
        let problem = if own.cluster_id != fresh.cluster_id {
            "belongs to another cluster; start again with an initial listing"
        } else if own.target != fresh.target || own.cursors.len() != fresh.cursors.len() {
            "belongs to a watch of another key or prefix"
        } else if fresh.listing {
            "cannot be combined with `initial`; an unfinished listing resumes by itself"
        } else {
            return Ok(());
        };
        Err(Error::bad_request("position", problem))
    }

    /// Moves past one event of a shard.
    pub(crate) fn pass(&mut self, shard: usize, event: &v1::WatchEvent) {
        let cursor = &mut self.0.cursors[shard];
        if event.initial {
            cursor.listing.get_or_insert_default().after = event.key.clone();
        } else if event.more {
            // A revision's last event resets `delivered`, so it is 0 at the first event of the next.
            cursor.revision = Some(event.version.saturating_sub(1));
            cursor.delivered += 1;
        } else {
            (cursor.revision, cursor.delivered) = (Some(event.version), 0);
        }
    }

    /// Returns true once, when the listing has ended in all shards.
    pub(super) fn take_synced(&mut self) -> bool {
        let is_synced =
            self.0.listing && self.0.cursors.iter().all(|cursor| cursor.listing.is_none());
        self.0.listing &= !is_synced;
        is_synced
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = self.0.encode_to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        write!(f, "{VERSION}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let text = text.trim_start_matches('\u{feff}').trim().strip_prefix(VERSION)?;
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
            let (body, crc) = bytes.split_last_chunk()?;
            let position = v1::WatchPosition::decode(body).ok()?;
            let is_complete = !position.cursors.is_empty()
                && position.cursors.iter().all(|cursor| cursor.revision.is_some());
            (is_complete && crc32fast::hash(body) == u32::from_be_bytes(*crc)).then_some(position)
        };
        let message = "is incomplete or damaged; pass the whole position that a watch reported";
        parse().map(Self).ok_or_else(|| Error::bad_request("position", message))
    }
}
