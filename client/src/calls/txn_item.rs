//! Builds and checks the changes of a transaction in their wire form.

use std::time::Duration;

use annulus_proto::v1::{TxnItem, TxnKind};
use annulus_types::Error;
use annulus_types::counter::check_bounds;
use bytes::Bytes;

use super::{check_key, check_ttl, ttl_ms};

pub(crate) fn put(key: Bytes, value: Bytes, ttl: Option<Duration>) -> TxnItem {
    let (value_crc32, ttl_ms) = (Some(crc32fast::hash(&value)), ttl.map(ttl_ms));
    TxnItem { key, kind: TxnKind::Put.into(), value, value_crc32, ttl_ms, ..TxnItem::default() }
}

pub(crate) fn put_keep_ttl(key: Bytes, value: Bytes) -> TxnItem {
    TxnItem { keep_ttl: true, ..put(key, value, None) }
}

pub(crate) fn delete(key: Bytes) -> TxnItem {
    TxnItem { key, kind: TxnKind::Delete.into(), ..TxnItem::default() }
}

pub(crate) fn incr(key: Bytes, delta: i64, min: Option<i64>, max: Option<i64>) -> TxnItem {
    TxnItem { key, kind: TxnKind::Incr.into(), delta, min, max, ..TxnItem::default() }
}

pub(crate) fn size_bytes(item: &TxnItem) -> usize {
    item.key.len() + item.value.len()
}

pub(crate) fn check(item: &TxnItem) -> Result<(), Error> {
    check_key(&item.key)?;
    check_ttl("ttl_ms", item.ttl_ms.map(Duration::from_millis))?;
    check_bounds(item.min, item.max)
}
