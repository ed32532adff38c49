//! The stable form of a multi-get reply. Programs match on these types, so they gain no variants or fields.

use annulus_types::{Error, Receipt, Revision};
use bytes::Bytes;

use super::{ConvertError, multi};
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

impl From<Items> for v1::MultiGetReply {
    fn from(Items { receipts, errors, items }: Items) -> Self {
        let items = items.into_iter().map(|item| match item {
            Item::Found { receipt, version, crc, value, deadline_ms } => {
                multi::Item::Found { receipt, version, crc, value, deadline_ms }
            }
            Item::Absent { receipt } => multi::Item::Absent { receipt, since: Revision(0) },
            Item::Failed { error } => multi::Item::Failed { error },
            Item::LeftOut => multi::Item::LeftOut,
        });
        let wire = Self::from(multi::Items { receipts, errors, items: items.collect() });
        Self { absent_since: Vec::new(), ..wire }
    }
}

impl TryFrom<v1::MultiGetReply> for Items {
    type Error = ConvertError;

    fn try_from(wire: v1::MultiGetReply) -> Result<Self, ConvertError> {
        let multi::Items { receipts, errors, items } = wire.try_into()?;
        let items = items.into_iter().map(|item| match item {
            multi::Item::Found { receipt, version, crc, value, deadline_ms } => {
                Item::Found { receipt, version, crc, value, deadline_ms }
            }
            multi::Item::Absent { receipt, .. } => Item::Absent { receipt },
            multi::Item::Failed { error } => Item::Failed { error },
            multi::Item::LeftOut => Item::LeftOut,
        });
        Ok(Self { receipts, errors, items: items.collect() })
    }
}
