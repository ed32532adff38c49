//! Serves one part of a watch: the shards of one group, for one watcher.
//!
//! An initial listing reads one page at a time, and each page has the revision of the state that it came from. The part
//! first sends the events up to that revision for the keys that were already listed, and then the page. The watcher's
//! copy of a shard is therefore exact at its cursor, and events keep flowing however long the listing takes.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, NamespaceId, Revision, Token};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::cursor::{BLOCK_SLICES, Cursor, Filter};
use super::feed::{Feeds, GRANT_TIMEOUT, Interest, Listener, Signal};
use super::{Admitted, stopping};
use crate::kv::should_forward;
use crate::operation::scan_slices::SliceScan;

/// The flow control of a part, as specified for `WatchCommand.consumed`.
const WINDOW_BYTES: u64 = 256 * 1024;
const UPDATE_OVERHEAD_BYTES: u64 = 256;
/// An update takes no further events at this size. A page has the same limit, unless it is a single entry.
const UPDATE_BYTES: usize = 128 * 1024;
/// How often a part sends the cursors that moved without an event. It is far below the minimum age of the history.
const CURSOR_INTERVAL: Duration = Duration::from_secs(5);
const SUBSCRIBE_INTERVAL: Duration = Duration::from_secs(5 * 60);
const MIN_MACHINE_VERSION: u16 = 3;

/// The client's commands to a part.
#[derive(Default)]
pub(super) struct Control {
    pub(super) signal: Arc<Signal>,
    pub(super) consumed: AtomicU64,
    pub(super) progress: watch::Sender<u64>,
}

/// Sends a part's updates to its session.
pub(super) struct Outlet {
    pub(super) part: u64,
    pub(super) control: Arc<Control>,
    pub(super) updates: mpsc::Sender<v1::WatchUpdate>,
    /// The total cost of the updates so far.
    pub(super) sent: u64,
}

impl Outlet {
    fn has_room(&self) -> bool {
        self.sent.saturating_sub(self.control.consumed.load(Relaxed)) < WINDOW_BYTES
    }

    pub(super) async fn send(&mut self, update: v1::WatchUpdate) -> Result<(), Error> {
        let update = v1::WatchUpdate { part: self.part, ..update };
        self.sent += update.encoded_len() as u64 + UPDATE_OVERHEAD_BYTES;
        self.updates.send(update).await.map_err(|_| stopping())
    }
}

/// Serves a part until it fails.
pub(super) async fn serve(
    feeds: &Feeds,
    admitted: &Admitted,
    request: v1::WatchPart,
    outlet: &mut Outlet,
) -> Result<Infallible, Error> {
    match Part::open(feeds, admitted, &request, &outlet.control.signal).await {
        Ok(part) => {
            drop(request);
            part.run(outlet).await
        }
        Err(error) if admitted.header.table_version.0 == 0 && should_forward(&error) => {
            let request = v1::WatchPart { header: admitted.forwarded_header(), ..request };
            let progress = outlet.control.progress.subscribe();
            let mut updates = admitted.serving.forward.watch_part(request, progress).await?;
            while let Some(update) = updates.try_next().await? {
                outlet.send(update).await?;
                while !outlet.has_room() {
                    outlet.control.signal.notify.notified().await;
                }
            }
            Err(error)
        }
        Err(error) => Err(error),
    }
}

struct Part<'a> {
    filter: &'a Filter,
    tracks: Vec<Track>,
    /// The latest request for progress that was answered.
    answered: u64,
    /// The request that is being answered, and the revision that each track must reach first.
    goal: Option<(u64, Vec<Revision>)>,
}

/// The state of a part in one shard.
struct Track {
    index: u32,
    token: Token,
    listener: Listener,
    cursor: Cursor,
    /// The revision of the last cursor that was sent.
    sent: Revision,
    /// The next page of the listing, while events before it remain to be sent.
    page: Option<Box<Page>>,
}

struct Page {
    revision: Revision,
    events: Vec<v1::WatchEvent>,
    /// The state of the listing after the page.
    next: Option<v1::WatchListing>,
}

impl<'a> Part<'a> {
    async fn open(
        feeds: &Feeds,
        admitted: &'a Admitted,
        request: &v1::WatchPart,
        signal: &Arc<Signal>,
    ) -> Result<Self, Error> {
        let Admitted { serving, filter, .. } = admitted;
        let located = request.tokens.iter().map(|token| serving.locate(Token(*token)));
        let located = located.collect::<Result<Vec<_>, _>>()?;
        let mut groups: Vec<_> = located.iter().map(|(_, group)| Arc::clone(group)).collect();
        groups.sort_by_key(|group| group.id());
        groups.dedup_by_key(|group| group.id());
        for group in &groups {
            let granted = group.read_grant(false, GRANT_TIMEOUT).await;
            // After a split, a redirect would be wrong for some of the shards. The client must divide the part.
            granted
                .map_err(|error| if groups.len() > 1 { serving.stale_route() } else { error })?;
            serving.check_version(group, MIN_MACHINE_VERSION)?;
        }
        let tracks = located.into_iter().zip(&request.tokens).zip(&request.cursors).enumerate();
        let tracks = tracks.map(|(index, ((located, token), cursor))| async move {
            let listener = feeds.listen(serving, located, Interest::new(filter, signal, index))?;
            listener.feed.subscribe(Token(*token), &filter.key).await?;
            let now = listener.feed.head().await?.revision;
            let cursor = Cursor::new(cursor.clone(), filter, now)?;
            if cursor.revision > now {
                return Err(Error::refused(ErrorKind::HistoryLost));
            }
            listener.wake();
            let (index, token, sent) = (index as u32, Token(*token), cursor.revision);
            Ok(Track { index, token, listener, cursor, sent, page: None })
        });
        let tracks: Vec<_> = tracks.collect();
        Ok(Self { filter, tracks: try_join_all(tracks).await?, answered: 0, goal: None })
    }

    async fn run(mut self, outlet: &mut Outlet) -> Result<Infallible, Error> {
        let batches = self.tracks.iter_mut().map(|track| track.batch(Vec::new())).collect();
        outlet.send(v1::WatchUpdate { batches, ..Default::default() }).await?;
        let control = Arc::clone(&outlet.control);
        let mut timer = Box::pin(tokio::time::sleep(CURSOR_INTERVAL));
        let mut subscribed = Instant::now();
        loop {
            let is_due = timer.deadline() <= Instant::now();
            if is_due {
                timer.as_mut().reset(Instant::now() + CURSOR_INTERVAL);
                // A paused part reads nothing, so it would not notice that a feed has failed.
                self.tracks.iter().try_for_each(|track| track.listener.quiet_until().map(drop))?;
            }
            if is_due && subscribed.elapsed() >= SUBSCRIBE_INTERVAL {
                subscribed = Instant::now();
                for track in &self.tracks {
                    track.listener.feed.subscribe(track.token, &self.filter.key).await?;
                }
            }
            if outlet.has_room() {
                let update = self.next_update(&control, is_due).await?;
                if !update.batches.is_empty() || update.progress != 0 {
                    outlet.send(update).await?;
                }
                if self.is_busy(&control) {
                    tokio::task::yield_now().await;
                    continue;
                }
            }
            tokio::select! {
                biased;
                () = control.signal.notify.notified() => {}
                () = &mut timer => {}
            }
        }
    }

    fn is_busy(&self, control: &Control) -> bool {
        *control.progress.borrow() > self.answered
            || !control.signal.woken.lock().is_empty()
            || self.tracks.iter().any(|track| track.cursor.listing.is_some())
    }

    /// Collects the next events, a page of the listing, and with `all_cursors` every cursor that has moved.
    async fn next_update(
        &mut self,
        control: &Control,
        all_cursors: bool,
    ) -> Result<v1::WatchUpdate, Error> {
        let requested = *control.progress.borrow();
        if self.goal.is_none() && requested > self.answered {
            self.goal = Some((requested, self.current_revisions().await?));
        }
        let (mut update, mut room) = (v1::WatchUpdate::default(), UPDATE_BYTES);
        let woken = control.signal.woken.lock().len();
        for _ in 0..woken {
            let Some(index) = control.signal.woken.lock().pop_front() else { break };
            let track = &mut self.tracks[index];
            track.listener.rearm();
            let events = track.read(self.filter, &mut room).await?;
            update.batches.extend((!events.is_empty()).then(|| track.batch(events)));
            if room == 0 {
                break;
            }
        }
        if let Some(track) = self.tracks.iter_mut().find(|track| track.cursor.listing.is_some()) {
            Box::pin(track.list(self.filter, &mut update.batches)).await?;
        } else if let Some((requested, revisions)) = &self.goal {
            let tracks = self.tracks.iter().zip(revisions);
            let behind = tracks.filter(|(track, goal)| track.cursor.revision < **goal);
            if behind.inspect(|(track, _)| track.listener.wake()).count() == 0 {
                (update.progress, self.answered) = (*requested, *requested);
                self.goal = None;
            }
        }
        if all_cursors || update.progress != 0 {
            for track in &mut self.tracks {
                track.cursor.skip_to(track.listener.quiet_until()?);
                let has_moved = track.cursor.revision > track.sent;
                update.batches.extend(has_moved.then(|| track.batch(Vec::new())));
            }
        }
        Ok(update)
    }

    /// The revision of each shard under a read grant, so it includes every write that was acknowledged before the call.
    async fn current_revisions(&self) -> Result<Vec<Revision>, Error> {
        let (mut revisions, mut granted) = (Vec::new(), None);
        for Track { listener: Listener { feed, .. }, .. } in &self.tracks {
            if granted.replace(feed.group.id()) != Some(feed.group.id()) {
                feed.group.read_grant(false, GRANT_TIMEOUT).await?;
            }
            revisions.push(feed.head().await?.revision);
        }
        Ok(revisions)
    }
}

impl Track {
    fn batch(&mut self, events: Vec<v1::WatchEvent>) -> v1::WatchBatch {
        self.sent = self.cursor.revision;
        v1::WatchBatch { index: self.index, events, cursor: Some(self.cursor.to_wire()) }
    }

    /// Reads the next events, but none that are newer than a waiting page.
    async fn read(
        &mut self,
        filter: &Filter,
        room: &mut usize,
    ) -> Result<Vec<v1::WatchEvent>, Error> {
        self.cursor.skip_to(self.listener.quiet_until()?);
        let read = self.listener.feed.read(self.cursor.revision).await?;
        if !read.covers(&filter.key, self.cursor.revision) {
            let since = read.subscriptions.since(&filter.key).unwrap_or(read.head.revision);
            return Err(Error::refused(ErrorKind::Compacted { oldest: since.max(read.trimmed) }));
        }
        let through =
            self.page.as_ref().map_or(read.through, |page| page.revision.min(read.through));
        let commits = read.commits.iter().map(Arc::as_ref);
        let events = self.cursor.advance(filter, commits, through, read.shard_time_ms, room);
        self.listener.reached(self.cursor.revision);
        Ok(events)
    }

    /// Takes one step of the listing.
    async fn list(
        &mut self,
        filter: &Filter,
        batches: &mut Vec<v1::WatchBatch>,
    ) -> Result<(), Error> {
        if self.page.is_none() {
            self.page = Some(Box::new(self.read_page(filter).await?));
        }
        let events = self.read(filter, &mut { UPDATE_BYTES }).await?;
        // The client needs this cursor even without events, to compute positions inside the page.
        batches.push(self.batch(events));
        if let Some(page) = self.page.take_if(|page| page.revision <= self.cursor.revision) {
            self.cursor.listing = page.next;
            batches.push(self.batch(page.events));
        }
        Ok(())
    }

    async fn read_page(&mut self, filter: &Filter) -> Result<Page, Error> {
        let feed = &self.listener.feed;
        let head = feed.head().await?;
        let only = filter.token().filter(|token| head.owns(*token)).map(Token::micro_slice);
        let (first, last) =
            only.map_or((head.first, head.first + head.count - 1), |only| (only, only));
        let listing = self.cursor.listing.get_or_insert_default();
        let last_block = u32::from(last / BLOCK_SLICES);
        listing.block = listing.block.clamp(u32::from(first / BLOCK_SLICES), last_block);
        let block = listing.block;
        let start = first.max(block as u16 * BLOCK_SLICES);
        let mut scan = SliceScan {
            namespace: NamespaceId::default(),
            token: Token::of_micro_slice(start),
            slices: (last - start + 1).min(BLOCK_SLICES),
            range: filter.range().after(&listing.after, false, false),
            reverse: false,
            keys_only: false,
            count_only: false,
            delimiter: Bytes::new(),
            limit: u64::MAX,
            max_bytes: UPDATE_BYTES,
        };
        let scanned = loop {
            let attempt = scan.clone();
            let scanned = feed.on_disk(move |shards, shard| shards.scan(shard, &attempt)).await?;
            if !scanned.reply.entries.is_empty() || scanned.reply.next_key.is_empty() {
                break scanned;
            }
            scan.max_bytes = scanned.reply.next_bytes as usize;
        };
        let v1::ScanSlicesReply { entries, next_key, .. } = scanned.reply;
        let next = match entries.last().filter(|_| !next_key.is_empty()) {
            Some(entry) => Some(v1::WatchListing { block, after: entry.key.clone() }),
            None => (block < last_block)
                .then(|| v1::WatchListing { block: block + 1, after: Bytes::new() }),
        };
        let events = entries.into_iter().map(|entry| v1::WatchEvent {
            kind: v1::WatchEventKind::Put.into(),
            key: entry.key,
            value: entry.value,
            version: entry.version,
            value_crc32: entry.value_crc32,
            expires_in_ms: entry.expires_in_ms,
            initial: true,
            more: false,
        });
        Ok(Page { revision: scanned.head.revision, events: events.collect(), next })
    }
}
