//! The safety rules that this crate's tests can disable. See [`annulus_runtime::weakened`].

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weaken {
    /// W3: retries are executed again instead of being deduplicated.
    NoDeduplication,
    /// R5: a session read is served from a state that is older than its token.
    OlderThanSession,
    /// R4: a bounded read is served regardless of staleness.
    OlderThanBound,
    /// W5: a read hides a key that is past its deadline, even if no entry has expired it yet.
    ReadsCheckTime,
}

annulus_runtime::weakened!();
