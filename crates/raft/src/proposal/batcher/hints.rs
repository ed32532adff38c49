//! Looks up the hints of an entry before it is proposed (W9).
//!
//! The machine first tries its memory, in the proposer's task. Only a lookup that needs the disk moves to another
//! thread. Hints are optional, so a slow lookup sends what it has, and one that hangs or fails sends nothing.
//!
//! # Invariants
//!
//! - Hints name the index that was applied before their lookup began. If another entry is applied during the lookup,
//!   that entry has the next index, so no replica uses the hints. The lookup therefore needs no consistent view.
//! - A group has at most one lookup, even if the proposer has stopped waiting for it.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Blocking, Clock};
use annulus_types::features::HINT_VERSION;
use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::entry::EntryBody;
use crate::machine::{HintLookup, HintRead, Machine};

/// A lookup starts no further disk reads after this time.
const READ_US: u64 = 20_000;
/// The entry goes without hints after this time.
const TIMEOUT: Duration = Duration::from_millis(40);

/// Runs the lookups of one group.
pub(super) struct Hinter {
    blocking: Blocking,
    clock: Clock,
    turn: Arc<Semaphore>,
}

impl Hinter {
    pub(super) fn new(blocking: Blocking, clock: Clock) -> Self {
        Self { blocking, clock, turn: Arc::new(Semaphore::new(1)) }
    }

    /// Starts the lookup for `body`, or returns `None` if the entry goes without hints.
    pub(super) fn start(&self, machine: &dyn Machine, body: &EntryBody) -> Option<HintLookup> {
        let may_hint = body.version >= HINT_VERSION && self.turn.available_permits() > 0;
        if may_hint { machine.look_up_hints(&body.operations) } else { None }
    }

    /// Whether waiting for a lookup cannot make an operation with this deadline time out before it is proposed.
    pub(super) fn ends_before(&self, deadline_us: u64) -> bool {
        Duration::from_micros(deadline_us.saturating_sub(self.clock.monotonic_us())) > TIMEOUT
    }

    /// Runs the blocking part of a lookup, and waits for it at most [`TIMEOUT`].
    pub(super) async fn finish(&self, read: HintRead) -> Option<Bytes> {
        let turn = Arc::clone(&self.turn).try_acquire_owned().ok()?;
        let (clock, until_us) = (self.clock.clone(), self.clock.monotonic_us() + READ_US);
        let reading = self.blocking.run(move || {
            let _turn = turn;
            read(&|| clock.monotonic_us() < until_us)
        });
        tokio::time::timeout(TIMEOUT, reading).await.ok()?.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    fn quick_read() -> HintRead {
        Box::new(|_: &dyn Fn() -> bool| Some(Bytes::from_static(b"hints")))
    }

    #[tokio::test(start_paused = true)]
    async fn operation_close_to_its_deadline_does_not_wait_for_a_lookup() {
        let hinter = Hinter::new(Blocking::Inline, Clock::simulated(1000, 0));
        let now_us = hinter.clock.monotonic_us();
        let waits = [0, now_us + 40_000, now_us + 40_001].map(|at_us| hinter.ends_before(at_us));
        assert_eq!(waits, [false, false, true]);
    }

    #[tokio::test]
    async fn hanging_lookup_is_abandoned_and_no_other_starts_until_it_ends() {
        let mut hinter = Hinter::new(Blocking::Aside, Clock::simulated(1000, 0));
        let (release, released) = sync_channel::<Bytes>(1);
        let hanging: HintRead = Box::new(move |_: &dyn Fn() -> bool| released.recv().ok());
        assert_eq!(hinter.finish(hanging).await, None);
        hinter.blocking = Blocking::Inline;
        assert_eq!(hinter.finish(quick_read()).await, None);

        drop(release);
        drop(hinter.turn.acquire().await.unwrap());
        tokio::time::pause();
        assert_eq!(hinter.finish(quick_read()).await.unwrap(), "hints");
    }
}
