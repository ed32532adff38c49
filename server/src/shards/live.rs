//! Lets watches, leases, transactions and quotas follow the shards as entries are applied.
//!
//! A shard with subscriptions publishes its metadata after every entry that visits it. While it has a [`HistoryFeed`],
//! it also keeps its newest commits in memory, so that a watcher that has caught up never reads the engine.
//!
//! # Invariants
//!
//! - History is published only after its batch is visible, so a read that follows an event sees that change.
//! - Readers hold only weak references. They notice at once when the state machine drops a shard.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use annulus_engine::key::{self, Prefix};
use annulus_engine::{EngineError, Reader};
use annulus_raft::machine::{group_time_of, state_key};
use annulus_types::{GroupId, Revision, ShardId, Token};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::{Shard, ShardState, Shards, records};
use crate::history::{self, Commit, HistoryRead, HistorySummary};
use crate::intents::IntentFeed;
use crate::lease_table::ShardLeases;
use crate::outcome::Outcome;
use crate::stored::{ShardHead, unreadable};
use crate::usage::ShardUsage;

/// The size limit of a shard's commits in memory.
const MAX_TAIL_BYTES: usize = 256 * 1024;

/// The newest part of a shard's history.
#[derive(Debug)]
pub(super) struct Tail {
    /// The shard's metadata, without commits.
    latest: HistoryRead,
    /// The tail has all commits above this revision.
    after: Revision,
    commits: VecDeque<Arc<Commit>>,
    bytes: usize,
}

/// Holds `None` while the shard has no subscriptions.
pub(super) type TailSender = watch::Sender<Option<Tail>>;

struct LiveShard {
    tail: Weak<TailSender>,
    history: Arc<Mutex<HistorySummary>>,
    request_id_bytes: Arc<AtomicU64>,
    leases: ShardLeases,
    intents: IntentFeed,
    usage: Arc<Mutex<ShardUsage>>,
}

impl LiveShard {
    fn history_bytes(&self) -> u64 {
        if self.tail.strong_count() == 0 {
            return 0;
        }
        self.history.lock().head.bytes + self.request_id_bytes.load(Ordering::Relaxed)
    }

    fn history_summary(&self) -> HistorySummary {
        if self.tail.strong_count() > 0 { *self.history.lock() } else { HistorySummary::default() }
    }
}

#[derive(Default)]
pub(super) struct LiveShards {
    shards: RwLock<BTreeMap<(GroupId, Prefix), LiveShard>>,
    lease_signal: watch::Sender<()>,
}

/// Notifies its holder of changes to a shard's history.
#[derive(Clone, Debug)]
pub struct HistoryFeed(watch::Receiver<Option<Tail>>);

impl HistoryFeed {
    /// Waits until a commit becomes visible, or the subscriptions or `trimmed` change. Returns `false` once the shard
    /// was replaced or has left its group. Cancel-safe.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

impl Tail {
    fn push(&mut self, revision: Revision, row: Bytes) {
        // The state machine has just encoded the row. If it were invalid, a read from the engine would report that.
        let Ok(commit) = Commit::decode(revision, row) else { return self.clear(revision) };
        self.bytes += commit.bytes();
        self.commits.push_back(Arc::new(commit));
        while self.bytes > MAX_TAIL_BYTES
            && let Some(oldest) = self.commits.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.after = oldest.revision;
        }
    }

    fn clear(&mut self, after: Revision) {
        (self.after, self.commits, self.bytes) = (after, VecDeque::new(), 0);
    }
}

/// Adds the commits that follow `after` to `read`, until they reach `max_bytes`.
fn fill(
    mut read: HistoryRead,
    after: Revision,
    max_bytes: usize,
    mut commits: impl Iterator<Item = Result<Arc<Commit>, EngineError>>,
) -> Result<HistoryRead, EngineError> {
    let (mut bytes, mut through) = (0, after);
    while bytes < max_bytes {
        let Some(commit) = commits.next().transpose()? else { return Ok(read) };
        bytes += commit.bytes();
        through = commit.revision;
        read.commits.push(commit);
    }
    read.through = read.through.min(through);
    Ok(read)
}

impl Shards {
    /// Makes new in-memory states available to readers.
    pub(super) fn register<'a>(
        &self,
        group: GroupId,
        states: impl IntoIterator<Item = &'a ShardState>,
    ) {
        let mut shards = self.live.shards.write();
        shards.retain(|_, shard| shard.tail.strong_count() > 0);
        for ShardState { head, tail, history, request_ids, leases, intents, usage, .. } in states {
            self.removals.record_all(head);
            let shard = LiveShard {
                tail: Arc::downgrade(tail),
                history: history.summary(),
                request_id_bytes: request_ids.size(),
                leases: leases.reader(head),
                intents: intents.feed(),
                usage: usage.reader(head),
            };
            shards.insert((group, head.prefix), shard);
        }
    }

    /// Tells the readers of `shards` about an entry whose batch is visible.
    pub(super) fn publish(
        &self,
        states: &mut BTreeMap<ShardId, ShardState>,
        shards: impl Iterator<Item = ShardId>,
        group_time_ms: u64,
    ) {
        let mut have_leases_changed = false;
        for shard in shards {
            let Some(state) = states.get_mut(&shard) else { continue };
            have_leases_changed |= state.leases.take_news();
            state.intents.publish();
            publish_history(state, group_time_ms);
        }
        if have_leases_changed {
            self.signal_leases();
        }
    }

    pub(super) fn signal_leases(&self) {
        self.live.lease_signal.send_replace(());
    }

    /// Changes whenever the leases of a local shard or the leases that its keys use may have changed.
    #[must_use]
    pub fn lease_signal(&self) -> watch::Receiver<()> {
        self.live.lease_signal.subscribe()
    }

    /// The leases of a shard; `None` if it was replaced or has left its group.
    #[must_use]
    pub fn leases(&self, shard: &Shard) -> Option<ShardLeases> {
        let shards = self.live.shards.read();
        let live = shards.get(&(shard.group, shard.prefix))?;
        (live.tail.strong_count() > 0).then(|| live.leases.clone())
    }

    /// The counters of a shard's prefixes; `None` if it was replaced or has left its group. Never waits for the disk.
    #[must_use]
    pub fn usage(&self, shard: &Shard) -> Option<ShardUsage> {
        let shards = self.live.shards.read();
        let live = shards.get(&(shard.group, shard.prefix))?;
        (live.tail.strong_count() > 0).then(|| live.usage.lock().clone())
    }

    /// The size of a shard's history and request ids, which both come and go with its writes; 0 if the shard was
    /// replaced or has left its group. Never waits for the disk.
    #[must_use]
    pub fn history_bytes(&self, shard: &Shard) -> u64 {
        let shards = self.live.shards.read();
        shards.get(&(shard.group, shard.prefix)).map_or(0, LiveShard::history_bytes)
    }

    /// The sum of [`Shards::history_bytes`] over the shards of a group.
    #[must_use]
    pub fn group_history_bytes(&self, group: GroupId) -> u64 {
        let shards = self.live.shards.read();
        let of_group = shards.range((group, Prefix(0))..).take_while(|((id, _), _)| *id == group);
        of_group.map(|(_, live)| live.history_bytes()).sum()
    }

    pub(crate) fn history_summary(&self, shard: &Shard) -> HistorySummary {
        let shards = self.live.shards.read();
        shards.get(&(shard.group, shard.prefix)).map(LiveShard::history_summary).unwrap_or_default()
    }

    /// Reads the transactions of a shard; `None` if it was replaced or has left its group.
    pub(crate) fn with_intents<T>(
        &self,
        shard: &Shard,
        read: impl FnOnce(&IntentFeed) -> T,
    ) -> Option<T> {
        let shards = self.live.shards.read();
        let live = shards.get(&(shard.group, shard.prefix))?;
        (live.tail.strong_count() > 0).then(|| read(&live.intents))
    }

    /// Whether `token` is locked by an intent whose coordinator is not responding. Only its leader knows.
    pub(crate) fn is_slow(&self, token: Token) -> bool {
        let slow: Vec<u64> =
            self.slow_intents.lock().range((token, 0)..=(token, u64::MAX)).map(|it| it.1).collect();
        let is_held =
            |feed: &IntentFeed| feed.borrow().holders(token).any(|it| slow.contains(&it.revision));
        !slow.is_empty()
            && self.find(token).and_then(|shard| self.with_intents(&shard, is_held)) == Some(true)
    }

    /// The token that an operation with this reply waits for. A lock holder does not wait for a slow intent (T3).
    pub(super) fn awaited_token(&self, reply: Bytes) -> Option<Token> {
        let Ok(Outcome::Blocked { token, holds_locks, .. }) = Outcome::decode(reply) else {
            return None;
        };
        (!(holds_locks && self.is_slow(token))).then_some(token)
    }

    fn tail(&self, shard: &Shard) -> Option<Arc<TailSender>> {
        self.live.shards.read().get(&(shard.group, shard.prefix))?.tail.upgrade()
    }

    /// Follows a shard's history; `None` if the shard was replaced or has left its group. To miss nothing, call this
    /// before reading the history.
    #[must_use]
    pub fn follow_history(&self, shard: &Shard) -> Option<HistoryFeed> {
        self.tail(shard).map(|tail| HistoryFeed(tail.subscribe()))
    }

    /// Like [`Shards::read_history`], but reads only from memory. Returns `None` if that is not enough.
    #[must_use]
    pub fn recent_history(
        &self,
        shard: &Shard,
        after: Revision,
        max_bytes: usize,
    ) -> Option<HistoryRead> {
        let sender = self.tail(shard)?;
        let tail = sender.borrow();
        // The engine is briefly ahead of the tail, so only the engine can prove that a cursor is too high.
        let tail =
            tail.as_ref().filter(|tail| (tail.after..=tail.latest.through).contains(&after))?;
        // Most readers lack only the newest commits, and a binary search would touch cold memory.
        let unread = tail.commits.iter().rev().take_while(|commit| commit.revision > after).count();
        let commits = tail.commits.range(tail.commits.len() - unread..).cloned().map(Ok);
        fill(tail.latest.clone(), after, max_bytes, commits).ok()
    }

    /// Reads whole revisions above `after` until they reach `max_bytes`, which may be 0 to read only the metadata.
    /// Returns `None` if the shard was replaced or has left its group. Blocks on the disk.
    ///
    /// # Errors
    /// See [`Shards::read_keys`].
    pub fn read_history(
        &self,
        shard: &Shard,
        after: Revision,
        max_bytes: usize,
    ) -> Result<Option<HistoryRead>, EngineError> {
        let next = Revision(after.0.saturating_add(1));
        let metadata = [records::head_key(shard.group, shard.id), state_key(shard.group)];
        let mut ranges = history::metadata_ranges(shard.prefix).to_vec();
        ranges.extend(metadata.iter().map(|row| row.clone()..key::after(row)));
        ranges.extend((max_bytes > 0).then(|| history::rows_from(shard.prefix, Revision(0))));
        let reader: &dyn Reader = &*self.engine.reader(&ranges);

        let head =
            reader.get(&metadata[0])?.map(ShardHead::decode).transpose().map_err(unreadable)?;
        let Some(head) = head.filter(|head| head.prefix == shard.prefix) else { return Ok(None) };
        let (stored, subscriptions) = history::read_metadata(reader, shard.prefix)?;
        let read = HistoryRead {
            head,
            shard_time_ms: head.shard_time_ms(group_time_of(reader.get(&metadata[1])?.as_deref())?),
            trimmed: stored.trimmed,
            subscriptions: Arc::new(subscriptions),
            commits: Vec::new(),
            through: head.revision,
        };
        let commits = (stored.first.into_iter())
            .flat_map(|(first, _)| history::commits_from(reader, shard.prefix, first, next));
        fill(read, after, max_bytes, commits).map(Some)
    }
}

fn publish_history(state: &mut ShardState, group_time_ms: u64) {
    let ShardState { head, history, tail: sender, .. } = state;
    let news = history.take_news();
    if history.subscriptions().is_empty() {
        if news.is_some() {
            sender.send_replace(None);
        }
        return;
    }
    let latest = HistoryRead {
        head: *head,
        shard_time_ms: head.shard_time_ms(group_time_ms),
        trimmed: history.trimmed(),
        subscriptions: Arc::clone(history.subscriptions()),
        commits: Vec::new(),
        through: head.revision,
    };
    let (is_followed, notifies) = (sender.receiver_count() > 0, news.is_some());
    sender.send_if_modified(|tail| {
        match tail {
            Some(tail) if is_followed => {
                tail.latest = latest;
                news.into_iter().flatten().for_each(|(revision, row)| tail.push(revision, row));
            }
            _ => {
                *tail =
                    Some(Tail { latest, after: head.revision, commits: VecDeque::new(), bytes: 0 })
            }
        }
        notifies
    });
}
