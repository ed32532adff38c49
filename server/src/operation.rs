//! The operations of the `Kv` service, one module each. Pure.
//!
//! A module is named after its row in the table of calls (`annulus_proto::calls`). It has:
//!
//! - `validate`, which checks the request and says what the node must do for it and how to build the reply;
//! - for a call that goes through the log, an `Operation` with its encoding and its effect on the shard.
//!
//! An encoded operation starts with a kind byte, and each module documents the rest. Integers are big-endian.
//!
//! # Invariants
//!
//! - The encodings are stored in the log, so a new layout needs a new kind.
//! - A retried mutation is recognized by its bytes (W3), so every version must encode a request identically.
//! - An operation without a key carries a token, which identifies the shard even after a split.

mod advance;
mod batch;
mod cas;
mod close_writer;
mod create;
mod delete;
mod fields;
pub(crate) mod get;
mod identified;
mod incr;
pub(crate) mod multi_get;
mod op_status;
mod open_writer;
mod purge;
mod put;
pub(crate) mod scan_slices;

use annulus_proto::calls::Pipelined;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, NamespaceId, ShardId, Token, token_of};
use bytes::{Buf as _, Bytes, BytesMut};

pub use self::batch::{Guard, Item};
pub use self::fields::Expect;
use crate::outcome::{Outcome, Undecodable};
use crate::txn::{RowKey, Txn};
use crate::writers::OpId;

/// Upper bound on the encoded size of an operation without its [`Operation::payload_bytes`].
const MAX_FIXED_BYTES: usize = 40;

/// The part of a shard that an operation applies to.
pub(crate) enum Scope<'a> {
    /// A mutation of one key.
    Key(NamespaceId, &'a Bytes),
    /// A mutation of several keys.
    Keys(NamespaceId, Vec<&'a Bytes>),
    /// The writer (client session) table of the shard that owns this key hash.
    Shard(Token),
    /// `shards::apply` handles the operation itself: it creates a shard or wraps another operation.
    None,
}

/// An operation in the log.
pub(crate) trait Operation: Sized {
    /// Whether `apply` needs the key's current value parsed as a number. Otherwise only the key's metadata is loaded.
    const READS_NUMBER: bool = false;
    /// The first state machine version that has the operation. Its row in the table of calls has the same number.
    const MIN_VERSION: u16 = 1;

    fn scope(&self) -> Scope<'_>;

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

    /// Applies the operation. `keys` are the engine keys for [`Self::scope`], in the same order. Must be deterministic.
    fn apply(self, txn: &mut Txn<'_>, keys: &[RowKey]) -> Outcome;
}

macro_rules! operations {
    ($($module:ident::$name:ident: $($kind:ident)|+,)+) => {
        $(pub use self::$module::$name;)+

        /// Any operation in the log.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Op { $($name($name)),+ }

        impl Op {
            pub(crate) fn reads_number(&self) -> bool {
                match self { $(Self::$name(_) => $name::READS_NUMBER),+ }
            }

            pub(crate) fn min_version(&self) -> u16 {
                match self { $(Self::$name(_) => $name::MIN_VERSION),+ }
            }

            pub(crate) fn scope(&self) -> Scope<'_> {
                match self { $(Self::$name(op) => op.scope()),+ }
            }

            pub(crate) fn grows(&self) -> bool {
                match self { $(Self::$name(op) => op.grows()),+ }
            }

            pub(crate) fn apply(self, txn: &mut Txn<'_>, keys: &[RowKey]) -> Outcome {
                match self { $(Self::$name(op) => op.apply(txn, keys)),+ }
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
                    $($($module::$kind)|+ => Self::$name($name::decode(kind, &mut input)?),)+
                    _ => return Err(Undecodable("operation kind")),
                };
                if input.has_remaining() { Err(Undecodable("operation")) } else { Ok(op) }
            }
        }
    };
}

// Kind bytes 1 to 14 are taken. Reusing one causes an unreachable-pattern warning, which fails CI.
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
}

impl Op {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.max_encoded_bytes());
        self.encode_into(&mut out);
        out.freeze()
    }

    /// Encodes this mutation inside an [`Identified`], without copying its value twice.
    pub(crate) fn encode_with_id(&self, id: OpId, token: Token) -> Bytes {
        let mut out = BytesMut::with_capacity(identified::HEADER_BYTES + self.max_encoded_bytes());
        Identified { id, token, body: Bytes::new() }.encode(&mut out);
        self.encode_into(&mut out);
        out.freeze()
    }

    /// Whether the operation changes keys, and can therefore have an operation id.
    pub(crate) fn is_mutation(&self) -> bool {
        matches!(self.scope(), Scope::Key(..) | Scope::Keys(..))
    }

    /// The key hashes of a purge, whose keys need not share a routing key. Empty for all other operations.
    pub(crate) fn scattered_tokens(&self) -> Vec<Token> {
        let Self::Purge(purge) = self else { return Vec::new() };
        purge.keys.iter().map(|key| token_of(key)).collect()
    }

    /// Upper bound on how many keys with a TTL and writers this operation creates, all of which must expire later.
    pub(crate) fn max_expirations(&self) -> usize {
        match self.scope() {
            Scope::Key(..) => 1,
            Scope::Keys(_, keys) => keys.len(),
            Scope::Shard(_) | Scope::None => usize::from(matches!(self, Self::OpenWriter(_))),
        }
    }
}

/// Builds the reply from an outcome and its receipt. Returns `None` if the operation cannot have that outcome.
pub(crate) type BuildAnswer = Box<dyn FnOnce(Outcome, v1::Receipt) -> Option<Answer> + Send>;

/// The work that a valid call requires.
pub(crate) enum Work {
    Read(Bytes),
    Scan(Box<scan_slices::SliceScan>),
    Propose {
        op: Op,
        /// The shard that the caller expects, if it names one.
        shard: Option<ShardId>,
        answer: BuildAnswer,
    },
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

/// Validates everything in a call except its header and the length of its keys.
pub(crate) fn validate(call: Call, namespace: NamespaceId) -> Result<Work, Error> {
    macro_rules! dispatch {
        ($($rpc:ident($request:ident) -> $reply:ident, $call:ident -> $answer:ident $spec:tt)+ ; $($rest:tt)*) => {
            match call { $(Call::$call(request) => $rpc::validate(request, namespace)),+ }
        };
    }
    annulus_proto::for_each_call!(dispatch)
}

#[cfg(test)]
mod tests;
