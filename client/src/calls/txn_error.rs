//! The error of a transaction, which names the key whose guard or increment failed.

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_types::{ErrorKind, MayHaveApplied, Revision};
use bytes::Bytes;

use super::batch::display_key;
use crate::error::Error;

/// Why a transaction failed. If several guards or increments failed, this is any one of them.
///
/// Converting it to an [`Error`] turns a failed guard or increment into [`ErrorKind::PreconditionFailed`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TxnError {
    /// A guard does not hold. Nothing was changed.
    #[error("the guard on {} failed: {}", display_key(.key), mismatch(*.version))]
    #[non_exhaustive]
    Guard {
        /// The guarded key, or the prefix of a guarded range.
        key: Bytes,
        /// The zero-based position among the guards.
        index: usize,
        /// The key's version, or 0 if it does not exist or the guard is a range.
        version: Revision,
    },
    /// All guards hold, but a sum would be out of bounds. Nothing was changed.
    #[error("the increment of {} would be out of bounds: its value is {value}", display_key(.key))]
    #[non_exhaustive]
    OutOfBounds {
        /// The incremented key.
        key: Bytes,
        /// The zero-based position among the changes.
        index: usize,
        /// The key's version, or 0 if it does not exist.
        version: Revision,
        /// The number before the increment.
        value: i64,
    },
    /// All guards hold, but an incremented value is not an integer. Nothing was changed.
    #[error("cannot increment {}: its value is not a 64-bit integer", display_key(.key))]
    #[non_exhaustive]
    NotANumber {
        /// The incremented key.
        key: Bytes,
        /// The zero-based position among the changes.
        index: usize,
        /// The key's version.
        version: Revision,
    },
    /// Any other error, including a lost fence and an unknown outcome.
    #[error(transparent)]
    Call(#[from] Error),
}

impl TxnError {
    /// The key whose guard or increment failed.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Guard { key, .. }
            | Self::OutOfBounds { key, .. }
            | Self::NotANumber { key, .. } => Some(key),
            Self::Call(_) => None,
        }
    }

    /// Whether the transaction may have committed.
    #[must_use]
    pub fn may_have_applied(&self) -> MayHaveApplied {
        match self {
            Self::Call(error) => error.may_have_applied,
            _ => MayHaveApplied::No,
        }
    }

    pub(super) fn decode(failure: v1::TxnFailure) -> Result<Self, ConvertError> {
        let (kind, value) = (failure.kind(), failure.value);
        let (key, index, version) =
            (failure.key, failure.index as usize, Revision(failure.version));
        match kind {
            v1::TxnFailureKind::Guard => Ok(Self::Guard { key, index, version }),
            v1::TxnFailureKind::OutOfBounds => Ok(Self::OutOfBounds { key, index, version, value }),
            v1::TxnFailureKind::NotANumber => Ok(Self::NotANumber { key, index, version }),
            v1::TxnFailureKind::Unspecified => Err(ConvertError {
                field: "failure",
                problem: format!("unknown kind {}", failure.kind),
            }),
        }
    }
}

fn mismatch(version: Revision) -> ErrorKind {
    ErrorKind::PreconditionFailed { current: (version.0 != 0).then_some(version) }
}

impl From<TxnError> for Error {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Guard { version, .. }
            | TxnError::OutOfBounds { version, .. }
            | TxnError::NotANumber { version, .. } => Self::refused(mismatch(version)),
            TxnError::Call(error) => error,
        }
    }
}
