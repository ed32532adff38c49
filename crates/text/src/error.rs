//! The JSON form of an error, which `kvctl` prints and the HTTP API returns.

use annulus_types::{Error, ErrorKind, Limit};
use serde::Serialize;
use serde_json::{Map, Value};

/// The fields of `ErrorDetail`.
#[derive(Debug, Serialize)]
pub struct ErrorView {
    pub kind: &'static str,
    pub message: String,
    may_have_applied: &'static str,
    retry_after_ms: u32,
    /// The id to pass to `op status` if the operation may have been applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub op: Option<String>,
    /// The name of the limit that was hit.
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<&'static str>,
    /// The fields that only this kind has.
    #[serde(flatten)]
    pub own: Map<String, Value>,
}

impl ErrorView {
    #[must_use]
    pub fn of(error: &Error) -> Self {
        let limit = Limit::describe(&error.kind, error.retry_after_ms);
        let message = match (&error.kind, &limit) {
            // The field name is reported separately, in `field`.
            (ErrorKind::BadRequest { message, .. }, _) => message.clone(),
            (_, Some((_, description))) => description.clone(),
            (kind, None) => kind.to_string(),
        };
        Self {
            kind: error.kind.name(),
            message,
            may_have_applied: error.may_have_applied.as_str(),
            retry_after_ms: error.retry_after_ms,
            op: None,
            limit: limit.map(|(name, _)| name),
            own: kind_fields(&error.kind),
        }
    }

    /// Adds the fields of `details`.
    pub fn with(self, details: impl Serialize) -> impl Serialize {
        #[derive(Serialize)]
        struct Document<T> {
            #[serde(flatten)]
            view: ErrorView,
            #[serde(flatten)]
            details: T,
        }
        Document { view: self, details }
    }
}

/// The JSON fields specific to `kind`. A missing node or version is null, and an unknown staleness bound is omitted.
fn kind_fields(kind: &ErrorKind) -> Map<String, Value> {
    let pairs: Vec<(&str, Value)> = match kind {
        ErrorKind::NotLeader { leader } => vec![("leader", leader.map(|node| node.0).into())],
        // Print only the routing table's version. A user has no need for the table itself.
        ErrorKind::StaleRoute { routes } => {
            vec![("table_version", routes.as_ref().map(|table| table.version.0).into())]
        }
        ErrorKind::Moving { to } => vec![("to", to.map(|node| node.0).into())],
        ErrorKind::TooStale { limit_us, actual_us } => {
            let mut pairs = vec![("limit_us", Value::from(*limit_us))];
            pairs.extend(actual_us.map(|actual| ("actual_us", Value::from(actual))));
            pairs
        }
        ErrorKind::PreconditionFailed { current } | ErrorKind::Fenced { current } => {
            vec![("current", current.map(|revision| revision.0).into())]
        }
        ErrorKind::Compacted { oldest } => vec![("oldest", oldest.0.into())],
        ErrorKind::Lagged { resume } => vec![("resume", resume.as_str().into())],
        ErrorKind::NotReady { reason } => vec![("reason", reason.as_str().into())],
        ErrorKind::ShardHalted { file, offset } => {
            vec![("file", file.as_str().into()), ("offset", (*offset).into())]
        }
        ErrorKind::BadRequest { field, .. } => vec![("field", field.as_str().into())],
        ErrorKind::WrongCluster { actual } => vec![("actual", actual.to_string().into())],
        ErrorKind::DeadlineExceeded { stage } => vec![("stage", stage.as_str().into())],
        ErrorKind::Internal { id } => vec![("id", id.as_str().into())],
        ErrorKind::NoQuorum
        | ErrorKind::OutcomeUnknown
        | ErrorKind::Overloaded
        | ErrorKind::WriterExpired
        | ErrorKind::OpIdReused
        | ErrorKind::HistoryLost
        | ErrorKind::DiskFull
        | ErrorKind::UnsupportedVersion
        | ErrorKind::Cancelled
        | ErrorKind::Unauthenticated
        | ErrorKind::Forbidden
        | ErrorKind::Unimplemented => Vec::new(),
    };
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
