//! Forwards another caller's protobuf request to the right node. Used by gateways and nodes.

mod range;
mod watch;

use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::convert::multi::Items;
use annulus_proto::convert::{ConvertError, Header, SnapshotToken, op_for, shared_header_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::Receipt;
use futures_util::future::BoxFuture;

use crate::calls::{Call, CountValues, is_mutation, receipt, selector_for, unexpected_answer};
use crate::client::Client;
use crate::routes::Selector;

impl Client {
    /// Forwards another caller's request to the node that can execute it, and retries until `deadline`. Intended for
    /// gateways.
    ///
    /// The request keeps its header, except for the cluster id and routing table version. A mutation without an
    /// operation id gets one, like this client's own mutations.
    pub async fn forward(
        &self,
        mut call: Message,
        deadline: Duration,
    ) -> Result<Answer, crate::Error> {
        let wire = call.header_mut().take();
        let mut header = shared_header_of(wire.as_ref())?;
        let op = wire.and_then(|wire| wire.op);
        header.node_writer = op.is_none() && is_mutation(&call) && !header.on_behalf_of.is_empty();
        op_for(call.spec().effect, &header, op.as_ref())?;
        self.run_forwarded(Forwarded { header, op, message: call }, deadline).await
    }

    /// Boxed because an `async fn` would compile the whole retry loop in the caller's crate, at that crate's
    /// optimization level.
    #[inline(never)]
    fn run_forwarded(
        &self,
        call: Forwarded,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Answer, crate::Error>> {
        Box::pin(async move { Ok(self.run(&call, Some(deadline)).await?.0) })
    }

    /// Reads keys for another caller, until their values reach `max_reply_bytes`. Each shard succeeds or fails by
    /// itself. Not part of the stable API.
    #[doc(hidden)]
    pub async fn forward_multi_get(
        &self,
        request: v1::MultiGetRequest,
        deadline: Duration,
        count: CountValues<'_>,
    ) -> Result<Items, crate::Error> {
        let header = shared_header_of(request.header.as_ref())?;
        header.refuse_snapshot()?;
        let mut call = self.multi_get(request.keys).consistency(header.consistency.clone());
        call.forwarded = Some(Box::new(header));
        let room = request.max_reply_bytes as usize;
        Ok(self.read_items(&call, Some(deadline), Some(room), count).await?.0)
    }
}

struct Forwarded {
    header: Header,
    op: Option<v1::OpId>,
    message: Message,
}

impl Call for Forwarded {
    type Output = (Answer, Receipt);

    const REPORTS_UNKNOWN_OUTCOME: bool = true;
    const IS_FORWARDED: bool = true;

    fn selector(&self, turn: usize) -> Selector {
        let selector = selector_for(&self.header.consistency, turn);
        if matches!(self.message, Message::ScanSlices(_)) { selector.for_scan() } else { selector }
    }

    fn header(&self, own: Header) -> Header {
        Header { cluster: own.cluster, table_version: own.table_version, ..self.header.clone() }
    }

    fn snapshot(&self) -> Option<&SnapshotToken> {
        self.header.snapshot.as_ref()
    }

    fn op(&self) -> Option<v1::OpId> {
        self.op
    }

    fn message(&self) -> Message {
        self.message.clone()
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Self::Output, ConvertError> {
        let wire = answer.receipt().cloned().ok_or_else(|| unexpected_answer(&answer))?;
        Ok((answer, receipt(Some(wire))?))
    }

    fn receipt((_, receipt): &Self::Output) -> &Receipt {
        receipt
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::Consistency;

    use super::*;
    use crate::routes::ReadKind;

    #[test]
    fn forwarded_scan_does_not_count_as_a_lookup() {
        for (message, kind) in [
            (Message::Get(v1::GetRequest::default()), ReadKind::Lookup),
            (Message::ScanSlices(v1::ScanSlicesRequest::default()), ReadKind::Scan),
        ] {
            let header = Header { consistency: Consistency::Any, ..Header::default() };
            let call = Forwarded { header, op: None, message };
            assert_eq!(call.selector(0).balanced_kind(), Some(kind));
        }
    }
}
