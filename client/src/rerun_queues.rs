//! Lets the calls of one client take turns at the keys that they contend for.
//!
//! A call joins the queues of all its keys at once, so all queues agree on the order, and cannot deadlock. They affect
//! only fairness, so a call that takes too long loses its turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Limits how long a slow closure, or one that keeps losing to other clients, holds up the next call.
const MAX_TURN: Duration = Duration::from_secs(1);

/// A key and a ticket.
type Place = (Bytes, u64);
/// When a call's turn ends, once it has begun. The channel closes when the call leaves.
type TurnEnd = watch::Receiver<Option<Instant>>;

#[derive(Debug, Default)]
pub(crate) struct RerunQueues(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_ticket: u64,
    calls: BTreeMap<Place, TurnEnd>,
}

/// Holds up the calls behind it until it is dropped.
pub(crate) struct Turn<'a> {
    queues: &'a RerunQueues,
    places: Vec<Place>,
    end: watch::Sender<Option<Instant>>,
}

impl RerunQueues {
    pub(crate) fn has_any(&self, keys: &BTreeSet<Bytes>) -> bool {
        keys.iter().any(|key| self.ahead_of((key.clone(), u64::MAX)).is_some())
    }

    fn ahead_of(&self, place: Place) -> Option<(Place, TurnEnd)> {
        let state = self.0.lock();
        let (place, call) = state.calls.range((place.0.clone(), 0)..place).next_back()?;
        Some((place.clone(), call.clone()))
    }

    /// Waits for the earlier calls that share a key. Cancel-safe.
    pub(crate) async fn join(&self, keys: BTreeSet<Bytes>) -> Turn<'_> {
        let turn = {
            let (mut state, end) = (self.0.lock(), watch::Sender::new(None));
            state.last_ticket += 1;
            let places: Vec<_> = keys.into_iter().map(|key| (key, state.last_ticket)).collect();
            state.calls.extend(places.iter().map(|place| (place.clone(), end.subscribe())));
            Turn { queues: self, places, end }
        };
        for own in &turn.places {
            while let Some((place, mut call)) = self.ahead_of(own.clone()) {
                let end = call.wait_for(Option::is_some).await.ok().and_then(|end| *end);
                if let Some(end) = end {
                    let _ = timeout_at(end, call.changed()).await;
                }
                self.0.lock().calls.remove(&place);
            }
        }
        turn.end.send_replace(Some(Instant::now() + MAX_TURN));
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.queues.0.lock();
        for place in &self.places {
            state.calls.remove(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_on_a_key_run_one_at_a_time_despite_cancelled_and_slow_ones() {
        let queues = RerunQueues::default();
        let join =
            |keys: &'static str| Box::pin(queues.join(keys.split(' ').map(Bytes::from).collect()));
        let (first, other) = (join("a b").now_or_never(), join("x").now_or_never());
        assert!(first.is_some() && other.is_some());
        let [mut cancelled, mut slow, mut third, mut last] = ["b", "b c d", "c d", "c"].map(join);
        for call in [&mut cancelled, &mut slow, &mut third, &mut last] {
            assert!(call.now_or_never().is_none());
        }
        drop(cancelled);
        assert!(slow.as_mut().now_or_never().is_none());
        drop(first);
        let (slow, began) = (slow.now_or_never().unwrap(), Instant::now());
        let turns = tokio::join!(third, last);
        assert_eq!(began.elapsed(), 2 * MAX_TURN);
        drop((turns, slow, other));
        assert!(queues.0.lock().calls.is_empty());
    }
}
