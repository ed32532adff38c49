//! Tests that hints save reads, never change a result, and decide nothing but a plain put (W9).

use annulus_raft::entry::Hints;
use annulus_raft::machine::HintLookup;
use annulus_runtime::Random;

use super::dedup::{open, with_id};
use super::expiry::with_ttl;
use super::incr_and_batch::{counted, incr};
use super::leases::{GRANT, lease, put_under, revoke};
use super::reads::RacingEngine;
use super::*;

/// The hint that a key does not exist, and the absence of a hint.
const ABSENT: u8 = 1;
const NONE: u8 = 0;

fn replica(engine: Arc<dyn Engine>, key_cache_bytes: usize) -> Fixture {
    let shards = Shards::open(Arc::clone(&engine), key_cache_bytes).unwrap();
    let machine = ShardMachine::open(GroupId(9), Arc::clone(&shards)).unwrap();
    let mut fixture = Fixture { shards, machine, version: 5, ..Fixture::open(engine) };
    fixture.one(Op::Create(op::Create { first: 0, count: 1024, epoch: Epoch(1) }));
    fixture
}

pub(super) fn cold() -> Fixture {
    replica(Arc::new(MemoryEngine::default()), 0)
}

fn warm() -> Fixture {
    replica(Arc::new(MemoryEngine::default()), 1 << 20)
}

fn append(counter: &'static str) -> Op {
    let (counter, value) = (Bytes::from(counter), Bytes::new());
    Op::Append(op::Append { namespace: DEFAULT, counter, crc: 0, value, ttl_ms: None })
}

impl Fixture {
    fn start(&self, ops: &[Op]) -> Option<HintLookup> {
        let operation = |op: &Op| Operation { shard: SHARD, body: op.encode() };
        self.machine.look_up_hints(&ops.iter().map(operation).collect::<Vec<_>>())
    }

    pub(super) fn hints(&self, ops: &[Op]) -> Option<Bytes> {
        match self.start(ops)? {
            HintLookup::Done(hints) => Some(hints),
            HintLookup::Blocking(read) => read(&|| true),
        }
    }

    fn hinted(&mut self, ops: &[Op], hints: &[u8]) -> Vec<Outcome> {
        let ops = ops.iter().map(|op| (SHARD, op.clone())).collect();
        self.apply_hinted(ops, Some(Bytes::copy_from_slice(hints)))
    }
}

fn random_op(random: &Random, lease_revision: u64) -> Op {
    let key = format!("{{k}}/{:020}", random.below(12));
    let write = put(&key, &"1".repeat(random.below(6) as usize));
    match random.below(40) {
        0 => append("{k}"),
        1..=2 => revoke(lease(lease_revision)),
        3..=4 => delete(&key),
        5..=6 => cas(&key, Expect::Absent, "2"),
        7..=8 => incr(&key, 1),
        9..=14 => put_under(lease(lease_revision), &key),
        15..=24 => with_ttl(write, 1 + random.below(50)),
        _ => write,
    }
}

#[test]
fn replicas_with_and_without_hints_end_in_the_same_rows() {
    for seed in 0..6 {
        let random = Random::seeded(seed);
        // The first replica leads. Its engine answers from memory or only from disk.
        let leader = if seed < 3 { cold() } else { replica(Arc::new(RacingEngine::default()), 0) };
        let (mut replicas, mut plain) = ([leader, cold(), warm()], warm());
        let (mut lease_revision, mut used) = (0, 0);
        for step in 0..150 {
            let count = 1 + random.below(6);
            let ops: Vec<Op> = (0..count).map(|_| random_op(&random, lease_revision)).collect();
            let hints = replicas[0].hints(&ops).map(|data| Hints { after: plain.index, data });
            // Another entry comes between the lookup and its own entry.
            if step % 7 == 0 {
                let between = [random_op(&random, lease_revision), GRANT];
                for fixture in replicas.iter_mut().chain([&mut plain]) {
                    fixture.all(between.clone());
                }
                lease_revision = plain.revision();
            }
            let hints = hints.and_then(|hints| hints.valid_at(plain.index + 1));
            used += usize::from(hints.is_some());
            let expected = plain.all(ops.clone());
            for fixture in &mut replicas {
                let ops = ops.iter().map(|op| (SHARD, op.clone())).collect();
                assert_eq!(fixture.apply_hinted(ops, hints.clone()), expected, "{seed} {step}");
                assert_eq!(files_of(fixture), files_of(&plain), "{seed} {step}");
            }
        }
        assert!(used > 50, "{seed}: {used}");
    }
}

#[test]
fn follower_with_hints_reads_nothing_from_its_engine() {
    let engine = Arc::new(RacingEngine::default());
    let (mut leader, mut follower) = (warm(), replica(Arc::clone(&engine) as Arc<dyn Engine>, 0));
    let mut writer = Revision(0);
    for fixture in [&mut leader, &mut follower] {
        fixture.all([GRANT, put("a", "1"), with_ttl(put("b", "2"), 999), put_under(lease(1), "c")]);
        writer = open(fixture);
    }
    let identified = by(1, &with_id(writer, 1, 1, &put("a", "")));
    let ops = [identified, put("b", ""), put("c", ""), put("new", "")];
    let hints = leader.hints(&ops).unwrap();
    *engine.event.lock() = Some(Box::new(|| panic!("the follower has read a row")));
    assert_eq!(follower.hinted(&ops, &hints), leader.all(ops.clone()));
    assert_eq!(files_of(&follower), files_of(&leader));
}

#[test]
fn leader_sends_hints_only_while_puts_miss_the_key_cache() {
    let (mut leader, ops) = (warm(), [put("a", "1")]);
    leader.all(ops.clone());
    assert!(leader.start(&ops).is_some());
    assert!(leader.start(&[delete("a")]).is_none());
    for _ in 0..20 {
        leader.all(ops.clone());
    }
    assert!(leader.start(&ops).is_none());
}

#[test]
fn lookup_without_time_reads_nothing() {
    let mut leader = replica(Arc::new(RacingEngine::default()), 0);
    leader.one(put("a", "1"));
    let Some(HintLookup::Blocking(read)) = leader.start(&[put("a", "2")]) else {
        panic!("the lookup needs the disk")
    };
    assert_eq!(read(&|| false), None);
}

#[test]
fn malformed_hints_are_ignored() {
    let malformed: [&[u8]; 5] =
        [&[], &[ABSENT], &[ABSENT, ABSENT, ABSENT], &[ABSENT, 9], &[ABSENT, 3, 0, 0, 0, 1, 0]];
    let (mut fixture, ops) = (cold(), [put("a", "1"), put("b", "2")]);
    fixture.all(ops.clone());
    for hints in malformed {
        fixture.hinted(&ops, hints);
        assert_eq!(fixture.read("a").head.keys, 2, "{hints:?}");
    }
}

#[test]
fn wrong_hint_decides_no_condition_and_no_append() {
    let mut fixture = cold();
    let taken = format!("{{q}}/{:020}", 1);
    fixture.all([put("a", "1"), put(&taken, "1")]);
    let ops = [cas("a", Expect::Absent, "2"), put("a", "3")];
    let outcomes = fixture.hinted(&ops, &[ABSENT, ABSENT]);
    assert_eq!(outcomes[0], Outcome::PreconditionFailed { current: Some(Revision(1)) });
    let mut outcomes = fixture.hinted(&[append("{q}"), put(&taken, "2")], &[NONE, ABSENT]);
    assert_eq!(counted(outcomes.remove(0)), 2);
}

#[test]
fn hint_of_a_rejected_put_does_not_enter_the_key_cache() {
    let mut fixture = warm();
    let rejected = with_id(Revision(99), 1, 1, &put("a", "1"));
    assert_eq!(fixture.hinted(&[rejected], &[2, 0, 0, 0, 1]), [Outcome::WriterExpired]);
    assert_eq!(version(&fixture.one(cas("a", Expect::Absent, "2"))), 1);
}
