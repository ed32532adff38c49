//! Removes a shard's history up to a revision, apart from the last 30 s. It takes no revision, and shares its entry's
//! limit on cleanup work. Leaders propose it themselves, and repeat it as needed; it has no RPC.
//!
//! ```text
//! kind u8 | token u32 | through revision u64
//! ```

use annulus_types::features::TRIM_HISTORY_VERSION;
use annulus_types::{Revision, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 34;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrimHistory {
    pub token: Token,
    pub through: Revision,
}

impl Operation for TrimHistory {
    const MIN_VERSION: u16 = TRIM_HISTORY_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    fn grows(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
        out.put_u64(self.through.0);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { token: Token(input.try_get_u32()?), through: Revision(input.try_get_u64()?) })
    }

    /// `shards::apply` has done the work already, because trimming must precede the entry's new rows.
    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        editor.done(Revision(0))
    }
}
