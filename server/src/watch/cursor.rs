//! Selects a watcher's events from a shard's history, and tracks how far it has come. Pure.
//!
//! A cursor can stop after any event, also inside a revision. During an initial listing it selects only the keys that
//! were already listed, because a later page shows the others in their newer state.

use annulus_auth::{Access, Caller};
use annulus_proto::v1::{self, WatchEventKind};
use annulus_types::limits::KEY_BYTES;
use annulus_types::{Error, KeyRange, Revision, Token, token_of};
use bytes::Bytes;

use crate::history::{Change, Commit, Event, Subscriptions};

/// A listing reads this many micro-slices at a time. Positions depend on it.
pub(super) const BLOCK_SLICES: u16 = 8;
/// The maximum encoded size of an event besides its key and value.
const EVENT_OVERHEAD_BYTES: usize = 56;

/// The key or prefix of a watch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Filter {
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
}

impl Filter {
    pub(super) fn new(key: &[u8], is_prefix: bool) -> Result<Self, Error> {
        if key.len() > KEY_BYTES {
            let message = format!("must be at most {KEY_BYTES} bytes, got {}", key.len());
            return Err(Error::bad_request("key", message));
        }
        if key.is_empty() && !is_prefix {
            return Err(Error::bad_request(
                "key",
                "must not be empty; set `prefix` to watch all keys",
            ));
        }
        Ok(Self { key: Bytes::copy_from_slice(key), is_prefix })
    }

    pub(super) fn is(&self, key: &[u8], is_prefix: bool) -> bool {
        self.key == key && self.is_prefix == is_prefix
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        if self.is_prefix { key.starts_with(&self.key) } else { self.key == key }
    }

    pub(super) fn range(&self) -> KeyRange {
        let range = KeyRange::prefix(self.key.clone());
        if self.is_prefix { range } else { range.to([&self.key[..], &[0]].concat()) }
    }

    /// The token of all matching keys, if they share one.
    pub(super) fn token(&self) -> Option<Token> {
        if self.is_prefix { self.range().token() } else { Some(token_of(&self.key)) }
    }

    /// The prefix to subscribe to. A key shares the nearest subscription within its `{tag}`, so that any number of
    /// keys, such as the tickets of a lock, need only one. A wider prefix would record too much for the sake of one
    /// key.
    pub(super) fn subscription(&self, existing: &Subscriptions) -> Bytes {
        let nearest = existing.longest_prefix(&self.key).filter(|_| !self.is_prefix);
        let shared = nearest.cloned().filter(|it| KeyRange::prefix(it.clone()).token().is_some());
        shared.unwrap_or_else(|| self.key.clone())
    }

    pub(super) fn check_access(&self, caller: &Caller) -> Result<(), Error> {
        if self.is_prefix {
            caller.check_range("watch", Access::Read, &self.range())
        } else {
            caller.check_key("watch", Access::Read, &self.key)
        }
    }
}

/// A validated [`v1::WatchCursor`].
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Cursor {
    pub(super) revision: Revision,
    delivered: u32,
    pub(super) listing: Option<v1::WatchListing>,
}

impl Cursor {
    /// `now` is the shard's current revision.
    pub(super) fn new(
        wire: v1::WatchCursor,
        filter: &Filter,
        now: Revision,
    ) -> Result<Self, Error> {
        let v1::WatchCursor { revision, delivered, mut listing } = wire;
        if let Some(listing) = &mut listing {
            let after = &listing.after;
            if after.len() > KEY_BYTES || !(after.is_empty() || filter.matches(after)) {
                return Err(Error::bad_request(
                    "cursors",
                    "has a listing after a key that is not watched",
                ));
            }
            listing.after = Bytes::copy_from_slice(&listing.after);
        }
        let delivered = revision.map_or(0, |_| delivered);
        Ok(Self { revision: revision.map_or(now, Revision), delivered, listing })
    }

    pub(super) fn to_wire(&self) -> v1::WatchCursor {
        let (delivered, listing) = (self.delivered, self.listing.clone());
        v1::WatchCursor { revision: Some(self.revision.0), delivered, listing }
    }

    /// The revision, unless the cursor is inside a revision or a listing.
    pub(super) fn whole_revision(&self) -> Option<Revision> {
        (self.delivered == 0 && self.listing.is_none()).then_some(self.revision)
    }

    /// Moves from a whole revision to where a broadcast has delivered, unless that is earlier.
    pub(super) fn catch_up(&mut self, (revision, delivered): (Revision, u32)) {
        if revision >= self.revision {
            (self.revision, self.delivered) = (revision, delivered);
        }
    }

    /// Moves forward to `revision`. There must be no undelivered event up to there.
    pub(super) fn skip_to(&mut self, revision: Revision) {
        if revision > self.revision {
            (self.revision, self.delivered) = (revision, 0);
        }
    }

    /// Moves towards `through` and returns the events on the way, until they have used up `room` bytes. `commits` must
    /// be complete between the cursor and `through`.
    pub(super) fn advance<'a>(
        &mut self,
        filter: &Filter,
        commits: impl Iterator<Item = &'a Commit>,
        through: Revision,
        shard_time_ms: u64,
        room: &mut usize,
    ) -> Vec<v1::WatchEvent> {
        let (start, listing) = (self.revision, self.listing.clone());
        let is_selected = |event: &&Event| {
            filter.matches(&event.key)
                && listing.as_ref().is_none_or(|it| is_listed(it, &event.key))
        };
        let mut events = Vec::new();
        for commit in commits.filter(|commit| commit.revision > start && commit.revision <= through)
        {
            self.skip_to(Revision(commit.revision.0 - 1));
            let selected = commit.events.iter().filter(is_selected);
            let mut selected = selected.skip(self.delivered as usize).peekable();
            while let Some(event) = selected.next() {
                if *room == 0 {
                    return events;
                }
                let event = to_wire(event, commit.revision, shard_time_ms);
                *room =
                    room.saturating_sub(event.key.len() + event.value.len() + EVENT_OVERHEAD_BYTES);
                events.push(v1::WatchEvent { more: selected.peek().is_some(), ..event });
                self.delivered += 1;
            }
            self.skip_to(commit.revision);
        }
        self.skip_to(through);
        events
    }
}

fn is_listed(listing: &v1::WatchListing, key: &Bytes) -> bool {
    let block = u32::from(token_of(key).micro_slice() / BLOCK_SLICES);
    (block, key) <= (listing.block, &listing.after)
}

fn to_wire(event: &Event, revision: Revision, shard_time_ms: u64) -> v1::WatchEvent {
    let bare = |kind: WatchEventKind| v1::WatchEvent {
        kind: kind.into(),
        key: event.key.clone(),
        version: revision.0,
        ..Default::default()
    };
    match &event.change {
        Change::Put { value, crc, deadline_ms, has_lease } => v1::WatchEvent {
            has_lease: *has_lease,
            value: value.clone(),
            value_crc32: *crc,
            expires_in_ms: match deadline_ms {
                0 => 0,
                _ => deadline_ms.saturating_sub(shard_time_ms).max(1),
            },
            // A stored deadline is 1 ms later than its TTL requires, which a restore would add again.
            deadline_ms: deadline_ms.saturating_sub(1),
            ..bare(WatchEventKind::Put)
        },
        Change::Delete => bare(WatchEventKind::Delete),
        Change::Expire => bare(WatchEventKind::Expire),
    }
}
