//! The error of a whole call, which combines the per-attempt errors ([`annulus_types::Error`]) according to W4.

use std::fmt;

use annulus_types::{ErrorKind, Limit, MayHaveApplied};

use crate::op_id::OpIdText;

/// The error of a call, after any retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The cause, taken from the last informative attempt.
    pub kind: ErrorKind,
    /// Whether the call may have changed anything. [`MayHaveApplied::No`] is a guarantee that covers all attempts.
    /// For [`Client::op_status`](crate::Client::op_status), it describes the mutation that was looked up.
    pub may_have_applied: MayHaveApplied,
    /// How long to wait before retrying, in milliseconds. 0 means no delay.
    pub retry_after_ms: u32,
    /// The id of a mutation that may have been applied, for [`Client::op_status`](crate::Client::op_status). `None` if
    /// the call was definitely not applied or had no operation id.
    pub op: Option<OpIdText>,
}

impl Error {
    /// Creates an error for a call that changed nothing.
    #[must_use]
    pub fn refused(kind: ErrorKind) -> Self {
        annulus_types::Error::refused(kind).into()
    }

    /// Creates an error for a call whose outcome is unknown.
    #[must_use]
    pub fn unknown(kind: ErrorKind) -> Self {
        annulus_types::Error::unknown(kind).into()
    }

    /// Shorthand for [`ErrorKind::BadRequest`].
    #[must_use]
    pub fn bad_request(field: &str, message: impl Into<String>) -> Self {
        annulus_types::Error::bad_request(field, message).into()
    }

    /// Whether a retry may succeed. Before retrying a mutation, also check [`Error::may_have_applied`] to see whether
    /// that is safe.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        annulus_types::Error::refused(self.kind.clone()).is_retryable()
    }

    /// The limit that was hit, if this is [`ErrorKind::Overloaded`]. Nodes up to release 0.1.3 do not name it.
    #[must_use]
    pub fn limit(&self) -> Option<Limit> {
        Limit::of(&self.kind, self.retry_after_ms)
    }

    /// The name of the limit behind an [`ErrorKind::Overloaded`]. Unlike [`Self::limit`], it covers `request_memory`,
    /// `request_ids`, `compaction` and `snapshots`.
    #[must_use]
    pub fn limit_name(&self) -> Option<&'static str> {
        Limit::describe(&self.kind, self.retry_after_ms).map(|(name, _)| name)
    }

    /// Whether the call needed a lease that has expired or was revoked.
    #[must_use]
    pub fn is_lease_ended(&self) -> bool {
        self.kind.is_lease_ended()
    }

    /// Whether a read failed because its snapshot has expired, was closed or was lost.
    #[must_use]
    pub fn is_snapshot_ended(&self) -> bool {
        self.kind.is_snapshot_ended()
    }

    /// Whether a write was refused because its prefix has reached its quota.
    #[must_use]
    pub fn is_quota_full(&self) -> bool {
        self.kind.is_prefix_full()
    }
}

impl From<annulus_types::Error> for Error {
    fn from(error: annulus_types::Error) -> Self {
        let annulus_types::Error { kind, may_have_applied, retry_after_ms } = error;
        Self { kind, may_have_applied, retry_after_ms, op: None }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match Limit::describe(&self.kind, self.retry_after_ms) {
            Some((_, text)) => f.write_str(&text)?,
            None => self.kind.fmt(f)?,
        }
        let is_in_doubt = self.op.is_some() && self.may_have_applied == MayHaveApplied::Unknown;
        if is_in_doubt && self.kind != ErrorKind::OutcomeUnknown {
            f.write_str("; the outcome is still unknown")?;
        }
        match &self.op {
            Some(op) => write!(f, " (operation {op})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Error {}
