//! Admission: the checks that every call passes before it is executed, however it arrived.
//!
//! # Invariants
//!
//! - A rejection names the field and its limit, and reports that nothing was applied (W4).
//! - Every call is checked against the current access policy, and counts against the caller's rate limit.
//! - A write under a full prefix is rejected, unless it repeats one that was applied (W14).
//! - An admitted write shares no buffer with the request, so it does not pin the message that it arrived in.

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::{Access, Caller, Requirement};
use annulus_proto::calls::{CallSpec, KvRequest as _};
use annulus_proto::convert::{AnyOpId, Header, op_for, shared_header_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::features::{REQUEST_ID_VERSION, TRANSACTION_VERSION};
use annulus_types::limits::{DEFAULT_DEADLINE, KEY_BYTES, MAX_DEADLINE};
use annulus_types::{ClusterId, Error, LeaseId, Owner, ShardId, Token};
use bytes::Bytes;
use tokio::time::Instant;

use super::access::Restricted;
use super::audit::Notable;
use super::overload::Weight;
use crate::deadline::working_limit;
use crate::leases::Query;
use crate::operation::{self, BuildAnswer, Identity, Op, Plan, Scan, Work};
use crate::quotas::Quotas;
use crate::writers::OpId;

/// The calls that can read a snapshot.
const SNAPSHOT_READS: [&str; 4] = ["get", "scan_slices", "scan", "count"];

/// The header, caller and deadline of a call.
#[derive(Clone, Debug)]
pub(super) struct Context {
    /// The request header, shared by the calls in one section of a pipeline message.
    pub(super) header: Arc<Header>,
    /// The identity whose rights apply. For a forwarded call this is the user, not the forwarding node.
    pub(super) caller: Caller,
    /// The owner that the writer of an operation id must have.
    writer_owner: Option<Owner>,
    /// When the node must stop waiting and reply.
    pub(super) deadline: Instant,
    pub(super) weight: Weight,
}

impl Context {
    pub(super) fn new(
        header: Option<&v1::RequestHeader>,
        sender: &Caller,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let header = Arc::new(shared_header_of(header)?);
        let caller = sender.on_behalf_of(&header.on_behalf_of)?.into_owned();
        // Only a node can differ from the caller, so `node_writer` gains a user nothing.
        let writer_owner = if header.node_writer { sender.owner() } else { caller.owner() };
        Ok(Self { header, caller, writer_owner, deadline, weight: Weight::Light })
    }

    /// The owner that a lease must have for this caller to use it. `None` permits every lease.
    pub(super) fn lease_owner(&self) -> Option<Owner> {
        self.caller.owner().filter(|_| !self.caller.is_node())
    }

    /// The same context with another deadline.
    pub(super) fn until(&self, deadline: Instant) -> Self {
        Self { deadline, ..self.clone() }
    }

    pub(super) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// The node's deadline for a call that arrived at `now`. It leaves time for the reply to reach the caller.
pub(super) fn deadline_for(now: Instant, timeout: Option<Duration>) -> Instant {
    now + working_limit(timeout.unwrap_or(DEFAULT_DEADLINE).min(MAX_DEADLINE))
}

/// A call that has passed validation.
pub(super) enum Admitted {
    Read(Bytes),
    Scan(Box<Scan>),
    Lease(Query),
    OpenSnapshot {
        ttl_ms: u64,
    },
    Write(Write),
    /// The write has no body, because each attempt encodes its own.
    Transaction(Write, Distributed),
    /// Several steps of a transaction, which get one reply.
    Steps(Vec<Write>),
}

/// A mutation with several tokens, its operation id, and the owner of that id's writer.
pub(super) struct Distributed {
    pub(super) plan: Box<Plan>,
    pub(super) id: Option<Identity>,
    pub(super) owner: Option<Owner>,
    /// How often the client has sent it before.
    pub(super) resends: u8,
}

/// A call that goes through the log.
pub(super) struct Write {
    pub(super) spec: &'static CallSpec,
    pub(super) token: Token,
    /// Further key hashes that must belong to the same shard.
    pub(super) scattered: Vec<Token>,
    /// The shard that the caller expects, if it names one.
    pub(super) shard: Option<ShardId>,
    /// Whether the operation needs disk space (N4).
    pub(super) grows: bool,
    /// Whether it may take that space from the reserve, because a lock may need it.
    pub(super) may_be_lock: bool,
    /// The number of requests that the write adds to its shard's load.
    pub(super) requests: usize,
    /// The lease that the write attaches its key to.
    pub(super) lease: Option<LeaseId>,
    /// The lowest state machine version that can apply `body` (W8).
    pub(super) version: u16,
    /// The caller, if the shard may refuse it as the owner of a writer or lease. Used for the audit log.
    pub(super) claimant: Option<Caller>,
    pub(super) notable: Option<Box<Notable>>,
    /// The attempt that a `Resolve` asks about.
    pub(super) resolves: Option<u64>,
    /// The error for a write under a full prefix, which the shard will only replay.
    pub(super) refusal: Option<Box<Error>>,
    /// The encoded operation.
    pub(super) body: Bytes,
    pub(super) answer: BuildAnswer,
}

impl Write {
    /// A write by the node itself.
    pub(super) fn new(
        spec: &'static CallSpec,
        token: Token,
        op: &Op,
        body: Bytes,
        answer: BuildAnswer,
    ) -> Self {
        Self {
            spec,
            token,
            scattered: op.scattered_tokens(),
            shard: None,
            grows: op.grows(),
            may_be_lock: op.may_be_lock(),
            requests: op.request_count(token),
            lease: None,
            version: spec.min_machine_version.max(op.min_version()),
            claimant: None,
            notable: None,
            refusal: None,
            resolves: if let Op::Resolve(resolve) = op { Some(resolve.attempt.id) } else { None },
            body,
            answer,
        }
    }
}

/// Checks what all calls have in common: the operation id, the key lengths, and the caller's rights and rate limit.
/// Returns the operation id, if any.
pub(super) fn check(
    context: &Context,
    op: Option<&v1::OpId>,
    request: &impl Restricted,
) -> Result<Option<Identity>, Error> {
    let id = op_for(request.spec().effect, &context.header, op)?;
    if context.header.snapshot.is_some() && !SNAPSHOT_READS.contains(&request.spec().name) {
        context.header.refuse_snapshot()?;
    }
    request.try_for_each_key(|field, key| {
        if key.is_empty() || key.len() > KEY_BYTES {
            let subject = if matches!(field, "items" | "guards") { "each key " } else { "" };
            let message = format!("{subject}must have 1 to {KEY_BYTES} bytes, has {}", key.len());
            return Err(Error::bad_request(field, message));
        }
        Ok(())
    })?;
    let (caller, name) = (&context.caller, request.spec().name);
    if caller.is_enforced() {
        request.authorize(caller)?;
        if let Some(fence) = &context.header.fence {
            caller.check_key(name, Access::Read, &fence.key)?;
        }
        caller.throttle(name, 1)?;
    }
    Ok(id.map(|id| match id {
        AnyOpId::Writer(id) => Identity::Writer(OpId {
            writer: id.writer,
            seq: id.seq,
            lowest_unacked: id.lowest_unacked,
        }),
        AnyOpId::Request(id) => Identity::Request { id, is_replay_only: false },
    }))
}

/// Runs [`check`] and the operation's own validation for a call that another node will execute.
pub(super) fn check_for_forwarding(
    context: &Context,
    cluster: ClusterId,
    op: Option<&v1::OpId>,
    call: Call,
) -> Result<(), Error> {
    check(context, op, &call)?;
    operation::validate(call, &context.header, cluster).map(drop)
}

/// Runs [`check`] and the operation's own validation, checks the quotas, and encodes a write for the log.
pub(super) fn admit(
    context: &Context,
    cluster: ClusterId,
    quotas: &Quotas,
    op: Option<&v1::OpId>,
    call: Call,
) -> Result<Admitted, Error> {
    let id = check(context, op, &call)?;
    let spec = call.spec();
    if matches!(call, Call::TxnStep(_)) {
        // A pipelined call has not passed the check of its method.
        context.caller.check(spec.name, Requirement::Node)?;
    }
    let call = match call {
        Call::TxnStep(request) if !request.further.is_empty() => {
            return admit_steps(request, |step| admit(context, cluster, quotas, op, step));
        }
        call => call,
    };
    let token = spec.effect.uses_log().then(|| call.token());
    let list_revoked = matches!(&call, Call::InspectLease(inspect) if inspect.list_revoked);
    let owner = match &call {
        _ if id.is_some() => context.writer_owner,
        Call::RevokeLease(_) if context.caller.is_admin() => None,
        _ => context.caller.owner(),
    };
    let resends = op.map_or(0, |op| u8::try_from(op.attempt).unwrap_or(u8::MAX));
    let notable = Notable::of(&context.caller, &call);
    Ok(match operation::validate(call, &context.header, cluster)? {
        Work::Read(key) if context.header.snapshot.is_some() => {
            Admitted::Scan(Box::new(Scan::SnapshotKey(key)))
        }
        Work::Read(key) => Admitted::Read(key),
        Work::OpenSnapshot { ttl_ms } => Admitted::OpenSnapshot { ttl_ms },
        Work::Scan(scan) => Admitted::Scan(scan),
        Work::Lease { lease, renew: true } => Admitted::Lease(Query::KeepAlive(lease)),
        Work::Lease { lease, renew: false } => {
            Admitted::Lease(Query::Inspect { lease, list_revoked })
        }
        Work::Propose { op, shard, answer } => {
            // Clients decide whether to retry from `spec.effect`, so a wrong value could apply a mutation twice.
            let token = token.filter(|_| op.is_mutation() == spec.effect.is_mutation());
            let token = token.expect("the call spec and the operation agree on `is_mutation`");
            let (id, refusal) = match (id, quotas.admit(&op)) {
                (None, Some(refusal)) => return Err(*refusal),
                (Some(id), Some(refusal)) => (Some(replay_only(id)), Some(refusal)),
                admitted => admitted,
            };
            let plan = Plan::of(&op, token, id);
            let (body, version) = match plan {
                Some(_) if matches!(id, Some(Identity::Request { .. })) => {
                    (Bytes::new(), REQUEST_ID_VERSION.max(op.min_version()))
                }
                Some(_) => (Bytes::new(), TRANSACTION_VERSION.max(op.min_version())),
                None => op.encode_for(id, token, owner),
            };
            let claimant = owner.map(|_| context.caller.clone());
            let lease = op.attached_lease().map(|lease| lease.id(cluster));
            let write = Write {
                shard,
                lease,
                version,
                claimant,
                notable,
                refusal,
                ..Write::new(spec, token, &op, body, answer)
            };
            match plan {
                Some(plan) => {
                    Admitted::Transaction(write, Distributed { plan, id, owner, resends })
                }
                None => Admitted::Write(write),
            }
        }
    })
}

/// Admits each step as a call of its own. All must be of one kind, because the overload gate sees only the first.
fn admit_steps(
    request: v1::TxnStepRequest,
    admit_step: impl Fn(Call) -> Result<Admitted, Error>,
) -> Result<Admitted, Error> {
    let kind = request.operation.first().copied();
    let mut writes = Vec::with_capacity(1 + request.further.len());
    let first = v1::FurtherTxnStep { token: request.token, operation: request.operation };
    for v1::FurtherTxnStep { token, operation } in std::iter::once(first).chain(request.further) {
        let is_same_kind = operation.first().copied() == kind;
        let step = v1::TxnStepRequest { token, operation, ..Default::default() };
        match admit_step(Call::TxnStep(step))? {
            Admitted::Write(write) if is_same_kind => writes.push(write),
            _ => return Err(Error::bad_request("further", "must be steps of the same kind")),
        }
    }
    Ok(Admitted::Steps(writes))
}

/// Makes the shard return the result of an earlier attempt if it has one, and otherwise reject the mutation without an
/// effect (W14). For that, a writer's operation id is moved outside its own window.
fn replay_only(id: Identity) -> Identity {
    match id {
        Identity::Writer(id) => Identity::Writer(OpId { lowest_unacked: id.seq + 1, ..id }),
        Identity::Request { id, .. } => Identity::Request { id, is_replay_only: true },
    }
}

#[cfg(test)]
mod tests;
