//! Tests of subscriptions, and of recording, reading and trimming a shard's history.

use annulus_engine::key::Table;
use annulus_proto::v1;
use annulus_types::features::{PACKED_HISTORY_VERSION, TRIM_HISTORY_VERSION};
use futures_util::FutureExt as _;

use super::split::CHILD;
use super::*;
use crate::history::{Change, Commit, SUBSCRIPTION_MS};
use crate::stored::LeaseKey;

pub(super) fn subscribe(prefix: &str) -> Op {
    Op::Subscribe(op::Subscribe { token: Token(0), prefix: prefix.to_owned().into() })
}

impl Fixture {
    fn history(&self, after: u64, max_bytes: usize) -> HistoryRead {
        self.shards.read_history(&self.shard(), Revision(after), max_bytes).unwrap().unwrap()
    }

    /// Each commit after a revision, as its revision and its events.
    pub(super) fn events(&self, after: u64) -> Vec<String> {
        let describe = |commit: &Arc<Commit>| {
            let events = commit.events.iter().map(|event| {
                let key = String::from_utf8_lossy(&event.key);
                match &event.change {
                    Change::Put { value, .. } => {
                        format!("{key}={}", String::from_utf8_lossy(value))
                    }
                    Change::Delete => format!("delete {key}"),
                    Change::Expire => format!("expire {key}"),
                }
            });
            format!("{}: {}", commit.revision.0, events.collect::<Vec<_>>().join(", "))
        };
        self.history(after, usize::MAX).commits.iter().map(describe).collect()
    }

    pub(super) fn table(&self, table: Table) -> Vec<Vec<u8>> {
        let rows = self.engine.rows(key::table_range(self.shard().prefix, table, &[]), usize::MAX);
        let join = |(name, row): &Row| [&name[key::TABLE_HEADER..], b"=", &row[..]].concat();
        rows.unwrap().iter().map(join).collect()
    }
}

fn put_with_ttl(key: &str, ttl_ms: u64) -> Op {
    let Op::Put(put) = put(key, "v") else { unreachable!() };
    Op::Put(op::Put { ttl_ms: ttl_ms.try_into().ok(), ..put })
}

#[test]
fn every_change_under_a_subscribed_prefix_is_recorded() {
    let events = |weakened| {
        let mut fixture = Fixture::weakened(weakened);
        let outcomes = fixture.all([put("w/old", "1"), subscribe("w/"), put("other", "2")]);
        assert_eq!(version(&outcomes[1]), 1, "history starts after the current revision");
        let keys = ["w/old", "other", "w/a"].map(Bytes::from).to_vec();
        let lease = LeaseKey { token: Token(0), revision: Revision(5) };
        fixture.all([
            put("w/a", "3"),
            cas("w/a", Expect::Absent, "fails"),
            delete("w/missing"),
            Op::Purge(op::Purge { namespace: DEFAULT, max_version: Revision(9), keys }),
            Op::GrantLease(op::GrantLease { token: Token(0), ttl_ms: 1_000 }),
            Op::Leased(op::Leased { lease, op: Box::new(put("w/b", "4")) }),
            put_with_ttl("w/c", 5),
        ]);
        fixture.one(Op::RevokeLease(op::RevokeLease { lease }));
        let read = fixture.history(0, 0);
        let covers = [("w/x", 1), ("w/", 0), ("w", 1)];
        assert_eq!(
            covers.map(|(prefix, after)| read.covers(prefix.as_bytes(), Revision(after))),
            [true, false, false]
        );
        fixture.events(0)
    };
    let expected = [
        "3: w/a=3",
        "4: delete w/old, delete w/a",
        "6: w/b=4",
        "7: w/c=v",
        "8: expire w/c",
        "9: expire w/b",
    ];
    assert_eq!(events(Weakened::default()), expected);
    assert_ne!(events(Weakened::by(Weaken::SkipHistoryRow)), expected);
}

#[test]
fn history_rows_are_stable_and_checked() {
    let mut fixture = Fixture::new();
    fixture.all([subscribe("k"), put_with_ttl("k", 5)]);
    fixture.idle_for(0);
    let rows = [
        &b"\0\0\0\0\0\0\0\x01=\x01\0\0\0\0\0\0\0\x14\0\x01k\x01\0\0\0\0\0\0\0\x1a\x6b\x64\x3b\x84\0\0\0\x01v"[..],
        b"\0\0\0\0\0\0\0\x02=\x01\0\0\0\0\0\0\0\x1e\0\x01k\x03",
    ];
    assert_eq!(fixture.table(Table::History), rows);
    assert_eq!(
        fixture.table(Table::Subscriptions),
        [b"k=\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\x36\xee\x94"]
    );
    let head = b"=\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x14\0\0\0\0\0\0\0\x6b";
    assert_eq!(fixture.table(Table::HistoryHead), [head]);

    let row = &rows[0][9..];
    for length in (0..row.len()).filter(|length| *length != 9) {
        assert!(Commit::read(Revision(1), Bytes::from_static(&row[..length])).is_err(), "{length}");
    }
    let corrupt = [&row[..row.len() - 1], b"w"].concat();
    assert!(Commit::read(Revision(1), corrupt.into()).is_err());
}

#[test]
fn follower_is_notified_and_reads_from_memory_what_the_engine_has() {
    let mut fixture = Fixture::new();
    let shard = fixture.shard();
    let mut feed = fixture.shards.follow_history(&shard).unwrap();
    fixture.one(subscribe("w/"));
    assert_eq!(feed.changed().now_or_never(), Some(true));
    fixture.one(put("other", "1"));
    assert_eq!(feed.changed().now_or_never(), None);
    fixture.all([put("w/a", "2"), put("w/b", "3"), put("other", "4")]);
    assert_eq!(feed.changed().now_or_never(), Some(true));

    let shards = Arc::clone(&fixture.shards);
    let recent = |after, max_bytes| shards.recent_history(&shard, Revision(after), max_bytes);
    for (after, max_bytes, commits, through) in
        [(0, 0, 0, 0), (0, 1, 1, 2), (2, 999, 1, 4), (4, 999, 0, 4)]
    {
        let read = fixture.history(after, max_bytes);
        assert_eq!((read.commits.len(), read.through.0), (commits, through));
        assert_eq!(recent(after, max_bytes), Some(read));
    }
    assert_eq!(recent(5, 999), None);
    assert_eq!(fixture.history(u64::MAX, 999).through, Revision(4));
    fixture.one(put("w/large", &"v".repeat(300_000)));
    assert_eq!((recent(4, 1), fixture.history(4, 1).commits.len()), (None, 1));

    assert_eq!(feed.changed().now_or_never(), Some(true));
    fixture.split(Some(CHILD));
    assert_eq!((feed.changed().now_or_never(), recent(5, 1)), (Some(false), None));
    assert_eq!(shards.read_history(&shard, Revision(0), 1).unwrap(), None);
    assert_eq!(fixture.child().history(0, usize::MAX).commits.len(), 3);
}

#[test]
fn subscriptions_are_limited_and_expire_with_their_history_unless_renewed() {
    let mut fixture = Fixture::new();
    fixture.all((0..256).map(|number| subscribe(&format!("{number}/"))));
    fixture.all([put("x", "1"), subscribe("x"), put("y", "2")]);
    assert_eq!(fixture.events(0), ["2: y=2"], "the empty prefix stands in for the 257th");
    fixture.idle_for(SUBSCRIPTION_MS / 2);
    assert_eq!(version(&fixture.one(subscribe("7/"))), 0, "a renewal keeps its start");

    fixture.idle_for(SUBSCRIPTION_MS / 2 + 1_000);
    fixture.all([put("y", "3"), put("7/a", "4")]);
    assert_eq!(fixture.events(0), ["4: 7/a=4"]);
    let read = fixture.history(0, 0);
    assert_eq!([1, 2].map(|after| read.covers(b"7/", Revision(after))), [false, true]);

    fixture.idle_for(SUBSCRIPTION_MS + 1_000);
    assert!(
        fixture.table(Table::History).is_empty() && fixture.table(Table::Subscriptions).is_empty()
    );
    assert_eq!(fixture.machine.next_expiry_ms(), None, "the group is idle again");
}

#[test]
fn large_history_is_trimmed_after_30_s_in_the_same_steps_on_every_replica() {
    // One micro-slice allows 2 MiB. The hash of the empty key is 0.
    let mut source = Fixture::open(Arc::new(MemoryEngine::default()));
    source.one(Op::Create(op::Create { first: 0, count: 1, epoch: Epoch(1) }));
    source.one(subscribe(""));
    source.all(vec![put("", "small"); 2_500]);
    source.all(vec![put("", &"v".repeat(900_000)); 3]);
    source.idle_for(29_000);
    assert_eq!(source.history(0, 0).trimmed, Revision(0));

    let mut copy = Fixture { index: source.index, later_ms: source.later_ms, ..Fixture::new() };
    install(&copy, files_of(&source));
    for replica in [&mut source, &mut copy] {
        for trimmed in [2_000, 2_501, 2_501] {
            replica.idle_for(3_000);
            assert_eq!(replica.history(0, 0).trimmed, Revision(trimmed));
        }
    }
    assert_eq!(source.table(Table::History).len(), 2);
    assert!(files_of(&source) == files_of(&copy));
}

#[test]
fn trim_spares_the_last_30_s_and_later_revisions_on_every_replica() {
    let trim =
        |through| Op::TrimHistory(op::TrimHistory { token: Token(0), through: Revision(through) });
    let mut source = Fixture { version: PACKED_HISTORY_VERSION, ..Fixture::new() };
    source.all([subscribe(""), put("a", &"v".repeat(1_000)), put("b", "2"), put("c", "3")]);
    source.idle_for(10_000);
    source.one(put("d", "4"));
    source.idle_for(29_000);
    assert_eq!(source.one(trim(u64::MAX)), Outcome::NotHere);
    assert_eq!(source.history(0, 0).trimmed.0, 0, "version 6 has no such operation");

    let mut copy = Fixture { index: source.index, later_ms: source.later_ms, ..Fixture::new() };
    install(&copy, files_of(&source));
    for replica in [&mut source, &mut copy] {
        replica.version = TRIM_HISTORY_VERSION;
        replica.one(trim(2));
        assert_eq!(replica.history(0, 0).trimmed.0, 1, "revision 2 shares its row with 3");
        replica.one(trim(u64::MAX));
        assert_eq!(replica.events(0), ["4: d=4"], "it is 29 s old");
        replica.idle_for(3_000);
        replica.all([put("e", "5"), trim(u64::MAX)]);
        assert_eq!(replica.events(0), ["5: e=5"]);
        assert!(!replica.history(0, 0).covers(b"", Revision(3)));
        assert_eq!(replica.shards.history_bytes(&replica.shard()), 0);
    }
    assert!(files_of(&source) == files_of(&copy));
}

#[test]
fn history_counts_in_the_size_of_a_replica() {
    let check = |replica: &Fixture| {
        let shard = replica.shard();
        let bytes = replica.shards.history_bytes(&shard);
        assert!((100_000..101_000).contains(&bytes), "{bytes}");
        assert_eq!(replica.shards.group_history_bytes(shard.group), bytes);
        assert!(replica.machine.min_snapshot_bytes() > bytes);
    };
    let mut source = Fixture::new();
    source.one(subscribe(""));
    source.all(vec![put("k", &"v".repeat(10_000)); 10]);
    check(&source);
    check(&source.restarted());
    install(&source, files_of(&source));
    check(&source);
}

#[test]
fn advance_and_recovery_invalidate_all_cursors() {
    let mut fixture = Fixture::new();
    let advance = |to| Op::Advance(op::Advance { token: Token(0), min_revision: Revision(to) });
    fixture.all([subscribe(""), put("a", "1"), advance(1)]);
    assert_eq!(fixture.history(0, 0).trimmed, Revision(0), "nothing was advanced");
    fixture.one(advance(50));
    assert_eq!(fixture.restarted().history(0, 0).trimmed, Revision(50));

    let mut batch = Batch::default();
    let wanted =
        super::split::rebuild(v1::RebuiltShard { shard: SHARD.0, epoch: 1 << 20, slice: 0 }, 0);
    fixture.machine.recover_into(CHILD, &wanted, &mut batch).unwrap();
    fixture.engine.apply(batch).unwrap();
    assert_eq!(fixture.child().history(0, 0).trimmed, Revision(50 + (1 << 40)));
}

#[test]
fn small_commits_share_a_row_from_version_6() {
    let mut fixture = Fixture::new();
    fixture.all([subscribe("k"), put("k", "old")]);
    fixture.version = PACKED_HISTORY_VERSION;
    fixture.one(put_with_ttl("k", 5));
    let head = fixture.table(Table::HistoryHead);
    fixture.idle_for(0);
    let pack = [
        &b"\0\0\0\0\0\0\0\x02=\x02\0\0\0\0\0\0\x04\x06"[..],
        b"\0\0\0\0\0\0\0\x02\0\x1e",
        b"\x01\0\0\0\0\0\0\0\x1e\0\x01k\x01\0\0\0\0\0\0\0\x24\x6b\x64\x3b\x84\0\0\0\x01v",
        b"\0\0\0\0\0\0\0\x03\0\x0d\x01\0\0\0\0\0\0\0\x28\0\x01k\x03",
    ];
    assert_eq!(fixture.table(Table::History)[1..], [pack.concat()]);
    assert_eq!(fixture.table(Table::HistoryHead), head);
    assert_eq!(fixture.events(0), ["1: k=old", "2: k=v", "3: expire k"]);
    assert_eq!(fixture.events(2), ["3: expire k"]);

    fixture.idle_for(1_000);
    for _ in 0..140 {
        fixture.one(put("k", &"v".repeat(100)));
    }
    assert_eq!(fixture.table(Table::History).len(), 2 + 10, "14 puts fill a row");
}

#[test]
fn packed_history_reads_like_single_rows_and_is_equal_after_restarts_and_snapshots() {
    for seed in 0..8 {
        let random = annulus_runtime::Random::seeded(seed);
        let [mut single, mut steady, mut restless] = [(); 3].map(|()| Fixture::new());
        for step in 0..120 {
            let mut ops = vec![subscribe("w")];
            for _ in 0..random.below(6) {
                let key = ["w1", "w2", "other"][random.below(3) as usize];
                ops.push(put(key, &"v".repeat(random.below(550) as usize)));
            }
            let pause_ms = [0, 0, 0, 400, 400, SUBSCRIPTION_MS / 5][random.below(6) as usize];
            if step >= 10 {
                (steady.version, restless.version) =
                    (PACKED_HISTORY_VERSION, PACKED_HISTORY_VERSION);
            }
            for replica in [&mut single, &mut steady, &mut restless] {
                replica.later_ms += pause_ms;
                replica.all(ops.clone());
            }
            assert!(files_of(&steady) == files_of(&restless), "seed {seed}, step {step}");
            let trimmed = single.history(0, 0).trimmed.max(steady.history(0, 0).trimmed).0;
            for after in [trimmed, trimmed + random.below(steady.revision() - trimmed + 1)] {
                assert_eq!(steady.events(after), single.events(after), "seed {seed}, step {step}");
            }
            if step % 2 == 0 {
                restless = restless.restarted();
            } else {
                install(&restless, files_of(&steady));
            }
        }
        steady.one(put("w1", "last"));
        steady.idle_for(SUBSCRIPTION_MS - 10);
        assert_eq!(steady.events(steady.revision() - 1).len(), 1, "it is kept for a full hour");
        steady.idle_for(2_000);
        assert_eq!(steady.history(0, 0).trimmed.0, steady.revision());
        assert!(steady.table(Table::History).is_empty());
        assert!(steady.table(Table::HistoryHead)[0].ends_with(&[0; 24]), "no bytes are counted");
    }
}
