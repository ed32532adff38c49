//! Tests how multi-get items refer to receipts and errors.

use annulus_types::{Epoch, ErrorKind, Mode, NodeId, Receipt, ReplicaId, Revision, Role, ServedBy};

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
    ShardValues {
        receipt,
        values: values.into_iter().map(|text| text.map(value)).collect(),
        stages: None,
    }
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
    let absent = Item::Absent { receipt: 0, since: Revision(9) };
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
    let mut items = Items::left_out(3);
    let errors = [ErrorKind::NoQuorum, ErrorKind::StaleRoute { routes: None }].map(Error::refused);
    (0..3).for_each(|position| items.fail(position, &errors[position % 2]));
    assert_eq!(items.errors, errors);
    assert_eq!(items.items, [0, 1, 0].map(|error| Item::Failed { error }));
}

/// Reads 1,000 bytes for each of the keys `{a}0`, `{b}1`, ... with these tags, and returns the tags that stay.
fn tags_within(tags: &str, max_reply_bytes: u32) -> String {
    let keys = tags.chars().enumerate().map(|(n, tag)| format!("{{{tag}}}{n}").into()).collect();
    let mut builder = ItemsBuilder::new(tags.len());
    let positions: Vec<usize> = (0..tags.len()).collect();
    builder.add_values(
        &positions,
        shard_values(0, vec![Some(&*"x".repeat(1_000).leak()); tags.len()]),
    );
    let request = v1::MultiGetRequest { header: None, keys, max_reply_bytes };
    let reply = reply_within(builder.0, &request, None);
    let results = tags.chars().zip(reply.results());
    results.filter(|(_, result)| *result == v1::KeyResult::Found).map(|(tag, _)| tag).collect()
}

#[test]
fn only_the_shard_that_filled_the_reply_may_stay_incomplete() {
    let homes = [1, 1, 2, 2].map(|shard| (Some(ShardId(shard.into())), Token(shard)));
    let (small, large, out) = (|| found(0, "x"), || found(0, "xx"), || Item::LeftOut);
    for (before, after) in [
        ([large(), out(), small(), small()], [out(), out(), small(), small()]),
        ([large(), out(), small(), out()], [large(), out(), out(), out()]),
    ] {
        let mut items = Items { items: before.into(), ..Items::default() };
        items.keep_complete(&homes);
        assert_eq!(items.items, after);
    }
}

#[test]
fn full_reply_cuts_a_tag_only_if_it_does_not_fit_by_itself() {
    assert_eq!(tags_within("ababab", 6_500), "ababab");
    assert!(["aaa", "bbb"].contains(&&*tags_within("ababab", 5_500)));
    assert!(["aa", "bb"].contains(&&*tags_within("ababab", 2_500)));
    assert_eq!(tags_within("aaa", 1), "a");
}

#[test]
fn explained_reply_leaves_room_for_its_stage_times() {
    let reply = |explain, max_reply_bytes| {
        let mut builder = ItemsBuilder::new(2);
        builder.add_values(&[0, 1], shard_values(0, vec![Some(&*"x".repeat(1_000).leak()); 2]));
        let header = Some(v1::RequestHeader { explain, ..Default::default() });
        let keys = vec!["a".into(), "b".into()];
        reply_within(builder.0, &v1::MultiGetRequest { header, keys, max_reply_bytes }, None)
    };
    let full = reply(false, 0).encoded_len();
    assert_eq!(reply(false, full as u32).encoded_len(), full);
    assert!(reply(true, full as u32).encoded_len() + crate::kv::explain::MAX_BYTES <= full);
}

#[test]
fn tag_whose_values_fit_stays_whole_unless_that_exceeds_a_strict_limit() {
    for (max_reply_bytes, value_bytes, expected) in [(4_096, 10, 2), (2 << 20, 1 << 20, 1)] {
        let others = (0..500).map(|n| format!("k{n}").into());
        let keys = ["{a}1".into(), "{a}2".into()].into_iter().chain(others).collect();
        let mut builder = ItemsBuilder::new(502);
        let value = Some(&*"x".repeat(value_bytes).leak());
        builder.add_values(&[0, 1], shard_values(0, vec![value; 2]));
        builder.0.receipts.push(shard_values(1, Vec::new()).receipt);
        builder.0.fail(2, &Error::not_ready("x".repeat(2_000)));
        let request = v1::MultiGetRequest { header: None, keys, max_reply_bytes };
        let reply = reply_within(builder.0, &request, None);
        let found = reply.results().filter(|result| *result == v1::KeyResult::Found).count();
        assert_eq!((found, reply.receipts.len()), (expected, 1));
    }
}
