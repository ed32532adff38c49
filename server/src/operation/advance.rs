//! Raises a shard's revision to a minimum. A restore does this first, so that the new cluster reuses no version that
//! clients may remember from the old one. A shard that has already reached the minimum is not changed.
//! Otherwise its watchers must list their keys again, and its request ids are no longer acknowledged.
//!
//! ```text
//! kind u8 | token u32 | min revision u64
//! ```

use annulus_proto::v1;
use annulus_types::features::{ADVANCE_VERSION, ID_GENERATION_VERSION};
use annulus_types::limits::MAX_ADVANCE_REVISION;
use annulus_types::{Error, Revision, Token};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 14;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advance {
    pub token: Token,
    pub min_revision: Revision,
}

pub(super) fn validate(request: v1::AdvanceRequest, _: Origin) -> Result<Work, Error> {
    let v1::AdvanceRequest { token, min_revision, .. } = request;
    if min_revision > MAX_ADVANCE_REVISION {
        let message = format!("must be at most {MAX_ADVANCE_REVISION} (2^52), got {min_revision}");
        return Err(Error::bad_request("min_revision", message));
    }
    let op = Op::Advance(Advance { token: Token(token), min_revision: Revision(min_revision) });
    Ok(Work::propose::<v1::AdvanceRequest>(op, None, |outcome, receipt| {
        matches!(outcome, Outcome::Done { .. }).then_some(v1::AdvanceReply { receipt })
    }))
}

impl Operation for Advance {
    const MIN_VERSION: u16 = ADVANCE_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Shard(self.token)
    }

    fn grows(&self) -> bool {
        false
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.token.0);
        out.put_u64(self.min_revision.0);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        Ok(Self {
            token: Token(input.try_get_u32()?),
            min_revision: Revision(input.try_get_u64()?),
        })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, _: &[RowKey]) -> Outcome {
        if editor.head.revision < self.min_revision {
            editor.head.revision = self.min_revision;
            editor.history.skip_to(self.min_revision);
            if editor.version >= ID_GENERATION_VERSION {
                editor.request_ids.start_generation();
            }
        }
        editor.done(Revision(0))
    }
}
