//! Names the limit behind an [`ErrorKind::Overloaded`].
//!
//! Callers match and construct the error types field by field, so these cannot grow. In memory, the limit therefore
//! travels in `retry_after_ms`: the delay is rounded up until its remainder modulo 20 is the limit's number, and a
//! multiple of 20 names no limit. The wire has a field of its own, which alone decides the limit of a received error.
//!
//! [`Limit`] is released and gets no new variants, so the limits in [`LATER_LIMITS`] have only a name and a text.

use std::fmt;

use crate::limits::{
    GROUP_INTENT_BYTES, GROUP_QUEUE_BYTES, GROUP_QUEUE_OPERATIONS, GROUP_SHARED_WRITERS,
    NODE_QUEUED_READS, OVERLOAD_RETRY_MS, PIPELINE_BYTES, PIPELINE_CALLS, SHARD_LEASES,
    SHARD_RESULT_BYTES, SHARD_WRITERS, WRITER_IDLE, WRITER_MIN_IDLE,
};
use crate::{Error, ErrorKind, MayHaveApplied};

const DELAY_STEP_MS: u32 = 20;
/// The name of the limit on the memory for requests.
pub const REQUEST_MEMORY: &str = "request_memory";
/// The name of the limit on a shard's request ids.
pub const REQUEST_IDS: &str = "request_ids";
/// The name that replaces `write_queue` while a node's writes wait for compaction.
pub const COMPACTION: &str = "compaction";
/// The name of the limits on open snapshots, and on the pauses for new ones.
pub const SNAPSHOTS: &str = "snapshots";
/// Their numbers follow those of [`Limit::ALL`].
const LATER_LIMITS: &[(&str, &str)] = &[
    (
        REQUEST_MEMORY,
        "requests are at their limit of 1/8 of `memory` for messages above 512 KiB, or 1/8 for smaller ones; keep \
         fewer calls in flight, finish sending them sooner, or raise `memory`",
    ),
    (
        REQUEST_IDS,
        "the shard is at its limit of 64 to 128 MiB of request ids in ten minutes; spread the writes over more \
         keys or tags, combine them, or use a client library",
    ),
    (
        COMPACTION,
        "the node slows writes to the pace of its compactions, and has more queued than it can finish in time; keep \
         fewer writes in flight, use faster disks or cores, or add nodes",
    ),
    (
        SNAPSHOTS,
        "new snapshots are at their limit of at most five cuts per second, of pausing writes for 1% of the time or of \
         2048 waiting calls, or open ones at a node's limit of 32 cuts (2 with sled), 4096 tokens or 1/8 of `memory`, or \
         about half of that per user; close snapshots when you are done, open them less often, and retry later or with a \
         longer timeout; failed attempts also count, and `kvctl doctor` may show their cause",
    ),
];

/// A limit that makes a node reject a call as [`ErrorKind::Overloaded`]. It displays with its value and a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    /// The user's calls per second.
    Rate = 1,
    /// The writes that are queued for one group.
    WriteQueue,
    /// The disk reads that are queued on one node.
    ReadQueue,
    /// The memory for unsent replies.
    ReplyMemory,
    /// The pending calls of one pipeline.
    Pipeline,
    /// The memory for calls that a node forwards.
    ForwardingMemory,
    /// The disk space of a group's leader.
    LeaderDisk,
    /// The watches of one node.
    Watches,
    /// The leases of one shard.
    Leases,
    /// The writers (client sessions) of one shard and their results, up to state machine version 3.
    ShardWriters,
    /// The recently used writers of one shard and its group.
    ActiveWriters,
    /// The results that one shard stores for recently used writers.
    StoredResults,
    /// The time and the room for calls that wait for a key that a transaction has locked.
    LockedKey,
    /// The memory for transactions in progress.
    Transactions,
}

impl Limit {
    /// Every limit, with its name on the wire and in JSON.
    pub const ALL: &[(Self, &str)] = &[
        (Self::Rate, "rate"),
        (Self::WriteQueue, "write_queue"),
        (Self::ReadQueue, "read_queue"),
        (Self::ReplyMemory, "reply_memory"),
        (Self::Pipeline, "pipeline"),
        (Self::ForwardingMemory, "forwarding_memory"),
        (Self::LeaderDisk, "leader_disk"),
        (Self::Watches, "watches"),
        (Self::Leases, "leases"),
        (Self::ShardWriters, "shard_writers"),
        (Self::ActiveWriters, "active_writers"),
        (Self::StoredResults, "stored_results"),
        (Self::LockedKey, "locked_key"),
        (Self::Transactions, "transactions"),
    ];

    /// Returns the name used on the wire and in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize - 1].1
    }

    /// Returns the limit with this name, if this release knows it.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, known)| *known == name).map(|(limit, _)| *limit)
    }

    /// Returns the limit of an error with these fields.
    #[must_use]
    pub fn of(kind: &ErrorKind, retry_after_ms: u32) -> Option<Self> {
        let index = (retry_after_ms % DELAY_STEP_MS).checked_sub(1)?;
        Self::ALL.get(index as usize).filter(|_| *kind == ErrorKind::Overloaded).map(|it| it.0)
    }

    /// Returns the name and the description of the limit of an error with these fields, even if it has no variant.
    #[doc(hidden)]
    #[must_use]
    pub fn describe(kind: &ErrorKind, retry_after_ms: u32) -> Option<(&'static str, String)> {
        if let Some(limit) = Self::of(kind, retry_after_ms) {
            return Some((limit.name(), limit.to_string()));
        }
        later_limit(kind, retry_after_ms).map(|(name, text)| (name, text.to_owned()))
    }

    /// Whether an error with these fields comes from a leader that has more writes than it can finish.
    #[doc(hidden)]
    #[must_use]
    pub fn is_backlog(kind: &ErrorKind, retry_after_ms: u32) -> bool {
        matches!(Self::of(kind, retry_after_ms), Some(Self::WriteQueue | Self::Transactions))
            || later_limit(kind, retry_after_ms).is_some_and(|(name, _)| name == COMPACTION)
    }
}

fn later_limit(kind: &ErrorKind, retry_after_ms: u32) -> Option<(&'static str, &'static str)> {
    let index = ((retry_after_ms % DELAY_STEP_MS) as usize).checked_sub(Limit::ALL.len() + 1)?;
    LATER_LIMITS.get(index).filter(|_| *kind == ErrorKind::Overloaded).copied()
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (results_mib, min_idle_s) = (SHARD_RESULT_BYTES >> 20, WRITER_MIN_IDLE.as_secs());
        match self {
            Self::Rate => f.write_str(
                "the user's limit of calls per second, shown by `kvctl auth user list`, is reached; send fewer \
                 calls, or raise it with `kvctl auth user limit`",
            ),
            Self::WriteQueue => write!(
                f,
                "the group has more writes queued than it can finish in time, or is at its limit of \
                 {GROUP_QUEUE_OPERATIONS} operations, {} MiB, or its share of 1/8 of `memory`; keep fewer writes in \
                 flight, or add nodes",
                GROUP_QUEUE_BYTES >> 20
            ),
            Self::ReadQueue => write!(
                f,
                "the node is at its limit of {NODE_QUEUED_READS} queued disk reads; keep fewer reads in flight, or \
                 raise `memory`"
            ),
            Self::ReplyMemory => f.write_str(
                "unsent replies are at their limit of 1/8 of `memory` per node, or 1/64 per connection; read \
                 replies sooner, request fewer values at once, or raise `memory`",
            ),
            Self::Pipeline => write!(
                f,
                "the pipeline is at its limit of {PIPELINE_CALLS} pending calls or {} MiB; keep fewer calls in flight",
                PIPELINE_BYTES >> 20
            ),
            Self::ForwardingMemory => f.write_str(
                "the calls that the node forwards are at their limit of 1/8 of `memory`; keep fewer calls in flight, \
                 spread them over the nodes, or raise `memory`",
            ),
            Self::LeaderDisk => f.write_str(
                "the leader's free disk space is below a quarter of its reserve, so it is transferring leadership; \
                 free space on that node",
            ),
            Self::Watches => f.write_str(
                "the node is at its limit of about 60000 watches of one shard per 512 MiB of `memory`, or fewer of \
                 many shards; close unused watches, raise `memory`, or add nodes",
            ),
            Self::Leases => write!(
                f,
                "the shard is at its limit of {SHARD_LEASES} leases; revoke unused leases, or share one among many \
                 keys"
            ),
            Self::ShardWriters => write!(
                f,
                "the shard is at its limit of {SHARD_WRITERS} writers or {results_mib} MiB of stored results, and a \
                 client that is not closed keeps its writer for {} minutes; reuse and close clients, or run `kvctl \
                 upgrade finish` so that idle writers make room",
                WRITER_IDLE.as_secs() / 60
            ),
            Self::ActiveWriters => write!(
                f,
                "the shard is at its limit of {SHARD_WRITERS} writers used in the last {min_idle_s} s, and its group \
                 at the limit of {GROUP_SHARED_WRITERS} more; reuse one client for many writes, and close it"
            ),
            Self::StoredResults => write!(
                f,
                "the shard is at its limit of {results_mib} MiB of unacknowledged results from the last {min_idle_s} \
                 s; keep fewer writes in flight, and close clients"
            ),
            Self::LockedKey => write!(
                f,
                "transactions kept a key locked until the deadline, or the group is at its limit of {} waiting \
                 writes; run fewer transactions on the same keys or tags, and check `kvctl doctor` for a stuck one",
                GROUP_QUEUE_OPERATIONS / 4
            ),
            Self::Transactions => write!(
                f,
                "the node has more transactions in progress than it can finish in time, or they are at their limit of \
                 1/8 of `memory` per node, or {} MiB per group; keep fewer or smaller transactions in flight, or add \
                 nodes",
                GROUP_INTENT_BYTES >> 20
            ),
        }
    }
}

impl Error {
    /// Creates the error for an attempt that was rejected at `limit`, or at an unknown limit for `None`. The delay is
    /// rounded up by less than 20 ms.
    #[must_use]
    pub fn overloaded(limit: impl Into<Option<Limit>>, retry_after_ms: u32) -> Self {
        Self::overloaded_at_number(limit.into().map_or(0, |limit| limit as u32), retry_after_ms)
    }

    /// Like [`Self::overloaded`], for the limit with this name.
    #[doc(hidden)]
    #[must_use]
    pub fn overloaded_at(name: &str, retry_after_ms: u32) -> Self {
        let names = Limit::ALL.iter().map(|it| it.1).chain(LATER_LIMITS.iter().map(|it| it.0));
        let number = names.zip(1..).find(|(known, _)| *known == name).map_or(0, |it| it.1);
        Self::overloaded_at_number(number, retry_after_ms)
    }

    fn overloaded_at_number(number: u32, retry_after_ms: u32) -> Self {
        let wanted_ms = retry_after_ms.min(u32::MAX - DELAY_STEP_MS);
        let extra_ms = (number + DELAY_STEP_MS - wanted_ms % DELAY_STEP_MS) % DELAY_STEP_MS;
        Self { retry_after_ms: wanted_ms + extra_ms, ..Self::refused(ErrorKind::Overloaded) }
    }

    /// Returns the limit that was hit, if this is [`ErrorKind::Overloaded`] and the node named it.
    #[must_use]
    pub fn limit(&self) -> Option<Limit> {
        Limit::of(&self.kind, self.retry_after_ms)
    }

    /// The refusal of a caller that overloads a node. The random number `roll` keeps callers from returning together.
    #[doc(hidden)]
    #[must_use]
    pub fn asking_for_less(limit: impl Into<Option<Limit>>, roll: u64) -> Self {
        let spread_ms = roll % u64::from(2 * OVERLOAD_RETRY_MS - DELAY_STEP_MS);
        Self::overloaded(limit, OVERLOAD_RETRY_MS + spread_ms as u32)
    }

    /// Like [`Self::asking_for_less`], at the limit of this refusal.
    #[doc(hidden)]
    #[must_use]
    pub fn asking_again(&self, roll: u64) -> Self {
        let delay_ms = Self::asking_for_less(None, roll).retry_after_ms;
        Self::overloaded_at_number(self.retry_after_ms % DELAY_STEP_MS, delay_ms)
    }

    /// Whether a leader has more writes than it can finish.
    #[doc(hidden)]
    #[must_use]
    pub fn is_backlog(&self) -> bool {
        Limit::is_backlog(&self.kind, self.retry_after_ms)
    }

    /// Whether an overloaded node asks the caller to send less. A node that acts for the caller must pass this on.
    #[doc(hidden)]
    #[must_use]
    pub fn asks_for_less(&self) -> bool {
        self.is_backlog()
            && self.retry_after_ms >= OVERLOAD_RETRY_MS
            && self.may_have_applied == MayHaveApplied::No
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_for_compaction_asks_for_less_like_one_for_the_write_queue() {
        let refusal = Error::overloaded_at(COMPACTION, OVERLOAD_RETRY_MS).asking_again(777);
        assert!(refusal.asks_for_less());
        assert!(refusal.to_string().contains("the pace of its compactions"), "{refusal}");
        assert!(!Error::overloaded_at(REQUEST_IDS, OVERLOAD_RETRY_MS).is_backlog());
    }

    #[test]
    fn error_names_its_limit_and_delays_a_retry_by_less_than_one_more_step() {
        let named = Limit::ALL.iter().map(|(limit, _)| Some(*limit));
        for limit in named.chain([None]) {
            for wanted_ms in (0..50).chain([1_000, u32::MAX - DELAY_STEP_MS]) {
                let error = Error::overloaded(limit, wanted_ms);
                assert_eq!(error.limit(), limit);
                assert!(error.retry_after_ms - wanted_ms < DELAY_STEP_MS);
                assert_eq!(Error { kind: ErrorKind::NoQuorum, ..error }.limit(), None);
            }
            assert_eq!(Error::overloaded(limit, u32::MAX).limit(), limit);
            assert_eq!(limit.and_then(|limit| Limit::named(limit.name())), limit);
        }
        let text = Error::overloaded(Limit::Leases, 0).to_string();
        assert!(text.contains("limit of 8192 leases; revoke"), "{text}");
        for name in Limit::ALL.iter().map(|it| it.1).chain(LATER_LIMITS.iter().map(|it| it.0)) {
            let error = Error::overloaded_at(name, 20);
            assert_eq!(error.limit(), Limit::named(name));
            let described = Limit::describe(&error.kind, error.retry_after_ms);
            assert_eq!(described, Some((name, error.to_string())));
        }
    }
}
