//! The classes of errors, above all the failures of the storage that holds the user's files.
//!
//! The error kinds for a full disk, an outage and a missing permission describe the cluster, and have no room for a
//! path. A storage failure therefore travels as a `BadRequest` with a reserved field, which nothing retries. `kvctl`
//! prints it under the name of the matching kind, with its own exit code and advice.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use annulus_client::{Error, ErrorKind, MayHaveApplied};
use annulus_types::Limit;

/// A failure of a local disk, an S3 bucket, or the Redis server that an import reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StorageFailure {
    Full,
    Unavailable,
    Denied,
    RedisUnavailable,
    RedisDenied,
}

impl StorageFailure {
    pub fn error(self, message: impl Into<String>) -> Error {
        Error::bad_request(self.field(), message)
    }

    /// Returns the class and the message of `error` if it is a storage failure.
    pub fn of(error: &Error) -> Option<(Self, &str)> {
        let ErrorKind::BadRequest { field, message } = &error.kind else { return None };
        let mut all = [
            Self::Full,
            Self::Unavailable,
            Self::Denied,
            Self::RedisUnavailable,
            Self::RedisDenied,
        ]
        .into_iter();
        Some((all.find(|failure| failure.field() == field)?, message))
    }

    fn field(self) -> &'static str {
        match self {
            Self::Full => "storage is full",
            Self::Unavailable => "storage is unavailable",
            Self::Denied => "storage denies access",
            Self::RedisUnavailable => "source is unavailable",
            Self::RedisDenied => "source denies access",
        }
    }

    /// What failed, for the `source` of a JSON error.
    pub fn source(self) -> &'static str {
        match self {
            Self::Full | Self::Unavailable | Self::Denied => "storage",
            Self::RedisUnavailable | Self::RedisDenied => "redis",
        }
    }

    /// The name of the error kind that reports the same failure in a cluster.
    pub fn kind_name(self) -> &'static str {
        match self {
            Self::Full => ErrorKind::DiskFull.name(),
            Self::Unavailable | Self::RedisUnavailable => {
                ErrorKind::NotReady { reason: String::new() }.name()
            }
            Self::Denied | Self::RedisDenied => ErrorKind::Forbidden.name(),
        }
    }

    pub fn advice(self) -> &'static str {
        match self {
            Self::Full => "free space there or raise its quota, or use another destination",
            Self::Unavailable => "try again once the storage is available",
            Self::Denied => "check the permissions of that path",
            Self::RedisUnavailable => {
                "check the server and its URL, which starts with rediss:// for TLS"
            }
            Self::RedisDenied => {
                "check the password in the URL or REDISCLI_AUTH, the user's ACL, and for TLS the CA in SSL_CERT_FILE"
            }
        }
    }
}

/// A failed import or export.
#[derive(Debug)]
#[non_exhaustive]
pub struct CopyError {
    pub cause: Box<Error>,
    /// Whether the copy itself failed, and not a check that precedes it.
    pub has_started: bool,
    /// Messages for the user, such as how to resume.
    pub notes: Vec<String>,
}

impl CopyError {
    pub(crate) fn interrupted(cause: Error, notes: Vec<String>) -> Self {
        Self { cause: Box::new(cause), has_started: true, notes }
    }
}

impl From<Error> for CopyError {
    fn from(cause: Error) -> Self {
        Self { cause: Box::new(cause), has_started: false, notes: Vec::new() }
    }
}

impl fmt::Display for CopyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

impl std::error::Error for CopyError {}

/// Marks `error` as not applied. For calls that cannot change data.
#[must_use]
pub fn nothing_applied(error: Error) -> Error {
    let kind = match error.kind {
        // A call that changes nothing cannot have an unknown outcome.
        ErrorKind::OutcomeUnknown => {
            let reason = "the connection was lost before the response arrived".to_owned();
            ErrorKind::NotReady { reason }
        }
        kind => kind,
    };
    Error { kind, may_have_applied: MayHaveApplied::No, op: None, ..error }
}

/// Marks an error that follows a change. The operation id of one write would say nothing about the others.
pub fn partly_applied(error: Error) -> Error {
    Error { may_have_applied: MayHaveApplied::Unknown, op: None, ..error }
}

pub fn internal(error: impl std::fmt::Display) -> Error {
    Error::refused(ErrorKind::Internal { id: error.to_string() })
}

pub fn file_error(path: &Path, why: &str) -> Error {
    Error::bad_request("file", format!("{}: {why}", path.display()))
}

/// Whether the storage refused access.
pub fn is_denied(error: &Error) -> bool {
    matches!(StorageFailure::of(error), Some((StorageFailure::Denied, _)))
}

/// Whether a call was refused because the cluster has more writes than it can finish.
pub fn is_overload(error: &Error) -> bool {
    error.may_have_applied == MayHaveApplied::No
        && Limit::is_backlog(&error.kind, error.retry_after_ms)
}

/// How long the cluster has asked to wait before a retry.
pub fn retry_after(error: &Error) -> Duration {
    Duration::from_millis(error.retry_after_ms.into())
}

/// Whether a call to the cluster was not applied, for a reason that lies neither in the request nor in the caller.
pub fn is_unavailable(error: &Error) -> bool {
    error.may_have_applied == MayHaveApplied::No
        && !matches!(
            error.kind,
            ErrorKind::BadRequest { .. }
                | ErrorKind::PreconditionFailed { .. }
                | ErrorKind::Fenced { .. }
                | ErrorKind::WrongCluster { .. }
                | ErrorKind::Unimplemented
                | ErrorKind::Unauthenticated
                | ErrorKind::Forbidden
                | ErrorKind::OutcomeUnknown
        )
}
