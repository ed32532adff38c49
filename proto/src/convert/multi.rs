//! Conversion of multi-get replies. On the wire, items are parallel arrays with indexes into shared lists of receipts
//! and errors. A reply with mismatched lengths or an index out of range is rejected as a whole, because it could return
//! the value of the wrong key.
//!
//! Our client and server share these types. They are not part of the stable interface, so they can gain fields.

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::{Error, Receipt, Revision, ShardId, Token};
use bytes::Bytes;

use super::ConvertError;
use crate::v1;

/// The result for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The key exists.
    Found {
        /// Index into [`Items::receipts`].
        receipt: usize,
        /// The revision that wrote the key.
        version: Revision,
        /// The writing client's CRC-32 of the value. It is not verified here.
        crc: u32,
        value: Bytes,
        /// When the key expires on the shard's replicated clock, or 0 for never.
        deadline_ms: u64,
    },
    /// The key does not exist.
    Absent {
        /// Index into [`Items::receipts`].
        receipt: usize,
        /// The key has not existed from this revision of its shard to that of the receipt.
        since: Revision,
    },
    /// The key's shard could not be read.
    Failed {
        /// Index into [`Items::errors`].
        error: usize,
    },
    /// The key was omitted because the reply was full.
    LeftOut,
}

/// The reply to a multi-get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Items {
    /// One receipt per shard that was read.
    pub receipts: Vec<Receipt>,
    /// The errors of the shards that could not be read.
    pub errors: Vec<Error>,
    /// One item per requested key, in request order.
    pub items: Vec<Item>,
}

impl Item {
    #[must_use]
    pub const fn is_read(&self) -> bool {
        matches!(self, Self::Found { .. } | Self::Absent { .. })
    }

    #[must_use]
    pub const fn value_bytes(&self) -> usize {
        if let Self::Found { value, .. } = self { value.len() } else { 0 }
    }
}

impl Items {
    /// A reply in which all `keys` are left out.
    #[must_use]
    pub fn left_out(keys: usize) -> Self {
        Self { items: vec![Item::LeftOut; keys], ..Self::default() }
    }

    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.items.iter().map(Item::value_bytes).sum()
    }

    /// Sets the item at `position` to a failure.
    pub fn fail(&mut self, position: usize, error: &Error) {
        self.items[position] = Item::Failed { error: intern(&mut self.errors, error) };
    }

    /// Sets the item at `position` to item `index` of `source`, with its receipt or error.
    pub fn copy(&mut self, position: usize, source: &Self, index: usize) {
        let mut item = source.items[index].clone();
        match &mut item {
            Item::Found { receipt, .. } | Item::Absent { receipt, .. } => {
                *receipt = intern(&mut self.receipts, &source.receipts[*receipt]);
            }
            Item::Failed { error } => *error = intern(&mut self.errors, &source.errors[*error]),
            Item::LeftOut => {}
        }
        self.items[position] = item;
    }

    /// Leaves out the whole of each shard that is partly left out, because its other keys would be read from a later
    /// state. If no shard is complete, keeps the one that filled the reply, and does the same for its tokens, so that
    /// the keys of a batch stay together. If no token is complete either, keeps the partial one to make progress.
    ///
    /// `homes` has the shard, if known, and the token of each key.
    pub fn keep_complete(&mut self, homes: &[(Option<ShardId>, Token)]) {
        let (mut shards, mut tokens, mut bytes) =
            (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        for (item, (shard, token)) in self.items.iter().zip(homes) {
            *bytes.entry(*shard).or_insert(0) += item.value_bytes();
            if *item == Item::LeftOut {
                shards.insert(*shard);
                tokens.insert(*token);
            }
        }
        if !self.leave_out(|index| shards.contains(&homes[index].0)) {
            let largest = bytes.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(shard, _)| shard);
            self.leave_out(|index| Some(homes[index].0) != largest);
            self.leave_out(|index| tokens.contains(&homes[index].1));
        }
    }

    /// Leaves out the keys that were read and are `selected`. Does nothing and returns false if none would remain.
    fn leave_out(&mut self, selected: impl Fn(usize) -> bool) -> bool {
        let read = self.items.iter_mut().enumerate().filter(|(_, item)| item.is_read());
        let (dropped, kept): (Vec<_>, Vec<_>) = read.partition(|(index, _)| selected(*index));
        if !kept.is_empty() {
            dropped.into_iter().for_each(|(_, item)| *item = Item::LeftOut);
        }
        !kept.is_empty()
    }
}

/// Returns the index of `value`, which is appended if it is new.
fn intern<T: Clone + PartialEq>(list: &mut Vec<T>, value: &T) -> usize {
    list.iter().rposition(|known| known == value).unwrap_or_else(|| {
        list.push(value.clone());
        list.len() - 1
    })
}

/// Converts an index. The message size limit keeps it below 2^32.
fn wire_index(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}

impl From<Items> for v1::MultiGetReply {
    fn from(answer: Items) -> Self {
        let mut wire = Self {
            receipts: answer.receipts.iter().map(v1::Receipt::from).collect(),
            errors: answer.errors.iter().map(v1::ErrorDetail::from).collect(),
            ..Self::default()
        };
        if answer.items.iter().any(|item| matches!(item, Item::Absent { .. })) {
            let since =
                |item: &Item| if let Item::Absent { since, .. } = item { since.0 } else { 0 };
            wire.absent_since = answer.items.iter().map(since).collect();
        }
        for item in answer.items {
            let nothing = (Bytes::new(), 0, 0, 0);
            let (result, index, (value, version, crc, deadline_ms)) = match item {
                Item::Found { receipt, version, crc, value, deadline_ms } => {
                    (v1::KeyResult::Found, receipt, (value, version.0, crc, deadline_ms))
                }
                Item::Absent { receipt, .. } => (v1::KeyResult::Absent, receipt, nothing),
                Item::Failed { error } => (v1::KeyResult::Failed, error, nothing),
                Item::LeftOut => (v1::KeyResult::LeftOut, 0, nothing),
            };
            wire.results.push(result.into());
            wire.places.push(wire_index(index));
            wire.values.push(value);
            wire.versions.push(version);
            wire.value_crc32s.push(crc);
            wire.deadlines_ms.push(deadline_ms);
        }
        wire
    }
}

impl TryFrom<v1::MultiGetReply> for Items {
    type Error = ConvertError;

    fn try_from(wire: v1::MultiGetReply) -> Result<Self, ConvertError> {
        let count = wire.results.len();
        for (field, length) in [
            ("places", wire.places.len()),
            ("values", wire.values.len()),
            ("versions", wire.versions.len()),
            ("value_crc32s", wire.value_crc32s.len()),
            ("deadlines_ms", wire.deadlines_ms.len()),
            (
                "absent_since",
                if wire.absent_since.is_empty() { count } else { wire.absent_since.len() },
            ),
        ] {
            if length != count {
                let problem = format!("must have one element per result ({count}), has {length}");
                return Err(ConvertError { field, problem });
            }
        }
        let receipts: Vec<Receipt> =
            wire.receipts.into_iter().map(Receipt::try_from).collect::<Result<_, _>>()?;
        let errors: Vec<Error> = wire.errors.into_iter().map(Error::from).collect();
        let numbers = wire.value_crc32s.into_iter().zip(wire.deadlines_ms);
        let values = wire.values.into_iter().zip(wire.versions).zip(numbers);
        let mut items = Vec::with_capacity(count);
        for ((result, index), ((value, version), (crc, deadline_ms))) in
            wire.results.into_iter().zip(wire.places).zip(values)
        {
            items.push(match v1::KeyResult::try_from(result) {
                Ok(v1::KeyResult::Found) => Item::Found {
                    receipt: checked_index(index, receipts.len())?,
                    version: Revision(version),
                    crc,
                    value,
                    deadline_ms,
                },
                Ok(v1::KeyResult::Absent) => {
                    let receipt = checked_index(index, receipts.len())?;
                    let since = wire.absent_since.get(items.len()).copied().map(Revision);
                    Item::Absent { receipt, since: since.unwrap_or(receipts[receipt].revision) }
                }
                Ok(v1::KeyResult::Failed) => {
                    Item::Failed { error: checked_index(index, errors.len())? }
                }
                Ok(v1::KeyResult::LeftOut) => Item::LeftOut,
                Ok(v1::KeyResult::Unspecified) | Err(_) => {
                    return Err(ConvertError::unknown_value("results", result));
                }
            });
        }
        Ok(Self { receipts, errors, items })
    }
}

fn checked_index(wire: u32, count: usize) -> Result<usize, ConvertError> {
    match usize::try_from(wire) {
        Ok(index) if index < count => Ok(index),
        _ => {
            let problem = format!("index {wire} is out of range for {count} elements");
            Err(ConvertError { field: "places", problem })
        }
    }
}
