//! The safety rules that this crate's tests can disable. See [`annulus_runtime::weakened`].

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weaken {
    /// W3: retries are executed again instead of being deduplicated.
    NoDeduplication,
    /// R5: a session read is served from a state that is older than what the session has seen.
    OlderThanSession,
    /// R4: a bounded read is served regardless of staleness.
    OlderThanBound,
    /// W5: a read hides a key that is past its expiry time, even if no log entry has removed it yet.
    ReadsCheckTime,
    /// S6: a group keeps the cached metadata of the shards that it has given away.
    CacheGivenShards,
    /// S8: the group that loaded a shard last serves it, whatever its epoch.
    LastGroupServes,
    /// A revision that is divisible by 7 gets no history row.
    SkipHistoryRow,
    /// A fenced mutation is applied whatever the version of its lock.
    IgnoreFence,
    /// A range guard holds whatever keys its range has.
    IgnoreRangeGuard,
    /// A new leader ends the leases that it inherits, instead of giving them a full TTL.
    ExpireInheritedLeases,
}

annulus_runtime::weakened!();
