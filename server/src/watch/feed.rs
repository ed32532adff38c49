//! Follows the history of one shard for all its watchers.
//!
//! A feed's task looks at each new commit once. It wakes the listeners that the commit concerns, and moves the others
//! past it, so an idle watcher neither runs nor falls behind. A woken listener reads the history itself.
//!
//! The feed fails, with all its listeners, when the node gets no read grant or no longer hosts the shard.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_engine::EngineError;
use annulus_raft::Group;
use annulus_runtime::{Blocking, OnEnd};
use annulus_types::limits::DEFAULT_DEADLINE;
use annulus_types::{Error, NamespaceId, Revision, ShardId, Token};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cursor::Filter;
use super::listeners::{Interest, Listeners};
use crate::history::HistorySummary;
use crate::kv::Readers;
use crate::operation::{Op, Subscribe};
use crate::outcome::Outcome;
use crate::serving::{Serving, stale_route};
use crate::shards::{HistoryFeed, HistoryRead, ReadFrom, ReadResult, Shard, Shards};
use crate::stored::ShardHead;

/// How often a feed confirms that its node still leads the shard.
const TICK: Duration = Duration::from_millis(250);
pub(super) const GRANT_TIMEOUT: Duration = Duration::from_secs(1);
/// A feed outlives its last listener by this long, so that short watches need not each renew their subscription.
const LINGER: Duration = Duration::from_secs(30);
/// A subscription lasts an hour, and is renewed at this age.
const RENEWAL_AGE: Duration = Duration::from_secs(10 * 60);
/// The number of renewals that a feed remembers. A forgotten one is repeated.
const MAX_RENEWALS: usize = 1_024;
/// The size of one read of the history.
const READ_BYTES: usize = 256 * 1024;

/// The feeds of a node.
pub(super) struct Feeds {
    readers: Arc<Readers>,
    by_shard: Mutex<BTreeMap<ShardId, Weak<Feed>>>,
}

pub(super) struct Feed {
    serving: Arc<Serving>,
    pub(super) shard: Arc<Shard>,
    pub(super) group: Arc<Group>,
    readers: Arc<Readers>,
    /// When each prefix was last subscribed. Locked during a proposal, so that concurrent watchers share it.
    renewals: tokio::sync::Mutex<BTreeMap<Bytes, Instant>>,
    /// The latest read from disk and its start. After a leader change or a large write, many watchers need the same one.
    last_read: tokio::sync::Mutex<Option<(Revision, Arc<HistoryRead>)>>,
    state: Mutex<FeedState>,
}

#[derive(Default)]
struct FeedState {
    listeners: Listeners,
    error: Option<Error>,
}

/// A part's registration with a feed. Dropping it unregisters.
pub(super) struct Listener {
    pub(super) feed: Arc<Feed>,
    slot: usize,
}

impl Feeds {
    pub(super) fn new(blocking: Blocking) -> Self {
        Self { readers: Arc::new(Readers::for_scans(blocking)), by_shard: Mutex::default() }
    }

    /// The revision up to which no reader needs the history of `shard`.
    pub(super) fn unneeded_through(
        &self,
        shard: ShardId,
        history: &HistorySummary,
        is_urgent: bool,
    ) -> Revision {
        let feed = self.by_shard.lock().get(&shard).and_then(Weak::upgrade);
        match feed {
            Some(feed) => feed.state.lock().listeners.unneeded_through(history, is_urgent),
            None => Listeners::default().unneeded_through(history, is_urgent),
        }
    }

    /// Registers a listener, and starts the shard's feed if necessary.
    pub(super) fn listen(
        &self,
        serving: &Arc<Serving>,
        (shard, group): (Arc<Shard>, Arc<Group>),
        interest: Interest,
    ) -> Result<Listener, Error> {
        let mut by_shard = self.by_shard.lock();
        let running = by_shard.get(&shard.id).and_then(Weak::upgrade);
        if let Some(feed) = running.filter(|feed| feed.shard == shard) {
            let mut state = feed.state.lock();
            if state.error.is_none() {
                return Ok(Listener {
                    slot: state.listeners.insert(interest),
                    feed: Arc::clone(&feed),
                });
            }
        }
        let history = serving.shards.follow_history(&shard).ok_or_else(stale_route)?;
        let mut state = FeedState::default();
        let slot = state.listeners.insert(interest);
        let feed = Arc::new(Feed {
            serving: Arc::clone(serving),
            shard,
            group,
            readers: Arc::clone(&self.readers),
            renewals: tokio::sync::Mutex::default(),
            last_read: tokio::sync::Mutex::default(),
            state: Mutex::new(state),
        });
        by_shard.insert(feed.shard.id, Arc::downgrade(&feed));
        serving.env.tasks.spawn("watch feed", OnEnd::Ignore, Arc::clone(&feed).run(history));
        Ok(Listener { feed, slot })
    }
}

impl Feed {
    async fn run(self: Arc<Self>, history: HistoryFeed) {
        let error = tokio::select! {
            biased;
            _ = self.serving.env.tasks.stop_requested() => super::stopping(),
            Err(error) = self.follow(history) => error,
        };
        let mut state = self.state.lock();
        state.error = Some(error);
        state.listeners.wake_all();
    }

    async fn follow(&self, mut history: HistoryFeed) -> Result<(), Error> {
        let mut ticks = self.serving.env.clock.interval(TICK);
        let (mut after, mut subscriptions) = (self.head().await?.revision, None);
        let mut used = Instant::now();
        loop {
            let read = self.read(after).await?;
            let is_same = subscriptions.is_some_and(|old| old == read.subscriptions);
            self.state.lock().listeners.dispatch(after, &read, is_same && read.trimmed <= after);
            (after, subscriptions) = (read.through, Some(Arc::clone(&read.subscriptions)));
            if after < read.head.revision {
                tokio::task::yield_now().await;
                continue;
            }
            drop(read);
            let is_tick = tokio::select! {
                biased;
                _ = ticks.tick() => true,
                is_hosted = history.changed() => {
                    if !is_hosted {
                        return Err(stale_route());
                    }
                    false
                }
            };
            if is_tick {
                self.group.read_grant(false, GRANT_TIMEOUT).await?;
                if let Ok(mut last_read) = self.last_read.try_lock() {
                    *last_read = None;
                }
                let mut state = self.state.lock();
                if !state.listeners.is_empty() {
                    used = Instant::now();
                } else if used.elapsed() >= LINGER {
                    // Set under the lock, so that the next listener starts a new feed.
                    return Err(state.error.insert(Error::not_ready("the feed is unused")).clone());
                }
            }
        }
    }

    /// The shard's current metadata.
    pub(super) async fn head(&self) -> Result<ShardHead, Error> {
        let (shards, namespace) = (&self.serving.shards, NamespaceId::default());
        match shards.read_keys(&self.shard, namespace, &[], 0, ReadFrom::Memory) {
            Ok(ReadResult::Found(read)) => Ok(read.head),
            _ => self.on_disk(|shards, shard| shards.head(shard)).await,
        }
    }

    /// Reads the commits that follow `after`. The result may also contain earlier ones.
    pub(super) async fn read(&self, after: Revision) -> Result<Arc<HistoryRead>, Error> {
        if let Some(read) = self.serving.shards.recent_history(&self.shard, after, READ_BYTES) {
            return Ok(Arc::new(read));
        }
        let mut last_read = self.last_read.lock().await;
        if let Some((start, read)) = &*last_read
            && (*start..read.through).contains(&after)
        {
            return Ok(Arc::clone(read));
        }
        let read = self.on_disk(move |shards, shard| shards.read_history(shard, after, READ_BYTES));
        let read = Arc::new(read.await?);
        *last_read = Some((after, Arc::clone(&read)));
        Ok(read)
    }

    /// Runs a blocking read, which returns `None` if the shard was replaced.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Shards, &Shard) -> Result<Option<T>, EngineError> + Send + 'static,
    ) -> Result<T, Error> {
        let (shards, shard) = (Arc::clone(&self.serving.shards), Arc::clone(&self.shard));
        let deadline = Instant::now() + DEFAULT_DEADLINE;
        let found = self.readers.run(deadline, 0, move || read(&shards, &shard)).await?;
        let found = found.map_err(|error| {
            self.group.distrust(&error.to_string());
            self.serving.internal_error("watch failed", &error)
        })?;
        found.ok_or_else(stale_route)
    }

    /// Makes the shard record the filter's changes for most of the next hour. `token` is any token of the shard.
    pub(super) async fn subscribe(&self, token: Token, filter: &Filter) -> Result<(), Error> {
        let mut renewals = self.renewals.lock().await;
        // After a failure, the watchers that waited for the lock must not each wait for a proposal of their own.
        self.state.lock().error.clone().map_or(Ok(()), Err)?;
        let now = Instant::now();
        let is_recent = |at: &Instant| now.duration_since(*at) < RENEWAL_AGE;
        if renewals.iter().any(|(known, at)| filter.key.starts_with(known) && is_recent(at)) {
            return Ok(());
        }
        let current = self.read(self.head().await?.revision).await?;
        let prefix = filter.subscription(&current.subscriptions);
        let body = Op::Subscribe(Subscribe { token, prefix: prefix.clone() }).encode();
        let applied = self.group.propose(self.shard.id, body, DEFAULT_DEADLINE).await?;
        if !matches!(Outcome::decode(applied.reply), Ok(Outcome::Done { .. })) {
            return Err(stale_route());
        }
        renewals.retain(|_, at| is_recent(at));
        if renewals.len() >= MAX_RENEWALS {
            renewals.pop_last();
        }
        renewals.insert(prefix, now);
        Ok(())
    }
}

impl Listener {
    /// Registers another listener with the same feed.
    pub(super) fn sibling(&self, interest: Interest) -> Self {
        Self {
            feed: Arc::clone(&self.feed),
            slot: self.feed.state.lock().listeners.insert(interest),
        }
    }

    pub(super) fn set_muted(&self, is_muted: bool) {
        self.feed.state.lock().listeners.set_muted(self.slot, is_muted);
    }

    pub(super) fn wake(&self) {
        self.feed.state.lock().listeners.wake(self.slot);
    }

    /// Lets the feed wake the listener again, after the part has taken it from its signal.
    pub(super) fn rearm(&self) {
        self.feed.state.lock().listeners.rearm(self.slot);
    }

    /// The revision to which the listener's cursor may skip, or the feed's error.
    pub(super) fn quiet_until(&self) -> Result<Revision, Error> {
        let state = self.feed.state.lock();
        state.error.clone().map_or(Ok(state.listeners.quiet_until(self.slot)), Err)
    }

    /// Records the cursor after a read, and wakes the listener if it has more to read.
    pub(super) fn reached(&self, revision: Revision) {
        self.feed.state.lock().listeners.reached(self.slot, revision);
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.feed.state.lock().listeners.remove(self.slot);
    }
}
