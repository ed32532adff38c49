//! Lease ids, fences and the owners of leases and writers.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use crate::ids::ID_LIMIT;
use crate::{ClusterId, Error, Revision, Token};

/// The message of the error for a write under a lease that has ended.
const LEASE_ENDED: &str = "has expired or was revoked";
/// The start of the message for a read from a snapshot that has ended.
const SNAPSHOT_ENDED: &str = "has ended, because ";

/// Identifies a lease. Ids are never reused. The text form is `CLUSTER-TOKEN-REVISION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId {
    cluster: u32,
    token: Token,
    revision: Revision,
}

impl LeaseId {
    /// The id of the lease that was granted at `revision` of the shard that owns `token`.
    #[must_use]
    pub fn new(cluster: ClusterId, token: Token, revision: Revision) -> Self {
        let [a, b, c, d, ..] = cluster.0;
        Self { cluster: u32::from_be_bytes([a, b, c, d]), token, revision }
    }

    /// Whether the lease was granted by this cluster.
    #[must_use]
    pub fn belongs_to(&self, cluster: ClusterId) -> bool {
        *self == Self::new(cluster, self.token, self.revision)
    }

    /// Selects the shard that stores the lease.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// The revision of that shard at which the lease was granted.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{:08x}-{}", self.cluster, self.token.0, self.revision)
    }
}

impl FromStr for LeaseId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let mut parts = text.splitn(3, '-');
            let mut hex = || u32::from_str_radix(parts.next()?, 16).ok();
            let (cluster, token) = (hex()?, Token(hex()?));
            let revision = parts.next()?.parse().ok().filter(|n| (1..ID_LIMIT).contains(n))?;
            Some(Self { cluster, token, revision: Revision(revision) })
        };
        // Only the canonical form is accepted, so that equal ids have equal text.
        parse().filter(|id| id.to_string() == text).ok_or_else(|| {
            Error::bad_request("lease", "must be a lease id, such as 5c1e09af-8d20b7e4-12")
        })
    }
}

/// Makes a mutation depend on a lock: it is applied only while `key` has the version `token`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fence {
    /// The lock's key.
    pub key: Bytes,
    /// The fencing token.
    pub token: Revision,
}

impl Fence {
    #[must_use]
    pub fn new(key: impl Into<Bytes>, token: Revision) -> Self {
        Self { key: key.into(), token }
    }
}

/// Identifies the user who owns a writer or a lease: the first half of the SHA-256 of the user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(pub [u8; 16]);

impl Error {
    /// Creates the error for a write under a lease that has ended.
    #[must_use]
    pub fn lease_ended() -> Self {
        Self::bad_request("lease", LEASE_ENDED)
    }

    /// Creates the error for a read from a snapshot that has ended.
    #[doc(hidden)]
    #[must_use]
    pub fn snapshot_ended(reason: &str) -> Self {
        Self::bad_request("snapshot", format!("{SNAPSHOT_ENDED}{reason}; open a new snapshot"))
    }
}

impl crate::ErrorKind {
    /// Whether this is the kind of [`Error::lease_ended`].
    #[must_use]
    pub fn is_lease_ended(&self) -> bool {
        matches!(self, Self::BadRequest { field, message } if field == "lease" && message == LEASE_ENDED)
    }

    /// Whether a read failed because its snapshot has expired, was closed or was lost.
    #[must_use]
    pub fn is_snapshot_ended(&self) -> bool {
        matches!(self, Self::BadRequest { field, message } if field == "snapshot" && message.starts_with(SNAPSHOT_ENDED))
    }

    /// Whether a write was refused because its prefix has reached its quota.
    #[must_use]
    pub fn is_prefix_full(&self) -> bool {
        matches!(self, Self::BadRequest { field, .. } if field == "quota")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn lease_ids_round_trip_as_text(cluster: [u8; 16], token: u32, revision in 1..ID_LIMIT) {
            let id = LeaseId::new(ClusterId(cluster), Token(token), Revision(revision));
            prop_assert_eq!(id.to_string().parse(), Ok(id));
            prop_assert!(id.belongs_to(ClusterId(cluster)));
        }

        #[test]
        fn only_canonical_text_parses(text in "[+0-9a-fA-F]{7,9}-[0-9a-f]{8}-[+0-9é-]{0,3}") {
            match text.parse::<LeaseId>() {
                Ok(id) => prop_assert_eq!(id.to_string(), text),
                Err(error) => prop_assert!(!error.kind.is_lease_ended()),
            }
        }
    }
}
