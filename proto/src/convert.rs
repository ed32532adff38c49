//! All conversions between protobuf messages and domain types.
//!
//! Encoding cannot fail. Decoding checks the invariants of the domain types and returns a [`ConvertError`] that names
//! the invalid field. It does not check whether a route or redirect is current, because routes are only hints (H7).
//!
//! Matches are exhaustive in both directions, so a new variant on either side does not compile until it is handled
//! here.

mod error;
mod items;
#[doc(hidden)]
pub mod multi;
mod op;
mod range;
mod receipt;
mod routes;
mod snapshot;
mod trace;
// Names from earlier releases.
#[doc(hidden)]
pub use self::{MAX_DETAIL_BYTES as DETAIL_BYTES_MOST, standard_status_of as foreign_status_of};

#[cfg(test)]
mod tests;

use std::time::Duration;

use annulus_types::limits::KEY_BYTES;
use annulus_types::{
    ClusterId, Consistency, Error, Fence, NamespaceId, Revision, SessionToken, TableVersion,
};
use bytes::Bytes;

pub use error::{
    MAX_DETAIL_BYTES, allow_retry, error_of, standard_status_of, standard_status_with, status_of,
};
pub use items::{Item, Items};
#[doc(hidden)]
pub use op::AnyOpId;
pub use op::{IncrResult, OpId, OpState, incr_result_of, number_of, op_of, op_state_of, writer_of};
pub use range::range_of;
pub use receipt::{mode_of, role_of, served_by_of};
#[doc(hidden)]
pub use snapshot::{SnapshotId, SnapshotToken};
#[doc(hidden)]
pub use trace::TraceContext;

use crate::calls::Effect;
use crate::v1;

/// A message field with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConvertError {
    /// The protobuf name of the field.
    pub field: &'static str,
    /// Why the value is invalid.
    pub problem: String,
}

impl ConvertError {
    /// The error for an unknown or unspecified enum value.
    fn unknown_value(field: &'static str, value: i32) -> Self {
        Self { field, problem: format!("unknown value {value}") }
    }
}

/// Rejects a request with an invalid field. Do not use this for an invalid reply, which is the server's fault.
impl From<ConvertError> for Error {
    fn from(error: ConvertError) -> Self {
        Self::bad_request(error.field, error.problem)
    }
}

/// Parses a cluster id, which must have exactly 16 bytes.
pub fn cluster_of(bytes: &[u8]) -> Result<ClusterId, ConvertError> {
    let id = <[u8; 16]>::try_from(bytes).map_err(|_| ConvertError {
        field: "cluster_id",
        problem: format!("must have 16 bytes, has {}", bytes.len()),
    })?;
    Ok(ClusterId(id))
}

#[must_use]
pub fn cluster_bytes(cluster: ClusterId) -> Bytes {
    Bytes::copy_from_slice(&cluster.0)
}

/// A validated request header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The expected cluster. `None` accepts any cluster.
    pub cluster: Option<ClusterId>,
    /// Only namespace 0 exists.
    pub namespace: NamespaceId,
    /// The version of the caller's routing table.
    pub table_version: TableVersion,
    /// The consistency of a read.
    pub consistency: Consistency,
    /// The minimum revisions for a `session` read. `None` for a new session.
    pub session: Option<SessionToken>,
    /// Requires a linearizable read to confirm leadership with heartbeats instead of relying on the leader lease.
    pub strict: bool,
    /// Whether the request has low priority (`priority` is 1).
    pub yielding: bool,
    /// Requests the stage times of the call.
    pub explain: bool,
    /// The trace that the call continues.
    pub trace: Option<TraceContext>,
    /// The lock that a mutation depends on.
    pub fence: Option<Fence>,
    /// The user for whom a node forwards the call, or empty.
    pub on_behalf_of: String,
    /// With `on_behalf_of`: whether the operation id belongs to a writer of the forwarding node.
    pub node_writer: bool,
    /// The snapshot that a read uses. Its consistency is then `Any`.
    pub snapshot: Option<SnapshotToken>,
}

impl Header {
    /// Fails if the header has a snapshot, for a call that would otherwise use live data.
    #[doc(hidden)]
    pub fn refuse_snapshot(&self) -> Result<(), Error> {
        if self.snapshot.is_some() {
            return Err(Error::bad_request(
                SNAPSHOT_FIELD,
                "is only allowed on Get, Scan and Count",
            ));
        }
        Ok(())
    }
}

impl From<&Header> for v1::RequestHeader {
    fn from(header: &Header) -> Self {
        let (consistency, bound_us) = match &header.consistency {
            _ if header.snapshot.is_some() => (v1::Consistency::Snapshot, 0),
            Consistency::Linearizable => (v1::Consistency::Linearizable, 0),
            Consistency::Session => (v1::Consistency::Session, 0),
            Consistency::Bounded(limit) => {
                (v1::Consistency::Bounded, u64::try_from(limit.as_micros()).unwrap_or(u64::MAX))
            }
            Consistency::Any => (v1::Consistency::Any, 0),
        };
        Self {
            cluster_id: header.cluster.map(cluster_bytes).unwrap_or_default(),
            namespace: header.namespace.0,
            table_version: header.table_version.0,
            op: None,
            consistency: consistency.into(),
            bound_us,
            session_token: header.session.as_ref().map(SessionToken::encode).unwrap_or_default(),
            strict: header.strict,
            fence: (header.fence.as_ref())
                .map(|fence| v1::Fence { key: fence.key.clone(), token: fence.token.0 }),
            priority: u32::from(header.yielding),
            explain: header.explain,
            traceparent: header.trace.map(|trace| trace.to_string()).unwrap_or_default(),
            on_behalf_of: header.on_behalf_of.clone(),
            node_writer: header.node_writer,
            snapshot: header.snapshot.as_ref().map_or("", SnapshotToken::as_str).to_owned(),
        }
    }
}

/// Validates the header of a request that is not a mutation. An absent header means all defaults. The node checks
/// later whether a session token belongs to its cluster.
///
/// # Errors
/// `BadRequest` with the field's name, also for an operation id or a fence.
pub fn header_of(wire: Option<&v1::RequestHeader>) -> Result<Header, Error> {
    let header = shared_header_of(wire)?;
    op_for(Effect::Read, &header, wire.and_then(|wire| wire.op.as_ref()))?;
    header.refuse_snapshot()?;
    Ok(header)
}

/// Validates the header of a mutation, and its operation id if it has one.
///
/// # Errors
/// As [`shared_header_of`] and [`op_for`], and for a request id.
pub fn mutation_of(wire: Option<&v1::RequestHeader>) -> Result<(Header, Option<OpId>), Error> {
    let header = shared_header_of(wire)?;
    let op = wire.and_then(|wire| wire.op.as_ref());
    op_for(Effect::Mutation, &header, op)?;
    header.refuse_snapshot()?;
    Ok((header, op.map(op_of).transpose()?))
}

/// Validates the operation id of one call, and checks that the header is allowed for this kind of call.
///
/// # Errors
/// `BadRequest` for an operation id or a fence on anything but a mutation, and for a session token on a mutation,
/// which always sees the newest state.
#[doc(hidden)]
pub fn op_for(
    effect: Effect,
    header: &Header,
    op: Option<&v1::OpId>,
) -> Result<Option<AnyOpId>, Error> {
    let op = op.map(op::any_op_of).transpose()?;
    match effect {
        Effect::Mutation if header.session.is_some() => {
            Err(Error::bad_request(TOKEN_FIELD, "is only allowed on reads, not on mutations"))
        }
        Effect::Read | Effect::Control if op.is_some() => {
            Err(Error::bad_request("op", "is only allowed on mutations"))
        }
        Effect::Read | Effect::Control if header.fence.is_some() => {
            Err(Error::bad_request("fence", "is only allowed on mutations"))
        }
        Effect::Mutation | Effect::Read | Effect::Control => Ok(op),
    }
}

const TOKEN_FIELD: &str = "session_token";
/// In the error of a read, the field `snapshot` alone means that the snapshot has ended.
const SNAPSHOT_FIELD: &str = "header.snapshot";

/// Validates the header fields that pipelined calls share, which is all but the operation id.
///
/// # Errors
/// As [`header_of`].
#[doc(hidden)]
pub fn shared_header_of(wire: Option<&v1::RequestHeader>) -> Result<Header, Error> {
    let Some(wire) = wire else { return Ok(Header::default()) };
    let cluster =
        if wire.cluster_id.is_empty() { None } else { Some(cluster_of(&wire.cluster_id)?) };
    if wire.namespace != 0 {
        return Err(Error::bad_request(
            "namespace",
            format!("only namespace 0 exists, got {}", wire.namespace),
        ));
    }
    if wire.priority > 1 {
        return Err(Error::bad_request(
            "priority",
            format!("must be 0 or 1, got {}", wire.priority),
        ));
    }
    let consistency = consistency_of(wire.consistency, wire.bound_us)?;
    let session = session_of(&wire.session_token, &consistency)?;
    Ok(Header {
        cluster,
        namespace: NamespaceId(wire.namespace),
        table_version: TableVersion(wire.table_version),
        consistency,
        session,
        strict: wire.strict,
        yielding: wire.priority == 1,
        explain: wire.explain,
        trace: (!wire.traceparent.is_empty()).then(|| wire.traceparent.parse()).transpose()?,
        fence: wire.fence.as_ref().map(fence_of).transpose()?,
        on_behalf_of: wire.on_behalf_of.clone(),
        node_writer: wire.node_writer,
        snapshot: snapshot_of(wire)?,
    })
}

fn snapshot_of(wire: &v1::RequestHeader) -> Result<Option<SnapshotToken>, Error> {
    let wants_snapshot = wire.consistency == i32::from(v1::Consistency::Snapshot);
    if wants_snapshot == wire.snapshot.is_empty() {
        let message = "must be set if the consistency is `snapshot`, and only then";
        return Err(Error::bad_request(SNAPSHOT_FIELD, message));
    }
    if !wants_snapshot {
        return Ok(None);
    }
    if wire.strict {
        return Err(Error::bad_request("strict", "cannot be combined with a snapshot"));
    }
    SnapshotToken::parse(SNAPSHOT_FIELD, &wire.snapshot).map(Some)
}

fn fence_of(wire: &v1::Fence) -> Result<Fence, ConvertError> {
    if wire.key.is_empty() || wire.key.len() > KEY_BYTES {
        let problem = format!("must have 1 to {KEY_BYTES} bytes, has {}", wire.key.len());
        return Err(ConvertError { field: "fence.key", problem });
    }
    Ok(Fence::new(wire.key.clone(), Revision(number_of("fence.token", wire.token)?)))
}

/// The advice in the error message for a staleness bound of zero.
const ZERO_BOUND_HINT: &str = "use the consistency `linearizable` to see every acknowledged write";

fn consistency_of(wire: i32, bound_us: u64) -> Result<Consistency, ConvertError> {
    match v1::Consistency::try_from(wire) {
        Ok(v1::Consistency::Linearizable) => Ok(Consistency::Linearizable),
        Ok(v1::Consistency::Session) => Ok(Consistency::Session),
        Ok(v1::Consistency::Bounded) if bound_us == 0 => {
            let problem = format!("must be at least 1; {ZERO_BOUND_HINT}");
            Err(ConvertError { field: "bound_us", problem })
        }
        Ok(v1::Consistency::Bounded) => Ok(Consistency::Bounded(Duration::from_micros(bound_us))),
        Ok(v1::Consistency::Any | v1::Consistency::Snapshot) => Ok(Consistency::Any),
        Err(_) => Err(ConvertError::unknown_value("consistency", wire)),
    }
}

fn session_of(
    wire: &Bytes,
    consistency: &Consistency,
) -> Result<Option<SessionToken>, ConvertError> {
    if wire.is_empty() {
        return Ok(None);
    }
    if *consistency != Consistency::Session {
        let problem = "is only allowed with the consistency `session`".to_owned();
        return Err(ConvertError { field: TOKEN_FIELD, problem });
    }
    match SessionToken::decode(wire) {
        Ok(token) => Ok(Some(token)),
        Err(bad) => Err(ConvertError { field: TOKEN_FIELD, problem: bad.to_string() }),
    }
}
