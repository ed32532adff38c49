//! Executes single-key client requests through the client library and classifies their outcomes.
//!
//! Each value consists of a number that is unique within the run, followed by padding.

use std::fmt;
use std::time::Duration;

use annulus_client::{Client as Library, Error, ErrorKind, MayHaveApplied, Revision};
use bytes::Bytes;

use crate::corruption;
use crate::invariants::Violation;
use crate::world::World;

#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// A linearizable read. `strict` bypasses the leader lease.
    Read {
        strict: bool,
    },
    Put {
        body: Bytes,
    },
    Cas {
        version: Revision,
        body: Bytes,
    },
    Delete,
}

/// A reply that tells the client the outcome of its [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// A read's result: the value's number and version, and the shard revision that was read.
    Read { value: Option<(u64, Revision)>, revision: Revision },
    /// The write was applied. `version` is 0 if the key no longer exists.
    Done { version: Revision, revision: Revision },
    /// The key is not at the expected version.
    VersionMismatch,
}

/// The final outcome of an operation, after all retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OpResult {
    Answered(Answer),
    /// The operation was not applied and never will be.
    Failed,
    /// The operation may or may not have been applied.
    Unknown,
    /// The cluster returned an internal error with this id. The operation may have been applied.
    Internal(String),
    /// The cluster returned a value that does not start with a number.
    Malformed,
}

impl OpResult {
    /// Reports a malformed value, or an internal error that no bad block explains.
    pub(crate) fn violation(&self, world: &World) -> Option<Violation> {
        let is_bug = match self {
            Self::Internal(_) => !corruption::explains_internal_error(world),
            other => *other == Self::Malformed,
        };
        is_bug.then(|| Violation::new("R3 stored data is readable", self.to_string()))
    }
}

impl fmt::Display for OpResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Answered(Answer::Read { value: Some((number, version)), revision }) => {
                write!(f, "{number} (version {version}) at revision {revision}")
            }
            Self::Answered(Answer::Read { value: None, revision }) => {
                write!(f, "absent at revision {revision}")
            }
            Self::Answered(Answer::Done { revision, .. }) => {
                write!(f, "done at revision {revision}")
            }
            Self::Answered(Answer::VersionMismatch) => f.write_str("version mismatch"),
            Self::Failed => f.write_str("failed, not applied"),
            Self::Unknown => f.write_str("outcome unknown"),
            Self::Internal(id) => write!(f, "internal error {id}"),
            Self::Malformed => f.write_str("the value does not start with a number"),
        }
    }
}

/// Builds a value that starts with `number` and is padded to at least `bytes` bytes.
pub(crate) fn body_of(number: u64, bytes: u64) -> Bytes {
    let mut body = format!("{number}:").into_bytes();
    let padded = usize::try_from(bytes).unwrap_or(usize::MAX).max(body.len());
    body.resize(padded, b'x');
    Bytes::from(body)
}

/// Extracts the number from a value built by [`body_of`].
pub(crate) fn number_of(body: &[u8]) -> Option<u64> {
    let digits = body.split(|byte| *byte == b':').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Executes one request with the deadline `limit`.
pub(crate) async fn execute(
    library: &Library,
    key: Bytes,
    request: Request,
    limit: Duration,
) -> OpResult {
    let written = match request {
        Request::Read { strict } => return read(library, key, strict, limit).await,
        Request::Put { body } => library.put(key, body).deadline(limit).await,
        Request::Cas { version, body } => {
            library.cas(key, Some(version), body).deadline(limit).await
        }
        Request::Delete => library.delete(key).deadline(limit).await,
    };
    match written {
        Ok(written) => {
            let (version, revision) = (written.version, written.receipt.revision);
            OpResult::Answered(Answer::Done { version, revision })
        }
        Err(error) => classify_error(&error),
    }
}

async fn read(library: &Library, key: Bytes, strict: bool, limit: Duration) -> OpResult {
    let found = match library.get(key).strict(strict).deadline(limit).await {
        Ok(found) => found,
        Err(error) => return classify_error(&error),
    };
    let revision = found.receipt.revision;
    let value = match found.value.as_deref().map(number_of) {
        None => None,
        Some(Some(number)) => Some((number, found.version)),
        Some(None) => return OpResult::Malformed,
    };
    OpResult::Answered(Answer::Read { value, revision })
}

pub(crate) fn classify_error(error: &Error) -> OpResult {
    match (&error.kind, error.may_have_applied) {
        (ErrorKind::PreconditionFailed { .. }, _) => OpResult::Answered(Answer::VersionMismatch),
        (ErrorKind::Internal { id }, _) => OpResult::Internal(id.clone()),
        (_, MayHaveApplied::No) => OpResult::Failed,
        (_, MayHaveApplied::Yes | MayHaveApplied::Unknown) => OpResult::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_value_still_yields_its_number() {
        for (number, bytes, length) in [(7, 0, 2), (7, 12, 12), (123_456, 3, 7)] {
            let body = body_of(number, bytes);
            assert_eq!((number_of(&body), body.len()), (Some(number), length));
        }
        assert_eq!((number_of(b""), number_of(b"x:1")), (None, None));
    }
}
