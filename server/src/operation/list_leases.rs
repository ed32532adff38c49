//! Lists a page of a shard's leases, or of its keys that are attached to one lease. `kv::lease_lookup` executes it.
//!
//! Leases are ordered by token and revision, and keys by micro-slice and key. Both orders continue from one shard to
//! the next, so a cursor is a token and the revision or key of the last entry.

use annulus_proto::v1;
use annulus_types::limits::KEY_BYTES;
use annulus_types::{Error, LeaseId, Revision, Token, token_of};
use bytes::Bytes;

use super::{Origin, Scan, Work};
use crate::stored::LeaseKey;

/// A valid `ListLeasesRequest` or `GetKeyLeaseRequest`.
#[derive(Clone, Debug)]
pub(crate) enum LeaseLookup {
    /// The leases that follow this one, which need not exist.
    Leases(LeaseKey),
    /// The keys of a lease that follow the key `after` in the micro-slice of `token`.
    KeysOf { lease: LeaseId, token: Token, after: Bytes },
    /// One key with its lease.
    Key(Bytes),
}

impl LeaseLookup {
    pub(crate) fn token(&self) -> Token {
        match self {
            Self::Leases(LeaseKey { token, .. }) | Self::KeysOf { token, .. } => *token,
            Self::Key(key) => token_of(key),
        }
    }
}

pub(super) fn validate(request: v1::ListLeasesRequest, _: Origin) -> Result<Work, Error> {
    let v1::LeaseCursor { token, after } = request.cursor.unwrap_or_default();
    let token = Token(token);
    let invalid = || Error::bad_request("cursor", "must be the `next` of the previous page");
    let lookup = if request.keys_of.is_empty() {
        let revision = match after.as_ref() {
            [] => 0,
            bytes => u64::from_be_bytes(bytes.try_into().map_err(|_| invalid())?),
        };
        LeaseLookup::Leases(LeaseKey { token, revision: Revision(revision) })
    } else if after.is_empty() || (after.len() <= KEY_BYTES && token_of(&after) == token) {
        let not_an_id = |_| Error::bad_request("keys_of", "must be a lease id, or empty");
        LeaseLookup::KeysOf { lease: request.keys_of.parse().map_err(not_an_id)?, token, after }
    } else {
        return Err(invalid());
    };
    Ok(Work::Scan(Box::new(Scan::Leases(lookup))))
}

/// The cursor for the leases that follow `last`.
pub(crate) fn after_lease(last: LeaseKey) -> v1::LeaseCursor {
    let after = Bytes::copy_from_slice(&last.revision.0.to_be_bytes());
    v1::LeaseCursor { token: last.token.0, after }
}

/// The cursor for the keys that follow `last`.
pub(crate) fn after_key(last: &Bytes) -> v1::LeaseCursor {
    v1::LeaseCursor { token: token_of(last).0, after: last.clone() }
}
