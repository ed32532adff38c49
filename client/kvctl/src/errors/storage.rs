//! Failures of the storage that holds the user's files: a local disk or an S3 bucket.
//!
//! The error kinds for a full disk, an outage and a missing permission describe the cluster, and have no room for a
//! path. A storage failure therefore travels as a `BadRequest` with a reserved field, which nothing retries. It is
//! printed under the name of the matching kind, with its own exit code and advice.

use annulus_client::{Error, ErrorKind};

use super::exit;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageFailure {
    Full,
    Unavailable,
    Denied,
}

impl StorageFailure {
    pub fn error(self, message: impl Into<String>) -> Error {
        Error::bad_request(self.field(), message)
    }

    /// Returns the class and the message of `error` if it is a storage failure.
    pub fn of(error: &Error) -> Option<(Self, &str)> {
        let ErrorKind::BadRequest { field, message } = &error.kind else { return None };
        let mut all = [Self::Full, Self::Unavailable, Self::Denied].into_iter();
        Some((all.find(|failure| failure.field() == field)?, message))
    }

    fn field(self) -> &'static str {
        match self {
            Self::Full => "storage is full",
            Self::Unavailable => "storage is unavailable",
            Self::Denied => "storage denies access",
        }
    }

    pub(super) fn kind_name(self) -> &'static str {
        match self {
            Self::Full => ErrorKind::DiskFull.name(),
            Self::Unavailable => ErrorKind::NotReady { reason: String::new() }.name(),
            Self::Denied => ErrorKind::Forbidden.name(),
        }
    }

    pub(super) fn exit_code(self) -> u8 {
        if self == Self::Denied { exit::DENIED } else { exit::UNAVAILABLE }
    }

    pub fn advice(self) -> &'static str {
        match self {
            Self::Full => "free space there or raise its quota, or use another destination",
            Self::Unavailable => "try again once the storage is available",
            Self::Denied => "check the permissions of that path",
        }
    }
}
