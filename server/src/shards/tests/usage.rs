//! Tests that the counters of prefixes equal a scan, and that samples are safe to purge.

use annulus_engine::key::Table;
use annulus_proto::v1::{self, TxnKind};
use annulus_runtime::Random;

use super::expiry::with_ttl;
use super::hints::cold;
use super::incr_and_batch::{batch, counted, incr, set, unset};
use super::leases::{GRANT, lease, put_under, revoke};
use super::split::{CHILD, rebuild};
use super::*;
use crate::intents::{Attempt, Part};
use crate::usage::{ShardUsage, position_of};

fn meter(policy: (u64, u64), prefixes: &[&'static str]) -> op::Meter {
    op::Meter {
        token: Token(0),
        policy,
        prefixes: prefixes.iter().copied().map(Bytes::from).collect(),
    }
}

fn purge(max_version: Revision, keys: Vec<Bytes>) -> Op {
    Op::Purge(op::Purge { namespace: DEFAULT, max_version, keys })
}

/// The first step of a transaction that sets `name` and keeps its TTL, or deletes it.
fn prepare(id: u64, name: &str, value: Option<&str>) -> Op {
    let item = v1::TxnItem {
        key: name.to_owned().into(),
        kind: value.map_or(TxnKind::Delete, |_| TxnKind::Put).into(),
        value: value.unwrap_or_default().to_owned().into(),
        value_crc32: value.map(|it| crc32fast::hash(it.as_bytes())),
        keep_ttl: value.is_some(),
        ..Default::default()
    };
    let part = Part { items: vec![item], ..Part::default() };
    Op::Prepare(op::Prepare {
        attempt: Attempt { retries: 0, id, home: 0 },
        part,
        holds_locks: false,
        marker: None,
    })
}

impl Fixture {
    fn usage(&self) -> ShardUsage {
        self.shards.usage(&self.shards.all()[0]).unwrap()
    }

    fn figures(&self) -> Vec<(u64, u64)> {
        self.usage().prefixes.iter().map(|it| (it.keys, it.bytes)).collect()
    }

    /// Applies `meter` for as long as a leader would, and returns the number of entries.
    fn count(&mut self, meter: &op::Meter) -> usize {
        let entries = (0..100).find(|_| {
            let changes = meter.changes(&self.usage());
            if changes {
                self.one(Op::Meter(meter.clone()));
            }
            !changes
        });
        entries.expect("the count ends")
    }

    /// The figures that the counters must have, from the keys before their cursors.
    fn scanned(&self) -> Vec<(u64, u64)> {
        let rows = self.engine.rows(key::data_range(self.shard().prefix), usize::MAX).unwrap();
        let mut figures = Vec::new();
        for counter in self.usage().prefixes {
            let sizes = rows.iter().filter_map(|(name, row)| {
                let user_key = key::user_key(name).filter(|it| it.starts_with(&counter.prefix))?;
                let size = user_key.len() + Value::decode(row.clone()).unwrap().value.len();
                let is_counted = counter.cursor.as_deref().is_none_or(|it| position_of(name) < it);
                is_counted.then_some(size as u64)
            });
            figures.push(sizes.fold((0, 0), |(keys, bytes), size| (keys + 1, bytes + size)));
        }
        figures
    }

    /// The same shard after a snapshot and then, depending on `way`, a restart, a split or a merge.
    fn moved(&self, way: u64) -> Self {
        let mut node = Self { index: self.index, version: 5, ..Self::new() };
        install(&node, files_of(self));
        match way {
            0 => node,
            1 => Self { version: 5, ..node.restarted() },
            2 => {
                node.split(Some(CHILD));
                node.child()
            }
            _ => {
                node.seal();
                node.build_child(0).0
            }
        }
    }

    fn sample(&self, from: &[u8], max_keys: usize, mut work: usize) -> Sample {
        self.shards.sample(&self.shard(), &"c/".into(), from, max_keys, &mut work).unwrap().unwrap()
    }
}

/// Any change of a key. Few tags and some large values make counts stop inside micro-slices.
fn random_write(random: &Random, lease_revision: u64) -> Op {
    let prefix = ["a/", "a/x/", "a", "b/", "c/"][random.below(5) as usize];
    let stem = format!("{prefix}{{{}}}", random.below(4));
    let name = format!("{stem}{}", random.below(3));
    let length = if random.below(8) == 0 { 400_000 } else { random.below(6) };
    let (value, ttl_ms) = ("1".repeat(length as usize), random.below(300));
    match random.below(16) {
        0 => delete(&name),
        1 => incr(&name, 95),
        2 => put_under(lease(lease_revision), &name),
        3 => revoke(lease(lease_revision)),
        4 => purge(Revision(u64::MAX), vec![name.into()]),
        5 => batch(Vec::new(), vec![set(&name, &value), unset(&format!("{stem}0"))]),
        6 => prepare(1 + random.below(1 << 40), &name, (length > 0).then_some(value.as_str())),
        7 => {
            let (key, ttl_ms) = (name.into(), ttl_ms.try_into().ok());
            Op::Expire(op::Expire { namespace: DEFAULT, key, ttl_ms, expect: Expect::Present })
        }
        8 => {
            let (counter, value, ttl_ms) = (stem.into(), Bytes::new(), ttl_ms.try_into().ok());
            Op::Append(op::Append { namespace: DEFAULT, counter, crc: 0, value, ttl_ms })
        }
        9..=11 => with_ttl(put(&name, &value), ttl_ms),
        _ => put(&name, &value),
    }
}

#[test]
fn usage_equals_a_scan_on_every_replica_after_every_entry() {
    const POLICIES: [&[&str]; 4] = [&["a/", "b/"], &["a/x/", "b/", "c/"], &["a"], &[]];
    let (mut partial, mut complete, mut hinted) = (0, 0, 0);
    for seed in 0..6 {
        let random = Random::seeded(seed);
        // The leader supplies hints but applies without them. The follower uses them, and keeps being moved.
        let (mut leader, mut follower) = (cold(), cold().moved(0));
        let (mut lease_revision, mut finishes) = (0, Vec::new());
        for step in 0..200 {
            let mut ops: Vec<Op> =
                (0..random.below(7)).map(|_| random_write(&random, lease_revision)).collect();
            if random.below(3) == 0 {
                ops.append(&mut finishes);
                ops.push(GRANT);
            }
            for _ in 0..random.below(3) {
                // Some operations come from a leader with the previous policy.
                let version = (step / 30 + 1) - u64::from(random.below(5) == 0);
                let meter = meter((1, version), POLICIES[((seed + version) % 4) as usize]);
                ops.insert(random.below(ops.len() as u64 + 1) as usize, Op::Meter(meter));
            }
            let hints = leader.hints(&ops);
            hinted += usize::from(hints.is_some());
            follower.apply_hinted(ops.iter().map(|op| (SHARD, op.clone())).collect(), hints);
            for pair in ops.iter().zip(leader.all(ops.clone())) {
                match pair {
                    (Op::GrantLease(_), Outcome::Done { revision, .. }) => {
                        lease_revision = revision.0
                    }
                    (Op::Prepare(it), Outcome::Transacted { at, .. }) => {
                        let (token, attempt) = (it.part.token().0, it.attempt.id);
                        let committed = at.revision.0 * random.below(4).min(1);
                        finishes.push(Op::Finish(op::Finish { token, attempt, committed }));
                    }
                    _ => {}
                }
            }
            if random.below(8) == 0 {
                follower = follower.moved(random.below(4));
            }
            let usage = leader.usage();
            assert_eq!(leader.figures(), leader.scanned(), "{seed} {step}");
            assert_eq!(follower.usage().prefixes, usage.prefixes, "{seed} {step}");
            assert_eq!(follower.table(Table::Usage), leader.table(Table::Usage), "{seed} {step}");
            for counter in usage.prefixes.iter().filter(|it| it.keys > 0) {
                let revisions = [usage.revision.0, follower.usage().revision.0];
                assert_eq!(revisions, [leader.revision(); 2], "{seed} {step}");
                *(if counter.is_complete() { &mut complete } else { &mut partial }) += 1;
            }
        }
    }
    assert!(partial > 20 && complete > 200 && hinted > 200, "{partial} {complete} {hinted}");
}

#[test]
fn usage_rows_are_stable_and_validated() {
    let mut fixture = cold();
    fixture.one(Op::Meter(meter((1, 2), &["a"])));
    fixture.all([put("a", "1"), put("b", "1")]);
    // The budget covers the seeks into 256 of the shard's 1,024 micro-slices.
    fixture.one(Op::Meter(meter((1, 3), &["a", "c"])));
    let rows: [&[u8]; 3] = [
        b"=\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x03",
        b"a=\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02",
        b"c=\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\0c",
    ];
    assert_eq!(fixture.table(Table::Usage), rows);
    for row in [&rows[1][2..18], &[2; 17][..]] {
        let mut batch = Batch::default();
        batch.put(key::table_row(fixture.shard().prefix, Table::Usage, b"a"), row.to_vec());
        fixture.engine.apply(batch).unwrap();
        assert!(ShardMachine::open(GroupId(9), Arc::clone(&fixture.shards)).is_err());
    }
}

#[test]
fn meter_is_ignored_if_it_is_outdated_or_malformed_or_in_a_version_4_entry() {
    let mut fixture = Fixture { version: 4, ..cold() };
    assert_eq!(fixture.one(Op::Meter(meter((1, 1), &["a"]))), Outcome::NotHere);
    fixture.version = 5;
    let malformed: [&[&str]; 4] = [&[""], &["b", "a"], &["a", "a"], &["a", "ab"]];
    for prefixes in malformed {
        assert_eq!(fixture.one(Op::Meter(meter((1, 1), prefixes))), Outcome::NotHere);
    }
    assert!(fixture.table(Table::Usage).is_empty());

    assert_eq!([fixture.count(&meter((1, 9), &["a"])), fixture.count(&meter((2, 1), &[]))], [1, 1]);
    let (mut fixture, late) = (fixture.moved(1), meter((1, 9), &["a"]));
    assert!(!late.changes(&fixture.usage()));
    fixture.one(Op::Meter(late));
    assert_eq!((fixture.usage().prefixes.len(), fixture.revision()), (0, 0));
}

#[test]
fn meters_of_an_entry_share_one_limit_on_keys_and_bytes() {
    for (keys, length, first_keys) in [(1_500, 1, 1_020), (6, 400_000, 3)] {
        let mut fixture =
            Fixture { version: 5, ..Fixture::open(Arc::new(MemoryEngine::default())) };
        let token = token_of(b"{a}");
        fixture.one(Op::Create(op::Create {
            first: token.micro_slice(),
            count: 1,
            epoch: Epoch(1),
        }));
        fixture.all((0..keys).map(|number| put(&format!("{{a}}{number}"), &"v".repeat(length))));
        let meter = Op::Meter(op::Meter { token, ..meter((1, 1), &["{a}"]) });
        fixture.all(vec![meter.clone(); 3]);
        assert_eq!(fixture.figures()[0].0, first_keys);
        assert!(!fixture.usage().prefixes[0].is_complete());
        fixture.one(meter);
        assert_eq!(fixture.figures()[0].0, keys);
    }
}

#[test]
fn entry_writes_a_counter_once_and_only_if_it_has_changed() {
    let mut fixture = cold();
    fixture.count(&meter((1, 1), &["a", "b"]));
    let mut written = |ops: &[Op]| {
        let operations = ops.iter().map(|op| Operation { shard: SHARD, body: op.encode() });
        let (at, mut batch) = (fixture.next_entry(), Batch::default());
        fixture.machine.apply(&at, operations.collect(), &mut batch).unwrap();
        let is_counter = |it: &&annulus_engine::Change| matches!(it, annulus_engine::Change::Put(name, _) if key::is_reserved(name));
        let rows = batch.changes.iter().filter(is_counter).count();
        fixture.engine.apply(batch).unwrap();
        rows
    };
    assert_eq!(written(&[put("a1", "1"), put("b1", "1"), put("a2", "1")]), 2);
    assert_eq!(written(&[put("a1", "2"), put("b2", "1"), delete("b1"), put("c", "1")]), 0);
}

#[test]
fn recovered_shard_keeps_its_counters_and_reports_them_as_newer() {
    let mut frozen = cold();
    frozen.all([Op::Meter(meter((1, 1), &["a"])), put("a", "1")]);
    let (old, before) = (frozen.shard(), frozen.usage());
    let wanted = rebuild(v1::RebuiltShard { shard: SHARD.0, epoch: 1 << 20, slice: 0 }, 0);
    let mut batch = Batch::default();
    frozen.machine.recover_into(CHILD, &wanted, &mut batch).unwrap();
    frozen.engine.apply(batch).unwrap();
    let rebuilt = frozen.child();
    assert_eq!((frozen.shards.usage(&old), rebuilt.figures()), (None, vec![(1, 2)]));
    assert!(rebuilt.usage().epoch > before.epoch && rebuilt.usage().revision > before.revision);
}

#[test]
fn samples_return_each_key_of_the_prefix_once_within_their_limits() {
    let mut fixture = cold();
    let mut names: Vec<String> = (0..40).map(|it| format!("c/{{{}}}{it}", it % 4)).collect();
    names.push("c/".to_owned());
    names.sort();
    let value = "v".repeat(20_000);
    fixture.all(names.iter().map(|name| put(name, &value)).chain([put("c", ""), put("c0", "")]));
    for (max_keys, work, most) in [(7, usize::MAX, 7), (99, 65_536, 4)] {
        let (mut next, mut seen) = (Some(Bytes::new()), Vec::new());
        while let Some(from) = next {
            let sample = fixture.sample(&from, max_keys, work);
            assert!(sample.keys.len() <= most && sample.next.as_ref().is_none_or(|it| *it > from));
            assert!(sample.keys.iter().all(|it| it.bytes == it.key.len() as u64 + 20_000));
            seen.extend(sample.keys.into_iter().map(|it| it.key));
            next = sample.next;
        }
        seen.sort();
        assert_eq!(seen, names);
    }
    let replaced = fixture.shard();
    install(&fixture, files_of(&cold()));
    assert_eq!(fixture.shards.sample(&replaced, &"c/".into(), &[], 1, &mut 1).unwrap(), None);
}

#[test]
fn key_that_is_leased_or_rewritten_between_sample_and_purge_survives() {
    let mut fixture = cold();
    fixture.all([GRANT, Op::Meter(meter((1, 1), &["c/"])), put_under(lease(1), "c/held")]);
    fixture.all(["c/leased", "c/locked", "c/old", "c/rewritten"].map(|name| put(name, "1")));
    fixture.one(prepare(1, "c/locked", None));
    let Sample { revision, keys, next: None } = fixture.sample(&[], 9, usize::MAX) else {
        panic!("the sample is not complete")
    };
    let victims = keys.into_iter().filter(|it| !it.has_lease && !it.is_locked).map(|it| it.key);
    let victims: Vec<Bytes> = victims.collect();
    assert_eq!(victims.len(), 3);

    fixture.one(put_under(lease(1), "c/leased"));
    let outcomes = fixture.all([put("c/rewritten", "2"), purge(revision, victims)]);
    assert_eq!(counted(outcomes[1].clone()), 1);
    let values = fixture.values(["c/held", "c/leased", "c/locked", "c/old", "c/rewritten"]);
    assert_eq!(values, ["1", "1", "1", "-", "2"]);
    assert_eq!(fixture.figures(), [(4, 37)]);
}
