//! One test per guarantee of the `Engine` trait.

use annulus_engine::{Batch, Engine, EngineError, Row, View};
use bytes::Bytes;

use crate::fixture::{Fixture, Variant, all, bytes, everything, get, numbered, paged, put};

pub fn batch_is_fully_applied_and_the_last_change_to_a_key_wins(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    put(engine, &[(bytes("gone"), bytes("1")), (bytes("kept"), bytes("1"))]);

    let mut batch = Batch::default();
    batch.put("changed", "1");
    batch.put("changed", "2");
    batch.delete("gone");
    batch.put("put then deleted", "1");
    batch.delete("put then deleted");
    batch.delete("deleted then put");
    batch.put("deleted then put", "1");
    batch.delete("never there");
    engine.apply(batch).expect("apply");
    engine.apply(Batch::default()).expect("apply empty batch");

    let expected = [("changed", "2"), ("deleted then put", "1"), ("kept", "1")];
    let expected: Vec<Row> =
        expected.iter().map(|(key, value)| (bytes(key), bytes(value))).collect();
    assert_eq!(all(engine), expected);

    let values = engine.get(&[b"kept", b"gone", b"changed", b"kept"]).expect("get");
    let one = Some(bytes("1"));
    assert_eq!(values, [one.clone(), None, Some(bytes("2")), one]);
    assert!(engine.get(&[]).expect("get without keys").is_empty());
}

pub fn key_of_invalid_length_rejects_the_whole_batch(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    for wrong in [Bytes::new(), Bytes::from(vec![b'k'; 65_536])] {
        let mut batch = Batch::default();
        batch.put("innocent", "1");
        batch.put(wrong, "1");
        let outcome = engine.apply(batch);
        assert!(matches!(outcome, Err(EngineError::Failed { .. })), "{outcome:?}");
        assert!(all(engine).is_empty());
    }
    put(engine, &[(bytes("right"), bytes("1"))]);
    assert_eq!(get(engine, "right"), Some(bytes("1")));
}

pub fn empty_value_differs_from_a_missing_key(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    put(engine, &[(bytes("empty"), Bytes::new())]);
    assert_eq!(get(engine, "empty"), Some(Bytes::new()));
    assert_eq!(get(engine, "absent"), None);
    assert_eq!(all(engine), [(bytes("empty"), Bytes::new())]);

    let view = engine.view(everything()).expect("view");
    put(engine, &[(bytes("empty"), bytes("full")), (bytes("late"), bytes("1"))]);
    assert_eq!(view.get(b"empty").expect("get"), Some(Bytes::new()));
    assert_eq!(view.get(b"late").expect("get"), None);
    assert_eq!(view_rows(&*view), [(bytes("empty"), Bytes::new())]);
}

pub fn read_of_several_keys_stops_at_the_byte_limit(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    let rows = [("a", "1234"), ("b", "1234"), ("c", "1234"), ("first", "123456789")];
    put(engine, &rows.map(|(key, value)| (bytes(key), bytes(value))));
    let read = |max_bytes| {
        let values =
            engine.get_within(&[b"first", b"gone"], &[b"a", b"gone", b"b", b"c"], max_bytes);
        values.expect("get")
    };
    let four = Some(bytes("1234"));
    let mut expected = vec![Some(bytes("123456789")), None, four.clone()];
    assert_eq!(read(0), expected, "the first key is read regardless of the limit");
    assert_eq!(read(4), expected);
    expected.extend([None, four.clone()]);
    assert_eq!(read(5), expected);
    assert_eq!(read(8), expected);
    expected.push(four);
    assert_eq!(read(9), expected);
    assert_eq!(read(usize::MAX), expected);
    assert_eq!(engine.get_within(&[], &[b"a"], 9).expect("get"), engine.get(&[b"a"]).expect("get"));
    assert!(engine.get_within(&[], &[], 9).expect("get").is_empty());
}

pub fn read_from_the_cache_matches_a_normal_read(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    let cached = || engine.get_cached(&[b"first"], &[b"a", b"gone", b"b"], 5).expect("cached read");
    let read = || engine.get_within(&[b"first"], &[b"a", b"gone", b"b"], 5).expect("get");
    let can_tell = !matches!(variant, Variant::Sled | Variant::SledSpilling);
    put(engine, &[(bytes("first"), bytes("1")), (bytes("a"), bytes("1234"))]);
    // Drains the write buffer, whose rows would count as cached.
    let settle = || engine.make_durable().expect("make durable");
    settle();
    assert_eq!(
        cached().is_some(),
        variant == Variant::Memory,
        "missing keys are not cached before they are read"
    );
    assert_eq!(engine.get(&[b"new"]).expect("get"), [None]);
    let kept = engine.get_cached(&[], &[b"new"], 1).expect("cached read");
    assert_eq!(kept.is_some(), variant == Variant::Memory, "`get` must not cache missing keys");
    for round in 0..3_u32 {
        let found = read();
        assert_eq!(cached(), can_tell.then_some(found));
        let mut batch = Batch::default();
        batch.put("a", format!("round {round}"));
        batch.delete("first");
        engine.apply(batch).expect("apply");
        for _ in 0..2 {
            let found = read();
            assert_eq!(found[1], Some(bytes(&format!("round {round}"))));
            assert_eq!(cached(), can_tell.then_some(found));
            settle();
        }
    }
    engine.delete_range(everything()).expect("delete");
    settle();
    assert_eq!(read(), vec![None; 4]);
    assert_eq!(cached(), can_tell.then_some(vec![None; 4]));
}

pub fn largest_keys_and_values_round_trip(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    // A 4 KiB key plus the data key header, and a 1 MiB value.
    let rows: Vec<Row> = (1..=3_u8)
        .map(|n| (Bytes::from(vec![n; 4096 + 15]), Bytes::from(vec![n ^ 0x55; 1024 * 1024])))
        .collect();
    put(engine, &rows);
    assert!(all(engine) == rows, "the rows differ");
    for (key, value) in &rows {
        let values = engine.get(&[key]).expect("get");
        assert!(values == [Some(value.clone())], "the value differs");
    }
    let view = engine.view(everything()).expect("view");
    put(engine, &[(rows[1].0.clone(), bytes("short"))]);
    assert!(view_rows(&*view) == rows, "the view differs");
}

pub fn range_reads_are_ordered_and_paged(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    let rows = numbered("row/", 97);
    // Insert the rows out of order.
    for n in 0..rows.len() {
        put(engine, &rows[n * 31 % rows.len()..][..1]);
    }
    let read = |range, limit| engine.rows(range, limit).expect("rows");
    for limit in [1, 2, 10, 96, 97, 98, usize::MAX] {
        assert_eq!(paged(everything(), limit, read), rows, "limit {limit}");
    }
    // The start is inclusive and the end is exclusive.
    let part = rows[3].0.clone()..rows[8].0.clone();
    assert_eq!(read(part.clone(), 100), rows[3..8]);
    assert_eq!(read(part.clone(), 2), rows[3..5]);
    assert!(read(part.clone(), 0).is_empty());
    assert!(read(part.start.clone()..part.start.clone(), 100).is_empty());
    assert!(read(part.end..part.start, 100).is_empty());
    assert!(read(bytes("z")..bytes("zz"), 100).is_empty());
}

/// Reads a view in pages, and checks each row with a point read.
fn view_rows(view: &dyn View) -> Vec<Row> {
    let rows = paged(everything(), 7, |range, limit| view.rows(range, limit).expect("rows"));
    for (key, value) in &rows {
        assert_eq!(view.get(key).expect("get").as_ref(), Some(value));
    }
    rows
}

pub fn view_is_unaffected_by_later_writes(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    let before = numbered("row/", 50);
    put(engine, &before);
    let first = engine.view(everything()).expect("view");
    assert_eq!(view_rows(&*first), before);

    let mut batch = Batch::default();
    batch.put(before[0].0.clone(), "changed");
    batch.delete(before[1].0.clone());
    batch.put("added", "1");
    engine.apply(batch).expect("apply");
    assert_eq!(view_rows(&*first), before);
    let between = all(engine);
    let second = engine.view(everything()).expect("view");

    // After a second change, the first view must still return the original value.
    put(engine, &[(before[0].0.clone(), bytes("changed again")), (bytes("added"), bytes("2"))]);
    engine.delete_range(before[10].0.clone()..before[40].0.clone()).expect("delete");
    put(engine, &before[20..21]);
    assert_eq!(view_rows(&*first), before);
    assert_eq!(view_rows(&*second), between);
    assert_eq!(first.get(b"added").expect("get"), None);
    assert_eq!(second.get(b"added").expect("get"), Some(bytes("1")));
    assert_eq!(second.get(&before[1].0).expect("get"), None);

    // Dropping one view must not affect the other.
    drop(first);
    put(engine, &[(before[45].0.clone(), bytes("late"))]);
    assert_eq!(view_rows(&*second), between);
    // One row deleted, one added, thirty deleted as a range, one of these put back.
    assert_eq!(all(engine).len(), before.len() - 29);
}

pub fn view_returns_no_rows_outside_its_key_range(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    let rows = numbered("row/", 20);
    put(engine, &rows);
    let view = engine.view(rows[5].0.clone()..rows[15].0.clone()).expect("view");
    let inverted = engine.view(rows[15].0.clone()..rows[5].0.clone()).expect("view");
    engine.delete_range(everything()).expect("delete");
    assert_eq!(view_rows(&*view), rows[5..15]);
    let part = view.rows(rows[0].0.clone()..rows[7].0.clone(), 100).expect("rows");
    assert_eq!(part, rows[5..7]);
    for outside in [&rows[0], &rows[16]] {
        let range = outside.0.clone()..Bytes::from([&outside.0[..], &[0]].concat());
        assert!(view.rows(range, 100).expect("rows").is_empty());
    }
    assert!(view_rows(&*inverted).is_empty());
}

pub fn range_delete_keeps_neighbouring_keys(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    // More keys than any engine deletes in one batch.
    let doomed = numbered("b/", 2_500);
    put(engine, &doomed);
    let (before, after) = (numbered("a/", 3), numbered("c/", 3));
    put(engine, &before);
    put(engine, &after);

    engine.delete_range(bytes("c/")..bytes("b/")).expect("delete of an inverted range");
    assert_eq!(all(engine).len(), before.len() + doomed.len() + after.len());
    for _ in 0..2 {
        engine.delete_range(bytes("b/")..bytes("c/")).expect("delete");
        assert_eq!(all(engine), [&before[..], &after[..]].concat());
    }
    put(engine, &doomed[..1]);
    assert_eq!(get(engine, "b/00000"), Some(bytes("value 0")));
}

pub fn statistics_report_the_size_of_the_data(variant: Variant) {
    let fixture = Fixture::new(variant);
    let value = Bytes::from(vec![7_u8; 100 * 1024]);
    put(&*fixture.engine, &[(bytes("key"), value.clone())]);
    fixture.engine.make_durable().expect("make durable");
    let stats = fixture.engine.stats();
    assert!(stats.bytes >= value.len() as u64, "{stats:?}");
}

/// Batch `n` sets `last` to `n`, adds row `n` and removes row `n - 10`.
fn apply_numbered(engine: &dyn Engine, n: u32) {
    let mut batch = Batch::default();
    batch.put("last", n.to_string());
    batch.put(format!("row/{n:05}"), n.to_string());
    if n >= 10 {
        batch.delete(format!("row/{:05}", n - 10));
    }
    engine.apply(batch).expect("apply");
}

pub fn reopened_engine_holds_a_prefix_of_the_applied_batches(variant: Variant) {
    let mut fixture = Fixture::new(variant);
    for round in 0..3_u32 {
        for n in round * 40..round * 40 + 20 {
            apply_numbered(&*fixture.engine, n);
        }
        fixture.engine.make_durable().expect("make durable");
        let durable = round * 40 + 19;
        for n in round * 40 + 20..round * 40 + 40 {
            apply_numbered(&*fixture.engine, n);
        }
        fixture = fixture.reopened();
        let last = get(&*fixture.engine, "last").expect("key `last` exists");
        let last: u32 = std::str::from_utf8(&last).expect("text").parse().expect("parse number");
        assert!(last >= durable, "recovered batch {last} is older than durable batch {durable}");

        let mut expected = vec![(bytes("last"), bytes(&last.to_string()))];
        expected.extend(
            (last - 9..=last).map(|n| (bytes(&format!("row/{n:05}")), bytes(&n.to_string()))),
        );
        assert_eq!(all(&*fixture.engine), expected);
        // Reapply any lost batches before the next round.
        for n in last + 1..round * 40 + 40 {
            apply_numbered(&*fixture.engine, n);
        }
    }
}

pub fn dropped_view_leaves_no_state_behind(variant: Variant) {
    let mut fixture = Fixture::new(variant);
    let rows = numbered("row/", 30);
    put(&*fixture.engine, &rows);
    for _ in 0..2 {
        let view = fixture.engine.view(everything()).expect("view");
        fixture.engine.delete_range(everything()).expect("delete");
        put(&*fixture.engine, &[(bytes("other"), bytes("1"))]);
        assert_eq!(view_rows(&*view), rows);
        drop(view);
        assert_eq!(all(&*fixture.engine), [(bytes("other"), bytes("1"))]);

        // Reopen the engine, so that the next view gets the same id as the dropped one.
        fixture = fixture.reopened();
        let view = fixture.engine.view(everything()).expect("view");
        assert_eq!(view_rows(&*view), [(bytes("other"), bytes("1"))]);
        put(&*fixture.engine, &rows);
        fixture.engine.delete_range(bytes("other")..bytes("p")).expect("delete");
        assert_eq!(view_rows(&*view), [(bytes("other"), bytes("1"))]);
        assert_eq!(all(&*fixture.engine), rows);
    }
}
