//! Wraps a mutation with a fence: it is applied only while the lock's key has the fencing token as its version.
//!
//! The fence is inside the operation id, so a retry gets the original outcome even if the lock has passed on since.
//!
//! ```text
//! kind u8 | fencing token u64 | lock key | encoded mutation
//! ```

use annulus_types::features::LEASE_VERSION;
use annulus_types::{Error, Fence, Revision, token_of};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{put_key, take_key};
use super::{Op, Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::weaken::Weaken;

pub(super) const KIND: u8 = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fenced {
    pub fence: Fence,
    /// A mutation without a fence of its own.
    pub op: Box<Op>,
}

/// Adds a fence to a mutation. A lock with another token makes it a transaction; see `plan`.
pub(super) fn guard(op: Op, fence: &Fence) -> Result<Op, Error> {
    if !op.is_mutation() {
        return Err(Error::bad_request("fence", "is only allowed on mutations"));
    }
    if op.scattered_tokens().iter().any(|token| *token != token_of(&fence.key)) {
        let message = "must have the same routing key as all keys of a purge; delete them with a transaction instead";
        return Err(Error::bad_request("fence", message));
    }
    Ok(Op::Fenced(Fenced { fence: fence.clone(), op: Box::new(op) }))
}

impl Operation for Fenced {
    const MIN_VERSION: u16 = LEASE_VERSION;

    fn scope(&self) -> Scope<'_> {
        let lock = &self.fence.key;
        match self.op.scope() {
            Scope::Key(namespace, key) => Scope::Keys(namespace, vec![lock, key]),
            Scope::Keys(namespace, keys) => {
                Scope::Keys(namespace, std::iter::once(lock).chain(keys).collect())
            }
            Scope::Shard(_) | Scope::None => Scope::None,
        }
    }

    fn grows(&self) -> bool {
        self.op.grows()
    }

    fn payload_bytes(&self) -> usize {
        self.fence.key.len() + self.op.max_encoded_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u64(self.fence.token.0);
        put_key(out, &self.fence.key);
        self.op.encode_into(out);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let token = Revision(input.try_get_u64()?);
        let fence = Fence::new(take_key(input)?, token);
        // Checked first, to bound the recursion.
        if matches!(input.first(), Some(&(KIND | super::decide::KIND))) {
            return Err(Undecodable("nested fence"));
        }
        let op = Box::new(Op::decode(std::mem::take(input))?);
        if op.is_mutation() { Ok(Self { fence, op }) } else { Err(Undecodable("fenced mutation")) }
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let holds = editor.get(&keys[0]).is_some_and(|lock| lock.version == self.fence.token);
        if holds || editor.weakened.is(Weaken::IgnoreFence) {
            self.op.apply(editor, &keys[1..])
        } else {
            Outcome::Fenced
        }
    }
}
