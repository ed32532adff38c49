//! Follows the watch of a near cache: removes changed keys, and proves that the others are current.
//!
//! When the watch reports progress, it has delivered every write that was acknowledged before progress was requested.
//! An entry that is still cached was therefore current at that moment, provided that the watch already ran when the
//! entry was read.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::BootTime;
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::oneshot;

use crate::cached::Entries;
use crate::client::Client;
use crate::error::Error;
use crate::watch::{WatchEvent, Watcher};

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A period in which the watch has missed no change.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Span {
    from: BootTime,
    to: BootTime,
}

impl Span {
    /// The latest time at which a cached entry that was read at `read_at` is known to have been current.
    pub(super) fn confirms(self, read_at: BootTime) -> BootTime {
        if read_at >= self.from { read_at.max(self.to) } else { read_at }
    }
}

/// The latest [`Span`].
#[derive(Debug, Default)]
pub(super) struct Proof(RwLock<Span>);

impl Proof {
    pub(super) fn get(&self) -> Span {
        *self.0.read()
    }
}

/// The background task of a cache.
pub(super) struct Coherence {
    pub(super) client: Client,
    pub(super) prefix: Bytes,
    pub(super) entries: Arc<Entries>,
    pub(super) proof: Arc<Proof>,
    /// How often progress is requested.
    pub(super) interval: Duration,
}

impl Coherence {
    /// Runs until the sender of `stopped` is dropped. `watcher` has just subscribed.
    pub(super) async fn run(self, watcher: Watcher, stopped: oneshot::Receiver<()>) {
        let following = async {
            // The first watch is older than every entry.
            let (mut watcher, mut from) = (watcher, BootTime(0));
            loop {
                let error = self.follow(watcher, from).await;
                tracing::warn!(%error, "the watch of a near cache failed; restarting it");
                watcher = self.restart().await;
                from = self.client.env().clock.boot();
            }
        };
        tokio::select! {
            biased;
            _ = stopped => {}
            () = following => {}
        }
    }

    async fn restart(&self) -> Watcher {
        loop {
            tokio::time::sleep(RESTART_DELAY).await;
            match self.client.watch_prefix(self.prefix.clone()).await {
                Ok(watcher) => return watcher,
                Err(error) => tracing::debug!(%error, "cannot restart the watch of a near cache"),
            }
        }
    }

    async fn follow(&self, mut watcher: Watcher, from: BootTime) -> Error {
        let clock = &self.client.env().clock;
        let mut ticks = clock.interval(self.interval);
        let mut pending: Option<(u64, BootTime)> = None;
        loop {
            let event = tokio::select! {
                biased;
                _ = ticks.tick(), if pending.is_none() => {
                    let requested_at = clock.boot();
                    pending = Some((watcher.request_progress(), requested_at));
                    continue;
                }
                event = watcher.next() => event,
            };
            match event {
                Ok(WatchEvent::Change(change)) => {
                    if self.entries.peek(&change.key).is_none_or(|it| it.revision < change.version)
                    {
                        self.entries.remove(&change.key);
                    }
                }
                Ok(WatchEvent::Progress(number)) => {
                    if let Some((_, to)) = pending.take_if(|(wanted, _)| number >= *wanted) {
                        *self.proof.0.write() = Span { from, to };
                    }
                }
                Ok(WatchEvent::Synced) => {}
                Err(error) => return error,
            }
        }
    }
}
