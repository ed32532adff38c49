//! Tells a shard which prefixes to count, and counts some of their existing keys. It takes no revision, and is ignored
//! if the shard has seen a newer policy. Leaders propose it themselves until all counts are complete; it has no RPC.
//!
//! ```text
//! kind u8 | token u32 | policy era u64 | policy version u64 | count u16 | prefixes, each encoded as a key
//! ```

use annulus_types::features::QUOTA_VERSION;
use annulus_types::{Revision, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{put_key, take_key};
use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};
use crate::usage::{PrefixUsage, ShardUsage};

pub(super) const KIND: u8 = 33;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meter {
    pub token: Token,
    /// The era and version of the policy that the prefixes come from.
    pub policy: (u64, u64),
    /// The prefixes in ascending order. None may be empty or inside another.
    pub prefixes: Vec<Bytes>,
}

impl Meter {
    /// Whether the operation would add, remove or advance a counter of a shard with this `usage`.
    #[must_use]
    pub fn changes(&self, usage: &ShardUsage) -> bool {
        let is_done = usage.prefixes.iter().map(|it| &it.prefix).eq(&self.prefixes)
            && usage.prefixes.iter().all(PrefixUsage::is_complete);
        self.policy >= usage.policy && !is_done
    }
}

impl Operation for Meter {
    const MIN_VERSION: u16 = QUOTA_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    fn grows(&self) -> bool {
        false
    }

    fn payload_bytes(&self) -> usize {
        self.prefixes.iter().map(|prefix| 2 + prefix.len()).sum()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
        out.put_u64(self.policy.0);
        out.put_u64(self.policy.1);
        // A policy has at most 64 quotas.
        out.put_u16(u16::try_from(self.prefixes.len()).unwrap_or(u16::MAX));
        for prefix in &self.prefixes {
            put_key(out, prefix);
        }
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let token = Token(input.try_get_u32()?);
        let policy = (input.try_get_u64()?, input.try_get_u64()?);
        let prefixes: Vec<Bytes> =
            (0..input.try_get_u16()?).map(|_| take_key(input)).collect::<Result<_, _>>()?;
        let are_disjoint = prefixes.is_sorted_by(|one, next| one < next && !next.starts_with(one));
        if !are_disjoint || prefixes.iter().any(Bytes::is_empty) {
            return Err(Undecodable("metered prefixes"));
        }
        Ok(Self { token, policy, prefixes })
    }

    /// `shards::apply` has done the work already, because counting must precede the entry's changes.
    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        editor.done(Revision(0))
    }
}
