//! Conversion between errors and gRPC statuses that carry an `ErrorDetail`.
//!
//! The detail holds the complete error. The status code and message are for tools that cannot decode it. `code_of`
//! lists the nine codes in use.
//!
//! Invariant (W4): an unknown error kind, and a status without a detail (from the transport or a proxy), decode to
//! [`MayHaveApplied::Unknown`]. A caller may override that if it knows that the request was never sent.

use annulus_types::{Error, ErrorKind, Limit, MayHaveApplied, NodeId, Revision, RoutingTable};
use prost::Message;
use tonic::{Code, Status};

use super::{cluster_bytes, cluster_of};
use crate::v1;
use crate::v1::error_detail::Kind;

/// A detail that exceeds this size is sent without its routing table, and the caller fetches the table separately. A
/// status travels in HTTP/2 headers, which receivers limit to 16 KiB by default, and base64 adds a third.
pub const MAX_DETAIL_BYTES: usize = 8 * 1024;

impl From<MayHaveApplied> for v1::MayHaveApplied {
    fn from(applied: MayHaveApplied) -> Self {
        match applied {
            MayHaveApplied::No => Self::No,
            MayHaveApplied::Yes => Self::Yes,
            MayHaveApplied::Unknown => Self::Unknown,
        }
    }
}

fn applied_of(wire: i32) -> MayHaveApplied {
    match v1::MayHaveApplied::try_from(wire) {
        Ok(v1::MayHaveApplied::No) => MayHaveApplied::No,
        Ok(v1::MayHaveApplied::Yes) => MayHaveApplied::Yes,
        Ok(v1::MayHaveApplied::Unknown) | Err(_) => MayHaveApplied::Unknown,
    }
}

impl From<&Error> for v1::ErrorDetail {
    fn from(error: &Error) -> Self {
        let (limit, limit_message) =
            Limit::describe(&error.kind, error.retry_after_ms).unwrap_or_default();
        Self {
            may_have_applied: v1::MayHaveApplied::from(error.may_have_applied).into(),
            retry_after_ms: error.retry_after_ms,
            limit: limit.to_owned(),
            limit_message,
            kind: Some(Kind::from(&error.kind)),
        }
    }
}

impl From<v1::ErrorDetail> for Error {
    fn from(wire: v1::ErrorDetail) -> Self {
        let Some(kind) = wire.kind else {
            return unreadable("unknown error kind");
        };
        let may_have_applied = applied_of(wire.may_have_applied);
        match ErrorKind::from(kind) {
            ErrorKind::Overloaded => {
                let error = Self::overloaded_at(&wire.limit, wire.retry_after_ms);
                Self { may_have_applied, ..error }
            }
            kind => Self { kind, may_have_applied, retry_after_ms: wire.retry_after_ms },
        }
    }
}

impl From<&ErrorKind> for Kind {
    fn from(kind: &ErrorKind) -> Self {
        let plain = v1::Plain {};
        match kind {
            ErrorKind::NotLeader { leader } => {
                Self::NotLeader(v1::NotLeader { leader: leader.map(|node| node.0) })
            }
            ErrorKind::StaleRoute { routes } => Self::StaleRoute(v1::StaleRoute {
                routes: routes.as_deref().map(v1::RoutingTable::from),
            }),
            ErrorKind::Moving { to } => Self::Moving(v1::Moving { to: to.map(|node| node.0) }),
            ErrorKind::NoQuorum => Self::NoQuorum(plain),
            ErrorKind::OutcomeUnknown => Self::OutcomeUnknown(plain),
            ErrorKind::Overloaded => Self::Overloaded(plain),
            ErrorKind::TooStale { limit_us, actual_us } => {
                Self::TooStale(v1::TooStale { limit_us: *limit_us, actual_us: *actual_us })
            }
            ErrorKind::PreconditionFailed { current } => Self::PreconditionFailed(found(*current)),
            ErrorKind::Fenced { current } => Self::Fenced(found(*current)),
            ErrorKind::WriterExpired => Self::WriterExpired(plain),
            ErrorKind::OpIdReused => Self::OpIdReused(plain),
            ErrorKind::HistoryLost => Self::HistoryLost(plain),
            ErrorKind::Compacted { oldest } => Self::Compacted(v1::Compacted { oldest: oldest.0 }),
            ErrorKind::Lagged { resume } => Self::Lagged(v1::Lagged { resume: resume.clone() }),
            ErrorKind::NotReady { reason } => {
                Self::NotReady(v1::NotReady { reason: reason.clone() })
            }
            ErrorKind::ShardHalted { file, offset } => {
                Self::ShardHalted(v1::ShardHalted { file: file.clone(), offset: *offset })
            }
            ErrorKind::DiskFull => Self::DiskFull(plain),
            ErrorKind::BadRequest { field, message } => {
                Self::BadRequest(v1::BadRequest { field: field.clone(), message: message.clone() })
            }
            ErrorKind::WrongCluster { actual } => {
                Self::WrongCluster(v1::WrongCluster { actual: cluster_bytes(*actual) })
            }
            ErrorKind::UnsupportedVersion => Self::UnsupportedVersion(plain),
            ErrorKind::DeadlineExceeded { stage } => {
                Self::DeadlineExceeded(v1::DeadlineExceeded { stage: stage.clone() })
            }
            ErrorKind::Cancelled => Self::Cancelled(plain),
            ErrorKind::Unauthenticated => Self::Unauthenticated(plain),
            ErrorKind::Forbidden => Self::Forbidden(plain),
            ErrorKind::Unimplemented => Self::Unimplemented(plain),
            ErrorKind::Internal { id } => Self::Internal(v1::Internal { id: id.clone() }),
        }
    }
}

impl From<Kind> for ErrorKind {
    fn from(wire: Kind) -> Self {
        match wire {
            Kind::NotLeader(detail) => Self::NotLeader { leader: detail.leader.map(NodeId) },
            // Routes are only hints (H7), so an invalid table is dropped.
            Kind::StaleRoute(detail) => Self::StaleRoute {
                routes: detail
                    .routes
                    .and_then(|table| RoutingTable::try_from(table).ok())
                    .map(Box::new),
            },
            Kind::Moving(detail) => Self::Moving { to: detail.to.map(NodeId) },
            Kind::NoQuorum(_) => Self::NoQuorum,
            Kind::OutcomeUnknown(_) => Self::OutcomeUnknown,
            Kind::Overloaded(_) => Self::Overloaded,
            Kind::TooStale(detail) => {
                Self::TooStale { limit_us: detail.limit_us, actual_us: detail.actual_us }
            }
            Kind::PreconditionFailed(detail) => {
                Self::PreconditionFailed { current: detail.revision.map(Revision) }
            }
            Kind::Fenced(detail) => Self::Fenced { current: detail.revision.map(Revision) },
            Kind::WriterExpired(_) => Self::WriterExpired,
            Kind::OpIdReused(_) => Self::OpIdReused,
            Kind::HistoryLost(_) => Self::HistoryLost,
            Kind::Compacted(detail) => Self::Compacted { oldest: Revision(detail.oldest) },
            Kind::Lagged(detail) => Self::Lagged { resume: detail.resume },
            Kind::NotReady(detail) => Self::NotReady { reason: detail.reason },
            Kind::ShardHalted(detail) => {
                Self::ShardHalted { file: detail.file, offset: detail.offset }
            }
            Kind::DiskFull(_) => Self::DiskFull,
            Kind::BadRequest(detail) => {
                Self::BadRequest { field: detail.field, message: detail.message }
            }
            // The cluster id is only for display, so the error stays valid without it.
            Kind::WrongCluster(detail) => {
                Self::WrongCluster { actual: cluster_of(&detail.actual).unwrap_or_default() }
            }
            Kind::UnsupportedVersion(_) => Self::UnsupportedVersion,
            Kind::DeadlineExceeded(detail) => Self::DeadlineExceeded { stage: detail.stage },
            Kind::Cancelled(_) => Self::Cancelled,
            Kind::Unauthenticated(_) => Self::Unauthenticated,
            Kind::Forbidden(_) => Self::Forbidden,
            Kind::Unimplemented(_) => Self::Unimplemented,
            Kind::Internal(detail) => Self::Internal { id: detail.id },
        }
    }
}

fn found(revision: Option<Revision>) -> v1::Current {
    v1::Current { revision: revision.map(|revision| revision.0) }
}

fn unreadable(what: &str) -> Error {
    Error::unknown(ErrorKind::Internal { id: what.to_owned() })
}

/// The gRPC code for an error kind. Unknown outcomes map to `DeadlineExceeded`, because generic tools retry on
/// `Unavailable`.
fn code_of(kind: &ErrorKind) -> Code {
    match kind {
        ErrorKind::NotLeader { .. }
        | ErrorKind::StaleRoute { .. }
        | ErrorKind::Moving { .. }
        | ErrorKind::NoQuorum
        | ErrorKind::NotReady { .. } => Code::Unavailable,
        ErrorKind::Overloaded | ErrorKind::DiskFull => Code::ResourceExhausted,
        ErrorKind::OutcomeUnknown | ErrorKind::DeadlineExceeded { .. } | ErrorKind::Cancelled => {
            Code::DeadlineExceeded
        }
        ErrorKind::PreconditionFailed { .. }
        | ErrorKind::Fenced { .. }
        | ErrorKind::TooStale { .. }
        | ErrorKind::WriterExpired
        | ErrorKind::OpIdReused
        | ErrorKind::HistoryLost
        | ErrorKind::Compacted { .. }
        | ErrorKind::Lagged { .. }
        | ErrorKind::WrongCluster { .. } => Code::FailedPrecondition,
        ErrorKind::BadRequest { .. } => Code::InvalidArgument,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::Forbidden => Code::PermissionDenied,
        ErrorKind::Unimplemented | ErrorKind::UnsupportedVersion => Code::Unimplemented,
        ErrorKind::ShardHalted { .. } | ErrorKind::Internal { .. } => Code::Internal,
    }
}

/// The type URL of our detail inside a `google.rpc.Status`.
const DETAIL_TYPE: &str = "type.googleapis.com/annulus.v1.ErrorDetail";

/// The trailer whose delay replaces the backoff of a gRPC library's retry policy.
const RETRY_PUSHBACK: &str = "grpc-retry-pushback-ms";
/// A negative delay forbids the retry.
const NO_RETRY: i32 = -1;

/// Encodes `error` for third-party clients. Their gRPC libraries accept only a `google.rpc.Status` in the details.
#[must_use]
pub fn standard_status_of(error: &Error) -> Status {
    standard_status_with(error, error.to_string())
}

/// Like [`standard_status_of`], with a `message` that says more than the error holds.
#[must_use]
pub fn standard_status_with(error: &Error, message: String) -> Status {
    // Third-party clients do not use routing tables, so omit the table.
    let kind = match &error.kind {
        ErrorKind::StaleRoute { .. } => ErrorKind::StaleRoute { routes: None },
        kind => kind.clone(),
    };
    let error = Error { kind, ..error.clone() };
    let code = code_of(&error.kind);
    let detail = v1::ErrorDetail::from(&error).encode_to_vec();
    let detail = prost_types::Any { type_url: DETAIL_TYPE.to_owned(), value: detail };
    let status =
        tonic_types::Status { code: code.into(), message: message.clone(), details: vec![detail] };
    let mut status = Status::with_details(code, message, status.encode_to_vec().into());
    if error.may_have_applied == MayHaveApplied::No {
        set_retry_delay(&mut status, &error);
    } else {
        // A retry policy sees only the code, which is the same as that of a refusal.
        status.metadata_mut().insert(RETRY_PUSHBACK, NO_RETRY.into());
    }
    status
}

/// Lets a retry policy repeat a call whatever its outcome, which is safe if the call has a request id.
#[must_use]
pub fn allow_retry(mut status: Status) -> Status {
    if status.metadata_mut().remove(RETRY_PUSHBACK).is_some() {
        let error = error_of(&status);
        set_retry_delay(&mut status, &error);
    }
    status
}

fn set_retry_delay(status: &mut Status, error: &Error) {
    if error.kind == ErrorKind::Overloaded && error.retry_after_ms > 0 {
        status.metadata_mut().insert(RETRY_PUSHBACK, error.retry_after_ms.into());
    }
}

/// Encodes `error` for the Annulus client library and for other nodes.
#[must_use]
pub fn status_of(error: &Error) -> Status {
    let mut detail = v1::ErrorDetail::from(error);
    if detail.encoded_len() > MAX_DETAIL_BYTES
        && let Some(Kind::StaleRoute(stale)) = &mut detail.kind
    {
        stale.routes = None;
    }
    Status::with_details(code_of(&error.kind), error.to_string(), detail.encode_to_vec().into())
}

/// Decodes the error in a status of either encoding. A status without details comes from the transport, so the outcome
/// is unknown.
#[must_use]
pub fn error_of(status: &Status) -> Error {
    if !status.details().is_empty() {
        // The encodings cannot be confused: field 2 is a number in one and a string in the other.
        let decoded = v1::ErrorDetail::decode(status.details()).ok().or_else(|| {
            let decoded = tonic_types::Status::decode(status.details()).ok()?;
            let detail = decoded.details.iter().find(|detail| detail.type_url == DETAIL_TYPE)?;
            v1::ErrorDetail::decode(&*detail.value).ok()
        });
        return decoded.map_or_else(|| unreadable("cannot decode the error detail"), Error::from);
    }
    Error::unknown(match status.code() {
        Code::DeadlineExceeded => {
            ErrorKind::DeadlineExceeded { stage: "waiting for the node".to_owned() }
        }
        Code::Cancelled => ErrorKind::Cancelled,
        Code::Unimplemented => ErrorKind::Unimplemented,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::PermissionDenied => ErrorKind::Forbidden,
        _ => ErrorKind::OutcomeUnknown,
    })
}
