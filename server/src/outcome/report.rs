//! The variable part of a transaction's outcome, encoded as protobuf.

use annulus_proto::v1;

/// The result of evaluating the guards and items of one or more participants.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Report {
    /// The attempt that produced the outcome, by which a coordinator recognises a replay. 0 without a coordinator.
    #[prost(fixed64, tag = "1")]
    pub attempt: u64,
    /// Has no key, to stay small. Its index counts only the guards or items of `failed_token`.
    #[prost(message, optional, tag = "2")]
    pub failure: Option<v1::TxnFailure>,
    #[prost(fixed32, tag = "3")]
    pub failed_token: u32,
    /// One per item: first those of the home, then by token.
    #[prost(bool, repeated, tag = "4")]
    pub existed: Vec<bool>,
    /// One per increment, in the same order.
    #[prost(sint64, repeated, tag = "5")]
    pub sums: Vec<i64>,
}

impl Report {
    pub(crate) fn has_failed_guard(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.kind() == v1::TxnFailureKind::Guard)
    }

    /// Adds the report of the next participant. A failed guard outranks a failed increment.
    pub(crate) fn append(&mut self, next: &Self) {
        if self.failure.is_none() || (next.has_failed_guard() && !self.has_failed_guard()) {
            (self.failure, self.failed_token) = (next.failure.clone(), next.failed_token);
        }
        self.existed.extend(&next.existed);
        self.sums.extend(&next.sums);
    }
}
