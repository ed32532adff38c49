//! Deletes a key, optionally only at an expected version. Deleting a missing key leaves the revision unchanged.
//!
//! ```text
//! kind u8 | namespace u32 | expect | key
//! ```

use annulus_proto::v1;
use annulus_types::{Error, NamespaceId, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{Expect, put_key, take_key, write_reply};
use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delete {
    pub namespace: NamespaceId,
    pub key: Bytes,
    pub expect: Expect,
}

pub(super) fn validate(
    request: v1::DeleteRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let expect = request.expected_version.map(Revision).map_or(Expect::Anything, Expect::Version);
    let op = Delete { namespace, key: request.key, expect };
    Ok(Work::propose::<v1::DeleteRequest>(Op::Delete(op), None, write_reply))
}

impl Operation for Delete {
    fn scope(&self) -> Scope<'_> {
        Scope::Key(self.namespace, &self.key)
    }

    fn grows(&self) -> bool {
        false
    }

    fn payload_bytes(&self) -> usize {
        self.key.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.namespace.0);
        self.expect.encode(out);
        put_key(out, &self.key);
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let namespace = NamespaceId(input.try_get_u32()?);
        Ok(Self { namespace, expect: Expect::decode(input)?, key: take_key(input)? })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let found = editor.get(&keys[0]);
        if let Some(failure) = self.expect.violation(found) {
            return failure;
        }
        if found.is_some() {
            editor.advance_revision();
            editor.remove(&keys[0]);
        }
        editor.done(Revision(0))
    }
}
