//! Opens a writer (client session, W3). This increments the shard's revision.
//!
//! ```text
//! kind u8 | token u32
//! ```

use annulus_proto::v1;
use annulus_types::features::{WRITER_EVICTION_VERSION, WRITER_ID_VERSION};
use annulus_types::{Error, Revision, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 6;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenWriter {
    pub token: Token,
}

pub(super) fn validate(request: v1::OpenWriterRequest, _: Origin) -> Result<Work, Error> {
    let op = Op::OpenWriter(OpenWriter { token: Token(request.token) });
    Ok(Work::propose::<v1::OpenWriterRequest>(op, None, |outcome, receipt| {
        let Outcome::Done { version, revision, .. } = outcome else { return None };
        let writer = if version == Revision(0) { revision } else { version };
        Some(v1::OpenWriterReply { receipt, writer: writer.0 })
    }))
}

impl Operation for OpenWriter {
    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    /// Allowed on a full disk, because a client needs a writer even to delete keys.
    fn grows(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self { token: Token(input.try_get_u32()?) })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        // Later versions have made room before this point, because that takes all shards of the group.
        if editor.version < WRITER_EVICTION_VERSION && editor.writers.is_full() {
            return Outcome::WritersFull;
        }
        let revision = editor.advance_revision();
        let issued = (editor.version >= WRITER_ID_VERSION)
            .then(|| editor.writer_ids.issue(editor.head, editor.batch));
        editor.writers.open(issued.unwrap_or(revision), editor.shard_time_ms, editor.caller);
        editor.done(issued.unwrap_or_default())
    }
}
