//! The rows that the copy for an incremental backup keeps.

use super::*;
use crate::shards::snapshot::{exported_key, thin};
use crate::stored::LeaseKey;

fn exported_rows(fixture: &Fixture) -> Vec<Row> {
    let ranges = fixture.machine.files().remove(0).ranges.into_iter();
    let rows = ranges.flat_map(|range| fixture.engine.rows(range, usize::MAX).unwrap());
    rows.map(|row| fixture.machine.export(SHARD.0, row).unwrap()).collect()
}

#[test]
fn thinning_keeps_every_key_with_its_header_and_only_the_newer_values() {
    let mut fixture = Fixture::new();
    let base = version(&fixture.one(put("old", &"v".repeat(1_000))));
    fixture.one(put("new", "changed"));

    let rows = exported_rows(&fixture).into_iter();
    let thinned: Vec<Row> =
        rows.filter_map(|row| fixture.machine.thin(row, base).unwrap()).collect();
    let decode = |(name, stored): &Row| {
        (exported_key(name).expect("only keys stay"), Value::decode(stored.clone()).unwrap())
    };
    let old = Value { value: Bytes::new(), ..fixture.read("old").value.unwrap() };
    let new = fixture.read("new").value.unwrap();
    let expected = BTreeMap::from([(Bytes::from("old"), old), (Bytes::from("new"), new)]);
    assert_eq!(thinned.iter().map(decode).collect::<BTreeMap<_, _>>(), expected);

    let file_bytes: usize = thinned.iter().map(|(name, value)| 6 + name.len() + value.len()).sum();
    let estimate = |shard: u64| fixture.machine.min_thinned_bytes(&BTreeMap::from([(shard, base)]));
    assert!((1..=file_bytes as u64).contains(&estimate(SHARD.0)));
    assert_eq!(estimate(SHARD.0 + 1), fixture.machine.min_snapshot_bytes());
}

/// A page has the value of a leased key whatever its version, and older clients check it against its checksum.
#[test]
fn thinning_keeps_the_value_of_a_leased_key() {
    let mut fixture = Fixture::new();
    fixture.one(put("held", "v"));
    let (name, stored) = exported_rows(&fixture).pop().unwrap();
    let lease = Some(LeaseKey { token: Token(4), revision: Revision(5) });
    let row = (name, Value { lease, ..Value::decode(stored).unwrap() }.encode());
    assert_eq!(thin(row.clone(), u64::MAX).unwrap(), Some(row));
}
