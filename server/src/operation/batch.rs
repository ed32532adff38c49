//! Changes several keys atomically, if all guards (preconditions) hold. All changed keys get the same revision (W1).
//!
//! ```text
//! kind u8 | namespace u32 | guards u16 | guard... | items u16 | item...
//! guard  expect | key
//! item   1 u8: put | key | value crc u32 | value length u32 | value
//!        2 u8: delete | key
//!        3 u8: put | ttl | key | value crc u32 | value length u32 | value
//! ```

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use annulus_proto::v1;
use annulus_types::limits::{BATCH_BYTES, BATCH_ITEMS};
use annulus_types::{Error, NamespaceId, Revision, routing_key};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::fields::{
    Expect, check_count, check_ttl, check_value, put_key, put_ttl, take, take_key, take_ttl,
};
use super::{Op, Operation, Origin, Scope, Work};
use crate::editor::{RowKey, ShardEditor};
use crate::outcome::{Outcome, Undecodable};

pub(super) const KIND: u8 = 10;
const ITEM_PUT: u8 = 1;
const ITEM_DELETE: u8 = 2;
const ITEM_PUT_WITH_TTL: u8 = 3;
/// Upper bound on the encoded size of a guard or item without its key and value.
const MAX_ITEM_OVERHEAD: usize = 19;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    pub namespace: NamespaceId,
    pub guards: Vec<Guard>,
    pub items: Vec<Item>,
}

/// A precondition of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    pub key: Bytes,
    pub expect: Expect,
}

/// One change in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    Put { key: Bytes, crc: u32, value: Bytes, ttl_ms: Option<NonZeroU64> },
    Delete { key: Bytes },
}

impl Item {
    fn is_put(&self) -> bool {
        matches!(self, Self::Put { .. })
    }
}

pub(super) fn validate(
    request: v1::BatchRequest,
    Origin { namespace, .. }: Origin,
) -> Result<Work, Error> {
    check_lengths(&request)?;
    check_keys(&request)?;
    let op = Batch { namespace, guards: guards_of(&request)?, items: items_of(&request)? };
    let puts: Vec<bool> = op.items.iter().map(Item::is_put).collect();
    Ok(Work::propose::<v1::BatchRequest>(Op::Batch(op), None, move |outcome, receipt| {
        let Outcome::Done { version, .. } = outcome else { return None };
        let versions = puts.iter().map(|is_put| if *is_put { version.0 } else { 0 });
        Some(v1::BatchReply { receipt, versions: versions.collect() })
    }))
}

/// Checks the limits, and that the parallel arrays have matching lengths.
fn check_lengths(request: &v1::BatchRequest) -> Result<(), Error> {
    let (items, guards) = (request.keys.len(), request.guard_keys.len());
    check_count("keys", items, 1..=BATCH_ITEMS)?;
    check_count("guard_keys", guards, 0..=BATCH_ITEMS)?;
    let (crcs, ttls) = (request.value_crc32s.len(), request.ttls_ms.len());
    for (field, length, expected) in [
        ("kinds", request.kinds.len(), items),
        ("values", request.values.len(), items),
        ("value_crc32s", crcs, if crcs == 0 { 0 } else { items }),
        ("ttls_ms", ttls, if ttls == 0 { 0 } else { items }),
        ("guard_kinds", request.guard_kinds.len(), guards),
        ("guard_versions", request.guard_versions.len(), guards),
    ] {
        if length != expected {
            let message = format!("must have one element per key ({expected}), has {length}");
            return Err(Error::bad_request(field, message));
        }
    }
    let arrays = [&request.keys, &request.values, &request.guard_keys];
    let bytes: usize = arrays.into_iter().flatten().map(Bytes::len).sum();
    if bytes > BATCH_BYTES {
        let message =
            format!("keys and values must total at most {BATCH_BYTES} bytes, got {bytes}");
        return Err(Error::bad_request("values", message));
    }
    Ok(())
}

/// Checks that no key is changed twice and that all keys have the same routing key (W6).
fn check_keys(request: &v1::BatchRequest) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    if let Some(index) = request.keys.iter().position(|key| !seen.insert(key)) {
        let message = format!("must be distinct, but item {index} repeats an earlier key");
        return Err(Error::bad_request("keys", message));
    }
    let first = request.keys.first().map(|key| routing_key(key));
    for (field, keys) in [("keys", &request.keys), ("guard_keys", &request.guard_keys)] {
        if let Some(index) = keys.iter().position(|key| Some(routing_key(key)) != first) {
            let message = format!(
                "all keys of a batch must have the same routing key, but element {index} differs \
                 from the first item; give them a common {{tag}}, or use a transaction (Txn, `kvctl txn`); \
                 if the writes need not be atomic, separate puts are cheaper (`put_many` in the client libraries)"
            );
            return Err(Error::bad_request(field, message));
        }
    }
    Ok(())
}

fn guards_of(request: &v1::BatchRequest) -> Result<Vec<Guard>, Error> {
    let kinds = request.guard_kinds.iter().zip(&request.guard_versions);
    let guards = request.guard_keys.iter().zip(kinds).map(|(key, (kind, version))| {
        let expect = match v1::GuardKind::try_from(*kind) {
            Ok(v1::GuardKind::Absent) => Expect::Absent,
            Ok(v1::GuardKind::Present) => Expect::Present,
            Ok(v1::GuardKind::Version) => Expect::Version(Revision(*version)),
            Ok(v1::GuardKind::Unspecified | v1::GuardKind::NoOtherKeys) | Err(_) => {
                return Err(Error::bad_request("guard_kinds", format!("unknown kind {kind}")));
            }
        };
        Ok(Guard { key: key.clone(), expect })
    });
    guards.collect()
}

fn items_of(request: &v1::BatchRequest) -> Result<Vec<Item>, Error> {
    let mut items = Vec::with_capacity(request.keys.len());
    let kinds = request.kinds.iter().zip(&request.values);
    for (index, (key, (kind, value))) in request.keys.iter().zip(kinds).enumerate() {
        let ttl_ms = request.ttls_ms.get(index).copied().filter(|ttl_ms| *ttl_ms != 0);
        let ttl_ms = check_ttl("ttls_ms", ttl_ms)?;
        items.push(match v1::BatchKind::try_from(*kind) {
            Ok(v1::BatchKind::Put) => {
                let expected_crc = request.value_crc32s.get(index).copied();
                let crc = check_value(["values", "value_crc32s"], value, expected_crc)?;
                Item::Put { key: key.clone(), crc, value: value.clone(), ttl_ms }
            }
            Ok(v1::BatchKind::Delete) if ttl_ms.is_some() => {
                let message = format!("must be 0 for item {index}, which is a delete");
                return Err(Error::bad_request("ttls_ms", message));
            }
            Ok(v1::BatchKind::Delete) if value.is_empty() => Item::Delete { key: key.clone() },
            Ok(v1::BatchKind::Delete) => {
                let message = format!("must be empty for item {index}, which is a delete");
                return Err(Error::bad_request("values", message));
            }
            Ok(v1::BatchKind::Unspecified) | Err(_) => {
                return Err(Error::bad_request("kinds", format!("unknown kind {kind}")));
            }
        });
    }
    Ok(items)
}

impl Operation for Batch {
    /// The keys of the preconditions, followed by the keys that the batch changes.
    fn scope(&self) -> Scope<'_> {
        let guards = self.guards.iter().map(|guard| &guard.key);
        let items = self.items.iter().map(|(Item::Put { key, .. } | Item::Delete { key })| key);
        Scope::Keys(self.namespace, guards.chain(items).collect())
    }

    fn grows(&self) -> bool {
        self.items.iter().any(Item::is_put)
    }

    fn payload_bytes(&self) -> usize {
        let guards = self.guards.iter().map(|guard| guard.key.len());
        let items = self.items.iter().map(|item| match item {
            Item::Put { key, value, .. } => key.len() + value.len(),
            Item::Delete { key } => key.len(),
        });
        guards.chain(items).map(|bytes| bytes + MAX_ITEM_OVERHEAD).sum()
    }

    // Validation keeps the counts and value lengths far below the limits of their integer types.
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(KIND);
        out.put_u32(self.namespace.0);
        out.put_u16(u16::try_from(self.guards.len()).unwrap_or(u16::MAX));
        for guard in &self.guards {
            guard.expect.encode(out);
            put_key(out, &guard.key);
        }
        out.put_u16(u16::try_from(self.items.len()).unwrap_or(u16::MAX));
        for item in &self.items {
            match item {
                Item::Put { key, crc, value, ttl_ms } => {
                    out.put_u8(if ttl_ms.is_some() { ITEM_PUT_WITH_TTL } else { ITEM_PUT });
                    put_ttl(out, *ttl_ms);
                    put_key(out, key);
                    out.put_u32(*crc);
                    out.put_u32(u32::try_from(value.len()).unwrap_or(u32::MAX));
                    out.put_slice(value);
                }
                Item::Delete { key } => {
                    out.put_u8(ITEM_DELETE);
                    put_key(out, key);
                }
            }
        }
    }

    fn decode(_: u8, input: &mut Bytes) -> Result<Self, Undecodable> {
        let namespace = NamespaceId(input.try_get_u32()?);
        let mut guards = Vec::new();
        for _ in 0..input.try_get_u16()? {
            guards.push(Guard { expect: Expect::decode(input)?, key: take_key(input)? });
        }
        let mut items = Vec::new();
        for _ in 0..input.try_get_u16()? {
            items.push(match input.try_get_u8()? {
                kind @ (ITEM_PUT | ITEM_PUT_WITH_TTL) => {
                    let ttl_ms = take_ttl(input, kind == ITEM_PUT_WITH_TTL)?;
                    let key = take_key(input)?;
                    let crc = input.try_get_u32()?;
                    let length = input.try_get_u32()? as usize;
                    Item::Put { key, crc, value: take(input, length)?, ttl_ms }
                }
                ITEM_DELETE => Item::Delete { key: take_key(input)? },
                _ => return Err(Undecodable("item kind")),
            });
        }
        Ok(Self { namespace, guards, items })
    }

    fn apply(self, editor: &mut ShardEditor<'_>, keys: &[RowKey]) -> Outcome {
        let (guard_keys, item_keys) = keys.split_at(self.guards.len());
        for (guard, key) in self.guards.iter().zip(guard_keys) {
            if let Some(failure) = guard.expect.violation(editor.get(key)) {
                return failure;
            }
        }
        if !self.grows() && item_keys.iter().all(|key| editor.get(key).is_none()) {
            // The batch only deletes keys that do not exist, so nothing changes.
            return editor.done(Revision(0));
        }
        let version = editor.advance_revision();
        for (item, key) in self.items.into_iter().zip(item_keys) {
            match item {
                Item::Put { crc, value, ttl_ms, .. } => {
                    editor.set(key, crc, value, editor.deadline_ms(ttl_ms));
                }
                Item::Delete { .. } if editor.get(key).is_some() => editor.remove(key),
                Item::Delete { .. } => {}
            }
        }
        editor.done(version)
    }
}
