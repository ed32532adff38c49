//! Tests of the stored state of leases and their keys.

use annulus_engine::key::Table;
use annulus_types::limits::SHARD_LEASES;

use super::split::CHILD;
use super::*;
use crate::lease_table::{LIMIT_SLACK_MS, Lease, LeaseChanges, LeaseKey};

const TTL_MS: u64 = 5_000;
pub(super) const GRANT: Op = Op::GrantLease(op::GrantLease { token: Token(7), ttl_ms: TTL_MS });

/// The lease that [`GRANT`] creates at a revision.
pub(super) fn lease(revision: u64) -> LeaseKey {
    LeaseKey { token: Token(7), revision: Revision(revision) }
}

pub(super) fn put_under(lease: LeaseKey, key: &str) -> Op {
    Op::Leased(op::Leased { lease, op: Box::new(put(key, "1")) })
}

pub(super) fn revoke(lease: LeaseKey) -> Op {
    Op::RevokeLease(op::RevokeLease { lease })
}

pub(super) fn purge(lease: LeaseKey) -> Op {
    Op::PurgeLease(op::PurgeLease { token: Token(0), lease })
}

impl Fixture {
    fn leases(&self) -> ShardLeases {
        self.shards.leases(&self.shard()).unwrap()
    }
}

#[test]
fn revoking_deletes_only_the_keys_that_are_still_attached() {
    let mut fixture = Fixture::new();
    fixture.all([by(1, &GRANT), GRANT]);
    fixture
        .all(["counted", "detached", "moved", "late", "plain"].map(|key| put_under(lease(1), key)));
    let incr =
        op::Incr { namespace: DEFAULT, key: "counted".into(), delta: 1, min: None, max: None };
    let incr = Op::IncrWithTtl(op::IncrWithTtl { incr, ttl_ms: 9_u64.try_into().ok() });
    fixture.all([incr, put("detached", "2"), put_under(lease(2), "moved")]);
    let counted = fixture.read("counted").value.unwrap();
    assert_eq!((counted.lease, counted.deadline_ms), (Some(lease(1)), 0));

    assert_eq!(fixture.one(by(2, &revoke(lease(1)))), Outcome::Forbidden);
    let before = fixture.revision();
    let outcomes =
        fixture.all([put("late", "2"), by(1, &revoke(lease(1))), put_under(lease(1), "x")]);
    assert_eq!((&outcomes[2], fixture.revision()), (&Outcome::LeaseEnded, before + 2));
    let exists = ["counted", "detached", "moved", "late", "plain"]
        .map(|key| fixture.read(key).value.is_some());
    assert_eq!(exists, [false, true, true, true, false]);
    assert_eq!([1, 2].map(|id| fixture.leases().uses(lease(id))), [Some(false), Some(true)]);

    // Any user may revoke a lease that has ended or has no owner.
    fixture.all([
        by(2, &revoke(lease(1))),
        by(2, &revoke(lease(2))),
        delete("detached"),
        delete("late"),
    ]);
    assert!(fixture.leases().is_empty());
    assert_eq!(fixture.engine.rows(key::data_range(fixture.shard().prefix), 9).unwrap(), []);
}

#[test]
fn only_the_deciding_leadership_can_end_a_lease() {
    let mut fixture = Fixture::new();
    fixture.all([GRANT, put_under(lease(1), "a")]);
    let end = |term, leader| {
        Op::EndLease(op::EndLease { lease: lease(1), term, leader: ReplicaId(leader) })
    };
    assert_eq!(fixture.all([end(0, 1), end(1, 2)]), vec![Outcome::NotHere; 2]);
    assert!(fixture.read("a").value.is_some());
    fixture.one(end(1, 1));
    assert_eq!((fixture.leases().get(lease(1)), fixture.read("a").value), (Some(None), None));
}

#[test]
fn lease_ends_at_its_limit_unless_it_is_extended() {
    let mut fixture = Fixture::new();
    fixture.all([GRANT, GRANT]);
    let extend = |id| Op::ExtendLease(op::ExtendLease { lease: lease(id) });
    let limit_ms = fixture.time_ms() + TTL_MS + LIMIT_SLACK_MS;
    assert_eq!(fixture.machine.next_expiry_ms(), Some(limit_ms));
    fixture.idle_for(LIMIT_SLACK_MS);
    fixture.one(extend(2));
    let limit_ms = fixture.time_ms() + TTL_MS + LIMIT_SLACK_MS;
    fixture.idle_for(TTL_MS);
    assert_eq!(fixture.one(extend(1)), Outcome::LeaseEnded);
    assert_eq!(
        fixture.leases().get(lease(2)),
        Some(Some(Lease { ttl_ms: TTL_MS, limit_ms, owner: None }))
    );
}

#[test]
fn keys_of_another_shards_lease_are_purged_in_bounded_steps() {
    let mut fixture = Fixture::open(Arc::new(MemoryEngine::default()));
    fixture.one(Op::Create(op::Create { first: 0, count: 1023, epoch: Epoch(1) }));
    assert!(fixture.shard().owns(token_of(b"{a}")));
    let remote = LeaseKey { token: Token(u32::MAX), revision: Revision(255) };
    fixture.all((0..1_100).map(|number| put_under(remote, &format!("{{a}}{number}"))));
    let mut fixture = fixture.restarted();
    for (expected, is_used) in [(1_000, true), (100, false), (0, false)] {
        let outcome = fixture.one(purge(remote));
        assert!(
            matches!(outcome, Outcome::Counted { number, .. } if number == expected),
            "{outcome:?}"
        );
        assert_eq!(fixture.leases().uses(remote), Some(is_used));
    }
    let head = fixture.read("{a}").head;
    assert_eq!((head.revision, head.keys, head.bytes), (Revision(1_102), 0, 0));
}

#[test]
fn full_shard_refuses_grants() {
    let outcomes = Fixture::new().all(vec![GRANT; SHARD_LEASES + 1]);
    assert_eq!(outcomes.iter().position(|it| *it == Outcome::LeasesFull), Some(SHARD_LEASES));
}

#[test]
fn reader_gets_everything_once_and_then_only_the_changes() {
    let mut fixture = Fixture::new();
    fixture.all([GRANT, GRANT, put_under(lease(2), "a")]);
    let (leases, signal) = (fixture.leases(), fixture.shards.lease_signal());
    let all = leases.take_changes(false).unwrap();
    assert_eq!((all.is_all, all.leases.len(), all.used), (true, 2, vec![(lease(2), true)]));
    fixture.all([put("b", "1"), put_under(lease(2), "c")]);
    assert!(!signal.has_changed().unwrap());
    fixture.one(revoke(lease(2)));
    assert!(signal.has_changed().unwrap());
    let (ended, used) = (vec![(lease(2), None)], vec![(lease(2), false)]);
    assert_eq!(
        leases.take_changes(false),
        Some(LeaseChanges { is_all: false, leases: ended, used })
    );
    assert_eq!(leases.take_changes(false), Some(LeaseChanges::default()));
}

#[test]
fn leases_survive_snapshots_and_splits_in_stable_rows() {
    let mut source = Fixture::new();
    source.all([by(b'o', &GRANT), put_under(lease(1), "")]);
    let rows = |table| {
        let rows =
            source.engine.rows(key::table_range(source.shard().prefix, table, &[]), 9).unwrap();
        rows.iter()
            .map(|(name, row)| [&name[key::TABLE_HEADER..], b"=", &row[..]].concat())
            .collect::<Vec<_>>()
    };
    let id = &b"\0\0\0\x07\0\0\0\0\0\0\0\x01"[..];
    assert_eq!(
        rows(Table::Leases),
        [[id, b"=\x01\0\0\0\0\0\0\x13\x88\0\0\0\0\0\0\xfd\xfcoooooooooooooooo"].concat()]
    );
    assert_eq!(rows(Table::LeasedKeys), [[id, b"\0\0\0\0\0\0=\x01"].concat()]);

    let mut target = Fixture::new();
    let replaced = target.leases();
    install(&target, files_of(&source));
    let given_away = target.leases();
    target.split(Some(CHILD));
    assert_eq!((replaced.get(lease(1)), given_away.get(lease(1))), (None, None));
    let mut child = target.child();
    assert_eq!(child.leases().take_changes(true), source.leases().take_changes(true));
    child.one(revoke(lease(1)));
    assert_eq!(child.read("").value, None);
}
