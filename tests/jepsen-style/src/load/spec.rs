//! The description of a load: its operations, keys and pacing.

use std::time::Duration;

use annulus_client::RoutingTable;

/// A *register* is a key that puts overwrite. A *counter* is a key that is incremented by 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    Put,
    /// A linearizable read of a register that no other caller is writing.
    Get,
    /// A `session` read of any caller's register. A mix with this operation makes every caller a session.
    SessionGet,
    /// A `bounded(1s)` read of any caller's register. It needs sessions.
    BoundedGet,
    Increment,
    /// A linearizable read of an owned counter.
    CounterGet,
}

impl Op {
    pub fn is_write(self) -> bool {
        matches!(self, Self::Put | Self::Increment)
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Keys {
    /// This many registers, at least one per caller. Each has one caller that writes it.
    Owned(u64),
    /// Every put goes to a new register, and gets read the acknowledged ones.
    Fresh,
}

#[derive(Clone, Copy, Debug)]
pub enum Counters {
    PerCaller(u64),
    /// All callers increment the same counters.
    Shared(u64),
}

#[derive(Clone, Copy, Debug)]
pub enum Pace {
    /// Each caller sends its next operation when the previous one has completed.
    Closed,
    /// A closed loop with at least this interval between the starts of a caller's operations.
    Every(Duration),
    /// Each caller starts this many operations per second, regardless of earlier ones. Latency counts from the
    /// scheduled start, so it includes any delay in the load itself. It needs [`Keys::Fresh`].
    Open(u64),
}

/// How a caller chooses among the operations of the mix, and among its own keys.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    Shuffled,
    Rotating,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// The first error or wrong result stops the load, and every later wait returns it.
    Abort,
    /// Errors are only counted.
    Continue,
}

#[derive(Clone, Debug)]
pub struct Spec {
    /// The start of every key, after its hash tag. Loads on one cluster must not share keys.
    pub prefix: &'static str,
    /// Operations with their weights.
    pub mix: Vec<(Op, u64)>,
    pub order: Order,
    pub keys: Keys,
    pub counters: Counters,
    /// Confines the keys of each caller to one group ([`tags_by_group`]), unless it is empty.
    pub tags: Vec<Vec<String>>,
    pub value_bytes: usize,
    pub pace: Pace,
    pub deadline: Duration,
    /// Replaces `deadline` for reads.
    pub read_deadline: Option<Duration>,
    pub on_failure: OnFailure,
    /// Random seed for keys and operations. Timing is not reproducible.
    pub seed: u64,
}

impl Spec {
    /// Closed loops of puts to new keys, which may fail.
    pub fn inserts() -> Self {
        Self {
            prefix: "key-",
            mix: vec![(Op::Put, 1)],
            order: Order::Shuffled,
            keys: Keys::Fresh,
            counters: Counters::PerCaller(0),
            tags: Vec::new(),
            value_bytes: 8,
            pace: Pace::Closed,
            deadline: Duration::from_secs(5),
            read_deadline: None,
            on_failure: OnFailure::Continue,
            seed: 1,
        }
    }

    /// Closed loops of puts and gets over `keys` registers, which may fail.
    pub fn steady(keys: u64, seed: u64) -> Self {
        let mix = vec![(Op::Put, 1), (Op::Get, 1)];
        Self { mix, keys: Keys::Owned(keys), seed, ..Self::inserts() }
    }

    /// Puts to new keys that alternate with gets, at `rate` operations per second.
    pub fn open_loop(rate: u64, seed: u64) -> Self {
        Self {
            order: Order::Rotating,
            keys: Keys::Fresh,
            pace: Pace::Open(rate),
            // Far above every latency limit, so that long waits are measured in full.
            deadline: Duration::from_secs(10),
            ..Self::steady(0, seed)
        }
    }

    /// Closed loops of increments on shared counters, which must all succeed within 30 s.
    pub fn increments(counters: u64, seed: u64) -> Self {
        let (mix, counters) = (vec![(Op::Increment, 1)], Counters::Shared(counters));
        Self { mix, counters, seed, ..Self::inserts() }.within_secs(30).must_succeed()
    }

    pub fn within_secs(self, deadline_secs: u64) -> Self {
        Self { deadline: Duration::from_secs(deadline_secs), ..self }
    }

    pub fn every_ms(self, interval_ms: u64) -> Self {
        Self { pace: Pace::Every(Duration::from_millis(interval_ms)), ..self }
    }

    pub fn must_succeed(self) -> Self {
        Self { on_failure: OnFailure::Abort, ..self }
    }
}

/// For each group, one hash tag per shard.
pub fn tags_by_group(table: &RoutingTable) -> Vec<Vec<String>> {
    let tags_of = |group| {
        let shards = table.shards.iter().filter(|shard| shard.group == group);
        shards.filter_map(|shard| table.key_in("f", |other| other.id == shard.id)).collect()
    };
    table.groups.iter().map(|group| tags_of(group.id)).collect()
}
