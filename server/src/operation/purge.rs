//! Deletes those of the listed keys whose version is at most a given revision, under one revision. A range delete
//! consists of these operations. Keys that were written later survive, so a late or repeated purge does no harm.
//!
//! Unlike the keys of a batch, the keys need only belong to the same shard.
//!
//! ```text
//! kind u8 | namespace u32 | max version u64 | count u16 | keys
//! ```

use annulus_proto::convert::number_of;
use annulus_proto::v1;
use annulus_types::features::PURGE_VERSION;
use annulus_types::limits::PURGE_KEYS;
use annulus_types::{Error, NamespaceId, Revision};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{put_key, take_key};
use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 13;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Purge {
    pub namespace: NamespaceId,
    pub max_version: Revision,
    pub keys: Vec<Bytes>,
}

pub(super) fn validate(
    request: v1::PurgeRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    let v1::PurgeRequest { keys, max_version, .. } = request;
    if !(1..=PURGE_KEYS).contains(&keys.len()) {
        let message = format!("must have 1 to {PURGE_KEYS} keys, has {}", keys.len());
        return Err(Error::bad_request("keys", message));
    }
    let max_version = Revision(number_of("max_version", max_version)?);
    let op = Op::Purge(Purge { namespace, max_version, keys });
    Ok(Work::propose::<v1::PurgeRequest>(op, None, |outcome, receipt| {
        let Outcome::Counted { number, .. } = outcome else { return None };
        Some(v1::PurgeReply { receipt, deleted: number.try_into().ok()? })
    }))
}

impl Operation for Purge {
    const MIN_VERSION: u16 = PURGE_VERSION;

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(self.namespace, self.keys.iter().collect())
    }

    fn grows(&self) -> bool {
        false
    }

    fn payload_bytes(&self) -> usize {
        self.keys.iter().map(|key| 2 + key.len()).sum()
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.namespace.0);
        out.put_u64(self.max_version.0);
        // A purge has at most 1,000 keys.
        out.put_u16(u16::try_from(self.keys.len()).unwrap_or(u16::MAX));
        for key in &self.keys {
            put_key(out, key);
        }
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let namespace = NamespaceId(input.try_get_u32()?);
        let max_version = Revision(input.try_get_u64()?);
        let keys = (0..input.try_get_u16()?).map(|_| take_key(input)).collect::<Result<_, _>>()?;
        Ok(Self { namespace, max_version, keys })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let mut deleted = 0;
        for key in keys {
            if editor.get(key).is_some_and(|state| state.version <= self.max_version) {
                if deleted == 0 {
                    editor.advance_revision();
                }
                editor.remove(key);
                deleted += 1;
            }
        }
        Outcome::Counted { number: deleted, at: editor.point() }
    }
}
