//! Tests how multi-get items refer to receipts and errors.

use annulus_types::{Epoch, Mode, NodeId, Receipt, ReplicaId, Revision, Role, ServedBy};

use super::*;

fn shard_values(shard: u64, values: Vec<Option<&'static str>>) -> ShardValues {
    let receipt = Receipt {
        mode: Mode::Any,
        shard: ShardId(shard),
        epoch: Epoch(1),
        node: NodeId(1),
        replica: ReplicaId(1),
        role: Role::Follower,
        served_by: ServedBy::Local,
        term: 1,
        revision: Revision(9),
        staleness_bound_us: None,
        shard_time_ms: 0,
        table_version: Default::default(),
    };
    let value = |text: &'static str| Value {
        revision: Revision(7),
        deadline_ms: 6,
        lease: None,
        crc: 5,
        value: Bytes::from_static(text.as_bytes()),
    };
    ShardValues { receipt, values: values.into_iter().map(|text| text.map(value)).collect() }
}

fn found(receipt: usize, text: &'static str) -> Item {
    let value = Bytes::from_static(text.as_bytes());
    Item::Found { receipt, version: Revision(7), crc: 5, value, deadline_ms: 6 }
}

#[test]
fn each_result_refers_to_the_receipt_of_its_shard() {
    let mut builder = ItemsBuilder::new(5);
    builder.add_values(&[1, 4], shard_values(8, vec![Some("one"), None]));
    builder.add_values(&[3, 0], shard_values(6, vec![Some(""), Some("zero")]));
    let Items { receipts, errors, items } = builder.0;
    let shards: Vec<ShardId> = receipts.iter().map(|receipt| receipt.shard).collect();
    assert_eq!((shards, errors), (vec![ShardId(8), ShardId(6)], vec![]));
    let absent = Item::Absent { receipt: 0 };
    assert_eq!(items, [found(1, "zero"), found(0, "one"), Item::LeftOut, found(1, ""), absent]);
}

#[test]
fn unread_keys_are_left_out_and_unread_shards_have_no_receipt() {
    let mut builder = ItemsBuilder::new(3);
    builder.add_values(&[0, 2], shard_values(8, vec![Some("zero")]));
    builder.add_values(&[1], shard_values(6, vec![]));
    assert_eq!(builder.0.receipts.len(), 1);
    assert_eq!(builder.0.items, [found(0, "zero"), Item::LeftOut, Item::LeftOut]);
}

#[test]
fn equal_errors_are_deduplicated() {
    let mut builder = ItemsBuilder::new(4);
    let stale = || Error::refused(ErrorKind::StaleRoute { routes: None });
    let newer = Error { retry_after_ms: 7, ..stale() };
    builder.add_error(&[0], Error::refused(ErrorKind::NoQuorum));
    builder.add_error(&[1], stale());
    builder.add_error(&[2], Error::refused(ErrorKind::NoQuorum));
    builder.add_error(&[3], newer);
    assert_eq!(builder.0.errors, [Error::refused(ErrorKind::NoQuorum), stale()]);
    let add_error = |error| Item::Failed { error };
    assert_eq!(builder.0.items, [add_error(0), add_error(1), add_error(0), add_error(1)]);
}
