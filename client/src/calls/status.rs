//! Looks up the outcome of a mutation by its operation id.

use std::time::Duration;

use annulus_proto::convert::{ConvertError, Header, OpState, op_state_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{MayHaveApplied, Receipt, Revision};
use futures_util::future::BoxFuture;

use super::{Call, receipt, unexpected_answer};
use crate::client::Client;
use crate::error::Error;
use crate::op_id::OpIdText;

impl Client {
    /// Looks up the outcome of a mutation by the id in [`Error::op`]. The result is final: if the mutation has not been
    /// applied, the shard rejects it from then on.
    ///
    /// If the lookup fails, the mutation's outcome is still unknown, so the error has [`MayHaveApplied::Unknown`] and
    /// `id`, whatever its cause. The lookup is safe to repeat, but the mutation is not.
    pub fn op_status(&self, id: OpIdText) -> OpStatus {
        OpStatus { client: self.clone(), deadline: None, query: StatusQuery { id } }
    }
}

/// The outcome of a mutation. It is final, except that the shard forgets results: after the writer (client session) is
/// closed or expires, the shard reports [`OpState::Ended`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpReport {
    /// Whether the mutation was applied.
    pub state: OpState,
    /// If applied, the key's resulting version, or 0 for a delete. For a batch, the version of every key that it set.
    pub version: Revision,
    /// If applied, the shard's revision after the mutation.
    pub revision: Revision,
    /// For an applied increment, the sum.
    pub value: Option<i64>,
    /// Where and how the status request was served. Includes the shard's current revision.
    pub receipt: Receipt,
    /// The number of attempts of the status request, including the successful one.
    pub attempts: u32,
}

/// A request for the outcome of a mutation, created by [`Client::op_status`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct OpStatus {
    client: Client,
    deadline: Option<Duration>,
    query: StatusQuery,
}

impl OpStatus {
    /// Sets the deadline of this call, including retries. Capped at 60 s.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for OpStatus {
    type Output = Result<OpReport, Error>;
    type IntoFuture = BoxFuture<'static, Result<OpReport, Error>>;

    fn into_future(self) -> Self::IntoFuture {
        let (may_have_applied, op) = (MayHaveApplied::Unknown, Some(self.query.id));
        Box::pin(async move {
            let report = self.client.run(&self.query, self.deadline).await;
            report.map_err(|error| Error { may_have_applied, op, ..error })
        })
    }
}

/// The status request. It is always safe to retry, because its only effect is idempotent: the shard permanently rejects
/// an operation that it has not seen yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatusQuery {
    pub(crate) id: OpIdText,
}

impl Call for StatusQuery {
    type Output = OpReport;

    fn header(&self, header: Header) -> Header {
        // Use the operation's cluster id, so that a different cluster rejects the request.
        Header { cluster: Some(self.id.cluster), ..header }
    }

    fn message(&self) -> Message {
        let message = v1::OpStatusRequest {
            header: None,
            token: self.id.token.0,
            writer: self.id.writer.0,
            seq: self.id.seq,
            shard: Some(self.id.shard.0),
        };
        Message::OpStatus(message)
    }

    fn decode(&self, answer: Answer, attempts: u32) -> Result<OpReport, ConvertError> {
        let Answer::OpStatus(reply) = answer else { return Err(unexpected_answer(&answer)) };
        Ok(OpReport {
            state: op_state_of(reply.state)?,
            version: Revision(reply.version),
            revision: Revision(reply.revision),
            value: reply.value,
            receipt: receipt(reply.receipt)?,
            attempts,
        })
    }

    fn receipt(output: &OpReport) -> &Receipt {
        &output.receipt
    }
}
