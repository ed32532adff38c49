//! Serves one part of a watch: the shards of one group, for one watcher.
//!
//! An initial listing reads one page at a time, and each page has the revision of the state that it came from. The part
//! first sends the events up to that revision for the keys that were already listed, and then the page. The watcher's
//! copy of a shard is therefore exact at its cursor, and events keep flowing however long the listing takes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::limits::DEFAULT_DEADLINE;
use annulus_types::{Error, ErrorKind, NamespaceId, Revision, Token};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::cursor::{BLOCK_SLICES, Cursor, Filter};
use super::feed::{Feeds, GRANT_TIMEOUT, Listener};
use super::listeners::{Interest, Signal};
use super::outlet::{Control, Outlet, UPDATE_BYTES};
use super::{Admitted, no_leader, stopping};
use crate::operation::scan_slices::SliceScan;
use crate::serving::{should_forward, stale_route};

/// How often a part sends the cursors that moved without an event. It is far below the minimum age of the history.
const CURSOR_INTERVAL: Duration = Duration::from_secs(5);
/// The first time is sooner, for callers that must resume every few seconds because another group is down.
const FIRST_CURSOR_DELAY: Duration = Duration::from_millis(500);
const SUBSCRIBE_INTERVAL: Duration = Duration::from_secs(5 * 60);
const MIN_MACHINE_VERSION: u16 = 3;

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
            Box::pin(relay(admitted, request, outlet)).await
        }
        Err(error) => Err(error),
    }
}

/// Passes on the updates of the leader's part, until that fails.
async fn relay(
    admitted: &Admitted,
    request: v1::WatchPart,
    outlet: &mut Outlet,
) -> Result<Infallible, Error> {
    let request = v1::WatchPart { header: admitted.forwarded_header(), ..request };
    let (reserve, exhausted) = outlet.memory.for_forwarding();
    let progress = outlet.control.progress.subscribe();
    let opened = admitted.serving.forward.watch_part(request, progress, reserve);
    let mut updates = timeout(DEFAULT_DEADLINE, opened).await.map_err(|_| no_leader())??;
    let relayed = async {
        while let Some(update) = updates.try_next().await? {
            if !outlet.hold(update.encoded_len()) {
                outlet.ready().await?;
            }
            let charge = outlet.release(0);
            outlet.send(update, charge).await?;
            outlet.ready().await?;
            // The leader's next updates wait in this node's memory.
            while !outlet.has_room() {
                tokio::select! {
                    biased;
                    () = outlet.control.signal.notify.notified() => {}
                    error = outlet.memory.reclaimed() => return Err(error),
                }
            }
        }
        Err(stopping())
    };
    tokio::select! {
        biased;
        error = exhausted => Err(error),
        result = relayed => result,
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
        let has_first_shard = located.iter().any(|(shard, _)| shard.owns(Token(0)));
        let mut groups: Vec<_> = located.iter().map(|(_, group)| Arc::clone(group)).collect();
        groups.sort_by_key(|group| group.id());
        groups.dedup_by_key(|group| group.id());
        for group in &groups {
            let granted = group.read_grant(false, GRANT_TIMEOUT).await;
            // After a split, a redirect would be wrong for some of the shards. The client must divide the part.
            granted.map_err(|error| if groups.len() > 1 { stale_route() } else { error })?;
            serving.check_version(group, MIN_MACHINE_VERSION)?;
        }
        let tracks = located.into_iter().zip(&request.tokens).zip(&request.cursors).enumerate();
        let tracks = tracks.map(|(index, ((located, token), cursor))| async move {
            let listener = feeds.listen(serving, located, Interest::new(filter, signal, index))?;
            listener.feed.subscribe(Token(*token), filter).await?;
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
        let tracks = try_join_all(tracks).await?;
        if has_first_shard {
            admitted.audit();
        }
        Ok(Self { filter, tracks, answered: 0, goal: None })
    }

    async fn run(mut self, outlet: &mut Outlet) -> Result<Infallible, Error> {
        let batches = self.tracks.iter_mut().map(|track| track.batch(Vec::new())).collect();
        outlet.send(v1::WatchUpdate { batches, ..Default::default() }, None).await?;
        let control = Arc::clone(&outlet.control);
        let mut timer = Box::pin(tokio::time::sleep(FIRST_CURSOR_DELAY));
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
                    track.listener.feed.subscribe(track.token, self.filter).await?;
                }
            }
            if outlet.has_room() {
                outlet.ready().await?;
                let update = self.next_update(outlet, is_due).await?;
                let charge = outlet.release(self.keep_page(!outlet.lacks_memory()));
                if !update.batches.is_empty() || update.progress != 0 {
                    outlet.send(update, charge).await?;
                }
                if self.is_busy(&control) {
                    tokio::task::yield_now().await;
                    continue;
                }
            } else if is_due {
                drop(outlet.release(self.keep_page(false)));
            }
            tokio::select! {
                biased;
                () = control.signal.notify.notified() => {}
                () = &mut timer => {}
            }
        }
    }

    /// Keeps or drops the waiting page, which can be read again. Returns the size of what is kept.
    fn keep_page(&mut self, keeps: bool) -> usize {
        let listed = self.tracks.iter_mut().find(|track| track.cursor.listing.is_some());
        let Some(track) = listed else { return 0 };
        track.page.take_if(|_| !keeps);
        track.page.as_ref().map_or(0, |page| bytes_of(&page.events))
    }

    fn is_busy(&self, control: &Control) -> bool {
        *control.progress.borrow() > self.answered
            || !control.signal.woken.lock().is_empty()
            || self.tracks.iter().any(|track| track.cursor.listing.is_some())
    }

    /// Collects the next events, a page of the listing, and with `all_cursors` every cursor that has moved.
    async fn next_update(
        &mut self,
        outlet: &mut Outlet,
        all_cursors: bool,
    ) -> Result<v1::WatchUpdate, Error> {
        let control = Arc::clone(&outlet.control);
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
            let events = track.read(self.filter, outlet, &mut room).await?;
            update.batches.extend((!events.is_empty()).then(|| track.batch(events)));
            if room == 0 || outlet.lacks_memory() {
                break;
            }
        }
        if let Some(track) = self.tracks.iter_mut().find(|track| track.cursor.listing.is_some()) {
            if !outlet.lacks_memory() {
                Box::pin(track.list(self.filter, outlet, &mut update.batches)).await?;
            }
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

    /// Reads the next events, but none that are newer than a waiting page, and none if they do not fit in memory.
    async fn read(
        &mut self,
        filter: &Filter,
        outlet: &mut Outlet,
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
        let now_ms = read.head.shard_time_ms(self.listener.feed.group.estimated_time_ms());
        let now_ms = now_ms.max(read.shard_time_ms);
        let mut cursor = self.cursor.clone();
        let events = cursor.advance(filter, commits, through, now_ms, room);
        if !outlet.hold(bytes_of(&events)) {
            self.listener.wake();
            return Ok(Vec::new());
        }
        self.cursor = cursor;
        self.listener.reached(self.cursor.revision);
        Ok(events)
    }

    /// Takes one step of the listing.
    async fn list(
        &mut self,
        filter: &Filter,
        outlet: &mut Outlet,
        batches: &mut Vec<v1::WatchBatch>,
    ) -> Result<(), Error> {
        if self.page.is_none() {
            let page = self.read_page(filter).await?;
            if !outlet.hold(bytes_of(&page.events)) {
                return Ok(());
            }
            self.page = Some(Box::new(page));
        }
        let events = self.read(filter, outlet, &mut { UPDATE_BYTES }).await?;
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
                break scanned.at(feed.group.estimated_time_ms());
            }
            scan.max_bytes = scanned.reply.next_bytes as usize;
        };
        let v1::ScanSlicesReply { entries, next_key, .. } = scanned.reply;
        let next = match entries.last().filter(|_| !next_key.is_empty()) {
            // The cursor must not keep the page's buffer alive.
            Some(entry) => {
                Some(v1::WatchListing { block, after: Bytes::copy_from_slice(&entry.key) })
            }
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

/// The size of events in memory.
fn bytes_of(events: &[v1::WatchEvent]) -> usize {
    events.iter().map(|event| size_of_val(event) + event.key.len() + event.value.len()).sum()
}
