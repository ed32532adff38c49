//! Makes a shard record the changes under a prefix, or renews that subscription. It takes no revision, and the
//! `version` of its outcome is the revision after which the changes are recorded. Leaders propose it themselves; it has
//! no RPC.
//!
//! ```text
//! kind u8 | token u32 | prefix, encoded as a key
//! ```

use annulus_types::Token;
use annulus_types::features::WATCH_VERSION;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{put_key, take_key};
use super::{Operation, Scope};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscribe {
    pub token: Token,
    pub prefix: Bytes,
}

impl Operation for Subscribe {
    const MIN_VERSION: u16 = WATCH_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    fn grows(&self) -> bool {
        false
    }

    fn payload_bytes(&self) -> usize {
        self.prefix.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
        put_key(out, &self.prefix);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { token: Token(input.try_get_u32()?), prefix: take_key(input)? })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        let since =
            editor.history.subscribe(editor.head, &self.prefix, editor.shard_time_ms, editor.batch);
        editor.done(since)
    }
}
