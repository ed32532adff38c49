//! The commit point of a mutation with several tokens. It wraps the home's part, which is applied while the other
//! participants are locked. It has no RPC, and counts only in the leadership that began the attempt (T2).
//!
//! ```text
//! kind u8 | request hash u128 | message Decision | encoded mutation
//! ```

use annulus_types::ReplicaId;
use annulus_types::features::TRANSACTION_VERSION;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message;

use super::fields::put_message;
use super::{Op, Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::intents::{Attempt, CommitRecord, Marker};
use crate::outcome::{Outcome, Undecodable};
use crate::writers::RequestHash;

pub(super) const KIND: u8 = 27;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decide {
    /// The hash of the whole mutation. Unlike the encoding of this operation, it is the same for every attempt (W3).
    pub hash: RequestHash,
    pub decision: Decision,
    pub op: Op,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Decision {
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    /// The term and the replica id of the leader that began the attempt.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub leader: u64,
    /// Whether the attempt has intents, so that waiting could deadlock (T3).
    #[prost(bool, tag = "4")]
    pub holds_locks: bool,
    /// Whether another participant found that the fence does not hold.
    #[prost(bool, tag = "5")]
    pub is_fenced: bool,
    /// Stored on a commit, unless it is empty.
    #[prost(message, required, tag = "6")]
    pub record: CommitRecord,
    /// The home refuses the mutation if it has this marker.
    #[prost(message, optional, tag = "7")]
    pub marker: Option<Marker>,
}

impl Decision {
    pub(crate) fn leadership(&self) -> (u64, ReplicaId) {
        (self.term, ReplicaId(self.leader))
    }
}

impl Operation for Box<Decide> {
    const MIN_VERSION: u16 = TRANSACTION_VERSION;

    fn scope(&self) -> Scope<'_> {
        self.op.scope()
    }

    fn grows(&self) -> bool {
        self.op.grows()
    }

    fn payload_bytes(&self) -> usize {
        self.decision.encoded_len() + self.op.max_encoded_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u128(self.hash.0);
        put_message(out, &self.decision);
        self.op.encode_into(out);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let hash = RequestHash(input.try_get_u128()?);
        let decision = Decision::decode_length_delimited(&mut *input)?;
        // Checked first, to bound the recursion.
        if input.first() == Some(&KIND) {
            return Err(Undecodable("nested decision"));
        }
        let op = Op::decode(std::mem::take(input))?;
        op.is_mutation()
            .then(|| Self::new(Decide { hash, decision, op }))
            .ok_or(Undecodable("decided mutation"))
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let Decide { decision: Decision { attempt, is_fenced, record, .. }, op, .. } = *self;
        let outcome = if is_fenced { Outcome::Fenced } else { op.apply(editor, keys) };
        if outcome.committed_by().is_some() && !record.intents.is_empty() {
            editor.intents.set_record(editor.head.prefix, attempt.id, Some(record), editor.batch);
        }
        outcome
    }
}
