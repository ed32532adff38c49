//! Deletes up to 1,000 keys of a shard that are attached to an ended lease, under one revision. It has no RPC.
//!
//! Apply finds the keys in the shard's index, so a key that was detached meanwhile survives. The leader repeats the
//! operation until no key is left.
//!
//! ```text
//! kind u8 | token u32 | lease token u32 | lease revision u64
//! ```

use annulus_types::Token;
use annulus_types::features::LEASE_VERSION;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::stored::LeaseKey;

pub(super) const KIND: u8 = 25;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PurgeLease {
    /// Selects the shard of the keys.
    pub token: Token,
    pub lease: LeaseKey,
}

impl Operation for PurgeLease {
    const MIN_VERSION: u16 = LEASE_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    fn grows(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
        out.put_slice(&self.lease.encode());
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { token: Token(input.try_get_u32()?), lease: LeaseKey::decode(input)? })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let number = editor.purge_lease(self.lease, keys);
        // Waiting in line keeps a stream of transactions from protecting a key forever.
        let blocked = keys.iter().find_map(|key| editor.obstacle(key.token, None, false));
        blocked.unwrap_or(Outcome::Counted { number, at: editor.point() })
    }
}
