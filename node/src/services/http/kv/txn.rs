//! `POST /v1/txn`, which takes the file of `kvctl txn` and returns its JSON.

use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv as _;
use annulus_runtime::blocking::in_place;
use annulus_text::encoding::Encoding;
use annulus_text::error::ErrorView;
use annulus_text::json::json_line;
use annulus_text::steps::Step;
use annulus_text::txn::{Cause, TxnFile};
use annulus_types::{Error, ErrorKind, Receipt, Revision};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use tokio::time::Instant;

use super::failure::{self, Failure};
use super::input::millis;
use super::{Call, JSON, charged};

/// A larger body is not parsed on a runtime thread.
const QUICK_BYTES: usize = 64 * 1024;
/// The most that a change adds to the reply besides its key: its result, and the receipt of its shard.
const REPLY_BYTES_PER_CHANGE: usize = 300;
/// A control character takes this many bytes in JSON.
const MAX_ESCAPE_BYTES: usize = 6;

impl Call<'_> {
    pub(super) async fn txn(
        &mut self,
        body: Bytes,
        encoding: Encoding,
        results: bool,
    ) -> Result<Response, Failure> {
        let parse = || TxnFile::parse(&body, encoding);
        let file = if body.len() > QUICK_BYTES { in_place(parse) } else { parse() }?;
        drop(body);
        let sizes = file.changes.iter().map(|(_, step)| step.key().len() * MAX_ESCAPE_BYTES);
        let reply_bytes = sizes.map(|key_bytes| key_bytes + REPLY_BYTES_PER_CHANGE).sum();
        let (budget, deadline) =
            (self.api.replies.for_request(), Instant::now() + self.input.timeout);
        let unsent = budget.reserve_reply(reply_bytes, deadline).await?;
        self.input.timeout = deadline.saturating_duration_since(Instant::now());

        let header = self.input.request_id.map(super::write::header_with);
        let mut request = v1::TxnRequest { header, results, ..Default::default() };
        file.steps().for_each(|step| add(&mut request, step));
        let reply = self.api.kv.txn(self.request(request)).await?.into_inner();
        let response = if reply.committed {
            self.observe(reply.receipts.iter().cloned())?;
            let receipts = reply.receipts.into_iter().map(Receipt::try_from);
            let receipts: Vec<Receipt> =
                receipts.collect::<Result<_, _>>().map_err(|_| undecodable())?;
            let results = reply.results.iter().map(|result| (result.existed, result.value));
            charged(JSON, json_line(&file.committed(results, &receipts)).into(), &unsent)
        } else {
            reply.failure.and_then(|failure| refusal(&file, &failure)).ok_or_else(undecodable)?
        };
        Ok(self.echo_request_id(response))
    }
}

fn add(request: &mut v1::TxnRequest, step: Step) {
    let item =
        |kind: v1::TxnKind, key| v1::TxnItem { key, kind: kind.into(), ..Default::default() };
    let guard = |kind: v1::GuardKind, key, version| v1::TxnGuard {
        key,
        kind: kind.into(),
        version,
        ..Default::default()
    };
    let v1::TxnRequest { items, guards, .. } = request;
    match step {
        Step::Put(key, value, ttl) => {
            items.push(v1::TxnItem {
                value,
                ttl_ms: ttl.map(millis),
                ..item(v1::TxnKind::Put, key)
            });
        }
        Step::PutKeepTtl(key, value) => {
            items.push(v1::TxnItem { value, keep_ttl: true, ..item(v1::TxnKind::Put, key) });
        }
        Step::Delete(key) => items.push(item(v1::TxnKind::Delete, key)),
        Step::Incr { key, by, min, max } => {
            items.push(v1::TxnItem { delta: by, min, max, ..item(v1::TxnKind::Incr, key) });
        }
        Step::ExpectAbsent(key) | Step::ExpectVersion(key, Revision(0)) => {
            guards.push(guard(v1::GuardKind::Absent, key, 0));
        }
        Step::ExpectPresent(key) => guards.push(guard(v1::GuardKind::Present, key, 0)),
        Step::ExpectVersion(key, version) => {
            guards.push(guard(v1::GuardKind::Version, key, version.0));
        }
    }
}

/// The reply for a failed condition or increment.
fn refusal(file: &TxnFile, failure: &v1::TxnFailure) -> Option<Response> {
    let cause = match failure.kind() {
        v1::TxnFailureKind::Guard => Cause::Guard { version: failure.version },
        v1::TxnFailureKind::OutOfBounds => Cause::OutOfBounds { value: failure.value },
        v1::TxnFailureKind::NotANumber => Cause::NotANumber,
        v1::TxnFailureKind::Unspecified => return None,
    };
    let (message, details) = file.failed(failure.index as usize, cause)?;
    let current = (failure.version != 0).then_some(Revision(failure.version));
    let mut view = ErrorView::of(&Error::refused(ErrorKind::PreconditionFailed { current }));
    view.message = message;
    Some(failure::reply(StatusCode::PRECONDITION_FAILED, &view.with(details)))
}

fn undecodable() -> Error {
    Error::unknown(ErrorKind::OutcomeUnknown)
}
