//! Reads the keys of a lease from a shard's index, which [`crate::lease_table`] describes.

use annulus_engine::EngineError;
use annulus_engine::key::{self, DATA_HEADER, PREFIX_BYTES, TABLE_HEADER, Table};
use annulus_types::{NamespaceId, Token};
use bytes::Bytes;

use super::{Shard, Shards, records};
use crate::stored::{LeaseKey, ShardHead, unreadable};

/// The length of an index row before the user's key.
const INDEX_HEADER: usize = TABLE_HEADER + LeaseKey::BYTES + DATA_HEADER - PREFIX_BYTES;

impl Shards {
    /// The first `limit` keys of a lease that follow the key `after` in the micro-slice of `token`, ordered by
    /// micro-slice and key. Returns `None` if the shard was replaced.
    ///
    /// # Errors
    /// See [`Shards::read_keys`].
    pub(crate) fn leased_keys(
        &self,
        shard: &Shard,
        namespace: NamespaceId,
        lease: LeaseKey,
        (token, after): (Token, &[u8]),
        limit: usize,
    ) -> Result<Option<Vec<Bytes>>, EngineError> {
        let last = key::data(shard.prefix, namespace, token, after);
        let last = [&lease.encode()[..], &last[PREFIX_BYTES..]].concat();
        let in_namespace = &last[..LeaseKey::BYTES + size_of::<u32>()];
        let start = key::after(&key::table_row(shard.prefix, Table::LeasedKeys, &last));
        let rows = start..key::table_range(shard.prefix, Table::LeasedKeys, in_namespace).end;
        let head = records::head_key(shard.group, shard.id);
        let reader = self.engine.reader(&[rows.clone(), head.clone()..key::after(&head)]);

        let head = reader.get(&head)?.map(ShardHead::decode).transpose().map_err(unreadable)?;
        if head.is_none_or(|head| head.prefix != shard.prefix) {
            return Ok(None);
        }
        let keys = reader.rows(rows, false).take(limit);
        keys.map(|row| Ok(row?.0.slice(INDEX_HEADER..))).collect::<Result<_, _>>().map(Some)
    }
}
