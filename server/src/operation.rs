//! The operations of the `Kv` service, one module each. Pure.
//!
//! A module is named after its row in the table of calls (`annulus_proto::calls`). It has:
//!
//! - `validate`, which checks the request and says what the node must do for it and how to build the reply;
//! - for a call that goes through the log, an `Operation` with its encoding and its effect on the shard.
//!
//! A caller's operation can have wrappers. From the outside in, they are [`Owned`], [`Identified`] or
//! [`Requested`], [`Decide`], [`Fenced`] and [`Leased`].
//!
//! An encoded operation starts with a kind byte, and each module documents the rest. Integers are big-endian.
//!
//! # Invariants
//!
//! - The encodings are stored in the log, so a new layout needs a new kind.
//! - A retried mutation is recognized by its bytes (W3), so every version must encode a request identically.
//! - An operation without a key carries a token, which identifies the shard even after a split.

mod advance;
mod append;
mod batch;
mod cas;
mod close_writer;
mod create;
mod decide;
mod delete;
mod end_lease;
mod expire;
mod extend_lease;
mod fenced;
mod fields;
pub(crate) mod get;
mod get_key_lease;
mod grant_lease;
mod identified;
mod incr;
mod incr_with_ttl;
mod inspect_lease;
mod keep_alive;
mod leased;
pub(crate) mod list_leases;
mod meter;
pub(crate) mod multi_get;
mod op_status;
mod open_snapshot;
mod open_writer;
mod owned;
mod part;
mod plan;
mod purge;
mod purge_lease;
mod put;
mod requested;
mod revoke_lease;
pub(crate) mod scan_slices;
mod subscribe;
mod trim_history;
mod txn;
mod txn_get;
pub(crate) mod txn_step;

use annulus_proto::calls::Pipelined;
use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::features::SHARING_VERSION;
use annulus_types::{ClusterId, Error, LeaseId, NamespaceId, Owner, ShardId, Token, token_of};
use bytes::{Buf as _, Bytes, BytesMut};

pub use self::batch::{Guard, Item};
pub use self::decide::Decision;
pub use self::fields::Expect;
pub(crate) use self::plan::{Plan, Vote};
use crate::editor::{RowKey, ShardEditor};
use crate::intents::Part;
use crate::outcome::{Outcome, Undecodable};
use crate::stored::LeaseKey;
use crate::writers::OpId;

/// A full disk refuses leased keys with larger values like any other data.
const MAX_LOCK_VALUE_BYTES: usize = 1_024;
/// Upper bound on the encoded size of an operation without its [`Operation::payload_bytes`].
const MAX_FIXED_BYTES: usize = 40;

/// The id by which a shard recognises a repeated mutation (W3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Identity {
    Writer(OpId),
    Request { id: u128, is_replay_only: bool },
}

/// The part of a shard that an operation applies to.
pub(crate) enum Scope<'a> {
    /// A mutation of one key.
    Key(NamespaceId, &'a Bytes),
    /// A mutation of several keys.
    Keys(NamespaceId, Vec<&'a Bytes>),
    /// The writers (client sessions), leases, subscriptions, counters or intents of the shard that owns this key hash.
    Shard(Token),
    /// `shards::apply` handles the operation itself: it creates a shard or wraps another operation.
    None,
}

/// An operation in the log.
pub(crate) trait Operation: Sized {
    /// The first state machine version that has the operation. Its row in the table of calls has the same number.
    const MIN_VERSION: u16 = 1;

    fn scope(&self) -> Scope<'_>;

    /// Whether `apply` needs the keys' current values parsed as numbers. Otherwise only their metadata is loaded.
    fn reads_number(&self) -> bool {
        false
    }

    /// Whether the operation can store more data, and is therefore rejected while a disk is full (N4).
    fn grows(&self) -> bool;

    /// Upper bound on the encoded size of the variable-length fields.
    fn payload_bytes(&self) -> usize {
        0
    }

    /// Appends the kind byte and the fields.
    fn encode(&self, out: &mut BytesMut);

    /// Reads the fields that follow the kind byte. Keys and values share the input buffer.
    fn decode(kind: u8, input: &mut Bytes) -> Result<Self, Undecodable>;

    /// Applies the operation. `keys` are the engine keys for [`Self::scope`], in the same order, followed by
    /// those that depend on the shard's state: the new key of an append, or the keys of a lease or an intent. Must be
    /// deterministic.
    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome;
}

/// The type of a variant of [`Op`]. Large operations are boxed, because every put is moved as an `Op`.
macro_rules! stored {
    ($name:ident) => { $name };
    ($name:ident in $holder:ident) => { $holder<$name> };
}

macro_rules! operations {
    ($($module:ident::$name:ident $(in $holder:ident)?: $($kind:ident)|+,)+) => {
        $(pub use self::$module::$name;)+

        /// Any operation in the log.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Op { $($name(stored!($name $(in $holder)?))),+ }

        impl Op {
            pub(crate) fn reads_number(&self) -> bool {
                match self.unfenced() { $(Self::$name(op) => op.reads_number()),+ }
            }

            pub(crate) fn min_version(&self) -> u16 {
                let own = match self { $(Self::$name(_) => <stored!($name $(in $holder)?)>::MIN_VERSION),+ };
                own.max(self.min_version_of_contents())
            }

            pub(crate) fn scope(&self) -> Scope<'_> {
                match self { $(Self::$name(op) => op.scope()),+ }
            }

            pub(crate) fn grows(&self) -> bool {
                match self { $(Self::$name(op) => op.grows()),+ }
            }

            pub(crate) fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
                match self { $(Self::$name(op) => op.apply(editor, keys)),+ }
            }

            fn max_encoded_bytes(&self) -> usize {
                MAX_FIXED_BYTES + match self { $(Self::$name(op) => op.payload_bytes()),+ }
            }

            fn encode_into(&self, out: &mut BytesMut) {
                match self { $(Self::$name(op) => op.encode(out)),+ }
            }

            /// Fails on truncated input, trailing bytes and unknown kinds, identically on every replica.
            pub fn decode(mut input: Bytes) -> Result<Self, Undecodable> {
                let kind = input.try_get_u8()?;
                let op = match kind {
                    $($($module::$kind)|+ => Self::$name(Operation::decode(kind, &mut input)?),)+
                    _ => return Err(Undecodable("operation kind")),
                };
                if input.has_remaining() { Err(Undecodable("operation")) } else { Ok(op) }
            }
        }
    };
}

// Kind bytes 1 to 35 are taken. Reusing one causes an unreachable-pattern warning, which fails CI.
operations! {
    put::Put: KIND | KIND_WITH_TTL,
    delete::Delete: KIND,
    cas::Cas: KIND | KIND_WITH_TTL,
    incr::Incr: KIND,
    batch::Batch: KIND,
    purge::Purge: KIND,
    advance::Advance: KIND,
    open_writer::OpenWriter: KIND,
    close_writer::CloseWriter: KIND,
    op_status::OpStatus: KIND,
    create::Create: KIND,
    identified::Identified: KIND,
    requested::Requested: KIND,
    owned::Owned: KIND,
    fenced::Fenced: KIND,
    leased::Leased: KIND,
    incr_with_ttl::IncrWithTtl: KIND,
    append::Append: KIND,
    subscribe::Subscribe: KIND,
    grant_lease::GrantLease: KIND,
    extend_lease::ExtendLease: KIND,
    end_lease::EndLease: KIND,
    revoke_lease::RevokeLease: KIND,
    purge_lease::PurgeLease: KIND,
    txn::Transact in Box: KIND,
    decide::Decide in Box: KIND,
    txn_step::Prepare: PREPARE,
    txn_step::Finish: FINISH,
    txn_step::Resolve: RESOLVE,
    txn_step::Forget: FORGET,
    expire::Expire: KIND,
    meter::Meter: KIND,
    trim_history::TrimHistory: KIND,
}

impl Op {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.max_encoded_bytes());
        self.encode_into(&mut out);
        out.freeze()
    }

    /// Encodes a caller's operation with its operation id and its user, without copying a value twice. Also returns the
    /// state machine version that the result needs.
    pub(crate) fn encode_for(
        &self,
        id: Option<Identity>,
        token: Token,
        owner: Option<Owner>,
    ) -> (Bytes, u16) {
        // The user matters only for ids and leases.
        let owner = owner.filter(|_| id.is_some() || !self.is_mutation());
        let header_bytes =
            owner.map_or(0, |_| owned::HEADER_BYTES) + id.map_or(0, |_| identified::HEADER_BYTES);
        let mut out = BytesMut::with_capacity(header_bytes + self.max_encoded_bytes());
        let mut version = self.min_version();
        if let Some(owner) = owner {
            Owned { owner, body: Bytes::new() }.encode(&mut out);
            version = version.max(Owned::MIN_VERSION);
        }
        match id {
            Some(Identity::Writer(id)) => {
                Identified { id, token, body: Bytes::new() }.encode(&mut out)
            }
            Some(Identity::Request { id, is_replay_only }) => {
                Requested { id, is_replay_only, token, body: Bytes::new() }.encode(&mut out);
                version = version.max(Requested::MIN_VERSION);
            }
            None => {}
        }
        self.encode_into(&mut out);
        (out.freeze(), version)
    }

    /// The operation without its decision and fence.
    pub(crate) fn unfenced(&self) -> &Self {
        match self {
            Self::Decide(decide) => decide.op.unfenced(),
            Self::Fenced(fenced) => &fenced.op,
            _ => self,
        }
    }

    /// The guards and items of a transaction or a `Prepare`.
    pub(crate) fn part(&self) -> Option<&Part> {
        match self.unfenced() {
            Self::Transact(transact) => Some(&transact.part),
            Self::Prepare(prepare) => Some(&prepare.part),
            _ => None,
        }
    }

    /// Whether this is a transaction without items.
    pub(crate) fn only_checks(&self) -> bool {
        matches!(self.unfenced(), Self::Transact(transact) if transact.part.items.is_empty())
    }

    fn min_version_of_contents(&self) -> u16 {
        match self {
            Self::Fenced(fenced) => fenced.op.min_version(),
            Self::Decide(decide) => decide.op.min_version(),
            _ if self.only_checks() => SHARING_VERSION,
            _ if self.part().is_some_and(|part| part.ranges().next().is_some()) => SHARING_VERSION,
            _ => 1,
        }
    }

    /// The lease that a put or compare-and-swap attaches its key to.
    pub(crate) fn attached_lease(&self) -> Option<LeaseKey> {
        if let Self::Leased(leased) = self.unfenced() { Some(leased.lease) } else { None }
    }

    /// Whether taking or awaiting a lock may need the operation. A full disk admits these for longer, so that workers
    /// can drain a queue (N4). Nodes cannot tell locks from other leased keys, so any small one counts.
    pub(crate) fn may_be_lock(&self) -> bool {
        match self.unfenced() {
            Self::GrantLease(_) => true,
            Self::Leased(leased) => matches!(
                &*leased.op,
                Self::Put(Put { value, .. }) | Self::Cas(Cas { value, .. })
                    if value.len() <= MAX_LOCK_VALUE_BYTES
            ),
            _ => false,
        }
    }

    /// The lease whose keys the operation deletes.
    pub(crate) fn purged_lease(&self) -> Option<LeaseKey> {
        match self {
            Self::EndLease(EndLease { lease, .. })
            | Self::RevokeLease(RevokeLease { lease })
            | Self::PurgeLease(PurgeLease { lease, .. }) => Some(*lease),
            _ => None,
        }
    }

    /// Whether the operation changes keys, and can therefore have an operation id.
    pub(crate) fn is_mutation(&self) -> bool {
        matches!(self.scope(), Scope::Key(..) | Scope::Keys(..))
    }

    /// The number of requests that the operation adds to the load of the shard of `home`.
    pub(crate) fn request_count(&self, home: Token) -> usize {
        let mut keys = match (self, self.scope()) {
            // The keys of a transaction have already counted in its `Prepare`.
            (Self::Finish(_) | Self::Resolve(_), _) => return 0,
            (Self::Prepare(prepare), _) => prepare.part.keys().collect(),
            (_, Scope::Keys(_, keys)) => keys,
            _ => return 1,
        };
        if matches!(self, Self::Transact(_) | Self::Fenced(_)) {
            keys.retain(|key| token_of(key) == home);
        }
        keys.sort_unstable();
        keys.dedup();
        keys.len()
    }

    /// The key hashes of a purge, whose keys need not share a routing key. Empty for all other operations.
    pub(crate) fn scattered_tokens(&self) -> Vec<Token> {
        let Self::Purge(purge) = self else { return Vec::new() };
        purge.keys.iter().map(|key| token_of(key)).collect()
    }

    /// Upper bound on how many keys with a TTL, writers and leases this operation creates, all of which must expire
    /// later.
    pub(crate) fn max_expirations(&self) -> usize {
        match self.scope() {
            Scope::Key(..) => 1,
            Scope::Keys(_, keys) => keys.len(),
            Scope::Shard(_) | Scope::None => match self {
                Self::Prepare(prepare) => prepare.part.items.len(),
                Self::OpenWriter(_) | Self::GrantLease(_) => 1,
                _ => 0,
            },
        }
    }
}

/// Builds the reply from an outcome and its receipt. Returns `None` if the operation cannot have that outcome.
pub(crate) type BuildAnswer = Box<dyn FnOnce(Outcome, v1::Receipt) -> Option<Answer> + Send>;

/// The work that a valid call requires.
pub(crate) enum Work {
    Read(Bytes),
    Scan(Box<Scan>),
    OpenSnapshot {
        ttl_ms: u64,
    },
    /// Reports the state of a lease, after restarting its TTL if `renew` is set. The id may be of another cluster.
    Lease {
        lease: LeaseId,
        renew: bool,
    },
    Propose {
        op: Op,
        /// The shard that the caller expects, if it names one.
        shard: Option<ShardId>,
        answer: BuildAnswer,
    },
}

/// A read that can be slow or have a large reply, and therefore runs as a task of its own.
#[derive(Clone, Debug)]
pub(crate) enum Scan {
    Slices(scan_slices::SliceScan),
    Leases(list_leases::LeaseLookup),
    /// The keys of a `TxnGet`.
    Atomic(Vec<Bytes>),
    /// The key of a get from the header's snapshot.
    SnapshotKey(Bytes),
}

impl Work {
    /// Proposes `op` for a request of type `R`.
    fn propose<R: Pipelined>(
        op: Op,
        shard: Option<ShardId>,
        reply: impl FnOnce(Outcome, Option<v1::Receipt>) -> Option<R::Reply> + Send + 'static,
    ) -> Self {
        let answer = Box::new(|outcome, receipt| reply(outcome, Some(receipt)).map(R::answer));
        Self::Propose { op, shard, answer }
    }
}

/// The facts that validation needs besides the request.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    namespace: NamespaceId,
    cluster: ClusterId,
}

/// Validates everything in a call except its header and the length of its keys, and adds the header's fence.
pub(crate) fn validate(call: Call, header: &Header, cluster: ClusterId) -> Result<Work, Error> {
    let origin = Origin { namespace: header.namespace, cluster };
    macro_rules! dispatch {
        ($($rpc:ident($request:ident) -> $reply:ident, $call:ident -> $answer:ident $spec:tt)+ ; $($rest:tt)*) => {
            match call { $(Call::$call(request) => $rpc::validate(request, origin)),+ }
        };
    }
    let work = annulus_proto::for_each_call!(dispatch);
    let Some(fence) = &header.fence else { return work };
    Ok(match work? {
        Work::Propose { op, shard, answer } => {
            Work::Propose { op: fenced::guard(op, fence)?, shard, answer }
        }
        read => read,
    })
}

#[cfg(test)]
mod tests;
