//! Reads the events and the initial listing of one shard, for a part or a broadcast.
//!
//! An initial listing reads one page at a time, and each page has the revision of the state that it came from. The part
//! first sends the events up to that revision for the keys that were already listed, and then the page. The watcher's
//! copy of a shard is therefore exact at its cursor, and events keep flowing however long the listing takes.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, NamespaceId, Revision, Token};
use bytes::Bytes;

use super::cursor::{BLOCK_SLICES, Cursor, Filter};
use super::feed::Listener;
use super::listeners::Signal;
use super::outlet::{Holding, UPDATE_BYTES};
use crate::operation::scan_slices::SliceScan;

/// How often the cursors that moved without an event are sent. It is far below the minimum age of the history.
pub(super) const CURSOR_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a part in one shard.
pub(super) struct Track {
    index: u32,
    pub(super) token: Token,
    pub(super) listener: Listener,
    pub(super) cursor: Cursor,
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

impl Track {
    /// Creates a track that is woken for its first read.
    pub(super) fn new(index: usize, token: Token, listener: Listener, cursor: Cursor) -> Self {
        listener.wake();
        Self { index: index as u32, token, listener, sent: cursor.revision, cursor, page: None }
    }

    /// Keeps or drops the waiting page, which can be read again. Returns the size of what is kept.
    pub(super) fn keep_page(&mut self, keeps: bool) -> usize {
        self.page.take_if(|_| !keeps);
        self.page.as_ref().map_or(0, |page| bytes_of(&page.events))
    }

    pub(super) fn batch(&mut self, events: Vec<v1::WatchEvent>) -> v1::WatchBatch {
        self.sent = self.cursor.revision;
        v1::WatchBatch { index: self.index, events, cursor: Some(self.cursor.to_wire()) }
    }

    /// Reads the next events, but none that are newer than a waiting page, and none if they do not fit in memory.
    async fn read(
        &mut self,
        filter: &Filter,
        holding: &mut Holding,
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
        if !holding.hold(bytes_of(&events)) {
            self.listener.wake();
            return Ok(Vec::new());
        }
        self.cursor = cursor;
        self.listener.reached(self.cursor.revision);
        Ok(events)
    }

    /// Takes one step of the listing.
    pub(super) async fn list(
        &mut self,
        filter: &Filter,
        holding: &mut Holding,
        batches: &mut Vec<v1::WatchBatch>,
    ) -> Result<(), Error> {
        if self.page.is_none() {
            let page = self.read_page(filter).await?;
            if !holding.hold(bytes_of(&page.events)) {
                return Ok(());
            }
            self.page = Some(Box::new(page));
        }
        let events = self.read(filter, holding, &mut { UPDATE_BYTES }).await?;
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
            has_lease: entry.has_lease,
            deadline_ms: match entry.expires_in_ms {
                0 => 0,
                left_ms => scanned.shard_time_ms + left_ms,
            },
        });
        Ok(Page { revision: scanned.head.revision, events: events.collect(), next })
    }
}

/// The size of events in memory.
fn bytes_of(events: &[v1::WatchEvent]) -> usize {
    events.iter().map(|event| size_of_val(event) + event.key.len() + event.value.len()).sum()
}

/// Reads the events of the woken tracks, as far as they fit in one update.
pub(super) async fn read_woken(
    tracks: &mut [Track],
    filter: &Filter,
    signal: &Signal,
    holding: &mut Holding,
) -> Result<v1::WatchUpdate, Error> {
    let (mut update, mut room) = (v1::WatchUpdate::default(), UPDATE_BYTES);
    let woken = signal.woken.lock().len();
    for _ in 0..woken {
        let Some(index) = signal.woken.lock().pop_front() else { break };
        let track = &mut tracks[index];
        track.listener.rearm();
        let events = track.read(filter, holding, &mut room).await?;
        update.batches.extend((!events.is_empty()).then(|| track.batch(events)));
        if room == 0 || holding.lacks_memory() {
            break;
        }
    }
    Ok(update)
}

/// Moves each woken track up to its next event. The feeds then keep those without one current, even if the part pauses.
pub(super) async fn skip_woken(
    tracks: &mut [Track],
    filter: &Filter,
    signal: &Signal,
    holding: &mut Holding,
) -> Result<(), Error> {
    loop {
        let woken = std::mem::take(&mut *signal.woken.lock());
        let mut has_moved = false;
        for index in woken {
            let track = &mut tracks[index];
            let before = track.cursor.revision;
            track.listener.rearm();
            track.read(filter, holding, &mut 0).await?;
            has_moved |= track.cursor.revision > before;
        }
        if !has_moved {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
}

/// Adds the cursors that have moved since they were sent, and with `unmoved_too` all others.
pub(super) fn add_cursors(
    tracks: &mut [Track],
    unmoved_too: bool,
    update: &mut v1::WatchUpdate,
) -> Result<(), Error> {
    for track in tracks {
        track.cursor.skip_to(track.listener.quiet_until()?);
        if unmoved_too || track.cursor.revision > track.sent {
            update.batches.push(track.batch(Vec::new()));
        }
    }
    Ok(())
}
