//! Tests the operations of state machine version 3.

use super::dedup::{open, status};
use super::expiry::{index_in, with_ttl};
use super::incr_and_batch::counted;
use super::*;
use crate::outcome::MutationStatus;
use crate::writers::OpId;

fn purge(max_version: u64, keys: &[&'static str]) -> Op {
    let keys = keys.iter().copied().map(Bytes::from).collect();
    Op::Purge(op::Purge { namespace: DEFAULT, max_version: Revision(max_version), keys })
}

fn advance(min_revision: u64) -> Op {
    Op::Advance(op::Advance { token: Token(0), min_revision: Revision(min_revision) })
}

#[test]
fn purge_deletes_unchanged_keys_in_one_revision_and_updates_counts_and_expiry_times() {
    let mut fixture = Fixture::new();
    fixture.one(with_ttl(put("a", "1"), 60_000));
    fixture.one(put("b", "22"));
    fixture.one(with_ttl(put("later", "333"), 60_000));
    let purge = purge(2, &["a", "b", "a", "later", "missing"]);
    assert_eq!(counted(fixture.one(purge.clone())), 2);
    let KeyRead { head, value } = fixture.read("later");
    assert_eq!((head.revision.0, head.keys, head.bytes, value.is_some()), (4, 1, 8, true));
    assert_eq!((fixture.read("a").value, fixture.read("b").value), (None, None));
    let expiring: Vec<String> = index_in(&fixture, SHARD).into_iter().map(|it| it.1).collect();
    assert_eq!(expiring, ["later"]);

    let outcomes = fixture.apply(vec![(SHARD, put("a", "again")), (SHARD, purge)]);
    assert_eq!((counted(outcomes[1].clone()), fixture.revision()), (0, 5));
    assert!(fixture.read("a").value.is_some());
}

#[test]
fn retried_purge_reports_its_original_count() {
    let mut fixture = Fixture::new();
    fixture.apply(vec![(SHARD, put("a", "1")), (SHARD, put("b", "2"))]);
    let writer = open(&mut fixture);
    let (id, body) = (OpId { writer, seq: 1, lowest_unacked: 1 }, purge(2, &["a", "b"]).encode());
    let named = Op::Identified(op::Identified { id, token: token_of(b"a"), body });
    assert_eq!([counted(fixture.one(named.clone())), counted(fixture.one(named))], [2, 2]);
    let status = status(&mut fixture, writer, 1);
    assert!(matches!(status, MutationStatus::Applied { number: Some(2), .. }), "{status:?}");
}

#[test]
fn advance_never_lowers_the_revision_and_survives_a_restart() {
    let mut fixture = Fixture::new();
    fixture.one(put("a", "1"));
    for min_revision in [1 << 40, 1 << 40, 7] {
        fixture.one(advance(min_revision));
        assert_eq!(fixture.revision(), 1 << 40);
    }
    let mut fixture = fixture.restarted();
    assert_eq!(version(&fixture.one(put("b", "2"))), (1 << 40) + 1);
    assert_eq!(fixture.read("a").value.unwrap().revision, Revision(1));
}

#[test]
fn entry_of_an_older_version_rejects_the_operations_as_older_releases_do() {
    let mut fixture = Fixture { version: 2, ..Fixture::new() };
    fixture.one(put("a", "1"));
    let outcomes = fixture.apply(vec![(SHARD, purge(1, &["a"])), (SHARD, advance(9))]);
    assert_eq!((outcomes, fixture.revision()), (vec![Outcome::NotHere; 2], 1));
}
