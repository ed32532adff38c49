//! Model-based test of key and writer expiry (W5).
//!
//! Two replicas apply the same entries, at random intervals, to two shards that share a low expiry limit. One replica
//! also restarts and is replaced through snapshots. After every event, both replicas must match the model, their
//! indexes must match their values, and they must request a time entry no later than the next expiry.

use std::collections::BTreeMap;

use annulus_types::limits::WRITER_IDLE;
use proptest::collection::vec;
use proptest::prelude::*;

use super::dedup::with_id;
use super::expiry::{index_in, item_with_ttl, with_ttl};
use super::incr_and_batch::{batch, counted, incr, set, unset};
use super::*;

const SHARDS: [ShardId; 2] = [SHARD, ShardId(4)];
/// The `{tag}` of each shard's keys. They hash into the lower and the upper half of the hash space.
const TAGS: [&str; 2] = ["{a}", "{b}"];
/// The number of keys per shard.
const KEYS: usize = 4;
/// The minimum number of expirations allowed per log entry. It is low so that backlogs are common.
const MIN_LIMIT: usize = 3;
const IDLE_MS: u64 = WRITER_IDLE.as_millis() as u64;
/// The TTL of the key that `Action::Write` sets.
const WRITER_TTL_MS: u64 = 300;

/// The index of a shard, and of a key in that shard.
type Key = (usize, usize);

/// An operation. A TTL of 0 means none.
#[derive(Clone, Debug)]
enum Action {
    Put(Key, u64),
    /// Sets the key only if it does not exist.
    Claim(Key, u64),
    Delete(Key),
    Incr(Key),
    /// A batch that sets one key and deletes the next.
    Both(Key, u64),
    /// Opens a writer (client session) in a shard.
    Open(usize),
    /// A writer sets the first key of its shard. It always uses the same operation id, so only its first write takes
    /// effect.
    Write(usize),
}

#[derive(Clone, Debug)]
enum Event {
    /// A log entry, with the milliseconds since the previous one.
    Entry(u64, Vec<Action>),
    Restart,
    Snapshot,
}

fn any_act() -> impl Strategy<Value = Action> {
    let key = (0..SHARDS.len(), 0..KEYS);
    let ttl = prop_oneof![
        1 => Just(0u64),
        4 => 1..400u64,
        // Keys with these TTLs expire at about the same time as idle writers.
        3 => IDLE_MS - 200..IDLE_MS + 200,
    ];
    let set = (key.clone(), ttl);
    prop_oneof![
        4 => set.clone().prop_map(|(key, ttl_ms)| Action::Put(key, ttl_ms)),
        2 => set.clone().prop_map(|(key, ttl_ms)| Action::Claim(key, ttl_ms)),
        1 => key.clone().prop_map(Action::Delete),
        2 => key.prop_map(Action::Incr),
        2 => set.prop_map(|(key, ttl_ms)| Action::Both(key, ttl_ms)),
        2 => (0..SHARDS.len()).prop_map(Action::Open),
        2 => any::<usize>().prop_map(Action::Write),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    let gap = prop_oneof![6 => 0..150u64, 1 => IDLE_MS - 150..IDLE_MS + 150];
    prop_oneof![
        12 => (gap, vec(any_act(), 0..5)).prop_map(|(gap_ms, acts)| Event::Entry(gap_ms, acts)),
        1 => Just(Event::Restart),
        1 => Just(Event::Snapshot),
    ]
}

fn name((place, number): Key) -> String {
    format!("{}{}", TAGS[place], number % KEYS)
}

/// A writer or key that expires. The variant order breaks ties between equal deadlines.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Expiry {
    Writer(u64),
    Key(String),
}

/// The expected state of a shard.
#[derive(Default)]
struct ModelShard {
    /// The numeric value, version and expiry time of each key.
    keys: BTreeMap<String, (i64, u64, u64)>,
    /// The last-used time of each writer, and whether it has written.
    writers: BTreeMap<u64, (u64, bool)>,
    revision: u64,
}

impl ModelShard {
    fn set(&mut self, key: String, number: i64, deadline_ms: u64) {
        self.revision += 1;
        self.keys.insert(key, (number, self.revision, deadline_ms));
    }

    /// All pending expiries in order.
    fn ends(&self) -> Vec<(u64, Expiry)> {
        let writers =
            self.writers.iter().map(|(id, (used_ms, _))| (used_ms + IDLE_MS, Expiry::Writer(*id)));
        let keys = self.deadlines().into_iter().map(|(at_ms, key)| (at_ms, Expiry::Key(key)));
        let mut ends: Vec<(u64, Expiry)> = writers.chain(keys).collect();
        ends.sort();
        ends
    }

    fn deadlines(&self) -> Vec<(u64, String)> {
        let ending = self.keys.iter().filter(|(_, (_, _, deadline_ms))| *deadline_ms != 0);
        let mut deadlines: Vec<(u64, String)> =
            ending.map(|(key, (_, _, deadline_ms))| (*deadline_ms, key.clone())).collect();
        deadlines.sort();
        deadlines
    }

    fn end(&mut self, end: &Expiry) {
        match end {
            Expiry::Writer(id) => {
                self.writers.remove(id);
            }
            Expiry::Key(key) => {
                self.keys.remove(key);
                self.revision += 1;
            }
        }
    }

    fn bytes(&self) -> u64 {
        let sizes =
            self.keys.iter().map(|(key, (number, ..))| key.len() + number.to_string().len());
        sizes.sum::<usize>() as u64
    }
}

#[derive(Default)]
struct Model {
    shards: [ModelShard; 2],
    /// The shard index and id of every writer that was ever opened.
    opened: Vec<(usize, u64)>,
}

impl Model {
    /// Maps each `Write` to a writer that was opened before this log entry, or drops it if there is none.
    fn resolve_writers(&self, acts: Vec<Action>) -> Vec<Action> {
        let known = self.opened.len();
        let resolved = acts.into_iter().filter_map(|act| match act {
            Action::Write(which) => (known > 0).then(|| Action::Write(which % known)),
            act => Some(act),
        });
        resolved.collect()
    }

    fn op_of(&self, act: &Action) -> (ShardId, Op) {
        let (place, op) = match act {
            Action::Put(key, ttl_ms) => (key.0, with_ttl(put(&name(*key), "7"), *ttl_ms)),
            Action::Claim(key, ttl_ms) => {
                (key.0, with_ttl(cas(&name(*key), Expect::Absent, "7"), *ttl_ms))
            }
            Action::Delete(key) => (key.0, delete(&name(*key))),
            Action::Incr(key) => (key.0, incr(&name(*key), 1)),
            Action::Both(key, ttl_ms) => {
                let next = name((key.0, key.1 + 1));
                let items = vec![item_with_ttl(set(&name(*key), "7"), *ttl_ms), unset(&next)];
                (key.0, batch(Vec::new(), items))
            }
            Action::Open(place) => (
                *place,
                Op::OpenWriter(op::OpenWriter { token: token_of(TAGS[*place].as_bytes()) }),
            ),
            Action::Write(which) => {
                let (place, writer) = self.opened[*which];
                let op = with_ttl(put(&name((place, 0)), "7"), WRITER_TTL_MS);
                (place, with_id(Revision(writer), 1, 1, &op))
            }
        };
        (SHARDS[place], op)
    }

    /// The time and shard index of the next expiry.
    fn next_expiry(&self) -> Option<(u64, usize)> {
        let firsts = self.shards.iter().enumerate().filter_map(|(place, shard)| {
            let (at_ms, _) = shard.ends().into_iter().next()?;
            Some((at_ms, place))
        });
        firsts.min()
    }

    /// Removes expired items up to the limit of a log entry with these actions. Returns whether a backlog remains.
    fn expire_due(&mut self, now_ms: u64, acts: &[Action]) -> bool {
        let named = acts.iter().map(|act| if matches!(act, Action::Both(..)) { 2 } else { 1 });
        let mut left = MIN_LIMIT.max(2 * named.sum::<usize>());
        // One shard at a time, starting with the most overdue one.
        while left > 0
            && let Some((at_ms, place)) = self.next_expiry()
            && at_ms <= now_ms
        {
            let shard = &mut self.shards[place];
            for (at_ms, end) in shard.ends() {
                if at_ms <= now_ms && left > 0 {
                    shard.end(&end);
                    left -= 1;
                }
            }
        }
        self.next_expiry().is_some_and(|(at_ms, _)| at_ms <= now_ms)
    }

    fn act(&mut self, now_ms: u64, act: &Action) {
        let ends = |ttl_ms: u64| if ttl_ms == 0 { 0 } else { now_ms + ttl_ms + 1 };
        match act {
            Action::Put(key, ttl_ms) => self.shards[key.0].set(name(*key), 7, ends(*ttl_ms)),
            Action::Claim(key, ttl_ms) => {
                let shard = &mut self.shards[key.0];
                if !shard.keys.contains_key(&name(*key)) {
                    shard.set(name(*key), 7, ends(*ttl_ms));
                }
            }
            Action::Delete(key) => {
                let shard = &mut self.shards[key.0];
                shard.revision += u64::from(shard.keys.remove(&name(*key)).is_some());
            }
            Action::Incr(key) => {
                let shard = &mut self.shards[key.0];
                let (number, _, deadline_ms) =
                    shard.keys.get(&name(*key)).copied().unwrap_or_default();
                shard.set(name(*key), number + 1, deadline_ms);
            }
            Action::Both(key, ttl_ms) => {
                let shard = &mut self.shards[key.0];
                shard.set(name(*key), 7, ends(*ttl_ms));
                shard.keys.remove(&name((key.0, key.1 + 1)));
            }
            Action::Open(place) => {
                let shard = &mut self.shards[*place];
                shard.revision += 1;
                shard.writers.insert(shard.revision, (now_ms, false));
                self.opened.push((*place, shard.revision));
            }
            Action::Write(which) => {
                let (place, writer) = self.opened[*which];
                let shard = &mut self.shards[place];
                let Some((used_ms, has_written)) = shard.writers.get_mut(&writer) else { return };
                *used_ms = now_ms;
                if !std::mem::replace(has_written, true) {
                    shard.set(name((place, 0)), 7, ends(WRITER_TTL_MS));
                }
            }
        }
    }

    fn agrees_with(&self, fixture: &Fixture) -> Result<(), TestCaseError> {
        for (place, shard) in self.shards.iter().enumerate() {
            for key in (0..KEYS).map(|number| name((place, number))) {
                let held = fixture.read(&key).value.map(|value| {
                    let text = String::from_utf8(value.value.to_vec()).unwrap();
                    (text.parse::<i64>().unwrap(), value.revision.0, value.deadline_ms)
                });
                prop_assert_eq!(held, shard.keys.get(&key).copied(), "{}", key);
            }
            prop_assert_eq!(index_in(fixture, SHARDS[place]), shard.deadlines());
            let applied = fixture.machine.applied.lock();
            let ShardState { head, writers, .. } = &applied.states[&SHARDS[place]];
            let expected = (shard.revision, shard.keys.len() as u64, shard.bytes());
            prop_assert_eq!((head.revision.0, head.keys, head.bytes), expected);
            let writers: Vec<u64> = writers.rows().map(|(id, _)| id.0).collect();
            prop_assert_eq!(writers, shard.writers.keys().copied().collect::<Vec<u64>>());
        }
        Ok(())
    }
}

/// Lowers the number of expirations allowed per log entry.
fn with_expiry_limit(fixture: Fixture, min_expiry_limit: usize) -> Fixture {
    fixture.machine.applied.lock().min_expiry_limit = min_expiry_limit;
    fixture
}

fn replica(weakened: Weakened) -> Fixture {
    let mut fixture = Fixture::over(Arc::new(MemoryEngine::default()), weakened);
    let create = |first| Op::Create(op::Create { first, count: 512, epoch: Epoch(1) });
    fixture.apply(vec![(SHARDS[0], create(0)), (SHARDS[1], create(512))]);
    with_expiry_limit(fixture, MIN_LIMIT)
}

/// Runs the events and returns how many log entries left expired items unremoved.
fn run(mut fixture: Fixture, events: Vec<Event>) -> Result<usize, TestCaseError> {
    let mut other = replica(Weakened::default());
    let mut model = Model::default();
    let mut backlogs = 0;
    for event in events {
        // Whether the replica must know the next expiry time exactly, instead of only a lower bound.
        let mut is_known = true;
        match event {
            Event::Entry(gap_ms, acts) => {
                let acts = model.resolve_writers(acts);
                let ops: Vec<(ShardId, Op)> = acts.iter().map(|act| model.op_of(act)).collect();
                for node in [&mut fixture, &mut other] {
                    node.later_ms += gap_ms;
                    node.apply(ops.clone());
                }
                let now_ms = fixture.time_ms();
                if model.expire_due(now_ms, &acts) {
                    backlogs += 1;
                } else {
                    let next_ms = fixture.machine.next_expiry_ms();
                    prop_assert!(next_ms.is_none_or(|next_ms| next_ms > now_ms), "{:?}", next_ms);
                }
                acts.iter().for_each(|act| model.act(now_ms, act));
                is_known = acts.is_empty();
            }
            Event::Restart => fixture = with_expiry_limit(fixture.restarted(), MIN_LIMIT),
            Event::Snapshot => {
                let mut node = with_expiry_limit(Fixture::new(), MIN_LIMIT);
                install(&node, files_of(&fixture));
                (node.index, node.later_ms) = (fixture.index, fixture.later_ms);
                fixture = node;
            }
        }
        model.agrees_with(&fixture)?;
        let next_ms = model.next_expiry().map(|(at_ms, _)| at_ms);
        for (node, is_known) in [(&fixture, is_known), (&other, false)] {
            let bound_ms = node.machine.next_expiry_ms();
            prop_assert!(!is_known || bound_ms == next_ms, "{:?}, {:?}", bound_ms, next_ms);
            let asks_in_time =
                next_ms.is_none_or(|next_ms| bound_ms.is_some_and(|bound_ms| bound_ms <= next_ms));
            prop_assert!(asks_in_time, "{:?}, {:?}", bound_ms, next_ms);
        }
        prop_assert_eq!(files_of(&fixture), files_of(&other), "the replicas diverged");
    }
    Ok(backlogs)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn expiry_matches_the_model_on_every_replica(events in vec(any_event(), 1..60)) {
        run(replica(Weakened::default()), events)?;
    }
}

/// Two writers and six keys expire at about the same time.
fn backlog_scenario() -> Vec<Event> {
    let puts = |place| (0..3).map(move |number| Action::Put((place, number), IDLE_MS));
    let acts =
        [Action::Open(0), Action::Open(1)].into_iter().chain(puts(0)).chain(puts(1)).collect();
    let idle = |gap_ms| Event::Entry(gap_ms, Vec::new());
    vec![Event::Entry(0, acts), Event::Restart, idle(IDLE_MS), idle(0), Event::Restart, idle(0)]
}

#[test]
fn limit_on_expirations_per_log_entry_is_shared_by_all_shards() {
    let backlogs = run(replica(Weakened::default()), backlog_scenario()).unwrap();
    assert_eq!(backlogs, 2, "the three log entries remove 3, 3 and 2 expired items");
}

/// Makes reads hide overdue keys that no log entry has removed yet, which violates W5.
#[test]
fn model_check_fails_if_reads_hide_overdue_keys() {
    let weakened = replica(Weakened::by(Weaken::ReadsCheckTime));
    assert!(run(weakened, backlog_scenario()).is_err());
}

/// If reads hide overdue keys (violating W5), an increment finds a key that a read has just reported as missing.
#[test]
fn key_reappears_if_reads_hide_overdue_keys() {
    let read_and_counted = |weakened| {
        let mut fixture = with_expiry_limit(Fixture::weakened(weakened), 1);
        let brief = |name, ttl_ms| (SHARD, with_ttl(put(name, "7"), ttl_ms));
        fixture.apply(vec![brief("a", 100), brief("b", 100), brief("c", 100), brief("n", 200)]);
        fixture.later_ms += 1_000;
        // This log entry removes one expired key, and the next one removes two more.
        fixture.apply(Vec::new());
        let is_there = fixture.read("n").value.is_some();
        (is_there, counted(fixture.one(incr("n", 1))))
    };
    assert_eq!(read_and_counted(Weakened::default()), (true, 8));
    assert_eq!(read_and_counted(Weakened::by(Weaken::ReadsCheckTime)), (false, 8));
}
