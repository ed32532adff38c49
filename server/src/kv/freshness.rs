//! Decides whether a replica's state is fresh enough for a session read or a bounded read. Pure.
//!
//! A session must never see an older revision of a shard than it has already seen (R5). A lagging replica first waits
//! briefly for new entries, and then gets a read index from the leader. At that index the shard contains every
//! acknowledged write, so a session token that is still ahead refers to lost history. The wait is bounded and the
//! leader is asked once, so a session read always terminates.
//!
//! A bounded read is served only if the replica's staleness is known and within the limit (R4).
//!
//! Invariant: a read never returns state that is older than its session or bound allows. Every rejection reports "not
//! applied".

use annulus_types::{Error, ErrorKind, Revision};

use crate::weaken::{Weaken, Weakened};

/// The progress of a session read on one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionState {
    /// The revision of the state that was read.
    pub(super) head: Revision,
    /// The highest revision of the shard that the session has seen, or 0.
    pub(super) seen: Revision,
    /// Whether the wait for new log entries has timed out.
    pub(super) waited: bool,
    /// Whether the state was read after the replica applied the log up to the leader's read index.
    pub(super) confirmed: bool,
}

/// The next step of a session read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Return the result.
    Answer,
    /// Catch up and read again.
    Retry(CatchUp),
    /// The revision that the session has seen no longer exists.
    HistoryLost,
}

/// How to catch up before reading again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    /// Wait for new log entries.
    Wait,
    /// Get a read index from the leader and wait until it is applied.
    Confirm,
}

/// Whether a state at revision `head` includes everything that the session has seen.
pub(super) fn satisfies_session(head: Revision, seen: Revision, weakened: Weakened) -> bool {
    head >= seen || weakened.is(Weaken::OlderThanSession)
}

pub(super) fn session(at: SessionState, weakened: Weakened) -> Step {
    let SessionState { head, seen, waited, confirmed } = at;
    match (satisfies_session(head, seen, weakened), confirmed, waited) {
        (true, _, _) => Step::Answer,
        (false, true, _) => Step::HistoryLost,
        (false, false, true) => Step::Retry(CatchUp::Confirm),
        (false, false, false) => Step::Retry(CatchUp::Wait),
    }
}

/// Fails with `TooStale` unless the age of the state is known and at most `limit_us`.
pub(super) fn bounded(limit_us: u64, age_us: Option<u64>, weakened: Weakened) -> Result<(), Error> {
    let is_fresh = age_us.is_some_and(|age_us| age_us <= limit_us);
    if is_fresh || weakened.is(Weaken::OlderThanBound) {
        return Ok(());
    }
    Err(Error::refused(ErrorKind::TooStale { limit_us, actual_us: age_us }))
}

#[cfg(test)]
mod tests;
