//! Lets the calls of one client take turns at the keys that they contend for.
//!
//! A call joins the queues of all its keys at once, so all queues agree on the order, and cannot deadlock. They affect
//! only fairness, so a call that waits too long goes ahead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The last call in the queue of each key. Its channel closes when it leaves.
#[derive(Debug, Default)]
pub(crate) struct RerunQueues(Mutex<BTreeMap<Bytes, watch::Receiver<()>>>);

/// Holds up the calls behind it until it is dropped.
pub(super) struct Turn<'a> {
    queues: &'a RerunQueues,
    keys: BTreeSet<Bytes>,
    present: watch::Sender<()>,
}

impl RerunQueues {
    pub(super) fn has_any(&self, keys: &BTreeSet<Bytes>) -> bool {
        let last = self.0.lock();
        keys.iter().any(|key| last.contains_key(key))
    }

    /// Waits up to `limit` for the earlier calls that share a key. Cancel-safe.
    pub(super) async fn join(&self, keys: BTreeSet<Bytes>, limit: Duration) -> Turn<'_> {
        let turn = Turn { queues: self, keys, present: watch::Sender::new(()) };
        let ahead: Vec<_> = {
            let mut last = self.0.lock();
            let replace = |key: &Bytes| last.insert(key.clone(), turn.present.subscribe());
            turn.keys.iter().filter_map(replace).collect()
        };
        let have_left = async {
            for mut call in ahead {
                let _ = call.changed().await;
            }
        };
        let _ = tokio::time::timeout(limit, have_left).await;
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let (own, mut last) = (self.present.subscribe(), self.queues.0.lock());
        for key in &self.keys {
            if last.get(key).is_some_and(|call| call.same_channel(&own)) {
                last.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn call_waits_only_for_earlier_calls_on_its_keys_and_within_its_limit() {
        let queues = RerunQueues::default();
        let join = |keys: &'static str| {
            let keys = keys.split(' ').map(Bytes::from).collect();
            Box::pin(queues.join(keys, Duration::from_secs(1)))
        };
        let (first, other) = (join("a b").now_or_never(), join("x").now_or_never());
        assert!(first.is_some() && other.is_some());
        let (mut second, mut third) = (join("b c"), join("c"));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        drop(first);
        let second = second.now_or_never().unwrap();
        assert!(third.as_mut().now_or_never().is_none());
        drop((third.await, second, other));
        assert!(queues.0.lock().is_empty());
    }
}
