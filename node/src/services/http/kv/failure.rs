//! Turns an error into a status code and the JSON that `kvctl` prints.
//!
//! Invariant (W4): only 500 and 504 leave it open whether this attempt was applied. With a request id, the JSON
//! describes all attempts.

use annulus_proto::convert::error_of;
use annulus_runtime::logging::log_failure;
use annulus_server::request_ids::across_attempts;
use annulus_text::error::ErrorView;
use annulus_text::json::json_line;
use annulus_types::{Error, ErrorKind, MayHaveApplied};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tonic::Status;

use super::body::INCOMPLETE;
use super::{JSON, set};

const CALL: &str = "/v1";
/// A parser's message can quote much of the request, and no budget counts the reply.
const MAX_MESSAGE_BYTES: usize = 8 * 1024;
const NEEDS_UPGRADE: &str = "this request, or its Idempotency-Key, needs an upgrade of all nodes to be completed with \
    `kvctl upgrade finish`";
const TOO_OLD: &str = "the position is older than the retained history; start again with `initial`";
const REUSED_ID: &str = "this Idempotency-Key was used for another request, or for this transaction with its steps in \
    another order, which may have been applied; send a new one with each write, and repeat a write unchanged";
const RESTORED_ID: &str = "this Idempotency-Key was first used before a restore, which may have undone the write; check \
    the data, and use a new one if you write again";

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) error: Error,
    /// Replaces the status code of the error's kind.
    pub(super) status: Option<StatusCode>,
    /// Replaces the message of the error's kind.
    pub(super) message: Option<String>,
}

impl Failure {
    /// The `message` is logged, so it must not quote the request.
    pub(super) fn refused(kind: ErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        tracing::debug!(call = CALL, kind = kind.name(), reason = message, "request refused");
        Self { error: Error::refused(kind), status: None, message: Some(message) }
    }

    pub(super) fn with_status(status: StatusCode, error: Error) -> Self {
        Self { status: Some(status), ..error.into() }
    }

    /// Describes an error in the terms of this API.
    fn translated(mut error: Error) -> Self {
        if let ErrorKind::BadRequest { field, .. } = &mut error.kind {
            let parameter = match field.as_str() {
                "keys" | "guard_keys" => "key",
                "ttl_ms" | "ttls_ms" => "ttl",
                "page_token" => "page",
                "file" | "items" => "body",
                other => other,
            };
            *field = parameter.to_owned();
        }
        let message = match error.kind {
            ErrorKind::OpIdReused => Some(REUSED_ID.to_owned()),
            ErrorKind::Compacted { .. } => Some(TOO_OLD.to_owned()),
            ErrorKind::Unimplemented => Some(NEEDS_UPGRADE.to_owned()),
            _ => None,
        };
        Self { error, status: None, message }
    }
}

/// For the errors of this module. The service logs its own.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        log_failure(CALL, &error);
        Self::translated(error)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let mut failure = Self::translated(error_of(&status));
        // Only the status names the nodes that are unreachable.
        if failure.error.kind == ErrorKind::NoQuorum {
            failure.message = Some(status.message().to_owned());
        }
        failure
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        self.respond(false)
    }
}

impl Failure {
    pub(super) fn respond(mut self, has_request_id: bool) -> Response {
        let status = self.status.unwrap_or_else(|| status_of(&self.error));
        if has_request_id {
            self.error = across_attempts(self.error);
            if self.error.kind == ErrorKind::HistoryLost {
                self.message = Some(RESTORED_ID.to_owned());
            }
            // An earlier attempt may have had the whole body.
            if matches!(&self.error.kind, ErrorKind::BadRequest { message, .. } if message == INCOMPLETE)
            {
                self.error.may_have_applied = MayHaveApplied::Unknown;
            }
        }
        let mut view = ErrorView::of(&self.error);
        if let Some(message) = self.message {
            view.message = message;
        }
        view.message.truncate(view.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        let mut response = reply(status, &view);
        if self.error.retry_after_ms > 0 {
            set(
                &mut response,
                "retry-after",
                self.error.retry_after_ms.div_ceil(1_000).to_string(),
            );
        }
        if status == StatusCode::UNAUTHORIZED {
            set(&mut response, "www-authenticate", "Bearer");
        }
        response
    }
}

/// The reply for a missing key, which is no error in the `Kv` service.
pub(super) fn not_found() -> Response {
    let mut view = ErrorView::of(&Error::refused(ErrorKind::Cancelled));
    view.kind = "NotFound";
    view.message = "the key does not exist".to_owned();
    reply(StatusCode::NOT_FOUND, &view)
}

pub(super) fn reply(status: StatusCode, view: &impl Serialize) -> Response {
    (status, [(header::CONTENT_TYPE, JSON)], json_line(view)).into_response()
}

fn status_of(error: &Error) -> StatusCode {
    match error.kind {
        ErrorKind::Internal { .. } | ErrorKind::ShardHalted { .. } => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
        // If the outcome is unknown, it is that of an attempt before a restore. A 504 would invite useless repeats.
        ErrorKind::HistoryLost => StatusCode::CONFLICT,
        _ if error.may_have_applied == MayHaveApplied::Yes => StatusCode::INTERNAL_SERVER_ERROR,
        _ if error.may_have_applied == MayHaveApplied::Unknown => StatusCode::GATEWAY_TIMEOUT,
        ErrorKind::OutcomeUnknown | ErrorKind::DeadlineExceeded { .. } => {
            StatusCode::GATEWAY_TIMEOUT
        }
        ErrorKind::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        _ if error.kind.is_prefix_full() => StatusCode::INSUFFICIENT_STORAGE,
        _ if error.kind.is_snapshot_ended() => StatusCode::GONE,
        ErrorKind::BadRequest { .. } | ErrorKind::WrongCluster { .. } => StatusCode::BAD_REQUEST,
        ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorKind::Forbidden => StatusCode::FORBIDDEN,
        ErrorKind::Compacted { .. } => StatusCode::GONE,
        ErrorKind::PreconditionFailed { .. } => StatusCode::PRECONDITION_FAILED,
        ErrorKind::OpIdReused => StatusCode::UNPROCESSABLE_ENTITY,
        ErrorKind::Overloaded => StatusCode::TOO_MANY_REQUESTS,
        ErrorKind::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}
